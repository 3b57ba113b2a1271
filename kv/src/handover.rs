//! A leader that cannot accept writes transfers leadership: its disk is full, or it waits for the repair of a record.
//!
//! Invariant: leadership moves only to a healthy voter, and only while a majority of the voters is healthy. So it does
//! not alternate between full disks, and a minority with room does not use up the reserves of the others.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cinnabar_kv_api::NodeId;
use cinnabar_kv_api::proto::StatusRequest;
use cinnabar_kv_api::proto::kv_client::KvClient;

use crate::node::Node;
use crate::raft::Voter;

/// Interval between two checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait for one voter's status.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Longest wait for the new leader.
const TRANSFER_WAIT: Duration = Duration::from_secs(5);

/// Transfers leadership whenever that helps; returns only on a replica.
pub async fn run(node: Arc<Node>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(core) = node.core() else { continue };
        let Some(voter) = &core.voter else { return };
        let reason = if node.disk_full.load(Ordering::Acquire) {
            "its disk is nearly full"
        } else if core.local.is_stale() && core.local.state().damage().count() > 0 {
            "it waits for the repair of a record"
        } else {
            continue;
        };
        if !voter.leads() {
            continue;
        }
        let Some(to) = successor(&node, voter).await else { continue };
        match voter.transfer_leader(Some(to), TRANSFER_WAIT).await {
            Ok(()) => tracing::warn!(to, reason, "this voter handed over leadership"),
            Err(error) => tracing::warn!(to, reason, %error, "leadership was not handed over"),
        }
    }
}

/// The most advanced healthy voter, if a majority is healthy.
async fn successor(node: &Node, voter: &Voter) -> Option<NodeId> {
    let mut voters = voter.members();
    voters.retain(|_, (_, votes)| *votes);
    let mut healthy = Vec::new();
    for (id, (member, _)) in &voters {
        if *id == voter.id() {
            continue;
        }
        let mut client = KvClient::new(member.channel(&node.tls, &node.env));
        if let Ok(Ok(status)) = tokio::time::timeout(ANSWER_MAX, client.status(StatusRequest {})).await
            && status.get_ref().health == "ok"
        {
            healthy.push((status.get_ref().applied_index, *id));
        }
    }
    let is_majority = healthy.len() > voters.len() / 2;
    healthy.into_iter().max().filter(|_| is_majority).map(|(_, id)| id)
}
