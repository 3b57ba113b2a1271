//! Reading the log from its oldest segment: to check it, and to list the actions.
//!
//! Both read a file that a running authority may be writing, and trust no line that does not follow the previous one.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek};
use std::path::Path;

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
    let mut open: Option<Action> = None;
    walk(path, |line, _| {
        let Line { time_ms, actor, action, subject, details, .. } = line;
        let texts = details.into_iter().map(|(name, text)| (name, text.as_str().unwrap_or_default().to_owned()));
        let mut details: BTreeMap<String, String> = texts.collect();
        let part = details.remove(PART);
        // `2 of 3` continues the entry that `1 of 3` began.
        if let (Some(action), true) = (&mut open, part.as_ref().is_some_and(|part| !part.starts_with("1 of "))) {
            for (name, text) in details {
                action.details.entry(name).or_default().push_str(&text);
            }
            return;
        }
        open.replace(Action { time_ms, actor, action, subject, details }).into_iter().for_each(&mut take);
    })?;
    open.into_iter().for_each(take);
    Ok(())
}

/// Checks every line of a segment and of those before it, and passes it on, with the log's head after it.
fn walk(path: &Path, mut each: impl FnMut(Line, &AuditHead)) -> Result<Verified, AuditError> {
    let failed = |source| AuditError::File { path: path.to_owned(), source };
    // Opened first: it may be closed and get another name while the others are read.
    let mut last = File::open(path).map_err(failed)?;
    let mut line = Vec::new();
    BufReader::new(&last).take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut line).map_err(failed)?;
    last.rewind().map_err(failed)?;
    let first = Line::read(line.trim_ascii_end()).map_or(0, |(line, _)| line.seq);
    let mut verified = Verified { cluster: String::new(), first: 0, head: AuditHead::NONE, cuts: 0, torn_bytes: 0 };
    for path in segments::before(path, first).map_err(failed)? {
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
