//! Files as commands use them: `-` for standard input and output, bounded reads, whole writes.
//!
//! Invariant: a file appears complete or not at all, and is never overwritten unless asked; secrets are readable by
//! their owner only from the first byte on.

use std::ffi::OsString;
use std::fmt::Display;
use std::fs::{File, Permissions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use cinnabar_runtime::file::{directory, read_bounded};
use tempfile::NamedTempFile;
use zeroize::Zeroizing;

use super::error::CliError;
use super::people;

/// Most bytes that a command reads from one file: beyond every key and every ciphertext that a store would carry.
pub const FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Largest token file, in bytes.
const TOKEN_BYTES_MAX: usize = 4 * 1024;

/// Prefix of files that are being written. A command that is killed may leave one behind, secrets with mode 0600.
const TEMPORARY_PREFIX: &str = ".cinnabar-";

/// Input of a command: a file, or standard input for `-`.
#[derive(Debug, Clone, derive_more::Display)]
#[display("{}", _0.as_deref().map_or("standard input".to_owned(), printable))]
pub struct Source(Option<PathBuf>);

/// Output of a command: a file, or standard output for `-`.
#[derive(Debug, Clone, derive_more::Display)]
#[display("{}", _0.as_deref().map_or("standard output".to_owned(), printable))]
pub struct Destination(Option<PathBuf>);

/// Permissions of a written file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Secrecy {
    /// Mode 0600.
    Secret,
    /// Mode 0666 less the umask.
    Public,
}

fn path_or_dash(text: OsString) -> Option<PathBuf> {
    (text != "-").then(|| PathBuf::from(text))
}

impl From<OsString> for Source {
    fn from(text: OsString) -> Self {
        Self(path_or_dash(text))
    }
}

impl From<OsString> for Destination {
    fn from(text: OsString) -> Self {
        Self(path_or_dash(text))
    }
}

/// A path for people: control characters in a name must not reach their terminal.
fn printable(path: &Path) -> String {
    people::plain(&path.to_string_lossy())
}

impl Source {
    /// Is this standard input? Only one argument of a command can be.
    pub fn is_stdin(&self) -> bool {
        self.0.is_none()
    }

    /// A problem of this input.
    pub fn fail(&self, problem: impl Display) -> CliError {
        CliError::File { path: self.to_string(), problem: problem.to_string() }
    }

    /// Reads a text that is not empty.
    pub fn read_text(&self) -> Result<String, CliError> {
        let text = String::from_utf8(self.read()?.to_vec()).map_err(|_| self.fail("not UTF-8"))?;
        if text.trim().is_empty() { Err(self.fail("the file is empty")) } else { Ok(text) }
    }

    /// Opens it for reading more than once. A pipe is copied to a temporary file that has no name.
    pub fn open_seekable(&self) -> Result<File, CliError> {
        let mut pipe: Box<dyn Read> = match &self.0 {
            Some(path) => match File::open(path).map_err(|error| self.fail(error))? {
                file if file.metadata().is_ok_and(|metadata| metadata.is_file()) => return Ok(file),
                file => Box::new(file),
            },
            None => Box::new(io::stdin().lock()),
        };
        let copy = tempfile::tempfile().and_then(|mut copy| {
            io::copy(&mut pipe, &mut copy)?;
            copy.rewind().map(|()| copy)
        });
        copy.map_err(|error| self.fail(format!("cannot copy it to a temporary file (TMPDIR): {error}")))
    }

    /// Reads everything, at most [`FILE_BYTES_MAX`]. The buffer is wiped after use, whatever it held.
    pub fn read(&self) -> Result<Zeroizing<Vec<u8>>, CliError> {
        let bytes = match &self.0 {
            Some(path) => File::open(path).and_then(|file| {
                let size = file.metadata()?.len();
                read_all(file, size)
            }),
            None => read_all(io::stdin().lock(), 0),
        };
        let bytes = bytes.map_err(|error| self.fail(error))?;
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(self.fail(format!("longer than the limit of {FILE_BYTES_MAX} bytes")));
        }
        Ok(bytes)
    }
}

/// Reads the text of a token's file.
pub fn read_token(path: &Path) -> Result<Zeroizing<String>, CliError> {
    let bytes = Zeroizing::new(read_bounded(path, TOKEN_BYTES_MAX).map_err(|error| CliError::file(path, error))?);
    let text = str::from_utf8(&bytes).map_err(|_| CliError::file(path, "not a token"))?;
    Ok(Zeroizing::new(text.to_owned()))
}

/// Reads to the end, or to one byte past [`FILE_BYTES_MAX`]. A buffer that was outgrown is wiped.
fn read_all(mut reader: impl Read, expected: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    let most = FILE_BYTES_MAX as usize + 1;
    let first = usize::try_from(expected).unwrap_or(most).saturating_add(1).clamp(4096, most);
    let mut bytes = Zeroizing::new(vec![0; first]);
    let mut filled = 0;
    loop {
        if filled == bytes.len() {
            if filled == most {
                break;
            }
            let mut larger = Zeroizing::new(vec![0; (2 * filled).min(most)]);
            larger[..filled].copy_from_slice(&bytes);
            bytes = larger;
        }
        match reader.read(&mut bytes[filled..]) {
            Ok(0) => break,
            Ok(n) => filled += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    bytes.truncate(filled);
    Ok(bytes)
}

impl Destination {
    /// Is this standard output?
    pub fn is_stdout(&self) -> bool {
        self.0.is_none()
    }

    /// Do two destinations name one file, in any spelling? Standard output is no file.
    pub fn is_same_file(&self, other: &Self) -> bool {
        let place = |destination: &Self| {
            let path = destination.0.as_deref()?;
            Some((directory(path).canonicalize().ok()?, path.file_name()?.to_owned()))
        };
        place(self).is_some_and(|own| Some(own) == place(other))
    }

    /// Fails when nothing can be written there, or a file exists and may not be overwritten: checked before work is
    /// done, so that none is lost.
    pub fn check_free(&self, force: bool) -> Result<(), CliError> {
        let Some(path) = &self.0 else { return Ok(()) };
        let refuse = |problem: &str| Err(self.fail(problem));
        if path.file_name().is_none() || path.as_os_str().as_bytes().ends_with(b"/") {
            return refuse("not the name of a file");
        }
        match path.symlink_metadata() {
            Ok(metadata) if !metadata.is_file() => refuse("not a regular file; use `-` for standard output"),
            Ok(_) if !force => Err(self.taken()),
            Ok(_) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => match directory(path).metadata() {
                Ok(directory) if directory.is_dir() => Ok(()),
                _ => refuse("its directory does not exist: create it first"),
            },
            Err(error) => Err(self.fail(error)),
        }
    }

    /// Writes everything or nothing.
    pub fn write(&self, bytes: &[u8], secrecy: Secrecy, force: bool) -> Result<(), CliError> {
        self.prepare(bytes, secrecy, force)?.commit()
    }

    /// Writes and syncs everything next to the destination. Only [`Prepared::commit`] makes it appear, so that several
    /// files can be complete on disk before the first appears.
    pub fn prepare(&self, bytes: &[u8], secrecy: Secrecy, force: bool) -> Result<Prepared<'_>, CliError> {
        self.check_free(force)?;
        let Some(path) = &self.0 else {
            return Ok(Prepared::Stdout(Zeroizing::new(bytes.to_vec())));
        };
        let mode = if secrecy == Secrecy::Secret { 0o600 } else { 0o666 };
        let mut builder = tempfile::Builder::new();
        builder.prefix(TEMPORARY_PREFIX).permissions(Permissions::from_mode(mode));
        // The library's own message names the temporary file, which nobody asked for.
        let mut file = builder.tempfile_in(directory(path)).map_err(|error| self.fail(error.kind()))?;
        if secrecy == Secrecy::Secret {
            // Exactly this mode, whatever the umask takes away.
            file.as_file().set_permissions(Permissions::from_mode(mode)).map_err(|error| self.fail(error))?;
        }
        file.write_all(bytes).and_then(|()| file.as_file().sync_all()).map_err(|error| self.fail(error))?;
        Ok(Prepared::File { file, to: self, path, force })
    }

    fn fail(&self, problem: impl Display) -> CliError {
        CliError::File { path: self.to_string(), problem: problem.to_string() }
    }

    fn taken(&self) -> CliError {
        self.fail("the file already exists; choose another name, or --force to overwrite it")
    }
}

/// A complete file that has not appeared under its name yet.
pub enum Prepared<'a> {
    Stdout(Zeroizing<Vec<u8>>),
    File { file: NamedTempFile, to: &'a Destination, path: &'a Path, force: bool },
}

impl Prepared<'_> {
    /// Makes the file appear under its name, or prints to standard output.
    pub fn commit(self) -> Result<(), CliError> {
        match self {
            Self::Stdout(bytes) => cinnabar_runtime::cli::print(&bytes[..]).map_err(super::error::failed),
            Self::File { file, to, path, force } => {
                let persisted = if force { file.persist(path) } else { file.persist_noclobber(path) };
                persisted.map(drop).map_err(|failure| match failure.error.kind() {
                    io::ErrorKind::AlreadyExists if !force => to.taken(),
                    _ => to.fail(failure.error),
                })
            }
        }
    }
}
