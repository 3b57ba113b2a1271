//! The records that every decision needs: generations, schemas, machines, revocations, policies, the restriction. They
//! are verified when they arrive, and kept in memory. Certificates and ciphertexts stay in the store until they are
//! requested.
//!
//! Invariant: generations and policy keys never change their public key, and their states only move forward, even after
//! a refused record or a new reading of the whole copy. A refused record normally disables one name, but without a
//! generation all names would fail. So the last verified record of a generation stays in use while its newest record is
//! refused or missing. So does the restriction: only a signed tombstone lifts it.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use cinnabar_abe::{Attributes, Policy};
use cinnabar_authority_api::records::{
    Client, Head, Machine, MachineState, Mode, PolicyIdField, PolicyRecord, PolicyRef, RestrictedPlace, State, System,
};
use cinnabar_authority_api::verify::AnyContent;
use cinnabar_authority_api::{CertId, Checked, Generation, Kind, MachineId, RecordKey, Schema, SchemaVersion};
use cinnabar_runtime::simulation;

use super::{Holder, Holders};

/// One version of a policy's key.
#[derive(Debug)]
pub struct PolicyView {
    /// Its record.
    pub record: PolicyRecord,
    /// The compiled policy.
    pub policy: Policy,
}

impl PolicyView {
    /// The reference that certificates use for it.
    pub fn reference(&self) -> PolicyRef {
        PolicyRef { id: self.record.id, version: self.record.version }
    }
}

/// A machine that is not revoked.
#[derive(Debug)]
pub struct MachineView {
    /// Its record.
    pub machine: Checked<Machine>,
    /// Its issued attributes, parsed.
    attributes: Vec<(Generation, Attributes)>,
}

/// The verified records that every decision needs.
#[derive(Debug, Default, Clone)]
pub(super) struct World {
    pub systems: BTreeMap<Generation, System>,
    pub schemas: BTreeMap<SchemaVersion, Arc<Schema>>,
    pub machines: Arc<BTreeMap<MachineId, Arc<MachineView>>>,
    pub revoked: Arc<BTreeSet<MachineId>>,
    pub clients: Arc<BTreeMap<CertId, Arc<Client>>>,
    pub policies: Arc<HashMap<PolicyRef, Arc<PolicyView>>>,
    /// The machines that the restriction excludes.
    restricted: Option<Arc<RestrictedPlace>>,
    /// Was the restriction's record refused or missing when the process started? Then it may exclude this machine.
    pub is_restriction_unknown: bool,
    /// References of destroyed policy keys; nothing else of them is kept.
    destroyed: Arc<HashSet<PolicyRef>>,
    /// Last valid records of policy keys whose records are refused or missing: the next record must follow them.
    former: Arc<HashMap<PolicyRef, Arc<PolicyView>>>,
    /// Generations whose records are refused or missing.
    pub refused: BTreeSet<Generation>,
    /// The newest head in this reading.
    pub head: Option<Head>,
}

impl World {
    /// The data with which a new reading of the whole copy starts.
    pub(super) fn to_read_again(&self) -> Self {
        let mut former = self.former.clone();
        if former.is_empty() {
            former = self.policies.clone();
        } else {
            Arc::make_mut(&mut former).extend(self.policies.iter().map(|(name, view)| (*name, view.clone())));
        }
        Self {
            systems: self.systems.clone(),
            refused: self.systems.keys().copied().collect(),
            revoked: self.revoked.clone(),
            restricted: self.restricted.clone(),
            is_restriction_unknown: self.is_restriction_unknown,
            destroyed: self.destroyed.clone(),
            former,
            ..Self::default()
        }
    }

    /// Removes old data that the reading has replaced.
    pub(super) fn end_reading(&mut self) {
        let policies = self.policies.clone();
        if self.former.keys().any(|name| policies.contains_key(name)) {
            Arc::make_mut(&mut self.former).retain(|name, _| !policies.contains_key(name));
        }
    }

    /// The data that remains after a restore: machines stay revoked, everything else starts with the restored state.
    pub(super) fn restored(&self) -> Self {
        Self { revoked: self.revoked.clone(), ..Self::default() }
    }

    /// Stores a verified record. The error names the part that cannot be used.
    pub(super) fn put(&mut self, key: &RecordKey, found: Checked<Option<AnyContent>>) -> Result<(), String> {
        let Some(found) = found.live() else {
            if key.kind() == Kind::Restriction {
                self.restricted = None;
                self.is_restriction_unknown = false;
            }
            self.drop_key(key);
            return Ok(());
        };
        if key.kind() == Kind::Machine {
            // A record under a machine's key always contains a machine.
            let machine = found.machine().ok_or("not a machine")?;
            let view = MachineView::new(machine)?;
            Arc::make_mut(&mut self.machines).insert(view.machine.id.clone(), Arc::new(view));
            return Ok(());
        }
        match found.into_content() {
            AnyContent::System(system) => {
                let before = self.systems.get(&system.generation);
                if let Some(before) = before.filter(|_| !simulation::is_planted("lower-generation")) {
                    system.check_follows(before)?;
                }
                self.refused.remove(&system.generation);
                self.systems.insert(system.generation, system);
            }
            AnyContent::Schema(record) => drop(self.schemas.insert(record.version, Arc::new(record.schema))),
            AnyContent::Policy(record) => {
                let policy = record.policy().map_err(|error| format!("compiled: {error}"))?;
                let view = PolicyView { record, policy };
                let name = view.reference();
                if let Some(before) = self.policies.get(&name).or_else(|| self.former.get(&name)) {
                    view.record.check_follows(&before.record)?;
                }
                if view.record.state == State::Destroyed {
                    Arc::make_mut(&mut self.policies).remove(&view.reference());
                    Arc::make_mut(&mut self.destroyed).insert(view.reference());
                } else if self.destroyed.contains(&view.reference()) {
                    return Err("state: a destroyed key does not come back".to_owned());
                } else {
                    Arc::make_mut(&mut self.policies).insert(view.reference(), Arc::new(view));
                }
            }
            AnyContent::Client(client) => drop(Arc::make_mut(&mut self.clients).insert(client.id(), Arc::new(client))),
            AnyContent::Revoked(revoked) => self.revoke(revoked.id),
            AnyContent::Restriction(restriction) => {
                self.restricted = Some(Arc::new(restriction.place().map_err(|error| format!("compiled: {error}"))?));
                self.is_restriction_unknown = false;
            }
            AnyContent::Head(head) => self.head = Some(head),
            _ => {}
        }
        Ok(())
    }

    /// Removes the data of a key whose record was deleted or refused.
    pub(super) fn drop_key(&mut self, key: &RecordKey) {
        match key {
            RecordKey::System(generation) => {
                self.refused.insert(*generation);
            }
            RecordKey::Schema(version) => drop(self.schemas.remove(version)),
            RecordKey::Client(id) => drop(Arc::make_mut(&mut self.clients).remove(id)),
            RecordKey::Machine(id) => drop(Arc::make_mut(&mut self.machines).remove(id)),
            RecordKey::Policy(id, version) => {
                let name = PolicyRef { id: PolicyIdField(*id), version: *version };
                if let Some(view) = Arc::make_mut(&mut self.policies).remove(&name) {
                    Arc::make_mut(&mut self.former).insert(name, view);
                }
            }
            // Whatever happens to a revocation, the machine stays revoked.
            RecordKey::Revoked(id) => self.revoke(id.clone()),
            _ => {}
        }
    }

    pub(super) fn revoke(&mut self, machine: MachineId) {
        Arc::make_mut(&mut self.revoked).insert(machine);
    }

    /// A machine with a usable record that is not revoked.
    pub(super) fn machine(&self, id: &MachineId) -> Option<&Arc<MachineView>> {
        self.machines.get(id).filter(|_| !self.revoked.contains(id))
    }

    /// Generations that can still decrypt, the newest first.
    pub(super) fn live_generations(&self) -> impl Iterator<Item = Generation> {
        self.systems.values().rev().filter(|system| system.state.decrypts()).map(|system| system.generation)
    }

    /// The generation that encrypts.
    pub(super) fn active(&self) -> Option<Generation> {
        let active = self.systems.values().rev().find(|system| system.state == State::Active);
        active.map(|system| system.generation)
    }

    /// The same as a number; 0 for none.
    pub(super) fn active_generation(&self) -> u32 {
        self.active().map_or(0, Generation::get)
    }

    pub(super) fn mode(&self) -> Option<Mode> {
        let mut modes = self.systems.values().map(|system| system.mode);
        let first = modes.next()?;
        // The mode never changes. If records contradict each other, the stricter mode applies.
        Some(if modes.all(|mode| mode == first) { first } else { Mode::Production })
    }

    /// The restriction, if it excludes a machine.
    pub(super) fn restriction_of(&self, id: &MachineId) -> Option<&RestrictedPlace> {
        let place = self.restricted.as_deref()?;
        place.contains(id, self.machines.get(id).and_then(|view| view.newest())).then_some(place)
    }

    /// The live machines whose attributes in a generation satisfy a policy and that no restriction excludes, or all
    /// live machines without a policy.
    pub(super) fn holders(&self, policy: Option<(&Policy, Generation)>) -> Holders {
        let mut found = Holders::default();
        for (id, view) in &*self.machines {
            let machine = &view.machine;
            let works = machine.state == MachineState::Live && !machine.address.is_empty();
            let opens = policy.is_none_or(|(policy, generation)| {
                view.attributes(generation).is_some_and(|held| policy.is_satisfied_by(held))
                    && self.restriction_of(id).is_none()
            });
            if !works || self.revoked.contains(id) || !opens {
                continue;
            }
            let holder = Holder { machine: id.clone(), address: machine.address.clone() };
            found.data_centers.entry(machine.data_center.clone()).or_default().push(holder);
        }
        found
    }
}

impl MachineView {
    /// The attributes of the newest generation in which this machine was issued any.
    pub fn newest(&self) -> Option<&Attributes> {
        self.attributes.last().map(|(_, attributes)| attributes)
    }

    /// Were all these attributes issued in a generation? Within one generation, attributes are only ever added.
    pub fn was_issued(&self, generation: Generation, held: &Attributes) -> bool {
        if self.attributes(generation) == Some(held) {
            return true;
        }
        let issued = self.machine.issued.iter().find(|issued| issued.generation == generation);
        let issued = issued.map_or(&[][..], |issued| &issued.attributes);
        let same = issued.iter().filter(|(label, value)| held.has(label, value)).count();
        same > 0 && same == held.len()
    }

    /// The attributes issued in a generation.
    pub fn attributes(&self, generation: Generation) -> Option<&Attributes> {
        self.attributes.iter().find(|(held, _)| *held == generation).map(|(_, attributes)| attributes)
    }

    /// Parses the attributes of a verified record.
    ///
    /// # Errors
    /// The problem with the record's attributes.
    pub fn new(machine: Checked<Machine>) -> Result<Self, String> {
        let read = machine.issued.iter().map(|issued| Ok((issued.generation, issued.attributes()?)));
        let attributes: Result<Vec<(Generation, Attributes)>, cinnabar_abe::Error> = read.collect();
        let attributes = attributes.map_err(|error| format!("attributes: {error}"))?;
        Ok(Self { machine, attributes })
    }
}
