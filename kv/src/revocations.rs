//! Revoked certificates: this process knows those in its copy of the store.
//!
//! Flow: [`look`] reads the records under `cluster/revoked/` whenever the copy has changed: at the start, by an entry
//! or by a snapshot. `Cluster/Revoke` writes them (`server/revoke.rs`). It also reads the keys of the records by which
//! the authority revokes edge machines and their former keys.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::{StateHash, revocations};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Revocation, Revocations};

use crate::local::Local;
use crate::node::Node;
use crate::state::scan::ScanError;

/// Interval between two checks. A revocation takes effect within 10 s, and the entry needs some of that time to arrive.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reads the revocations in a copy.
///
/// # Errors
/// Errors of the store.
pub fn read(local: &Local, now_ms: u64) -> Result<Vec<Revocation>, ScanError> {
    // There are few: the command that writes them limits their number.
    let records = scan(local, now_ms, revocations::PREFIX)?;
    Ok(revocations::read_all(records.iter().map(|(key, value)| (key, value))))
}

/// Applies the revocations of edge machines and of their keys in a copy.
fn revoke_machines(local: &Local, now_ms: u64, known: &Revocations) -> Result<(), ScanError> {
    for (key, _) in scan(local, now_ms, revocations::MACHINES_PREFIX)? {
        if let Some((name, key_sha256)) = revocations::read_machine(&key) {
            known.revoke_machine(name, key_sha256);
        }
    }
    Ok(())
}

/// Keys and values of all records with a prefix.
pub(crate) fn scan(local: &Local, now_ms: u64, prefix: &str) -> Result<Vec<(Bytes, Bytes)>, ScanError> {
    let state = local.state();
    let scan = state.open_scan(now_ms)?;
    let page = state.scan_page(scan, now_ms, prefix.as_bytes(), &Bytes::new(), usize::MAX, usize::MAX);
    state.close_scan(scan);
    Ok(page?.records.into_iter().map(|(key, record)| (key, record.value)).collect())
}

/// Applies the revocations in the copy if its state differs from `seen`. A copy that is not served neither adds nor
/// removes any.
pub async fn look(node: &Node, seen: &mut Option<StateHash>) {
    let Some(core) = node.core().filter(|core| core.local.check_serving().is_ok()) else { return };
    let state_hash = core.local.point().state_hash;
    if *seen == Some(state_hash) {
        return;
    }
    let (local, now_ms) = (core.local.clone(), node.env.clock.unix_ms());
    let known = node.tls.revocations().clone();
    match blocking(move || revoke_machines(&local, now_ms, &known).and_then(|()| read(&local, now_ms))).await {
        Ok(Ok(found)) => {
            if node.tls.revocations().replace(found) {
                // A voter that is revoked now may have signed frames that are ready to be sent.
                core.feed.forget();
            }
            *seen = Some(state_hash);
        }
        Ok(Err(error)) => tracing::error!(%error, "revoked certificates cannot be read; those known stay revoked"),
        Err(_) => {}
    }
}

/// Repeats the check until shutdown.
pub async fn follow(node: Arc<Node>, mut seen: Option<StateHash>) {
    let mut trusted = node.tls.authorities();
    loop {
        tokio::select! {
            () = node.shutdown.wait() => return,
            () = tokio::time::sleep(POLL_INTERVAL) => look(&node, &mut seen).await,
        }
        let authorities = node.tls.authorities();
        if authorities != trusted {
            // As above: the signer's certificate may come from an authority that was replaced.
            if let Some(core) = node.core() {
                core.feed.forget();
            }
            trusted = authorities;
        }
    }
}
