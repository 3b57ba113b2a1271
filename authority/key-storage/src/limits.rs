//! Limits that both processes of the authority know. Each name contains its unit.

/// Open connections to the issuer's process.
pub const ISSUER_CONNECTIONS_MAX: usize = 64;
/// Open connections of one user to the issuer's process.
pub const ISSUER_CONNECTIONS_PER_USER_MAX: usize = 32;
/// Calls that one `serve` process makes to the issuer at the same time; there is room for two such processes and their
/// status queries.
pub const ISSUER_CALLS_MAX: usize = 14;
const _: () = assert!(2 * (ISSUER_CALLS_MAX + 1) < ISSUER_CONNECTIONS_PER_USER_MAX);
/// Newest lines of the audit log that a call returns.
pub const AUDIT_LINES_MAX: usize = 200;
/// Largest part of the audit log that is read for them, in bytes.
pub const AUDIT_READ_BYTES_MAX: u64 = 256 * 1024;
