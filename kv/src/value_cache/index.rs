//! The positions of cached values in their file, and the choice of those to keep.
//!
//! Flow: every read is counted, for a value that is not stored in a count-min sketch. A new value examines some
//! consecutive ranges of its size, from where the last search ended, and takes the one whose values have the fewest
//! reads together, if those are fewer than its own. So reads count per byte, and a gap is room that costs nothing.
//! Invariant: extents do not overlap, and end within the capacity.
//! Source: admission by a sketch whose counts are halved regularly is TinyLFU (Einziger, Friedman and Manes, 2017).

use std::collections::{BTreeMap, HashMap};

/// Ranges that one search examines.
const CANDIDATES: usize = 32;
/// Bytes of capacity for each counter of the sketch.
const BYTES_PER_COUNTER: u64 = 512;
/// Limits of the number of counters.
const COUNTERS_MIN: u64 = 4096;
const COUNTERS_MAX: u64 = 16 * 1024 * 1024;
/// Reads for each counter after which all counts are halved.
const READS_PER_COUNTER: usize = 4;

/// A stored value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Position of its header.
    pub offset: u64,
    /// Bytes with header and padding.
    pub bytes: u64,
    /// Bytes of the value.
    pub length: u16,
    /// Shared by all versions of one part of a key's value.
    pub slot: u64,
    /// Recent reads.
    pub reads: u16,
}

/// The content of the file. Values are named by their hashes.
pub struct Index {
    capacity: u64,
    used_bytes: u64,
    extents: HashMap<[u8; 32], Extent>,
    by_offset: BTreeMap<u64, [u8; 32]>,
    by_slot: HashMap<u64, [u8; 32]>,
    /// Offset at which the next search begins.
    hand: u64,
    sketch: Vec<u16>,
    reads_since_halving: usize,
}

impl Index {
    /// Creates the index of an empty file that may grow to this many bytes.
    pub fn new(capacity: u64) -> Self {
        Self {
            capacity,
            used_bytes: 0,
            extents: HashMap::new(),
            by_offset: BTreeMap::new(),
            by_slot: HashMap::new(),
            hand: 0,
            sketch: vec![0; (capacity / BYTES_PER_COUNTER).clamp(COUNTERS_MIN, COUNTERS_MAX) as usize],
            reads_since_halving: 0,
        }
    }

    /// Bytes of all extents.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// The extent of a value, if it is stored.
    pub fn get(&self, hash: &[u8; 32]) -> Option<Extent> {
        self.extents.get(hash).copied()
    }

    /// The value of a slot that was stored last.
    pub fn newest(&self, slot: u64) -> Option<[u8; 32]> {
        self.by_slot.get(&slot).copied()
    }

    /// Recent reads of a value; an estimate if it is not stored.
    pub fn reads(&self, hash: &[u8; 32]) -> u16 {
        let estimate = || self.counters(hash).map(|at| self.sketch[at]).into_iter().min().unwrap_or(0);
        self.get(hash).map_or_else(estimate, |extent| extent.reads)
    }

    /// Returns the reads of a stored value and sets them to 0, so that any other value may evict it.
    pub fn take_reads(&mut self, hash: &[u8; 32]) -> u16 {
        self.extents.get_mut(hash).map_or(0, |extent| std::mem::take(&mut extent.reads))
    }

    /// Counts a read.
    pub fn note_read(&mut self, hash: &[u8; 32]) {
        match self.extents.get_mut(hash) {
            Some(extent) => extent.reads = extent.reads.saturating_add(1),
            None => self.remember(hash, self.reads(hash).saturating_add(1)),
        }
        self.reads_since_halving += 1;
        if self.reads_since_halving >= self.sketch.len() * READS_PER_COUNTER {
            self.reads_since_halving = 0;
            let stored = self.extents.values_mut().map(|extent| &mut extent.reads);
            self.sketch.iter_mut().chain(stored).for_each(|reads| *reads /= 2);
        }
    }

    /// The offset for a new extent, if the values there have fewer reads.
    pub fn find_room(&mut self, bytes: u64, reads: u16) -> Option<u64> {
        let last_start = self.capacity.checked_sub(bytes)?;
        let (mut best, mut least) = (None, u32::from(reads));
        for _ in 0..CANDIDATES {
            self.hand = if self.hand > last_start { 0 } else { self.hand };
            let start = self.hand;
            let lost: u32 = self.starting_in(start, start + bytes).map(|(_, extent)| u32::from(extent.reads)).sum();
            if lost < least {
                (best, least) = (Some(start), lost);
            }
            if least == 0 {
                break;
            }
            let next = self.starting_in(start, self.capacity).next().map(|(_, next)| next.offset + next.bytes);
            self.hand = next.unwrap_or(0);
        }
        best
    }

    /// Adds a value, and evicts those that it overlaps. The extent must not begin inside another one.
    pub fn insert(&mut self, hash: [u8; 32], extent: Extent) {
        let end = extent.offset + extent.bytes;
        let evicted: Vec<[u8; 32]> = self.starting_in(extent.offset, end).map(|(hash, _)| hash).collect();
        for old in evicted.iter().chain([&hash]) {
            self.remove(old);
        }
        self.extents.insert(hash, extent);
        self.by_offset.insert(extent.offset, hash);
        self.by_slot.insert(extent.slot, hash);
        self.used_bytes += extent.bytes;
        self.hand = self.hand.max(end);
    }

    /// Evicts a value; the sketch keeps its reads.
    pub fn remove(&mut self, hash: &[u8; 32]) -> Option<Extent> {
        let extent = self.extents.remove(hash)?;
        self.by_offset.remove(&extent.offset);
        if self.by_slot.get(&extent.slot) == Some(hash) {
            self.by_slot.remove(&extent.slot);
        }
        self.used_bytes -= extent.bytes;
        self.remember(hash, extent.reads);
        Some(extent)
    }

    fn starting_in(&self, start: u64, end: u64) -> impl Iterator<Item = ([u8; 32], Extent)> {
        self.by_offset.range(start..end).map(|(_, hash)| (*hash, self.extents[hash]))
    }

    /// Positions of a value's counters in the sketch.
    fn counters(&self, hash: &[u8; 32]) -> [usize; 3] {
        [0, 4, 8].map(|at| {
            u32::from_le_bytes([hash[at], hash[at + 1], hash[at + 2], hash[at + 3]]) as usize % self.sketch.len()
        })
    }

    fn remember(&mut self, hash: &[u8; 32], reads: u16) {
        for at in self.counters(hash) {
            self.sketch[at] = self.sketch[at].max(reads);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Values of 2 to 20 KiB, read with Zipf 0.99, and room for a tenth of them.
    #[test]
    fn the_hit_rate_is_within_three_points_of_the_best_fixed_choice() {
        let mut random = blake3::Hasher::new().finalize_xof();
        let mut draw = || {
            let mut bytes = [0; 4];
            random.fill(&mut bytes);
            u32::from_le_bytes(bytes)
        };
        let value = |n: u32| -> ([u8; 32], u64, f64) {
            (blake3::hash(&n.to_le_bytes()).into(), 2048 + u64::from(draw() % 73) * 256, f64::from(n).powf(-0.99))
        };
        let mut values: Vec<_> = (1..=5_000).map(value).collect();
        values.sort_by(|one, other| (other.2 / other.1 as f64).total_cmp(&(one.2 / one.1 as f64)));
        let (mut sums, mut total, mut bytes) = (Vec::<f64>::new(), 0.0_f64, Vec::<u64>::new());
        for (_, size, weight) in &values {
            total += weight;
            sums.push(total);
            bytes.push(bytes.last().copied().unwrap_or(0) + size);
        }
        let capacity: u64 = bytes[bytes.len() - 1] / 10;
        let best = sums[bytes.partition_point(|bytes| *bytes <= capacity) - 1];

        let mut index = Index::new(capacity);
        for _ in 0..40_000 {
            let point = f64::from(draw()) / f64::from(u32::MAX) * total;
            let (hash, bytes, _) = values[sums.partition_point(|sum| *sum < point)];
            index.note_read(&hash);
            let reads = index.reads(&hash);
            if index.get(&hash).is_none()
                && let Some(offset) = index.find_room(bytes, reads)
            {
                index.insert(hash, Extent { offset, bytes, length: 0, slot: 0, reads });
            }
        }
        let mut end = 0;
        for (_, extent) in index.starting_in(0, u64::MAX) {
            assert!(extent.offset >= end && extent.offset + extent.bytes <= capacity);
            end = extent.offset + extent.bytes;
        }
        let kept: f64 = values.iter().filter(|(hash, ..)| index.get(hash).is_some()).map(|value| value.2).sum();
        assert!((best - kept) / total < 0.03, "{kept} of {best}");
    }
}
