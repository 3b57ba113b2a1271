//! Commits a caller's commands one after the other, from any voter.
//!
//! Invariant: a command keeps its sequence over every retry, so a change of the leader neither loses nor repeats it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::namespace::{Action, NamespaceCommand, Rejection, Session};
use cinnabar_kv_api::{ClientId, proto};
use cinnabar_runtime::{Identity, NodeName};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::gate::RATE_LIMITED;
use crate::limits::{COMMAND_RETRY_MS_MAX, WRITE_WAIT_MS_MAX};
use crate::local::Local;
use crate::namespaces::View;
use crate::node::Node;
use crate::raft::{RaftProblem, Voter};
use crate::server::leader::{command_as, forward_get};
use crate::server::unassigned;
use crate::state::Outcome;
use crate::state::namespace::Namespace;

const PAUSE: Duration = Duration::from_millis(100);

/// A caller, with a session that lasts for one call.
pub struct Author {
    pub node: Arc<Node>,
    pub identity: Identity,
    voter: Arc<Voter>,
    local: Arc<Local>,
    client: ClientId,
    sequence: u64,
    waiting: oneshot::Sender<()>,
}

/// Can a retry succeed? If so, the command may also have been applied.
pub fn is_passing(status: &Status) -> bool {
    use Code::{Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable, Unknown};
    matches!(status.code(), Unavailable | DeadlineExceeded | Unknown | Cancelled | ResourceExhausted)
        || status.code() == Code::Internal && std::error::Error::source(status).is_some()
}

impl Author {
    /// The call keeps the receiver for as long as its client waits for the answer.
    pub fn new(node: &Arc<Node>, identity: &Identity) -> Result<(Self, oneshot::Receiver<()>), Status> {
        let core = node.core().ok_or_else(unassigned)?;
        let no_voter = || Status::failed_precondition("writes need a voter, this is a replica");
        let (voter, local) = (core.voter.clone().ok_or_else(no_voter)?, core.local.clone());
        let (waiting, call) = oneshot::channel();
        let (client, node, identity) = (ClientId(random(node)?), node.clone(), identity.clone());
        Ok((Self { node, identity, voter, local, client, sequence: 0, waiting }, call))
    }

    pub fn view(&self) -> View {
        self.local.view()
    }

    /// The applied index, and the namespace after it.
    pub fn namespace(&self, name: &NodeName) -> Result<(u64, Arc<Namespace>), Status> {
        self.local.check_serving()?;
        let tip = self.local.state().snapshot();
        Ok((tip.index(), tip.namespaces.named(name).cloned().ok_or_else(|| Rejection::Missing.status(name))?))
    }

    /// Fails once the client has left, or this voter shuts down.
    pub fn check_wanted(&self) -> Result<(), Status> {
        if self.node.shutdown.is_triggered() {
            return Err(self.stopping());
        }
        if self.waiting.is_closed() { Err(Status::cancelled("the client disconnected")) } else { Ok(()) }
    }

    pub fn stopping(&self) -> Status {
        Status::unavailable(format!("voter {} is shutting down", self.node.name()))
    }

    pub async fn wait_for(&self, index: u64) -> Result<(), Status> {
        Ok(self.local.wait_for(index, Duration::from_millis(WRITE_WAIT_MS_MAX)).await?)
    }

    /// Waits until this voter has applied everything that was committed before the call.
    pub async fn catch_up(&self) -> Result<(), Status> {
        let started = self.node.env.clock.now();
        loop {
            match self.read_index().await {
                Ok(index) => return self.wait_for(index).await,
                Err(status) => self.pause(status, started).await?,
            }
        }
    }

    async fn read_index(&self) -> Result<u64, Status> {
        match self.voter.read_index().await {
            Ok(()) => Ok(0),
            Err(RaftProblem::NotLeader(Some(_))) => {
                let key = Bytes::from_static(b"cluster/");
                let request = proto::GetRequest { key, linearizable: true, ..Default::default() };
                let answer = forward_get(&self.node, &self.voter, request).await?.into_inner();
                Ok(answer.stamp.map_or(0, |stamp| stamp.applied_index))
            }
            Err(problem) => Err(problem.into()),
        }
    }

    /// Commits a command; returns its index. It waits for a namespace's rate for as long as the client waits.
    pub async fn commit(&mut self, name: &NodeName, action: Action) -> Result<u64, Status> {
        self.sequence += 1;
        let session = Some(Session { client: self.client, sequence: self.sequence, answered_below: self.sequence });
        let mut since = self.node.env.clock.now();
        loop {
            let (name, author, unix_ms) = (name.clone(), self.identity.clone(), self.node.env.clock.unix_ms());
            let command = NamespaceCommand { name, author, unix_ms, session, action: action.clone() };
            let status = match command_as(&self.node, &self.voter, command).await {
                Ok(Outcome::Written { index }) => return Ok(index),
                Ok(other) => return Err(Status::internal(format!("a checked command was not applied: {other:?}"))),
                Err(status) => status,
            };
            if status.message().starts_with(RATE_LIMITED) {
                since = self.node.env.clock.now();
            }
            self.pause(status, since).await?;
        }
    }

    /// Waits before a retry; returns the error if there is to be none.
    async fn pause(&self, status: Status, since: Instant) -> Result<(), Status> {
        let is_late = self.node.env.clock.now() >= since + Duration::from_millis(COMMAND_RETRY_MS_MAX);
        if !is_passing(&status) || is_late || self.check_wanted().is_err() {
            return Err(status);
        }
        tokio::time::sleep(PAUSE).await;
        Ok(())
    }
}

pub fn random<const N: usize>(node: &Node) -> Result<[u8; N], Status> {
    let mut bytes = [0; N];
    node.env.rng.fill(&mut bytes).map_err(|error| Status::internal(format!("no randomness: {error}")))?;
    Ok(bytes)
}
