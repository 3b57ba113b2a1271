//! Certificates by zone and key pair, so that no upload searches all certificates of its zone.

use std::iter::successors;

use cinnabar_authority_api::{CertId, ZoneId};

use super::CertInfo;
use super::lookup::{Lookup, in_zone, short_digest};

/// A digest of zone and key id, and one of the certificate's limits.
type Position = ([u8; 16], [u8; 16]);

/// The certificates of each key pair, in sets with equal limits; no set is empty.
#[derive(Debug, Default)]
pub struct KeyPairs(Lookup<Position>);

impl KeyPairs {
    /// The certificates of a zone with this key pair, in sets with equal policy, `served_by` and minimum TLS version.
    pub fn of<'a>(
        &'a self,
        zone: &ZoneId,
        key_id: [u8; 32],
    ) -> impl Iterator<Item = impl Iterator<Item = &'a CertId> + use<'a>> + use<'a> {
        let key_pair: [u8; 16] = in_zone(zone, &key_id);
        let from =
            move |limits: u128| self.0.first_from((key_pair, limits.to_be_bytes())).filter(|at| at.0 == key_pair);
        let sets = successors(from(0), move |at: &Position| from(u128::from_be_bytes(at.1).checked_add(1)?));
        sets.map(move |at| self.set(at))
    }

    fn set(&self, position: Position) -> impl Iterator<Item = &CertId> {
        self.0.of(position).map(|candidate| &candidate.id)
    }

    pub(super) fn add(&mut self, info: &CertInfo) {
        self.0.add(position(info), &info.candidate);
    }

    pub(super) fn remove(&mut self, info: &CertInfo) {
        self.0.remove(position(info), &info.candidate);
    }
}

fn position(info: &CertInfo) -> Position {
    let limits = format!("{} {} {:?}", info.policy.id.0, info.tls.min_tls_version, info.served_by);
    (in_zone(&info.candidate.zone, &info.key_id), short_digest(limits.as_bytes()))
}
