//! Uploads during a rotation or a restriction: changes that their owner did not make are read again.
//!
//! While keys are wrapped again, certificates' records get newer versions without a change for their owners, and
//! policies get new keys. An upload that was decided with the previous versions is planned again; its owner sees no
//! conflict.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::Zone;

use super::Uploads;
use crate::customers::policies::{Decision, PolicyKey};
use crate::problem::{Code, Problem};
use crate::records::publisher::PublishError;

/// Pause that lets another process's changes arrive, from the second attempt on.
const PAUSE: Duration = Duration::from_millis(200);

/// Reasons why a change was not written.
pub(super) enum Unwritten {
    /// The records that the decision depended on have changed, though perhaps not by their owner.
    Outdated,
    /// The change is refused; a retry does not help.
    Refused(Problem),
}

impl From<Problem> for Unwritten {
    fn from(problem: Problem) -> Self {
        Self::Refused(problem)
    }
}

impl From<PublishError> for Unwritten {
    fn from(error: PublishError) -> Self {
        Self::Refused(error.into())
    }
}

/// The answer to a change that conflicted with others repeatedly.
pub(super) fn contended() -> Problem {
    Problem::new(Code::Conflict, "The policy's key kept changing during the request.").hint("Send it again.")
}

impl Uploads {
    /// Decides about the same policy again.
    pub(super) async fn decide_again(
        self: &Arc<Self>,
        zone: &Zone,
        user: RecordKey,
        decision: &mut Decision,
    ) -> Result<PolicyKey, Problem> {
        let (zone, text, waiver) = (zone.clone(), decision.compiled.text.clone(), decision.waiver);
        let decided = self.blocking(move |this| {
            let mut decision = this.policies.decide(&text, "/policy")?;
            decision.waiver = waiver;
            let key = this.policies.key(&zone, user, &decision, this.env.clock.unix_ms())?;
            Ok((decision, key))
        });
        let (again, key) = decided.await?;
        *decision = again;
        Ok(key)
    }
}

/// Waits before another attempt, but not before the first one: this process sees its own changes immediately.
pub(super) async fn pause(tries: u32) {
    if tries > 0 {
        tokio::time::sleep(PAUSE).await;
    }
}
