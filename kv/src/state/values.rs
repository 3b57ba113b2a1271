//! Value files: append-only files with the values that are too long for a table, so that merges do not copy them.
//!
//! Item: `key length u16 | value length u32 | key | value`, little-endian. Items have no checksum: a value is checked
//! against the hash in its table entry. Only cleaning reads the keys.
//! Invariant: a value is on disk before a manifest refers to it, and a file is removed only after a manifest without it
//! is on disk. A reader of an older state keeps its files open.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cinnabar_runtime::fs::{self, File, Mode};
use cinnabar_runtime::simulation;
use serde::{Deserialize, Serialize};

use super::record::Location;
use super::sstable_file::numbers_in;
use crate::limits::{
    SIMULATED_VALUE_FILE_BYTES, VALUE_BUFFER_BYTES, VALUE_FILE_BYTES_MAX, VALUE_FILE_BYTES_MIN, VALUE_FILE_PART,
    VALUE_FILES_MAX, WASTE_FILES, WASTE_PERCENT_MAX,
};
use crate::store::StoreError;

const SUFFIX: &str = ".values";
const ITEM_HEADER_BYTES: usize = 6;

/// Size of one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Bytes of all items.
    pub bytes: u32,
    /// Bytes of the items that a record refers to.
    pub live: u32,
}

/// The files of a state, by number. New values go to the last one.
pub type Usages = BTreeMap<u32, Usage>;

/// A value and the key that it was written for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Item<'a> {
    /// Key of the record.
    pub key: &'a [u8],
    /// The value.
    pub value: &'a [u8],
}

impl<'a> Item<'a> {
    /// Reads the item at the start of `bytes`; none if there is no complete one.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (&[k0, k1, v0, v1, v2, v3], rest) = bytes.split_first_chunk::<ITEM_HEADER_BYTES>()?;
        let (key, rest) = rest.split_at_checked(u16::from_le_bytes([k0, k1]).into())?;
        let value = rest.get(..u32::from_le_bytes([v0, v1, v2, v3]) as usize)?;
        Some(Self { key, value })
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

/// The open files of one state.
#[derive(Debug, Clone, Default)]
pub struct ValueFiles {
    dir: PathBuf,
    open: BTreeMap<u32, Arc<File>>,
}

impl ValueFiles {
    /// Path of a file.
    pub fn path(&self, number: u32) -> PathBuf {
        self.dir.join(format!("{number:010}{SUFFIX}"))
    }

    /// Reads bytes of a file; none if there is no such file, or if it ends before them.
    ///
    /// # Errors
    /// I/O errors.
    pub fn read(&self, at: Location, length: u32) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = self.open.get(&at.file) else { return Ok(None) };
        let mut bytes = vec![0; length as usize];
        match file.read_exact_at(&mut bytes, at.offset.into()) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            read => read.map(|()| Some(bytes)),
        }
    }
}

/// Appends values to the last file, and counts the live bytes of all files.
#[derive(Debug)]
pub struct Appender {
    files: ValueFiles,
    table: Usages,
    /// The end of the last file, not written yet.
    buffer: Vec<u8>,
    is_synced: bool,
    /// Smallest size at which a file is closed.
    pub(super) file_bytes_min: u32,
}

impl Appender {
    /// Opens the files of a manifest that is on disk, and removes everything that was written after it. A file that is
    /// missing or too short gets zeros in place of its lost bytes: reads then report its records for repair.
    ///
    /// # Errors
    /// I/O errors.
    pub fn open(dir: &Path, table: Usages) -> io::Result<Self> {
        let mut files = ValueFiles { dir: dir.to_owned(), open: BTreeMap::new() };
        for (number, usage) in &table {
            let path = files.path(*number);
            let file = File::open_as(&path, Mode::EditOrNew)?;
            let (length, expected) = (file.length()?, u64::from(usage.bytes));
            if length < expected {
                tracing::error!(path = %path.display(), length, expected, "a value file has lost its end");
            }
            if length != expected {
                file.set_len(expected)?;
            }
            files.open.insert(*number, Arc::new(file));
        }
        for number in numbers_in(dir, SUFFIX)?.into_iter().filter(|number| !table.contains_key(number)) {
            fs::remove_file(files.path(number))?;
        }
        let file_bytes_min = if simulation::is_on() { SIMULATED_VALUE_FILE_BYTES } else { VALUE_FILE_BYTES_MIN };
        Ok(Self { files, table, buffer: Vec::new(), is_synced: true, file_bytes_min })
    }

    /// The files.
    pub fn files(&self) -> &ValueFiles {
        &self.files
    }

    /// Size of a file that is in use.
    pub fn usage(&self, number: u32) -> Option<Usage> {
        self.table.get(&number).copied()
    }

    /// Appends a live item. It is neither readable nor on disk before [`Appender::seal`].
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
        last.get_mut().live += item.bytes();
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
        self.files.open.insert(number, Arc::new(File::open_as(self.files.path(number), Mode::New)?));
        self.table.insert(number, Usage::default());
        Ok(())
    }

    /// Writes the buffer; returns the last file.
    fn write(&mut self) -> io::Result<Arc<File>> {
        let (number, usage) = self.table.last_key_value().expect("an item was appended");
        let file = self.files.open[number].clone();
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

    /// Counts a live item as dead.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if the table does not contain it.
    pub fn release(&mut self, at: Location, bytes: u32) -> Result<(), StoreError> {
        let usage = self.table.get_mut(&at.file).filter(|usage| usage.live >= bytes);
        usage.ok_or_else(|| damaged(format!("a record refers to unused bytes of file {}", at.file)))?.live -= bytes;
        Ok(())
    }

    /// Syncs the appended items, but not the names of new files. Returns the files that the next manifest must list,
    /// and the paths of those that are no longer needed once it is on disk.
    ///
    /// # Errors
    /// I/O errors.
    pub fn seal(&mut self) -> io::Result<(Usages, Vec<PathBuf>)> {
        self.sync()?;
        let last = self.table.last_key_value().map_or(0, |(last, _)| *last);
        let unused = self.table.extract_if(..last, |_, usage| usage.live == 0).map(|(number, _)| {
            self.files.open.remove(&number);
            self.files.path(number)
        });
        let unused = unused.collect();
        Ok((self.table.clone(), unused))
    }

    /// The closed file with the smallest live share, if the closed files waste too much.
    pub fn most_wasteful(&self, usable: impl Fn(u32) -> bool) -> Option<u32> {
        let closed = || self.table.iter().rev().skip(1).filter(|(number, usage)| usage.live > 0 && usable(**number));
        let live: u64 = self.table.values().map(|usage| u64::from(usage.live)).sum();
        let waste: u64 = closed().map(|(_, usage)| u64::from(usage.bytes.saturating_sub(usage.live))).sum();
        let allowed = (live * WASTE_PERCENT_MAX / 100).max(WASTE_FILES * u64::from(self.file_bytes_min));
        let share = |usage: &Usage| (u64::from(usage.live) << 16) / u64::from(usage.bytes.max(1));
        closed().min_by_key(|(_, usage)| share(usage)).map(|(number, _)| *number).filter(|_| waste > allowed)
    }
}
