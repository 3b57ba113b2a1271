//! A node's term never decreases, not even across a crash, since a vote is synced before any other node learns of it.
//! Its applied state never goes back while its process runs. Source: the Raft paper, figure 2, persistent state. Finds:
//! a vote that was not synced.

use std::collections::BTreeMap;

use super::{Invariant, NodeView};
use crate::faults::network::HostId;

struct Last {
    life: u32,
    index: u64,
    term: u64,
    id: Option<u64>,
}

/// Last state of each host's node.
#[derive(Default)]
pub struct ForwardOnly(BTreeMap<HostId, Last>);

impl Invariant for ForwardOnly {
    fn name(&self) -> &'static str {
        "forward-only"
    }

    fn check(&mut self, nodes: &[NodeView]) -> Result<(), String> {
        for node in nodes {
            let (index, term) = (node.point.applied.index, node.voter.as_ref().map_or(0, |voter| voter.term));
            let id = node.voter.as_ref().map(|voter| voter.id);
            let now = Last { life: node.life, index, term, id };
            let Some(last) = self.0.insert(node.host, now) else { continue };
            if last.life == node.life && index < last.index {
                return Err(format!("{} went back from entry {} to {index}", node.name, last.index));
            }
            // A voter that was removed and returned with an empty disk counts as a new one.
            if last.id == id && term < last.term {
                return Err(format!("{} went back from term {} to {term}", node.name, last.term));
            }
        }
        Ok(())
    }
}
