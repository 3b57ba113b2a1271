//! Publishes applied ranges to readers, and moves them to the disk on its own thread.
//!
//! A turn of the thread flushes the runs in memory if they are large or a caller waits for the disk, repairs, does a
//! step of cleaning and of merging, and commits all that with one manifest.
//! Invariant: a manifest describes the state after one applied entry. An error ends the flusher permanently: what it
//! could not write is still in the log, and the process must end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use bytes::Bytes;
use cinnabar_runtime::threads::{Turn, Worker};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::meta::Meta;
use super::record::Record;
use super::record_writer::RecordWriter;
use super::runs::{self, Merge, Run, RunBuilder};
use super::snapshot::Snapshot;
use super::stored::Tables;
use crate::limits::{
    CALM_BYTES_MAX, CLEAN_STEP_BYTES, CLEANED_PER_WRITTEN, FLUSH_BYTES, MEMORY_MERGE_BYTES_MAX, PENDING_BYTES_MAX,
    RUNS_MAX,
};
use crate::store::StoreError;

/// Locked while the current snapshot is replaced.
#[derive(Debug, Default)]
struct Queue {
    /// Number of the oldest runs in memory that the thread is flushing.
    frozen: usize,
    /// Keys whose long values the other runs replace.
    replaced: Vec<Bytes>,
    /// Index that a caller needs on the disk.
    wanted: u64,
    /// Copies of damaged records, if a repair was asked for.
    repairs: Option<BTreeMap<Bytes, Record>>,
    /// Bytes that had been written at the last request for the disk.
    written_before: u64,
    /// Little was written between the last two such requests, and since.
    is_calm: bool,
    /// There may be something to clean or to merge.
    has_chores: bool,
    /// The thread is in a turn.
    busy: bool,
    turns: u64,
    stop: bool,
}

#[derive(Debug)]
struct Shared {
    current: ArcSwap<Snapshot>,
    queue: Mutex<Queue>,
    more: Condvar,
    less: Condvar,
    durable: AtomicU64,
    /// Bytes of all runs that were published.
    written: AtomicU64,
    failed: AtomicBool,
    /// It failed because of damaged bytes. After any other failure, the state on disk is still right.
    found_damage: AtomicBool,
}

/// The work of one turn.
struct Work {
    /// The state to flush, and the keys whose long values its runs in memory replace.
    flush: Option<(Arc<Snapshot>, Vec<Bytes>)>,
    repairs: Option<BTreeMap<Bytes, Record>>,
    is_calm: bool,
}

/// Handle through which the state uses the flusher.
#[derive(Debug)]
pub(super) struct Flusher {
    shared: Arc<Shared>,
    worker: Worker,
}

impl Drop for Flusher {
    /// Ends the thread after its turn, without a flush. Once the worker is dropped as well, nothing writes.
    fn drop(&mut self) {
        self.shared.queue.lock().stop = true;
        self.shared.more.notify_all();
    }
}

/// Merges the newest runs in memory while that is due, so that a read searches few of them.
fn merge_in_memory(memory: &mut Vec<Arc<Run>>, frozen: usize) -> Result<(), StoreError> {
    let mut bytes = 0;
    let sizes = memory[frozen..].iter().rev().map(|run| run.iter().map(|table| table.bytes.len()).sum::<usize>());
    let small = sizes.take_while(|size| {
        bytes += size;
        bytes <= MEMORY_MERGE_BYTES_MAX
    });
    let first = memory.len() - runs::due(small, false);
    if first < memory.len() {
        let inputs = memory.split_off(first);
        let mut run = RunBuilder::with_capacity(inputs.iter().map(|run| run[0].bytes.len()).sum());
        let mut merge = Merge::new(inputs.iter().rev().map(|run| (&run[..], &b""[..])))?;
        while let Some((key, entry)) = merge.next()? {
            run.push(key, entry);
        }
        memory.push(run.finish().into());
    }
    Ok(())
}

impl Flusher {
    /// Starts the thread, with a state that is on disk; it ends with the state.
    pub(super) fn start(snapshot: Snapshot, mut writer: RecordWriter) -> Result<Self, StoreError> {
        let shared = Arc::new(Shared {
            durable: snapshot.index().into(),
            current: ArcSwap::from_pointee(snapshot),
            queue: Mutex::new(Queue { has_chores: true, ..Queue::default() }),
            more: Condvar::new(),
            less: Condvar::new(),
            written: 0.into(),
            failed: false.into(),
            found_damage: false.into(),
        });
        let worker = Worker::start("state-flusher", {
            let shared = shared.clone();
            move |wait| shared.turn(&mut writer, wait)
        })?;
        Ok(Self { shared, worker })
    }

    pub(super) fn current(&self) -> &ArcSwap<Snapshot> {
        &self.shared.current
    }

    /// Makes a range readable: its run, in the snapshot that `after` completes. Waits while too much is in memory.
    pub(super) fn publish(
        &self,
        run: Run,
        replaced: Vec<Bytes>,
        after: impl FnOnce(Vec<Arc<Run>>, Arc<Tables>) -> Snapshot,
    ) -> Result<(), StoreError> {
        let shared = &self.shared;
        let mut queue = shared.queue.lock();
        let before = shared.current.load_full();
        let mut memory = before.memory.clone();
        let bytes = runs::size(&run) as u64;
        let written = shared.written.fetch_add(bytes, Ordering::Relaxed) + bytes;
        queue.is_calm &= written - queue.written_before <= CALM_BYTES_MAX;
        memory.extend((!run.is_empty()).then(|| run.into()));
        merge_in_memory(&mut memory, queue.frozen)?;
        queue.replaced.extend(replaced);
        let snapshot = after(memory, before.tables.clone());
        if !queue.busy && snapshot.memory_bytes() >= FLUSH_BYTES {
            shared.more.notify_one();
        }
        shared.current.store(snapshot.into());
        self.wait(&mut queue, |_| shared.current.load().memory_bytes() >= PENDING_BYTES_MAX)
    }

    /// Repairs damaged tables, and stores copies of damaged records or refuses them.
    pub(super) fn repair(&self, copies: BTreeMap<Bytes, Record>) -> Result<(), StoreError> {
        let mut queue = self.shared.queue.lock();
        queue.repairs.get_or_insert_default().extend(copies);
        let done = queue.turns + 1 + u64::from(queue.busy);
        self.wait(&mut queue, |queue| queue.turns < done)
    }

    pub(super) fn make_durable(&self) -> Result<u64, StoreError> {
        let mut queue = self.shared.queue.lock();
        let (index, written) = (self.shared.current.load().index(), self.written());
        queue.is_calm = written - std::mem::replace(&mut queue.written_before, written) <= CALM_BYTES_MAX;
        (queue.wanted, queue.has_chores) = (index, true);
        self.shared.more.notify_one();
        self.wait(&mut queue, |_| self.durable() < index).map(|()| self.durable())
    }

    /// Returns once the thread writes nothing more.
    pub(super) fn stop(&self) {
        let mut queue = self.shared.queue.lock();
        queue.stop = true;
        self.shared.more.notify_all();
        self.shared.less.notify_all();
        while queue.busy && self.worker.is_thread() {
            self.shared.less.wait(&mut queue);
        }
    }

    fn wait(&self, queue: &mut MutexGuard<'_, Queue>, needed: impl Fn(&Queue) -> bool) -> Result<(), StoreError> {
        while !self.failed() && !queue.stop && needed(queue) {
            self.shared.more.notify_one();
            if self.worker.is_thread() {
                self.shared.less.wait(queue);
            } else {
                MutexGuard::unlocked(queue, || self.worker.help());
            }
        }
        if !self.failed() {
            return Ok(());
        }
        let problem = "earlier changes could not be written".to_owned();
        Err(match self.shared.found_damage.load(Ordering::Acquire) {
            true => StoreError::Damaged { what: "state", problem },
            false => std::io::Error::other(problem).into(),
        })
    }

    pub(super) fn durable(&self) -> u64 {
        self.shared.durable.load(Ordering::Acquire)
    }

    pub(super) fn written(&self) -> u64 {
        self.shared.written.load(Ordering::Relaxed)
    }

    pub(super) fn failed(&self) -> bool {
        self.shared.failed.load(Ordering::Acquire)
    }
}

impl Shared {
    /// The work of the next turn; if `wait` is set, waits for some. `is_behind`: there are too many runs on disk.
    fn next(&self, wait: bool, is_behind: bool) -> Result<Work, Turn> {
        let mut queue = self.queue.lock();
        loop {
            if queue.stop {
                return Err(Turn::Ended);
            }
            let current = self.current.load_full();
            let is_due = queue.wanted > self.durable.load(Ordering::Acquire) || current.memory_bytes() >= FLUSH_BYTES;
            if is_due || queue.has_chores || queue.repairs.is_some() {
                let flush = (is_due && !(is_behind && queue.has_chores)).then(|| {
                    queue.frozen = current.memory.len();
                    (current, std::mem::take(&mut queue.replaced))
                });
                (queue.busy, queue.has_chores) = (true, false);
                return Ok(Work { flush, repairs: queue.repairs.take(), is_calm: queue.is_calm });
            }
            drop(current);
            if !wait {
                return Err(Turn::Idle);
            }
            self.more.wait(&mut queue);
        }
    }

    fn turn(&self, writer: &mut RecordWriter, wait: bool) -> Turn {
        let work = match self.next(wait, writer.layers.len() > RUNS_MAX) {
            Ok(work) => work,
            Err(turn) => return turn,
        };
        let result = self.work(writer, work);
        if let Err(error) = &result {
            tracing::error!(%error, "the state cannot be written; this process must exit");
            self.found_damage.store(error.is_damage(), Ordering::Release);
            self.failed.store(true, Ordering::Release);
        }
        let mut queue = self.queue.lock();
        (queue.busy, queue.turns) = (false, queue.turns + 1);
        queue.has_chores |= matches!(result, Ok(true));
        self.less.notify_all();
        if result.is_ok() { Turn::Done } else { Turn::Ended }
    }

    /// Returns whether there may be more to clean or to merge.
    fn work(&self, writer: &mut RecordWriter, Work { flush, repairs, is_calm }: Work) -> Result<bool, StoreError> {
        let has_news = flush.is_some() || repairs.is_some();
        let mut written = 0;
        if is_calm {
            writer.restore_deleted();
        }
        if let Some((snapshot, replaced)) = flush {
            written = snapshot.memory_bytes();
            writer.flush(&snapshot.memory, replaced, Meta::clone(&snapshot.meta))?;
        }
        let repaired = repairs.map(|copies| writer.repair_tables().and_then(|()| writer.repair(copies))).transpose()?;
        let mut has_chores = false;
        for _ in 0..=written * CLEANED_PER_WRITTEN / CLEAN_STEP_BYTES as usize {
            if !writer.clean()? {
                break;
            }
            has_chores = true;
        }
        has_chores |= writer.merge(is_calm);
        if !has_news && !has_chores {
            if is_calm {
                writer.rest();
            }
            return Ok(false);
        }
        writer.commit()?;
        let tables = writer.tables();
        let mut queue = self.queue.lock();
        let before = self.current.load_full();
        let memory = before.memory[std::mem::take(&mut queue.frozen)..].to_vec();
        let (point, namespaces, meta) = (before.point.clone(), before.namespaces.clone(), before.meta.clone());
        self.current.store(Snapshot { point, namespaces, meta, memory, tables }.into());
        self.durable.store(writer.meta().applied.index, Ordering::Release);
        drop(queue);
        repaired.iter().flatten().for_each(|key| writer.damage.note_repaired(key));
        Ok(has_chores)
    }
}
