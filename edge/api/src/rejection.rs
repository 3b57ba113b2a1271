//! Reason why there is no signature: one type for the status of a call and for the answer of a stream.

use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};

use crate::proto;
pub use crate::proto::{Attempt, RejectionCode};

/// Reason why there is no signature.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{}: {message}", word(*code))]
pub struct Rejection {
    /// The code for programs.
    pub code: RejectionCode,
    /// The explanation for operators.
    pub message: String,
    /// Attempts on other machines.
    pub tried: Vec<Attempt>,
}

/// Name of a code in metrics, logs and messages.
pub const fn word(code: RejectionCode) -> &'static str {
    match code {
        RejectionCode::Unspecified => "unspecified",
        RejectionCode::NotPermitted => "not_permitted",
        RejectionCode::NoHolder => "no_holder",
        RejectionCode::UnknownCertificate => "unknown_certificate",
        RejectionCode::Deadline => "deadline",
        RejectionCode::BadScheme => "bad_scheme",
        RejectionCode::Overloaded => "overloaded",
        RejectionCode::Stale => "stale",
        RejectionCode::KeyServer => "key_server",
        RejectionCode::Malformed => "malformed",
        RejectionCode::Internal => "internal",
    }
}

/// Every code that a node can return.
pub const CODES: [RejectionCode; 10] = [
    RejectionCode::NotPermitted,
    RejectionCode::NoHolder,
    RejectionCode::UnknownCertificate,
    RejectionCode::Deadline,
    RejectionCode::BadScheme,
    RejectionCode::Overloaded,
    RejectionCode::Stale,
    RejectionCode::KeyServer,
    RejectionCode::Malformed,
    RejectionCode::Internal,
];

impl Rejection {
    /// A rejection without attempts.
    pub fn new(code: RejectionCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), tried: Vec::new() }
    }

    /// Name of the code in metrics.
    pub fn word(&self) -> &'static str {
        word(self.code)
    }
}

impl From<Rejection> for proto::Rejection {
    fn from(rejection: Rejection) -> Self {
        let Rejection { code, message, tried } = rejection;
        Self { code: code.into(), message, tried }
    }
}

impl From<proto::Rejection> for Rejection {
    fn from(message: proto::Rejection) -> Self {
        let code = message.code();
        Self { code, message: message.message, tried: message.tried }
    }
}

impl From<Rejection> for Status {
    fn from(rejection: Rejection) -> Self {
        let code = match rejection.code {
            RejectionCode::NotPermitted => Code::PermissionDenied,
            RejectionCode::NoHolder | RejectionCode::Stale | RejectionCode::KeyServer => Code::Unavailable,
            RejectionCode::UnknownCertificate => Code::NotFound,
            RejectionCode::Deadline => Code::DeadlineExceeded,
            RejectionCode::BadScheme | RejectionCode::Malformed => Code::InvalidArgument,
            RejectionCode::Overloaded => Code::ResourceExhausted,
            RejectionCode::Internal | RejectionCode::Unspecified => Code::Internal,
        };
        let message = rejection.to_string();
        let details: Bytes = proto::Rejection::from(rejection).encode_to_vec().into();
        Self::with_details(code, message, details)
    }
}

impl From<Status> for Rejection {
    /// A status without a rejection comes from the transport: no node answered.
    fn from(status: Status) -> Self {
        if !status.details().is_empty()
            && let Ok(found) = proto::Rejection::decode(status.details())
        {
            return found.into();
        }
        let code = match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => RejectionCode::NotPermitted,
            Code::DeadlineExceeded | Code::Cancelled => RejectionCode::Deadline,
            Code::ResourceExhausted => RejectionCode::Overloaded,
            Code::InvalidArgument | Code::OutOfRange => RejectionCode::Malformed,
            Code::Unavailable => RejectionCode::NoHolder,
            _ => RejectionCode::Internal,
        };
        Self::new(code, status.message())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_round_trips_through_a_status() {
        for code in CODES {
            let tried = vec![Attempt { machine: "ams-1".to_owned(), code: code.into(), ..Attempt::default() }];
            let rejection = Rejection { code, message: "because".to_owned(), tried };
            assert_eq!(Rejection::from(Status::from(rejection.clone())), rejection);
        }
        assert_eq!(Rejection::from(Status::unavailable("gone")).code, RejectionCode::NoHolder);
        let damaged = Status::with_details(Code::Internal, "x", Bytes::from_static(&[0xff; 3]));
        assert_eq!(Rejection::from(damaged).code, RejectionCode::Internal);
    }
}
