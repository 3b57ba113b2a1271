//! Membership, and the history after a restore. The leader makes every change, one at a time; another voter forwards
//! the call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::{ADDRESS_BYTES_MAX, VOTERS_MAX};
use cinnabar_kv_api::proto;
use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_kv_api::proto::cluster_server::Cluster;
use cinnabar_kv_api::{Command, Condition, NodeId, Op, SignedHistory, StoreId, history};
use cinnabar_runtime::{ClusterId, Identity, Role};
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::access::caller;
use super::leader::{leader_channel, passed_on, propose};
use super::restore::restore;
use super::revoke::{revoke, write};
use super::unassigned;
use crate::directory::Assignment;
use crate::limits::WRITE_WAIT_MS_MAX;
use crate::node::{Core, Node, NodeError};
use crate::raft::{self, RaftProblem, Voter};
use crate::state::Outcome;

/// Longest wait for a new leader after a transfer.
const TRANSFER_WAIT: Duration = Duration::from_secs(5);

/// Seconds for which a joining voter waits for this leader's repair of damaged records.
const REPAIR_WAIT_S: u32 = 10;

/// Allowed numbers of initial voters: an even number tolerates no additional failure.
const FIRST_VOTERS: [usize; 3] = [1, 3, 5];
/// Highest id of the first voters. They are numbered; the ids of all others are log indexes.
const FIRST_ID_MAX: NodeId = 5;

/// gRPC service for changes of membership.
pub struct ClusterService {
    pub(super) node: Arc<Node>,
}

impl From<NodeError> for Status {
    fn from(error: NodeError) -> Self {
        let message = error.to_string();
        match error {
            NodeError::Assigned(_) => Self::failed_precondition(message),
            _ => Self::internal(message),
        }
    }
}

fn check_address(address: &str) -> Result<(), Status> {
    let port = address.rsplit_once(':').and_then(|(host, port)| (!host.is_empty()).then_some(port));
    let valid = address.len() <= ADDRESS_BYTES_MAX && port.is_some_and(|port| port.parse::<u16>().is_ok_and(|p| p > 0));
    if valid { Ok(()) } else { Err(Status::invalid_argument(format!("address {address:?} is not host:port"))) }
}

impl ClusterService {
    fn voter(&self) -> Result<Arc<Voter>, Status> {
        let core = self.node.core().ok_or_else(unassigned)?;
        core.voter.clone().ok_or_else(|| Status::failed_precondition("this is a replica; ask a voter"))
    }

    /// The leader, if it is another voter. A forwarded call is done here or nowhere, and only for a member: the next
    /// voter would forward it under its own name.
    fn elsewhere(&self, voter: &Arc<Voter>, caller: &Identity) -> Result<Option<ClusterClient<Channel>>, Status> {
        if caller.role == Role::Voter {
            voter.check_member(&caller.name)?;
        }
        if voter.leads() { Ok(None) } else { leader_channel(&self.node, voter).map(ClusterClient::new).map(Some) }
    }

    /// Assigns an id to a voter; returns the voter's name.
    async fn assign_to(&self, address: &str, assignment: &Assignment) -> Result<String, Status> {
        let channel = self.node.tls.channel(address, &[Role::Voter], None, self.node.env.net.clone());
        let request = proto::AssignRequest {
            cluster: assignment.cluster.to_string(),
            store_id: assignment.store_id.to_bytes(),
            node_id: assignment.node_id,
            address: address.to_owned(),
        };
        let answer = ClusterClient::new(channel).assign(request).await;
        let prefix = |status: Status| Status::new(status.code(), format!("voter at {address}: {}", status.message()));
        Ok(answer.map_err(prefix)?.into_inner().name)
    }

    /// Allocates an id, assigns it to the voter at this address, and waits until it has caught up as a learner. A voter
    /// that is already a learner, after an interrupted call, stays one.
    async fn join(&self, voter: &Arc<Voter>, address: &str) -> Result<NodeId, Status> {
        check_address(address)?;
        match voter.members().into_iter().find(|(_, (node, _))| node.address == address) {
            Some((_, (_, true))) => return Err(Status::already_exists(format!("{address} is a voter already"))),
            Some((node_id, (node, false))) => {
                self.catch_up(voter, node_id, node).await?;
                return Ok(node_id);
            }
            None => {}
        }
        let store_id = self.node.assignment()?.ok_or_else(unassigned)?.store_id;
        let node_id = self.allocate(voter).await?;
        let assignment = Assignment { cluster: self.node.cluster().clone(), store_id, node_id };
        let name = self.assign_to(address, &assignment).await?;
        self.catch_up(voter, node_id, raft::Node { name, address: address.to_owned() }).await?;
        Ok(node_id)
    }

    /// Adds a learner and waits until it has caught up, unless damage keeps this node from making its snapshot.
    async fn catch_up(&self, voter: &Voter, id: NodeId, node: raft::Node) -> Result<(), Status> {
        let local = &self.node.core().ok_or_else(unassigned)?.local;
        let unrepaired = async {
            let mut seconds = 0;
            while seconds < REPAIR_WAIT_S {
                tokio::time::sleep(Duration::from_secs(1)).await;
                seconds = if local.state().damage().count() > 0 { seconds + 1 } else { 0 };
            }
        };
        tokio::select! {
            biased;
            added = voter.add_learner(id, node) => added.map_err(Status::from),
            () = unrepaired => Err(Status::failed_precondition(format!(
                "node {id} stays a learner: the leader {} has damaged records, and makes no snapshot before their \
                 repair; repeat this command when its health is ok, or after `cinnabar cluster transfer-leader`",
                self.node.name()
            ))),
        }
    }

    /// Allocates an id that no node has had. The first entries of a log have the same indexes as the first voters' ids.
    async fn allocate(&self, voter: &Arc<Voter>) -> Result<NodeId, Status> {
        loop {
            match self.propose(voter, &Command::AllocateNode).await? {
                Outcome::Done { index } if index > FIRST_ID_MAX => return Ok(index),
                Outcome::Done { .. } => {}
                _ => return Err(Status::unavailable("the store has no id yet: `cinnabar cluster init`")),
            }
        }
    }

    async fn propose(&self, voter: &Arc<Voter>, command: &Command) -> Result<Outcome, Status> {
        let command = command.to_payload_in(self.node.formats.written());
        propose(&self.node, voter, self.node.tls.identity(), command).await
    }

    /// Lets the leader name the store, once there is a leader: the first election may still be running.
    async fn name_store(&self, voter: &Arc<Voter>, genesis: &Command) -> Result<(), Status> {
        let named = async {
            loop {
                match self.propose(voter, genesis).await {
                    Err(status) if status.code() == tonic::Code::Unavailable => {}
                    done => return done.map(|_| ()),
                }
            }
        };
        let late = |_| Status::unavailable("no leader yet: try again");
        tokio::time::timeout(Duration::from_millis(WRITE_WAIT_MS_MAX), named).await.map_err(late)?
    }

    fn find(voter: &Voter, wanted: &proto::RemoveVoterRequest) -> Result<NodeId, Status> {
        let members = voter.members();
        let found = members.iter().find(|(id, (node, _))| {
            **id == wanted.node_id || wanted.node_id == 0 && !wanted.name.is_empty() && node.name == wanted.name
        });
        found.map(|(id, _)| *id).ok_or_else(|| {
            let names: Vec<_> = members.values().map(|(node, _)| node.name.clone()).collect();
            Status::not_found(format!("no such member; the members are {}", names.join(", ")))
        })
    }
}

fn voters(voter: &Voter) -> Vec<NodeId> {
    voter.members().into_iter().filter(|(_, (_, voter))| *voter).map(|(id, _)| id).collect()
}

fn membership(voter: &Voter, node_id: NodeId) -> Response<proto::MembershipResponse> {
    Response::new(proto::MembershipResponse { node_id, voters: voters(voter) })
}

fn check_count(count: usize) -> Result<(), Status> {
    if (1..=VOTERS_MAX).contains(&count) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!("a cluster has 1 to {VOTERS_MAX} voters, this would make {count}")))
}

/// Stores an encoded [`SignedHistory`] for every node that will follow this store; returns the index of its entry. The
/// same history again changes nothing.
///
/// # Errors
/// `INVALID_ARGUMENT` if no authority signed it; `FAILED_PRECONDITION` if it is for another store, or has a lower
/// number than the known one.
async fn publish(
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

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn init(&self, request: Request<proto::InitRequest>) -> Result<Response<proto::InitResponse>, Status> {
        let addresses = request.into_inner().addresses;
        if !FIRST_VOTERS.contains(&addresses.len()) {
            let count = addresses.len();
            return Err(Status::invalid_argument(format!(
                "addresses: a cluster begins with 1, 3 or 5 voters, not {count}"
            )));
        }
        addresses.iter().try_for_each(|address| check_address(address))?;
        let mut store_id = StoreId::default();
        self.node.env.rng.fill(&mut store_id.0).map_err(|error| Status::internal(error.to_string()))?;
        // An interrupted init continues with the store that it began.
        if let Some(ours) = self.node.assignment()? {
            if self.node.core().is_some_and(|core| core.local.point().store.is_some()) {
                return Err(Status::already_exists(format!(
                    "this voter is node {} of store {}",
                    ours.node_id, ours.store_id
                )));
            }
            store_id = ours.store_id;
        }
        let cluster = self.node.cluster().clone();
        let mut members = BTreeMap::new();
        for (node_id, address) in (1..).zip(&addresses) {
            let assignment = Assignment { cluster: cluster.clone(), store_id, node_id };
            let name = self.assign_to(address, &assignment).await?;
            members.insert(node_id, raft::Node { name, address: address.clone() });
        }
        let voter = self.voter().map_err(|_| {
            Status::invalid_argument("send init to one of the voters that it names, under its advertised address")
        })?;
        let node_ids = members.keys().copied().collect();
        let genesis = Command::Genesis { cluster, store_id };
        match voter.initialize(members, genesis.to_payload_in(self.node.formats.written())).await {
            Ok(()) => {}
            Err(RaftProblem::NotLeader(_)) => self.name_store(&voter, &genesis).await?,
            Err(problem) => return Err(problem.into()),
        }
        tracing::info!(%store_id, "cluster made");
        Ok(Response::new(proto::InitResponse { store_id: store_id.to_bytes(), node_ids }))
    }

    async fn assign(&self, request: Request<proto::AssignRequest>) -> Result<Response<proto::AssignResponse>, Status> {
        let request = request.into_inner();
        let invalid = |error: &dyn std::fmt::Display| Status::invalid_argument(error.to_string());
        let cluster: ClusterId = request.cluster.parse().map_err(|error| invalid(&error))?;
        if cluster != *self.node.cluster() || request.node_id == 0 {
            return Err(Status::invalid_argument("another cluster, or node id 0"));
        }
        if self.node.core().is_some_and(|core| core.replica.is_some()) {
            return Err(Status::failed_precondition("this is a replica, not a voter"));
        }
        let store_id = StoreId::try_from(&request.store_id[..]).map_err(|error| invalid(&error))?;
        self.node.assign(Assignment { cluster, store_id, node_id: request.node_id }).await?;
        tracing::info!(node_id = request.node_id, %store_id, "node id assigned");
        Ok(Response::new(proto::AssignResponse { name: self.node.name().to_string() }))
    }

    async fn add_voter(
        &self,
        request: Request<proto::AddVoterRequest>,
    ) -> Result<Response<proto::MembershipResponse>, Status> {
        let voter = self.voter()?;
        if let Some(mut leader) = self.elsewhere(&voter, caller(&request)?)? {
            return leader.add_voter(request.into_inner()).await.map_err(passed_on);
        }
        let _one = self.node.membership.lock().await;
        let mut after = voters(&voter);
        check_count(after.len() + 1)?;
        let node_id = self.join(&voter, &request.into_inner().address).await?;
        after.push(node_id);
        voter.change_voters(after).await?;
        Ok(membership(&voter, node_id))
    }

    async fn remove_voter(
        &self,
        request: Request<proto::RemoveVoterRequest>,
    ) -> Result<Response<proto::MembershipResponse>, Status> {
        let voter = self.voter()?;
        if let Some(mut leader) = self.elsewhere(&voter, caller(&request)?)? {
            return leader.remove_voter(request.into_inner()).await.map_err(passed_on);
        }
        let _one = self.node.membership.lock().await;
        let gone = Self::find(&voter, request.get_ref())?;
        let before = voters(&voter);
        if !before.contains(&gone) {
            voter.remove_learner(gone).await?;
            return Ok(membership(&voter, 0));
        }
        let after: Vec<_> = before.into_iter().filter(|id| *id != gone).collect();
        check_count(after.len())?;
        voter.change_voters(after).await?;
        Ok(membership(&voter, 0))
    }

    async fn replace_voter(
        &self,
        request: Request<proto::ReplaceVoterRequest>,
    ) -> Result<Response<proto::MembershipResponse>, Status> {
        let voter = self.voter()?;
        if let Some(mut leader) = self.elsewhere(&voter, caller(&request)?)? {
            return leader.replace_voter(request.into_inner()).await.map_err(passed_on);
        }
        let _one = self.node.membership.lock().await;
        let request = request.into_inner();
        let missing = |field: &str| Status::invalid_argument(format!("{field} is missing"));
        let gone = Self::find(&voter, &request.remove.ok_or_else(|| missing("remove"))?)?;
        let node_id = self.join(&voter, &request.add.ok_or_else(|| missing("add"))?.address).await?;
        let mut after: Vec<_> = voters(&voter).into_iter().filter(|id| *id != gone).collect();
        after.push(node_id);
        voter.change_voters(after).await?;
        Ok(membership(&voter, node_id))
    }

    async fn revoke(&self, request: Request<proto::RevokeRequest>) -> Result<Response<proto::RevokeResponse>, Status> {
        let (voter, core) = (self.voter()?, self.node.core().ok_or_else(unassigned)?);
        revoke(&self.node, core, &voter, &request).await.map(Response::new)
    }

    async fn restore(
        &self,
        request: Request<Streaming<proto::RestoreRequest>>,
    ) -> Result<Response<proto::RestoreResponse>, Status> {
        restore(&self.node, request.into_inner()).await.map(Response::new)
    }

    async fn publish_history(
        &self,
        request: Request<proto::PublishHistoryRequest>,
    ) -> Result<Response<proto::PublishHistoryResponse>, Status> {
        let (voter, caller) = (self.voter()?, caller(&request)?.clone());
        if let Some(mut leader) = self.elsewhere(&voter, &caller)? {
            return leader.publish_history(request.into_inner()).await.map_err(passed_on);
        }
        let core = self.node.core().ok_or_else(unassigned)?;
        let index = publish(&self.node, core, &voter, &caller, &request.get_ref().history).await?;
        Ok(Response::new(proto::PublishHistoryResponse { index }))
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<proto::TransferLeaderResponse>, Status> {
        let voter = self.voter()?;
        if let Some(mut leader) = self.elsewhere(&voter, caller(&request)?)? {
            return leader.transfer_leader(request.into_inner()).await.map_err(passed_on);
        }
        let request = request.into_inner();
        let to = if request.node_id == 0 && request.name.is_empty() {
            None
        } else {
            Some(Self::find(&voter, &proto::RemoveVoterRequest { node_id: request.node_id, name: request.name })?)
        };
        voter.transfer_leader(to, TRANSFER_WAIT).await?;
        let leader = voter.leader().map(|(_, node)| node.name).unwrap_or_default();
        Ok(Response::new(proto::TransferLeaderResponse { leader }))
    }
}
