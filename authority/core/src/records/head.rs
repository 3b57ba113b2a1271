//! The signed head: the authority's confirmation of the store's position, every ten seconds and after each change.
//!
//! Invariant: a head repeats a position that voters signed and the authority verified; it never goes back. Its time
//! increases with every head. If the clock was ahead, it increases by one millisecond each, until the clock has caught
//! up.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::records::Head;
use cinnabar_runtime::Env;
use tokio::sync::watch;

use crate::records::follow::Progress;
use crate::records::publisher::{Plan, PublishError, Publisher};

/// Longest time between two heads.
pub const HEAD_INTERVAL: Duration = Duration::from_secs(10);
/// Shortest time between two heads: changes in quick succession share one.
pub const HEAD_GAP: Duration = Duration::from_millis(500);

/// Signs heads until it is dropped.
pub async fn run(publisher: Arc<Publisher>, mut progress: watch::Receiver<Option<Progress>>, env: Env) {
    let (mut covered, mut store_id) = (0, None);
    let mut due = env.clock.now();
    loop {
        // After a restore, the new store counts its entries from its own start.
        let is_news = |found: &Progress| store_id != Some(found.checkpoint.store_id) || found.changed > covered;
        tokio::select! {
            () = tokio::time::sleep_until(due) => {}
            changed = progress.wait_for(|found| found.as_ref().is_some_and(is_news)) => {
                if changed.is_err() {
                    return;
                }
            }
        }
        let found = progress.borrow_and_update().clone();
        due = env.clock.now() + HEAD_INTERVAL;
        let Some(found) = found.filter(|_| publisher.guard().check().is_ok()) else {
            // Nothing has been verified yet, or the store is not ours.
            due = env.clock.now() + HEAD_GAP;
            tokio::time::sleep(HEAD_GAP).await;
            continue;
        };
        match sign(&publisher, &found, env.clock.unix_ms()).await {
            Ok(()) => (covered, store_id) = (found.changed, Some(found.checkpoint.store_id)),
            Err(error) => tracing::warn!(%error, "no head was signed"),
        }
        tokio::time::sleep(HEAD_GAP).await;
    }
}

/// Signs the head of a store that has been followed up to this position.
///
/// # Errors
/// [`PublishError`]
pub async fn sign(publisher: &Publisher, found: &Progress, time_ms: u64) -> Result<(), PublishError> {
    let checkpoint = &found.checkpoint;
    let planned = publisher.transact_urgently::<(), PublishError>(|record_index| {
        let mut plan = Plan::new();
        let old = record_index.head();
        if old.is_none_or(|old| old.index <= checkpoint.index) {
            let (index, chain_head, state_hash) = (checkpoint.index, checkpoint.chain_head.0, checkpoint.state_hash.0);
            let time_ms = old.map_or(0, |old| old.time_ms + 1).max(time_ms);
            plan.put(Head { index, chain_head, state_hash, time_ms });
        }
        Ok((plan, ()))
    });
    planned.await.map(drop)
}
