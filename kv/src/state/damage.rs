//! The damaged records of one state that were found and are not repaired yet.
//!
//! Invariant: at most [`DAMAGED_KEYS_MAX`] keys are kept. Further records are found again by the scrub.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::limits::{DAMAGED_KEYS_LOGGED, DAMAGED_KEYS_MAX};
use crate::store::StoreError;

/// Known damage. Every failed read of a record reports here.
#[derive(Debug, Default)]
pub struct Damage {
    keys: Mutex<BTreeSet<Bytes>>,
    /// Numbers of damaged tables.
    tables: Mutex<BTreeSet<u32>>,
    /// The parity of one of them was not enough.
    is_beyond_repair: AtomicBool,
    repaired: AtomicU64,
}

impl Damage {
    /// Number of damaged records. A damaged table counts as one.
    pub fn count(&self) -> usize {
        let keys = self.keys.lock().len();
        keys + self.tables.lock().len()
    }

    /// Stored keys of the records whose long values are damaged.
    pub fn keys(&self) -> Vec<Bytes> {
        self.keys.lock().iter().cloned().collect()
    }

    /// Number of records that were repaired since the last call.
    pub fn take_repaired(&self) -> u64 {
        self.repaired.swap(0, Ordering::Relaxed)
    }

    /// Has a table more damage than its parity repairs? The keys in it are not known, so no copy of a record helps.
    pub fn is_beyond_repair(&self) -> bool {
        self.is_beyond_repair.load(Ordering::Relaxed)
    }

    pub(super) fn tables(&self) -> BTreeSet<u32> {
        self.tables.lock().clone()
    }

    pub(super) fn report(&self, key: &[u8], error: &StoreError) {
        let mut keys = self.keys.lock();
        let is_new = keys.len() < DAMAGED_KEYS_MAX && keys.insert(key.to_vec().into());
        let is_logged = is_new && keys.len() <= DAMAGED_KEYS_LOGGED;
        drop(keys);
        if is_logged {
            tracing::error!(key = %key.escape_ascii(), %error, "a stored record is unreadable: repairing it");
        }
    }

    pub(super) fn report_table(&self, number: u32, error: &StoreError) {
        if self.tables.lock().insert(number) {
            tracing::error!(%error, "a table is damaged: repairing it");
        }
    }

    pub(super) fn give_up(&self, error: &StoreError) {
        if !self.is_beyond_repair.swap(true, Ordering::Relaxed) {
            tracing::error!(%error, "a table cannot be repaired: this node needs a new state");
        }
    }

    pub(super) fn clear_table(&self, number: u32, is_repaired: bool) {
        self.repaired.fetch_add(is_repaired.into(), Ordering::Relaxed);
        self.tables.lock().remove(&number);
    }

    pub(super) fn clear(&self, key: &[u8]) {
        self.keys.lock().remove(key);
    }

    pub(super) fn note_repaired(&self, key: &[u8]) {
        self.repaired.fetch_add(1, Ordering::Relaxed);
        self.clear(key);
    }
}
