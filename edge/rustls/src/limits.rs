//! All limits of a handshake. Names end with the unit.

use std::time::Duration;

pub use cinnabar_edge_api::terminator::limits::{HANDSHAKE_TIME_MS, NAMES, NAMES_BYTES, NAMES_BYTES_MIN};

/// Maximum size of a ClientHello with the headers of its records, in bytes. Browsers send 500 to 2,000.
pub const HELLO_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of bytes before the server's first signature: two ClientHellos, and refused early data between them.
pub const OPENING_BYTES_MAX: usize = 3 * HELLO_BYTES_MAX;
/// Maximum number of server randoms for one handshake, if its message cannot be signed. The last one has another group.
pub const DRAWS_MAX: usize = 3;
/// A handshake gives up this long before its deadline, so that the visitor still gets an alert.
pub const ALERT_MARGIN: Duration = Duration::from_millis(10);
/// Maximum number of bytes per read of a ClientHello.
pub const HELLO_READ_BYTES: usize = 2048;
/// Approximate memory of a site without its certificate chains, in bytes.
pub const SITE_BYTES: u64 = 1024;
/// Maximum age of a cached answer. Notices do not cover changes that only time causes, nor a repaired record of a
/// certificate that is not in the answer.
pub const ANSWER_AGE_MAX: Duration = Duration::from_secs(2);
/// Number of counters over which notices of changes are distributed. Names that share one are requested more often.
pub const NOTICE_SLOTS: usize = 4096;
/// Pause before the stream of notices is opened again.
pub const WATCH_AGAIN: Duration = Duration::from_millis(500);
/// Maximum number of certificates of one name: one for each kind of key.
pub const CERTIFICATES_MAX: usize = 3;
/// Maximum number of certificates in a chain.
pub const CHAIN_MAX: usize = 10;
