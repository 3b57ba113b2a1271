//! The only file of the harness's library that uses the store's client: it turns questions into [`Outcome`]s.
//!
//! Invariant: if it is not certain whether a write took effect, the outcome is [`Outcome::Unknown`]. That is the case
//! for every error after the first byte was sent: a rejection may answer a second attempt whose first attempt took
//! effect.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use cinnabar_kv_api::limits::MESSAGE_BYTES_MAX;
use cinnabar_kv_api::proto::op::Kind;
use cinnabar_kv_api::proto::replication_client::ReplicationClient;
use cinnabar_kv_api::proto::watch_response::Message;
use cinnabar_kv_api::proto::{GetRequest, TailRequest};
use cinnabar_kv_api::{
    COPY_ROLES, ChainHead, Client, ClientConfig, ClientError, Condition, Frame, Key, Op, Position, Target, WriteOutcome,
};
use cinnabar_runtime::{ClusterId, Env, Tls, TlsFiles};
use tokio::sync::watch::Receiver;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Code;

use super::cluster::{CLUSTER, Cluster, Credentials};
use super::history::{Action, Outcome, Record, Recorder, Value};
use super::load::LocalCopy;
use super::streams::{Event, Tail, TailItem, Watch, WatchItem};

/// Time between two status requests to a node that catches up.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Pause before a stream is opened again.
const REOPEN: Duration = Duration::from_millis(100);

/// A question to the store. Values are the bytes themselves; a workload writes each value only once per key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreRequest {
    /// A read that sees every write answered before it.
    Get,
    /// A read of the asked node's own copy; `copy` is the copy's number in the history.
    GetLocal { copy: u32 },
    /// Sets or removes a record, under a condition if there is one, as for [`Action::Write`].
    Write { expected: Option<u64>, value: Option<Vec<u8>> },
}

impl StoreRequest {
    fn action(&self) -> Action {
        match self {
            Self::Get => Action::Get,
            Self::GetLocal { copy } => Action::GetLocal { copy: *copy },
            Self::Write { expected, value } => {
                Action::Write { expected: *expected, value: value.as_deref().map(Value::of) }
            }
        }
    }
}

/// A client of the store. Clones share their connections.
#[derive(Clone)]
pub struct Store(Client);

impl From<Client> for Store {
    fn from(client: Client) -> Self {
        Self(client)
    }
}

/// Time limit of a call of a measuring client.
const CALL_MAX: Duration = Duration::from_secs(20);
/// Maximum wait for an answer of a node that may still be starting.
const PROBE_MAX: Duration = Duration::from_millis(500);

/// Clients for measurements.
impl Cluster {
    /// An operator's client of one node.
    pub fn client(&self, name: &str) -> Client {
        self.client_of(&[name], CALL_MAX)
    }

    /// An operator's client of several nodes, with a time limit for each call.
    pub fn client_of(&self, names: &[&str], call_max: Duration) -> Client {
        let nodes: Vec<SocketAddr> = names.iter().map(|name| self.node(name).advertise).collect();
        Store::over_tls(&nodes, self.operator(), call_max).0
    }

    /// A client of a node's Unix socket: reads only.
    pub fn local_client(&self, name: &str) -> Client {
        Store::over_socket(&self.node(name).socket, CALL_MAX).0
    }

    /// Waits until a node has applied an entry and reports no problem.
    ///
    /// # Panics
    /// If that takes longer than `within`.
    pub async fn reach(&self, name: &str, index: u64, within: Duration) {
        let (until, mut last) = (Instant::now() + within, None);
        while Instant::now() < until {
            // A new connection each time: one that failed waits before it dials again.
            if let Ok(Ok(status)) = timeout(PROBE_MAX, self.local_client(name).status()).await {
                if status.applied_index >= index && status.health == "ok" {
                    return;
                }
                last = Some((status.applied_index, status.health));
            }
            sleep(CATCH_UP_POLL_INTERVAL).await;
        }
        panic!("{name} is not at entry {index}, but at {last:?}");
    }
}

impl Store {
    /// Client over mutual TLS. A call goes to the next node when one does not answer, until `bound`; with one address,
    /// all calls go to that node.
    pub fn over_tls(nodes: &[SocketAddr], credentials: &Credentials, bound: Duration) -> Self {
        let Credentials { ca, cert, key } = credentials.clone();
        let (env, cluster) = (Env::system(), CLUSTER.parse::<ClusterId>().expect("it is a name"));
        let tls = Tls::load(&TlsFiles { ca, cert, key }, &cluster, env.clock.clone());
        let tls = tls.unwrap_or_else(|error| panic!("{error}"));
        let addresses = nodes.iter().map(SocketAddr::to_string).collect();
        Self::new(Target::Tcp { addresses, tls, roles: COPY_ROLES }, env, bound)
    }

    /// Client of a node's Unix socket: reads only.
    pub fn over_socket(path: &Path, bound: Duration) -> Self {
        Self::new(Target::Unix(path.to_owned()), Env::system(), bound)
    }

    fn new(target: Target, env: Env, deadline: Duration) -> Self {
        Self(Client::new(ClientConfig { target, env, deadline }).unwrap_or_else(|error| panic!("{error}")))
    }

    /// Asks, and records question and answer.
    pub async fn recorded(&self, tape: &Recorder, client: u32, key: &str, ask: &StoreRequest) -> Outcome {
        let pending = tape.invoke(client, key, ask.action());
        let outcome = self.ask(key, ask).await;
        pending.end(outcome);
        outcome
    }

    /// Reads a node's own copy, and records question and answer. If the process was restarted meanwhile, the answer may
    /// come from either run and is recorded for neither.
    pub async fn recorded_local(&self, tape: &Recorder, client: u32, key: &str, copy: &LocalCopy) -> Outcome {
        let ask = StoreRequest::GetLocal { copy: copy.now() };
        let pending = tape.invoke(client, key, ask.action());
        let outcome = self.ask(key, &ask).await;
        if ask != (StoreRequest::GetLocal { copy: copy.now() }) {
            return Outcome::Unknown;
        }
        pending.end(outcome);
        outcome
    }

    /// Asks.
    pub async fn ask(&self, key: &str, ask: &StoreRequest) -> Outcome {
        let answer = match ask {
            StoreRequest::Get => self.get(key, true).await,
            StoreRequest::GetLocal { .. } => self.get(key, false).await,
            StoreRequest::Write { expected, value } => self.write(key, *expected, value.as_deref()).await,
        };
        answer.unwrap_or_else(|error| match error {
            ClientError::Value(_) => Outcome::Failed,
            _ => Outcome::Unknown,
        })
    }

    async fn get(&self, key: &str, linearizable: bool) -> Result<Outcome, ClientError> {
        let request = GetRequest { linearizable, ..Client::get_request(key.to_owned()) };
        let answer = self.0.get(request).await?;
        let record = answer.found.then(|| Record { value: Value::of(&answer.value), mod_index: answer.mod_index });
        Ok(Outcome::Read { record, applied: answer.stamp.map_or(0, |stamp| stamp.applied_index) })
    }

    async fn write(&self, key: &str, expected: Option<u64>, value: Option<&[u8]>) -> Result<Outcome, ClientError> {
        let key = Key::new(key.to_owned())?;
        let conditions = expected.map(|mod_index| Condition { key: key.clone(), mod_index }).into_iter().collect();
        let op = match value {
            Some(value) => Op::Put { key, value: value.to_vec().into() },
            None => Op::Delete { key },
        };
        Ok(match self.0.write(conditions, vec![op]).await? {
            WriteOutcome::Written { index } => Outcome::Written { index },
            WriteOutcome::Unmet { index, actual, .. } => Outcome::Refused { actual, index },
        })
    }

    /// Watches from the beginning until all changes up to the index in `until` have arrived; `until` may be set while
    /// this runs. A stream that ends is opened again at the same position, at any node; one that cannot continue starts
    /// after the index that it names.
    ///
    /// # Panics
    /// If that takes longer than `bound`.
    pub async fn watch(&self, watch: &mut Watch, until: &Receiver<u64>, bound: Duration) {
        let end = Instant::now() + bound;
        let mut position = Position::default();
        while position.index < *until.borrow() {
            let ended = timeout_at(end, self.watch_once(watch, &mut position, until)).await;
            ended.unwrap_or_else(|_| panic!("{}: at {position} after {bound:?}", watch.name));
            sleep(REOPEN).await;
        }
    }

    /// One connection of a watch; updates the position. An entry is recorded when its last part has arrived.
    async fn watch_once(&self, watch: &mut Watch, position: &mut Position, until: &Receiver<u64>) {
        let Ok(mut stream) = self.0.watch(position.request(watch.prefix.clone().into())).await else { return };
        watch.items.push(WatchItem::Opened { after: position.index });
        let mut events = Vec::new();
        while position.index < *until.borrow() {
            let Ok(Some(response)) = stream.message().await else { return };
            if let Some(next) = Position::after(&response).filter(|next| next.index >= position.index) {
                *position = next;
            }
            match response.message.expect("a message says something") {
                Message::Changes(changes) => {
                    // Nodes register themselves; no client has written that.
                    let is_registry =
                        |key: &[u8]| key.starts_with(b"cluster/nodes/") || key.starts_with(b"cluster/relays/");
                    if !changes.events.is_empty() && changes.events.iter().all(|event| is_registry(&event.key)) {
                        continue;
                    }
                    events.extend(changes.events.into_iter().map(|event| Event {
                        key: String::from_utf8_lossy(&event.key).into_owned(),
                        value: (event.kind() == Kind::Put).then(|| Value::of(&event.value)),
                    }));
                    if !changes.more {
                        let events = std::mem::take(&mut events);
                        watch.items.push(WatchItem::Changes { index: changes.index, events });
                    }
                }
                Message::Progress(progress) => {
                    watch.items.push(WatchItem::Progress { applied: progress.applied_index });
                }
                // A node that is cut off, and whose clock is behind, takes its old copy for the whole store.
                Message::Resync(resync) if resync.reason.contains("ahead of this store") => return,
                Message::Resync(resync) => {
                    watch.items.push(WatchItem::Resync { oldest: resync.oldest_index });
                    let index = resync.oldest_index.max(position.index);
                    *position = Position { index, origin: response.origin.unwrap_or_default() };
                    return;
                }
            }
        }
    }

    /// Follows the log from its beginning, as a replica does, until all entries up to the index in `until` have
    /// arrived. A stream that ends is opened again after the last entry, with the chain head of the received entries.
    ///
    /// # Panics
    /// If that takes longer than `bound`, if the log forked, or if a checkpoint does not cover the entries before it.
    pub async fn tail(&self, tail: &mut Tail, until: &Receiver<u64>, bound: Duration) {
        let end = Instant::now() + bound;
        let mut position = (0, ChainHead::GENESIS);
        while position.0 < *until.borrow() {
            let ended = timeout_at(end, self.tail_once(tail, &mut position, until)).await;
            ended.unwrap_or_else(|_| panic!("{}: at {} after {bound:?}", tail.name, position.0));
            sleep(REOPEN).await;
        }
    }

    /// One connection of a tail; updates the position.
    async fn tail_once(&self, tail: &mut Tail, position: &mut (u64, ChainHead), until: &Receiver<u64>) {
        let channel = ReplicationClient::new(self.0.current_channel());
        let (after, head) = *position;
        let chain_head = if after == 0 { Default::default() } else { head.to_bytes() };
        let request = TailRequest { after_index: after, chain_head, ..TailRequest::default() };
        let mut stream = match channel.max_decoding_message_size(MESSAGE_BYTES_MAX).tail(request).await {
            Ok(answer) => answer.into_inner(),
            Err(status) => {
                assert!(![Code::DataLoss, Code::OutOfRange].contains(&status.code()), "{}: {status}", tail.name);
                return;
            }
        };
        tail.items.push(TailItem::Opened { after });
        while position.0 < *until.borrow() {
            let Ok(Some(message)) = stream.message().await else { return };
            let frame = Frame::decode(&message.frame).expect("a node sends whole frames");
            for (index, entry) in (frame.after_index + 1..).zip(&frame.entries) {
                *position = (index, position.1.next(index, entry.term, &entry.payload));
                let content = [&entry.term.to_le_bytes(), &entry.payload[..]].concat();
                tail.items.push(TailItem::Entry { index, content: Value::of(&content) });
            }
            let checkpoint = frame.checkpoint.decode_body().expect("a node sends whole checkpoints");
            tail.items.push(TailItem::Checkpoint { index: checkpoint.index });
            let covered = (checkpoint.index, checkpoint.chain_head);
            assert_eq!(covered, *position, "{}: a checkpoint of another log", tail.name);
        }
    }
}
