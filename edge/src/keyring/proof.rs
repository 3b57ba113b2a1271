//! The proof that this machine's attribute key of the active generation works.
//!
//! Flow: a generation becomes active. The keyring opens each policy key of it that the machine's attributes satisfy. If
//! all of them open, the machine's reports name the generation. The authority destroys the older generation when every
//! machine has reported this, and nothing is wrapped to its policy keys any more.
//!
//! Invariant: the proof is withdrawn as soon as a later policy key of the generation does not open.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use cinnabar_authority_api::Generation;

use super::Keyring;

/// Result of the last search for policy keys.
#[derive(Default)]
pub(super) struct Proof {
    proven: AtomicU32,
    failed: AtomicUsize,
}

impl Proof {
    /// Stores the result after all policy keys were tried; `failed` of this generation did not open.
    pub(super) fn end(&self, generation: Generation, failed: usize) {
        let proven = if failed == 0 { generation.get() } else { 0 };
        self.failed.store(failed, Ordering::Relaxed);
        if self.proven.swap(proven, Ordering::Relaxed) < proven {
            tracing::info!(generation = proven, "this machine opens its policy keys of this generation");
        }
    }
}

impl Keyring {
    /// The newest generation whose policy keys all open, as far as this machine satisfies their policies; 0 for none.
    pub fn proven_generation(&self) -> u32 {
        self.shared.proof.proven.load(Ordering::Relaxed)
    }

    /// Number of policy keys of the active generation that should open and do not.
    pub fn unproven(&self) -> usize {
        self.shared.proof.failed.load(Ordering::Relaxed)
    }

    /// The active generation, if this machine has its records and an attribute key of it.
    pub(super) fn provable(&self) -> Option<Generation> {
        let active = self.shared.record_index.active_generation();
        active.filter(|generation| self.could_look() && self.machine_key(*generation).is_ok())
    }
}
