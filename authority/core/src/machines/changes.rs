//! Differences between the attributes in machines' keys and those in the inventory: machines that moved, countries that
//! left a region, labels that the schema no longer has.
//!
//! Flow: [`compare`] determines the attributes that each machine's keys should have; [`changes`] lists the effects of a
//! new inventory or schema before it is used; [`lost`] finds keys that machines may still know but may no longer use.
//! Invariant: a machine is assumed to know an attribute key that it had forever, also when its next one has fewer
//! attributes. Only a rotation because of that machine makes the old key useless.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use cinnabar_abe::PolicyId;
use cinnabar_authority_api::http::{ChangedLabel, ChangedMachine, Changes, Effect, LostAccess, OpenCert};
use cinnabar_authority_api::records::MachineState;
use cinnabar_authority_api::schema::{Facts, Schema};
use cinnabar_authority_api::{DataCenterId, Generation, MachineId, RecordKey};

use super::Inventory;
use super::drain::effect;
use crate::machines::drain::uses;
use crate::records::holders::{AttributeIndex, AttributePairs, HolderIndex};
use crate::records::record_index::{MachineInfo, RecordIndex};

/// A machine that is not revoked, with the attributes that its keys have and those that they should have.
pub struct AttributeDiff<'a> {
    /// Its id.
    pub id: &'a MachineId,
    machine: &'a MachineInfo,
    /// Attributes of its newest key; none before it has one.
    held: Option<&'a AttributePairs>,
    /// Its data center, and the attributes that its keys should have; none if the inventory does not list it.
    due: Option<(&'a DataCenterId, AttributePairs)>,
}

impl AttributeDiff<'_> {
    /// Do its keys have an attribute that they should not have? Missing labels are no such change: the machine gets
    /// them immediately.
    pub fn is_changed(&self) -> bool {
        self.held.zip(self.due.as_ref()).is_some_and(|(held, (_, due))| !is_within(held, due))
    }

    /// Does it have keys although the inventory does not list it?
    pub fn is_unlisted(&self) -> bool {
        self.held.is_some() && self.due.is_none()
    }
}

/// Does `due` contain all attributes of `held`? Labels must be in ascending order in both.
fn is_within(held: &AttributePairs, due: &AttributePairs) -> bool {
    let is_due = |(label, value): &(String, String)| {
        due.binary_search_by(|(other, _)| other.cmp(label)).is_ok_and(|n| due[n].1 == *value)
    };
    // Equal sets are shared, and most machines have the attributes that they should have.
    Arc::ptr_eq(held, due) || held.iter().all(is_due)
}

/// Compares every machine that is not revoked.
pub fn compare<'a>(record_index: &'a RecordIndex, schema: &Schema, inventory: &'a Inventory) -> Vec<AttributeDiff<'a>> {
    let cluster = record_index.verifier().cluster();
    // Machines of a data center are mostly alike: the attributes of the last one are kept.
    let mut last: HashMap<&DataCenterId, (&Facts, AttributePairs)> = HashMap::new();
    let mut due = |facts: &'a Facts| {
        if let Some((_, words)) = last.get(&facts.data_center).filter(|(other, _)| *other == facts) {
            return Some(words.clone());
        }
        let words = record_index.words_like(schema.attributes(cluster, facts).ok()?);
        last.insert(&facts.data_center, (facts, words.clone()));
        Some(words)
    };
    let compared = |(id, machine): (&'a MachineId, &'a MachineInfo)| {
        let due = match inventory.machine(id) {
            // An entry that does not fit the schema is ignored, with its machine.
            Some(facts) => Some((&facts.data_center, due(facts)?)),
            None => None,
        };
        Some(AttributeDiff { id, machine, held: record_index.newest_words(machine), due })
    };
    record_index.trusted().filter_map(compared).collect()
}

/// Finds keys that machines may know but may no longer use.
pub fn lost(record_index: &RecordIndex, machines: &[AttributeDiff<'_>]) -> LostAccess {
    // Machines that lost the same attributes are checked once.
    let (mut seen, mut cases) = (HashSet::new(), Vec::new());
    for machine in machines {
        let Some((_, due)) = &machine.due else { continue };
        for (generation, held) in record_index.ever_issued_words(machine.id) {
            if !is_within(held, due) && seen.insert((generation, Arc::as_ptr(held), Arc::as_ptr(due))) {
                cases.push((machine.id, generation, held, due));
            }
        }
    }
    if cases.is_empty() {
        return LostAccess::default();
    }
    let could = AttributeIndex::new(cases.iter().map(|(_, _, held, _)| *held));
    let may = AttributeIndex::new(cases.iter().map(|(_, _, _, due)| *due));
    let (mut policies, mut named) = (0, BTreeSet::new());
    for reference in record_index.uses().policies() {
        let Some(circuit) = record_index.policy(reference).and_then(|info| info.circuit()) else { continue };
        // A policy key that was never encrypted for the generation cannot be opened by that generation's attribute
        // keys.
        let was_open = |case: &usize| {
            let generation: Generation = cases[*case].1;
            let ciphertext = RecordKey::PolicyCiphertext(reference.id.0, reference.version, generation);
            record_index.standing(&ciphertext).version > 0
        };
        let open = could.satisfying(circuit).without(&may.satisfying(circuit));
        let open: Vec<usize> = open.iter().filter(was_open).collect();
        if let Some(first) = open.first() {
            policies += 1;
            if !open.iter().any(|case| named.contains(case)) {
                named.insert(*first);
            }
        }
    }
    let because_of: BTreeSet<&MachineId> = named.into_iter().map(|case| cases[case].0).collect();
    LostAccess { policies, because_of: because_of.into_iter().cloned().collect() }
}

/// Lists the changes that `new` causes, without those that `current` causes already.
pub fn changes(record_index: &RecordIndex, current: &[AttributeDiff<'_>], new: &[AttributeDiff<'_>]) -> Changes {
    let known: HashMap<&MachineId, &AttributeDiff<'_>> = current.iter().map(|machine| (machine.id, machine)).collect();
    let is_new = |machine: &&AttributeDiff<'_>| {
        let due = known.get(machine.id).map(|known| known.due.as_ref().map(|(_, words)| words));
        (machine.is_changed() || machine.is_unlisted()) && due != Some(machine.due.as_ref().map(|(_, words)| words))
    };
    let machines: Vec<ChangedMachine> = new.iter().filter(is_new).map(ChangedMachine::from).collect();
    if machines.is_empty() {
        return Changes::default();
    }
    let (effects, policies) = effects(record_index, new);
    let certs = record_index.certs().iter().filter(|(_, info)| policies.contains(&info.policy.id.0));
    let certificates = certs.map(|((zone, id), info)| {
        let (zone, id, hostnames) = (zone.clone(), id.clone(), info.hostnames.clone());
        OpenCert { zone, id, hostnames }
    });
    Changes { machines, effects, certificates: certificates.collect() }
}

impl From<&AttributeDiff<'_>> for ChangedMachine {
    fn from(machine: &AttributeDiff<'_>) -> Self {
        let due = |label: &String| {
            let (_, due) = machine.due.as_ref()?;
            due.iter().find(|(other, _)| other == label).map(|(_, value)| value.clone())
        };
        let held = machine.held.into_iter().flat_map(|words| words.iter());
        let changed = held.filter(|_| machine.due.is_some()).filter_map(|(label, value)| {
            let inventory = due(label);
            let is_changed = inventory.as_ref() != Some(value);
            is_changed.then(|| ChangedLabel { label: label.clone(), keys: value.clone(), inventory })
        });
        Self { id: machine.id.clone(), listed: machine.due.is_some(), labels: changed.collect() }
    }
}

/// Policies in use whose holders change once every machine's keys have the attributes that they should have.
fn effects(record_index: &RecordIndex, machines: &[AttributeDiff<'_>]) -> (Vec<Effect>, BTreeSet<PolicyId>) {
    let live = || machines.iter().filter(|machine| machine.machine.state == MachineState::Live);
    let before = HolderIndex::new(live().filter_map(|machine| Some((&machine.machine.data_center, machine.held?))));
    let after = live().filter(|machine| machine.held.is_some()).filter_map(|machine| machine.due.as_ref());
    let after = HolderIndex::new(after.map(|(center, words)| (*center, words)));
    let uses = uses(record_index);
    let (mut effects, mut changed) = (Vec::new(), BTreeSet::new());
    for id in uses.keys() {
        let Some(info) = record_index.newest_policy(id) else { continue };
        let Some(circuit) = info.circuit() else { continue };
        let (held, due) = (before.holders(circuit), after.holders(circuit));
        if !before.names(&held).eq(after.names(&due)) {
            effects.push(effect(record_index, &uses, info, held.len(), due.len()));
            changed.insert(*id);
        }
    }
    (effects, changed)
}
