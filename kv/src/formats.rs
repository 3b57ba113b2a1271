//! The formats of log entries that a node reads, and the one that it writes.
//!
//! Invariant: no node applies an entry whose format it does not read, or signs a state after it ([`Formats::check`]).

use std::sync::atomic::{AtomicU8, Ordering};

use cinnabar_kv_api::{COMMAND_FORMAT, COMMAND_FORMAT_OLDEST, Entry};

use crate::log::LogEntry;
use crate::store::StoreError;

/// A version of this program: its name, and the newest format of log entries that it reads.
#[derive(Debug, Clone)]
pub struct Build {
    /// Version and commit, for status.
    pub version: String,
    /// [`COMMAND_FORMAT`], except in tests of an upgrade.
    pub newest_format: u8,
}

impl From<&str> for Build {
    fn from(version: &str) -> Self {
        Self { version: version.to_owned(), newest_format: COMMAND_FORMAT }
    }
}

/// Formats of log entries: those that this node reads, and the one that it writes now.
#[derive(Debug)]
pub struct Formats {
    newest: u8,
    written: AtomicU8,
}

impl Default for Formats {
    fn default() -> Self {
        Self::new(COMMAND_FORMAT)
    }
}

impl Formats {
    /// Formats of a build that reads up to `newest`. The previous version reads at least the format before it.
    pub fn new(newest: u8) -> Self {
        Self { newest, written: newest.saturating_sub(1).max(COMMAND_FORMAT_OLDEST).into() }
    }

    /// The newest format that this node reads.
    pub fn newest(&self) -> u8 {
        self.newest
    }

    /// The newest format that every voter reads, as far as this node knows.
    pub fn written(&self) -> u8 {
        self.written.load(Ordering::Relaxed)
    }

    /// Notes that voters write this format.
    pub fn note_written(&self, format: u8) {
        self.written.fetch_max(format.min(self.newest), Ordering::Relaxed);
    }

    /// Refuses a committed entry that this node cannot read. If it continued, its state would differ from the others'.
    ///
    /// # Errors
    /// [`StoreError::Newer`].
    pub fn check(&self, entry: &LogEntry) -> Result<(), StoreError> {
        let problem = match entry.payload[..] {
            [Entry::COMMAND, format, ..] if format > self.newest => {
                format!("format {format}, this version reads up to {}", self.newest)
            }
            [Entry::COMMAND, format, ..] => {
                self.note_written(format);
                return Ok(());
            }
            [] | [Entry::BLANK | Entry::COMMAND | Entry::MEMBERSHIP, ..] => return Ok(()),
            [kind, ..] => format!("kind {kind}"),
        };
        Err(StoreError::Newer { what: format!("log entry {}", entry.point.index), problem })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cinnabar_kv_api::Command;

    use super::*;
    use crate::log::LogPoint;

    fn entry(payload: impl Into<Bytes>) -> LogEntry {
        LogEntry { point: LogPoint { index: 7, ..LogPoint::default() }, payload: payload.into() }
    }

    #[test]
    fn a_newer_format_is_written_only_once_it_was_seen_in_the_log() {
        let formats = Formats::new(3);
        assert_eq!(formats.written(), 2);
        formats.check(&entry(Command::AllocateNode.to_payload_in(2))).unwrap();
        assert_eq!(formats.written(), 2);
        formats.check(&entry(Command::AllocateNode.to_payload_in(3))).unwrap();
        assert_eq!(formats.written(), 3);
        let refused = formats.check(&entry(Command::AllocateNode.to_payload_in(4))).unwrap_err();
        assert_eq!(
            refused.to_string(),
            "log entry 7 is of a newer version of cinnabar (format 4, this version reads up to 3): upgrade this node"
        );
        assert_eq!(formats.written(), 3);
    }
}
