//! Calls over the issuer's socket, also by hostile and slow callers.

use std::path::PathBuf;

use cinnabar_abe::envelope::PolicySecretKey;
use cinnabar_abe::seal::{OperatorSecretKey, Recipient};
use cinnabar_abe::{Policy, PublicKey};
use cinnabar_authority_api::PolicyKeyVersion;
use cinnabar_authority_api::records::{Mode, PolicyIdField, PolicyRef};
use cinnabar_key_storage::directories;
use cinnabar_key_storage::remote::{IssuerSocket, Remote};
use cinnabar_kv_api::StoreId;
use cinnabar_runtime::env::SystemRng;
use cinnabar_runtime::pki::{Issued, Lifetimes, NewKey, Validity};
use cinnabar_runtime::random::generator;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

use super::*;
use crate::audit::verify;
use crate::config::UnattendedConfig;
use crate::config::hours::Hours;
use crate::digest::sha256;
use crate::home;
use crate::key_storage::{CaSource, KeyStorage, NewKeyStorage, NewSystem};

struct World {
    directory: TempDir,
    key_storage: Arc<KeyStorage>,
    ca: Arc<CertificateAuthority>,
    public: PublicKey,
    remote: Remote,
    operators: [OperatorSecretKey; 2],
    approvals: Arc<Approvals>,
}

/// Settings that differ between tests.
#[derive(Default)]
struct Setup {
    users: Option<Vec<u32>>,
    limits: IssuerLimits,
    lifetimes: Lifetimes,
    server_user: Option<u32>,
    approvals: u8,
    /// The keys are from a backup.
    restored: bool,
    /// The second operator's key is the issuer's own credential.
    unattended: Option<UnattendedConfig>,
}

impl World {
    fn new(setup: Setup) -> Self {
        let (directory, env) = (tempfile::tempdir().unwrap(), Env::system());
        let operators = [(); 2].map(|()| OperatorSecretKey::generate(&mut generator(&SystemRng).unwrap()));
        let to = operators.each_ref().map(|key| Recipient::Operator(key.public_key()));
        let new = NewSystem {
            cluster: &"acme".parse().unwrap(),
            mode: Mode::Production,
            ca_source: CaSource::New(Validity::days(100, env.clock.unix_ms())),
            ca: &to,
            records: &to,
            system: &to,
        };
        let dir = directory.path().join("keys");
        let NewKeyStorage { ca, system_public, .. } =
            KeyStorage::init(&dir, &new, &SystemRng, env.clock.clone()).unwrap();
        let key_storage = Arc::new(KeyStorage::open(&directories::issuer(&dir), env.clock.clone()).unwrap());
        key_storage.unseal(Opener::Operator(&operators[0]), Duration::from_secs(600)).unwrap();
        let audit =
            Arc::new(Audit::open(&directory.path().join("audit"), key_storage.cluster(), env.clock.clone()).unwrap());
        let us = rustix::process::geteuid().as_raw();
        let users = setup.users.unwrap_or_else(|| vec![us]);
        let socket = directory.path().join("issuer.sock");
        let listener = bind(&socket, &users).unwrap();
        let credential = || OperatorSecretKey::from_text(&operators[1].to_text()).unwrap();
        let unattended = setup.unattended.map(|conf| Unattended::new(credential(), &conf, &*env.clock));
        let nobody = unattended.as_ref().map(|unattended| unattended.public_key().fingerprint());
        let approvals = Approvals::new(setup.approvals).but_for(nobody);
        // The directory has no mark that it belongs here.
        let approvals = if setup.restored { approvals.over(&directories::issuer(&dir)).unwrap() } else { approvals };
        let (ca, approvals) = (Arc::new(ca), Arc::new(approvals));
        let context = Context { key_storage: key_storage.clone(), audit, approvals: approvals.clone(), env };
        let mut server = Server::new(context, ca.clone(), users, &setup.limits);
        server.ca.lifetimes = setup.lifetimes;
        tokio::spawn(Arc::new(Server { unattended, ..server }).serve(listener));
        let remote = Remote::new(&IssuerSocket { socket, user: setup.server_user });
        Self { directory, key_storage, ca, public: system_public, remote, operators, approvals }
    }

    fn first(&self) -> (Generation, PublicKeyDigest) {
        (Generation::FIRST, sha256(&self.public.to_bytes()))
    }

    /// One of the operators gives an approval.
    fn approve(&self, approvals: &Approvals, what: Approval, who: usize) {
        let by = approvals.person(&self.key_storage, what, Opener::Operator(&self.operators[who])).unwrap();
        approvals.give(what, by, Env::system().clock.now());
    }

    fn audit(&self) -> PathBuf {
        self.directory.path().join("audit")
    }

    /// Number of lines of the audit log that contain this text.
    fn lines(&self, words: &str) -> usize {
        std::fs::read_to_string(self.audit()).unwrap().lines().filter(|line| line.contains(words)).count()
    }
}

fn pairs() -> Vec<(String, String)> {
    vec![("country".to_owned(), "DE".to_owned())]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machines_certificate_lasts_as_configured_and_only_its_own_previous_one_makes_it_longer() {
    const DAY_MS: u64 = 24 * 3600 * 1000;
    let lifetimes = Lifetimes { edge_days: 3, grace_days: 2, ..Lifetimes::default() };
    let (world, now_ms) = (World::new(Setup { lifetimes, ..Setup::default() }), Env::system().clock.unix_ms());
    let forger = CertificateAuthority::create(world.ca.cluster(), Validity::days(99, now_ms), &SystemRng).unwrap();
    let (long, expired) = (Validity::days(50, now_ms), |days: u64| Validity::days(1, now_ms - (days + 1) * DAY_MS));
    for (ca, name, validity, is_same_key, days) in [
        (&*world.ca, "fra-1", long, true, Some(50)),
        (&*world.ca, "fra-1", long, false, Some(3)),
        (&*world.ca, "ams-1", long, true, Some(3)),
        (&forger, "fra-1", long, true, Some(3)),
        (&*world.ca, "fra-1", expired(1), true, Some(3)),
        (&*world.ca, "fra-1", expired(3), true, None),
    ] {
        let old = ca.issue(&format!("spiffe://acme/edge/{name}").parse().unwrap(), &[], validity, &SystemRng).unwrap();
        let request = NewKey::request_again(&old.key_pem).unwrap();
        let request = if is_same_key { request } else { NewKey::generate().unwrap().request_der };
        let old = x509_parser::pem::parse_x509_pem(old.certificate_pem.as_bytes()).unwrap().1.contents;
        let issued = world.remote.certify(&"fra-1".parse().unwrap(), &request, &old, "").await;
        let lasts = issued.ok().map(|issued| (issued.not_after_s - now_ms / 1000) / (DAY_MS / 1000));
        assert_eq!(lasts, days, "{name}, {validity:?}, same key: {is_same_key}");
    }
    let refused = check_lifetimes(&Lifetimes { node_days: 0, ..lifetimes }).unwrap_err();
    assert_eq!(refused, "lifetimes.node_days: is 0; write 1 to 397");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_is_answered_and_recorded_in_the_issuers_own_log() {
    let world = World::new(Setup::default());
    let (remote, machine) = (&world.remote, "fra-1".parse().unwrap());
    remote.refresh().await;
    let state = remote.state().unwrap();
    assert_eq!((state.open, state.here), (vec![world.first()], vec![Generation::FIRST]));

    let key = remote.machine_key(&machine, world.first(), &pairs()).await.unwrap();
    assert!(cinnabar_abe::AttributeKey::from_bytes(key.expose()).is_ok() && world.lines("issue machine key") == 1);

    let (random, version) = (&mut generator(&SystemRng).unwrap(), PolicyKeyVersion::FIRST);
    let compiled: Policy = "country: DE".parse().unwrap();
    let policy = PolicyRef { id: PolicyIdField(compiled.id(b"acme")), version };
    let secret = PolicySecretKey::generate(random);
    let ciphertext = secret.encrypt(&world.public, random, &compiled, b"acme", version.0).unwrap();
    let public_key = *secret.public_key().as_bytes();
    let open = async |public_key| {
        remote.policy_key(Generation::FIRST, &policy, public_key, ciphertext.as_bytes(), "a test").await
    };
    assert!(open(public_key).await.unwrap() == secret && world.lines("open policy key") == 1);
    assert_eq!(open([9; 32]).await.unwrap_err().code(), Code::Internal, "another key than the records'");

    let request = NewKey::generate().unwrap().request_der;
    let issued = remote.certify(&machine, &request, &[], "").await.unwrap();
    assert!(issued.certificate_pem.contains("BEGIN CERTIFICATE") && world.lines("spiffe://acme/edge/fra-1") == 1);

    let (second, public) = remote.new_generation(world.first(), Generation::FIRST).await.unwrap();
    let made = remote.state().unwrap();
    assert_eq!(made.access(second, &sha256(&public.to_bytes())), Access::Open);
    remote.destroy_generation(Generation::FIRST).await.unwrap();
    assert_eq!(remote.destroy_generation(second).await.unwrap_err().code(), Code::Conflict, "the last one stays");
    assert_eq!(world.key_storage.generations().unwrap(), [second]);
    assert_eq!((world.lines("make system key pair"), world.lines("destroy system secret key")), (1, 1));
    verify(&world.audit(), None).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_listed_users_are_answered_and_only_the_right_user_is_believed() {
    let us = rustix::process::geteuid().as_raw();
    let world = World::new(Setup { users: Some(vec![us + 1]), ..Setup::default() });
    world.remote.refresh().await;
    assert_eq!(world.remote.state().unwrap_err().code(), Code::Unavailable);
    let world = World::new(Setup { server_user: Some(us + 1), ..Setup::default() });
    world.remote.refresh().await;
    assert!(world.remote.state().unwrap_err().detail().contains("it runs as user"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_that_sends_nothing_or_nonsense_costs_the_others_nothing() {
    let world = World::new(Setup::default());
    let socket = world.directory.path().join("issuer.sock");
    let mut silent = Vec::new();
    for _ in 0..ISSUER_CONNECTIONS_PER_USER_MAX - 2 {
        silent.push(UnixStream::connect(&socket).await.unwrap());
    }
    world.remote.refresh().await;
    world.remote.state().unwrap();
    let long = u32::try_from(CALL_BYTES_MAX + 1).unwrap().to_le_bytes();
    for nonsense in [&long[..], &[1, 0, 0, 0, 99], &[2, 0, 0, 0, calls::VERSION, 200]] {
        let mut stream = UnixStream::connect(&socket).await.unwrap();
        stream.write_all(nonsense).await.unwrap();
        assert!(receive::<Answer, ANSWER_BYTES_MAX>(&mut stream).await.is_err(), "it is not answered");
    }
    world.remote.refresh().await;
    world.remote.state().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_hourly_limit_bounds_a_hostile_caller() {
    let limits = IssuerLimits { machine_keys: 2, ..IssuerLimits::default() };
    let world = World::new(Setup { limits, ..Setup::default() });
    let machine = "fra-1".parse().unwrap();
    let ask = async || world.remote.machine_key(&machine, world.first(), &pairs()).await.map(drop);
    assert!(ask().await.is_ok() && ask().await.is_ok());
    let refused = ask().await.unwrap_err();
    assert_eq!((refused.code(), world.lines("issue machine key")), (Code::RateLimited, 2));
    assert!(refused.advice().unwrap().contains("limits.machine_keys"));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_caller_gets_an_identity_of_the_core_for_its_own_key() {
    let world = World::new(Setup::default());
    let valid = Validity::days(7, Env::system().clock.unix_ms());
    let issue = |who: &str, ca: &CertificateAuthority| -> Issued {
        ca.issue(&format!("spiffe://acme/{who}").parse().unwrap(), &[], valid, &SystemRng).unwrap()
    };
    let der = |issued: &Issued| x509_parser::pem::parse_x509_pem(issued.certificate_pem.as_bytes()).unwrap().1.contents;
    let voter = issue("voter/v1", &world.ca);
    let own = NewKey::request_again(&voter.key_pem).unwrap();
    assert!(world.remote.renew(&der(&voter), &own).await.unwrap().contains("BEGIN CERTIFICATE"));
    let stolen = NewKey::generate().unwrap().request_der;
    assert_eq!(world.remote.renew(&der(&voter), &stolen).await.unwrap_err().code(), Code::RequestUnusable);
    let theirs = CertificateAuthority::create(&"acme".parse().unwrap(), valid, &SystemRng).unwrap();
    for forged in [issue("operator/mallory", &theirs), issue("edge/fra-1", &world.ca)] {
        let request = NewKey::request_again(&forged.key_pem).unwrap();
        assert_eq!(world.remote.renew(&der(&forged), &request).await.unwrap_err().code(), Code::Forbidden);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_pair_that_is_not_the_records_issues_nothing_and_has_no_successor() {
    let world = World::new(Setup::default());
    let other = (Generation::FIRST, [7; 32]);
    let refused = world.remote.machine_key(&"fra-1".parse().unwrap(), other, &pairs()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Sealed);
    assert_eq!(world.remote.new_generation(other, Generation::FIRST).await.unwrap_err().code(), Code::Sealed);
    let keys = world.remote;
    keys.refresh().await;
    assert_eq!(keys.access(Generation::FIRST, b"another public key"), Access::Missing);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_key_stays_until_two_people_have_approved_its_end() {
    let world = World::new(Setup { approvals: 2, ..Setup::default() });
    let (first, approvals) = (Generation::FIRST, &world.approvals);
    world.remote.new_generation(world.first(), Generation::FIRST).await.unwrap();
    assert!(world.remote.state().unwrap().kept.contains(&first));
    let what = Approval::Destroy(first);
    let untrusted = OperatorSecretKey::generate(&mut generator(&SystemRng).unwrap());
    let refused = approvals.person(&world.key_storage, what, Opener::Operator(&untrusted)).unwrap_err();
    assert!(refused.contains("not sealed to this key"), "{refused}");
    let passphrase = SecretBytes::new(b"a passphrase".to_vec());
    assert!(approvals.person(&world.key_storage, what, Opener::Passphrase(&passphrase)).is_err(), "it is nobody's");
    let other = format!("operator key {}", world.operators[1].public_key().fingerprint());
    // Two approvals of one person count once.
    for _ in 0..2 {
        world.approve(approvals, what, 0);
        let refused = world.remote.destroy_generation(first).await.unwrap_err();
        assert_eq!(refused.code(), Code::ApprovalNeeded);
        assert!(refused.detail().ends_with(&format!("needs 1 more approval, of: {other}.")), "{refused:?}");
        assert!(refused.advice().unwrap().contains("approve --dir DIR --destroy 1 "), "{refused:?}");
    }
    assert_eq!(world.lines("destroy system secret key"), 0);
    world.approve(approvals, what, 1);
    world.remote.destroy_generation(first).await.unwrap();
    assert!(!world.key_storage.generations().unwrap().contains(&first));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_store_is_taken_once_two_people_have_approved_that_one() {
    let world = World::new(Setup { approvals: 2, ..Setup::default() });
    let [store, another] = [[1; 16], [2; 16]].map(StoreId);
    for who in 0..2 {
        let refused = world.remote.take_store(store).await.unwrap_err();
        assert_eq!(refused.code(), Code::ApprovalNeeded);
        assert!(refused.advice().unwrap().contains(&format!("approve --dir DIR --restore {store} ")), "{refused:?}");
        world.approve(&world.approvals, Approval::RestoredStore(store), who);
    }
    world.remote.take_store(store).await.unwrap();
    assert_eq!(world.remote.take_store(another).await.unwrap_err().code(), Code::ApprovalNeeded);
    assert_eq!(world.lines("take restored store"), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_from_a_backup_do_nothing_until_two_people_have_approved_them() {
    let unattended = Some(UnattendedConfig::default());
    let world = World::new(Setup { approvals: 1, restored: true, unattended, ..Setup::default() });
    let machine = "fra-1".parse().unwrap();
    let refused = world.remote.machine_key(&machine, world.first(), &pairs()).await.unwrap_err();
    // Machines retry by themselves.
    assert!(refused.code() == Code::Unavailable && refused.advice().unwrap().contains("--restore keys"), "{refused:?}");
    let clock = Env::system().clock;
    let unsealing = || world.approvals.unsealing(&world.key_storage, Duration::from_secs(60), &*clock);
    assert!(unsealing().is_err());
    world.remote.refresh().await;
    assert_eq!(world.remote.state().unwrap().unattended, vec![], "nor does its own credential");
    world.approve(&world.approvals, Approval::RestoredKeys, 0);
    world.remote.machine_key(&machine, world.first(), &pairs()).await.unwrap();
    assert!(unsealing().is_ok());
    // This also holds after the next start.
    assert!(home::is_home(&directories::issuer(&world.directory.path().join("keys"))).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn changing_approvers_needs_two_people_and_removed_ones_do_not_count() {
    let world = World::new(Setup { approvals: 2, ..Setup::default() });
    let now = Env::system().clock.now();
    let refused = world.approvals.check_recipients(&world.key_storage, now).unwrap_err();
    assert!(
        refused.code() == Code::ApprovalNeeded && refused.advice().unwrap().contains("--recipients"),
        "{refused:?}"
    );
    (0..2).for_each(|who| world.approve(&world.approvals, Approval::Recipients, who));
    world.approvals.check_recipients(&world.key_storage, now).unwrap();

    let what = Approval::RestoredStore(StoreId([1; 16]));
    (0..2).for_each(|who| world.approve(&world.approvals, what, who));
    world.approvals.check(&world.key_storage, what, now).unwrap();
    let only = [Recipient::Operator(world.operators[0].public_key())];
    let by = Opener::Operator(&world.operators[0]);
    world.key_storage.change_recipients(Sealed::System(Generation::FIRST), by, &only, &SystemRng).unwrap();
    assert_eq!(world.approvals.check(&world.key_storage, what, now).unwrap_err().code(), Code::ApprovalNeeded);
}

#[tokio::test(flavor = "multi_thread")]
async fn replacing_the_cluster_ca_needs_two_people() {
    let world = World::new(Setup { approvals: 2, ..Setup::default() });
    world.key_storage.ca(Opener::Operator(&world.operators[0])).unwrap();
    for who in 0..2 {
        let refused = world.remote.make_ca(false).await.unwrap_err();
        assert_eq!(refused.code(), Code::ApprovalNeeded);
        assert!(refused.advice().unwrap().contains("approve --dir DIR --ca "), "{refused:?}");
        world.approve(&world.approvals, Approval::Ca, who);
    }
    assert_eq!(world.lines("make CA"), 0);
    let next = world.remote.make_ca(false).await.unwrap();
    // A client repeats its request if the answer was lost.
    assert_eq!(world.remote.make_ca(false).await.unwrap(), next);
    for _ in 0..2 {
        world.remote.use_ca(&next.certificate_pem, CaAction::Use { keep_last: true }).await.unwrap();
    }
    assert_eq!(world.lines("replace CA"), 1);
    assert_eq!(world.remote.make_ca(false).await.unwrap_err().code(), Code::ApprovalNeeded, "it was for one CA");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_caller_uses_up_the_numbers_of_generations() {
    let world = World::new(Setup::default());
    let far = Generation(std::num::NonZeroU32::MAX);
    assert_eq!(world.remote.new_generation(world.first(), far).await.unwrap_err().code(), Code::Conflict);
    assert_eq!(world.lines("make system key pair"), 0);
}

/// A clock at a time in milliseconds since 1970.
struct At(u64);

impl Clock for At {
    fn now(&self) -> Instant {
        Env::system().clock.now()
    }

    fn unix_ms(&self) -> u64 {
        self.0
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn outside_the_usual_hours_somebody_unseals_once_when_two_people_have_approved_it() {
    let world = World::new(Setup { approvals: 2, ..Setup::default() });
    let office = Hours::try_from("mon-fri 08:00-18:00".to_owned()).unwrap();
    let approvals = Approvals::new(2).unsealing_in(office);
    // 2026-12-23, a Wednesday.
    let midnight_ms = 1_797_984_000_000;
    let [one_hour, two_hours] = [3600, 7200].map(Duration::from_secs);
    let ask = |hour: u64| approvals.unsealing(&world.key_storage, two_hours, &At(midnight_ms + hour * 3_600_000));
    assert_eq!(ask(9), Ok((two_hours, false)));
    assert_eq!(ask(17), Ok((one_hour, false)), "they close with the hours");
    for who in 0..2 {
        let refused = ask(20).unwrap_err();
        assert!(
            refused.code() == Code::ApprovalNeeded && refused.advice().unwrap().contains("--unseal"),
            "{refused:?}"
        );
        world.approve(&approvals, Approval::Unseal, who);
    }
    assert_eq!(ask(20), Ok((two_hours, true)));
    approvals.use_up(Approval::Unseal);
    assert!(ask(20).is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_credential_makes_machines_keys_at_night_up_to_a_bound_and_opens_nothing_else() {
    let unattended = Some(UnattendedConfig { machine_keys: 2, alarm: 1, ..UnattendedConfig::default() });
    let world = World::new(Setup { unattended, approvals: 1, ..Setup::default() });
    let (remote, first, machine) = (&world.remote, world.first(), "fra-1".parse().unwrap());
    let ask = async |key| remote.machine_key(&machine, key, &pairs()).await.map(drop).map_err(|problem| problem.code());
    let state = async || {
        remote.refresh().await;
        remote.state().unwrap()
    };
    world.key_storage.reseal();
    assert_eq!((state().await.open, state().await.unattended), (vec![], vec![first]));
    assert_eq!((ask(first).await, state().await.unattended_alarm), (Ok(()), false));

    // A `serve` process that an attacker controls gets nothing that needs an operator's presence.
    assert_eq!(ask((Generation::FIRST, [7; 32])).await, Err(Code::Sealed), "another public key");
    assert_eq!(remote.new_generation(first, Generation::FIRST).await.unwrap_err().code(), Code::Sealed);
    let policy = PolicyRef {
        id: PolicyIdField("country: DE".parse::<Policy>().unwrap().id(b"acme")),
        version: PolicyKeyVersion::FIRST,
    };
    let opened = remote.policy_key(Generation::FIRST, &policy, [9; 32], b"ciphertext", "a theft").await;
    assert_eq!(opened.unwrap_err().code(), Code::Sealed);
    let what = Approval::Destroy(Generation::FIRST);
    let approved = world.approvals.person(&world.key_storage, what, Opener::Operator(&world.operators[1]));
    assert!(approved.unwrap_err().contains("not a person's"));

    assert_eq!((ask(first).await, state().await.unattended_alarm), (Ok(()), true));
    let refused = remote.machine_key(&machine, first, &pairs()).await.unwrap_err();
    assert!(refused.code() == Code::RateLimited && refused.advice().unwrap().contains("unattended.machine_keys"));
    assert_eq!((world.lines("issue machine key"), world.lines("credential")), (2, 2));
    assert_eq!(state().await.remaining_ms, 0, "the keys were sealed all the time");

    let operator = Opener::Operator(&world.operators[0]);
    world.key_storage.unseal(operator, Duration::from_secs(600)).unwrap();
    assert_eq!(ask(first).await, Ok(()), "an operator's hours have their own bound");
    world.key_storage.reseal();
    let only = [Recipient::Operator(world.operators[0].public_key())];
    world.key_storage.change_recipients(Sealed::System(Generation::FIRST), operator, &only, &SystemRng).unwrap();
    assert_eq!((ask(first).await, state().await.unattended), (Err(Code::Sealed), vec![]), "it is worth nothing now");
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_are_served_while_the_keys_are_sealed_and_nothing_else_is() {
    let world = World::new(Setup { unattended: Some(UnattendedConfig::default()), ..Setup::default() });
    world.key_storage.reseal();
    let (public_key, keys) = (world.public.to_bytes(), world.remote);
    keys.refresh().await;
    assert_eq!(keys.access(Generation::FIRST, &public_key), Access::Sealed);
    assert!(keys.serves_machines(Generation::FIRST, &public_key));
    assert!(!keys.serves_machines(Generation::FIRST, b"another public key"));
}
