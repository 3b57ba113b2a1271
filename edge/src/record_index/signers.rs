//! The record-signing keys that this machine knows.
//!
//! The machine gets the first key when it enrols. The store's record `signers` names the later keys, each signed by the
//! one before, so this machine finds the newest key even after a long time offline. It stores the keys that it has
//! learnt in its data directory: from then on an earlier key cannot name another successor.
//! Invariant: the newest list is read before any record that the newest key signed.

use std::sync::Arc;

use cinnabar_authority_api::{RecordKey, Verifier};
use cinnabar_kv::state::{Changes, State};

use super::RecordIndex;

#[cfg(test)]
mod tests;

impl RecordIndex {
    /// Learns record-signing keys from these entries. True if a key has ended: everything must then be read again,
    /// because records that it signed after its end are no longer valid.
    pub(super) fn learn_from(&self, entries: &[Arc<Changes>]) -> bool {
        let name = RecordKey::Signers.to_bytes();
        let changes = entries.iter().flat_map(|entry| &entry.changes).filter(|change| change.key == name);
        let ended = changes.filter_map(|change| change.value.as_deref()).filter(|record| self.learn(record));
        // `count` visits every record, so all of them are learnt.
        ended.count() > 0
    }

    /// The same from a copy of the store.
    pub(super) fn learn_stored(&self, copy: &State) {
        let found = copy.get(&RecordKey::Signers.to_bytes());
        if let Some(record) = found.ok().and_then(|found| found.record) {
            self.learn(&record.value);
        }
    }

    fn learn(&self, record: &[u8]) -> bool {
        let known = self.shared.verifier.load_full();
        let learnt = match known.learn(record) {
            Ok(learnt) if learnt.signers() == known.signers() => return false,
            Ok(learnt) => learnt,
            Err(error) => {
                tracing::error!(%error, "the record of the signing keys is refused: the known keys stay");
                crate::metrics::rejected("signers", error.reason()).increment(1);
                return false;
            }
        };
        if let Err(error) = self.shared.file.save_signers(record) {
            tracing::error!(%error, "cannot save the signing keys: a restart would lose some");
        }
        tracing::info!(keys = learnt.signers().keys.len(), "the keys that sign records have changed");
        let ended =
            |verifier: &Verifier| verifier.signers().keys.iter().filter(|key| key.end.index() < u64::MAX).count();
        let has_ended = ended(&learnt) > ended(&known);
        self.shared.verifier.store(learnt.into());
        has_ended
    }
}
