//! Use of policy keys: a count for each zone and policy key, so that nobody has to search all certificates.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

use cinnabar_authority_api::records::PolicyRef;
use cinnabar_authority_api::{CertId, ZoneId};

use super::CertInfo;

/// Number of certificates and secrets by zone and policy key; no count is 0.
#[derive(Debug, Default)]
pub struct Uses {
    zones: HashMap<ZoneId, HashMap<PolicyRef, usize>>,
    all: HashMap<PolicyRef, usize>,
    changes: HashMap<ZoneId, u64>,
    /// The canaries, which are in neither count.
    pub(super) canaries: BTreeMap<CertId, CertInfo>,
}

impl Uses {
    pub(super) fn add(&mut self, zone: &ZoneId, policy: PolicyRef) {
        *self.zones.entry(zone.clone()).or_default().entry(policy).or_default() += 1;
        *self.all.entry(policy).or_default() += 1;
        *self.changes.entry(zone.clone()).or_default() += 1;
    }

    pub(super) fn remove(&mut self, zone: &ZoneId, policy: PolicyRef) {
        *self.changes.entry(zone.clone()).or_default() += 1;
        release(&mut self.all, &policy);
        if let Some(policies) = self.zones.get_mut(zone) {
            release(policies, &policy);
            if policies.is_empty() {
                self.zones.remove(zone);
            }
        }
    }

    /// A number that changes with each certificate, secret and request of this zone, and with nothing else.
    pub fn changes_of(&self, zone: &ZoneId) -> u64 {
        self.changes.get(zone).copied().unwrap_or(0)
    }

    /// The policy keys in use.
    pub fn policies(&self) -> impl Iterator<Item = &PolicyRef> {
        self.all.keys()
    }

    /// The policy keys in use, with the number of certificates and secrets that are wrapped to each.
    pub fn counts(&self) -> impl Iterator<Item = (&PolicyRef, usize)> {
        self.all.iter().map(|(policy, count)| (policy, *count))
    }

    /// The zones that use policy keys, with the use of each key.
    pub fn zones(&self) -> impl Iterator<Item = (&ZoneId, &HashMap<PolicyRef, usize>)> {
        self.zones.iter()
    }

    /// Is anything wrapped to this policy key, be it only a canary?
    pub fn contains(&self, policy: &PolicyRef) -> bool {
        self.all.contains_key(policy) || self.canaries.values().any(|info| info.policy == *policy)
    }

    /// The policy keys that a zone uses, with the number of its certificates and secrets under each.
    pub fn of(&self, zone: &ZoneId) -> Option<&HashMap<PolicyRef, usize>> {
        self.zones.get(zone)
    }
}

/// Lowers a count by one, and removes it at zero.
pub(super) fn release<K: Eq + Hash>(counts: &mut HashMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}
