//! No node serves half of a table. A node outside the stages that have begun serves the committed one. A rollout with a
//! failing or silent node is never committed. Source: docs/rollouts.md. Finds: a stage that is ignored; silence that
//! counts as health.

use super::Invariant;
use crate::faults::health::{FAILING, SILENT};
use crate::faults::namespaces::seen::{NodeRecords, Seen, is_whole};

/// Has no state: a table's label tells the health of its rollout.
pub struct Rollouts;

impl Invariant for Rollouts {
    fn name(&self) -> &'static str {
        "rollouts"
    }

    fn check_namespaces(&mut self, seen: &Seen) -> Result<(), String> {
        for NodeRecords { name, index, served, committed, begun, .. } in &seen.nodes {
            if let Some(half) = [served, committed].into_iter().find(|records| !is_whole(records)) {
                return Err(format!("{name} has half of a table at entry {index}: {half:?}"));
            }
            if served != committed && !begun.as_ref().is_some_and(|nodes| nodes.contains(name)) {
                return Err(format!("{name} serves {served:?} at entry {index}; the begun stages have {begun:?}"));
            }
            if let Some(label) = committed.values().find(|label| label.contains(FAILING) || label.contains(SILENT)) {
                return Err(format!("the rollout {label} is committed at entry {index}"));
            }
        }
        Ok(())
    }
}
