//! Clients that write until the power cut, and record the answers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use cinnabar_kv::limits::INLINE_BYTES_MAX;
use cinnabar_kv_api::{Client, Condition, Key, Op, WriteOutcome};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::ledger::{Attempt, Ledger, Share, Slot};
use crate::{Rng, Step, problem};

/// Number of keys that get half of a writer's writes.
const HOT_KEYS: u64 = 16;
/// Maximum number of keys in one write.
const BATCH_KEYS_MAX: u64 = 4;
/// Size of each value that fills the log, in bytes.
const FILL_BYTES: usize = 60 * 1024;
/// Number of keys in one write of the writer that fills tables, and its pause after each.
const TABLE_BATCH_KEYS: usize = 512;
const TABLE_PAUSE: Duration = Duration::from_millis(10);
/// Higher than any log index in a run: a condition on an entry that does not exist.
const NEVER: u64 = 1 << 40;

/// Running writers.
pub struct Load {
    progress: Arc<LoadProgress>,
    stop: watch::Sender<bool>,
    writers: Vec<JoinHandle<(Share, Vec<String>)>>,
}

#[derive(Default)]
struct LoadProgress {
    acks: AtomicU64,
    filled: AtomicBool,
    writes: AtomicU64,
    indexes: parking_lot::Mutex<BTreeSet<u64>>,
}

struct Writer {
    client: Client,
    progress: Arc<LoadProgress>,
    share: Share,
    rng: Rng,
    wrong: Vec<String>,
}

impl Load {
    /// Takes the ledger's shares and starts the writers. The last share's writer first writes `fill` bytes as fast as
    /// it can, always to all its keys at once; with 0 it does nothing. The writer before it fills tables.
    pub fn start(client: &Client, ledger: &mut Ledger, fill: u64, rng: &mut Rng) -> Self {
        let (stop, stopped) = watch::channel(false);
        let progress = Arc::new(LoadProgress::default());
        let mut shares = std::mem::take(&mut ledger.shares);
        let (last, wide) = (shares.pop(), shares.pop());
        let mut writer = |share| {
            let (client, progress, rng) = (client.clone(), progress.clone(), Rng::new(rng.draw()));
            Writer { client, progress, share, rng, wrong: Vec::new() }
        };
        let mut writers: Vec<_> =
            shares.into_iter().map(|share| tokio::spawn(writer(share).run(stopped.clone()))).collect();
        writers.extend(wide.map(|share| tokio::spawn(writer(share).fill_tables(stopped.clone()))));
        writers.extend(last.map(|share| tokio::spawn(writer(share).fill(fill, stopped))));
        Self { progress, stop, writers }
    }

    /// Number of acknowledged writes.
    pub fn acks(&self) -> u64 {
        self.progress.acks.load(Ordering::Relaxed)
    }

    /// Has the last share's writer finished its `fill` bytes?
    pub fn filled(&self) -> bool {
        self.progress.filled.load(Ordering::Relaxed)
    }

    /// Waits for this many acknowledged writes.
    pub async fn reach(&self, acks: u64, wait: Duration) -> Step<()> {
        let reached = async {
            while self.acks() < acks {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let late = |_| problem(format!("{} of {acks} writes acknowledged in {wait:?}", self.acks()));
        tokio::time::timeout(wait, reached).await.map_err(late)
    }

    /// Stops the writers and returns the shares to the ledger; also returns errors that were already found.
    pub async fn end(self, ledger: &mut Ledger) -> Step<(u64, Vec<String>)> {
        let _ = self.stop.send(true);
        let mut all = Vec::new();
        for writer in self.writers {
            let (share, wrong) = writer.await.map_err(|error| problem(format!("a writer: {error}")))?;
            ledger.shares.push(share);
            all.extend(wrong);
        }
        Ok((self.progress.acks.load(Ordering::Relaxed), all))
    }
}

impl Writer {
    async fn run(mut self, mut stopped: watch::Receiver<bool>) -> (Share, Vec<String>) {
        while !*stopped.borrow() {
            let places = self.places();
            if places.is_empty() {
                // Every key waits for an answer that will not come.
                let _ = stopped.changed().await;
                break;
            }
            let values = places.iter().map(|_| self.value()).collect();
            self.write(&places, values, &mut stopped).await;
        }
        (self.share, self.wrong)
    }

    async fn fill(mut self, bytes: u64, mut stopped: watch::Receiver<bool>) -> (Share, Vec<String>) {
        let places: Vec<usize> = (0..self.share.len()).collect();
        for _ in 0..bytes.div_ceil((places.len() * FILL_BYTES) as u64) {
            let values = places.iter().map(|_| Some(self.value_of(FILL_BYTES))).collect();
            self.write(&places, values, &mut stopped).await;
            if *stopped.borrow() || self.share.iter().any(|entry| entry.attempt.is_some()) {
                return (self.share, self.wrong);
            }
        }
        self.progress.filled.store(true, Ordering::Relaxed);
        (self.share, self.wrong)
    }

    /// Overwrites and deletes many short values, so that cuts meet flushes and merges of several steps.
    async fn fill_tables(mut self, mut stopped: watch::Receiver<bool>) -> (Share, Vec<String>) {
        let stride = self.share.len() / TABLE_BATCH_KEYS;
        while !*stopped.borrow() && self.share.iter().all(|entry| entry.attempt.is_none()) {
            let places: Vec<usize> =
                (self.rng.below(stride as u64) as usize..self.share.len()).step_by(stride).collect();
            let values =
                places.iter().map(|_| (self.rng.below(12) > 0).then(|| self.value_of(INLINE_BYTES_MAX))).collect();
            self.write(&places, values, &mut stopped).await;
            tokio::time::sleep(TABLE_PAUSE).await;
        }
        (self.share, self.wrong)
    }

    /// Keys of the next write; none of them waits for an answer.
    fn places(&mut self) -> Vec<usize> {
        let count = if self.rng.below(10) == 0 { 2 + self.rng.below(BATCH_KEYS_MAX - 1) } else { 1 };
        let keys = self.share.len() as u64;
        let mut places = BTreeSet::new();
        for _ in 0..20 * count {
            let among = if self.rng.below(2) == 0 { HOT_KEYS.min(keys) } else { keys };
            let place = self.rng.below(among) as usize;
            if self.share[place].attempt.is_none() {
                places.insert(place);
            }
            if places.len() as u64 == count {
                break;
            }
        }
        places.into_iter().collect()
    }

    /// A value, or `None` for a deletion.
    fn value(&mut self) -> Option<Vec<u8>> {
        if self.rng.below(12) == 0 {
            return None;
        }
        let bytes = match self.rng.below(10) {
            0..4 => 100,
            4..7 => 1024,
            7..9 => 20 * 1024,
            _ => 60 * 1024,
        };
        Some(self.value_of(bytes))
    }

    fn value_of(&mut self, bytes: usize) -> Vec<u8> {
        let mut value = vec![0; bytes];
        for chunk in value.chunks_mut(8) {
            chunk.copy_from_slice(&self.rng.draw().to_le_bytes()[..chunk.len()]);
        }
        value
    }

    async fn write(&mut self, places: &[usize], values: Vec<Option<Vec<u8>>>, stopped: &mut watch::Receiver<bool>) {
        let write = self.progress.writes.fetch_add(1, Ordering::Relaxed);
        let mut ops = Vec::new();
        for (place, value) in places.iter().zip(values) {
            let key = key(&self.share[*place].key);
            let slot = value.as_ref().map_or(Slot::Absent, |value| Slot::of(value, 0));
            let op = match value {
                Some(value) => Op::Put { key, value: value.into() },
                None => Op::Delete { key },
            };
            ops.push(op);
            let entry = &mut self.share[*place];
            entry.attempt = Some(Attempt { slot, write, keys: places.len() });
            entry.touched = true;
        }
        // The last acknowledged index must still hold; one condition in four cannot hold.
        let first = &self.share[places[0]];
        let (expected, must_fail) = match self.rng.below(16) {
            0..3 => (Some(first.acked.index()), false),
            3 => (Some(first.acked.index() + NEVER), true),
            _ => (None, false),
        };
        let conditions = expected.map(|mod_index| Condition { key: key(&first.key), mod_index });
        let outcome = tokio::select! {
            biased;
            outcome = self.client.write(conditions.into_iter().collect(), ops) => outcome.ok(),
            _ = stopped.changed() => None,
        };
        match outcome {
            Some(WriteOutcome::Written { index }) => self.acknowledged(places, index, must_fail),
            Some(WriteOutcome::Unmet { index, actual, .. }) => self.unmet(places, index, actual, must_fail),
            // The write may still take effect, unless its condition makes that impossible.
            None if must_fail => self.forget(places),
            None => {}
        }
    }

    fn forget(&mut self, places: &[usize]) {
        places.iter().for_each(|place| self.share[*place].attempt = None);
    }

    fn acknowledged(&mut self, places: &[usize], index: u64, must_fail: bool) {
        for place in places {
            let entry = &mut self.share[*place];
            let Some(attempt) = entry.attempt.take() else { continue };
            if must_fail || index <= entry.acked_at {
                let (was, at) = (entry.acked, entry.acked_at);
                self.wrong.push(format!("{}: written at {index} although it was {was} at {at}", entry.key));
            }
            (entry.acked, entry.acked_at) = (attempt.slot.at(index), index);
        }
        if !self.progress.indexes.lock().insert(index) {
            self.wrong.push(format!("two writes were acknowledged at entry {index}"));
        }
        self.progress.acks.fetch_add(1, Ordering::Relaxed);
    }

    fn unmet(&mut self, places: &[usize], index: u64, actual: u64, must_fail: bool) {
        let first = &self.share[places[0]];
        if !must_fail || actual != first.acked.index() {
            let (was, at) = (first.acked, first.acked_at);
            self.wrong.push(format!("{}: was {was} at {at}, at {index} its entry is {actual}", first.key));
        }
        self.forget(places);
    }
}

fn key(text: &str) -> Key {
    Key::new(text.as_bytes().to_vec()).expect("the ledger's keys are short")
}
