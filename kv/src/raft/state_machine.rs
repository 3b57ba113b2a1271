//! The state machine, for openraft, on [`Local`].
//!
//! The state is durable by itself, so openraft's snapshot is only a claim: everything up to here is on this node's
//! disk. A snapshot file is made when another voter needs one (`raft/network.rs`), never to purge the log.

#[cfg(test)]
mod testing;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cinnabar_kv_api::limits::FRAME_BYTES_TARGET;
use cinnabar_runtime::fs;
use cinnabar_runtime::threads::blocking;
use futures::StreamExt;
use openraft::alias::SnapshotOf;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::types::{LogId, SnapshotMeta, StoredMembership, Types, membership, to_index, to_log_id};
use crate::limits::RANGE_ENTRIES_MAX;
use crate::local::Local;
use crate::log::{Log, LogEntry, LogPoint};
use crate::milestones::Milestones;
use crate::partitions;
use crate::state::{Outcome, Point};
use crate::store::StoreError;

/// Pause before entries that need a damaged record are applied again.
const REPAIR_PAUSE: Duration = Duration::from_secs(1);

/// Data of a snapshot inside this process.
#[derive(Debug, Clone)]
pub enum SnapshotData {
    /// This node's own durable state.
    Here(Arc<Local>),
    /// A file that was fetched from the leader.
    File(Arc<Fetched>),
}

/// A fetched snapshot file. When dropped, it removes the file and frees the directory for the next fetch.
#[derive(Debug)]
pub struct Fetched {
    path: PathBuf,
    _directory: OwnedMutexGuard<()>,
}

impl Fetched {
    /// Takes over a file in a directory that nothing else uses in the meantime.
    pub fn new(path: PathBuf, directory: OwnedMutexGuard<()>) -> Self {
        Self { path, _directory: directory }
    }

    /// Path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Fetched {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Applies the log to this node's copy.
#[derive(Debug, Clone)]
pub struct StateMachine {
    local: Arc<Local>,
    log: Log,
    milestones: Arc<Milestones>,
    current: Arc<Mutex<Option<SnapshotMeta>>>,
    installed: Arc<Mutex<LogPoint>>,
    #[cfg(test)]
    holes: bool,
}

fn log_id(point: &LogPoint) -> Option<LogId> {
    to_log_id(point.index, point.term)
}

/// The membership stored in a point of the state.
///
/// # Errors
/// If its bytes do not follow their format.
pub fn stored_membership(point: &Point) -> io::Result<StoredMembership> {
    match &point.membership {
        None => Ok(StoredMembership::default()),
        Some((at, body)) => {
            let membership = membership(body).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            Ok(StoredMembership::new(log_id(at), membership))
        }
    }
}

pub(super) fn meta(point: &Point) -> io::Result<SnapshotMeta> {
    Ok(SnapshotMeta { last_log_id: log_id(&point.applied), last_membership: stored_membership(point)? })
}

/// Splits entries into ranges of at most `bytes` of payload each, or a single larger entry.
fn ranges_of(mut entries: &[LogEntry], bytes: usize) -> impl Iterator<Item = &[LogEntry]> {
    std::iter::from_fn(move || {
        let mut sum = 0;
        let fits = |entry: &&LogEntry| {
            sum += entry.payload.len();
            sum <= bytes
        };
        let count = entries.iter().take_while(fits).count().max(1).min(entries.len());
        let (range, rest) = entries.split_at(count);
        entries = rest;
        (!range.is_empty()).then_some(range)
    })
}

impl StateMachine {
    /// Applies to `local`, reading chain heads from `log`.
    ///
    /// # Errors
    /// If the state's membership is damaged.
    pub fn new(
        local: Arc<Local>,
        log: Log,
        milestones: Arc<Milestones>,
        installed: Arc<Mutex<LogPoint>>,
    ) -> io::Result<Self> {
        let point = local.point();
        let current = if point.applied.index > 0 { Some(meta(&point)?) } else { None };
        Ok(Self {
            local,
            log,
            milestones,
            current: Arc::new(Mutex::new(current)),
            installed,
            #[cfg(test)]
            holes: false,
        })
    }

    /// Applies entries. If they need a damaged record, waits for its repair: an exit would not help, and this voter
    /// still votes and stores the log. Its reads are marked stale until then.
    async fn apply_range(&self, range: &[LogEntry]) -> Result<Vec<Outcome>, StoreError> {
        let mut has_waited = false;
        loop {
            match self.local.apply(range) {
                Err(error) if !matches!(error, StoreError::Newer { .. }) && !self.local.state().failed() => {
                    if !std::mem::replace(&mut has_waited, true) {
                        tracing::error!(%error, "this voter applies no entries until a record is repaired");
                    }
                    self.local.set_stale(true);
                    self.local.rewind();
                }
                result => {
                    if has_waited {
                        self.local.set_stale(false);
                    }
                    return result;
                }
            }
            tokio::time::sleep(REPAIR_PAUSE).await;
        }
    }

    /// Adds the chain heads to log entries: committed entries are in the log, mostly in its cache.
    fn chained(&self, entries: &[openraft::alias::EntryOf<Types>]) -> io::Result<Vec<LogEntry>> {
        #[cfg(test)]
        if self.holes {
            return Ok(self.rechained(entries));
        }
        let first = entries.first().map_or(0, |entry| to_index(entry.log_id.index));
        let mut chained = Vec::with_capacity(entries.len());
        while chained.len() < entries.len() {
            let next = first + chained.len() as u64;
            let part = self.log.read(next, entries.len() - chained.len(), usize::MAX)?;
            let fits = |(entry, chained): (&openraft::alias::EntryOf<Types>, &LogEntry)| {
                entry.log_id.leader_id.term == chained.point.term && to_index(entry.log_id.index) == chained.point.index
            };
            if part.is_empty() || !entries[chained.len()..].iter().zip(&part).all(fits) {
                return Err(io::Error::other(format!("committed entry {next} is not the one in the log")));
            }
            chained.extend(part);
        }
        Ok(chained)
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let point = self.local.point();
        Ok((log_id(&point.applied), stored_membership(&point)?))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: futures::Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut ranges = entries.ready_chunks(RANGE_ENTRIES_MAX);
        while let Some(range) = ranges.next().await {
            let mut entries = Vec::with_capacity(range.len());
            let mut responders = Vec::with_capacity(range.len());
            for item in range {
                let (entry, responder) = item?;
                entries.push(entry);
                responders.push(responder);
            }
            let chained = self.chained(&entries)?;
            let mut responders = responders.into_iter();
            // A frame ends where a range ends, so a range must fit into a frame.
            for range in ranges_of(&chained, FRAME_BYTES_TARGET / 2) {
                let bytes: usize = range.iter().map(|entry| entry.payload.len()).sum();
                let outcomes = self.apply_range(range).await.map_err(io::Error::other)?;
                let point = self.local.point();
                let hashes = partitions::milestone(&point, &self.local.state().namespaces());
                self.milestones.push(point.applied.index, bytes as u64, hashes)?;
                // Keep `outcomes` first: in the other order, the end of a range would consume a responder.
                for (outcome, responder) in outcomes.into_iter().zip(responders.by_ref()) {
                    if let Some(responder) = responder {
                        responder.send(outcome);
                    }
                }
            }
            let membership = entries.iter().any(|entry| matches!(entry.payload, EntryPayload::Membership(_)));
            if membership {
                tracing::info!(index = self.local.applied_index(), "membership applied");
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), io::Error> {
        let local = self.local.clone();
        let header = blocking(move || match snapshot {
            SnapshotData::File(file) => local.install(file.path()).map_err(io::Error::other),
            SnapshotData::Here(from) => {
                let dir = tempfile_dir(&local)?;
                let path = dir.join("transfer.snap");
                let (dump, ()) = from.open_dump(|_| ());
                dump.write(&path, None).map_err(io::Error::other)?;
                local.install(&path).map_err(io::Error::other)
            }
        });
        let header = header.await.map_err(io::Error::other)??;
        *self.installed.lock() = header.point();
        *self.current.lock() = Some(meta.clone());
        tracing::info!(index = header.index, "snapshot installed");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<Types, SnapshotData>>, io::Error> {
        let meta = self.current.lock().clone();
        Ok(meta
            .map(|meta| SnapshotOf::<Types, SnapshotData> { meta, snapshot: SnapshotData::Here(self.local.clone()) }))
    }
}

fn tempfile_dir(local: &Local) -> io::Result<PathBuf> {
    let dir = local.dir().map_or_else(std::env::temp_dir, |dir| dir.join("snapshots"));
    fs::create_dir_all(&dir)?;
    Ok(dir)
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    type SnapshotData = SnapshotData;

    /// Writes the state to the disk, and claims the point that is certainly there.
    async fn build_snapshot(&mut self) -> Result<SnapshotOf<Types, SnapshotData>, io::Error> {
        let local = self.local.clone();
        let meta = blocking(move || {
            let state = local.state();
            let point = state.point();
            let durable = state.make_durable().map_err(io::Error::other)?;
            assert!(durable >= point.applied.index, "what was applied before is in the engine once it is drained");
            meta(&point)
        });
        let meta = meta.await.map_err(io::Error::other)??;
        *self.current.lock() = Some(meta.clone());
        Ok(SnapshotOf::<Types, SnapshotData> { meta, snapshot: SnapshotData::Here(self.local.clone()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_fit_into_frames_and_leave_nothing_out() {
        let entry = |length: usize| LogEntry { point: LogPoint::default(), payload: vec![0; length].into() };
        let entries: Vec<_> = [10, 90, 1, 300, 40, 40, 40].map(entry).into();
        let cut: Vec<Vec<usize>> =
            ranges_of(&entries, 100).map(|range| range.iter().map(|entry| entry.payload.len()).collect()).collect();
        assert_eq!(cut, [vec![10, 90], vec![1], vec![300], vec![40, 40], vec![40]]);
        assert_eq!(ranges_of(&[], 100).count(), 0);
    }
}
