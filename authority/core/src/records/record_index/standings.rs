//! The version of every record. Certificates and names are nearly all keys, so they have maps with shorter keys.

use std::collections::HashMap;

use cinnabar_authority_api::{CertId, Fingerprint, Hostname, RecordKey, ZoneId};

/// A record's version, and the log entry that wrote it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Standing {
    /// The record's version; 0 if there is none.
    pub version: u64,
    /// The log index that wrote it; 0 if there is none.
    pub mod_index: u64,
    /// Time of its signature, in milliseconds since 1970.
    pub time_ms: u64,
    /// Distinguishes it from other records with the same version.
    pub fingerprint: Fingerprint,
    /// Does it exist, rather than being deleted?
    pub live: bool,
    /// Does the store have a refused record in its place?
    pub is_replaced: bool,
}

/// A map from every key to its [`Standing`].
#[derive(Debug, Default)]
pub(super) struct Standings {
    certs: HashMap<(ZoneId, CertId), Standing>,
    names: HashMap<Hostname, Standing>,
    others: HashMap<RecordKey, Standing>,
}

impl Standings {
    pub(super) fn get(&self, key: &RecordKey) -> Standing {
        let found = match key {
            RecordKey::Cert(zone, id) => self.certs.get(&(zone.clone(), id.clone())),
            RecordKey::Sni(hostname) => self.names.get(hostname),
            _ => self.others.get(key),
        };
        found.copied().unwrap_or_default()
    }

    /// Returns the standing that the key had before.
    pub(super) fn insert(&mut self, key: &RecordKey, standing: Standing) -> Option<Standing> {
        match key {
            RecordKey::Cert(zone, id) => self.certs.insert((zone.clone(), id.clone()), standing),
            RecordKey::Sni(hostname) => self.names.insert(hostname.clone(), standing),
            _ => self.others.insert(key.clone(), standing),
        }
    }

    pub(super) fn remove(&mut self, key: &RecordKey) {
        match key {
            RecordKey::Cert(zone, id) => self.certs.remove(&(zone.clone(), id.clone())),
            RecordKey::Sni(hostname) => self.names.remove(hostname),
            _ => self.others.remove(key),
        };
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (RecordKey, &Standing)> {
        let certs = self.certs.iter().map(|((zone, id), known)| (RecordKey::Cert(zone.clone(), id.clone()), known));
        let names = self.names.iter().map(|(hostname, known)| (RecordKey::Sni(hostname.clone()), known));
        certs.chain(names).chain(self.others.iter().map(|(key, known)| (key.clone(), known)))
    }
}
