//! All nodes, voters and replicas, apply one log: at the same log index they have the same chain head and the same
//! state hash. So a replica's state is a prefix of the committed log. Source: the Raft paper, figure 3, State Machine
//! Safety; docs/adr/0006 and 0008. Finds: entries acknowledged before they were synced; a chain that is not checked.

use std::collections::HashMap;

use cinnabar_kv_api::{ChainHead, StateHash};

use super::{Invariant, NodeView};

/// Applied points by log index, each with the node that reached it first.
#[derive(Default)]
pub struct OneState(HashMap<u64, (ChainHead, StateHash, String)>);

impl Invariant for OneState {
    fn name(&self) -> &'static str {
        "one-state"
    }

    fn check(&mut self, nodes: &[NodeView]) -> Result<(), String> {
        for node in nodes.iter().filter(|node| node.is_serving) {
            let (index, head, hash) = (node.point.applied.index, node.point.applied.head, node.point.state_hash);
            let found = self.0.entry(index).or_insert_with(|| (head, hash, node.name.clone()));
            let (first_head, first_hash, first) = found;
            let what = match (*first_head == head, *first_hash == hash) {
                (true, true) => continue,
                (false, _) => "two logs",
                (true, false) => "two states after one log",
            };
            return Err(format!("{first} and {} have {what} at entry {index}", node.name));
        }
        Ok(())
    }
}
