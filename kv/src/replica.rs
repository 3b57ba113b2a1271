//! A copy outside Raft: it follows an upstream's frames, accepts only what a voter signed, and feeds other nodes.
//!
//! Flow of a frame: `tail` receives it, [`verify::Verifier`] checks signature and chain, [`Local::apply_if`] applies it
//! if the state hash matches the signed one, the log keeps its bytes for downstreams, the feed passes them on. If the
//! state hash does not match, this node stops serving the state and fetches another from the next upstream. It follows
//! one store, and changes to another only by an operator's command or a history that the authority signed
//! (`replica/history.rs`).

mod cache;
mod discovery;
mod history;
mod join;
pub mod upstream;
pub mod verify;

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::{MESSAGE_BYTES_MAX, SCAN_BYTES_MAX};
use cinnabar_kv_api::proto::replication_client::ReplicationClient;
use cinnabar_kv_api::proto::{self, TailRequest};
use cinnabar_kv_api::{Checkpoint, Frame, SignedCheckpoint, StoreId};
use cinnabar_runtime::mtls::{certificate_rejection, is_same_fault};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Backoff, Clock, Env, NodeName, Shutdown, Tls, fs};
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::feed::{Checkpoints, Feed};
use crate::limits::{
    DISK_RESERVE_BYTES, RELAY_SNAPSHOT_MS_MAX, SNAPSHOT_REFUSED_MS, TICK_MS, UPSTREAM_BEHIND_MS_MAX,
    UPSTREAM_SILENT_MS_MAX, UPSTREAM_STILL_MS_MAX, VOTERS_AFTER_MS, VOTERS_LEARNT_MAX,
};
use crate::local::{CheckpointFile, Local, ReadError};
use crate::log::{Log, LogPoint};
use crate::metrics::Metrics;
use crate::milestones::{Milestone, Milestones};
use crate::raft::stored_membership;
use crate::relays::Discovery;
use crate::relays::choice::Candidates;
use crate::snapshot;
use crate::snapshot_files::{Fetch, client};
use crate::state::scan::ScanError;
use crate::state::{Point, Read, Record};
use crate::store::StoreError;
use history::Histories;
use upstream::{Expected, Upstreams};
use verify::{Rejection, Verifier};

/// Records that an in-process scan reads at once.
const SCAN_RECORDS: usize = 256;
/// Largest number of node names between a voter and a replica that are stored: information from an upstream, not
/// verified.
const PATH_NAMES_MAX: usize = 16;
/// Limits of the pause after every upstream has failed once.
const RECONNECT_FIRST: Duration = Duration::from_millis(50);
const RECONNECT_MAX: Duration = Duration::from_secs(2);
/// Pause of a replica that cannot read the log any further.
const UPGRADE_PAUSE: Duration = Duration::from_secs(30);

/// Reason why the tail of one upstream ended.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TailEnd {
    /// An error of the upstream or of the connection to it.
    #[error("{}: {}", .0.code(), .0.message())]
    Upstream(#[from] Status),
    /// The upstream sent nothing for too long.
    #[error("no frame and no heartbeat for {UPSTREAM_SILENT_MS_MAX} ms")]
    Silent,
    /// The upstream is too far behind.
    #[error("its newest checkpoint is {0} ms old")]
    Behind(u64),
    /// The upstream has lost the cluster, or was removed from it.
    #[error("cut off from the cluster: no newer checkpoint for {0} ms")]
    CutOff(u64),
    /// The upstream sent data that failed verification.
    #[error("rejected: {0}")]
    Unverified(#[from] Rejection),
    /// This node's state hash does not match the signed one.
    #[error("state hash mismatch at entry {0}")]
    WrongState(u64),
    /// This node's state has damage that no copy of a record repairs. Its other records are still served.
    #[error("this node's state is damaged: fetching a snapshot")]
    Damaged,
    /// A better upstream answers again.
    #[error("returning to a preferred upstream")]
    Better,
    /// A registered relay is a better upstream.
    #[error("changing to a relay that is nearer or more current")]
    BetterRelay,
    /// A snapshot was unusable.
    #[error(transparent)]
    Snapshot(#[from] snapshot::SnapshotError),
    /// The log continues in a format that this version cannot read. What was applied is still served.
    #[error("{0}")]
    Newer(String),
    /// This node's disk is nearly full. What was applied is still served.
    #[error("this node's disk is nearly full: it follows no upstream until there is room")]
    DiskFull,
    /// An error of this node's own disk: the process must end.
    #[error("this node's disk: {0}")]
    Own(String),
}

impl TailEnd {
    /// Would a new attempt soon end in the same way, and cost much?
    fn is_refusal(&self) -> bool {
        match self {
            Self::Upstream(status) => status.code() == Code::ResourceExhausted,
            // The next snapshot will have the same format, and each costs a complete transfer.
            Self::Snapshot(snapshot::SnapshotError::Store(StoreError::Newer { .. })) => true,
            _ => false,
        }
    }

    /// Does the upstream follow another store than this node?
    fn is_of_another_store(&self) -> bool {
        match self {
            Self::Upstream(status) => status.code() == Code::FailedPrecondition,
            Self::Unverified(why) => matches!(why, Rejection::Foreign { .. }),
            _ => false,
        }
    }
}

/// The newest checkpoint and its log index, for the feed.
#[derive(Default)]
pub struct LatestCheckpoint(Mutex<Option<(u64, SignedCheckpoint)>>);

/// Source of the feed's checkpoints. It withholds those of revoked voters, which downstreams refuse.
struct FeedCheckpoints {
    latest: Arc<LatestCheckpoint>,
    verifier: Arc<Verifier>,
    tls: Arc<Tls>,
}

impl Checkpoints for FeedCheckpoints {
    fn tip(&self) -> Option<(u64, SignedCheckpoint)> {
        self.latest.0.lock().clone().filter(|(_, signed)| !self.tls.is_revoked(&signed.certificate))
    }

    fn at(&self, milestone: &Milestone) -> Option<SignedCheckpoint> {
        SignedCheckpoint::decode(&milestone.payload).ok().filter(|signed| !self.tls.is_revoked(&signed.certificate))
    }

    fn store_id(&self) -> Option<StoreId> {
        self.verifier.store_id()
    }
}

/// Parameters of a new replica.
pub struct ReplicaParams {
    /// Its copy.
    pub local: Arc<Local>,
    /// The entries that it passes on.
    pub log: Log,
    /// Milestones of that log.
    pub milestones: Arc<Milestones>,
    /// Directory for fetched snapshots.
    pub fetch_dir: PathBuf,
    /// File with its newest checkpoint.
    pub checkpoint_file: CheckpointFile,
    /// Store to follow from now on, whichever was followed before: an operator's command.
    pub follow: Option<StoreId>,
    /// `host:port`, the preferred one first.
    pub upstreams: Vec<String>,
    /// Its part in discovery.
    pub discovery: Discovery,
    /// Clocks and dialing.
    pub env: Env,
    /// Identity, certificate and key.
    pub tls: Arc<Tls>,
    /// Metrics.
    pub metrics: Metrics,
}

/// A replica.
pub struct Replica {
    local: Arc<Local>,
    log: Log,
    milestones: Arc<Milestones>,
    fetch_dir: PathBuf,
    checkpoint_file: CheckpointFile,
    /// Time at which a checkpoint was last written to that file.
    kept_at: Mutex<Option<Instant>>,
    verifier: Arc<Verifier>,
    histories: Histories,
    latest: Arc<LatestCheckpoint>,
    feed: Arc<Feed>,
    passed: watch::Sender<u64>,
    upstreams: Upstreams,
    discovery: Discovery,
    relays: Mutex<Candidates>,
    path: Mutex<Vec<String>>,
    /// Address of the upstream that is followed or tried, and the connection to it.
    connected: Mutex<Option<(String, Channel)>>,
    /// Allows one frame at a time, and none while the point of a snapshot is read.
    frames: Mutex<()>,
    /// The state must be replaced before further entries are applied.
    needs_snapshot: AtomicBool,
    /// This process has asked for a snapshot. If that failed, it takes the log, however long that is.
    has_fetched: AtomicBool,
    env: Env,
    tls: Arc<Tls>,
    metrics: Metrics,
}

/// Reads a copy within its process, without a socket; waits only for the store itself. Cheap to clone.
#[derive(Clone)]
pub struct Reader {
    local: Arc<Local>,
    clock: Arc<dyn Clock>,
}

impl Reader {
    /// Creates a reader of this node's copy.
    pub fn new(local: Arc<Local>, clock: Arc<dyn Clock>) -> Self {
        Self { local, clock }
    }

    /// Reads a key of 1 to 512 bytes.
    ///
    /// # Errors
    /// [`ReadError`]: no verified state to serve, a wrong key length, or damaged bytes.
    pub fn get(&self, key: &[u8]) -> Result<Read, ReadError> {
        self.local.get(key)
    }

    /// Calls `each` with every record under a prefix, in key order, all as of one log index, which it returns; ends
    /// early if `each` returns false.
    ///
    /// # Errors
    /// [`ScanError`] if too many writes overtook the scan, if the store failed, or if there is no verified state to
    /// serve.
    pub fn scan(&self, prefix: &[u8], mut each: impl FnMut(&Bytes, &Record) -> bool) -> Result<u64, ScanError> {
        let unserved = |error: ReadError| StoreError::Damaged { what: "state", problem: error.to_string() };
        self.local.check_serving().map_err(unserved)?;
        let state = self.local.state();
        let scan = state.open_scan(self.clock.unix_ms())?;
        let mut after = Bytes::new();
        let result = loop {
            let now = self.clock.unix_ms();
            match state.scan_page(scan, now, prefix, &after, SCAN_RECORDS, SCAN_BYTES_MAX) {
                Err(error) => break Err(error),
                Ok(page) => {
                    let goes_on = page.records.iter().all(|(key, record)| each(key, record));
                    match page.records.last() {
                        Some((last, _)) if goes_on && !page.done => after = last.clone(),
                        _ => break Ok(page.at_index),
                    }
                }
            }
        };
        state.close_scan(scan);
        result
    }
}

fn own(error: impl std::fmt::Display) -> TailEnd {
    TailEnd::Own(error.to_string())
}

/// Makes the log end where the state is, because the state is verified and stored. A log that does not lead there
/// restarts, and its milestones with it.
fn align(log: &Log, milestones: &Milestones, applied: LogPoint) -> io::Result<()> {
    if log.head_at(applied.index) != Some(applied.head) {
        log.restart(applied, Box::new(|_| {}));
        return milestones.clear();
    }
    if log.last().index > applied.index {
        log.truncate_after(applied.index, Box::new(|_| {}))?;
    }
    milestones.truncate_after(applied.index);
    Ok(())
}

/// Names and addresses of the voters in the newest membership that a copy has. Each node has them in a different order,
/// so that not all ask the same one.
fn voters(point: &Point, us: &NodeName) -> Vec<(NodeName, String)> {
    let Ok(stored) = stored_membership(point) else { return Vec::new() };
    let votes: BTreeSet<u64> = stored.membership().voter_ids().collect();
    let nodes = stored.membership().nodes().filter(|(id, _)| votes.contains(id));
    let named = nodes.filter_map(|(_, node)| Some((node.name.parse::<NodeName>().ok()?, node.address.clone())));
    let mut voters: Vec<_> = named.take(VOTERS_LEARNT_MAX).collect();
    voters.sort_by_cached_key(|(name, _)| {
        let mut hasher = DefaultHasher::new();
        (us.as_str(), name.as_str()).hash(&mut hasher);
        hasher.finish()
    });
    voters
}

impl Replica {
    /// Opens a replica; [`Replica::run`] makes it follow.
    ///
    /// # Errors
    /// I/O errors; [`io::ErrorKind::InvalidData`] if the stored files contradict each other.
    pub fn open(params: ReplicaParams) -> io::Result<Arc<Self>> {
        let point = params.local.point();
        let kept = params.checkpoint_file.load(&params.tls)?;
        let seen = kept.as_ref().and_then(|signed| signed.decode_body().ok());
        let followed = params.follow.or(point.store_id()).or(seen.as_ref().map(|c| c.store_id));
        let seen = seen.filter(|seen| Some(seen.store_id) == followed);
        let verifier = Arc::new(Verifier::new(params.tls.clone(), params.env.clock.clone(), seen.clone(), followed));
        // The state of an interrupted process, an old disk, or another store than the one to follow.
        let behind = seen.as_ref().is_some_and(|seen| seen.index > point.applied.index);
        let is_reselected = params.local.state().selection() != params.local.selection();
        if behind || is_reselected || point.store.as_ref().is_some_and(|(_, id)| Some(*id) != followed) {
            params.local.set_stale(true);
        }
        align(&params.log, &params.milestones, point.applied)?;
        let dir = params.checkpoint_file.dir().cloned();
        let histories = Histories::open(dir, params.tls.clone(), params.env.clock.clone())?;
        let latest = Arc::new(LatestCheckpoint::default());
        if let (Some(signed), Some(seen)) = (kept, &seen) {
            params.local.note_checkpoint(seen.unix_ms, seen.committed);
            if seen.index == point.applied.index && params.local.agrees_with(seen) {
                *latest.0.lock() = Some((seen.index, signed));
            }
        }
        let passed = FeedCheckpoints { latest: latest.clone(), verifier: verifier.clone(), tls: params.tls.clone() };
        let downstreams = params.discovery.downstreams();
        let feed =
            Feed::new(params.log.clone(), params.milestones.clone(), passed, downstreams, params.metrics.clone());
        let replica = Arc::new(Self {
            passed: watch::Sender::new(point.applied.index),
            upstreams: Upstreams::new(params.upstreams),
            discovery: params.discovery,
            relays: Mutex::new(Candidates::new(params.tls.identity().clone(), params.discovery.below_tier(true))),
            path: Mutex::default(),
            connected: Mutex::default(),
            frames: Mutex::new(()),
            needs_snapshot: AtomicBool::new(is_reselected),
            has_fetched: AtomicBool::new(false),
            local: params.local,
            log: params.log,
            milestones: params.milestones,
            fetch_dir: params.fetch_dir,
            checkpoint_file: params.checkpoint_file,
            kept_at: Mutex::default(),
            verifier,
            histories,
            latest,
            feed,
            env: params.env,
            tls: params.tls,
            metrics: params.metrics,
        });
        // The previous process may have ended after it stored the state and before it stored its history.
        replica.keep_history()?;
        Ok(replica)
    }

    /// The feed for its downstreams.
    pub fn feed(&self) -> &Arc<Feed> {
        &self.feed
    }

    /// Its log.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The upstreams and their condition.
    pub fn upstreams(&self) -> &Upstreams {
        &self.upstreams
    }

    /// The relays that it has measured last, except the one that it follows.
    pub fn other_relays(&self) -> Vec<proto::Upstream> {
        self.relays.lock().describe()
    }

    /// Its part in discovery.
    pub fn discovery(&self) -> Discovery {
        self.discovery
    }

    /// Names of the nodes between a voter and this one, the voter first.
    pub fn path(&self) -> Vec<String> {
        self.path.lock().clone()
    }

    /// The connection to the upstream that is followed or tried.
    pub(crate) fn upstream_channel(&self) -> Option<Channel> {
        self.connected.lock().as_ref().map(|(_, channel)| channel.clone())
    }

    /// The store that it follows.
    pub fn store_id(&self) -> Option<StoreId> {
        self.verifier.store_id()
    }

    /// A checkpoint for a dump at this point, if one was received there.
    pub fn witness(&self, point: &Point) -> Option<SignedCheckpoint> {
        let latest = self.latest.0.lock();
        latest.as_ref().filter(|(index, _)| *index == point.applied.index).map(|(_, signed)| signed.clone())
    }

    /// Addresses of the nearest relays, then of its upstreams and of the other voters, with channels that connect at
    /// their first request.
    pub(crate) fn peers(&self) -> Vec<(String, Channel)> {
        let nearest = self.relays.lock().nearest(self.env.clock.now());
        let mut peers: Vec<_> =
            nearest.into_iter().map(|(node, address)| (Some(Expected::of(&node)), address)).collect();
        let voters = voters(&self.local.point(), &self.tls.identity().name);
        let voters = voters.into_iter().map(|(name, address)| (Some(Expected::voter(name)), address));
        for (expected, address) in self.upstreams.addresses().into_iter().chain(voters) {
            if peers.iter().all(|(_, known)| *known != address) {
                peers.push((expected, address));
            }
        }
        peers.into_iter().map(|(expected, address)| (address.clone(), self.channel(&address, expected))).collect()
    }

    fn channel(&self, address: &str, expected: Option<Expected>) -> Channel {
        let roles = Expected::roles(expected.as_ref());
        self.tls.channel(address, roles, expected.map(|expected| expected.name), self.env.net.clone())
    }

    /// Replaces a damaged state by a snapshot. The old state is served until then, marked stale.
    pub(crate) fn request_snapshot(&self) {
        self.needs_snapshot.store(true, Ordering::Release);
    }

    /// Follows upstreams until shutdown.
    ///
    /// # Errors
    /// [`TailEnd::Own`]: this process must end.
    pub async fn run(self: Arc<Self>, shutdown: Shutdown) -> Result<(), TailEnd> {
        let feed = self.feed.clone().run(self.passed.subscribe(), self.env.clock.clone(), shutdown.clone());
        shutdown.spawn(feed);
        shutdown.spawn(self.clone().probe(shutdown.clone()));
        if !self.discovery.is_pinned {
            shutdown.spawn(self.clone().discover(shutdown.clone()));
        }
        let mut backoff = Backoff::new(RECONNECT_FIRST, RECONNECT_MAX, self.env.rng.clone());
        let (mut last, mut certificate) = (String::new(), None);
        let mut refused = false;
        // Set when the log needs a newer version: only an upgrade helps.
        let mut newer = None;
        while shutdown.run_or_stop(self.wait_for_room()).await.is_some() && !shutdown.is_triggered() {
            let (chosen, address) = self.choose();
            let reached = self.local.applied_index();
            let Some(end) = shutdown.run_or_stop(self.follow(chosen, &address, newer.is_some())).await else {
                return Ok(());
            };
            if let TailEnd::Newer(problem) = &end {
                newer = Some(problem.clone());
            }
            // A relay that refuses is avoided, and delays no other upstream.
            refused |= end.is_refusal() && !self.follows_relay();
            let is_failure = !matches!(end, TailEnd::BetterRelay | TailEnd::DiskFull);
            certificate = match &end {
                // The rejection came before the request, which may only see that the connection has ended.
                TailEnd::Upstream(status) if status.code() == Code::Cancelled => {
                    certificate_rejection(status).or(certificate)
                }
                TailEnd::Upstream(status) => certificate_rejection(status),
                _ => None,
            };
            let problem = match end {
                TailEnd::Own(problem) => return Err(TailEnd::Own(problem)),
                end => certificate.clone().or_else(|| newer.clone()).unwrap_or_else(|| end.to_string()),
            };
            if self.local.applied_index() > reached {
                backoff.reset();
            }
            if problem != last && !(certificate.is_some() && is_same_fault(&problem, &last)) {
                tracing::warn!(upstream = %address, %problem, "left an upstream");
                last.clone_from(&problem);
            }
            self.leave(chosen, problem, is_failure);
            // Every upstream is tried once without a pause; then there is a pause. If an upgrade is needed, no upstream
            // can help.
            if newer.is_some() || self.upstreams.tried_all() {
                // An upstream that just refused for lack of room will hardly have any a moment later.
                let refused = std::mem::take(&mut refused);
                let pause = match (newer.is_some(), refused) {
                    (true, _) => UPGRADE_PAUSE,
                    (false, true) => Duration::from_millis(SNAPSHOT_REFUSED_MS),
                    (false, false) => backoff.next_delay(),
                };
                let Some(()) = shutdown.run_or_stop(tokio::time::sleep(pause)).await else { return Ok(()) };
            }
        }
        Ok(())
    }

    /// Can this node store more entries? A write that fails would end the process, and with it all local reads.
    fn has_room(&self) -> bool {
        self.local.dir().is_none_or(|dir| !fs::free_bytes(dir).is_ok_and(|free| free < DISK_RESERVE_BYTES / 2))
    }

    async fn wait_for_room(&self) {
        while !self.has_room() {
            tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        }
    }

    /// Position and address of the next upstream: the best relay, or else the next one in the list.
    fn choose(&self) -> (usize, String) {
        self.learn_voters();
        let relay = self.relays.lock().choose(self.env.clock.now());
        match relay {
            Some((node, address)) => (self.upstreams.add_relay(&node, address.clone()), address),
            None => self.upstreams.choose(),
        }
    }

    fn leave(&self, chosen: usize, problem: String, is_failure: bool) {
        self.relays.lock().left(is_failure.then_some(problem.as_str()), self.env.clock.now());
        self.upstreams.left(chosen, problem);
        if !is_failure {
            self.upstreams.rewind();
        }
        self.metrics.upstream_changes.increment(1);
    }

    /// Follows one upstream until an error or a better upstream ends it. `newer`: the log continues in a format that
    /// this version cannot read.
    async fn follow(&self, chosen: usize, address: &str, newer: bool) -> TailEnd {
        let channel = self.channel(address, self.upstreams.expected(chosen));
        *self.connected.lock() = Some((address.to_owned(), channel.clone()));
        let mut client = client(channel);
        loop {
            let end = self.follow_store(chosen, address, newer, &mut client).await;
            // Happens once for each history that is newer than all before it.
            if !end.is_of_another_store() || !self.changes_store(&mut client).await {
                return end;
            }
        }
    }

    async fn follow_store(
        &self,
        chosen: usize,
        address: &str,
        newer: bool,
        client: &mut ReplicationClient<Channel>,
    ) -> TailEnd {
        // A state of another store than the one to follow is served, marked stale, until the new one is there.
        let state_store = self.local.point().store_id();
        let foreign = state_store.is_some() && state_store != self.verifier.store_id();
        // At most one snapshot per attempt with an upstream: an upstream that offers only snapshots would keep this
        // node behind.
        let mut fetched = self.local.is_wrong() || foreign || self.needs_snapshot.load(Ordering::Acquire);
        if fetched && let Err(end) = self.fetch(client).await {
            return end;
        }
        // After another snapshot, the log would continue in the same format, and soon be purged again.
        fetched |= newer;
        // Any replica can register as a relay. It must not send a node that is current into a snapshot.
        fetched |= self.follows_relay() && self.local.behind_ms(self.env.clock.unix_ms()) <= UPSTREAM_BEHIND_MS_MAX;
        loop {
            match self.tail(chosen, client).await {
                // The log is purged there, or one of the two logs is wrong: fetch the whole state, then follow the log.
                // The upstream may be the wrong one, but its snapshot is verified, so it can be asked.
                TailEnd::Upstream(status) if !fetched && matches!(status.code(), Code::OutOfRange | Code::DataLoss) => {
                    if status.code() == Code::DataLoss {
                        self.metrics.alarm.set(1.0);
                        tracing::error!(upstream = %address, %status, "an upstream's log has diverged");
                    }
                    fetched = true;
                    if let Err(end) = self.fetch(client).await {
                        return end;
                    }
                }
                end => return end,
            }
        }
    }

    async fn tail(&self, chosen: usize, client: &mut ReplicationClient<Channel>) -> TailEnd {
        let applied = self.local.point().applied;
        let store_id = self.verifier.store_id().map_or(Bytes::new(), |id| id.to_bytes());
        let chain_head = if applied.index > 0 { applied.head.to_bytes() } else { Bytes::new() };
        let below_tier = self.discovery.below_tier(self.follows_relay());
        let wants_missed = self.local.fetcher().is_some();
        let prefers_snapshot = applied.index == 0 && !self.has_fetched.load(Ordering::Acquire);
        let after_index = applied.index;
        let request = TailRequest { store_id, after_index, chain_head, wants_missed, below_tier, prefers_snapshot };
        let silent = Duration::from_millis(UPSTREAM_SILENT_MS_MAX);
        let frames = match tokio::time::timeout(silent, client.tail(request)).await {
            Ok(Ok(frames)) => frames.into_inner(),
            Ok(Err(status)) => return status.into(),
            Err(_) => return TailEnd::Silent,
        };
        self.upstreams.following(chosen);
        let mut newest = (self.local.checkpoint_ms(), self.env.clock.now());
        let mut frames = frames.fuse().peekable();
        loop {
            let message = match tokio::time::timeout(silent, frames.next()).await {
                Ok(Some(Ok(message))) => message,
                Ok(None) => return Status::unavailable("the upstream ended the stream").into(),
                Ok(Some(Err(status))) => return status.into(),
                Err(_) => return TailEnd::Silent,
            };
            if !self.has_room() {
                return TailEnd::DiskFull;
            }
            let waiting = join::waiting(message.frame, &mut frames);
            match self.receive(chosen, &waiting, message.path) {
                Err(end) => return end,
                // Old entries come with old checkpoints: this node is catching up.
                Ok(applied) if applied || self.local.checkpoint_ms() > newest.0 => {
                    newest = (self.local.checkpoint_ms(), self.env.clock.now());
                    self.upstreams.brought(chosen, newest.1);
                }
                Ok(_) => {
                    let still = self.env.clock.now().duration_since(newest.1);
                    if still > self.still_max() {
                        // There may be another upstream by now.
                        self.learn_voters();
                        if self.upstreams.has_other(chosen) {
                            return TailEnd::CutOff(u64::try_from(still.as_millis()).unwrap_or(u64::MAX));
                        }
                    }
                }
            }
            if let Some(fetcher) = self.local.fetcher().filter(|_| !message.missed.is_empty()) {
                fetcher.warm(&self.local.state(), &message.missed);
            }
            let now = self.env.clock.unix_ms();
            let behind = self.local.behind_ms(now);
            let settled = self.upstreams.note(chosen, now, behind);
            if settled && behind > UPSTREAM_BEHIND_MS_MAX && self.upstreams.has_other(chosen) {
                return TailEnd::Behind(behind);
            }
            if self.needs_snapshot.load(Ordering::Acquire) {
                return TailEnd::Damaged;
            }
            if self.upstreams.better_than(chosen) {
                return TailEnd::Better;
            }
            // This node catches up first: relays that fail must not take all of its time.
            if (settled || self.local.applied_index() >= self.local.committed()) && self.has_better_relay() {
                return TailEnd::BetterRelay;
            }
        }
    }

    /// Longest time for which an upstream may send nothing newer.
    fn still_max(&self) -> Duration {
        Duration::from_millis(UPSTREAM_STILL_MS_MAX + TICK_MS * self.path.lock().len() as u64)
    }

    /// Processes received frames; returns whether they had entries.
    fn receive(&self, chosen: usize, frames: &[Bytes], names: Vec<String>) -> Result<bool, TailEnd> {
        let result = match join::joined(frames).map(|frame| self.take(frame)) {
            // Nothing was applied. One by one, the frames before a bad one still count.
            None | Some(Err(TailEnd::Unverified(_) | TailEnd::Newer(_))) => {
                frames.iter().try_fold(false, |applied, frame| Ok(self.take_frame(frame)? || applied))
            }
            Some(result) => result,
        };
        match &result {
            Ok(applied) => {
                if *applied {
                    frames.iter().for_each(|_| self.metrics.frame("applied"));
                }
                let mut path = self.path.lock();
                let named = names.into_iter().filter(|name| name.parse::<NodeName>().is_ok());
                let named: Vec<String> = named.take(PATH_NAMES_MAX).collect();
                if *path != named {
                    *path = named;
                    self.upstreams.named(chosen, path.last().cloned().unwrap_or_default());
                }
            }
            Err(TailEnd::Unverified(why)) => {
                self.metrics.frame(why.reason());
                if why.is_alarm() {
                    self.metrics.alarm.set(1.0);
                    tracing::error!(%why, "rejected a frame");
                } else {
                    tracing::warn!(%why, "rejected a frame");
                }
            }
            Err(TailEnd::WrongState(index)) => {
                self.metrics.frame("state");
                self.metrics.alarm.set(1.0);
                tracing::error!(index, "state hash mismatch: the state is no longer served");
            }
            Err(_) => {}
        }
        result
    }

    /// Verifies and applies one encoded frame; returns whether it had entries.
    ///
    /// # Errors
    /// [`TailEnd`]; nothing of the frame was then applied.
    pub fn take_frame(&self, bytes: &[u8]) -> Result<bool, TailEnd> {
        self.take(Frame::decode(bytes).map_err(Rejection::from)?)
    }

    fn take(&self, frame: Frame) -> Result<bool, TailEnd> {
        let _one = self.frames.lock();
        let point = self.local.point();
        let (checkpoint, entries) = self.verifier.frame(&frame, &point.applied)?;
        if entries.is_empty() {
            if !self.local.agrees_with(&checkpoint) {
                self.local.found_wrong();
                return Err(TailEnd::WrongState(checkpoint.index));
            }
            self.accept(&checkpoint, frame.checkpoint, true)?;
            return Ok(false);
        }
        if let Some(fetcher) = self.local.fetcher() {
            fetcher.keep_written(self.local.selection(), &entries);
        }
        let agrees = self.local.apply_if(&entries, &checkpoint).map_err(|error| {
            if let StoreError::Newer { .. } = error {
                return TailEnd::Newer(error.to_string());
            }
            // A record could not be read. Other nodes have applied these entries, and may no longer have that record.
            if !self.local.state().failed() {
                self.request_snapshot();
                return TailEnd::Damaged;
            }
            // The next process must not start with this state again.
            if error.is_damage() {
                self.local.found_wrong();
            }
            own(error)
        })?;
        if !agrees {
            self.local.found_wrong();
            return Err(TailEnd::WrongState(checkpoint.index));
        }
        let size: usize = entries.iter().map(|entry| entry.payload.len() + 64).sum();
        self.log.append_chained(&point.applied, entries, Box::new(|_| {})).map_err(own)?;
        let encoded = Bytes::from(frame.checkpoint.encode());
        self.milestones.push(checkpoint.index, size as u64, encoded).map_err(own)?;
        self.accept(&checkpoint, frame.checkpoint, false)?;
        self.passed.send_replace(checkpoint.index);
        Ok(true)
    }

    /// Stores a checkpoint whose state is served. The newest is written to the disk at once or, while frames follow
    /// each other closely, every [`TICK_MS`].
    fn accept(&self, checkpoint: &Checkpoint, signed: SignedCheckpoint, at_once: bool) -> Result<(), TailEnd> {
        let newest = self.verifier.accept(checkpoint);
        self.local.note_checkpoint(checkpoint.unix_ms, checkpoint.committed);
        let now = self.env.clock.now();
        let mut kept_at = self.kept_at.lock();
        if newest && (at_once || kept_at.is_none_or(|kept_at| now >= kept_at + Duration::from_millis(TICK_MS))) {
            self.checkpoint_file.save(&signed).map_err(own)?;
            self.keep_history().map_err(own)?;
            *kept_at = Some(now);
        }
        drop(kept_at);
        if self.verifier.newest().is_none_or(|seen| seen.index <= checkpoint.index) {
            self.local.set_stale(false);
        }
        // Lower than the newest while this node catches up; an older one of the same entry is not passed on.
        let mut latest = self.latest.0.lock();
        if newest || latest.as_ref().is_none_or(|(index, _)| *index != checkpoint.index) {
            *latest = Some((checkpoint.index, signed));
        }
        Ok(())
    }

    /// Measures upstreams, until shutdown.
    async fn probe(self: Arc<Self>, shutdown: Shutdown) {
        let mut pause =
            Backoff::new(upstream::PROBE_LATER_INTERVAL, upstream::PROBE_LATER_INTERVAL, self.env.rng.clone());
        let mut later = self.env.clock.now() + pause.next_delay();
        loop {
            let all = self.env.clock.now() >= later;
            if all {
                later = self.env.clock.now() + pause.next_delay();
            }
            for (n, address) in self.upstreams.to_probe(all) {
                if shutdown.is_triggered() {
                    return;
                }
                let connected = self.connected.lock().clone().filter(|(connected, _)| *connected == address);
                let channel = connected.map_or_else(|| self.channel(&address, None), |(_, channel)| channel);
                let client = proto::kv_client::KvClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
                self.upstreams.probe(n, &address, client, self.discovery.tier, &self.env).await;
            }
            let Some(()) = shutdown.run_or_stop(tokio::time::sleep(upstream::PROBE_INTERVAL)).await else { return };
        }
    }

    /// Purges old log entries.
    pub fn purge(&self, keep_bytes: u64) {
        let upto = self.log.purgeable(keep_bytes, self.env.clock.now());
        if upto > self.log.purged().index
            && let Ok(point) = self.log.point_at(upto)
        {
            self.milestones.purge(upto);
            self.log.purge(point, Box::new(|_| {}));
        }
    }

    /// Fetches a snapshot, verifies it, and serves its state in place of the old one.
    async fn fetch(&self, client: &mut ReplicationClient<Channel>) -> Result<(), TailEnd> {
        self.local.set_stale(true);
        self.has_fetched.store(true, Ordering::Release);
        let result = self.fetch_and_install(client).await;
        match &result {
            Ok(()) => self.metrics.snapshots_installed.increment(1),
            Err(end) => {
                self.metrics.snapshots_failed.increment(1);
                // Only fetched data that fails verification is an alarm; an upstream that cannot be reached is not.
                let is_alarm = match end {
                    TailEnd::Unverified(why) => why.is_alarm(),
                    TailEnd::Snapshot(error) => matches!(error, snapshot::SnapshotError::Damaged { .. }),
                    _ => false,
                };
                if is_alarm {
                    self.metrics.alarm.set(1.0);
                }
            }
        }
        result
    }

    async fn fetch_and_install(&self, client: &mut ReplicationClient<Channel>) -> Result<(), TailEnd> {
        let mut fetch = Fetch::for_install(&self.fetch_dir, self.oldest_believed()).map_err(own)?;
        fetch.select(self.local.selection());
        let download = fetch.run(client, self.verifier.store_id());
        let path = if self.follows_relay() {
            let late = |_| Status::deadline_exceeded(format!("no whole snapshot within {RELAY_SNAPSHOT_MS_MAX} ms"));
            tokio::time::timeout(Duration::from_millis(RELAY_SNAPSHOT_MS_MAX), download).await.map_err(late)??
        } else {
            download.await?
        };
        let result = self.install(&path).await;
        let _ = fs::remove_file(&path);
        result
    }

    /// Lowest log index at which a snapshot is accepted. It is part of the request, so that an upstream does not offer
    /// an older file.
    fn oldest_believed(&self) -> u64 {
        let (point, newest) = (self.local.point(), self.verifier.newest());
        let followed = point.store_id() == self.verifier.store_id();
        let ours = if followed && !self.local.is_wrong() { point.applied.index } else { 0 };
        newest.map_or(0, |newest| newest.index).max(ours)
    }

    /// Refuses a snapshot that is behind this node's verified state, which may be ahead of the newest checkpoint that
    /// an earlier process stored.
    fn not_behind(&self, checkpoint: &Checkpoint) -> Result<(), Rejection> {
        let point = self.local.point();
        let same = point.store.as_ref().is_some_and(|(_, id)| *id == checkpoint.store_id);
        if same && !self.local.is_wrong() && checkpoint.index < point.applied.index {
            let (index, unix_ms, seen) = (checkpoint.index, checkpoint.unix_ms, point.applied.index);
            return Err(Rejection::Old { index, unix_ms, seen });
        }
        Ok(())
    }

    /// Verifies a snapshot file and serves it.
    async fn install(&self, path: &Path) -> Result<(), TailEnd> {
        let header = snapshot::read_header(path)?;
        let chain = || Rejection::Chain { after: 0, index: header.index };
        let signed = header.checkpoint.clone().ok_or_else(chain)?;
        let checkpoint = self.verifier.checkpoint(&signed)?;
        self.verifier.not_older(&checkpoint)?;
        self.not_behind(&checkpoint)?;
        if !header.agrees_with(&checkpoint) {
            return Err(chain().into());
        }
        let (local, file) = (self.local.clone(), path.to_owned());
        let installed = blocking(move || local.install(&file)).await.map_err(own)?;
        installed?;
        self.needs_snapshot.store(false, Ordering::Release);
        let _one = self.frames.lock();
        align(&self.log, &self.milestones, header.point()).map_err(own)?;
        self.accept(&checkpoint, signed, true)?;
        self.feed.restart(header.index);
        self.passed.send_replace(header.index);
        self.metrics.alarm.set(0.0);
        tracing::info!(index = header.index, records = header.records, "snapshot installed and verified");
        Ok(())
    }

    /// Lists the cluster's voters after the configured upstreams while those send nothing new, and no longer.
    ///
    /// All configured upstreams may leave the cluster, while this node's own copy names the voters that replaced them.
    /// If no configured upstream has sent anything new for a while, these voters are added after them in the list.
    ///
    /// Invariant: only the named voter may answer at its address, because a snapshot's membership is not verified, only
    /// claimed by its sender. Configured upstreams are still tried in every round, and followed again as soon as one
    /// answers well.
    fn learn_voters(&self) {
        // A relay above this node finds a voter first, and then feeds this node again.
        let nodes_above = u32::try_from(self.path.lock().len()).unwrap_or(u32::MAX).max(1);
        let after = Duration::from_millis(VOTERS_AFTER_MS).saturating_mul(nodes_above);
        let is_lost = self.upstreams.still_for(self.env.clock.now()) >= after;
        let learnt = if is_lost { voters(&self.local.point(), &self.tls.identity().name) } else { Vec::new() };
        self.upstreams.learn(learnt);
    }
}
