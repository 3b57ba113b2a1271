//! Limits of the issuer. Each name contains its unit.

use std::time::Duration;

pub use cinnabar_key_storage::limits::{ISSUER_CONNECTIONS_MAX, ISSUER_CONNECTIONS_PER_USER_MAX};

/// Validity of the cluster's CA, in days.
pub const CA_DAYS: u32 = 3650;
/// Approvals of operators that the issuer remembers; a newer one replaces the oldest.
pub const APPROVALS_MAX: usize = 256;
/// Generation numbers that a new generation may skip: those of cancelled rotations.
pub const GENERATIONS_SKIPPED_MAX: u32 = 100;
/// Validity of an approval for a single action, such as unsealing outside the usual hours.
pub const UNSEAL_APPROVED_MAX: Duration = Duration::from_secs(3_600);
