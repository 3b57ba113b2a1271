//! All limits of the terminator. Names end with the unit. The limits that an operator can set are in [`crate::config`].

use std::time::Duration;

pub use crate::config::limits::ALPN_BYTES_MAX;

/// Maximum length of a server name in bytes, RFC 1035 section 2.3.4.
pub const NAME_BYTES_MAX: usize = 253;

/// Number of open connections that a source may have for each handshake that it may have: many visitors behind one
/// address wait for answers.
pub const OPEN_PER_HANDSHAKE: usize = 8;
/// Minimum time between two renewals of an open connection's permit. All permits share one lock.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before the stream of ticket keys is opened again. It is short because visitors need full handshakes meanwhile.
pub const TICKET_KEYS_AGAIN: Duration = Duration::from_millis(100);
/// Silence of this stream after which its keys are dropped.
pub const TICKET_KEYS_SILENCE_MAX: Duration = cinnabar_edge_api::limits::TICKET_KEYS_INTERVAL.saturating_mul(3);
/// Maximum time after a signature for which tickets continue a TLS 1.3 session, unless ticket keys live longer.
pub const SESSION_LIFE_MAX: Duration = Duration::from_secs(24 * 3600);

/// Maximum time to close a finished connection.
pub const CLOSE_GRACE: Duration = Duration::from_secs(2);
/// Silence after which a connection is closed during a shutdown.
pub const SHUTDOWN_IDLE: Duration = Duration::from_secs(1);
/// Interval at which the status of the edge node is requested.
pub const STATUS_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a failed accept if a silent connection was closed to free a descriptor.
pub const ACCEPT_PAUSE_EVICTED: Duration = Duration::from_millis(1);
/// Size of the buffer for each direction, in bytes.
pub const COPY_BYTES: usize = 16 * 1024;
/// Maximum size of a PROXY header in bytes: its fixed part and its TLVs.
pub const PROXY_BYTES_MAX: usize = 1024;
/// Maximum size of a request's head that the responder of the demonstration reads, in bytes.
pub const DEMO_HEAD_BYTES_MAX: usize = 8 * 1024;
/// At most one log line about failed handshakes in this time; the counters see all of them.
pub const LOG_INTERVAL: Duration = Duration::from_secs(1);
