//! The proof that this machine works without an older generation.
//!
//! Flow: a generation becomes active. Every policy key that this machine can decrypt with its key of this generation is
//! decrypted again through this generation only, a few at a time, and replaces the one in memory. When all are done,
//! the machine's reports name the generation. The authority destroys the older generation when every machine has
//! reported this.
//!
//! Invariant: a decrypted key is removed from memory only after the same key was decrypted again, so no request waits
//! or fails.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use cinnabar_abe::AttributeKey;
use cinnabar_authority_api::Generation;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{KeyUnavailable, Keyring, Opening, PolicyKey, policy_key};
use crate::limits::{REOPENED_AT_ONCE, REOPENED_IN_A_ROW};
use crate::record_index::PolicyView;

/// Progress of the proof.
#[derive(Default)]
pub(super) struct Proof {
    shown: Mutex<OpenedPolicies>,
    proven: AtomicU32,
    waiting: AtomicUsize,
}

/// Policy keys that were opened through a generation.
#[derive(Default)]
struct OpenedPolicies {
    generation: u32,
    policies: HashSet<PolicyKey>,
}

impl Proof {
    /// Notes that a policy key was opened through a generation; only the newest generation matters.
    pub(super) fn note(&self, policy: PolicyKey, generation: Generation) {
        let mut shown = self.shown.lock();
        if generation.get() > shown.generation {
            *shown = OpenedPolicies { generation: generation.get(), policies: HashSet::new() };
        }
        if generation.get() == shown.generation {
            shown.policies.insert(policy);
        }
    }

    /// The policies that were not opened through this generation yet.
    fn left(&self, generation: Generation, mut policies: Vec<Arc<PolicyView>>) -> Vec<Arc<PolicyView>> {
        let mut shown = self.shown.lock();
        if shown.generation != generation.get() {
            *shown = OpenedPolicies { generation: generation.get(), policies: HashSet::new() };
        }
        let wanted: HashSet<PolicyKey> = policies.iter().map(|policy| policy_key(policy)).collect();
        shown.policies.retain(|policy| wanted.contains(policy));
        policies.retain(|policy| !shown.policies.contains(&policy_key(policy)));
        policies
    }

    /// Stores the result after all policies were tried. `waiting` is the number of those that open only through an
    /// older generation.
    fn end(&self, generation: Generation, waiting: usize) {
        let before = self.proven.load(Ordering::Relaxed);
        let proven = match waiting {
            0 => generation.get(),
            _ if before < generation.get() => before,
            _ => 0,
        };
        self.proven.store(proven, Ordering::Relaxed);
        if proven > before {
            tracing::info!(generation = proven, "every policy key of this machine opens through this generation");
        }
        if self.waiting.swap(waiting, Ordering::Relaxed) != waiting && waiting > 0 {
            tracing::warn!(%generation, waiting, "policy keys do not open through the active generation, but through an older one");
        }
    }
}

impl Keyring {
    /// The newest generation whose key is enough to open all of this machine's policy keys; 0 for none.
    pub fn proven_generation(&self) -> u32 {
        self.shared.proof.proven.load(Ordering::Relaxed)
    }

    /// Number of policy keys that open through an older generation, but not through the active one.
    pub fn unproven(&self) -> usize {
        self.shared.proof.waiting.load(Ordering::Relaxed)
    }

    /// Opens policy keys again through the active generation only, until all are done or `changes` has news.
    pub(super) async fn prove(&self, changes: &watch::Receiver<u64>) {
        let record_index = &self.shared.record_index;
        let Some(generation) = record_index.active_generation().filter(|_| self.could_look()) else { return };
        let Ok(key) = self.machine_key(generation) else { return };
        let mut policies = record_index.policies();
        policies.retain(|policy| policy.policy.is_satisfied_by(key.attributes()));
        let mut waiting = 0;
        for some in self.shared.proof.left(generation, policies).chunks(REOPENED_IN_A_ROW) {
            for few in some.chunks(REOPENED_AT_ONCE) {
                let opened: Vec<_> = few.iter().map(|policy| self.open_again(policy, &key, generation)).collect();
                waiting += join_all(opened).await.into_iter().filter(|is_done| !is_done).count();
            }
            if changes.has_changed().unwrap_or(true) {
                return;
            }
        }
        self.shared.proof.end(generation, waiting);
    }

    /// Opens a policy's key through this generation only; false if this fails and an older generation can still open
    /// it.
    async fn open_again(&self, policy: &PolicyView, key: &Arc<AttributeKey>, generation: Generation) -> bool {
        match self.decrypt_through(policy, Opening { key: key.clone(), generation }).await {
            Ok(opened) => {
                let name = policy_key(policy);
                // The previous key is wiped when the last request that uses it is done.
                if self.shared.policies.contains_key(&name) {
                    self.shared.policies.insert(name, opened);
                }
                true
            }
            Err(error) => {
                tracing::debug!(%error, policy = %policy.record.id.0, %generation, "cannot reopen a policy's key");
                let has_ciphertext = |opening: Opening| {
                    self.shared.record_index.ciphertext(&policy.reference(), opening.generation).is_ok()
                };
                let mut older = self.openings(policy).filter(|opening| opening.generation != generation);
                matches!(error, KeyUnavailable::NoCiphertext | KeyUnavailable::Rejected(_))
                    && !older.any(has_ciphertext)
            }
        }
    }
}
