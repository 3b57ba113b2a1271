//! Sorted string tables (SSTables): immutable, sorted entries in small checksummed blocks, with a hash index.
//!
//! A lookup reads one bucket of the index, which is one cache line, and then one block. docs/formats.md has the layout.
//! The same tables hold the newest changes in memory; `state/sstable_file.rs` stores them.
//! Invariant: every read of a file checks the bucket and the block that it uses; no bytes cause a panic.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use cinnabar_runtime::fs::Mapped;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::damage::Damage;
use super::record::{Entry, Location, Storage, Value};
use super::varint;
use crate::limits::{BLOCK_BYTES, FENCE_BYTES, INLINE_BYTES_MAX, STORED_KEY_BYTES_MAX, TABLE_BYTES};
use crate::store::StoreError;

/// `checksum u32 | length u16`.
const BLOCK_HEADER_BYTES: usize = 6;
const BLOCK_BYTES_MAX: usize = BLOCK_BYTES + STORED_KEY_BYTES_MAX + INLINE_BYTES_MAX + 64;
/// Bytes of most blocks.
const PREFETCHED_BYTES: usize = BLOCK_BYTES + 64;
/// Blocks begin at multiples of this, so that a slot needs fewer bits for their offset.
const BLOCK_ALIGNMENT: usize = 8;
/// A checksum and 15 slots.
const BUCKET_BYTES: usize = 64;
/// A slot is `block offset / 8 (21 bits) | fingerprint (11 bits)`; 0 is a free one.
const FINGERPRINT_BITS: u32 = 11;
const FINGERPRINT_MASK: u32 = (1 << FINGERPRINT_BITS) - 1;
/// Buckets that a key may be in. If all are full, it is searched by order, so chosen keys cannot make lookups slow.
const PROBES: usize = 4;
/// Bytes of a file that are read from the disk together.
const CHUNK_BYTES: usize = 256 * 1024;

/// Kinds of entries; an inline value has [`INLINE`] plus its length.
const DELETED: u64 = 0;
const IN_FILE: u64 = 1;
const IN_MEMORY: u64 = 2;
const ABSENT: u64 = 3;
const INLINE: u64 = 4;

const _: () = assert!(TABLE_BYTES + BLOCK_BYTES_MAX < BLOCK_ALIGNMENT << (32 - FINGERPRINT_BITS));

/// A key and its hash, which all tables share.
#[derive(Debug, Clone, Copy)]
pub struct HashedKey<'a> {
    /// The key.
    pub bytes: &'a [u8],
    hash: u64,
}

impl<'a> HashedKey<'a> {
    /// Hashes a key.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, hash: xxh3_64(bytes) }
    }
}

fn fingerprint(hash: u64) -> u32 {
    (hash as u32 & FINGERPRINT_MASK).max(1)
}

fn first_bucket(hash: u64, buckets: usize) -> usize {
    (((hash >> 32) * buckets as u64) >> 32) as usize
}

/// The buckets that a key may be in.
fn probes(hash: u64, buckets: usize) -> impl Iterator<Item = usize> {
    let first = first_bucket(hash, buckets);
    (first..first + PROBES.min(buckets)).map(move |bucket| if bucket < buckets { bucket } else { bucket - buckets })
}

/// Offsets of the blocks that a bucket names for a key's fingerprint.
#[inline]
fn blocks_in(bucket: &[u8; BUCKET_BYTES], hash: u64) -> impl Iterator<Item = usize> {
    let (slots, wanted) = (bucket.as_chunks::<4>().0, fingerprint(hash));
    // Without branches; the first word is the checksum.
    let is_wanted = |n: usize| u32::from(u32::from_le_bytes(slots[n]) & FINGERPRINT_MASK == wanted) << n;
    let mut matches = (0..BUCKET_BYTES / 4).fold(0, |matches, n| matches | is_wanted(n)) & !1;
    std::iter::from_fn(move || {
        let slot = slots.get(matches.trailing_zeros() as usize)?;
        matches &= matches - 1;
        Some((u32::from_le_bytes(*slot) >> FINGERPRINT_BITS) as usize * BLOCK_ALIGNMENT)
    })
}

/// Includes the offset: bytes that were written to the wrong place are damage, too.
fn checksum(offset: usize, bytes: &[u8]) -> [u8; 4] {
    (xxh3_64(bytes) as u32 ^ offset as u32).to_le_bytes()
}

/// Length of the common prefix.
pub fn shared_bytes(one: &[u8], other: &[u8]) -> usize {
    let words = one.as_chunks::<8>().0.iter().zip(other.as_chunks::<8>().0);
    let equal = 8 * words.take_while(|(one, other)| one == other).count();
    equal + one[equal..].iter().zip(&other[equal..]).take_while(|(one, other)| one == other).count()
}

/// The part of a table that is kept in memory.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Index {
    /// Offset after the last block.
    blocks_end: u32,
    buckets: u32,
    /// Number of entries, deletions included.
    pub entries: u32,
    /// First key and offset of the first block, and of a block after every [`FENCE_BYTES`].
    fences: Vec<(Vec<u8>, u32)>,
    /// The greatest key.
    pub last_key: Vec<u8>,
}

impl Index {
    /// Corrects the checksums of the blocks and buckets in any bytes, so that a fuzzer gets past them.
    pub fn mend(&self, bytes: &mut [u8]) {
        let mut offset = 0;
        while offset < self.blocks_end as usize
            && let Some(&[low, high]) = bytes.get(offset + 4..offset + BLOCK_HEADER_BYTES)
        {
            let end = offset + BLOCK_HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
            let Some((expected, covered)) = bytes.get_mut(offset..end).and_then(<[u8]>::split_first_chunk_mut) else {
                break;
            };
            *expected = checksum(offset, covered);
            offset = end.next_multiple_of(BLOCK_ALIGNMENT);
        }
        let start = (self.blocks_end as usize).next_multiple_of(BUCKET_BYTES);
        let buckets = bytes.get_mut(start..).unwrap_or_default().as_chunks_mut::<BUCKET_BYTES>().0;
        for (offset, bucket) in (start..).step_by(BUCKET_BYTES).zip(buckets) {
            let checksum = checksum(offset, &bucket[4..]);
            bucket[..4].copy_from_slice(&checksum);
        }
    }
}

/// A table's file, as the manifest lists it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableFile {
    /// Its number.
    pub number: u32,
    /// Its length without padding and parity.
    pub bytes: u32,
    /// XXH3 of the whole file.
    pub checksum: u64,
}

/// One table, in memory or in a file.
#[derive(derive_more::Debug)]
#[debug("Table({file:?}, {} entries)", index.entries)]
pub struct Table {
    /// Blocks and buckets.
    pub bytes: Mapped,
    /// Its index.
    pub index: Index,
    /// Its file, and where damage is reported; none for a table in memory.
    pub file: Option<(TableFile, Arc<Damage>)>,
    /// The long values of a table in memory.
    values: Vec<Bytes>,
    /// Bytes of the table and of those values.
    pub size: usize,
    /// One bit for each chunk that is known to be readable.
    loaded: AtomicU64,
}

/// An entry as it is in its block.
struct Parsed<'a> {
    shared: usize,
    suffix: &'a [u8],
    entry: Option<Entry<'a>>,
}

impl Table {
    /// The table in a file.
    pub fn in_file(bytes: Mapped, index: Index, file: TableFile, damage: Arc<Damage>) -> Self {
        Self {
            size: file.bytes as usize,
            bytes,
            index,
            file: Some((file, damage)),
            values: Vec::new(),
            loaded: 0.into(),
        }
    }

    /// Its file, if it has one.
    pub fn file(&self) -> Option<TableFile> {
        self.file.as_ref().map(|(file, _)| *file)
    }

    #[cold]
    fn damaged(&self, offset: usize) -> StoreError {
        let number = self.file().map_or(0, |file| file.number);
        let problem = format!("table {number} is unreadable or has a wrong checksum at byte {offset}");
        let error = StoreError::Damaged { what: "record", problem };
        if let Some((_, damage)) = &self.file {
            damage.report_table(number, &error);
        }
        error
    }

    /// The bytes from an offset on, of which the first `length` can be read without a signal from the kernel.
    #[inline]
    fn readable(&self, offset: usize, length: usize) -> Option<&[u8]> {
        let chunk = |offset: usize| 1u64.checked_shl((offset / CHUNK_BYTES) as u32).unwrap_or(0);
        let chunks = chunk(offset) | chunk(offset + length);
        if self.loaded.load(Ordering::Relaxed) & chunks != chunks {
            let start = offset - offset % CHUNK_BYTES;
            match self.bytes.load(start..(offset + length + 1).next_multiple_of(CHUNK_BYTES)) {
                Ok(()) => drop(self.loaded.fetch_or(chunks, Ordering::Relaxed)),
                Err(_) => self.bytes.load(offset..offset + length).ok()?,
            }
        }
        self.bytes.get(offset..)
    }

    /// The entries of a block, and the offset of the next one.
    fn block(&self, offset: usize) -> Result<(&[u8], usize), StoreError> {
        let checked = || {
            let (expected, rest) = self.readable(offset, BLOCK_BYTES_MAX)?.split_first_chunk::<4>()?;
            let length = usize::from(u16::from_le_bytes(*rest.first_chunk()?));
            let covered = rest.get(..2 + length).filter(|_| BLOCK_HEADER_BYTES + length <= BLOCK_BYTES_MAX)?;
            (self.file.is_none() || checksum(offset, covered) == *expected).then(|| &covered[2..])
        };
        let entries = checked().ok_or_else(|| self.damaged(offset))?;
        Ok((entries, (offset + BLOCK_HEADER_BYTES + entries.len()).next_multiple_of(BLOCK_ALIGNMENT)))
    }

    fn offset_of(&self, bucket: usize) -> usize {
        (self.index.blocks_end as usize).next_multiple_of(BUCKET_BYTES) + bucket * BUCKET_BYTES
    }

    #[inline]
    fn bucket(&self, bucket: usize) -> Result<&[u8; BUCKET_BYTES], StoreError> {
        let offset = self.offset_of(bucket);
        let bytes = self.readable(offset, BUCKET_BYTES).and_then(<[u8]>::first_chunk::<BUCKET_BYTES>);
        bytes
            .filter(|bytes| self.file.is_none() || checksum(offset, &bytes[4..]) == bytes[..4])
            .ok_or_else(|| self.damaged(offset))
    }

    /// Begins to load the bucket of a key into the processor's cache.
    pub fn prefetch_bucket(&self, key: HashedKey<'_>) {
        let offset = self.offset_of(first_bucket(key.hash, self.index.buckets as usize));
        self.bytes.prefetch(offset..offset + BUCKET_BYTES);
    }

    /// Can the table have this key? If so, begins to load its block.
    pub fn may_have(&self, key: HashedKey<'_>) -> bool {
        for bucket in probes(key.hash, self.index.buckets as usize) {
            let Ok(bucket) = self.bucket(bucket) else { break };
            if let Some(block) = blocks_in(bucket, key.hash).next() {
                self.bytes.prefetch(block..block + PREFETCHED_BYTES);
                break;
            }
            if bucket.ends_with(&[0; 4]) {
                return false;
            }
        }
        true
    }

    #[inline(always)]
    fn parse<'a>(&'a self, rest: &mut &'a [u8]) -> Option<Parsed<'a>> {
        let (shared, suffix, kind) = (varint::take(rest)? as usize, varint::take(rest)? as usize, varint::take(rest)?);
        let suffix = rest.split_off(..suffix)?;
        if kind == DELETED {
            return Some(Parsed { shared, suffix, entry: None });
        }
        let mod_index = varint::take(rest)?;
        let value = match kind.checked_sub(INLINE) {
            Some(length) => Value::Inline(rest.split_off(..length as usize)?),
            None => self.parse_long(kind, rest)?,
        };
        Some(Parsed { shared, suffix, entry: Some(Entry { mod_index, value }) })
    }

    fn parse_long<'a>(&'a self, kind: u64, rest: &mut &'a [u8]) -> Option<Value<'a>> {
        let hash = rest.split_off(..32)?.try_into().ok()?;
        let mut number = || u32::try_from(varint::take(rest)?).ok();
        let length = number()?;
        let place = match kind {
            IN_FILE => Storage::File(Location { file: number()?, offset: number()? }),
            IN_MEMORY => Storage::Memory(self.values.get(number()? as usize)?),
            _ => Storage::Absent,
        };
        Some(Value::Long { length, hash, place })
    }

    /// Looks a key up: none if the table does not have it, `Some(None)` if it has its deletion.
    ///
    /// # Errors
    /// [`StoreError::Damaged`].
    pub fn get(&self, key: HashedKey<'_>) -> Result<Option<Option<Entry<'_>>>, StoreError> {
        for bucket in probes(key.hash, self.index.buckets as usize) {
            let bucket = self.bucket(bucket)?;
            for block in blocks_in(bucket, key.hash) {
                self.bytes.prefetch(block..block + PREFETCHED_BYTES);
                if let found @ Some(_) = self.get_in(block, key.bytes)? {
                    return Ok(found);
                }
            }
            if bucket.ends_with(&[0; 4]) {
                return Ok(None);
            }
        }
        self.get_in(self.block_of(key.bytes)?, key.bytes)
    }

    fn get_in(&self, offset: usize, key: &[u8]) -> Result<Option<Option<Entry<'_>>>, StoreError> {
        let (mut rest, _) = self.block(offset)?;
        // Bytes that the key has in common with the entry before.
        let mut matched = 0;
        while !rest.is_empty() {
            let Parsed { shared, suffix, entry } = self.parse(&mut rest).ok_or_else(|| self.damaged(offset))?;
            if shared < matched {
                break;
            }
            if shared == matched {
                matched += shared_bytes(suffix, &key[matched..]);
                if matched == key.len() && matched == shared + suffix.len() {
                    return Ok(Some(entry));
                }
            }
        }
        Ok(None)
    }

    /// Offset of the last block whose first key is not greater than this one; else of the first block.
    fn block_of(&self, key: &[u8]) -> Result<usize, StoreError> {
        let fences = &self.index.fences;
        let fence = fences.partition_point(|(first, _)| first[..] <= *key).checked_sub(1);
        let Some(mut found) = fence.map(|fence| fences[fence].1 as usize) else { return Ok(0) };
        let mut offset = found;
        while offset < self.index.blocks_end as usize {
            let (mut entries, next) = self.block(offset)?;
            if self.parse(&mut entries).ok_or_else(|| self.damaged(offset))?.suffix > key {
                break;
            }
            (found, offset) = (offset, next);
        }
        Ok(found)
    }
}

/// A position in tables whose keys follow each other.
#[derive(Debug)]
pub struct Cursor<'a> {
    /// The present table, and those after it.
    tables: &'a [Arc<Table>],
    next_block: usize,
    rest: &'a [u8],
    /// The present key.
    pub key: Vec<u8>,
    /// Its entry; none for a deletion.
    pub entry: Option<Entry<'a>>,
}

impl<'a> Cursor<'a> {
    /// Goes to the first key from `from` on, if there is one.
    ///
    /// # Errors
    /// [`StoreError::Damaged`].
    pub fn seek(tables: &'a [Arc<Table>], from: &[u8]) -> Result<Option<Self>, StoreError> {
        let tables = &tables[tables.partition_point(|table| table.index.last_key[..] < *from)..];
        let Some(first) = tables.first() else { return Ok(None) };
        let mut cursor = Self { tables, next_block: first.block_of(from)?, rest: &[], key: Vec::new(), entry: None };
        while cursor.advance()? {
            if cursor.key[..] >= *from {
                return Ok(Some(cursor));
            }
        }
        Ok(None)
    }

    /// Goes to the next key; returns whether there is one.
    ///
    /// # Errors
    /// [`StoreError::Damaged`].
    pub fn advance(&mut self) -> Result<bool, StoreError> {
        loop {
            let Some((table, later)) = self.tables.split_first() else { return Ok(false) };
            if !self.rest.is_empty() {
                let parsed = table.parse(&mut self.rest).ok_or_else(|| table.damaged(self.next_block))?;
                self.key.truncate(parsed.shared);
                self.key.extend_from_slice(parsed.suffix);
                self.entry = parsed.entry;
                return Ok(true);
            }
            if self.next_block < table.index.blocks_end as usize {
                (self.rest, self.next_block) = table.block(self.next_block)?;
            } else {
                (self.tables, self.next_block) = (later, 0);
            }
        }
    }
}

/// Builds a table in memory.
#[derive(Debug, Default)]
pub struct Builder {
    bytes: Vec<u8>,
    index: Index,
    values: Vec<Bytes>,
    /// For each entry: the half of its key's hash that selects the bucket, and its slot.
    slots: Vec<(u32, u32)>,
}

impl Builder {
    /// Reserves memory for a table of about this many bytes.
    pub fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes.min(TABLE_BYTES) * 5 / 4), ..Self::default() }
    }

    /// Bytes of the blocks so far.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Adds an entry, or none for a deletion. Keys must ascend, and [`Builder::bytes`] be below [`TABLE_BYTES`].
    pub fn push(&mut self, key: &[u8], entry: Option<Entry<'_>>) {
        let Self { bytes, index, values, slots } = self;
        let mut shared = 0;
        if bytes.len() == index.blocks_end as usize {
            if index.fences.last().is_none_or(|(_, offset)| bytes.len() >= *offset as usize + FENCE_BYTES) {
                index.fences.push((key.to_vec(), index.blocks_end));
            }
            bytes.extend([0; BLOCK_HEADER_BYTES]);
        } else {
            shared = shared_bytes(key, &index.last_key);
        }
        let kind = match entry.map(|entry| entry.value) {
            None => DELETED,
            Some(Value::Inline(value)) => INLINE + value.len() as u64,
            Some(Value::Long { place: Storage::File(_), .. }) => IN_FILE,
            Some(Value::Long { place: Storage::Memory(_), .. }) => IN_MEMORY,
            Some(Value::Long { place: Storage::Absent, .. }) => ABSENT,
        };
        varint::put(bytes, [shared as u64, (key.len() - shared) as u64, kind]);
        bytes.extend_from_slice(&key[shared..]);
        if let Some(Entry { mod_index, value }) = entry {
            varint::put(bytes, [mod_index]);
            put_value(bytes, values, value);
        }
        index.last_key.truncate(shared);
        index.last_key.extend_from_slice(&key[shared..]);
        let hash = xxh3_64(key);
        let block = index.blocks_end / BLOCK_ALIGNMENT as u32;
        slots.push(((hash >> 32) as u32, block << FINGERPRINT_BITS | fingerprint(hash)));
        if bytes.len() >= index.blocks_end as usize + BLOCK_BYTES {
            self.end_block();
        }
    }

    fn end_block(&mut self) {
        let offset = self.index.blocks_end as usize;
        let Some((header, entries)) = self.bytes[offset..].split_first_chunk_mut::<BLOCK_HEADER_BYTES>() else {
            return;
        };
        header[4..].copy_from_slice(&u16::try_from(entries.len()).expect("blocks are bounded").to_le_bytes());
        let checksum = checksum(offset, &self.bytes[offset + 4..]);
        self.bytes[offset..offset + 4].copy_from_slice(&checksum);
        self.bytes.resize(self.bytes.len().next_multiple_of(BLOCK_ALIGNMENT), 0);
        self.index.blocks_end = u32::try_from(self.bytes.len()).expect("tables are bounded");
    }

    /// The table; none if it would be empty.
    pub fn finish(mut self) -> Option<Arc<Table>> {
        self.end_block();
        let Self { mut bytes, mut index, values, slots } = self;
        // Seven of ten slots are used.
        let buckets = slots.len() * 2 / 21 + 1;
        (index.entries, index.buckets) = (u32::try_from(slots.len()).ok().filter(|n| *n > 0)?, buckets as u32);
        let start = bytes.len().next_multiple_of(BUCKET_BYTES);
        bytes.resize(start + buckets * BUCKET_BYTES, 0);
        let all = bytes[start..].as_chunks_mut::<BUCKET_BYTES>().0;
        // A bucket's first byte counts its slots until the checksum replaces it.
        for (high, slot) in slots {
            let has_room = |bucket: &usize| usize::from(all[*bucket][0]) < BUCKET_BYTES / 4 - 1;
            if let Some(bucket) = probes(u64::from(high) << 32, buckets).find(has_room) {
                all[bucket][0] += 1;
                let used = usize::from(all[bucket][0]);
                all[bucket].as_chunks_mut().0[used] = slot.to_le_bytes();
            }
        }
        for (offset, bucket) in (start..).step_by(BUCKET_BYTES).zip(all) {
            let checksum = checksum(offset, &bucket[4..]);
            bucket[..4].copy_from_slice(&checksum);
        }
        let size = bytes.len() + values.iter().map(Bytes::len).sum::<usize>();
        Some(Arc::new(Table { bytes: bytes.into(), index, file: None, values, size, loaded: u64::MAX.into() }))
    }
}

fn put_value(bytes: &mut Vec<u8>, values: &mut Vec<Bytes>, value: Value<'_>) {
    match value {
        Value::Inline(value) => bytes.extend_from_slice(value),
        Value::Long { length, hash, place } => {
            bytes.extend_from_slice(hash);
            varint::put(bytes, [length.into()]);
            match place {
                Storage::File(at) => varint::put(bytes, [at.file.into(), at.offset.into()]),
                Storage::Memory(value) => {
                    varint::put(bytes, [values.len() as u64]);
                    values.push(value.clone());
                }
                Storage::Absent => {}
            }
        }
    }
}
