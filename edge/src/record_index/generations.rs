//! Generations of the system key pair, from the records.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use cinnabar_authority_api::records::State;
use cinnabar_authority_api::{Generation, RecordKey};

use super::standing::key_hash;
use super::{Inner, RecordIndex};

impl RecordIndex {
    /// Generations that can still decrypt, the newest first.
    pub fn live_generations(&self) -> Vec<Generation> {
        self.shared.inner.load().world.live_generations().collect()
    }

    /// Generations for which a machine should have keys: all except destroyed ones.
    pub fn generations(&self) -> Vec<Generation> {
        let inner = self.shared.inner.load();
        let used = inner.world.systems.values().filter(|system| system.state != State::Destroyed);
        used.map(|system| system.generation).collect()
    }

    /// Every generation with the state that this machine uses.
    pub fn states(&self) -> BTreeMap<Generation, State> {
        let inner = self.shared.inner.load();
        inner.world.systems.values().map(|system| (system.generation, system.state)).collect()
    }

    /// The generation that encrypts.
    pub fn active_generation(&self) -> Option<Generation> {
        self.shared.inner.load().world.active()
    }

    /// Does a record say that the generation is destroyed?
    pub fn is_destroyed(&self, generation: Generation) -> bool {
        let inner = self.shared.inner.load();
        inner.world.systems.get(&generation).is_some_and(|system| system.state == State::Destroyed)
    }
}

impl Inner {
    /// Warnings about generations whose records are refused, for operators.
    pub(super) fn generation_alarms(&self) -> impl Iterator<Item = String> {
        self.world.refused.iter().map(move |generation| {
            let hash = key_hash(&RecordKey::System(*generation).to_bytes());
            let why = self.standings.refused(&hash).map_or_else(|| "it is missing".to_owned(), ToString::to_string);
            format!("generation {generation} of the system keys stays as it was: {why}")
        })
    }
}
