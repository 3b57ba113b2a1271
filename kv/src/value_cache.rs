//! The long values of namespaces in cache mode that this node has fetched, in one file of limited size.
//!
//! Flow: a value is stored as `header | value`, padded to whole blocks, where `value_cache/index.rs` finds room for it.
//! A start reads the headers (docs/formats.md, "Value cache").
//! Invariant: the file never exceeds its budget. It is never synced, and nothing in it is trusted: the state compares
//! each value with its hash, so damage only causes a miss, which writes the value again.

mod index;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use cinnabar_runtime::fs::{self, File, Mode};
use parking_lot::Mutex;

use self::index::{Extent, Index};
use crate::limits::SNAPSHOT_RESERVE_BYTES;
use crate::metrics::Metrics;
use crate::state::namespace::{INTERNAL, Kind, PART_BYTES};
use crate::state::{ValueHash, ValueSource};

/// Name of the file in a node's `data_dir`.
pub const FILE: &str = "value-cache";
const FORMAT: u8 = 1;
/// `format (1) | length (2) | slot (8) | hash (32) | CRC-32C (4)`.
const HEADER_BYTES: usize = 47;
/// Every header is at a multiple of this.
const BLOCK_BYTES: u64 = 256;
/// The file system allocates space in such units.
const PAGE_BYTES: u64 = 4096;

const _: () = assert!(PART_BYTES <= u16::MAX as usize);

/// The fields of the stored key of a value's part.
#[derive(Debug, Clone, Copy)]
pub struct PartKey<'a> {
    /// Name of the namespace.
    pub namespace: &'a [u8],
    /// Index of the entry that wrote the value.
    pub written: u64,
    /// The relative key.
    pub key: &'a [u8],
    /// Number of the part.
    pub part: u8,
}

impl<'a> PartKey<'a> {
    /// Parses a stored key; none if it is of another kind.
    pub fn parse(stored: &'a [u8]) -> Option<Self> {
        let rest = stored.strip_prefix(INTERNAL)?.strip_prefix(&[Kind::Part as u8])?;
        let (namespace, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'/')?);
        let (written, rest) = rest[1..].split_first_chunk::<8>()?;
        let (part, key) = rest.split_last()?;
        Some(Self { namespace, written: u64::from_be_bytes(*written), key, part: *part })
    }

    /// A number that all versions of this part share.
    fn slot(&self) -> u64 {
        let hash = blake3::Hasher::new().update(self.namespace).update(&[b'/', self.part]).update(self.key).finalize();
        u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }
}

/// Values by their hash. All methods may wait for the disk.
#[derive(derive_more::Debug)]
#[debug("ValueCache {{ .. }}")]
pub struct ValueCache {
    file: File,
    dir: Box<Path>,
    index: Mutex<Index>,
    /// Allows one write at a time. Reads do not take it.
    writing: Mutex<()>,
    is_loaded: AtomicBool,
    has_warned: AtomicBool,
    metrics: Metrics,
}

fn stored_bytes(length: u16) -> u64 {
    (HEADER_BYTES as u64 + u64::from(length)).next_multiple_of(BLOCK_BYTES)
}

fn encode(hash: &ValueHash, extent: &Extent, value: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(extent.bytes as usize);
    bytes.push(FORMAT);
    bytes.extend(extent.length.to_le_bytes());
    bytes.extend(extent.slot.to_le_bytes());
    bytes.extend(hash);
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes.extend(value);
    bytes.resize(extent.bytes as usize, 0);
    bytes
}

fn decode(header: &[u8], offset: u64) -> Option<(ValueHash, Extent)> {
    let (fields, checksum) = header.split_last_chunk::<4>()?;
    let (length, rest) = fields.strip_prefix(&[FORMAT])?.split_first_chunk::<2>()?;
    let (slot, hash) = rest.split_first_chunk::<8>()?;
    let (length, slot) = (u16::from_le_bytes(*length), u64::from_le_bytes(*slot));
    let extent = Extent { offset, bytes: stored_bytes(length), length, slot, reads: 1 };
    (crc32c::crc32c(fields) == u32::from_le_bytes(*checksum)).then_some((ValueHash::try_from(hash).ok()?, extent))
}

impl ValueCache {
    /// Opens or creates the file in a directory, and cuts it to the budget. Nothing is stored before
    /// [`ValueCache::load`] has returned.
    ///
    /// # Errors
    /// I/O errors.
    pub fn open(dir: &Path, budget_bytes: u64, metrics: Metrics) -> io::Result<Self> {
        let capacity = budget_bytes - budget_bytes % PAGE_BYTES;
        fs::create_dir_all(dir)?;
        let file = File::open_as(dir.join(FILE), Mode::EditOrNew)?;
        if file.length()? > capacity {
            file.set_len(capacity)?;
        }
        Ok(Self {
            file,
            dir: dir.into(),
            index: Mutex::new(Index::new(capacity)),
            writing: Mutex::new(()),
            is_loaded: AtomicBool::new(false),
            has_warned: AtomicBool::new(false),
            metrics,
        })
    }

    /// Finds the values of the last process; each is served as soon as it is found. Returns the bytes that they take.
    pub fn load(&self) -> u64 {
        let (end, mut offset, mut header) = (self.file.length().unwrap_or(0), 0, [0; HEADER_BYTES]);
        while self.file.read_exact_at(&mut header, offset).is_ok() {
            match decode(&header, offset).filter(|(_, extent)| offset + extent.bytes <= end) {
                Some((hash, extent)) => {
                    self.index.lock().insert(hash, extent);
                    offset += extent.bytes;
                }
                None => offset += BLOCK_BYTES,
            }
        }
        let used = self.index.lock().used_bytes();
        self.metrics.value_cache_bytes.set(used as f64);
        self.is_loaded.store(true, Ordering::Release);
        used
    }

    /// Counts a read of a value that had to be fetched.
    pub fn note_miss(&self, hash: &ValueHash) {
        self.metrics.value_cache_misses.increment(1);
        self.index.lock().note_read(hash);
    }

    /// Is some version of this part stored?
    pub fn has_version(&self, key: &PartKey<'_>) -> bool {
        let slot = key.slot();
        self.index.lock().newest(slot).is_some()
    }

    /// Would a value that another node has missed be stored now?
    pub fn has_room(&self, hash: &ValueHash, length: usize) -> bool {
        let Ok(length) = u16::try_from(length) else { return false };
        let mut index = self.index.lock();
        let reads = index.reads(hash).max(1);
        self.is_loaded.load(Ordering::Acquire) && index.find_room(stored_bytes(length), reads).is_some()
    }

    /// Stores a verified value if it is read more often than the values that it would evict; returns whether it did.
    pub fn offer(&self, key: &PartKey<'_>, hash: &ValueHash, value: &[u8]) -> bool {
        self.store(key.slot(), hash, value, 1)
    }

    /// Stores a new version of a part in place of its cached version, if there is one.
    pub fn replace(&self, key: &PartKey<'_>, value: &[u8]) {
        let slot = key.slot();
        let Some(old) = self.index.lock().newest(slot) else { return };
        let hash: ValueHash = blake3::hash(value).into();
        if hash != old {
            let reads = self.index.lock().take_reads(&old);
            self.store(slot, &hash, value, reads.max(1));
        }
    }

    fn store(&self, slot: u64, hash: &ValueHash, value: &[u8], reads_min: u16) -> bool {
        let Ok(length) = u16::try_from(value.len()) else { return false };
        if !self.is_loaded.load(Ordering::Acquire) {
            return false;
        }
        let _one = self.writing.lock();
        let (bytes, mut index) = (stored_bytes(length), self.index.lock());
        let reads = index.reads(hash).max(reads_min);
        // A value that is offered again may be damaged. Its header may have had a wrong length.
        let known = index.remove(hash).filter(|known| known.bytes == bytes);
        let Some(offset) = known.map(|known| known.offset).or_else(|| index.find_room(bytes, reads)) else {
            return false;
        };
        drop(index);
        let extent = Extent { offset, bytes, length, slot, reads };
        if let Err(error) = self.write(offset, &encode(hash, &extent, value)) {
            if !self.has_warned.swap(true, Ordering::Relaxed) {
                tracing::warn!(%error, "cannot write to the value cache: such values are fetched at every read");
            }
            return false;
        }
        let mut index = self.index.lock();
        index.insert(*hash, extent);
        self.metrics.value_cache_bytes.set(index.used_bytes() as f64);
        true
    }

    /// The file does not grow into the space that the state and a snapshot need.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if offset + bytes.len() as u64 > self.file.length()? && fs::free_bytes(&self.dir)? < SNAPSHOT_RESERVE_BYTES {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.write_all_at(bytes, offset)
    }
}

impl ValueSource for ValueCache {
    fn get(&self, hash: &ValueHash) -> Option<Bytes> {
        let extent = self.index.lock().get(hash)?;
        let mut value = vec![0; extent.length.into()];
        self.file.read_exact_at(&mut value, extent.offset + HEADER_BYTES as u64).ok()?;
        Some(value.into())
    }

    fn note_hit(&self, hash: &ValueHash) {
        self.metrics.value_cache_hits.increment(1);
        self.index.lock().note_read(hash);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: u64 = 64 * 1024;

    fn open(dir: &Path, budget_bytes: u64) -> ValueCache {
        let cache = ValueCache::open(dir, budget_bytes, Metrics::new()).unwrap();
        cache.load();
        cache
    }

    fn key(name: &[u8]) -> PartKey<'_> {
        PartKey { namespace: b"n", written: 1, key: name, part: 0 }
    }

    fn value(n: u8) -> (ValueHash, Vec<u8>) {
        let value = vec![n; 4_000];
        (blake3::hash(&value).into(), value)
    }

    fn has(cache: &ValueCache, n: u8) -> bool {
        cache.get(&value(n).0).is_some_and(|found| found == value(n).1)
    }

    fn read(cache: &ValueCache, n: u8) {
        let (hash, value) = value(n);
        if has(cache, n) {
            cache.note_hit(&hash);
        } else {
            cache.note_miss(&hash);
            cache.offer(&key(&[n]), &hash, &value);
        }
    }

    #[test]
    fn popular_values_outlast_a_scan_and_a_restart_within_the_budget() {
        let dir = tempfile::tempdir().unwrap();
        let cache = open(dir.path(), BUDGET);
        (100..200).chain([1, 2, 3, 1, 2, 3]).chain(200..255).for_each(|n| read(&cache, n));
        assert_eq!(fs::length(dir.path().join(FILE)).unwrap(), BUDGET);
        let cache = open(dir.path(), BUDGET);
        assert!((1..=3).all(|n| has(&cache, n)));
        assert_eq!(ValueCache::open(dir.path(), 10_000, Metrics::new()).unwrap().load(), 8_192);
    }

    #[test]
    fn damage_costs_only_the_values_that_it_touches_until_they_are_fetched_again() {
        let dir = tempfile::tempdir().unwrap();
        let cache = open(dir.path(), BUDGET);
        (1..=4).for_each(|n| read(&cache, n));
        // The first header, and the second value.
        [2, 5_000].into_iter().for_each(|offset| cache.file.write_all_at(&[0xff], offset).unwrap());
        let cache = open(dir.path(), BUDGET);
        assert_eq!([1, 2, 3, 4].map(|n| has(&cache, n)), [false, false, true, true]);
        (1..=2).for_each(|n| read(&cache, n));
        assert!((1..=4).all(|n| has(&cache, n)));
    }

    #[test]
    fn a_new_version_takes_the_room_of_the_old_one_and_hints_evict_nothing_that_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let cache = open(dir.path(), BUDGET);
        (0..16).for_each(|n| read(&cache, n));
        assert!(!cache.has_room(&value(50).0, 4_000));
        cache.replace(&key(b"never read"), &value(51).1);
        cache.replace(&key(&[7]), &value(52).1);
        assert_eq!([7, 51, 52].map(|n| has(&cache, n)), [false, false, true]);
    }
}
