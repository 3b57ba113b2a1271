//! The authority's records as the store has them, read from a node's copy and verified.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_authority::records::record_index::names::{Candidate, listed};
use cinnabar_authority_api::records::State;
use cinnabar_authority_api::verify::AnyContent;
use cinnabar_authority_api::{Checked, Generation, Hostname, Kind, RecordKey, Verifier};
use cinnabar_kv::local::Local;
use cinnabar_kv::replica::Reader;
use cinnabar_runtime::Clock;

use super::moment::Name;

/// A record, and its encoded bytes.
struct EncodedRecord {
    mod_index: u64,
    value: Bytes,
    /// None if the record does not verify.
    record: Option<Checked<Option<AnyContent>>>,
}

/// The newest records, and old ones that an attacker could restore.
pub struct Records {
    verifier: Verifier,
    known: BTreeMap<RecordKey, EncodedRecord>,
    /// Old records of generations and machines, each since replaced by a newer one.
    replaced: Vec<(RecordKey, Bytes)>,
}

impl Records {
    /// Starts without records.
    pub fn new(verifier: Verifier) -> Self {
        Self { verifier, known: BTreeMap::new(), replaced: Vec::new() }
    }

    /// Reads all records from a copy. Call it on the host of that copy.
    pub fn read(&mut self, copy: &Arc<Local>, clock: Arc<dyn Clock>) {
        let mut seen = BTreeSet::new();
        let (known, replaced, verifier) = (&mut self.known, &mut self.replaced, &self.verifier);
        let scanned = Reader::new(copy.clone(), clock).scan(b"", |bytes, record| {
            let Ok(key) = RecordKey::parse(bytes) else { return true };
            seen.insert(key.clone());
            let before = known.get(&key);
            if before.is_some_and(|before| before.mod_index == record.mod_index) {
                return true;
            }
            if let Some(before) = before.filter(|_| matches!(key.kind(), Kind::System | Kind::Machine)) {
                replaced.push((key.clone(), before.value.clone()));
            }
            let read = verifier.read_any_at(record.mod_index, bytes, &record.value).ok();
            known.insert(key, EncodedRecord { mod_index: record.mod_index, value: record.value.clone(), record: read });
            true
        });
        if scanned.is_ok() {
            known.retain(|key, _| seen.contains(key));
        }
    }

    /// The key of a machine's or a generation's record that was replaced, and the old record.
    pub fn replaced(&self, of_machine: bool, pick: usize) -> Option<(Bytes, Bytes)> {
        let is_older = |key, old: &Bytes| self.known.get(key).is_some_and(|known| known.value != *old);
        let of_kind = self.replaced.iter().filter(|(key, _)| (key.kind() == Kind::Machine) == of_machine);
        let found: Vec<&(RecordKey, Bytes)> = of_kind.filter(|(key, old)| is_older(key, old)).collect();
        let (key, old) = found.get(pick % found.len().max(1))?;
        Some((key.to_bytes(), old.clone()))
    }

    /// SHA-256 of the public key of the certificate that serves a name.
    pub fn serving(&self, hostname: &Hostname) -> Option<[u8; 32]> {
        let AnyContent::Sni(sni) = self.get(&RecordKey::Sni(hostname.clone()))? else { return None };
        let first = sni.certs.first()?;
        match self.get(&RecordKey::Cert(first.zone.clone(), first.id.clone()))? {
            AnyContent::Cert(cert) => Some(cert.spki_sha256),
            _ => None,
        }
    }

    /// The record with this key.
    pub fn get(&self, key: &RecordKey) -> Option<&AnyContent> {
        self.known.get(key)?.record.as_ref()?.as_ref()
    }

    /// Every record that verifies and is not a tombstone.
    pub fn all(&self) -> impl Iterator<Item = (&RecordKey, &AnyContent)> {
        self.known.iter().filter_map(|(key, known)| Some((key, known.record.as_ref()?.as_ref()?)))
    }

    /// The log index of every record that verifies.
    pub fn indexes(&self) -> impl Iterator<Item = (&RecordKey, u64)> {
        self.known.iter().filter(|(_, known)| known.record.is_some()).map(|(key, known)| (key, known.mod_index))
    }

    /// Version of a record.
    pub fn version(&self, key: &RecordKey) -> u64 {
        self.known.get(key).and_then(|known| known.record.as_ref()).map_or(0, Checked::version)
    }

    /// The state of a generation.
    pub fn state(&self, generation: Generation) -> Option<State> {
        match self.get(&RecordKey::System(generation))? {
            AnyContent::System(system) => Some(system.state),
            _ => None,
        }
    }

    /// The certificates that each name lists, and those that it should list.
    pub fn names(&self) -> Vec<Name> {
        let mut candidates: BTreeMap<&Hostname, Vec<Candidate>> = BTreeMap::new();
        for (_, record) in self.all() {
            let AnyContent::Cert(cert) = record else { continue };
            cert.hostnames.iter().for_each(|name| candidates.entry(name).or_default().push(cert.into()));
        }
        let mut names = Vec::new();
        for (_, record) in self.all() {
            let AnyContent::Sni(sni) = record else { continue };
            let wanted = wanted(candidates.remove(&sni.hostname).unwrap_or_default());
            let listed = sni.certs.iter().map(|cert| cert.id.to_string()).collect();
            names.push(Name { hostname: sni.hostname.to_string(), listed, wanted });
        }
        // A name without a record lists nothing.
        let without = candidates.into_iter().map(|(hostname, own)| (hostname.to_string(), wanted(own)));
        names.extend(without.map(|(hostname, wanted)| Name { hostname, listed: Vec::new(), wanted }));
        names
    }
}

/// The certificates that a name should list, of those that serve it.
fn wanted(mut own: Vec<Candidate>) -> Vec<String> {
    own.sort_by(|one, other| one.order().cmp(&other.order()));
    listed(own.iter()).into_iter().map(|cert| cert.id.to_string()).collect()
}
