//! Reads, writes, watches and status.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::{
    AT_LEAST_WAIT_MS_DEFAULT, AT_LEAST_WAIT_MS_MAX, KEY_BYTES_MAX, SCAN_BYTES_MAX, SCAN_RECORDS_MAX, SERVICE_PREFIX,
};
use cinnabar_kv_api::namespace::{self, NamespaceCommand};
use cinnabar_kv_api::proto::kv_server::Kv;
use cinnabar_kv_api::proto::watch_response::Message;
use cinnabar_kv_api::proto::{self, Stamp};
use cinnabar_kv_api::{Write, codec};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Caller, Identity, Members, Permit, Role};
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use tonic::{Request, Response, Status};

use super::access::{access_of, caller, check_keys, visible_status};
use super::leader::{command_as, forward_get, write_as};
use super::unassigned;
use crate::local::Local;
use crate::metrics::count_limited;
use crate::namespaces::{Access, At, Found, PageRequest, View, ViewError};
use crate::node::{Core, Node};
use crate::raft::{RaftProblem, Voter};
use crate::state::scan::ScanError;
use crate::state::{Outcome, Record, Rejection, State};
use crate::watch::Watch;

const TOKEN_FORMAT: u8 = 2;
const TOKEN_BYTES_MAX: usize = 128 + KEY_BYTES_MAX;

/// Position of the next page of a scan.
#[derive(Serialize, Deserialize)]
struct Token {
    scan: u64,
    /// Distinguishes one process's scans from another's.
    node_started: u64,
    /// Digest of the origin of `index`, at which the scan shows the store.
    origin: [u8; 32],
    index: u64,
    after: Bytes,
}

/// gRPC service for reads, writes, watches and status.
pub struct KvService {
    pub(super) node: Arc<Node>,
    started: u64,
    watches: Members,
}

impl KvService {
    /// Creates the service for this node.
    pub fn new(node: Arc<Node>) -> Self {
        let started = node.env.clock.unix_ms();
        let watches = Members::new(node.callers.lock().watches());
        Self { node, started, watches }
    }

    fn core(&self) -> Result<&Arc<Core>, Status> {
        self.node.core().ok_or_else(unassigned)
    }

    fn stamp(&self, local: &Local, view: &View, applied_index: u64) -> Stamp {
        let behind_ms = behind_ms(&self.node, local);
        Stamp { applied_index, behind_ms, stale: local.is_stale(), origin: Some(Local::origin(view)) }
    }

    /// The position of a scan: that of a token, or the start of a new scan. Only records outside of namespaces need an
    /// open scan.
    fn position(&self, view: &View, caller: Caller, is_open: bool, token: &[u8]) -> Result<Token, Status> {
        let (state, node_started) = (&view.state, self.started);
        let origin = blake3::hash(&prost::Message::encode_to_vec(&Local::origin(view))).into();
        if token.is_empty() {
            let scan = if is_open { state.open_scan_for(caller, self.node.env.clock.unix_ms())? } else { 0 };
            let index = state.index_of_scan(scan).unwrap_or_else(|| state.applied_index());
            return Ok(Token { scan, node_started, origin, index, after: Bytes::new() });
        }
        let token = codec::decode::<Token, TOKEN_BYTES_MAX>("token", TOKEN_FORMAT, token)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        // Scan numbers can be guessed, so only the caller that opened a scan may continue or end it.
        let is_ours = token.node_started == node_started && state.is_scan_of(token.scan, &caller);
        let continues = token.origin == origin && if is_open { is_ours } else { token.scan == 0 };
        if continues { Ok(token) } else { Err(ScanError::Lost.into()) }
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
        let invalid = |error: cinnabar_kv_api::Error| Status::invalid_argument(error.to_string());
        let (ttl_ms, write) = (request.ttl_ms, Write::try_from(request).map_err(invalid)?);
        let result = if write.is_of_namespace() && caller.role != Role::Authority {
            let command = NamespaceCommand::from_write(write, ttl_ms, caller.clone(), self.node.env.clock.unix_ms());
            command_as(&self.node, voter, command.map_err(invalid)?).await
        } else {
            check_keys(caller, &write)?;
            if ttl_ms != 0 || write.is_of_namespace() {
                return Err(Status::invalid_argument("ttl_ms and conditions under service/ need keys of a namespace"));
            }
            write_as(&self.node, voter, caller, write).await
        };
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

/// The state that a request with this `at_index` reads.
fn at(at_index: u64, key: &[u8]) -> Result<At, Status> {
    match namespace::split(key) {
        _ if at_index == 0 => Ok(At::Tip),
        Some(_) => Ok(At::Committed(at_index)),
        None => Err(Status::invalid_argument("at_index: only namespaces have a history; use service/NAMESPACE/...")),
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
        Some(voter) => match voter.current_at(now) {
            0 => u64::MAX,
            at => now.saturating_sub(at),
        },
        None => local.behind_ms(now),
    }
}

/// The `behind_ms` of a watch's `Progress`. Ends the watch if its position turns out to be ahead of the store.
pub fn check_progress(node: &Node, local: &Local, watch: &Watch) -> u64 {
    let behind_ms = behind_ms(node, local);
    let voter = node.core().and_then(|core| core.voter.as_ref());
    watch.check_committed(voter.map_or(0, |voter| voter.committed()).max(local.committed()), behind_ms);
    behind_ms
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
            Rejection::Malformed | Rejection::SecondGenesis | Rejection::Namespace(_) => {
                Status::internal("a checked write was refused at apply")
            }
        }),
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn get(&self, request: Request<proto::GetRequest>) -> Result<Response<proto::GetResponse>, Status> {
        let started = self.node.env.clock.now();
        let core = self.core()?;
        let (caller, access, request) = (Caller::of(&request), access_of(&request), request.into_inner());
        // The namespace's readers may be newer than this node's copy.
        let (key, wait_ms) = (request.key.clone(), request.wait_ms);
        let check = async |at_least| {
            if access == Access::All || access.reads_core() && !key.starts_with(SERVICE_PREFIX) {
                return Ok(());
            }
            self.wait(&core.local, at_least, wait_ms).await?;
            core.local.check_serving()?;
            Ok::<_, Status>(access.check(&core.local.state().namespaces(), &key)?)
        };
        if request.linearizable {
            let no_voter = || Status::failed_precondition("linearizable reads need a voter, this is a replica");
            let voter = core.voter.as_ref().ok_or_else(no_voter)?;
            match voter.read_index().await {
                Ok(()) => {}
                Err(RaftProblem::NotLeader(Some(_))) => {
                    let answer = forward_get(&self.node, voter, request).await;
                    let stamp = answer.as_ref().ok().and_then(|answer| answer.get_ref().stamp.as_ref());
                    check(stamp.map_or(0, |stamp| stamp.applied_index)).await?;
                    return answer;
                }
                Err(problem) => return Err(problem.into()),
            }
        }
        check(request.at_least).await?;
        self.wait(&core.local, request.at_least.max(request.at_index), request.wait_ms).await?;
        let (view, at) = (core.local.view(), at(request.at_index, &request.key)?);
        let (found, view) = if namespace::split(&request.key).is_some() && request.key.len() <= KEY_BYTES_MAX {
            core.local.check_serving()?;
            match view.get(&request.key, at) {
                Err(error) if error.is_absent() => {
                    let fetched = Box::pin(core.local.get_or_fetch(&request.key, at, &caller)).await?;
                    // The version may be newer than the first check.
                    check(request.at_least).await?;
                    fetched
                }
                found => (found?, view),
            }
        } else {
            let read = core.local.get(&request.key)?;
            (Found { record: read.record, expires_ms: 0, index: read.applied_index }, view)
        };
        let (stamp, expires_ms) = (Some(self.stamp(&core.local, &view, found.index)), found.expires_ms);
        let answer = match found.record {
            Some(Record { mod_index, value }) => {
                proto::GetResponse { stamp, found: true, value, mod_index, expires_ms }
            }
            None => proto::GetResponse { stamp, ..Default::default() },
        };
        self.node.metrics.reads_grpc.increment(1);
        self.node.metrics.read_seconds_grpc.record(self.node.env.clock.now().duration_since(started).as_secs_f64());
        Ok(Response::new(answer))
    }

    async fn scan(&self, request: Request<proto::ScanRequest>) -> Result<Response<proto::ScanResponse>, Status> {
        let core = self.core()?;
        let (caller, access, request) = (Caller::of(&request), access_of(&request), request.into_inner());
        check_prefix(&request.prefix)?;
        self.wait(&core.local, request.at_least.max(request.at_index), request.wait_ms).await?;
        core.local.check_serving()?;
        let view = core.local.collecting_view();
        access.check_prefix(&view.namespaces(), &request.prefix)?;
        let limit = if request.limit == 0 { SCAN_RECORDS_MAX } else { request.limit.min(SCAN_RECORDS_MAX) };
        let mut wanted = PageRequest {
            at: at(request.at_index, &request.prefix)?,
            prefix: request.prefix,
            after: Bytes::new(),
            keys_only: request.keys_only,
            records_max: limit as usize,
            bytes_max: SCAN_BYTES_MAX,
        };
        let token = self.position(&view, caller.clone(), wanted.includes_core(&access), &request.token)?;
        if !token.after.is_empty() && !token.after.starts_with(&wanted.prefix) {
            return Err(ScanError::Lost.into());
        }
        let at_index = if request.at_index == 0 { token.index } else { request.at_index };
        wanted.at = if wanted.at == At::Tip { At::Served(at_index) } else { wanted.at };
        wanted.after = token.after.clone();
        let (scan, now) = (token.scan, self.node.env.clock.unix_ms());
        let page = loop {
            let (read, access, wanted) = (view.clone(), access.clone(), wanted.clone());
            let page = blocking(move || {
                let PageRequest { prefix, after, records_max, bytes_max, .. } = &wanted;
                let page_of = if wanted.keys_only { State::scan_keys } else { State::scan_page };
                let core = || page_of(&read.state, scan, now, prefix, after, *records_max, *bytes_max);
                read.page(&access, &wanted, core)
            });
            let page = page.await.map_err(|error| Status::internal(error.to_string()))?;
            match core.local.fetch_absent(&view, &caller).await {
                Ok(true) => {}
                Ok(false) => break page,
                Err(error) => break Err(error),
            }
        };
        if !matches!(&page, Ok(page) if page.next.is_some()) {
            view.state.close_scan(scan);
        }
        let page = match page {
            Err(ViewError::Gone { .. }) if request.at_index == 0 => return Err(ScanError::Lost.into()),
            page => page?,
        };
        let next_token = page.next.map(|after| codec::encode(TOKEN_FORMAT, &Token { after, ..token }).into());
        let record = |(key, record): (Bytes, Record)| proto::Record {
            key,
            value: if request.keys_only { Bytes::new() } else { record.value },
            mod_index: record.mod_index,
        };
        let stamp = Some(self.stamp(&core.local, &view, view.state.applied_index()));
        let records = page.records.into_iter().map(record).collect();
        Ok(Response::new(proto::ScanResponse { stamp, at_index, records, next_token: next_token.unwrap_or_default() }))
    }

    async fn write(&self, request: Request<proto::WriteRequest>) -> Result<Response<proto::WriteResponse>, Status> {
        let caller = caller(&request)?.clone();
        self.write_for(&caller, request.into_inner()).await.map(Response::new)
    }

    type WatchStream = BoxStream<'static, Result<proto::WatchResponse, Status>>;

    async fn watch(&self, request: Request<proto::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let core = self.core()?;
        let (caller, access, request) = (Caller::of(&request), access_of(&request), request.into_inner());
        check_prefix(&request.prefix)?;
        core.local.check_serving()?;
        access.check_prefix(&core.local.state().namespaces(), &request.prefix)?;
        core.local.view().check_kept(&request.prefix)?;
        let busy = |full| Status::resource_exhausted(format!("watches: {full}; end one, or raise callers.watches_max"));
        let permit = self.watches.try_admit(caller.clone()).inspect_err(|_| count_limited("watches")).map_err(busy)?;
        self.node.metrics.watchers.increment(1.0);
        let watch = Watch::open(core.local.clone(), access, request).for_caller(caller);
        let (node, local) = (self.node.clone(), core.local.clone());
        let state = Watching { node, local, watch, has_begun: false, _permit: permit };
        Ok(Response::new(Box::pin(futures::stream::unfold(Some(state), |state| async move {
            let mut state = state?;
            match state.next().await {
                Some(response) => Some((Ok(response), Some(state))),
                // Stock clients take `OK` for a complete stream, and do not reconnect.
                None if state.node.shutdown.is_triggered() => {
                    Some((Err(Status::unavailable("this node is stopping: resume the watch at its position")), None))
                }
                None => None,
            }
        }))))
    }

    async fn status(&self, request: Request<proto::StatusRequest>) -> Result<Response<proto::StatusResponse>, Status> {
        Ok(Response::new(visible_status(&access_of(&request), describe(&self.node))))
    }
}

impl From<ScanError> for Status {
    fn from(error: ScanError) -> Self {
        match error {
            ScanError::Lost => Self::aborted(error.to_string()),
            ScanError::TooMany(_) => {
                count_limited("scans");
                Self::resource_exhausted(error.to_string())
            }
            ScanError::Store(_) => Self::data_loss(error.to_string()),
        }
    }
}

/// One open watch, and its place among the watches of this node.
struct Watching {
    node: Arc<Node>,
    local: Arc<Local>,
    watch: Watch,
    has_begun: bool,
    _permit: Permit<Caller>,
}

impl Drop for Watching {
    fn drop(&mut self) {
        self.node.metrics.watchers.decrement(1.0);
    }
}

impl Watching {
    async fn next(&mut self) -> Option<proto::WatchResponse> {
        let mut response = self.node.shutdown.run_or_stop(self.watch.next()).await??;
        match &mut response.message {
            Some(Message::Progress(progress)) => {
                progress.behind_ms = check_progress(&self.node, &self.local, &self.watch)
            }
            Some(Message::Resync(_)) if self.has_begun => self.node.metrics.resyncs_slow.increment(1),
            Some(Message::Resync(_)) => self.node.metrics.resyncs_gone.increment(1),
            _ => {}
        }
        self.has_begun = true;
        Some(response)
    }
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
    if core.local.state().selection().kept.is_none() {
        status.state_hash = point.state_hash.to_bytes();
    }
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
        status.upstreams.extend(replica.other_relays());
        status.relay_tier = replica.discovery().tier;
        status.is_full = core.feed.downstreams() >= replica.discovery().downstreams().others_max;
    }
    status
}

fn health(node: &Node, core: &Core, behind_ms: u64) -> &'static str {
    if core.local.is_wrong() || core.local.state().damage().count() > 0 {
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
