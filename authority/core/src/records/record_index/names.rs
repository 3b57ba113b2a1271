//! The certificates of each hostname, and those of them that its `sni/` record lists.
//!
//! Invariant: the list depends only on the certificates, not on the time. Readers choose by their own clock, so a name
//! can change to another certificate even while the authority is down.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use cinnabar_authority_api::limits::SNI_CERTS_PER_KIND_MAX;
use cinnabar_authority_api::records::{Cert, KeyKind, SniCert};
use cinnabar_authority_api::{CertId, Hostname, ZoneId};

use crate::input::certificate::validity;

/// A certificate that may serve its names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Candidate {
    /// Its zone.
    pub zone: ZoneId,
    /// Its id.
    pub id: CertId,
    /// The kind of its key.
    pub kind: KeyKind,
    /// Time at which its chain was uploaded, in milliseconds since 1970.
    pub uploaded_ms: u64,
    /// First second that it is valid, since 1970.
    pub not_before_s: u64,
    /// Last second that it is valid, since 1970.
    pub not_after_s: u64,
}

impl From<&Cert> for Candidate {
    fn from(cert: &Cert) -> Self {
        // The certificate was checked when it was uploaded.
        Self::new(cert, validity(&cert.chain[0]).unwrap_or((0, 0)))
    }
}

impl Candidate {
    pub(super) fn new(cert: &Cert, (not_before_s, not_after_s): (u64, u64)) -> Self {
        Self {
            zone: cert.zone.clone(),
            id: cert.id.clone(),
            kind: cert.key_type.kind(),
            uploaded_ms: cert.uploaded_ms,
            not_before_s,
            not_after_s,
        }
    }

    /// Sort order: latest upload first.
    pub fn order(&self) -> (Reverse<u64>, &CertId) {
        (Reverse(self.uploaded_ms), &self.id)
    }

    pub(super) fn listed(&self) -> SniCert {
        SniCert { kind: self.kind, zone: self.zone.clone(), id: self.id.clone() }
    }
}

/// The certificates of every hostname.
#[derive(Debug, Default)]
pub struct Names(HashMap<Hostname, Vec<Arc<Candidate>>>);

impl Names {
    pub(super) fn add(&mut self, hostnames: &[Hostname], candidate: &Arc<Candidate>) {
        for hostname in hostnames {
            let candidates = self.0.entry(hostname.clone()).or_insert_with(|| Vec::with_capacity(1));
            let at = candidates.partition_point(|other| other.order() < candidate.order());
            candidates.insert(at, candidate.clone());
        }
    }

    pub(super) fn remove(&mut self, hostnames: &[Hostname], candidate: &Arc<Candidate>) {
        for hostname in hostnames {
            if let Some(candidates) = self.0.get_mut(hostname) {
                candidates.retain(|other| !Arc::ptr_eq(other, candidate));
                if candidates.is_empty() {
                    self.0.remove(hostname);
                }
            }
        }
    }

    /// The stored copy of a hostname.
    pub(super) fn stored(&self, hostname: &Hostname) -> Option<&Hostname> {
        self.0.get_key_value(hostname).map(|(stored, _)| stored)
    }

    /// The certificates of a hostname, the latest upload first.
    pub fn of(&self, hostname: &Hostname) -> &[Arc<Candidate>] {
        self.0.get(hostname).map_or(&[], Vec::as_slice)
    }

    /// Every hostname that has a certificate.
    pub fn all(&self) -> impl Iterator<Item = &Hostname> {
        self.0.keys()
    }
}

/// The certificates that `sni/` lists for a name: ECDSA, RSA, then Ed25519, and for each kind of key the latest upload
/// first. A certificate that does not outlive a later upload is never served, and is not listed.
pub fn listed<'a>(candidates: impl Iterator<Item = &'a Candidate> + Clone) -> Vec<SniCert> {
    let mut certs = Vec::new();
    for kind in [KeyKind::Ecdsa, KeyKind::Rsa, KeyKind::Ed25519] {
        let mut listed: Vec<&Candidate> = Vec::new();
        let mut covered_s = 0;
        for candidate in candidates.clone().filter(|candidate| candidate.kind == kind) {
            if listed.is_empty() || candidate.not_after_s > covered_s {
                // If there are too many, the one that is valid longest takes the last place.
                listed.truncate(SNI_CERTS_PER_KIND_MAX - 1);
                listed.push(candidate);
            }
            // If a certificate was not valid yet at its upload, the others serve the name until it is.
            if candidate.not_before_s <= candidate.uploaded_ms / 1000 {
                covered_s = covered_s.max(candidate.not_after_s);
            }
        }
        certs.extend(listed.into_iter().map(Candidate::listed));
    }
    certs
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A certificate that was uploaded at one second and is valid until another.
    fn candidate(kind: KeyKind, uploaded_s: u64, not_after_s: u64) -> Candidate {
        let id = format!("{uploaded_s:032x}").parse().unwrap();
        let zone = "shop".parse().unwrap();
        Candidate { zone, id, kind, uploaded_ms: uploaded_s * 1000, not_before_s: uploaded_s, not_after_s }
    }

    fn uploads(candidates: &[Candidate]) -> Vec<u64> {
        let listed = listed(candidates.iter());
        listed.iter().map(|cert| u64::from_str_radix(cert.id.as_str(), 16).unwrap()).collect()
    }

    #[test]
    fn a_name_lists_certificates_that_outlive_every_later_upload() {
        let (ecdsa, rsa) = (KeyKind::Ecdsa, KeyKind::Rsa);
        let renewed = [candidate(ecdsa, 30, 90), candidate(ecdsa, 20, 80), candidate(ecdsa, 10, 70)];
        assert_eq!(uploads(&renewed), [30]);
        let shorter =
            [candidate(rsa, 40, 50), candidate(ecdsa, 30, 35), candidate(ecdsa, 20, 80), candidate(rsa, 9, 50)];
        assert_eq!(uploads(&shorter), [30, 20, 40]);
        let early = Candidate { not_before_s: 60, ..candidate(ecdsa, 30, 90) };
        assert_eq!(uploads(&[early, candidate(ecdsa, 20, 80), candidate(ecdsa, 10, 70)]), [30, 20]);
    }

    #[test]
    fn of_too_many_the_latest_and_the_one_that_lives_longest_are_listed() {
        let many: Vec<Candidate> = (1..=20).rev().map(|n| candidate(KeyKind::Rsa, n, 1000 - n)).collect();
        assert_eq!(uploads(&many), [20, 19, 18, 1]);
    }

    #[test]
    fn a_name_forgets_the_certificates_that_left_it() {
        let (names, mut index) = (["a.example".parse().unwrap(), "b.example".parse().unwrap()], Names::default());
        let [old, new] = [1, 2].map(|n| Arc::new(candidate(KeyKind::Rsa, n, 9)));
        index.add(&names, &old);
        index.add(&names[..1], &new);
        assert_eq!(index.of(&names[0]), [new.clone(), old.clone()]);
        index.remove(&names, &old);
        assert_eq!((index.of(&names[0]), index.all().count()), (&[new][..], 1));
    }
}
