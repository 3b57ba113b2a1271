//! Reason why there is no signature: one type for the status of a call and for the answer of a stream.

use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};

use crate::proto;
pub use crate::proto::{Attempt, RefusalCode};

/// Reason why there is no signature.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{}: {message}", word(*code))]
pub struct Refusal {
    /// The code for programs.
    pub code: RefusalCode,
    /// The explanation for operators.
    pub message: String,
    /// Attempts on other machines.
    pub tried: Vec<Attempt>,
}

/// Name of a code in metrics, logs and messages.
pub const fn word(code: RefusalCode) -> &'static str {
    match code {
        RefusalCode::Unspecified => "unspecified",
        RefusalCode::NotPermitted => "not_permitted",
        RefusalCode::NoHolder => "no_holder",
        RefusalCode::UnknownCertificate => "unknown_certificate",
        RefusalCode::Deadline => "deadline",
        RefusalCode::BadScheme => "bad_scheme",
        RefusalCode::Overloaded => "overloaded",
        RefusalCode::Stale => "stale",
        RefusalCode::KeyServer => "key_server",
        RefusalCode::Malformed => "malformed",
        RefusalCode::Internal => "internal",
    }
}

/// Every code that a node can return.
pub const CODES: [RefusalCode; 10] = [
    RefusalCode::NotPermitted,
    RefusalCode::NoHolder,
    RefusalCode::UnknownCertificate,
    RefusalCode::Deadline,
    RefusalCode::BadScheme,
    RefusalCode::Overloaded,
    RefusalCode::Stale,
    RefusalCode::KeyServer,
    RefusalCode::Malformed,
    RefusalCode::Internal,
];

impl Refusal {
    /// A refusal without attempts.
    pub fn new(code: RefusalCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), tried: Vec::new() }
    }

    /// Name of the code in metrics.
    pub fn word(&self) -> &'static str {
        word(self.code)
    }
}

impl From<Refusal> for proto::Refusal {
    fn from(refusal: Refusal) -> Self {
        let Refusal { code, message, tried } = refusal;
        Self { code: code.into(), message, tried }
    }
}

impl From<proto::Refusal> for Refusal {
    fn from(message: proto::Refusal) -> Self {
        let code = message.code();
        Self { code, message: message.message, tried: message.tried }
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        let code = match refusal.code {
            RefusalCode::NotPermitted => Code::PermissionDenied,
            RefusalCode::NoHolder | RefusalCode::Stale | RefusalCode::KeyServer => Code::Unavailable,
            RefusalCode::UnknownCertificate => Code::NotFound,
            RefusalCode::Deadline => Code::DeadlineExceeded,
            RefusalCode::BadScheme | RefusalCode::Malformed => Code::InvalidArgument,
            RefusalCode::Overloaded => Code::ResourceExhausted,
            RefusalCode::Internal | RefusalCode::Unspecified => Code::Internal,
        };
        let message = refusal.to_string();
        let details: Bytes = proto::Refusal::from(refusal).encode_to_vec().into();
        Self::with_details(code, message, details)
    }
}

impl From<Status> for Refusal {
    /// A status without a refusal comes from the transport: no node answered.
    fn from(status: Status) -> Self {
        if !status.details().is_empty()
            && let Ok(found) = proto::Refusal::decode(status.details())
        {
            return found.into();
        }
        let code = match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => RefusalCode::NotPermitted,
            Code::DeadlineExceeded | Code::Cancelled => RefusalCode::Deadline,
            Code::ResourceExhausted => RefusalCode::Overloaded,
            Code::InvalidArgument | Code::OutOfRange => RefusalCode::Malformed,
            Code::Unavailable => RefusalCode::NoHolder,
            _ => RefusalCode::Internal,
        };
        Self::new(code, status.message())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_round_trips_through_a_status() {
        for code in CODES {
            let tried = vec![Attempt { machine: "ams-1".to_owned(), code: code.into(), ..Attempt::default() }];
            let refusal = Refusal { code, message: "because".to_owned(), tried };
            assert_eq!(Refusal::from(Status::from(refusal.clone())), refusal);
        }
        assert_eq!(Refusal::from(Status::unavailable("gone")).code, RefusalCode::NoHolder);
        let damaged = Status::with_details(Code::Internal, "x", Bytes::from_static(&[0xff; 3]));
        assert_eq!(Refusal::from(damaged).code, RefusalCode::Internal);
    }
}
