//! State of every key that has a record of the authority: the newest version seen, and the reason if its record is
//! refused.
//!
//! Invariant: a version that was seen is not forgotten while the process runs. A rejection ends only with a record of
//! the authority that is newer than everything seen under its key, or with exactly the newest accepted record. Another
//! record with the same version does not end it.
//!
//! The map has an entry for every key of the store, and readers keep the value that a change replaces. So the map is
//! split into parts, and a change copies only one of them.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use cinnabar_authority_api::{Fingerprint, RecordError};
use serde::{Deserialize, Serialize};

use super::Unusable;

#[cfg(test)]
mod tests;

/// The first half of a key's SHA-256; the key itself is not stored.
pub(super) type KeyHash = [u8; 16];

pub(super) fn key_hash(key: &[u8]) -> KeyHash {
    let whole = digest(&SHA256, key);
    let mut half = KeyHash::default();
    half.copy_from_slice(&whole.as_ref()[..16]);
    half
}

/// A key whose record is refused.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Refused {
    pub key: KeyHash,
    /// The lowest version that ends the rejection.
    pub least: u64,
    /// Fingerprint of the newest accepted record: this record ends the rejection, too.
    pub fingerprint: Fingerprint,
}

/// State of one key. It is kept small: there may be a million.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Standing {
    /// The newest version seen; 0 if there was none.
    pub version: u64,
    /// Fingerprint of the record with that version; zeros if that record was refused.
    pub fingerprint: Fingerprint,
    /// Was that version in a verified record? False if it was only claimed by a record that was not needed yet.
    pub verified: bool,
}

impl Standing {
    /// Is this the newest record that was accepted?
    pub(super) fn is_newest(&self, version: u64, fingerprint: Fingerprint) -> bool {
        version > 0 && (self.version, self.fingerprint) == (version, fingerprint)
    }

    /// Checks a record that was not needed yet by the version that it claims, and returns the new state of its key. If
    /// the known version was only claimed as well, a record with the same version is accepted: otherwise a forged
    /// record could block the name.
    ///
    /// # Errors
    /// [`RecordError::Version`] if it is neither newer nor the newest accepted record.
    pub(super) fn claimed(&self, version: u64, fingerprint: Fingerprint, refused: bool) -> Result<Self, Unusable> {
        let is_back = self.is_newest(version, fingerprint);
        let is_known = version == self.version && (refused || self.verified);
        if version < self.version || (is_known && !is_back) {
            let (previous, known) = (version.saturating_sub(1), self.version);
            return Err(RecordError::Version { version, previous, known }.into());
        }
        Ok(Self { version, fingerprint, verified: is_back && self.verified })
    }
}

/// Number of parts of the map. With a million keys, each part has about a thousand.
const PARTS: usize = 1024;

/// States of all keys of the store.
#[derive(Debug, Clone)]
pub(super) struct Standings {
    known: Vec<Arc<HashMap<KeyHash, Standing>>>,
    refused: Arc<HashMap<KeyHash, Unusable>>,
}

impl Default for Standings {
    fn default() -> Self {
        Self { known: vec![Arc::default(); PARTS], refused: Arc::default() }
    }
}

/// The bits of a hash are evenly distributed, so any of them can select the part.
fn part(hash: &KeyHash) -> usize {
    usize::from(u16::from_le_bytes([hash[0], hash[1]])) % PARTS
}

impl Standings {
    fn part_mut(&mut self, hash: &KeyHash) -> &mut HashMap<KeyHash, Standing> {
        Arc::make_mut(&mut self.known[part(hash)])
    }

    /// Loads the rejections of an earlier process: under these keys no version below the given one is used.
    pub(super) fn restore(&mut self, kept: &[Refused]) {
        for Refused { key, least, fingerprint } in kept {
            let (version, fingerprint) = (least.saturating_sub(1), *fingerprint);
            self.part_mut(key).insert(*key, Standing { version, fingerprint, verified: true });
            let why = RecordError::Version { version, previous: version.saturating_sub(1), known: version };
            Arc::make_mut(&mut self.refused).insert(*key, Unusable::Rejected(why));
        }
    }

    pub(super) fn get(&self, hash: &KeyHash) -> Standing {
        self.known[part(hash)].get(hash).copied().unwrap_or_default()
    }

    /// [`Standing::claimed`] for a key.
    pub(super) fn claimed(&self, hash: &KeyHash, version: u64, fingerprint: Fingerprint) -> Result<Standing, Unusable> {
        self.get(hash).claimed(version, fingerprint, self.refused.contains_key(hash))
    }

    /// The reason why the key's record is refused; none if it is not.
    pub(super) fn refused(&self, hash: &KeyHash) -> Option<&Unusable> {
        self.refused.get(hash)
    }

    pub(super) fn refused_len(&self) -> usize {
        self.refused.len()
    }

    /// Stores the state of a key whose record may be used.
    pub(super) fn accept(&mut self, hash: KeyHash, standing: Standing) {
        if self.refused.contains_key(&hash) {
            Arc::make_mut(&mut self.refused).remove(&hash);
        }
        self.part_mut(&hash).insert(hash, standing);
    }

    /// Marks a claimed version as verified.
    pub(super) fn confirm(&mut self, hash: &KeyHash, version: u64) {
        if let Some(standing) = self.part_mut(hash).get_mut(hash).filter(|standing| standing.version == version) {
            standing.verified = true;
        }
    }

    /// Stores the reason why a key's record is refused. `version` is the version of an authentic record under this key,
    /// 0 if there was none.
    pub(super) fn refuse(&mut self, hash: KeyHash, version: u64, why: Unusable) {
        let old = self.get(&hash);
        let next = if version > old.version {
            Standing { version, verified: true, ..Standing::default() }
        } else {
            Standing { verified: old.verified || (version > 0 && version == old.version), ..old }
        };
        self.part_mut(&hash).insert(hash, next);
        Arc::make_mut(&mut self.refused).insert(hash, why);
    }

    /// The same for the record whose version is known. A version that only a forged record claimed is forgotten;
    /// otherwise it would block the name forever.
    pub(super) fn refuse_known(&mut self, hash: KeyHash, why: Unusable) {
        let known = Some(self.get(&hash)).filter(|known| known.verified).unwrap_or_default();
        self.part_mut(&hash).insert(hash, known);
        Arc::make_mut(&mut self.refused).insert(hash, why);
    }

    /// Refused keys with the lowest version that ends the rejection, if a verified version is known.
    pub(super) fn to_keep(&self) -> Vec<Refused> {
        let known = self.refused.keys().map(|hash| (*hash, self.get(hash)));
        let bound = known.filter(|(_, standing)| standing.verified && standing.version > 0);
        let kept = bound.map(|(key, Standing { version, fingerprint, .. })| Refused {
            key,
            least: version.saturating_add(1),
            fingerprint,
        });
        let mut kept: Vec<_> = kept.collect();
        kept.sort_unstable();
        kept
    }

    /// Known keys that are not refused.
    pub(super) fn accepted(&self) -> HashSet<KeyHash> {
        let known = self.known.iter().flat_map(|part| part.keys());
        known.filter(|hash| !self.refused.contains_key(*hash)).copied().collect()
    }
}
