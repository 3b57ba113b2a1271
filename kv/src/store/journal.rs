//! An engine for simulated disks: everything is in memory, and every batch is appended to one file.
//!
//! sled cannot be simulated, because it has its own threads and files. Invariant: after a crash the file holds whole
//! batches in order, at least those that were synced; everything after a torn batch is removed.
//!
//! File: `length u32 | crc32c u32 | records`, each `key length u32 | value length u32 | key | value`, little-endian;
//! the value length [`REMOVED`] stands for a key that was removed.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cinnabar_runtime::fs::{self, File, Mode};
use parking_lot::Mutex;

use super::{Batch, Engine, MemoryEngine, StoreError};
use crate::files::create_dir;

const FILE: &str = "journal";
const REMOVED: u32 = u32::MAX;
const HEADER_BYTES: usize = 8;

/// An ordered map in memory, and the file of its batches.
pub struct JournalEngine {
    map: MemoryEngine,
    file: Mutex<(File, u64)>,
    dir: PathBuf,
}

fn encode(batch: &Batch) -> Vec<u8> {
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).expect("keys and values are bounded").to_le_bytes();
    let mut out = vec![0; HEADER_BYTES];
    for (key, value) in batch {
        out.extend(length(key));
        out.extend(value.as_ref().map_or(REMOVED.to_le_bytes(), |value| length(value)));
        out.extend(key);
        out.extend(value.iter().flatten());
    }
    let (header, body) = out.split_at_mut(HEADER_BYTES);
    header[..4].copy_from_slice(&length(body));
    header[4..].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    out
}

/// Splits off a number; none if there are too few bytes.
fn number(bytes: &mut &[u8]) -> Option<u32> {
    let (number, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u32::from_le_bytes(*number))
}

fn part<'a>(bytes: &mut &'a [u8], length: u32) -> Option<&'a [u8]> {
    let (part, rest) = bytes.split_at_checked(usize::try_from(length).ok()?)?;
    *bytes = rest;
    Some(part)
}

/// Splits off a whole batch; none at the end or at a torn one.
fn decode(bytes: &mut &[u8]) -> Option<Batch> {
    let (length, crc) = (number(bytes)?, number(bytes)?);
    let mut body = part(bytes, length).filter(|body| crc32c::crc32c(body) == crc)?;
    let mut batch = Batch::new();
    while !body.is_empty() {
        let (key, value) = (number(&mut body)?, number(&mut body)?);
        let key = part(&mut body, key)?.to_vec();
        let value = if value == REMOVED { None } else { Some(part(&mut body, value)?.to_vec()) };
        batch.push((key, value));
    }
    // An empty batch is a hole in the file: no caller commits one.
    (!batch.is_empty()).then_some(batch)
}

impl JournalEngine {
    /// Opens the engine in a directory, or creates one.
    ///
    /// # Errors
    /// I/O errors.
    pub fn open(dir: &Path) -> io::Result<Self> {
        create_dir(dir)?;
        let path = dir.join(FILE);
        let file = File::open_as(&path, Mode::EditOrNew)?;
        let (bytes, map) = (fs::read(&path)?, MemoryEngine::default());
        let (mut rest, mut end) = (&bytes[..], 0);
        while let Some(batch) = decode(&mut rest) {
            map.apply(batch);
            end = (bytes.len() - rest.len()) as u64;
        }
        file.set_len(end)?;
        file.sync_all()?;
        fs::sync_dir(dir)?;
        Ok(Self { map, file: Mutex::new((file, end)), dir: dir.to_owned() })
    }
}

impl Engine for JournalEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.map.get(key)
    }

    fn range(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.map.range(prefix, from, limit)
    }

    fn commit(&self, batch: Batch) -> Result<(), StoreError> {
        if batch.is_empty() {
            return Ok(());
        }
        let encoded = encode(&batch);
        let mut file = self.file.lock();
        file.0.write_all_at(&encoded, file.1)?;
        file.1 += encoded.len() as u64;
        self.map.apply(batch);
        Ok(())
    }

    fn make_durable(&self) -> Result<(), StoreError> {
        Ok(self.file.lock().0.sync_data()?)
    }

    fn disk_bytes(&self) -> u64 {
        self.file.lock().1
    }

    fn dir(&self) -> Option<&Path> {
        Some(&self.dir)
    }
}
