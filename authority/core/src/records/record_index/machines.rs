//! Machines in the record index: the attributes that each was issued in every generation, ready for policy checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cinnabar_abe::Attributes;
use cinnabar_authority_api::records::{
    Enrolled, Issued, Machine, MachineState, PastIssued, RestrictedPlace, Revoked, RevokedKey,
};
use cinnabar_authority_api::{DataCenterId, Generation, MachineId};

use super::RecordIndex;
use crate::records::holders::AttributePairs;

/// A machine, with its attributes in each generation, ready for policy checks.
#[derive(Debug, Clone)]
pub struct MachineInfo {
    /// Its data center.
    pub data_center: DataCenterId,
    /// Its state: live or draining.
    pub state: MachineState,
    /// Issued attributes of each generation; equal sets are shared.
    pub issued: Vec<(Generation, Arc<Attributes>)>,
    /// The same attributes as labels and values; equal ones are shared, too.
    pub words: Vec<(Generation, AttributePairs)>,
    /// `host:port` of its signer.
    pub address: String,
}

impl RecordIndex {
    pub(super) fn put_machine(&mut self, machine: Machine) {
        let mut issued = Vec::with_capacity(machine.issued.len());
        let mut words = Vec::with_capacity(machine.issued.len());
        for one in machine.issued {
            if let Some((shared, attributes)) = self.shared(one.attributes) {
                issued.push((one.generation, attributes));
                words.push((one.generation, shared));
            }
        }
        let Machine { id, data_center, address, state, .. } = machine;
        self.machines.insert(id, MachineInfo { data_center, state, issued, words, address });
    }

    /// All machines, including revoked ones.
    pub fn machines(&self) -> &BTreeMap<MachineId, MachineInfo> {
        &self.machines
    }

    /// Every set of attributes that a machine's keys ever had, those of past generations first.
    pub fn ever_issued(&self, id: &MachineId) -> impl Iterator<Item = &Arc<Attributes>> {
        self.ever_issued_in(id).map(|(_, set)| set)
    }

    /// As [`RecordIndex::ever_issued`], each with its generation.
    pub fn ever_issued_in(&self, id: &MachineId) -> impl Iterator<Item = (Generation, &Arc<Attributes>)> {
        let past = self.past_issued.get(id).into_iter().flatten().map(|(generation, (_, set))| (*generation, set));
        let machine = self.machines.get(id).into_iter().flat_map(|machine| &machine.issued);
        past.chain(machine.map(|(generation, set)| (*generation, set)))
    }

    /// As [`RecordIndex::ever_issued_in`], as labels and values.
    pub fn ever_issued_words(&self, id: &MachineId) -> impl Iterator<Item = (Generation, &AttributePairs)> {
        let past = self.past_issued.get(id).into_iter().flatten().map(|(generation, (words, _))| (*generation, words));
        let machine = self.machines.get(id).into_iter().flat_map(|machine| &machine.words);
        past.chain(machine.map(|(generation, words)| (*generation, words)))
    }

    /// Labels and values; returns the shared copy if a machine's keys have the same ones.
    pub fn words_like(&self, pairs: Vec<(String, String)>) -> AttributePairs {
        match self.attribute_sets.get_key_value(&pairs) {
            Some((shared, _)) => shared.clone(),
            None => Arc::new(pairs),
        }
    }

    /// The attributes of the newest of a machine's keys that can still decrypt.
    pub fn newest_words<'a>(&self, machine: &'a MachineInfo) -> Option<&'a AttributePairs> {
        let opens =
            |generation: &Generation| self.systems.get(generation).is_some_and(|system| system.state.decrypts());
        machine.words.iter().rev().find(|(generation, _)| opens(generation)).map(|(_, words)| words)
    }

    /// The attributes of a machine's key of a past generation.
    pub fn past_issued(&self, id: &MachineId, generation: Generation) -> Option<PastIssued> {
        let (words, _) = self.past_issued.get(id)?.get(&generation)?;
        let issued = Issued { generation, attributes: words.as_ref().clone() };
        Some(PastIssued { machine: id.clone(), issued })
    }

    /// Machines that are not revoked.
    pub fn trusted(&self) -> impl Iterator<Item = (&MachineId, &MachineInfo)> {
        self.machines.iter().filter(|(id, _)| !self.revoked.contains_key(*id))
    }

    /// Machines that accept work: neither revoked nor draining.
    pub fn live(&self) -> impl Iterator<Item = (&MachineId, &MachineInfo)> {
        self.trusted().filter(|(_, machine)| machine.state == MachineState::Live)
    }

    /// Live machines that their peers cannot reach: they count as holders of no key.
    pub fn unreachable(&self) -> &BTreeSet<MachineId> {
        &self.unreachable
    }

    /// Replaces the [unreachable](Self::unreachable) machines.
    pub fn set_unreachable(&mut self, machines: BTreeSet<MachineId>) {
        self.unreachable = machines;
        self.changes += 1;
    }

    /// Revoked machines.
    pub fn revoked(&self) -> &BTreeMap<MachineId, Revoked> {
        &self.revoked
    }

    pub(super) fn put_revoked(&mut self, revoked: Revoked) {
        self.revocations.revoke_machine(revoked.id.as_str(), None);
        self.revoked.insert(revoked.id.clone(), revoked);
    }

    pub(super) fn put_revoked_key(&mut self, revoked: RevokedKey) {
        self.revocations.revoke_machine(revoked.id.as_str(), Some(revoked.key_sha256));
        self.revoked_keys.insert(revoked);
    }

    /// The record of a machine's key, if the machine enrolled with another one since.
    pub fn revoked_key(&self, id: &MachineId, key_sha256: [u8; 32]) -> Option<&RevokedKey> {
        self.revoked_keys.get(&RevokedKey { id: id.clone(), key_sha256 })
    }

    /// The key of a machine's last enrolment; none if it enrolled before such records were written.
    pub fn enrolled(&self, id: &MachineId) -> Option<&Enrolled> {
        self.enrolled.get(id)
    }

    /// Is the key unknown with which this machine enrolled? Its next renewal records it.
    pub fn lacks_key(&self, id: &MachineId) -> bool {
        self.machines.contains_key(id) && !self.enrolled.contains_key(id) && !self.revoked.contains_key(id)
    }

    /// All machines that have enrolled since such records are written.
    pub fn enrolled_machines(&self) -> impl Iterator<Item = &MachineId> {
        self.enrolled.keys()
    }
}

impl MachineInfo {
    /// The machine's record.
    pub fn record(&self, id: &MachineId) -> Machine {
        let issued = self
            .words
            .iter()
            .map(|(generation, words)| Issued { generation: *generation, attributes: words.as_ref().clone() });
        Machine {
            id: id.clone(),
            data_center: self.data_center.clone(),
            issued: issued.collect(),
            address: self.address.clone(),
            state: self.state,
        }
    }

    /// Does a restriction exclude the machine? `id` is its id.
    pub fn is_in(&self, id: &MachineId, place: Option<&RestrictedPlace>) -> bool {
        place.is_some_and(|place| place.contains(id, self.issued.last().map(|(_, set)| &**set)))
    }

    /// Labels and values issued in a generation.
    pub fn words(&self, generation: Generation) -> Option<&AttributePairs> {
        self.words.iter().find(|(held, _)| *held == generation).map(|(_, words)| words)
    }
}
