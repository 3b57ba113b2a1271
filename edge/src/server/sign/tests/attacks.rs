//! A captured terminator, and a captured machine, try to get signatures that are not handshakes.

use std::cell::RefCell;

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use cinnabar_authority_api::records::TlsVersion;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Input, Scheme, SignRequest};
use cinnabar_keyless::{Operation, verifies};
use rcgen::{CertificateParams, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm, SigningKey};

use crate::testing::{Cluster, EC, RSA};

/// The signed part of a JWT: `{"alg":"ES256"}` and `{"sub":"admin"}`, RFC 7515 section 5.1.
const TOKEN: &[u8] = b"eyJhbGciOiJFUzI1NiJ9.eyJzdWIiOiJhZG1pbiJ9";

/// A customer's public key; it keeps the bytes that it is asked to sign.
struct Captured<'a>(&'a [u8], RefCell<Vec<u8>>);

impl PublicKeyData for Captured<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl SigningKey for Captured<'_> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.1.replace(message.to_vec());
        Ok(Vec::new())
    }
}

/// The signed part of a certificate request for this key.
fn certificate_request(public_key: &[u8]) -> Vec<u8> {
    let key = Captured(public_key, RefCell::default());
    CertificateParams::new(["thief.example".to_owned()]).unwrap().serialize_request(&key).unwrap();
    key.1.take()
}

/// Number of valid signatures of a token and a certificate request, each as a digest and as a message: through the
/// socket of the holder, through that of a machine without the key, and from a peer, which checks nothing.
async fn forgeries() -> usize {
    let cluster = Cluster::new();
    let (holder, mut requester) = (cluster.node("fra-1", "fra"), cluster.node("ams-1", "ams"));
    requester.holds = false;
    let (holder, requester) = (holder.start().await, requester.start().await);
    holder.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    requester.records.set_holders(&[&holder]);
    let peer = cluster.peer("spiffe://acme/edge/ams-1", &holder);
    let (public_key, handshake) = (cluster.key(EC).public_key(), cluster.request(EC, Scheme::EcdsaSecp256r1Sha256));
    let mut forged = 0;
    for client in [holder.local(), requester.local(), &peer] {
        client.sign(handshake.clone()).await.expect("a handshake is signed");
        for message in [TOKEN.to_vec(), certificate_request(public_key)] {
            let hashed = digest(&SHA256, &message).as_ref().to_vec();
            for input in [Input::Digest(hashed.into()), Input::Message(message.clone().into())] {
                match client.sign(SignRequest { input, ..handshake.clone() }).await {
                    Ok(signed) => {
                        let verifier = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, public_key);
                        verifier.verify(&message, &signed.signature).unwrap();
                        forged += 1;
                    }
                    Err(rejection) => assert_eq!(rejection.code, RejectionCode::BadScheme, "{rejection}"),
                }
            }
        }
    }
    forged
}

#[tokio::test]
async fn a_token_and_a_certificate_request_are_never_signed() {
    assert_eq!(forgeries().await, 0);
}

#[tokio::test]
async fn a_site_that_needs_tls_1_3_gets_no_signature_of_a_key_exchange() {
    let cluster = Cluster::new();
    let handshake = cluster.request(EC, Scheme::EcdsaSecp256r1Sha256);
    let input = Input::Message([&[7; 64][..], &[3, 0, 29, 32], &[9; 32]].concat().into());
    for (name, version, rejection) in
        [("a-1", TlsVersion::Tls12, None), ("b-1", TlsVersion::Tls13, Some(RejectionCode::BadScheme))]
    {
        let mut holder = cluster.node(name, "fra");
        holder.site.min_tls_version = version;
        let holder = holder.start().await;
        holder.local().sign(handshake.clone()).await.unwrap();
        let answer = holder.local().sign(SignRequest { input: input.clone(), ..handshake.clone() }).await;
        assert_eq!(answer.err().map(|rejection| rejection.code), rejection);
    }
}

#[tokio::test]
async fn the_hash_of_another_curve_is_for_key_exchanges_only() {
    let cluster = Cluster::new();
    let holder = cluster.node("fra-1", "fra").start().await;
    holder.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    let (peer, public_key) = (cluster.peer("spiffe://acme/edge/ams-1", &holder), cluster.key(EC).public_key());
    let exchange = Input::Message([&[7; 64][..], &[3, 0, 30, 56], &[9; 56]].concat().into());
    for scheme in [Scheme::EcdsaSecp384r1Sha384, Scheme::EcdsaSecp521r1Sha512] {
        let digest = Operation::new(scheme, &exchange).payload().clone();
        let request = |id: &str, input: &Input| SignRequest { input: input.clone(), ..cluster.request(id, scheme) };
        for client in [holder.local(), &peer] {
            let signed = client.sign(request(EC, &exchange)).await.unwrap();
            assert!(verifies(public_key, scheme, &digest, &signed.signature));
            for refused in [
                request(RSA, &exchange),
                request(EC, &Input::certificate_verify(&[1; 48])),
                request(EC, &Input::Digest(digest.clone())),
                request(EC, &Input::Message(TOKEN.into())),
                request(EC, &Input::Message(certificate_request(public_key).into())),
            ] {
                assert_eq!(client.sign(refused).await.unwrap_err().code, RejectionCode::BadScheme);
            }
        }
    }
}
