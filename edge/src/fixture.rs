//! A store for tests: a real copy, to which a test writes entries with records that its own authority signs.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_abe::envelope::{self, PolicySecretKey};
use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_abe::{AttributeKey, Attributes, Policy, PublicKey, SystemSecretKey};
use cinnabar_authority_api::records::{
    Cert, Content, FORMAT, Head, History, Issued, KeyType, Machine, MachineState, Mode, PolicyCiphertext,
    PolicyIdField, PolicyRecord, PolicyRef, Revoked, Signer, Sni, SniCert, State, System,
};
use cinnabar_authority_api::{Generation, Hostname, PolicyKeyVersion, RecordKey, SchemaVersion, Verifier};
use cinnabar_kv::local::{Local, LocalOptions};
use cinnabar_kv::log::{LogEntry, LogPoint};
use cinnabar_kv::replica::Reader;
use cinnabar_kv_api::{ChainHead, ClientId, Command, Key, Op, StoreId, Write};
use cinnabar_runtime::{Clock, ClusterId, random};
use parking_lot::Mutex;
use rcgen::PublicKeyData;

use crate::record_index::{RecordIndex, RecordIndexParams};

pub const NOW_MS: u64 = 1_800_000_000_000;
/// The id of restored stores.
const RESTORED: StoreId = StoreId([2; 16]);

/// A clock that only tests advance: the wall time and the time since the start, both in milliseconds, and the start.
pub struct TestClock(pub AtomicU64, pub AtomicU64, tokio::time::Instant);

impl Clock for TestClock {
    fn now(&self) -> tokio::time::Instant {
        self.2 + Duration::from_millis(self.1.load(Ordering::Relaxed))
    }

    fn unix_ms(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The system's randomness for the schemes.
pub fn rng() -> impl rand_core::CryptoRng {
    random::generator(&cinnabar_runtime::env::SystemRng).unwrap()
}

pub fn generation(number: u32) -> Generation {
    Generation(NonZeroU32::new(number).unwrap())
}

pub fn policy_version(number: u32) -> PolicyKeyVersion {
    PolicyKeyVersion(NonZeroU32::new(number).unwrap())
}

/// A store for tests, with the authority's key.
pub struct Store {
    pub local: Arc<Local>,
    pub clock: Arc<TestClock>,
    pub chain: Arc<Mutex<BTreeMap<u64, ChainHead>>>,
    authority: RecordSigningKey,
    tip: LogPoint,
    sequence: u64,
    versions: BTreeMap<Vec<u8>, u64>,
}

impl Store {
    pub fn new() -> Self {
        Self::begun(StoreId([1; 16]))
    }

    fn begun(store_id: StoreId) -> Self {
        let local = Local::open(LocalOptions { dir: None, ..LocalOptions::default() }).unwrap();
        let authority = RecordSigningKey::from_bytes(&[7; 32]);
        let mut store = Self {
            local,
            clock: Arc::new(TestClock(AtomicU64::new(NOW_MS), AtomicU64::new(0), tokio::time::Instant::now())),
            chain: Arc::default(),
            authority,
            tip: LogPoint::default(),
            sequence: 0,
            versions: BTreeMap::new(),
        };
        store.apply(&Command::Genesis { cluster: store.cluster(), store_id });
        store
    }

    /// The result of a backup and a restore at this moment: a store with another id, its own log and these records.
    pub fn restored(&self) -> Self {
        let mut restored = Self::begun(RESTORED);
        restored.clock = self.clock.clone();
        restored.versions = self.versions.clone();
        let reader = Reader::new(self.local.clone(), self.clock.clone());
        let mut records = Vec::new();
        let scanned = reader.scan(b"", |key, record| {
            records.push((key.clone(), record.value.clone()));
            true
        });
        scanned.unwrap();
        records.into_iter().for_each(|(key, record)| restored.put_raw(&key, record));
        restored
    }

    /// The authority's record for a restored store in its current state.
    pub fn history(&self, number: u64) -> History {
        let Head { index, chain_head, state_hash, .. } = self.head();
        History {
            number,
            replaced: [1; 16],
            store_id: RESTORED.0,
            index,
            chain_head,
            state_hash,
            lost_wrappings: Vec::new(),
        }
    }

    /// Lets the machines with a copy of the old store follow this one: they load a snapshot of it.
    pub fn followed_by(self, old: &Self) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("snapshot");
        self.local.open_dump(|_| ()).0.write(&file, None).unwrap();
        old.local.install(&file).unwrap();
        *old.chain.lock() = std::mem::take(&mut *self.chain.lock());
        Self { local: old.local.clone(), chain: old.chain.clone(), ..self }
    }

    pub fn cluster(&self) -> ClusterId {
        "acme".parse().unwrap()
    }

    fn apply(&mut self, command: &Command) {
        let payload = command.to_payload();
        let index = self.tip.index + 1;
        self.tip = LogPoint { index, term: 1, head: self.tip.head.next(index, 1, &payload) };
        self.chain.lock().insert(index, self.tip.head);
        self.local.apply(&[LogEntry { point: self.tip, payload }]).unwrap();
    }

    /// Writes one operation as a separate entry.
    pub fn write(&mut self, op: Op) {
        self.write_together(vec![op]);
    }

    fn write_together(&mut self, ops: Vec<Op>) {
        self.sequence += 1;
        let (client, sequence) = (ClientId([2; 16]), self.sequence);
        self.apply(&Command::Write(Write { client, sequence, answered_below: sequence, conditions: vec![], ops }));
    }

    pub fn put_raw(&mut self, key: &[u8], value: impl Into<Bytes>) {
        self.write(Op::Put { key: Key::new(key.to_vec()).unwrap(), value: value.into() });
    }

    pub fn delete_raw(&mut self, key: &RecordKey) {
        self.write(Op::Delete { key: Key::new(key.to_bytes()).unwrap() });
    }

    pub fn sign_as<T: Content>(&self, content: T, previous: u64) -> Bytes {
        Signer { cluster: &self.cluster(), key: &self.authority }.sign(content, previous, self.clock.unix_ms()).unwrap()
    }

    /// Signs the next record of its key, and writes it; returns the record.
    pub fn put<T: Content>(&mut self, content: T) -> Bytes {
        let (key, record) = self.sign_next(content);
        self.put_raw(&key, record.clone());
        record
    }

    /// The same for several records, as one entry.
    pub fn put_together<T: Content>(&mut self, contents: impl IntoIterator<Item = T>) {
        let signed = contents.into_iter().map(|content| self.sign_next(content));
        let ops = signed.map(|(key, value)| Op::Put { key: Key::new(key).unwrap(), value }).collect();
        self.write_together(ops);
    }

    fn sign_next<T: Content>(&mut self, content: T) -> (Vec<u8>, Bytes) {
        let key = content.key().to_bytes().to_vec();
        let previous = self.versions.get(&key).copied().unwrap_or(0);
        let record = self.sign_as(content, previous);
        self.versions.insert(key.clone(), previous + 1);
        (key, record)
    }

    /// Replaces a record by a tombstone.
    pub fn end<T: Content>(&mut self, key: RecordKey) {
        let raw = key.to_bytes();
        let version = self.versions.get_mut(&raw[..]).unwrap();
        let signer = Signer { cluster: &"acme".parse().unwrap(), key: &self.authority };
        let record = signer.sign_in::<T>(FORMAT, key, None, *version, self.clock.unix_ms()).unwrap();
        *version += 1;
        self.put_raw(&raw, record);
    }

    pub fn head(&self) -> Head {
        let point = self.local.point();
        let (index, chain_head) = (self.tip.index, self.tip.head.0);
        Head { index, chain_head, state_hash: point.state_hash.0, time_ms: self.clock.unix_ms() }
    }

    /// Writes a signed head that covers everything so far, a moment later than the last one.
    pub fn cover(&mut self) -> Bytes {
        self.clock.0.fetch_add(1, Ordering::Relaxed);
        self.put(self.head())
    }

    /// A verifier with the first key, which machines get when they enrol.
    pub fn verifier(&self) -> Verifier {
        Verifier::new(self.cluster(), RecordSigningKey::from_bytes(&[7; 32]).verifying_key())
    }

    /// Signs with another key from now on.
    pub fn sign_with(&mut self, seed: u8) {
        self.authority = RecordSigningKey::from_bytes(&[seed; 32]);
    }

    /// The log index of the newest entry.
    pub fn index(&self) -> u64 {
        self.tip.index
    }

    /// A record index for the copy in its current state.
    pub fn record_index(&self, dir: Option<&Path>) -> RecordIndex {
        self.record_index_of("fra-1", dir)
    }

    /// The same for any machine.
    pub fn record_index_of(&self, me: &str, dir: Option<&Path>) -> RecordIndex {
        let chain = self.chain.clone();
        RecordIndex::open(RecordIndexParams {
            verifier: self.verifier(),
            local: self.local.clone(),
            chain: Box::new(move |index| chain.lock().get(&index).copied()),
            clock: self.clock.clone(),
            me: me.parse().unwrap(),
            dir: dir.map(Path::to_owned),
        })
        .unwrap()
    }
}

/// Year, month, day.
pub type Day = (i32, u8, u8);

/// A policy key with its reference.
pub type MadePolicy = (PolicyRef, PolicySecretKey);

/// A later generation of the system key pair.
pub struct LaterGeneration {
    pub generation: Generation,
    pub public: PublicKey,
    pub secret: SystemSecretKey,
}

impl LaterGeneration {
    pub fn new(number: u32) -> Self {
        let (public, secret) = cinnabar_abe::setup(&mut rng()).unwrap();
        Self { generation: generation(number), public, secret }
    }

    /// A machine's key.
    pub fn key(&self, country: &str) -> AttributeKey {
        self.secret.keygen(&mut rng(), &Attributes::new([("country", country)]).unwrap()).unwrap()
    }
}

/// A system with one generation, its machines and its policies.
pub struct World {
    pub store: Store,
    pub public: Arc<PublicKey>,
    pub secret: Arc<SystemSecretKey>,
    /// The newest record of each generation.
    pub systems: BTreeMap<Generation, System>,
    /// First and last day of certificates that are made from now on.
    pub validity: (Day, Day),
}

impl World {
    /// The machines `fra-1` in DE and `iad-1` in US; no head covers the store yet.
    pub fn new(mode: Mode) -> Self {
        let mut store = Store::new();
        let (public, secret) = cinnabar_abe::setup(&mut rng()).unwrap();
        let key = public.to_bytes().into();
        let first = System { generation: generation(1), public_key: key, state: State::Active, mode };
        store.put(first.clone());
        let validity = ((2026, 1, 1), (2040, 1, 1));
        let systems = BTreeMap::from([(first.generation, first)]);
        let mut world = Self { store, public: public.into(), secret: secret.into(), systems, validity };
        world.machine("fra-1", "fra", "DE");
        world.machine("iad-1", "iad", "US");
        world
    }

    /// A copy with the same records and keys, and a separate store.
    pub fn copy(&self) -> Self {
        let Self { public, secret, systems, validity, .. } = self;
        let (public, secret, systems, validity) = (public.clone(), secret.clone(), systems.clone(), *validity);
        Self { store: self.store.restored(), public, secret, systems, validity }
    }

    pub fn machine(&mut self, id: &str, data_center: &str, country: &str) {
        self.issue(id, data_center, &[(1, &[("country", country)])]);
    }

    /// The same for a machine with keys of these generations.
    pub fn issue(&mut self, id: &str, data_center: &str, issued: &[(u32, &[(&str, &str)])]) {
        let issued = issued.iter().map(|(number, pairs)| Issued {
            generation: generation(*number),
            attributes: pairs.iter().map(|(label, value)| ((*label).to_owned(), (*value).to_owned())).collect(),
        });
        self.store.put(Machine {
            id: id.parse().unwrap(),
            data_center: data_center.parse().unwrap(),
            issued: issued.collect(),
            address: format!("{id}.example:7000"),
            state: MachineState::Live,
        });
    }

    /// Prepares a generation.
    pub fn prepare(&mut self, later: &LaterGeneration) {
        let (generation, mode) = (later.generation, self.systems[&generation(1)].mode);
        let system = System { generation, public_key: later.public.to_bytes().into(), state: State::Prepared, mode };
        self.systems.insert(generation, system.clone());
        self.store.put(system);
    }

    /// Changes the states of generations in one entry.
    pub fn set_states(&mut self, states: &[(u32, State)]) {
        for (number, state) in states {
            self.systems.get_mut(&generation(*number)).unwrap().state = *state;
        }
        let changed: Vec<System> =
            states.iter().map(|(number, _)| self.systems[&generation(*number)].clone()).collect();
        self.store.put_together(changed);
    }

    pub fn revoke(&mut self, id: &str) {
        self.store.put(Revoked { id: id.parse().unwrap(), at_ms: NOW_MS, reason: "lost".to_owned() });
    }

    /// A machine's key.
    pub fn key(&self, country: &str) -> AttributeKey {
        self.secret.keygen(&mut rng(), &Attributes::new([("country", country)]).unwrap()).unwrap()
    }

    /// Writes a policy, its key and its ciphertext.
    pub fn policy(&mut self, text: &str) -> MadePolicy {
        self.policy_of(text, generation(1), &self.public.clone())
    }

    /// The same for a later generation; the key's version is the number of the generation.
    pub fn later_policy(&mut self, text: &str, later: &LaterGeneration) -> MadePolicy {
        self.policy_of(text, later.generation, &later.public)
    }

    fn policy_of(&mut self, text: &str, generation: Generation, public: &PublicKey) -> MadePolicy {
        let cluster = self.store.cluster();
        let policy = Policy::parse(text).unwrap();
        let id = policy.id(cluster.as_str().as_bytes());
        let version = policy_version(generation.get());
        let key = PolicySecretKey::generate(&mut rng());
        let name = cluster.as_str().as_bytes();
        let ciphertext = key.encrypt(public, &mut rng(), &policy, name, version.0).unwrap();
        self.store.put(PolicyRecord {
            id: PolicyIdField(id),
            version,
            text: text.to_owned(),
            canonical: text.to_owned(),
            schema: SchemaVersion(NonZeroU32::MIN),
            compiled: (&policy).into(),
            public_key: *key.public_key().as_bytes(),
            state: State::Active,
            generation,
            created_ms: NOW_MS,
        });
        self.store.put(PolicyCiphertext {
            id: PolicyIdField(id),
            version,
            generation,
            ciphertext: Bytes::copy_from_slice(ciphertext.as_bytes()),
        });
        (PolicyRef { id: PolicyIdField(id), version }, key)
    }

    /// A certificate's record for a name, under a policy; its id is the number.
    pub fn cert(&self, hostname: &str, number: u8, policy: &MadePolicy) -> Cert {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        self.cert_with(hostname, number, policy, &key, &key)
    }

    /// The same with a chain for one key and another wrapped.
    pub fn cert_with(
        &self,
        hostname: &str,
        number: u8,
        (policy, secret): &MadePolicy,
        shown: &rcgen::KeyPair,
        wrapped: &rcgen::KeyPair,
    ) -> Cert {
        let mut params = rcgen::CertificateParams::new(vec![hostname.to_owned()]).unwrap();
        let date = |(year, month, day)| rcgen::date_time_ymd(year, month, day);
        (params.not_before, params.not_after) = (date(self.validity.0), date(self.validity.1));
        let leaf = params.self_signed(shown).unwrap();
        let spki = shown.subject_public_key_info();
        let spki_sha256: [u8; 32] =
            aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &spki).as_ref().try_into().unwrap();
        let mut cert = Cert {
            zone: "shop".parse().unwrap(),
            id: format!("{number:032x}").parse().unwrap(),
            chain: vec![leaf.der().to_vec().into()],
            hostnames: vec![hostname.parse().unwrap()],
            key_type: KeyType::P256,
            spki_sha256,
            policy: *policy,
            policy_text: String::new(),
            wrapped_key: Bytes::new(),
            served_by: None,
            created_ms: NOW_MS,
            uploaded_ms: NOW_MS,
            sent: Default::default(),
            tls: Default::default(),
            earlier: Vec::new(),
        };
        let pkcs8 = cinnabar_abe::SecretBytes::new(wrapped.serialize_der());
        let cluster = self.store.cluster();
        let sealed = envelope::wrap(&mut rng(), &secret.public_key(), &cert.context(&cluster), pkcs8.expose()).unwrap();
        cert.wrapped_key = sealed.as_bytes().to_vec().into();
        cert
    }

    /// Writes a certificate and lists it for its name.
    pub fn serve(&mut self, cert: &Cert) {
        self.store.put(cert.clone());
        self.list(&[cert]);
    }

    /// Lists certificates, the latest upload first, for the name of the first.
    pub fn list(&mut self, certs: &[&Cert]) {
        let hostname: Hostname = certs[0].hostnames[0].clone();
        let listed =
            |cert: &&Cert| SniCert { kind: cert.key_type.kind(), zone: cert.zone.clone(), id: cert.id.clone() };
        self.store.put(Sni { hostname, certs: certs.iter().map(listed).collect() });
    }
}
