//! The cluster's voters as upstreams of last resort.
//!
//! All configured upstreams may leave the cluster, while this node's own copy names the voters that replaced them. If
//! no configured upstream has sent anything new for a while, these voters are added after them in the list.
//!
//! Invariant: only the named voter may answer at its address, because a snapshot's membership is not verified, only
//! claimed by its sender. Configured upstreams are still tried in every round, and followed again as soon as one
//! answers well.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use cinnabar_runtime::NodeName;

use super::Replica;
use crate::limits::{VOTERS_AFTER_MS, VOTERS_LEARNT_MAX};
use crate::raft::stored_membership;
use crate::state::Point;

/// Names and addresses of the voters in the newest membership that a copy has. Each node has them in a different order,
/// so that not all ask the same one.
fn voters(point: &Point, us: &NodeName) -> Vec<(NodeName, String)> {
    let Ok(stored) = stored_membership(point) else { return Vec::new() };
    let votes: BTreeSet<u64> = stored.membership().voter_ids().collect();
    let nodes = stored.membership().nodes().filter(|(id, _)| votes.contains(id));
    let named = nodes.filter_map(|(_, node)| Some((node.name.parse::<NodeName>().ok()?, node.address.clone())));
    let mut voters: Vec<_> = named.take(VOTERS_LEARNT_MAX).collect();
    voters.sort_by_cached_key(|(name, _)| {
        let mut hasher = DefaultHasher::new();
        (us.as_str(), name.as_str()).hash(&mut hasher);
        hasher.finish()
    });
    voters
}

impl Replica {
    /// Lists the cluster's voters after the configured upstreams while those send nothing new, and no longer.
    pub(super) fn learn_voters(&self) {
        // A relay above this node finds a voter first, and then feeds this node again.
        let nodes_above = u32::try_from(self.path.lock().len()).unwrap_or(u32::MAX).max(1);
        let after = Duration::from_millis(VOTERS_AFTER_MS).saturating_mul(nodes_above);
        let is_lost = self.upstreams.still_for(self.env.clock.now()) >= after;
        let learnt = if is_lost { voters(&self.local.point(), &self.tls.identity().name) } else { Vec::new() };
        self.upstreams.learn(learnt);
    }
}
