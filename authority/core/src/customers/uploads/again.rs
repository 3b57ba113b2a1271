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
use crate::records::former;
use crate::records::publisher::{Plan, PublishError};
use crate::records::record_index::RecordIndex;

/// Pause that lets another process's changes arrive, from the second attempt on.
const PAUSE: Duration = Duration::from_millis(200);

/// Reasons why a change was not written.
pub(super) enum Unwritten {
    /// The records that the decision depended on have changed, though perhaps not by their owner.
    Outdated,
    /// The change is refused; a retry does not help.
    Refused(Problem),
}

/// The problem of a trial, unless it succeeded or may succeed when it is planned again.
pub(super) fn refusal<T>(trial: Result<T, Unwritten>) -> Option<Problem> {
    if let Err(Unwritten::Refused(problem)) = trial { Some(problem) } else { None }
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
    /// Plans a change and writes it. A trial only plans it, and returns the log index 0.
    pub(super) async fn write_or_try(
        &self,
        is_trial: bool,
        mut plan: impl FnMut(&RecordIndex) -> Result<(Plan, ()), Unwritten>,
    ) -> Result<((), u64), Unwritten> {
        if is_trial {
            return plan(&self.publisher.record_index().read()).map(|_| ((), 0));
        }
        self.publisher.transact(plan).await
    }

    /// After the last attempt of an upload: records the keys of failed writes, and adds the risk to a problem.
    pub(super) async fn conclude<T>(&self, written: Result<T, Problem>) -> Result<T, Problem> {
        // `end_former` records those that are left.
        if !written.as_ref().is_err_and(|problem| problem.code() == Code::Unavailable)
            && let Err(error) = former::record_failed(&self.publisher, self.env.clock.unix_ms()).await
        {
            tracing::warn!(%error, "the key of a failed write is not on record yet");
        }
        written.map_err(|problem| {
            let risk = "The key may have reached the store's log, where the machines of its policy can open it.";
            let hint = problem.advice().map_or_else(|| risk.to_owned(), |hint| format!("{hint} {risk}"));
            problem.hint(hint)
        })
    }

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
