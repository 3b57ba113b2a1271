//! Access control: one table of calls and roles. Calls that are not in it are refused.

use cinnabar_kv_api::limits::{CLUSTER_PREFIX, OPERATOR_PREFIX, SERVICE_PREFIX};
use cinnabar_kv_api::{Op, Write};
use cinnabar_runtime::grpc::{Rule, rule};
use cinnabar_runtime::{Identity, PeerInfo, Role};
use tonic::Status;

use crate::namespaces::Access;

const READERS: &[Role] = &Role::MEMBERS;
const WRITERS: &[Role] = &[Role::Authority, Role::Operator, Role::Service];
const TAILERS: &[Role] = &[Role::Voter, Role::Replica, Role::Edge, Role::Authority];
/// Voters forward operators' calls to the leader, which accepts them only from members (`server/cluster.rs`).
const OPERATORS: &[Role] = &[Role::Voter, Role::Operator];
const VOTERS: &[Role] = &[Role::Voter];

/// The access table. Reads and writes have a second rule, by key: [`access_of`], [`check_keys`].
pub const ACCESS: &[Rule] = &[
    rule("/cinnabar.kv.v1.Kv/Get", READERS, true),
    rule("/cinnabar.kv.v1.Kv/Scan", READERS, true),
    rule("/cinnabar.kv.v1.Kv/Watch", READERS, true),
    rule("/cinnabar.kv.v1.Kv/Status", READERS, true),
    rule("/cinnabar.kv.v1.Kv/Write", WRITERS, false),
    rule("/cinnabar.kv.v1.Writes/Stream", WRITERS, false),
    rule("/cinnabar.kv.v1.Replication/Tail", TAILERS, false),
    rule("/cinnabar.kv.v1.Replication/Snapshot", &[Role::Voter, Role::Replica, Role::Edge, Role::Operator], false),
    rule("/cinnabar.kv.v1.Replication/History", READERS, false),
    rule("/cinnabar.kv.v1.Cluster/Init", &[Role::Operator], false),
    rule("/cinnabar.kv.v1.Cluster/Assign", VOTERS, false),
    rule("/cinnabar.kv.v1.Cluster/AddVoter", OPERATORS, false),
    rule("/cinnabar.kv.v1.Cluster/RemoveVoter", OPERATORS, false),
    rule("/cinnabar.kv.v1.Cluster/ReplaceVoter", OPERATORS, false),
    rule("/cinnabar.kv.v1.Cluster/TransferLeader", OPERATORS, false),
    rule("/cinnabar.kv.v1.Cluster/Revoke", &[Role::Operator, Role::Authority], false),
    rule("/cinnabar.kv.v1.Cluster/Restore", &[Role::Operator], false),
    rule("/cinnabar.kv.v1.Cluster/PublishHistory", &[Role::Voter, Role::Authority], false),
    rule("/cinnabar.raft.v1.Raft/Append", VOTERS, false),
    rule("/cinnabar.raft.v1.Raft/Vote", VOTERS, false),
    rule("/cinnabar.raft.v1.Raft/PreVote", VOTERS, false),
    rule("/cinnabar.raft.v1.Raft/TransferLeader", VOTERS, false),
    rule("/cinnabar.raft.v1.Raft/Propose", VOTERS, false),
    rule("/cinnabar.raft.v1.Raft/InstallSnapshot", VOTERS, false),
];

/// May this caller write these keys, which are outside of namespaces? Operators write under `operator/`. The authority
/// writes all other keys, except those under `cluster/`. A namespace's settings name its writers.
///
/// # Errors
/// `PERMISSION_DENIED` with the first key that the caller may not use.
pub fn check_keys(caller: &Identity, write: &Write) -> Result<(), Status> {
    let may_write = |op: &Op| {
        let is_under = |prefix: &[u8]| op.key().as_bytes().starts_with(prefix);
        match caller.role {
            Role::Operator => is_under(OPERATOR_PREFIX),
            Role::Authority => ![OPERATOR_PREFIX, CLUSTER_PREFIX, SERVICE_PREFIX].into_iter().any(is_under),
            _ => false,
        }
    };
    let Some(op) = write.ops.iter().find(|op| !may_write(op)) else { return Ok(()) };
    let key = op.key().as_bytes().escape_ascii();
    let rule = "services write in their namespaces (service/NAME/), operators there and under operator/, the authority \
                everywhere else but under cluster/";
    Err(Status::permission_denied(format!("{key} is not for role {}: {rule}", caller.role)))
}

/// The records that the caller of a request may read.
pub fn access_of<T>(request: &tonic::Request<T>) -> Access {
    caller(request).map_or(Access::All, Access::of)
}

/// The identity of the caller, for rules and limits inside a service.
///
/// # Errors
/// `PERMISSION_DENIED` for a caller without a certificate; the access table already refuses such callers for these
/// calls.
pub fn caller<T>(request: &tonic::Request<T>) -> Result<&Identity, Status> {
    let identity = request.extensions().get::<PeerInfo>().and_then(|peer| peer.identity.as_ref());
    identity.ok_or_else(|| Status::permission_denied("this call needs a certificate"))
}
