//! An ACME challenge is shown only to a client that offers `acme-tls/1` and nothing else.

use std::sync::{Arc, Mutex};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::edge::Kind;
use crate::world::{TLS12, TLS13, World, echo};

const ACME: &str = "acme-tls/1";
const DIGEST: [u8; 32] = [0xc5; 32];

/// Accepts every certificate, as a CA does, and keeps the last one.
#[derive(Debug, Default)]
struct Recorder(Mutex<Vec<u8>>);

type Verified = Result<HandshakeSignatureValid, Error>;

impl ServerCertVerifier for Recorder {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        *self.0.lock().unwrap() = leaf.to_vec();
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(&self, _: &[u8], _: &CertificateDer<'_>, _: &DigitallySignedStruct) -> Verified {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(&self, _: &[u8], _: &CertificateDer<'_>, _: &DigitallySignedStruct) -> Verified {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

#[tokio::test]
async fn only_a_validation_sees_the_challenge_and_it_reaches_no_upstream() {
    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["shop.example"]));
    world.edge.serve("shop.example", &[&held]);
    for name in ["shop.example", "new.example"] {
        world.edge.challenges.lock().unwrap().insert(name.to_owned(), DIGEST.to_vec().into());
    }
    let terminator = world.terminate(&echo().await).await;
    for version in [TLS13, TLS12] {
        for (name, offered, expected) in [
            ("shop.example", &[ACME][..], "challenge"),
            ("new.example", &[ACME], "challenge"),
            ("shop.example", &[], "site"),
            ("shop.example", &[ACME, "http/1.1"], "site"),
            ("new.example", &["http/1.1"], "nothing"),
            ("www.new.example", &[ACME], "nothing"),
        ] {
            let (seen, mut client) = (Arc::new(Recorder::default()), (*world.client(version)).clone());
            client.dangerous().set_certificate_verifier(seen.clone());
            client.alpn_protocols = offered.iter().map(|name| name.as_bytes().to_vec()).collect();
            let connected = terminator.connect(&Arc::new(client), name).await;
            let leaf = seen.0.lock().unwrap().clone();
            let shown = match leaf {
                _ if leaf.windows(DIGEST.len()).any(|bytes| bytes == DIGEST) => "challenge",
                _ if held.record.chain[0] == leaf => "site",
                _ => "nothing",
            };
            assert_eq!((shown, connected.is_ok()), (expected, expected != "nothing"), "{name} {offered:?}");
            let Ok(mut stream) = connected else { continue };
            let _ = stream.write_all(b"?").await;
            assert_eq!(stream.read_u8().await.is_ok(), expected == "site", "{name} {offered:?}");
        }
    }
    terminator.until("cinnabar_terminator_handshakes_total", &["challenge"], 4.0).await;
}
