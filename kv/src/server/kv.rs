//! Reads, writes, watches and status.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::{
    AT_LEAST_WAIT_MS_DEFAULT, AT_LEAST_WAIT_MS_MAX, KEY_BYTES_MAX, SCAN_BYTES_MAX, SCAN_RECORDS_MAX,
};
use cinnabar_kv_api::proto::kv_server::Kv;
use cinnabar_kv_api::proto::watch_response::Message;
use cinnabar_kv_api::proto::{self, Stamp};
use cinnabar_kv_api::{StoreId, Write, codec};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Caller, Identity, Members, Permit, Role};
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use tonic::{Request, Response, Status};

use super::access::{caller, check_keys, check_read};
use super::leader::{forward_get, write_as};
use super::quota::Quotas;
use super::unassigned;
use crate::changes::After;
use crate::limits::{TICK_MS, WATCHES};
use crate::local::Local;
use crate::node::{Core, Node};
use crate::raft::{RaftProblem, Voter};
use crate::state::scan::ScanError;
use crate::state::{Outcome, Rejection};

const TOKEN_FORMAT: u8 = 1;
const TOKEN_BYTES_MAX: usize = 64 + KEY_BYTES_MAX;
/// Entries whose changes are read at once for a watch.
const WATCH_ENTRIES: usize = 64;

/// Position of the next page of a scan.
#[derive(Serialize, Deserialize)]
struct Token {
    scan: u64,
    /// Distinguishes one process's scans from another's.
    node_started: u64,
    after: Bytes,
}

/// gRPC service for reads, writes, watches and status.
pub struct KvService {
    pub(super) node: Arc<Node>,
    started: u64,
    watches: Members,
    quotas: Quotas,
}

impl KvService {
    /// Creates the service for this node.
    pub fn new(node: Arc<Node>) -> Self {
        let started = node.env.clock.unix_ms();
        Self { node, started, watches: Members::new(WATCHES), quotas: Quotas::default() }
    }

    fn core(&self) -> Result<&Arc<Core>, Status> {
        self.node.core().ok_or_else(unassigned)
    }

    fn stamp(&self, local: &Local, applied_index: u64) -> Stamp {
        let behind_ms = behind_ms(&self.node, local);
        Stamp { applied_index, behind_ms, stale: local.is_stale() }
    }

    /// Checks and commits a caller's write.
    pub(super) async fn write_for(
        &self,
        caller: &Identity,
        request: proto::WriteRequest,
    ) -> Result<proto::WriteResponse, Status> {
        let started = self.node.env.clock.now();
        let core = self.core()?;
        let no_voter = || Status::failed_precondition("writes need a voter, this is a replica");
        let voter = core.voter.as_ref().ok_or_else(no_voter)?;
        let write = Write::try_from(request).map_err(|error| Status::invalid_argument(error.to_string()))?;
        check_keys(caller, &write)?;
        if caller.role == Role::Service {
            self.quotas.admit(caller, &write, &core.local, &self.node.env.clock).await?;
        }
        let result = write_as(&self.node, voter, caller, write).await;
        let metrics = &self.node.metrics;
        metrics.write_seconds.record(self.node.env.clock.now().duration_since(started).as_secs_f64());
        match &result {
            Ok(Outcome::Written { .. } | Outcome::Done { .. }) => metrics.written.increment(1),
            Ok(Outcome::Unmet { .. }) => metrics.unmet.increment(1),
            Ok(Outcome::Refused { .. }) => metrics.refused.increment(1),
            Err(_) => {
                metrics.write_failed.increment(1);
                metrics.proposals_failed.increment(1);
            }
        }
        outcome_answer(result?)
    }

    async fn wait(&self, local: &Local, at_least: u64, wait_ms: u32) -> Result<(), Status> {
        if at_least == 0 {
            return Ok(());
        }
        let wait = if wait_ms == 0 { AT_LEAST_WAIT_MS_DEFAULT } else { wait_ms.min(AT_LEAST_WAIT_MS_MAX) };
        Ok(local.wait_for(at_least, Duration::from_millis(wait.into())).await?)
    }
}

fn check_prefix(prefix: &[u8]) -> Result<(), Status> {
    if prefix.len() > KEY_BYTES_MAX {
        return Err(Status::invalid_argument(format!("prefix: {} bytes, at most {KEY_BYTES_MAX}", prefix.len())));
    }
    Ok(())
}

/// Age of a node's data: for a voter in touch, the time since its last contact; for others, the age of the newest
/// checkpoint.
pub fn behind_ms(node: &Node, local: &Local) -> u64 {
    let now = node.env.clock.unix_ms();
    match node.core().and_then(|core| core.voter.as_ref()) {
        Some(voter) => match voter.in_touch_at(now) {
            0 => u64::MAX,
            at => now.saturating_sub(at),
        },
        None => local.behind_ms(now),
    }
}

fn outcome_answer(outcome: Outcome) -> Result<proto::WriteResponse, Status> {
    match outcome {
        Outcome::Written { index } | Outcome::Done { index } => {
            Ok(proto::WriteResponse { index, succeeded: true, ..Default::default() })
        }
        Outcome::Unmet { index, condition, actual } => {
            Ok(proto::WriteResponse { index, succeeded: false, failed_condition: condition, actual_mod_index: actual })
        }
        Outcome::Refused { rejection, .. } => Err(match rejection {
            Rejection::AnsweredBefore => {
                Status::already_exists("this sequence is older than the remembered answers of its client")
            }
            Rejection::NoGenesis => Status::unavailable("the store has no id yet: `cinnabar cluster init`"),
            Rejection::Malformed | Rejection::SecondGenesis => Status::internal("a checked write was refused at apply"),
        }),
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn get(&self, request: Request<proto::GetRequest>) -> Result<Response<proto::GetResponse>, Status> {
        let started = self.node.env.clock.now();
        check_read(&request, &request.get_ref().key)?;
        let core = self.core()?;
        let request = request.into_inner();
        if request.linearizable {
            let no_voter = || Status::failed_precondition("linearizable reads need a voter, this is a replica");
            let voter = core.voter.as_ref().ok_or_else(no_voter)?;
            match voter.read_index().await {
                Ok(()) => {}
                Err(RaftProblem::NotLeader(Some(_))) => {
                    return forward_get(&self.node, voter, request).await;
                }
                Err(problem) => return Err(problem.into()),
            }
        }
        self.wait(&core.local, request.at_least, request.wait_ms).await?;
        let read = core.local.get(&request.key)?;
        let stamp = Some(self.stamp(&core.local, read.applied_index));
        let answer = match read.record {
            Some(record) => proto::GetResponse { stamp, found: true, value: record.value, mod_index: record.mod_index },
            None => proto::GetResponse { stamp, ..Default::default() },
        };
        self.node.metrics.reads_grpc.increment(1);
        self.node.metrics.read_seconds_grpc.record(self.node.env.clock.now().duration_since(started).as_secs_f64());
        Ok(Response::new(answer))
    }

    async fn scan(&self, request: Request<proto::ScanRequest>) -> Result<Response<proto::ScanResponse>, Status> {
        check_read(&request, &request.get_ref().prefix)?;
        let core = self.core()?;
        let (caller, request) = (Caller::of(&request), request.into_inner());
        check_prefix(&request.prefix)?;
        self.wait(&core.local, request.at_least, request.wait_ms).await?;
        core.local.check_serving()?;
        let state = core.local.state();
        let now = self.node.env.clock.unix_ms();
        let (scan, after) = if request.token.is_empty() {
            (state.open_scan_for(caller.clone(), now)?, Bytes::new())
        } else {
            let token = codec::decode::<Token, TOKEN_BYTES_MAX>("token", TOKEN_FORMAT, &request.token)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            // Scan numbers can be guessed, so only the caller that opened a scan may continue or end it.
            let ours = token.node_started == self.started && state.is_scan_of(token.scan, &caller);
            if !ours || !token.after.starts_with(&request.prefix) {
                return Err(ScanError::Lost.into());
            }
            (token.scan, token.after)
        };
        let limit = if request.limit == 0 { SCAN_RECORDS_MAX } else { request.limit.min(SCAN_RECORDS_MAX) };
        let (prefix, keys_only, started) = (request.prefix, request.keys_only, self.started);
        let page = blocking(move || {
            // Records before this page are not requested again, even if the answer is lost.
            state.scan_passed(scan, &after);
            let page = state.scan_page(scan, now, &prefix, &after, limit as usize, SCAN_BYTES_MAX);
            if !matches!(&page, Ok(page) if !page.done) {
                state.close_scan(scan);
            }
            page
        });
        let page = page.await.map_err(|error| Status::internal(error.to_string()))??;
        let next_token = match page.records.last() {
            Some((key, _)) if !page.done => {
                codec::encode(TOKEN_FORMAT, &Token { scan, node_started: started, after: key.clone() }).into()
            }
            _ => Bytes::new(),
        };
        let record = |(key, record): (Bytes, crate::state::Record)| proto::Record {
            key,
            value: if keys_only { Bytes::new() } else { record.value },
            mod_index: record.mod_index,
        };
        let stamp = Some(self.stamp(&core.local, core.local.applied_index()));
        let records = page.records.into_iter().map(record).collect();
        Ok(Response::new(proto::ScanResponse { stamp, at_index: page.at_index, records, next_token }))
    }

    async fn write(&self, request: Request<proto::WriteRequest>) -> Result<Response<proto::WriteResponse>, Status> {
        let caller = caller(&request)?.clone();
        self.write_for(&caller, request.into_inner()).await.map(Response::new)
    }

    type WatchStream = BoxStream<'static, Result<proto::WatchResponse, Status>>;

    async fn watch(&self, request: Request<proto::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        check_read(&request, &request.get_ref().prefix)?;
        let core = self.core()?;
        let (caller, request) = (Caller::of(&request), request.into_inner());
        check_prefix(&request.prefix)?;
        core.local.check_serving()?;
        let busy = |full| Status::resource_exhausted(format!("watches: {full}"));
        let permit = self.watches.try_admit(caller).map_err(busy)?;
        self.node.metrics.watchers.increment(1.0);
        let position = if request.from_now { core.local.applied_index() } else { request.after_index };
        let applied = core.local.changes().watch();
        let state = Watching {
            node: self.node.clone(),
            core: core.clone(),
            prefix: request.prefix,
            store: core.local.point().store_id(),
            position,
            applied,
            ready: Vec::new(),
            ended: false,
            first: true,
            _permit: permit,
        };
        Ok(Response::new(Box::pin(futures::stream::unfold(state, |mut state| async move {
            let message = state.next().await?;
            Some((Ok(proto::WatchResponse { message: Some(message) }), state))
        }))))
    }

    async fn status(&self, _: Request<proto::StatusRequest>) -> Result<Response<proto::StatusResponse>, Status> {
        Ok(Response::new(describe(&self.node)))
    }
}

impl From<ScanError> for Status {
    fn from(error: ScanError) -> Self {
        match error {
            ScanError::Lost => Self::aborted(error.to_string()),
            ScanError::TooMany(_) => Self::resource_exhausted(error.to_string()),
            ScanError::Store(_) => Self::data_loss(error.to_string()),
        }
    }
}

/// One open watch. It stores only a position: nothing waits for a slow reader, which gets an answer that the changes
/// are no longer kept.
struct Watching {
    node: Arc<Node>,
    core: Arc<Core>,
    prefix: Bytes,
    store: Option<StoreId>,
    position: u64,
    applied: tokio::sync::watch::Receiver<u64>,
    ready: Vec<Message>,
    ended: bool,
    first: bool,
    _permit: Permit<Caller>,
}

impl Drop for Watching {
    fn drop(&mut self) {
        self.node.metrics.watchers.decrement(1.0);
    }
}

impl Watching {
    async fn next(&mut self) -> Option<Message> {
        let tick = Duration::from_millis(TICK_MS);
        loop {
            if let Some(message) = self.ready.pop() {
                return Some(message);
            }
            if self.ended || self.node.shutdown.is_triggered() {
                return None;
            }
            self.applied.borrow_and_update();
            let before = self.position;
            self.fill();
            if !self.ready.is_empty() || self.position > before {
                continue;
            }
            tokio::select! {
                changed = self.applied.changed() => if changed.is_err() { return None },
                () = self.node.shutdown.wait() => return None,
                () = tokio::time::sleep(tick) => {
                    let behind_ms = behind_ms(&self.node, &self.core.local);
                    return Some(Message::Progress(proto::Progress { applied_index: self.position, behind_ms }));
                }
            }
        }
    }

    fn fill(&mut self) {
        let after = self.core.local.changes().after(self.position, WATCH_ENTRIES);
        // Entries of another store may have the log indexes that this watch waits for. Check this after the changes: a
        // copy gets its new state first.
        let is_replaced = self.store.is_some() && self.core.local.point().store_id() != self.store;
        let after = match after {
            After::Changes { .. } if is_replaced => After::Gone { oldest: self.core.local.applied_index() },
            after => after,
        };
        match after {
            After::Gone { oldest } => {
                let (reason, counter) = if self.first {
                    ("the changes after this index were purged", &self.node.metrics.resyncs_gone)
                } else {
                    ("the watch was too slow, or a snapshot replaced the log", &self.node.metrics.resyncs_slow)
                };
                counter.increment(1);
                self.ended = true;
                self.ready.push(Message::Resync(proto::Resync { reason: reason.to_owned(), oldest_index: oldest }));
            }
            After::Changes { changes, applied } => {
                for entry in changes.iter().rev() {
                    let under = entry.changes.iter().filter(|change| change.key.starts_with(&self.prefix));
                    let events: Vec<_> = under.map(event).collect();
                    if !events.is_empty() {
                        self.ready.push(Message::Changes(proto::Changes { index: entry.index, events }));
                    }
                }
                self.position = self.position.max(applied);
                self.first = false;
            }
        }
    }
}

fn event(change: &crate::state::Change) -> proto::Event {
    let kind = if change.value.is_some() { proto::op::Kind::Put } else { proto::op::Kind::Delete };
    proto::Event { kind: kind.into(), key: change.key.clone(), value: change.value.clone().unwrap_or_default() }
}

/// Describes a node.
pub fn describe(node: &Arc<Node>) -> proto::StatusResponse {
    let mut status = proto::StatusResponse {
        node: node.name().to_string(),
        cluster: node.cluster().to_string(),
        version: node.version.clone(),
        role: "unassigned".to_owned(),
        health: "unassigned".to_owned(),
        labels: node.labels.lock().clone().into_iter().collect(),
        ..Default::default()
    };
    status.newest_format = node.formats.newest().into();
    let Some(core) = node.core() else { return status };
    let point = core.local.point();
    status.store_id = point.store.as_ref().map_or(Bytes::new(), |(_, id)| id.to_bytes());
    status.applied_index = point.applied.index;
    status.term = point.applied.term;
    status.chain_head = point.applied.head.to_bytes();
    status.state_hash = point.state_hash.to_bytes();
    status.records = point.records;
    status.first_log_index = core.log.purged().index + 1;
    status.behind_ms = behind_ms(node, &core.local);
    status.committed_index = core.local.committed();
    status.health = health(node, core, status.behind_ms).to_owned();
    if let Some(voter) = &core.voter {
        describe_voter(voter, &mut status);
    }
    if let Some(replica) = &core.replica {
        let edge = node.tls.identity().role == Role::Edge;
        status.role = if edge { "edge" } else { "replica" }.to_owned();
        status.fed_by = replica.upstreams().current_name().unwrap_or_default();
        status.upstreams = replica.upstreams().describe();
    }
    status
}

fn health(node: &Node, core: &Core, behind_ms: u64) -> &'static str {
    if core.local.is_wrong() {
        "damaged"
    } else if core.local.check_serving().is_err() {
        "no-state"
    } else if core.local.is_stale() {
        "catching-up"
    } else if core.voter.as_ref().is_some_and(|voter| voter.leader().is_none() || !voter.is_in_touch()) {
        "no-leader"
    } else if node.disk_full.load(Ordering::Acquire) {
        "disk-full"
    } else if behind_ms > crate::limits::STALE_MS {
        "stale"
    } else {
        "ok"
    }
}

fn describe_voter(voter: &Arc<Voter>, status: &mut proto::StatusResponse) {
    let metrics = voter.metrics();
    let members = voter.members();
    status.node_id = voter.id();
    status.term = metrics.current_term;
    status.committed_index = status.committed_index.max(voter.committed());
    let leader = voter.leader();
    status.leader = leader.as_ref().map(|(_, node)| node.name.clone()).unwrap_or_default();
    let leads = voter.leads();
    status.role = match members.get(&voter.id()) {
        _ if leads => "leader",
        Some((_, true)) => "voter",
        Some((_, false)) => "learner",
        None => "removed",
    }
    .to_owned();
    if !leads {
        status.fed_by = status.leader.clone();
    }
    let matched = metrics.replication.unwrap_or_default();
    let matched_index = |id: &u64| matched.get(id).cloned().flatten().map_or(0, |at| crate::raft::to_index(at.index));
    let member = |(id, (node, voter)): (&u64, &(crate::raft::Node, bool))| proto::Member {
        id: *id,
        name: node.name.clone(),
        address: node.address.clone(),
        voter: *voter,
        matched_index: matched_index(id),
    };
    status.members = members.iter().map(member).collect();
}
