//! Reasons why a handshake fails, and their alerts.

use std::io;

use cinnabar_edge_api::Rejection;

/// Reason why a handshake ends.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum HandshakeError {
    #[error("handshake timed out")]
    Timeout,
    #[error("no ClientHello: {0}")]
    NoHello(&'static str),
    #[error("nothing serves {0:?}")]
    UnknownName(String),
    #[error("the client sent no SNI, or an IP address")]
    NoName,
    #[error("the edge node returned no certificates: {0}")]
    Edge(String),
    #[error("certificate {id}: {problem}")]
    Certificate { id: String, problem: String },
    #[error("no signature: {0}")]
    Signature(#[from] Rejection),
    #[error("the client offers no signature scheme that fits the site's keys")]
    NoScheme,
    #[error("the client sent too much before its second ClientHello")]
    TooLong,
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Io(io::Error),
}

/// Alert `unexpected_message`, RFC 8446 section 6.2.
pub const UNEXPECTED_MESSAGE: u8 = 10;
/// Alert `handshake_failure`, RFC 8446 section 6.2.
const HANDSHAKE_FAILURE: u8 = 40;
/// Alert `internal_error`, RFC 8446 section 6.2.
const INTERNAL_ERROR: u8 = 80;
/// Alert `unrecognized_name`, RFC 6066 section 3.
const UNRECOGNIZED_NAME: u8 = 112;

/// An unencrypted record with a fatal alert: a TLSPlaintext with the legacy version and two bytes.
pub const fn alert(description: u8) -> [u8; 7] {
    [21, 3, 3, 0, 2, 2, description]
}

impl HandshakeError {
    /// The alert for our own decisions, which all come before the first encrypted byte. rustls makes its own alerts.
    pub(crate) const fn alert(&self) -> Option<[u8; 7]> {
        match self {
            Self::UnknownName(_) | Self::NoName => Some(alert(UNRECOGNIZED_NAME)),
            Self::Edge(_) | Self::Certificate { .. } | Self::Signature(_) | Self::Timeout => {
                Some(alert(INTERNAL_ERROR))
            }
            Self::NoScheme => Some(alert(HANDSHAKE_FAILURE)),
            Self::NoHello(_) | Self::TooLong => Some(alert(UNEXPECTED_MESSAGE)),
            Self::Tls(_) | Self::Io(_) => None,
        }
    }
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        error.downcast().map_or_else(Self::Io, Self::Tls)
    }
}
