//! The interface of a disk, and its implementation by the operating system.
//!
//! A simulator implements the interface. All other code uses [`fs`](crate::fs), which chooses the disk.

use std::ffi::OsString;
use std::fs::{OpenOptions, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::mapped::Mapped;

/// Mode in which a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// To read; it must be there.
    Read,
    /// To read and write; it must be there.
    Edit,
    /// To read and write; created when it is missing.
    EditOrNew,
    /// To read and write; it must not be there.
    New,
    /// To read and write; existing content is deleted.
    Replace,
}

/// Type of a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A file, with its size in bytes.
    File(u64),
    /// A directory.
    Directory,
}

/// A disk. Errors are the operating system's.
#[allow(clippy::missing_errors_doc)]
pub trait Disk: Send + Sync + 'static {
    /// Opens a file.
    fn open(&self, path: &Path, mode: Mode) -> io::Result<Box<dyn DiskFile>>;
    /// Type and size of the entry at a path.
    fn kind(&self, path: &Path) -> io::Result<Kind>;
    /// Names in a directory, in any order.
    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>>;
    /// Creates a directory and those above it.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory and everything in it.
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Renames a file; replaces a file that has the new name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Returns once the names in a directory are on disk.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Bytes that this process may still write to the disk of a directory.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;
}

/// An open file of a [`Disk`]. Errors are the operating system's.
#[allow(clippy::missing_errors_doc)]
pub trait DiskFile: Send + Sync + 'static {
    /// Reads at an offset; 0 bytes at the end.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes at an offset.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;
    /// Size in bytes.
    fn length(&self) -> io::Result<u64>;
    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, bytes: u64) -> io::Result<()>;
    /// Returns once the file's content and metadata are on disk, but not its name.
    fn sync_all(&self) -> io::Result<()>;
    /// Returns once its bytes and its length are on disk.
    fn sync_data(&self) -> io::Result<()>;
    /// The bytes of a file that is not changed while they are held. They stay readable after it is closed or removed.
    fn map(&self) -> io::Result<Mapped> {
        let mut bytes = vec![0; usize::try_from(self.length()?).map_err(io::Error::other)?];
        let mut at = 0;
        while let read @ 1.. = self.read_at(&mut bytes[at..], at as u64)? {
            at += read;
        }
        Ok(bytes.into())
    }
    /// Locks the file for this process only, until it is closed. Simulated hosts share no directory.
    fn try_lock(&self) -> Result<(), TryLockError> {
        Ok(())
    }
}

/// The machine's disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemDisk;

impl Disk for SystemDisk {
    fn open(&self, path: &Path, mode: Mode) -> io::Result<Box<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(mode != Mode::Read);
        options.create(mode == Mode::EditOrNew || mode == Mode::Replace).truncate(mode == Mode::Replace);
        Ok(Box::new(options.create_new(mode == Mode::New).open(path)?))
    }

    fn kind(&self, path: &Path) -> io::Result<Kind> {
        let found = std::fs::metadata(path)?;
        Ok(if found.is_dir() { Kind::Directory } else { Kind::File(found.len()) })
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        std::fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect()
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        std::fs::create_dir_all(dir)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        std::fs::remove_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        std::fs::File::open(dir)?.sync_all()
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let found = rustix::fs::statvfs(dir)?;
        Ok(found.f_bavail.saturating_mul(found.f_frsize))
    }
}

impl DiskFile for std::fs::File {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        match FileExt::read_at(self, bytes, offset) {
            // A pipe, such as a backup that is unpacked on the way, cannot seek: it is read in order.
            Err(error) if error.kind() == io::ErrorKind::NotSeekable => Read::read(&mut &*self, bytes),
            read => read,
        }
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        FileExt::write_at(self, bytes, offset)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        std::fs::File::set_len(self, bytes)
    }

    fn sync_all(&self) -> io::Result<()> {
        std::fs::File::sync_all(self)
    }

    fn sync_data(&self) -> io::Result<()> {
        std::fs::File::sync_data(self)
    }

    fn map(&self) -> io::Result<Mapped> {
        Mapped::of(self)
    }

    fn try_lock(&self) -> Result<(), TryLockError> {
        std::fs::File::try_lock(self)
    }
}
