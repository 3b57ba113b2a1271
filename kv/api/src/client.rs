//! A client of the store over gRPC: writes that are never applied twice, reads, scans, watches.
//!
//! A write keeps its sequence over every retry, so that a retry finds a lost answer. Any voter accepts a write
//! and passes it to the leader; an endpoint that does not answer is left for the next one, within the deadline.
//! Invariant: voters remember the answer to every write that still waits for one ([`Window`]).

mod mirror;
mod namespaces;
mod rollouts;
mod stream;
mod subscription;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_runtime::mtls::{REVOKED, certificate_rejection, uds_channel};
use cinnabar_runtime::{Backoff, Env, Revocation, Role, Tls};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

pub use self::mirror::{Mirror, Table};
use self::stream::WriteStream;
pub use self::subscription::{Subscription, Update};
use crate::limits::{MESSAGE_BYTES_MAX, SESSION_ANSWERS_MAX};
use crate::proto::cluster_client::ClusterClient;
use crate::proto::kv_client::KvClient;
use crate::proto::{self, GetRequest, ScanRequest, WatchRequest};
use crate::{ClientId, Condition, Error, Op, SignedHistory, Write};

/// The role of the nodes that decide about writes.
pub const VOTER_ROLES: &[Role] = &[Role::Voter];
/// Roles of the nodes that have a copy of the store.
pub const COPY_ROLES: &[Role] = &[Role::Voter, Role::Replica, Role::Edge];
/// Longest duration of one attempt of a call.
const ATTEMPT_MAX: Duration = Duration::from_secs(12);
/// Bounds of the pause between two attempts.
const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Nodes that a client connects to.
#[derive(Clone)]
pub enum Target {
    /// `host:port` of one or more nodes, over mutual TLS.
    Tcp {
        /// The nodes, the preferred one first.
        addresses: Vec<String>,
        /// This client's certificate and the CAs that it trusts.
        tls: Arc<Tls>,
        /// Roles of the nodes whose copies are read. Writes and linearizable reads are answered by voters, whatever
        /// is set here: another node could acknowledge a write that it does not pass on.
        roles: &'static [Role],
    },
    /// A node on this machine. Reads only.
    Unix(PathBuf),
}

/// Settings of a client.
#[derive(Clone)]
pub struct ClientConfig {
    /// Nodes to connect to.
    pub target: Target,
    /// Clocks, randomness, dialing.
    pub env: Env,
    /// Longest duration of a call, retries included.
    pub deadline: Duration,
}

/// Error of a call.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// A value is outside the contract; nothing was sent.
    #[error(transparent)]
    Value(#[from] Error),
    /// The server refused the call.
    #[error("{}", .0.message())]
    Refused(Box<Status>),
    /// No node answered within the deadline; a write may still be applied.
    #[error("no answer within {waited_ms} ms; the last problem: {}", last.message())]
    Unreachable {
        /// Duration of all attempts.
        waited_ms: u64,
        /// Error of the last attempt.
        last: Box<Status>,
    },
    /// Every node refuses our certificate because it is revoked; a write that was sent before may still be applied.
    #[error("{REVOKED}")]
    Revoked,
    /// Our certificate or a node's was refused, at every node; a write that was sent before may still be applied.
    #[error("{0}")]
    Certificate(String),
    /// No random bytes for a client id.
    #[error("no randomness: {0}")]
    Randomness(String),
}

/// Result of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// It was applied by this log entry.
    Written {
        /// Log index; the records' new `mod_index`.
        index: u64,
    },
    /// A condition did not hold; nothing was written.
    Unmet {
        /// Log index.
        index: u64,
        /// Position of the failed condition.
        condition: u32,
        /// `mod_index` that its key had, 0 when absent.
        actual: u64,
    },
}

/// A client of the store. Clones share its connections and its sequence.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    /// For reads of their copies.
    copies: Arc<Nodes>,
    /// For calls that need a voter; the same nodes when only voters are read.
    voters: Arc<Nodes>,
    id: ClientId,
    window: Window,
    env: Env,
    deadline: Duration,
}

/// The nodes of a target, connected only to those that have an accepted role.
struct Nodes {
    links: Vec<Link>,
    current: AtomicUsize,
}

/// The connection to one node, and the stream of writes on it.
struct Link {
    channel: Channel,
    writes: WriteStream,
}

impl Nodes {
    fn new(channels: Vec<Channel>) -> Arc<Self> {
        let links = channels.into_iter().map(|channel| Link { channel, writes: WriteStream::default() }).collect();
        Arc::new(Self { links, current: AtomicUsize::new(0) })
    }

    fn current(&self) -> (usize, &Link) {
        let n = self.current.load(Ordering::Relaxed);
        (n, &self.links[n % self.links.len()])
    }

    /// Switches to the next node, unless another call has already done so.
    fn leave(&self, n: usize) {
        let _ = self.current.compare_exchange(n, n.wrapping_add(1), Ordering::Relaxed, Ordering::Relaxed);
    }
}

/// Can a retry succeed, at this node or another one?
fn is_passing(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Cancelled)
        || status.code() == Code::ResourceExhausted
        || status.code() == Code::Internal && std::error::Error::source(status).is_some()
}

impl Client {
    /// Creates a client; it connects at its first call.
    ///
    /// # Errors
    /// [`ClientError::Randomness`].
    pub fn new(config: ClientConfig) -> Result<Self, ClientError> {
        let mut id = [0; 16];
        config.env.rng.fill(&mut id).map_err(|error| ClientError::Randomness(error.to_string()))?;
        let (copies, voters) = match &config.target {
            Target::Tcp { addresses, tls, roles } => {
                let nodes = |roles: &'static [Role]| {
                    let channel = |address: &String| tls.channel(address, roles, None, config.env.net.clone());
                    Nodes::new(addresses.iter().map(channel).collect())
                };
                let copies = nodes(roles);
                let voters = if *roles == VOTER_ROLES { copies.clone() } else { nodes(VOTER_ROLES) };
                (copies, voters)
            }
            Target::Unix(path) => {
                let node = Nodes::new(vec![uds_channel(path)]);
                (node.clone(), node)
            }
        };
        Ok(Self {
            inner: Arc::new(Inner {
                copies,
                voters,
                id: ClientId(id),
                window: Window::default(),
                env: config.env,
                deadline: config.deadline,
            }),
        })
    }

    fn kv(channel: &Channel) -> KvClient<Channel> {
        KvClient::new(channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Reads a node's copy: retries until a final answer or the deadline.
    async fn read<T, F>(&self, call: impl Fn(KvClient<Channel>) -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        self.call(&self.inner.copies, self.inner.env.clock.now(), |link| call(Self::kv(&link.channel))).await
    }

    /// Calls these nodes until one gives a final answer, or until the deadline, which counts from `started`.
    async fn call<'a, T, F>(
        &self,
        nodes: &'a Nodes,
        started: Instant,
        call: impl Fn(&'a Link) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let clock = &self.inner.env.clock;
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX, self.inner.env.rng.clone());
        let mut refused = BTreeSet::new();
        let mut last = Status::deadline_exceeded("no node answered");
        let mut is_answer = false;
        loop {
            let (n, link) = nodes.current();
            let left = self.inner.deadline.saturating_sub(clock.now().duration_since(started));
            let attempt = tokio::time::timeout(left.min(ATTEMPT_MAX), call(link));
            let status = match attempt.await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) if !is_passing(&status) => return Err(ClientError::Refused(Box::new(status))),
                Ok(Err(status)) => {
                    is_answer = true;
                    status
                }
                // The deadline cut this attempt short: the answer of an earlier attempt is more useful.
                Err(_) if is_answer && left < ATTEMPT_MAX => last.clone(),
                Err(_) => Status::deadline_exceeded("the node did not answer"),
            };
            nodes.leave(n);
            // A single node may be hostile, behind, or of another role: the others are asked, too, and at once.
            let mut is_new = false;
            if let Some(rejection) = certificate_rejection(&status) {
                is_new = refused.insert(n % nodes.links.len());
                if refused.len() >= nodes.links.len() {
                    return Err(if rejection == REVOKED {
                        ClientError::Revoked
                    } else {
                        ClientError::Certificate(rejection)
                    });
                }
            } else {
                // If no node answers, this is the error to return.
                last = status;
            }
            let waited = clock.now().duration_since(started);
            let pause = if is_new { Duration::ZERO } else { backoff.next_delay() };
            if waited + pause >= self.inner.deadline {
                return Err(unreachable(waited, last));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Applies all operations if all conditions hold, as one entry; never twice, however often it is retried. Waits
    /// first, within the deadline, while a write that began [`SESSION_ANSWERS_MAX`] writes ago has no answer yet.
    ///
    /// # Errors
    /// [`ClientError`]. After [`ClientError::Unreachable`] the write may still be applied.
    pub async fn write(&self, conditions: Vec<Condition>, ops: Vec<Op>) -> Result<WriteOutcome, ClientError> {
        self.write_with_ttl(conditions, ops, 0).await
    }

    /// As [`Client::write`], in a namespace; the records that it puts expire after `ttl_ms`, unless that is 0.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn write_with_ttl(
        &self,
        conditions: Vec<Condition>,
        ops: Vec<Op>,
        ttl_ms: u64,
    ) -> Result<WriteOutcome, ClientError> {
        let mut write = Write { client: self.inner.id, sequence: 1, answered_below: 0, conditions, ops };
        write.check()?;
        let started = self.inner.env.clock.now();
        let waiting = tokio::time::timeout(self.inner.deadline, self.inner.window.enter());
        let place = waiting.await.map_err(|_| {
            let problem = "an older write of this client has no answer yet; this one was not sent";
            unreachable(self.inner.deadline, Status::resource_exhausted(problem))
        })?;
        (write.sequence, write.answered_below) = (place.sequence, place.answered_below);
        let request = proto::WriteRequest { ttl_ms, ..write.into() };
        let request = &request;
        let result = self.call(&self.inner.voters, started, |Link { channel, writes }| async move {
            match writes.write(channel, self.inner.env.clock.now(), request.clone()).await {
                Some(answer) => answer.map(tonic::Response::new),
                // Boxed: most writes do not need the memory of a call.
                None => Box::pin(Self::kv(channel).write(request.clone())).await,
            }
        });
        let answer = result.await?;
        drop(place);
        Ok(if answer.succeeded {
            WriteOutcome::Written { index: answer.index }
        } else {
            let (condition, actual) = (answer.failed_condition, answer.actual_mod_index);
            WriteOutcome::Unmet { index: answer.index, condition, actual }
        })
    }

    /// Reads a key.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get(&self, request: GetRequest) -> Result<proto::GetResponse, ClientError> {
        let nodes = if request.linearizable { &self.inner.voters } else { &self.inner.copies };
        self.call(nodes, self.inner.env.clock.now(), |Link { channel, .. }| {
            let request = request.clone();
            async move { Self::kv(channel).get(request).await }
        })
        .await
    }

    /// Reads one page of a scan. All pages must come from the node that gave the first.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn scan(&self, request: ScanRequest) -> Result<proto::ScanResponse, ClientError> {
        self.read(|mut kv| {
            let request = request.clone();
            async move { kv.scan(request).await }
        })
        .await
    }

    /// Opens a watch.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn watch(&self, request: WatchRequest) -> Result<Streaming<proto::WatchResponse>, ClientError> {
        self.read(|mut kv| {
            let request = request.clone();
            async move { kv.watch(request).await }
        })
        .await
    }

    /// Describes the node that answers.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn status(&self) -> Result<proto::StatusResponse, ClientError> {
        self.read(|mut kv| async move { kv.status(proto::StatusRequest {}).await }).await
    }

    /// Stores a history that the authority signed after a restore; returns the log index of its entry.
    ///
    /// # Errors
    /// [`ClientError`]; [`ClientError::Refused`] when it is of another store, or a higher number is known.
    pub async fn publish_history(&self, history: &SignedHistory) -> Result<u64, ClientError> {
        let history = Bytes::from(history.encode());
        let published = self.call(&self.inner.voters, self.inner.env.clock.now(), |Link { channel, .. }| {
            let request = proto::PublishHistoryRequest { history: history.clone() };
            async move { ClusterClient::new(channel.clone()).publish_history(request).await }
        });
        Ok(published.await?.index)
    }

    /// Stores a revocation of certificates. It can only extend an earlier one of the same identity.
    ///
    /// # Errors
    /// [`ClientError`]; [`ClientError::Refused`] when it would cost the quorum.
    pub async fn revoke(&self, revocation: &Revocation) -> Result<(), ClientError> {
        let request = proto::RevokeRequest {
            role: revocation.role.to_string(),
            name: revocation.name.to_string(),
            issued_before_s: revocation.issued_before_ms.div_ceil(1_000),
            ..proto::RevokeRequest::default()
        };
        let revoked = self.call(&self.inner.voters, self.inner.env.clock.now(), |Link { channel, .. }| {
            let request = request.clone();
            async move { ClusterClient::new(channel.clone()).revoke(request).await }
        });
        revoked.await.map(drop)
    }

    /// The connection to a node with one of the target's roles that is used now, for services other than [`KvClient`].
    pub fn current_channel(&self) -> Channel {
        self.inner.copies.current().1.channel.clone()
    }

    /// Switches to the next node, if there is one: the current one no longer follows the cluster.
    pub fn leave_current(&self) {
        self.inner.copies.leave(self.inner.copies.current().0);
    }

    /// A get of one key from the node's own copy.
    pub fn get_request(key: impl Into<Bytes>) -> GetRequest {
        GetRequest { key: key.into(), ..GetRequest::default() }
    }
}

fn unreachable(waited: Duration, last: Status) -> ClientError {
    let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
    ClientError::Unreachable { waited_ms, last: Box::new(last) }
}

/// Sequences of writes without an answer, the newest fewer than [`SESSION_ANSWERS_MAX`] after the oldest. Voters
/// remember as many answers of a client and refuse older writes as answered before, whether applied or not.
#[derive(Default)]
struct Window {
    /// The newest sequence. Locked by the write that takes the next one, also while it waits for room: others queue
    /// here.
    newest: tokio::sync::Mutex<u64>,
    unanswered: Mutex<BTreeSet<u64>>,
    /// A write has its answer, or nobody waits for it any more.
    left: Notify,
}

/// A write's slot in the window. Dropped with the answer, or when the caller cancels the write.
struct WindowSlot<'a> {
    window: &'a Window,
    sequence: u64,
    answered_below: u64,
}

impl Window {
    /// Takes the next sequence, once it is within the window.
    async fn enter(&self) -> WindowSlot<'_> {
        let mut newest = self.newest.lock().await;
        let sequence = *newest + 1;
        loop {
            if let Some(answered_below) = self.try_enter(sequence) {
                *newest = sequence;
                return WindowSlot { window: self, sequence, answered_below };
            }
            self.left.notified().await;
        }
    }

    fn try_enter(&self, sequence: u64) -> Option<u64> {
        let mut unanswered = self.unanswered.lock();
        let oldest = unanswered.first().copied().unwrap_or(sequence);
        let fits = sequence - oldest < SESSION_ANSWERS_MAX as u64;
        fits.then(|| {
            unanswered.insert(sequence);
            oldest
        })
    }
}

impl Drop for WindowSlot<'_> {
    fn drop(&mut self) {
        self.window.unanswered.lock().remove(&self.sequence);
        self.window.left.notify_one();
    }
}
