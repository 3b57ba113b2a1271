//! Tests of the service with a store in this process: the order of its writes, and its answers when a write fails.

mod addresses;
mod again;
mod provisioner;
mod replaced;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_abe::seal::OperatorSecretKey;
use cinnabar_authority_api::enrolment::EnrolmentToken;
use cinnabar_authority_api::proto as machine_proto;
use cinnabar_authority_api::records::PastIssued;
use cinnabar_issuer::key_storage::{CaSource, NewKeyStorage, Opener};
use cinnabar_issuer::testing::{TestIssuer, new_system};
use cinnabar_kv_api::proto::kv_server::{Kv, KvServer};
use cinnabar_kv_api::{Client, ClientConfig, Target, proto};
use cinnabar_runtime::pki::{CertificateAuthority, NewKey, Validity};
use cinnabar_runtime::{PeerInfo, Role};
use futures::FutureExt as _;
use parking_lot::{Mutex, RwLock};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use x509_parser::extensions::GeneralName;

use super::arrivals::WALK_INTERVAL;
use super::*;
use crate::audit::verify;

type Rows = HashMap<Bytes, (Bytes, u64)>;

/// A store with conditions, puts and an index, which is all that the publisher needs.
#[derive(Clone, Default)]
struct FakeStore {
    rows: Arc<Mutex<(Rows, u64)>>,
    refuses: Arc<AtomicBool>,
}

#[tonic::async_trait]
impl Kv for FakeStore {
    async fn get(&self, request: Request<proto::GetRequest>) -> Result<Response<proto::GetResponse>, Status> {
        let found = self.rows.lock().0.get(&request.into_inner().key).cloned();
        let (value, mod_index) = found.clone().unwrap_or_default();
        Ok(Response::new(proto::GetResponse { found: found.is_some(), value, mod_index, ..Default::default() }))
    }

    async fn write(&self, request: Request<proto::WriteRequest>) -> Result<Response<proto::WriteResponse>, Status> {
        if self.refuses.load(Ordering::Relaxed) {
            return Err(Status::failed_precondition("not now"));
        }
        let request = request.into_inner();
        let (rows, index) = &mut *self.rows.lock();
        *index += 1;
        let mut answer = proto::WriteResponse { index: *index, succeeded: true, ..Default::default() };
        for (n, condition) in request.conditions.iter().enumerate() {
            let actual = rows.get(&condition.key).map_or(0, |(_, mod_index)| *mod_index);
            if actual != condition.mod_index {
                (answer.succeeded, answer.failed_condition, answer.actual_mod_index) = (false, n as u32, actual);
                return Ok(Response::new(answer));
            }
        }
        rows.extend(request.ops.into_iter().map(|op| (op.key, (op.value, *index))));
        Ok(Response::new(answer))
    }

    async fn scan(&self, _: Request<proto::ScanRequest>) -> Result<Response<proto::ScanResponse>, Status> {
        Err(Status::unimplemented("scan"))
    }

    type WatchStream = tokio_stream::Empty<Result<proto::WatchResponse, Status>>;

    async fn watch(&self, _: Request<proto::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("watch"))
    }

    async fn status(&self, _: Request<proto::StatusRequest>) -> Result<Response<proto::StatusResponse>, Status> {
        Err(Status::unimplemented("status"))
    }
}

fn operator() -> TokenMaker {
    TokenMaker { role: Role::Operator, name: "carol".parse().unwrap(), issued_ms: 0, expires_ms: u64::MAX }
}

/// Address from which machines call.
const SOURCE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 7));

/// A machine that enrolled.
struct Member {
    caller: MachineCaller,
    request: Vec<u8>,
}

struct Running {
    machines: Arc<Machines>,
    publisher: Arc<Publisher>,
    keys: TestIssuer,
    store: FakeStore,
    operator: OperatorSecretKey,
    ca: CertificateAuthority,
    record_seed: [u8; 32],
    directory: tempfile::TempDir,
}

/// The service, with a record index of the store's present records.
fn service(
    directory: &tempfile::TempDir,
    audit: &str,
    record_seed: [u8; 32],
    keys: &TestIssuer,
    store: &FakeStore,
) -> (Arc<Publisher>, Arc<Machines>) {
    let (env, key) = (Env::system(), RecordSigningKey::from_bytes(&record_seed));
    let mut record_index = RecordIndex::new(Verifier::new(cluster(), key.verifying_key()));
    for (key, (value, index)) in &store.rows.lock().0 {
        record_index.take(key, value, *index).unwrap();
    }
    let target = Target::Unix(directory.path().join("kv"));
    let client = Client::new(ClientConfig { target, env: env.clone(), deadline: Duration::from_secs(2) }).unwrap();
    let publisher = Publisher::new(client, Arc::new(RwLock::new(record_index)), cluster(), key, env.clone());
    let publisher = Arc::new(publisher);
    let schema = Schema::from_toml(SCHEMA).unwrap();
    let inventory = Inventory::from_toml(&inventory_text(), &schema, &cluster()).unwrap();
    let audit = Arc::new(Audit::open(&directory.path().join(audit), &cluster(), env.clock.clone()).unwrap());
    let issuer =
        Issuer { publisher: publisher.clone(), keys: keys.remote.clone(), audit: audit.clone(), env: env.clone() };
    let deps = Dependencies {
        publisher: publisher.clone(),
        inventory: Arc::new(ArcSwap::from_pointee(inventory)),
        issuer: Arc::new(issuer),
        ca: Arc::new(Certifier::new(keys.remote.clone(), keys.directory.clone()).unwrap()),
        audit,
        reports: Arc::new(Reports::new(env.clock.clone(), Arc::default())),
        env,
    };
    (publisher, Arc::new(Machines::new(deps).unwrap()))
}

impl Running {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = FakeStore::default();
        let socket = directory.path().join("kv");
        let incoming = UnixListenerStream::new(UnixListener::bind(&socket).unwrap());
        tokio::spawn(Server::builder().add_service(KvServer::new(store.clone())).serve_with_incoming(incoming));
        let env = Env::system();
        let operator = OperatorSecretKey::generate(&mut generator(&SystemRng).unwrap());
        let (dir, ca) = (directory.path().join("key-storage"), CaSource::New(Validity::days(100, env.clock.unix_ms())));
        let NewKeyStorage { ca, records, system_public, .. } = new_system(&dir, &cluster(), ca, &operator, &env);
        let keys = TestIssuer::start(&dir.join("issuer"), &operator, &env).await;
        let record_seed = records.to_bytes().expose().try_into().unwrap();
        let (publisher, machines) = service(&directory, "audit", record_seed, &keys, &store);
        let running = Self { machines, publisher, keys, store, operator, ca, record_seed, directory };
        let public_key = system_public.to_bytes().into();
        let first = System { generation: Generation::FIRST, public_key, state: State::Active, mode: Mode::Demo };
        running.put(first).await;
        running.put(SchemaRecord { version: SchemaVersion::FIRST, schema: Schema::from_toml(SCHEMA).unwrap() }).await;
        running
    }

    /// Another process with the same store, which knows the present records but gets no later ones.
    fn second(&self, audit: &str) -> Arc<Machines> {
        service(&self.directory, audit, self.record_seed, &self.keys, &self.store).1
    }

    async fn put<T: Content>(&self, content: T) {
        let written = self.publisher.transact(|_| {
            let mut plan = Plan::new();
            plan.put(content.clone());
            Ok::<_, crate::records::publisher::PublishError>((plan, ()))
        });
        written.await.unwrap();
    }

    /// The secret of a new enrolment token.
    async fn secret(&self, machine: &str) -> String {
        let grant = self.machines.token(&operator(), &id(machine)).await.unwrap();
        EnrolmentToken::parse(grant.token.expose()).unwrap().secret.to_string()
    }

    /// Enrols a machine with a new key; returns the credentials for its later calls.
    async fn enrol(&self, machine: &str) -> Member {
        let request = NewKey::generate().unwrap().request_der;
        let (_, certificate) = self.machines.enrol(&self.secret(machine).await, &request).await.unwrap();
        let (_, block) = x509_parser::pem::parse_x509_pem(certificate.certificate_pem.as_bytes()).unwrap();
        let key_sha256 = sha256(block.parse_x509().unwrap().public_key().raw);
        let not_after_s = certificate.not_after_s.try_into().unwrap();
        let caller =
            MachineCaller { id: id(machine), key_sha256, not_after_s, certificate: [].into(), address: Some(SOURCE) };
        Member { caller, request }
    }

    async fn unseal(&self) {
        self.keys.unseal(&self.operator).await;
    }

    fn index(&self) -> u64 {
        self.store.rows.lock().1
    }

    fn audit(&self) -> String {
        std::fs::read_to_string(self.audit_path()).unwrap()
    }

    fn audit_path(&self) -> PathBuf {
        self.directory.path().join("audit")
    }

    fn record(&self, machine: &str) -> cinnabar_authority_api::records::Machine {
        self.publisher.record_index().read().machines()[&id(machine)].record(&id(machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_enrols_its_machine_only_once_in_a_race() {
    let running = Running::start().await;
    let grant = running.machines.token(&operator(), &id("fra-1")).await.unwrap();
    let token = EnrolmentToken::parse(grant.token.expose()).unwrap();
    let (ca, record_key) = (&running.machines.deps.ca, running.publisher.record_key().verifying_key());
    assert_eq!((token.machine.as_str(), token.record_key), ("fra-1", record_key));
    assert_eq!(token.ca_sha256, ca_sha256(ca).unwrap());
    let request = NewKey::generate().unwrap().request_der;
    // A request that cannot be used costs no token.
    let refused = running.machines.enrol(&token.secret, &request[1..]).await.unwrap_err();
    assert_eq!(refused.code(), Code::RequestUnusable);
    let tries = (0..4).map(|_| {
        let (machines, secret, request) = (running.machines.clone(), token.secret.to_string(), request.clone());
        tokio::spawn(async move { machines.enrol(&secret, &request).await })
    });
    let mut outcomes = Vec::new();
    for attempt in tries.collect::<Vec<_>>() {
        outcomes.push(attempt.await.unwrap());
    }
    let (given, refused): (Vec<_>, Vec<_>) = outcomes.into_iter().partition(Result::is_ok);
    assert_eq!((given.len(), refused.len()), (1, 3));
    for refused in refused {
        let refused = refused.unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated);
        assert!(refused.detail().contains("was used before"), "{refused:?}");
    }
    let (machine, certificate) = given.into_iter().next().unwrap().unwrap();
    assert_eq!(machine, id("fra-1"));
    let (_, block) = x509_parser::pem::parse_x509_pem(certificate.certificate_pem.as_bytes()).unwrap();
    let names = block.parse_x509().unwrap().subject_alternative_name().unwrap().unwrap().value.general_names.clone();
    assert_eq!(
        names,
        [GeneralName::URI("spiffe://prod/edge/fra-1"), GeneralName::DNSName("edge.prod.cinnabar.invalid")]
    );
    let (_, ca) = x509_parser::pem::parse_x509_pem(certificate.ca_pem.as_bytes()).unwrap();
    assert_eq!((sha256(&ca.contents), token.cluster), (token.ca_sha256, cluster()));
    assert!(running.record("fra-1").issued.is_empty());
    assert!(running.audit().contains("enrol machine") && !running.audit().contains(token.secret.as_str()));
    verify(&running.audit_path(), None).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_has_not_heard_of_an_enrolment_does_not_repeat_it() {
    let running = Running::start().await;
    let secret = running.secret("fra-1").await;
    let behind = running.second("audit-2");
    let request = NewKey::generate().unwrap().request_der;
    running.machines.enrol(&secret, &request).await.unwrap();
    let key_sha256 = running.publisher.record_index().read().enrolled(&id("fra-1")).unwrap().key_sha256;
    let caller =
        MachineCaller { id: id("fra-1"), key_sha256, not_after_s: i64::MAX, certificate: [].into(), address: None };
    let before = running.record("fra-1");
    assert_eq!(behind.enrol(&secret, &request).await.unwrap_err().code(), Code::Conflict);
    // Nor does it issue keys to a machine that was revoked meanwhile.
    let behind = running.second("audit-3");
    running.unseal().await;
    let which = Selection::Ids(vec![id("fra-1")]);
    running.machines.revoke("operator", &which, "lost", false).await.unwrap();
    assert_eq!(behind.keys(&caller).await.unwrap_err().code(), Code::Conflict);
    assert_eq!(running.record("fra-1"), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_another_process_revoked_gets_neither_the_same_keys_again_nor_a_certificate() {
    let running = Running::start().await;
    let Member { caller, request, .. } = running.enrol("fra-1").await;
    running.unseal().await;
    running.machines.keys(&caller).await.unwrap();
    // From now on the machine's record would not change.
    let behind = running.second("audit-2");
    behind.keys(&caller).await.unwrap();
    behind.renew(&caller, &request).await.unwrap();
    let which = Selection::Ids(vec![id("fra-1")]);
    running.machines.revoke("operator", &which, "lost", false).await.unwrap();
    assert_eq!(behind.keys(&caller).await.unwrap_err().code(), Code::Conflict);
    assert_eq!(behind.renew(&caller, &request).await.unwrap_err().code(), Code::Conflict);
}

#[tokio::test(flavor = "multi_thread")]
async fn enrolling_again_cuts_off_the_old_key_at_every_call() {
    let running = Running::start().await;
    running.unseal().await;
    let old = running.enrol("fra-1").await;
    running.machines.keys(&old.caller).await.unwrap();
    let behind = running.second("audit-2");
    let new = running.enrol("fra-1").await;
    let (machines, caller) = (&running.machines, &old.caller);
    let refused = [
        machines.renew(caller, &old.request).await.map(drop),
        machines.renew(caller, &new.request).await.map(drop),
        machines.keys(caller).await.map(drop),
        machines.report(caller, Report::default()).await,
    ];
    assert_eq!(refused.map(|refused| refused.unwrap_err().code()), [Code::Forbidden; 4]);
    // A process that does not know of the new enrolment also refuses the old key.
    assert_eq!(behind.renew(caller, &old.request).await.unwrap_err().code(), Code::Conflict);
    assert_eq!(behind.keys(caller).await.unwrap_err().code(), Code::Conflict);
    machines.renew(&new.caller, &new.request).await.unwrap();
    machines.keys(&new.caller).await.unwrap();
    machines.report(&new.caller, Report::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_store_keeps_a_machines_attributes_of_a_destroyed_generation() {
    let running = Running::start().await;
    running.unseal().await;
    let Member { caller, .. } = running.enrol("fra-1").await;
    running.machines.keys(&caller).await.unwrap();
    let issued = running.record("fra-1").issued;
    let (second, public) =
        running.keys.key_storage.add_generation(Generation::FIRST, Generation::FIRST, &SystemRng).unwrap();
    let first = running.publisher.record_index().read().systems()[&Generation::FIRST].clone();
    running.put(System { state: State::Destroyed, ..first.clone() }).await;
    running.put(System { generation: second, public_key: public.to_bytes().into(), ..first }).await;
    running.unseal().await;
    running.machines.keys(&caller).await.unwrap();
    assert_eq!(running.record("fra-1").issued.iter().map(|issued| issued.generation).collect::<Vec<_>>(), [second]);
    let key = RecordKey::PastIssued(id("fra-1"), Generation::FIRST);
    let past = running.publisher.read::<PastIssued>(&key).await.unwrap().unwrap().into_content().unwrap();
    assert_eq!([past.issued], issued[..]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_without_one_secret_key_issues_the_others_and_names_the_missing_one() {
    let running = Running::start().await;
    running.unseal().await;
    let Member { caller, .. } = running.enrol("fra-1").await;
    let first = running.publisher.record_index().read().systems()[&Generation::FIRST].clone();
    // Another process of the authority made the second generation.
    let (second, public) = (generation(2), setup(&mut generator(&SystemRng).unwrap()).unwrap().0);
    let public_key = public.to_bytes().into();
    running.put(System { generation: second, public_key, state: State::Prepared, mode: Mode::Demo }).await;
    let keys = running.machines.keys(&caller).await.unwrap();
    assert_eq!(keys.iter().map(|key| key.generation).collect::<Vec<_>>(), [Generation::FIRST]);
    assert_eq!(running.record("fra-1").issued.len(), 1, "what was not issued is not said");
    // No record has the public key of this process's own second key pair: nothing is issued with it.
    running.keys.key_storage.add_generation(Generation::FIRST, Generation::FIRST, &SystemRng).unwrap();
    assert_eq!(running.machines.keys(&caller).await.unwrap().len(), 1);
    running.put(System { state: State::Destroyed, ..first }).await;
    let refused = running.machines.keys(&caller).await.unwrap_err();
    assert_eq!(refused.code(), Code::Sealed);
    assert!(refused.advice().unwrap().contains("has generation 2"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_get_keys_of_the_open_generations_while_another_one_is_sealed() {
    let running = Running::start().await;
    running.unseal().await;
    let Member { caller, .. } = running.enrol("fra-1").await;
    let (second, public) =
        running.keys.key_storage.add_generation(Generation::FIRST, Generation::FIRST, &SystemRng).unwrap();
    let public_key = public.to_bytes().into();
    running.put(System { generation: second, public_key, state: State::Prepared, mode: Mode::Demo }).await;
    running.keys.reseal().await;
    let opener = Opener::Operator(&running.operator);
    for (opened, keys) in [(second, 1), (Generation::FIRST, 2)] {
        running.keys.key_storage.unseal_of(Some(opened), opener, Duration::from_secs(60)).unwrap();
        assert_eq!(running.machines.keys(&caller).await.unwrap().len(), keys);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_certificate_can_only_be_renewed_and_only_for_30_days() {
    let running = Running::start().await;
    running.unseal().await;
    let Member { mut caller, request, .. } = running.enrol("fra-1").await;
    caller.not_after_s = i64::try_from(running.machines.now_ms() / 1000).unwrap() - 1;
    let machines = &running.machines;
    machines.renew(&caller, &request).await.unwrap();
    let (keys, report) = (machines.keys(&caller).await.map(drop), machines.report(&caller, Report::default()).await);
    caller.not_after_s -= 30 * 24 * 3600;
    let refused = [machines.renew(&caller, &request).await.map(drop), keys, report];
    assert_eq!(refused.map(|refused| refused.unwrap_err().code()), [Code::Unauthenticated; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_is_for_the_key_that_the_machine_has_however_often_it_asks() {
    let running = Running::start().await;
    let Member { caller, request, .. } = running.enrol("fra-1").await;
    let other = NewKey::generate().unwrap().request_der;
    assert_eq!(running.machines.renew(&caller, &other).await.unwrap_err().code(), Code::RequestUnusable);
    // The first answer was lost.
    for _ in 0..2 {
        running.machines.renew(&caller, &request).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_of_another_machine_a_guess_and_an_old_one_enrol_nothing() {
    let running = Running::start().await;
    let first = running.secret("fra-1").await;
    let second = running.secret("fra-1").await;
    let request = NewKey::generate().unwrap().request_der;
    let untrusted = mint(&SystemRng, TokenScope::Machine(id("fra-1")), "fra-1", 0).unwrap().0;
    let tried =
        [("", "not a token"), ("cin_", "not a token"), (&first, "was replaced"), (untrusted.expose(), "is unknown")];
    for (token, word) in tried {
        let refused = running.machines.enrol(token, &request).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated, "{token}");
        assert!(refused.detail().contains(word), "{token}: {refused:?}");
    }
    running.machines.enrol(&second, &request).await.unwrap();
    assert_eq!(running.machines.token(&operator(), &id("nobody")).await.unwrap_err().code(), Code::MachineUnknown);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_gives_up_before_its_turn_costs_no_key_and_an_untrusted_caller_takes_no_turn() {
    let running = Running::start().await;
    running.unseal().await;
    let machine = running.enrol("fra-1").await.caller;
    let turns = running.machines.issuing.acquire_many(u32::try_from(ISSUED_AT_ONCE).unwrap()).await.unwrap();
    assert!(running.machines.keys(&machine).now_or_never().is_none());
    let untrusted = MachineCaller { id: id("fra-2"), ..machine.clone() };
    assert_eq!(running.machines.keys(&untrusted).now_or_never().unwrap().unwrap_err().code(), Code::MachineUnknown);
    assert!(!running.audit().contains("issue machine keys"));
    drop(turns);
    assert_eq!(running.machines.keys(&machine).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_issued_only_when_unsealed_audited_and_recorded() {
    let running = Running::start().await;
    let machine = running.enrol("fra-1").await.caller;
    let before = running.index();
    assert_eq!(running.machines.keys(&machine).await.unwrap_err().code(), Code::Sealed);
    assert!(running.index() == before && !running.audit().contains("issue machine keys"));
    running.unseal().await;
    running.store.refuses.store(true, Ordering::Relaxed);
    assert_eq!(running.machines.keys(&machine).await.unwrap_err().code(), Code::Unavailable);
    assert!(running.audit().contains("issue machine keys") && running.record("fra-1").issued.is_empty());
    running.store.refuses.store(false, Ordering::Relaxed);
    let keys = running.machines.keys(&machine).await.unwrap();
    let record = running.record("fra-1");
    assert_eq!((keys.len(), record.issued.len(), running.index()), (1, 1, before + 1));
    let key = AttributeKey::from_bytes(keys[0].key.expose()).unwrap();
    assert_eq!(*key.attributes(), record.issued[0].attributes().unwrap());
    // A repeated request writes nothing, and too many requests are refused.
    running.machines.keys(&machine).await.unwrap();
    assert_eq!(running.index(), before + 1);
    let mut last = Ok(Vec::new());
    for _ in 0..5 {
        last = running.machines.keys(&machine).await;
    }
    assert_eq!(last.unwrap_err().code(), Code::RateLimited);
    assert_eq!(
        running.machines.keys(&MachineCaller { id: id("fra-2"), ..machine }).await.unwrap_err().code(),
        Code::MachineUnknown
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_machine_is_answered_no_more() {
    let running = Running::start().await;
    running.unseal().await;
    let mut members = Vec::new();
    for machine in ["led-1", "svo-1", "fra-1"] {
        members.push(running.enrol(machine).await);
        running.machines.keys(&members[members.len() - 1].caller).await.unwrap();
    }
    let [led, svo, fra] = members.try_into().ok().unwrap();
    let open = running.secret("led-2").await;
    let before = running.index();
    let which = Selection::Where("country: RU".to_owned());
    let dry = running.machines.revoke("operator", &which, "sold", true).await.unwrap();
    assert_eq!((dry.machines.len(), dry.index, running.index()), (4, 0, before));
    let done = running.machines.revoke("operator", &which, "sold", false).await.unwrap();
    assert_eq!((&done.machines, done.index, running.index()), (&dry.machines, before + 1, before + 1));
    let request = NewKey::generate().unwrap().request_der;
    assert_eq!(running.machines.keys(&led.caller).await.unwrap_err().code(), Code::MachineRevoked);
    assert_eq!(running.machines.renew(&svo.caller, &svo.request).await.unwrap_err().code(), Code::MachineRevoked);
    assert_eq!(running.machines.enrol(&open, &request).await.unwrap_err().code(), Code::MachineRevoked);
    assert_eq!(running.machines.token(&operator(), &id("led-1")).await.unwrap_err().code(), Code::MachineRevoked);
    let report = Report::default();
    assert_eq!(running.machines.report(&led.caller, report).await.unwrap_err().code(), Code::MachineRevoked);
    running.machines.renew(&fra.caller, &fra.request).await.unwrap();
    let again = running.machines.revoke("operator", &which, "sold", false).await.unwrap();
    assert_eq!((again.machines.len(), again.already.len(), again.index), (0, 4, 0));
    let line = running.audit().lines().find(|line| line.contains("revoke machines")).unwrap().to_owned();
    assert!(line.contains("led-1 led-2 svo-1 svo-2") && line.contains("sold"), "{line}");
    assert_eq!(running.machines.revoke("operator", &which, "", false).await.unwrap_err().code(), Code::InvalidField);
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_the_last_holder_needs_confirmation() {
    let running = Running::start().await;
    running.unseal().await;
    for machine in ["zrh-1", "fra-1"] {
        let member = running.enrol(machine).await;
        running.machines.keys(&member.caller).await.unwrap();
    }
    let mut fixture = Fixture::new();
    let policy = fixture.put_key(1, "dc: zrh");
    let record = fixture.record_index.active_policy(&policy).unwrap().record.clone();
    let limits = ZoneLimits { data_centers_min: 3, keys_max: 10, changes_per_minute: 60 };
    running.put(Zone { id: zone(), domains: vec!["shop.example".parse().unwrap()], limits }).await;
    running.put(record).await;
    let wrapped = wrap(
        &mut generator(&SystemRng).unwrap(),
        &PolicySecretKey::generate(&mut generator(&SystemRng).unwrap()).public_key(),
        &cinnabar_abe::envelope::Context {
            cluster: b"prod",
            kind: cinnabar_abe::envelope::Kind::Secret,
            zone: "acme",
            name: "s1",
            spki_sha256: None,
            policy,
            policy_key_version: PolicyKeyVersion::FIRST.0,
        },
        b"secret",
    );
    running
        .put(Secret {
            zone: zone(),
            name: "s1".parse().unwrap(),
            policy: PolicyRef { id: PolicyIdField(policy), version: PolicyKeyVersion::FIRST },
            policy_text: "dc: zrh".to_owned(),
            wrapped: wrapped.unwrap().as_bytes().to_vec().into(),
            created_ms: NOW,
            earlier: Vec::new(),
        })
        .await;
    let (machines, zrh) = (&running.machines, dc("zrh"));
    let shown = machines.drain("operator", &zrh, false, true).await.unwrap();
    assert_eq!((shown.machines, shown.index, shown.effects.len()), (1, 0, 1));
    assert_eq!(machines.drain("operator", &zrh, false, false).await.unwrap_err().code(), Code::LastHolders);
    assert_eq!(running.record("zrh-1").state, MachineState::Live);
    machines.drain("operator", &dc("fra"), false, false).await.unwrap();
    let drained = machines.drain("operator", &zrh, true, false).await.unwrap();
    assert_eq!((drained.effects[0].before, drained.effects[0].after, drained.index), (1, 0, running.index()));
    assert_eq!(running.record("zrh-1").state, MachineState::Draining);
    assert_eq!(running.record("zrh-1").issued.len(), 1, "a drained machine keeps its keys");
    let back = machines.undrain("operator", &zrh, false).await.unwrap();
    assert_eq!((back.effects[0].before, back.effects[0].after), (0, 1));
    assert_eq!(running.record("zrh-1").state, MachineState::Live);
    assert_eq!(machines.drain("operator", &dc("xyz"), false, false).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn a_certificate_reports_the_number_of_holders_that_received_it() {
    let running = Running::start().await;
    running.unseal().await;
    let mut callers = HashMap::new();
    for machine in ["fra-1", "fra-2", "iad-1"] {
        let caller = running.enrol(machine).await.caller;
        running.machines.keys(&caller).await.unwrap();
        callers.insert(machine, caller);
    }
    let (policy, cert, _) = Fixture::new().key_records(1, "region: EU");
    let (zone, cert_id) = (cert.zone.clone(), cert.id.clone());
    running.put(policy).await;
    running.put(cert).await;
    let index = running.index();
    let active = || running.machines.active_on(&zone, &cert_id).map(|active| (active.machines, active.of));
    assert_eq!(active(), Some((0, 2)), "who does not hold the key does not count");
    // There is one pass over all machines a second. This test moves the clock by hand, and uses no socket.
    tokio::time::pause();
    let report = async |machine: &str, applied_index| {
        let report = machine_proto::ReportRequest { applied_index, version: "0.1.0".to_owned(), ..Default::default() };
        running.machines.report(&callers[machine], report.try_into().unwrap()).await.unwrap();
        tokio::time::advance(WALK_INTERVAL).await;
    };
    report("fra-1", index - 1).await;
    report("iad-1", index).await;
    assert_eq!(active(), Some((0, 2)), "one is a step behind, the other holds nothing");
    report("fra-2", index).await;
    assert_eq!(active(), Some((1, 2)));
    tokio::time::resume();
    let lost = Selection::Ids([id("fra-2")].into());
    running.machines.revoke("operator", &lost, "lost", false).await.unwrap();
    tokio::time::pause();
    tokio::time::advance(WALK_INTERVAL).await;
    assert_eq!(active(), Some((0, 1)), "a revoked machine is no holder");
    assert_eq!(running.machines.active_on(&zone, &"f".repeat(32).parse().unwrap()).map(|active| active.of), None);
}
