//! Reading the log from its oldest segment: to check it, and to list the actions.
//!
//! Both read a file that a running authority may be writing, and trust no line that does not follow the previous one.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::{Path, PathBuf};

use super::ends::{TAIL_BYTES, is_torn};
use super::{AuditError, AuditHead, BEGIN, CONTINUE, CUT, LINE_BYTES_MAX, Line, OURSELVES, PART, segments};

/// Result of reading a whole log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verified {
    /// The log's cluster.
    pub cluster: String,
    /// Number of the first line that was found; above 1 if older segments were removed.
    pub first: u64,
    /// Its last complete line.
    pub head: AuditHead,
    /// Number of cuts of incomplete lines when the log was opened.
    pub cuts: u64,
    /// Bytes after the last complete line: a crash or a power cut left them, or a line is being written now.
    pub torn_bytes: u64,
}

/// Reads a segment, even that of a running authority, and the earlier ones in its directory. Checks every line. With an
/// `anchor` that was kept elsewhere, it also checks that nothing up to it was cut off or rewritten.
///
/// # Errors
/// [`AuditError::File`]; [`AuditError::Damaged`] with the first bad line; [`AuditError::Anchor`].
pub fn verify(path: &Path, anchor: Option<&AuditHead>) -> Result<Verified, AuditError> {
    let mut anchored = anchor.is_none_or(|anchor| *anchor == AuditHead::NONE);
    let verified =
        walk(path, |line, head| anchored = anchored || anchor == Some(head) || anchor == Some(&line.predecessor()))?;
    match anchor {
        Some(anchor) if !anchored => Err(AuditError::Anchor { path: path.to_owned(), anchor: *anchor }),
        _ => Ok(verified),
    }
}

/// An action of the log, joined from its lines if it has several.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Action {
    /// Time in milliseconds since 1970, by the authority's clock.
    pub time_ms: u64,
    /// The actor.
    pub actor: String,
    /// The action.
    pub action: String,
    /// The object of the action.
    pub subject: String,
    /// Further information.
    pub details: BTreeMap<String, String>,
}

/// Passes on every action of a log, oldest first. Each was recorded before it was performed, so a few may have failed.
///
/// # Errors
/// As [`verify`].
pub fn read_actions(path: &Path, mut take: impl FnMut(Action)) -> Result<(), AuditError> {
    read_merged(&[path.to_owned()], |_, action| take(action))
}

/// Passes on the actions of several logs in the order of their times, each with the position of its log in the list.
/// An action that several copies of a log have is passed on once. All logs are verified first.
///
/// # Errors
/// As [`verify`].
pub fn read_merged(paths: &[PathBuf], mut take: impl FnMut(usize, Action)) -> Result<(), AuditError> {
    let mut logs = paths.iter().map(|path| Cursor::open(path)).collect::<Result<Vec<_>, _>>()?;
    let mut heads = logs.iter_mut().map(Cursor::action).collect::<Result<Vec<_>, _>>()?;
    loop {
        let waiting = heads.iter().enumerate().filter_map(|(n, head)| Some((n, head.as_ref()?)));
        let Some((n, action)) = waiting.min_by_key(|(_, action)| action.time_ms) else { return Ok(()) };
        let action = action.clone();
        for (head, log) in heads.iter_mut().zip(&mut logs).filter(|(head, _)| head.as_ref() == Some(&action)) {
            *head = log.action()?;
        }
        take(n, action);
    }
}

/// A position in a log that was verified.
struct Cursor {
    path: PathBuf,
    /// The closed segments that are left, the newest first.
    closed: Vec<PathBuf>,
    last: Option<File>,
    reader: Option<BufReader<File>>,
    /// Verified lines that are left.
    left: u64,
    /// An action that the next line may continue.
    open: Option<Action>,
}

impl Cursor {
    fn open(path: &Path) -> Result<Self, AuditError> {
        let verified = verify(path, None)?;
        let (last, mut closed) = all_segments(path)?;
        closed.reverse();
        let left = if verified.first == 0 { 0 } else { verified.head.seq - verified.first + 1 };
        Ok(Self { path: path.to_owned(), closed, last: Some(last), reader: None, left, open: None })
    }

    fn line(&mut self) -> io::Result<Option<Line>> {
        let mut bytes = Vec::new();
        while self.left > 0 {
            if let Some(reader) = &mut self.reader
                && reader.by_ref().take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut bytes)? > 0
            {
                self.left -= 1;
                return Line::read(bytes.trim_ascii_end()).map(|(line, _)| Some(line)).map_err(io::Error::other);
            }
            let next = self.closed.pop().map(File::open).transpose()?.or_else(|| self.last.take());
            self.reader =
                Some(BufReader::new(next.ok_or_else(|| io::Error::other("a segment was removed meanwhile"))?));
        }
        Ok(None)
    }

    fn action(&mut self) -> Result<Option<Action>, AuditError> {
        while let Some(line) = self.line().map_err(|source| AuditError::File { path: self.path.clone(), source })? {
            let Line { time_ms, actor, action, subject, details, .. } = line;
            let texts = details.into_iter().map(|(name, text)| (name, text.as_str().unwrap_or_default().to_owned()));
            let mut details: BTreeMap<String, String> = texts.collect();
            let part = details.remove(PART);
            // `2 of 3` continues the entry that `1 of 3` began.
            if let (Some(action), true) = (&mut self.open, part.is_some_and(|part| !part.starts_with("1 of "))) {
                for (name, text) in details {
                    action.details.entry(name).or_default().push_str(&text);
                }
            } else if let Some(whole) = self.open.replace(Action { time_ms, actor, action, subject, details }) {
                return Ok(Some(whole));
            }
        }
        Ok(self.open.take())
    }
}

/// A segment, and the paths of those before it, the oldest first.
fn all_segments(path: &Path) -> Result<(File, Vec<PathBuf>), AuditError> {
    let failed = |source| AuditError::File { path: path.to_owned(), source };
    // Opened first: it may be closed and get another name while the others are read.
    let mut last = File::open(path).map_err(failed)?;
    let mut line = Vec::new();
    BufReader::new(&last).take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut line).map_err(failed)?;
    last.rewind().map_err(failed)?;
    let first = Line::read(line.trim_ascii_end()).map_or(0, |(line, _)| line.seq);
    Ok((last, segments::before(path, first).map_err(failed)?))
}

/// Checks every line of a segment and of those before it, and passes it on, with the log's head after it.
fn walk(path: &Path, mut each: impl FnMut(Line, &AuditHead)) -> Result<Verified, AuditError> {
    let (last, closed) = all_segments(path)?;
    let mut verified = Verified { cluster: String::new(), first: 0, head: AuditHead::NONE, cuts: 0, torn_bytes: 0 };
    for path in closed {
        let file = File::open(&path).map_err(|source| AuditError::File { path: path.clone(), source })?;
        walk_segment(&path, file, &mut verified, &mut each)?;
        if verified.torn_bytes > 0 {
            let (line, problem) = (verified.head.seq + 1, "a closed segment ends within a line");
            return Err(AuditError::Damaged { path, line, problem });
        }
    }
    walk_segment(path, last, &mut verified, &mut each)?;
    Ok(verified)
}

fn walk_segment(
    path: &Path,
    file: File,
    verified: &mut Verified,
    each: &mut impl FnMut(Line, &AuditHead),
) -> Result<(), AuditError> {
    let failed = |source| AuditError::File { path: path.to_owned(), source };
    let mut reader = BufReader::new(file);
    let mut bytes = Vec::with_capacity(LINE_BYTES_MAX);
    loop {
        bytes.clear();
        reader.by_ref().take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut bytes).map_err(failed)?;
        let number = verified.head.seq + 1;
        let damaged = |problem| AuditError::Damaged { path: path.to_owned(), line: number, problem };
        if bytes.len() == LINE_BYTES_MAX && bytes.contains(&0) {
            reader.by_ref().take(TAIL_BYTES).read_until(b'\n', &mut bytes).map_err(failed)?;
        }
        let Some(line) = bytes.strip_suffix(b"\n") else {
            if !is_torn(&bytes) || bytes.len() as u64 > TAIL_BYTES {
                return Err(damaged("too long"));
            }
            verified.torn_bytes = bytes.len() as u64;
            return Ok(());
        };
        if line.contains(&0) {
            return Err(damaged("it has zeros, as after a power cut: the authority cuts them off when it starts"));
        }
        let (line, head) = Line::read(line).map_err(damaged)?;
        line.follows(&if number == 1 { line.predecessor() } else { verified.head }).map_err(damaged)?;
        match (number, line.action.as_str()) {
            (1, BEGIN | CONTINUE) => (verified.cluster, verified.first) = (line.subject.clone(), line.seq),
            (1, _) => return Err(damaged("not the first line of a log")),
            (_, CUT) if line.actor == OURSELVES => verified.cuts += 1,
            _ => {}
        }
        verified.head = head;
        each(line, &head);
    }
}
