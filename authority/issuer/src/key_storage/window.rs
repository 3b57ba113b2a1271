//! Limits the time for which each system secret key is in memory.
//!
//! Invariant: no key is returned after its deadline; the clock decides this, not the timer. The timer's task wipes the
//! memory even if nobody asks for a key. Passphrases do not stay in memory. The keys that Argon2 made from them do, to
//! seal the next generation, and are wiped with the system secret key.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_abe::SystemSecretKey;
use cinnabar_abe::seal::{PassphraseKey, Recipient, RecipientInfo};
use cinnabar_authority_api::Generation;
use cinnabar_runtime::Clock;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::KeyStorageError;

/// The secret key of a generation, with data from its file.
pub struct OpenKey {
    pub generation: Generation,
    pub secret: SystemSecretKey,
    /// The generation's public key, encoded.
    pub public: Vec<u8>,
    /// Recipients of the file.
    pub recipients: Vec<RecipientInfo>,
    /// The keys of the passphrases that opened it.
    pub passphrases: Vec<Arc<PassphraseKey>>,
}

impl OpenKey {
    /// The same recipients, for sealing another file.
    pub fn recipients_again(&self) -> Vec<Recipient<'_>> {
        let operators = self.recipients.iter().filter_map(|recipient| match recipient {
            RecipientInfo::Operator(key) => Some(Recipient::Operator(*key)),
            RecipientInfo::Passphrase(_) => None,
        });
        operators.chain(self.passphrases.iter().map(|key| Recipient::PassphraseKey(key))).collect()
    }

    /// Adds the passphrases that opened the same file before.
    fn add_passphrases(&mut self, before: &Self) {
        for key in &before.passphrases {
            if !self.passphrases.contains(key) {
                self.passphrases.push(key.clone());
            }
        }
    }
}

pub(super) struct Window {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

/// The open keys, each with its deadline.
#[derive(Default)]
struct State {
    /// By generation, ascending.
    keys: Vec<(Instant, Arc<OpenKey>)>,
    timer: Option<AbortOnDropHandle<()>>,
}

impl Window {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, state: Mutex::default() }
    }

    /// Keeps keys in memory for `time`. For a key that is open already, the new deadline applies; other generations
    /// keep theirs.
    pub fn open(self: &Arc<Self>, keys: Vec<OpenKey>, time: Duration, runtime: &Handle) {
        let now = self.clock.now();
        let until = now + time;
        let mut state = self.state.lock();
        state.close(now);
        for mut key in keys {
            if let Some(at) = state.keys.iter().position(|(_, known)| known.generation == key.generation) {
                key.add_passphrases(&state.keys.remove(at).1);
            }
            state.keys.push((until, Arc::new(key)));
        }
        state.keys.sort_unstable_by_key(|(_, key)| key.generation);
        // A weak reference: when the key storage is dropped, its keys are wiped immediately, not when the timer ends.
        let window = Arc::downgrade(self);
        let timer = runtime.spawn(async move {
            while let Some(next) = window.upgrade().and_then(|window| window.next_deadline()) {
                tokio::time::sleep_until(next).await;
                if let Some(window) = window.upgrade() {
                    window.close_at(next);
                }
            }
        });
        state.timer = Some(AbortOnDropHandle::new(timer));
    }

    pub fn close(&self) {
        *self.state.lock() = State::default();
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.state.lock().keys.iter().map(|(until, _)| *until).min()
    }

    /// Wipes the keys that end at a deadline, even if the clock has not reached it.
    fn close_at(&self, deadline: Instant) {
        let mut state = self.state.lock();
        let before = state.keys.len();
        state.close(deadline.max(self.clock.now()));
        let left = state.keys.len();
        if left < before {
            tracing::info!(still_open = left, "unseal period ended: system secret keys are sealed");
        }
    }

    /// Adds the key of a new generation, for as long as the others are open.
    pub fn add(&self, key: OpenKey) {
        let mut state = self.open_now();
        if let Some(until) = state.last_deadline() {
            state.keys.push((until, Arc::new(key)));
            state.keys.sort_unstable_by_key(|(_, key)| key.generation);
        }
    }

    pub fn forget(&self, generation: Generation) {
        self.state.lock().keys.retain(|(_, key)| key.generation != generation);
    }

    pub fn key(&self, generation: Generation) -> Result<Arc<OpenKey>, KeyStorageError> {
        let state = self.open_now();
        let key = state.keys.iter().find(|(_, key)| key.generation == generation);
        match key {
            Some((_, key)) => Ok(key.clone()),
            None if state.keys.is_empty() => Err(KeyStorageError::Sealed),
            None => Err(KeyStorageError::NoGeneration(generation)),
        }
    }

    /// All keys that are open.
    pub fn keys(&self) -> Vec<Arc<OpenKey>> {
        self.open_now().keys.iter().map(|(_, key)| key.clone()).collect()
    }

    /// Remaining time of the key that is open the longest; none while all are sealed.
    pub fn remaining(&self) -> Option<Duration> {
        let now = self.clock.now();
        self.open_now().last_deadline().map(|last| last.saturating_duration_since(now))
    }

    /// Wipes the keys whose deadline has passed, and returns the state.
    fn open_now(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        state.close(self.clock.now());
        state
    }

    #[cfg(test)]
    pub fn holds_keys(&self) -> bool {
        !self.state.lock().keys.is_empty()
    }
}

impl State {
    /// Wipes the keys whose deadline has passed.
    fn close(&mut self, now: Instant) {
        self.keys.retain(|(until, _)| *until > now);
    }

    fn last_deadline(&self) -> Option<Instant> {
        self.keys.iter().map(|(until, _)| *until).max()
    }
}
