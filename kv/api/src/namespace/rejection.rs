//! Reasons why every node refuses a namespace's command, and their codes.

use cinnabar_runtime::NodeName;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use crate::limits::NAMESPACES_MAX;

/// Reason why a namespace's command changed nothing. Each message continues the words `namespace NAME`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs)]
pub enum Rejection {
    #[error("does not exist: an operator creates it with `cinnabar namespace create`")]
    Missing,
    #[error("exists already: change it with `cinnabar namespace set`")]
    Exists,
    #[error("cannot be created: a store has at most {NAMESPACES_MAX}; remove one")]
    TooMany,
    #[error("does not allow this caller to do this: an operator adds writers with `cinnabar namespace set`")]
    Denied,
    #[error("is still removing old records; try again")]
    Busy,
    #[error("was changed in the meantime; try again")]
    Changed,
    #[error("would have {needed} bytes, its quota_bytes is {quota}: delete records, or have the quota raised")]
    QuotaBytes { needed: u64, quota: u64 },
    #[error("would have {needed} records, its quota_records is {quota}: delete records, or have the quota raised")]
    QuotaRecords { needed: u64, quota: u64 },
    #[error("refuses a value of {bytes} bytes: its max_value_bytes is {most}")]
    ValueBytes { bytes: u64, most: u64 },
    #[error(
        "refuses a publish that changes or deletes {touched} of its {records} records: its max_change_percent is \
         {percent}; check the table, or ask an operator to use --force"
    )]
    ChangeShare { touched: u64, records: u64, percent: u32 },
    #[error("takes no other change while publish {publish} is open: wait, or end it with `cinnabar rollout abort`")]
    PublishOpen { publish: u64 },
    #[error("has no open publish {publish} that can take this step: see `cinnabar rollout status`")]
    NotOpen { publish: u64 },
    #[error("refuses a table that has a key twice")]
    DuplicateKey,
}

impl Rejection {
    /// The code that begins its message, and its gRPC code.
    pub fn code(&self) -> (&'static str, Code) {
        match self {
            Self::Missing => ("no-namespace", Code::NotFound),
            Self::Exists => ("namespace-exists", Code::AlreadyExists),
            Self::Denied => ("denied", Code::PermissionDenied),
            Self::Busy | Self::Changed => ("conflict", Code::Aborted),
            Self::TooMany | Self::QuotaBytes { .. } | Self::QuotaRecords { .. } => ("quota-exceeded", Code::OutOfRange),
            Self::ValueBytes { .. } | Self::ChangeShare { .. } => ("guard-failed", Code::FailedPrecondition),
            Self::PublishOpen { .. } => ("publish-open", Code::FailedPrecondition),
            Self::NotOpen { .. } => ("publish-not-open", Code::FailedPrecondition),
            Self::DuplicateKey => ("duplicate-key", Code::InvalidArgument),
        }
    }

    /// The status for a caller: `CODE: namespace NAME ...`.
    pub fn status(&self, name: &NodeName) -> Status {
        let (word, code) = self.code();
        Status::new(code, format!("{word}: namespace {name} {self}"))
    }
}
