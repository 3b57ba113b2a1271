//! The directory with the files of the certificates and the crt-list.
//!
//! Invariant: one process at a time has the directory. A file is replaced in one step, is complete before the crt-list
//! names it, and is removed only after the crt-list has stopped naming it. Only files that have our kind of name and
//! begin with [`HEADER`] are removed. With HAProxy, a content is written only after the running process has accepted
//! it: HAProxy does not start if it refuses one file, so one customer's chain could otherwise stop all sites.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cinnabar_authority_api::{CertId, ZoneId};
use cinnabar_runtime::file::{self, PASSABLE, PUBLIC};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::catalog::{Entries, line};
use crate::commands::error::CliError;

/// First line of every file.
const HEADER: &str = "# Written by cinnabar sync. Do not edit.\n";
/// Name of the crt-list.
pub const LIST: &str = "crt-list";

/// The locked directory.
pub struct Directory {
    /// Absolute, and safe in a crt-list and in a command.
    path: PathBuf,
    _lock: File,
    /// Our files of certificates.
    files: BTreeMap<String, Written>,
    /// Contents that wait for [`Directory::accept`].
    offered: BTreeMap<String, String>,
    /// Files that HAProxy has refused. They stay until the crt-list has stopped naming them.
    refused: BTreeSet<String>,
    /// Does HAProxy or `--check` check each content first?
    is_checked: bool,
    /// Files written or removed so far.
    pub changes: u64,
}

/// A certificate's file.
#[derive(Default)]
struct Written {
    /// A hash of its content; empty until its certificate is offered.
    digest: String,
    /// Since when the crt-list has not named it.
    unlisted: Option<Instant>,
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
    pub fn open(path: &Path, is_checked: bool) -> Result<Self, CliError> {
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
        let files = own_files(&path).map_err(failed)?.into_iter().map(|name| (name, Written::default())).collect();
        let (offered, refused) = Default::default();
        let mut directory = Self { path, _lock: lock, files, offered, refused, is_checked, changes: 0 };
        let list = directory.path(LIST);
        if fs::metadata(&list).map_or(0, |found| found.len()) == 0 {
            directory.write(LIST, HEADER)?;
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

    /// The content that was last offered for a file.
    pub fn content(&self, name: &str) -> Result<String, CliError> {
        let read = || fs::read_to_string(self.path(name)).map_err(|error| CliError::file(&self.path(name), error));
        self.offered.get(name).cloned().map_or_else(read, Ok)
    }

    /// The hash of that content.
    pub fn digest(&self, name: &str) -> String {
        let written = || self.files.get(name).map(|file| file.digest.clone());
        self.offered.get(name).map(|text| digest(text)).or_else(written).unwrap_or_default()
    }

    /// Is an offered content not written yet?
    pub fn is_waiting(&self, name: &str) -> bool {
        self.offered.contains_key(name)
    }

    /// Sets the wanted content of a certificate's file. Without a check, it is written at once.
    pub fn offer(&mut self, name: &str, pem: &str) -> Result<(), CliError> {
        let text = format!("{HEADER}{pem}");
        let found = fs::read_to_string(self.path(name)).ok().filter(|found| found.starts_with(HEADER));
        match &found {
            Some(found) => self.files.insert(name.to_owned(), Written { digest: digest(found), unlisted: None }),
            None => self.files.remove(name),
        };
        if found.as_ref() == Some(&text) {
            self.offered.remove(name);
        } else {
            self.offered.insert(name.to_owned(), text);
        }
        if self.is_checked { Ok(()) } else { self.accept(name) }
    }

    /// Writes the offered content, if it waits.
    pub fn accept(&mut self, name: &str) -> Result<(), CliError> {
        if let Some(text) = self.offered.get(name).cloned() {
            self.write(name, &text)?;
            self.offered.remove(name);
            self.files.insert(name.to_owned(), Written { digest: digest(&text), unlisted: None });
        }
        Ok(())
    }

    /// Takes the offered content back, if it was written without this HAProxy's check.
    pub fn refuse(&mut self, name: &str) -> Result<(), CliError> {
        if !self.offered.contains_key(name) {
            self.offered.insert(name.to_owned(), self.content(name)?);
            self.files.remove(name);
            self.refused.insert(name.to_owned());
        }
        Ok(())
    }

    /// Writes the crt-list for the entries that have a file, and notes the files that are no longer needed.
    pub fn publish(&mut self, entries: &Entries) -> Result<(), CliError> {
        let mut list = HEADER.to_owned();
        for (name, lines) in entries {
            let Some(file) = self.files.get(name) else { continue };
            for filters in lines {
                list += &format!("{} {}\n", self.path(name).display(), line(filters, &file.digest));
            }
        }
        self.write(LIST, &list)?;
        for name in std::mem::take(&mut self.refused) {
            if !self.files.contains_key(&name) {
                self.remove(&name)?;
            }
        }
        self.offered.retain(|name, _| entries.contains_key(name));
        let now = Instant::now();
        for (name, file) in &mut self.files {
            file.unlisted = (!entries.contains_key(name)).then(|| file.unlisted.unwrap_or(now));
        }
        Ok(())
    }

    /// Removes the files that the crt-list has not named for this long.
    pub fn sweep(&mut self, delay: Duration) -> Result<(), CliError> {
        let due = self.files.iter().filter(|(_, file)| file.unlisted.is_some_and(|since| since.elapsed() >= delay));
        Vec::from_iter(due.map(|(name, _)| name.clone())).iter().try_for_each(|name| self.remove(name))
    }

    /// Writes a file, unless it has this content already.
    fn write(&mut self, name: &str, text: &str) -> Result<(), CliError> {
        let path = self.path(name);
        if !fs::read(&path).is_ok_and(|found| found == text.as_bytes()) {
            file::write_synced(&path, text.as_bytes(), PUBLIC, true).map_err(|error| CliError::file(&path, error))?;
            self.changes += 1;
        }
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<(), CliError> {
        let path = self.path(name);
        file::remove_if_there(&path).map_err(|error| CliError::file(&path, error))?;
        self.files.remove(name);
        self.changes += 1;
        Ok(())
    }
}

fn digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text.as_bytes())[..12])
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

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "shop.aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa.pem";

    /// The content that a start of HAProxy would load.
    fn listed(directory: &mut Directory) -> Option<String> {
        directory.publish(&Entries::from([(NAME.to_owned(), vec!["shop.example".to_owned()])])).unwrap();
        let list = fs::read_to_string(directory.path(LIST)).unwrap();
        let line = list.lines().nth(1)?;
        let text = fs::read_to_string(line.split(' ').next().unwrap()).unwrap();
        assert!(line.ends_with(&digest(&text)), "{line}");
        Some(text.replace(HEADER, ""))
    }

    #[test]
    fn the_list_names_only_contents_that_haproxy_has_accepted() {
        let place = tempfile::tempdir().unwrap();
        let mut directory = Directory::open(place.path(), true).unwrap();
        directory.offer(NAME, "first").unwrap();
        assert_eq!(listed(&mut directory), None);
        directory.accept(NAME).unwrap();
        directory.offer(NAME, "renewed").unwrap();
        directory.refuse(NAME).unwrap();
        assert_eq!(listed(&mut directory).unwrap(), "first");
        directory.offer(NAME, "first").unwrap();
        directory.refuse(NAME).unwrap();
        assert!(directory.path(NAME).exists(), "the list still names it");
        assert_eq!(listed(&mut directory), None);
        assert!(!directory.path(NAME).exists());
        directory.accept(NAME).unwrap();
        assert_eq!(listed(&mut directory).unwrap(), "first");
    }
}
