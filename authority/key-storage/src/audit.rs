//! The audit log: the authority's actions and their actors, as lines of JSON. Each line is chained to the previous one.
//!
//! Flow: a handler appends an action before it performs it; [`Audit::append`] returns once the entry is on disk, and
//! only then a secret is handed out or a record is written. [`verify`] checks a file, here or on another machine. An
//! entry that does not fit one line continues in the next ones: nothing is left out.
//! Invariant: no action happens without its line: the caller refuses the action if the append fails. Lines are never
//! changed or removed, except incomplete ones after a crash or on a full disk: they were never acknowledged, and the
//! cut is recorded in a line. The log contains no secrets: entries are texts.
//!
//! A failed write, as on a full disk, leaves the file unchanged. The next line that is written reports it: by
//! [`Audit::recover`] as soon as there is room, or before the next entry. After a failed sync, the content of the disk
//! is unknown, and the process must end. Entries that are written during a sync share the next one.
//!
//! The log is a chain of files, of which old ones can be archived (`segments.rs`). Zones and machines have budgets
//! (`budgets.rs`).
//!
//! A line's hash covers the line and, through `previous`, all lines before it. Somebody who can write the file can
//! still cut off its end or rewrite the whole file. Only an [`AuditHead`] that was kept elsewhere reveals that.
//! Layout: `docs/formats.md#audit-log`.

pub mod actions;
mod budgets;
mod ends;
pub mod mirror;
mod read;
mod segments;

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use cinnabar_runtime::file::PRIVATE;
use cinnabar_runtime::{Clock, ClusterId};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use self::budgets::{Account, Budgets};
pub use self::budgets::{AuditConfig, zone_actor};
use self::ends::{read_ends, read_range, set_aside};
pub use self::read::{Action, Verified, read_actions, read_merged, verify};
use crate::limits::{AUDIT_LINES_MAX, AUDIT_READ_BYTES_MAX};
use crate::problem::Problem;

/// Name of the audit log in the data directory.
pub const AUDIT_FILE: &str = "audit.log";
/// Maximum size of a line in bytes, including its line end.
pub const LINE_BYTES_MAX: usize = 16 * 1024;
/// Maximum size of an actor or an action in bytes.
pub const WORD_BYTES_MAX: usize = 255;
/// Maximum size of a subject in bytes.
pub const SUBJECT_BYTES_MAX: usize = 1024;
/// Maximum number of details in an entry.
pub const DETAILS_MAX: usize = 32;
/// Maximum size of all details of an entry in bytes; the longest one contains the names of a thousand machines.
pub const DETAILS_BYTES_MAX: usize = 128 * 1024;

/// The action of the first line of every segment but the first.
pub const CONTINUE: &str = "continue in a new segment";

const FORMAT: u8 = 1;
const HASH_BYTES: usize = 32;
/// `,"hash":"` and 64 digits and `"}`.
const HASH_FIELD_BYTES: usize = 9 + 2 * HASH_BYTES + 2;
const LINE_START: &[u8] = b"{\"format\":1,\"seq\":1,";
/// The action of the first line after a time in which no line could be written.
const RESUME: &str = "resume after a failed write";
/// The actor of the log's own actions.
const OURSELVES: &str = "audit log";
const BEGIN: &str = "begin";
const CUT: &str = "cut torn line";
/// The detail that numbers the lines of an entry with several lines: `2 of 3`.
const PART: &str = "part";
/// Its size in a line, in bytes.
const PART_BYTES: usize = 32;
// Every byte of a text needs at most six bytes in JSON. The rest of the line is for details.
const _: () = assert!(6 * (2 * WORD_BYTES_MAX + SUBJECT_BYTES_MAX) + 1024 < LINE_BYTES_MAX);

/// Reasons why a line was not written or a file is not trusted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AuditError {
    /// The operating system reported an error. After a failed append, nothing of the entry remains.
    #[error("audit log {}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// Another process has the file open for appending.
    #[error("audit log {}: in use by another process", path.display())]
    Locked {
        /// The file.
        path: PathBuf,
    },
    /// The file differs from what was written. An operator must examine it.
    #[error("audit log {}, line {line}: {problem}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The first bad line, counted from 1; 0 if only the end of the file was checked.
        line: u64,
        /// The problem.
        problem: &'static str,
    },
    /// The file belongs to another cluster.
    #[error("audit log {} belongs to cluster `{actual}`; expected `{expected}`", path.display())]
    ForeignCluster {
        /// The file.
        path: PathBuf,
        /// Our cluster.
        expected: ClusterId,
        /// The file's cluster.
        actual: String,
    },
    /// The file does not contain the line that was kept elsewhere: its end was cut off, or it was rewritten.
    #[error("audit log {}: it does not contain line {}", path.display(), anchor.seq)]
    Anchor {
        /// The file.
        path: PathBuf,
        /// The head that was kept elsewhere.
        anchor: AuditHead,
    },
    /// An entry exceeds a limit. Refuse its action.
    #[error("audit entry, {what}: {problem}")]
    Entry {
        /// The part of the entry.
        what: &'static str,
        /// The problem.
        problem: &'static str,
    },
    /// A sync failed, so the content of the disk is unknown. The process must end.
    #[error("audit log {}: sync failed: {source}", path.display())]
    Sync {
        /// The file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
}

// === Entries and heads ===

/// An action that is about to be performed. It has only texts, and secrets have no text form.
#[derive(Debug, Clone, Copy)]
pub struct Entry<'a> {
    /// The actor, such as an identity; 1 to [`WORD_BYTES_MAX`] bytes.
    pub actor: &'a str,
    /// The action, such as `issue machine key`; 1 to [`WORD_BYTES_MAX`] bytes.
    pub action: &'a str,
    /// The object of the action; at most [`SUBJECT_BYTES_MAX`] bytes.
    pub subject: &'a str,
    /// Further information: at most [`DETAILS_MAX`] details with different names, of any length up to
    /// [`DETAILS_BYTES_MAX`] together.
    pub details: &'a [(&'static str, &'a str)],
}

impl Entry<'_> {
    fn check(&self) -> Result<(), AuditError> {
        let refuse = |what, problem| Err(AuditError::Entry { what, problem });
        for (what, word) in [("actor", self.actor), ("action", self.action)] {
            if word.is_empty() || word.len() > WORD_BYTES_MAX {
                return refuse(what, "not 1 to 255 bytes long");
            }
        }
        if self.subject.len() > SUBJECT_BYTES_MAX {
            return refuse("subject", "longer than 1024 bytes");
        }
        if self.details.len() > DETAILS_MAX {
            return refuse("details", "more than 32");
        }
        let twice = |(n, detail): (usize, &(&str, &str))| self.details[..n].iter().any(|other| other.0 == detail.0);
        if self.details.iter().enumerate().any(twice) {
            return refuse("details", "duplicate name");
        }
        if self.details.iter().map(|(_, text)| text.len()).sum::<usize>() > DETAILS_BYTES_MAX {
            return refuse("details", "longer than 128 KiB");
        }
        Ok(())
    }

    /// The details, divided so that each part fits a line.
    fn parts(&self) -> Vec<Vec<(&'static str, &str)>> {
        let bare =
            Line::new(&Entry { details: &[], ..*self }, u64::MAX, &AuditHead { seq: u64::MAX - 1, ..AuditHead::NONE });
        let bare = serde_json::to_vec(&bare).expect("texts and numbers are JSON").len();
        let room = LINE_BYTES_MAX - bare - HASH_FIELD_BYTES - PART_BYTES;
        let (mut parts, mut left) = (vec![Vec::new()], room);
        for &(name, mut text) in self.details {
            loop {
                // `"name":"",`
                let free = left.saturating_sub(name.len() + 6);
                let end = fitting(text, free);
                if end > 0 || (text.is_empty() && free > 0) {
                    parts.last_mut().expect("it begins with one").push((name, &text[..end]));
                    left = free - json_bytes(&text[..end]);
                    text = &text[end..];
                    if text.is_empty() {
                        break;
                    }
                }
                parts.push(Vec::new());
                left = room;
            }
        }
        parts
    }
}

/// Maximum size of a character in JSON, in bytes.
fn json_bytes_of(character: char) -> usize {
    match character {
        '\u{0}'..='\u{1f}' => 6,
        '"' | '\\' => 2,
        _ => character.len_utf8(),
    }
}

fn json_bytes(text: &str) -> usize {
    text.chars().map(json_bytes_of).sum()
}

/// Length in bytes of the longest beginning of a text that needs at most `room` bytes in JSON; whole characters only.
fn fitting(text: &str, mut room: usize) -> usize {
    let past = text.char_indices().find(|(_, character)| {
        let bytes = json_bytes_of(*character);
        let fits = bytes <= room;
        room = room.saturating_sub(bytes);
        !fits
    });
    past.map_or(text.len(), |(at, _)| at)
}

/// A position in the log: number and hash of a line. If it is kept elsewhere, it reveals changes to the log before it.
/// `Display` writes `seq:hash`, and parsing accepts only that form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("{}:{}", self.seq, hex::encode(self.hash))]
pub struct AuditHead {
    /// Number of the line, from 1; 0 before the first.
    pub seq: u64,
    /// Its hash.
    pub hash: [u8; HASH_BYTES],
}

impl AuditHead {
    const NONE: Self = Self { seq: 0, hash: [0; HASH_BYTES] };
}

impl FromStr for AuditHead {
    type Err = AuditError;

    fn from_str(text: &str) -> Result<Self, AuditError> {
        let malformed = || AuditError::Entry { what: "head", problem: "not of the form NUMBER:HASH" };
        let (seq, hash) = text.split_once(':').ok_or_else(malformed)?;
        let head = Self {
            seq: seq.parse().map_err(|_| malformed())?,
            hash: blake3::Hash::from_hex(hash).map_err(|_| malformed())?.into(),
        };
        if head.to_string() == text { Ok(head) } else { Err(malformed()) }
    }
}

// === Lines ===

/// A line without its hash; its fields are written in this order.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    format: u8,
    seq: u64,
    time_ms: u64,
    actor: String,
    action: String,
    subject: String,
    details: Map<String, Value>,
    previous: String,
}

impl Line {
    fn new(entry: &Entry<'_>, time_ms: u64, previous: &AuditHead) -> Self {
        let details = entry.details.iter().map(|(name, value)| ((*name).to_owned(), Value::from(*value)));
        Self {
            format: FORMAT,
            seq: previous.seq + 1,
            time_ms,
            actor: entry.actor.to_owned(),
            action: entry.action.to_owned(),
            subject: entry.subject.to_owned(),
            details: details.collect(),
            previous: hex::encode(previous.hash),
        }
    }

    /// The line's bytes with its line end, and the log's head after it.
    fn encode(&self) -> Result<(Vec<u8>, AuditHead), AuditError> {
        let mut bytes = serde_json::to_vec(self).expect("texts and numbers are JSON");
        let hash = *blake3::hash(&bytes).as_bytes();
        bytes.pop();
        bytes.extend_from_slice(format!(",\"hash\":\"{}\"}}\n", hex::encode(hash)).as_bytes());
        if bytes.len() > LINE_BYTES_MAX {
            return Err(AuditError::Entry { what: "line", problem: "longer than 16 KiB" });
        }
        Ok((bytes, AuditHead { seq: self.seq, hash }))
    }

    /// Parses a line without its line end, and checks its hash, but not whether it follows another line.
    fn read(line: &[u8]) -> Result<(Self, AuditHead), &'static str> {
        let end = line.len().checked_sub(HASH_FIELD_BYTES).ok_or("too short")?;
        let body = [&line[..end], b"}"].concat();
        let read: Self = serde_json::from_slice(&body).map_err(|_| "not a line of this log")?;
        if read.format != FORMAT {
            return Err("another format");
        }
        // Writing the line again must give the same bytes: a line has only one spelling.
        match read.encode() {
            Ok((bytes, head)) if bytes.strip_suffix(b"\n") == Some(line) => Ok((read, head)),
            _ => Err("hash mismatch: it was changed"),
        }
    }

    /// The head before the first line of a file.
    fn predecessor(&self) -> AuditHead {
        match blake3::Hash::from_hex(&self.previous) {
            Ok(hash) if self.action == CONTINUE => AuditHead { seq: self.seq.saturating_sub(1), hash: hash.into() },
            _ => AuditHead::NONE,
        }
    }

    fn follows(&self, previous: &AuditHead) -> Result<(), &'static str> {
        if previous.seq.checked_add(1) != Some(self.seq) {
            return Err("its number is out of sequence");
        }
        if self.previous != hex::encode(previous.hash) {
            return Err("it does not follow the previous line");
        }
        Ok(())
    }
}

// === Audit ===

/// The log, open for appending. Only one process can open it; its threads take turns.
#[derive(derive_more::Debug)]
#[debug("Audit {{ path: {path:?}, head: {:?}, .. }}", self.head())]
pub struct Audit {
    path: PathBuf,
    cluster: ClusterId,
    clock: Arc<dyn Clock>,
    inner: Mutex<Inner>,
    /// Held during a sync. A thread that waits for it usually finds its own lines already synced.
    syncing: Mutex<()>,
    budgets: Mutex<Budgets>,
    /// Called after a failed sync, to end the process.
    on_fatal: Option<fn(&AuditError)>,
}

struct Inner {
    /// The open segment.
    file: Arc<File>,
    /// Number of its first line.
    first: u64,
    /// Its size in bytes when it last could not be closed; 0 if this never happened.
    postponed: u64,
    /// End of the written lines; the next line goes there.
    written: End,
    /// End of the lines that are certainly on disk.
    synced: End,
    /// Number of failed syncs. Lines that were written but not synced before a failed sync are not trusted, and are
    /// overwritten.
    failed_syncs: u64,
    /// The reason why the last entry could not be written; none after a successful write.
    failing: Option<String>,
}

/// The end of the complete lines.
#[derive(Debug, Clone, Copy)]
struct End {
    /// Their size in bytes.
    length: u64,
    /// Number and hash of the last one.
    head: AuditHead,
}

impl Audit {
    /// Opens the log of a cluster, or creates it. Checks its first line and its last ones; [`verify`] checks all. Cuts
    /// off what a crash left after the last complete line, and records the cut in a new line.
    ///
    /// # Errors
    /// [`AuditError::File`], [`AuditError::Locked`], [`AuditError::Damaged`], [`AuditError::ForeignCluster`].
    pub fn open(path: &Path, cluster: &ClusterId, clock: Arc<dyn Clock>) -> Result<Self, AuditError> {
        let failed = |source| AuditError::File { path: path.to_owned(), source };
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(PRIVATE)
            .open(path)
            .map_err(failed)?;
        match file.try_lock() {
            Ok(()) if segments::is_named(&file, path).map_err(failed)? => {}
            // The first case: another process has just closed this segment.
            Ok(()) | Err(TryLockError::WouldBlock) => return Err(AuditError::Locked { path: path.to_owned() }),
            Err(TryLockError::Error(source)) => return Err(failed(source)),
        }
        let bytes = file.metadata().map_err(failed)?.len();
        let (first, End { length, head }) = read_ends(path, &file, bytes, cluster)?;
        segments::clean(path, &file, first).map_err(failed)?;
        let aside = set_aside(path, &file, length..bytes, head.seq + 1).map_err(failed)?;
        let (file, end) = (Arc::new(file), End { length, head });
        let inner = Inner { file, first, postponed: 0, written: end, synced: end, failed_syncs: 0, failing: None };
        let (inner, syncing, budgets) = (Mutex::new(inner), Mutex::default(), Mutex::default());
        let (path, cluster) = (path.to_owned(), cluster.clone());
        let audit = Self { path, cluster, clock, inner, syncing, budgets, on_fatal: None };
        let (torn, mut details) = ((bytes - length).to_string(), Vec::new());
        if bytes > length {
            details.push(("torn_bytes", torn.as_str()));
            details.extend(aside.as_deref().map(|name| ("kept_in", name)));
        }
        if bytes > length || head == AuditHead::NONE {
            let action = if head == AuditHead::NONE { BEGIN } else { CUT };
            audit.append(&Entry { actor: OURSELVES, action, subject: audit.cluster.as_str(), details: &details })?;
        }
        let cut = audit.cut_behind_last_line();
        cut.map_err(|source| AuditError::File { path: audit.path.clone(), source })?;
        Ok(audit)
    }

    /// The same log, which calls this function to end the process when a sync fails.
    #[must_use]
    pub fn ending(self, on_fatal: fn(&AuditError)) -> Self {
        Self { on_fatal: Some(on_fatal), ..self }
    }

    /// Replaces the default settings.
    pub fn configure(&self, conf: AuditConfig) {
        self.budgets.lock().conf = conf;
    }

    /// Free space of the log's disk in bytes. If it is unknown, the next write decides.
    fn free_bytes(&self) -> u64 {
        let file = self.inner.lock().file.clone();
        rustix::fs::fstatvfs(&*file).map_or(u64::MAX, |found| found.f_bavail.saturating_mul(found.f_frsize))
    }

    /// Checks the budget of an actor, and the reserve. Blocks.
    fn admit(&self, actor: &str, action: &str) -> Result<(), Problem> {
        let Some(account) = Account::of(actor) else { return Ok(()) };
        let free = self.free_bytes();
        self.budgets.lock().admit(&account, action, free, self.clock.unix_ms())
    }

    /// Appends an entry, as one line or several consecutive ones. When it returns, the whole entry is on disk, and the
    /// caller may perform the action. Blocks until the disk has finished.
    ///
    /// # Errors
    /// [`AuditError::Entry`] and [`AuditError::File`]: nothing was written, refuse the action. [`AuditError::Sync`]:
    /// end the process.
    pub fn append(&self, entry: &Entry<'_>) -> Result<AuditHead, AuditError> {
        entry.check()?;
        self.roll()?;
        self.write_entries(Some(entry))
    }

    /// Closes the open segment if it is full. If that fails, as on a full disk, the segment grows by its size again.
    fn roll(&self) -> Result<(), AuditError> {
        let size = self.budgets.lock().conf.segment_size.0;
        let is_due =
            |inner: &Inner| inner.failing.is_none() && inner.written.length >= inner.postponed.saturating_add(size);
        if !is_due(&self.inner.lock()) {
            return Ok(());
        }
        let _turn = self.syncing.lock();
        let mut inner = self.inner.lock();
        if !is_due(&inner) {
            return Ok(());
        }
        let synced = inner.file.sync_data();
        synced.map_err(|source| self.fail(&mut inner, source))?;
        inner.synced = inner.written;
        let entry = Entry { actor: OURSELVES, action: CONTINUE, subject: self.cluster.as_str(), details: &[] };
        let (line, head) = Line::new(&entry, self.clock.unix_ms(), &inner.written.head).encode()?;
        match segments::roll(&self.path, inner.first, &line) {
            Ok(file) => {
                let end = End { length: line.len() as u64, head };
                *inner = Inner {
                    file: Arc::new(file),
                    first: head.seq,
                    postponed: 0,
                    written: end,
                    synced: end,
                    failing: None,
                    failed_syncs: inner.failed_syncs,
                };
                segments::sync_directory(&self.path).map_err(|source| self.fail(&mut inner, source))
            }
            Err(error) => {
                tracing::error!(%error, "cannot close a segment of the audit log: it continues in the same file");
                inner.postponed = inner.written.length;
                // Otherwise the next start removes the remains.
                let _ = segments::clean(&self.path, &inner.file, inner.first);
                Ok(())
            }
        }
    }

    /// Writes an entry; after a failed write, first the one that reports the failure.
    fn write_entries(&self, entry: Option<&Entry<'_>>) -> Result<AuditHead, AuditError> {
        let mut inner = self.inner.lock();
        let failed = inner.failing.clone();
        let details = failed.as_deref().map(|problem| [("problem", problem)]);
        let subject = self.cluster.as_str();
        let resume = details.as_ref().map(|details| Entry { actor: OURSELVES, action: RESUME, subject, details });
        let (mut lines, mut head) = (Vec::new(), inner.written.head);
        for entry in resume.as_ref().into_iter().chain(entry) {
            let parts = entry.parts();
            for (n, part) in parts.iter().enumerate() {
                let number = format!("{} of {}", n + 1, parts.len());
                let number = (parts.len() > 1).then_some((PART, number.as_str()));
                let details: Vec<_> = number.into_iter().chain(part.iter().copied()).collect();
                let line = Line::new(&Entry { details: &details, ..*entry }, self.clock.unix_ms(), &head);
                let (bytes, next_head) = line.encode()?;
                lines.extend_from_slice(&bytes);
                head = next_head;
            }
        }
        if lines.is_empty() {
            return Ok(head);
        }
        self.write(&mut inner, &lines, head)?;
        let failed_syncs = inner.failed_syncs;
        drop(inner);
        if let Some(account) = entry.and_then(|entry| Account::of(entry.actor)) {
            self.budgets.lock().charge(account, lines.len() as u64, self.clock.unix_ms());
        }
        self.sync(head, failed_syncs)
    }

    /// The open segment.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes lines, the last of which has this `head`. They are not on disk yet, unless they are the first ones after
    /// a failed write.
    fn write(&self, inner: &mut Inner, lines: &[u8], head: AuditHead) -> Result<(), AuditError> {
        let begin = inner.written.length;
        if let Err(source) = inner.file.write_all_at(lines, begin) {
            inner.failing = Some(source.to_string());
            // The written part must not remain after a shorter entry. Cutting it off needs no room. If that fails as
            // well, the next entry overwrites it, and the rest is cut off before that entry counts.
            let _ = inner.file.set_len(begin);
            return Err(AuditError::File { path: self.path.clone(), source });
        }
        let end = End { length: begin + lines.len() as u64, head };
        if inner.failing.is_some() {
            let cut = inner.file.set_len(end.length).and_then(|()| inner.file.sync_all());
            cut.map_err(|source| self.fail(inner, source))?;
            (inner.synced, inner.failing) = (end, None);
        }
        inner.written = end;
        Ok(())
    }

    /// Returns once a written line is on disk. One sync covers all lines that are written when it starts.
    /// `failed_syncs` is the count at the time when the line was written.
    fn sync(&self, head: AuditHead, failed_syncs: u64) -> Result<AuditHead, AuditError> {
        let _turn = self.syncing.lock();
        let (file, written) = {
            let inner = self.inner.lock();
            self.check_believed(&inner, failed_syncs)?;
            if inner.synced.head.seq >= head.seq {
                return Ok(head);
            }
            (inner.file.clone(), inner.written)
        };
        let synced = file.sync_data();
        let mut inner = self.inner.lock();
        synced.map_err(|source| self.fail(&mut inner, source))?;
        self.check_believed(&inner, failed_syncs)?;
        if written.head.seq > inner.synced.head.seq {
            inner.synced = written;
        }
        Ok(head)
    }

    /// Refuses a line that was written before a failed sync: a later successful sync proves nothing about it.
    fn check_believed(&self, inner: &Inner, failed_syncs: u64) -> Result<(), AuditError> {
        if inner.failed_syncs == failed_syncs {
            return Ok(());
        }
        let source = io::Error::other("another entry's sync failed after this one was written");
        Err(AuditError::Sync { path: self.path.clone(), source })
    }

    /// Records a failed sync, and ends the process if [`Audit::ending`] was called.
    fn fail(&self, inner: &mut Inner, source: io::Error) -> AuditError {
        (inner.failing, inner.written) = (Some(source.to_string()), inner.synced);
        inner.failed_syncs += 1;
        let error = AuditError::Sync { path: self.path.clone(), source };
        if let Some(end) = self.on_fatal {
            end(&error);
        }
        error
    }

    /// The reason why no line can be written now, according to the last attempt.
    pub fn failing(&self) -> Option<String> {
        self.inner.lock().failing.clone()
    }

    /// After a failed write: tries to write the line that reports it, so that the log continues before the next entry
    /// comes. Blocks until the disk has finished.
    ///
    /// # Errors
    /// As [`Audit::append`].
    pub fn recover(&self) -> Result<(), AuditError> {
        self.write_entries(None).map(drop)
    }

    /// The last line on disk. Keep it elsewhere to detect changes.
    pub fn head(&self) -> AuditHead {
        self.inner.lock().synced.head
    }

    /// The line about the cut was written over the incomplete one. The rest after it is removed last, so that a crash
    /// at any point leaves either an incomplete line or the line about the cut.
    fn cut_behind_last_line(&self) -> io::Result<()> {
        let inner = self.inner.lock();
        inner.file.set_len(inner.written.length)?;
        inner.file.sync_all()?;
        segments::sync_directory(&self.path)
    }

    /// The newest lines on disk, the newest first: [`AUDIT_LINES_MAX`] at most, and fewer if they are long.
    ///
    /// Invariant: the bytes read do not depend on the size of the log. Every line is on the chain that ends with
    /// the head in memory, so a change to the file is found.
    ///
    /// # Errors
    /// [`AuditError::File`], [`AuditError::Damaged`].
    pub fn newest(&self) -> Result<Vec<AuditLine>, AuditError> {
        let (file, first, end) = {
            let inner = self.inner.lock();
            (inner.file.clone(), inner.first, inner.synced)
        };
        let bytes = self.last_bytes(&file, first, end.length);
        let bytes = bytes.map_err(|source| AuditError::File { path: self.path.clone(), source })?;
        let is_cut = bytes.len() as u64 == AUDIT_READ_BYTES_MAX;
        let mut lines: Vec<&[u8]> = bytes.split(|byte| *byte == b'\n').skip(usize::from(is_cut)).collect();
        // Nothing follows the last line end.
        lines.pop();
        let (mut newest, mut expected) = (Vec::new(), hex::encode(end.head.hash));
        for (line, number) in lines.iter().rev().take(AUDIT_LINES_MAX).zip((1..=end.head.seq).rev()) {
            let damaged = |problem| AuditError::Damaged { path: self.path.clone(), line: number, problem };
            let (Line { seq, time_ms, actor, action, subject, details, previous, .. }, head) =
                Line::read(line).map_err(damaged)?;
            if hex::encode(head.hash) != std::mem::replace(&mut expected, previous) {
                return Err(damaged("it is not the line that was written"));
            }
            newest.push(AuditLine { seq, time_ms, actor, action, subject, details });
        }
        Ok(newest)
    }

    /// The last [`AUDIT_READ_BYTES_MAX`] of the open segment up to `length`, and of the closed ones that are there.
    fn last_bytes(&self, open: &File, first: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = read_range(open, length.saturating_sub(AUDIT_READ_BYTES_MAX)..length)?;
        let mut closed = segments::before(&self.path, first)?;
        while let (Some(path), left @ 1..) = (closed.pop(), AUDIT_READ_BYTES_MAX - bytes.len() as u64) {
            let file = File::open(path)?;
            let length = file.metadata()?.len();
            bytes = [read_range(&file, length.saturating_sub(left)..length)?, bytes].concat();
        }
        Ok(bytes)
    }
}

/// A line of the audit log.
#[derive(Debug, Serialize, JsonSchema)]
pub struct AuditLine {
    /// Its number, from 1.
    pub seq: u64,
    /// Time in milliseconds since 1970.
    pub time_ms: u64,
    /// The actor.
    pub actor: String,
    /// The action.
    pub action: String,
    /// The object of the action.
    pub subject: String,
    /// Further information, as texts. A long entry has several lines, which `part` numbers.
    pub details: Map<String, Value>,
}

#[cfg(test)]
mod tests;
