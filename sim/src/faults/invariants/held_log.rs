//! While another node takes a snapshot from a node, the log after the snapshot is not purged: the other node requests
//! it next. Source: `kv/src/log/holds.rs`. Finds: a log that is purged while a snapshot is being transferred.

use std::collections::BTreeMap;

use super::{Invariant, NodeView};
use crate::faults::network::HostId;

struct Last {
    life: u32,
    /// The last entry of the node's log.
    index: u64,
    /// Upper bound of the log index at which the snapshot ends; set while a snapshot is taken.
    snapshot_max: Option<u64>,
}

/// Last state of each host's node.
#[derive(Default)]
pub struct HeldLog(BTreeMap<HostId, Last>);

impl Invariant for HeldLog {
    fn name(&self) -> &'static str {
        "held-log"
    }

    fn check(&mut self, nodes: &[NodeView]) -> Result<(), String> {
        for node in nodes {
            // If the node itself installed a snapshot, its log starts again.
            let same_log = |last: &Last| last.life == node.life && node.purged <= last.index;
            let before = self.0.remove(&node.host).filter(same_log).and_then(|last| last.snapshot_max);
            let snapshot_max = node.is_held.then(|| before.unwrap_or(node.point.applied.index));
            if let Some(snapshot) = snapshot_max.filter(|snapshot| node.purged > *snapshot) {
                let (name, purged) = (&node.name, node.purged);
                return Err(format!("{name} purged its log up to {purged} under a snapshot that ends at {snapshot}"));
            }
            self.0.insert(node.host, Last { life: node.life, index: node.last.index, snapshot_max });
        }
        Ok(())
    }
}
