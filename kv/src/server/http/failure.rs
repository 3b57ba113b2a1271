//! Errors of the HTTP API: a status, a code for programs, and a message for people (docs/http.md).

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::disk::DiskFull;

/// The codes with which the message of a gRPC status may begin.
const CODES: &[(&str, StatusCode)] = &[
    ("no-namespace", StatusCode::NOT_FOUND),
    ("denied", StatusCode::FORBIDDEN),
    ("conflict", StatusCode::CONFLICT),
    ("publish-open", StatusCode::CONFLICT),
    ("publish-not-open", StatusCode::CONFLICT),
    ("history-gone", StatusCode::GONE),
    ("not-kept", StatusCode::MISDIRECTED_REQUEST),
    ("duplicate-key", StatusCode::BAD_REQUEST),
    ("invalid-table", StatusCode::BAD_REQUEST),
    ("guard-failed", StatusCode::UNPROCESSABLE_ENTITY),
    ("cache-miss", StatusCode::SERVICE_UNAVAILABLE),
    ("rate-limited", StatusCode::TOO_MANY_REQUESTS),
    ("quota-exceeded", StatusCode::INSUFFICIENT_STORAGE),
];

/// The reason why a request failed.
#[derive(Debug)]
pub struct Failure {
    status: StatusCode,
    code: &'static str,
    message: String,
}

impl Failure {
    /// A failure with a code of docs/http.md.
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into() }
    }

    /// A malformed request.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid", message)
    }

    /// A key or a path that does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not-found", message)
    }

    /// The body of its response.
    pub fn to_json(&self) -> Value {
        json!({ "code": self.code, "message": self.message })
    }
}

impl From<Status> for Failure {
    fn from(error: Status) -> Self {
        let message = error.message();
        if let Some((word, rest)) = message.split_once(": ")
            && let Some(&(code, status)) = CODES.iter().find(|(code, _)| *code == word)
        {
            return Self::new(status, code, rest);
        }
        let (status, code) = match error.code() {
            Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => (StatusCode::BAD_REQUEST, "invalid"),
            Code::PermissionDenied => (StatusCode::FORBIDDEN, "denied"),
            Code::NotFound => (StatusCode::NOT_FOUND, "not-found"),
            Code::Aborted => (StatusCode::CONFLICT, "conflict"),
            Code::ResourceExhausted if message.contains(&DiskFull.to_string()) => {
                (StatusCode::INSUFFICIENT_STORAGE, "disk-full")
            }
            Code::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, "busy"),
            Code::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
            // `AlreadyExists`: the write took so long that its session no longer knows the result.
            Code::DeadlineExceeded | Code::AlreadyExists => (StatusCode::GATEWAY_TIMEOUT, "timeout"),
            Code::DataLoss => (StatusCode::INTERNAL_SERVER_ERROR, "damaged"),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, "internal"),
        };
        Self::new(status, code, message)
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = json_response(self.status, &self.to_json());
        if [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&self.status) {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

/// A response with one line of JSON.
pub fn json_response(status: StatusCode, body: &Value) -> Response {
    (status, [(CONTENT_TYPE, "application/json")], format!("{body}\n")).into_response()
}

#[cfg(test)]
mod tests {
    use cinnabar_kv_api::namespace::Rejection;

    use super::*;

    #[test]
    fn rejections_keep_their_codes_and_the_page_lists_them() {
        let name = "n".parse().unwrap();
        for (rejection, status) in [
            (Rejection::Missing, 404),
            (Rejection::Denied, 403),
            (Rejection::Busy, 409),
            (Rejection::PublishOpen { publish: 1 }, 409),
            (Rejection::NotOpen { publish: 1 }, 409),
            (Rejection::DuplicateKey, 400),
            (Rejection::ValueBytes { bytes: 2, most: 1 }, 422),
            (Rejection::QuotaBytes { needed: 2, quota: 1 }, 507),
        ] {
            let failure = Failure::from(rejection.status(&name));
            assert_eq!((failure.code, failure.status.as_u16()), (rejection.code().0, status));
        }
        let page = include_str!("../../../../docs/http.md");
        for (code, status) in CODES {
            let row = page.lines().find(|line| line.starts_with(&format!("| {} |", status.as_u16())));
            assert!(row.is_some_and(|row| row.contains(&format!("`{code}`"))), "{code}");
        }
    }

    #[test]
    fn only_errors_that_pass_invite_a_retry() {
        let retry = |message: String| {
            let response = Failure::from(Status::resource_exhausted(message)).into_response();
            (response.status().as_u16(), response.headers().contains_key(RETRY_AFTER))
        };
        assert_eq!(retry("watches: too many at once".to_owned()), (429, true));
        assert_eq!(retry(DiskFull.to_string()), (507, false));
    }
}
