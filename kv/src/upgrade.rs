//! Upgrades: which format of log entries is written while nodes of two versions run next to each other.
//!
//! Flow: every node reports in its status the newest format that it reads. A voter writes the format before its own
//! newest one until all members of the cluster report that they read the newest ([`agree`]), or until an entry in it is
//! in the log, which says the same.
//! Supported upgrades, and the reasons: docs/adr/0009.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_kv_api::proto::StatusRequest;
use cinnabar_kv_api::proto::kv_client::KvClient;

use crate::node::Node;
use crate::raft::Voter;

/// Interval between two requests to the members of the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Longest wait for one member's answer.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// Waits until all members of the cluster read this voter's newest format, which it writes from then on. Returns at
/// once if it has only one format.
pub async fn agree(node: Arc<Node>) {
    let formats = &node.formats;
    if formats.written() == formats.newest() {
        return;
    }
    while formats.written() < formats.newest() {
        if let Some(voter) = node.core().and_then(|core| core.voter.as_ref())
            && all_read(&node, voter, formats.newest()).await
        {
            formats.note_written(formats.newest());
        }
        let Some(()) = node.shutdown.run_or_stop(tokio::time::sleep(POLL_INTERVAL)).await else { return };
    }
    tracing::info!(format = formats.written(), "every voter reads this format of log entries: it is written");
}

async fn all_read(node: &Node, voter: &Voter, format: u8) -> bool {
    let members = voter.members();
    // A voter that is out of touch may not know of a member that joined.
    if !members.contains_key(&voter.id()) || !voter.is_in_touch() {
        return false;
    }
    for (id, (member, _)) in &members {
        if *id == voter.id() {
            continue;
        }
        let mut client = KvClient::new(member.channel(&node.tls, &node.env));
        match tokio::time::timeout(ANSWER_MAX, client.status(StatusRequest {})).await {
            Ok(Ok(status)) if status.get_ref().newest_format >= u32::from(format) => {}
            _ => return false,
        }
    }
    true
}
