//! Former keys in the record index.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use cinnabar_authority_api::records::{Former, FormerKey, PolicyRef};
use cinnabar_authority_api::{CertId, SecretName, ZoneId};
use parking_lot::Mutex;

use super::uses::release;
use super::{RecordIndex, lowest_cert_id};
use crate::digest::sha256;

/// Slots by zone and key.
type ByKey = BTreeSet<(ZoneId, [u8; 32], CertId)>;

/// The `former/` records. Only `all` has the orphans: they are not the present zone's.
#[derive(Debug, Default)]
pub struct FormerKeys {
    all: BTreeMap<(ZoneId, CertId), Former>,
    /// Slots with a tombstone.
    free: BTreeSet<(ZoneId, CertId)>,
    counts: HashMap<ZoneId, usize>,
    slots: ByKey,
    /// Is a policy key exposed? Emptied by every change that can affect the answer.
    pub verdicts: Mutex<HashMap<PolicyRef, bool>>,
}

/// Identifies a secret as the digest of its public key identifies a key pair.
pub fn secret_digest(name: &SecretName) -> [u8; 32] {
    sha256(format!("secret/{name}").as_bytes())
}

/// Identifies a key pair or a secret.
pub fn key_digest(subject: &FormerKey) -> [u8; 32] {
    match subject {
        FormerKey::Cert(cert) => cert.spki_sha256,
        FormerKey::Request(_, spki_sha256) => *spki_sha256,
        FormerKey::Secret(name) => secret_digest(name),
        FormerKey::OldValue(name) => sha256(format!("old value/{name}").as_bytes()),
    }
}

impl FormerKeys {
    pub(super) fn put(&mut self, former: Former) {
        let name = (former.zone.clone(), former.slot.clone());
        self.end(&name.0, &name.1);
        self.free.remove(&name);
        if !former.is_orphan {
            *self.counts.entry(name.0.clone()).or_default() += 1;
            self.slots.insert((name.0.clone(), key_digest(&former.subject), name.1.clone()));
        }
        self.all.insert(name, former);
    }

    pub(super) fn end(&mut self, zone: &ZoneId, slot: &CertId) {
        let name = (zone.clone(), slot.clone());
        if let Some(before) = self.all.remove(&name).filter(|before| !before.is_orphan) {
            release(&mut self.counts, zone);
            self.slots.remove(&(zone.clone(), key_digest(&before.subject), slot.clone()));
        }
        self.free.insert(name);
    }

    /// Those of all zones, by zone and slot.
    pub fn all(&self) -> &BTreeMap<(ZoneId, CertId), Former> {
        &self.all
    }

    /// Those of a zone.
    pub fn of<'a>(&'a self, zone: &'a ZoneId) -> impl Iterator<Item = &'a Former> {
        let from_first = self.all.range((zone.clone(), lowest_cert_id())..).map(|(_, former)| former);
        from_first.take_while(move |former| former.zone == *zone).filter(|former| !former.is_orphan)
    }

    /// Number of those of a zone.
    pub fn count(&self, zone: &ZoneId) -> usize {
        self.counts.get(zone).copied().unwrap_or(0)
    }

    /// Those of a zone with this key pair or secret.
    pub fn with_key(&self, zone: &ZoneId, digest: [u8; 32]) -> Vec<&Former> {
        let from_first = self.slots.range((zone.clone(), digest, lowest_cert_id())..);
        let same = from_first.take_while(|(owner, key, _)| owner == zone && *key == digest);
        same.filter_map(|(_, _, slot)| self.all.get(&(zone.clone(), slot.clone()))).collect()
    }

    /// The slots of a zone that have a tombstone, from `first` on and then from the beginning.
    pub fn free_slots<'a>(&'a self, zone: &'a ZoneId, first: &CertId) -> impl Iterator<Item = &'a CertId> + use<'a> {
        let from = move |slot: CertId| self.free.range((zone.clone(), slot)..).take_while(move |name| name.0 == *zone);
        from(first.clone()).chain(from(lowest_cert_id())).map(|(_, slot)| slot)
    }
}

impl RecordIndex {
    /// Keys that were deleted or replaced.
    pub fn former(&self) -> &FormerKeys {
        &self.former
    }

    /// Is this certificate or secret stored, still or again? Then the stored record stands for it in lists.
    pub fn is_stored(&self, former: &Former) -> bool {
        match &former.subject {
            FormerKey::Cert(cert) => {
                let mut serving = cert.hostnames.first().into_iter().flat_map(|name| self.names.of(name));
                serving.any(|one| self.cert_with_leaf(&one.zone, &cert.leaf_sha256).is_some())
            }
            FormerKey::Request(..) | FormerKey::OldValue(_) => false,
            FormerKey::Secret(name) => {
                !former.is_orphan && self.secrets.contains_key(&(former.zone.clone(), name.clone()))
            }
        }
    }
}
