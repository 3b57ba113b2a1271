//! Exposed keys: customers' keys that may be known to somebody who has a lost machine or the system secret key. The
//! issuers of their certificates should replace them.
//!
//! Invariant: a key is checked under every policy key that it was ever wrapped to, and with every certificate that it
//! was stored with. A machine can open what its attributes satisfied, in each generation in which it was issued a key.
//! So a new key under a policy key that the machine could never open is not exposed. Former keys count like
//! stored ones. Wrappings that a restore has lost count as under the owner's policy, without a restriction.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use cinnabar_abe::Attributes;
use cinnabar_authority_api::http::{ExposedCertificate, ExposedKey, ExposedKeys};
use cinnabar_authority_api::records::{Because, Former, FormerKey, PolicyRef, Rotation};
use cinnabar_authority_api::{Generation, MachineId, RecordKey, SecretName, ZoneId};
use cinnabar_runtime::simulation::is_planted;

use crate::records::former::{history_of, policy_keys};
use crate::records::record_index::{CertInfo, PolicyInfo, RecordIndex, key_digest, secret_digest};

/// The parties that may know keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Suspect {
    /// Anybody who has these machines.
    Machines(BTreeSet<MachineId>),
    /// Anybody who has the system secret keys.
    System,
    /// Every revoked machine, and every party because of whom a rotation replaced keys, with what it had until then.
    Rotations,
}

/// The keys that a suspect can open.
#[derive(Default)]
struct Reach<'a> {
    all: bool,
    /// Every policy key that was encrypted for a generation before this one.
    before: Option<Generation>,
    /// The policy keys that these attributes satisfy, each in its generation.
    issued: Vec<(Generation, &'a Arc<Attributes>)>,
}

/// Determines which keys a suspect could open, also for a revocation. Each policy key is checked only once.
pub struct Opened<'a> {
    record_index: &'a RecordIndex,
    reach: Reach<'a>,
    policy_keys: HashMap<PolicyRef, bool>,
    /// SHA-256 of the SubjectPublicKeyInfo of each certificate whose private key could be opened: another certificate
    /// may have the same key pair. The entry of a key server names its zone and counts only there: that zone has not
    /// proved that the key pair is its own.
    key_pairs: HashSet<(Option<ZoneId>, [u8; 32])>,
}

impl<'a> Opened<'a> {
    /// Checks every certificate.
    pub fn new(record_index: &'a RecordIndex, suspect: &Suspect) -> Self {
        let reach = Reach::of(record_index, suspect);
        let mut opened = Self { record_index, reach, policy_keys: HashMap::new(), key_pairs: HashSet::new() };
        let replaced = record_index.rotations().replaced().values().map(|replaced| &replaced.cert);
        for info in record_index.certs().values().chain(replaced) {
            if opened.was_open(&info.policy, &info.earlier) {
                let (zone, id) = (&info.candidate.zone, &info.candidate.id);
                let is_remote = record_index.standing(&RecordKey::KeyServer(zone.clone(), id.clone())).live;
                opened.key_pairs.insert((is_remote.then(|| zone.clone()), info.spki_sha256));
            }
        }
        for former in record_index.former().all().values() {
            if former_keys(record_index, former).iter().any(|key| opened.opens(key)) {
                let is_own = matches!(former.subject, FormerKey::Secret(_) | FormerKey::OldValue(_))
                    || former.cert().is_some_and(|c| c.is_remote);
                opened.key_pairs.insert((is_own.then(|| former.zone.clone()), key_digest(&former.subject)));
            }
        }
        opened
    }

    fn has_key(&self, zone: &ZoneId, digest: [u8; 32]) -> bool {
        [None, Some(zone.clone())].into_iter().any(|zone| self.key_pairs.contains(&(zone, digest)))
    }

    /// The former keys that the suspect could open, without those that a stored record or a copy stands for.
    pub fn former(&self) -> Vec<&'a Former> {
        let record_index = self.record_index;
        let has_copy = |former: &Former| {
            former.cert().is_some_and(|cert| {
                let copy = record_index.rotations().replaced().get(&(former.zone.clone(), cert.id.clone()));
                copy.is_some_and(|copy| copy.cert.leaf_sha256 == cert.leaf_sha256)
            })
        };
        let open = record_index.former().all().values().filter(|one| self.has_key(&one.zone, key_digest(&one.subject)));
        open.filter(|former| !record_index.is_stored(former) && !has_copy(former)).collect()
    }

    /// Could the suspect ever open a certificate's private key?
    pub fn has_cert(&self, info: &CertInfo) -> bool {
        self.has_key(&info.candidate.zone, info.spki_sha256)
    }

    /// Could the suspect ever open another secret, which is now under this policy?
    pub fn has_secret(&mut self, zone: &ZoneId, name: &SecretName, policy: &PolicyRef) -> bool {
        let record_index = self.record_index;
        self.has_key(zone, secret_digest(name)) || self.was_open(policy, record_index.rotations().earlier(zone, name))
    }

    fn was_open(&mut self, now: &PolicyRef, earlier: &[PolicyRef]) -> bool {
        self.opens(now) || earlier_keys(self.record_index, now, earlier).iter().any(|key| self.opens(key))
    }

    fn opens(&mut self, key: &PolicyRef) -> bool {
        let (record_index, reach) = (self.record_index, &self.reach);
        *self.policy_keys.entry(*key).or_insert_with(|| reach.opened(record_index, key))
    }
}

/// The policy keys that a secret may have been wrapped to before `now`. `earlier` has the first version of each
/// policy's key; the secret may have been wrapped to every later one.
fn earlier_keys(record_index: &RecordIndex, now: &PolicyRef, earlier: &[PolicyRef]) -> Vec<PolicyRef> {
    let mut keys = earlier.to_vec();
    for first in earlier {
        let versions = record_index.policies_of(&first.id.0).into_iter().flat_map(|all| all.range(first.version..));
        let later = versions.map(|(version, _)| PolicyRef { version: *version, ..*first });
        keys.extend(later.take_while(|policy| policy.id != now.id || policy.version < now.version));
    }
    keys
}

fn former_keys(record_index: &RecordIndex, former: &Former) -> Vec<PolicyRef> {
    policy_keys(record_index, &history_of(record_index, former))
}

/// Could [`Suspect::Rotations`] open one of these policy keys? The record index keeps each answer.
fn is_any_exposed(record_index: &RecordIndex, keys: &[PolicyRef]) -> bool {
    let (mut verdicts, mut reach) = (record_index.former().verdicts.lock(), None);
    keys.iter().any(|key| {
        *verdicts.entry(*key).or_insert_with(|| {
            reach.get_or_insert_with(|| Reach::of(record_index, &Suspect::Rotations)).opened(record_index, key)
        })
    })
}

fn is_wrapping_exposed(record_index: &RecordIndex, now: &PolicyRef, earlier: &[PolicyRef]) -> bool {
    is_any_exposed(record_index, &[*now]) || is_any_exposed(record_index, &earlier_keys(record_index, now, earlier))
}

/// Is a key pair exposed, as far as the records of this zone show? Reads only the records that have it.
pub fn is_key_exposed(record_index: &RecordIndex, zone: &ZoneId, digest: [u8; 32]) -> bool {
    let (stored, former) = (record_index.stored_with_key(zone, digest), record_index.former().with_key(zone, digest));
    stored.iter().any(|info| is_wrapping_exposed(record_index, &info.policy, &info.earlier))
        || former.iter().any(|former| is_any_exposed(record_index, &former_keys(record_index, former)))
}

/// As [`is_key_exposed`], for another secret, which is now under this policy.
pub fn is_secret_exposed(record_index: &RecordIndex, zone: &ZoneId, name: &SecretName, policy: &PolicyRef) -> bool {
    is_wrapping_exposed(record_index, policy, record_index.rotations().earlier(zone, name))
        || is_key_exposed(record_index, zone, secret_digest(name))
}

/// A former key in a list.
pub fn listed(former: &Former) -> ExposedKey {
    let (kind, id) = match &former.subject {
        FormerKey::Cert(cert) => ("former-certificate", cert.id.as_str()),
        FormerKey::Request(id, _) => ("former-request", id.as_str()),
        FormerKey::Secret(name) | FormerKey::OldValue(name) => ("former-secret", name.as_str()),
    };
    let certificate = former.cert().map(ExposedCertificate::from);
    ExposedKey { kind: kind.to_owned(), zone: former.zone.clone(), id: id.to_owned(), certificate }
}

impl<'a> Reach<'a> {
    fn of(record_index: &'a RecordIndex, suspect: &Suspect) -> Self {
        let mut reach = Self::default();
        match suspect {
            Suspect::System => reach.all = true,
            Suspect::Machines(machines) => {
                reach.issued.extend(machines.iter().flat_map(|machine| record_index.ever_issued_in(machine)));
            }
            Suspect::Rotations => {
                reach
                    .issued
                    .extend(record_index.revoked().keys().flat_map(|machine| record_index.ever_issued_in(machine)));
                for rotation in record_index.rotations().all().filter(|rotation| !record_index.is_cancelled(rotation)) {
                    reach.add(record_index, rotation);
                }
            }
        }
        // Equal sets are shared.
        let mut known = HashSet::new();
        reach.issued.retain(|(generation, set)| known.insert((*generation, Arc::as_ptr(set))));
        reach
    }

    /// Adds the keys that a rotation took away from a party. A machine that only got other attributes may use what it
    /// was issued since.
    fn add(&mut self, record_index: &'a RecordIndex, rotation: &'a Rotation) {
        self.add_restricted(record_index, rotation);
        match &rotation.because {
            Because::Routine => {}
            Because::Compromised => self.before = self.before.max(Some(rotation.generation)),
            Because::Machines(machines) => {
                let issued = machines.iter().flat_map(|machine| record_index.ever_issued_in(machine));
                self.issued.extend(issued.filter(|(generation, _)| *generation < rotation.generation));
            }
        }
    }

    /// Adds the earlier keys of the machines in the place that was restricted at the start of a rotation. A machine
    /// that had moved there has shown this with its key of the new generation, or is still listed as moved.
    fn add_restricted(&mut self, record_index: &'a RecordIndex, rotation: &Rotation) {
        let Some(start) = &rotation.restriction else { return };
        let Ok(allowed) = start.compiled.policy() else { return };
        let same = record_index.rotations().restriction().filter(|present| present.since_ms == start.since_ms);
        let mut verdicts = HashMap::new();
        for id in record_index.machines().keys() {
            let mut sets = record_index.ever_issued_in(id).filter(|(generation, _)| *generation <= rotation.generation);
            let fails = |(_, set): (Generation, &Arc<Attributes>)| {
                *verdicts.entry(Arc::as_ptr(set)).or_insert_with(|| !allowed.is_satisfied_by(set))
            };
            if sets.any(fails) || same.is_some_and(|present| present.moved.binary_search(id).is_ok()) {
                let issued = record_index.ever_issued_in(id);
                self.issued.extend(issued.filter(|(generation, _)| *generation < rotation.generation));
            }
        }
    }

    /// Could the suspect ever open a policy key?
    fn opened(&self, record_index: &RecordIndex, key: &PolicyRef) -> bool {
        // The record of a destroyed key still has the policy. A missing record is open to every suspect.
        let Some(policy) = record_index.policy(key).and_then(PolicyInfo::policy) else {
            return self.all || self.before.is_some() || !self.issued.is_empty();
        };
        let was_for = |generation: Generation| record_index.was_encrypted_for(key, generation);
        let is_lost = !record_index.systems().keys().any(|generation| was_for(*generation));
        let is_before = |before: Generation| {
            is_lost || record_index.systems().range(..before).any(|(generation, _)| was_for(*generation))
        };
        let opens = |(generation, set): &(Generation, &Arc<Attributes>)| {
            (is_lost || was_for(*generation)) && policy.is_satisfied_by(set)
        };
        self.all
            || self.before.is_some_and(is_before)
            || self.issued.iter().any(opens)
            || self.opened_lost(record_index, key)
    }

    /// Could the suspect open a wrapping that a restore has lost, of a secret under this policy key? It was in the
    /// key's generation or in the next one: older backups are refused.
    fn opened_lost(&self, record_index: &RecordIndex, key: &PolicyRef) -> bool {
        let (Some(history), Some(info)) = (record_index.history(), record_index.policy(key)) else { return false };
        let (lost, first, rotations) = (&history.lost_wrappings, info.record.generation, record_index.rotations());
        if !lost.contains(&first) {
            return false;
        }
        let own = rotations.narrowed(&key.id.0).map_or(&info.record.compiled, |own| &own.compiled).policy().ok();
        self.issued.iter().any(|(generation, set)| {
            lost.contains(generation)
                && (*generation == first || rotations.of(*generation).is_some_and(|next| next.replaces == first))
                && own.as_ref().is_none_or(|own| own.is_satisfied_by(set))
        })
    }
}

/// Collects one page and counts all keys.
struct PageBuilder<'a> {
    after: Option<&'a RecordKey>,
    keys: Vec<ExposedKey>,
    /// Number of names on the page, and its limit.
    names: usize,
    names_max: usize,
    total: usize,
    last: Option<RecordKey>,
    is_more: bool,
}

impl PageBuilder<'_> {
    fn add(&mut self, key: RecordKey, kind: &str, zone: &ZoneId, id: &str, info: Option<&CertInfo>) {
        self.push(key, || {
            let certificate = info.map(ExposedCertificate::from);
            ExposedKey { kind: kind.to_owned(), zone: zone.clone(), id: id.to_owned(), certificate }
        });
    }

    fn push(&mut self, key: RecordKey, entry: impl FnOnce() -> ExposedKey) {
        self.total += 1;
        if self.after.is_some_and(|after| key <= *after) {
            return;
        }
        if self.names >= self.names_max {
            self.is_more = true;
            return;
        }
        let entry = entry();
        self.names += 1 + entry.certificate.as_ref().map_or(0, |certificate| certificate.hostnames.len());
        self.keys.push(entry);
        self.last = Some(key);
    }
}

/// The exposed keys after this record. The page ends when it has reached this number of names, of keys and hosts
/// together.
pub fn exposed(
    record_index: &RecordIndex,
    suspect: &Suspect,
    after: Option<&RecordKey>,
    names_max: usize,
) -> ExposedKeys {
    let mut opened = Opened::new(record_index, suspect);
    let mut page = PageBuilder { after, keys: Vec::new(), names: 0, names_max, total: 0, last: None, is_more: false };
    for ((zone, id), info) in record_index.certs() {
        if opened.has_cert(info) {
            page.add(RecordKey::Cert(zone.clone(), id.clone()), "certificate", zone, id.as_str(), Some(info));
        }
    }
    for ((zone, name), policy) in record_index.secrets() {
        if opened.has_secret(zone, name, policy) {
            page.add(RecordKey::Secret(zone.clone(), name.clone()), "secret", zone, name.as_str(), None);
        }
    }
    for ((zone, id), info) in &record_index.requests().waiting {
        if opened.was_open(&info.policy, &info.earlier) {
            page.add(RecordKey::Request(zone.clone(), id.clone()), "request", zone, id.as_str(), None);
        }
    }
    for ((zone, id), replaced) in record_index.rotations().replaced() {
        if opened.has_cert(&replaced.cert) {
            let key = RecordKey::Undo(zone.clone(), id.clone());
            page.add(key, "replaced-certificate", zone, id.as_str(), Some(&replaced.cert));
        }
    }
    for former in opened.former().into_iter().filter(|_| !is_planted("former-not-listed")) {
        page.push(RecordKey::Former(former.zone.clone(), former.slot.clone()), || listed(former));
    }
    let next = page.last.filter(|_| page.is_more).map(|key| key.to_string());
    ExposedKeys { keys: page.keys, total: page.total, next }
}

impl From<&CertInfo> for ExposedCertificate {
    fn from(info: &CertInfo) -> Self {
        Self {
            issuer: info.issuer.to_string(),
            serial: hex::encode(&info.serial),
            fingerprint: hex::encode(info.leaf_sha256),
            key_fingerprint: hex::encode(info.spki_sha256),
            not_after: info.candidate.not_after_s,
            hostnames: info.hostnames.clone(),
        }
    }
}
