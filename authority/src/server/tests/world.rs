//! The tests' world: six data centers, two zones with a token each, and the HTTP interface.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, header};
use bytes::Bytes;
use cinnabar_abe::seal::OperatorSecretKey;
use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_authority_api::records::{
    Content, FORMAT, Head, Issued, Machine, MachineState, Mode, SchemaRecord, Signer, State, System, Zone,
};
use cinnabar_authority_api::{Generation, Hostname, RecordKey, Schema, SchemaVersion, Verifier};
use cinnabar_issuer::key_storage::{CaSource, NewKeyStorage};
use cinnabar_issuer::testing::{TestIssuer, new_system};
use cinnabar_key_storage::directory::{KeyDirectory, Opener};
use cinnabar_kv_api::{Client, ClientConfig, Target};
use cinnabar_runtime::env::{SystemClock, SystemRng};
use cinnabar_runtime::pki::Validity;
use cinnabar_runtime::{Clock, ClusterId, Env, PeerInfo};
use parking_lot::RwLock;
use rcgen::{CertificateParams, DnType, KeyPair, PKCS_ECDSA_P256_SHA256, SanType};
use serde_json::Value;
use time::OffsetDateTime;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tower::ServiceExt;

use super::store::Store;
use crate::audit::Audit;
use crate::customers::policies::Policies;
use crate::customers::tokens::TokenMaker;
use crate::customers::uploads::Uploads;
use crate::customers::zones::{LIMITS_DEFAULT, LimitsChange, Zones};
use crate::fleet::inventory::Inventory;
use crate::fleet::preview::RoundTrips;
use crate::fleet::reports::Reports;
use crate::issuer::Issuer;
use crate::issuer::certifier::Certifier;
use crate::machines::{Dependencies, Machines};
use crate::records::publisher::Publisher;
use crate::records::record_index::RecordIndex;
use crate::server::{Api, router};
use crate::watch::Watch;
use cinnabar_runtime::random::generator;

/// 2027-01-15T08:00:00Z.
pub const NOW_S: u64 = 1_800_000_000;
pub const DAY_S: u64 = 24 * 3600;

/// A clock whose wall time stands still until a test sets it ahead, and which can be broken.
#[derive(Default)]
pub struct TestClock {
    pub broken: AtomicBool,
    pub ahead_ms: AtomicU64,
}

impl Clock for TestClock {
    fn now(&self) -> Instant {
        SystemClock.now()
    }

    fn unix_ms(&self) -> u64 {
        assert!(!self.broken.load(Ordering::Relaxed), "the clock is broken");
        NOW_S * 1_000 + self.ahead_ms.load(Ordering::Relaxed)
    }
}

pub struct World {
    pub api: Arc<Api>,
    pub router: Router,
    pub store: Store,
    pub clock: Arc<TestClock>,
    pub audit: Arc<Audit>,
    /// Tokens of the zones `shop` and `other`.
    pub shop: String,
    pub other: String,
    /// Token of an operator.
    pub robot: String,
    /// Uses the system secret keys, which [`World::unseal`] opens.
    pub issuer: Arc<Issuer>,
    pub keys: TestIssuer,
    pub ca: Arc<Certifier>,
    pub opener: OperatorSecretKey,
    key_bytes: [u8; 32],
    directory: tempfile::TempDir,
}

/// The caller of a request.
#[derive(Clone, Copy)]
pub enum Who<'a> {
    Nobody,
    Token(&'a str),
    Operator,
    Provisioner,
    Edge,
}

#[derive(Debug)]
pub struct Answered {
    pub status: u16,
    pub headers: HeaderMap,
    pub text: String,
}

impl Answered {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error}: {}", self.text))
    }

    /// The problem's code: the last word of its type.
    pub fn code(&self) -> String {
        let problem = self.json();
        problem["type"].as_str().unwrap_or_default().trim_start_matches("/errors/").to_owned()
    }

    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map(|value| value.to_str().unwrap()).unwrap_or_default()
    }
}

fn machine(schema: &Schema, cluster: &ClusterId, inventory: &Inventory, dc: &str) -> Machine {
    let id = format!("{dc}-1").parse().unwrap();
    let attributes = schema.attributes(cluster, inventory.machine(&id).unwrap()).unwrap();
    Machine {
        id,
        data_center: dc.parse().unwrap(),
        issued: vec![Issued { generation: Generation::FIRST, attributes }],
        address: String::new(),
        state: MachineState::Live,
    }
}

pub const CENTERS: [(&str, &str, &str); 6] = [
    ("fra", "DE", "WEUR"),
    ("ams", "NL", "WEUR"),
    ("waw", "PL", "EEUR"),
    ("par", "FR", "WEUR"),
    ("iad", "US", "ENAM"),
    ("bom", "IN", "APAC"),
];

fn inventory(schema: &Schema, cluster: &ClusterId) -> Inventory {
    let center = |(id, country, region): &(&str, &str, &str)| {
        format!("[[data_center]]\nid = \"{id}\"\ncountry = \"{country}\"\nattributes = {{ region = [\"{region}\"] }}\n")
    };
    let machine = |(id, _, _): &(&str, &str, &str)| {
        ["1", "2"].map(|n| format!("[[machine]]\nid = \"{id}-{n}\"\ndata_center = \"{id}\"\n")).concat()
    };
    let text: String = CENTERS.iter().map(center).chain(CENTERS.iter().map(machine)).collect();
    Inventory::from_toml(&text, schema, cluster).unwrap()
}

impl World {
    pub async fn new() -> Self {
        Self::reading(FORMAT).await
    }

    /// A world whose authority knows one more format of records than it writes.
    pub async fn before_new_format() -> Self {
        Self::reading(FORMAT + 1).await
    }

    async fn reading(newest: u8) -> Self {
        let (directory, store, clock) =
            (tempfile::tempdir().unwrap(), Store::default(), Arc::new(TestClock::default()));
        let cluster: ClusterId = "acme".parse().unwrap();
        let socket = directory.path().join("kv.sock");
        store.serve(&socket);
        let env = Env { clock: clock.clone(), ..Env::system() };
        let opener = OperatorSecretKey::generate(&mut generator(&SystemRng).unwrap());
        let (dir, ca) = (directory.path().join("key-storage"), CaSource::New(Validity::days(100, env.clock.unix_ms())));
        let NewKeyStorage { records: key, system_public, .. } = new_system(&dir, &cluster, ca, &opener, &env);
        let keys = TestIssuer::start(&dir.join("issuer"), &opener, &env).await;
        let key_bytes = key.to_bytes().expose().try_into().unwrap();
        let mut record_index = RecordIndex::new(Verifier::new(cluster.clone(), key.verifying_key()).reading(newest));
        let schema = Schema::default();
        let signer = Signer { cluster: &cluster, key: &key };
        let public_key = Bytes::from(system_public.to_bytes());
        let system = System { generation: Generation::FIRST, public_key, state: State::Active, mode: Mode::Production };
        put(&store, &mut record_index, &signer, system);
        put(&store, &mut record_index, &signer, SchemaRecord { version: SchemaVersion::FIRST, schema: schema.clone() });
        let head = Head { index: 1, chain_head: [1; 32], state_hash: [2; 32], time_ms: NOW_S * 1_000 };
        put(&store, &mut record_index, &signer, head);
        let inventory = inventory(&schema, &cluster);
        for (dc, ..) in CENTERS {
            put(&store, &mut record_index, &signer, machine(&schema, &cluster, &inventory, dc));
        }
        for (id, domain) in [("shop", "shop.example"), ("other", "other.example")] {
            let limits = LimitsChange { changes_per_minute: Some(10_000), ..Default::default() }.over(LIMITS_DEFAULT);
            let domains: Vec<Hostname> = vec![domain.parse().unwrap()];
            put(&store, &mut record_index, &signer, Zone { id: id.parse().unwrap(), domains, limits });
        }
        let record_index = Arc::new(RwLock::new(record_index));
        let client = ClientConfig { target: Target::Unix(socket), env: env.clone(), deadline: Duration::from_secs(10) };
        let client = Client::new(client).unwrap();
        let publisher = Arc::new(Publisher::new(client, record_index.clone(), cluster.clone(), key, env.clone()));
        let inventory = Arc::new(ArcSwap::from_pointee(inventory));
        let policies = Policies::new(cluster.clone(), record_index, inventory, Arc::default(), env.rng.clone());
        let policies = Arc::new(policies);
        let audit = Arc::new(Audit::open(&directory.path().join("audit"), &cluster, clock.clone()).unwrap());
        let cores = Arc::new(Semaphore::new(2));
        let (publisher_again, audit_again) = (publisher.clone(), audit.clone());
        let issuer =
            Issuer { publisher: publisher_again, keys: keys.remote.clone(), audit: audit_again, env: env.clone() };
        let issuer = Arc::new(issuer);
        let zones = Arc::new(Zones { publisher: publisher.clone(), audit: audit.clone(), env: env.clone() });
        let uploads = Uploads { cluster, publisher, policies, audit: audit.clone(), env, cores };
        let api = Api::new(Arc::new(uploads), zones, None);
        let (shop, other) = (token(&api, "shop").await, token(&api, "other").await);
        let made = api.zones.create_token(&operator("eve"), None, "robot", None).await.unwrap();
        let robot = made.text.expose().to_owned();
        let ca = Arc::new(Certifier::new(keys.remote.clone(), keys.directory.clone()).unwrap());
        let router = router(api.clone());
        Self { api, router, store, clock, audit, shop, other, robot, issuer, keys, ca, opener, key_bytes, directory }
    }

    /// Opens the system secret keys.
    pub async fn unseal(&self) {
        self.keys.unseal(&self.opener).await;
    }

    /// Also serves machines. Each data center has a second machine that has not enrolled yet. Returns the machines'
    /// reports and the round trips that they measured.
    pub fn serve_machines(&mut self) -> (Arc<Reports>, Arc<ArcSwap<RoundTrips>>) {
        let (env, schema, cluster) = (self.api.env.clone(), Schema::default(), "acme".parse().unwrap());
        let (publisher, clock) = (self.api.uploads.publisher.clone(), env.clock.clone());
        let inventory = Arc::new(ArcSwap::from_pointee(inventory(&schema, &cluster)));
        let measured = Arc::<ArcSwap<RoundTrips>>::default();
        let reports = Arc::new(Reports::new(clock.clone(), measured.clone()));
        let watch = Watch::new(publisher.clone(), reports.clone(), inventory.clone(), measured.clone(), clock);
        let machines = Machines::new(Dependencies {
            publisher,
            inventory,
            issuer: self.issuer.clone(),
            ca: self.ca.clone(),
            audit: self.audit.clone(),
            reports: reports.clone(),
            env,
        });
        let machines = Some(Arc::new(machines.unwrap()));
        self.api = Api::new(self.api.uploads.clone(), self.api.zones.clone(), machines);
        assert!(self.api.watch.set(Arc::new(watch)).is_ok());
        self.router = router(self.api.clone());
        (reports, measured)
    }

    /// Zones of another process of the same authority, which has the store's present records but gets no later ones.
    pub fn rival(&self) -> Zones {
        let (publisher, audit) = (self.rival_publisher(), self.audit.clone());
        Zones { publisher, audit, env: self.api.uploads.env.clone() }
    }

    /// Uploads of such a process, as in [`World::rival`].
    pub fn rival_uploads(&self) -> Arc<Uploads> {
        let (ours, publisher) = (&self.api.uploads, self.rival_publisher());
        let (cluster, audit, env) = (ours.cluster.clone(), self.audit.clone(), ours.env.clone());
        let (record_index, inventory) = (publisher.record_index().clone(), ours.policies.inventory());
        let inventory = Arc::new(ArcSwap::new(inventory));
        let policies = Policies::new(cluster.clone(), record_index, inventory, Arc::default(), env.rng.clone());
        Arc::new(Uploads { cluster, publisher, policies: Arc::new(policies), audit, env, cores: ours.cores.clone() })
    }

    /// Brings a process up to date; returns the log index that it has reached.
    pub fn follow(&self, publisher: &Publisher) -> u64 {
        let (store, mut record_index) = (self.store.0.lock(), publisher.record_index().write());
        // In the order of kinds, as a scan reads them.
        let mut records: Vec<_> = store.records.iter().filter(|(key, _)| RecordKey::parse(key).is_ok()).collect();
        records.sort_by_key(|(key, _)| RecordKey::parse(key).unwrap().kind());
        for (key, (record, index)) in records {
            record_index.take(key, record, *index).unwrap();
        }
        store.index
    }

    pub fn rival_publisher(&self) -> Arc<Publisher> {
        let key = RecordSigningKey::from_bytes(&self.key_bytes);
        self.publisher(Verifier::new("acme".parse().unwrap(), key.verifying_key()).reading(FORMAT + 1), key)
    }

    /// The publisher of a process that starts with these keys and has read the store.
    pub fn publisher(&self, verifier: Verifier, key: RecordSigningKey) -> Arc<Publisher> {
        let (cluster, record_index) = (verifier.cluster().clone(), RecordIndex::new(verifier));
        let env = self.api.uploads.env.clone();
        let target = Target::Unix(self.directory.path().join("kv.sock"));
        let client = Client::new(ClientConfig { target, env: env.clone(), deadline: Duration::from_secs(10) }).unwrap();
        let publisher = Arc::new(Publisher::new(client, Arc::new(RwLock::new(record_index)), cluster, key, env));
        self.follow(&publisher);
        publisher
    }

    /// Key that opens the sealed keys.
    pub fn opener(&self) -> Opener<'_> {
        Opener::Operator(&self.opener)
    }

    /// Opens the directory of `serve` again, as a process does at its start; also returns the record-signing key.
    pub fn reopened(&self) -> (RecordSigningKey, Arc<KeyDirectory>) {
        let key_storage = KeyDirectory::open(&self.serve_directory()).unwrap();
        (key_storage.records(Opener::Operator(&self.opener)).unwrap(), Arc::new(key_storage))
    }

    /// The directory with the record-signing key.
    pub fn serve_directory(&self) -> PathBuf {
        self.directory.path().join("key-storage/serve")
    }

    /// The directory with the issuer's sealed keys.
    pub fn key_storage_directory(&self) -> PathBuf {
        self.directory.path().join("key-storage/issuer")
    }

    pub fn audit_file(&self) -> PathBuf {
        self.directory.path().join("audit")
    }

    pub async fn send(&self, request: Request) -> Answered {
        let response = self.router.clone().oneshot(request).await.unwrap();
        let (parts, body) = response.into_parts();
        let body = axum::body::to_bytes(body, 16 * 1024 * 1024).await.unwrap();
        let text = String::from_utf8(body.to_vec()).unwrap();
        Answered { status: parts.status.as_u16(), headers: parts.headers, text }
    }

    pub async fn call(&self, method: &str, path: &str, who: Who<'_>, body: impl Into<Body>) -> Answered {
        self.send(request(method, path, who, body)).await
    }

    /// Sends a request of the zone `shop` to an address below the zone's own.
    pub async fn shop(&self, method: &str, rest: &str, body: &Value) -> Answered {
        self.call(method, &format!("/v1/zones/shop/{rest}"), Who::Token(&self.shop), body.to_string()).await
    }

    /// State that a refused request must not change.
    pub fn touched(&self) -> (u64, usize, u64) {
        let (_, index, records) = self.store.touched();
        (index, records, self.audit.head().seq)
    }
}

/// Certificate of all operators' connections; the operator's name is in the connection's identity.
static LEAF: LazyLock<Arc<[u8]>> = LazyLock::new(|| {
    let (pem, _) = certificate(&["operator.example"], |_| ());
    x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap().1.contents.into()
});

/// The certificate of an operator.
pub fn operator(name: &str) -> TokenMaker {
    let identity = Some(format!("spiffe://acme/operator/{name}").parse().unwrap());
    TokenMaker::of(&PeerInfo { identity, certificate: Some(LEAF.clone()), peer_addr: None }).unwrap()
}

async fn token(api: &Api, zone: &str) -> String {
    let made = api.zones.create_token(&operator("eve"), Some(&zone.parse().unwrap()), "for tests", None).await.unwrap();
    made.text.expose().to_owned()
}

fn put<T: Content>(store: &Store, record_index: &mut RecordIndex, signer: &Signer<'_>, content: T) {
    let key = content.key().to_bytes();
    let record = signer.sign(content, 0, NOW_S * 1_000).unwrap();
    let mut inner = store.0.lock();
    inner.index += 1;
    let index = inner.index;
    inner.records.insert(key.clone(), (record.clone(), index));
    record_index.take(&key, &record, index).unwrap();
}

pub fn request(method: &str, path: &str, who: Who<'_>, body: impl Into<Body>) -> Request {
    let mut request = Request::new(body.into());
    *request.method_mut() = Method::from_bytes(method.as_bytes()).unwrap();
    *request.uri_mut() = path.parse().unwrap();
    request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let mut peer = PeerInfo { peer_addr: Some("192.0.2.1:1234".parse().unwrap()), ..PeerInfo::default() };
    match who {
        Who::Nobody => {}
        Who::Token(token) => {
            let value = HeaderValue::from_str(&format!("Bearer {token}")).unwrap();
            request.headers_mut().insert(header::AUTHORIZATION, value);
        }
        Who::Operator => {
            peer.identity = Some("spiffe://acme/operator/eve".parse().unwrap());
            peer.certificate = Some(LEAF.clone());
        }
        Who::Provisioner => {
            peer.identity = Some("spiffe://acme/provisioner/night".parse().unwrap());
            peer.certificate = Some(LEAF.clone());
        }
        Who::Edge => peer.identity = Some("spiffe://acme/edge/fra-1".parse().unwrap()),
    }
    request.extensions_mut().insert(peer);
    request
}

// === Certificates ===

pub fn at(second: u64) -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(i64::try_from(second).unwrap()).unwrap()
}

pub fn new_key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap()
}

/// A self-signed certificate and its key, PEM.
pub fn certificate(names: &[&str], change: impl FnOnce(&mut CertificateParams)) -> (String, String) {
    let key = new_key();
    (certificate_for(names, &key, change), key.serialize_pem())
}

/// The body that uploads a certificate for a name, valid for `days` days from the start of the tests' clock.
pub fn upload_until(name: &str, days: u64) -> Value {
    let (certificate, private_key) = certificate(&[name], |params| params.not_after = at(NOW_S + days * DAY_S));
    serde_json::json!({ "certificate": certificate, "private_key": private_key })
}

pub fn certificate_for(names: &[&str], key: &KeyPair, change: impl FnOnce(&mut CertificateParams)) -> String {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "leaf");
    (params.not_before, params.not_after) = (at(NOW_S - DAY_S), at(NOW_S + 90 * DAY_S));
    params.subject_alt_names =
        names.iter().map(|name| SanType::DnsName((*name).to_owned().try_into().unwrap())).collect();
    change(&mut params);
    params.self_signed(key).unwrap().pem()
}

/// Body of a valid upload.
pub fn upload(names: &[&str]) -> Value {
    let (certificate, key) = certificate(names, |_| ());
    serde_json::json!({ "certificate": certificate, "private_key": key })
}
