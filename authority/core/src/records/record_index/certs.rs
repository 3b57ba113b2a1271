//! Certificates in the record index, and their `sni/` records.
//!
//! There may be a million, so each is stored once and every name once: maps and look-ups share them.

use std::ops::Deref;
use std::sync::Arc;

use cinnabar_authority_api::records::{Cert, CompiledPolicy, Content, KeyType, PolicyRef, Sni, SniCert, TlsOptions};
use cinnabar_authority_api::verify::AnyContent;
use cinnabar_authority_api::{CertId, Hostname, RecordKey, ZoneId};

use super::RecordIndex;
use super::lookup::{Lookup, in_zone};
use super::names::Candidate;
use super::uses::release;
use crate::digest::sha256;
use crate::input::certificate::LeafFields;

#[cfg(test)]
mod tests;

/// A certificate without its chain and its wrapped key. It is boxed, because half of a map's slots may be empty.
#[derive(Debug, Clone)]
pub struct CertInfo(Box<CertFields>);

/// The fields of a [`CertInfo`].
#[derive(Debug, Clone)]
pub struct CertFields {
    /// Its names.
    pub hostnames: Vec<Hostname>,
    /// Kind of its key.
    pub key_type: KeyType,
    /// Its TLS settings.
    pub tls: TlsOptions,
    /// SHA-256 of its public key.
    pub spki_sha256: [u8; 32],
    /// Identifies its key pair, however the public key is encoded.
    pub key_id: [u8; 32],
    /// Policy that limits which machines may request signatures.
    pub served_by: Option<Box<CompiledPolicy>>,
    /// The policy key that its private key is wrapped to.
    pub policy: PolicyRef,
    /// The policy keys that it was wrapped to before.
    pub earlier: Box<[PolicyRef]>,
    /// SHA-256 of the leaf.
    pub leaf_sha256: [u8; 32],
    /// The issuer of the leaf, in a few printable words.
    pub issuer: Box<str>,
    /// The serial number of the leaf.
    pub serial: Box<[u8]>,
    /// The data that decides whether it serves its names.
    pub candidate: Arc<Candidate>,
}

impl Deref for CertInfo {
    type Target = CertFields;

    fn deref(&self) -> &CertFields {
        &self.0
    }
}

impl From<&Cert> for CertInfo {
    fn from(cert: &Cert) -> Self {
        let LeafFields { issuer, serial, validity, key_id } = LeafFields::of(&cert.chain[0]);
        Self(Box::new(CertFields {
            hostnames: cert.hostnames.clone(),
            key_type: cert.key_type,
            tls: cert.tls,
            spki_sha256: cert.spki_sha256,
            key_id,
            served_by: cert.served_by.clone().map(Box::new),
            policy: cert.policy,
            earlier: cert.earlier[..].into(),
            leaf_sha256: sha256(&cert.chain[0]),
            issuer,
            serial,
            candidate: Arc::new(Candidate::new(cert, validity)),
        }))
    }
}

/// The certificates of an `sni/` record. Nearly every record lists one, which the record index has already.
#[derive(Debug)]
pub(super) enum Listed {
    Known(Arc<Candidate>),
    Other(Box<[SniCert]>),
}

impl RecordIndex {
    /// Replaces the names in a record with equal ones that are stored already; returns its key, made of those.
    pub(super) fn share_names(&self, key: RecordKey, content: &mut Option<AnyContent>) -> RecordKey {
        match content {
            Some(AnyContent::Cert(cert)) => {
                if let Some((zone, _)) = self.zones.get_key_value(&cert.zone) {
                    cert.zone = zone.clone();
                }
                cert.key()
            }
            Some(AnyContent::Sni(sni)) => {
                if let Some(hostname) = self.names.stored(&sni.hostname) {
                    sni.hostname = hostname.clone();
                }
                sni.key()
            }
            _ => key,
        }
    }

    pub(super) fn put_cert(&mut self, cert: Cert) {
        let (info, Cert { zone, id, .. }) = (CertInfo::from(&cert), cert);
        self.end_cert(&zone, &id);
        self.names.add(&info.hostnames, &info.candidate);
        self.key_pairs.add(&info);
        self.leaves.add(in_zone(&zone, &info.leaf_sha256), &info.candidate);
        self.public_keys.add(in_zone(&zone, &info.spki_sha256), &info.candidate);
        self.uses.add(&zone, info.policy);
        *self.keys.entry(zone.clone()).or_default() += 1;
        self.certs.insert((zone, id), info);
    }

    pub(super) fn end_cert(&mut self, zone: &ZoneId, id: &CertId) {
        let Some(info) = self.certs.remove(&(zone.clone(), id.clone())) else { return };
        self.names.remove(&info.hostnames, &info.candidate);
        self.key_pairs.remove(&info);
        self.leaves.remove(in_zone(zone, &info.leaf_sha256), &info.candidate);
        self.public_keys.remove(in_zone(zone, &info.spki_sha256), &info.candidate);
        self.uses.remove(zone, info.policy);
        release(&mut self.keys, zone);
    }

    /// The certificate of a zone with this leaf.
    pub fn cert_with_leaf(&self, zone: &ZoneId, leaf_sha256: &[u8; 32]) -> Option<&CertId> {
        let mut found = self.look_up(&self.leaves, zone, leaf_sha256).into_iter();
        found.find(|info| info.leaf_sha256 == *leaf_sha256).map(|info| &info.candidate.id)
    }

    /// The stored certificates of a zone with this key pair.
    pub fn stored_with_key(&self, zone: &ZoneId, spki_sha256: [u8; 32]) -> Vec<&CertInfo> {
        let mut found = self.look_up(&self.public_keys, zone, &spki_sha256);
        found.retain(|info| info.spki_sha256 == spki_sha256);
        found
    }

    /// The certificates of a zone that may have this digest: eight bytes can collide.
    fn look_up(&self, lookup: &Lookup<[u8; 8]>, zone: &ZoneId, digest: &[u8; 32]) -> Vec<&CertInfo> {
        let found = lookup.of(in_zone(zone, digest)).filter(|candidate| candidate.zone == *zone);
        found.filter_map(|candidate| self.certs.get(&(zone.clone(), candidate.id.clone()))).collect()
    }

    pub(super) fn put_sni(&mut self, sni: Sni) {
        let is_listed = |candidate: &&Arc<Candidate>| sni.certs == [candidate.listed()];
        let known = self.names.of(&sni.hostname).first().filter(is_listed).cloned();
        self.sni.insert(sni.hostname, known.map_or_else(|| Listed::Other(sni.certs.into()), Listed::Known));
    }

    /// The `sni/` record of a name: the certificates that may serve it.
    pub fn sni(&self, hostname: &Hostname) -> Option<Sni> {
        let certs = match self.sni.get(hostname)? {
            Listed::Known(candidate) => vec![candidate.listed()],
            Listed::Other(certs) => certs.to_vec(),
        };
        Some(Sni { hostname: hostname.clone(), certs })
    }
}
