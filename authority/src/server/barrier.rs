//! Read-your-writes across authorities: a request first waits until this process has read what the store has committed.
//!
//! A name with the addresses of all authorities sends a caller's next request to any of them, with a token or a zone
//! that another one has just created.
//! Invariant: requests share one read of the store at a time, however many arrive. Without a quorum, they are answered
//! from the known records.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cinnabar_kv_api::proto::GetRequest;
use cinnabar_kv_api::{Client, history};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

use crate::records::follow::Progress;

/// Longest time of one round.
const ROUND_MAX: Duration = Duration::from_secs(2);
/// Time after a failed round in which requests do not wait.
const PAUSE: Duration = Duration::from_secs(2);

/// Waits for the store's newest entry.
pub struct Barrier {
    client: Client,
    progress: watch::Receiver<Option<Progress>>,
    /// Number of the newest round that has begun.
    begun: AtomicU64,
    /// Number of the last round that has ended, and the time until which none begins. Held during a round.
    ended: Mutex<(u64, Option<Instant>)>,
}

impl Barrier {
    /// For the store of this client, which this process has read up to `progress`.
    pub fn new(client: Client, progress: watch::Receiver<Option<Progress>>) -> Self {
        Self { client, progress, begun: AtomicU64::new(0), ended: Mutex::default() }
    }

    /// Returns when this process has every write that was acknowledged before the call, or when it cannot get them.
    pub async fn pass(&self, now: Instant) {
        let before = self.begun.load(Ordering::Acquire);
        let mut ended = self.ended.lock().await;
        if ended.0 > before || ended.1.is_some_and(|until| now < until) {
            return;
        }
        let this = self.begun.fetch_add(1, Ordering::AcqRel) + 1;
        let is_done = matches!(timeout(ROUND_MAX, self.round()).await, Ok(Some(())));
        *ended = (this, (!is_done).then(|| now + ROUND_MAX + PAUSE));
    }

    async fn round(&self) -> Option<()> {
        let request = GetRequest { linearizable: true, ..Client::get_request(history::KEY) };
        let index = self.client.get(request).await.ok()?.stamp?.applied_index;
        let is_there = |found: &Option<Progress>| found.as_ref().is_some_and(|found| found.checkpoint.index >= index);
        self.progress.clone().wait_for(is_there).await.ok().map(drop)
    }
}
