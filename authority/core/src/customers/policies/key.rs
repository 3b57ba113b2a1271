//! The key of a policy: the one in the store, or a new one within the zone's limits.
//!
//! Flow: [`Policies::key`] finds the key or creates one, before any lock is taken; [`PolicyKey::settle`] runs inside
//! the change, because another process may have been faster. [`crate::rotation::wrapping`] creates the keys for secrets
//! that are wrapped again.
//! Invariant: a version's public key never changes. If a policy's newest key no longer encrypts, or is of an older
//! generation, the policy gets the next version, never the same one again. A new key is encrypted for the active
//! generation only, and its entry has the condition that this generation is still active.
//! Zones share policy keys, but a dry run never uses a key of a policy that its zone does not use, and a policy that is
//! new to a zone counts against its budget even if it has a key: neither shows the policies of other zones.

use std::collections::HashMap;

use bytes::Bytes;
use cinnabar_abe::PolicyId;
use cinnabar_abe::envelope::PolicySecretKey;
use cinnabar_authority_api::records::{
    Content, Minted, PolicyCiphertext, PolicyIdField, PolicyRecord, PolicyRef, State, Zone,
};
use cinnabar_authority_api::{Generation, PolicyKeyVersion, RecordKey, ZoneId};
use cinnabar_runtime::random::generator;
use cinnabar_runtime::timestamp::rfc3339;
use cinnabar_runtime::{ClusterId, Rng};

use super::effective::Effective;
use super::exposure::Exposure;
use super::revocation::{RevokedKeys, Waiver};
use super::{Decision, Policies};
use crate::limits::{ENDED_BYTES_PER_POLICY, ENDED_KEY_BYTES, KEYS_PER_POLICY, ZONE_POLICIES_MIN};
use crate::problem::{Code, Problem, internal};
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;

/// The period in which a zone may create as many policy keys as it may use, in ms.
const DAY_MS: u64 = 24 * 3600 * 1000;

/// The policy key that a secret will be wrapped to.
pub struct PolicyKey {
    /// The certificate or secret that will be wrapped to it.
    user: RecordKey,
    policy: Effective,
    waiver: Waiver,
    /// None if the store already has the key.
    new: Option<NewKey>,
    /// Has an offer counted the policy against the zone's budget already?
    is_counted: bool,
}

impl Policies {
    /// Finds the key of a decision's policy in the store, or creates one, for a certificate or secret of a zone.
    /// Encrypting takes milliseconds per condition.
    ///
    /// # Errors
    /// `rotation-required`, `quota`; `unavailable` without a generation that encrypts; `internal`.
    pub fn key(&self, zone: &Zone, user: RecordKey, decision: &Decision, now_ms: u64) -> Result<PolicyKey, Problem> {
        let (policy, waiver) = (decision.effective.clone(), decision.waiver);
        let next = {
            let record_index = self.record_index.read();
            RevokedKeys::of(&record_index).check(&policy.policy, &zone.id, waiver)?;
            if Exposure::of(&record_index).usable(&record_index, &policy.id).is_some() {
                return Ok(PolicyKey { user, policy, waiver, new: None, is_counted: false });
            }
            // Checked again when the key is stored. This first check saves the processor time for a zone that has
            // reached its limit.
            budget(&record_index, zone, &user, &policy, now_ms)?;
            KeyRequirements::of(&record_index, &policy.id, now_ms)?
        };
        let new = Some(NewKey::make(&policy, next, &self.cluster, &*self.rng)?);
        Ok(PolicyKey { user, policy, waiver, new, is_counted: false })
    }

    /// As [`Policies::key`], but creates none: for the upload after an offer, or for a dry run.
    ///
    /// # Errors
    /// `rotation-required`; in a dry run `quota`, as if no other zone used the policy.
    pub fn existing_key(
        &self,
        zone: &Zone,
        user: RecordKey,
        decision: &Decision,
        dry_run: bool,
        now_ms: u64,
    ) -> Result<PolicyKey, Problem> {
        let (policy, waiver, record_index) = (decision.effective.clone(), decision.waiver, self.record_index.read());
        RevokedKeys::of(&record_index).check(&policy.policy, &zone.id, waiver)?;
        if dry_run && !used(&record_index, &zone.id).contains_key(&policy.own) {
            check_room(&record_index, zone, &user)?;
            charge(&record_index, zone, &policy, now_ms)?;
        }
        Ok(PolicyKey { user, policy, waiver, new: None, is_counted: true })
    }

    /// The public key that a dry run is offered: [`key_in_use`], or else one whose private half nobody has.
    ///
    /// # Errors
    /// `internal`.
    pub fn dry_run_key(&self, zone: &ZoneId, decision: &Decision) -> Result<(PolicyRef, [u8; 32]), Problem> {
        if let Some(key) = key_in_use(&self.record_index.read(), zone, &decision.effective) {
            return Ok((key.reference(), key.public_key));
        }
        let mut random = generator(&*self.rng).map_err(|error| internal("no randomness", &error))?;
        let public_key = *PolicySecretKey::generate(&mut random).public_key().as_bytes();
        Ok((PolicyRef { id: PolicyIdField(decision.id), version: PolicyKeyVersion::FIRST }, public_key))
    }
}

/// The key that secrets under a policy are wrapped to, if this zone uses the policy.
pub fn key_in_use<'a>(record_index: &'a RecordIndex, zone: &ZoneId, policy: &Effective) -> Option<&'a PolicyRecord> {
    let usable = Exposure::of(record_index).usable(record_index, &policy.id)?;
    used(record_index, zone).contains_key(&policy.own).then_some(&usable.record)
}

impl PolicyKey {
    /// The record of the key to wrap to: the one in the store if there is one by now, otherwise the new one, which is
    /// then added to the plan. None if the decision is out of date, because the restriction, the generations or the
    /// policy's versions have changed.
    ///
    /// # Errors
    /// `rotation-required`, `quota`.
    pub fn settle(
        &self,
        record_index: &RecordIndex,
        plan: &mut Plan,
        zone: &Zone,
        now_ms: u64,
    ) -> Result<Option<PolicyRecord>, Problem> {
        if record_index.rotations().restriction_id() != self.policy.restriction() {
            return Ok(None);
        }
        RevokedKeys::of(record_index).check(&self.policy.policy, &zone.id, self.waiver)?;
        let usable = Exposure::of(record_index).usable(record_index, &self.policy.id);
        let record = if let Some(key) = usable {
            if !used(record_index, &zone.id).contains_key(&self.policy.own) {
                check_room(record_index, zone, &self.user)?;
                if !self.is_counted && !has_had(record_index, &zone.id, &self.policy) {
                    plan.put(charge(record_index, zone, &self.policy, now_ms)?);
                }
            }
            // If the key has stopped encrypting in the meantime, nothing new may be wrapped to it.
            plan.rest_on(key.record.key());
            &key.record
        } else {
            let Some(new) = self.new.as_ref().filter(|new| new.is_next(record_index)) else { return Ok(None) };
            if let Some(minted) = budget(record_index, zone, &self.user, &self.policy, now_ms)? {
                plan.put(minted);
            }
            new.put(plan);
            &new.record
        };
        rest_on_rules(record_index, plan);
        Ok(Some(record.clone()))
    }
}

/// Adds the conditions that the restriction, the active generation and, with it, the revoked machines are still those
/// of the record index.
pub fn rest_on_rules(record_index: &RecordIndex, plan: &mut Plan) {
    plan.rest_on(RecordKey::Restriction);
    if let Some(system) = record_index.active_system() {
        plan.rest_on(RecordKey::System(system.generation));
    }
}

// === New keys ===

/// Requirements for the next version of a policy's key.
pub struct KeyRequirements {
    version: PolicyKeyVersion,
    /// The active generation, and its public key.
    generation: Generation,
    public_key: Bytes,
    created_ms: u64,
}

impl KeyRequirements {
    /// The requirements according to the present records.
    ///
    /// # Errors
    /// `unavailable` without a generation that encrypts; `internal` when no version is left.
    pub fn of(record_index: &RecordIndex, policy: &PolicyId, now_ms: u64) -> Result<Self, Problem> {
        let version = match record_index.newest_version(policy) {
            None => PolicyKeyVersion::FIRST,
            Some(newest) => newest.next().ok_or_else(|| internal("a policy's key", &"no version is left"))?,
        };
        let unready = || Problem::new(Code::Unavailable, "The system has no generation that encrypts.");
        let system = record_index.active_system().ok_or_else(unready)?;
        Ok(Self { version, generation: system.generation, public_key: system.public_key.clone(), created_ms: now_ms })
    }
}

/// A new version of a policy's key that is not in the store yet.
pub struct NewKey {
    policy: Effective,
    record: PolicyRecord,
    ciphertext: PolicyCiphertext,
}

impl NewKey {
    /// Creates the key. The private half is encrypted for the active generation and then wiped.
    ///
    /// # Errors
    /// `internal` when the cryptography fails.
    pub fn make(
        policy: &Effective,
        next: KeyRequirements,
        cluster: &ClusterId,
        rng: &dyn Rng,
    ) -> Result<Self, Problem> {
        let broken = |error: &dyn std::fmt::Display| {
            tracing::error!(%error, policy = %policy.id, "cannot create a policy key");
            Problem::new(Code::Internal, "The policy's key could not be created.")
        };
        let KeyRequirements { version, generation, public_key, created_ms } = next;
        let mut random = generator(rng).map_err(|error| broken(&error))?;
        let secret = PolicySecretKey::generate(&mut random);
        let id = PolicyIdField(policy.id);
        let public = cinnabar_abe::PublicKey::from_bytes(&public_key).map_err(|error| broken(&error))?;
        let ciphertext = secret
            .encrypt(&public, &mut random, &policy.policy, cluster.as_str().as_bytes(), version.0)
            .map_err(|error| broken(&error))?;
        let ciphertext = Bytes::copy_from_slice(ciphertext.as_bytes());
        let ciphertext = PolicyCiphertext { id, version, generation, ciphertext };
        let record = PolicyRecord {
            id,
            version,
            text: policy.text.clone(),
            canonical: policy.canonical.clone(),
            schema: policy.schema,
            compiled: (&policy.policy).into(),
            public_key: *secret.public_key().as_bytes(),
            state: State::Active,
            generation,
            created_ms,
        };
        Ok(Self { policy: policy.clone(), record, ciphertext })
    }

    /// Does the key still meet the requirements of [`KeyRequirements`]?
    pub fn is_next(&self, record_index: &RecordIndex) -> bool {
        let newest = record_index.newest_version(&self.policy.id);
        let next = newest.map_or(Some(PolicyKeyVersion::FIRST), PolicyKeyVersion::next);
        let active = record_index.active_system().map(|system| system.generation);
        next == Some(self.record.version) && active == Some(self.record.generation)
    }

    /// Adds its records to the plan.
    pub fn put(&self, plan: &mut Plan) {
        plan.put(self.record.clone());
        if let Some(narrowed) = &self.policy.narrowed {
            plan.put(narrowed.clone());
        }
        plan.put(self.ciphertext.clone());
    }

    /// The record of its public half.
    pub fn record(&self) -> &PolicyRecord {
        &self.record
    }

    /// Approximate size of its records in bytes.
    pub fn bytes(&self) -> usize {
        let texts = 4 * (self.record.canonical.len() + self.record.text.len()) + self.record.compiled.to_string().len();
        texts + self.ciphertext.ciphertext.len() + 1536
    }
}

// === Limits of a zone ===

/// Number of different policies that a zone may use at once, and of new ones that it may create in a day.
fn policies_max(zone: &Zone) -> u32 {
    (zone.limits.keys_max / KEYS_PER_POLICY).max(ZONE_POLICIES_MIN)
}

/// May a zone use one more policy?
pub fn has_room(record_index: &RecordIndex, zone: &Zone) -> bool {
    used(record_index, &zone.id).len() < policies_max(zone) as usize
}

const HINT: &str = "Use a policy that the zone uses already, or ask the operator for a higher `keys_max`.";

/// A zone's policies as the customer wrote them, with the number of certificates and secrets under each. Neither a
/// restriction nor a new key version adds to them.
fn used(record_index: &RecordIndex, zone: &ZoneId) -> HashMap<PolicyId, usize> {
    let mut used = HashMap::new();
    for (policy, count) in record_index.uses().of(zone).into_iter().flatten() {
        *used.entry(record_index.rotations().own(&policy.id.0)).or_default() += count;
    }
    used
}

/// May a zone use another policy for this certificate or secret? Always if nothing else in the zone uses the policy
/// that it leaves, even above the limit.
fn check_room(record_index: &RecordIndex, zone: &Zone, user: &RecordKey) -> Result<(), Problem> {
    let used = used(record_index, &zone.id);
    let own = |policy: PolicyRef| record_index.rotations().own(&policy.id.0);
    let is_exchange = record_index.policy_of(user).map(own).is_some_and(|left| {
        // The copy of the certificate that the last replacement removed is deleted together with this one.
        let copies =
            record_index.rotations().replaced_by(user).filter(|copy| own(copy.cert.policy) == left).into_iter().count();
        used.get(&left) == Some(&(1 + copies))
    });
    if is_exchange || used.len() < policies_max(zone) as usize {
        return Ok(());
    }
    let detail = format!("Zone {} uses {} different policies, which is its limit.", zone.id, used.len());
    Err(Problem::new(Code::Quota, detail).hint(HINT))
}

/// Has a zone ever stored something under this policy?
fn has_had(record_index: &RecordIndex, zone: &ZoneId, policy: &Effective) -> bool {
    [policy.id, policy.own].iter().any(|id| record_index.accepted(zone, id).is_some())
}

/// Counts a policy key that a zone creates, and returns the record with the new count. None for a key that the policy
/// needs anyway, because something is already wrapped under it, unless the policy is new to the zone.
fn budget(
    record_index: &RecordIndex,
    zone: &Zone,
    user: &RecordKey,
    policy: &Effective,
    now_ms: u64,
) -> Result<Option<Minted>, Problem> {
    if used(record_index, &zone.id).contains_key(&policy.own) {
        return Ok(None);
    }
    check_room(record_index, zone, user)?;
    let is_needed = record_index.uses().policies().any(|used| record_index.rotations().own(&used.id.0) == policy.own);
    if is_needed && has_had(record_index, &zone.id, policy) {
        return Ok(None);
    }
    charge(record_index, zone, policy, now_ms).map(Some)
}

/// The zone's record with one more new policy.
fn charge(record_index: &RecordIndex, zone: &Zone, policy: &Effective, now_ms: u64) -> Result<Minted, Problem> {
    let most = policies_max(zone);
    let (free_ms, kept) = record_index.minted(&zone.id).map_or((0, 0), |before| (before.free_ms, before.kept_bytes));
    let compiled = policy.policy.to_string().len() as u64;
    let kept_bytes = kept.saturating_add(ENDED_KEY_BYTES + compiled);
    if kept_bytes > u64::from(most) * ENDED_BYTES_PER_POLICY {
        let detail = format!("The past and present policies of zone {} take {kept} bytes, its limit.", zone.id);
        return Err(Problem::new(Code::Quota, detail).hint(HINT));
    }
    // A clock that was once far ahead must not lock the zone out.
    let free_ms = if free_ms > now_ms + 2 * DAY_MS { 0 } else { free_ms };
    let free_ms = free_ms.max(now_ms) + DAY_MS / u64::from(most);
    if free_ms <= now_ms + DAY_MS {
        return Ok(Minted { zone: zone.id.clone(), free_ms, kept_bytes });
    }
    let room = rfc3339((free_ms - DAY_MS).div_ceil(1_000));
    let detail = format!("Zone {} had {most} new policies in a day, its limit; the next at {room}.", zone.id);
    Err(Problem::new(Code::Quota, detail).hint(HINT))
}
