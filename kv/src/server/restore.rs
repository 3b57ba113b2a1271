//! `Cluster/Restore`: an empty voter receives a backup from an operator and creates a new store from it.
//!
//! Flow: the file is written to a directory in `data_dir`, checked and imported; the voter gets its id last, and
//! starts. If this is interrupted before the voter has its id, it begins again.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cinnabar_kv_api::StoreId;
use cinnabar_kv_api::proto::{BackupPoint, RestoreRequest, RestoreResponse};
use cinnabar_runtime::Tls;
use cinnabar_runtime::fs::{self, File};
use cinnabar_runtime::threads::blocking;
use prost::Message;
use tonic::{Status, Streaming};

use crate::directory::{self, Assignment, ORIGIN_FILE, UPLOAD_DIRECTORY};
use crate::files::{create_dir, read_if_there, replace_file};
use crate::limits::{INSTALL_BYTES_PER_SNAPSHOT, RESTORE_SILENT_MS_MAX};
use crate::node::Node;
use crate::raft;
use crate::restore::{self, RestoreError};
use crate::snapshot;

/// Restores this voter from the backup that the caller sends, unless that is already done.
///
/// # Errors
/// `NOT_FOUND` if the first message is not followed by the file; `FAILED_PRECONDITION` if the voter belongs to another
/// store, or its directory is not empty; `RESOURCE_EXHAUSTED` if there is no room; `INVALID_ARGUMENT` for a backup that
/// fails verification.
pub async fn restore(node: &Arc<Node>, mut messages: Streaming<RestoreRequest>) -> Result<RestoreResponse, Status> {
    let RestoreRequest { backup, old_ca, .. } = next(&mut messages).await?.unwrap_or_default();
    let backup = backup.ok_or_else(|| Status::invalid_argument("backup is missing in the first message"))?;
    let tls = match old_ca.is_empty() {
        true => node.tls.clone(),
        false => {
            node.tls.also_trusting(&old_ca).map_err(|error| Status::invalid_argument(format!("old_ca: {error}")))?
        }
    };
    let busy = |_| Status::unavailable("this voter is being restored or initialised: try again");
    let one = node.membership.clone().try_lock_owned().map_err(busy)?;
    if let Some(ours) = node.assignment()? {
        return restored_before(node, &ours, &backup).await;
    }
    if node.core().is_some() {
        return Err(Status::failed_precondition("this is a replica; a backup is restored to a voter"));
    }
    let Some(part) = next(&mut messages).await? else {
        return Err(Status::not_found("this voter is empty: it waits for the backup"));
    };
    // Runs to completion even if the operator's connection is cut: the next call finds the voter restored, or empty.
    let node = node.clone();
    let restoring = tokio::spawn(async move {
        let _one = one;
        let restored = begin_store(&node, tls, &backup, part, messages).await;
        if restored.is_err()
            && let Err(error) = directory::remove_cut(&node.data_dir)
        {
            tracing::warn!(%error, "cannot remove an unrestored backup");
        }
        restored
    });
    restoring.await.map_err(|error| Status::internal(error.to_string()))?
}

async fn begin_store(
    node: &Arc<Node>,
    tls: Arc<Tls>,
    backup: &BackupPoint,
    part: RestoreRequest,
    mut messages: Streaming<RestoreRequest>,
) -> Result<RestoreResponse, Status> {
    let file = receive(node, backup.total_bytes, part, &mut messages).await?;
    let mut store_id = StoreId::default();
    node.env.rng.fill(&mut store_id.0).map_err(|error| Status::internal(error.to_string()))?;
    let (filling, origin) = (node.clone(), backup.encode_to_vec());
    let filled = blocking(move || fill(&filling, tls, &file, &origin, store_id)).await;
    let assignment = filled.map_err(|error| Status::internal(error.to_string()))?.map_err(|error| match error {
        RestoreError::Io(error) => io_status(error),
        RestoreError::Store(_) | RestoreError::Node(_) => Status::internal(error.to_string()),
        _ => Status::invalid_argument(error.to_string()),
    })?;
    node.start_voter(&assignment).await?;
    tracing::warn!(node_id = assignment.node_id, %store_id, "restored from a backup: a new store begins");
    Ok(RestoreResponse { store_id: store_id.to_bytes(), node_id: assignment.node_id })
}

async fn next(messages: &mut Streaming<RestoreRequest>) -> Result<Option<RestoreRequest>, Status> {
    let silent = |_| Status::deadline_exceeded(format!("no part of the backup for {RESTORE_SILENT_MS_MAX} ms"));
    tokio::time::timeout(Duration::from_millis(RESTORE_SILENT_MS_MAX), messages.message()).await.map_err(silent)?
}

/// Answers for a voter whose store was created from this backup, however much was written since.
async fn restored_before(node: &Arc<Node>, ours: &Assignment, backup: &BackupPoint) -> Result<RestoreResponse, Status> {
    let origin = read_if_there(&node.data_dir.join(ORIGIN_FILE)).map_err(io_status)?;
    if origin.is_some_and(|origin| origin == backup.encode_to_vec()) {
        if node.core().is_none() {
            node.start_voter(ours).await?;
        }
        return Ok(RestoreResponse { store_id: ours.store_id.to_bytes(), node_id: ours.node_id });
    }
    Err(Status::failed_precondition(format!(
        "this voter is node {} of store {}, which did not begin with this backup. To resume an interrupted restore, \
         list the same voter first as before. To give up this store for the backup, stop every voter, empty its \
         data_dir (here {}), start it, and repeat the restore",
        ours.node_id,
        ours.store_id,
        node.data_dir.display()
    )))
}

fn io_status(error: io::Error) -> Status {
    match error.kind() {
        io::ErrorKind::StorageFull => Status::resource_exhausted(error.to_string()),
        _ => Status::internal(format!("restore: {error}")),
    }
}

/// Receives a whole backup of `total_bytes`; returns its path.
async fn receive(
    node: &Node,
    total_bytes: u64,
    first: RestoreRequest,
    messages: &mut Streaming<RestoreRequest>,
) -> Result<PathBuf, Status> {
    directory::remove_cut(&node.data_dir).map_err(io_status)?;
    if fs::exists(node.data_dir.join("state")) {
        let message = format!("{}: is not empty; a restore begins in an empty data_dir", node.data_dir.display());
        return Err(Status::failed_precondition(message));
    }
    // Room for the file itself, and for the state that is created from it.
    node.disk.check_room(total_bytes.saturating_mul(1 + INSTALL_BYTES_PER_SNAPSHOT)).map_err(io_status)?;
    let directory = node.data_dir.join(UPLOAD_DIRECTORY);
    create_dir(&directory).map_err(io_status)?;
    let path = directory.join("backup");
    let mut file = File::create(&path).map_err(io_status)?;
    let (mut message, mut left) = (Some(first), total_bytes);
    while let Some(RestoreRequest { data, .. }) = message {
        let rest = left.checked_sub(data.len() as u64).filter(|_| !data.is_empty());
        left = rest.ok_or_else(|| Status::invalid_argument("data: more than total_bytes, or nothing"))?;
        file.write_all(&data).map_err(io_status)?;
        message = next(messages).await?;
    }
    if left > 0 {
        return Err(Status::invalid_argument(format!("data: {left} bytes of the backup are missing")));
    }
    Ok(path)
}

fn fill(
    node: &Node,
    tls: Arc<Tls>,
    backup: &Path,
    origin: &[u8],
    store_id: StoreId,
) -> Result<Assignment, RestoreError> {
    restore::check_signature(&snapshot::read_header(backup)?, tls, node.env.clock.clone())?;
    let member = raft::Node { name: node.name().to_string(), address: node.advertise.clone() };
    let (assignment, _) = restore::fill(backup, &node.data_dir, node.cluster(), member, store_id)?;
    // Before the voter has its id, so that the remains of a crash take no room.
    fs::remove_file(backup)?;
    replace_file(&node.data_dir, ORIGIN_FILE, origin)?;
    directory::assign(&node.data_dir, &assignment, node.tls.identity())?;
    fs::remove_dir_all(node.data_dir.join(UPLOAD_DIRECTORY))?;
    Ok(assignment)
}
