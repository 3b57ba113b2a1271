//! The disk of a simulated host: it loses unsynced data, tears the last write, fills up and fails.
//!
//! A disk accepts as much as fits, even only the first part of a write, as a real one does; then writes fail.
//! A power cut keeps, of each file, the synced bytes and some of the writes after them, in their order, the last one
//! perhaps in part. Of the changes of names since the last sync of a directory it keeps the first few, as a journal
//! does.
//! Invariant: synced data survives every crash. Source: Pillai and others, "All File Systems Are Not Created Equal",
//! OSDI 2014, for what an application may rely on.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cinnabar_harness::random::Random;
use cinnabar_runtime::disk::{Disk, DiskFile, Kind, Mode};

/// Free bytes of a disk that is not full.
const FREE_BYTES: u64 = 100 << 30;
/// Probability that a power cut tears the last write that it keeps, in 1,000.
const TORN_PER_MILLE: usize = 300;

type FileId = u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Entry {
    Directory,
    File(FileId),
}

/// A name that now refers to another entry, or to none; a rename changes two at once.
type Change = Vec<(PathBuf, Option<Entry>)>;

enum Write {
    Bytes { offset: usize, bytes: Vec<u8> },
    Length(usize),
}

impl Write {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Length(length) => content.resize(*length, 0),
            Self::Bytes { offset, bytes } => {
                let end = offset + bytes.len();
                if content.len() < end {
                    content.resize(end, 0);
                }
                content[*offset..end].copy_from_slice(bytes);
            }
        }
    }
}

#[derive(Default)]
struct Content {
    now: Vec<u8>,
    synced: Vec<u8>,
    unsynced: Vec<Write>,
}

impl Content {
    fn write(&mut self, write: Write) {
        write.apply(&mut self.now);
        self.unsynced.push(write);
    }

    fn sync(&mut self) {
        self.unsynced.drain(..).for_each(|write| write.apply(&mut self.synced));
    }

    fn lose(&mut self, random: &mut Random) {
        let kept = random.below(self.unsynced.len() + 1);
        let torn = random.chance(TORN_PER_MILLE);
        for (n, mut write) in self.unsynced.drain(..).enumerate().take(kept) {
            if let Write::Bytes { bytes, .. } = &mut write
                && torn
                && n + 1 == kept
            {
                bytes.truncate(random.below(bytes.len().max(1)));
            }
            write.apply(&mut self.synced);
        }
        self.now.clone_from(&self.synced);
    }
}

/// Selects the files whose syncs report success but do nothing: a planted defect.
pub type Forgetful = fn(&Path) -> bool;

#[derive(Default)]
struct State {
    entries: BTreeMap<PathBuf, Entry>,
    synced: BTreeMap<PathBuf, Entry>,
    unsynced: Vec<Change>,
    contents: BTreeMap<FileId, Content>,
    next_file: FileId,
    /// Without power every call fails: the actions of a dying process have no effect.
    dark: bool,
    /// Set while the disk fills up.
    size: Option<Size>,
    /// The next sync of a file fails, and the data that it should have kept is lost.
    fails_sync: bool,
    /// The disk failed a call of the current process.
    has_failed: bool,
    forgetful: Option<Forgetful>,
    /// Bytes that were written and not yet taken; none while nobody takes them.
    written: Option<Vec<u8>>,
}

/// Size of a disk that fills up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Size {
    /// Largest sum of all files, in bytes.
    bytes: u64,
    /// Bytes that were free at the beginning.
    free: u64,
}

/// Free bytes of a disk that fills up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Free {
    /// Time at which the disk began to fill up.
    pub first: u64,
    /// Now.
    pub now: u64,
}

/// The disk of one host. Clones are the same one.
#[derive(Clone, Default)]
pub struct HostDisk(Arc<Mutex<State>>);

fn missing() -> io::Error {
    io::ErrorKind::NotFound.into()
}

impl State {
    fn check_power(&self) -> io::Result<()> {
        if self.dark { Err(io::Error::other("the power is off")) } else { Ok(()) }
    }

    /// Bytes in all files that have a name.
    fn used(&self) -> u64 {
        let length = |entry: &Entry| match entry {
            Entry::File(id) => self.contents.get(id).map_or(0, |content| content.now.len() as u64),
            Entry::Directory => 0,
        };
        self.entries.values().map(length).sum()
    }

    /// Free bytes, while the disk fills up.
    fn free(&self) -> Option<u64> {
        self.size.map(|size| size.bytes.saturating_sub(self.used()))
    }

    /// Returns how many of these new bytes fit; fails if none does.
    fn check_room(&mut self, bytes: usize) -> io::Result<usize> {
        match self.free().map(|free| usize::try_from(free).unwrap_or(usize::MAX)) {
            Some(0) if bytes > 0 => {
                self.has_failed = true;
                Err(io::ErrorKind::StorageFull.into())
            }
            free => Ok(free.unwrap_or(usize::MAX).min(bytes)),
        }
    }

    fn change(&mut self, change: Change) {
        apply(&mut self.entries, &change);
        self.unsynced.push(change);
    }

    fn file(&self, path: &Path) -> io::Result<Option<FileId>> {
        match self.entries.get(path) {
            Some(Entry::File(id)) => Ok(Some(*id)),
            Some(Entry::Directory) => Err(io::ErrorKind::IsADirectory.into()),
            None => Ok(None),
        }
    }

    fn content(&mut self, id: FileId) -> &mut Content {
        self.contents.entry(id).or_default()
    }

    fn drop_unnamed(&mut self) {
        let named = |id: &FileId, entries: &BTreeMap<PathBuf, Entry>| entries.values().any(|e| *e == Entry::File(*id));
        let (now, synced) = (&self.entries, &self.synced);
        self.contents.retain(|id, _| named(id, now) || named(id, synced));
    }
}

fn apply(entries: &mut BTreeMap<PathBuf, Entry>, change: &Change) {
    for (path, entry) in change {
        match entry {
            Some(entry) => drop(entries.insert(path.clone(), *entry)),
            None => drop(entries.remove(path)),
        }
    }
}

impl HostDisk {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn on(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.lock();
        state.check_power()?;
        Ok(state)
    }

    /// A new process starts: the disk has power, and no call has failed yet.
    pub fn begin(&self) {
        let mut state = self.lock();
        (state.dark, state.has_failed) = (false, false);
    }

    /// Fails all calls until the next process starts.
    pub fn cut_power(&self) {
        self.lock().dark = true;
    }

    /// Is the disk without power?
    pub fn is_dark(&self) -> bool {
        self.lock().dark
    }

    /// Did the disk fail a call of the current process, or of the last one?
    pub fn has_failed(&self) -> bool {
        self.lock().has_failed
    }

    /// Discards the data that a power cut loses.
    pub fn lose_unsynced(&self, random: &mut Random) {
        let mut state = self.lock();
        let kept = random.below(state.unsynced.len() + 1);
        let changes: Vec<Change> = state.unsynced.drain(..).take(kept).collect();
        changes.iter().for_each(|change| apply(&mut state.synced, change));
        state.entries = state.synced.clone();
        state.contents.values_mut().for_each(|content| content.lose(random));
        state.drop_unnamed();
    }

    /// Sets the number of free bytes; none means enough.
    pub fn set_free(&self, free: Option<u64>) {
        let mut state = self.lock();
        let used = state.used();
        state.size = free.map(|free| Size { bytes: used + free, free });
    }

    /// Free bytes, while the disk fills up.
    pub fn free(&self) -> Option<Free> {
        let state = self.lock();
        state.size.zip(state.free()).map(|(size, now)| Free { first: size.free, now })
    }

    /// Makes the next sync of a file fail; false if it was already going to fail.
    pub fn fail_sync(&self) -> bool {
        !std::mem::replace(&mut self.lock().fails_sync, true)
    }

    /// Cancels the failure of the next sync; true if it would have failed.
    pub fn spare_sync(&self) -> bool {
        std::mem::take(&mut self.lock().fails_sync)
    }

    /// Plants the defect that syncs of some files do nothing.
    pub fn set_forgetful(&self, forgetful: Option<Forgetful>) {
        self.lock().forgetful = forgetful;
    }

    /// Removes all files.
    pub fn wipe(&self) {
        let mut state = self.lock();
        let State { dark, size, fails_sync, forgetful, .. } = *state;
        let written = state.written.take();
        *state = State { dark, size, fails_sync, forgetful, written, ..State::default() };
    }

    /// Every byte that was written since the last call, synced or not. The first call starts the recording.
    pub fn take_written(&self) -> Vec<u8> {
        self.lock().written.replace(Vec::new()).unwrap_or_default()
    }
}

impl Disk for HostDisk {
    fn open(&self, path: &Path, mode: Mode) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.on()?;
        let id = match (state.file(path)?, mode) {
            (Some(_), Mode::New) => return Err(io::ErrorKind::AlreadyExists.into()),
            (None, Mode::Read | Mode::Edit) => return Err(missing()),
            (Some(id), Mode::Replace) => {
                state.content(id).write(Write::Length(0));
                id
            }
            (Some(id), _) => id,
            (None, _) => {
                let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
                if directory
                    .is_some_and(|directory| directory != Path::new("/") && !state.entries.contains_key(directory))
                {
                    return Err(missing());
                }
                state.check_room(1)?;
                let id = state.next_file;
                state.next_file += 1;
                state.content(id);
                state.change(vec![(path.to_owned(), Some(Entry::File(id)))]);
                id
            }
        };
        Ok(Box::new(HostFile { disk: self.clone(), id, path: path.to_owned() }))
    }

    fn kind(&self, path: &Path) -> io::Result<Kind> {
        let state = self.on()?;
        match state.entries.get(path) {
            Some(Entry::Directory) => Ok(Kind::Directory),
            Some(Entry::File(id)) => Ok(Kind::File(state.contents.get(id).map_or(0, |found| found.now.len() as u64))),
            None if path == Path::new("/") => Ok(Kind::Directory),
            None => Err(missing()),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        let state = self.on()?;
        if !state.entries.contains_key(dir) && dir != Path::new("/") {
            return Err(missing());
        }
        let inside = state.entries.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside.filter_map(|path| path.file_name().map(ToOwned::to_owned)).collect())
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.on()?;
        let mut missing: Vec<PathBuf> = Vec::new();
        for directory in
            dir.ancestors().filter(|directory| directory.parent().is_some() && !directory.as_os_str().is_empty())
        {
            match state.entries.get(directory) {
                Some(Entry::Directory) => break,
                Some(Entry::File(_)) => return Err(io::ErrorKind::AlreadyExists.into()),
                None => missing.push(directory.to_owned()),
            }
        }
        missing.into_iter().rev().for_each(|directory| state.change(vec![(directory, Some(Entry::Directory))]));
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.on()?;
        state.file(path)?.ok_or_else(missing)?;
        state.change(vec![(path.to_owned(), None)]);
        Ok(())
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.on()?;
        let inside: Vec<PathBuf> = state.entries.keys().filter(|path| path.starts_with(dir)).cloned().collect();
        if inside.is_empty() {
            return Err(missing());
        }
        // Deeper entries are removed first; a power cut may come after any of them.
        inside.into_iter().rev().for_each(|path| state.change(vec![(path, None)]));
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.on()?;
        let moved: Vec<(PathBuf, Entry)> = state
            .entries
            .iter()
            .filter(|(path, _)| path.starts_with(from))
            .map(|(path, entry)| (path.clone(), *entry))
            .collect();
        if moved.is_empty() {
            return Err(missing());
        }
        let mut change = Change::new();
        for (path, entry) in moved {
            let rest = path.strip_prefix(from).expect("it starts with it");
            let fresh = if rest.as_os_str().is_empty() { to.to_owned() } else { to.join(rest) };
            change.push((path, None));
            change.push((fresh, Some(entry)));
        }
        state.change(change);
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.on()?;
        // A journal keeps the order: earlier changes are written to the disk as well.
        let touches = |change: &Change| change.iter().any(|(path, _)| path.parent() == Some(dir));
        let upto = state.unsynced.iter().rposition(touches).map_or(0, |last| last + 1);
        let changes: Vec<Change> = state.unsynced.drain(..upto).collect();
        changes.iter().for_each(|change| apply(&mut state.synced, change));
        Ok(())
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        Ok(self.on()?.free().unwrap_or(FREE_BYTES))
    }
}

struct HostFile {
    disk: HostDisk,
    id: FileId,
    /// The path under which the file was opened.
    path: PathBuf,
}

impl HostFile {
    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.on()?;
        if std::mem::take(&mut state.fails_sync) {
            state.has_failed = true;
            let content = state.content(self.id);
            content.unsynced.clear();
            content.now.clone_from(&content.synced);
            return Err(io::Error::other("the disk failed"));
        }
        if state.forgetful.is_none_or(|forgets| !forgets(&self.path)) {
            state.content(self.id).sync();
        }
        Ok(())
    }
}

impl DiskFile for HostFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut state = self.disk.on()?;
        let content = &state.content(self.id).now;
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(content.len());
        let length = bytes.len().min(content.len() - from);
        bytes[..length].copy_from_slice(&content[from..from + length]);
        Ok(length)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let mut state = self.disk.on()?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        // Overwritten bytes need no new room.
        let old = state.content(self.id).now.len().saturating_sub(offset).min(bytes.len());
        let length = old + state.check_room(bytes.len() - old)?;
        state.content(self.id).write(Write::Bytes { offset, bytes: bytes[..length].to_vec() });
        if let Some(written) = &mut state.written {
            written.extend_from_slice(&bytes[..length]);
        }
        Ok(length)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.disk.on()?.content(self.id).now.len() as u64)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let length = usize::try_from(bytes).map_err(io::Error::other)?;
        self.disk.on()?.content(self.id).write(Write::Length(length));
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync()
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(disk: &HostDisk, name: &str, bytes: &[u8]) -> Box<dyn DiskFile> {
        disk.create_dir_all(Path::new("/data")).unwrap();
        let file = disk.open(&Path::new("/data").join(name), Mode::EditOrNew).unwrap();
        assert_eq!(file.write_at(bytes, 0).unwrap(), bytes.len());
        file
    }

    fn read(disk: &HostDisk, name: &str) -> Option<Vec<u8>> {
        let file = disk.open(&Path::new("/data").join(name), Mode::Read).ok()?;
        let mut bytes = vec![0; usize::try_from(file.length().unwrap()).unwrap()];
        file.read_at(&mut bytes, 0).unwrap();
        Some(bytes)
    }

    #[test]
    fn synced_data_outlives_every_power_cut() {
        for seed in 0..200 {
            let disk = HostDisk::default();
            let file = written(&disk, "log", b"synced");
            file.sync_data().unwrap();
            disk.sync_dir(Path::new("/data")).unwrap();
            file.write_at(b"not synced", 6).unwrap();
            written(&disk, "other", b"x");
            disk.lose_unsynced(&mut Random::from_seed(seed));
            let left = read(&disk, "log").expect("its name was synced");
            assert!(left.starts_with(b"synced") && b"syncednot synced".starts_with(&left[..]), "{left:?}");
        }
    }

    #[test]
    fn a_power_cut_loses_sometimes_a_name_and_sometimes_bytes() {
        let cut = |seed| {
            let disk = HostDisk::default();
            written(&disk, "log", b"bytes");
            disk.lose_unsynced(&mut Random::from_seed(seed));
            read(&disk, "log")
        };
        let found: Vec<_> = (0..200).map(cut).collect();
        assert!(found.contains(&None) && found.contains(&Some(vec![])) && found.contains(&Some(b"bytes".to_vec())));
        assert!(found.iter().flatten().any(|bytes| (1..5).contains(&bytes.len())), "a torn write");
    }

    #[test]
    fn a_full_disk_accepts_a_partial_write_and_then_fails_until_something_is_removed() {
        let disk = HostDisk::default();
        let (old, log) = (written(&disk, "old", b"0123456789"), written(&disk, "log", b"ab"));
        disk.set_free(Some(3));
        assert_eq!(log.write_at(b"ABcdefg", 0).unwrap(), 5, "two bytes were there, three are free");
        assert_eq!(disk.free(), Some(Free { first: 3, now: 0 }));
        assert!(!disk.has_failed());
        assert_eq!(log.write_at(b"f", 5).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert!(disk.has_failed());
        assert_eq!(log.write_at(b"x", 0).unwrap(), 1, "that takes no room");
        old.set_len(4).unwrap();
        assert_eq!(log.write_at(b"fg", 5).unwrap(), 2);
        disk.begin();
        assert!(!disk.has_failed(), "the next process has its own failures");
        disk.set_free(None);
        assert_eq!(disk.free(), None);
    }

    #[test]
    fn a_failed_sync_loses_the_unsynced_data() {
        let disk = HostDisk::default();
        let file = written(&disk, "log", b"synced");
        file.sync_data().unwrap();
        file.write_at(b"lost", 6).unwrap();
        assert!(disk.fail_sync() && !disk.fail_sync());
        file.sync_data().unwrap_err();
        assert!(disk.has_failed() && !disk.spare_sync());
        assert_eq!(read(&disk, "log").unwrap(), b"synced");
        file.sync_data().unwrap();
    }

    #[test]
    fn a_rename_happens_whole_or_not_at_all() {
        for seed in 0..50 {
            let disk = HostDisk::default();
            written(&disk, "vote", b"old").sync_all().unwrap();
            written(&disk, "vote.new", b"new").sync_all().unwrap();
            disk.sync_dir(Path::new("/data")).unwrap();
            disk.rename(Path::new("/data/vote.new"), Path::new("/data/vote")).unwrap();
            disk.lose_unsynced(&mut Random::from_seed(seed));
            match read(&disk, "vote.new") {
                Some(_) => assert_eq!(read(&disk, "vote").unwrap(), b"old"),
                None => assert_eq!(read(&disk, "vote").unwrap(), b"new"),
            }
        }
    }
}
