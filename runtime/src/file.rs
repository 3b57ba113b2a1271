//! Reads small files with a bound, and writes files that must not be lost, incomplete or readable by others.
//!
//! Invariant: a reader sees the whole file or none; nothing is overwritten unless the caller asks for it; when a write
//! returns, file and directory entry are on disk.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

/// Mode of a file that only its owner may read.
pub const PRIVATE: u32 = 0o600;
/// Mode of a file that anybody may read.
pub const PUBLIC: u32 = 0o644;
/// Mode of a directory that anybody may pass, and of a program.
pub const PASSABLE: u32 = 0o755;

/// Reads a whole file of at most `bytes_max` bytes.
///
/// # Errors
/// The operating system's error; [`io::ErrorKind::FileTooLarge`] above the bound.
pub fn read_bounded(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let limit = u64::try_from(bytes_max).unwrap_or(u64::MAX).saturating_add(1);
    let mut bytes = Vec::new();
    File::open(path)?.take(limit).read_to_end(&mut bytes)?;
    if bytes.len() > bytes_max {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("more than {bytes_max} bytes")));
    }
    Ok(bytes)
}

/// Opens a file that only its owner can read; it belongs to us or to root.
///
/// # Errors
/// The operating system's error; [`io::ErrorKind::PermissionDenied`] when others can read it.
pub fn open_private(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    // Of the open file, so that no other one can be put in its place.
    let metadata = file.metadata()?;
    let (mode, owner) = (metadata.mode() & 0o7777, metadata.uid());
    if is_private(mode, owner, metadata.gid(), rustix::process::geteuid().as_raw()) {
        return Ok(file);
    }
    let problem = format!("mode {mode:04o}, owner {owner}: others can read it; make it yours and mode 0600");
    Err(io::Error::new(io::ErrorKind::PermissionDenied, problem))
}

fn is_private(mode: u32, owner: u32, group: u32, us: u32) -> bool {
    // systemd's credentials are root's with mode 0440: the group's bit stands for the one service that may read them.
    let others = if (owner, group) == (0, 0) { 0o037 } else { 0o077 };
    (owner == us || owner == 0) && mode & others == 0
}

/// Reads a whole private file ([`open_private`]) of at most `bytes_max` bytes.
///
/// # Errors
/// As [`open_private`]; [`io::ErrorKind::FileTooLarge`] above the bound.
pub fn read_private(path: &Path, bytes_max: usize) -> io::Result<Zeroizing<Vec<u8>>> {
    let bytes = read_secret(open_private(path)?, bytes_max + 1)?;
    if bytes.len() > bytes_max {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("more than {bytes_max} bytes")));
    }
    Ok(bytes)
}

/// Reads at most the first `bytes_max` bytes of a secret, in a buffer that never grows: growing would leave a part of
/// the secret behind.
///
/// # Errors
/// The operating system's error.
pub fn read_secret(mut file: File, bytes_max: usize) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(vec![0; bytes_max]);
    let mut length = 0;
    while length < bytes.len() {
        match file.read(&mut bytes[length..]) {
            Ok(0) => break,
            Ok(read) => length += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    bytes.truncate(length);
    Ok(bytes)
}

/// Writes a new file with `mode` ([`PRIVATE`], [`PUBLIC`]) and syncs it and its directory. `force` replaces an old file
/// in one step.
///
/// # Errors
/// [`io::ErrorKind::AlreadyExists`] when the file exists and `force` is not set; otherwise the operating system's
/// error. After an error the old content is still in place.
pub fn write_synced(path: &Path, bytes: &[u8], mode: u32, force: bool) -> io::Result<()> {
    let temporary = temporary_sibling(path)?;
    // A file that a crashed run left behind: no other process writes under our process id.
    remove_if_there(&temporary)?;
    let written = write_and_place(&temporary, path, bytes, mode, force);
    remove_if_there(&temporary)?;
    written?;
    File::open(directory(path))?.sync_all()
}

/// Writes a new file with exactly this mode, independent of the umask, and creates missing directories above it
/// ([`make_directory`]).
///
/// # Errors
/// As [`write_synced`] without `force`.
pub fn write_new(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    make_directory(directory(path), PASSABLE)?;
    write_synced(path, bytes, mode, false)?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Creates a directory with exactly this mode, independent of the umask, and missing directories above it, which any
/// user may pass. An existing directory is not changed.
///
/// # Errors
/// The operating system's error.
pub fn make_directory(path: &Path, mode: u32) -> io::Result<()> {
    let is_missing = |directory: &&Path| !directory.as_os_str().is_empty() && !directory.exists();
    let missing: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
    fs::create_dir_all(path)?;
    for directory in missing {
        let mode = if directory == path { mode } else { PASSABLE };
        fs::set_permissions(directory, Permissions::from_mode(mode))?;
    }
    Ok(())
}

fn write_and_place(temporary: &Path, path: &Path, bytes: &[u8], mode: u32, force: bool) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    // A hard link fails where a name exists, a rename replaces it: both in one step.
    if force { fs::rename(temporary, path) } else { fs::hard_link(temporary, path) }
}

fn temporary_sibling(path: &Path) -> io::Result<PathBuf> {
    let name = path.file_name().ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "not a file name"))?;
    Ok(directory(path).join(format!(".{}.{}.tmp", name.to_string_lossy(), std::process::id())))
}

/// The directory that contains a file; `.` for a bare name.
pub fn directory(path: &Path) -> &Path {
    path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

/// Appends an ending to a path, also if its name has a dot.
pub fn with_ending(out: &Path, ending: &str) -> PathBuf {
    let mut path = out.as_os_str().to_owned();
    path.push(ending);
    PathBuf::from(path)
}

/// Removes a file. A missing one is no error.
///
/// # Errors
/// The operating system's error.
pub fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_private_file_is_never_overwritten_unless_forced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key.pem");
        write_synced(&path, b"one", PRIVATE, false).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        let error = write_synced(&path, b"two", PRIVATE, false).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"one");

        write_synced(&path, b"three", PRIVATE, true).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"three");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "no temporary file stays behind");
    }

    #[test]
    fn a_secret_is_read_only_where_nobody_else_can_read_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        fs::write(&path, b"secret").unwrap();
        for (mode, is_read) in [(0o600, true), (0o400, true), (0o644, false), (0o604, false), (0o620, false)] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            match read_private(&path, 6) {
                Ok(bytes) => assert!(is_read && *bytes == b"secret", "{mode:o}"),
                Err(error) => assert!(!is_read && error.to_string().contains("others can read it"), "{error}"),
            }
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(read_private(&path, 5).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        // Mode, owner, group; we are user 7.
        assert!(is_private(0o440, 0, 0, 7), "a credential of systemd");
        for (mode, owner, group) in [(0o440, 0, 9), (0o440, 7, 7), (0o460, 0, 0), (0o444, 0, 0), (0o600, 8, 8)] {
            assert!(!is_private(mode, owner, group, 7), "{mode:o} of {owner}:{group}");
        }
    }

    #[test]
    fn modes_of_new_directories_are_those_that_were_asked_for() {
        let directory = tempfile::tempdir().unwrap();
        let mode = |name: &str| fs::metadata(directory.path().join(name)).unwrap().permissions().mode() & 0o777;
        write_new(&directory.path().join("a/b/key"), b"key", PRIVATE).unwrap();
        make_directory(&directory.path().join("a/c/d"), 0o700).unwrap();
        make_directory(&directory.path().join("a"), 0o700).unwrap();
        assert_eq!(["a", "a/b", "a/b/key", "a/c", "a/c/d"].map(mode), [0o755, 0o755, 0o600, 0o755, 0o700]);
        assert!(write_new(&directory.path().join("a/b/key"), b"other", PRIVATE).is_err());
    }

    #[test]
    fn a_file_above_the_bound_is_not_read() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("big");
        fs::write(&path, [0; 11]).unwrap();
        assert_eq!(read_bounded(&path, 11).unwrap().len(), 11);
        assert_eq!(read_bounded(&path, 10).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
