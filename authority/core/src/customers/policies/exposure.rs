//! Exposure: keys that may be known to others than the machines that satisfy their policies, through lost machines or a
//! stolen system secret key.
//!
//! A rotation because of lost machines exposes keys from its switch on. A policy key is *exposed* if it is of an
//! older generation, under a policy that one of the machines could ever open. After any rotation, nothing new is
//! wrapped to a key of an older generation.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use cinnabar_abe::{Attributes, PolicyId};
use cinnabar_authority_api::Generation;
use cinnabar_authority_api::limits::EARLIER_POLICIES_MAX;
use cinnabar_authority_api::records::{Because, Cert, PolicyRef, Rotation, State, wrapped_before};
use cinnabar_runtime::simulation::is_planted;

use crate::records::record_index::{PolicyInfo, RecordIndex};

/// Replaces those of a secret's earlier policies for which the list has no room: a policy that everybody could open.
pub const ANY_POLICY: PolicyRef = PolicyRef::ANY;

/// A rotation that excludes somebody who had keys.
struct Loss {
    /// Keys that were encrypted for a generation before this one may be known.
    since: Generation,
    /// All attributes that the lost machines ever had; none if every policy key may be known.
    sets: Option<Vec<Arc<Attributes>>>,
}

impl Loss {
    /// The loss behind a rotation; none for a routine one.
    fn of(record_index: &RecordIndex, rotation: &Rotation) -> Option<Self> {
        let sets = match &rotation.because {
            Because::Routine => return None,
            Because::Compromised => None,
            Because::Machines(machines) => {
                // Machines of the same kind share their sets.
                let mut known = HashSet::new();
                let sets = machines.iter().flat_map(|id| record_index.ever_issued(id));
                Some(sets.filter(|set| known.insert(Arc::as_ptr(set))).cloned().collect())
            }
        };
        Some(Self { since: rotation.generation, sets })
    }

    /// The losses of revoked machines that a rotation has locked out, also one that did not name them.
    fn revoked(record_index: &RecordIndex) -> Vec<Self> {
        let active = record_index.active_system().map(|system| system.generation);
        let (mut known, mut losses) = (HashSet::new(), BTreeMap::<Generation, Vec<Arc<Attributes>>>::new());
        for id in record_index.revoked().keys() {
            let newest = record_index.ever_issued_in(id).map(|(generation, _)| generation).max();
            let Some(since) = newest.and_then(Generation::next).filter(|since| Some(*since) <= active) else {
                continue;
            };
            let sets = record_index.ever_issued(id).filter(|set| known.insert((since, Arc::as_ptr(set))));
            losses.entry(since).or_default().extend(sets.cloned());
        }
        losses.into_iter().map(|(since, sets)| Self { since, sets: Some(sets) }).collect()
    }

    /// Could one of the lost machines ever open this policy?
    fn covers(&self, key: &PolicyInfo) -> bool {
        let opens = |sets: &Vec<Arc<Attributes>>| {
            key.policy().is_none_or(|policy| sets.iter().any(|set| policy.is_satisfied_by(set)))
        };
        self.sets.as_ref().is_none_or(opens)
    }
}

/// All losses that expose policy keys.
pub struct Exposure(Vec<Loss>);

impl Exposure {
    /// The exposure according to the present records.
    pub fn of(record_index: &RecordIndex) -> Self {
        let switched = record_index.systems().values().filter(|system| system.state >= State::Active);
        let rotations = switched.filter_map(|system| record_index.rotations().of(system.generation));
        let rotations = rotations.filter(|rotation| !record_index.is_cancelled(rotation));
        let named = rotations.filter_map(|rotation| Loss::of(record_index, rotation));
        Self(named.chain(Loss::revoked(record_index)).collect())
    }

    /// Could an unauthorised party know this key?
    pub fn reaches(&self, record_index: &RecordIndex, key: &PolicyInfo) -> bool {
        let policy = key.record.reference();
        let is_old = |loss: &Loss| {
            let mut older = record_index.systems().range(..loss.since);
            older.any(|(generation, _)| record_index.was_encrypted_for(&policy, *generation))
        };
        self.0.iter().any(|loss| is_old(loss) && loss.covers(key))
    }

    /// The key that secrets under a policy are wrapped to: the newest one that encrypts, if it is of the active
    /// generation and not exposed.
    pub fn usable<'a>(&self, record_index: &'a RecordIndex, policy: &PolicyId) -> Option<&'a PolicyInfo> {
        let active = record_index.active_system()?.generation;
        let key = record_index.active_policy(policy)?;
        let is_active = key.record.generation == active || is_planted("policy-key-outlives-rotation");
        (is_active && !self.reaches(record_index, key)).then_some(key)
    }
}

/// The policy keys that determine who may know a secret whose policy key changes from `last` to `now`; `earlier` are
/// those before `last`. A policy under a restriction is left out if the secret was also under the customer's own policy
/// and that one covers it: whoever could open the narrower one could open the wider one.
pub fn earlier(record_index: &RecordIndex, earlier: &[PolicyRef], last: PolicyRef, now: PolicyRef) -> Vec<PolicyRef> {
    let mut all = wrapped_before(earlier, last, now);
    let known: Vec<PolicyRef> = all.iter().copied().chain([now]).collect();
    all.retain(|policy| {
        let own = record_index.rotations().own(&policy.id.0);
        let tells = |wide: &PolicyRef| wide.id.0 == own && tells_as_much(record_index, wide, policy);
        *policy != now && (own == policy.id.0 || !known.iter().any(tells))
    });
    all
}

/// Was the key of a wider policy encrypted for every generation for which the key of a narrower one was, in this
/// version or a later one? Somebody may have a machine's key of one generation only.
fn tells_as_much(record_index: &RecordIndex, wide: &PolicyRef, narrow: &PolicyRef) -> bool {
    let Some(versions) = record_index.policies_of(&narrow.id.0) else { return false };
    let was_for = |generation: &Generation| {
        let mut versions =
            versions.range(narrow.version..).map(|(version, _)| PolicyRef { version: *version, ..*narrow });
        versions.any(|narrow| record_index.was_encrypted_for(&narrow, *generation))
    };
    let mut generations = record_index.systems().keys();
    generations.all(|generation| !was_for(generation) || record_index.was_encrypted_for(wide, *generation))
}

/// As [`earlier`], for a certificate's private key: the zone may use the same key with other certificates, and may have
/// used it with this one until now, or with a former one.
pub fn earlier_of_key(record_index: &RecordIndex, cert: &Cert) -> Vec<PolicyRef> {
    let copies = record_index.rotations().replaced_in(&cert.zone).into_iter().flatten();
    let copies = copies.filter_map(|(_, id)| record_index.rotations().replaced().get(&(cert.zone.clone(), id.clone())));
    let certs =
        record_index.stored_with_key(&cert.zone, cert.spki_sha256).into_iter().chain(copies.map(|copy| &copy.cert));
    let same = certs.filter(|info| info.spki_sha256 == cert.spki_sha256);
    let mut policies: Vec<&PolicyRef> = same.flat_map(|info| info.earlier.iter().chain([&info.policy])).collect();
    let former = record_index.former().with_key(&cert.zone, cert.spki_sha256);
    policies.extend(former.into_iter().flat_map(|former| &former.history.policies));
    // Of each policy, the first version in this list is kept.
    policies.sort_by_key(|policy| policy.version);
    policies.into_iter().fold(Vec::new(), |before, policy| earlier(record_index, &before, *policy, cert.policy))
}

/// As [`earlier`], for a change that the owner did not make: the list never exceeds its limit.
pub fn earlier_bounded(
    record_index: &RecordIndex,
    before: &[PolicyRef],
    last: PolicyRef,
    now: PolicyRef,
) -> Vec<PolicyRef> {
    let mut all = earlier(record_index, before, last, now);
    if all.len() > EARLIER_POLICIES_MAX {
        all.truncate(EARLIER_POLICIES_MAX);
        if !all.contains(&ANY_POLICY) {
            all[EARLIER_POLICIES_MAX - 1] = ANY_POLICY;
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use cinnabar_abe::signature::RecordSigningKey;
    use cinnabar_authority_api::records::PolicyIdField;
    use cinnabar_authority_api::{PolicyKeyVersion, Verifier};

    use super::*;

    fn policy(id: u8) -> PolicyRef {
        PolicyRef { id: PolicyIdField(PolicyId::from_bytes([id; 32])), version: PolicyKeyVersion::FIRST }
    }

    #[test]
    fn earlier_policies_are_bounded_and_never_undercounted() {
        let authority = RecordSigningKey::from_bytes(&[7; 32]).verifying_key();
        let record_index = RecordIndex::new(Verifier::new("acme".parse().unwrap(), authority));
        let mut all = Vec::new();
        for id in 1..=40 {
            all = earlier_bounded(&record_index, &all, policy(id), policy(id + 1));
            assert_eq!(all.len(), usize::from(id).min(EARLIER_POLICIES_MAX));
            assert!(all.contains(&policy(id)) || all.contains(&ANY_POLICY), "{id}");
        }
        assert!(all.contains(&policy(1)) && all.contains(&ANY_POLICY));
        // If the secret returns to an earlier policy, that policy is the present one.
        assert!(earlier(&record_index, &[policy(1)], policy(2), policy(1)) == [policy(2)]);
    }
}
