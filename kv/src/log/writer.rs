//! The log's only thread: it writes, syncs once for all jobs that wait, then answers.
//!
//! Invariant: an answer comes after the `fdatasync`; the directory of a new file is synced before anything in the file
//! is answered. A crash between any two steps leaves a log that opens: each step begins only after the disk has
//! everything that it depends on. After any error, no job succeeds: the process must end, because a failed sync may
//! have lost data in the kernel's cache.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};

use cinnabar_runtime::fs::{self, File, Mode, sync_dir};
use cinnabar_runtime::threads::Turn;
use parking_lot::RwLock;

use super::record::{LogPoint, RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES, segment_header, sync_mark, write_record};
use super::segment::{Segment, file_name};
use super::{Index, LogEntry, LogError};
use crate::files::replace_file;

/// Bytes of records that are collected before they are written and synced.
const GROUP_BYTES: usize = 4 * 1024 * 1024;

/// Bytes of records after which they are written: the buffer stays in the processor's cache.
const WRITE_BYTES: usize = 128 * 1024;

/// Called when a job is done, with the error that stopped it. Runs on the log's thread: it must neither block nor call
/// the log.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Runs each sync that it gets, once, to measure it.
pub type OnSync = Box<dyn FnMut(&mut dyn FnMut() -> io::Result<()>) -> io::Result<()> + Send>;

/// Jobs of the thread, done in order. Each is sent with its [`Done`].
pub enum Job {
    /// Write entries.
    Append(Vec<LogEntry>),
    /// Remove every entry after this one.
    Truncate(LogPoint),
    /// Remove every entry up to this one; if it is after the last entry, restart after it.
    Purge(LogPoint),
    /// Remove every entry and restart after this point.
    Restart(LogPoint),
    /// Replace a small file in the directory.
    Put(&'static str, Vec<u8>),
    /// Sync what was written; for a log that does not sync every append.
    Sync,
}

/// The log's writer, which runs on its thread.
pub struct Writer {
    /// The directory.
    pub dir: PathBuf,
    /// The index, shared with readers.
    pub index: Arc<RwLock<Index>>,
    /// Bytes after which a segment is closed.
    pub segment_bytes: u64,
    /// Sync before every answer? A replica can fetch its log again from its upstream.
    pub sync_appends: bool,
    /// Called once, with the error that ended the log.
    pub on_fatal: Box<dyn Fn(&io::Error) + Send>,
    /// Measures the duration of a sync.
    pub on_sync: OnSync,
    /// The last entry in the files.
    pub tail: LogPoint,
    /// Highest index known to be on disk.
    pub synced: u64,
    /// Index up to which entries are purged.
    pub purged: u64,
    /// Memory for the records of one write.
    pub buffer: Vec<u8>,
    /// The first error; every later job is answered with it.
    pub dead: Option<(io::ErrorKind, String)>,
}

impl Writer {
    /// Does the next jobs; if `wait` is set, waits for the first one. Ends when the log is dropped.
    pub fn turn(&mut self, jobs: &Receiver<(Job, Done)>, wait: bool) -> Turn {
        let first = if wait { jobs.recv().map_err(|_| TryRecvError::Disconnected) } else { jobs.try_recv() };
        match first {
            Ok(job) => self.work(job, jobs),
            Err(TryRecvError::Empty) => return Turn::Idle,
            Err(TryRecvError::Disconnected) => return Turn::Ended,
        }
        Turn::Done
    }

    fn work(&mut self, first: (Job, Done), jobs: &Receiver<(Job, Done)>) {
        let mut group = Vec::new();
        let mut answers = Vec::new();
        let mut bytes = 0;
        let mut other = None;
        let mut job = Some(first);
        // Collect the appends that already wait: they share one sync.
        while let Some(current) = job.take() {
            match current {
                (Job::Append(entries), done) => {
                    bytes += entries.iter().map(|e| e.payload.len() + RECORD_HEADER_BYTES).sum::<usize>();
                    group.extend(entries);
                    answers.push(done);
                }
                rest => {
                    other = Some(rest);
                    break;
                }
            }
            if bytes < GROUP_BYTES {
                job = jobs.try_recv().ok();
            }
        }
        let result = self.check_alive().and_then(|()| self.append(&group));
        self.answer(result, answers);
        if let Some((job, done)) = other {
            let result = self.act(job);
            self.answer(result, vec![done]);
        }
    }

    fn answer(&mut self, result: io::Result<()>, answers: Vec<Done>) {
        if let Err(error) = &result
            && self.dead.is_none()
        {
            self.dead = Some((error.kind(), error.to_string()));
            (self.on_fatal)(error);
        }
        for done in answers {
            done(match &result {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            });
        }
    }

    fn check_alive(&self) -> io::Result<()> {
        self.dead.as_ref().map_or(Ok(()), |(kind, message)| Err(io::Error::new(*kind, message.clone())))
    }

    fn act(&mut self, job: Job) -> io::Result<()> {
        self.check_alive()?;
        match job {
            Job::Append(_) => unreachable!("appends are gathered"),
            Job::Truncate(point) => self.truncate(&point),
            Job::Purge(point) => self.purge(&point),
            Job::Restart(point) => self.restart(&point),
            Job::Put(name, bytes) => replace_file(&self.dir, name, &bytes),
            Job::Sync => self.sync(),
        }
    }

    /// The segment for the next record, the last one or a new one: its file, and the offset for the record.
    fn segment(&mut self) -> io::Result<(Arc<File>, u64)> {
        if let Some(segment) = self.index.read().segments.back().filter(|segment| segment.bytes < self.segment_bytes) {
            return Ok((segment.file.clone(), segment.bytes));
        }
        // A file that is not the last one must not have a torn tail.
        if self.synced < self.tail.index {
            self.sync()?;
        }
        let path = self.dir.join(file_name(self.tail.index + 1));
        let file = File::open_as(&path, Mode::New)?;
        file.write_all_at(&segment_header(&self.tail), 0)?;
        sync_dir(&self.dir)?;
        let (file, bytes) = (Arc::new(file), SEGMENT_HEADER_BYTES as u64);
        let segment =
            Segment { before: self.tail, file: file.clone(), path: path.as_path().into(), bytes, marks: Vec::new() };
        self.index.write().segments.push_back(segment);
        Ok((file, bytes))
    }

    fn append(&mut self, mut entries: &[LogEntry]) -> io::Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        let mut out = std::mem::take(&mut self.buffer);
        while !entries.is_empty() {
            let (file, start) = self.segment()?;
            out.clear();
            let mut places = Vec::new();
            for entry in entries {
                let place = start + out.len() as u64;
                if (place >= self.segment_bytes || out.len() >= WRITE_BYTES) && !places.is_empty() {
                    break;
                }
                places.push((entry.point.index, place));
                write_record(&mut out, &entry.point, self.synced, &entry.payload);
            }
            file.write_all_at(&out, start)?;
            let written = places.len();
            self.tail = entries[written - 1].point;
            entries = &entries[written..];
            let mut index = self.index.write();
            let segment = index.segments.back_mut().expect("the segment just written");
            segment.bytes += out.len() as u64;
            places.into_iter().for_each(|(index, place)| segment.mark(index, place));
            index.written = self.tail.index;
            index.shrink_cache();
        }
        self.buffer = out;
        if self.sync_appends { self.sync() } else { Ok(()) }
    }

    fn sync(&mut self) -> io::Result<()> {
        let end = self.index.read().segments.back().map(|segment| (segment.file.clone(), segment.bytes));
        if let Some((file, end)) = end {
            (self.on_sync)(&mut || file.sync_data())?;
            file.write_all_at(&sync_mark(&self.tail), end)?;
        }
        self.synced = self.tail.index;
        Ok(())
    }

    /// Removes the last files while they are `obsolete`: from the end, so that a crash in between leaves no gap.
    fn remove_last(&self, obsolete: impl Fn(&Segment) -> bool) -> io::Result<()> {
        loop {
            let last = self.index.read().segments.back().filter(|last| obsolete(last)).map(|last| last.path.clone());
            let Some(path) = last else { return Ok(()) };
            fs::remove_file(path)?;
            sync_dir(&self.dir)?;
            self.index.write().segments.pop_back();
        }
    }

    fn restart(&mut self, point: &LogPoint) -> io::Result<()> {
        self.remove_last(|_| true)?;
        replace_file(&self.dir, super::PURGED_FILE, &segment_header(point))?;
        (self.tail, self.synced, self.purged) = (*point, point.index, point.index);
        let mut index = self.index.write();
        index.written = point.index;
        index.cuts.pop_front();
        Ok(())
    }

    fn truncate(&mut self, point: &LogPoint) -> io::Result<()> {
        self.remove_last(|last| last.before.index > point.index)?;
        let last = {
            let index = self.index.read();
            index.segments.back().map(|segment| (segment.extent(point.index), segment.file.clone(), segment.bytes))
        };
        if let Some((extent, file, mut end)) = last {
            extent.read(point.index + 1, u64::MAX, end, |_, place| {
                end = place;
                false
            })?;
            file.set_len(end)?;
            file.sync_all()?;
            let mut index = self.index.write();
            let segment = index.segments.back_mut().expect("the segment just cut");
            segment.bytes = end;
            segment.marks.retain(|(index, _)| *index <= point.index);
        }
        self.tail = *point;
        self.synced = self.synced.min(point.index);
        let mut index = self.index.write();
        index.written = point.index;
        index.cuts.pop_front();
        Ok(())
    }

    fn purge(&mut self, point: &LogPoint) -> io::Result<()> {
        if point.index <= self.purged {
            return Ok(());
        }
        replace_file(&self.dir, super::PURGED_FILE, &segment_header(point))?;
        self.purged = point.index;
        let beyond = self.tail.index < point.index;
        loop {
            let front = {
                let index = self.index.read();
                let next = index.segments.get(1).map(|segment| segment.before.index);
                let obsolete = beyond || next.is_some_and(|next| next <= point.index);
                index.segments.front().filter(|_| obsolete).map(|segment| segment.path.clone())
            };
            let Some(path) = front else { break };
            fs::remove_file(path)?;
            self.index.write().segments.pop_front();
        }
        sync_dir(&self.dir)?;
        if beyond {
            self.tail = *point;
            self.synced = point.index;
            self.index.write().written = point.index;
        }
        Ok(())
    }
}

impl From<LogError> for io::Error {
    fn from(error: LogError) -> Self {
        Self::other(error)
    }
}
