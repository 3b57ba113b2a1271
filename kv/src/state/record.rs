//! Reads stored records: heads from the engine, long values from the value files.
//!
//! Head, under `space | key`: `mod index u64 | value length u32 | digest 32`, then the value itself or, for one in a
//! value file, `file u32 | offset u32 | crc32c u32` over the engine's key and all before. The digest covers key, index
//! and value: the state hash adds it up, and every read checks it. The checksum lets a write trust the head of the
//! record that it replaces without reading the value. Either also finds the position of a single flipped bit in the
//! engine, so that the head can still be used.

use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::limits::RECORD_BYTES_MAX;

use super::damage::Damage;
use super::hash::{Digest, Space, digest};
use super::values::{Item, Location, ValueFiles, item_bytes};
use crate::limits::INLINE_BYTES_MAX;
use crate::store::{Engine, StoreError};

const HEAD_BYTES: usize = 44;
const DIGEST_OFFSET: usize = 12;
const LOCATION_BYTES: usize = 12;

const _: () = assert!(LOCATION_BYTES <= INLINE_BYTES_MAX);

/// A live record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Index of the entry that wrote it.
    pub mod_index: u64,
    /// Its value.
    pub value: Bytes,
}

/// The head of a record, without the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// Index of the entry that wrote it.
    pub mod_index: u64,
    /// Bytes of the value.
    pub length: usize,
    /// See [`digest`].
    pub digest: Digest,
}

/// The part of a stored record after its head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Body<'a> {
    /// The value.
    Inline(&'a [u8]),
    /// Location of the value.
    InFile(Location),
}

/// The engine's key of a record's head.
pub fn head_key(space: Space, key: &[u8]) -> Vec<u8> {
    [&[space as u8], key].concat()
}

fn damaged(problem: impl Into<String>) -> StoreError {
    StoreError::Damaged { what: "record", problem: problem.into() }
}

fn checksum(head_key: &[u8], bytes: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(head_key), bytes).to_le_bytes()
}

impl Head {
    /// The head of a record with this digest.
    pub fn of(record: &Record, digest: Digest) -> Self {
        Self { mod_index: record.mod_index, length: record.value.len(), digest }
    }

    /// The bytes that the engine stores under `head_key`.
    pub fn encode(&self, head_key: &[u8], body: Body<'_>) -> Vec<u8> {
        let inline = if let Body::Inline(value) = body { value.len() } else { LOCATION_BYTES };
        let mut out = Vec::with_capacity(HEAD_BYTES + inline);
        out.extend(self.mod_index.to_le_bytes());
        out.extend(u32::try_from(self.length).expect("values are bounded").to_le_bytes());
        out.extend(self.digest);
        match body {
            Body::Inline(value) => out.extend_from_slice(value),
            Body::InFile(at) => {
                out.extend(at.file.to_le_bytes());
                out.extend(at.offset.to_le_bytes());
                out.extend(checksum(head_key, &out));
            }
        }
        out
    }

    /// Reads the output of [`Head::encode`]. The head can be trusted if the value is in a file; otherwise only after
    /// [`Head::matches`].
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if the bytes do not follow the format.
    pub fn parse<'a>(head_key: &[u8], bytes: &'a [u8]) -> Result<(Self, Body<'a>), StoreError> {
        let (head, rest) = bytes.split_at_checked(HEAD_BYTES).ok_or_else(|| damaged("too short"))?;
        let mod_index = u64::from_le_bytes(head[..8].try_into().expect("eight bytes"));
        let length = u32::from_le_bytes(head[8..12].try_into().expect("four bytes")) as usize;
        let head = Self { mod_index, length, digest: head[DIGEST_OFFSET..].try_into().expect("thirty-two bytes") };
        if rest.len() == head.length {
            return Ok((head, Body::Inline(rest)));
        }
        if rest.len() != LOCATION_BYTES || head.length > RECORD_BYTES_MAX {
            return Err(damaged("length differs from its header"));
        }
        if rest[8..] != checksum(head_key, &bytes[..HEAD_BYTES + 8]) {
            return Err(damaged("checksum mismatch"));
        }
        let number = |at: usize| u32::from_le_bytes(rest[at..at + 4].try_into().expect("four bytes"));
        Ok((head, Body::InFile(Location { file: number(0), offset: number(4) })))
    }

    /// Is this the record's key and value?
    pub fn matches(&self, item: Item<'_>) -> bool {
        item.value.len() == self.length && digest(item.space, item.key, self.mod_index, item.value) == self.digest
    }
}

/// The head in an engine's bytes, and the location of its value unless that is inline.
fn checked(space: Space, key: &[u8], bytes: &[u8]) -> Result<(Head, Option<Location>), StoreError> {
    match Head::parse(&head_key(space, key), bytes)? {
        (head, Body::InFile(at)) => Ok((head, Some(at))),
        (head, Body::Inline(value)) if head.matches(Item { space, key, value }) => Ok((head, None)),
        _ => Err(damaged("digest mismatch")),
    }
}

/// An engine's bytes before a single bit flipped, if that is the damage.
fn unflipped(space: Space, key: &[u8], bytes: &[u8]) -> Option<Vec<u8>> {
    if bytes.len() > HEAD_BYTES + INLINE_BYTES_MAX {
        return None;
    }
    (0..bytes.len() * 8).find_map(|bit| {
        let mut candidate = bytes.to_vec();
        candidate[bit / 8] ^= 1 << (bit % 8);
        checked(space, key, &candidate).is_ok().then_some(candidate)
    })
}

/// The stored records. An engine without a directory has no value files, and stores every value itself.
#[derive(Debug, Clone)]
pub struct Records {
    /// The engine.
    pub engine: Arc<dyn Engine>,
    /// The value files.
    pub files: Option<Arc<ValueFiles>>,
    /// The records that could not be read.
    pub damage: Arc<Damage>,
}

impl Records {
    /// Reads a record and checks its digest. If the file of its value was removed in the meantime, the head has
    /// changed, too, and the record is read again.
    ///
    /// # Errors
    /// Errors of the engine or the files, or [`StoreError::Damaged`] if the stored bytes are damaged.
    pub fn read(&self, space: Space, key: &[u8]) -> Result<Option<(Head, Record)>, StoreError> {
        self.complete(space, key, self.stored(space, key)?)
    }

    fn stored(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.engine.get(&head_key(space, key)).inspect_err(|error| self.damage.report(space, key, error))
    }

    /// As [`Records::read`], with the bytes that the engine had for the key a moment ago.
    ///
    /// # Errors
    /// As [`Records::read`].
    pub fn complete(
        &self,
        space: Space,
        key: &[u8],
        stored: Option<Bytes>,
    ) -> Result<Option<(Head, Record)>, StoreError> {
        self.with_value(space, key, stored).inspect_err(|error| self.damage.report(space, key, error))
    }

    fn with_value(
        &self,
        space: Space,
        key: &[u8],
        mut stored: Option<Bytes>,
    ) -> Result<Option<(Head, Record)>, StoreError> {
        let head_key = head_key(space, key);
        while let Some(bytes) = &stored {
            let (head, body) = Head::parse(&head_key, bytes)?;
            let value = match (body, &self.files) {
                (Body::Inline(value), _) => Some(Bytes::copy_from_slice(value)),
                (Body::InFile(at), Some(files)) => {
                    // Only the value is read: the cache counts nothing else.
                    let at = Location { offset: at.offset.saturating_add(item_bytes(key, 0)), ..at };
                    files.read(at, u32::try_from(head.length).expect("parsed above"))?.map(Bytes::from)
                }
                (Body::InFile(_), None) => None,
            };
            if let Some(value) = value.filter(|value| head.matches(Item { space, key, value })) {
                return Ok(Some((head, Record { mod_index: head.mod_index, value })));
            }
            let again = self.engine.get(&head_key)?;
            if again == stored {
                return Err(damaged(match (body, &self.files) {
                    (Body::InFile(at), Some(files)) => {
                        format!("digest mismatch in {} at byte {}", files.path(at.file).display(), at.offset)
                    }
                    _ => "digest mismatch".to_owned(),
                }));
            }
            stored = again;
        }
        Ok(None)
    }

    /// Reads and checks only a record's head.
    ///
    /// # Errors
    /// As [`Records::read`].
    pub fn head(&self, space: Space, key: &[u8]) -> Result<Option<Head>, StoreError> {
        let Some(bytes) = self.stored(space, key)? else { return Ok(None) };
        Ok(Some(self.head_in(space, key, &bytes)?.0))
    }

    /// The checked head in these bytes of the engine, and the location of its value unless that is inline. A single
    /// flipped bit is reported, and corrected in the result.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] for any other damage.
    pub fn head_in(&self, space: Space, key: &[u8], bytes: &[u8]) -> Result<(Head, Option<Location>), StoreError> {
        checked(space, key, bytes).or_else(|error| {
            self.damage.report(space, key, &error);
            checked(space, key, &unflipped(space, key, bytes).ok_or(error)?)
        })
    }

    /// A damaged record as it was written, if a single bit in the engine has flipped.
    pub fn corrected(&self, key: &[u8]) -> Option<Record> {
        let bytes = unflipped(Space::Record, key, &self.stored(Space::Record, key).ok()??)?;
        Some(self.with_value(Space::Record, key, Some(bytes.into())).ok()??.1)
    }

    /// Does the engine have this digest for the key? The rest of the head may be damaged.
    pub fn has_digest(&self, key: &[u8], digest: &Digest) -> bool {
        let Ok(Some(bytes)) = self.stored(Space::Record, key) else { return false };
        bytes.get(DIGEST_OFFSET..HEAD_BYTES) == Some(&digest[..])
            || self.head_in(Space::Record, key, &bytes).is_ok_and(|(head, _)| head.digest == *digest)
    }

    /// Returns once every committed batch is on disk; removes the value files that are no longer needed then.
    ///
    /// # Errors
    /// Errors of the engine or I/O errors; the process must then end.
    pub fn make_durable(&self) -> Result<(), StoreError> {
        match &self.files {
            Some(files) => files.remove_unused(|| self.engine.make_durable()),
            None => self.engine.make_durable(),
        }
    }
}
