//! Results of a handshake: the negotiated session, or the reason for its failure.

use cinnabar_rustls::{HandshakeError, SignedBy};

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
        HandshakeError::Timeout.into()
    }

    /// The handshake has lost its permit.
    pub fn evicted() -> Self {
        Self { result: "evicted", message: "too many at once, and this was the oldest".to_owned() }
    }
}

impl From<HandshakeError> for Failed {
    fn from(error: HandshakeError) -> Self {
        let result = match &error {
            HandshakeError::Timeout => "timeout",
            HandshakeError::UnknownName(_) => "unknown_name",
            HandshakeError::NoName => "no_name",
            HandshakeError::Edge(_) => "edge",
            HandshakeError::Certificate { .. } => "certificate",
            HandshakeError::Signature(_) => "refused",
            HandshakeError::Tls(rustls::Error::AlertReceived(_)) => "alert",
            HandshakeError::Tls(rustls::Error::FailedToGetRandomBytes | rustls::Error::General(_)) => "internal",
            HandshakeError::Tls(_)
            | HandshakeError::NoHello(_)
            | HandshakeError::NoScheme
            | HandshakeError::TooLong => "protocol",
            HandshakeError::Io(_) => "closed",
        };
        Self { result, message: error.to_string() }
    }
}
