//! The listener over real sockets, records and keys, and attacks on it.

mod conformance;

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use cinnabar_abe::{Policy, envelope};
use cinnabar_authority_api::records::{Cert, Client, Content, KeyServer, KeyType, Mode};
use cinnabar_keyless::{Operation, Selector, Ski};
use rcgen::{CertifiedKey, KeyPair};
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::sign::SingleCertAndKey;
use rustls::{CipherSuite, ClientConfig, RootCertStore};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;

use self::conformance::{Connection, Reply, item};
use super::*;
use crate::adapter::Adapter;
use crate::fixture::{MadePolicy, NOW_MS, World, generation, rng};
use crate::keyring::{Keyring, MachineKeys};
use crate::record_index::Staleness;
use crate::router::{Router, RouterConfig};
use crate::server::rates::{Rates, SignRates};
use crate::server::sign::SignParams;
use crate::signer::{SignMetrics, Signer};
use crate::testing::Cluster;

const MESSAGE: &[u8] = b"anything";
const HOUR_MS: u64 = 3_600_000;
const TLS13: CipherSuite = CipherSuite::TLS13_AES_128_GCM_SHA256;
const TLS12: CipherSuite = CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384;
const NOT_FOUND: Reply = Reply::Error(0x02);
/// Longest wait for something that must happen.
const TIMEOUT: Duration = Duration::from_secs(60);

type Identity = CertifiedKey<KeyPair>;

fn identity() -> Identity {
    rcgen::generate_simple_self_signed(["keyless.example".to_owned()]).unwrap()
}

/// The SKI item of a key, by section 4 of the specification.
fn ski(key: &KeyPair) -> Vec<u8> {
    item(0x04, digest(&SHA1_FOR_LEGACY_USE_ONLY, key.public_key_raw()).as_ref())
}

fn record(identity: &Identity, zone: &str, data_center: &str) -> Client {
    Client {
        fingerprint: digest(&SHA256, identity.cert.der()).as_ref().try_into().unwrap(),
        name: "legacy".parse().unwrap(),
        zones: [zone.parse().unwrap()].into(),
        data_centers: [data_center.parse().unwrap()].into(),
        not_after_s: (NOW_MS + 24 * HOUR_MS) / 1000,
    }
}

/// The listener of `fra-1`, with a client of zone `shop`.
struct Fixture {
    world: World,
    /// A policy that this machine satisfies.
    policy: MadePolicy,
    listener: Arc<KeylessListener>,
    tls: Arc<ListenerTls>,
    address: String,
    server: Identity,
    client: Identity,
    certs: u8,
    directory: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let (mut world, client, env) = (World::new(Mode::Production), identity(), Env::system());
        let policy = world.policy("country: DE");
        world.store.put(record(&client, "shop", "fra"));
        world.store.cover();
        let (record_index, keys) = (world.store.record_index(None), MachineKeys::default());
        keys.take(BTreeMap::from([(generation(1), world.key("DE"))]));
        let staleness = Staleness { head_max_ms: HOUR_MS, remote_stale_max_ms: u64::MAX };
        let adapter = Arc::new(Adapter::new(record_index.clone(), Keyring::new(record_index.clone(), keys), staleness));
        let (me, data_center): (_, DataCenterId) = (record_index.me().clone(), "fra".parse().unwrap());
        let (metrics, shutdown) = (SignMetrics::new(), Shutdown::new());
        let (config, tls) = (RouterConfig::default(), Cluster::new().tls("spiffe://acme/edge/fra-1"));
        let service = SignService::new(SignParams {
            me: me.clone(),
            data_center: data_center.clone(),
            records: adapter.clone(),
            keys: adapter.clone(),
            signer: Arc::new(Signer::start(1, env.clock.clone(), &metrics).unwrap()),
            router: Router::new(config, me, data_center.clone(), tls, env.clone(), adapter, metrics.clone()),
            rates: Rates::new(SignRates::default(), env.clock.clone()),
            uids: Vec::new(),
            clock: env.clock.clone(),
            metrics,
            shutdown: shutdown.clone(),
        });
        let (directory, server) = (tempfile::tempdir().unwrap(), identity());
        write(&directory, &server);
        let [socket, cert, key] =
            ["keyless.sock", "keyless.pem", "keyless.key"].map(|name| Some(directory.path().join(name)));
        let conf = KeylessConfig { listen: "127.0.0.1:0".parse().ok(), socket, cert, key };
        let listeners = Listeners::bind(&conf, &record_index, &env).unwrap().unwrap();
        let (address, tls) = (listeners.tcp.as_ref().unwrap().local_addr().unwrap().to_string(), listeners.tls.clone());
        let listener = KeylessListener::new(record_index, data_center, service, env.clock);
        tokio::spawn(listener.clone().run(listeners, shutdown));
        Self { world, policy, listener, tls, address, server, client, certs: 0, directory }
    }

    /// A certificate's record, not stored yet.
    fn cert(&mut self, zone: &str, hostname: &str, key: &KeyPair, key_type: KeyType) -> Cert {
        self.certs += 1;
        let cert = self.world.cert_with(hostname, self.certs, &self.policy, key, key);
        let mut cert = Cert { zone: zone.parse().unwrap(), key_type, ..cert };
        let (cluster, public) = (self.world.store.cluster(), self.policy.1.public_key());
        let wrapped = envelope::wrap(&mut rng(), &public, &cert.context(&cluster), &key.serialize_der()).unwrap();
        cert.wrapped_key = wrapped.as_bytes().to_vec().into();
        cert
    }

    /// Stores a P-256 key in a zone, for the name `<zone>.example`.
    fn store(&mut self, zone: &str, key: &KeyPair) -> Cert {
        let cert = self.cert(zone, &format!("{zone}.example"), key, KeyType::P256);
        self.change(|world| world.serve(&cert));
        cert
    }

    fn change(&mut self, change: impl FnOnce(&mut World)) {
        change(&mut self.world);
        self.listener.record_index.catch_up();
    }

    fn add_client(&mut self, zone: &str, data_center: &str) -> Identity {
        let identity = identity();
        self.change(|world| drop(world.store.put(record(&identity, zone, data_center))));
        identity
    }

    async fn dial(&self) -> BoxIo {
        Env::system().net.dial(&self.address).await.unwrap()
    }

    /// A connection that has answered a ping. The client shows the certificate of the first identity, and signs with
    /// the key of the second.
    async fn open(&self, stream: BoxIo, suite: CipherSuite, shows: Option<[&Identity; 2]>) -> io::Result<Connection> {
        let mut provider = rustls::crypto::aws_lc_rs::default_provider();
        provider.cipher_suites.retain(|offered| offered.suite() == suite);
        let (version, keys) = (provider.cipher_suites[0].version(), provider.key_provider);
        let mut roots = RootCertStore::empty();
        roots.add(self.server.cert.der().clone()).unwrap();
        let builder = ClientConfig::builder_with_provider(provider.into()).with_protocol_versions(&[version]).unwrap();
        let builder = builder.with_root_certificates(roots);
        let config = match shows {
            None => builder.with_no_client_auth(),
            Some([shown, signs]) => {
                let key = keys.load_private_key(PrivateKeyDer::Pkcs8(signs.signing_key.serialize_der().into()));
                let certified = rustls::sign::CertifiedKey::new(vec![shown.cert.der().clone()], key.unwrap());
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified)))
            }
        };
        let name = ServerName::try_from("keyless.example").unwrap();
        let mut connection = Connection(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?));
        connection.send(0, &item(0x11, &[0xf1])).await?;
        connection.receive().await?;
        Ok(connection)
    }

    async fn connect_as(&self, client: &Identity) -> io::Result<Connection> {
        self.open(self.dial().await, TLS13, Some([client; 2])).await
    }

    async fn connect(&self) -> Connection {
        self.connect_as(&self.client).await.unwrap()
    }
}

fn write(directory: &TempDir, server: &Identity) {
    std::fs::write(directory.path().join("keyless.pem"), server.cert.pem()).unwrap();
    std::fs::write(directory.path().join("keyless.key"), server.signing_key.serialize_pem()).unwrap();
    std::fs::set_permissions(directory.path().join("keyless.key"), std::fs::Permissions::from_mode(0o600)).unwrap();
}

impl Connection {
    /// Requests an ECDSA signature of [`MESSAGE`].
    async fn ecdsa(&mut self, selector: &[u8]) -> Reply {
        self.operate(0x15, digest(&SHA256, MESSAGE).as_ref(), selector).await
    }

    /// Does this key sign for the selector?
    async fn signs(&mut self, selector: &[u8], key: &KeyPair) -> bool {
        let Reply::Signature(signature) = self.ecdsa(selector).await else { return false };
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key.public_key_raw()).verify(MESSAGE, &signature).is_ok()
    }
}

async fn is_closed(stream: &mut BoxIo) -> bool {
    matches!(timeout(TIMEOUT, stream.read(&mut [0])).await, Ok(Ok(0) | Err(_)))
}

#[tokio::test]
async fn only_a_certificate_with_a_record_and_its_key_complete_a_handshake() {
    let (fixture, untrusted) = (Fixture::new(), identity());
    for suite in [TLS12, TLS13] {
        for shows in [None, Some([&untrusted; 2]), Some([&fixture.client, &untrusted])] {
            assert!(fixture.open(fixture.dial().await, suite, shows).await.is_err(), "{suite:?}");
        }
        fixture.open(fixture.dial().await, suite, Some([&fixture.client; 2])).await.unwrap();
    }
    fixture.world.store.clock.0.fetch_add(25 * HOUR_MS, Ordering::Relaxed);
    assert!(fixture.connect_as(&fixture.client).await.is_err(), "it has expired");
}

#[tokio::test]
async fn a_record_that_the_authority_did_not_sign_makes_no_client() {
    let (mut fixture, untrusted) = (Fixture::new(), identity());
    fixture.change(|world| {
        world.store.sign_with(9);
        world.store.put(record(&untrusted, "shop", "fra"));
    });
    assert!(fixture.connect_as(&untrusted).await.is_err());
    fixture.connect().await;
}

#[tokio::test]
async fn a_removed_client_loses_its_open_connection_and_an_old_record_does_not_bring_it_back() {
    let (mut fixture, key) = (Fixture::new(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    fixture.store("shop", &key);
    let mut connection = fixture.connect().await;
    assert!(connection.signs(&ski(&key), &key).await);
    let client = record(&fixture.client, "shop", "fra");
    let operation = Operation::parse(0x15, vec![7; 32].into()).unwrap();
    let request = Request { selector: Ski::of_public_key(key.public_key_raw()).into(), operation, region: 0 };
    assert!(fixture.listener.answer(&client.id(), Ok(request.clone())).await.is_ok());
    fixture.change(|world| world.store.end::<Client>(client.key()));
    assert_eq!(fixture.listener.answer(&client.id(), Ok(request)).await, Err(ErrorCode::KeyNotFound), "at once");
    assert!(is_closed(&mut connection.0).await);
    fixture.change(|world| world.store.put_raw(&client.key().to_bytes(), world.store.sign_as(client.clone(), 0)));
    assert!(fixture.connect_as(&fixture.client).await.is_err());
}

#[tokio::test]
async fn no_selector_leads_into_another_zone_even_with_the_same_key() {
    let (mut fixture, shared) = (Fixture::new(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let bank = fixture.store("bank", &shared);
    let (mut connection, teller) = (fixture.connect().await, fixture.add_client("bank", "fra"));
    let mut teller = fixture.connect_as(&teller).await.unwrap();
    let of_bank = [ski(&shared), item(0x06, bank.id.as_str().as_bytes()), item(0x02, b"bank.example")];
    for selector in &of_bank {
        assert!(teller.signs(selector, &shared).await);
        assert_eq!(connection.ecdsa(selector).await, NOT_FOUND);
    }
    let own = fixture.store("shop", &shared);
    assert!(connection.signs(&of_bank.concat(), &shared).await, "by its own certificate");
    fixture.change(|world| world.store.end::<Cert>(own.key()));
    assert_eq!(connection.ecdsa(&of_bank.concat()).await, NOT_FOUND);
    assert!(teller.signs(&ski(&shared), &shared).await, "the other owner loses nothing");
}

#[tokio::test]
async fn the_index_follows_uploads_replacements_and_deletions() {
    let (mut fixture, [old, new]) =
        (Fixture::new(), [(); 2].map(|()| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()));
    let (first, second) = (fixture.store("shop", &old), fixture.store("shop", &old));
    let mut connection = fixture.connect().await;
    assert!(connection.signs(&ski(&old), &old).await);
    fixture.certs = 0;
    assert_eq!(fixture.store("shop", &new).id, first.id);
    assert!(connection.signs(&ski(&new), &new).await && connection.signs(&ski(&old), &old).await);
    fixture.change(|world| world.store.end::<Cert>(second.key()));
    assert_eq!(connection.ecdsa(&ski(&old)).await, NOT_FOUND);
    let old = Ski::of_public_key(old.public_key_raw());
    assert_eq!(fixture.listener.record_index.certs_with_key(&first.zone, old).await, Ok(Vec::new()));
}

#[tokio::test]
async fn the_data_center_served_by_and_the_age_of_the_copy_limit_a_client() {
    let (mut fixture, [key, restricted]) =
        (Fixture::new(), [(); 2].map(|()| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()));
    fixture.store("shop", &key);
    let elsewhere = fixture.add_client("shop", "iad");
    assert_eq!(fixture.connect_as(&elsewhere).await.unwrap().ecdsa(&ski(&key)).await, NOT_FOUND);
    let served_by = Some((&Policy::parse("country: US").unwrap()).into());
    let cert = Cert { served_by, ..fixture.cert("shop", "us.example", &restricted, KeyType::P256) };
    fixture.change(|world| world.serve(&cert));
    let mut connection = fixture.connect().await;
    assert_eq!(connection.ecdsa(&ski(&restricted)).await, NOT_FOUND);
    assert!(connection.signs(&ski(&key), &key).await);
    // A machine that is cut off would not learn of a removal.
    fixture.world.store.clock.0.fetch_add(2 * HOUR_MS, Ordering::Relaxed);
    assert_eq!(connection.ecdsa(&ski(&key)).await, Reply::Error(0x08));
}

#[tokio::test]
async fn a_key_on_its_owners_key_server_is_not_for_clients() {
    let (mut fixture, key) = (Fixture::new(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let Cert { zone, id, chain, spki_sha256, .. } = fixture.store("shop", &key);
    let (addresses, certificate) = (vec!["keys.shop.example:2407".to_owned()], id.to_string());
    let server = KeyServer { zone, id, addresses, ca: chain.clone(), client_chain: chain };
    fixture.change(|world| drop(world.store.put(server)));
    let operation = Operation::parse(0x15, vec![7; 32].into()).unwrap();
    let request = Request { selector: Ski::of_public_key(key.public_key_raw()).into(), operation, region: 0 };
    let client = record(&fixture.client, "shop", "fra").id();
    assert_eq!(fixture.listener.sign(&client, &request).await.unwrap_err().code, RejectionCode::UnknownCertificate);
    // A listener that names the certificate all the same is refused, too.
    let named = SignRequest {
        id: 0,
        zone: "shop".to_owned(),
        certificate,
        spki_sha256,
        scheme: cinnabar_edge_api::Scheme::EcdsaSecp256r1Sha256,
        input: cinnabar_edge_api::Input::Digest(vec![7; 32].into()),
        budget: BUDGET_DEFAULT,
        traceparent: String::new(),
        client: Some(client.to_string()),
    };
    let rejection = fixture.listener.service.sign_for_client(named, fixture.listener.clock.now()).await.unwrap_err();
    assert!(
        rejection.code == RejectionCode::NotPermitted && rejection.message.contains("only handshakes"),
        "{rejection}"
    );
    fixture.store("shop", &key);
    fixture.listener.sign(&client, &request).await.expect("the key server's certificate does not hide a stored key");
}

#[tokio::test]
async fn silent_connections_replace_each_other_and_not_a_client() {
    let fixture = Fixture::new();
    let mut before = fixture.connect().await;
    let mut silent = Vec::new();
    for _ in 0..2 * SOURCE_HANDSHAKES_MAX {
        silent.push(fixture.dial().await);
    }
    silent[SOURCE_HANDSHAKES_MAX + 1].write_all(&[0x16]).await.unwrap();
    fixture.connect().await;
    assert!(fixture.listener.handshakes.len() <= SOURCE_HANDSHAKES_MAX && is_closed(&mut silent[0]).await);
    assert_eq!(before.operate(0xf1, b"x", &[]).await, Reply::Pong(b"x".to_vec()));
}

#[tokio::test]
async fn a_greedy_source_or_client_uses_up_only_its_own_share() {
    let mut fixture = Fixture::new();
    let other = record(&fixture.add_client("shop", "fra"), "shop", "fra").id();
    let greedy = record(&fixture.client, "shop", "fra").id();
    // This clock stands still.
    let KeylessListener { record_index, data_center, service, .. } = &*fixture.listener;
    let listener = KeylessListener::new(
        record_index.clone(),
        data_center.clone(),
        service.clone(),
        fixture.world.store.clock.clone(),
    );
    let address = |n: u8| Origin::Address(std::net::IpAddr::from([192, 0, 2, n]).into());
    let admitted = |origin| (0..1000).filter(|_| listener.may_connect(origin)).count();
    assert_eq!([admitted(address(0)), admitted(address(1))], [SOURCE_HANDSHAKES_PER_SECOND as usize; 2]);
    assert!((2..=255).map(|n| admitted(address(n))).sum::<usize>() < LISTENER_HANDSHAKES_PER_SECOND as usize);
    assert!(listener.may_connect(Origin::User(0)), "the socket stays open");

    let operation = Operation::parse(0x15, vec![7; 32].into()).unwrap();
    let request = Request { selector: Selector::default(), operation, region: 0 };
    let ask = async |client: &CertId| listener.answer(client, Ok(request.clone())).await.unwrap_err();
    let open: Vec<_> = std::iter::from_fn(|| listener.requests.try_admit(greedy.clone()).ok()).collect();
    assert_eq!((ask(&greedy).await, ask(&other).await), (ErrorCode::Internal, ErrorCode::KeyNotFound));
    drop(open);
    for _ in 1..CLIENT_PER_SECOND {
        assert_eq!(ask(&greedy).await, ErrorCode::KeyNotFound);
    }
    assert_eq!((ask(&greedy).await, ask(&other).await), (ErrorCode::Internal, ErrorCode::KeyNotFound));

    let mut oldest = fixture.connect().await;
    let _newer: Vec<_> =
        (0..CLIENT_CONNECTIONS_MAX).map(|_| fixture.listener.connections.admit(greedy.clone())).collect();
    assert!(is_closed(&mut oldest.0).await);
}

#[tokio::test]
async fn a_listener_needs_its_certificate_and_keeps_the_last_good_one() {
    let fixture = Fixture::new();
    let bind = |conf: &KeylessConfig| Listeners::bind(conf, &fixture.listener.record_index, &Env::system());
    assert!(bind(&KeylessConfig::default()).unwrap().is_none(), "closed unless configured");
    let conf = KeylessConfig { listen: "127.0.0.1:0".parse().ok(), ..KeylessConfig::default() };
    assert!(bind(&conf).err().unwrap().message.starts_with("keyless.cert"));
    std::fs::write(fixture.directory.path().join("keyless.pem"), identity().cert.pem()).unwrap();
    assert!(fixture.tls.reload().unwrap_err().starts_with("keyless.key"));
    fixture.connect().await;
}
