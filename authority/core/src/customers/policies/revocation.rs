//! Revocation: keeps new secrets from a revoked machine while its attribute key still opens new policy keys, which is
//! until the switch to a generation of which it has no key.
//!
//! Flow: [`RevokedKeys::check`] refuses a secret that such a machine would get; [`RevokedKeys::holds_back`] keeps a
//! stored one under the restriction that excludes the machine; [`unrotated`] reports both to operators.
//! Invariant: the log entry of a revocation writes the active generation's record again ([`announce`]), and every
//! change that wraps a secret has that record as a condition. So no process decides without knowing of a revocation.
//! No answer to a customer names a machine.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use cinnabar_abe::{Attributes, Policy};
use cinnabar_authority_api::http::Unrotated;
use cinnabar_authority_api::limits::ROTATION_MACHINES_MAX;
use cinnabar_authority_api::records::{Cert, CertRequest, CompiledPolicy, Content, PolicyRef, State};
use cinnabar_authority_api::{Generation, MachineId, RecordKey, ZoneId};
use cinnabar_runtime::simulation::is_planted;

use super::effective::OwnPolicy;
use crate::problem::{Code, Problem};
use crate::records::publisher::Plan;
use crate::records::record_index::{PolicyInfo, RecordIndex};

/// Name of the customer's acknowledgement that a revoked machine could open a key.
pub const REVOKED_MACHINE: &str = "revoked-machine";

/// The risk, as customers read it.
pub const RISK: &str = "A revoked machine could open keys under this policy until the operators rotate the keys.";

/// A reason to wrap a secret although a revoked machine could open it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Waiver {
    /// There is none.
    #[default]
    None,
    /// The owner accepts the risk.
    Acknowledged,
    /// The secret is the private key of this SHA-256 of a SubjectPublicKeyInfo, which the machine may have already.
    KeyPair([u8; 32]),
}

impl Waiver {
    /// The waiver of a request with these acknowledgements. `key_pair` is given if the secret is a certificate's key.
    pub fn of(acknowledge: &[String], key_pair: Option<[u8; 32]>) -> Self {
        if acknowledge.iter().any(|word| word == REVOKED_MACHINE) {
            return Self::Acknowledged;
        }
        key_pair.map_or(Self::None, Self::KeyPair)
    }
}

/// Revoked machines that were issued the same attribute keys.
struct Group<'a> {
    issued: Vec<(Generation, &'a Arc<Attributes>)>,
    /// Log index of the last of their revocations.
    index: u64,
    /// Time of the last of their revocations, in milliseconds since 1970.
    at_ms: u64,
}

/// The attribute keys of revoked machines that still open new policy keys.
pub struct RevokedKeys<'a> {
    record_index: &'a RecordIndex,
    /// The active generation, and a prepared one.
    generations: Vec<Generation>,
    groups: Vec<Group<'a>>,
}

impl<'a> RevokedKeys<'a> {
    /// The keys according to the present records.
    pub fn of(record_index: &'a RecordIndex) -> Self {
        let generations = present_generations(record_index);
        let mut groups: HashMap<Vec<(Generation, *const Attributes)>, Group<'a>> = HashMap::new();
        for (id, revoked) in record_index.revoked().iter().filter(|(id, _)| has_key(record_index, id, &generations)) {
            let issued: Vec<_> = record_index.ever_issued_in(id).collect();
            let name = issued.iter().map(|(generation, set)| (*generation, Arc::as_ptr(set))).collect();
            let group = groups.entry(name).or_insert(Group { issued, index: 0, at_ms: 0 });
            group.index = group.index.max(record_index.standing(&revoked.key()).mod_index);
            group.at_ms = group.at_ms.max(revoked.at_ms);
        }
        Self { record_index, generations, groups: groups.into_values().collect() }
    }

    /// Could a revoked machine open a new key under this policy?
    pub fn open(&self, policy: &Policy) -> bool {
        self.groups.iter().any(|group| self.opens(group, policy))
    }

    /// Refuses to wrap a secret of a zone under a policy if a revoked machine would get it.
    ///
    /// # Errors
    /// `rotation-required`.
    pub fn check(&self, policy: &Policy, zone: &ZoneId, waiver: Waiver) -> Result<(), Problem> {
        let is_safe = |group: &Group<'_>| !self.opens(group, policy) || self.is_waived(group, zone, waiver);
        if self.groups.iter().all(is_safe) || is_planted("upload-after-revocation") {
            return Ok(());
        }
        Err(refusal(RISK, "Send it again after the rotation"))
    }

    /// Refuses to bring back a certificate whose key a revoked machine may know, and adds the condition to the plan.
    ///
    /// # Errors
    /// `rotation-required`.
    pub fn check_return(&self, plan: &mut Plan, cert: &Cert, acknowledge: &[String]) -> Result<(), Problem> {
        self.rest_on(plan);
        let waiver = Waiver::of(acknowledge, Some(cert.spki_sha256));
        let is_known = |group: &Group<'_>| self.opened_any(group, &cert.policy, &cert.earlier);
        if self.groups.iter().all(|group| !is_known(group) || self.is_waived(group, &cert.zone, waiver)) {
            return Ok(());
        }
        Err(refusal("A revoked machine may know the previous key.", "Upload a new key after the rotation"))
    }

    /// Refuses to put a waiting key that a revoked machine may know into a certificate.
    ///
    /// # Errors
    /// `rotation-required`.
    pub fn check_request(&self, request: &CertRequest) -> Result<(), Problem> {
        let is_known = |group: &Group<'_>| self.opened_any(group, &request.policy, &request.earlier);
        if self.groups.iter().all(|group| !is_known(group) || self.is_after(group, &request.key(), request.created_ms))
        {
            return Ok(());
        }
        Err(refusal("A revoked machine may know the key of this request.", "Make a new request after the rotation"))
    }

    /// Must an ACME order under the customer's policy of this key wait? `request` is the record and the time of its
    /// owner's request, if there is one.
    pub fn delay(&self, key: &PolicyRef, request: Option<(&RecordKey, u64)>) -> bool {
        let is_accepted = |group: &Group<'_>| request.is_some_and(|(name, ms)| self.is_after(group, name, ms));
        self.opening_in_force(key).into_iter().any(|group| !is_accepted(group))
    }

    /// Must the secrets under this policy key keep its policy, because only a restriction that has since ended or
    /// changed keeps them from a revoked machine?
    pub fn holds_back(&self, key: &PolicyRef) -> bool {
        let Some(present) = self.record_index.policy(key).and_then(PolicyInfo::policy) else { return false };
        self.record_index.rotations().narrowed(&key.id.0).is_some()
            && self
                .opening_in_force(key)
                .into_iter()
                .any(|group| !self.opens(group, present) && !self.opened(group, key))
    }

    /// Adds the condition that no machine was revoked since the record index was read.
    pub fn rest_on(&self, plan: &mut Plan) {
        for generation in &self.generations {
            plan.rest_on(RecordKey::System(*generation));
        }
    }

    /// The machines that satisfy the customer's own policy of this key, and the restriction in force.
    fn opening_in_force(&self, key: &PolicyRef) -> Vec<&Group<'a>> {
        if self.groups.is_empty() {
            return Vec::new();
        }
        let own = OwnPolicy::of(self.record_index, key).map(|own| own.compiled);
        let restriction = self.record_index.rotations().restriction().map(|restriction| &restriction.compiled);
        let parts = own.iter().chain(restriction).map(CompiledPolicy::policy);
        let parts: Vec<Policy> = parts.filter_map(Result::ok).collect();
        self.groups.iter().filter(|group| parts.iter().all(|part| self.opens(group, part))).collect()
    }

    fn opens(&self, group: &Group<'_>, policy: &Policy) -> bool {
        let mut issued = group.issued.iter();
        issued.any(|(generation, set)| self.generations.contains(generation) && policy.is_satisfied_by(set))
    }

    /// Could the machines ever open this policy key?
    fn opened(&self, group: &Group<'_>, key: &PolicyRef) -> bool {
        let Some(policy) = self.record_index.policy(key).and_then(PolicyInfo::policy) else { return false };
        let mut issued = group.issued.iter();
        issued.any(|(generation, set)| {
            self.record_index.was_encrypted_for(key, *generation) && policy.is_satisfied_by(set)
        })
    }

    fn opened_any(&self, group: &Group<'_>, key: &PolicyRef, earlier: &[PolicyRef]) -> bool {
        self.opened(group, key) || earlier.iter().any(|key| self.opened(group, key))
    }

    fn is_waived(&self, group: &Group<'_>, zone: &ZoneId, waiver: Waiver) -> bool {
        let Waiver::KeyPair(spki_sha256) = waiver else { return waiver == Waiver::Acknowledged };
        self.record_index.certs_of(zone).any(|(id, info)| {
            // The secret of a certificate on a key server is its client key.
            let is_remote = || self.record_index.standing(&RecordKey::KeyServer(zone.clone(), id.clone())).live;
            info.spki_sha256 == spki_sha256 && !is_remote() && self.opened(group, &info.policy)
        })
    }

    /// Was a request made after the revocations? Then it passed [`RevokedKeys::check`]. Neither test is enough: clocks
    /// differ, and a record gets a new index when its key is wrapped again.
    fn is_after(&self, group: &Group<'_>, request: &RecordKey, created_ms: u64) -> bool {
        created_ms >= group.at_ms && self.record_index.standing(request).mod_index > group.index
    }
}

/// Adds the record to a revocation on which all changes that wrap a secret depend.
pub fn announce(record_index: &RecordIndex, plan: &mut Plan) {
    if let Some(system) = record_index.active_system() {
        plan.put(system.clone());
    }
}

/// The revoked machines that still open new policy keys. `assumed` count as revoked, for a dry run.
pub fn unrotated(record_index: &RecordIndex, assumed: &BTreeSet<MachineId>) -> Unrotated {
    let revoked: BTreeSet<&MachineId> = record_index.revoked().keys().chain(assumed).collect();
    let with_key = |generations: &[Generation]| -> Vec<MachineId> {
        let found = revoked.iter().copied().filter(|id| has_key(record_index, id, generations));
        found.take(ROTATION_MACHINES_MAX).cloned().collect()
    };
    let keys = RevokedKeys::of(record_index);
    let held = record_index.uses().counts().filter(|(key, _)| keys.holds_back(key));
    Unrotated {
        machines: with_key(&keys.generations),
        needs_rotation: with_key(keys.generations.last().copied().as_slice()),
        rotation_under_way: record_index.rotations().current().is_some(),
        held_back: held.map(|(_, count)| count).sum(),
    }
}

/// The generations of present and future policy keys, oldest first.
fn present_generations(record_index: &RecordIndex) -> Vec<Generation> {
    let present = record_index.systems().values().filter(|one| matches!(one.state, State::Prepared | State::Active));
    present.map(|system| system.generation).collect()
}

fn has_key(record_index: &RecordIndex, id: &MachineId, generations: &[Generation]) -> bool {
    record_index.ever_issued_in(id).any(|(generation, _)| generations.contains(&generation))
}

fn refusal(detail: &str, advice: &str) -> Problem {
    Problem::new(Code::RotationRequired, detail).hint(format!("{advice}, or acknowledge `{REVOKED_MACHINE}`."))
}
