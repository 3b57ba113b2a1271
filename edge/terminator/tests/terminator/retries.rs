//! Handshakes with a HelloRetryRequest: both ClientHellos are replayed, and the request is sent once.

use std::sync::Arc;

use rustls::client::{ClientSessionMemoryCache, ClientSessionStore, KeyShareSelection, KeyShareSelector};
use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use rustls::crypto::{
    ActiveKeyExchange, CryptoProvider, GetRandomFailed, SecureRandom, SharedSecret, SupportedKxGroup,
};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, HandshakeKind, NamedGroup};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::edge::Kind;
use crate::world::{TIMEOUT, TLS12, TLS13, Terminator, World, echo};

/// A group that no server knows.
#[derive(Debug)]
struct Unknown;

impl SupportedKxGroup for Unknown {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, rustls::Error> {
        Ok(Box::new(Self))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::Unknown(0xfe01)
    }
}

impl ActiveKeyExchange for Unknown {
    fn complete(self: Box<Self>, _: &[u8]) -> Result<SharedSecret, rustls::Error> {
        unreachable!("no server chooses it")
    }

    fn pub_key(&self) -> &[u8] {
        &[1; 32]
    }

    fn group(&self) -> NamedGroup {
        self.name()
    }
}

/// Sends one key share, for the first group.
#[derive(Debug)]
struct FirstGroup;

impl KeyShareSelector for FirstGroup {
    fn select_key_shares(&self, _: Option<usize>, _: &[&'static dyn SupportedKxGroup]) -> KeyShareSelection {
        KeyShareSelection::new().with(0)
    }
}

/// A client whose first key share is useless.
fn client(world: &World, group: &'static dyn SupportedKxGroup) -> Arc<ClientConfig> {
    let mut provider = default_provider();
    provider.kx_groups = vec![&Unknown, group];
    world.client_of(TLS13, provider)
}

async fn served(world: &World) -> Terminator {
    world.edge.serve("a.example", &[&Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]))]);
    world.terminate(&echo().await).await
}

#[tokio::test]
async fn a_second_hello_is_signed_once_and_can_resume() {
    let world = World::new();
    let terminator = served(&world).await;
    for (n, group) in (1..).zip([kx_group::X25519, kx_group::SECP384R1, kx_group::X25519MLKEM768]) {
        let (mut client, sessions) = ((*client(&world, group)).clone(), Arc::new(ClientSessionMemoryCache::new(256)));
        client.kx_selector = &FirstGroup;
        client.resumption = rustls::client::Resumption::store(sessions.clone());
        let client = Arc::new(client);
        let mut stream = terminator.connect(&client, "a.example").await.unwrap();
        assert_eq!(stream.get_ref().1.handshake_kind(), Some(HandshakeKind::FullWithHelloRetryRequest));
        stream.write_all(b"!").await.unwrap();
        stream.read_exact(&mut [0]).await.unwrap();
        // The client must forget the group that worked.
        sessions.set_kx_hint(ServerName::try_from("a.example").unwrap(), Unknown.name());
        assert_eq!(terminator.visit(&client, "a.example").await, HandshakeKind::Resumed);
        assert_eq!(world.edge.signed(), n);
    }
}

/// These are the groups of OpenSSL 3.0, and of other clients without post-quantum groups.
#[tokio::test]
async fn a_usable_key_share_costs_no_second_round_trip() {
    let world = World::new();
    let terminator = served(&world).await;
    let (x25519, p256, p384) = (kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1);
    for groups in [[x25519, p256, p384], [p256, p384, x25519], [p384, x25519, p256]] {
        let mut provider = default_provider();
        provider.kx_groups = groups.to_vec();
        let stream = terminator.connect(&world.client_of(TLS13, provider), "a.example").await.unwrap();
        assert_eq!(stream.get_ref().1.handshake_kind(), Some(HandshakeKind::Full), "{groups:?}");
    }
}

#[tokio::test]
async fn a_second_hello_that_never_ends_is_cut() {
    let world = World::new();
    let terminator = served(&world).await;
    let name = ServerName::try_from("a.example").unwrap();
    let mut hello = Vec::new();
    ClientConnection::new(client(&world, kx_group::X25519), name).unwrap().write_tls(&mut hello).unwrap();
    // A message of 60,000 bytes, of which 50,000 arrive.
    let message = [&[1, 0, 0xea, 0x60][..], &[0; 50_000]].concat();
    let record = |part: &[u8]| [&[22, 3, 3][..], &u16::try_from(part.len()).unwrap().to_be_bytes(), part].concat();
    hello.extend(message.chunks(1000).flat_map(record));
    let mut stream = TcpStream::connect(terminator.address).await.unwrap();
    let _ = stream.write_all(&hello).await;
    let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await.unwrap();
    terminator.until("cinnabar_terminator_handshakes_total", &["protocol"], 1.0).await;
    assert_eq!(world.edge.signed(), 0);
}

/// Random values that begin with the tag and length of a SEQUENCE of 100 bytes, like a key exchange on X25519.
#[derive(Debug)]
struct Unlucky;

impl SecureRandom for Unlucky {
    fn fill(&self, out: &mut [u8]) -> Result<(), GetRandomFailed> {
        out.fill(0xff);
        out.iter_mut().zip([0x30, 98]).for_each(|(place, byte)| *place = byte);
        Ok(())
    }
}

#[tokio::test]
async fn a_client_random_that_reads_as_asn1_gets_a_key_exchange_of_another_length() {
    let world = World::new();
    let terminator = served(&world).await;
    let client = |kx_groups: Vec<&'static dyn SupportedKxGroup>| {
        world.client_of(TLS12, CryptoProvider { kx_groups, secure_random: &Unlucky, ..default_provider() })
    };
    let stream = terminator.connect(&client(vec![kx_group::X25519, kx_group::SECP256R1]), "a.example").await.unwrap();
    assert_eq!(stream.get_ref().1.negotiated_key_exchange_group().unwrap().name(), NamedGroup::secp256r1);
    assert!(
        terminator.connect(&client(vec![kx_group::X25519]), "a.example").await.is_err(),
        "no other length is possible"
    );
}
