//! Files that must survive a crash, on the machine's disk or on a simulated one.
//!
//! The names are those of `std::fs`, as far as they are used here. Invariant: all access to a data directory goes
//! through this module, so that the simulator can lose unsynced data. Files that an operator writes (certificates,
//! configuration) do not.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::ops::Deref;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::disk::{Disk, DiskFile, SystemDisk};
pub use crate::disk::{Kind, Mode};
pub use crate::mapped::Mapped;
use crate::simulation;

fn on_disk<T>(action: impl FnOnce(&dyn Disk) -> T) -> T {
    match simulation::machine() {
        Some(machine) => action(machine.disk()),
        None => action(&SystemDisk),
    }
}

/// An open [`DiskFile`] with a position, which starts at 0. [`Read`] and [`Write`] share it.
#[derive(derive_more::Debug)]
#[debug("File {{ place: {place:?}, .. }}")]
pub struct File {
    file: Box<dyn DiskFile>,
    place: u64,
}

#[allow(clippy::missing_errors_doc)]
impl File {
    /// Opens a file in the given `mode`.
    pub fn open_as(path: impl AsRef<Path>, mode: Mode) -> io::Result<Self> {
        let file = on_disk(|disk| disk.open(path.as_ref(), mode))?;
        Ok(Self { file, place: 0 })
    }

    /// Opens a file to read it.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::open_as(path, Mode::Read)
    }

    /// Creates a file, or empties the one that is there.
    pub fn create(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::open_as(path, Mode::Replace)
    }

    /// Reads exactly so many bytes at an offset.
    pub fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let mut at = 0;
        while at < bytes.len() {
            match self.file.read_at(&mut bytes[at..], offset + at as u64) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => at += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes all bytes at an offset.
    pub fn write_all_at(&self, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.file.write_at(bytes, offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    bytes = &bytes[written..];
                    offset += written as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Moves the position to the end of the file.
    pub fn go_to_end(&mut self) -> io::Result<()> {
        self.place = self.file.length()?;
        Ok(())
    }
}

impl Deref for File {
    type Target = dyn DiskFile;

    fn deref(&self) -> &Self::Target {
        &*self.file
    }
}

impl Read for File {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(bytes, self.place)?;
        self.place += read as u64;
        Ok(read)
    }
}

impl Write for File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write_at(bytes, self.place)?;
        self.place += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a whole file.
///
/// # Errors
/// The disk's.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::with_capacity(usize::try_from(file.length()?).unwrap_or(0));
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Creates a file with these bytes, or replaces those that it has. Nothing is synced.
///
/// # Errors
/// The disk's.
pub fn write(path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    File::create(path)?.write_all(bytes.as_ref())
}

/// Is there a file or a directory of this name? False on an error, too.
pub fn exists(path: impl AsRef<Path>) -> bool {
    on_disk(|disk| disk.kind(path.as_ref())).is_ok()
}

/// Size of a file in bytes.
///
/// # Errors
/// The disk's; [`io::ErrorKind::IsADirectory`].
pub fn length(path: impl AsRef<Path>) -> io::Result<u64> {
    match on_disk(|disk| disk.kind(path.as_ref()))? {
        Kind::File(bytes) => Ok(bytes),
        Kind::Directory => Err(io::ErrorKind::IsADirectory.into()),
    }
}

/// Names in a directory, in order.
///
/// # Errors
/// The disk's.
pub fn list(dir: impl AsRef<Path>) -> io::Result<Vec<OsString>> {
    let mut names = on_disk(|disk| disk.list(dir.as_ref()))?;
    names.sort_unstable();
    Ok(names)
}

/// Creates a directory and those above it that are missing.
///
/// # Errors
/// The disk's.
pub fn create_dir_all(dir: impl AsRef<Path>) -> io::Result<()> {
    on_disk(|disk| disk.create_dir_all(dir.as_ref()))
}

/// Creates a directory that only its owner can open; removes others' access to an existing one.
///
/// # Errors
/// The disk's.
pub fn create_private_dir(dir: impl AsRef<Path>) -> io::Result<()> {
    let dir = dir.as_ref();
    create_dir_all(dir)?;
    if simulation::is_on() {
        return Ok(());
    }
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700))
}

/// Removes a file.
///
/// # Errors
/// The disk's.
pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    on_disk(|disk| disk.remove_file(path.as_ref()))
}

/// Removes a directory and everything in it.
///
/// # Errors
/// The disk's.
pub fn remove_dir_all(dir: impl AsRef<Path>) -> io::Result<()> {
    on_disk(|disk| disk.remove_dir_all(dir.as_ref()))
}

/// Renames a file; replaces a file that has the new name.
///
/// # Errors
/// The disk's.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    on_disk(|disk| disk.rename(from.as_ref(), to.as_ref()))
}

/// Returns once the names in a directory are on disk. The empty path is the working directory.
///
/// # Errors
/// The disk's.
pub fn sync_dir(dir: impl AsRef<Path>) -> io::Result<()> {
    let dir = dir.as_ref();
    on_disk(|disk| disk.sync_dir(if dir.as_os_str().is_empty() { Path::new(".") } else { dir }))
}

/// Free bytes for this process on the disk of a directory.
///
/// # Errors
/// The disk's.
pub fn free_bytes(dir: impl AsRef<Path>) -> io::Result<u64> {
    on_disk(|disk| disk.free_bytes(dir.as_ref()))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn a_pipe_is_read_to_its_end_like_a_file() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"a backup").unwrap();
        drop(writer);
        assert_eq!(read(format!("/proc/self/fd/{}", reader.as_raw_fd())).unwrap(), b"a backup");
    }
}
