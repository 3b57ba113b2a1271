//! Search for damaged records in a state, and their repair. All of this blocks.
//!
//! Invariant: a repair stores only the bytes whose digest this node's engine already has. So it changes neither a
//! `mod_index` nor the state hash, whatever the source of the bytes is.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::State;
use super::damage::Damage;
use super::hash::Space;
use super::record::{Record, head_key};
use crate::limits::{CHECKED_KEYS, DAMAGED_KEYS_MAX};
use crate::store::StoreError;

impl State {
    /// The damaged records that were found.
    pub fn damage(&self) -> &Damage {
        &self.records.damage
    }

    /// Replaces stored records by those of these copies that have the stored digest, and ignores the others. Returns
    /// when the engine has them.
    ///
    /// # Errors
    /// The flusher's error; the process must then end.
    pub fn repair(&self, copies: BTreeMap<Bytes, Record>) -> Result<(), StoreError> {
        self.flusher.repair(copies)
    }

    /// Clears the reports of these keys if they were overwritten or deleted. Repairs the others from the read cache, or
    /// by correcting a single bit in the engine, where that is possible.
    ///
    /// # Errors
    /// As [`State::repair`].
    pub fn repair_locally(&self, keys: &[Bytes]) -> Result<(), StoreError> {
        let mut copies = BTreeMap::new();
        for key in keys {
            if self.records.read(Space::Record, key).is_ok() {
                self.damage().clear(key);
                continue;
            }
            let cached = self.cache.peek(&key[..]).flatten().map(|cached| cached.record);
            if let Some(record) = cached.or_else(|| self.records.corrected(key)) {
                copies.insert(key.clone(), record);
            }
        }
        self.repair(copies)
    }

    /// Has the engine lost the digest of a damaged record? No copy of that record can be verified then.
    pub fn has_lost_digest(&self) -> bool {
        let is_lost = |key: &Bytes| self.records.head(Space::Record, key).is_err_and(|error| error.is_damage());
        self.damage().is_in_engine() || self.damage().keys().iter().any(is_lost)
    }

    /// Checks the stored records from the key `from` on, until it has read `bytes_max`; no scan stays open. Returns the
    /// number of checked records, and the key to continue from unless the end was reached.
    ///
    /// # Errors
    /// Errors of the engine.
    pub fn scrub(&self, from: &[u8], bytes_max: u64) -> Result<(u64, Option<Vec<u8>>), StoreError> {
        let (mut next, mut records, mut bytes) = (from.to_vec(), 0, 0);
        loop {
            let page = self.records.engine.range(&[Space::Record as u8], &head_key(Space::Record, &next), CHECKED_KEYS);
            let page = page.inspect_err(|error| {
                if error.is_damage() {
                    self.damage().report_engine(error);
                }
            })?;
            if page.is_empty() {
                return Ok((records, None));
            }
            for (stored_key, stored) in page {
                // Damage that cannot be reported now must not be passed.
                if bytes >= bytes_max || self.damage().count() >= DAMAGED_KEYS_MAX {
                    return Ok((records, Some(next)));
                }
                let key = &stored_key[1..];
                let stored_bytes = stored.len();
                let read = self.records.complete(Space::Record, key, Some(stored)).ok().flatten();
                bytes += (key.len() + read.map_or(0, |(head, _)| head.length).max(stored_bytes)) as u64;
                records += 1;
                next = [key, &[0][..]].concat();
            }
        }
    }
}
