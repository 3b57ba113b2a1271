//! Errors of this crate, by the party at fault.
//!
//! Invariant: from the first pairing of a decryption on there is one error, [`Error::Rejected`], whatever failed;
//! earlier errors ([`Error::Malformed`], [`Error::NotSatisfied`]) depend only on public bytes.

mod syntax;

pub use syntax::{PolicyError, PolicyErrorKind, Span, caret};

/// Error of an operation of this crate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No honest writer produces these bytes. Refuse and count; retrying cannot help.
    #[error("malformed {what} at byte {at}: {problem}")]
    Malformed {
        /// The object or field that was being read.
        what: &'static str,
        /// Offset in bytes from the start of the object that the caller passed in.
        at: usize,
        /// Description of the error.
        problem: &'static str,
    },
    /// The key's attributes do not make the policy true. Says nothing about the ciphertext's authenticity.
    #[error("the key's attributes do not satisfy the policy")]
    NotSatisfied,
    /// Decryption failed from the first pairing on: another authority's key, a changed byte, a wrong tag. The cause is
    /// hidden, on purpose.
    #[error("the ciphertext does not open with this key")]
    Rejected,
    /// The policy text was refused; the value prints with a caret under the fault.
    #[error(transparent)]
    Policy(#[from] PolicyError),
    /// An attribute that this crate does not issue keys for.
    #[error("attribute `{label}`: {problem}")]
    Attribute {
        /// The label, with bytes outside printable ASCII replaced.
        label: String,
        /// Description of the error, and what to write instead.
        problem: &'static str,
    },
    /// A value is longer than the format or this crate's bound carries.
    #[error("{what} is {actual} bytes long, the maximum is {max}")]
    TooLong {
        /// Name of the value.
        what: &'static str,
        /// Its length in bytes.
        actual: usize,
        /// The bound in bytes.
        max: usize,
    },
    /// A value is shorter than is safe.
    #[error("{what} is {actual} bytes long, the minimum is {min}")]
    TooShort {
        /// Name of the value.
        what: &'static str,
        /// Its length in bytes.
        actual: usize,
        /// The bound in bytes.
        min: usize,
    },
    /// A value that the caller passed for sealing is refused. Nothing was sealed.
    #[error("cannot seal, {what}: {problem}")]
    Sealing {
        /// Name of the caller's value.
        what: &'static str,
        /// Description of the error.
        problem: &'static str,
    },
    /// Not enough memory for the passphrase's parameters. The passphrase was not tried.
    #[error("cannot allocate {kib} KiB for the passphrase")]
    NoMemory {
        /// Required memory in KiB.
        kib: u32,
    },
    /// A record's signature does not verify: another key, another domain, or changed bytes.
    #[error("the signature does not verify")]
    BadSignature,
    /// The random number generator gave unusable output many times in a row. It is broken: do not go on with it.
    #[error("the random number generator gave {attempts} unusable outputs in a row")]
    BrokenRng {
        /// Number of refused outputs.
        attempts: usize,
    },
}

/// Refuses a length in bytes above `max` with [`Error::TooLong`].
pub(crate) fn check_length(what: &'static str, actual: usize, max: usize) -> Result<(), Error> {
    if actual > max { Err(Error::TooLong { what, actual, max }) } else { Ok(()) }
}
