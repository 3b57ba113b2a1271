//! Errors of commands, as the line that the client reads. Each begins with the word by which clients recognise the
//! kind: ERR, READONLY, LOADING (try again later), BEHIND (only in this store), NOPERM, EXECABORT,
//! TRYAGAIN, CACHEMISS (only in this store), NOPROTO, WRONGPASS.

use std::fmt;

use super::SourceError;
use super::limits::QUOTED_BYTES_MAX;
use super::parser::Args;
use crate::local::ReadError;
use crate::namespaces::{MissError, ViewError};

/// Error that a client gets instead of an answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// The command writes.
    #[error("READONLY this replica is read-only; write through a voter (cinnabar kv put)")]
    ReadOnly,
    /// The command is unknown.
    #[error("ERR unknown command {0}")]
    Unknown(Unknown),
    /// Redis has the command, but it is not served here.
    #[error("ERR {0} is not served here: {1}")]
    Advice(&'static str, &'static str),
    /// Too few or too many arguments.
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(&'static str),
    /// A subcommand that is not served.
    #[error("ERR unknown subcommand '{1}' of {0}")]
    Subcommand(&'static str, Quoted),
    /// An option is unknown or incomplete.
    #[error("ERR syntax error")]
    Syntax,
    /// A command or an option that does not fit the state of the connection, or another option.
    #[error("ERR {0}")]
    Usage(&'static str),
    /// A limit was reached: its subject, its number and its unit.
    #[error("ERR {0} has at most {1} {2}")]
    Limit(&'static str, usize, &'static str),
    /// `CLIENT CACHING` in another mode of tracking.
    #[error("ERR CLIENT CACHING YES needs tracking in the mode OPTIN, and NO in the mode OPTOUT")]
    Caching,
    /// `EXEC` after a refused command.
    #[error("EXECABORT Transaction discarded because of previous errors.")]
    Aborted,
    /// The caller is no reader of the key's namespace.
    #[error("NOPERM this local user may not read '{0}'; an operator names the readers with `cinnabar namespace set`")]
    Denied(Quoted),
    /// An argument is not a number.
    #[error("ERR value is not an integer or out of range")]
    Integer,
    /// Only database 0 exists.
    #[error("ERR DB index is out of range")]
    Database,
    /// The cursor is not a number, or has expired.
    #[error("ERR invalid cursor: unknown or expired; begin again with 0")]
    Cursor,
    /// `HELLO` with a version that does not exist.
    #[error("NOPROTO unsupported protocol version")]
    Version,
    /// `HELLO` with an argument that is not a version.
    #[error("ERR Protocol version is not an integer or out of range")]
    VersionNumber,
    /// `HELLO` with an option that does not exist.
    #[error("ERR Syntax error in HELLO option '{0}'")]
    HelloOption(Quoted),
    /// A name that would not fit into a line of `CLIENT LIST`.
    #[error("ERR Client names cannot contain spaces, newlines or special characters, and are short")]
    Name,
    /// Only the user `default` exists.
    #[error("WRONGPASS invalid username-password pair or user is disabled.")]
    User,
    /// There are no passwords.
    #[error("ERR AUTH <password> called, but there are no passwords: access is by the caller's local user")]
    Password,
    /// There is no state to serve yet.
    #[error("LOADING {0}")]
    Loading(ReadError),
    /// `ATLEAST` was not reached in time.
    #[error("BEHIND applied {applied} needed {needed}")]
    Behind {
        /// Last applied entry.
        applied: u64,
        /// Requested entry.
        needed: u64,
    },
    /// The table of a transaction's first read is no longer stored.
    #[error("TRYAGAIN the table of the first read was undone or removed")]
    Gone,
    /// The value must be fetched first; no client gets this.
    #[error("CACHEMISS the value is not on this node")]
    Absent,
    /// The value could not be fetched.
    #[error("CACHEMISS the value is not on this node, and {0}")]
    Miss(MissError),
    /// An error of the store.
    #[error("ERR {0}")]
    Source(SourceError),
}

impl From<SourceError> for Failure {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::Read(error) => error.into(),
            SourceError::View(ViewError::Gone { .. }) => Self::Gone,
            SourceError::View(ViewError::Miss(error)) => Self::Miss(error),
            SourceError::View(error) if error.is_absent() => Self::Absent,
            error => Self::Source(error),
        }
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NoState | ReadError::Wrong => Self::Loading(error),
            ReadError::Behind { applied, needed } => Self::Behind { applied, needed },
            error => Self::Source(error.into()),
        }
    }
}

/// A client's text in an error: limited in length, with everything escaped that is not a visible ASCII character.
#[derive(Debug, derive_more::Display)]
#[display("{}", self.0.escape_ascii())]
pub struct Quoted(Vec<u8>);

impl Quoted {
    /// Takes the first [`QUOTED_BYTES_MAX`] bytes.
    pub fn new(words: &[u8]) -> Self {
        Self(words[..words.len().min(QUOTED_BYTES_MAX)].to_vec())
    }
}

/// An unknown command, and as many of its arguments as fit.
#[derive(Debug)]
pub struct Unknown {
    name: Quoted,
    args: Vec<Quoted>,
}

impl Unknown {
    /// Takes the name and the arguments that begin within the first [`QUOTED_BYTES_MAX`] bytes in all.
    pub fn new(args: Args<'_>) -> Self {
        let mut left = QUOTED_BYTES_MAX;
        let mut quoted = Vec::new();
        for arg in args.rest(1) {
            if left == 0 {
                break;
            }
            let taken = &arg[..arg.len().min(left)];
            // An empty argument counts as well; otherwise a thousand of them would all be repeated.
            left = left.saturating_sub(taken.len() + 3);
            quoted.push(Quoted::new(taken));
        }
        Self { name: Quoted::new(args.get(0).unwrap_or_default()), args: quoted }
    }
}

impl fmt::Display for Unknown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}', with args beginning with: ", self.name)?;
        self.args.iter().try_for_each(|arg| write!(f, "'{arg}' "))
    }
}
