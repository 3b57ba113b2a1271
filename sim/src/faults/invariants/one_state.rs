//! All nodes, voters and replicas, apply one log: at the same log index they have the same chain head and the same
//! state hash. So a replica's state is a prefix of the committed log. Source: the Raft paper, figure 3, State Machine
//! Safety; docs/adr/0006 and 0008. Finds: entries acknowledged before they were synced; a chain that is not checked.

use std::collections::HashMap;
use std::sync::Arc;

use cinnabar_kv::state::Point;

use super::{Invariant, NodeView};

/// Applied points by log index, each with the first node that reached it and keeps everything.
#[derive(Default)]
pub struct OneState(HashMap<u64, (Arc<Point>, String)>);

impl Invariant for OneState {
    fn name(&self) -> &'static str {
        "one-state"
    }

    fn check(&mut self, nodes: &[NodeView]) -> Result<(), String> {
        for node in nodes.iter().filter(|node| node.is_serving) {
            let index = node.point.applied.index;
            if node.selection.kept.is_none() {
                self.0.entry(index).or_insert_with(|| (node.point.clone(), node.name.clone()));
            }
            let Some((point, first)) = self.0.get(&index) else { continue };
            let what = match (point.applied.head == node.point.applied.head, node.has_state(point)) {
                (true, true) => continue,
                (false, _) => "two logs",
                (true, false) => "two states after one log",
            };
            return Err(format!("{first} and {} have {what} at entry {index}", node.name));
        }
        Ok(())
    }
}
