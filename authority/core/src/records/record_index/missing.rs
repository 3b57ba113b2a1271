//! Missing records: they were deleted from the store without a tombstone, or replaced by a record that the authority
//! did not write. A record that returned unchanged counts, too, because edge nodes refuse it after a restore.
//!
//! Invariant: the content of a missing record stays in force, as it does at the edge nodes, and its next version can be
//! written.

use std::sync::Arc;

use cinnabar_authority_api::records::Revoked;
use cinnabar_authority_api::{Fingerprint, Kind, RecordError, RecordKey};
use tokio::sync::Notify;

use super::lookup::short_digest;
use super::{RecordIndex, Standing};

/// Digests of the keys that a scan has found.
#[derive(Debug, Default)]
pub struct Seen(Vec<[u8; 16]>);

impl Seen {
    /// Adds a key of the store.
    pub fn add(&mut self, key: &[u8]) {
        self.0.push(short_digest(key));
    }
}

impl RecordIndex {
    /// Notes that the store no longer has a record although there is no tombstone; returns whether the store had it
    /// before.
    pub fn lose(&mut self, key: &RecordKey) -> bool {
        if *key == RecordKey::Signers {
            self.signers_forged_at = 0;
        }
        let known = self.standing(key);
        let was_there = known.mod_index != 0;
        if known.version == 0 {
            self.standings.remove(key);
        } else if was_there {
            self.standings.insert(key, Standing { mod_index: 0, ..known });
            self.miss(key);
        }
        was_there
    }

    /// As [`RecordIndex::lose`], for every record that a scan of the whole store did not find at this index.
    pub fn lose_others(&mut self, mut seen: Seen, at_index: u64) {
        seen.0.sort_unstable();
        let is_seen = |key: &RecordKey| seen.0.binary_search(&short_digest(&key.to_bytes())).is_ok();
        let written = self.standings.iter().filter(|(_, known)| (1..=at_index).contains(&known.mod_index));
        let gone: Vec<RecordKey> = written.map(|(key, _)| key).filter(|key| !is_seen(key)).collect();
        for key in gone {
            self.lose(&key);
        }
        if !is_seen(&RecordKey::Signers) {
            self.signers_forged_at = 0;
        }
    }

    /// Notes that entry `mod_index` wrote a record that [`RecordIndex::take`] refused, so that the next version can
    /// overwrite it. The keys that signed records up to this entry must be known.
    pub fn refuse(&mut self, key: &RecordKey, why: &RecordError, mod_index: u64) {
        use RecordError::{Cluster, Length, Moved, Signature, Version};
        // A record with any other error may come from a newer version of the authority.
        let is_forged = matches!(why, Length(_) | Signature | Cluster(_) | Moved(_) | Version { .. });
        if !is_forged || mod_index <= self.standing(key).mod_index {
            return;
        }
        if *key == RecordKey::Signers {
            // The entry of the accepted record stays known: it determines up to which entry an ended key is valid.
            self.signers_forged_at = mod_index;
            return;
        }
        let known = self.standing(key);
        self.standings.insert(key, Standing { mod_index, is_replaced: true, ..known });
        if known.version > 0 {
            self.miss(key);
        }
        self.reach(mod_index);
    }

    /// Treats a record as an old one that somebody restored: it is written again, with a higher version than any that
    /// readers may know.
    pub fn doubt(&mut self, key: &RecordKey) {
        let known = self.standing(key);
        if known.mod_index > 0 {
            self.standings.insert(key, Standing { fingerprint: Fingerprint::default(), is_replaced: true, ..known });
            self.miss(key);
        }
    }

    /// Puts a revocation from before this process's start in force, if the store no longer has it.
    pub fn recall(&mut self, revoked: Revoked) {
        if !self.revoked.contains_key(&revoked.id) {
            self.miss(&RecordKey::Revoked(revoked.id.clone()));
            self.count_change(Kind::Revoked);
            self.put_revoked(revoked);
        }
    }

    /// The entry that wrote the store's present record under a key, even a refused one; 0 for none. Conditions of
    /// writes use it.
    pub fn written_at(&self, key: &RecordKey) -> u64 {
        match *key {
            RecordKey::Signers if self.signers_forged_at > 0 => self.signers_forged_at,
            _ => self.standing(key).mod_index,
        }
    }

    /// Marks a record to be written again.
    pub(super) fn miss(&mut self, key: &RecordKey) {
        // The next head replaces a missing one.
        if *key != RecordKey::Head {
            self.lost.insert(key.clone());
            self.losses.notify_one();
        }
    }

    /// Notified whenever a record must be written again. Only one task may wait for it.
    pub fn losses(&self) -> Arc<Notify> {
        self.losses.clone()
    }

    /// Records that must be written again, except the head: the store does not have them, or edge nodes refuse them.
    pub fn lost(&self) -> impl Iterator<Item = &RecordKey> {
        self.lost.iter()
    }
}
