//! Tests with real connections: protocols, limits, and the end of connections.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use cinnabar_runtime::env::{Clock, Net, SystemClock, SystemNet, SystemRng};
use cinnabar_runtime::pki::{CertificateAuthority, Validity};
use cinnabar_runtime::{Acceptor, AcceptorLimits, Identity, Revocation, Role, Shutdown, Tls, TlsFiles};
use futures::{StreamExt, stream};
use hyper::client::conn::http2::SendRequest;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::world::{Who, World};
use crate::limits::{BODY_BYTES_MAX, NEW_PER_SOURCE_MAX};
use crate::server::connections::Connections;
use crate::server::https::{Https, HttpsFiles, WATCH_INTERVAL, serve_customers, serve_members};

struct Served {
    world: World,
    address: String,
    shutdown: Shutdown,
    root: CertificateDer<'static>,
    tls: Arc<Https>,
    files: HttpsFiles,
    _directory: tempfile::TempDir,
}

fn write(files: &HttpsFiles) -> CertificateDer<'static> {
    let made = rcgen::generate_simple_self_signed(vec!["authority.example".to_owned()]).unwrap();
    std::fs::write(&files.cert, made.cert.pem()).unwrap();
    std::fs::write(&files.key, made.signing_key.serialize_pem()).unwrap();
    CertificateDer::from_pem_slice(made.cert.pem().as_bytes()).unwrap()
}

impl Served {
    async fn new() -> Self {
        let (world, directory) = (World::new().await, tempfile::tempdir().unwrap());
        let files = HttpsFiles { cert: directory.path().join("cert.pem"), key: directory.path().join("key.pem") };
        let root = write(&files);
        let tls = Https::load(files.clone(), Arc::new(SystemClock)).unwrap();
        let listener = SystemNet.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let shutdown = Shutdown::new();
        let room = Connections::new(NEW_PER_SOURCE_MAX);
        tokio::spawn(serve_customers(listener, tls.clone(), room, world.router.clone(), shutdown.clone()));
        Self { world, address, shutdown, root, tls, files, _directory: directory }
    }

    async fn connect(
        &self,
        root: &CertificateDer<'static>,
        version: &'static SupportedProtocolVersion,
        alpn: &[&[u8]],
    ) -> std::io::Result<TlsStream<cinnabar_runtime::env::BoxIo>> {
        let mut roots = RootCertStore::empty();
        roots.add(root.clone()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[version]).unwrap();
        let mut config = config.with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
        let socket = SystemNet.dial(&self.address).await?;
        let name = ServerName::try_from("authority.example").unwrap();
        TlsConnector::from(Arc::new(config)).connect(name, socket).await
    }
}

#[tokio::test]
async fn customers_can_use_two_tls_versions_and_two_http_versions() {
    let served = Served::new().await;
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let mut stream = served.connect(&served.root, version, &[b"http/1.1"]).await.unwrap();
        let request = format!(
            "GET /v1/zones/shop HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {}\r\nconnection: close\r\n\r\n",
            served.world.shop
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        let _ = stream.read_to_string(&mut answer).await;
        assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("shop.example"), "{answer}");
    }
    let stream = served.connect(&served.root, &rustls::version::TLS13, &[b"h2", b"http/1.1"]).await.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    assert_eq!(stream.get_ref().1.negotiated_key_exchange_group().unwrap().name(), rustls::NamedGroup::X25519MLKEM768);
    let io = hyper_util::rt::TokioIo::new(stream);
    let executor = hyper_util::rt::TokioExecutor::new();
    let (mut client, connection) = hyper::client::conn::http2::handshake(executor, io).await.unwrap();
    tokio::spawn(connection);
    let request = axum::http::Request::get("https://authority.example/v1/openapi.json");
    let answer = client.send_request(request.body(axum::body::Body::empty()).unwrap()).await.unwrap();
    assert_eq!(answer.status(), 200);
}

#[tokio::test]
async fn a_client_that_sends_its_whole_body_before_reading_gets_the_rejection() {
    let served = Served::new().await;
    let (good, bad) = (served.world.shop.clone(), "nonsense".to_owned());
    // The last body is longer than the part of a refused body that the server still reads, and only its head is sent.
    for (token, path, bytes, sent, status) in [
        (&good, "/v1/zones/shop/certificates", BODY_BYTES_MAX + 1, BODY_BYTES_MAX + 1, 413),
        (&good, "/v1/zones/shop/certificates", 3 << 20, 3 << 20, 413),
        (&bad, "/v1/zones/shop/certificates", 1 << 20, 1 << 20, 401),
        (&good, "/nowhere", 1 << 20, 1 << 20, 404),
        (&good, "/v1/zones/shop/certificates", 1 << 30, 0, 413),
    ] {
        let mut stream = served.connect(&served.root, &rustls::version::TLS13, &[b"http/1.1"]).await.unwrap();
        let head = format!(
            "POST {path} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {token}\r\ncontent-type: application/json\r\n\
             content-length: {bytes}\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        for piece in vec![b' '; sent].chunks(16 * 1024) {
            stream.write_all(piece).await.unwrap_or_else(|error| panic!("{path} {bytes}: {error}"));
            // As slow as a network, so that the other side has time to close.
            tokio::time::sleep(Duration::from_micros(200)).await;
        }
        let mut answer = [0; 12];
        stream.read_exact(&mut answer).await.unwrap_or_else(|error| panic!("{path} {bytes}: {error}"));
        assert_eq!(String::from_utf8_lossy(&answer), format!("HTTP/1.1 {status}"), "{path} {bytes}");
    }
}

#[tokio::test]
async fn a_new_certificate_is_used_from_the_next_connection_on() {
    let served = Served::new().await;
    let root = write(&served.files);
    assert!(served.tls.reload().unwrap() && !served.tls.reload().unwrap(), "once for each change");
    served.connect(&root, &rustls::version::TLS13, &[b"h2"]).await.unwrap();
    assert!(served.connect(&served.root, &rustls::version::TLS13, &[b"h2"]).await.is_err());
    std::fs::write(&served.files.cert, "nonsense").unwrap();
    assert!(served.tls.reload().is_err());
    served.connect(&root, &rustls::version::TLS13, &[b"h2"]).await.unwrap();
}

#[tokio::test]
async fn the_files_are_watched_and_bad_ones_change_nothing() {
    let served = Served::new().await;
    // The paused clock advances when all tasks wait. The sockets are real, so the test checks repeatedly.
    tokio::time::pause();
    let watching = tokio::spawn(served.tls.clone().watch(served.shutdown.clone()));
    let good = served.tls.in_use();
    std::fs::write(&served.files.cert, "nonsense").unwrap();
    tokio::time::sleep(3 * WATCH_INTERVAL).await;
    assert_eq!(served.tls.in_use(), good);
    write(&served.files);
    let changed = async {
        while served.tls.in_use() == good {
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    };
    tokio::time::timeout(100 * WATCH_INTERVAL, changed).await.expect("the new certificate is in use");
    served.shutdown.clone().drain().await;
    watching.await.unwrap();
}

#[tokio::test]
async fn an_idle_connection_does_not_hold_up_a_shutdown() {
    let served = Served::new().await;
    for alpn in [&b"h2"[..], b"http/1.1"] {
        let mut stream = served.connect(&served.root, &rustls::version::TLS13, &[alpn]).await.unwrap();
        stream.write_all(b"").await.unwrap();
        std::mem::forget(stream);
    }
    let draining = tokio::time::timeout(Duration::from_secs(10), served.shutdown.drain());
    let drained = draining.await.expect("who never sent a request is not waited for");
    assert_eq!(drained, cinnabar_runtime::shutdown::Drained::Complete);
    assert!(served.connect(&served.root, &rustls::version::TLS13, &[b"h2"]).await.is_err());
}

#[tokio::test]
async fn idle_connections_keep_nobody_out() {
    let served = Served::new().await;
    let stream = served.connect(&served.root, &rustls::version::TLS13, &[b"h2"]).await.unwrap();
    let (io, executor) = (hyper_util::rt::TokioIo::new(stream), hyper_util::rt::TokioExecutor::new());
    let (mut customer, connection) = hyper::client::conn::http2::handshake(executor, io).await.unwrap();
    tokio::spawn(connection);
    let mut ask = async || {
        let request = axum::http::Request::get("https://authority.example/v1/zones/shop");
        let request = request.header("authorization", format!("Bearer {}", served.world.shop));
        customer.send_request(request.body(axum::body::Body::empty()).unwrap()).await.map(|answer| answer.status())
    };
    assert_eq!(ask().await.unwrap(), 200);
    let mut idle = Vec::new();
    for _ in 0..=NEW_PER_SOURCE_MAX {
        idle.push(served.connect(&served.root, &rustls::version::TLS13, &[b"h2"]).await.unwrap());
    }
    let connecting = served.connect(&served.root, &rustls::version::TLS13, &[b"http/1.1"]);
    let mut stream = tokio::time::timeout(Duration::from_secs(60), connecting).await.expect("let in").unwrap();
    stream.write_all(b"GET /v1/openapi.json HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut answer = [0; 12];
    stream.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"HTTP/1.1 200");
    // An authenticated connection is not closed to make room for connections without credentials.
    assert_eq!(ask().await.unwrap(), 200);
}

/// The port for operators and machines, and the CA of their certificates.
struct Members {
    authority: CertificateAuthority,
    directory: tempfile::TempDir,
    address: String,
    server: Arc<Tls>,
    shutdown: Shutdown,
}

/// Validity that covers both the world's own clock and the real one.
fn validity() -> Validity {
    Validity::days(3_650, SystemClock.unix_ms())
}

fn certified(authority: &CertificateAuthority, directory: &Path, role: &str) -> Arc<Tls> {
    let identity: Identity = format!("spiffe://acme/{role}/one").parse().unwrap();
    let (ca, cert, key) = ("ca.pem", format!("{role}.pem"), format!("{role}.key"));
    let files = TlsFiles { ca: directory.join(ca), cert: directory.join(cert), key: directory.join(key) };
    std::fs::write(&files.ca, authority.certificate_pem()).unwrap();
    // The certificate expires before its CA, which was made a moment ago.
    let issued = authority.issue(&identity, &[], Validity::days(3_600, SystemClock.unix_ms()), &SystemRng).unwrap();
    issued.write(&files.cert, &files.key, true).unwrap();
    Tls::load(&files, authority.cluster(), Arc::new(SystemClock)).unwrap()
}

impl Members {
    fn serve(world: &World) -> Self {
        Self::serve_for(world, Duration::from_secs(3600))
    }

    /// Serves each connection for the time `life`.
    fn serve_for(world: &World, life: Duration) -> Self {
        Self::serve_router(|_| world.router.clone(), life)
    }

    fn serve_router(router: impl FnOnce(&Arc<Tls>) -> axum::Router, life: Duration) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::create(&"acme".parse().unwrap(), validity(), &SystemRng).unwrap();
        let listener = SystemNet.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = certified(&authority, directory.path(), "authority");
        let incoming = Acceptor::for_authority(listener, server.clone(), AcceptorLimits::default());
        let shutdown = Shutdown::new();
        tokio::spawn(serve_members(incoming, router(&server), life, shutdown.clone()));
        Self { authority, directory, address, server, shutdown }
    }

    /// A client with a certificate of this role, and its connection, which ends when the server closes it.
    async fn connect(&self, role: &str) -> (SendRequest<Body>, JoinHandle<hyper::Result<()>>) {
        self.connect_as(&certified(&self.authority, self.directory.path(), role)).await
    }

    async fn connect_as(&self, tls: &Tls) -> (SendRequest<Body>, JoinHandle<hyper::Result<()>>) {
        let stream = tls.connect(&self.address, &[Role::Authority], None, &SystemNet).await.unwrap();
        let (io, executor) = (hyper_util::rt::TokioIo::new(stream), hyper_util::rt::TokioExecutor::new());
        let (client, connection) = hyper::client::conn::http2::handshake(executor, io).await.unwrap();
        (client, tokio::spawn(connection))
    }
}

/// The body of the response to a request for this path.
async fn body_of(client: &mut SendRequest<Body>, path: &str) -> String {
    let request = axum::http::Request::post(format!("https://authority.example{path}")).body(Body::empty()).unwrap();
    let body = Body::new(client.send_request(request).await.unwrap().into_body());
    String::from_utf8(axum::body::to_bytes(body, 4096).await.unwrap().to_vec()).unwrap()
}

#[tokio::test]
async fn an_expired_certificate_reaches_only_the_renewals() {
    let members = Members::serve_router(|_| axum::Router::new().fallback("served"), Duration::from_secs(3600));
    let at = |name: &str| members.directory.path().join(name);
    let files = TlsFiles { ca: at("old-ca.pem"), cert: at("old.pem"), key: at("old.key") };
    std::fs::write(&files.ca, members.authority.certificate_pem()).unwrap();
    let (identity, ended) =
        ("spiffe://acme/edge/a".parse().unwrap(), Validity::days(1, SystemClock.unix_ms() - 100_000_000));
    members.authority.issue(&identity, &[], ended, &SystemRng).unwrap().write(&files.cert, &files.key, true).unwrap();
    let tls = Tls::load_checked(&files, members.authority.cluster(), Arc::new(SystemClock), None).unwrap();
    for rule in crate::server::access::ACCESS.iter().map(|rule| rule.path).chain(["/v1/zones"]) {
        let (mut client, _connection) = members.connect_as(&tls).await;
        let is_renewal = rule.ends_with("/Renew") || rule.ends_with("/RenewCertificate");
        assert_eq!(body_of(&mut client, rule).await == "served", is_renewal, "{rule}");
    }
    let (_client, connection) = members.connect_as(&tls).await;
    let _ = tokio::time::timeout(Duration::from_secs(60), connection).await.expect("the connection ends");
}

#[tokio::test]
async fn before_the_store_is_read_only_renewals_are_served() {
    use crate::server::startup::{RENEW_CERTIFICATE, router};
    let (start, started) = tokio::sync::watch::channel(None);
    let early = |tls: &Arc<Tls>| router(axum::Router::new().fallback("early"), started, tls.clone(), Shutdown::new());
    let members = Members::serve_router(early, Duration::from_secs(3600));
    let (mut client, _connection) = members.connect("operator").await;
    assert_eq!(body_of(&mut client, RENEW_CERTIFICATE).await, "early");
    assert!(body_of(&mut client, "/v1/zones").await.contains("it waits for the store"));
    start.send_replace(Some(axum::Router::new().fallback("started")));
    for path in [RENEW_CERTIFICATE, "/v1/zones"] {
        assert_eq!(body_of(&mut client, path).await, "started");
    }
}

#[tokio::test]
async fn operators_authenticate_by_certificate_and_other_roles_cannot() {
    let members = Members::serve(&World::new().await);
    for (role, status) in [("operator", 200), ("edge", 401), ("voter", 401)] {
        let (mut client, _connection) = members.connect(role).await;
        let request = axum::http::Request::get("https://authority.example/v1/zones");
        let answer = client.send_request(request.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(answer.status(), status, "{role}");
    }
    assert_eq!(members.shutdown.drain().await, cinnabar_runtime::shutdown::Drained::Complete);
}

#[tokio::test]
async fn a_members_connection_ends_before_the_certificate_that_it_began_with() {
    let members = Members::serve_for(&World::new().await, Duration::from_millis(1));
    let (_client, connection) = members.connect("edge").await;
    let ended = tokio::time::timeout(Duration::from_secs(60), connection).await;
    assert!(ended.is_ok(), "the server ends it");
}

#[tokio::test]
async fn a_revoked_operators_open_connection_ends_and_its_request_changes_nothing() {
    let world = World::new().await;
    let members = Members::serve(&world);
    let (mut client, connection) = members.connect("operator").await;
    let (finish, finished) = tokio::sync::oneshot::channel();
    let started = Arc::new(tokio::sync::Notify::new());
    let begun = started.clone();
    // The first half is sent with the head, the second one when the test allows it.
    let half = |text: &'static str| Ok::<_, std::io::Error>(Bytes::from_static(text.as_bytes()));
    let body = stream::once(async move {
        begun.notify_one();
        half(r#"{"id":"late","#)
    });
    let body = body.chain(stream::once(async move {
        let _ = finished.await;
        half(r#""domains":["late.example"]}"#)
    }));
    let request = axum::http::Request::post("https://authority.example/v1/zones");
    let request = request.header("content-type", "application/json").body(Body::from_stream(body)).unwrap();
    let asked = tokio::spawn(async move { client.send_request(request).await });
    started.notified().await;

    let (role, name) = (Role::Operator, "one".parse().unwrap());
    members.server.revocations().replace([Revocation { role, name, issued_before_ms: u64::MAX }]);
    let timeout = Duration::from_secs(60);
    let _ = tokio::time::timeout(timeout, connection).await.expect("the server closes the connection").unwrap();
    let _ = finish.send(());
    assert!(tokio::time::timeout(timeout, asked).await.unwrap().unwrap().is_err());
    assert_eq!(world.call("GET", "/v1/zones/late", Who::Operator, "").await.status, 404);
}

#[tokio::test]
async fn a_revoked_machine_is_cut_off_and_then_only_told_that_it_is_revoked() {
    let members = Members::serve(&World::new().await);
    let get =
        |path: &str| axum::http::Request::get(format!("https://authority.example{path}")).body(Body::empty()).unwrap();
    let (mut before, connection) = members.connect("edge").await;
    assert_eq!(before.send_request(get("/v1/zones")).await.unwrap().status(), 401);
    members.server.revocations().revoke_machine("one", None);
    let _ = tokio::time::timeout(Duration::from_secs(60), connection).await.expect("the server closes the connection");
    for path in ["/v1/openapi.json", "/cinnabar.authority.v1.Renewal/Trust"] {
        let (mut client, _connection) = members.connect("edge").await;
        let answer = client.send_request(get(path)).await.unwrap();
        assert_eq!(answer.headers()["cinnabar-code"], "machine-revoked", "{path}");
    }
}

#[test]
fn a_missing_certificate_for_customers_is_named_with_its_key() {
    let directory = tempfile::tempdir().unwrap();
    let (cert, key) = (directory.path().join("web.pem"), directory.path().join("web.key"));
    let files = HttpsFiles { cert: cert.clone(), key };
    let problem = |files: &HttpsFiles| Https::load(files.clone(), Arc::new(SystemClock)).err().unwrap().to_string();
    assert!(problem(&files).starts_with(&format!("customers.cert: cannot read {}", cert.display())));
    std::fs::write(&cert, "").unwrap();
    assert!(problem(&files).starts_with("customers.key: cannot read "));
}
