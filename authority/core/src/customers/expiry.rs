//! Customers' certificates that expire soon or have expired.
//!
//! Invariant: a certificate counts only while one of its names needs it: no other certificate with the same kind of key
//! is valid longer for that name. A certificate that was renewed under another id does not count.

use std::sync::Arc;

use cinnabar_authority_api::http::ExpiryCounts;

use crate::limits::{RENEWAL_DUE_PART, RENEWAL_DUE_S_MAX};
use crate::records::record_index::{CertInfo, RecordIndex};

/// Has a certificate expired, or does it expire soon? Soon means the last quarter of its lifetime, at most 14 days:
/// clients that renew automatically have done so earlier.
pub fn is_due(record_index: &RecordIndex, info: &CertInfo, now_s: u64) -> bool {
    let (from_s, to_s) = (info.candidate.not_before_s, info.candidate.not_after_s);
    let near_s = (to_s.saturating_sub(from_s) / RENEWAL_DUE_PART).min(RENEWAL_DUE_S_MAX);
    ends_by(record_index, info, now_s.saturating_add(near_s))
}

/// Does a certificate expire by this second, while one of its names has no certificate with the same kind of key that
/// is valid longer?
pub fn ends_by(record_index: &RecordIndex, info: &CertInfo, at_s: u64) -> bool {
    let ours = &info.candidate;
    let is_last = |name: &_| {
        let others = record_index.names().of(name).iter().map(Arc::as_ref);
        others.filter(|other| other.kind == ours.kind).all(|other| other.not_after_s <= ours.not_after_s)
    };
    ours.not_after_s <= at_s && info.hostnames.iter().any(is_last)
}

/// Counts the certificates of all zones.
pub fn count(record_index: &RecordIndex, now_s: u64) -> ExpiryCounts {
    let mut ending = ExpiryCounts::default();
    for info in record_index.certs().values().filter(|info| is_due(record_index, info, now_s)) {
        let count = if info.candidate.not_after_s < now_s { &mut ending.expired } else { &mut ending.near };
        *count += 1;
    }
    ending
}
