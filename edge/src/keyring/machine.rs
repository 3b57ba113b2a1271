//! This machine's attribute keys by generation, and the check whether they may be used.
//!
//! Invariant: a key is used only if it has no wildcard and only attributes that were issued in its generation, as the
//! machine's signed record says. A key with more attributes could open policies without anybody knowing it. A key with
//! fewer attributes is an earlier one: it remains in use because the record arrives before the new key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use arc_swap::ArcSwap;
use cinnabar_abe::AttributeKey;
use cinnabar_authority_api::Generation;
use cinnabar_authority_api::limits::LIVE_GENERATIONS_MAX;
use tokio::sync::watch;

use crate::record_index::MachineView;

/// Reason why an attribute key is not used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyRefused {
    /// There is no key of that generation.
    #[error("there is no attribute key of this generation")]
    Missing,
    /// It opens more than any issued key may.
    #[error("the attribute key has a wildcard, which is never issued")]
    Wildcard,
    /// According to the machine's record, other attributes were issued, or none.
    #[error("the attribute key differs from what this machine's signed record says was issued")]
    Differs,
}

/// The keys of one generation.
#[derive(Clone)]
struct GenerationKeys {
    newest: Arc<AttributeKey>,
    /// The previous key, until the record confirms the newest one.
    before: Option<Arc<AttributeKey>>,
}

type Keys = BTreeMap<Generation, GenerationKeys>;

/// This machine's attribute keys. Clones share them.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("MachineKeys({:?})", keys.load().keys().map(|key| key.get()).collect::<Vec<_>>())]
pub struct MachineKeys {
    keys: Arc<ArcSwap<Keys>>,
    changed: Arc<watch::Sender<u64>>,
    settled: Arc<AtomicBool>,
    /// The oldest generation in the file of keys; 0 while that is not known.
    stored: Arc<AtomicU32>,
}

fn check(key: &Arc<AttributeKey>, generation: Generation, me: &MachineView) -> Result<Arc<AttributeKey>, KeyRefused> {
    if key.attributes().wildcard_labels().next().is_some() {
        return Err(KeyRefused::Wildcard);
    }
    if me.was_issued(generation, key.attributes()) { Ok(key.clone()) } else { Err(KeyRefused::Differs) }
}

impl MachineKeys {
    /// Adds newly issued keys. Other generations keep their keys, because the authority may refuse a single generation.
    /// If there are more generations than a machine may have, the oldest of these others are dropped.
    pub fn take(&self, issued: BTreeMap<Generation, AttributeKey>) {
        let issued: Vec<_> = issued.into_iter().map(|(generation, key)| (generation, Arc::new(key))).collect();
        self.change(|keys| {
            for (generation, newest) in &issued {
                let before = keys.remove(generation).map(|held| held.before.unwrap_or(held.newest));
                keys.insert(*generation, GenerationKeys { newest: newest.clone(), before });
            }
            while keys.len() > LIVE_GENERATIONS_MAX {
                let is_new = |generation: &Generation| issued.iter().any(|(new, _)| new == generation);
                let Some(oldest) = keys.keys().copied().find(|generation| !is_new(generation)) else { break };
                keys.remove(&oldest);
            }
        });
    }

    /// Drops the keys of these generations; false if there are none. They are wiped when they are no longer in use.
    pub fn forget(&self, generations: &[Generation]) -> bool {
        let is_held = generations.iter().any(|generation| self.keys.load().contains_key(generation));
        if is_held {
            self.change(|keys| keys.retain(|generation, _| !generations.contains(generation)));
        }
        is_held
    }

    /// Drops the earlier keys of those generations whose newest key may be used.
    pub fn forget_earlier(&self, me: &MachineView) {
        let is_over = |generation: &Generation, held: &GenerationKeys| {
            held.before.is_some() && check(&held.newest, *generation, me).is_ok()
        };
        if self.keys.load().iter().any(|(generation, held)| is_over(generation, held)) {
            self.change(|keys| {
                for (generation, held) in keys {
                    if is_over(generation, held) {
                        held.before = None;
                    }
                }
            });
        }
    }

    fn change(&self, change: impl Fn(&mut Keys)) {
        self.keys.rcu(|keys| {
            let mut keys = Keys::clone(keys);
            change(&mut keys);
            keys
        });
        self.changed.send_modify(|count| *count += 1);
    }

    /// The newest key of each generation, even if it may not be used.
    pub fn newest(&self) -> BTreeMap<Generation, Arc<AttributeKey>> {
        self.keys.load().iter().map(|(generation, held)| (*generation, held.newest.clone())).collect()
    }

    /// The key of a generation, if it may be used.
    ///
    /// # Errors
    /// [`KeyRefused`].
    pub fn usable(&self, generation: Generation, me: &MachineView) -> Result<Arc<AttributeKey>, KeyRefused> {
        let keys = self.keys.load();
        let held = keys.get(&generation).ok_or(KeyRefused::Missing)?;
        let newest = check(&held.newest, generation, me);
        match &held.before {
            Some(before) if newest.is_err() => check(before, generation, me).or(newest),
            _ => newest,
        }
    }

    /// Notes the oldest generation in the file of keys, after the file was read or replaced.
    pub fn note_stored(&self, oldest: Option<Generation>) {
        self.stored.store(oldest.map_or(0, Generation::get), Ordering::Release);
    }

    /// The oldest generation with a key in memory or in the file; 0 while that is not known.
    pub fn oldest(&self) -> u32 {
        let held = self.keys.load().keys().next().map_or(0, |generation| generation.get());
        held.min(self.stored.load(Ordering::Acquire))
    }

    /// Notes that the keys of an earlier process are loaded, or may not be used.
    pub fn settle(&self) {
        if !self.settled.swap(true, Ordering::AcqRel) {
            self.changed.send_modify(|count| *count += 1);
        }
    }

    /// Was [`MachineKeys::settle`] called?
    pub fn is_settled(&self) -> bool {
        self.settled.load(Ordering::Acquire)
    }

    /// Counts replacements.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
}
