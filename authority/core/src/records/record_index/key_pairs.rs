//! Certificates by zone and key pair, so that no upload searches all certificates of its zone.

use std::collections::{BTreeMap, BTreeSet};

use cinnabar_authority_api::{CertId, ZoneId};

use super::CertInfo;
use crate::digest::sha256;

/// Zone, [`CertInfo::key_id`], and a digest of the certificate's limits.
type Position = (ZoneId, [u8; 32], [u8; 32]);

/// The certificates of each key pair, in sets with equal limits; no set is empty.
#[derive(Debug, Default)]
pub struct KeyPairs(BTreeMap<Position, BTreeSet<CertId>>);

impl KeyPairs {
    /// The certificates of a zone with this key pair, in sets with equal policy, `served_by` and minimum TLS version.
    pub fn of<'a>(&'a self, zone: &ZoneId, key_id: [u8; 32]) -> impl Iterator<Item = &'a BTreeSet<CertId>> + use<'a> {
        self.0.range((zone.clone(), key_id, [0; 32])..=(zone.clone(), key_id, [u8::MAX; 32])).map(|(_, ids)| ids)
    }

    pub(super) fn add(&mut self, zone: &ZoneId, id: &CertId, info: &CertInfo) {
        self.0.entry(position(zone, info)).or_default().insert(id.clone());
    }

    pub(super) fn remove(&mut self, zone: &ZoneId, id: &CertId, info: &CertInfo) {
        let position = position(zone, info);
        if self.0.get_mut(&position).is_some_and(|ids| ids.remove(id) && ids.is_empty()) {
            self.0.remove(&position);
        }
    }
}

fn position(zone: &ZoneId, info: &CertInfo) -> Position {
    let limits = format!("{} {} {:?}", info.policy.id.0, info.tls.min_tls_version, info.served_by);
    (zone.clone(), info.key_id, sha256(limits.as_bytes()))
}
