//! Data that the record index stores on disk: the highest head and generation that it has seen, the keys whose records
//! it refused, and the newest restore of the store.
//!
//! File `record-index` in the data directory: `format (1) | bincode | crc32c (4)`.
//! Invariant: this file can only forbid records. It never allows one that a machine without this file would refuse. If
//! the file cannot be read, the process does not start: only an operator may remove it.

use std::io;
use std::path::{Path, PathBuf};

use cinnabar_authority_api::Verifier;
use cinnabar_kv::files;
use cinnabar_runtime::codec;
use serde::{Deserialize, Serialize};

use super::standing::Refused;
use crate::limits::REFUSED_MAX;

const FILE: &str = "record-index";
/// File with the unchanged record that names the record-signing keys.
const SIGNERS_FILE: &str = "signers";
/// Empty file that exists once the authority has answered that this machine is revoked.
const REVOKED_FILE: &str = "revoked";
const FORMAT: u8 = 1;
/// Maximum size of the file, in bytes: all rejections, and space for the rest.
const FILE_BYTES_MAX: usize = 30 * REFUSED_MAX + 4096;

/// The highest head, in its stored form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeptHead {
    pub index: u64,
    pub time_ms: u64,
    pub chain_head: [u8; 32],
}

/// The newest restore, in its stored form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeptHistory {
    /// Number that grows with each restore.
    pub number: u64,
    /// Log index of the restored state.
    pub index: u64,
    /// Time of the authority's signature, in milliseconds since 1970.
    pub time_ms: u64,
}

/// Content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Kept {
    /// The highest head that verified.
    pub head: Option<KeptHead>,
    /// Has a head covered the copy that is in this directory?
    pub covered: bool,
    /// The highest generation that was active.
    pub generation: u32,
    /// Refused keys.
    pub refused: Vec<Refused>,
    /// The newest restore.
    pub history: Option<KeptHistory>,
}

/// Deletes the stored record-signing keys, for a machine that enrols again.
///
/// # Errors
/// An I/O error.
pub(crate) fn forget_signers(dir: &Path) -> io::Result<()> {
    cinnabar_runtime::file::remove_if_there(&dir.join(SIGNERS_FILE))
}

/// The file; without a directory, nothing is stored.
#[derive(Debug)]
pub(super) struct KeptFile {
    pub dir: Option<PathBuf>,
}

impl KeptFile {
    pub(super) fn load(&self) -> io::Result<Kept> {
        let Some(dir) = &self.dir else { return Ok(Kept::default()) };
        let path = dir.join(FILE);
        let Some(bytes) = files::read_if_there(&path)? else { return Ok(Kept::default()) };
        let invalid = |problem: String| {
            let advice = "remove it only if the whole data directory is to be fetched again";
            io::Error::new(io::ErrorKind::InvalidData, format!("{}: {problem}; {advice}", path.display()))
        };
        let body = files::without_checksum(&bytes).ok_or_else(|| invalid("checksum mismatch".to_owned()))?;
        codec::decode::<Kept, FILE_BYTES_MAX>("record index file", FORMAT, body)
            .map_err(|error| invalid(error.to_string()))
    }

    /// Adds the record-signing keys that were stored before.
    pub(super) fn load_signers(&self, verifier: &Verifier) -> io::Result<Verifier> {
        let Some(dir) = &self.dir else { return Ok(verifier.clone()) };
        let path = dir.join(SIGNERS_FILE);
        let Some(record) = files::read_if_there(&path)? else { return Ok(verifier.clone()) };
        verifier.learn(&record).map_err(|error| {
            let advice = "remove it only if this machine has enrolled again";
            io::Error::new(io::ErrorKind::InvalidData, format!("{}: {error}; {advice}", path.display()))
        })
    }

    pub(super) fn save_signers(&self, record: &[u8]) -> io::Result<()> {
        self.dir.as_ref().map_or(Ok(()), |dir| files::replace_file(dir, SIGNERS_FILE, record))
    }

    pub(super) fn is_revoked(&self) -> io::Result<bool> {
        let Some(dir) = &self.dir else { return Ok(false) };
        Ok(files::read_if_there(&dir.join(REVOKED_FILE))?.is_some())
    }

    pub(super) fn save_revoked(&self) -> io::Result<()> {
        self.dir.as_ref().map_or(Ok(()), |dir| files::replace_file(dir, REVOKED_FILE, &[]))
    }

    pub(super) fn save(&self, kept: &Kept) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        files::replace_file(dir, FILE, &files::with_checksum(&codec::encode(FORMAT, kept)))
    }
}
