//! State of one handshake: its deadline, the machine that signed, and the reason if we ended it.
//!
//! The callbacks of the TLS library ([`crate::resolver`], [`crate::private_key`]) and the task that negotiates
//! ([`crate::acceptor`]) share it through the connection.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use s2n_tls::connection::Connection;
use s2n_tls::error::Error;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The machine that signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedBy {
    /// The machine.
    pub machine: String,
    /// The data centre of this machine.
    pub data_center: String,
    /// Was it another machine than this one?
    pub remote: bool,
    /// Time for which the handshake waited for the signature.
    pub waited: Duration,
}

/// Reason why our callbacks ended a handshake.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum Refused {
    #[error("nothing serves {0:?}")]
    UnknownName(String),
    #[error("the client sent no SNI")]
    NoName,
    #[error("the edge node returned no certificates: {0}")]
    Edge(String),
    #[error("certificate {id}: {problem}")]
    Certificate { id: String, problem: String },
    #[error("no signature: {0}")]
    Signature(String),
    #[error("{0}")]
    Internal(String),
}

/// Alert `unexpected_message`, RFC 8446 section 6.2.
pub const UNEXPECTED_MESSAGE: u8 = 10;
/// Alert `internal_error`, RFC 8446 section 6.2.
const INTERNAL_ERROR: u8 = 80;
/// Alert `unrecognized_name`, RFC 6066 section 3.
const UNRECOGNIZED_NAME: u8 = 112;
/// No alert.
pub(crate) const NONE: u8 = 0;

/// An unencrypted record with a fatal alert: a TLSPlaintext with the legacy version and two bytes.
pub const fn alert(description: u8) -> [u8; 7] {
    [21, 3, 3, 0, 2, 2, description]
}

impl Refused {
    pub(crate) const fn result(&self) -> &'static str {
        match self {
            Self::UnknownName(_) => "unknown_name",
            Self::NoName => "no_name",
            Self::Edge(_) => "edge",
            Self::Certificate { .. } => "certificate",
            Self::Signature(_) => "refused",
            Self::Internal(_) => "internal",
        }
    }

    /// The alert that we send ourselves. Once keys are in use, only the library can send, and it closes the connection.
    const fn alert(&self) -> u8 {
        match self {
            Self::UnknownName(_) | Self::NoName => UNRECOGNIZED_NAME,
            Self::Edge(_) | Self::Certificate { .. } => INTERNAL_ERROR,
            Self::Signature(_) | Self::Internal(_) => NONE,
        }
    }
}

/// State of one handshake, shared by its callbacks and its task.
pub struct Watch {
    /// Deadline of the handshake.
    pub deadline: Instant,
    /// The machine that signed.
    pub signed: OnceLock<SignedBy>,
    /// The server name from the client.
    pub server_name: OnceLock<String>,
    /// The reason if we ended the handshake.
    pub refused: OnceLock<Refused>,
    /// The alert that must still be sent; [`NONE`] for none.
    pub(crate) alert: AtomicU8,
    blinded: AtomicBool,
    /// Notified when the library delays the end of the connection.
    pub(crate) blinding: Notify,
}

impl Watch {
    /// The state of a new handshake.
    pub fn new(deadline: Instant) -> Self {
        Self {
            deadline,
            signed: OnceLock::new(),
            server_name: OnceLock::new(),
            refused: OnceLock::new(),
            alert: AtomicU8::new(NONE),
            blinded: AtomicBool::new(false),
            blinding: Notify::new(),
        }
    }

    /// Ends the handshake.
    pub fn refuse(&self, why: Refused) -> Error {
        self.alert.store(why.alert(), Ordering::Release);
        let error = Error::application(Box::new(why.clone()));
        let _ = self.refused.set(why);
        error
    }

    /// The state that belongs to a connection.
    pub fn of(connection: &Connection) -> Result<Arc<Self>, Error> {
        let none = || Error::application("a connection without its watch".into());
        connection.application_context::<Arc<Self>>().cloned().ok_or_else(none)
    }

    /// Checks whether the library has started a delay.
    pub(crate) fn look(&self, connection: &Connection) {
        let delayed = || connection.remaining_blinding_delay().is_ok_and(|delay| !delay.is_zero());
        if !self.blinded.load(Ordering::Relaxed) && delayed() {
            self.blinded.store(true, Ordering::Relaxed);
            self.blinding.notify_one();
        }
    }
}
