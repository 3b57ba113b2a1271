//! The files of sorted tables, and their repair.
//!
//! File: `blocks | buckets | index | crc32c u32 | length of both u32 | zeros | parity`. The bytes before the parity are
//! stripes of one length, and the parity is their XOR. It restores any one damaged stretch of up to half a stripe,
//! without another node: 32 KiB in a full table. A sector of 4 KiB is restored in every table.
//! Invariant: a file is never changed, because readers have mapped it; a repair replaces it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cinnabar_kv_api::codec;
use cinnabar_runtime::fs::{self, File};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use super::damage::Damage;
use super::sstable::{Index, Table, TableFile};
use crate::files::{replace_file, with_checksum, without_checksum};
use crate::limits::TABLE_BYTES;
use crate::store::StoreError;

/// End of the name of a table's file.
pub const SUFFIX: &str = ".sst";
const INDEX_FORMAT: u8 = 1;
const STRIPES: usize = 64;
/// Bytes that a disk loses together.
const SECTOR_BYTES: usize = 4096;

fn name(number: u32) -> String {
    format!("{number:010}{SUFFIX}")
}

/// Path of a table's file.
pub fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(name(number))
}

/// Bytes of a stripe, and of the whole file, for a table of this many bytes.
fn lengths(bytes: usize) -> (usize, usize) {
    // No sector has both a byte and its parity.
    let least = if bytes <= SECTOR_BYTES { SECTOR_BYTES } else { 2 * SECTOR_BYTES };
    let stripe = bytes.div_ceil(STRIPES).max(least).next_multiple_of(2);
    (stripe, bytes.next_multiple_of(stripe) + stripe)
}

/// Adds bytes that are at `offset` of their file to the XOR of its stripes.
fn add_to_parity(parity: &mut [u8], offset: usize, bytes: &[u8]) {
    let (stripe, start) = (parity.len(), offset % parity.len());
    let (first, rest) = bytes.split_at(bytes.len().min(stripe - start));
    for (start, part) in [(start, first)].into_iter().chain(rest.chunks(stripe).map(|part| (0, part))) {
        parity[start..].iter_mut().zip(part).for_each(|(parity, byte)| *parity ^= byte);
    }
}

/// Writes a table to a new file, and syncs that but not its name; returns the table in the file.
///
/// # Errors
/// I/O errors.
pub fn save(dir: &Path, number: u32, table: &Table, damage: &Arc<Damage>) -> io::Result<Arc<Table>> {
    let mut tail = with_checksum(&codec::encode(INDEX_FORMAT, &table.index));
    tail.extend(u32::try_from(tail.len()).expect("tables are bounded").to_le_bytes());
    let (start, bytes) = (table.bytes.len(), table.bytes.len() + tail.len());
    let (stripe, total) = lengths(bytes);
    let mut parity = vec![0; stripe];
    add_to_parity(&mut parity, 0, &table.bytes);
    add_to_parity(&mut parity, start, &tail);
    tail.resize(total - stripe - start, 0);
    tail.extend(parity);
    let (file, mut hasher) = (File::create(path(dir, number))?, Xxh3Default::new());
    for (offset, part) in [(0, &table.bytes[..]), (start, &tail)] {
        hasher.update(part);
        file.write_all_at(part, offset as u64)?;
    }
    file.sync_all()?;
    let saved = TableFile { number, bytes: bytes as u32, checksum: hasher.digest() };
    Ok(Arc::new(Table::in_file(file.map()?, table.index.clone(), saved, damage.clone())))
}

/// Opens a table, and reads only its index. If that is damaged, the file is repaired first.
///
/// # Errors
/// I/O errors; [`StoreError::Damaged`] if the file is missing, or cannot be repaired.
pub fn open(dir: &Path, saved: TableFile, damage: &Arc<Damage>) -> Result<Arc<Table>, StoreError> {
    let attempt = || {
        let file = File::open(path(dir, saved.number)).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => damaged(dir, saved, "is missing"),
            _ => error.into(),
        })?;
        let Some(index) = index_of(&file, saved.bytes.into()) else { return Ok::<_, StoreError>(None) };
        Ok(Some(Arc::new(Table::in_file(file.map()?, index, saved, damage.clone()))))
    };
    if let Some(table) = attempt()? {
        return Ok(table);
    }
    repair(dir, saved)?;
    attempt()?.ok_or_else(|| damaged(dir, saved, "has no valid index"))
}

fn damaged(dir: &Path, saved: TableFile, problem: &str) -> StoreError {
    StoreError::Damaged { what: "table", problem: format!("{} {problem}", path(dir, saved.number).display()) }
}

fn index_of(file: &File, bytes: u64) -> Option<Index> {
    let mut length = [0; 4];
    file.read_exact_at(&mut length, bytes.checked_sub(4)?).ok()?;
    let length = u32::from_le_bytes(length);
    let start = bytes.checked_sub(4 + u64::from(length))?;
    let mut index = vec![0; length as usize];
    file.read_exact_at(&mut index, start).ok()?;
    codec::decode::<Index, TABLE_BYTES>("index", INDEX_FORMAT, without_checksum(&index)?).ok()
}

/// The bytes of a file, with zeros for sectors that cannot be read or are missing.
fn read(dir: &Path, saved: TableFile) -> io::Result<Vec<u8>> {
    let file = File::open(path(dir, saved.number))?;
    let mut bytes = vec![0; lengths(saved.bytes as usize).1];
    if file.read_exact_at(&mut bytes, 0).is_err() {
        for (offset, sector) in (0..).step_by(SECTOR_BYTES).zip(bytes.chunks_mut(SECTOR_BYTES)) {
            let _ = file.read_exact_at(sector, offset);
        }
    }
    Ok(bytes)
}

/// Compares a whole file with its checksum.
///
/// # Errors
/// I/O errors; [`StoreError::Damaged`].
pub fn check(dir: &Path, saved: TableFile) -> Result<(), StoreError> {
    let (file, mut hasher) = (File::open(path(dir, saved.number))?, Xxh3Default::new());
    let (stripe, total) = lengths(saved.bytes as usize);
    let mut part = vec![0; stripe];
    for offset in (0..total as u64).step_by(stripe) {
        file.read_exact_at(&mut part, offset)
            .map_err(|error| damaged(dir, saved, &format!("is unreadable: {error}")))?;
        hasher.update(&part);
    }
    if hasher.digest() == saved.checksum { Ok(()) } else { Err(damaged(dir, saved, "has a wrong checksum")) }
}

/// Replaces a damaged file by one with the bytes that were written.
///
/// # Errors
/// I/O errors; [`StoreError::Damaged`] if the parity cannot restore them.
pub fn repair(dir: &Path, saved: TableFile) -> Result<(), StoreError> {
    let mut bytes = read(dir, saved)?;
    let stripe = lengths(saved.bytes as usize).0;
    // The XOR of all stripes and the parity shows which bits are wrong, but not in which stripe.
    let mut errors = vec![0; stripe];
    add_to_parity(&mut errors, 0, &bytes);
    let flip = |bytes: &mut [u8], start: usize| {
        let errors = errors.iter().cycle().skip(start % stripe).take(stripe);
        bytes[start..].iter_mut().zip(errors).for_each(|(byte, error)| *byte ^= error);
    };
    for start in (0..=bytes.len() - stripe).step_by(stripe / 2) {
        flip(&mut bytes, start);
        if xxh3_64(&bytes) == saved.checksum {
            replace_file(dir, &name(saved.number), &bytes)?;
            tracing::warn!(path = %path(dir, saved.number).display(), "a damaged table was repaired from its parity");
            return Ok(());
        }
        flip(&mut bytes, start);
    }
    Err(damaged(dir, saved, "has more damage than its parity can repair"))
}

/// Writes a table's file again from its mapping.
///
/// # Errors
/// I/O errors.
pub fn restore(dir: &Path, saved: TableFile, table: &Table) -> io::Result<()> {
    table.bytes.load(0..table.bytes.len())?;
    replace_file(dir, &name(saved.number), &table.bytes)
}

/// Numbers of the files in a directory whose names end with this suffix.
///
/// # Errors
/// I/O errors.
pub fn numbers_in(dir: &Path, suffix: &str) -> io::Result<Vec<u32>> {
    Ok(fs::list(dir)?.iter().filter_map(|name| name.to_str()?.strip_suffix(suffix)?.parse().ok()).collect())
}
