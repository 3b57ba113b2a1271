//! Keys that can and cannot be opened, with real keys and real policies.

mod restriction;
mod rotation;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;

use cinnabar_authority_api::records::{Cert, Machine, Mode};
use cinnabar_edge_api::{Input, Scheme};

use super::*;
use crate::fixture::{World, generation, rng};

impl Keyring {
    fn decryptions(&self) -> u64 {
        self.shared.decryptions.load(Ordering::Relaxed)
    }
}

fn keys(world: &World, country: &str) -> MachineKeys {
    let keys = MachineKeys::default();
    keys.take(BTreeMap::from([(generation(1), world.key(country))]));
    keys
}

fn view(record_index: &RecordIndex, cert: &Cert) -> CertRef {
    record_index.cert(&cert.zone, &cert.id).unwrap()
}

#[tokio::test]
async fn a_satisfied_policy_opens_once_and_its_key_signs() {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: DE");
    let certs = [world.cert("a.example", 1, &policy), world.cert("b.example", 2, &policy)];
    certs.iter().for_each(|cert| world.serve(cert));
    world.store.cover();
    let record_index = world.store.record_index(None);
    let keyring = Keyring::new(record_index.clone(), keys(&world, "DE"));
    let first = view(&record_index, &certs[0]);
    let key = keyring.key(&first).await.unwrap();
    key.sign(Scheme::EcdsaSecp256r1Sha256, &Input::Digest(vec![7; 32].into())).unwrap();
    assert!(Arc::ptr_eq(&key, &keyring.key(&first).await.unwrap()), "parsed once");
    keyring.key(&view(&record_index, &certs[1])).await.unwrap();
    assert_eq!((keyring.decryptions(), keyring.generation()), (1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_callers_at_once_cost_one_decryption() {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: DE");
    let certs: Vec<_> = (1..=8).map(|n| world.cert(&format!("a{n}.example"), n, &policy)).collect();
    certs.iter().for_each(|cert| world.serve(cert));
    world.store.cover();
    let record_index = world.store.record_index(None);
    let keyring = Keyring::new(record_index.clone(), keys(&world, "DE"));
    let mut callers = tokio::task::JoinSet::new();
    for n in 0..64 {
        let (keyring, cert) = (keyring.clone(), view(&record_index, &certs[n % certs.len()]));
        callers.spawn(async move { keyring.key(&cert).await.map(drop) });
    }
    while let Some(called) = callers.join_next().await {
        called.unwrap().unwrap();
    }
    assert_eq!(keyring.decryptions(), 1);
}

#[tokio::test]
async fn a_policy_that_is_not_satisfied_costs_nothing_and_opens_nothing() {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: US");
    let cert = world.cert("a.example", 1, &policy);
    world.serve(&cert);
    world.store.cover();
    let record_index = world.store.record_index(None);
    let keyring = Keyring::new(record_index.clone(), keys(&world, "DE"));
    let cert = view(&record_index, &cert);
    assert_eq!(keyring.key(&cert).await.unwrap_err(), KeyUnavailable::NotSatisfied);
    assert_eq!(keyring.could_open(&cert.cert.policy), Err(KeyUnavailable::NotSatisfied));
    keyring.open_all().await;
    assert_eq!((keyring.decryptions(), keyring.open_policies()), (0, 0));
}

#[tokio::test]
async fn new_keys_are_opened_eagerly_and_dropped_when_this_machine_is_revoked() {
    let mut world = World::new(Mode::Production);
    let policies = [world.policy("country: DE"), world.policy("country: US"), world.policy("not country: US")];
    let cert = world.cert("a.example", 1, &policies[2]);
    world.serve(&cert);
    world.store.cover();
    let record_index = world.store.record_index(None);
    let keyring = Keyring::new(record_index.clone(), keys(&world, "DE"));
    keyring.open_all().await;
    assert_eq!((keyring.open_policies(), keyring.decryptions()), (2, 2));
    let cert = view(&record_index, &cert);
    keyring.key(&cert).await.unwrap();
    assert_eq!(keyring.decryptions(), 2);
    world.revoke("fra-1");
    record_index.catch_up();
    assert_eq!(keyring.key(&cert).await.unwrap_err(), KeyUnavailable::NoKey, "also what was open");
    keyring.open_all().await;
    assert_eq!(keyring.open_policies(), 0);
}

#[tokio::test]
async fn a_machine_that_only_the_authority_told_of_its_revocation_opens_nothing_also_after_a_restart() {
    let (mut world, directory) = (World::new(Mode::Production), tempfile::tempdir().unwrap());
    world.policy("country: DE");
    world.store.cover();
    let record_index = world.store.record_index(Some(directory.path()));
    let keyring = Keyring::new(record_index.clone(), keys(&world, "DE"));
    keyring.open_all().await;
    assert_eq!(keyring.open_policies(), 1);
    record_index.learn_revoked();
    keyring.open_all().await;
    assert_eq!((keyring.open_policies(), record_index.trust().revoked), (0, true));
    assert!(world.store.record_index(Some(directory.path())).trust().revoked);
}

#[tokio::test]
async fn a_policy_key_that_was_made_again_after_a_restore_is_opened_at_once() {
    let mut world = World::new(Mode::Production);
    world.policy("country: DE");
    world.store.cover();
    let mut restored = world.store.restored();
    let lost = world.policy("not country: US");
    world.serve(&world.cert("a.example", 1, &lost));
    world.store.cover();
    let record_index = world.store.record_index(None);
    let keyring = Keyring::new(record_index.clone(), keys(&world, "DE"));
    keyring.open_all().await;
    world.store.clock.0.fetch_add(1, Ordering::Relaxed);
    restored.put(restored.history(7));
    world.store = restored.followed_by(&world.store);
    // The same version of the same policy, another key.
    let made_again = world.policy("not country: US");
    assert!(lost.0 == made_again.0 && lost.1.public_key().as_bytes() != made_again.1.public_key().as_bytes());
    let cert = world.cert("a.example", 1, &made_again);
    world.serve(&cert);
    record_index.catch_up();
    keyring.key(&view(&record_index, &cert)).await.unwrap();
    keyring.open_all().await;
    assert_eq!(keyring.open_policies(), 2, "the lost one is wiped");
}

#[tokio::test]
async fn the_first_pass_completes_once_the_initial_keys_are_opened() {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: DE");
    world.serve(&world.cert("a.example", 1, &policy));
    world.store.cover();
    let machine = MachineKeys::default();
    let keyring = Keyring::new(world.store.record_index(None), machine.clone());
    let shutdown = Shutdown::new();
    tokio::spawn(keyring.clone().run(shutdown.clone()));
    tokio::time::sleep(5 * FIRST_POLL_INTERVAL).await;
    assert!(!keyring.initial_scan_done(), "what an earlier process kept is not here yet");
    machine.take(BTreeMap::from([(generation(1), world.key("DE"))]));
    machine.settle();
    while !keyring.initial_scan_done() {
        tokio::time::sleep(FIRST_POLL_INTERVAL).await;
    }
    assert_eq!(keyring.open_policies(), 1);
    let _ = shutdown.drain().await;
}

#[tokio::test]
async fn another_key_than_the_certificate_shows_is_never_used() {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: DE");
    let [shown, other] = [(), ()].map(|()| rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let cert = world.cert_with("a.example", 1, &policy, &shown, &other);
    world.serve(&cert);
    // The key of one certificate under the name of another.
    let moved = Cert { wrapped_key: cert.wrapped_key.clone(), ..world.cert("b.example", 2, &policy) };
    world.serve(&moved);
    world.store.cover();
    let record_index = world.store.record_index(None);
    let keyring = Keyring::new(record_index.clone(), keys(&world, "DE"));
    for cert in [cert, moved] {
        let refused = keyring.key(&view(&record_index, &cert)).await.unwrap_err();
        assert!(matches!(refused, KeyUnavailable::Rejected(_)), "{refused}");
    }
}

#[tokio::test]
async fn a_key_that_does_not_open_uses_a_thread_only_once() {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: DE");
    let garbage = Cert { wrapped_key: vec![1; 200].into(), ..world.cert("a.example", 1, &policy) };
    let honest = world.cert("b.example", 2, &policy);
    [&garbage, &honest].into_iter().for_each(|cert| world.serve(cert));
    world.store.cover();
    let record_index = world.store.record_index(None);
    let keyring = Keyring::new(record_index.clone(), keys(&world, "DE"));
    let refused = keyring.key(&view(&record_index, &garbage)).await.unwrap_err();
    assert!(matches!(refused, KeyUnavailable::Rejected(_)), "{refused}");
    keyring.key(&view(&record_index, &honest)).await.unwrap();
    // From here on, a request for a thread gets `Busy`.
    keyring.shared.parsing.free.close();
    assert_eq!(keyring.key(&view(&record_index, &garbage)).await.unwrap_err(), refused);
}

#[tokio::test]
async fn a_key_that_differs_from_the_issued_one_is_not_used() {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: US");
    let cert = world.cert("a.example", 1, &policy);
    world.serve(&cert);
    world.store.cover();
    let record_index = world.store.record_index(None);
    // This key could open the policy, but its machine's record says DE.
    let stolen = keys(&world, "US");
    let me = record_index.machine(record_index.me()).unwrap();
    assert_eq!(stolen.usable(generation(1), &me).unwrap_err(), KeyRefused::Differs);
    assert_eq!(stolen.usable(generation(2), &me).unwrap_err(), KeyRefused::Missing);
    let keyring = Keyring::new(record_index.clone(), stolen);
    assert_eq!(keyring.key(&view(&record_index, &cert)).await.unwrap_err(), KeyUnavailable::NoKey);
    assert_eq!((keyring.decryptions(), keyring.generation()), (0, 0));
    // Later the record says US, and the key is used.
    world.machine("fra-1", "fra", "US");
    record_index.catch_up();
    keyring.key(&view(&record_index, &cert)).await.unwrap();
    world.store.end::<Machine>(cinnabar_authority_api::RecordKey::Machine("fra-1".parse().unwrap()));
    record_index.catch_up();
    assert_eq!(keyring.key(&view(&record_index, &cert)).await.unwrap_err(), KeyUnavailable::NoKey);
}

#[test]
fn a_key_with_a_wildcard_is_not_used() {
    let mut world = World::new(Mode::Production);
    world.store.cover();
    let record_index = world.store.record_index(None);
    let attributes = cinnabar_abe::danger::attributes([], [&b"country"[..]]);
    let wild = cinnabar_abe::danger::keygen(&world.secret, &mut rng(), &attributes).unwrap();
    let keys = MachineKeys::default();
    keys.take(BTreeMap::from([(generation(1), wild)]));
    let me = record_index.machine(record_index.me()).unwrap();
    assert_eq!(keys.usable(generation(1), &me).unwrap_err(), KeyRefused::Wildcard);
}

#[test]
fn cold_keys_are_parsed_on_few_threads() {
    const KEYS: u8 = 64;
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: DE");
    let certs: Vec<_> = (1..=KEYS).map(|n| world.cert(&format!("a{n}.example"), n, &policy)).collect();
    certs.iter().for_each(|cert| world.serve(cert));
    world.store.cover();
    let record_index = world.store.record_index(None);
    let keyring = Keyring::new(record_index.clone(), keys(&world, "DE"));
    let started = Arc::new(AtomicUsize::new(0));
    let count = started.clone();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .on_thread_start(move || {
            count.fetch_add(1, Ordering::SeqCst);
        })
        .build()
        .unwrap();
    runtime.block_on(async {
        let opened = certs.iter().map(|cert| {
            let cert = view(&record_index, cert);
            async { keyring.key(&{ cert }).await.map(drop) }
        });
        for opened in futures::future::join_all(opened).await {
            opened.unwrap();
        }
    });
    // A thread that has just finished is not always reused, so a few more are started than work at the same time.
    let started = started.load(Ordering::SeqCst);
    assert!(started < usize::from(KEYS) / 2, "{started} threads for {KEYS} keys");
}
