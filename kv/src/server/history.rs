//! `Cluster/PublishHistory`: stores the history that the authority signed after a restore, if it matches this store.

use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::{Condition, Op, SignedHistory, history};
use cinnabar_runtime::Identity;
use tonic::Status;

use super::revoke::write;
use super::unassigned;
use crate::node::{Core, Node};
use crate::raft::Voter;

/// Stores an encoded [`SignedHistory`] for every node that will follow this store; returns the index of its entry. The
/// same history again changes nothing.
///
/// # Errors
/// `INVALID_ARGUMENT` if no authority signed it; `FAILED_PRECONDITION` if it is for another store, or has a lower
/// number than the known one.
pub async fn publish(
    node: &Arc<Node>,
    core: &Core,
    voter: &Arc<Voter>,
    caller: &Identity,
    encoded: &Bytes,
) -> Result<u64, Status> {
    let invalid = |problem: &dyn std::fmt::Display| Status::invalid_argument(format!("history: {problem}"));
    let signed = SignedHistory::decode(encoded).map_err(|error| invalid(&error))?;
    let now_ms = node.env.clock.unix_ms();
    let history = signed.verify(&node.tls, now_ms).map_err(|error| invalid(&error))?;
    let ours = node.assignment()?.ok_or_else(unassigned)?.store_id;
    if history.store_id != ours {
        let message = format!("history: it is of store {}, this voter has store {ours}", history.store_id);
        return Err(Status::failed_precondition(message));
    }
    if core.log.head_at(history.index) != Some(history.chain_head) {
        let message = format!("history: this voter's log has another chain head at entry {}, or none", history.index);
        return Err(Status::failed_precondition(message));
    }
    let key = history::key();
    let record = core.local.get(key.as_bytes())?.record;
    let mod_index = record.as_ref().map_or(0, |record| record.mod_index);
    if let Some(record) = record.filter(|record| record.value != encoded) {
        // A history whose signer was revoked since then can be replaced by any other.
        let known = SignedHistory::decode(&record.value).ok().and_then(|known| known.verify(&node.tls, now_ms).ok());
        if let Some(known) = known.filter(|known| known.number >= history.number) {
            let message = format!("history: number {} is known, this one has {}", known.number, history.number);
            return Err(Status::failed_precondition(message));
        }
    } else if mod_index > 0 {
        return Ok(mod_index);
    }
    let op = Op::Put { key: key.clone(), value: encoded.clone() };
    let index = write(node, core, voter, caller, vec![Condition { key, mod_index }], op).await?;
    tracing::warn!(number = history.number, replaced = %history.replaced, store_id = %ours, "the cluster continues with this store");
    Ok(index)
}
