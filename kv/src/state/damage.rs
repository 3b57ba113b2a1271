//! The damaged records of one state that were found and are not repaired yet.
//!
//! Invariant: at most [`DAMAGED_KEYS_MAX`] keys are kept. Further records are found again by the scrub.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use super::hash::Space;
use crate::limits::{DAMAGED_KEYS_LOGGED, DAMAGED_KEYS_MAX};
use crate::store::StoreError;

/// Known damage. Every failed read of a record reports here.
#[derive(Debug, Default)]
pub struct Damage {
    keys: Mutex<BTreeSet<Bytes>>,
    /// The engine cannot list a part of its keys.
    in_engine: AtomicBool,
    repaired: AtomicU64,
}

impl Damage {
    /// Number of damaged records. A damaged page of the engine counts as one.
    pub fn count(&self) -> usize {
        self.keys.lock().len() + usize::from(self.is_in_engine())
    }

    /// Stored keys of the damaged records.
    pub fn keys(&self) -> Vec<Bytes> {
        self.keys.lock().iter().cloned().collect()
    }

    /// Number of records that were repaired since the last call.
    pub fn take_repaired(&self) -> u64 {
        self.repaired.swap(0, Ordering::Relaxed)
    }

    pub(super) fn is_in_engine(&self) -> bool {
        self.in_engine.load(Ordering::Relaxed)
    }

    pub(super) fn report(&self, space: Space, key: &[u8], error: &StoreError) {
        let mut keys = self.keys.lock();
        // A session is read only at the start, which then fails.
        let is_new = space == Space::Record && keys.len() < DAMAGED_KEYS_MAX && keys.insert(key.to_vec().into());
        let is_logged = is_new && keys.len() <= DAMAGED_KEYS_LOGGED;
        drop(keys);
        if is_logged {
            tracing::error!(key = %key.escape_ascii(), %error, "a stored record is unreadable: repairing it");
        }
    }

    pub(super) fn report_engine(&self, error: &StoreError) {
        if !self.in_engine.swap(true, Ordering::Relaxed) {
            tracing::error!(%error, "a page of the storage engine is unreadable: this node needs a new state");
        }
    }

    pub(super) fn clear(&self, key: &[u8]) {
        self.keys.lock().remove(key);
    }

    pub(super) fn note_repaired(&self, key: &[u8]) {
        self.repaired.fetch_add(1, Ordering::Relaxed);
        self.clear(key);
    }
}
