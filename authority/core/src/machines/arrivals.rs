//! Arrivals: number of machines that a record has reached, from the log indexes that they report as applied.
//!
//! Invariant: for any number of requests, there is at most one pass over all machines in each [`WALK_INTERVAL`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_abe::{Attributes, Policy};
use cinnabar_authority_api::http::ActiveOn;
use tokio::time::Instant;

use crate::fleet::reports::Reports;
use crate::records::record_index::RecordIndex;

/// Shortest time between two passes over all machines.
pub const WALK_INTERVAL: Duration = Duration::from_secs(1);

/// Live machines at one moment, grouped by equal attributes.
pub struct Arrivals {
    at: Instant,
    alike: Vec<MachineGroup>,
}

struct MachineGroup {
    /// Attributes of each generation.
    sets: Vec<Arc<Attributes>>,
    /// Last log index that each machine applied, in ascending order; 0 for one that did not report.
    applied: Vec<u64>,
}

impl Arrivals {
    /// Makes one pass over all machines.
    pub fn new(record_index: &RecordIndex, reports: &Reports, at: Instant) -> Self {
        let machines: Vec<_> = record_index.live().collect();
        let applied = reports.applied(machines.iter().map(|(id, _)| *id));
        // Equal sets share one allocation, so their addresses are enough to compare them.
        let mut alike: HashMap<Vec<*const Attributes>, MachineGroup> = HashMap::new();
        for ((_, machine), applied) in machines.iter().zip(applied) {
            let sets = machine.issued.iter().map(|(_, set)| set);
            let same = alike.entry(sets.clone().map(Arc::as_ptr).collect());
            same.or_insert_with(|| MachineGroup { sets: sets.cloned().collect(), applied: Vec::new() })
                .applied
                .push(applied);
        }
        let mut alike: Vec<MachineGroup> = alike.into_values().collect();
        alike.iter_mut().for_each(|alike| alike.applied.sort_unstable());
        Self { at, alike }
    }

    /// Is it new enough to be used?
    pub fn is_fresh(&self, now: Instant) -> bool {
        now.duration_since(self.at) < WALK_INTERVAL
    }

    /// Machines that satisfy a policy, and those of them that applied log entry `index`.
    pub fn count(&self, policy: &Policy, index: u64) -> ActiveOn {
        let holders = self.alike.iter().filter(|alike| alike.sets.iter().any(|set| policy.is_satisfied_by(set)));
        let mut active = ActiveOn { machines: 0, of: 0 };
        for MachineGroup { applied, .. } in holders {
            active.of += applied.len();
            active.machines += applied.len() - applied.partition_point(|applied| *applied < index);
        }
        active
    }
}
