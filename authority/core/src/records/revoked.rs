//! Revoked certificates of the store: kept in memory, where every handshake checks them, and on disk.
//!
//! Invariant: if a restored store no longer has a revocation, the revocation stays in force here. Until that store is
//! accepted as ours, the revocations known before apply.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::{Client, ClientError, revocations};
use cinnabar_runtime::Revocations;

use crate::records::store_guard::StoreGuard;

/// Interval between two reads of the store.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Reads the revocations repeatedly until it is dropped.
pub async fn follow(client: Client, known: Arc<Revocations>, guard: Arc<StoreGuard>) {
    loop {
        until_read(&client, &known, &guard).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reads the committed revocations once, as soon as a quorum answers.
pub async fn until_read(client: &Client, known: &Revocations, guard: &StoreGuard) {
    while let Err(error) = look(client, known, guard).await {
        tracing::warn!(%error, "revoked certificates cannot be read from the store");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn look(client: &Client, known: &Revocations, guard: &StoreGuard) -> Result<(), ClientError> {
    let ours = guard.ours().map(|(store_id, _)| store_id.to_bytes());
    let is_ours = |store_id: Bytes| ours.as_ref().is_none_or(|ours| *ours == store_id);
    let before = is_ours(client.status().await?.store_id);
    let found = revocations::scan_committed(client).await?;
    // Checked twice: the store may be replaced in between.
    if before && is_ours(client.status().await?.store_id) {
        guard.remember_revoked(&found);
        known.replace(found);
    } else {
        known.replace(guard.revoked());
    }
    Ok(())
}
