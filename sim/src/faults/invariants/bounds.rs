//! No node keeps more than `kv/src/limits.rs` allows, whatever happens around it. Source: that file.
//!
//! Only bounds that a short history can reach are checked; those of a simulated host's memory are small for this
//! reason.

use std::collections::{BTreeMap, BTreeSet};

use cinnabar_kv::limits::{DISK_RESERVE_BYTES, DOWNSTREAMS, SIMULATED_RING_BYTES, SNAPSHOT_FILES_MAX};
use cinnabar_kv_api::limits::{FRAME_BYTES_TARGET, VOTERS_MAX};

use super::{Invariant, NodeView, ResourceUse};
use crate::faults::network::HostId;

/// Bytes that a node may write although only the reserve is free on its disk: votes, members, the end of its state.
const WRITTEN_BYTES_MAX: u64 = 1024 * 1024;
/// Checks, one a second, for which a replica may keep log that it no longer needs. A paused process does nothing for 12
/// s.
const PURGE_POLLS: u32 = 20;

/// Log that a node should purge.
struct Purge {
    life: u32,
    upto: u64,
    looks: u32,
}

/// Downstreams that are never seen here: a relay that lies, and the authority.
const OTHERS: usize = 2;

/// Checks the memory, disk and connections of each node.
#[derive(Default)]
pub struct Bounds {
    /// Log that replicas should purge.
    purges: BTreeMap<HostId, Purge>,
    /// Hosts that follow others, including edge nodes.
    followers: BTreeSet<HostId>,
}

impl Bounds {
    /// Counts the checks since this part of the log was no longer needed.
    fn looks(&mut self, node: &NodeView, kept: &ResourceUse) -> u32 {
        let fresh = || Purge { life: node.life, upto: kept.purgeable, looks: 0 };
        let purge = self.purges.entry(node.host).or_insert_with(fresh);
        if purge.life != node.life || node.purged >= purge.upto {
            *purge = fresh();
        }
        purge.looks += 1;
        purge.looks
    }

    fn check_node(&mut self, node: &NodeView, kept: &ResourceUse) -> Result<(), String> {
        let voters = node.voter.as_ref().map_or(0, |voter| voter.voters.len());
        // openraft keeps the entries that an absent voter still needs, so a voter's log has no such bound.
        let looks = if node.voter.is_none() { self.looks(node, kept) } else { 0 };
        let followers = self.followers.len() + OTHERS;
        let bounded = [
            ("bytes of changes", kept.change_bytes, SIMULATED_RING_BYTES),
            ("bytes of frames", kept.frame_bytes, SIMULATED_RING_BYTES + FRAME_BYTES_TARGET),
            ("downstreams", kept.downstreams, followers * DOWNSTREAMS.per_caller_max),
            ("snapshot files", kept.snapshots, SNAPSHOT_FILES_MAX),
            ("voters", voters, VOTERS_MAX),
            ("seconds' log that nobody needs", looks as usize, PURGE_POLLS as usize),
        ];
        if let Some((what, found, most)) = bounded.into_iter().find(|(_, found, most)| found > most) {
            return Err(format!("{} has {found} {what}, at most {most}", node.name));
        }
        let reserve = DISK_RESERVE_BYTES / 2;
        match kept.free {
            Some(free) if free.first >= reserve && free.now + WRITTEN_BYTES_MAX < reserve => {
                Err(format!("{} left {} bytes free on its disk, {reserve} are reserved", node.name, free.now))
            }
            _ => Ok(()),
        }
    }
}

impl Invariant for Bounds {
    fn name(&self) -> &'static str {
        "bounds"
    }

    fn check(&mut self, nodes: &[NodeView]) -> Result<(), String> {
        self.followers.extend(nodes.iter().filter(|node| node.voter.is_none()).map(|node| node.host));
        nodes.iter().try_for_each(|node| node.kept.map_or(Ok(()), |kept| self.check_node(node, &kept)))
    }
}
