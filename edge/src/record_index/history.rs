//! The restore that this copy of the store comes from.
//!
//! A restored store can contain older versions of records than this machine has seen. The authority allows this with
//! the record `history`: it names the restored store, and has a number that grows with each restore. Flow:
//! [`RecordIndex::begun`] finds a new restore; all records are read again, and versions, heads and rejections start
//! with the restored state.
//!
//! Machines switch to the restored store one after the other, and one machine may have to sign for a certificate that
//! another has sent to the client. So names keep their old certificates until every machine has the restored ones
//! ([`PreviousCopy`]).
//!
//! Invariant: without such a record, this machine accepts no older versions. Records that were signed before the
//! restore and are not in the restored state stay refused ([`check`]): the store may have lost them, but nobody may
//! bring back some of them.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::records::History;
use cinnabar_authority_api::{CertId, Hostname, Kind, RecordKey, ZoneId};
use cinnabar_kv::state::{Changes, State};
use tokio::time::Instant;

use super::kept::{Kept, KeptHead, KeptHistory};
use super::standing::Standings;
use super::{CertRef, Inner, RecordIndex, Unusable};
use crate::limits::RESTORE_OVERLAP;

/// A new restore, with the head that the authority signed for its state.
pub(super) struct NewRestore {
    pub history: KeptHistory,
    head: KeptHead,
}

impl NewRestore {
    /// Remaining time for which names keep their old certificates. It ends on all machines at the same time, whenever
    /// they switched to the restored store.
    pub(super) fn overlap(&self, now_ms: u64) -> Duration {
        let since = Duration::from_millis(now_ms.saturating_sub(self.history.time_ms));
        RESTORE_OVERLAP.saturating_sub(since)
    }
}

/// Data of the previous copy. It also contains the copy before that one, as long as signatures are made for its
/// certificates.
pub(super) struct PreviousCopy {
    known: Inner,
    /// Time until which its certificates serve names that the restored store has, too.
    serves_until: Instant,
    /// Time until which signatures are made for its certificates.
    signs_until: Instant,
}

/// Refuses a record that was signed before the restore and written after it.
pub(super) fn check(history: Option<KeptHistory>, time_ms: u64, mod_index: u64) -> Result<(), Unusable> {
    match history {
        Some(history) if mod_index > history.index && time_ms < history.time_ms => {
            Err(Unusable::Lower("it was signed before the store was restored, and is not in the restored state"))
        }
        _ => Ok(()),
    }
}

/// Does an entry write the record of a restore?
pub(super) fn records_restore(entry: &Changes) -> bool {
    entry.changes.iter().any(|change| change.key == Kind::History.prefix())
}

impl RecordIndex {
    /// The restore that a copy comes from, if it is newer than all known ones.
    pub(super) fn begun(&self, copy: &State) -> Option<NewRestore> {
        let key = RecordKey::History.to_bytes();
        let record = copy.get(&key).ok()?.record?;
        let found = match self.shared.verifier.load().read_at::<History>(record.mod_index, &key, &record.value) {
            Ok(found) => found.live()?,
            Err(error) => {
                tracing::error!(%error, "the record of a restore is not the authority's");
                return None;
            }
        };
        // A record about another store came with the backup.
        let is_of_copy = copy.point().store.as_ref().is_some_and(|(_, store_id)| store_id.0 == found.store_id);
        let known = self.shared.inner.load().kept.history;
        if !is_of_copy || known.is_some_and(|known| known.number >= found.number) {
            return None;
        }
        let (number, index, time_ms) = (found.number, found.index, found.time_ms());
        let head = KeptHead { index, time_ms, chain_head: found.chain_head };
        Some(NewRestore { history: KeptHistory { number, index, time_ms }, head })
    }

    /// The certificates that served a name before a restore, while they are still used. None if the name was changed
    /// since, or if the restored store does not have their policy key.
    pub(super) fn serving_before(
        &self,
        host: &Hostname,
        found: &[(Hostname, CertRef)],
    ) -> Option<Vec<(Hostname, CertRef)>> {
        let inner = self.shared.inner.load();
        let before = inner.before.as_ref().filter(|before| self.shared.clock.now() < before.serves_until)?;
        let restored_ms = inner.kept.history?.time_ms;
        if found.iter().any(|(_, view)| view.cert.time_ms() > restored_ms) {
            return None;
        }
        let serving = self.serving_in(&before.known, host).ok()?;
        let is_kept = |view: &CertRef| {
            // The restored store may have made the same version again.
            let [now, then] = [&inner.world, &before.known.world].map(|world| world.policies.get(&view.cert.policy));
            now.zip(then).is_some_and(|(now, then)| now.record.public_key == then.record.public_key)
        };
        serving.iter().all(|(_, view)| is_kept(view)).then_some(serving)
    }

    /// A certificate with this public key, from a previous copy.
    pub(super) fn cert_before(&self, zone: &ZoneId, id: &CertId, spki_sha256: &[u8; 32]) -> Option<CertRef> {
        let inner = self.shared.inner.load();
        let copies = std::iter::successors(inner.before.as_ref(), |before| before.known.before.as_ref());
        let mut found = copies.filter_map(|before| self.cert_in(&before.known, zone, id).ok());
        found.find(|view| view.cert.spki_sha256 == *spki_sha256)
    }

    /// Drops the previous copy when it is no longer needed.
    pub(super) fn forget_before(&self) {
        let now = self.shared.clock.now();
        if self.shared.inner.load().before.as_ref().is_some_and(|before| before.signs_until <= now) {
            self.change(|inner| inner.before = None);
        }
    }
}

impl Inner {
    /// Keeps the known data when another copy replaces this one. `overlap` is set after a restore.
    pub(super) fn keep_before(&mut self, overlap: Option<Duration>, now: Instant) {
        let serves = self.before.as_ref().is_some_and(|before| now < before.serves_until);
        if self.followed == 0 || (overlap.is_none() && serves) {
            return;
        }
        let serves_until = now + overlap.unwrap_or_default();
        let signs_until = serves_until + RESTORE_OVERLAP;
        // Keeps one more copy and no older one: handshakes can outlast two restores that follow each other closely.
        let older = self.before.take().filter(|older| now < older.signs_until).map(|older| {
            let known = Self { before: None, ..older.known.clone() };
            Arc::new(PreviousCopy { known, ..*older })
        });
        let known = Self { before: older, ..self.clone() };
        self.before = Some(Arc::new(PreviousCopy { known, serves_until, signs_until }));
    }

    /// Removes the data from before the restore. `index` is the current index of the copy. A machine whose copy was
    /// covered continues to serve; another one waits for the next head.
    pub(super) fn begin(&mut self, begun: &NewRestore, index: u64) {
        let NewRestore { history, head } = *begun;
        tracing::warn!(number = history.number, index = history.index, "the store was restored: using its records");
        let covered = self.kept.covered;
        self.standings = Standings::default();
        self.world = self.world.restored();
        self.kept = Kept { head: Some(head), covered, generation: 0, refused: Vec::new(), history: Some(history) };
        self.head_to_check = Some(head);
        self.forked = false;
        self.kept_at = index;
    }
}
