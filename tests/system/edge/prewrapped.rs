//! Keys that are prewrapped by the command and by the console's script serve handshakes, and are never sent in clear.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::{Arc, Mutex};

use aws_lc_rs::encoding::AsDer;
use base64ct::{Base64, Encoding};
use cinnabar_runtime::Env;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, PKCS_RSA_SHA256};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Runtime;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::fixture::{EdgeFixture, READY_MAX, ZONE};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::https::trusting;
use cinnabar_harness::process::{BINARY, run, skipped};

/// Only `fra` holds the keys, so `iad` must ask it.
const POLICY: &str = "country: DE";

/// A proxy that ends customers' TLS like a load balancer, and records all that they send.
struct Recorder {
    address: SocketAddr,
    seen: Arc<Mutex<Vec<u8>>>,
    _runtime: Runtime,
}

impl Recorder {
    fn start(fixture: &EdgeFixture) -> Self {
        let (runtime, seen) = (Runtime::new().unwrap(), Arc::<Mutex<Vec<u8>>>::default());
        let (web, authority) = (fixture.core.directory.join("web.pem"), fixture.core.customers);
        let key = PrivateKeyDer::from_pem_file(web.with_extension("key")).unwrap();
        let config = rustls::ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = config.with_single_cert(vec![CertificateDer::from_pem_file(&web).unwrap()], key).unwrap();
        let (acceptor, connector) = (TlsAcceptor::from(Arc::new(config)), TlsConnector::from(trusting(&web).unwrap()));
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let (address, record) = (listener.local_addr().unwrap(), seen.clone());
        runtime.spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let (mut from_customer, mut to_customer) = tokio::io::split(acceptor.accept(tcp).await.unwrap());
                let tcp = Env::system().net.dial(&authority.to_string()).await.unwrap();
                let tls = connector.connect(ServerName::from(authority.ip()), tcp).await.unwrap();
                let ((mut from_authority, mut to_authority), record) = (tokio::io::split(tls), record.clone());
                tokio::spawn(async move { tokio::io::copy(&mut from_authority, &mut to_customer).await });
                tokio::spawn(async move {
                    let mut bytes = [0; 4096];
                    while let Ok(length @ 1..) = from_customer.read(&mut bytes).await {
                        record.lock().unwrap().extend_from_slice(&bytes[..length]);
                        let _ = to_authority.write_all(&bytes[..length]).await;
                        let _ = to_authority.flush().await;
                    }
                });
            }
        });
        Self { address, seen, _runtime: runtime }
    }

    /// Runs `cinnabar cert` through the proxy.
    fn cert(&self, fixture: &EdgeFixture, args: &[&str]) -> Value {
        let mut command = Command::new(BINARY);
        command.arg("cert").args(args).args(["--acknowledge", "few-holders", "-o", "json"]);
        command
            .args(["--url", &format!("https://{}", self.address), "--ca"])
            .arg(fixture.core.directory.join("web.pem"));
        run(command.arg("--token-file").arg(&fixture.token), READY_MAX).unwrap().parse().unwrap()
    }

    /// Did a request contain the secret: as bytes, in hexadecimal, or in Base64 from any offset?
    fn has_seen(&self, secret: &[u8]) -> bool {
        let seen = self.seen.lock().unwrap();
        let text = String::from_utf8_lossy(&seen).replace("\\r", "").replace("\\n", "");
        let in_base64 = (0..3).any(|skip| text.contains(&Base64::encode_string(&secret[skip..skip + 18])));
        in_base64 || text.contains(&hex::encode(secret)) || seen.windows(secret.len()).any(|part| part == secret)
    }
}

/// A certificate and its key in files.
struct Site {
    host: String,
    certificate: String,
    key: String,
    /// Some bytes of the key's private numbers.
    secret: Vec<u8>,
}

/// One site for each kind of key and each format of its file.
fn sites(fixture: &EdgeFixture, prefix: &str) -> Vec<Site> {
    // The format's label, the start of its structure inside PKCS #8, and a place in the private numbers.
    let kinds = [
        (&PKCS_ECDSA_P256_SHA256, "", 0, 40),
        (&PKCS_ECDSA_P384_SHA384, "EC ", 0, 40),
        (&PKCS_RSA_SHA256, "RSA ", 26, 400),
        (&PKCS_ED25519, "", 0, 20),
    ];
    let site = |(n, (algorithm, label, start, secret)): (usize, (_, &str, usize, usize))| {
        let (pair, host) = (KeyPair::generate_for(algorithm).unwrap(), format!("{prefix}{n}.shop.example"));
        let (certificate, key) = fixture.certificate_for(&host, &[&host], &pair);
        let der = if label == "EC " { sec1(&pair) } else { pair.serialized_der()[start..].to_vec() };
        let text = Base64::encode_string(&der);
        fs::write(&key, format!("-----BEGIN {label}PRIVATE KEY-----\n{text}\n-----END {label}PRIVATE KEY-----\n"))
            .unwrap();
        Site { host, certificate, key, secret: pair.serialized_der()[secret..secret + 24].to_vec() }
    };
    kinds.into_iter().enumerate().map(site).collect()
}

fn sec1(pair: &KeyPair) -> Vec<u8> {
    let algorithm = &aws_lc_rs::signature::ECDSA_P384_SHA384_ASN1_SIGNING;
    let pair = aws_lc_rs::signature::EcdsaKeyPair::from_pkcs8(algorithm, pair.serialized_der()).unwrap();
    let der: aws_lc_rs::encoding::EcPrivateKeyRfc5915Der<'_> = pair.private_key().as_der().unwrap();
    der.as_ref().to_vec()
}

fn assert_served_and_not_seen(fixture: &EdgeFixture, recorder: &Recorder, site: &Site) {
    let leaf = CertificateDer::from_pem_file(&site.certificate).unwrap();
    for edge in &fixture.edges {
        let visit = eventually(READY_MAX, &format!("{} serves {}", edge.id, site.host), || {
            fixture.visitor().forgetful().visit(&site.host, edge.visitors).ok().filter(|visit| visit.leaf == *leaf)
        });
        assert_eq!(visit.center(), "fra");
    }
    assert!(!recorder.has_seen(&site.secret), "{}", site.host);
}

fn by_the_command(fixture: &EdgeFixture, recorder: &Recorder) {
    let send = |command: &[&str], site: &Site, more: &[&str]| {
        let files = ["--certificate", &site.certificate, "--key-file", &site.key];
        recorder.cert(fixture, &[command, &files, more].concat())
    };
    let (first, prewrapped) = (sites(fixture, "command"), ["--prewrap", "--policy", POLICY]);
    let stored: Vec<Value> = first.iter().map(|site| send(&["add", ZONE], site, &prewrapped)).collect();
    first.iter().for_each(|site| assert_served_and_not_seen(fixture, recorder, site));

    let (id, policy_key) = (stored[0]["id"].as_str().unwrap(), stored[0]["prewrapped_to"].as_str().unwrap());
    let next = sites(fixture, "command");
    send(&["replace", ZONE, id], &next[0], &["--prewrap", "--policy-key", policy_key]);
    assert_eq!(send(&["deploy", ZONE], &next[1], &["--prewrap"])["id"], stored[1]["id"]);
    next[..2].iter().for_each(|site| assert_served_and_not_seen(fixture, recorder, site));

    // The search finds keys that are sent in clear.
    for site in sites(fixture, "clear") {
        send(&["add", ZONE], &site, &["--dry-run"]);
        assert!(recorder.has_seen(&site.secret), "{}", site.host);
    }
}

fn by_the_script(fixture: &EdgeFixture, recorder: &Recorder) {
    let version =
        Command::new("node").args(["-e", "process.exit(parseInt(process.versions.node) < 20 ? 1 : 0)"]).output();
    if !version.is_ok_and(|output| output.status.success()) {
        skipped("the console's script needs Node.js 20");
        return;
    }
    let (sites, mut node) = (sites(fixture, "script"), Command::new("node"));
    node.arg(cinnabar_harness::process::root().join("tests/system/edge/prewrapped.mjs"));
    node.args([&format!("https://{}", recorder.address), ZONE, POLICY]);
    node.args(sites.iter().flat_map(|site| [&site.certificate, &site.key]));
    node.env("TOKEN", fs::read_to_string(&fixture.token).unwrap().trim());
    run(node.env("NODE_EXTRA_CA_CERTS", fixture.core.directory.join("web.pem")), READY_MAX).unwrap();
    sites.iter().for_each(|site| assert_served_and_not_seen(fixture, recorder, site));
}

#[test]
fn a_prewrapped_key_serves_handshakes_and_is_never_sent_in_clear() {
    let fixture = EdgeFixture::running(229, &["fra", "iad"]);
    let recorder = Recorder::start(&fixture);
    by_the_command(&fixture, &recorder);
    by_the_script(&fixture, &recorder);
}
