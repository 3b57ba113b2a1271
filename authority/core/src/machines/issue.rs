//! Decides which attribute keys a machine gets, from the inventory, the schema and the records, without issuing them.
//!
//! Invariant: attributes come only from the inventory, and none is ever a wildcard. Within one generation a machine's
//! attributes only grow. It keeps its earlier key, so with another value for a label it could open what either key
//! opens, while its record has only the newer value. Such a change waits for the next generation.

use std::collections::BTreeMap;

use cinnabar_authority_api::limits::LIVE_GENERATIONS_MAX;
use cinnabar_authority_api::records::{Because, Content, Issued, Machine, MachineState, PastIssued, Rotation, State};
use cinnabar_authority_api::schema::Facts;
use cinnabar_authority_api::{DataCenterId, Generation, MachineId, RecordKey};
use cinnabar_key_storage::calls::Pairs;
use cinnabar_runtime::id::ClusterId;

use crate::fleet::inventory::Inventory;
use crate::machines::MachineCaller;
use crate::problem::{Code, Problem, internal};
use crate::records::record_index::{MachineInfo, RecordIndex};

/// Input of the decisions.
#[derive(Clone, Copy)]
pub struct World<'a> {
    /// The cluster.
    pub cluster: &'a ClusterId,
    /// The records.
    pub record_index: &'a RecordIndex,
    /// The operator's inventory.
    pub inventory: &'a Inventory,
}

/// Attribute keys that a machine gets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issue {
    /// One key for each of these generations, ascending.
    pub keys: Vec<(Generation, Pairs)>,
    /// The machine's record, which contains these attributes.
    pub record: Machine,
    /// Attributes that the machine had in generations that the record no longer contains.
    pub past: Vec<PastIssued>,
    /// Does the record differ from the one in the store?
    pub changed: bool,
    /// Records on which the decision depends.
    pub rests_on: Vec<RecordKey>,
}

impl<'a> World<'a> {
    /// The inventory's facts about a machine that is not revoked.
    ///
    /// # Errors
    /// `machine-revoked`, `machine-unknown`.
    pub fn facts(self, id: &MachineId) -> Result<&'a Facts, Problem> {
        if self.record_index.revoked().contains_key(id) {
            return Err(revoked(id.as_str()));
        }
        self.inventory.machine(id).ok_or_else(|| {
            let detail = format!("There is no machine {id} in the inventory.");
            Problem::new(Code::MachineUnknown, detail).hint("Add it to the inventory and reload.")
        })
    }

    /// The record of an enrolled machine that is not revoked.
    ///
    /// # Errors
    /// `machine-revoked`, `machine-unknown`.
    pub fn enrolled(self, id: &MachineId) -> Result<&'a MachineInfo, Problem> {
        self.facts(id)?;
        self.record_index.machines().get(id).ok_or_else(|| {
            let detail = format!("Machine {id} is not enrolled.");
            Problem::new(Code::MachineUnknown, detail).hint("Run `cinnabar machine token` for it.")
        })
    }

    /// The record of a machine that calls with the key of its last enrolment.
    ///
    /// # Errors
    /// `machine-revoked`, `machine-unknown`; `forbidden` for a key of an earlier enrolment, and for a key that is not
    /// on record when the certificate may have been made with a stolen CA key.
    pub fn admitted(self, caller: &MachineCaller) -> Result<&'a MachineInfo, Problem> {
        let known = self.enrolled(&caller.id)?;
        match self.record_index.enrolled(&caller.id) {
            Some(newest) if newest.key_sha256 != caller.key_sha256 => {
                let detail = format!("Machine {} enrolled again since, with another key.", caller.id);
                Err(Problem::new(Code::Forbidden, detail).hint("To use this one, enrol it with a new token."))
            }
            None if self.record_index.ca().is_some_and(|change| change.stolen) => {
                let detail = format!("It is not known with which key machine {} enrolled.", caller.id);
                let hint = "Somebody may have the key of the cluster's CA: enrol the machine with a new token.";
                Err(Problem::new(Code::Forbidden, detail).hint(hint))
            }
            _ => Ok(known),
        }
    }

    /// Attributes that a machine's keys should have now.
    ///
    /// # Errors
    /// `machine-revoked`, `machine-unknown`; `unavailable` without a schema or when the inventory does not fit it.
    pub fn pairs(self, id: &MachineId) -> Result<Pairs, Problem> {
        let facts = self.facts(id)?;
        let unready = || Problem::new(Code::Unavailable, "The store has no schema yet.");
        let (_, schema) = self.record_index.schema().ok_or_else(unready)?;
        schema.attributes(self.cluster, facts).map_err(|error| {
            let detail = format!("The inventory's entry for {id} does not fit the schema: {error}.");
            Problem::new(Code::Unavailable, detail).hint("Correct the inventory and reload it.")
        })
    }

    /// Would a key that is issued now lack an attribute that the machine ever had? True for a machine that gets no keys
    /// at all.
    pub fn loses_attributes(self, id: &MachineId) -> bool {
        let lacks = |pairs: &Pairs| {
            // Also after a routine rotation: the machine may still know what its earlier keys opened.
            self.record_index.ever_issued_words(id).any(|(_, before)| first_change(before, pairs).is_some())
        };
        !self.record_index.machines().contains_key(id) || self.pairs(id).map_or(true, |pairs| lacks(&pairs))
    }

    /// Was a generation made because this machine was lost, with attributes that it would all get again?
    fn is_lost_again(self, id: &MachineId, generation: Generation, pairs: &Pairs) -> bool {
        let rotation = self.record_index.rotations().of(generation);
        let is_lost = |rotation: &Rotation| matches!(&rotation.because, Because::Machines(lost) if lost.contains(id));
        let mut before = self.record_index.ever_issued_words(id).filter(|(older, _)| *older < generation).peekable();
        rotation.is_some_and(is_lost)
            && before.peek().is_some()
            && before.all(|(_, before)| first_change(before, pairs).is_none())
    }

    /// The record of a machine that enrols. It keeps the attributes that were issued before.
    ///
    /// # Errors
    /// `machine-revoked`, `machine-unknown`.
    pub fn newcomer(self, id: &MachineId) -> Result<Machine, Problem> {
        let facts = self.facts(id)?;
        if let Some(known) = self.record_index.machines().get(id) {
            return Ok(known.record(id));
        }
        let (data_center, state) = (facts.data_center.clone(), state_of(self.record_index, &facts.data_center));
        Ok(Machine { id: id.clone(), data_center, issued: Vec::new(), address: String::new(), state })
    }

    /// New record for an enrolled machine whose record is lost: it contains the attributes of the inventory as the
    /// issued ones. None for a revoked or unknown machine.
    pub fn enrolled_again(self, id: &MachineId) -> Option<Machine> {
        let mut record = self.newcomer(id).ok()?;
        if let (true, Ok(attributes)) = (record.issued.is_empty(), self.pairs(id)) {
            let in_use = self.record_index.systems().values().filter(|system| system.state != State::Destroyed);
            let generations = in_use.map(|system| system.generation);
            let issued = |generation| Issued { generation, attributes: attributes.clone() };
            record.issued = generations.map(issued).collect();
        }
        if record.address.is_empty() {
            self.inventory.address(id).unwrap_or_default().clone_into(&mut record.address);
        }
        Some(record)
    }

    /// Attribute keys that a machine gets now, for every generation that is not destroyed.
    ///
    /// # Errors
    /// `machine-revoked`, `machine-unknown`, `unavailable`; `rotation-needed` when no generation is left in which the
    /// machine may have the attributes of the inventory.
    pub fn issue(self, id: &MachineId) -> Result<Issue, Problem> {
        self.issue_of(id, |_| true)
    }

    /// As [`World::issue`], if only keys of some generations can be made. For the others, the record keeps its
    /// attributes; if no key can be made, `keys` is empty.
    ///
    /// # Errors
    /// As [`World::issue`].
    pub fn issue_of(self, id: &MachineId, is_open: impl Fn(Generation) -> bool) -> Result<Issue, Problem> {
        let known = self.enrolled(id)?;
        let pairs = self.pairs(id)?;
        let in_use = self.record_index.systems().values().filter(|system| system.state != State::Destroyed);
        let generations: Vec<Generation> = in_use.map(|system| system.generation).collect();
        if generations.is_empty() {
            return Err(Problem::new(Code::Unavailable, "The system has no generation yet."));
        }
        if generations.len() > LIVE_GENERATIONS_MAX {
            return Err(internal("more generations in use than a machine may hold", &generations.len()));
        }
        let (mut keys, mut issued, mut fault) = (Vec::new(), Vec::new(), None);
        for generation in &generations {
            let before = known.words(*generation);
            let change = before.and_then(|before| first_change(before, &pairs));
            let is_lost_again = before.is_none() && self.is_lost_again(id, *generation, &pairs);
            if change.is_none() && !is_lost_again && is_open(*generation) {
                keys.push((*generation, pairs.clone()));
                issued.push(Issued { generation: *generation, attributes: pairs.clone() });
                continue;
            }
            // The machine keeps its earlier key.
            issued.extend(before.map(|before| Issued { generation: *generation, attributes: before.as_ref().clone() }));
            let why = change.map(|label| {
                format!("holds a key of generation {generation} whose `{label}` differs from the inventory")
            });
            let again = || format!("was lost before generation {generation} and would get the same attributes again");
            fault = why.or_else(|| is_lost_again.then(again)).or(fault);
        }
        let could_be = generations.iter().all(|generation| is_open(*generation));
        if let (true, true, Some(fault)) = (keys.is_empty(), could_be, fault) {
            let detail = format!("Machine {id} {fault}.");
            let hint = "Run a rotation, put the inventory back as it was, or enrol the machine under another id.";
            return Err(Problem::new(Code::RotationNeeded, detail).hint(hint));
        }
        let data_center = self.facts(id)?.data_center.clone();
        let record =
            Machine { id: id.clone(), data_center, issued, address: known.address.clone(), state: known.state };
        let past = known.words.iter().filter(|(generation, _)| !generations.contains(generation));
        let past = past.map(|(generation, words)| PastIssued {
            machine: id.clone(),
            issued: Issued { generation: *generation, attributes: words.as_ref().clone() },
        });
        let mut rests_on = vec![RecordKey::Revoked(id.clone())];
        rests_on.extend(generations.iter().map(|generation| RecordKey::System(*generation)));
        rests_on.extend(self.record_index.schema().map(|(version, _)| RecordKey::Schema(version)));
        Ok(Issue { changed: record != known.record(id), keys, past: past.collect(), record, rests_on })
    }
}

/// The answer to every request of a revoked machine.
pub fn revoked(id: &str) -> Problem {
    let detail = format!("Machine {id} was revoked.");
    Problem::new(Code::MachineRevoked, detail).hint("Give it another id and enrol it again.")
}

/// Reads the text that [`Issue::attributes`] wrote; none for any other text.
pub fn read_issued(text: &str) -> Option<Vec<Issued>> {
    let mut issued: Vec<Issued> = Vec::new();
    for pair in text.split(' ') {
        let (generation, pair) = pair.split_once('/')?;
        let (label, value) = pair.split_once(':')?;
        let generation = Generation(generation.parse().ok()?);
        let pair = (label.to_owned(), value.to_owned());
        match issued.last_mut().filter(|last| last.generation == generation) {
            Some(last) => last.attributes.push(pair),
            None => issued.push(Issued { generation, attributes: vec![pair] }),
        }
    }
    Some(issued)
}

/// A label of `before` that has another value now, or none.
fn first_change(before: &[(String, String)], now: &[(String, String)]) -> Option<String> {
    let now: BTreeMap<&str, &str> = now.iter().map(|(label, value)| (label.as_str(), value.as_str())).collect();
    let changed = before.iter().find(|(label, value)| now.get(label.as_str()) != Some(&value.as_str()));
    changed.map(|(label, _)| label.clone())
}

/// State of a new machine of a data center: draining if all others there are drained, otherwise live.
fn state_of(record_index: &RecordIndex, data_center: &DataCenterId) -> MachineState {
    let mut others = record_index.trusted().filter(|(_, machine)| machine.data_center == *data_center).peekable();
    let drained = others.peek().is_some() && others.all(|(_, machine)| machine.state == MachineState::Draining);
    if drained { MachineState::Draining } else { MachineState::Live }
}

impl Issue {
    /// The machine's record's key.
    pub fn key(&self) -> RecordKey {
        self.record.key()
    }

    /// The issued attributes in the machine's record, for the audit log: `GENERATION/LABEL:VALUE`, with a space between
    /// two.
    pub fn attributes(&self) -> String {
        let pairs = self.record.issued.iter().flat_map(|issued| {
            issued.attributes.iter().map(|(label, value)| format!("{}/{label}:{value}", issued.generation))
        });
        pairs.collect::<Vec<_>>().join(" ")
    }

    /// The generations, for the audit log.
    pub fn generations(&self) -> String {
        self.keys.iter().map(|(generation, _)| generation.to_string()).collect::<Vec<_>>().join(" ")
    }
}
