//! Copies of other authorities' audit logs, so that the loss of a host does not lose its log.
//!
//! Flow: a [`Mirror`] sends its [`Position`] to the other process, which answers with [`Audit::lines_after`].
//! Invariant: a copy only grows. If the original no longer continues it, as after a restore, the copy is kept under
//! another name, and a new one begins.
//!
//! Layout: `peers/NAME/serve/` and `peers/NAME/issuer/` in the directory of `serve`, each with numbered segments.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use cinnabar_runtime::NodeName;
use cinnabar_runtime::file::{self, PRIVATE};
use serde::{Deserialize, Serialize};

use super::ends::read_range;
use super::{AUDIT_FILE, Audit, segments};

/// Directory with the copies, in that of `serve`.
pub const PEERS: &str = "peers";
/// Largest [`Lines::bytes`].
pub const LINES_BYTES_MAX: u64 = 256 * 1024;
/// Length of [`Position::tail`]: more than the hash at the end of a line.
const TAIL_BYTES: u64 = 128;

/// The end of a copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Number of the first line of its newest segment; 0 for an empty copy.
    pub segment: u64,
    /// Length of this segment in bytes.
    pub offset: u64,
    /// Its last bytes.
    pub tail: Vec<u8>,
}

/// The bytes that follow a [`Position`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lines {
    /// Their segment: that of the position, or the next one; 0 if the log does not continue the copy.
    pub segment: u64,
    /// Complete lines; empty if the copy has all.
    pub bytes: Vec<u8>,
}

impl Audit {
    /// The next lines that are on disk, for a copy that ends at `after`.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn lines_after(&self, after: &Position) -> io::Result<Lines> {
        let (open, first, synced) = {
            let inner = self.inner.lock();
            (inner.file.clone(), inner.first, inner.synced.length)
        };
        let closed = segments::before(&self.path, first)?;
        let numbers = closed.iter().filter_map(|path| segments::number(path)).chain([first]);
        let mut offset = None;
        for segment in numbers.filter(|segment| *segment >= after.segment) {
            let (file, length) = match segment == first {
                true => (open.clone(), synced),
                false => {
                    let file = File::open(segments::closed_path(&self.path, segment))?;
                    let length = file.metadata()?.len();
                    (file.into(), length)
                }
            };
            let from = if offset.is_none() && after.segment > 0 { after.offset } else { 0 };
            if offset.replace(from).is_none() && after.segment > 0 {
                let is_within = segment == after.segment && from <= length;
                if !is_within || read_range(&file, from.saturating_sub(TAIL_BYTES)..from)? != after.tail {
                    break;
                }
            }
            if from < length || segment == first {
                let mut bytes = read_range(&file, from..length.min(from + LINES_BYTES_MAX))?;
                bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1));
                return Ok(Lines { segment, bytes });
            }
        }
        Ok(Lines::default())
    }
}

/// The copy of one log. Its methods block.
#[derive(Debug, Clone)]
pub struct Mirror(PathBuf);

impl Mirror {
    /// The copy of the log of a peer's `process`, which is `serve` or `issuer`; `serve` is this process's directory.
    pub fn new(serve: &Path, peer: &NodeName, process: &str) -> Self {
        Self(serve.join(PEERS).join(peer.as_str()).join(process))
    }

    /// Its end.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn position(&self) -> io::Result<Position> {
        let Some(path) = newest(&self.0)? else { return Ok(Position::default()) };
        let file = File::open(&path)?;
        let offset = file.metadata()?.len();
        let tail = read_range(&file, offset.saturating_sub(TAIL_BYTES)..offset)?;
        Ok(Position { segment: segments::number(&path).unwrap_or(0), offset, tail })
    }

    /// Adds the response to [`Mirror::position`]. `now_ms` names a copy that the log does not continue.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn append(&self, lines: &Lines, now_ms: u64) -> io::Result<()> {
        if lines.segment == 0 && self.0.exists() {
            let aside = self.aside(now_ms);
            tracing::warn!(kept = %aside.display(), "another authority's audit log does not continue our copy of it");
            return fs::rename(&self.0, aside);
        }
        if lines.segment == 0 || lines.bytes.is_empty() {
            return Ok(());
        }
        file::make_directory(&self.0, 0o700)?;
        let path = segments::closed_path(&self.0.join(AUDIT_FILE), lines.segment);
        let mut file = OpenOptions::new().append(true).create(true).mode(PRIVATE).open(&path)?;
        file.write_all(&lines.bytes)?;
        file.sync_all().and_then(|()| segments::sync_directory(&path))
    }

    /// The directory for an earlier log of the same process, which ended at `now_ms`.
    pub fn aside(&self, now_ms: u64) -> PathBuf {
        file::with_ending(&self.0, &format!(".{now_ms}"))
    }
}

/// The newest segment of each copy in the directory of `serve`, sorted. A copy's directory is named after its process.
///
/// # Errors
/// Errors of the operating system.
pub fn copies(serve: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for peer in entries(&serve.join(PEERS))? {
        for copy in entries(&peer)? {
            found.extend(newest(&copy)?);
        }
    }
    Ok(found)
}

/// The newest segment in a directory. That of a restored log has no number.
fn newest(directory: &Path) -> io::Result<Option<PathBuf>> {
    let open = Some(directory.join(AUDIT_FILE)).filter(|path| path.exists());
    Ok(open.or(entries(directory)?.into_iter().rfind(|path| segments::number(path).is_some())))
}

/// The sorted entries of a directory, which may be missing.
fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
    };
    paths.sort_unstable();
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use cinnabar_runtime::Env;
    use cinnabar_runtime::config::Bytes;

    use super::super::{AuditConfig, Entry, read_merged, verify};
    use super::*;

    fn log(directory: &Path) -> Audit {
        fs::create_dir_all(directory).unwrap();
        let audit = Audit::open(&directory.join(AUDIT_FILE), &"acme".parse().unwrap(), Env::system().clock).unwrap();
        audit.configure(AuditConfig { segment_size: Bytes(1024 * 1024), ..AuditConfig::default() });
        audit
    }

    fn write(audit: &Audit, subjects: std::ops::Range<u32>) {
        for subject in subjects.map(|n| n.to_string()) {
            let details = [("text", &*"x".repeat(40_000))];
            audit.append(&Entry { actor: "operator a", action: "test", subject: &subject, details: &details }).unwrap();
        }
    }

    fn catch_up(mirror: &Mirror, audit: &Audit) {
        loop {
            let lines = audit.lines_after(&mirror.position().unwrap()).unwrap();
            mirror.append(&lines, 7).unwrap();
            if lines.segment > 0 && lines.bytes.is_empty() {
                return;
            }
        }
    }

    #[test]
    fn a_copy_follows_over_segments_and_survives_a_log_that_begins_again() {
        let directory = tempfile::tempdir().unwrap();
        let (here, there) = (directory.path(), log(&directory.path().join("there")));
        let mirror = Mirror::new(here, &"b".parse().unwrap(), "serve");
        for subjects in [0..1, 1..1, 1..60] {
            write(&there, subjects);
            catch_up(&mirror, &there);
            assert_eq!(verify(&copies(here).unwrap()[0], None).unwrap().head, there.head());
        }
        assert!(entries(&mirror.0).unwrap().len() > 1, "the log has several segments");
        let again = log(&here.join("again"));
        write(&again, 60..62);
        catch_up(&mirror, &again);
        // The original and its copy have the same actions, which count once.
        let logs = [copies(here).unwrap(), vec![there.path().to_owned()]].concat();
        assert_eq!(logs.len(), 3);
        let mut subjects = Vec::new();
        read_merged(&logs, |_, action| subjects.extend(action.subject.parse::<u32>())).unwrap();
        subjects.sort_unstable();
        assert_eq!(subjects, Vec::from_iter(0..62));
    }

    #[test]
    fn a_position_outside_the_log_gets_no_lines() {
        let directory = tempfile::tempdir().unwrap();
        let audit = log(directory.path());
        for (segment, offset) in [(1, u64::MAX), (1, 5), (u64::MAX, 0), (2, 0)] {
            let position = Position { segment, offset, tail: vec![1; 5] };
            assert_eq!(audit.lines_after(&position).unwrap(), Lines::default());
        }
    }
}
