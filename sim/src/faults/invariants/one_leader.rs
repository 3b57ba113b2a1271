//! At most one leader is elected in a term. Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus
//! Algorithm", 2014, figure 3, Election Safety. Finds: a vote that was not synced.

use std::collections::BTreeMap;

use cinnabar_kv_api::NodeId;

use super::{Invariant, NodeView};

/// Leaders by term.
#[derive(Default)]
pub struct OneLeader(BTreeMap<u64, (NodeId, String)>);

impl Invariant for OneLeader {
    fn name(&self) -> &'static str {
        "one-leader"
    }

    fn check(&mut self, nodes: &[NodeView]) -> Result<(), String> {
        for node in nodes {
            let Some(voter) = node.voter.as_ref().filter(|voter| voter.is_leader) else { continue };
            let (id, name) = self.0.entry(voter.term).or_insert_with(|| (voter.id, node.name.clone()));
            if *id != voter.id {
                return Err(format!("{name} and {} both lead in term {}", node.name, voter.term));
            }
        }
        Ok(())
    }
}
