//! Snapshot files for nodes that keep only a part of the store. Nodes with the same selection share a file.
//!
//! Invariant: these files take neither the places nor the lock of the whole ones, and one caller takes one place.

use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::codec;
use cinnabar_kv_api::limits::NAMESPACES_MAX;
use cinnabar_runtime::Identity;
use tonic::Status;

use super::{FinishedFile, SnapshotFiles};
use crate::limits::{SELECTED_FILES_MAX, SNAPSHOT_GAP_MS};
use crate::local::Local;
use crate::snapshot;
use crate::state::Selection;

const FORMAT: u8 = 1;
/// Bytes of an encoded selection: two lists of all namespaces.
const SELECTION_BYTES_MAX: usize = 2 * NAMESPACES_MAX * (8 + 63) + 32;

/// The field `selection` of a `SnapshotRequest`.
pub(super) fn encode_selection(selection: &Selection) -> Bytes {
    if selection.is_whole() { Bytes::new() } else { codec::encode(FORMAT, selection).into() }
}

/// Reads the field `selection` of a `SnapshotRequest`.
///
/// # Errors
/// `INVALID_ARGUMENT`.
pub fn decode_selection(bytes: &[u8]) -> Result<Selection, Status> {
    if bytes.is_empty() {
        return Ok(Selection::default());
    }
    let selection = codec::decode::<Selection, SELECTION_BYTES_MAX>("selection", FORMAT, bytes)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    if selection.kept.iter().chain([&selection.cached]).any(|names| names.len() > NAMESPACES_MAX) {
        return Err(Status::invalid_argument(format!("selection: a list has more than {NAMESPACES_MAX} names")));
    }
    Ok(selection)
}

/// Approximate size of a selection's file, too high if it has cached namespaces.
fn expected_bytes(local: &Local, selection: &Selection) -> u64 {
    let namespaces = local.state().namespaces();
    let omitted = namespaces.stored().filter(|space| !selection.keeps(space.name.as_str().as_bytes()));
    snapshot::expected_bytes(&local.point()).saturating_sub(omitted.map(|space| space.status.usage.bytes).sum())
}

impl SnapshotFiles {
    /// The file of a selection that a request names, or one that is new enough. None if the caller must take a whole
    /// file, from which it selects by itself. Also returns the lock, without which the file could be removed.
    pub(super) async fn selected_file(
        self: &Arc<Self>,
        caller: &Identity,
        selection: Selection,
        index: u64,
        at_least: u64,
    ) -> Result<Option<(Arc<FinishedFile>, super::Locked)>, Status> {
        let mut made = self.selected.clone().lock_owned().await;
        let least = self.remove_refused(&mut made, at_least);
        let fits = |file: &&Arc<FinishedFile>| {
            let is_wanted = if index > 0 { file.index == index } else { self.is_fresh(file) };
            is_wanted && file.index >= least && file.selection == selection
        };
        let found = made.iter().filter(fits).max_by_key(|file| file.index).cloned();
        if found.is_some() || index > 0 {
            return Ok(found.map(|file| (file, made)));
        }
        self.check_source(least)?;
        let own = made.iter().position(|file| file.requester.as_ref() == Some(caller));
        if own.is_some_and(|own| self.source.clock.unix_ms().saturating_sub(made[own].made_ms) < SNAPSHOT_GAP_MS) {
            let message =
                format!("a snapshot was made for this caller within the last {SNAPSHOT_GAP_MS} ms; try again");
            return Err(Status::unavailable(message));
        }
        if own.is_some() || made.len() >= SELECTED_FILES_MAX {
            let replaced = own.or_else(|| made.iter().position(|file| !file.is_read()));
            let Some(replaced) = replaced.filter(|n| !made[*n].is_read()) else { return Ok(None) };
            made.remove(replaced).remove();
        }
        if self.source.disk.check_room(expected_bytes(&self.source.local, &selection)).is_err() {
            return Ok(None);
        }
        // Runs to completion even if the caller disconnects: a file that `made` does not list would never be removed.
        let (files, caller) = (self.clone(), caller.clone());
        let making = tokio::spawn(async move {
            let file = files.add(&mut made, selection, Some(caller)).await?;
            Ok::<_, Status>(Some((file, made)))
        });
        making.await.map_err(|error| Status::internal(error.to_string()))?
    }

    /// Frees their room for a whole file, which serves every caller; returns whether there were any.
    pub(super) fn remove_selected(&self) -> bool {
        let files = self.selected.try_lock().map(|mut made| std::mem::take(&mut *made)).unwrap_or_default();
        files.iter().for_each(|file| file.remove());
        !files.is_empty()
    }
}
