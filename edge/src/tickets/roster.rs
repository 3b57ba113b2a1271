//! The machines that may know the ticket keys: those of one data center, with their revocations.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use cinnabar_authority_api::{DataCenterId, MachineId};
use cinnabar_runtime::{Revocations, Role};

use crate::record_index::RecordIndex;

/// Revocation time of a machine that is revoked itself, not only its older certificates.
const REVOKED: u64 = u64::MAX;

/// The machines of this node's data center.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roster {
    data_center: DataCenterId,
    /// For each machine, the time before which its certificates are revoked, in milliseconds since 1970; 0 for none.
    /// And the number of its revoked keys: the disk or memory that had such a key may also have had ticket keys.
    machines: BTreeMap<MachineId, (u64, usize)>,
}

impl Roster {
    /// The current roster; none if this machine has no usable record.
    pub fn read(record_index: &RecordIndex, revocations: &Revocations) -> Option<Self> {
        let data_center = record_index.data_center()?;
        let machines = record_index.machines_in(&data_center).into_iter().map(|(id, is_revoked)| {
            let certificates = || revocations.issued_before_ms(Role::Edge, &id.as_str().parse().ok()?);
            let revoked_ms = if is_revoked { REVOKED } else { certificates().unwrap_or(0) };
            let keys = revocations.revoked_keys(id.as_str());
            (id, (revoked_ms, keys))
        });
        Some(Self { machines: machines.collect(), data_center })
    }

    /// May everybody who could get keys under `before` still have them? A machine that is new and already revoked may
    /// have got them from a sibling that knew of it earlier.
    pub fn only_adds_to(&self, before: &Self) -> bool {
        self.data_center == before.data_center
            && before.machines.keys().all(|id| self.machines.contains_key(id))
            && self.machines.iter().all(|(id, revoked)| before.machines.get(id).unwrap_or(&(0, 0)) == revoked)
    }

    /// Is this a machine of the data center that is not revoked?
    pub fn admits(&self, machine: &MachineId) -> bool {
        self.machines.get(machine).is_some_and(|(revoked_ms, _)| *revoked_ms != REVOKED)
    }

    /// The machines that are not revoked, including this one.
    pub fn admitted(&self) -> impl Iterator<Item = &MachineId> {
        self.machines.keys().filter(|machine| self.admits(machine))
    }

    /// The hash by which two nodes compare their rosters. Names contain no space and no line break.
    pub fn sha256(&self) -> Vec<u8> {
        let lines = self.machines.iter().map(|(id, (revoked_ms, keys))| format!("{id} {revoked_ms} {keys}\n"));
        let text = format!("cinnabar ticket roster 1\n{}\n{}", self.data_center, lines.collect::<String>());
        digest(&SHA256, text.as_bytes()).as_ref().to_vec()
    }
}
