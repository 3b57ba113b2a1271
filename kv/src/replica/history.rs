//! The newest history that a replica has accepted: the authority's signed statement of which store follows a restore.
//!
//! Flow: an upstream of another store, or this node's own copy, has a history; [`Histories::consider`] checks it, and
//! the node follows its store. Once that store's state is served, [`Histories::keep`] writes the history to the disk.
//! Invariant: only a history with a higher number replaces the current one, so that no older one moves a node back.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::proto::HistoryRequest;
use cinnabar_kv_api::proto::replication_client::ReplicationClient;
use cinnabar_kv_api::{History, HistoryError, SignedHistory, history};
use cinnabar_runtime::{Clock, Tls};
use parking_lot::Mutex;
use tonic::transport::Channel;

use super::Replica;
use crate::files::{read_if_there, replace_file};
use crate::limits::UPSTREAM_SILENT_MS_MAX;

const FILE: &str = "history";

#[derive(Debug, Default)]
struct NewestHistory {
    number: u64,
    encoded: Bytes,
    is_kept: bool,
}

/// The newest history and its file.
pub struct Histories {
    dir: Option<PathBuf>,
    tls: Arc<Tls>,
    clock: Arc<dyn Clock>,
    newest: Mutex<NewestHistory>,
}

impl Histories {
    /// Reads the history in this directory; without a directory, nothing is stored.
    ///
    /// # Errors
    /// I/O errors; [`io::ErrorKind::InvalidData`] with the file's name if it does not follow its format.
    pub fn open(dir: Option<PathBuf>, tls: Arc<Tls>, clock: Arc<dyn Clock>) -> io::Result<Self> {
        let path = dir.as_ref().map(|dir| dir.join(FILE));
        let kept = path.as_deref().map(read_if_there).transpose()?.flatten();
        let newest = match (kept, path) {
            (Some(bytes), Some(path)) => {
                // It was verified when it arrived. Its signer may have been revoked since; the number still counts.
                let history = SignedHistory::decode(&bytes).and_then(|signed| signed.decode_body());
                let damaged = |error| format!("{}: {error}: remove this file", path.display());
                let history = history.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, damaged(error)))?;
                NewestHistory { number: history.number, encoded: bytes.into(), is_kept: true }
            }
            _ => NewestHistory::default(),
        };
        Ok(Self { dir, tls, clock, newest: Mutex::new(newest) })
    }

    /// The newest history, encoded; empty if there is none.
    pub fn newest(&self) -> Bytes {
        self.newest.lock().encoded.clone()
    }

    /// Accepts an encoded history if its number is higher than that of every other accepted one.
    ///
    /// # Errors
    /// [`HistoryError`] if the history is refused.
    pub fn consider(&self, encoded: &Bytes) -> Result<Option<History>, HistoryError> {
        if encoded.is_empty() || *encoded == self.newest() {
            return Ok(None);
        }
        let history = SignedHistory::decode(encoded)?.verify(&self.tls, self.clock.unix_ms())?;
        let mut newest = self.newest.lock();
        if history.number <= newest.number {
            return Ok(None);
        }
        *newest = NewestHistory { number: history.number, encoded: encoded.clone(), is_kept: false };
        Ok(Some(history))
    }

    /// Writes the newest history to the disk, unless it is there. Call it only once its store is served: a process that
    /// ends before that starts again with the old store, and must be able to leave it.
    ///
    /// # Errors
    /// I/O errors.
    pub fn keep(&self) -> io::Result<()> {
        let mut newest = self.newest.lock();
        if let Some(dir) = self.dir.as_ref().filter(|_| !newest.is_kept && !newest.encoded.is_empty()) {
            replace_file(dir, FILE, &newest.encoded)?;
            newest.is_kept = true;
        }
        Ok(())
    }
}

impl Replica {
    /// Requests the signed history from an upstream of another store, and follows that store from now on if the history
    /// is newer than any accepted one; returns whether it does. The old state is served, marked stale, until the new
    /// one is here.
    pub(super) async fn changes_store(&self, client: &mut ReplicationClient<Channel>) -> bool {
        let wait = Duration::from_millis(UPSTREAM_SILENT_MS_MAX);
        let Ok(Ok(answer)) = tokio::time::timeout(wait, client.history(HistoryRequest {})).await else { return false };
        let history = match self.histories.consider(&answer.into_inner().history) {
            Ok(Some(history)) if Some(history.store_id) != self.verifier.store_id() => history,
            Ok(_) => return false,
            Err(error) => {
                tracing::warn!(%error, "rejected an upstream's history");
                return false;
            }
        };
        let _one = self.frames.lock();
        self.verifier.follow(&history);
        self.local.set_stale(true);
        *self.latest.0.lock() = None;
        self.feed.restart(self.local.applied_index());
        let History { number, replaced, store_id, .. } = history;
        tracing::warn!(number, %replaced, %store_id, "the cluster was restored: this node follows the new store");
        true
    }

    /// Stores the newest history that was accepted, or that the copy has.
    pub(super) fn keep_history(&self) -> io::Result<()> {
        let record = self.local.get(history::KEY.as_bytes()).ok().and_then(|read| read.record);
        if let Some(Err(error)) = record.map(|record| self.histories.consider(&record.value)) {
            tracing::debug!(%error, "rejected the local copy's history");
        }
        self.histories.keep()
    }

    /// The signed history of the store that this node follows, encoded; empty if there is none.
    pub fn history(&self) -> Bytes {
        history::of_store(self.histories.newest(), self.store_id())
    }
}
