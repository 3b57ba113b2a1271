//! Errors of commands, and the one place that turns the library's errors into exit codes.

use std::path::Path;

use cinnabar_abe::{Error, PolicyErrorKind};
use cinnabar_runtime::cli::{EXIT_USAGE, Failure};
use cinnabar_runtime::{ProcessError, TlsError};
use serde_json::{Value, json};

/// Codes that begin a message of the store, and their exit codes.
const REJECTIONS: [(&str, u8); 12] = [
    ("no-namespace", 5),
    ("namespace-exists", 5),
    ("denied", 4),
    ("conflict", 5),
    ("quota-exceeded", 4),
    ("rate-limited", 1),
    ("guard-failed", 6),
    ("publish-open", 5),
    ("publish-not-open", 5),
    ("duplicate-key", 2),
    ("history-gone", 5),
    ("not-kept", 1),
];

/// A failed command.
#[derive(Debug, derive_more::Display)]
pub enum CliError {
    /// The arguments do not fit together.
    Usage(String),
    /// A file could not be read or written.
    #[display("{path}: {problem}")]
    File { path: String, problem: String },
    /// The library refused; `subject` names the file or argument.
    #[display("{}", abe_message(subject, error))]
    Abe { subject: String, error: Error },
    /// Something else failed.
    Failed(String),
    /// No node answered.
    Unreachable(String),
    /// The caller may not do this.
    Denied(String),
    /// A certificate is refused, the caller's or the other side's.
    Certificate(String),
    /// The key or node does not exist, or something else came first.
    Conflict(String),
    /// The store refused a request for a namespace, with one of the codes of [`REJECTIONS`].
    #[display("{message}")]
    Rejected { code: &'static str, exit_code: u8, message: String },
    /// The authority answered with a problem.
    #[display("{}", _0.message())]
    Refused(Box<super::authority::Rejection>),
    /// A process of the store could not start or had to end.
    #[display("{message}")]
    Process { message: String, code: u8 },
}

/// A failure with the text of this error.
pub fn failed(error: impl std::fmt::Display) -> CliError {
    CliError::Failed(error.to_string())
}

impl CliError {
    /// Ties a file's problem to its path.
    pub fn file(path: &Path, problem: impl std::fmt::Display) -> Self {
        Self::File { path: path.display().to_string(), problem: problem.to_string() }
    }

    /// The error for a message of the store that begins with a code.
    pub fn rejection(message: &str) -> Option<Self> {
        let (word, message) = message.split_once(": ")?;
        let (code, exit_code) = REJECTIONS.into_iter().find(|(code, _)| *code == word)?;
        Some(Self::Rejected { code, exit_code, message: message.to_owned() })
    }

    /// Appends a sentence to an error of a file or of the store.
    pub fn noted(mut self, sentence: &str) -> Self {
        if let Self::Usage(message)
        | Self::Failed(message)
        | Self::Unreachable(message)
        | Self::Denied(message)
        | Self::Certificate(message)
        | Self::Conflict(message)
        | Self::File { problem: message, .. }
        | Self::Rejected { message, .. } = &mut self
        {
            *message += &format!(". {sentence}");
        }
        self
    }

    /// An error of the caller's certificates.
    pub fn tls(error: TlsError) -> Self {
        match error {
            TlsError::Issuer { .. }
            | TlsError::Untimely { .. }
            | TlsError::Certificate { .. }
            | TlsError::Authority { .. } => Self::Certificate(error.to_string()),
            other => Self::Failed(other.to_string()),
        }
    }

    /// Ties a library error to the user's file or argument.
    pub fn abe(subject: impl Into<String>) -> impl FnOnce(Error) -> Self {
        let subject = subject.into();
        move |error| Self::Abe { subject, error }
    }

    /// 1 failed, 2 usage, 3 unreachable, 4 not permitted, 5 not found or conflict, 6 policy or guard; servers differ.
    fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) | Self::Abe { error: Error::Attribute { .. }, .. } => 2,
            // Attributes are the only arguments that can be too long for a key.
            Self::Abe { error: Error::TooLong { what: "attribute list", .. }, .. } => 2,
            Self::Abe { error: Error::NotSatisfied, .. } | Self::Denied(_) | Self::Certificate(_) => 4,
            Self::Unreachable(_) => 3,
            Self::Conflict(_) => 5,
            Self::Process { code, .. } | Self::Rejected { exit_code: code, .. } => *code,
            Self::Refused(rejection) => rejection.exit_code(),
            Self::Abe { error: Error::Policy(_), .. } => 6,
            _ => 1,
        }
    }

    /// Can a retry succeed in a moment, for example while the authority restarts?
    pub fn may_pass(&self) -> bool {
        match self {
            Self::Unreachable(_) => true,
            Self::Refused(rejection) => rejection.status == 503,
            _ => false,
        }
    }

    fn code(&self) -> &str {
        match self {
            Self::Usage(_) => "usage",
            Self::File { .. } => "file",
            Self::Failed(_) => "failed",
            Self::Unreachable(_) => "unreachable",
            Self::Denied(_) => "denied",
            Self::Certificate(_) => "certificate",
            Self::Conflict(_) => "conflict",
            Self::Process { .. } => "process",
            Self::Rejected { code, .. } => code,
            Self::Refused(rejection) => rejection.code(),
            Self::Abe { error, .. } => match error {
                Error::Malformed { .. } => "malformed",
                Error::NotSatisfied => "not-permitted",
                Error::Rejected => "rejected",
                Error::Policy(error) => error.kind().code(),
                Error::Attribute { .. } => "attribute",
                Error::TooLong { .. } => "size",
                Error::BrokenRng { .. } => "broken-rng",
                _ => "failed",
            },
        }
    }
}

impl From<ProcessError> for CliError {
    fn from(error: ProcessError) -> Self {
        match error.code {
            EXIT_USAGE => Self::Usage(error.message),
            code => Self::Process { message: error.message, code },
        }
    }
}

impl From<CliError> for Failure {
    fn from(error: CliError) -> Self {
        let mut failure = Self::new(error.code(), error.to_string(), error.exit_code());
        let mut detail = |name: &str, value: Value| failure.details.insert(name.to_owned(), value);
        match &error {
            CliError::Abe { error: Error::Policy(policy), .. } => {
                detail("span", json!({ "start": policy.span().start, "end": policy.span().end }));
                detail("hint", policy.hint().into());
                // A refused policy prints itself, with its caret.
                let too_large = policy.kind() == PolicyErrorKind::TooLarge;
                let way_out = if too_large { "  --max-bytes raises the limit\n" } else { "" };
                failure.text = Some(format!("{policy}\n{way_out}"));
            }
            CliError::Abe { error: Error::Malformed { at, .. }, .. } => {
                detail("at_byte", (*at).into());
            }
            CliError::Refused(rejection) => {
                detail("problem", json!(rejection.problem));
                failure.text = Some(rejection.text());
            }
            _ => {}
        }
        failure
    }
}

fn abe_message(subject: &str, error: &Error) -> String {
    if let Error::Policy(error) = error { error.message().to_owned() } else { format!("{subject}: {error}") }
}

#[cfg(test)]
mod tests {
    use cinnabar_kv_api::ClientError;
    use cinnabar_kv_api::namespace::Rejection;

    use super::*;

    #[test]
    fn a_rejection_keeps_its_code_also_after_retries() {
        let name = "demo".parse().unwrap();
        for rejection in [
            Rejection::Missing,
            Rejection::Exists,
            Rejection::Denied,
            Rejection::Busy,
            Rejection::TooMany,
            Rejection::ValueBytes { bytes: 2, most: 1 },
            Rejection::PublishOpen { publish: 1 },
            Rejection::NotOpen { publish: 1 },
            Rejection::DuplicateKey,
        ] {
            let error = CliError::status(&rejection.status(&name));
            assert_eq!((error.code(), error.to_string()), (rejection.code().0, format!("namespace demo {rejection}")));
        }
        let last = Box::new(tonic::Status::resource_exhausted("rate-limited: namespace demo"));
        assert_eq!(CliError::from(ClientError::Unreachable { waited_ms: 1, last }).code(), "rate-limited");
    }
}
