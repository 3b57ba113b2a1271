//! A zone's other secrets: any bytes, encrypted under a policy.

use std::sync::Arc;

use bytes::Bytes;
use cinnabar_abe::SecretBytes;
use cinnabar_authority_api::http::Deleted;
use cinnabar_authority_api::records::{Content, Former, FormerKey, PolicyIdField, PolicyRef, Secret, Zone};
use cinnabar_authority_api::{PolicyKeyVersion, RecordKey, SecretName, ZoneId};

use super::again::{Unwritten, contended, pause, refusal};
use super::former::check_former;
use super::{Upload, Uploads, check_ended, check_quota, wrapped};
use crate::audit::actions::{record_action, record_unless_refused};
use crate::customers::accepted::accept;
use crate::customers::policies::exposure::earlier_bounded;
use crate::customers::policies::revocation::Waiver;
use crate::customers::policies::{Decision, PolicyKey};
use crate::problem::{Problem, not_found};
use crate::records::former;
use crate::records::publisher::{Plan, TRIES_MAX};
use crate::records::record_index::secret_digest;

impl Uploads {
    /// Stores another secret of a zone, or replaces it.
    ///
    /// # Errors
    /// The codes of policies and zones.
    pub async fn put_secret(
        self: &Arc<Self>,
        actor: &str,
        zone: &ZoneId,
        name: SecretName,
        secret: SecretBytes,
        upload: Upload,
    ) -> Result<(Decision, u64), Problem> {
        let zone = self.zone(zone)?;
        let (owner, user) = (zone.clone(), RecordKey::Secret(zone.id.clone(), name.clone()));
        let is_other = upload.compromised;
        let ready = self.blocking(move |this| {
            let policy = upload.policy.clone().unwrap_or_default();
            let mut decision = this.decide(&owner, &upload, &policy)?;
            decision.waiver = Waiver::of(&upload.acknowledge, None);
            let key = this.policies.key(&owner, user, &decision, this.env.clock.unix_ms())?;
            Ok((decision, key))
        });
        let (mut decision, mut key) = ready.await?;
        let fresh = Secret {
            zone: zone.id.clone(),
            name,
            policy: PolicyRef { id: PolicyIdField(decision.id), version: PolicyKeyVersion::FIRST },
            policy_text: decision.compiled.text.clone(),
            wrapped: Bytes::new(),
            created_ms: self.env.clock.unix_ms(),
            earlier: Vec::new(),
        };
        let policy_id = decision.id.to_string();
        let details = [("policy", &*decision.compiled.canonical), ("policy_id", &*policy_id)];
        let trial = self.publish_secret(&zone, &fresh, is_other, &secret, &key, true).await;
        record_unless_refused(&self.audit, actor, "put secret", &fresh.key(), &details, refusal(trial)).await?;
        let written = async {
            for n in 0..TRIES_MAX {
                match self.publish_secret(&zone, &fresh, is_other, &secret, &key, false).await {
                    Ok(index) => return Ok(index),
                    Err(Unwritten::Refused(problem)) => return Err(problem),
                    Err(Unwritten::Outdated) => {}
                }
                pause(n).await;
                key = self.decide_again(&zone, fresh.key(), &mut decision).await?;
            }
            Err(contended())
        };
        let index = self.conclude(written.await).await?;
        accept(&self.publisher, &zone.id, &decision).await;
        Ok((decision, index))
    }

    /// `is_other`: the owner states that this secret differs from the stored one.
    async fn publish_secret(
        &self,
        zone: &Zone,
        fresh: &Secret,
        is_other: bool,
        secret: &SecretBytes,
        key: &PolicyKey,
        is_trial: bool,
    ) -> Result<u64, Unwritten> {
        let written = self.write_or_try(is_trial, |record_index| {
            let mut plan = Plan::new();
            plan.rest_on(zone.key());
            let owner = record_index.zones().get(&zone.id).ok_or_else(|| not_found("zone"))?;
            let deleted = record_index.former().with_key(&zone.id, secret_digest(&fresh.name));
            if !record_index.standing(&fresh.key()).live {
                check_quota(record_index, owner)?;
                if deleted.is_empty() {
                    check_former(record_index, owner, None)?;
                }
            }
            let policy = key.settle(record_index, &mut plan, owner, self.env.clock.unix_ms())?;
            let policy = policy.ok_or(Unwritten::Outdated)?;
            let now = policy.reference();
            // It may be the same secret again, which the authority cannot see. Then whoever could open the stored one
            // may know it.
            let mut before = record_index.rotations().earlier(&zone.id, &fresh.name).to_vec();
            before.extend(record_index.policy_of(&fresh.key()));
            for former in deleted {
                before.extend(&former.history.policies);
                plan.end::<Former>(former.key());
            }
            if is_other {
                former::old_value(record_index, &mut plan, &zone.id, &fresh.name, self.env.clock.unix_ms());
            }
            // Of each policy, the first version in this list is kept.
            before.sort_by_key(|policy| policy.version);
            let known = before.into_iter().filter(|_| !is_other);
            let earlier = known.fold(Vec::new(), |all, last| earlier_bounded(record_index, &all, last, now));
            let mut record = Secret { policy: now, earlier, ..fresh.clone() };
            record.wrapped = wrapped(&*self.env.rng, policy.public_key, &record.context(&self.cluster), secret)?;
            plan.put(record).wraps(former::wrap(&zone.id, FormerKey::Secret(fresh.name.clone()), &policy));
            check_ended(record_index, &plan, owner)?;
            Ok::<_, Unwritten>((plan, ()))
        });
        Ok(written.await?.1)
    }

    /// Deletes another secret.
    ///
    /// # Errors
    /// `not-found`, `unavailable`.
    pub async fn delete_secret(&self, actor: &str, zone: &ZoneId, name: &SecretName) -> Result<Deleted, Problem> {
        let key = RecordKey::Secret(zone.clone(), name.clone());
        let before = self.before(&key).ok_or_else(|| not_found("secret"))?;
        record_action(&self.audit, actor, "delete secret", &key, &[]).await?;
        let written = self.publisher.transact(|record_index| {
            let mut plan = Plan::new();
            if !record_index.standing(&key).live {
                return Err(not_found("secret"));
            }
            former::secret(record_index, &mut plan, zone, name, self.env.clock.unix_ms());
            plan.end::<Secret>(key.clone());
            Ok((plan, ()))
        });
        let (_, index) = written.await?;
        Ok(Deleted { id: name.to_string(), deleted: true, index, before })
    }
}
