//! Attribute keys during changes of generations, with an authority that returns the keys that a test sets.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cinnabar_authority_api::proto::machine_server::{Machine, MachineServer};
use cinnabar_authority_api::proto::{self, KeysRequest, KeysResponse};
use cinnabar_authority_api::records::{Mode, State};
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use super::*;
use crate::fixture::{LaterGeneration, World, generation};
use crate::identity::TlsKey;
use crate::identity::tests::EnrolmentFixture;
use crate::keyring::Keyring;
use crate::record_index::RecordIndex;

/// An authority with these keys for the machine.
#[derive(Clone, Default)]
struct Authority {
    keys: Arc<Mutex<Vec<proto::MachineKey>>>,
    calls: Arc<AtomicUsize>,
}

impl Authority {
    fn gives<const N: usize>(&self, keys: [(u32, &AttributeKey); N]) {
        let key = |key: &AttributeKey| key.to_bytes().expose().to_vec();
        *self.keys.lock() = keys.map(|(generation, held)| proto::MachineKey { generation, key: key(held) }).into();
    }

    fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }
}

#[tonic::async_trait]
impl Machine for Authority {
    async fn renew(&self, _: Request<proto::RenewRequest>) -> Result<Response<proto::RenewResponse>, Status> {
        Err(Status::unimplemented("renew"))
    }

    async fn keys(&self, _: Request<KeysRequest>) -> Result<Response<KeysResponse>, Status> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        let keys = self.keys.lock().clone();
        if keys.is_empty() { Err(Status::unavailable("sealed")) } else { Ok(Response::new(KeysResponse { keys })) }
    }

    async fn report(&self, _: Request<proto::ReportRequest>) -> Result<Response<proto::ReportResponse>, Status> {
        Err(Status::unimplemented("report"))
    }
}

/// `fra-1` of a world, with the key of the first generation from an earlier process.
struct Fixture {
    world: World,
    record_index: RecordIndex,
    identity: Identity,
    authority: Authority,
    plan: Plan,
    _key: TlsKey,
    _desk: EnrolmentFixture,
}

const DE: &[(&str, &str)] = &[("country", "DE")];

impl Fixture {
    async fn new(mut world: World) -> Self {
        world.store.cover();
        let (record_index, desk, authority) =
            (world.store.record_index(None), EnrolmentFixture::new(), Authority::default());
        let socket: PathBuf = desk.directory.path().join("authority.sock");
        let incoming = UnixListenerStream::new(UnixListener::bind(&socket).unwrap());
        let service = MachineServer::new(authority.clone());
        tokio::spawn(tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming));
        let (identity, _key) = desk.identity(&world, &record_index, desk.sealing("sealing.key"), &socket);
        let first = MachineKey { generation: generation(1), key: world.key("DE").to_bytes() };
        identity.file.store(record_index.cluster(), &[first]).unwrap();
        identity.load().await;
        Self { world, record_index, identity, authority, plan: Plan::default(), _key, _desk: desk }
    }

    async fn look(&mut self) -> Result<Duration, String> {
        self.record_index.catch_up();
        self.identity.look(&mut self.plan).await
    }

    /// Checks again after the period in which all machines request their keys.
    async fn look_later(&mut self) -> Result<Duration, String> {
        self.look().await?;
        let spread = u64::try_from(spread(self.record_index.machines()).as_millis()).unwrap();
        self.world.store.clock.1.fetch_add(spread, Ordering::Relaxed);
        self.look().await
    }

    /// Generations whose keys are in memory; checks that the file has the same.
    fn held(&self) -> Vec<u32> {
        let numbers = |keys: Vec<Generation>| keys.into_iter().map(Generation::get).collect::<Vec<_>>();
        let kept = self.identity.file.load(self.record_index.cluster()).unwrap();
        let held = numbers(self.identity.keys.newest().into_keys().collect());
        assert_eq!(numbers(kept.into_keys().collect()), held, "on disk");
        held
    }
}

#[test]
fn requests_for_keys_spread_with_the_number_of_machines() {
    assert!(spread(10) < Duration::from_secs(1), "a demonstration does not wait");
    assert!(spread(1_000) >= Duration::from_secs(10) && spread(1_000) < Duration::from_secs(60));
    assert_eq!(spread(usize::MAX), KEYS_SPREAD_MAX);
}

#[tokio::test]
async fn an_answer_for_some_generations_leaves_the_others_and_a_destroyed_one_is_dropped() {
    let mut fixture = Fixture::new(World::new(Mode::Production)).await;
    fixture.look().await.unwrap();
    assert_eq!((fixture.held(), fixture.authority.calls()), (vec![1], 0), "nothing is missing");
    let second = LaterGeneration::new(2);
    fixture.world.prepare(&second);
    // As for a machine that has moved: it keeps the first key, and gets no other key of that generation.
    fixture.authority.gives([(2, &second.key("DE"))]);
    fixture.look_later().await.unwrap();
    assert_eq!((fixture.held(), fixture.authority.calls()), (vec![1, 2], 1));
    // The record of this has not arrived yet. More requests would only use up the machine's limit.
    fixture.look_later().await.unwrap();
    fixture.world.issue("fra-1", "fra", &[(1, DE), (2, DE)]);
    fixture.look_later().await.unwrap();
    assert_eq!(fixture.authority.calls(), 1);
    fixture.world.set_states(&[(1, State::Retiring), (2, State::Active)]);
    fixture.look().await.unwrap();
    assert_eq!(fixture.held(), [1, 2]);
    fixture.world.set_states(&[(1, State::Destroyed)]);
    fixture.look().await.unwrap();
    assert_eq!((fixture.held(), fixture.authority.calls()), (vec![2], 1));
}

#[tokio::test]
async fn after_a_cancelled_rotation_the_new_key_is_dropped_and_the_one_in_use_stays() {
    let mut fixture = Fixture::new(World::new(Mode::Production)).await;
    let second = LaterGeneration::new(2);
    fixture.world.prepare(&second);
    fixture.authority.gives([(2, &second.key("DE"))]);
    fixture.look_later().await.unwrap();
    assert_eq!(fixture.held(), [1, 2]);
    fixture.world.set_states(&[(2, State::Destroyed)]);
    fixture.look().await.unwrap();
    assert_eq!((fixture.held(), fixture.authority.calls()), (vec![1], 1));
}

#[tokio::test]
async fn a_key_that_cannot_be_used_costs_no_other() {
    let mut fixture = Fixture::new(World::new(Mode::Production)).await;
    let second = LaterGeneration::new(2);
    fixture.world.prepare(&second);
    assert!(fixture.look_later().await.unwrap_err().contains("sealed"), "an authority whose keys are closed");
    assert_eq!(fixture.held(), [1]);
    let again = fixture.world.key("DE");
    fixture.authority.gives([(1, &again)]);
    let problem = fixture.look().await.unwrap_err();
    assert!(problem.contains("no key of generation 2 yet"), "{problem}");
    fixture.authority.gives([(1, &again), (2, &second.key("DE"))]);
    fixture.authority.keys.lock()[1].key.truncate(100);
    let problem = fixture.look().await.unwrap_err();
    assert!(problem.contains("key of generation 2"), "{problem}");
    assert_eq!(fixture.held(), [1]);
    fixture.authority.gives([(2, &second.key("DE"))]);
    fixture.look().await.unwrap();
    assert_eq!(fixture.held(), [1, 2]);
}

#[tokio::test]
async fn a_machine_that_was_away_for_a_whole_rotation_catches_up_by_its_certificate() {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: DE");
    let cert = world.cert("a.example", 1, &policy);
    world.serve(&cert);
    let mut fixture = Fixture::new(world).await;
    let keyring = Keyring::new(fixture.record_index.clone(), fixture.identity.keys.clone());
    let view = fixture.record_index.cert(&cert.zone, &cert.id).unwrap();
    keyring.key(&view).await.unwrap();
    // The whole rotation happens while the machine is offline.
    let second = LaterGeneration::new(2);
    fixture.world.prepare(&second);
    fixture.world.set_states(&[(1, State::Retiring), (2, State::Active)]);
    let policy = fixture.world.later_policy("country: DE", &second);
    let cert = fixture.world.cert("a.example", 1, &policy);
    fixture.world.serve(&cert);
    fixture.world.set_states(&[(1, State::Destroyed)]);
    fixture.world.store.cover();
    fixture.authority.gives([(2, &second.key("DE"))]);
    // It cannot open any policy, so it requests keys at once.
    fixture.look().await.unwrap();
    assert_eq!((fixture.held(), fixture.authority.calls()), (vec![2], 1));
    fixture.world.issue("fra-1", "fra", &[(2, DE)]);
    fixture.record_index.catch_up();
    keyring.key(&fixture.record_index.cert(&cert.zone, &cert.id).unwrap()).await.unwrap();
    assert_eq!(keyring.generation(), 2);
}
