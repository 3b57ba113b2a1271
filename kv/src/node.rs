//! One node: the data that its servers share, and the creation of its copy.
//!
//! A voter with a new directory starts unassigned: it answers only the call that gives it a node id, permanently. A
//! replica has its copy from the start. Invariant: a node id is written into a directory once, and never into a second
//! directory.

use std::collections::BTreeMap;
use std::fs::TryLockError;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use cinnabar_kv_api::{Checkpoint, SignedCheckpoint, StateHash, StoreId, codec};
use cinnabar_runtime::fs::{self, File};
use cinnabar_runtime::threads::exit;
use cinnabar_runtime::{ClusterId, Env, NodeName, Shutdown, Tls};
use tokio::sync::Mutex;
use tonic::transport::Channel;

use crate::budget::Budget;
use crate::config::{CallersConfig, RaftConfig};
use crate::directory::{self, ASSIGNMENT_FILE, ASSIGNMENT_FORMAT, Assignment, REPLACE};
use crate::disk::Disk;
use crate::feed::{Checkpoints, Feed};
use crate::files::{create_dir, read_if_there};
use crate::formats::{Build, Formats};
use crate::gate::Gate;
use crate::limits::{
    CALLER_WRITE_BYTES_MAX, DOWNSTREAMS, SCRUB_BYTES_PER_SECOND_DEFAULT, SERVICE_WRITE_BYTES_MAX, WRITE_BYTES_MAX,
};
use crate::local::{Local, LocalOptions};
use crate::log::{Log, LogOptions, completion};
use crate::machine::{Attributes, MachineAttributes};
use crate::metrics::Metrics;
use crate::milestones::{Milestone, Milestones};
use crate::partitions::{self, Sample};
use crate::raft::{RaftProblem, Voter, VoterParams};
use crate::replica::Replica;
use crate::snapshot_files::{IsRevoked, SnapshotFiles, Source};
use crate::state::Point;

const ASSIGNMENT_BYTES_MAX: usize = 1024;
/// Exit code of a process whose disk failed: its log or state can no longer be trusted with writes.
pub const EXIT_DISK: i32 = 74;

/// Reason why a node cannot start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// An I/O error of the directory.
    #[error("{}: {error}", path.display())]
    Directory {
        /// The directory or file.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
    /// Data that only this voter had is damaged.
    #[error("{}: damaged: {problem}; {REPLACE}", path.display())]
    Damaged {
        /// The file, or the directory of the state.
        path: PathBuf,
        /// Description of the damage.
        problem: String,
    },
    /// Another process uses the directory.
    #[error("{}: another process uses this directory", .0.display())]
    InUse(PathBuf),
    /// An error of the log.
    #[error(transparent)]
    Log(#[from] crate::log::LogError),
    /// An error of the store.
    #[error(transparent)]
    Store(#[from] crate::store::StoreError),
    /// An error of the Raft core.
    #[error(transparent)]
    Raft(#[from] RaftProblem),
    /// The directory lacks data that this voter has promised to keep: its vote, or entries that it acknowledged.
    #[error("{}: {problem}; a voter that forgets its vote could vote twice: {REPLACE}", dir.display())]
    Forgotten {
        /// The directory of the log.
        dir: PathBuf,
        /// Description of what is missing.
        problem: String,
    },
    /// The directory belongs to another node.
    #[error(
        "this voter is node {} of store {}: it joins another store only with an empty data_dir, after a restart",
        .0.node_id, .0.store_id
    )]
    Assigned(Assignment),
}

/// The parts of a node that exist once it has a copy.
pub struct Core {
    /// The copy.
    pub local: Arc<Local>,
    /// Stream of frames to its downstreams.
    pub feed: Arc<Feed>,
    /// Snapshot files that it serves.
    pub snapshots: Arc<SnapshotFiles>,
    /// Its log.
    pub log: Log,
    /// Set on a voter.
    pub voter: Option<Arc<Voter>>,
    /// Set on a replica.
    pub replica: Option<Arc<Replica>>,
}

/// Data that the servers of a node share.
pub struct Node {
    /// Clocks, randomness, dialing.
    pub env: Env,
    /// Identity, certificate and key.
    pub tls: Arc<Tls>,
    /// Metrics.
    pub metrics: Metrics,
    /// Signal that ends the node.
    pub shutdown: Shutdown,
    /// `host:port` at which others reach the node.
    pub advertise: String,
    /// Version and commit, for the status.
    pub version: String,
    /// Formats of log entries.
    pub formats: Arc<Formats>,
    /// Directory of all its files.
    pub data_dir: PathBuf,
    /// Bytes of writes in flight.
    pub writes: Budget,
    /// The same for services, so that they cannot use up the room of the others.
    pub service_writes: Budget,
    /// Limits of each caller. A server reads them when it starts.
    pub callers: parking_lot::Mutex<CallersConfig>,
    /// Admission of namespaces' commands, while this node is the leader.
    pub gate: Gate,
    /// Allows one change of membership at a time.
    pub membership: Arc<Mutex<()>>,
    /// Free space on the disk of that directory.
    pub disk: Arc<Disk>,
    /// The disk is nearly full: writes are refused.
    pub disk_full: AtomicBool,
    /// Bytes that the scrub checks in a second; 0 turns it off.
    pub scrub_bytes_per_second: AtomicU64,
    /// Labels that a process with an embedded replica adds to the status; kv does not interpret them.
    pub labels: parking_lot::Mutex<BTreeMap<String, String>>,
    /// The last channel to another voter.
    pub leader_channel: parking_lot::Mutex<Option<(crate::raft::Node, Channel)>>,
    /// Address of the Prometheus that evaluates the queries of rollouts.
    pub prometheus: OnceLock<SocketAddr>,
    attributes: parking_lot::Mutex<MachineAttributes>,
    core: OnceLock<Arc<Core>>,
    /// Read from the file once: it never changes, and calls between voters need it each time.
    assigned: OnceLock<Assignment>,
    local_options: LocalOptions,
    timing: RaftConfig,
    _lock: Option<File>,
}

/// Parameters of a new node.
pub struct NodeParams {
    /// Clocks, randomness, dialing.
    pub env: Env,
    /// Identity, certificate and key.
    pub tls: Arc<Tls>,
    /// Metrics.
    pub metrics: Metrics,
    /// Signal that ends the node.
    pub shutdown: Shutdown,
    /// `host:port` at which others reach the node.
    pub advertise: String,
    /// Build of the process.
    pub build: Build,
    /// Directory of all its files.
    pub data_dir: PathBuf,
    /// Keep the state in memory only.
    pub in_memory: bool,
    /// Bytes of the cache of long values.
    pub cache_bytes: u64,
    /// Heartbeats and elections; a replica has none.
    pub timing: RaftConfig,
}

pub(crate) fn lock_directory(dir: &Path) -> Result<File, NodeError> {
    let directory = |error| NodeError::Directory { path: dir.to_owned(), error };
    fs::create_private_dir(dir).map_err(directory)?;
    let file = File::create(dir.join("lock")).map_err(directory)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(NodeError::InUse(dir.to_owned())),
        Err(TryLockError::Error(error)) => Err(directory(error)),
    }
}

/// Options of a log whose failure ends the process.
pub fn log_options(metrics: &Metrics, sync_appends: bool) -> LogOptions {
    let seconds = metrics.fsync_seconds.clone();
    LogOptions {
        sync_appends,
        // The state may be ahead of the log (`Node::open_log`), so its index does not show what the log has synced.
        durable: 0,
        on_fatal: Box::new(|error| {
            tracing::error!(%error, "the log's disk failed: exiting");
            exit(EXIT_DISK);
        }),
        on_sync: Box::new(move |sync| {
            let started = tokio::time::Instant::now();
            let result = sync();
            seconds.record(started.elapsed().as_secs_f64());
            result
        }),
    }
}

impl Node {
    /// Creates a node and locks its directory.
    ///
    /// # Errors
    /// [`NodeError::InUse`], or I/O errors.
    pub fn new(params: NodeParams) -> Result<Arc<Self>, NodeError> {
        let lock = if params.in_memory { None } else { Some(lock_directory(&params.data_dir)?) };
        let local_options = LocalOptions {
            dir: (!params.in_memory).then(|| params.data_dir.join("state")),
            cache_bytes: params.cache_bytes,
            ..LocalOptions::default()
        };
        let attributes = MachineAttributes::open((!params.in_memory).then(|| params.data_dir.clone()))
            .map_err(|error| NodeError::Directory { path: params.data_dir.clone(), error })?;
        Ok(Arc::new(Self {
            gate: Gate::new(params.env.clock.clone(), params.metrics.throttle_seconds.clone()),
            env: params.env,
            tls: params.tls,
            metrics: params.metrics,
            shutdown: params.shutdown,
            advertise: params.advertise,
            version: params.build.version,
            formats: Arc::new(Formats::new(params.build.newest_format)),
            labels: parking_lot::Mutex::default(),
            disk: Arc::new(Disk::new(params.data_dir.clone())),
            data_dir: params.data_dir,
            writes: Budget::new(WRITE_BYTES_MAX, CALLER_WRITE_BYTES_MAX),
            service_writes: Budget::new(WRITE_BYTES_MAX, SERVICE_WRITE_BYTES_MAX),
            callers: parking_lot::Mutex::default(),
            membership: Arc::default(),
            disk_full: AtomicBool::new(false),
            scrub_bytes_per_second: AtomicU64::new(SCRUB_BYTES_PER_SECOND_DEFAULT),
            leader_channel: parking_lot::Mutex::new(None),
            prometheus: OnceLock::new(),
            attributes: parking_lot::Mutex::new(attributes),
            core: OnceLock::new(),
            assigned: OnceLock::new(),
            local_options,
            timing: params.timing,
            _lock: lock,
        }))
    }

    /// The copy and the parts that belong to it, once there is one.
    pub fn core(&self) -> Option<&Arc<Core>> {
        self.core.get()
    }

    /// The node's name.
    pub fn name(&self) -> &NodeName {
        &self.tls.identity().name
    }

    /// The cluster.
    pub fn cluster(&self) -> &ClusterId {
        &self.tls.identity().cluster
    }

    /// Options of the copy.
    pub fn local_options(&self) -> LocalOptions {
        self.local_options.clone()
    }

    /// Sets the node's core.
    pub fn set_core(&self, core: Core) {
        let attributes = self.attributes.lock();
        core.local.set_machine(attributes.machine(self.tls.identity()));
        assert!(self.core.set(Arc::new(core)).is_ok(), "a node has one core");
    }

    /// Sets the attributes of the configuration.
    pub fn configure_attributes(&self, configured: Attributes) {
        let mut attributes = self.attributes.lock();
        attributes.configured = configured;
        self.use_attributes(&attributes);
    }

    /// Sets the attributes that the surrounding process knows, and stores them for the next one.
    ///
    /// # Errors
    /// I/O errors; the old ones then stay.
    pub fn learn_attributes(&self, learnt: Attributes) -> io::Result<()> {
        let mut attributes = self.attributes.lock();
        if attributes.learn(learnt)? {
            self.use_attributes(&attributes);
        }
        Ok(())
    }

    fn use_attributes(&self, attributes: &MachineAttributes) {
        if let Some(core) = self.core() {
            core.local.set_machine(attributes.machine(self.tls.identity()));
        }
    }

    /// Reads the assignment of this directory.
    ///
    /// # Errors
    /// I/O errors, or a file that does not follow its format.
    pub fn assignment(&self) -> Result<Option<Assignment>, NodeError> {
        if let Some(assigned) = self.assigned.get() {
            return Ok(Some(assigned.clone()));
        }
        let path = self.data_dir.join(ASSIGNMENT_FILE);
        let directory = |error| NodeError::Directory { path: path.clone(), error };
        let Some(bytes) = read_if_there(&path).map_err(directory)? else { return Ok(None) };
        let assigned = codec::decode::<Assignment, ASSIGNMENT_BYTES_MAX>("node id", ASSIGNMENT_FORMAT, &bytes)
            .map_err(|error| NodeError::Damaged { path: path.clone(), problem: error.to_string() })?;
        Ok(Some(self.assigned.get_or_init(|| assigned).clone()))
    }

    /// Assigns this directory to the given voter, permanently, and starts the voter. A repeated call with the same
    /// assignment does nothing.
    ///
    /// # Errors
    /// [`NodeError::Assigned`] if the directory belongs to another voter.
    pub async fn assign(self: &Arc<Self>, assignment: Assignment) -> Result<(), NodeError> {
        let _one = self.membership.lock().await;
        match self.assignment()? {
            Some(ours) if ours == assignment && self.core().is_some() => return Ok(()),
            Some(ours) if ours != assignment => return Err(NodeError::Assigned(ours)),
            _ => {}
        }
        // Create the log's directory first: a voter that has an id and no such directory has lost it.
        directory::remove_cut(&self.data_dir)
            .and_then(|()| create_dir(&self.data_dir.join("log")))
            .and_then(|()| directory::assign(&self.data_dir, &assignment, self.tls.identity()))
            .map_err(|error| NodeError::Directory { path: self.data_dir.clone(), error })?;
        self.start_voter(&assignment).await
    }

    /// Starts the voter that this directory belongs to.
    ///
    /// # Errors
    /// Errors of the log, the store or the Raft core.
    pub async fn start_voter(self: &Arc<Self>, assignment: &Assignment) -> Result<(), NodeError> {
        let directory = |error| NodeError::Directory { path: self.data_dir.clone(), error };
        let local = Local::open_as(self.local_options(), self.formats.clone()).map_err(|error| {
            let (path, problem) = (self.data_dir.join("state"), error.to_string());
            if error.is_damage() { NodeError::Damaged { path, problem } } else { error.into() }
        })?;
        let log_dir = self.data_dir.join("log");
        let log = Self::open_log(&log_dir, &local, &self.metrics).await?;
        let milestones = Milestones::open(Some(&log_dir), log.last().index).map_err(directory)?;
        let milestones = Arc::new(milestones);
        let voter = Voter::start(VoterParams {
            id: assignment.node_id,
            store_id: assignment.store_id,
            local: local.clone(),
            log: log.clone(),
            milestones: milestones.clone(),
            disk: self.disk.clone(),
            advertise: self.advertise.clone(),
            timing: self.timing,
            env: self.env.clone(),
            tls: self.tls.clone(),
        })
        .await?;
        let signer = Arc::new(Signer {
            cluster: assignment.cluster.clone(),
            store_id: assignment.store_id,
            voter: voter.clone(),
            local: local.clone(),
            tls: self.tls.clone(),
            env: self.env.clone(),
        });
        let feed = Feed::new(log.clone(), milestones, signer.clone(), DOWNSTREAMS, self.metrics.clone());
        let running = feed.clone().run(local.watch_applied(), self.env.clock.clone(), self.shutdown.clone());
        self.shutdown.spawn(running);
        let witness = Box::new(move |point: &Point| signer.sign(point));
        let dir = self.data_dir.join("snapshots");
        let (disk, clock) = (self.disk.clone(), self.env.clock.clone());
        let is_revoked = self.is_revoked();
        let source = Source { local: local.clone(), log: log.clone(), disk, clock, witness, is_revoked };
        let snapshots = SnapshotFiles::open(dir, source).map_err(directory)?;
        self.set_core(Core { local, feed, snapshots, log, voter: Some(voter), replica: None });
        Ok(())
    }

    /// Check for snapshot files: is the certificate of a signer revoked?
    pub fn is_revoked(&self) -> Box<IsRevoked> {
        let tls = self.tls.clone();
        Box::new(move |certificate| tls.is_revoked(certificate))
    }

    /// Opens a voter's log to match its state.
    ///
    /// The state may be ahead of the log after a power cut: committed entries are applied before this node's own sync
    /// of them returns, and a snapshot was never in the log. Entries that the log lacks are then committed and in the
    /// state, so the log restarts after them. Acknowledged entries after the state are in the log only. The vote is
    /// never behind: it was synced before anything was acknowledged, so a log without a vote does not belong to this
    /// voter.
    async fn open_log(dir: &Path, local: &Local, metrics: &Metrics) -> Result<Log, NodeError> {
        let forgotten = |problem: String| NodeError::Forgotten { dir: dir.to_owned(), problem };
        if !fs::exists(dir) {
            return Err(forgotten("the directory is missing".to_owned()));
        }
        let log = Log::open(dir, log_options(metrics, true))?;
        let (applied, purged) = (local.point().applied, log.purged());
        if applied.index > 0 && log.read_vote()?.is_none() {
            return Err(forgotten(format!("the vote is missing, the state is at entry {}", applied.index)));
        }
        if purged.index > applied.index {
            let problem = format!("the state ends at entry {}, the log begins after {}", applied.index, purged.index);
            return Err(forgotten(problem));
        }
        if log.last().index >= applied.index {
            return Ok(log);
        }
        tracing::warn!(log = log.last().index, state = applied.index, "log ends before the state: resetting the log");
        let (done, purged) = completion();
        log.purge(applied, done);
        purged.await.map_err(|error| NodeError::Directory { path: dir.to_owned(), error })?;
        Ok(log)
    }

    /// Sets whether the disk is nearly full.
    pub fn set_disk_full(&self, full: bool) {
        if self.disk_full.swap(full, Ordering::AcqRel) != full {
            self.metrics.disk_full.set(f64::from(u8::from(full)));
            if full {
                tracing::error!("the disk is nearly full: writes are refused until there is room");
            } else {
                tracing::info!("disk space is available again");
            }
        }
    }
}

/// Signs a voter's checkpoints.
struct Signer {
    cluster: ClusterId,
    store_id: StoreId,
    voter: Arc<Voter>,
    local: Arc<Local>,
    tls: Arc<Tls>,
    env: Env,
}

impl Signer {
    fn sign_at(&self, index: u64, state_hash: StateHash, partitions: Sample) -> Option<SignedCheckpoint> {
        let at = self.voter.log().point_at(index).ok()?;
        let checkpoint = Checkpoint {
            cluster: self.cluster.clone(),
            store_id: self.store_id,
            term: at.term,
            index,
            committed: self.voter.committed().max(index),
            chain_head: at.head,
            state_hash,
            unix_ms: self.voter.current_at(self.env.clock.unix_ms()),
            partitions,
        };
        let body = checkpoint.encode();
        let signed = self.tls.sign(&SignedCheckpoint::message(&body));
        let signed = signed.inspect_err(|error| tracing::error!(%error, "a checkpoint cannot be signed")).ok()?;
        let (certificate, signature) = (signed.certificate.into(), signed.signature.into());
        Some(SignedCheckpoint { body, certificate, scheme: signed.scheme, signature })
    }

    fn sign(&self, point: &Point) -> Option<SignedCheckpoint> {
        // A state without a store id cannot be followed.
        point.store.as_ref()?;
        let turn = self.env.clock.unix_ms() / partitions::TURN_MS;
        let sample = partitions::sample(point, &self.local.state().namespaces(), turn);
        self.sign_at(point.applied.index, point.state_hash, sample)
    }
}

impl Checkpoints for Arc<Signer> {
    fn tip(&self) -> Option<(u64, SignedCheckpoint)> {
        let point = self.local.point();
        Some((point.applied.index, self.sign(&point)?))
    }

    fn at(&self, milestone: &Milestone) -> Option<SignedCheckpoint> {
        let (state_hash, sample) = partitions::of_milestone(&milestone.payload)?;
        self.sign_at(milestone.index, state_hash, sample)
    }

    fn store_id(&self) -> Option<StoreId> {
        self.local.point().store_id()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;

    use super::*;
    use crate::log::{LogEntry, LogPoint};

    /// Creates a state at entry 5; returns it and that entry.
    fn state(dir: &Path) -> (Arc<Local>, LogPoint) {
        let local = Local::open(LocalOptions { dir: Some(dir.join("state")), ..LocalOptions::default() }).unwrap();
        let blank = Bytes::from_static(&[cinnabar_kv_api::Entry::BLANK]);
        let mut last = LogPoint::default();
        for index in 1..=5 {
            last = LogPoint { index, term: 1, head: last.head.next(index, 1, &blank) };
            local.apply(&[LogEntry { point: last, payload: blank.clone() }]).unwrap();
        }
        (local, last)
    }

    fn vote(log_dir: &Path) {
        let (name, bytes) = crate::raft::vote_file(1, 1);
        fs::write(log_dir.join(name), bytes).unwrap();
    }

    #[tokio::test]
    async fn a_voter_that_lost_its_vote_or_entries_does_not_start() {
        let dir = tempfile::tempdir().unwrap();
        let (local, last) = state(dir.path());
        let (log_dir, metrics) = (dir.path().join("log"), Metrics::new());
        let refused = async |problem: &str| {
            let error = Node::open_log(&log_dir, &local, &metrics).await.unwrap_err();
            assert!(matches!(error, NodeError::Forgotten { .. }), "{error}");
            let said = error.to_string();
            assert!(said.contains(problem) && said.contains("replace this one"), "{said}");
        };
        refused("the directory is missing").await;
        assert!(!log_dir.exists(), "the next start would find a directory");
        fs::create_dir(&log_dir).unwrap();
        refused("the vote is missing, the state is at entry 5").await;
        vote(&log_dir);
        let (name, bytes) = crate::log::purged_file(&LogPoint { index: 9, ..last });
        fs::write(log_dir.join(name), bytes).unwrap();
        refused("the state ends at entry 5, the log begins after 9").await;
    }

    #[tokio::test]
    async fn a_log_that_ends_before_its_state_is_reset_to_follow_it() {
        let dir = tempfile::tempdir().unwrap();
        let (local, last) = state(dir.path());
        let log_dir = dir.path().join("log");
        let metrics = Metrics::new();
        // The remains of a file that a log was about to begin when it crashed: the state came from a snapshot.
        fs::create_dir(&log_dir).unwrap();
        vote(&log_dir);
        fs::write(log_dir.join("00000000000000000003.log"), [0; 20]).unwrap();
        let log = Node::open_log(&log_dir, &local, &metrics).await.unwrap();
        assert_eq!(log.last(), last);
        drop(log);
        let log = Node::open_log(&log_dir, &local, &metrics).await.unwrap();
        assert_eq!(log.purged(), last);
    }
}
