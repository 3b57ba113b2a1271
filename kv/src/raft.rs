//! The Raft core: openraft with our log, state and network, and a voter's other duties.
//!
//! Required of openraft: one leader per term, pre-vote, leader transfer, pipelined appends, and that an entry is
//! committed only when a quorum has reported that it is on disk. Not required: its own snapshots and purges; both
//! depend on what is provably durable (`state_machine.rs`, [`Voter::purge`]).

mod log_store;
mod network;
mod progress;
mod state_machine;
mod types;

#[cfg(test)]
mod tests;

/// The generated messages between voters.
#[allow(missing_docs, clippy::all)]
pub mod proto {
    include!("../proto/cinnabar.raft.v1.rs");
}

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::{NodeId, StoreId};
use cinnabar_runtime::{Env, NodeName, Tls};
use futures::FutureExt;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::AppendEntriesRequest;
use openraft::{Config, EntryPayload, Instant as _, ReadPolicy, ServerState, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::watch;

pub use log_store::{LogStore, vote_file};
pub use network::{AcceptedAppends, Network, STORE_METADATA, TO_METADATA, addressed, decode_request, encode};
pub use state_machine::{Fetched, SnapshotData, StateMachine, stored_membership};
pub use types::{Node, Proposal, SnapshotMeta, Types, single_membership, to_index, to_log_id};

use self::progress::Progress;
use crate::config::RaftConfig;
use crate::disk::{Disk, DiskFull};
use crate::limits::{LOG_HELD_BYTES_MAX, LOG_UNWRITTEN_BYTES_MAX, WRITE_WAIT_MS_MAX};
use crate::local::Local;
use crate::log::{Log, LogError};
use crate::milestones::Milestones;
use crate::snapshot::Header;
use crate::state::Outcome;

/// Election timeouts without contact to the leader, or to a quorum, after which a voter counts as out of touch.
const OUT_OF_TOUCH_ELECTIONS: u64 = 3;
/// Longest wait for a removed voter to learn of its removal.
const REMOVAL_GRACE: Duration = Duration::from_secs(1);
/// Entries that a learner may lack and still count as caught up.
const LEARNER_BEHIND_MAX: u64 = 1_000;

/// openraft with our types.
pub type Raft = openraft::Raft<Types, StateMachine>;

/// Reason why a write, a read or a change of membership was not done.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RaftProblem {
    /// Another voter leads, or none does.
    #[error("this voter is not the leader; the leader is {}", .0.as_ref().map_or("not known", |(_, node)| &node.name))]
    NotLeader(Option<(NodeId, Node)>),
    /// No answer from a quorum in time: the write may still be applied.
    #[error("no quorum within {0} ms; the write may still be applied, ask again with the same sequence")]
    NoQuorum(u64),
    /// A voter that is no longer a member, or never was one, forwarded a request.
    #[error("voter {0} is not a member of the cluster: the leader refuses its requests")]
    NotMember(NodeName),
    /// A change of membership that cannot be done.
    #[error("{0}")]
    Membership(String),
    /// The reserve of this node's disk would be used up.
    #[error(transparent)]
    DiskFull(#[from] DiskFull),
    /// The other voters commit faster than this leader's disk writes the log; the rest waits in memory.
    #[error("server busy; nothing was changed: {0} bytes of the leader's log wait for its disk")]
    SlowDisk(usize),
    /// The core has ended: this process must end.
    #[error("the Raft core has ended: {0}")]
    Fatal(String),
}

/// The core of one voter.
pub struct Voter {
    raft: Raft,
    id: NodeId,
    local: Arc<Local>,
    log: Log,
    disk: Arc<Disk>,
    given_up: watch::Sender<u64>,
    taken: Arc<AcceptedAppends>,
    env: Env,
    silence_ms_max: u64,
    last_contact_ms: AtomicU64,
    progress: Mutex<Progress>,
}

fn write_problem(error: RaftError<Types, ClientWriteError<Types>>) -> RaftProblem {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            RaftProblem::NotLeader(forward.leader_id.zip(forward.leader_node))
        }
        // Another leader replaced the entry, or may still keep it: a retry with the same sequence shows which.
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => RaftProblem::NotLeader(None),
        RaftError::APIError(error) => RaftProblem::Membership(error.to_string()),
        RaftError::Fatal(error) => RaftProblem::Fatal(error.to_string()),
    }
}

/// Parameters of a new voter.
pub struct VoterParams {
    /// Its id.
    pub id: NodeId,
    /// Its store.
    pub store_id: StoreId,
    /// Its copy.
    pub local: Arc<Local>,
    /// Its log.
    pub log: Log,
    /// Milestones of the log.
    pub milestones: Arc<Milestones>,
    /// Disk of the copy and the log.
    pub disk: Arc<Disk>,
    /// `host:port` at which others reach it.
    pub advertise: String,
    /// Heartbeats and elections.
    pub timing: RaftConfig,
    /// Clocks and dialing.
    pub env: Env,
    /// Identity, certificate and key.
    pub tls: Arc<Tls>,
}

impl Voter {
    /// Starts the core.
    ///
    /// # Errors
    /// [`LogError`] for a damaged vote; openraft's for a state that does not fit the log.
    pub async fn start(params: VoterParams) -> Result<Arc<Self>, RaftProblem> {
        let fatal = |error: &dyn std::fmt::Display| RaftProblem::Fatal(error.to_string());
        let config = Config {
            cluster_name: params.store_id.to_string(),
            heartbeat_interval: params.timing.heartbeat.0,
            election_timeout_min: params.timing.election_min.0,
            election_timeout_max: params.timing.election_max.0,
            max_payload_entries: 1024,
            enable_pre_vote: Some(true),
            snapshot_policy: SnapshotPolicy::Never,
            // A learner that is closer than this to the end of the log has caught up.
            replication_lag_threshold: LEARNER_BEHIND_MAX,
            max_in_snapshot_log_to_keep: u64::MAX,
            purge_batch_size: 1,
            allow_log_reversion: Some(false),
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        let config = Arc::new(config.validate().map_err(|error| fatal(&error))?);
        let installed = Arc::new(Mutex::new(params.local.point().applied));
        let store = LogStore::new(params.log.clone(), params.milestones.clone(), installed.clone())
            .map_err(|error: LogError| fatal(&error))?;
        let machine = StateMachine::new(params.local.clone(), params.log.clone(), params.milestones.clone(), installed)
            .map_err(|error: io::Error| fatal(&error))?;
        let silence_ms_max = OUT_OF_TOUCH_ELECTIONS * params.timing.election_max.0;
        let VoterParams { id, env, local, log, disk, .. } = params;
        let (given_up, taken) = (watch::Sender::new(0), Arc::new(AcceptedAppends::default()));
        let network = Network {
            env: env.clone(),
            tls: params.tls,
            store_id: params.store_id,
            advertise: params.advertise,
            log: log.clone(),
            given_up: given_up.subscribe(),
            taken: taken.clone(),
        };
        let raft = Raft::new(id, config, network, store, machine).await.map_err(|error| fatal(&error))?;
        let last_contact_ms = AtomicU64::new(0);
        Ok(Arc::new(Self {
            raft,
            id,
            local,
            log,
            disk,
            given_up,
            taken,
            env,
            silence_ms_max,
            last_contact_ms,
            progress: Mutex::default(),
        }))
    }

    /// openraft itself, for the server between voters.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// This voter's id.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// This voter's log.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Creates a new cluster of these voters, and names the store by an encoded genesis.
    ///
    /// # Errors
    /// If the cluster was created before, or no quorum answers.
    pub async fn initialize(&self, members: BTreeMap<NodeId, Node>, genesis: Bytes) -> Result<(), RaftProblem> {
        use openraft::errors::InitializeError;
        match self.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(RaftProblem::Membership(error.to_string())),
        }
        // Another voter may be the first leader, and the leader must accept the genesis. So wait for a leader and let
        // the caller ask that one.
        let wait = Duration::from_millis(WRITE_WAIT_MS_MAX);
        let led = self.raft.wait(Some(wait)).metrics(|metrics| metrics.current_leader.is_some(), "a leader").await;
        led.map_err(|_| RaftProblem::NoQuorum(WRITE_WAIT_MS_MAX))?;
        if self.local.point().store.is_some() {
            return Ok(());
        }
        self.propose(genesis).await.map(|_| ())
    }

    /// Commits and applies a command, given as [`cinnabar_kv_api::Command::to_payload`]; returns its outcome.
    ///
    /// # Errors
    /// [`RaftProblem`]; after [`RaftProblem::NoQuorum`] the command may still be applied.
    pub async fn propose(&self, payload: Bytes) -> Result<Outcome, RaftProblem> {
        // Every entry goes to the leader's disk; the log of another voter gets it later in any case.
        if self.raft.metrics().borrow_watched().state == ServerState::Leader {
            let unwritten = self.log.unwritten_bytes();
            if unwritten > LOG_UNWRITTEN_BYTES_MAX {
                return Err(RaftProblem::SlowDisk(unwritten));
            }
            self.disk.accept(payload.len() as u64)?;
        }
        let write = self.raft.client_write(Proposal(payload));
        match tokio::time::timeout(Duration::from_millis(WRITE_WAIT_MS_MAX), write).await {
            Ok(Ok(answer)) => Ok(answer.data),
            Ok(Err(error)) => Err(write_problem(error)),
            Err(_) => Err(RaftProblem::NoQuorum(WRITE_WAIT_MS_MAX)),
        }
    }

    /// Accepts entries from the leader if this disk has room for them. Requests without commands need almost no room
    /// and are always accepted: a new leader's first entry, and an operator's change of members.
    ///
    /// # Errors
    /// [`DiskFull`].
    pub fn accept(&self, request: &AppendEntriesRequest<Types>) -> Result<(), DiskFull> {
        self.progress.lock().note_committed(request.leader_commit.as_ref().map_or(0, |at| to_index(at.index)));
        let bytes_of = |entry: &types::Entry| match &entry.payload {
            EntryPayload::Normal(proposal) => proposal.0.len() as u64,
            _ => 0,
        };
        match request.entries.iter().map(bytes_of).sum() {
            0 => Ok(()),
            bytes => self.disk.accept_sent(bytes),
        }
    }

    /// Returns once this node, as leader, has applied every write that was answered before the call.
    ///
    /// # Errors
    /// [`RaftProblem`].
    pub async fn read_index(&self) -> Result<(), RaftProblem> {
        use openraft::errors::LinearizableReadError;
        let asked = self.taken.number();
        let read = async {
            loop {
                let at = self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await?;
                let (metrics, term) = (self.metrics(), at.log_id().leader_id.term);
                // openraft may have counted an answer to an earlier request: see `AcceptedAppends`.
                let voters = metrics.membership_config.membership().get_joint_config();
                if self.taken.by_quorum(voters, self.id, term, asked) {
                    return Ok::<_, RaftError<Types, LinearizableReadError<Types>>>(());
                }
            }
        };
        match tokio::time::timeout(Duration::from_millis(WRITE_WAIT_MS_MAX), read).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(RaftProblem::NotLeader(forward.leader_id.zip(forward.leader_node)))
            }
            Ok(Err(RaftError::Fatal(error))) => Err(RaftProblem::Fatal(error.to_string())),
            Ok(Err(RaftError::APIError(_))) | Err(_) => Err(RaftProblem::NoQuorum(WRITE_WAIT_MS_MAX)),
        }
    }

    /// Adds a learner and waits until it has caught up.
    ///
    /// # Errors
    /// [`RaftProblem`].
    pub async fn add_learner(&self, id: NodeId, node: Node) -> Result<(), RaftProblem> {
        let added = self.raft.add_learner(id, node, false).await.map_err(write_problem)?;
        self.await_entry(id, added.log_id, LEARNER_BEHIND_MAX, None).await
    }

    /// Makes these nodes the voters; all other voters leave the cluster. A new voter has confirmed the entry that makes
    /// it a voter. A voter that leaves gets the entry that removes it, if it answers, so that replicas that follow it
    /// change to another node.
    ///
    /// # Errors
    /// [`RaftProblem`].
    pub async fn change_voters(&self, voters: impl IntoIterator<Item = NodeId>) -> Result<(), RaftProblem> {
        let voters: std::collections::BTreeSet<NodeId> = voters.into_iter().collect();
        let members = self.members();
        let votes = |id: &NodeId| members.get(id).is_some_and(|(_, votes)| *votes);
        let fresh: Vec<NodeId> = voters.iter().copied().filter(|id| !votes(id)).collect();
        let gone: Vec<NodeId> = members.keys().copied().filter(|id| votes(id) && !voters.contains(id)).collect();
        // Only members get the log, so leaving voters stay learners until they have it. This voter has its own entries.
        let retain = !gone.contains(&self.id);
        let changed = self.raft.change_membership(voters, retain).await.map_err(write_problem)?;
        let wait = Duration::from_millis(WRITE_WAIT_MS_MAX);
        for id in fresh {
            self.await_entry(id, changed.log_id, u64::MAX, Some(wait)).await?;
        }
        for id in gone.into_iter().filter(|_| retain) {
            if let Err(problem) = self.await_entry(id, changed.log_id, u64::MAX, Some(REMOVAL_GRACE)).await {
                tracing::info!(%problem, id, "cannot notify a voter of its removal");
            }
            self.remove_learner(id).await.map_err(|problem| {
                RaftProblem::Membership(format!(
                    "node {id} no longer votes but is still a member: remove it again: {problem}"
                ))
            })?;
        }
        Ok(())
    }

    /// Waits until a member has reported that an entry is on its disk, with all but `behind_max` of the entries after
    /// it. A quorum of the others may have committed the entry without that member.
    async fn await_entry(
        &self,
        id: NodeId,
        at: types::LogId,
        behind_max: u64,
        wait: Option<Duration>,
    ) -> Result<(), RaftProblem> {
        let has_it = |metrics: &openraft::RaftMetrics<Types>| {
            let Some(replication) = &metrics.replication else { return true };
            let Some(Some(matched)) = replication.get(&id) else { return false };
            let behind = metrics.last_log_index.unwrap_or(0).saturating_sub(matched.index);
            *matched >= at && behind <= behind_max
        };
        let silent = |_| RaftProblem::Membership(format!("node {id} is a member and does not answer: look at its log"));
        let seen = self.raft.wait(wait).metrics(has_it, "a member that has caught up").await.map_err(silent)?;
        if seen.replication.is_some() { Ok(()) } else { Err(RaftProblem::NotLeader(self.leader())) }
    }

    /// Removes a member without a vote.
    ///
    /// # Errors
    /// [`RaftProblem`].
    pub async fn remove_learner(&self, id: NodeId) -> Result<(), RaftProblem> {
        let gone = openraft::ChangeMembers::RemoveNodes(std::collections::BTreeSet::from([id]));
        self.raft.change_membership(gone, false).await.map(|_| ()).map_err(write_problem)
    }

    /// Voters and learners, by id.
    pub fn members(&self) -> BTreeMap<NodeId, (Node, bool)> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let voters: Vec<NodeId> = metrics.membership_config.membership().voter_ids().collect();
        let nodes = metrics.membership_config.membership().nodes();
        nodes.map(|(id, node)| (*id, (node.clone(), voters.contains(id)))).collect()
    }

    /// Does this node have a vote, as far as it knows? A node without one may be out of the cluster, and feeds no
    /// others.
    pub fn votes(&self) -> bool {
        let metrics = self.raft.metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        membership.membership().voter_ids().any(|id| id == self.id)
    }

    /// Is the voter of this name a member? The certificate of a removed voter stays valid for a while. Only the leader
    /// can answer, because the others may not know the newest members.
    ///
    /// # Errors
    /// [`RaftProblem::NotMember`], or [`RaftProblem::NotLeader`].
    pub fn check_member(&self, name: &NodeName) -> Result<(), RaftProblem> {
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader {
            return Err(RaftProblem::NotLeader(self.leader()));
        }
        let mut members = metrics.membership_config.membership().nodes();
        let found = members.any(|(_, member)| member.name == name.as_str());
        if found { Ok(()) } else { Err(RaftProblem::NotMember(name.clone())) }
    }

    /// openraft's metrics.
    pub fn metrics(&self) -> openraft::RaftMetrics<Types> {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Highest log index that this voter knows to be on a quorum.
    pub fn committed(&self) -> u64 {
        self.metrics().cluster_committed.map_or(0, |at| to_index(at.index))
    }

    /// Is this voter the leader, and able to serve? A leader that has lost its quorum is not.
    pub fn leads(&self) -> bool {
        let metrics = self.metrics();
        metrics.state == ServerState::Leader && metrics.current_leader == Some(self.id) && self.is_in_touch()
    }

    /// The term in which this voter is the leader, as far as it knows.
    pub fn leading_term(&self) -> Option<u64> {
        let receiver = self.raft.metrics();
        let metrics = receiver.borrow_watched();
        (metrics.state == ServerState::Leader).then_some(metrics.current_term)
    }

    /// Has this voter recently heard from its leader, or from a quorum if it is the leader? A removed voter has not.
    pub fn is_in_touch(&self) -> bool {
        let now = self.env.clock.unix_ms();
        now.saturating_sub(self.in_touch_at(now)) <= self.silence_ms_max
    }

    /// Reason why the core has ended, if it has: this process must then end. Callers poll it, because waiting for it
    /// would wake them at every write.
    pub fn ended(&self) -> Option<String> {
        let mut metrics = self.raft.metrics();
        // A core that panicked reports nothing, but its end of the channel is closed.
        while let Some(changed) = metrics.changed().now_or_never() {
            if changed.is_err() {
                return Some("its task exited".to_owned());
            }
        }
        metrics.borrow_watched().running_state.as_ref().err().map(ToString::to_string)
    }

    /// Log index up to which openraft assumes that a member has everything after it installed this node's snapshot.
    fn claimed(&self) -> u64 {
        self.raft.metrics().borrow_watched().snapshot.as_ref().map_or(0, |at| to_index(at.index))
    }

    /// The leader, as far as this voter knows.
    pub fn leader(&self) -> Option<(NodeId, Node)> {
        let metrics = self.metrics();
        let leader = metrics.current_leader?;
        metrics.membership_config.membership().get_node(&leader).map(|node| (leader, node.clone()))
    }

    /// Stores the time at which the leader was heard.
    pub fn note_contact(&self, unix_ms: u64) {
        self.last_contact_ms.fetch_max(unix_ms, Ordering::Relaxed);
    }

    /// Time at which this voter was last certain to be in touch with the cluster, in milliseconds since 1970: a leader
    /// with a quorum, another voter with the leader. 0 if never.
    pub fn in_touch_at(&self, now_ms: u64) -> u64 {
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader {
            return self.last_contact_ms.load(Ordering::Relaxed);
        }
        let alone = metrics.membership_config.membership().voter_ids().count() == 1;
        let acked = metrics.last_quorum_acked.map(|at| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX));
        match acked {
            _ if alone => now_ms,
            Some(ago) => now_ms.saturating_sub(ago),
            None => 0,
        }
    }

    /// Time at which this voter's state was last current, in milliseconds since 1970; 0 if never. A voter that hears
    /// the leader but applies nothing, because of damage or a full disk, must not call its data fresh.
    pub fn current_at(&self, now_ms: u64) -> u64 {
        let (in_touch_ms, committed) = (self.in_touch_at(now_ms), self.committed());
        let mut progress = self.progress.lock();
        progress.note_committed(committed);
        progress.current_at(self.local.applied_index(), in_touch_ms)
    }

    /// Transfers leadership to the most advanced other voter, if this one is the leader; waits at most `wait` until
    /// that is done.
    ///
    /// # Errors
    /// [`RaftProblem`].
    pub async fn transfer_leader(&self, to: Option<NodeId>, wait: Duration) -> Result<(), RaftProblem> {
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader {
            return Err(RaftProblem::NotLeader(self.leader()));
        }
        let voters: Vec<NodeId> = metrics.membership_config.membership().voter_ids().collect();
        let matched = metrics.replication.clone().unwrap_or_default();
        let advanced = voters.iter().filter(|id| **id != self.id).max_by_key(|id| matched.get(id).cloned().flatten());
        let target = match to {
            Some(to) if voters.contains(&to) => to,
            Some(to) => return Err(RaftProblem::Membership(format!("node {to} is not a voter"))),
            None => *advanced.ok_or_else(|| RaftProblem::Membership("there is no other voter".to_owned()))?,
        };
        self.raft.trigger().transfer_leader(target).await.map_err(|error| RaftProblem::Fatal(error.to_string()))?;
        let waiting = self.raft.wait(Some(wait));
        let gone = waiting.metrics(|m| m.current_leader.is_some_and(|l| l != self.id), "handed over").await;
        gone.map(|_| ()).map_err(|_| RaftProblem::NoQuorum(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Purges log entries that are durable in the state, older than what is kept for replicas, and not held for a node
    /// that is taking a snapshot.
    ///
    /// # Errors
    /// [`RaftProblem::Fatal`].
    pub async fn purge(&self, keep_bytes: u64) -> Result<(), RaftProblem> {
        let fatal = |error: openraft::errors::Fatal<Types>| RaftProblem::Fatal(error.to_string());
        let now = self.env.clock.now();
        let upto = self.log.purgeable(keep_bytes, now).min(self.local.state().durable_index());
        let purged = self.log.purged().index;
        // openraft keeps all entries that it streams to a slow member, however far behind; this limits them.
        let held = self.log.index_keeping(keep_bytes.saturating_add(LOG_HELD_BYTES_MAX));
        let given_up = if self.disk.is_scarce() { upto } else { held.min(upto) };
        self.given_up.send_replace(if given_up > purged { given_up } else { 0 });
        if upto <= purged {
            return Ok(());
        }
        // openraft purges only entries below a snapshot's claim, so the claim is renewed from what is durable now.
        // While a node is taking a snapshot, the claim stays if it is high enough: an interrupted fetch can only
        // continue with a file that is not older.
        if self.claimed() < upto || !self.log.is_held(now) {
            self.raft.trigger().snapshot().await.map_err(fatal)?;
        }
        self.raft.trigger().purge_log(upto - 1).await.map_err(fatal)
    }

    /// Installs a snapshot file that was fetched from the leader with this vote.
    ///
    /// # Errors
    /// [`RaftProblem::Fatal`], or if the file's membership is damaged.
    pub async fn install(
        &self,
        vote: openraft::alias::VoteOf<Types>,
        header: &Header,
        file: Fetched,
    ) -> Result<openraft::raft::SnapshotResponse<Types>, RaftProblem> {
        let meta = state_machine::meta(&header.state()).map_err(|error| RaftProblem::Membership(error.to_string()))?;
        let snapshot = SnapshotData::File(Arc::new(file));
        let snapshot = openraft::alias::SnapshotOf::<Types, SnapshotData> { meta, snapshot };
        self.raft.install_full_snapshot(vote, snapshot).await.map_err(|error| RaftProblem::Fatal(error.to_string()))
    }

    /// Ends the core.
    pub async fn stop(&self) {
        let _ = self.raft.shutdown().await;
    }
}
