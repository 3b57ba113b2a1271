//! Limits and defaults of the provider.

use std::time::Duration;

/// The edge node's socket, unless the URI or the setting `socket` names another.
pub const SOCKET_DEFAULT: &str = "/run/cinnabar/edge.sock";
/// Time for one signature, with all retries, unless the setting `timeout_ms` names another.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
/// Maximum of `timeout_ms`: the longest budget that the edge node grants.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// The edge node's budget ends this much before our deadline, so that its reason still arrives.
pub const GRACE: Duration = Duration::from_millis(250);
/// Pause before the first retry. It doubles with each further one.
pub const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Longest pause between retries.
pub const BACKOFF_MAX: Duration = Duration::from_millis(160);
/// Idle connections that a process keeps. Further signatures at the same time open and close their own.
pub const IDLE_MAX: usize = 32;
/// Longest response of the plain protocol.
pub const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Fields in one message of a response. Honest ones have some tens.
pub const FIELDS_MAX: usize = 1024;
/// Longest text from the edge node in an error, in bytes.
pub const REJECTION_BYTES_MAX: usize = 700;
/// Longest details of an error, in bytes. OpenSSL drops all of a text that is longer.
pub const DETAILS_BYTES_MAX: usize = 1000;
/// Bytes that one read asks for: a response with the largest signature fits.
pub const READ_BYTES: usize = 2048;
/// Longest message to sign. Those of handshakes have some hundred bytes.
pub const MESSAGE_BYTES_MAX: usize = 16 << 10;
/// Longest stub, in DER.
pub const STUB_BYTES_MAX: usize = 4096;
