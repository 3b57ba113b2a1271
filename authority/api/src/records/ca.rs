//! A change of the cluster's CA: the old CA, the new one, and the progress of the change.
//!
//! An operator's command writes the record, so the record-signing key vouches for the new CA; the old CA does, too,
//! by the link. A reader accepts a new CA only with both.

use std::cmp::Ordering;

use bytes::Bytes;
use cinnabar_runtime::id::ClusterId;
use cinnabar_runtime::pki::check_successor;
use serde::{Deserialize, Serialize};

use super::{Content, bounded};
use crate::limits::CA_BYTES_MAX;
use crate::trust::CHANGE_AHEAD_MS_MAX;

/// Progress of a change of the CA. It only goes forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CaStep {
    /// Every process begins to trust the new CA, too. The old one issues.
    Trust,
    /// It was cancelled before the new CA issued anything. Only the old one is trusted.
    Cancelled,
    /// The new CA issues. Both are trusted.
    Issue,
    /// Only the new CA is trusted.
    Ended,
}

impl CaStep {
    /// Are both CAs trusted?
    pub fn is_under_way(self) -> bool {
        matches!(self, Self::Trust | Self::Issue)
    }
}

/// The newest change of the cluster's CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaChange {
    /// Certificate of the new CA, DER.
    pub next: Bytes,
    /// Certificate of the CA that it replaces, DER.
    pub last: Bytes,
    /// The new CA's name and key, certified by the old CA, DER.
    pub link: Bytes,
    /// Start, in milliseconds since 1970. Each change starts later than the one before.
    pub started_ms: u64,
    /// Start of the new CA's issuing, in milliseconds since 1970; 0 before.
    pub issues_since_ms: u64,
    /// End of the change; 0 before. The old CA is not trusted any more then, or the new one if it never issued.
    pub ended_ms: u64,
    /// Does every process renew its certificate at once, instead of within a day?
    pub hurried: bool,
    /// Could somebody have stolen the old CA's key? Then its certificates are renewed for edge machines only, whose
    /// keys are known.
    pub stolen: bool,
}

impl CaChange {
    /// Progress of the change.
    pub fn step(&self) -> CaStep {
        match (self.issues_since_ms, self.ended_ms) {
            (0, 0) => CaStep::Trust,
            (0, _) => CaStep::Cancelled,
            (_, 0) => CaStep::Issue,
            _ => CaStep::Ended,
        }
    }

    /// Checks that this may take the place of the record `before`.
    ///
    /// # Errors
    /// Description of the error, with the field's name.
    pub fn check_follows(&self, before: &Self) -> Result<(), String> {
        let authorities = |change: &Self| (change.next.clone(), change.last.clone(), change.link.clone());
        let (step, step_before) = (self.step(), before.step());
        // The processes decide which CA is valid: after a restore, the store may not know of the last change.
        let problem = match self.started_ms.cmp(&before.started_ms) {
            // No honest authority writes a change from the future, and no process follows it.
            Ordering::Less if before.started_ms - self.started_ms > CHANGE_AHEAD_MS_MAX => return Ok(()),
            Ordering::Less => "started_ms: it is an older change",
            // The new CA's key may be lost: then the old one's key vouches for another.
            Ordering::Greater if step_before.is_under_way() && self.last != before.last => {
                "started_ms: the change before it has not ended"
            }
            Ordering::Equal if authorities(self) != authorities(before) => "next: the CAs of a change stay the same",
            Ordering::Equal if step < step_before => "step: it goes forward only",
            Ordering::Equal if step_before == CaStep::Cancelled && step != step_before => "step: it was cancelled",
            _ => return Ok(()),
        };
        Err(problem.to_owned())
    }
}

impl Content for CaChange {
    stored_as!(ends: false, |_| Ca);

    fn check(&self, cluster: &ClusterId) -> Result<(), String> {
        for (field, certificate) in [("next", &self.next), ("last", &self.last), ("link", &self.link)] {
            bounded(field, 1, CA_BYTES_MAX, certificate.len())?;
        }
        check_successor(cluster, &self.last, &self.next, &self.link).map_err(|problem| format!("link: {problem}"))
    }
}
