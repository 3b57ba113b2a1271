//! The way of a request to the leader: a write is admitted and proposed, and forwarded if another voter leads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::MESSAGE_BYTES_MAX;
use cinnabar_kv_api::namespace::{Action, NamespaceCommand};
use cinnabar_kv_api::proto::kv_client::KvClient;
use cinnabar_kv_api::{Command, NodeId, Write, proto};
use cinnabar_runtime::{Identity, Role};
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::unassigned;
use crate::disk::DiskFull;
use crate::gate::Refusal;
use crate::limits::{RAFT_MESSAGE_BYTES_MAX, TABLES_MAX};
use crate::node::Node;
use crate::raft::proto::Body;
use crate::raft::proto::raft_client::RaftClient;
use crate::raft::{self, RaftProblem, Voter, addressed, decode_request};
use crate::state::{Outcome, Rejection, session_of};

/// Metadata with the caller whose command a voter forwards: the caller's share counts at the leader, too.
pub const CALLER_METADATA: &str = "cinnabar-caller";
/// Attempts to forward a write when the leader changes in the meantime.
const FORWARDS_MAX: usize = 3;
/// Least time that a former leader has to answer a forwarded call, after another voter is known to lead.
const FORMER_LEADER_WAIT: Duration = Duration::from_millis(400);

/// Admits a caller's proposal of `bytes`, and runs it to completion even if the client disconnects: until then its
/// bytes are in memory, and count against the caller's share.
///
/// # Errors
/// `RESOURCE_EXHAUSTED` while this node's disk is nearly full or too many writes are in flight; errors of the proposal.
pub async fn admit(
    node: &Node,
    caller: &Identity,
    bytes: usize,
    proposal: impl Future<Output = Result<Outcome, Status>> + Send + 'static,
) -> Result<Outcome, Status> {
    if node.disk_full.load(Ordering::Acquire) {
        return Err(Status::resource_exhausted(DiskFull.to_string()));
    }
    let busy = |full| Status::resource_exhausted(format!("server busy; nothing was changed: writes in flight, {full}"));
    let budget = if caller.role == Role::Service { &node.service_writes } else { &node.writes };
    let hold = budget.try_hold(caller, bytes).map_err(busy)?;
    let held = async move {
        let result = proposal.await;
        drop(hold);
        result
    };
    tokio::spawn(held).await.map_err(|error| Status::internal(error.to_string()))?
}

/// Commits a write for a caller that this node has authenticated. The answer is stored under the caller's identity, so
/// that no other caller's write can be taken for a retry.
///
/// # Errors
/// `RESOURCE_EXHAUSTED` if there is no room, or the leader's status.
pub async fn write_as(
    node: &Arc<Node>,
    voter: &Arc<Voter>,
    caller: &Identity,
    write: Write,
) -> Result<Outcome, Status> {
    let write = Write { client: session_of(caller, &write.client), ..write };
    commit(node, voter, caller, Command::Write(write)).await
}

/// As [`write_as`], for a namespace's command, whose author this node has authenticated.
///
/// # Errors
/// As [`write_as`]; `INVALID_ARGUMENT` for a command that exceeds a bound; the status of the namespace's rejection.
pub async fn command_as(
    node: &Arc<Node>,
    voter: &Arc<Voter>,
    mut command: NamespaceCommand,
) -> Result<Outcome, Status> {
    command.check().map_err(|error| Status::invalid_argument(error.to_string()))?;
    let tables = node.core().map_or(0, |core| core.local.state().table_count());
    check_growth(&command.action, tables).inspect_err(|status| node.metrics.refusal(status.message()))?;
    if let Some(session) = &mut command.session {
        session.client = session_of(&command.author, &session.client);
    }
    let (name, author) = (command.name.clone(), command.author.clone());
    let result = match commit(node, voter, &author, Command::Namespace(command.into())).await {
        Ok(Outcome::Refused { rejection: Rejection::Namespace(rejection), .. }) => Err(rejection.status(&name)),
        result => result,
    };
    result.inspect_err(|status| node.metrics.refusal(status.message()))
}

/// Refuses new values while the state has [`TABLES_MAX`] tables. Deletions and all other commands continue.
fn check_growth(action: &Action, tables: usize) -> Result<(), Status> {
    let (Action::Write { edits, .. } | Action::Load { edits, .. }) = action else { return Ok(()) };
    if tables < TABLES_MAX || edits.iter().all(|edit| edit.value.is_none()) {
        return Ok(());
    }
    Err(Status::out_of_range(format!(
        "quota-exceeded: the store has {tables} table files, and takes new values only below {TABLES_MAX}: delete \
         records, or remove a namespace"
    )))
}

async fn commit(node: &Arc<Node>, voter: &Arc<Voter>, caller: &Identity, command: Command) -> Result<Outcome, Status> {
    let payload = command.to_payload_in(node.formats.written());
    let (proposer, voter, author) = (node.clone(), voter.clone(), caller.clone());
    let (bytes, gated) = (payload.len(), gated(command));
    admit(node, caller, bytes, async move { route(&proposer, &voter, &author, gated.as_deref(), payload).await }).await
}

/// The part of a command that the leader's gate checks.
pub fn gated(command: Command) -> Option<Box<NamespaceCommand>> {
    if let Command::Namespace(command) = command { Some(command) } else { None }
}

/// Proposes a payload at this voter; a namespace's command passes the gate first.
///
/// # Errors
/// [`Refusal`].
pub async fn propose_here(
    node: &Node,
    voter: &Voter,
    gated: Option<&NamespaceCommand>,
    payload: Bytes,
) -> Result<Outcome, Refusal> {
    match gated.zip(node.core()) {
        // Boxed: other writes do not need the memory of the gate's waits.
        Some((command, core)) => Box::pin(node.gate.propose(voter, &core.local, command, payload)).await,
        None => voter.propose(payload).await.map_err(Refusal::Raft),
    }
}

/// Commits a command of `caller`, not one of a namespace, through the leader, on whichever voter this is called.
///
/// # Errors
/// The status that the leader returned.
pub async fn propose(
    node: &Arc<Node>,
    voter: &Arc<Voter>,
    caller: &Identity,
    command: Bytes,
) -> Result<Outcome, Status> {
    route(node, voter, caller, None, command).await
}

async fn route(
    node: &Arc<Node>,
    voter: &Arc<Voter>,
    caller: &Identity,
    gated: Option<&NamespaceCommand>,
    command: Bytes,
) -> Result<Outcome, Status> {
    let mut last = Status::unavailable("no leader is known");
    for _ in 0..FORWARDS_MAX {
        match propose_here(node, voter, gated, command.clone()).await {
            Ok(outcome) => return Ok(outcome),
            Err(Refusal::Raft(RaftProblem::NotLeader(Some((id, leader))))) if id != voter.id() => {
                match while_it_leads(voter, id, Box::pin(forward(node, id, &leader, caller, command.clone()))).await {
                    Ok(outcome) => return Ok(outcome),
                    Err(status) if status.code() == tonic::Code::Unavailable => last = status,
                    Err(status) => return Err(status),
                }
            }
            Err(Refusal::Raft(problem @ RaftProblem::NotLeader(_))) => last = problem.into(),
            Err(refusal) => return Err(refusal.into()),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Err(last)
}

/// Waits for a call to the leader `id`. A new leader is known long before a connection notices that a host is silent.
///
/// # Errors
/// The call's; `UNAVAILABLE` once another voter leads. The call may have had its effect then.
async fn while_it_leads<T>(
    voter: &Voter,
    id: NodeId,
    mut call: impl Future<Output = Result<T, Status>> + Unpin,
) -> Result<T, Status> {
    let mut is_former = false;
    loop {
        match tokio::time::timeout(FORMER_LEADER_WAIT, &mut call).await {
            Ok(answer) => return answer,
            Err(_) if is_former => return Err(Status::unavailable("the former leader has not answered; try again")),
            Err(_) => is_former = voter.leader().is_some_and(|(leader, _)| leader != id),
        }
    }
}

/// Forwards a caller's command to the leader.
///
/// # Errors
/// The status that the leader returned.
async fn forward(
    node: &Arc<Node>,
    id: NodeId,
    leader: &raft::Node,
    caller: &Identity,
    command: Bytes,
) -> Result<Outcome, Status> {
    let store_id = node.assignment().ok().flatten().ok_or_else(unassigned)?.store_id;
    let mut client = RaftClient::new(channel(node, leader)).max_decoding_message_size(RAFT_MESSAGE_BYTES_MAX);
    client = client.max_encoding_message_size(RAFT_MESSAGE_BYTES_MAX);
    let mut request = addressed(Body { data: command }, id, &store_id);
    let name = MetadataValue::try_from(caller.to_string()).map_err(|error| Status::internal(error.to_string()))?;
    request.metadata_mut().insert(CALLER_METADATA, name);
    decode_request(client.propose(request).await.map_err(passed_on)?.get_ref())
}

/// Forwards a linearizable read to the leader.
///
/// # Errors
/// The status that the leader returned.
pub async fn forward_get(
    node: &Arc<Node>,
    voter: &Arc<Voter>,
    request: proto::GetRequest,
) -> Result<Response<proto::GetResponse>, Status> {
    let (id, leader) = other_leader(voter)?;
    let mut client = KvClient::new(channel(node, &leader)).max_decoding_message_size(MESSAGE_BYTES_MAX);
    while_it_leads(voter, id, Box::pin(client.get(request))).await
}

/// A channel to the leader, for calls that only the leader answers.
///
/// # Errors
/// `UNAVAILABLE` if no other voter is known to be the leader.
pub fn leader_channel(node: &Arc<Node>, voter: &Arc<Voter>) -> Result<Channel, Status> {
    other_leader(voter).map(|(_, leader)| channel(node, &leader))
}

fn other_leader(voter: &Voter) -> Result<(NodeId, raft::Node), Status> {
    let (id, leader) = voter.leader().ok_or_else(|| Status::unavailable("no leader is known"))?;
    if id == voter.id() {
        return Err(Status::unavailable("leadership is changing; try again"));
    }
    Ok((id, leader))
}

/// A channel to another voter. The last one is kept, because it usually goes to the leader.
fn channel(node: &Arc<Node>, to: &raft::Node) -> Channel {
    let mut kept = node.leader_channel.lock();
    if let Some((voter, channel)) = &*kept
        && voter == to
    {
        return channel.clone();
    }
    let channel = to.channel(&node.tls, &node.env);
    *kept = Some((to.clone(), channel.clone()));
    channel
}

/// Converts a leader's rejection of a forwarded call, for the caller: if this voter was removed, another one can help.
pub fn passed_on(status: Status) -> Status {
    match status.code() {
        tonic::Code::PermissionDenied => Status::unavailable(format!("ask another voter: {}", status.message())),
        _ => status,
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_kv_api::namespace::Edit;

    use super::*;

    #[test]
    fn a_store_with_too_many_tables_can_only_shrink() {
        let write = |value: Option<Bytes>| {
            let edits = vec![Edit { key: Bytes::from_static(b"k"), value, expires_ms: 0 }];
            Action::Write { conditions: Vec::new(), edits }
        };
        check_growth(&write(Some(Bytes::new())), TABLES_MAX - 1).unwrap();
        let refused = check_growth(&write(Some(Bytes::new())), TABLES_MAX).unwrap_err();
        assert!(refused.message().starts_with("quota-exceeded: "), "{refused}");
        check_growth(&write(None), TABLES_MAX).unwrap();
        check_growth(&Action::Remove, TABLES_MAX).unwrap();
    }
}
