//! The map of a watcher of a namespace is always a whole table, wherever and however often it resumed. Outside of
//! rollouts it is the committed table at the watcher's position. Source: docs/adr/0007. Finds: a resumed watch that
//! skips changes.

use std::collections::BTreeMap;

use super::Invariant;
use crate::faults::namespaces::seen::{Records, Seen, is_whole};

/// The table after each entry at which a node was seen without a rollout.
#[derive(Default)]
pub struct ResumedWatches(BTreeMap<u64, Records>);

impl Invariant for ResumedWatches {
    fn name(&self) -> &'static str {
        "resumed-watches"
    }

    fn check_namespaces(&mut self, seen: &Seen) -> Result<(), String> {
        let settled = seen.nodes.iter().filter(|node| node.begun.is_none());
        self.0.extend(settled.map(|node| (node.index, node.committed.clone())));
        for (index, records) in &seen.watched {
            if !is_whole(records) {
                return Err(format!("a watcher has half of a table at entry {index}: {records:?}"));
            }
            if let Some(table) = self.0.get(index).filter(|table| *table != records) {
                return Err(format!("a watcher has {records:?} at entry {index}, the nodes have {table:?}"));
            }
        }
        Ok(())
    }
}
