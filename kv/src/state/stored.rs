//! The records on disk, as one manifest lists them: tables and value files.

use std::sync::Arc;

use bytes::Bytes;

use super::damage::Damage;
use super::record::{Entry, Location, Record, Storage, Value};
use super::runs::{self, Layer, Merge};
use super::sstable::HashedKey;
use super::values::{ValueFiles, item_bytes};
use crate::store::{Absent, StoreError};

/// The stored records. A state without a directory has its tables, and their long values, in memory.
#[derive(Debug, Default)]
pub struct Tables {
    /// The oldest first.
    pub layers: Vec<Layer>,
    /// The value files.
    pub files: ValueFiles,
    /// Every failed read reports here.
    pub damage: Arc<Damage>,
}

impl Tables {
    /// Reads an entry's value; one from a file is checked against its hash.
    ///
    /// # Errors
    /// I/O errors, [`StoreError::Damaged`], or [`StoreError::Absent`].
    pub fn value(&self, key: &[u8], entry: Entry<'_>) -> Result<Bytes, StoreError> {
        let (at, length) = match entry.value {
            Value::Inline(value) => return Ok(Bytes::copy_from_slice(value)),
            Value::Long { place: Storage::Memory(value), .. } => return Ok(value.clone()),
            Value::Long { place: Storage::Absent, hash, length } => {
                let absent = Absent { key: Bytes::copy_from_slice(key), hash: *hash, length: length as usize };
                return Err(StoreError::Absent(Box::new(absent)));
            }
            Value::Long { place: Storage::File(at), length, .. } => (at, length),
        };
        let read = || {
            let found =
                self.files.read(Location { offset: at.offset.saturating_add(item_bytes(key, 0)), ..at }, length);
            found?.filter(|value| entry.has_long_value(value)).map(Bytes::from).ok_or_else(|| {
                let problem =
                    format!("digest mismatch in {} at byte {}", self.files.path(at.file).display(), at.offset);
                StoreError::Damaged { what: "record", problem }
            })
        };
        read().inspect_err(|error| self.damage.report(key, error))
    }

    /// Reads a record.
    ///
    /// # Errors
    /// As [`Tables::value`].
    pub fn read(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        let Some(entry) = runs::get_in_layers(&self.layers, HashedKey::new(key))? else { return Ok(None) };
        Ok(Some(Record { mod_index: entry.mod_index, value: self.value(key, entry)? }))
    }

    /// Calls `each` with every key that starts with `prefix`, and its value, in order.
    ///
    /// # Errors
    /// As [`Tables::value`]; the first error of `each`.
    pub fn each_with_prefix(
        &self,
        prefix: &[u8],
        mut each: impl FnMut(&[u8], Bytes) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut merge = Merge::new(runs::sources(&self.layers, prefix))?;
        while let Some((key, entry)) = merge.next()?.filter(|(key, _)| key.starts_with(prefix)) {
            entry.map(|entry| each(key, self.value(key, entry)?)).transpose()?;
        }
        Ok(())
    }
}
