//! Restore: creates a voter's directory from a backup, as a new store of the same cluster.
//!
//! The cluster id stays (certificates contain it, and customers' keys are bound to it). The store id is new, and
//! replicas follow it by a history that the authority signed or by an operator's command. The voter's node id is higher
//! than every id that the old store assigned.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::StoreId;
use cinnabar_kv_api::limits::SNAPSHOT_CHUNK_BYTES;
use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_kv_api::proto::{BackupPoint, RestoreRequest, RestoreResponse};
use cinnabar_runtime::fs::{self, File};
use cinnabar_runtime::{Clock, ClusterId, Identity, Tls};
use futures::{StreamExt, stream};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::directory::{Assignment, assign};
use crate::files::replace_file;
use crate::local::{CURRENT_FILE, STATE_PREFIX};
use crate::log::purged_file;
use crate::node::{NodeError, lock_directory};
use crate::raft::{Node, single_membership, vote_file};
use crate::replica::verify::{Rejection, Verifier};
use crate::snapshot::{self, Header, SnapshotError};
use crate::state::Selection;
use crate::store::{self, StoreError};

/// Reason why a backup was not restored. Remove the directory before another attempt.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The directory is not empty.
    #[error("{}: is not empty; a restore begins in a new directory", .0.display())]
    NotEmpty(PathBuf),
    /// The backup is of another cluster.
    #[error("the backup is of cluster {theirs}, the configuration says {ours}")]
    OtherCluster {
        /// Cluster of the backup.
        theirs: String,
        /// Cluster in the configuration.
        ours: ClusterId,
    },
    /// No voter has signed the backup.
    #[error("the backup carries no checkpoint of its state: no voter signed it")]
    Unsigned,
    /// The backup's signature is not valid.
    #[error("the backup: {0}")]
    Unverified(#[from] Rejection),
    /// I/O errors of the directory.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// An error of the backup's file.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// Errors of the store.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// I/O errors.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Checks that a voter of this process's cluster signed the state that a backup's header describes. The records are
/// compared with that header when they are read.
///
/// # Errors
/// [`RestoreError`].
pub fn check_signature(header: &Header, tls: Arc<Tls>, clock: Arc<dyn Clock>) -> Result<(), RestoreError> {
    let signed = header.checkpoint.as_ref().ok_or(RestoreError::Unsigned)?;
    let checkpoint = Verifier::new(tls, clock, None, None).old_checkpoint(signed)?;
    if header.agrees_with(&checkpoint) { Ok(()) } else { Err(RestoreError::Unsigned) }
}

/// Fills `data_dir`, which is empty or missing, from a backup, for the voter `owner` at `address`, as the new store
/// `store_id`; returns the assignment and the backup's header.
///
/// # Errors
/// [`RestoreError`].
pub fn restore(
    backup: &Path,
    data_dir: &Path,
    owner: &Identity,
    address: String,
    store_id: StoreId,
) -> Result<(Assignment, Header), RestoreError> {
    let _lock = lock_directory(data_dir)?;
    if fs::list(data_dir)?.iter().any(|name| name != "lock") {
        return Err(RestoreError::NotEmpty(data_dir.to_owned()));
    }
    let node = Node { name: owner.name.to_string(), address };
    let (assignment, header) = fill(backup, data_dir, &owner.cluster, node, store_id)?;
    assign(data_dir, &assignment, owner)?;
    Ok((assignment, header))
}

/// As [`restore`], in a directory that this process has locked, without the last step, which is [`assign`].
///
/// # Errors
/// [`RestoreError`].
pub fn fill(
    backup: &Path,
    data_dir: &Path,
    cluster: &ClusterId,
    node: Node,
    store_id: StoreId,
) -> Result<(Assignment, Header), RestoreError> {
    let Header { store: named, index, .. } = snapshot::read_header(backup)?;
    if named.as_ref().map(|(theirs, _)| theirs) != Some(cluster) {
        let theirs = named.map_or("none".to_owned(), |(theirs, _)| theirs.to_string());
        return Err(RestoreError::OtherCluster { theirs, ours: cluster.clone() });
    }
    let assignment = Assignment { cluster: cluster.clone(), store_id, node_id: index + 1 };
    let state_dir = data_dir.join("state");
    let name = format!("{STATE_PREFIX}{index:020}");
    let engine = store::open(&state_dir.join(&name))?;
    let (header, records) = snapshot::import(backup, engine, &Selection::default(), |header| {
        header.store = Some((cluster.clone(), store_id));
        let body = single_membership(assignment.node_id, node);
        header.membership = Some((header.point(), body));
    })?;
    drop(records);
    replace_file(&state_dir, CURRENT_FILE, name.as_bytes())?;
    let log_dir = data_dir.join("log");
    fs::create_dir_all(&log_dir)?;
    let (purged, bytes) = purged_file(&header.point());
    replace_file(&log_dir, purged, &bytes)?;
    let (vote, bytes) = vote_file(header.term, assignment.node_id);
    replace_file(&log_dir, vote, &bytes)?;
    Ok((assignment, header))
}

/// Sends a backup to an empty voter, which creates a new store from it; returns the ids of the store and of the voter.
/// A voter that was already restored from this backup only answers.
///
/// # Errors
/// The voter's status; `INVALID_ARGUMENT` if the file is not a backup.
pub async fn send(channel: Channel, backup: &Path, old_ca: &[u8]) -> Result<RestoreResponse, Status> {
    let invalid = |error: &dyn std::fmt::Display| Status::invalid_argument(error.to_string());
    let header = snapshot::read_header(backup).map_err(|error| invalid(&error))?;
    let file = File::open(backup).map_err(|error| invalid(&error))?;
    let point = BackupPoint {
        store_id: header.store.map_or(Bytes::new(), |(_, id)| id.to_bytes()),
        index: header.index,
        chain_head: header.chain_head.to_bytes(),
        total_bytes: file.length().map_err(|error| invalid(&error))?,
    };
    let first =
        RestoreRequest { backup: Some(point), old_ca: Bytes::copy_from_slice(old_ca), ..RestoreRequest::default() };
    let mut cluster = ClusterClient::new(channel);
    match cluster.restore(stream::iter([first.clone()])).await {
        Err(status) if status.code() == Code::NotFound => {}
        answered => return answered.map(Response::into_inner),
    }
    // A part that cannot be read ends the stream; the voter then reports how many bytes are missing.
    let parts = stream::unfold(file, |mut file| async move {
        let mut data = vec![0; SNAPSHOT_CHUNK_BYTES];
        let read = file.read(&mut data).ok().filter(|read| *read > 0)?;
        data.truncate(read);
        Some((RestoreRequest { data: data.into(), ..RestoreRequest::default() }, file))
    });
    cluster.restore(stream::iter([first]).chain(parts)).await.map(Response::into_inner)
}
