//! Calls between voters. Each contains the ids of the node and of the store that it is meant for, so that a wiped node
//! or another store never answers instead of the intended one.

use std::sync::Arc;

use cinnabar_kv_api::{Command, Entry, VOTER_ROLES};
use cinnabar_runtime::simulation;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tonic::{Request, Response, Status, Streaming};

use super::access::caller;
use super::leader::{CALLER_METADATA, admit, gated, propose_here};
use super::unassigned;
use crate::disk::DiskFull;
use crate::node::Node;
use crate::raft::proto::raft_server::Raft;
use crate::raft::proto::{Body, InstallSnapshotRequest};
use crate::raft::{Fetched, STORE_METADATA, TO_METADATA, Voter, decode_request, encode};
use crate::snapshot;
use crate::snapshot_files::{Fetch, client};

/// gRPC service for calls between voters.
pub struct RaftService {
    node: Arc<Node>,
    /// Locked while a snapshot is fetched or installed.
    fetching: Arc<tokio::sync::Mutex<()>>,
}

impl RaftService {
    /// Creates the service for this node.
    pub fn new(node: Arc<Node>) -> Self {
        Self { node, fetching: Arc::default() }
    }

    /// The voter, if the call is meant for it.
    fn meant<T>(&self, request: &Request<T>) -> Result<Arc<Voter>, Status> {
        let core = self.node.core().ok_or_else(unassigned)?;
        let voter = core.voter.as_ref().ok_or_else(|| Status::failed_precondition("this is a replica"))?;
        let text = |name| request.metadata().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let store = self.node.assignment().ok().flatten().map(|assignment| assignment.store_id.to_string());
        if text(TO_METADATA) != voter.id().to_string() || Some(text(STORE_METADATA)) != store.as_deref() {
            let message = format!("this is node {}, not the one that was asked", voter.id());
            return Err(Status::failed_precondition(message));
        }
        Ok(voter.clone())
    }
}

fn fatal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

#[tonic::async_trait]
impl Raft for RaftService {
    type AppendStream = BoxStream<'static, Result<Body, Status>>;

    async fn append(&self, request: Request<Streaming<Body>>) -> Result<Response<Self::AppendStream>, Status> {
        let voter = self.meant(&request)?;
        let clock = self.node.env.clock.clone();
        // A request that cannot be decoded or accepted ends the stream: those after it would not fit either.
        let failed = Arc::new(Mutex::new(None));
        let (noted, contacted) = (failed.clone(), voter.clone());
        let requests = request.into_inner().map(move |body| {
            let decoded = body.and_then(|body| decode_request(&body));
            if decoded.is_ok() {
                contacted.note_contact(clock.unix_ms());
            }
            // Same status as from an unreachable node: the leader waits before it sends the entries again.
            let full = |full: DiskFull| Status::unavailable(full.to_string());
            let accepted = decoded.and_then(|request| contacted.accept(&request).map_err(full).map(|()| request));
            accepted.map_err(|status| *noted.lock() = Some(status)).ok()
        });
        let requests = requests.take_while(|request| std::future::ready(request.is_some()));
        let requests = requests.filter_map(std::future::ready);
        // A stream that stayed open would prevent this server from ending.
        let stop = self.node.shutdown.clone();
        let requests = requests.take_until(async move { stop.wait().await });
        let answers = voter.raft().stream_append(Box::pin(requests));
        let answers = answers.map(|answer| answer.map(|answer| encode(&answer)).map_err(fatal));
        let end = futures::stream::poll_fn(move |_| std::task::Poll::Ready(failed.lock().take().map(Err)));
        Ok(Response::new(Box::pin(answers.chain(end))))
    }

    async fn vote(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let voter = self.meant(&request)?;
        let answer = voter.raft().vote(decode_request(request.get_ref())?).await.map_err(fatal)?;
        Ok(Response::new(encode(&answer)))
    }

    async fn pre_vote(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let voter = self.meant(&request)?;
        let answer = voter.raft().pre_vote(decode_request(request.get_ref())?).await.map_err(fatal)?;
        Ok(Response::new(encode(&answer)))
    }

    async fn transfer_leader(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let voter = self.meant(&request)?;
        let answer = voter.raft().handle_transfer_leader(decode_request(request.get_ref())?).await.map_err(fatal)?;
        Ok(Response::new(encode(&answer)))
    }

    async fn propose(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let voter = self.meant(&request)?;
        let from = caller(&request)?.clone();
        // A command that names no caller counts against the sender's own share.
        let named = request.metadata().get(CALLER_METADATA).and_then(|name| name.to_str().ok()?.parse().ok());
        let caller = named.unwrap_or_else(|| from.clone());
        let payload = request.into_inner().data;
        let body = payload.strip_prefix(&[Entry::COMMAND]);
        let body = body.ok_or_else(|| Status::invalid_argument("payload: not a command"))?;
        let command = Command::decode_up_to(self.node.formats.newest(), body)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        // Only members are trusted to name the caller, and to have checked the caller's role.
        voter.check_member(&from.name)?;
        // The voter that received the call checked its own disk; this checks the leader's.
        let (bytes, node, command) = (payload.len(), self.node.clone(), gated(command));
        let proposal =
            async move { propose_here(&node, &voter, command.as_deref(), payload).await.map_err(Status::from) };
        let outcome = admit(&self.node, &caller, bytes, proposal).await?;
        Ok(Response::new(encode(&outcome)))
    }

    async fn install_snapshot(&self, request: Request<InstallSnapshotRequest>) -> Result<Response<Body>, Status> {
        let voter = self.meant(&request)?;
        let sender = caller(&request)?.name.clone();
        let request = request.into_inner();
        let vote = decode_request(&Body { data: request.vote })?;
        let busy = |_| Status::unavailable("another snapshot is being installed here");
        let directory = self.fetching.clone().try_lock_owned().map_err(busy)?;
        let channel = self.node.tls.channel(&request.from, VOTER_ROLES, Some(sender), self.node.env.net.clone());
        let dir = self.node.data_dir.join("fetch");
        let mut fetch = Fetch::for_install(&dir, request.index).map_err(fatal)?;
        let file = Fetched::new(fetch.run(&mut client(channel), None).await?, directory);
        let header = snapshot::read_header(file.path()).map_err(fatal)?;
        // The leader would continue after an entry that this node does not have, and make no progress.
        let is_older = (header.term, header.index) < (request.term, request.index);
        if is_older && !simulation::is_planted("old-snapshot") {
            let (served, claimed) = (header.index, request.index);
            return Err(Status::failed_precondition(format!(
                "the leader served a snapshot at entry {served}, older than entry {claimed}, which it claims to send"
            )));
        }
        Ok(Response::new(encode(&voter.install(vote, &header, file).await?)))
    }
}
