//! Policy keys in the record index, and what zones accepted with their uploads.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use cinnabar_abe::{Policy, PolicyId};
use cinnabar_authority_api::records::{Accepted, PolicyRecord, PolicyRef, State};
use cinnabar_authority_api::{PolicyKeyVersion, ZoneId};

use super::RecordIndex;
use crate::records::holders::Circuit;

/// A version of a policy's key.
#[derive(Debug, Clone)]
pub struct PolicyInfo {
    /// The record.
    pub record: PolicyRecord,
    /// Parsed on first use.
    compiled: OnceLock<Option<Policy>>,
    circuit: OnceLock<Option<Circuit>>,
}

impl From<PolicyRecord> for PolicyInfo {
    fn from(record: PolicyRecord) -> Self {
        Self { record, compiled: OnceLock::new(), circuit: OnceLock::new() }
    }
}

impl PolicyInfo {
    /// The compiled policy. The verifier has already parsed it once, so it is always present.
    pub fn policy(&self) -> Option<&Policy> {
        self.compiled.get_or_init(|| self.record.policy().ok()).as_ref()
    }

    /// Its formula, prepared for checks of many machines at once.
    pub fn circuit(&self) -> Option<&Circuit> {
        self.circuit.get_or_init(|| self.policy().map(Circuit::from)).as_ref()
    }
}

impl RecordIndex {
    /// The same record index, with this age of a policy key at which a rotation is due, in milliseconds.
    #[must_use]
    pub fn with_policy_key_max_age(self, policy_key_max_age_ms: u64) -> Self {
        Self { policy_key_max_age_ms, ..self }
    }

    /// Age of a policy key at which a rotation is due, in milliseconds.
    pub fn policy_key_max_age_ms(&self) -> u64 {
        self.policy_key_max_age_ms
    }

    /// Every version of every policy's key, also the destroyed ones.
    pub fn policies_ever(&self) -> impl Iterator<Item = &PolicyInfo> {
        self.policies.values().flat_map(BTreeMap::values)
    }

    /// The newest version of a policy's key that encrypts.
    pub fn active_policy(&self, id: &PolicyId) -> Option<&PolicyInfo> {
        self.policies.get(id)?.values().rev().find(|info| info.record.state == State::Active)
    }

    /// The newest version of a policy's key, whatever its state.
    pub fn newest_policy(&self, id: &PolicyId) -> Option<&PolicyInfo> {
        self.policies.get(id)?.values().next_back()
    }

    /// Every version of a policy's key.
    pub fn policies_of(&self, id: &PolicyId) -> Option<&BTreeMap<PolicyKeyVersion, PolicyInfo>> {
        self.policies.get(id)
    }

    /// The newest version of a policy's key that exists or existed, as far as certificates and secrets refer to it.
    pub fn newest_version(&self, id: &PolicyId) -> Option<PolicyKeyVersion> {
        let wrapped = self.uses.policies().chain(self.uses.canaries.values().map(|info| &info.policy));
        let used = || wrapped.filter(|policy| policy.id.0 == *id).map(|policy| policy.version).max();
        self.newest_policy(id).map(|info| info.record.version).or_else(used)
    }

    /// A version of a policy's key.
    pub fn policy(&self, policy: &PolicyRef) -> Option<&PolicyInfo> {
        self.policies.get(&policy.id.0)?.get(&policy.version)
    }

    /// Every version of every policy's key that is not destroyed.
    pub fn policies(&self) -> impl Iterator<Item = &PolicyInfo> {
        self.policies_ever().filter(|info| info.record.state != State::Destroyed)
    }

    pub(super) fn put_accepted(&mut self, accepted: Accepted) {
        self.accepted.entry(accepted.zone.clone()).or_default().insert(accepted.policy.0, accepted);
    }

    /// The state that a zone accepted with its last upload under a policy; none before such records were written.
    pub fn accepted(&self, zone: &ZoneId, id: &PolicyId) -> Option<&Accepted> {
        self.accepted.get(zone)?.get(id)
    }
}
