//! The choice of the policies that have a canary.
//!
//! A standard profile has one while customers use its policy, or a live machine could sign under it. The other profiles
//! go to the policies with the most keys of customers.
//! Invariant: the choice depends only on the records, so all processes of the authority agree. A policy keeps its
//! profile for as long as it is chosen, and loses it only to a policy that is clearly used more.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use cinnabar_abe::{Policy, PolicyId};
use cinnabar_authority_api::CertId;
use cinnabar_authority_api::canary::Profile;
use cinnabar_authority_api::limits::CERT_ID_BYTES;
use cinnabar_authority_api::records::PolicyRef;

use crate::customers::policies::effective::{Effective, OwnPolicy};
use crate::customers::uploads::Uploads;
use crate::limits::CANARY_LEAD_PERCENT;
use crate::problem::{Code, Problem};
use crate::records::record_index::RecordIndex;

/// A canary that should be in the store.
pub struct Wanted {
    /// Its profile.
    pub profile: Profile,
    /// Its id.
    pub id: CertId,
    /// Its policy, with the restriction in force.
    pub policy: Effective,
}

/// The canaries that should be in the store. Takes some milliseconds.
///
/// # Errors
/// `unavailable` without schema or generation.
pub fn wanted(uploads: &Uploads) -> Result<Vec<Wanted>, Problem> {
    let mut standard = Vec::new();
    for (profile, text) in Profile::all().filter_map(|profile| Some((profile, profile.standard_policy()?))) {
        match uploads.policies.own(text) {
            Ok(own) => standard.push((profile, own)),
            Err(problem) if problem.code() == Code::Unavailable => return Err(problem),
            // The schema does not have this label or this value.
            Err(_) => {}
        }
    }
    let record_index = uploads.publisher.record_index().read();
    // A policy that is too large with the restriction has no key, and so no canary.
    let want = |profile, own| {
        let policy = Effective::of(own, record_index.rotations().restriction(), &uploads.cluster).ok()?;
        Some(Wanted { profile, id: id_of(&policy.own), policy })
    };
    let mut used = used(&record_index);
    let mut all: Vec<Wanted> = standard.into_iter().filter_map(|(profile, own)| want(profile, own)).collect();
    all.retain(|one| used.remove(&one.policy.own).is_some() || has_holder(&record_index, &one.policy.policy));
    let present = record_index.canaries().values().filter_map(|info| {
        Some((record_index.rotations().own(&info.policy.id.0), Profile::of(info.hostnames.first()?)?))
    });
    let counts = used.iter().map(|(id, (_, keys))| (*id, *keys)).collect();
    for (profile, id) in most_used(counts, present.collect()) {
        all.extend(OwnPolicy::of(&record_index, &used[&id].0).and_then(|own| want(profile, own)));
    }
    Ok(all)
}

/// The id of the canary for a customer's own policy.
fn id_of(policy: &PolicyId) -> CertId {
    policy.to_string()[..CERT_ID_BYTES].parse().expect("a policy's id has more hexadecimal digits")
}

/// The customers' own policies in use, each with one of its policy keys and the number of keys under it.
fn used(record_index: &RecordIndex) -> BTreeMap<PolicyId, (PolicyRef, usize)> {
    let mut used = BTreeMap::new();
    for (policy, keys) in record_index.uses().counts() {
        used.entry(record_index.rotations().own(&policy.id.0)).or_insert((*policy, 0)).1 += keys;
    }
    used
}

/// Can others ask a live machine that satisfies this policy?
fn has_holder(record_index: &RecordIndex, policy: &Policy) -> bool {
    let reachable = record_index.live().filter(|(_, machine)| !machine.address.is_empty());
    // Machines of one kind share their attributes.
    let mut seen = HashSet::new();
    let mut sets = reachable.filter_map(|(_, machine)| machine.issued.last());
    sets.any(|(_, set)| seen.insert(Arc::as_ptr(set)) && policy.is_satisfied_by(set))
}

/// Assigns the profiles that are not standard. `counts` has the number of keys under each policy, and `present` the
/// profiles that policies have now.
fn most_used(mut counts: Vec<(PolicyId, usize)>, mut present: BTreeMap<PolicyId, Profile>) -> Vec<(Profile, PolicyId)> {
    let mut free: Vec<Profile> = Profile::all().filter(|profile| profile.standard_policy().is_none()).collect();
    present.retain(|_, profile| free.contains(profile));
    counts.sort_by_cached_key(|(id, keys)| {
        let percent = if present.contains_key(id) { 100 + CANARY_LEAD_PERCENT } else { 100 };
        (Reverse(keys.saturating_mul(percent)), *id)
    });
    counts.truncate(free.len());
    let (mut chosen, mut new) = (Vec::new(), Vec::new());
    for (id, _) in counts {
        match free.iter().position(|profile| present.get(&id) == Some(profile)) {
            Some(at) => chosen.push((free.remove(at), id)),
            None => new.push(id),
        }
    }
    chosen.extend(free.into_iter().zip(new));
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The policies of the profiles, in their order, after the policies 0, 1, ... got these numbers of keys.
    fn after(keys: &[usize], present: &mut BTreeMap<PolicyId, Profile>) -> Vec<usize> {
        let ids: Vec<PolicyId> = (0..20).map(|n| PolicyId::from_bytes([n; 32])).collect();
        let counts = ids.iter().copied().zip(keys.iter().copied()).filter(|(_, keys)| *keys > 0);
        let mut chosen = most_used(counts.collect(), present.clone());
        chosen.sort();
        *present = chosen.iter().map(|(profile, id)| (*id, *profile)).collect();
        chosen.iter().map(|(_, id)| ids.iter().position(|known| known == id).unwrap()).collect()
    }

    #[test]
    fn a_policy_keeps_its_profile_until_another_is_clearly_used_more() {
        let present = &mut BTreeMap::new();
        assert_eq!(after(&[100, 500, 400, 300, 200, 99], present), [1, 2, 3, 4, 0]);
        assert_eq!(after(&[100, 200, 300, 400, 500, 124], present), [1, 2, 3, 4, 0]);
        assert_eq!(after(&[100, 200, 300, 400, 500, 126], present), [1, 2, 3, 4, 5]);
        assert_eq!(after(&[100, 200, 0, 400, 500, 126], present), [1, 0, 3, 4, 5]);
        assert_eq!(after(&[0, 0, 0, 1], present), [3]);
    }
}
