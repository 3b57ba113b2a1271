//! openraft's network over gRPC with mutual TLS. Append requests are pipelined on one stream per peer. Heartbeats and
//! snapshots have their own channels, so that a large batch never delays a heartbeat.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cinnabar_kv_api::{NodeId, StoreId, VOTER_ROLES, codec};
use cinnabar_runtime::{Env, NodeName, Role, Tls};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::alias::SnapshotOf;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use super::proto::raft_client::RaftClient;
use super::proto::{Body, InstallSnapshotRequest};
use super::state_machine::SnapshotData;
use super::types::{Entry, Node, Types, Vote, to_index};
use crate::limits::{RAFT_MESSAGE_BYTES_MAX, SNAPSHOT_REFUSED_MS};
use crate::log::Log;

const MESSAGE_FORMAT: u8 = 1;
/// Approximate bytes of an append request without its entries, and of an entry without its payload; used to allocate
/// buffers.
const APPEND_OVERHEAD_BYTES: usize = 256;
const ENTRY_OVERHEAD_BYTES: usize = 48;
/// Largest answer between voters, in bytes.
const ANSWER_BYTES_MAX: usize = 64 * 1024;
/// Pause after a failure to open a stream to a peer.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// Metadata with the id of the node that a call is meant for.
pub const TO_METADATA: &str = "cinnabar-to";
/// Metadata with the id of the store that a call belongs to.
pub const STORE_METADATA: &str = "cinnabar-store";

/// Encodes a message between voters.
pub fn encode<T: Serialize>(message: &T) -> Body {
    Body { data: codec::encode(MESSAGE_FORMAT, message).into() }
}

/// Encodes an append request into one allocation: it is copied to each peer and may be large.
fn encode_append(request: &AppendEntriesRequest<Types>) -> Body {
    let entry_bytes = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.0.len() + ENTRY_OVERHEAD_BYTES,
        _ => ENTRY_OVERHEAD_BYTES,
    };
    let bytes: usize = request.entries.iter().map(entry_bytes).sum();
    let mut out = Vec::with_capacity(APPEND_OVERHEAD_BYTES + bytes);
    out.push(MESSAGE_FORMAT);
    codec::encode_into(&mut out, request);
    Body { data: out.into() }
}

/// Decodes a request between voters.
///
/// # Errors
/// If it does not follow its format, or is too large.
pub fn decode_request<T: DeserializeOwned>(body: &Body) -> Result<T, Status> {
    codec::decode::<T, RAFT_MESSAGE_BYTES_MAX>("request", MESSAGE_FORMAT, &body.data)
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

fn decode_answer<T: DeserializeOwned>(body: &Body) -> Result<T, RPCError<Types>> {
    codec::decode::<T, ANSWER_BYTES_MAX>("answer", MESSAGE_FORMAT, &body.data)
        .map_err(|error| RPCError::Network(NetworkError::new(&error)))
}

fn failed(status: Status) -> RPCError<Types> {
    match status.code() {
        // No node there, or not the intended one: wait before the next attempt.
        tonic::Code::Unavailable | tonic::Code::FailedPrecondition | tonic::Code::PermissionDenied => {
            RPCError::Unreachable(Unreachable::new(&status))
        }
        _ => RPCError::Network(NetworkError::new(&status)),
    }
}

/// Creates a request that only this node of this store answers.
pub fn addressed<T>(message: T, to: NodeId, store_id: &StoreId) -> Request<T> {
    let mut request = Request::new(message);
    let text = |text: String| MetadataValue::try_from(text).expect("digits are metadata");
    request.metadata_mut().insert(TO_METADATA, text(to.to_string()));
    request.metadata_mut().insert(STORE_METADATA, text(store_id.to_string()));
    request
}

/// Append requests that the other voters accepted; each answer counts only for its own request. openraft
/// (0.10.0-alpha.37, `InflightAppendQueue::drain_acked`) also counts it for later requests without entries: a leader
/// that was deposed while its process was paused would take an old answer for a new one, and answer a linearizable
/// read.
#[derive(Debug, Default)]
pub struct AcceptedAppends {
    last: AtomicU64,
    /// Term and number of the newest request that each node accepted.
    newest: Mutex<BTreeMap<NodeId, (u64, u64)>>,
}

impl AcceptedAppends {
    /// Returns a number that is higher than all before.
    pub fn number(&self) -> u64 {
        self.last.fetch_add(1, Ordering::SeqCst) + 1
    }

    fn note(&self, id: NodeId, request: (u64, u64)) {
        let mut newest = self.newest.lock();
        let known = newest.entry(id).or_default();
        *known = request.max(*known);
    }

    /// Has a majority of each of these sets accepted a request, newer than `number`, of `leader` in this term?
    pub fn by_quorum(&self, sets: &[BTreeSet<NodeId>], leader: NodeId, term: u64, number: u64) -> bool {
        let newest = self.newest.lock();
        let took = |id: &&NodeId| **id == leader || newest.get(*id).is_some_and(|(t, n)| *t == term && *n > number);
        sets.iter().all(|set| set.iter().filter(took).count() > set.len() / 2)
    }
}

/// Creates the connections to peers.
#[derive(Clone)]
pub struct Network {
    /// Clocks and dialing.
    pub env: Env,
    /// Identity, certificate and key of this node.
    pub tls: Arc<Tls>,
    /// The store.
    pub store_id: StoreId,
    /// `host:port` at which the others fetch snapshots from this node.
    pub advertise: String,
    /// The log, which a node needs from the end of a snapshot on.
    pub log: Log,
    /// Entries up to here must be purged although a slow member still needs them: it takes a snapshot. 0 if there are
    /// none.
    pub given_up: watch::Receiver<u64>,
    /// Requests that the others accepted.
    pub taken: Arc<AcceptedAppends>,
}

impl Node {
    /// A channel that connects only to the voter of this name, and never if no certificate can have that name.
    pub fn channel(&self, tls: &Arc<Tls>, env: &Env) -> Channel {
        let (roles, name): (&[Role], _) = match self.name.parse::<NodeName>() {
            Ok(name) => (VOTER_ROLES, Some(name)),
            Err(_) => (&[], None),
        };
        tls.channel(&self.address, roles, name, env.net.clone())
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &Node) -> Peer {
        let client = RaftClient::new(node.channel(&self.tls, &self.env))
            .max_decoding_message_size(RAFT_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(RAFT_MESSAGE_BYTES_MAX);
        Peer { client, target, network: self.clone(), problem: String::new() }
    }
}

/// Answers to a stream of append requests. The stream ends when the log must be purged although this node still needs
/// it: while the stream is open, openraft purges nothing that the node has not confirmed.
struct Answers {
    bodies: Streaming<Body>,
    /// Log index up to which the node has everything; the largest number on a stream that carries no entries.
    confirmed: Arc<AtomicU64>,
    given_up: watch::Receiver<u64>,
    /// Term and number of each request without an answer; answers come in the same order.
    unanswered: Arc<Mutex<VecDeque<(u64, u64)>>>,
    target: NodeId,
    taken: Arc<AcceptedAppends>,
}

impl Answers {
    async fn next(&mut self) -> Option<Result<StreamAppendResult<Types>, RPCError<Types>>> {
        let confirmed = self.confirmed.clone();
        let body = tokio::select! {
            body = self.bodies.next() => body?,
            Ok(_) = self.given_up.wait_for(|upto| *upto > confirmed.load(Ordering::Relaxed)) => {
                return Some(Err(failed(Status::aborted("too far behind: no longer keeping the log for this member"))));
            }
        };
        let answer = body.map_err(failed).and_then(|body| decode_answer::<StreamAppendResult<Types>>(&body));
        let request = self.unanswered.lock().pop_front();
        // A node that lacks the previous entry has still accepted the leader.
        if let (Some(request), Ok(Ok(_) | Err(StreamAppendError::Conflict(_)))) = (request, &answer) {
            self.taken.note(self.target, request);
        }
        if let Ok(Ok(Some(matched))) = &answer
            && self.confirmed.load(Ordering::Relaxed) != u64::MAX
        {
            self.confirmed.store(to_index(matched.index), Ordering::Relaxed);
        }
        Some(answer)
    }
}

/// Connection to one peer.
pub struct Peer {
    client: RaftClient<Channel>,
    target: NodeId,
    network: Network,
    /// Reason why the peer did not take the last snapshot; logged once.
    problem: String,
}

impl Peer {
    fn request<T>(&self, message: T, option: Option<&RPCOption>) -> Request<T> {
        let mut request = addressed(message, self.target, &self.network.store_id);
        if let Some(option) = option {
            request.set_timeout(option.hard_ttl());
        }
        request
    }

    /// Logs why the other node did not install a snapshot, and gives it time to free disk space if that is the reason.
    async fn not_installed(&mut self, status: &Status) {
        if status.message() != self.problem {
            status.message().clone_into(&mut self.problem);
            tracing::warn!(node_id = self.target, problem = %self.problem, "a voter did not install a snapshot");
        }
        if status.code() == tonic::Code::ResourceExhausted {
            tokio::time::sleep(Duration::from_millis(SNAPSHOT_REFUSED_MS)).await;
        }
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        let (previous, last) = (rpc.prev_log_id, rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id));
        let one = futures::stream::iter([encode_append(&rpc)]);
        let request = self.request(one, Some(&option));
        let mut answers = self.client.append(request).await.map_err(failed)?.into_inner();
        let missing = || failed(Status::unavailable("no answer to an append request"));
        let body = answers.message().await.map_err(failed)?.ok_or_else(missing)?;
        let answer: StreamAppendResult<Types> = decode_answer(&body)?;
        Ok(to_response(answer, previous, last))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let confirmed = Arc::new(AtomicU64::new(u64::MAX));
            let unanswered = Arc::new(Mutex::new(VecDeque::new()));
            let (first, sent, taken) = (confirmed.clone(), unanswered.clone(), self.network.taken.clone());
            let input = input.map(move |rpc| {
                sent.lock().push_back((rpc.vote.leader_id.term, taken.number()));
                if !rpc.entries.is_empty() {
                    // New entries follow those that the other node has confirmed.
                    first.fetch_min(rpc.prev_log_id.map_or(0, |at| to_index(at.index)), Ordering::Relaxed);
                }
                encode_append(&rpc)
            });
            // Keep-alive pings of the channel end the stream if the peer is lost.
            let request = self.request(input, None);
            let answers = match self.client.append(request).await {
                Ok(answers) => answers.into_inner(),
                Err(status) => {
                    // openraft's own pause runs inside the requests, which are not polled without a stream.
                    tokio::time::sleep(RECONNECT_PAUSE).await;
                    return Err(failed(status));
                }
            };
            let (given_up, taken) = (self.network.given_up.clone(), self.network.taken.clone());
            let answers = Answers { bodies: answers, confirmed, given_up, unanswered, target: self.target, taken };
            let decoded = futures::stream::unfold(answers, async |mut answers| Some((answers.next().await?, answers)));
            Ok::<BoxStream<'s, _>, _>(Box::pin(decoded))
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = self.request(encode(&rpc), Some(&option));
        decode_answer(&self.client.vote(request).await.map_err(failed)?.into_inner())
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = self.request(encode(&rpc), Some(&option));
        decode_answer(&self.client.pre_vote(request).await.map_err(failed)?.into_inner())
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        // Once this returns, openraft assumes that the other node has everything up to here, and continues with the log
        // after it.
        let (index, term) = snapshot.meta.last_log_id.map_or((0, 0), |at| (to_index(at.index), at.leader_id.term));
        let _held = self.network.log.hold(index, self.network.env.clock.clone());
        let (vote, from) = (encode(&vote).data, self.network.advertise.clone());
        let request = self.request(InstallSnapshotRequest { vote, from, index, term }, None);
        let installing = async {
            match self.client.install_snapshot(request).await {
                Ok(body) => Ok(decode_answer(&body.into_inner())?),
                Err(status) => {
                    self.not_installed(&status).await;
                    Err(failed(status).into())
                }
            }
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            installed = installing => installed,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let request = self.request(encode(&request), Some(&option));
        decode_answer(&self.client.transfer_leader(request).await.map_err(failed)?.into_inner())
    }
}

fn to_response(
    answer: StreamAppendResult<Types>,
    previous: Option<super::types::LogId>,
    last: Option<super::types::LogId>,
) -> AppendEntriesResponse<Types> {
    match answer {
        Ok(matched) if matched == last => AppendEntriesResponse::Success,
        Ok(matched) => AppendEntriesResponse::PartialSuccess(matched),
        Err(StreamAppendError::Conflict(_)) => {
            debug_assert!(previous.is_some(), "the empty prefix never conflicts");
            AppendEntriesResponse::Conflict
        }
        Err(StreamAppendError::HigherVote(vote)) => AppendEntriesResponse::HigherVote(vote),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_newer_requests_of_the_same_term_prove_that_a_leader_leads() {
        let (taken, voters) = (AcceptedAppends::default(), [BTreeSet::from([1, 2, 3])]);
        let (old, asked) = (taken.number(), taken.number());
        let leads = || taken.by_quorum(&voters, 1, 5, asked);
        taken.note(2, (5, old));
        assert!(!leads(), "the answer to an older request");
        taken.note(3, (4, taken.number()));
        assert!(!leads(), "of an older term");
        taken.note(2, (5, taken.number()));
        assert!(leads());
        assert!(taken.by_quorum(&[BTreeSet::from([1])], 1, 5, taken.number()), "alone it is a majority");
    }
}
