//! Value files: append-only files next to the engine, with the values that are too long to be stored in it.
//!
//! Item: `space u8 | key length u16 | value length u32 | key | value`, little-endian. Items have no checksum: a value
//! is checked against the digest in its record's head. Only cleaning reads the keys.
//! Invariant: a value is on disk before the engine gets its location, and a file is removed only after an engine state
//! without it is on disk. So any state that the engine has after a power cut finds all its values.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cinnabar_runtime::fs::{self, File, Mode, sync_dir};
use cinnabar_runtime::simulation;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use super::hash::Space;
use crate::files::unless_missing;
use crate::limits::{
    SIMULATED_VALUE_FILE_BYTES, VALUE_BUFFER_BYTES, VALUE_FILE_BYTES_MAX, VALUE_FILE_BYTES_MIN, VALUE_FILE_PART,
    VALUE_FILES_MAX, WASTE_FILES, WASTE_PERCENT_MAX,
};
use crate::store::StoreError;

const SUFFIX: &str = ".values";
const ITEM_HEADER_BYTES: usize = 7;

/// Position of an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    /// Number of the file.
    pub file: u32,
    /// Offset of the item's header.
    pub offset: u32,
}

/// Size of one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Bytes of all items.
    pub bytes: u32,
    /// Bytes of the items that a record refers to.
    pub live: u32,
}

/// The files of a state, by number. New values go to the last one.
pub type Table = BTreeMap<u32, Usage>;

/// A value and the key that it was written for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Item<'a> {
    /// Kind of the record.
    pub space: Space,
    /// Key of the record.
    pub key: &'a [u8],
    /// The value.
    pub value: &'a [u8],
}

impl<'a> Item<'a> {
    /// Reads the item at the start of `bytes`; none if there is no complete one.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (&[space, k0, k1, v0, v1, v2, v3], rest) = bytes.split_first_chunk::<ITEM_HEADER_BYTES>()?;
        let space = [Space::Record, Space::Session].into_iter().find(|known| *known as u8 == space)?;
        let (key, rest) = rest.split_at_checked(u16::from_le_bytes([k0, k1]).into())?;
        let value = rest.get(..u32::from_le_bytes([v0, v1, v2, v3]) as usize)?;
        Some(Self { space, key, value })
    }

    /// Bytes that it takes in a file.
    pub fn bytes(&self) -> u32 {
        item_bytes(self.key, self.value.len())
    }
}

/// Bytes of the item for a key and a value of this length.
pub fn item_bytes(key: &[u8], length: usize) -> u32 {
    u32::try_from(ITEM_HEADER_BYTES + key.len() + length).unwrap_or(u32::MAX)
}

fn damaged(problem: String) -> StoreError {
    StoreError::Damaged { what: "value file", problem }
}

/// The open files. Shared by the readers and the one [`Appender`].
#[derive(Debug)]
pub struct ValueFiles {
    dir: PathBuf,
    open: RwLock<BTreeMap<u32, Arc<File>>>,
    /// Files that the engine's newest state does not use; its state on disk may still use them.
    unused: Mutex<Vec<u32>>,
    /// Has a sync of the engine failed? Locked during each: the kernel reports an error to only one of two syncs.
    has_failed: Mutex<bool>,
}

impl ValueFiles {
    /// Opens the files of a table that is on disk, and removes everything that was written after it.
    ///
    /// # Errors
    /// I/O errors; [`StoreError::Damaged`] if a file is missing or too short. Nothing is removed then.
    pub fn open(dir: &Path, table: &Table) -> Result<Self, StoreError> {
        let files =
            Self { dir: dir.to_owned(), open: RwLock::default(), unused: Mutex::default(), has_failed: false.into() };
        for (number, usage) in table {
            let path = files.path(*number);
            let file = File::open_as(&path, Mode::Edit).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => damaged(format!("{} is missing", path.display())),
                _ => error.into(),
            })?;
            let (length, expected) = (file.length()?, usage.bytes.into());
            if length < expected {
                return Err(damaged(format!("{} has {length} bytes, {expected} expected", path.display())));
            }
            files.open.write().insert(*number, Arc::new(file));
        }
        if let Some((number, usage)) = table.last_key_value() {
            files.open.read()[number].set_len(usage.bytes.into())?;
        }
        let number = |name: &std::ffi::OsString| name.to_str()?.strip_suffix(SUFFIX)?.parse().ok();
        let found: Vec<u32> = fs::list(dir)?.iter().filter_map(number).collect();
        files.remove(found.into_iter().filter(|number| !table.contains_key(number)))?;
        Ok(files)
    }

    /// Path of a file.
    pub fn path(&self, number: u32) -> PathBuf {
        self.dir.join(format!("{number:010}{SUFFIX}"))
    }

    /// Reads bytes of a file; none if the file was removed or ends before them.
    ///
    /// # Errors
    /// I/O errors.
    pub fn read(&self, at: Location, length: u32) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = self.open.read().get(&at.file).cloned() else { return Ok(None) };
        let mut bytes = vec![0; length as usize];
        match file.read_exact_at(&mut bytes, at.offset.into()) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            read => read.map(|()| Some(bytes)),
        }
    }

    /// Runs `sync`, which writes the engine to the disk, and then removes the files that were unused before it.
    ///
    /// # Errors
    /// The error of `sync`, or of an earlier one; I/O errors.
    pub fn remove_unused(&self, sync: impl FnOnce() -> Result<(), StoreError>) -> Result<(), StoreError> {
        let mut has_failed = self.has_failed.lock();
        if *has_failed {
            return Err(io::Error::other("an earlier sync of the state failed").into());
        }
        let unused = std::mem::take(&mut *self.unused.lock());
        sync().inspect_err(|_| *has_failed = true)?;
        drop(has_failed);
        Ok(self.remove(unused)?)
    }

    fn remove(&self, numbers: impl IntoIterator<Item = u32>) -> io::Result<()> {
        for number in numbers {
            // Closed after the lock is released: closing frees the file's blocks, and readers must not wait for that.
            let _file = self.open.write().remove(&number);
            // The directory of a replaced state is removed as a whole.
            unless_missing(fs::remove_file(self.path(number)))?;
        }
        Ok(())
    }
}

/// Appends values to the last file, and counts the live bytes of all files.
#[derive(Debug)]
pub struct Appender {
    files: Arc<ValueFiles>,
    table: Table,
    /// The end of the last file, not written yet.
    buffer: Vec<u8>,
    is_synced: bool,
    /// Smallest size at which a file is closed.
    pub(super) file_bytes_min: u32,
}

impl Appender {
    /// Continues after the files of a table.
    pub fn new(files: Arc<ValueFiles>, table: Table) -> Self {
        let file_bytes_min = if simulation::is_on() { SIMULATED_VALUE_FILE_BYTES } else { VALUE_FILE_BYTES_MIN };
        Self { files, table, buffer: Vec::new(), is_synced: true, file_bytes_min }
    }

    /// The files.
    pub fn files(&self) -> &Arc<ValueFiles> {
        &self.files
    }

    /// Size of a file that is in use.
    pub fn usage(&self, number: u32) -> Option<Usage> {
        self.table.get(&number).copied()
    }

    /// Appends an item. It is not live before [`Appender::refer`], and not on disk before [`Appender::commit`].
    ///
    /// # Errors
    /// I/O errors.
    pub fn append(&mut self, item: Item<'_>) -> io::Result<Location> {
        if self.table.last_key_value().is_none_or(|(_, usage)| self.is_full(usage)) {
            self.begin_file()?;
        }
        let mut last = self.table.last_entry().expect("a file was begun");
        let at = Location { file: *last.key(), offset: last.get().bytes };
        last.get_mut().bytes += item.bytes();
        self.buffer.push(item.space as u8);
        self.buffer.extend(u16::try_from(item.key.len()).expect("keys are bounded").to_le_bytes());
        self.buffer.extend(u32::try_from(item.value.len()).expect("values are bounded").to_le_bytes());
        self.buffer.extend_from_slice(item.key);
        self.buffer.extend_from_slice(item.value);
        self.is_synced = false;
        if self.buffer.len() >= VALUE_BUFFER_BYTES {
            self.write()?;
        }
        Ok(at)
    }

    /// Files grow with the store, so that their number stays small.
    fn is_full(&self, last: &Usage) -> bool {
        let all = || self.table.values().map(|usage| u64::from(usage.bytes)).sum::<u64>();
        last.bytes >= self.file_bytes_min
            && (last.bytes >= VALUE_FILE_BYTES_MAX || u64::from(last.bytes) >= all() / VALUE_FILE_PART)
    }

    fn begin_file(&mut self) -> io::Result<()> {
        self.sync()?;
        let number = self.table.last_key_value().map_or(Some(1), |(last, _)| last.checked_add(1));
        let too_many = || io::Error::other(format!("the state needs more than {VALUE_FILES_MAX} value files"));
        let number = number.filter(|_| self.table.len() < VALUE_FILES_MAX).ok_or_else(too_many)?;
        let file = File::open_as(self.files.path(number), Mode::New)?;
        file.sync_all()?;
        sync_dir(&self.files.dir)?;
        self.files.open.write().insert(number, Arc::new(file));
        self.table.insert(number, Usage::default());
        Ok(())
    }

    /// Writes the buffer; returns the last file.
    fn write(&mut self) -> io::Result<Arc<File>> {
        let (number, usage) = self.table.last_key_value().expect("an item was appended");
        let file = self.files.open.read()[number].clone();
        file.write_all_at(&self.buffer, u64::from(usage.bytes) - self.buffer.len() as u64)?;
        self.buffer.clear();
        Ok(file)
    }

    fn sync(&mut self) -> io::Result<()> {
        if !self.is_synced {
            self.write()?.sync_data()?;
            self.is_synced = true;
        }
        Ok(())
    }

    /// Counts an appended item as live.
    pub fn refer(&mut self, at: Location, bytes: u32) {
        self.table.get_mut(&at.file).expect("the item was just appended").live += bytes;
    }

    /// Counts a live item as dead.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if the table does not contain it.
    pub fn release(&mut self, at: Location, bytes: u32) -> Result<(), StoreError> {
        let usage = self.table.get_mut(&at.file).filter(|usage| usage.live >= bytes);
        usage.ok_or_else(|| damaged(format!("a record refers to unused bytes of file {}", at.file)))?.live -= bytes;
        Ok(())
    }

    /// Syncs the appended items, then calls `commit` with the table that the engine must store. The table keeps all
    /// files from the number `keep` on, and the last one, even if nothing in them is live.
    ///
    /// # Errors
    /// I/O errors; the error of `commit`.
    pub fn commit(
        &mut self,
        keep: u32,
        commit: impl FnOnce(Table) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.sync()?;
        let keep = self.table.last_key_value().map_or(0, |(last, _)| keep.min(*last));
        let unused = self.table.extract_if(..keep, |_, usage| usage.live == 0);
        let unused: Vec<u32> = unused.map(|(number, _)| number).collect();
        commit(self.table.clone())?;
        self.files.unused.lock().extend(unused);
        Ok(())
    }

    /// The closed file with the smallest live share, if the closed files waste too much.
    pub fn most_wasteful(&self, usable: impl Fn(u32) -> bool) -> Option<u32> {
        let closed = || self.table.iter().rev().skip(1).filter(|(number, _)| usable(**number));
        let live: u64 = self.table.values().map(|usage| u64::from(usage.live)).sum();
        let waste: u64 = closed().map(|(_, usage)| u64::from(usage.bytes.saturating_sub(usage.live))).sum();
        let allowed = (live * WASTE_PERCENT_MAX / 100).max(WASTE_FILES * u64::from(self.file_bytes_min));
        let share = |usage: &Usage| (u64::from(usage.live) << 16) / u64::from(usage.bytes.max(1));
        closed().min_by_key(|(_, usage)| share(usage)).map(|(number, _)| *number).filter(|_| waste > allowed)
    }
}
