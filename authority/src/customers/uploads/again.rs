//! Uploads during a rotation or a restriction: changes that their owner did not make are read again.
//!
//! While keys are wrapped again, certificates' records get newer versions without a change for their owners, and
//! policies get new keys. An upload that was decided with the previous versions is planned again; its owner sees no
//! conflict.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_abe::SecretBytes;
use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::{Cert, Content, Zone};

use super::{Stored, Uploads};
use crate::customers::policies::{Decision, PolicyKey};
use crate::problem::{Code, Problem};
use crate::records::publisher::{PublishError, TRIES_MAX};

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
    /// Publishes a certificate; decides again as long as only its wrapping or its policy's key has changed in the
    /// meantime. `key` is the policy key that the secret is wrapped to; `old` is the certificate that it replaces, as
    /// last read.
    ///
    /// # Errors
    /// Those of publishing; `conflict` if the owner changed the certificate in the meantime.
    pub(super) async fn publish_settled(
        self: &Arc<Self>,
        zone: &Zone,
        fresh: &Cert,
        secret: Option<&SecretBytes>,
        (decision, mut key): (&mut Decision, Option<PolicyKey>),
        old: &mut Option<Stored>,
    ) -> Result<u64, Problem> {
        for n in 0..TRIES_MAX {
            match self.publish(zone, fresh, secret.zip(key.as_ref()), old.as_ref()).await {
                Ok(index) => return Ok(index),
                Err(Unwritten::Refused(problem)) => return Err(problem),
                Err(Unwritten::Outdated) => {}
            }
            pause(n).await;
            if let Some(before) = old {
                self.look_again(before).await?;
            }
            if key.is_some() {
                key = Some(self.decide_again(zone, fresh.key(), decision).await?);
            }
        }
        Err(contended())
    }

    /// Decides about the same policy again.
    pub(super) async fn decide_again(
        self: &Arc<Self>,
        zone: &Zone,
        user: RecordKey,
        decision: &mut Decision,
    ) -> Result<PolicyKey, Problem> {
        let (zone, text) = (zone.clone(), decision.compiled.text.clone());
        let decided = self.blocking(move |this| {
            let decision = this.policies.decide(&text, "/policy")?;
            let key = this.policies.key(&zone, user, &decision, this.env.clock.unix_ms())?;
            Ok((decision, key))
        });
        let (again, key) = decided.await?;
        *decision = again;
        Ok(key)
    }

    /// Reads a certificate's record again, and accepts it if only its wrapping has changed.
    async fn look_again(&self, before: &mut Stored) -> Result<(), Problem> {
        let changed = || Problem::new(Code::Conflict, "The certificate was changed concurrently; read it again.");
        let (zone, id) = (&before.content.zone, &before.content.id);
        let now = self.cert(zone, id).await.map_err(|problem| match problem.code() {
            Code::NotFound => changed(),
            _ => problem,
        })?;
        let Cert { policy, wrapped_key, earlier, .. } = now.content.clone();
        let same = Cert { policy, wrapped_key, earlier, ..before.content.clone() };
        if same != now.content {
            return Err(changed());
        }
        (before.content, before.version, before.time_ms) = (now.content, now.version, now.time_ms);
        Ok(())
    }
}

/// Waits before another attempt, but not before the first one: this process sees its own changes immediately.
pub(super) async fn pause(tries: u32) {
    if tries > 0 {
        tokio::time::sleep(PAUSE).await;
    }
}
