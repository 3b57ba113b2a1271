//! The state after one entry, which never changes: tables in memory over those on disk.

use std::sync::Arc;

use bytes::Bytes;

use super::meta::{Meta, Point};
use super::namespace::Namespaces;
use super::record::Entry;
use super::runs::{self, Merge, Run};
use super::sstable::HashedKey;
use super::stored::Tables;
use crate::store::StoreError;

/// The state after one entry. Its reads may wait for the disk, and fail with [`StoreError::Damaged`].
#[derive(Debug)]
pub struct Snapshot {
    /// Its point.
    pub point: Arc<Point>,
    /// Its namespaces.
    pub namespaces: Arc<Namespaces>,
    pub(super) meta: Arc<Meta>,
    /// The changes that are not in `tables`, the oldest first.
    pub(super) memory: Vec<Arc<Run>>,
    pub(super) tables: Arc<Tables>,
}

impl Snapshot {
    /// Index of its entry.
    pub fn index(&self) -> u64 {
        self.point.applied.index
    }

    /// Number of clients with a session.
    pub fn sessions(&self) -> u64 {
        self.meta.sessions
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory.iter().map(|run| runs::size(run)).sum()
    }

    /// Looks a stored key up.
    ///
    /// # Errors
    /// [`StoreError::Damaged`].
    pub fn entry(&self, key: &[u8]) -> Result<Option<Entry<'_>>, StoreError> {
        let key = HashedKey::new(key);
        for run in self.memory.iter().rev() {
            if let Some(entry) = runs::get(run, key)? {
                return Ok(entry);
            }
        }
        runs::get_in_layers(&self.tables.layers, key)
    }

    /// Prepares lookups of a few keys; returns for each whether it may exist. A lookup waits for the memory twice, for
    /// a bucket and for a block; here all keys wait together.
    pub fn prefetch<'k>(&self, keys: impl ExactSizeIterator<Item = &'k [u8]>) -> Vec<bool> {
        let mut may_exist = vec![false; keys.len()];
        let mut tables = Vec::with_capacity(keys.len() * (self.memory.len() + self.tables.layers.len()));
        for (n, key) in keys.map(HashedKey::new).enumerate() {
            let stored = self.tables.layers.iter().flat_map(|layer| layer.tables_for(key.bytes));
            self.memory.iter().filter_map(|run| runs::table_for(run, key.bytes)).chain(stored).for_each(|table| {
                table.prefetch_bucket(key);
                tables.push((n, table, key));
            });
        }
        tables.into_iter().for_each(|(n, table, key)| may_exist[n] |= table.may_have(key));
        may_exist
    }

    /// All stored keys from `from` on, with the deletions that still hide something.
    pub(super) fn merge(&self, from: &[u8]) -> Result<Merge<'_>, StoreError> {
        let memory = self.memory.iter().rev().map(|run| (&run[..], from));
        Merge::new(memory.chain(runs::sources(&self.tables.layers, from)))
    }

    /// Calls `each` with the stored keys that have a prefix, from `from` on, until it returns false.
    ///
    /// # Errors
    /// [`StoreError::Damaged`]; the first error of `each`.
    pub fn each<E: From<StoreError>>(
        &self,
        prefix: &[u8],
        from: &[u8],
        mut each: impl FnMut(&[u8], Entry<'_>) -> Result<bool, E>,
    ) -> Result<(), E> {
        let mut merge = self.merge(from.max(prefix))?;
        while let Some((key, entry)) = merge.next()?.filter(|(key, _)| key.starts_with(prefix))
            && entry.map_or(Ok(true), |entry| each(key, entry))?
        {}
        Ok(())
    }

    /// Reads the value of one of its entries from this node's tables and value files.
    ///
    /// # Errors
    /// I/O errors, [`StoreError::Damaged`], or [`StoreError::Absent`].
    pub fn value(&self, key: &[u8], entry: Entry<'_>) -> Result<Bytes, StoreError> {
        self.tables.value(key, entry)
    }

    /// At most `limit` stored keys with a prefix, from `from` on; at least 1.
    ///
    /// # Errors
    /// [`StoreError::Damaged`].
    pub fn keys_from(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Bytes>, StoreError> {
        let mut keys = Vec::new();
        self.each(prefix, from, |key, _| {
            keys.push(Bytes::copy_from_slice(key));
            Ok::<_, StoreError>(keys.len() < limit)
        })?;
        Ok(keys)
    }

    /// As [`Snapshot::keys_from`], with their values.
    ///
    /// # Errors
    /// As [`Snapshot::value`].
    pub fn records_from(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let mut records = Vec::new();
        self.each(prefix, from, |key, entry| {
            records.push((Bytes::copy_from_slice(key), self.value(key, entry)?));
            Ok::<_, StoreError>(records.len() < limit)
        })?;
        Ok(records)
    }
}
