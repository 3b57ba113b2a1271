//! Rotations, the restriction, and certificates that can be brought back.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cinnabar_abe::PolicyId;
use cinnabar_authority_api::records::{
    Narrowed, PolicyRef, RestrictedPlace, Restriction, Rotation, State, System, Undo,
};
use cinnabar_authority_api::{CertId, Generation, RecordKey, SecretName, ZoneId};
use cinnabar_runtime::ClusterId;
use tokio::sync::Notify;

use super::{CertInfo, RecordIndex};

#[cfg(test)]
mod tests;

/// A certificate that was replaced and can be brought back.
#[derive(Debug, Clone)]
pub struct Replaced {
    /// The certificate.
    pub cert: CertInfo,
    /// Last moment to bring it back, in milliseconds since 1970.
    pub until_ms: u64,
}

/// Rotations, the restriction with the policies that it narrowed, and replaced certificates.
#[derive(Debug, Default)]
pub struct Rotations {
    all: BTreeMap<Generation, Rotation>,
    /// The restriction, with the id of its policy and the machines that it excludes.
    restriction: Option<(Restriction, PolicyId, RestrictedPlace)>,
    /// The narrowed policies, each with the id of the customer's own policy.
    narrowed: HashMap<PolicyId, (Narrowed, PolicyId)>,
    /// Ids of the narrowed policies, by the ids of the restriction and of the customer's own policy.
    narrower: HashMap<(PolicyId, PolicyId), PolicyId>,
    replaced: BTreeMap<(ZoneId, CertId), Replaced>,
    /// The earlier policy keys of secrets that were wrapped again.
    earlier: HashMap<(ZoneId, SecretName), Vec<PolicyRef>>,
    /// The replaced certificates of each zone, sorted by the last moment to bring them back.
    ending: HashMap<ZoneId, BTreeSet<(u64, CertId)>>,
}

impl Rotations {
    pub(super) fn put(&mut self, rotation: Rotation) {
        self.all.insert(rotation.generation, rotation);
    }

    pub(super) fn restrict(&mut self, restriction: Option<Restriction>, cluster: &ClusterId) {
        // The verifier has already parsed the policy, so it is valid.
        self.restriction = restriction.and_then(|restriction| {
            let place = restriction.place().ok()?;
            Some((restriction, place.allowed.id(cluster.as_str().as_bytes()), place))
        });
    }

    pub(super) fn narrow(&mut self, narrowed: Narrowed, cluster: &ClusterId) {
        if let Ok(own) = narrowed.compiled.policy() {
            let own = own.id(cluster.as_str().as_bytes());
            self.narrower.insert((narrowed.by.0, own), narrowed.id.0);
            self.narrowed.insert(narrowed.id.0, (narrowed, own));
        }
    }

    pub(super) fn put_earlier(&mut self, secret: (ZoneId, SecretName), earlier: Vec<PolicyRef>) {
        if earlier.is_empty() {
            self.earlier.remove(&secret);
        } else {
            self.earlier.insert(secret, earlier);
        }
    }

    /// The rotation in progress, paused or not.
    pub fn current(&self) -> Option<&Rotation> {
        self.all.values().rev().find(|rotation| rotation.is_under_way())
    }

    /// All rotations, oldest first.
    pub fn all(&self) -> impl Iterator<Item = &Rotation> {
        self.all.values()
    }

    /// The newest rotation, even if it has ended.
    pub fn newest(&self) -> Option<&Rotation> {
        self.all.values().next_back()
    }

    /// The rotation that created a generation.
    pub fn of(&self, generation: Generation) -> Option<&Rotation> {
        self.all.get(&generation)
    }

    /// The additional condition for all policies.
    pub fn restriction(&self) -> Option<&Restriction> {
        self.restriction.as_ref().map(|(restriction, ..)| restriction)
    }

    /// The id of that condition as a policy.
    pub fn restriction_id(&self) -> Option<PolicyId> {
        self.restriction.as_ref().map(|(_, id, _)| *id)
    }

    /// The machines that the restriction excludes.
    pub fn place(&self) -> Option<&RestrictedPlace> {
        self.restriction.as_ref().map(|(.., place)| place)
    }

    /// The policy that a restriction narrowed to this one.
    pub fn narrowed(&self, id: &PolicyId) -> Option<&Narrowed> {
        self.narrowed.get(id).map(|(narrowed, _)| narrowed)
    }

    /// The id of the customer's own policy: this one, or the one that a restriction narrowed to it.
    pub fn own(&self, id: &PolicyId) -> PolicyId {
        self.narrowed.get(id).map_or(*id, |(_, own)| *own)
    }

    /// The policy under which keys of a customer's own policy are now encrypted; none if a restriction narrows it to a
    /// policy that has no key yet.
    pub fn effective(&self, own: &PolicyId) -> Option<PolicyId> {
        match &self.restriction {
            None => Some(*own),
            Some((_, by, _)) => self.narrower.get(&(*by, *own)).copied(),
        }
    }

    /// The policy keys that a secret was wrapped to before.
    pub fn earlier(&self, zone: &ZoneId, secret: &SecretName) -> &[PolicyRef] {
        // Nearly no secret has earlier ones.
        if self.earlier.is_empty() {
            return &[];
        }
        self.earlier.get(&(zone.clone(), secret.clone())).map_or(&[], Vec::as_slice)
    }

    /// Certificates that were replaced and can be brought back.
    pub fn replaced(&self) -> &BTreeMap<(ZoneId, CertId), Replaced> {
        &self.replaced
    }

    /// The certificate that the last replacement removed, if it can be brought back; none for a record that is no
    /// certificate.
    pub fn replaced_by(&self, cert: &RecordKey) -> Option<&Replaced> {
        let RecordKey::Cert(zone, id) = cert else { return None };
        self.replaced.get(&(zone.clone(), id.clone()))
    }

    /// The replaced certificates of a zone, sorted by the last moment to bring them back; none if it has none.
    pub fn replaced_in(&self, zone: &ZoneId) -> Option<&BTreeSet<(u64, CertId)>> {
        self.ending.get(zone)
    }
}

impl RecordIndex {
    /// Rotations, the restriction, and certificates that can be brought back.
    pub fn rotations(&self) -> &Rotations {
        &self.rotations
    }

    /// Notified of each change of a generation, a rotation or the restriction, by any process: customers' keys may have
    /// to be wrapped again. Only one task may wait for it.
    pub fn rewrap(&self) -> &Arc<Notify> {
        &self.rewrap
    }

    /// Was a rotation cancelled: was its generation destroyed without ever having been active?
    pub fn is_cancelled(&self, rotation: &Rotation) -> bool {
        let generation = rotation.generation;
        let is_destroyed = self.systems.get(&generation).is_some_and(|system| system.state == State::Destroyed);
        is_destroyed && self.rotations.all.values().all(|later| later.replaces != generation)
    }

    /// Corrects generations whose states are older than other records prove: somebody restored an old record while no
    /// process of the authority followed the store. One entry retires a generation and activates the next, and a
    /// rotation ends when one of the two is destroyed. The corrected records are written again, with a higher version
    /// than any before.
    pub fn correct_generations(&mut self) {
        let state =
            |record_index: &Self, generation: &Generation| record_index.systems.get(generation).map(|one| one.state);
        let rotations: Vec<Rotation> = self.rotations.all.values().cloned().collect();
        for rotation in &rotations {
            let (old, new) = (rotation.replaces, rotation.generation);
            let (Some(of_old), Some(of_new)) = (state(self, &old), state(self, &new)) else { continue };
            let is_switched = of_new.decrypts()
                || (of_new == State::Prepared && of_old >= State::Retiring)
                || rotations.iter().any(|later| later.replaces == new);
            if is_switched {
                self.raise_state(old, if rotation.is_under_way() { State::Retiring } else { State::Destroyed });
                self.raise_state(new, State::Active);
            } else if !rotation.is_under_way() {
                // The rotation was cancelled.
                self.raise_state(new, State::Destroyed);
            }
        }
    }

    fn raise_state(&mut self, generation: Generation, least: State) {
        let key = RecordKey::System(generation);
        let Some(system) = self.systems.get_mut(&generation).filter(|system| system.state < least) else { return };
        tracing::error!(%key, state = ?system.state, ?least, "an old record of a generation is in the store");
        system.state = least;
        self.doubt(&key);
        self.count_change(key.kind());
    }

    /// Checks a change of a generation: its key and mode stay the same, its state only moves forward, and no generation
    /// becomes active after a newer one.
    pub(super) fn check_system(&self, system: &System) -> Result<(), String> {
        let is_newer = |(generation, other): (&Generation, &System)| {
            *generation > system.generation && other.state == State::Active
        };
        if system.state == State::Active && self.systems.iter().any(is_newer) {
            return Err("state: a newer generation is active".to_owned());
        }
        self.systems.get(&system.generation).map_or(Ok(()), |before| system.check_follows(before))
    }

    /// The generations whose attribute keys can open a version of a policy's key, newest first.
    pub fn encrypted_for(&self, policy: &PolicyRef) -> impl Iterator<Item = Generation> {
        let PolicyRef { id, version } = *policy;
        let is_there =
            move |generation: &Generation| self.standing(&RecordKey::PolicyCiphertext(id.0, version, *generation)).live;
        self.systems.keys().rev().copied().filter(is_there)
    }

    /// Was a policy key ever encrypted for a generation, even if that ciphertext has been deleted?
    pub fn was_encrypted_for(&self, policy: &PolicyRef, generation: Generation) -> bool {
        self.standing(&RecordKey::PolicyCiphertext(policy.id.0, policy.version, generation)).version > 0
    }

    pub(super) fn put_replaced(&mut self, undo: &Undo) {
        let (zone, id, policy) = (&undo.cert.zone, &undo.cert.id, undo.cert.policy);
        // The policy key is kept as long as the certificate can be brought back.
        self.uses.add(zone, policy);
        let replaced = Replaced { cert: CertInfo::from(&undo.cert), until_ms: undo.until_ms };
        let ending = self.rotations.ending.entry(zone.clone()).or_default();
        if let Some(before) = self.rotations.replaced.insert((zone.clone(), id.clone()), replaced) {
            ending.remove(&(before.until_ms, id.clone()));
            self.uses.remove(zone, before.cert.policy);
        }
        ending.insert((undo.until_ms, id.clone()));
    }

    pub(super) fn end_replaced(&mut self, zone: &ZoneId, id: &CertId) {
        let Some(before) = self.rotations.replaced.remove(&(zone.clone(), id.clone())) else { return };
        self.uses.remove(zone, before.cert.policy);
        if let Some(ending) = self.rotations.ending.get_mut(zone) {
            ending.remove(&(before.until_ms, id.clone()));
            if ending.is_empty() {
                self.rotations.ending.remove(zone);
            }
        }
    }
}
