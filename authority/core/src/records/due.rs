//! The time at which the next rotation is due.
//!
//! Invariant: destroyed policy keys count, too. Their ciphertexts are in old logs and backups, and open until their
//! generation ends.

use cinnabar_runtime::timestamp::rfc3339;

use crate::records::record_index::RecordIndex;

/// The time at which the oldest policy key of the active generation reaches `policy_key_max_age`, in milliseconds since
/// 1970; none if the generation has no policy key yet.
pub fn due_ms(record_index: &RecordIndex) -> Option<u64> {
    let active = record_index.active_system()?.generation;
    let keys = record_index.policies_ever().filter(|info| info.record.generation == active);
    let oldest_ms = keys.map(|info| info.record.created_ms).min()?;
    Some(oldest_ms.saturating_add(record_index.policy_key_max_age_ms()))
}

/// The same time in the form of RFC 3339.
pub fn due_on(record_index: &RecordIndex) -> Option<String> {
    due_ms(record_index).map(|due_ms| rfc3339(due_ms / 1_000))
}
