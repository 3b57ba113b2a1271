//! Fetches the values that a node in cache mode lacks from the nodes that store them.
//!
//! Flow: a miss waits for its caller's turn, joins the fetch of the same value if there is one, and asks one peer after
//! the other: the upstreams, then the voters, those that failed lately last. The value is offered to the cache.
//! Invariant: a value is returned or stored only if it has the hash in this node's verified state, so no peer is
//! trusted. A miss ends within [`MISS_MS_MAX`].

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::RECORD_BYTES_MAX;
use cinnabar_kv_api::namespace::Action;
use cinnabar_kv_api::proto::ReadRecordRequest;
use cinnabar_kv_api::proto::replication_client::ReplicationClient;
use cinnabar_kv_api::{Command, Entry};
use cinnabar_runtime::{Caller, simulation};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Code;
use tonic::transport::Channel;

use crate::limits::{
    CALLER_FETCHES_MAX, FETCH_ANSWER_MS_MAX, FETCH_BEHIND_MS_MAX, FETCHES_MAX, HINTS_MAX, MISS_MS_MAX, PEER_AVOIDED_MS,
    PEER_SKIPPED_MS, PEERS_LISTED_MS, REQUEST_FETCHES_MAX, STORED_KEY_BYTES_MAX,
};
use crate::log::LogEntry;
use crate::metrics::{Metrics, count_limited};
use crate::namespaces::{Collector, MissError};
use crate::state::namespace::PART_BYTES;
use crate::state::{Selection, State, ValueHash};
use crate::store::{Absent, StoreError};
use crate::value_cache::{PartKey, ValueCache};

/// Largest answer of a peer: a value, its index and their framing.
const ANSWER_BYTES_MAX: usize = RECORD_BYTES_MAX + 64;

/// Lists the addresses of the nodes to ask, the nearest first, with channels that connect at their first request.
pub type ListPeers = Box<dyn Fn() -> Vec<(String, Channel)> + Send + Sync>;
type Flight = OnceCell<Result<Bytes, MissError>>;

#[derive(Clone)]
struct Peer {
    address: String,
    channel: Channel,
    /// Its last failure, unless it has sent a value since.
    failure: Option<(Instant, MissError)>,
}

/// The cache of a node, and the fetches that fill it.
pub struct Fetcher {
    cache: Arc<ValueCache>,
    list_peers: ListPeers,
    /// The peers, and the time at which they are listed again.
    peers: Mutex<(Vec<Peer>, Instant)>,
    flights: Mutex<HashMap<ValueHash, Weak<Flight>>>,
    turns: Semaphore,
    turns_of_callers: Mutex<HashMap<Caller, Weak<Semaphore>>>,
    /// Allows one list of hints at a time.
    warming: Arc<Semaphore>,
    metrics: Metrics,
}

/// The object that all present users of a key share.
fn shared<K: Eq + Hash, V>(map: &Mutex<HashMap<K, Weak<V>>>, key: K, create: impl FnOnce() -> V) -> Arc<V> {
    let mut map = map.lock();
    map.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
        let created = Arc::new(create());
        map.retain(|_, other| other.strong_count() > 0);
        map.insert(key, Arc::downgrade(&created));
        created
    })
}

/// Requests a value from one peer, and verifies it.
async fn request(channel: Channel, absent: &Absent, request: ReadRecordRequest) -> Result<Bytes, (MissError, String)> {
    let mut client = ReplicationClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
    let answer = timeout(Duration::from_millis(FETCH_ANSWER_MS_MAX), client.read_record(request)).await;
    let answer = answer.map_err(|_| (MissError::Unreachable, format!("no answer within {FETCH_ANSWER_MS_MAX} ms")))?;
    let answer = answer.map_err(|status| {
        let error = match status.code() {
            Code::NotFound => MissError::Trimmed,
            Code::FailedPrecondition | Code::DataLoss => MissError::NotStored,
            Code::DeadlineExceeded => MissError::Behind,
            Code::ResourceExhausted => MissError::Busy,
            _ => MissError::Unreachable,
        };
        (error, status.message().to_owned())
    })?;
    let value = answer.into_inner().value;
    if (value.len() == absent.length && blake3::hash(&value) == absent.hash)
        || simulation::is_planted("fetch-not-verified")
    {
        // A slice would keep its whole message in memory.
        return Ok(Bytes::copy_from_slice(&value));
    }
    Err((MissError::Wrong, "its value does not have the stored hash".to_owned()))
}

impl Fetcher {
    /// Creates the fetcher of a cache.
    pub fn new(cache: Arc<ValueCache>, list_peers: ListPeers, metrics: Metrics) -> Self {
        Self {
            cache,
            list_peers,
            peers: Mutex::new((Vec::new(), Instant::now())),
            flights: Mutex::default(),
            turns: Semaphore::new(FETCHES_MAX),
            turns_of_callers: Mutex::default(),
            warming: Arc::new(Semaphore::new(1)),
            metrics,
        }
    }

    /// The cache.
    pub fn cache(&self) -> &Arc<ValueCache> {
        &self.cache
    }

    /// Adds the values that a request lacks to its collector; returns whether it lacked any.
    ///
    /// # Errors
    /// The [`MissError`] of the first value that was not fetched.
    pub async fn complete(self: &Arc<Self>, collector: &Arc<Collector>, caller: &Caller) -> Result<bool, MissError> {
        let absent = collector.take_absent();
        if absent.is_empty() {
            return Ok(false);
        }
        let turns = shared(&self.turns_of_callers, caller.clone(), || Semaphore::new(CALLER_FETCHES_MAX));
        // Tasks, because the stream of a slow reader is not polled, and others may wait for the same value.
        let (mut absent, mut running) = (absent.into_iter(), JoinSet::new());
        loop {
            for absent in absent.by_ref().take(REQUEST_FETCHES_MAX - running.len()) {
                let (this, turns, collector) = (self.clone(), turns.clone(), collector.clone());
                running.spawn(async move { this.miss(absent, &turns, &collector).await });
            }
            let Some(ended) = running.join_next().await else { return Ok(true) };
            ended.unwrap_or(Err(MissError::Unreachable))?;
        }
    }

    async fn miss(&self, absent: Absent, turns: &Semaphore, collector: &Collector) -> Result<(), MissError> {
        self.cache.note_miss(&absent.hash);
        let deadline = Instant::now() + Duration::from_millis(MISS_MS_MAX);
        // Before the fetch is joined: another caller must not wait behind this caller's queue.
        let _turn = timeout_at(deadline, turns.acquire()).await.map_err(|_| self.limited())?;
        let value = self.fetch(&absent, true, deadline).await?;
        collector.add(&absent.key, value);
        Ok(())
    }

    async fn fetch(&self, absent: &Absent, is_miss: bool, deadline: Instant) -> Result<Bytes, MissError> {
        let flight = shared(&self.flights, absent.hash, Flight::new);
        let result = timeout_at(deadline, flight.get_or_init(|| self.ask_peers(absent, is_miss))).await;
        let is_full = self.turns.available_permits() == 0;
        result.map_err(|_| if is_full { self.limited() } else { self.count(MissError::Unreachable) })?.clone()
    }

    async fn ask_peers(&self, absent: &Absent, is_miss: bool) -> Result<Bytes, MissError> {
        let key = PartKey::parse(&absent.key).ok_or(MissError::NotStored)?;
        let _turn = self.turns.acquire().await;
        let mut worst: Option<MissError> = None;
        for Peer { address, channel, failure } in self.peers() {
            if let Some((at, error @ (MissError::Unreachable | MissError::Wrong))) = failure
                && at.elapsed() < Duration::from_millis(PEER_SKIPPED_MS)
            {
                worst = worst.max(Some(error));
                continue;
            }
            let wanted = ReadRecordRequest { key: absent.key.clone(), at_least: key.written, is_miss };
            let asked = Instant::now();
            match request(channel, absent, wanted).await {
                Ok(value) => {
                    self.set_failure(&address, None);
                    if self.cache.offer(&key, &absent.hash, &value) && !is_miss {
                        self.metrics.value_cache_warmed.increment(1);
                    }
                    return Ok(value);
                }
                Err((error, problem)) => {
                    worst = worst.max(Some(self.count(error)));
                    // Peers that refuse slowly would use up the time of every miss.
                    let is_slow = asked.elapsed() > Duration::from_millis(FETCH_BEHIND_MS_MAX);
                    if (is_slow || matches!(error, MissError::Unreachable | MissError::Wrong | MissError::Behind))
                        && self.set_failure(&address, Some((Instant::now(), error))) != Some(error)
                    {
                        tracing::warn!(peer = %address, reason = error.reason(), %problem, "cannot fetch a value");
                    }
                }
            }
        }
        Err(worst.unwrap_or(MissError::Unreachable))
    }

    fn count(&self, error: MissError) -> MissError {
        self.metrics.fetch_failed(error.reason());
        error
    }

    /// Counts a miss that has waited in vain under a limit of this node.
    fn limited(&self) -> MissError {
        count_limited("fetches");
        self.count(MissError::Busy)
    }

    /// Replaces the last failure of a peer; returns the kind of the one before.
    fn set_failure(&self, address: &str, failure: Option<(Instant, MissError)>) -> Option<MissError> {
        let mut peers = self.peers.lock();
        let peer = peers.0.iter_mut().find(|peer| peer.address == address)?;
        std::mem::replace(&mut peer.failure, failure).map(|(_, error)| error)
    }

    /// The peers in the order in which they are asked. A connection that works stays open.
    fn peers(&self) -> Vec<Peer> {
        let mut guard = self.peers.lock();
        let (peers, due) = &mut *guard;
        if Instant::now() >= *due {
            let known = std::mem::take(peers);
            for (address, channel) in (self.list_peers)() {
                peers.push(match known.iter().find(|peer| peer.address == address) {
                    Some(peer) if peer.failure.is_none() => peer.clone(),
                    other => Peer { address, channel, failure: other.and_then(|peer| peer.failure) },
                });
            }
            *due = Instant::now() + Duration::from_millis(PEERS_LISTED_MS);
        }
        let (mut ordered, avoided) = (peers.clone(), Duration::from_millis(PEER_AVOIDED_MS));
        ordered.sort_by_key(|peer| peer.failure.map(|(at, _)| at).filter(|at| at.elapsed() < avoided));
        ordered
    }

    /// Fetches, in the background, the values with these stored keys that the cache has room for. The keys are an
    /// upstream's unverified claim that other nodes have missed them, so they count as no read.
    pub fn warm(self: &Arc<Self>, state: &State, hints: &[Bytes]) {
        let Ok(permit) = self.warming.clone().try_acquire_owned() else { return };
        let is_new = |key: &[u8]| PartKey::parse(key).is_some_and(|key| !self.cache.has_version(&key));
        let (snapshot, mut wanted) = (state.snapshot(), Vec::new());
        for key in hints.iter().take(HINTS_MAX).filter(|key| key.len() <= STORED_KEY_BYTES_MAX) {
            if state.selection().leaves_out_value(key)
                && is_new(key)
                && let Ok(Some(entry)) = snapshot.entry(key)
                && let Err(StoreError::Absent(absent)) = snapshot.value(key, entry)
            {
                wanted.push(*absent);
            }
        }
        let this = self.clone();
        tokio::spawn(async move {
            let _permit = permit;
            for absent in wanted {
                let deadline = Instant::now() + Duration::from_millis(MISS_MS_MAX);
                if this.cache.has_room(&absent.hash, absent.length)
                    && this.fetch(&absent, false, deadline).await.is_err()
                {
                    return;
                }
            }
        });
    }

    /// Stores the new versions of cached values that these verified entries contain.
    pub fn keep_written(&self, selection: &Selection, entries: &[LogEntry]) {
        for entry in entries {
            let body = entry.payload.strip_prefix(&[Entry::COMMAND]);
            let Some(Ok(Command::Namespace(command))) = body.map(Command::decode) else { continue };
            let (Action::Write { edits, .. } | Action::Load { edits, .. }) = &command.action else { continue };
            let namespace = command.name.as_str().as_bytes();
            for edit in edits.iter().filter(|_| selection.caches(namespace)) {
                for (part, value) in (0..).zip(edit.value.as_deref().unwrap_or_default().chunks(PART_BYTES)) {
                    self.cache.replace(&PartKey { namespace, written: entry.point.index, key: &edit.key, part }, value);
                }
            }
        }
    }
}
