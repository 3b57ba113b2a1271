//! Defaults and bounds of the terminator's settings. Names end with the unit.

use std::num::NonZeroU32;

use crate::limits::{BUDGET_MAX, STREAM_OPEN_MAX};

/// Maximum number of addresses on which one process listens.
pub const LISTEN_MAX: usize = 16;
/// Maximum number of application protocols that are offered, RFC 7301.
pub const ALPN_MAX: usize = 8;
/// Maximum length of a protocol's name in bytes, RFC 7301 section 3.1.
pub const ALPN_BYTES_MAX: usize = 255;
/// Default maximum time for a handshake, from the accepted connection to its last message.
pub const HANDSHAKE_TIME_MS: u64 = 10_000;
/// Minimum value of this setting.
pub const HANDSHAKE_TIME_MS_MIN: u64 = 100;
/// Default maximum wait for a complete ClientHello.
pub const HELLO_TIME_MS: u64 = 3_000;
/// Minimum value of this setting.
pub const HELLO_TIME_MS_MIN: u64 = 100;
/// Default maximum number of connections without a complete ClientHello. Each costs a socket and a task.
pub const GREETINGS: usize = 8192;
/// Default maximum number of handshakes at the same time: each may wait for a signature. It is higher than the number
/// of requests that the edge node accepts at once: the others wait, as all do while the node restarts.
pub const HANDSHAKES: usize = 4 * STREAM_OPEN_MAX;
/// Default maximum number of open connections after their handshake.
pub const CONNECTIONS: usize = 16_384;
/// Default maximum number of greetings, and of handshakes, from one IPv4 address or IPv6 /64 network.
pub const PER_SOURCE: usize = 1024;
/// Default maximum silence in both directions of an open connection.
pub const IDLE_TIME_MS: u64 = 120_000;
/// Minimum value of this setting.
pub const IDLE_TIME_MS_MIN: u64 = 100;
/// Default maximum number of server names for which the edge node's answer is cached.
pub const NAMES: usize = 10_000;
/// Default maximum memory for the certificates of these names together, in bytes, approximately.
pub const NAMES_BYTES: u64 = 128 * 1024 * 1024;
/// Minimum value of this setting: enough for one name with the largest certificates.
pub const NAMES_BYTES_MIN: u64 = 1024 * 1024;
/// Maximum value of each number of connections or names.
pub const COUNT_MAX: usize = 1_000_000;
/// Default time for which a ticket key makes tickets; it reads them for the same time again.
pub const TICKET_KEY_LIFE_MS: u64 = 3_600_000;
/// Minimum value of this setting.
pub const TICKET_KEY_LIFE_MS_MIN: u64 = 10_000;
/// Maximum value of this setting: RFC 8446 section 4.6.1 ends a ticket after seven days.
pub const TICKET_KEY_LIFE_MS_MAX: u64 = 3 * 24 * 3_600_000;
/// By default, one of this many handshakes is traced.
pub const TRACE_ONE_IN: NonZeroU32 = NonZeroU32::new(1000).expect("it is not zero");

const _: () = assert!(HELLO_TIME_MS <= HANDSHAKE_TIME_MS);
const _: () = assert!(HANDSHAKE_TIME_MS <= BUDGET_MAX.as_millis() as u64);
