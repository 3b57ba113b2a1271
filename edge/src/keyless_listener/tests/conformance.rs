//! Conformance with version 1.0 of the Keyless protocol, as docs/keyless.md describes it.
//!
//! Invariant: the client here writes and reads every byte itself, with the protocol's numbers. It shares no code with
//! the listener, so a mistake in the codec cannot hide on both sides.

use std::io;

use aws_lc_rs::digest::{SHA256, SHA384, SHA512, digest};
use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use cinnabar_authority_api::records::{KeyType, Machine, MachineState};
use cinnabar_runtime::env::BoxIo;
use rcgen::{CertificateParams, CertifiedKey, KeyPair};
use rustls::CipherSuite;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{Fixture, MESSAGE, NOT_FOUND, TLS12, TLS13, ski, write};

/// A reply, by its opcode.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    Signature(Vec<u8>),
    Pong(Vec<u8>),
    Error(u8),
}

pub fn item(tag: u8, data: &[u8]) -> Vec<u8> {
    [&[tag][..], &u16::try_from(data.len()).unwrap().to_be_bytes(), data].concat()
}

fn frame(id: u32, body: &[u8]) -> Vec<u8> {
    [&[1, 0][..], &u16::try_from(body.len()).unwrap().to_be_bytes(), &id.to_be_bytes(), body].concat()
}

pub struct Connection(pub BoxIo);

impl Connection {
    pub async fn send(&mut self, id: u32, body: &[u8]) -> io::Result<()> {
        self.0.write_all(&frame(id, body)).await?;
        self.0.flush().await
    }

    /// The next reply with its id. Checks the header, the items and the padding of every reply.
    pub async fn receive(&mut self) -> io::Result<(u32, Reply)> {
        assert_eq!(self.0.read_u16().await?, 0x0100, "version");
        let mut body = vec![0; self.0.read_u16().await?.into()];
        let id = self.0.read_u32().await?;
        self.0.read_exact(&mut body).await?;
        let (mut items, mut rest) = (std::collections::BTreeMap::new(), &body[..]);
        while let [tag, high, low, after @ ..] = rest {
            let (data, after) = after.split_at(u16::from_be_bytes([*high, *low]).into());
            assert!([0x11, 0x12, 0x20].contains(tag) && items.insert(*tag, data.to_vec()).is_none(), "tag {tag}");
            rest = after;
        }
        let total = 8 + body.len();
        let unpadded = total - items.get(&0x20).map_or(0, |padding| 3 + padding.len());
        assert_eq!((total, rest.len()), (if unpadded < 1024 { 1024.max(unpadded + 3) } else { unpadded }, 0));
        assert!(items.get(&0x12).is_none_or(|payload| !payload.is_empty()), "an empty payload is left out");
        let payload = items.remove(&0x12).unwrap_or_default();
        let reply = match (&items[&0x11][..], &payload[..]) {
            ([0xf0], [_, ..]) => Reply::Signature(payload),
            ([0xf2], _) => Reply::Pong(payload),
            ([0xff], [code]) => Reply::Error(*code),
            other => panic!("no reply: {other:?}"),
        };
        Ok((id, reply))
    }

    async fn call(&mut self, body: &[u8]) -> Reply {
        self.send(0xfedc_ba98, body).await.unwrap();
        let (id, reply) = self.receive().await.unwrap();
        assert_eq!(id, 0xfedc_ba98);
        reply
    }

    pub async fn operate(&mut self, opcode: u8, payload: &[u8], more: &[u8]) -> Reply {
        self.call(&[&item(0x11, &[opcode])[..], &item(0x12, payload), more].concat()).await
    }
}

/// Stores a new key of zone `shop`.
fn store(fixture: &mut Fixture, algorithm: &'static rcgen::SignatureAlgorithm, key_type: KeyType) -> KeyPair {
    let key = KeyPair::generate_for(algorithm).unwrap();
    let cert = fixture.cert("shop", "shop.example", &key, key_type);
    fixture.change(|world| world.serve(&cert));
    key
}

#[tokio::test]
async fn both_sockets_speak_tls_1_3_and_the_two_suites_of_1_2() {
    let mut fixture = Fixture::new();
    for suite in [TLS13, TLS12] {
        let (socket, _) = cinnabar_runtime::local::dial(&fixture.directory.path().join("keyless.sock")).await.unwrap();
        for stream in [socket, fixture.dial().await] {
            fixture.open(stream, suite, Some([&fixture.client; 2])).await.unwrap();
        }
    }
    let other = CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256;
    assert!(fixture.open(fixture.dial().await, other, Some([&fixture.client; 2])).await.is_err());
    let signing_key = KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    let cert = CertificateParams::new(["keyless.example".to_owned()]).unwrap().self_signed(&signing_key).unwrap();
    fixture.server = CertifiedKey { cert, signing_key };
    write(&fixture.directory, &fixture.server);
    fixture.tls.reload().unwrap();
    let rsa = CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384;
    fixture.open(fixture.dial().await, rsa, Some([&fixture.client; 2])).await.unwrap();
}

#[tokio::test]
async fn every_permitted_opcode_makes_a_signature_that_verifies() {
    let mut fixture = Fixture::new();
    let rsa = store(&mut fixture, &rcgen::PKCS_RSA_SHA256, KeyType::Rsa(2048));
    let p256 = store(&mut fixture, &rcgen::PKCS_ECDSA_P256_SHA256, KeyType::P256);
    let p384 = store(&mut fixture, &rcgen::PKCS_ECDSA_P384_SHA384, KeyType::P384);
    let ed25519 = store(&mut fixture, &rcgen::PKCS_ED25519, KeyType::Ed25519);
    let [sha256, sha384, sha512] = [&SHA256, &SHA384, &SHA512].map(|hash| digest(hash, MESSAGE).as_ref().to_vec());
    let cases: Vec<(u8, &[u8], &KeyPair, &'static dyn VerificationAlgorithm)> = vec![
        (0x05, &sha256, &rsa, &signature::RSA_PKCS1_2048_8192_SHA256),
        (0x06, &sha384, &rsa, &signature::RSA_PKCS1_2048_8192_SHA384),
        (0x07, &sha512, &rsa, &signature::RSA_PKCS1_2048_8192_SHA512),
        (0x35, &sha256, &rsa, &signature::RSA_PSS_2048_8192_SHA256),
        (0x36, &sha384, &rsa, &signature::RSA_PSS_2048_8192_SHA384),
        (0x37, &sha512, &rsa, &signature::RSA_PSS_2048_8192_SHA512),
        (0x15, &sha256, &p256, &signature::ECDSA_P256_SHA256_ASN1),
        (0x16, &sha384, &p256, &signature::ECDSA_P256_SHA384_ASN1),
        (0x17, &sha512, &p256, &signature::ECDSA_P256_SHA512_ASN1),
        (0x15, &sha256, &p384, &signature::ECDSA_P384_SHA256_ASN1),
        (0x16, &sha384, &p384, &signature::ECDSA_P384_SHA384_ASN1),
        (0x17, &sha512, &p384, &signature::ECDSA_P384_SHA512_ASN1),
        (0x18, MESSAGE, &ed25519, &signature::ED25519),
    ];
    let mut connection = fixture.connect().await;
    for (opcode, payload, key, algorithm) in cases {
        let reply = connection.operate(opcode, payload, &ski(key)).await;
        let Reply::Signature(signature) = reply else { panic!("{opcode:#x}: {reply:?}") };
        let public = UnparsedPublicKey::new(algorithm, key.public_key_raw());
        assert!(public.verify(MESSAGE, &signature).is_ok(), "{opcode:#x}");
        let other = if std::ptr::eq(key, &rsa) { &p256 } else { &rsa };
        assert_eq!(connection.operate(opcode, payload, &ski(other)).await, Reply::Error(0x01), "another kind of key");
        if opcode != 0x18 {
            for wrong in [&[], &payload[1..], &[payload, &[0]].concat()] {
                assert_eq!(connection.operate(opcode, wrong, &ski(key)).await, Reply::Error(0x01), "{opcode:#x}");
            }
        }
    }
}

#[tokio::test]
async fn no_other_opcode_uses_a_key() {
    let mut fixture = Fixture::new();
    let rsa = store(&mut fixture, &rcgen::PKCS_RSA_SHA256, KeyType::Rsa(2048));
    let p256 = store(&mut fixture, &rcgen::PKCS_ECDSA_P256_SHA256, KeyType::P256);
    let mut connection = fixture.connect().await;
    for opcode in (0..=255).filter(|opcode| !matches!(opcode, 0x05..=0x07 | 0x15..=0x18 | 0x35..=0x37 | 0xf1)) {
        let expected = Reply::Error(if matches!(opcode, 0xf0 | 0xf2 | 0xff) { 0x06 } else { 0x05 });
        // SHA-1, SHA-224, MD5 with SHA-1, and a block of RSA.
        for length in [20, 28, 36, 256] {
            let key = if opcode & 0xf0 == 0x10 { &p256 } else { &rsa };
            assert_eq!(connection.operate(opcode, &vec![1; length], &ski(key)).await, expected, "{opcode:#x}");
        }
    }
}

#[tokio::test]
async fn a_ping_of_any_length_comes_back_padded() {
    let fixture = Fixture::new();
    let mut connection = fixture.connect().await;
    for length in [0, 1, 65_528].into_iter().chain(1004..=1011) {
        let payload = vec![9; length];
        assert_eq!(connection.operate(0xf1, &payload, &[]).await, Reply::Pong(payload));
    }
}

#[tokio::test]
async fn a_key_is_found_by_ski_certificate_id_or_server_name() {
    let (mut fixture, [key, other]) =
        (Fixture::new(), [(); 2].map(|()| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()));
    let rsa = KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    let certs = [(&key, KeyType::P256), (&rsa, KeyType::Rsa(2048))];
    let [ecdsa, rsa] = certs.map(|(key, key_type)| fixture.cert("shop", "*.shop.example", key, key_type));
    fixture.store("shop", &other);
    fixture.change(|world| {
        world.store.put_together([ecdsa.clone(), rsa.clone()]);
        world.list(&[&ecdsa, &rsa]);
    });
    let mut connection = fixture.connect().await;
    let (name, id) = (item(0x02, b"WWW.shop.example"), item(0x06, ecdsa.id.as_str().as_bytes()));
    // An SKI of zeros, or of another length, is absent.
    for absent in [Vec::new(), item(0x04, &[0; 20]), item(0x04, &[1; 19])] {
        assert_eq!(connection.ecdsa(&absent).await, NOT_FOUND);
        for selector in [&name, &id] {
            assert!(connection.signs(&[&absent[..], selector].concat(), &key).await);
        }
    }
    assert!(matches!(connection.operate(0x35, &[7; 32], &name).await, Reply::Signature(_)), "the name's other key");
    let both = [name, id].concat();
    assert!(connection.signs(&[&ski(&other)[..], &both].concat(), &other).await, "the SKI decides");
    assert_eq!(connection.ecdsa(&[item(0x04, &[1; 20]), both].concat()).await, NOT_FOUND);
    assert_eq!(connection.ecdsa(&item(0x02, &[0xff; 300])).await, NOT_FOUND);
}

#[tokio::test]
async fn items_come_in_any_order_and_unknown_ones_are_skipped() {
    let (mut fixture, key) = (Fixture::new(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    fixture.store("shop", &key);
    let mut connection = fixture.connect().await;
    let mut items = [
        item(0x11, &[0x15]),
        item(0x12, &[7; 32]),
        ski(&key),
        item(0x01, &[1; 32]),
        item(0x03, &[192, 0, 2, 1]),
        item(0x05, &[1; 16]),
        item(0x06, b"the client's own id"),
        item(0x14, b"extra"),
        item(0x15, b"span"),
        item(0x16, b"{}"),
        item(0x40, b"unknown"),
        item(0x40, b""),
        item(0x20, &[0xaa; 5000]),
    ];
    for turn in 0..items.len() {
        let body = [items.concat(), vec![0x11; turn % 3]].concat();
        assert!(matches!(connection.call(&body).await, Reply::Signature(_)), "{turn}");
        items.rotate_left(1);
    }
    assert_eq!(connection.call(&[items.concat(), item(0x17, &[1])].concat()).await, NOT_FOUND, "a compliance region");
}

#[tokio::test]
async fn a_malformed_message_is_answered_and_the_connection_stays() {
    let fixture = Fixture::new();
    let (mut connection, ping) = (fixture.connect().await, item(0x11, &[0xf1]));
    let twice = |tag, data: &[u8]| item(tag, data).repeat(2);
    for wrong in [
        ping.clone(),
        twice(0x12, b"x"),
        twice(0x04, &[1; 20]),
        twice(0x02, b"a.example"),
        twice(0x16, b"{}"),
        vec![0x12, 0, 2, 0],
        vec![0x40, 0xff, 0xff],
        item(0x03, &[1; 5]),
        item(0x05, &[]),
        item(0x17, &[0, 0]),
    ] {
        assert_eq!(connection.call(&[&ping[..], &wrong].concat()).await, Reply::Error(0x07), "{wrong:?}");
    }
    for no_opcode in [Vec::new(), item(0x12, b"x"), item(0x11, &[]), item(0x11, &[0xf1, 0])] {
        assert_eq!(connection.call(&no_opcode).await, Reply::Error(0x07), "{no_opcode:?}");
    }
    for (version, expected) in [([2, 0], Reply::Error(0x04)), ([1, 9], Reply::Pong(Vec::new()))] {
        // One byte in each record of TLS.
        for byte in [&version[..], &frame(5, &ping)[2..]].concat() {
            connection.0.write_all(&[byte]).await.unwrap();
            connection.0.flush().await.unwrap();
        }
        assert_eq!(connection.receive().await.unwrap(), (5, expected));
    }
}

#[tokio::test]
async fn later_requests_overtake_one_whose_holder_is_silent() {
    let (mut fixture, [near, far]) =
        (Fixture::new(), [(); 2].map(|()| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()));
    fixture.store("shop", &near);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let holder =
        fixture.listener.record_index.machine(&"iad-1".parse().unwrap()).unwrap().machine.clone().into_content();
    let address = silent.local_addr().unwrap().to_string();
    fixture.world.store.put(Machine { address, state: MachineState::Live, ..holder });
    fixture.policy = fixture.world.policy("country: US");
    fixture.store("shop", &far);
    let mut connection = fixture.connect().await;
    let request = |key| [item(0x11, &[0x15]), item(0x12, &[7; 32]), ski(key)].concat();
    connection.send(u32::MAX, &request(&far)).await.unwrap();
    connection.send(0, &item(0x11, &[0xf1])).await.unwrap();
    assert_eq!(connection.receive().await.unwrap(), (0, Reply::Pong(Vec::new())));
    assert_eq!(connection.receive().await.unwrap(), (u32::MAX, Reply::Error(0x0b)));
    let many: Vec<u8> = (0..50).flat_map(|id| frame(id, &request(&near))).collect();
    connection.0.write_all(&many).await.unwrap();
    let mut answered = std::collections::BTreeSet::new();
    while answered.len() < 50 {
        let (id, reply) = connection.receive().await.unwrap();
        assert!(matches!(reply, Reply::Signature(_)) && id < 50 && answered.insert(id), "{id}: {reply:?}");
    }
}
