//! Tails and snapshots for the nodes that follow this one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::proto::replication_server::Replication;
use cinnabar_kv_api::proto::{
    HistoryRequest, HistoryResponse, ReadRecordRequest, ReadRecordResponse, SnapshotChunk, SnapshotRequest,
    TailRequest, TailResponse,
};
use cinnabar_kv_api::{ChainHead, StoreId, history};
use cinnabar_runtime::{Caller, Members};
use futures::stream::BoxStream;
use tonic::{Request, Response, Status};

use super::access::caller;
use super::hints::{Hints, Missed};
use super::unassigned;
use crate::feed::{Downstream, FeedError};
use crate::limits::REPLAYED_BYTES_MAX;
use crate::limits::{FETCH_BEHIND_MS_MAX, RECORD_READS, STORED_KEY_BYTES_MAX};
use crate::local::ReadError;
use crate::metrics::count_limited;
use crate::node::{Core, Node};
use crate::relays::may_feed;
use crate::snapshot_files::decode_selection;
use crate::store::StoreError;
use crate::value_cache::PartKey;

/// gRPC service for tails and snapshots.
pub struct ReplicationService {
    node: Arc<Node>,
    reads: Members,
    missed: Arc<Missed>,
}

impl ReplicationService {
    /// Creates the service for this node.
    pub fn new(node: Arc<Node>) -> Self {
        Self { node, reads: Members::new(RECORD_READS), missed: Arc::default() }
    }
}

impl From<FeedError> for Status {
    fn from(error: FeedError) -> Self {
        let message = error.to_string();
        match error {
            FeedError::Purged { .. } => Self::out_of_range(message),
            FeedError::Forked { .. } => Self::data_loss(message),
            FeedError::OtherStore { .. } => Self::failed_precondition(message),
            FeedError::TooMany(_) => Self::resource_exhausted(message),
            FeedError::Ahead { .. } | FeedError::NoStore => Self::unavailable(message),
            FeedError::Log(_) => Self::internal(message),
        }
    }
}

fn optional<T>(bytes: &Bytes, parse: impl Fn(&[u8]) -> Result<T, cinnabar_kv_api::Error>) -> Result<Option<T>, Status> {
    if bytes.is_empty() {
        return Ok(None);
    }
    parse(bytes).map(Some).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn check_store(core: &Core, asked: Option<StoreId>) -> Result<(), Status> {
    let ours = core.local.point().store_id().ok_or(FeedError::NoStore)?;
    if asked.is_some_and(|asked| asked != ours) {
        return Err(FeedError::OtherStore { ours }.into());
    }
    Ok(())
}

/// Refuses to feed others while this node has no vote: it was removed, and its data gets old, or it is joining.
fn check_votes(core: &Core) -> Result<(), Status> {
    match &core.voter {
        Some(voter) if !voter.votes() => {
            Err(Status::unavailable("this node is not a voter of the cluster: follow another"))
        }
        _ => Ok(()),
    }
}

/// Refuses a caller that this replica might follow, directly or through others.
fn check_tier(core: &Core, below_tier: u32) -> Result<(), Status> {
    match core.replica.as_ref().map(|replica| replica.discovery().tier) {
        Some(tier) if !may_feed(tier, below_tier) => Err(Status::unavailable(format!(
            "this node's relay_tier is {tier}: follow a voter, or a relay of a tier below {below_tier}"
        ))),
        _ => Ok(()),
    }
}

struct Tailing {
    node: Arc<Node>,
    core: Arc<Core>,
    downstream: Downstream,
    hints: Option<Hints>,
}

impl Tailing {
    async fn next(&mut self) -> Result<Option<TailResponse>, Status> {
        let Some(frame) = self.node.shutdown.run_or_stop(self.downstream.next()).await else { return Ok(None) };
        check_votes(&self.core)?;
        if let Err(FeedError::Purged { .. }) = &frame {
            self.node.metrics.cut.increment(1);
        }
        let mut path = self.core.replica.as_ref().map_or(Vec::new(), |replica| replica.path());
        path.push(self.node.name().to_string());
        let missed = self.hints.as_mut().map(Hints::take).unwrap_or_default();
        Ok(Some(TailResponse { frame: frame?, path, missed }))
    }
}

#[tonic::async_trait]
impl Replication for ReplicationService {
    type TailStream = BoxStream<'static, Result<TailResponse, Status>>;

    async fn tail(&self, request: Request<TailRequest>) -> Result<Response<Self::TailStream>, Status> {
        let core = self.node.core().ok_or_else(unassigned)?.clone();
        let (caller, request) = (Caller::of(&request), request.into_inner());
        let store_id = optional(&request.store_id, |bytes| StoreId::try_from(bytes))?;
        let head = optional(&request.chain_head, |bytes| ChainHead::try_from(bytes))?;
        core.local.check_serving()?;
        check_votes(&core)?;
        check_tier(&core, request.below_tier)?;
        let downstream = core.feed.subscribe(caller, store_id, request.after_index, head)?;
        if request.prefers_snapshot && core.log.disk_bytes() > REPLAYED_BYTES_MAX && core.local.selection().is_whole() {
            return Err(Status::out_of_range("the log is long: take a snapshot"));
        }
        let hints = request.wants_missed.then(|| Hints::new(self.missed.clone()));
        let tailing = Tailing { node: self.node.clone(), core, hints, downstream };
        // Frames are pulled, never pushed: those for a slow reader wait in the log, not in memory.
        let frames = futures::stream::try_unfold(tailing, |mut tailing| async move {
            Ok(tailing.next().await?.map(|message| (message, tailing)))
        });
        Ok(Response::new(Box::pin(frames)))
    }

    type SnapshotStream = BoxStream<'static, Result<SnapshotChunk, Status>>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let core = self.node.core().ok_or_else(unassigned)?;
        let (caller, request) = (caller(&request)?.clone(), request.into_inner());
        check_store(core, optional(&request.store_id, |bytes| StoreId::try_from(bytes))?)?;
        core.local.check_serving()?;
        let SnapshotRequest { index, offset, at_least, selection, .. } = request;
        let selection = decode_selection(&selection)?;
        let serving = core.snapshots.serve_selection(&caller, selection, index, offset, at_least).await?;
        let chunks = futures::stream::try_unfold(serving, |mut serving| async move {
            Ok(serving.next_chunk()?.map(|chunk| (chunk, serving)))
        });
        Ok(Response::new(Box::pin(chunks)))
    }

    async fn read_record(&self, request: Request<ReadRecordRequest>) -> Result<Response<ReadRecordResponse>, Status> {
        let core = self.node.core().ok_or_else(unassigned)?;
        let busy = |full| Status::resource_exhausted(format!("reads of stored records: {full}"));
        let _permit =
            self.reads.try_admit(Caller::of(&request)).inspect_err(|_| count_limited("record_reads")).map_err(busy)?;
        let ReadRecordRequest { key, at_least, is_miss } = request.into_inner();
        if key.len() > STORED_KEY_BYTES_MAX {
            return Err(Status::invalid_argument(format!("key: {} bytes, at most {STORED_KEY_BYTES_MAX}", key.len())));
        }
        core.local.wait_for(at_least, Duration::from_millis(FETCH_BEHIND_MS_MAX)).await?;
        let (state, not_stored) = (core.local.state(), || Status::failed_precondition("this node lacks that value"));
        if PartKey::parse(&key).is_some_and(|key| !state.selection().keeps(key.namespace)) {
            return Err(not_stored());
        }
        let read = match state.get(&key) {
            Err(StoreError::Absent(_)) => return Err(not_stored()),
            read => read.map_err(ReadError::Store)?,
        };
        let record = read.record.ok_or_else(|| Status::not_found("this node has no record with that key"))?;
        if is_miss {
            self.missed.push(&key);
        }
        Ok(Response::new(ReadRecordResponse { mod_index: record.mod_index, value: record.value }))
    }

    async fn history(&self, _: Request<HistoryRequest>) -> Result<Response<HistoryResponse>, Status> {
        let core = self.node.core().ok_or_else(unassigned)?;
        let history = match &core.replica {
            Some(replica) => replica.history(),
            None => {
                let record = core.local.get(history::KEY.as_bytes())?.record;
                let store_id = core.local.point().store_id();
                history::of_store(record.map_or(Bytes::new(), |record| record.value), store_id)
            }
        };
        Ok(Response::new(HistoryResponse { history }))
    }
}
