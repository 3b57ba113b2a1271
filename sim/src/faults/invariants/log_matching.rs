//! Two logs that have an entry with the same index and term are equal up to that entry. Each entry's chain head covers
//! all entries before it, so comparing heads compares logs. Source: the Raft paper, figure 3, Log Matching;
//! docs/adr/0008.

use std::collections::HashMap;

use cinnabar_kv_api::ChainHead;

use super::{Invariant, NodeView};

/// Chain heads by index and term, each with the node that had it first.
#[derive(Default)]
pub struct LogMatching(HashMap<(u64, u64), (ChainHead, String)>);

impl Invariant for LogMatching {
    fn name(&self) -> &'static str {
        "log-matching"
    }

    fn check(&mut self, nodes: &[NodeView]) -> Result<(), String> {
        for node in nodes {
            for at in [&node.last, &node.point.applied] {
                let (head, first) = self.0.entry((at.index, at.term)).or_insert_with(|| (at.head, node.name.clone()));
                if *head != at.head {
                    let name = &node.name;
                    return Err(format!(
                        "{first} and {name} have two logs up to entry {} of term {}",
                        at.index, at.term
                    ));
                }
            }
        }
        Ok(())
    }
}
