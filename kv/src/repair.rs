//! Repairs the damaged records that reads and the scrub (`repair/scrub.rs`) have found.
//!
//! Flow: a failed read reports its key (`state/damage.rs`). Once a second, this task tries the parity of tables and the
//! node's own memory, then one other node after the other. A voter asks the other voters; a replica asks its upstreams,
//! then the voters. The state stores a copy only if it has the stored hash (`state/repair.rs`), so other nodes need not
//! be trusted. A replica with a table beyond repair fetches a snapshot.
//! Invariant: a record stays reported until it can be read again, or was overwritten.

mod scrub;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::RECORD_BYTES_MAX;
use cinnabar_kv_api::proto::ReadRecordRequest;
use cinnabar_kv_api::proto::replication_client::ReplicationClient;
use cinnabar_runtime::Backoff;
use cinnabar_runtime::threads::blocking;
use tonic::transport::Channel;

use crate::limits::{REPAIR_ANSWER_MS_MAX, REPAIR_PAUSE_MS_MAX, REPAIR_RECORDS};
use crate::node::{Core, Node};
use crate::state::{Record, State};
use scrub::Scrub;

/// Interval between two checks for damage, and between two steps of the scrub.
const INTERVAL: Duration = Duration::from_secs(1);
/// Largest answer of another node: a value, its index and their framing.
const ANSWER_BYTES_MAX: usize = RECORD_BYTES_MAX + 64;

/// Scrubs and repairs the node's copy; never returns.
pub async fn run(node: Arc<Node>) {
    let clock = &node.env.clock;
    let mut backoff = Backoff::new(INTERVAL, Duration::from_millis(REPAIR_PAUSE_MS_MAX), node.env.rng.clone());
    let mut scrub = Scrub::new(clock.now());
    // Time of the next attempt, while damage remains from the last one.
    let mut retry_at = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(core) = node.core() else { continue };
        let state = core.local.state();
        scrub.step(&node, &state).await;
        let found = state.damage().count();
        node.metrics.damaged_records.set(found as f64);
        if found == 0 {
            retry_at = None;
            continue;
        }
        match retry_at {
            Some(at) if clock.now() < at => continue,
            Some(_) => {}
            None => {
                backoff.reset();
                scrub.hurry(clock.now());
            }
        }
        let problem = attempt(&node, core, &state).await;
        let (repaired, left) = (state.damage().take_repaired(), state.damage().count());
        node.metrics.repaired_records.increment(repaired);
        node.metrics.damaged_records.set(left as f64);
        if repaired > 0 {
            tracing::info!(repaired, left, "damaged records repaired");
            backoff.reset();
        } else if left > 0 {
            tracing::warn!(left, %problem, "damaged records are not repaired yet: trying again");
        }
        retry_at = (left > 0).then(|| clock.now() + backoff.next_delay());
    }
}

/// Tries every source once; returns the problem with the last one. A failed write is not handled here: it ends the
/// process at the state's next sync.
async fn attempt(node: &Node, core: &Core, state: &Arc<State>) -> String {
    let own = state.clone();
    let _ = blocking(move || own.repair_locally()).await;
    let mut problem = "no other node is known".to_owned();
    for (address, channel) in peers(node, core) {
        let client = ReplicationClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
        problem = format!("{address}: its copy does not have the stored digest");
        let keys = state.damage().keys();
        for keys in keys.chunks(REPAIR_RECORDS) {
            let requests: Vec<_> = keys.iter().map(|key| fetch(client.clone(), key.clone())).collect();
            let wait = Duration::from_millis(REPAIR_ANSWER_MS_MAX);
            let Ok(answers) = tokio::time::timeout(wait, futures::future::join_all(requests)).await else {
                problem = format!("{address}: no answer within {REPAIR_ANSWER_MS_MAX} ms");
                break;
            };
            if let Some(Err(status)) = answers.iter().find(|answer| answer.is_err()) {
                problem = format!("{address}: {}", status.message());
            }
            let copies: BTreeMap<Bytes, Record> = answers.into_iter().flatten().collect();
            let own = state.clone();
            let _ = blocking(move || own.repair(copies)).await;
        }
    }
    if state.damage().is_beyond_repair() {
        core.replica.iter().for_each(|replica| replica.request_snapshot());
        return "a table has more damage than its parity can repair".to_owned();
    }
    problem
}

async fn fetch(mut client: ReplicationClient<Channel>, key: Bytes) -> Result<(Bytes, Record), tonic::Status> {
    let copy = client.read_record(ReadRecordRequest { key: key.clone(), ..Default::default() }).await?.into_inner();
    Ok((key, Record { mod_index: copy.mod_index, value: copy.value }))
}

/// Addresses of the nodes to ask, in order, with channels that connect at their first request.
fn peers(node: &Node, core: &Core) -> Vec<(String, Channel)> {
    let Some(voter) = &core.voter else { return core.replica.as_ref().map_or(Vec::new(), |replica| replica.peers()) };
    let others = voter.members().into_iter().filter(|(id, (_, votes))| *votes && *id != voter.id());
    others.map(|(_, (member, _))| (member.address.clone(), member.channel(&node.tls, &node.env))).collect()
}
