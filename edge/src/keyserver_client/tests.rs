//! The key server client against correct key servers, and against those that lie, stay silent or belong to somebody
//! else.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_abe::envelope;
use cinnabar_authority_api::records::{Cert, Content, KeyServer, Mode};
use cinnabar_edge_api::{Input, Scheme};
use cinnabar_keyless::{ErrorCode, Limits, Request, SigningKey};
use cinnabar_runtime::Env;
use cinnabar_runtime::env::BoxListener;
use futures::FutureExt;
use rcgen::{CertificateParams, KeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio_rustls::TlsAcceptor;

use super::addresses::{Network, Resolver};
use super::*;
use crate::fixture::{MadePolicy, World, generation, rng};
use crate::keyring::MachineKeys;
use crate::record_index::{Holder, Unusable};

/// Time that only a failing test takes.
const LONG: Duration = Duration::from_secs(60);

/// The name of the key server.
const NAME: &str = "keys.shop.example";

/// A self-signed certificate with its key.
struct Credential {
    certificate: rcgen::Certificate,
    key: KeyPair,
}

impl Credential {
    fn new(names: &[&str]) -> Self {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        Self { certificate: CertificateParams::new(names).unwrap().self_signed(&key).unwrap(), key }
    }
}

/// A customer's key server: its own certificate, the only client that it trusts, and the site's key.
struct Home {
    server: Credential,
    client: Credential,
    key: Arc<SigningKey>,
}

impl Home {
    fn new(site: &KeyPair) -> Self {
        let (server, client) = (Credential::new(&[NAME, "127.0.0.1"]), Credential::new(&["edge.example"]));
        Self { server, client, key: SigningKey::from_pkcs8(site.serialized_der()).unwrap().into() }
    }

    /// Starts a correct server.
    fn start(&self) -> SocketAddr {
        let key = self.key.clone();
        self.serve(move |Request { selector, operation, .. }| {
            if selector.ski != Some(Ski::of_public_key(key.public_key())) {
                return Some(Err(ErrorCode::KeyNotFound));
            }
            let signed = operation.for_key(key.kind()).map(|(scheme, input)| key.sign(scheme, &input).unwrap());
            Some(signed.map(Bytes::from))
        })
    }

    /// Starts a server that answers pings, and ends with the test. It is silent if `reply` returns nothing.
    fn serve<F>(&self, reply: F) -> SocketAddr
    where
        F: Fn(Request) -> Option<Result<Bytes, ErrorCode>> + Clone + Send + Sync + 'static,
    {
        let ((listener, address), tls) = (listen(), self.tls());
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let (accepting, reply) = (tls.accept(socket), reply.clone());
                let handler = move |request: Result<Request, ErrorCode>| match reply(request.unwrap()) {
                    Some(reply) => std::future::ready(reply).boxed(),
                    None => std::future::pending().boxed(),
                };
                tokio::spawn(async move {
                    let Ok(stream) = accepting.await else { return };
                    let limits = Limits { open_max: 1024, idle: LONG, write: LONG };
                    cinnabar_keyless::serve(stream, limits, std::future::pending(), handler).await;
                });
            }
        });
        address
    }

    fn tls(&self) -> TlsAcceptor {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut roots = RootCertStore::empty();
        roots.add(self.client.certificate.der().clone()).unwrap();
        let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone()).build().unwrap();
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let chain = vec![self.server.certificate.der().clone()];
        let key = PrivatePkcs8KeyDer::from(self.server.key.serialize_der()).into();
        Arc::new(builder.with_client_cert_verifier(clients).with_single_cert(chain, key).unwrap()).into()
    }
}

fn listen() -> (BoxListener, SocketAddr) {
    let listener = Env::system().net.listen(([127, 0, 0, 1], 0).into()).unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// A system, and a customer whose key is at home.
struct Fixture {
    world: World,
    policy: MadePolicy,
    site: KeyPair,
    home: Home,
}

impl Fixture {
    fn new() -> Self {
        let mut world = World::new(Mode::Production);
        let (policy, site) =
            (world.policy("country: DE"), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        Self { world, policy, home: Home::new(&site), site }
    }

    /// Registers the site's certificate in a zone; with the home's own client unless another one is given.
    fn register(&mut self, zone: &str, addresses: &[String], client: Option<&Credential>) -> (Cert, KeyServer) {
        let client = client.unwrap_or(&self.home.client);
        let mut cert = self.world.cert_with("shop.example", 1, &self.policy, &self.site, &client.key);
        cert.zone = zone.parse().unwrap();
        let (cluster, public) = (self.world.store.cluster(), self.policy.1.public_key());
        let wrapped = envelope::wrap(&mut rng(), &public, &cert.context(&cluster), &client.key.serialize_der());
        cert.wrapped_key = wrapped.unwrap().as_bytes().to_vec().into();
        let server = KeyServer {
            zone: cert.zone.clone(),
            id: cert.id.clone(),
            addresses: addresses.to_vec(),
            ca: vec![self.home.server.certificate.der().to_vec().into()],
            client_chain: vec![client.certificate.der().to_vec().into()],
        };
        self.world.store.put(cert.clone());
        self.world.store.put(server.clone());
        (cert, server)
    }

    /// The key server client of `fra-1`. Every name has the address of this machine.
    fn keyserver_client(&mut self, allows_loopback: bool) -> KeyServerClient {
        self.world.store.cover();
        let (record_index, keys) = (self.world.store.record_index(None), MachineKeys::default());
        keys.take(BTreeMap::from([(generation(1), self.world.key("DE"))]));
        let resolver: Resolver = Arc::new(|_| async { Ok(vec![IpAddr::from([127, 0, 0, 1])]) }.boxed());
        let sockets = Sockets::new(Env::system(), resolver, &[], allows_loopback);
        KeyServerClient::new(record_index.clone(), Keyring::new(record_index, keys), sockets, Shutdown::new())
    }

    /// Starts a server that answers pings. To requests it sends this signature, or nothing.
    fn faulty(&self, signature: Option<Vec<u8>>) -> String {
        self.home.serve(move |_| signature.clone().map(|signature| Ok(signature.into()))).to_string()
    }
}

async fn sign(keyserver_client: &KeyServerClient, cert: &Cert, wait: Duration) -> Result<Signature, Rejection> {
    let request = SignRequest {
        id: 0,
        zone: cert.zone.to_string(),
        certificate: cert.id.to_string(),
        spki_sha256: cert.spki_sha256,
        scheme: Scheme::EcdsaSecp256r1Sha256,
        input: Input::Message("a handshake".into()),
        budget: wait,
        traceparent: String::new(),
        client: None,
    };
    keyserver_client
        .sign(&keyserver_client.record_index.cert(&cert.zone, &cert.id)?, &request, Env::system().clock.now() + wait)
        .await
}

fn by_name(address: SocketAddr) -> String {
    format!("{NAME}:{}", address.port())
}

#[tokio::test]
async fn a_private_address_is_not_dialed_even_behind_a_name() {
    let (mut fixture, (listener, inside)) = (Fixture::new(), listen());
    let addresses = [inside.to_string(), by_name(inside), format!("[::ffff:127.0.0.1]:{}", inside.port())];
    let (cert, _) = fixture.register("shop", &addresses, None);
    let refused = sign(&fixture.keyserver_client(false), &cert, LONG).await.unwrap_err();
    assert_eq!(refused.message.matches("its address is not public").count(), 3, "{refused}");
    assert!(listener.accept().now_or_never().is_none());
}

#[test]
fn only_public_addresses_and_the_operators_networks_are_permitted() {
    let allowed = [Network::try_from("10.1.0.0/16".to_owned()).unwrap()];
    let sockets = Sockets::new(Env::system(), addresses::system_resolver(), &allowed, false);
    for address in "1.1.1.1 100.128.0.1 172.32.0.1 223.255.255.254 2a00:1450::1 ::ffff:8.8.8.8 10.1.255.1".split(' ') {
        assert!(sockets.permits(address.parse().unwrap()), "{address}");
    }
    let refused = "0.0.0.0 10.2.0.1 100.64.0.1 127.9.9.9 169.254.169.254 172.31.0.1 192.168.1.1 198.19.0.1 224.0.0.1 \
                   255.255.255.255 :: ::1 ::10.0.0.1 ::ffff:10.0.0.1 64:ff9b::a00:1 2001::1 2002:a00:1::1 fd00::1 \
                   fe80::1 ff02::1";
    for address in refused.split(' ') {
        assert!(!sockets.permits(address.parse().unwrap()), "{address}");
    }
    assert!(
        ["10.0.0.0", "10.0.0.0/33", "name/8"]
            .map(String::from)
            .into_iter()
            .all(|text| Network::try_from(text).is_err())
    );
}

#[tokio::test]
async fn a_wrong_signature_or_silence_leads_to_the_next_address() {
    let mut fixture = Fixture::new();
    let other =
        rcgen::SigningKey::sign(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), b"a handshake")
            .unwrap();
    let (liar, silent, good) = (fixture.faulty(Some(other)), fixture.faulty(None), by_name(fixture.home.start()));
    let (all, _) = fixture.register("all", &[liar.clone(), silent.clone(), good.clone()], None);
    let [(lies, _), (waits, _)] =
        [("lies", liar), ("waits", silent)].map(|(zone, at)| fixture.register(zone, &[at], None));
    let keyserver_client = fixture.keyserver_client(true);
    for _ in 0..3 {
        assert_eq!(sign(&keyserver_client, &all, LONG).await.unwrap().key_server, good);
    }
    let refused = sign(&keyserver_client, &lies, LONG).await.unwrap_err();
    assert!(refused.message.ends_with("its signature does not match the certificate"), "{refused}");
    let late = sign(&keyserver_client, &waits, Duration::from_millis(100)).await.unwrap_err();
    assert_eq!(late.code, RejectionCode::KeyServer, "`deadline` would count against this machine");
}

#[tokio::test]
async fn another_zone_gets_nothing_from_a_customers_key_server() {
    let mut fixture = Fixture::new();
    let addresses = [fixture.home.start().to_string()];
    let (own, registered) = fixture.register("shop", &addresses, None);
    let (foreign, _) = fixture.register("thief", &addresses, Some(&Credential::new(&["edge.example"])));
    // The authority refuses this one, too: the owner's client certificate, which is public, with another key.
    let (copied, server) = fixture.register("copier", &addresses, Some(&Credential::new(&["edge.example"])));
    fixture.world.store.put(KeyServer { client_chain: registered.client_chain, ..server });
    let keyserver_client = fixture.keyserver_client(true);
    sign(&keyserver_client, &own, LONG).await.unwrap();
    for cert in [foreign, copied] {
        assert_eq!(
            sign(&keyserver_client, &cert, LONG).await.unwrap_err().code,
            RejectionCode::KeyServer,
            "{}",
            cert.zone
        );
    }
    sign(&keyserver_client, &own, LONG).await.unwrap();
}

#[tokio::test]
async fn a_silent_key_server_uses_only_the_share_of_its_zone() {
    let mut fixture = Fixture::new();
    let (silent, _) = fixture.register("silent", &[fixture.faulty(None)], None);
    let (sound, _) = fixture.register("shop", &[fixture.home.start().to_string()], None);
    let keyserver_client = fixture.keyserver_client(true);
    let mut waiting: Vec<_> =
        (0..KEY_SERVER_OPEN_PER_ZONE_MAX).map(|_| sign(&keyserver_client, &silent, LONG).boxed()).collect();
    assert!(waiting.iter_mut().all(|request| request.now_or_never().is_none()));
    assert!(
        sign(&keyserver_client, &silent, LONG).await.unwrap_err().message.ends_with("too many requests wait for it")
    );
    sign(&keyserver_client, &sound, LONG).await.unwrap();
    assert_eq!(keyserver_client.linked.len(), 2);
}

#[tokio::test]
async fn only_two_machines_of_a_data_center_dial() {
    let mut fixture = Fixture::new();
    (2..=9).for_each(|n| fixture.world.machine(&format!("fra-{n}"), "fra", "DE"));
    let addresses = [fixture.home.start().to_string()];
    let certs: Vec<Cert> = (0..20).map(|n| fixture.register(&format!("zone-{n}"), &addresses, None).0).collect();
    let (keyserver_client, mut dialed) = (fixture.keyserver_client(true), 0);
    for cert in &certs {
        let view = keyserver_client.record_index.cert(&cert.zone, &cert.id).unwrap();
        let chosen: Vec<Holder> = keyserver_client.dialers(&view).data_centers.values().flatten().cloned().collect();
        assert_eq!(chosen.len(), DIALERS_PER_DATA_CENTER);
        let is_chosen = chosen.iter().any(|holder| holder.machine.as_str() == "fra-1");
        let refused = sign(&keyserver_client, cert, LONG).await.err().map(|rejection| rejection.code);
        assert_eq!(refused, (!is_chosen).then_some(RejectionCode::NotPermitted));
        dialed += usize::from(is_chosen);
    }
    assert!((1..certs.len() / 2).contains(&dialed), "zones are spread over the machines: {dialed}");
    assert_eq!(keyserver_client.linked.len(), dialed);
}

#[tokio::test]
async fn a_certificate_fails_closed_without_the_record_of_its_key_server() {
    let mut fixture = Fixture::new();
    let (cert, server) = fixture.register("shop", &[fixture.home.start().to_string()], None);
    let keyserver_client = fixture.keyserver_client(true);
    sign(&keyserver_client, &cert, LONG).await.unwrap();
    // A node that overlooks the key server takes the wrapped key for that of the certificate.
    assert!(
        keyserver_client.keyring.key(&keyserver_client.record_index.cert(&cert.zone, &cert.id).unwrap()).await.is_err()
    );
    fixture.world.store.delete_raw(&server.key());
    keyserver_client.record_index.catch_up();
    assert_eq!(
        keyserver_client.record_index.cert(&cert.zone, &cert.id).unwrap_err(),
        Unusable::Missing("key server's record")
    );
}
