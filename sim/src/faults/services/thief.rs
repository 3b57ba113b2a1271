//! The thief of a history: it reads everything that any host writes to its disk, and takes one machine's memory.

use std::collections::BTreeMap;

use cinnabar_abe::AttributeKey;
use cinnabar_authority::records::exposed::{Suspect, exposed};
use cinnabar_authority::records::record_index::RecordIndex;
use cinnabar_authority_api::{Generation, MachineId};
use cinnabar_harness::random::Random;
use cinnabar_runtime::ClusterId;
use cinnabar_thief::{Names, Thief};

use super::attack::Keys;
use super::edge::Edge;
use super::ledger::{CustomerKey, Ledger};
use super::moment::Theft;
use super::places::Topology;
use crate::faults::system::System;

/// The bytes of all disks, and the attribute keys of all machines: which one is stolen is decided at the end.
pub struct Loot {
    thief: Thief,
    keys: BTreeMap<MachineId, Keys>,
}

impl Loot {
    /// Starts to read the disks.
    pub fn new(system: &System, cluster: ClusterId) -> Self {
        let mut loot = Self { thief: Thief::new(cluster), keys: BTreeMap::new() };
        loot.collect(system, &[]);
        loot
    }

    /// Takes what was written since the last call, and the keys in the memory of the edge nodes.
    pub fn collect(&mut self, system: &System, edges: &[Edge]) {
        for host in system.hosts.all() {
            self.thief.read(&system.hosts.disk(host).take_written());
        }
        for edge in edges {
            if let Some(running) = edge.process.running() {
                self.keys.entry(edge.machine.clone()).or_default().extend(running.keys.newest());
            }
        }
    }

    /// Steals a revoked machine with every key that it ever got; if there is none, any machine at some moment.
    pub fn open(&mut self, ledger: &Ledger, places: &Topology, records: &RecordIndex, random: &mut Random) -> Theft {
        let revoked = places.machines.iter().find(|machine| ledger.revoked.contains(machine.as_str()));
        let machine = revoked.unwrap_or(random.pick(&places.machines));
        let keys = self.keys.remove(machine).unwrap_or_default();
        let taken = if revoked.is_some() { keys.len() } else { 1 + random.below(keys.len().max(1)) };
        let mut newest = Generation::FIRST;
        for (generation, key) in keys.into_iter().take(taken) {
            self.thief.take_key(AttributeKey::from_bytes(key.to_bytes().expose()).expect("it is a key"));
            newest = generation;
        }
        let listed = exposed(records, &Suspect::Machines([machine.clone()].into()), None, usize::MAX).keys;
        let mut reported: Names = listed.into_iter().filter_map(|key| Some(key.certificate?.key_fingerprint)).collect();
        // A process that crashes may not have recorded the key of a failed upload, and an attacker's old record of a
        // machine may lack a generation.
        let is_listed =
            |key: &[u8; 32]| !ledger.was_attacked && ledger.stored.iter().any(|one| one.spki_sha256 == *key);
        reported.extend(ledger.keys.keys().filter(|key| !is_listed(key)).map(hex::encode));
        let is_safe = |key: &CustomerKey| {
            !places.may_hold(machine.as_str(), key.policy)
                || key.kept_from.contains(machine.as_str())
                || (key.generation > newest.get() && !ledger.was_attacked)
        };
        let safe = ledger.keys.iter().filter(|(_, key)| is_safe(key)).map(|(name, _)| hex::encode(name)).collect();
        Theft { machine: machine.to_string(), opened: self.thief.opened(), reported, safe }
    }
}
