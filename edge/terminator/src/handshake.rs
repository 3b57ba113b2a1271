//! Results of a handshake: the negotiated session, or the reason for its failure.

use std::io;
use std::time::Duration;

use cinnabar_edge_api::Rejection;

/// Negotiated properties of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// The server name from the client, in lower case.
    pub server_name: String,
    /// `1.2` or `1.3`.
    pub version: &'static str,
    /// The application protocol, RFC 7301.
    pub alpn: Option<Vec<u8>>,
    /// The cipher suite, as OpenSSL names it.
    pub cipher: &'static str,
    /// Was it resumed with a ticket?
    pub resumed: bool,
    /// The machine that signed; none if the connection was resumed.
    pub signed: Option<SignedBy>,
}

/// The machine that signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedBy {
    /// The machine.
    pub machine: String,
    /// The data center of this machine.
    pub data_center: String,
    /// Time for which the handshake waited for the signature.
    pub waited: Duration,
}

/// A handshake that failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{result}: {message}")]
pub struct Failed {
    /// One of [`RESULTS`](crate::metrics::RESULTS).
    pub result: &'static str,
    /// The explanation for operators. It may contain data from the client.
    pub message: String,
}

impl Failed {
    /// The handshake has missed its deadline.
    pub fn late() -> Self {
        Self { result: "timeout", message: "handshake timed out".to_owned() }
    }

    /// The handshake has lost its permit.
    pub fn evicted() -> Self {
        Self { result: "evicted", message: "too many at once, and this was the oldest".to_owned() }
    }
}

/// Reason why a handshake ends.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum HandshakeError {
    #[error("the ACME challenge of {0:?} was answered")]
    Challenge(String),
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
            Self::Edge(_) | Self::Certificate { .. } | Self::Signature(_) => Some(alert(INTERNAL_ERROR)),
            Self::NoScheme => Some(alert(HANDSHAKE_FAILURE)),
            Self::TooLong => Some(alert(UNEXPECTED_MESSAGE)),
            Self::Challenge(_) | Self::Tls(_) | Self::Io(_) => None,
        }
    }
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        error.downcast().map_or_else(Self::Io, Self::Tls)
    }
}

impl From<HandshakeError> for Failed {
    fn from(error: HandshakeError) -> Self {
        let result = match &error {
            HandshakeError::Challenge(_) => "challenge",
            HandshakeError::UnknownName(_) => "unknown_name",
            HandshakeError::NoName => "no_name",
            HandshakeError::Edge(_) => "edge",
            HandshakeError::Certificate { .. } => "certificate",
            HandshakeError::Signature(_) => "refused",
            HandshakeError::Tls(rustls::Error::AlertReceived(_)) => "alert",
            HandshakeError::Tls(rustls::Error::FailedToGetRandomBytes | rustls::Error::General(_)) => "internal",
            HandshakeError::Tls(_) | HandshakeError::NoScheme | HandshakeError::TooLong => "protocol",
            HandshakeError::Io(_) => "closed",
        };
        Self { result, message: error.to_string() }
    }
}
