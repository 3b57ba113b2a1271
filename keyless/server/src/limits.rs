//! All limits of the key server. A source is an IPv4 address or an IPv6 /64.

use std::time::Duration;

/// TLS handshakes in progress; a new one ends the oldest.
pub const HANDSHAKES_MAX: usize = 1024;
/// The same for one source.
pub const HANDSHAKES_PER_SOURCE_MAX: usize = 32;
/// Maximum time of a handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections of clients; a new one ends the one that has requested no signature for the longest time.
pub const CONNECTIONS_MAX: usize = 4096;
/// The same for one source.
pub const CONNECTIONS_PER_SOURCE_MAX: usize = 128;
/// Open requests of one connection; reading pauses at this number.
pub const CONNECTION_OPEN_MAX: u16 = 512;
/// Requests that wait for their signature; more are refused.
pub const OPEN_MAX: usize = 8192;
/// The same for one source.
pub const OPEN_PER_SOURCE_MAX: usize = 512;
/// Maximum time for a signature, with its wait for a thread.
pub const SIGN_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum number of threads that sign: with a token they mostly wait.
pub const THREADS_MIN: usize = 8;
/// Time without a message after which a connection is closed.
pub const IDLE: Duration = Duration::from_secs(60);
/// Maximum wait for a client to take a reply.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the file with a token's PIN, in bytes.
pub const PIN_BYTES_MAX: usize = 1024;
