//! Search for damaged records in a state, and their repair. All of this blocks.
//!
//! Invariant: a repair stores only bytes whose hash this node's tables or manifest already have. So it changes neither
//! a `mod_index` nor the state hash, whatever the source of the bytes is.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::damage::Damage;
use super::record::{Record, Storage, Value};
use super::runs::Layer;
use super::{State, sstable_file};
use crate::limits::{DAMAGED_KEYS_MAX, REPAIR_RECORDS};
use crate::store::StoreError;

impl State {
    /// The damage that was found.
    pub fn damage(&self) -> &Damage {
        &self.damage
    }

    /// Replaces long values by those of these copies that have the stored hash, and ignores the others. Returns when
    /// they are on disk.
    ///
    /// # Errors
    /// The flusher's error; the process must then end.
    pub fn repair(&self, copies: BTreeMap<Bytes, Record>) -> Result<(), StoreError> {
        if copies.is_empty() { Ok(()) } else { self.flusher.repair(copies) }
    }

    /// Repairs tables from their parity, and long values from the cache. Clears the reports of keys that were
    /// overwritten or deleted.
    ///
    /// # Errors
    /// As [`State::repair`].
    pub fn repair_locally(&self) -> Result<(), StoreError> {
        if !self.damage.tables().is_empty() {
            self.flusher.repair(BTreeMap::new())?;
        }
        for keys in self.damage.keys().chunks(REPAIR_RECORDS) {
            let (snapshot, mut copies) = (self.snapshot(), BTreeMap::new());
            for key in keys {
                let Ok(entry) = snapshot.entry(key) else { continue };
                match entry.filter(|entry| snapshot.value(key, *entry).is_err()) {
                    None => self.damage.clear(key),
                    Some(entry) => {
                        let Value::Long { hash, .. } = entry.value else { continue };
                        let copy = self.cache.peek(hash).map(|value| Record { mod_index: entry.mod_index, value });
                        copies.extend(copy.map(|copy| (key.clone(), copy)));
                    }
                }
            }
            self.repair(copies)?;
        }
        Ok(())
    }

    /// Checks the stored records from the key `from` on, until it has read `bytes_max`, and the files of the tables
    /// that end among them. Returns the number of checked records, and the key to continue from unless it is done.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] for a table, which was reported.
    pub fn scrub(&self, from: &[u8], bytes_max: u64) -> Result<(u64, Option<Vec<u8>>), StoreError> {
        let (snapshot, mut next, mut records, mut bytes) = (self.snapshot(), None, 0, 0);
        snapshot.each(b"", from, |key, entry| {
            // Damage that cannot be reported now must not be passed.
            if bytes >= bytes_max || entry.place().is_some() && self.damage.count() >= DAMAGED_KEYS_MAX {
                next = Some(key.to_vec());
                return Ok::<_, StoreError>(false);
            }
            if let Some(Storage::File(_)) = entry.place() {
                let _ = snapshot.value(key, entry);
            }
            (records, bytes) = (records + 1, bytes + (key.len() + entry.length()) as u64);
            Ok(true)
        })?;
        let is_passed = |last: &[u8]| last >= from && next.as_deref().is_none_or(|next| last < next);
        for table in snapshot.tables.layers.iter().flat_map(Layer::tables) {
            // A file that cannot be opened was merged in the meantime.
            if let Some((dir, file)) = self.engine.dir().zip(table.file())
                && is_passed(&table.index.last_key)
                && let Err(error @ StoreError::Damaged { .. }) = sstable_file::check(dir, file)
            {
                self.damage.report_table(file.number, &error);
            }
        }
        Ok((records, next))
    }
}
