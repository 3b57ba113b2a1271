//! Access control: one table of calls and roles. Calls that are not in it are refused.

use cinnabar_kv_api::limits::{CLUSTER_PREFIX, OPERATOR_PREFIX, SERVICE_PREFIX};
use cinnabar_kv_api::proto::StatusResponse;
use cinnabar_kv_api::{Op, Write};
use cinnabar_runtime::grpc::{Rule, rule};
use cinnabar_runtime::local::LocalPeer;
use cinnabar_runtime::{Identity, PeerInfo, Role, users};
use tonic::Status;

use crate::namespaces::Access;

const READERS: &[Role] = &Role::MEMBERS;
const WRITERS: &[Role] = &[Role::Authority, Role::Operator, Role::Service];
const PUBLISHERS: &[Role] = &[Role::Operator, Role::Service];
const TAILERS: &[Role] = &[Role::Voter, Role::Replica, Role::Edge, Role::Authority];
/// Nodes, and those who make backups.
const COPIERS: &[Role] = &[Role::Voter, Role::Replica, Role::Edge, Role::Authority, Role::Operator];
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
    rule("/cinnabar.kv.v1.Namespaces/Create", &[Role::Operator], false),
    rule("/cinnabar.kv.v1.Namespaces/Set", &[Role::Operator], false),
    rule("/cinnabar.kv.v1.Namespaces/Remove", &[Role::Operator], false),
    rule("/cinnabar.kv.v1.Namespaces/Publish", PUBLISHERS, false),
    rule("/cinnabar.kv.v1.Namespaces/Rollback", PUBLISHERS, false),
    rule("/cinnabar.kv.v1.Namespaces/List", READERS, true),
    rule("/cinnabar.kv.v1.Namespaces/History", READERS, true),
    rule("/cinnabar.kv.v1.Namespaces/Diff", READERS, true),
    rule("/cinnabar.kv.v1.Replication/Tail", TAILERS, false),
    rule("/cinnabar.kv.v1.Replication/Snapshot", COPIERS, false),
    rule("/cinnabar.kv.v1.Replication/ReadRecord", &[Role::Voter, Role::Replica, Role::Edge], false),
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
    rule("/cinnabar.kv.v1.Rollouts/Status", &[Role::Voter, Role::Operator, Role::Service], false),
    rule("/cinnabar.kv.v1.Rollouts/Steer", &[Role::Operator, Role::Service], false),
    rule("/cinnabar.kv.v1.Rollouts/Forget", &[Role::Operator], false),
    rule("/cinnabar.kv.v1.Rollouts/Report", &[Role::Voter, Role::Replica, Role::Edge], false),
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

/// The records that the caller of a request may read. An unknown caller has the rights of a user without a name.
pub fn access_of<T>(request: &tonic::Request<T>) -> Access {
    if let Some(peer) = request.extensions().get::<LocalPeer>() {
        return local_access(*peer);
    }
    caller(request).map_or_else(|_| Access::User(std::sync::Arc::default()), Access::of)
}

/// The records that a process at a Unix socket may read. The names of users are cached, so a call is cheap.
pub fn local_access(peer: LocalPeer) -> Access {
    if users::is_privileged(peer.user) { Access::All } else { Access::User(users::names(peer.user, peer.group)) }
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

/// The status without what an unprivileged local user must not see: other nodes, addresses, labels, hashes and sizes.
pub fn visible_status(access: &Access, status: StatusResponse) -> StatusResponse {
    if !matches!(access, Access::User(_)) {
        return status;
    }
    StatusResponse {
        node: status.node,
        role: status.role,
        cluster: status.cluster,
        store_id: status.store_id,
        version: status.version,
        health: status.health,
        applied_index: status.applied_index,
        committed_index: status.committed_index,
        behind_ms: status.behind_ms,
        ..StatusResponse::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(peer: Option<LocalPeer>) -> Access {
        let mut request = tonic::Request::new(());
        if let Some(peer) = peer {
            request.extensions_mut().insert(peer);
        }
        access_of(&request)
    }

    #[test]
    fn only_root_and_the_own_user_see_everything_at_a_socket() {
        let status = StatusResponse { applied_index: 7, leader: "v1".to_owned(), records: 3, ..Default::default() };
        for peer in [LocalPeer::own(), LocalPeer { user: 0, group: 9 }] {
            assert_eq!(access(Some(peer)), Access::All);
        }
        assert_eq!(visible_status(&Access::All, status.clone()), status);
        // The group of root gives no rights.
        let other = access(Some(LocalPeer { user: 3_000_001, group: 0 }));
        assert!(matches!(&other, Access::User(user) if user.users == ["3000001"] && user.groups == ["0", "root"]));
        assert_eq!(visible_status(&other, status), StatusResponse { applied_index: 7, ..Default::default() });
        assert!(!access(None).reads_core());
    }
}
