//! The files of a log: the open segment under the log's name, and closed ones with the number of their first line.
//!
//! Flow: the next segment is written with its first line under a temporary name. The open one gets its closed name as
//! a second link. One rename then replaces it.
//! Invariant: at every moment, the log's name is a file with the newest lines. A crash before the rename leaves only
//! the temporary file and the second link; readers ignore both, and [`clean`] removes them.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use cinnabar_runtime::file::{PRIVATE, directory, remove_if_there, with_ending};

/// Digits of the number in a closed segment's name. With leading zeros, names sort like numbers.
const DIGITS: usize = 20;
/// Ending of the temporary name.
const NEXT: &str = ".next";

pub(super) fn closed_path(log: &Path, first: u64) -> PathBuf {
    with_ending(log, &format!(".{first:0DIGITS$}"))
}

/// The number in a closed segment's name.
pub(super) fn number(path: &Path) -> Option<u64> {
    path.extension()?.to_str().filter(|digits| digits.len() == DIGITS)?.parse().ok()
}

/// The closed segments in the directory of a segment that begins with line `first`, and before it; the oldest first.
pub(super) fn before(segment: &Path, first: u64) -> io::Result<Vec<PathBuf>> {
    let log = if number(segment).is_some() { segment.file_stem() } else { segment.file_name() };
    let mut found = Vec::new();
    if first > 1 {
        for entry in fs::read_dir(directory(segment))? {
            let path = entry?.path();
            if path.file_stem() == log && number(&path).is_some_and(|number| number < first) {
                found.push(path);
            }
        }
    }
    found.sort();
    Ok(found)
}

/// Is this path a name of this file?
pub(super) fn is_named(file: &File, path: &Path) -> io::Result<bool> {
    let ours = file.metadata()?;
    Ok(fs::metadata(path).is_ok_and(|other| (other.dev(), other.ino()) == (ours.dev(), ours.ino())))
}

/// Closes the open segment, which begins with line `first`. Returns its successor, locked, which contains `line`. The
/// caller syncs the directory after a success, and calls [`clean`] after an error.
pub(super) fn roll(log: &Path, first: u64, line: &[u8]) -> io::Result<File> {
    let next = with_ending(log, NEXT);
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(PRIVATE).open(&next)?;
    file.lock()?;
    file.write_all_at(line, 0)?;
    file.sync_all()?;
    fs::hard_link(log, closed_path(log, first))?;
    sync_directory(log)?;
    fs::rename(&next, log)?;
    Ok(file)
}

/// Removes the remains of an unfinished [`roll`]. `open` is the open segment, which begins with line `first`.
pub(super) fn clean(log: &Path, open: &File, first: u64) -> io::Result<()> {
    let closed = closed_path(log, first);
    if is_named(open, &closed)? {
        fs::remove_file(closed)?;
    }
    remove_if_there(&with_ending(log, NEXT))
}

pub(super) fn sync_directory(log: &Path) -> io::Result<()> {
    File::open(directory(log))?.sync_all()
}
