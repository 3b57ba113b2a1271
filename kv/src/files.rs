//! Small files and directories that are synced, names and contents, when a call returns.
//!
//! One process owns a node's directory, so a file is replaced through one fixed temporary name: the next replacement
//! overwrites whatever an interrupted one left there.

use std::io::{self, Write};
use std::path::Path;

use cinnabar_runtime::fs::{self, File, sync_dir};

/// Creates a directory and its missing parents, and syncs the names of all that it created.
///
/// # Errors
/// The directories'.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = dir.ancestors().take_while(|directory| !fs::exists(directory)).collect();
    fs::create_dir_all(dir)?;
    // The directory itself may have been created before a crash, and never synced.
    for directory in [dir].into_iter().chain(missing).filter_map(Path::parent) {
        sync_dir(directory)?;
    }
    sync_dir(dir)
}

/// Replaces a small file atomically: after a power cut it has either the old or the new contents.
///
/// # Errors
/// The file's or the directory's.
pub fn replace_file(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let fresh = dir.join(format!("{name}.new"));
    let mut file = File::create(&fresh)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&fresh, dir.join(name))?;
    sync_dir(dir)
}

/// Reads a file; none if it does not exist.
///
/// # Errors
/// I/O errors of the file.
pub fn read_if_there(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// The result of a removal, for which a missing file or directory is no error.
pub(crate) fn unless_missing(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Bytes followed by their checksum: `bytes | crc32c u32`, little-endian.
pub fn with_checksum(bytes: &[u8]) -> Vec<u8> {
    [bytes, &crc32c::crc32c(bytes).to_le_bytes()].concat()
}

/// The bytes that [`with_checksum`] got, if the checksum matches.
pub fn without_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (bytes, crc) = bytes.split_last_chunk::<4>()?;
    (crc32c::crc32c(bytes) == u32::from_le_bytes(*crc)).then_some(bytes)
}
