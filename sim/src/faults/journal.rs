//! An engine for simulated disks: everything is in memory, and every batch is appended to one file.
//!
//! sled cannot be simulated, because it has its own threads and files. Invariant: after a crash the file holds whole
//! batches in order, at least those that were synced; everything after a torn batch is removed.
//!
//! File: `length u32 | crc32c u32 | records`, each `key length u32 | value length u32 | key | value`, little-endian;
//! the value length [`REMOVED`] stands for a key that was removed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use cinnabar_kv::files::{create_dir, with_checksum};
use cinnabar_kv::store::{Batch, Engine, MemoryEngine, StoreError};
use cinnabar_runtime::fs::{self, File, Mode};

const FILE: &str = "journal";
const REMOVED: u32 = u32::MAX;
const HEADER_BYTES: usize = 8;

/// An ordered map in memory, and the file of its batches.
struct JournalEngine {
    map: MemoryEngine,
    file: File,
    /// Bytes of the file.
    end: AtomicU64,
    dir: PathBuf,
}

fn checksum(body: &[u8]) -> u32 {
    u32::from_le_bytes(*with_checksum(body).last_chunk::<4>().expect("a checksum has four bytes"))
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
    header[4..].copy_from_slice(&checksum(body).to_le_bytes());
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
    let mut body = part(bytes, length).filter(|body| checksum(body) == crc)?;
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

/// Opens the engine in a directory, or creates one.
pub fn open(dir: &Path) -> Result<Arc<dyn Engine>, StoreError> {
    create_dir(dir)?;
    let path = dir.join(FILE);
    let file = File::open_as(&path, Mode::EditOrNew)?;
    let (bytes, map) = (fs::read(&path)?, MemoryEngine::default());
    let (mut rest, mut end) = (&bytes[..], 0);
    while let Some(batch) = decode(&mut rest) {
        map.commit(batch)?;
        end = (bytes.len() - rest.len()) as u64;
    }
    file.set_len(end)?;
    file.sync_all()?;
    fs::sync_dir(dir)?;
    Ok(Arc::new(JournalEngine { map, file, end: AtomicU64::new(end), dir: dir.to_owned() }))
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
        self.file.write_all_at(&encoded, self.end.load(Ordering::Relaxed))?;
        self.end.fetch_add(encoded.len() as u64, Ordering::Relaxed);
        self.map.commit(batch)
    }

    fn make_durable(&self) -> Result<(), StoreError> {
        Ok(self.file.sync_data()?)
    }

    fn disk_bytes(&self) -> u64 {
        self.end.load(Ordering::Relaxed)
    }

    fn dir(&self) -> Option<&Path> {
        Some(&self.dir)
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_harness::random::Random;

    use super::*;

    fn all(engine: &dyn Engine) -> Vec<(Bytes, Bytes)> {
        engine.range(b"", b"", usize::MAX).unwrap()
    }

    #[test]
    fn a_journal_has_the_records_of_a_map_before_and_after_a_reopen() {
        let dir = tempfile::tempdir().unwrap();
        let (model, mut random) = (MemoryEngine::default(), Random::from_seed(1));
        let mut below = |bound: u64| (random.bits() % bound) as u8;
        for _ in 0..64 {
            let mut batch = Batch::new();
            for _ in 0..below(12) {
                let key = vec![below(3); usize::from(below(4))];
                let value = vec![below(256); usize::from(below(40))];
                batch.push((key, (below(4) > 0).then_some(value)));
            }
            let engine = open(dir.path()).unwrap();
            assert_eq!(all(&*engine), all(&model));
            engine.commit(batch.clone()).unwrap();
            model.commit(batch).unwrap();
            assert_eq!(all(&*engine), all(&model));
        }
    }

    #[test]
    fn a_journal_is_a_prefix_of_its_batches_wherever_a_crash_cuts_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("journal");
        let engine = open(dir.path()).unwrap();
        let mut states = vec![(0, Vec::new())];
        // No zeros at the end of a batch: otherwise a crash that leaves zeros there would lose nothing of it.
        for n in 1..=5u8 {
            engine.commit(vec![(vec![n], Some(vec![n; 9])), (vec![n.div_ceil(2)], None)]).unwrap();
            states.push((std::fs::metadata(&file).unwrap().len(), all(&*engine)));
        }
        drop(engine);
        let whole = std::fs::read(&file).unwrap();
        for cut in 0..=whole.len() {
            // A crash may also leave zeros at the end.
            for rest in [0, 40] {
                std::fs::write(&file, [&whole[..cut], &vec![0; rest]].concat()).unwrap();
                let kept = states.iter().rev().find(|(length, _)| *length <= cut as u64).unwrap();
                assert_eq!(all(&*open(dir.path()).unwrap()), kept.1, "cut at {cut}");
                assert_eq!(std::fs::metadata(&file).unwrap().len(), kept.0);
            }
        }
    }
}
