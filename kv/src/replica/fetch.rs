//! Snapshots: fetched from an upstream, verified, and served in place of the old state.

use cinnabar_kv_api::Checkpoint;
use cinnabar_kv_api::proto::replication_client::ReplicationClient;
use cinnabar_runtime::fs;
use cinnabar_runtime::threads::blocking;
use tonic::transport::Channel;

use super::verify::Rejection;
use super::{Replica, TailEnd, align, own};
use crate::snapshot;
use crate::snapshot_files::Fetch;

impl Replica {
    /// Fetches a snapshot, verifies it, and serves its state in place of the old one.
    pub(super) async fn fetch(&self, client: &mut ReplicationClient<Channel>) -> Result<(), TailEnd> {
        self.local.set_stale(true);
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
        let path = fetch.run(client, self.verifier.store_id()).await?;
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
    async fn install(&self, path: &std::path::Path) -> Result<(), TailEnd> {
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
        let _one = self.frames.lock();
        align(&self.log, &self.milestones, header.point()).map_err(own)?;
        self.accept(&checkpoint, signed, true)?;
        self.feed.restart(header.index);
        self.passed.send_replace(header.index);
        self.metrics.alarm.set(0.0);
        tracing::info!(index = header.index, records = header.records, "snapshot installed and verified");
        Ok(())
    }
}
