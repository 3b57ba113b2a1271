//! A record, and the form in which tables store it: a short value inline, a long one as its hash and its place.

use bytes::Bytes;

use crate::limits::INLINE_BYTES_MAX;

/// A live record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Index of the entry that wrote it.
    pub mod_index: u64,
    /// Its value.
    pub value: Bytes,
}

/// BLAKE3 of a long value.
pub type ValueHash = [u8; 32];

/// Position of an item in the value files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    /// Number of the file.
    pub file: u32,
    /// Offset of the item's header.
    pub offset: u32,
}

/// The place of a long value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Storage<'a> {
    /// In a value file.
    File(Location),
    /// In memory.
    Memory(&'a Bytes),
    /// On other nodes: its namespace is in cache mode.
    Absent,
}

/// A stored value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Value<'a> {
    /// One of up to [`INLINE_BYTES_MAX`].
    Inline(&'a [u8]),
    /// A longer one.
    Long {
        /// Its bytes.
        length: u32,
        /// Its hash, with which every read is checked.
        hash: &'a ValueHash,
        /// Its place.
        place: Storage<'a>,
    },
}

/// A stored record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'a> {
    /// Index of the log entry that wrote it.
    pub mod_index: u64,
    /// Its value.
    pub value: Value<'a>,
}

impl<'a> Entry<'a> {
    /// The stored form of a record in memory. `hash` receives the hash of a long value.
    pub fn of(record: &'a Record, hash: &'a mut ValueHash) -> Self {
        let value = if record.value.len() <= INLINE_BYTES_MAX {
            Value::Inline(&record.value)
        } else {
            *hash = *blake3::hash(&record.value).as_bytes();
            let length = u32::try_from(record.value.len()).expect("values are bounded");
            Value::Long { length, hash, place: Storage::Memory(&record.value) }
        };
        Self { mod_index: record.mod_index, value }
    }

    /// Bytes of its value.
    pub fn length(&self) -> usize {
        match self.value {
            Value::Inline(value) => value.len(),
            Value::Long { length, .. } => length as usize,
        }
    }

    /// The place of its value, if that is long.
    pub fn place(&self) -> Option<Storage<'a>> {
        if let Value::Long { place, .. } = self.value { Some(place) } else { None }
    }

    /// The same record, with a long value at another place.
    #[must_use]
    pub fn moved_to(mut self, to: Storage<'a>) -> Self {
        if let Value::Long { place, .. } = &mut self.value {
            *place = to;
        }
        self
    }

    /// Is this its long value?
    pub fn has_long_value(&self, value: &[u8]) -> bool {
        matches!(self.value, Value::Long { hash, .. } if blake3::hash(value) == *hash)
    }
}
