//! Moves applied ranges into the engine, in order, several in one batch, and knows which index is on disk.
//!
//! It collects ranges for a moment before it writes. Each batch wakes the engine's threads, delays readers that miss
//! the cache, and writes the point and the clients' sessions again, so few large batches cost less than many small
//! ones. Ranges that wait are readable from memory. If a caller waits for the engine, nothing is collected.
//!
//! Between batches it repairs records, and cleans the value files: a step when nothing else waits, and more after a
//! large batch.
//!
//! Invariant: a batch consists of whole ranges with the point after the last of them, so that the engine always holds
//! one applied state. An error ends the flusher permanently: what it could not write is still in the log, and the
//! process must end.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_runtime::threads::{Turn, Worker};
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use super::Pending;
use super::hash::{Digest, Space};
use super::meta::Meta;
use super::record::{Record, Records};
use super::record_writer::RecordWriter;
use crate::limits::{BATCH_BYTES, BATCH_RECORDS, CLEAN_STEP_BYTES, CLEANED_PER_WRITTEN, GATHER_MS};
use crate::store::StoreError;

/// One record of a range, as it goes to the engine.
#[derive(Debug)]
pub(super) struct Stored {
    pub space: Space,
    pub key: Bytes,
    pub new: Option<Record>,
    pub digest: Digest,
    pub old_length: usize,
}

/// An applied range that is not in the engine yet.
#[derive(Debug)]
pub(super) struct Range {
    pub index: u64,
    pub meta: Meta,
    pub records: Vec<Stored>,
}

/// Size of an engine batch, or of the ranges that wait for one.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Load {
    records: usize,
    /// Bytes of keys and values.
    bytes: usize,
}

impl Load {
    fn of(range: &Range) -> Self {
        let length = |stored: &Stored| stored.key.len() + stored.new.as_ref().map_or(0, |record| record.value.len());
        Self { records: range.records.len(), bytes: range.records.iter().map(length).sum() }
    }

    fn with(self, other: Self) -> Self {
        Self { records: self.records + other.records, bytes: self.bytes + other.bytes }
    }

    fn without(self, other: Self) -> Self {
        Self { records: self.records - other.records, bytes: self.bytes - other.bytes }
    }

    fn fits(self) -> bool {
        self.records <= BATCH_RECORDS && self.bytes <= BATCH_BYTES
    }
}

#[derive(Debug, Default)]
struct Queue {
    ranges: VecDeque<Range>,
    /// Copies of damaged records; removed when they are stored or refused.
    repairs: BTreeMap<Bytes, Record>,
    /// Size of the ranges.
    load: Load,
    /// Number of callers that wait for the engine: if there are any, nothing is collected.
    waiting: usize,
    /// The thread is committing a batch.
    busy: bool,
    stop: bool,
}

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    more: Condvar,
    less: Condvar,
    flushed: AtomicU64,
    durable: AtomicU64,
    failed: AtomicBool,
    /// It failed because of damaged bytes. After any other failure, the state on disk is still right.
    found_damage: AtomicBool,
}

/// Handle through which the state uses the flusher.
#[derive(Debug)]
pub(super) struct Flusher {
    shared: Arc<Shared>,
    worker: Worker,
}

impl Drop for Flusher {
    /// Waits for the batch that is being committed, and drops the others. Once the worker is dropped as well, nothing
    /// writes to the engine.
    fn drop(&mut self) {
        self.shared.queue.lock().stop = true;
        self.shared.more.notify_all();
    }
}

impl Flusher {
    /// Starts the thread; it ends with the state.
    pub(super) fn start(
        index: u64,
        mut writer: RecordWriter,
        pending: Arc<RwLock<Pending>>,
    ) -> Result<Self, StoreError> {
        let shared = Shared { flushed: index.into(), durable: index.into(), ..Shared::default() };
        let shared = Arc::new(shared);
        let worker = Worker::start("state-flusher", {
            let shared = shared.clone();
            let mut may_clean = true;
            move |wait| shared.turn(&mut writer, &pending, &mut may_clean, wait)
        })?;
        Ok(Self { shared, worker })
    }

    /// Queues a range; waits while there is no room.
    pub(super) fn push(&self, range: Range, has_room: impl Fn() -> bool) -> Result<(), StoreError> {
        let mut queue = self.shared.queue.lock();
        queue.load = queue.load.with(Load::of(&range));
        queue.ranges.push_back(range);
        // While the thread collects ranges, it is woken only when it has enough.
        if queue.ranges.len() == 1 || queue.is_full() {
            self.shared.more.notify_one();
        }
        self.wait(&mut queue, |queue| !has_room() && (queue.busy || !queue.ranges.is_empty()));
        if self.failed() { Err(self.shared.failure()) } else { Ok(()) }
    }

    /// Queues copies of damaged records, and waits until they are stored or refused.
    pub(super) fn repair(&self, copies: BTreeMap<Bytes, Record>) -> Result<(), StoreError> {
        let mut queue = self.shared.queue.lock();
        queue.repairs.extend(copies);
        self.wait(&mut queue, |queue| !queue.repairs.is_empty());
        if self.failed() { Err(self.shared.failure()) } else { Ok(()) }
    }

    /// Waits until the engine has everything up to an applied index.
    pub(super) fn drain(&self, index: u64) {
        let mut queue = self.shared.queue.lock();
        self.wait(&mut queue, |_| self.shared.flushed.load(Ordering::Acquire) < index);
    }

    fn wait(&self, queue: &mut MutexGuard<'_, Queue>, needed: impl Fn(&Queue) -> bool) {
        if self.failed() || !needed(queue) {
            return;
        }
        queue.waiting += 1;
        self.shared.more.notify_one();
        while !self.failed() && needed(queue) {
            if self.worker.is_thread() {
                self.shared.less.wait(queue);
            } else {
                MutexGuard::unlocked(queue, || self.worker.help());
            }
        }
        queue.waiting -= 1;
    }

    pub(super) fn make_durable(&self, records: &Records) -> Result<u64, StoreError> {
        if self.failed() {
            return Err(self.shared.failure());
        }
        let flushed = self.shared.flushed.load(Ordering::Acquire);
        if let Err(error) = records.make_durable() {
            self.shared.fail(&error);
            return Err(error);
        }
        self.shared.durable.fetch_max(flushed, Ordering::AcqRel);
        Ok(flushed)
    }

    pub(super) fn durable(&self) -> u64 {
        self.shared.durable.load(Ordering::Acquire)
    }

    pub(super) fn failed(&self) -> bool {
        self.shared.failed.load(Ordering::Acquire)
    }
}

impl Queue {
    fn is_full(&self) -> bool {
        self.load.records >= BATCH_RECORDS || self.load.bytes >= BATCH_BYTES
    }

    /// The ranges of the next batch.
    fn take(&mut self) -> Vec<Range> {
        let mut taken: Vec<Range> = Vec::new();
        let mut load = Load::default();
        while let Some(next) = self.ranges.front().map(Load::of)
            && (taken.is_empty() || load.with(next).fits())
        {
            load = load.with(next);
            taken.extend(self.ranges.pop_front());
        }
        self.load = self.load.without(load);
        taken
    }
}

impl Shared {
    fn fail(&self, error: &StoreError) {
        self.found_damage.fetch_or(error.is_damage(), Ordering::AcqRel);
        self.failed.store(true, Ordering::Release);
    }

    fn failure(&self) -> StoreError {
        let problem = "an earlier batch could not be written".to_owned();
        match self.found_damage.load(Ordering::Acquire) {
            true => StoreError::Damaged { what: "state", problem },
            false => std::io::Error::other(problem).into(),
        }
    }

    /// Waits for ranges, unless there is other work; and after the first range for some more.
    fn gather(&self, queue: &mut MutexGuard<'_, Queue>, has_work: bool) {
        while queue.ranges.is_empty() && queue.repairs.is_empty() && !queue.stop && !has_work {
            self.more.wait(queue);
        }
        let gather = Duration::from_millis(GATHER_MS);
        while !queue.ranges.is_empty() && !queue.stop && queue.waiting == 0 && !queue.is_full() {
            if self.more.wait_for(queue, gather).timed_out() {
                break;
            }
        }
    }

    /// The ranges of the next batch, if any; none when the thread must end.
    fn next(&self, wait: bool, has_work: bool) -> Option<Vec<Range>> {
        let mut queue = self.queue.lock();
        if wait {
            self.gather(&mut queue, has_work);
        }
        if queue.stop {
            return None;
        }
        queue.busy = !queue.ranges.is_empty();
        Some(queue.take())
    }

    /// Wakes the callers that wait for the engine.
    fn end_batch(&self) {
        self.queue.lock().busy = false;
        self.less.notify_all();
    }

    /// Commits the next batch, and cleans; if `wait` is set, waits for work. `may_clean`: the last turn may have left
    /// files to clean.
    fn turn(&self, writer: &mut RecordWriter, pending: &RwLock<Pending>, may_clean: &mut bool, wait: bool) -> Turn {
        let Some(taken) = self.next(wait, *may_clean) else { return Turn::Ended };
        let repairs = self.queue.lock().repairs.clone();
        if taken.is_empty() && repairs.is_empty() && !*may_clean {
            return Turn::Idle;
        }
        match self.repair(writer, &repairs).and_then(|()| self.work(writer, pending, taken)) {
            Ok(cleaned) => {
                *may_clean = cleaned;
                Turn::Done
            }
            Err(error) => {
                tracing::error!(%error, "the state cannot be written; this process must exit");
                self.fail(&error);
                self.end_batch();
                Turn::Ended
            }
        }
    }

    fn repair(&self, writer: &mut RecordWriter, repairs: &BTreeMap<Bytes, Record>) -> Result<(), StoreError> {
        if !repairs.is_empty() {
            writer.repair(repairs)?;
            self.queue.lock().repairs.retain(|key, _| !repairs.contains_key(key));
            self.less.notify_all();
        }
        Ok(())
    }

    /// Returns whether there may be more to clean.
    fn work(
        &self,
        writer: &mut RecordWriter,
        pending: &RwLock<Pending>,
        taken: Vec<Range>,
    ) -> Result<bool, StoreError> {
        let written: usize = taken.iter().map(|range| Load::of(range).bytes).sum();
        if let Some(last) = taken.last() {
            write(writer, &taken)?;
            writer.commit(last.meta.clone())?;
            self.flushed.store(last.index, Ordering::Release);
            pending.write().leave(&taken);
            self.end_batch();
        }
        drop(taken);
        for _ in 0..=written * CLEANED_PER_WRITTEN / CLEAN_STEP_BYTES as usize {
            if !writer.clean()? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Writes each record once, as it is after the last range, over the engine's record from before the first.
fn write(writer: &mut RecordWriter, ranges: &[Range]) -> Result<(), StoreError> {
    let mut newest: BTreeMap<(Space, &Bytes), (&Stored, usize)> = BTreeMap::new();
    for stored in ranges.iter().flat_map(|range| &range.records) {
        let place = newest.entry((stored.space, &stored.key)).or_insert((stored, stored.old_length));
        place.0 = stored;
    }
    newest.into_iter().try_for_each(|((space, key), (stored, old_length))| {
        writer.write(space, key, stored.new.as_ref().map(|record| (record, stored.digest)), old_length)
    })
}

impl Pending {
    fn leave(&mut self, ranges: &[Range]) {
        for range in ranges {
            for stored in range.records.iter().filter(|stored| stored.space == Space::Record) {
                let newest = self.records.get(&stored.key).is_some_and(|waiting| waiting.index == range.index);
                if newest && let Some(gone) = self.records.remove(&stored.key) {
                    self.bytes -= stored.key.len() + gone.slot.as_ref().map_or(0, |record| record.value.len());
                }
            }
        }
    }
}
