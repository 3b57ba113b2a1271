//! Failures, in the shape of OpenSSL's error stack: a numbered reason, and details.

use std::ffi::CStr;

use crate::limits::DETAILS_BYTES_MAX;

/// The reason code of an error. Some servers log only its text, so each one names a different remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    Setting = 1,
    Key,
    Scheme,
    Unreachable,
    Timeout,
    Rejected,
    NoCertificate,
    Internal,
    Response,
}

/// The text of every reason.
pub const REASONS: [(Reason, &CStr); 9] = [
    (Reason::Setting, c"invalid setting of remote_cinnabar"),
    (Reason::Key, c"invalid cinnabar stub or URI"),
    (Reason::Scheme, c"edge node does not sign with this scheme"),
    (Reason::Unreachable, c"edge node is unreachable"),
    (Reason::Timeout, c"edge node did not respond in time"),
    (Reason::Rejected, c"edge node rejected the request"),
    (Reason::NoCertificate, c"edge node has no certificate for this name"),
    (Reason::Internal, c"internal error of remote_cinnabar"),
    (Reason::Response, c"invalid response of the edge node"),
];

/// A failure of the provider.
#[derive(Debug)]
pub struct Error {
    pub reason: Reason,
    /// For people: one line.
    pub details: String,
}

pub type Result<T> = std::result::Result<T, Error>;

impl Reason {
    pub fn because(self, details: impl ToString) -> Error {
        Error { reason: self, details: shorten(&details.to_string(), DETAILS_BYTES_MAX).replace(char::is_control, " ") }
    }
}

/// The start of a text, with at most this many bytes.
pub fn shorten(text: &str, bytes_max: usize) -> &str {
    let end = (0..=bytes_max.min(text.len())).rfind(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}
