//! The durable log: append-only segment files, one thread that writes and syncs them, and a cache of the newest
//! entries. A voter keeps its Raft log in one, a replica the entries that it passes on to others.
//!
//! Flow of an entry: [`Log::append`] chains it and makes it readable; the thread in `log/writer.rs` writes it together
//! with all others that wait, syncs once, and answers. The reason for not using sled is in docs/adr/0005.
//! Layout: docs/formats.md, "Log".

mod holds;
mod record;
mod segment;
mod writer;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fs::TryLockError;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SendError, SyncSender, sync_channel};

use bytes::Bytes;
use cinnabar_kv_api::ChainHead;
use cinnabar_kv_api::limits::PAYLOAD_BYTES_MAX;
use cinnabar_runtime::fs::{self, File, Mode, sync_dir};
use cinnabar_runtime::threads::{self, Worker};
use cinnabar_runtime::{Clock, simulation};
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

pub use holds::Held;
use holds::Holds;
pub use record::LogPoint;
use record::{RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES, newer_format, read_segment_header, segment_header};
use segment::{Extent, Segment};
pub use writer::{Done, OnSync};
use writer::{Job, Writer};

use crate::files::{create_dir, read_if_there, with_checksum, without_checksum};
use crate::limits::{LOG_CACHE_BYTES, LOG_HELD_BYTES_MAX, LOG_JOBS_MAX, SEGMENT_BYTES, SIMULATED_LOG_BYTES};

/// File with the point up to which entries were purged.
const PURGED_FILE: &str = "purged";
/// File with the vote.
const VOTE_FILE: &str = "vote";
/// File that is locked while the log is open.
const LOCK_FILE: &str = "lock";
/// Attempts to get the lock while another process holds it, and the pause between them.
const LOCK_TRIES: usize = 20;
const LOCK_PAUSE: std::time::Duration = std::time::Duration::from_millis(25);
/// Largest vote file, in bytes.
const VOTE_BYTES_MAX: usize = 1024;

/// Reason why the log cannot be opened or read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// Acknowledged bytes are damaged. The node must not continue: replace it (`cinnabar cluster replace`).
    #[error("log entry {index} is damaged: {} at byte {offset}; this node must be replaced, under a new id", segment.display())]
    Damaged {
        /// The entry.
        index: u64,
        /// The file.
        segment: PathBuf,
        /// Offset in the file.
        offset: u64,
    },
    /// A newer version of this program wrote the file. Nothing was changed.
    #[error("{} is of a newer version of cinnabar (format {format}): upgrade this node", path.display())]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its format.
        format: u8,
    },
    /// The entries between two files are missing.
    #[error("log entries {from}..={to} are missing in {}", dir.display())]
    Gap {
        /// First missing entry.
        from: u64,
        /// Last missing entry.
        to: u64,
        /// The directory.
        dir: PathBuf,
    },
    /// The entry is purged.
    #[error("log entry {index} is purged, the first is {first}")]
    Purged {
        /// The entry.
        index: u64,
        /// The first entry that is still there.
        first: u64,
    },
    /// An error of the operating system.
    #[error("cannot {action} {}: {error}", path.display())]
    Io {
        /// The action that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error.
        error: io::Error,
    },
}

impl LogError {
    fn io(action: &'static str, path: &Path, error: io::Error) -> Self {
        Self::Io { action, path: path.to_owned(), error }
    }
}

/// An entry with its chain head.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    /// Position in the log.
    pub point: LogPoint,
    /// `kind (1) | body`.
    pub payload: Bytes,
}

/// Data that readers and the writer share.
#[derive(Debug, Default)]
pub struct Index {
    purged: LogPoint,
    last: LogPoint,
    /// Highest log index in the files.
    written: u64,
    /// Pending truncations: what the files hold after such an index is no longer part of the log.
    cuts: VecDeque<u64>,
    /// Truncations requested since the start.
    truncations: u64,
    segments: VecDeque<Segment>,
    /// The newest entries, including all that are not yet in the files.
    cache: VecDeque<LogEntry>,
    cache_bytes: usize,
    cache_bytes_max: usize,
}

impl Index {
    /// Highest log index up to which the files agree with the log.
    fn in_files(&self) -> u64 {
        self.cuts.iter().fold(self.written, |least, cut| least.min(*cut))
    }

    fn shrink_cache(&mut self) {
        self.evict(self.cache_bytes_max, u64::MAX);
    }

    /// Drops cached entries before an index, until at most `bytes` are left.
    fn evict(&mut self, bytes: usize, before: u64) {
        let in_files = self.in_files();
        while self.cache_bytes > bytes
            && self.cache.front().is_some_and(|entry| entry.point.index <= in_files && entry.point.index < before)
        {
            let gone = self.cache.pop_front().expect("just seen");
            self.cache_bytes -= gone.payload.len() + RECORD_HEADER_BYTES;
        }
    }

    fn cut_cache(&mut self, keep: impl Fn(u64) -> bool) {
        self.cache.retain(|entry| keep(entry.point.index));
        self.cache_bytes = self.cache.iter().map(|entry| entry.payload.len() + RECORD_HEADER_BYTES).sum();
    }
}

/// Options of a log.
pub struct LogOptions {
    /// Sync before every answer.
    pub sync_appends: bool,
    /// Highest log index that another source knows to have been synced in this log; damage up to there is never treated
    /// as a torn tail. The log's own marks say the same, except for the last seconds before a power cut, so 0 is
    /// usually enough. Do not use the state's index: a state may be ahead of its log.
    pub durable: u64,
    /// Called once, with the error that ended the log.
    pub on_fatal: Box<dyn Fn(&io::Error) + Send>,
    /// Wraps each sync, to measure its duration.
    pub on_sync: OnSync,
}

/// The durable log. Clones share it; when the last one is dropped, the thread finishes the pending jobs and ends.
#[derive(Debug, Clone)]
pub struct Log {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    index: Arc<RwLock<Index>>,
    /// Locked from a change of the index until the job for it is sent, so that the thread gets the jobs in the order of
    /// the changes. The index's own lock cannot be used: sending waits while the queue is full, and the thread needs
    /// the index to empty the queue.
    order: Mutex<()>,
    holds: Arc<Holds>,
    /// Dropped before the worker, which then ends.
    jobs: SyncSender<(Job, Done)>,
    _worker: Worker,
    /// Prevents a second process from using the log.
    _lock: File,
}

fn lock(dir: &Path) -> Result<File, LogError> {
    let path = dir.join(LOCK_FILE);
    let open = || {
        let file = File::open_as(&path, Mode::EditOrNew)?;
        // A child process that is just being started has a copy of the descriptor for a moment.
        for _ in 0..LOCK_TRIES {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::WouldBlock) => threads::pause(LOCK_PAUSE),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        file.try_lock()?;
        Ok(file)
    };
    open().map_err(|error| LogError::io("lock", &path, error))
}

fn read_purged(dir: &Path) -> Result<LogPoint, LogError> {
    let path = dir.join(PURGED_FILE);
    let Some(bytes) = read_if_there(&path).map_err(|error| LogError::io("read", &path, error))? else {
        return Ok(LogPoint::default());
    };
    if let Some(format) = newer_format(&bytes) {
        return Err(LogError::Newer { path, format });
    }
    let point = read_segment_header(&bytes).filter(|_| bytes.len() == SEGMENT_HEADER_BYTES);
    point.ok_or(LogError::Damaged { index: 0, segment: path, offset: 0 })
}

fn open_segments(dir: &Path, purged: LogPoint, durable: u64) -> Result<(VecDeque<Segment>, LogPoint), LogError> {
    let firsts = segment::list(dir).map_err(|error| LogError::io("list", dir, error))?;
    let mut segments: VecDeque<Segment> = VecDeque::new();
    let mut last = purged;
    for (n, first) in firsts.iter().enumerate() {
        let path = dir.join(segment::file_name(*first));
        let remove = || fs::remove_file(&path).map_err(|error| LogError::io("remove", &path, error));
        let Some(opened) = segment::open(dir, *first, n + 1 == firsts.len(), durable)? else {
            remove()?;
            continue;
        };
        if opened.last.index < purged.index {
            // Purged up to a point after this file, which was not removed yet; or lost, but covered by a snapshot.
            remove()?;
            continue;
        }
        let before = opened.segment.before;
        let follows = before == last || segments.is_empty() && before.index < purged.index;
        if !follows && before.index > last.index {
            return Err(LogError::Gap { from: last.index + 1, to: before.index, dir: dir.to_owned() });
        }
        if !follows {
            return Err(LogError::Damaged { index: *first, segment: path, offset: 0 });
        }
        if opened.torn_bytes > 0 {
            tracing::warn!(bytes = opened.torn_bytes, after = opened.last.index, "truncated a torn log tail");
            let cut = opened.segment.file.set_len(opened.segment.bytes).and_then(|()| opened.segment.file.sync_all());
            cut.map_err(|error| LogError::io("cut", &path, error))?;
        }
        last = opened.last;
        segments.push_back(opened.segment);
    }
    Ok((segments, last))
}

impl Log {
    /// Opens or creates the log in `dir`, checks every record and removes a torn tail.
    ///
    /// # Errors
    /// [`LogError::Damaged`] with the entry, [`LogError::Gap`], or I/O errors, for example if another process has the
    /// log open.
    pub fn open(dir: &Path, options: LogOptions) -> Result<Self, LogError> {
        let (segment_bytes, cache_bytes) =
            if simulation::is_on() { SIMULATED_LOG_BYTES } else { (SEGMENT_BYTES, LOG_CACHE_BYTES) };
        Self::open_sized(dir, options, segment_bytes, cache_bytes)
    }

    pub(crate) fn open_sized(
        dir: &Path,
        options: LogOptions,
        segment_bytes: u64,
        cache_bytes_max: usize,
    ) -> Result<Self, LogError> {
        create_dir(dir).map_err(|error| LogError::io("create", dir, error))?;
        let lock = lock(dir)?;
        let purged = read_purged(dir)?;
        let (segments, last) = open_segments(dir, purged, options.durable)?;
        // Data that a crash left between a write and its sync is read from now on, so it must not be lost later. The
        // same goes for the file names.
        if let Some(segment) = segments.back() {
            segment.file.sync_all().map_err(|error| LogError::io("sync", &segment.path, error))?;
        }
        sync_dir(dir).map_err(|error| LogError::io("sync", dir, error))?;
        let index = Index { purged, last, written: last.index, segments, cache_bytes_max, ..Index::default() };
        let index = Arc::new(RwLock::new(index));
        let mut writer = Writer {
            dir: dir.to_owned(),
            index: index.clone(),
            segment_bytes,
            sync_appends: options.sync_appends,
            on_fatal: options.on_fatal,
            on_sync: options.on_sync,
            tail: last,
            synced: last.index,
            purged: purged.index,
            buffer: Vec::new(),
            dead: None,
        };
        let (jobs, waiting) = sync_channel(LOG_JOBS_MAX);
        let worker = Worker::start("log", move |wait| writer.turn(&waiting, wait))
            .map_err(|error| LogError::io("start the thread of", dir, error))?;
        let (dir, order, holds) = (dir.to_owned(), Mutex::default(), Arc::default());
        Ok(Self { shared: Arc::new(Shared { dir, index, order, holds, jobs, _worker: worker, _lock: lock }) })
    }

    fn send(&self, job: Job, done: Done) {
        if let Err(SendError((_, done))) = self.shared.jobs.send((job, done)) {
            // The thread panicked: otherwise it outlives every sender.
            done(Err(io::Error::other("the log thread has exited")));
        }
    }

    /// The point up to which entries are purged.
    pub fn purged(&self) -> LogPoint {
        self.shared.index.read().purged
    }

    /// The last entry, or the purged point when there is none.
    pub fn last(&self) -> LogPoint {
        self.shared.index.read().last
    }

    /// Bytes on disk.
    pub fn disk_bytes(&self) -> u64 {
        self.shared.index.read().segments.iter().map(|segment| segment.bytes).sum()
    }

    /// The oldest log index that must be kept so that about `bytes` of log remain.
    pub fn index_keeping(&self, bytes: u64) -> u64 {
        let index = self.shared.index.read();
        let mut kept = 0;
        for segment in index.segments.iter().rev() {
            kept += segment.bytes;
            if kept >= bytes {
                return segment.before.index;
            }
        }
        index.purged.index
    }

    /// Keeps the entries after `index` for a node that is taking a snapshot there, within limits.
    pub fn hold(&self, index: u64, clock: Arc<dyn Clock>) -> Held {
        self.shared.holds.hold(index, clock)
    }

    /// Is a node taking a snapshot?
    pub fn is_held(&self, now: Instant) -> bool {
        self.shared.holds.lowest(now).is_some()
    }

    /// Ends every hold, because the disk is almost full.
    pub fn release_holds(&self) {
        self.shared.holds.release();
    }

    /// The log index up to which entries may be purged. About `keep_bytes` of log remain, and the held entries, which
    /// are at most [`LOG_HELD_BYTES_MAX`] more.
    pub fn purgeable(&self, keep_bytes: u64, now: Instant) -> u64 {
        self.purgeable_within(keep_bytes, LOG_HELD_BYTES_MAX, now)
    }

    pub(crate) fn purgeable_within(&self, keep_bytes: u64, held_bytes_max: u64, now: Instant) -> u64 {
        let upto = self.index_keeping(keep_bytes);
        match self.shared.holds.lowest(now).filter(|_| !simulation::is_planted("purged-under-snapshot")) {
            Some(held) if held < upto => held.max(self.index_keeping(keep_bytes.saturating_add(held_bytes_max))),
            _ => upto,
        }
    }

    /// Frees the memory of the entries before an index, which are read from the files from now on; returns the bytes.
    pub fn evict_before(&self, before: u64) -> usize {
        let mut index = self.shared.index.write();
        let bytes = index.cache_bytes;
        index.evict(0, before);
        bytes - index.cache_bytes
    }

    /// Bytes of entries that wait in memory for the disk, except those that are cached anyway.
    pub fn unwritten_bytes(&self) -> usize {
        let index = self.shared.index.read();
        index.cache_bytes.saturating_sub(index.cache_bytes_max)
    }

    /// Chains and appends entries after the last one. They are readable at once. `done` is called when they are on disk
    /// (or, for a log that does not sync appends, written).
    ///
    /// # Errors
    /// If an entry does not follow the last one. This is a bug in the caller; nothing is appended.
    pub fn append(&self, entries: impl IntoIterator<Item = (u64, u64, Bytes)>, done: Done) -> io::Result<()> {
        let _order = self.shared.order.lock();
        let mut head = self.last().head;
        let chain = |(index, term, payload): (u64, u64, Bytes)| {
            head = head.next(index, term, &payload);
            LogEntry { point: LogPoint { index, term, head }, payload }
        };
        self.push(entries.into_iter().map(chain).collect(), done)
    }

    /// As [`Log::append`], for entries that the caller has chained to `after`. They are not hashed again.
    ///
    /// # Errors
    /// As [`Log::append`]; also if `after` is not the last entry.
    pub fn append_chained(&self, after: &LogPoint, entries: Vec<LogEntry>, done: Done) -> io::Result<()> {
        let _order = self.shared.order.lock();
        if self.last().head != after.head {
            return Err(io::Error::other(format!("the log does not end with entry {} of this chain", after.index)));
        }
        self.push(entries, done)
    }

    /// Makes chained entries readable and sends them to the thread. The caller has locked the order.
    fn push(&self, entries: Vec<LogEntry>, done: Done) -> io::Result<()> {
        let mut last = self.last();
        for LogEntry { point, payload } in &entries {
            let at = point.index;
            if at != last.index + 1 {
                return Err(io::Error::other(format!("entry {at} appended after entry {}", last.index)));
            }
            if payload.is_empty() || payload.len() > PAYLOAD_BYTES_MAX {
                return Err(io::Error::other(format!("entry {at} has a payload of {} bytes", payload.len())));
            }
            last = *point;
        }
        {
            let mut index = self.shared.index.write();
            for entry in &entries {
                index.cache_bytes += entry.payload.len() + RECORD_HEADER_BYTES;
                index.cache.push_back(entry.clone());
            }
            index.last = last;
        }
        self.send(Job::Append(entries), done);
        Ok(())
    }

    /// Removes every entry after `after`, which must be in the log or be the purged point.
    ///
    /// # Errors
    /// [`LogError`] if `after` cannot be read.
    pub fn truncate_after(&self, after: u64, done: Done) -> Result<(), LogError> {
        let _order = self.shared.order.lock();
        let point = self.point_at(after)?;
        {
            let mut index = self.shared.index.write();
            index.last = point;
            index.cuts.push_back(after);
            index.truncations += 1;
            index.cut_cache(|at| at <= after);
        }
        self.send(Job::Truncate(point), done);
        Ok(())
    }

    /// Removes every entry up to `point`, whole files at a time. If `point` is after the last entry, the log restarts
    /// after it. A point that is already purged changes nothing.
    pub fn purge(&self, point: LogPoint, done: Done) {
        let _order = self.shared.order.lock();
        {
            let mut index = self.shared.index.write();
            if point.index > index.purged.index {
                index.purged = point;
                index.cut_cache(|at| at > point.index);
            }
            if point.index > index.last.index {
                index.last = point;
            }
        }
        self.send(Job::Purge(point), done);
    }

    /// Removes every entry and restarts after `point`, wherever that is: the log does not fit the state.
    pub fn restart(&self, point: LogPoint, done: Done) {
        let _order = self.shared.order.lock();
        {
            let mut index = self.shared.index.write();
            (index.purged, index.last) = (point, point);
            index.cuts.push_back(0);
            index.truncations += 1;
            index.cut_cache(|_| false);
        }
        self.send(Job::Restart(point), done);
    }

    /// Replaces the vote; `done` is called when it is on disk.
    pub fn save_vote(&self, vote: &[u8], done: Done) {
        assert!(vote.len() < VOTE_BYTES_MAX, "a vote is a few numbers");
        let (name, bytes) = vote_file(vote);
        self.send(Job::Put(name, bytes), done);
    }

    /// Reads the vote from disk.
    ///
    /// # Errors
    /// [`LogError::Damaged`] if its checksum is wrong: the node must be replaced.
    pub fn read_vote(&self) -> Result<Option<Vec<u8>>, LogError> {
        let path = self.shared.dir.join(VOTE_FILE);
        let Some(bytes) = read_if_there(&path).map_err(|error| LogError::io("read", &path, error))? else {
            return Ok(None);
        };
        let vote = without_checksum(&bytes).map(<[u8]>::to_vec);
        vote.map(Some).ok_or(LogError::Damaged { index: 0, segment: path, offset: 0 })
    }

    /// Syncs what has been written.
    pub fn sync(&self, done: Done) {
        self.send(Job::Sync, done);
    }

    /// The point of one entry, or the purged point.
    ///
    /// # Errors
    /// [`LogError::Purged`], or errors of the read.
    pub fn point_at(&self, at: u64) -> Result<LogPoint, LogError> {
        let (purged, last) = {
            let index = self.shared.index.read();
            (index.purged, index.last)
        };
        if at == last.index {
            return Ok(last);
        }
        if at == purged.index {
            return Ok(purged);
        }
        let found = self.read(at, 1, 1)?;
        let missing = || LogError::Gap { from: at, to: at, dir: self.shared.dir.clone() };
        found.first().map(|entry| entry.point).ok_or_else(missing)
    }

    /// Chain head at a log index that is in the log or is the purged point.
    pub fn head_at(&self, at: u64) -> Option<ChainHead> {
        self.point_at(at).ok().map(|point| point.head)
    }

    /// Reads entries from `from` on: at least one if there is one, then more while both limits allow it.
    ///
    /// # Errors
    /// [`LogError::Purged`]; [`LogError::Damaged`] if the disk no longer has the bytes that were written.
    pub fn read(&self, from: u64, entries_max: usize, bytes_max: usize) -> Result<Vec<LogEntry>, LogError> {
        let mut found = ReadBatch { entries: Vec::new(), bytes: 0, entries_max, bytes_max };
        let (mut next, mut begun) = (from, None);
        loop {
            let (extents, upto, truncations) = {
                let index = self.shared.index.read();
                if *begun.get_or_insert(index.truncations) != index.truncations {
                    // Only a truncation changes bytes that were already read, and it is counted before it begins.
                    (found.entries, found.bytes, next, begun) = (Vec::new(), 0, from, Some(index.truncations));
                }
                if next <= index.purged.index {
                    return Err(LogError::Purged { index: next, first: index.purged.index + 1 });
                }
                let first = index.cache.front().map_or(index.last.index + 1, |entry| entry.point.index);
                if next >= first {
                    let skip = usize::try_from(next - first).unwrap_or(usize::MAX);
                    index.cache.iter().skip(skip).cloned().all(|entry| found.take(entry));
                    return Ok(found.entries);
                }
                let start = index.segments.partition_point(|segment| segment.before.index < next).saturating_sub(1);
                let extents = index.segments.range(start..).map(|segment| (segment.extent(next), segment.bytes));
                (extents.collect::<Vec<_>>(), index.in_files(), index.truncations)
            };
            let read = found.read(&extents, next, upto);
            if self.shared.index.read().truncations != truncations {
                continue;
            }
            read?;
            next = from + found.entries.len() as u64;
            if next <= upto {
                return Ok(found.entries);
            }
            // All entries in the files are read. Those after them wait to be written, and are in the cache.
        }
    }
}

/// Entries that a read has collected, within its limits.
struct ReadBatch {
    entries: Vec<LogEntry>,
    bytes: usize,
    entries_max: usize,
    bytes_max: usize,
}

impl ReadBatch {
    /// Adds an entry if there is room for it; returns whether there may be room for another.
    fn take(&mut self, entry: LogEntry) -> bool {
        let bytes = self.bytes + entry.payload.len();
        let full = self.entries.len() >= self.entries_max || !self.entries.is_empty() && bytes > self.bytes_max;
        if !full {
            self.bytes = bytes;
            self.entries.push(entry);
        }
        !full && self.entries.len() < self.entries_max && self.bytes < self.bytes_max
    }

    fn read(&mut self, extents: &[(Extent, u64)], from: u64, upto: u64) -> Result<(), LogError> {
        let mut more = true;
        for (extent, end) in extents {
            extent.read(from, upto, *end, |record, _| {
                more = self.take(LogEntry { point: record.point, payload: record.payload });
                more
            })?;
            if !more {
                break;
            }
        }
        Ok(())
    }
}

/// A callback for a job of the log, and a future of its result.
pub(crate) fn completion() -> (Done, impl Future<Output = io::Result<()>>) {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let done: Done = Box::new(move |result| drop(sender.send(result)));
    let wait = async move { receiver.await.unwrap_or_else(|_| Err(io::Error::other("the log thread has exited"))) };
    (done, wait)
}

/// Name and contents of the file with the purged point, for code that builds a log's directory without the log.
pub fn purged_file(point: &LogPoint) -> (&'static str, Vec<u8>) {
    (PURGED_FILE, segment_header(point))
}

/// Name and contents of the vote file, for code that builds a log's directory without the log.
pub fn vote_file(vote: &[u8]) -> (&'static str, Vec<u8>) {
    (VOTE_FILE, with_checksum(vote))
}
