//! TLS versions, keys and names, and handshakes that the security policy refuses.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cinnabar_edge_api::Scheme;
use rustls::HandshakeKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::edge::Kind;
use crate::world::{TIMEOUT, TLS12, TLS13, Terminator, World, echo};

#[tokio::test]
async fn both_tls_versions_work_with_every_kind_of_key() {
    let world = World::new();
    for (n, (name, kind)) in
        [("p256.example", Kind::P256), ("p384.example", Kind::P384), ("rsa.example", Kind::Rsa)].into_iter().enumerate()
    {
        let held = Arc::new(world.ca.issue(u8::try_from(n).unwrap(), 1, kind, &[name]));
        world.edge.serve(name, &[&held]);
    }
    let terminator = world.terminate(&echo().await).await;
    for (version, label, schemes) in [
        (TLS12, "1.2", [Scheme::EcdsaSecp256r1Sha256, Scheme::EcdsaSecp384r1Sha384, Scheme::RsaPssRsaeSha256]),
        (TLS13, "1.3", [Scheme::EcdsaSecp256r1Sha256, Scheme::EcdsaSecp384r1Sha384, Scheme::RsaPssRsaeSha256]),
    ] {
        world.edge.schemes.lock().unwrap().clear();
        for name in ["p256.example", "p384.example", "rsa.example"] {
            // The client verifies chain, name and signature.
            let kind = terminator.visit(&world.client(version), name).await;
            assert_eq!(kind, HandshakeKind::Full, "{name}");
        }
        assert_eq!(*world.edge.schemes.lock().unwrap(), schemes);
        terminator.until("cinnabar_terminator_handshakes_total", &["done", label], 3.0).await;
    }
    terminator.until("cinnabar_terminator_sign_wait_duration_seconds_count", &[], 6.0).await;
    assert!(!terminator.page("/metrics").await.contains("example"), "no name is a label");
    assert!(terminator.page("/readyz").await.starts_with("HTTP/1.1 200"));
    assert_eq!(terminator.stop().await, Some(0));
}

#[tokio::test]
async fn a_key_on_p384_leaves_every_group_and_hash_to_its_name() {
    use rustls::crypto::aws_lc_rs::{default_provider, kx_group};

    let world = World::new();
    for (n, (name, kind)) in [("p256.example", Kind::P256), ("p384.example", Kind::P384)].into_iter().enumerate() {
        let held = Arc::new(world.ca.issue(u8::try_from(n).unwrap(), 1, kind, &[name]));
        world.edge.serve(name, &[&held]);
    }
    let terminator = world.terminate(&echo().await).await;
    for name in ["p256.example", "p384.example"] {
        for (version, group) in
            [(TLS12, kx_group::X25519), (TLS13, kx_group::X25519), (TLS13, kx_group::X25519MLKEM768)]
        {
            let mut provider = default_provider();
            provider.kx_groups = vec![group];
            terminator.visit(&world.client_of(version, provider), name).await;
        }
    }
}

#[tokio::test]
async fn one_name_with_both_kinds_of_key_serves_the_kind_the_client_can_verify() {
    let world = World::new();
    let held = [Kind::P256, Kind::Rsa].map(|kind| Arc::new(world.ca.issue(kind as u8, 1, kind, &["*.shop.example"])));
    world.edge.serve("both.shop.example", &[&held[0], &held[1]]);
    let terminator = world.terminate(&echo().await).await;
    for version in [TLS12, TLS13] {
        terminator.visit(&world.client(version), "both.shop.example").await;
        assert_eq!(world.edge.schemes.lock().unwrap().pop(), Some(Scheme::EcdsaSecp256r1Sha256));
        // In TLS 1.2 the key's kind is in the cipher suite, in TLS 1.3 in the signature algorithms.
        let suites = |suite| !format!("{suite:?}").contains("ECDSA");
        let mut client = (*world.client_with(version, suites)).clone();
        client.dangerous().set_certificate_verifier(Arc::new(verifier::RsaOnly));
        terminator.visit(&Arc::new(client), "both.shop.example").await;
        assert_eq!(world.edge.schemes.lock().unwrap().pop(), Some(Scheme::RsaPssRsaeSha256));
    }
}

#[tokio::test]
async fn a_site_chooses_its_protocols_and_its_lowest_version() {
    let world = World::new();
    let mut strict = world.ca.issue(1, 1, Kind::Ed25519, &["strict.example"]);
    (strict.record.alpn, strict.record.min_tls_version) = (vec!["h2".to_owned()], 0x0304);
    world.edge.serve("strict.example", &[&Arc::new(strict)]);
    world.edge.serve("a.example", &[&Arc::new(world.ca.issue(2, 1, Kind::Ed25519, &["a.example"]))]);
    let upstream = echo().await;
    let terminator = world.terminate(&format!("{upstream}\nupstream_http2 = \"unix:/missing\"")).await;
    let without_http2 = world.terminate(&upstream).await;
    // A client without HTTP/2 reaches the usual upstream.
    terminator.visit(&world.client(TLS13), "strict.example").await;
    let mut client = (*world.client(TLS13)).clone();
    client.alpn_protocols.push(b"h2".to_vec());
    for (terminator, name, protocol) in [
        (&terminator, "strict.example", &b"h2"[..]),
        (&terminator, "a.example", b"http/1.1"),
        (&without_http2, "strict.example", b"http/1.1"),
    ] {
        let stream = terminator.connect(&Arc::new(client.clone()), name).await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(protocol));
    }
    let error = terminator.connect(&world.client(TLS12), "strict.example").await.unwrap_err();
    assert!(error.to_string().contains("ProtocolVersion"), "{error}");
    terminator.visit(&world.client(TLS12), "a.example").await;
}

mod verifier {
    //! A client that supports only RSA. It verifies nothing, because the test only checks which key the server chooses.

    use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
    use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
    use rustls::{DigitallySignedStruct, Error, SignatureScheme};

    #[derive(Debug)]
    pub struct RsaOnly;

    impl ServerCertVerifier for RsaOnly {
        fn verify_server_cert(
            &self,
            _: &CertificateDer<'_>,
            _: &[CertificateDer<'_>],
            _: &ServerName<'_>,
            _: &[u8],
            _: UnixTime,
        ) -> Result<ServerCertVerified, Error> {
            Ok(ServerCertVerified::assertion())
        }

        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let known = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms;
            rustls::crypto::verify_tls12_signature(message, certificate, signed, &known)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let known = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, certificate, signed, &known)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::RSA_PSS_SHA256, SignatureScheme::RSA_PKCS1_SHA256]
        }
    }
}

#[tokio::test]
async fn an_unknown_name_is_a_fatal_alert() {
    let world = World::new();
    let terminator = world.terminate(&echo().await).await;
    for version in [TLS12, TLS13] {
        let error = terminator.connect(&world.client(version), "nobody.example").await.unwrap_err();
        assert!(error.to_string().contains("UnrecognisedName"), "{error}");
    }
    terminator.until("cinnabar_terminator_unknown_names_total", &[], 2.0).await;
    terminator.until("cinnabar_terminator_handshakes_total", &["unknown_name"], 2.0).await;
}

#[tokio::test]
async fn a_refused_signature_ends_the_handshake_and_the_next_one_may_succeed() {
    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]));
    world.edge.serve("a.example", &[&held]);
    let terminator = world.terminate(&echo().await).await;
    for version in [TLS12, TLS13] {
        world.edge.refuse.store(true, Ordering::SeqCst);
        terminator.connect(&world.client(version), "a.example").await.unwrap_err();
        world.edge.refuse.store(false, Ordering::SeqCst);
        terminator.visit(&world.client(version), "a.example").await;
    }
    terminator.until("cinnabar_terminator_handshakes_total", &["refused"], 2.0).await;
    // An invalid certificate is the edge node's fault and affects only its own name.
    let mut damaged = world.ca.issue(2, 1, Kind::P256, &["b.example"]);
    damaged.record.chain.clear();
    world.edge.serve("b.example", &[&Arc::new(damaged)]);
    let error = terminator.connect(&world.client(TLS13), "b.example").await.unwrap_err();
    assert!(error.to_string().contains("InternalError"), "{error}");
    terminator.visit(&world.client(TLS13), "a.example").await;
}

/// A ClientHello in the format of TLS 1.2: RFC 5246 section 7.4.1.2.
fn client_hello(version: u8, suites: &[u16], name: Option<&str>) -> Vec<u8> {
    let sized = |bytes: &[u8]| [&u16::try_from(bytes.len()).unwrap().to_be_bytes()[..], bytes].concat();
    let mut body = vec![3, version];
    body.extend([7; 32]);
    body.push(0);
    body.extend(sized(&suites.iter().flat_map(|suite| suite.to_be_bytes()).collect::<Vec<_>>()));
    body.extend([1, 0]);
    let mut extensions = Vec::new();
    let mut extension = |kind: u16, content: &[u8]| {
        extensions.extend(kind.to_be_bytes());
        extensions.extend(sized(content));
    };
    if let Some(name) = name {
        extension(0, &sized(&[&[0][..], &sized(name.as_bytes())].concat()));
    }
    extension(10, &sized(&[0, 23]));
    extension(11, &[1, 0]);
    extension(13, &sized(&[4, 1, 8, 4, 4, 3]));
    body.extend(sized(&extensions));
    let length = u32::try_from(body.len()).unwrap().to_be_bytes();
    let message = [&[1][..], &length[1..], &body].concat();
    [&[22, 3, 1][..], &sized(&message)].concat()
}

/// Sends a ClientHello; returns the first bytes of the answer.
async fn answered(terminator: &Terminator, hello: Vec<u8>) -> [u8; 7] {
    let mut stream = TcpStream::connect(terminator.address).await.unwrap();
    stream.write_all(&hello).await.unwrap();
    let mut answer = [0; 7];
    let read = tokio::time::timeout(TIMEOUT, stream.read_exact(&mut answer)).await.unwrap();
    read.unwrap_or_else(|error| panic!("no answer: {error}"));
    answer
}

#[tokio::test]
async fn a_client_without_a_scheme_for_the_key_gets_an_alert() {
    let world = World::new();
    world.edge.serve("a.example", &[&Arc::new(world.ca.issue(1, 1, Kind::P384, &["a.example"]))]);
    let terminator = world.terminate(&echo().await).await;
    let alert = answered(&terminator, client_hello(3, &[0xc02b], Some("a.example"))).await;
    assert_eq!((alert[0], alert[6]), (21, 40), "handshake_failure: {alert:?}");
    terminator.until("cinnabar_terminator_handshakes_total", &["protocol"], 1.0).await;
}

#[tokio::test]
async fn a_server_name_that_is_an_address_is_no_name() {
    let world = World::new();
    let terminator = world.terminate(&echo().await).await;
    let alert = answered(&terminator, client_hello(3, &[0xc02f], Some("127.0.0.1"))).await;
    assert_eq!((alert[0], alert[5], alert[6]), (21, 2, 112), "unrecognized_name: {alert:?}");
    terminator.until("cinnabar_terminator_handshakes_total", &["no_name"], 1.0).await;
}

#[tokio::test]
async fn rsa_key_exchange_tls_1_1_and_a_missing_name_are_refused() {
    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::Rsa, &["a.example"]));
    world.edge.serve("a.example", &[&held]);
    let terminator = world.terminate(&echo().await).await;
    let ask = async |hello: Vec<u8>| answered(&terminator, hello).await;
    let good = [0xc02f];
    assert_eq!(ask(client_hello(3, &good, Some("a.example"))).await[0], 22, "the hello itself is well: a ServerHello");
    // TLS_RSA_WITH_ of AES-128 and AES-256, GCM and CBC.
    let rsa = [0x009c, 0x009d, 0x002f, 0x0035, 0x003c, 0x003d];
    let refused = ask(client_hello(3, &rsa, Some("a.example"))).await;
    assert_eq!(refused[0], 21, "an alert: {refused:?}");
    let old = ask(client_hello(2, &[0xc013, 0x002f], Some("a.example"))).await;
    assert_eq!(old[0], 21, "an alert: {old:?}");
    terminator.until("cinnabar_terminator_handshakes_total", &["protocol"], 2.0).await;
    let nameless = ask(client_hello(3, &good, None)).await;
    assert_eq!((nameless[0], nameless[5], nameless[6]), (21, 2, 112), "unrecognized_name: {nameless:?}");
    terminator.until("cinnabar_terminator_handshakes_total", &["no_name"], 1.0).await;
}
