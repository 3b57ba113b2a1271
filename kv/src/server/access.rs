//! Access control: one table of calls and roles. Calls that are not in it are refused.

use cinnabar_kv_api::limits::{CLUSTER_PREFIX, KEY_BYTES_MAX, OPERATOR_PREFIX, SERVICE_PREFIX};
use cinnabar_kv_api::{Op, Write};
use cinnabar_runtime::grpc::{Rule, rule};
use cinnabar_runtime::{Identity, PeerInfo, Role};
use tonic::Status;

const READERS: &[Role] = &Role::MEMBERS;
const WRITERS: &[Role] = &[Role::Authority, Role::Operator, Role::Service];
const TAILERS: &[Role] = &[Role::Voter, Role::Replica, Role::Edge, Role::Authority];
/// Voters forward operators' calls to the leader, which accepts them only from members (`server/cluster.rs`).
const OPERATORS: &[Role] = &[Role::Voter, Role::Operator];
const VOTERS: &[Role] = &[Role::Voter];

/// The access table. Reads and writes have a second rule, by key: [`check_read`], [`check_keys`].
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

/// The prefix of a service's records. A name contains no `/`, so no service's prefix begins with another's.
pub fn service_prefix(service: &Identity) -> Vec<u8> {
    [SERVICE_PREFIX, service.name.as_str().as_bytes(), b"/"].concat()
}

/// May this caller write these keys? Operators write under `operator/` and delete under `service/`. A service writes
/// under its own prefix. The authority writes all other keys, except those under `cluster/`.
///
/// # Errors
/// `PERMISSION_DENIED` with the first key that the caller may not use.
pub fn check_keys(caller: &Identity, write: &Write) -> Result<(), Status> {
    if caller.role == Role::Service {
        // The answer to a condition reveals a key's `mod_index`, so a condition is a read.
        let mut keys = write.ops.iter().map(Op::key).chain(write.conditions.iter().map(|condition| &condition.key));
        return keys.try_for_each(|key| check_own(caller, key.as_bytes()));
    }
    let may_write = |op: &Op| {
        let is_under = |prefix: &[u8]| op.key().as_bytes().starts_with(prefix);
        match caller.role {
            Role::Operator => is_under(OPERATOR_PREFIX) || is_under(SERVICE_PREFIX) && matches!(op, Op::Delete { .. }),
            Role::Authority => ![OPERATOR_PREFIX, CLUSTER_PREFIX, SERVICE_PREFIX].into_iter().any(is_under),
            _ => false,
        }
    };
    let Some(op) = write.ops.iter().find(|op| !may_write(op)) else { return Ok(()) };
    let key = op.key().as_bytes().escape_ascii();
    let rule = "operators write only under operator/, the authority everywhere else but under cluster/ and service/";
    Err(Status::permission_denied(format!("{key} is not for role {}: {rule}", caller.role)))
}

/// May the caller of this request read this key, or all keys with this prefix? Only services are limited.
///
/// # Errors
/// `PERMISSION_DENIED`.
pub fn check_read<T>(request: &tonic::Request<T>, key: &[u8]) -> Result<(), Status> {
    let identity = request.extensions().get::<PeerInfo>().and_then(|peer| peer.identity.as_ref());
    identity.filter(|caller| caller.role == Role::Service).map_or(Ok(()), |service| check_own(service, key))
}

fn check_own(service: &Identity, key: &[u8]) -> Result<(), Status> {
    let own = service_prefix(service);
    if key.starts_with(&own) {
        return Ok(());
    }
    let (key, own) = (key[..key.len().min(KEY_BYTES_MAX)].escape_ascii(), own.escape_ascii());
    Err(Status::permission_denied(format!("`{key}` is not for service {}: use keys under {own}", service.name)))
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
