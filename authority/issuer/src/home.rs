//! Location of the issuer's directory, with which keys that were restored from a backup are detected.
//!
//! The file [`HOME_FILE`] contains a digest of this machine's id and of the file's own creation time and inode: a file
//! that is restored from a backup has others. A copy of the whole disk is not detected.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

use cinnabar_runtime::file::{PRIVATE, read_bounded, remove_if_there};

use crate::digest::sha256;

/// Name of the file in the issuer's directory that contains the directory's location.
pub const HOME_FILE: &str = "home";
/// Length of a SHA-256 in hexadecimal digits.
const DIGEST_CHARS: usize = 64;
const MACHINE_ID: &str = "/etc/machine-id";

/// Is a directory still at its stored location?
///
/// # Errors
/// Errors of the operating system.
pub fn is_home(directory: &Path) -> io::Result<bool> {
    let path = directory.join(HOME_FILE);
    match read_bounded(&path, DIGEST_CHARS) {
        Ok(kept) => Ok(kept == place(&fs::metadata(&path)?).as_bytes()),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::FileTooLarge) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Stores the present location of a directory.
///
/// # Errors
/// Errors of the operating system.
pub fn settle(directory: &Path) -> io::Result<()> {
    if is_home(directory)? {
        return Ok(());
    }
    let path = directory.join(HOME_FILE);
    remove_if_there(&path)?;
    // Written in place, without a temporary file: a truncated file does no harm, because it matches no location.
    let mut file = OpenOptions::new().write(true).create_new(true).mode(PRIVATE).open(&path)?;
    file.write_all(place(&file.metadata()?).as_bytes())?;
    file.sync_all()?;
    File::open(directory)?.sync_all()
}

fn place(file: &Metadata) -> String {
    let machine = fs::read(MACHINE_ID).unwrap_or_default();
    // Not every file system stores the creation time.
    let made = file.created().ok().and_then(|made| made.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    hex::encode(sha256(&[&machine[..], &made.as_nanos().to_le_bytes(), &file.ino().to_le_bytes()].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_restored_from_a_copy_is_detected() {
        let outer = tempfile::tempdir().unwrap();
        let [live, backup] = ["live", "backup"].map(|name| outer.path().join(name));
        fs::create_dir(&live).unwrap();
        assert!(!is_home(&live).unwrap());
        settle(&live).unwrap();
        assert!(is_home(&live).unwrap());
        fs::create_dir(&backup).unwrap();
        fs::copy(live.join(HOME_FILE), backup.join(HOME_FILE)).unwrap();
        assert!(!is_home(&backup).unwrap());
        fs::rename(&live, outer.path().join("moved")).unwrap();
        assert!(is_home(&outer.path().join("moved")).unwrap());
        settle(&backup).unwrap();
        assert!(is_home(&backup).unwrap());
    }
}
