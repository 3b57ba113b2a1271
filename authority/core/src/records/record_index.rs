//! The record index: the authority's own records, verified and indexed in memory, as of a log index.
//!
//! Flow: `follow` reads every record of the store once and then each change, in order; [`RecordIndex::take`] verifies
//! it and compares it with the previous version. `publisher` adds its own writes immediately.
//! Invariant: the record index contains only records that the verifier accepted. Chains and ciphertexts stay in the
//! store: the record index keeps only what decisions need.

mod certs;
mod former;
mod key_pairs;
mod lookup;
mod machines;
mod missing;
pub mod names;
mod policies;
mod requests;
mod rotations;
mod standings;
mod uses;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cinnabar_abe::{Attributes, PolicyId};
use cinnabar_authority_api::limits::CERT_ID_BYTES;
use cinnabar_authority_api::records::{
    Accepted, CaChange, Cert, Client, Enrolled, FORMAT_OLDEST, Head, History, Maker, Minted, Mode, PolicyRef, Revoked,
    RevokedKey, Signers, State, System, Token, Zone,
};
use cinnabar_authority_api::verify::AnyContent;
use cinnabar_authority_api::{
    CertId, Checked, Generation, Hostname, Kind, MachineId, PolicyKeyVersion, RecordError, RecordKey, Schema,
    SchemaVersion, SecretName, Verifier, ZoneId, canary,
};
use cinnabar_kv_api::StoreId;
use cinnabar_runtime::Revocations;
use tokio::sync::Notify;

use self::certs::Listed;
pub use self::certs::{CertFields, CertInfo};
pub use self::former::{FormerKeys, key_digest, secret_digest};
pub use self::key_pairs::KeyPairs;
use self::lookup::Lookup;
pub use self::machines::MachineInfo;
pub use self::missing::Seen;
use self::names::Names;
pub use self::policies::PolicyInfo;
pub use self::requests::{RequestInfo, Requests};
pub use self::rotations::{Replaced, Rotations};
pub use self::standings::Standing;
use self::standings::Standings;
pub use self::uses::Uses;
use self::uses::release;
use crate::limits::POLICY_KEY_MAX_AGE_MS_DEFAULT;
use crate::metrics;
use crate::records::holders::AttributePairs;

/// A record of the store that the record index refuses.
#[derive(Debug, thiserror::Error)]
#[error("{key}: {source}")]
pub struct Rejected {
    /// The key, as text.
    pub key: String,
    /// The reason.
    pub source: RecordError,
}

/// The authority's own records, verified and indexed in memory.
#[derive(Debug)]
pub struct RecordIndex {
    verifier: Verifier,
    signers: Option<Signers>,
    /// The log entry of a refused record that replaced the signing keys; 0 for none.
    signers_forged_at: u64,
    ca: Option<CaChange>,
    standings: Standings,
    systems: BTreeMap<Generation, System>,
    schemas: BTreeMap<SchemaVersion, Schema>,
    zones: BTreeMap<ZoneId, Zone>,
    domains: BTreeMap<String, ZoneId>,
    policies: HashMap<PolicyId, BTreeMap<PolicyKeyVersion, PolicyInfo>>,
    certs: BTreeMap<(ZoneId, CertId), CertInfo>,
    secrets: BTreeMap<(ZoneId, SecretName), PolicyRef>,
    requests: Requests,
    former: FormerKeys,
    rotations: Rotations,
    names: Names,
    key_pairs: KeyPairs,
    sni: HashMap<Hostname, Listed>,
    machines: BTreeMap<MachineId, MachineInfo>,
    /// Live machines that their peers cannot reach. This is from reports, not from records.
    unreachable: BTreeSet<MachineId>,
    past_issued: HashMap<MachineId, BTreeMap<Generation, (AttributePairs, Arc<Attributes>)>>,
    revoked: BTreeMap<MachineId, Revoked>,
    revoked_keys: BTreeSet<RevokedKey>,
    enrolled: HashMap<MachineId, Enrolled>,
    tokens: HashMap<CertId, Token>,
    makers: HashMap<CertId, Maker>,
    clients: BTreeMap<CertId, Client>,
    revocations: Arc<Revocations>,
    head: Option<Head>,
    history: Option<History>,
    attribute_sets: HashMap<AttributePairs, Arc<Attributes>>,
    /// Number of certificates and secrets of each zone that has any.
    keys: HashMap<ZoneId, usize>,
    /// Number of deleted certificates, secrets and hostnames of each zone: their tombstones stay.
    ended: HashMap<ZoneId, usize>,
    uses: Uses,
    /// The new policies that each zone has created.
    minted: HashMap<ZoneId, Minted>,
    accepted: HashMap<ZoneId, HashMap<PolicyId, Accepted>>,
    /// Certificates by zone and leaf.
    leaves: Lookup<[u8; 8]>,
    /// Certificates by zone and public key.
    public_keys: Lookup<[u8; 8]>,
    /// Increases with each change that can affect decisions about policies.
    changes: u64,
    /// Notified of each change after which keys may have to be wrapped again.
    rewrap: Arc<Notify>,
    /// The format in which records are written.
    format: u8,
    /// Records that are missing in the store without a tombstone, or that a refused record replaced.
    lost: BTreeSet<RecordKey>,
    /// Notified of each of them.
    losses: Arc<Notify>,
    /// The store that the records were read from.
    store_id: Option<StoreId>,
    /// The highest known log index.
    index: u64,
    /// Time of the newest record's signature, in milliseconds since 1970.
    newest_ms: u64,
    /// Number of times that a whole store was read.
    readings: u64,
    /// The log index up to which the follower has added every entry; none without a follower.
    followed: Option<u64>,
    /// Age of a policy key at which a rotation is due, in milliseconds.
    policy_key_max_age_ms: u64,
    /// The newest entry that wrote a generation's record which the follower has read.
    ahead: u64,
}

impl RecordIndex {
    /// Creates an empty record index.
    pub fn new(verifier: Verifier) -> Self {
        Self {
            verifier,
            signers: None,
            signers_forged_at: 0,
            ca: None,
            standings: Standings::default(),
            systems: BTreeMap::new(),
            schemas: BTreeMap::new(),
            zones: BTreeMap::new(),
            domains: BTreeMap::new(),
            policies: HashMap::new(),
            certs: BTreeMap::new(),
            secrets: BTreeMap::new(),
            requests: Requests::default(),
            former: FormerKeys::default(),
            rotations: Rotations::default(),
            names: Names::default(),
            key_pairs: KeyPairs::default(),
            sni: HashMap::new(),
            machines: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            past_issued: HashMap::new(),
            revoked: BTreeMap::new(),
            revoked_keys: BTreeSet::new(),
            enrolled: HashMap::new(),
            tokens: HashMap::new(),
            makers: HashMap::new(),
            clients: BTreeMap::new(),
            revocations: Arc::default(),
            head: None,
            history: None,
            attribute_sets: HashMap::new(),
            keys: HashMap::new(),
            ended: HashMap::new(),
            uses: Uses::default(),
            minted: HashMap::new(),
            accepted: HashMap::new(),
            leaves: Lookup::default(),
            public_keys: Lookup::default(),
            changes: 0,
            rewrap: Arc::default(),
            format: FORMAT_OLDEST,
            lost: BTreeSet::new(),
            losses: Arc::default(),
            store_id: None,
            index: 0,
            newest_ms: 0,
            readings: 0,
            followed: None,
            policy_key_max_age_ms: POLICY_KEY_MAX_AGE_MS_DEFAULT,
            ahead: 0,
        }
    }

    /// The same record index, with these revocations of certificates. It adds revoked machines and keys to them.
    #[must_use]
    pub fn obeying(self, revocations: Arc<Revocations>) -> Self {
        Self { revocations, ..self }
    }

    /// Starts to read a store. Records of another store are forgotten, but not the format that its machines read, nor
    /// the time of its newest record.
    pub fn begin(&mut self, store_id: StoreId) {
        if self.store_id.is_some_and(|before| before != store_id) {
            let fresh = Self::new(self.verifier.clone()).obeying(self.revocations.clone());
            let fresh = fresh.with_policy_key_max_age(self.policy_key_max_age_ms);
            let Self { changes, format, newest_ms, readings, .. } = *self;
            let (rewrap, losses) = (self.rewrap.clone(), self.losses.clone());
            *self = Self { changes: changes + 1, rewrap, losses, format, newest_ms, readings, ..fresh };
        }
        self.store_id = Some(store_id);
        self.readings += 1;
    }

    /// Notes that every entry up to this one has been added; 0 while the store is being read.
    pub fn follow_to(&mut self, index: u64) {
        self.followed = Some(index);
    }

    /// Has every entry up to the one that wrote this record been added? The process's own writes come before those of
    /// other processes that precede them in the log.
    pub fn is_followed_to(&self, key: &RecordKey) -> bool {
        self.followed.is_none_or(|followed| followed >= self.standing(key).mod_index)
    }

    /// Notes that the store has an entry with this index.
    pub fn reach(&mut self, index: u64) {
        self.index = self.index.max(index);
    }

    /// The highest known log index. No record that was written up to there has a higher version, because each version
    /// needs its own entry.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Notes that a record was read from the store, perhaps before the other records of its entry.
    pub fn read_ahead(&mut self, key: &RecordKey, mod_index: u64) {
        if key.kind() == Kind::System {
            self.ahead = self.ahead.max(mod_index);
        }
    }

    /// May this record be newer than the revocations that are known? Then no change may depend on it yet.
    pub fn is_ahead(&self, key: &RecordKey) -> bool {
        key.kind() == Kind::System && self.followed.is_some_and(|followed| followed < self.ahead)
    }

    /// Number of times that a whole store was read.
    pub fn readings(&self) -> u64 {
        self.readings
    }

    /// Do other records prove that this one existed, although the store does not have it and its content is unknown?
    pub fn is_referred_to(&self, key: &RecordKey) -> bool {
        match key {
            RecordKey::System(generation) => self.machines.values().any(|machine| machine.words(*generation).is_some()),
            RecordKey::Schema(SchemaVersion::FIRST) | RecordKey::Head => !self.zones.is_empty(),
            RecordKey::Signers => self.verifier.signers().keys.len() > 1,
            RecordKey::Zone(id) => self.keys_of(id) > 0,
            RecordKey::Sni(hostname) => !self.names.of(hostname).is_empty(),
            RecordKey::Machine(id) => self.enrolled.contains_key(id),
            RecordKey::Revoked(id) => self.revoked.contains_key(id),
            _ => false,
        }
    }

    /// Time of the newest record's signature, in milliseconds since 1970.
    pub fn newest_ms(&self) -> u64 {
        self.newest_ms
    }

    /// Verifies and adds a record that entry `mod_index` wrote. A record that is already known, or older, changes
    /// nothing.
    ///
    /// # Errors
    /// [`Rejected`]; then nothing is changed.
    pub fn take(&mut self, key: &[u8], record: &[u8], mod_index: u64) -> Result<bool, Rejected> {
        if key == Kind::Signers.prefix().as_bytes() {
            self.verifier = self.verifier.learn(record).map_err(|source| rejected(key, source))?;
        }
        let found = self.verifier.read_any_at(mod_index, key, record).map_err(|source| rejected(key, source))?;
        self.take_verified(found, mod_index)
    }

    /// As [`RecordIndex::take`], for a record that its verifier has read at `mod_index`; not for the signing keys.
    pub(super) fn take_verified(
        &mut self,
        found: Checked<Option<AnyContent>>,
        mod_index: u64,
    ) -> Result<bool, Rejected> {
        let rejected = |source: RecordError| rejected(&found.key().to_bytes(), source);
        let known = self.standing(found.key());
        if found.version() <= known.version && mod_index <= known.mod_index {
            return Ok(false);
        }
        // A record that the store had lost, or that another one had replaced, may return unchanged.
        let is_back = known.version > 0 && found.fingerprint() == known.fingerprint;
        if !is_back {
            Verifier::follows(&found, known.version).map_err(rejected)?;
        }
        self.check_change(&found).map_err(|problem| rejected(RecordError::Content(problem)))?;
        let key = found.key().clone();
        self.put(found, mod_index);
        if is_back {
            // Edge nodes accept only a newer version of it if the store was restored since.
            self.miss(&key);
        }
        Ok(true)
    }

    /// Checks a record's content against that of the previous version.
    fn check_change(&self, found: &Checked<Option<AnyContent>>) -> Result<(), String> {
        match &**found {
            Some(AnyContent::System(system)) => self.check_system(system),
            Some(AnyContent::Policy(record)) => match self.policy(&record.reference()) {
                Some(before) => record.check_follows(&before.record),
                None => Ok(()),
            },
            Some(AnyContent::Ca(change)) => self.ca.as_ref().map_or(Ok(()), |before| change.check_follows(before)),
            _ => Ok(()),
        }
    }

    fn put(&mut self, found: Checked<Option<AnyContent>>, mod_index: u64) {
        let (key, version, time_ms) = (found.key().clone(), found.version(), found.time_ms());
        let fingerprint = found.fingerprint();
        self.newest_ms = self.newest_ms.max(time_ms);
        self.reach(mod_index);
        self.lost.remove(&key);
        self.raise_format(found.format());
        let mut content = found.into_content();
        let key = self.share_names(key, &mut content);
        self.count_change(key.kind());
        let live = content.is_some();
        let standing = Standing { version, mod_index, time_ms, fingerprint, live, is_replaced: false };
        let before = self.standings.insert(&key, standing);
        self.count_ended(&key, before.is_some_and(|before| before.version > 0 && !before.live), !live);
        match content {
            None => self.end(&key),
            Some(AnyContent::Signers(signers)) => (self.signers, self.signers_forged_at) = (Some(signers), 0),
            Some(AnyContent::Ca(change)) => self.ca = Some(change),
            Some(AnyContent::System(system)) => drop(self.systems.insert(system.generation, system)),
            Some(AnyContent::Schema(record)) => drop(self.schemas.insert(record.version, record.schema)),
            Some(AnyContent::Zone(zone)) => {
                self.domains.retain(|_, owner| *owner != zone.id);
                self.domains.extend(zone.domains.iter().map(|domain| (domain.to_string(), zone.id.clone())));
                self.zones.insert(zone.id.clone(), zone);
            }
            Some(AnyContent::Policy(record)) => {
                self.policies.entry(record.id.0).or_default().insert(record.version, record.into());
            }
            // Only the standing is needed.
            Some(AnyContent::PolicyCiphertext(_) | AnyContent::KeyServer(_) | AnyContent::KeyGroup(_)) => {}
            Some(AnyContent::Minted(minted)) => drop(self.minted.insert(minted.zone.clone(), minted)),
            Some(AnyContent::Accepted(accepted)) => self.put_accepted(accepted),
            Some(AnyContent::Cert(cert)) => self.put_cert_or_canary(cert),
            Some(AnyContent::Secret(secret)) => {
                let zone = secret.zone.clone();
                self.uses.add(&zone, secret.policy);
                self.rotations.put_earlier((zone.clone(), secret.name.clone()), secret.earlier);
                match self.secrets.insert((secret.zone, secret.name), secret.policy) {
                    Some(before) => self.uses.remove(&zone, before),
                    None => *self.keys.entry(zone).or_default() += 1,
                }
            }
            Some(AnyContent::Request(request)) => self.put_request(request),
            Some(AnyContent::Order(order)) => self.requests.put_order(order),
            Some(AnyContent::Challenge(challenge)) => self.requests.put_challenge(challenge),
            Some(AnyContent::Undo(undo)) => self.put_replaced(&undo),
            Some(AnyContent::Former(former)) => self.former.put(former),
            Some(AnyContent::Sni(sni)) => self.put_sni(sni),
            Some(AnyContent::Machine(machine)) => self.put_machine(machine),
            Some(AnyContent::PastIssued(past)) => {
                if let Some(shared) = self.shared(past.issued.attributes) {
                    self.past_issued.entry(past.machine).or_default().insert(past.issued.generation, shared);
                }
            }
            Some(AnyContent::Revoked(revoked)) => self.put_revoked(revoked),
            Some(AnyContent::RevokedKey(revoked)) => self.put_revoked_key(revoked),
            Some(AnyContent::Enrolled(enrolled)) => drop(self.enrolled.insert(enrolled.id.clone(), enrolled)),
            Some(AnyContent::Token(token)) => drop(self.tokens.insert(token.id.clone(), token)),
            Some(AnyContent::Maker(maker)) => drop(self.makers.insert(maker.token.clone(), maker)),
            Some(AnyContent::Client(client)) => drop(self.clients.insert(client.id(), client)),
            Some(AnyContent::Rotation(rotation)) => self.rotations.put(rotation),
            Some(AnyContent::Restriction(restriction)) => {
                self.rotations.restrict(Some(restriction), self.verifier.cluster());
            }
            Some(AnyContent::Narrowed(narrowed)) => self.rotations.narrow(narrowed, self.verifier.cluster()),
            Some(AnyContent::Head(head)) => self.head = Some(head),
            Some(AnyContent::History(history)) => self.history = Some(history),
        }
    }

    /// Counts changes that can affect decisions about policies, and wakes the task that wraps keys again.
    fn count_change(&mut self, kind: Kind) {
        if !matches!(kind, Kind::Cert | Kind::Secret | Kind::Sni | Kind::Undo | Kind::Former | Kind::Order | Kind::Head)
        {
            self.former.verdicts.get_mut().clear();
        }
        if matches!(kind, Kind::System | Kind::Schema | Kind::Machine | Kind::Revoked | Kind::Restriction) {
            self.changes += 1;
        }
        if matches!(kind, Kind::System | Kind::Rotation | Kind::Restriction) {
            self.rewrap.notify_one();
        }
    }

    fn count_ended(&mut self, key: &RecordKey, before: bool, now: bool) {
        let zone = match key {
            RecordKey::Cert(zone, _) | RecordKey::Secret(zone, _) | RecordKey::Undo(zone, _) => Some(zone),
            RecordKey::Request(zone, _) | RecordKey::Order(zone, _) => Some(zone),
            RecordKey::Sni(hostname) | RecordKey::Challenge(hostname) => self.owner(hostname).map(|(zone, _)| zone),
            _ => None,
        };
        if let Some(zone) = zone.filter(|_| before != now).cloned() {
            let count = self.ended.entry(zone).or_default();
            *count = if now { *count + 1 } else { count.saturating_sub(1) };
        }
    }

    /// All clients of the Keyless listener, also expired ones.
    pub fn clients(&self) -> &BTreeMap<CertId, Client> {
        &self.clients
    }

    /// A set of attributes, stored once for all machines that have it.
    fn shared(&mut self, words: Vec<(String, String)>) -> Option<(AttributePairs, Arc<Attributes>)> {
        if let Some((words, attributes)) = self.attribute_sets.get_key_value(&words) {
            return Some((words.clone(), attributes.clone()));
        }
        // The verifier has already parsed them, so they are valid.
        let attributes = Arc::new(Attributes::new(words.iter().map(|(label, value)| (label, value))).ok()?);
        let words = Arc::new(words);
        self.attribute_sets.insert(words.clone(), attributes.clone());
        Some((words, attributes))
    }

    fn end(&mut self, key: &RecordKey) {
        match key {
            RecordKey::Zone(zone) => {
                self.domains.retain(|_, owner| owner != zone);
                self.zones.remove(zone);
            }
            RecordKey::Cert(zone, id) if canary::is_zone(zone) => self.end_canary(id),
            RecordKey::Cert(zone, id) => self.end_cert(zone, id),
            RecordKey::Secret(zone, name) => {
                if let Some(policy) = self.secrets.remove(&(zone.clone(), name.clone())) {
                    self.rotations.put_earlier((zone.clone(), name.clone()), Vec::new());
                    release(&mut self.keys, zone);
                    self.uses.remove(zone, policy);
                }
            }
            RecordKey::Request(..) | RecordKey::Order(..) | RecordKey::Challenge(_) => self.end_request(key),
            RecordKey::Undo(zone, id) => self.end_replaced(zone, id),
            RecordKey::Former(zone, slot) => self.former.end(zone, slot),
            RecordKey::KeyServer(..) => {}
            RecordKey::Restriction => self.rotations.restrict(None, self.verifier.cluster()),
            RecordKey::Sni(hostname) => drop(self.sni.remove(hostname)),
            RecordKey::Machine(id) => drop(self.machines.remove(id)),
            RecordKey::Token(id) => drop(self.tokens.remove(id)),
            RecordKey::Maker(id) => drop(self.makers.remove(id)),
            RecordKey::Client(id) => drop(self.clients.remove(id)),
            // Kinds without tombstones: the verifier refuses one.
            RecordKey::Signers
            | RecordKey::Ca
            | RecordKey::System(_)
            | RecordKey::Schema(_)
            | RecordKey::Policy(..)
            | RecordKey::PolicyCiphertext(..)
            | RecordKey::PastIssued(..)
            | RecordKey::Revoked(_)
            | RecordKey::RevokedKey(..)
            | RecordKey::Enrolled(_)
            | RecordKey::KeyGroup(..)
            | RecordKey::Minted(_)
            | RecordKey::Accepted(..)
            | RecordKey::Rotation(_)
            | RecordKey::Narrowed(_)
            | RecordKey::Head
            | RecordKey::History => {}
        }
    }

    /// A record's version, and the log entry that wrote it.
    pub fn standing(&self, key: &RecordKey) -> Standing {
        self.standings.get(key)
    }

    /// The verifier of its records.
    pub fn verifier(&self) -> &Verifier {
        &self.verifier
    }

    /// The record-signing keys according to the store. After a restore, the verifier may know more of them.
    pub fn signers(&self) -> Option<&Signers> {
        self.signers.as_ref()
    }

    /// The newest change of the cluster's CA.
    pub fn ca(&self) -> Option<&CaChange> {
        self.ca.as_ref()
    }

    /// Every generation.
    pub fn systems(&self) -> &BTreeMap<Generation, System> {
        &self.systems
    }

    /// The generation that is active.
    pub fn active_system(&self) -> Option<&System> {
        self.systems.values().rev().find(|system| system.state == State::Active)
    }

    /// The mode of the system.
    pub fn mode(&self) -> Option<Mode> {
        self.systems.values().next().map(|system| system.mode)
    }

    /// The newest schema.
    pub fn schema(&self) -> Option<(SchemaVersion, &Schema)> {
        self.schemas.last_key_value().map(|(version, schema)| (*version, schema))
    }

    /// Every version of the schema.
    pub fn schemas(&self) -> &BTreeMap<SchemaVersion, Schema> {
        &self.schemas
    }

    /// All zones.
    pub fn zones(&self) -> &BTreeMap<ZoneId, Zone> {
        &self.zones
    }

    /// The zone that owns a name, and its domain that covers the name.
    pub fn owner(&self, hostname: &Hostname) -> Option<(&ZoneId, &str)> {
        let mut name = hostname.base();
        loop {
            if let Some((domain, zone)) = self.domains.get_key_value(name) {
                return Some((zone, domain));
            }
            name = name.split_once('.')?.1;
        }
    }

    /// All certificates.
    pub fn certs(&self) -> &BTreeMap<(ZoneId, CertId), CertInfo> {
        &self.certs
    }

    /// The certificates of a zone.
    pub fn certs_of<'a>(&'a self, zone: &'a ZoneId) -> impl Iterator<Item = (&'a CertId, &'a CertInfo)> {
        let first = (zone.clone(), lowest_cert_id());
        self.certs.range(first..).take_while(move |((owner, _), _)| owner == zone).map(|((_, id), info)| (id, info))
    }

    /// Number of certificates and secrets of a zone.
    pub fn keys_of(&self, zone: &ZoneId) -> usize {
        self.keys.get(zone).copied().unwrap_or(0)
    }

    /// Number of deleted certificates, secrets and hostnames of a zone.
    pub fn ended_of(&self, zone: &ZoneId) -> usize {
        self.ended.get(zone).copied().unwrap_or(0)
    }

    /// A number that changes with everything that can affect decisions about policies: generations, schema, machines.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The format in which records are written. It is at least the newest format in the store, which every machine
    /// could read when it was chosen.
    pub fn format(&self) -> u8 {
        self.format
    }

    /// Writes records in this format from now on. There is no way back.
    pub fn raise_format(&mut self, format: u8) {
        self.format = self.format.max(format);
    }

    /// The other secrets of a zone.
    pub fn secrets_of<'a>(&'a self, zone: &'a ZoneId) -> impl Iterator<Item = (&'a SecretName, &'a PolicyRef)> {
        self.secrets.iter().filter(move |((owner, _), _)| owner == zone).map(|((_, name), policy)| (name, policy))
    }

    /// All other secrets.
    pub fn secrets(&self) -> &BTreeMap<(ZoneId, SecretName), PolicyRef> {
        &self.secrets
    }

    /// The policy key that a certificate or a secret is wrapped to.
    pub fn policy_of(&self, key: &RecordKey) -> Option<PolicyRef> {
        match key {
            RecordKey::Cert(zone, id) => self.certs.get(&(zone.clone(), id.clone())).map(|info| info.policy),
            RecordKey::Secret(zone, name) => self.secrets.get(&(zone.clone(), name.clone())).copied(),
            _ => None,
        }
    }

    /// The certificates of each hostname.
    pub fn names(&self) -> &Names {
        &self.names
    }

    /// The certificates of each key pair.
    pub fn key_pairs(&self) -> &KeyPairs {
        &self.key_pairs
    }

    /// The policy keys that certificates and secrets are wrapped to.
    pub fn uses(&self) -> &Uses {
        &self.uses
    }

    /// The new policies that a zone has created; none before its first one.
    pub fn minted(&self, zone: &ZoneId) -> Option<&Minted> {
        self.minted.get(zone)
    }

    /// A token.
    pub fn token(&self, id: &CertId) -> Option<&Token> {
        self.tokens.get(id)
    }

    /// All tokens.
    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.values()
    }

    /// The certificate that a token was made with; none if the store has no record of it.
    pub fn maker(&self, token: &CertId) -> Option<&Maker> {
        self.makers.get(token)
    }

    /// Certificates that were revoked.
    pub fn revocations(&self) -> &Revocations {
        &self.revocations
    }

    /// The newest head.
    pub fn head(&self) -> Option<&Head> {
        self.head.as_ref()
    }

    /// The history that the newest restore started; none before the first restore.
    pub fn history(&self) -> Option<&History> {
        self.history.as_ref()
    }

    /// All canaries.
    ///
    /// Invariant: a canary is not among the certificates of zones, and counts as no use of its policy. So no list,
    /// limit, alarm or report about customers' keys contains it. It only keeps its policy key from being destroyed.
    pub fn canaries(&self) -> &BTreeMap<CertId, CertInfo> {
        &self.uses.canaries
    }

    fn put_cert_or_canary(&mut self, cert: Cert) {
        if !canary::is_zone(&cert.zone) {
            return self.put_cert(cert);
        }
        let info = CertInfo::from(&cert);
        self.end_canary(&cert.id);
        self.names.add(&info.hostnames, &info.candidate);
        self.uses.canaries.insert(cert.id, info);
    }

    fn end_canary(&mut self, id: &CertId) {
        if let Some(info) = self.uses.canaries.remove(id) {
            self.names.remove(&info.hostnames, &info.candidate);
        }
    }
}

/// Counts a rejection.
fn rejected(key: &[u8], source: RecordError) -> Rejected {
    let kind = RecordKey::parse(key).map_or("unknown", |key| key.kind().as_str());
    metrics::rejected(kind, source.reason()).increment(1);
    Rejected { key: String::from_utf8_lossy(key).into_owned(), source }
}

fn lowest_cert_id() -> CertId {
    "0".repeat(CERT_ID_BYTES).parse().expect("zeros are hexadecimal digits")
}
