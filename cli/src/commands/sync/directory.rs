//! The directory with the files of the certificates and the crt-list.
//!
//! Invariant: one process at a time has the directory. A file is replaced in one step, is complete before the crt-list
//! names it, and is removed only after the crt-list has stopped naming it. Only files that have our kind of name and
//! begin with [`HEADER`] are removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cinnabar_authority_api::{CertId, ZoneId};
use cinnabar_runtime::file::{self, PASSABLE, PUBLIC};
use tokio::time::Instant;

use super::catalog::Entries;
use crate::commands::error::CliError;

/// First line of every file.
const HEADER: &str = "# Written by cinnabar sync. Do not edit.\n";
/// Name of the crt-list.
pub const LIST: &str = "crt-list";
/// Start of a line of the crt-list for a certificate that HAProxy has refused: it would not start with it.
const REFUSED: &str = "# refused: ";

/// The hash of the content that HAProxy has refused, by the name of the file.
pub type Refused = BTreeMap<String, String>;

/// The locked directory.
pub struct Directory {
    /// Absolute, and safe in a crt-list and in a command.
    path: PathBuf,
    _lock: File,
    /// Our files of certificates, with the time since which the crt-list has not named them.
    files: BTreeMap<String, Option<Instant>>,
    /// Files written or removed so far.
    pub changes: u64,
}

/// The name of a certificate's file.
pub fn file_name(zone: &ZoneId, id: &CertId) -> String {
    format!("{zone}.{id}.pem")
}

/// Could [`file_name`] have returned this?
pub fn is_file_name(name: &str) -> bool {
    let parts = name.strip_suffix(".pem").and_then(|stem| stem.rsplit_once('.'));
    parts.is_some_and(|(zone, id)| zone.parse::<ZoneId>().is_ok() && id.parse::<CertId>().is_ok())
}

impl Directory {
    /// Creates and locks the directory. A missing crt-list is created empty, so that HAProxy can start.
    pub fn open(path: &Path) -> Result<Self, CliError> {
        let path: PathBuf = std::path::absolute(path).map_err(|error| CliError::file(path, error))?.iter().collect();
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+@".contains(c);
        if !path.to_string_lossy().chars().all(is_plain) {
            return Err(CliError::Usage(format!(
                "--directory {}: a path in a crt-list may have only letters, digits and `/._-+@`",
                path.display()
            )));
        }
        let failed = |error: io::Error| CliError::file(&path, error);
        file::make_directory(&path, PASSABLE).map_err(failed)?;
        let lock = File::open(&path).map_err(failed)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::Error(error) => failed(error),
            TryLockError::WouldBlock => CliError::Conflict(format!(
                "{}: another `cinnabar sync` uses this directory; stop it, or choose another --directory",
                path.display()
            )),
        })?;
        let files = own_files(&path).map_err(failed)?.into_iter().map(|name| (name, None)).collect();
        let mut directory = Self { path, _lock: lock, files, changes: 0 };
        let list = directory.path(LIST);
        if fs::metadata(&list).map_or(0, |found| found.len()) == 0 {
            directory.write(LIST, "")?;
        } else if !has_header(&list).map_err(|error| CliError::file(&list, error))? {
            let problem = "`cinnabar sync` did not write this file; move it, or choose another --directory";
            return Err(CliError::file(&list, problem));
        }
        Ok(directory)
    }

    /// The path of a file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Is there no file of a certificate?
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// The content of a file.
    pub fn read(&self, name: &str) -> Result<String, CliError> {
        let path = self.path(name);
        fs::read_to_string(&path).map_err(|error| CliError::file(&path, error))
    }

    /// Writes a file, unless it has this content already.
    pub fn write(&mut self, name: &str, content: &str) -> Result<(), CliError> {
        let (path, text) = (self.path(name), format!("{HEADER}{content}"));
        if !fs::read(&path).is_ok_and(|found| found == text.as_bytes()) {
            file::write_synced(&path, text.as_bytes(), PUBLIC, true).map_err(|error| CliError::file(&path, error))?;
            self.changes += 1;
        }
        if name != LIST {
            self.files.insert(name.to_owned(), None);
        }
        Ok(())
    }

    /// The certificates that the crt-list marks as refused.
    pub fn refused(&self) -> Result<Refused, CliError> {
        let list = self.read(LIST)?;
        let marked = list.lines().filter_map(|line| line.strip_prefix(REFUSED)?.split_once(' '));
        Ok(marked.map(|(name, digest)| (name.to_owned(), digest.to_owned())).collect())
    }

    /// Writes the crt-list, and notes the files that are no longer needed.
    pub fn publish(&mut self, entries: &Entries, refused: &Refused) -> Result<(), CliError> {
        let mut list = String::new();
        for (name, entry) in entries {
            if refused.get(name) == Some(&entry.digest) {
                list += &format!("{REFUSED}{name} {}\n", entry.digest);
                continue;
            }
            for line in entry.lines(&entry.digest) {
                list += &format!("{} {line}\n", self.path(name).display());
            }
        }
        self.write(LIST, &list)?;
        let now = Instant::now();
        for (name, unlisted) in &mut self.files {
            *unlisted = (!entries.contains_key(name)).then(|| unlisted.unwrap_or(now));
        }
        Ok(())
    }

    /// Removes the files that the crt-list has not named for this long.
    pub fn sweep(&mut self, delay: Duration) -> Result<(), CliError> {
        let due = self.files.iter().filter(|(_, unlisted)| unlisted.is_some_and(|since| since.elapsed() >= delay));
        for name in Vec::from_iter(due.map(|(name, _)| name.clone())) {
            let path = self.path(&name);
            file::remove_if_there(&path).map_err(|error| CliError::file(&path, error))?;
            self.files.remove(&name);
            self.changes += 1;
        }
        Ok(())
    }
}

/// Finds our files of certificates, and removes the temporary files that a killed process has left.
fn own_files(directory: &Path) -> io::Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let temporary = name.strip_prefix('.').and_then(|name| name.strip_suffix(".tmp")?.rsplit_once('.'));
        if temporary.is_some_and(|(name, _)| name == LIST || is_file_name(name)) {
            file::remove_if_there(&entry.path())?;
        } else if is_file_name(&name) && entry.file_type()?.is_file() && has_header(&entry.path()).unwrap_or(false) {
            found.insert(name);
        }
    }
    Ok(found)
}

fn has_header(path: &Path) -> io::Result<bool> {
    let mut start = [0; HEADER.len()];
    match File::open(path)?.read_exact(&mut start) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| start == HEADER.as_bytes()),
    }
}
