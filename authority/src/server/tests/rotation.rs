//! Tests of rotations with a store and real keys: the keys that can be opened at every moment, and processes that die
//! at any point.

mod policy_keys;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use arc_swap::ArcSwap;
use cinnabar_abe::envelope::{PolicySecretKey, WrappedSecret};
use cinnabar_abe::{AttributeKey, Ciphertext, danger};
use cinnabar_authority_api::http::{RotationView, Step};
use cinnabar_authority_api::records::{Because, Cert, Content, PolicyCiphertext, Revoked, State};
use cinnabar_authority_api::{Generation, Hostname, MachineId, RecordKey, proto};
use cinnabar_issuer::testing::TestIssuer;
use serde_json::json;

use super::world::{World, upload};
use crate::fleet::reports::{Reports, SILENT_MS};
use crate::issuer::Issuer;
use crate::machines::{Dependencies, MachineCaller, Machines};
use crate::problem::Code;
use crate::records::exposed::{Suspect, exposed};
use crate::records::publisher::Plan;
use crate::rotation::wrapping::Wrapping;
use crate::rotation::{Change, Rotations};

const SECOND: Generation = Generation(std::num::NonZeroU32::new(2).unwrap());

/// A process of the authority that has just started: it knows only the data in the store and in its directory.
struct Process {
    keys: TestIssuer,
    issuer: Arc<Issuer>,
    machines: Machines,
    reports: Arc<Reports>,
    rotations: Rotations,
    wrapping: Wrapping,
}

impl Process {
    async fn new(world: &World) -> Self {
        Self::over(world, &world.key_storage_directory()).await
    }

    /// A process with its own directory of sealed keys.
    async fn over(world: &World, directory: &Path) -> Self {
        let (env, uploads) = (world.api.uploads.env.clone(), world.rival_uploads());
        let keys = TestIssuer::start(directory, &world.opener, &env).await;
        keys.unseal(&world.opener).await;
        let issuer = Arc::new(Issuer {
            publisher: uploads.publisher.clone(),
            keys: keys.remote.clone(),
            audit: world.audit.clone(),
            env: env.clone(),
        });
        let inventory = Arc::new(ArcSwap::new(world.api.uploads.policies.inventory()));
        let reports = Arc::new(Reports::new(env.clock.clone(), Arc::default()));
        let machines = Machines::new(Dependencies {
            publisher: issuer.publisher.clone(),
            inventory: inventory.clone(),
            issuer: issuer.clone(),
            ca: world.ca.clone(),
            audit: world.audit.clone(),
            reports: reports.clone(),
            env,
        });
        let process = directory.display().to_string();
        let rotations = Rotations::new(&process, issuer.clone(), reports.clone(), inventory);
        let wrapping = Wrapping::new(uploads, issuer.clone());
        Self { keys, issuer, machines: machines.unwrap(), reports, rotations, wrapping }
    }

    fn rotation(&self) -> RotationView {
        self.rotations.status().rotation.unwrap()
    }

    fn state(&self, generation: Generation) -> Option<State> {
        self.issuer.publisher.record_index().read().systems().get(&generation).map(|system| system.state)
    }
}

/// A machine with every key that it ever got.
struct Edge {
    caller: MachineCaller,
    keys: BTreeMap<Generation, AttributeKey>,
    /// The generation that was active when it last read the store: it opens its policy keys only with this generation.
    proven: u32,
}

impl Edge {
    fn all() -> Vec<Self> {
        let edge = |center: &str| {
            let id = format!("{center}-1").parse().unwrap();
            let caller =
                MachineCaller { id, key_sha256: [0; 32], not_after_s: i64::MAX, certificate: [].into(), address: None };
            Self { caller, keys: BTreeMap::new(), proven: 0 }
        };
        ["fra", "ams", "waw", "par", "iad", "bom"].map(edge).into()
    }

    /// Fetches the keys that it lacks, and reports.
    async fn live(&mut self, process: &Process) {
        let (wanted, active) = {
            let record_index = process.issuer.publisher.record_index().read();
            let in_use = record_index.systems().values().filter(|system| system.state != State::Destroyed);
            let wanted: Vec<Generation> = in_use.map(|system| system.generation).collect();
            (wanted, record_index.active_system().unwrap().generation)
        };
        if wanted.iter().any(|generation| !self.keys.contains_key(generation)) {
            for key in process.machines.keys(&self.caller).await.unwrap() {
                self.keys.insert(key.generation, AttributeKey::from_bytes(key.key.expose()).unwrap());
            }
        }
        self.proven = active.get();
        self.report(process);
    }

    fn report(&self, process: &Process) {
        let generation = self.keys.last_key_value().map_or(0, |(generation, _)| generation.get());
        let report = proto::ReportRequest { generation, proven_generation: self.proven, ..Default::default() };
        let (id, center) = (&self.caller.id, "fra".parse().unwrap());
        process.reports.forget(id);
        process.reports.take(id, &center, report.try_into().unwrap(), |_| true).unwrap();
    }
}

/// All records of one kind in the store.
fn records<T: Content>(world: &World, process: &Process) -> Vec<T> {
    let (store, record_index) = (world.store.0.lock(), process.issuer.publisher.record_index().read());
    let is_live =
        |key: &[u8]| RecordKey::parse(key).is_ok_and(|key| key.kind() == T::KIND && record_index.standing(&key).live);
    let found = store.records.iter().filter(|(key, _)| is_live(key));
    found.filter_map(|(key, (record, _))| record_index.verifier().read(key, record).unwrap().into_content()).collect()
}

/// Checks with real keys, without the code of the authority and the edge: an attribute key opens exactly the
/// ciphertexts for its generation whose policy its attributes satisfy, and the store has no ciphertext of a destroyed
/// generation.
fn check_decryption(world: &World, process: &Process, edges: &[Edge]) {
    let found = records::<PolicyCiphertext>(world, process);
    let record_index = process.issuer.publisher.record_index().read();
    for one in &found {
        assert_ne!(record_index.systems()[&one.generation].state, State::Destroyed);
        let key = record_index.policies_of(&one.id.0).unwrap()[&one.version].record.clone();
        let (policy, ciphertext) = (key.policy().unwrap(), Ciphertext::from_bytes(&one.ciphertext).unwrap());
        for edge in edges {
            for (generation, held) in &edge.keys {
                let opened = PolicySecretKey::decrypt(held, &ciphertext, b"acme", &one.id.0, one.version.0);
                let expected = *generation == one.generation && policy.is_satisfied_by(held.attributes());
                assert_eq!(opened.is_ok(), expected, "{} by a key of {generation}", edge.caller.id);
                assert!(opened.is_ok_and(|opened| *opened.public_key().as_bytes() == key.public_key) || !expected);
                if *generation != one.generation {
                    // It does not open without the access check either, with all parts of the key.
                    let wires: Vec<usize> = (0..=policy.conditions()).collect();
                    assert!(danger::open_with_wires(held, &ciphertext, &wires).is_err());
                }
            }
        }
    }
    // A policy key has one ciphertext, and every certificate's key is wrapped to one that has it.
    let open: BTreeSet<_> = found.iter().map(|one| (one.id, one.version)).collect();
    assert_eq!(open.len(), found.len());
    for info in record_index.certs().values() {
        assert!(open.contains(&(info.policy.id, info.policy.version)), "{:?}", info.hostnames);
    }
}

/// Polls a future at most `polls` times and then drops it, as if the process had died.
async fn dies_after<T>(polls: u32, future: impl Future<Output = T>) -> Option<T> {
    let (mut future, mut left) = (pin!(future), polls);
    std::future::poll_fn(move |context| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        future.as_mut().poll(context).map(Some)
    })
    .await
}

/// Number of polls after which the process of this turn dies. It varies up to `most`, so that processes die in every
/// piece of work. Later ones live longer: the more threads take part in a piece of work, the more polls it needs.
fn lifetime(turn: u32, most: u32) -> u32 {
    turn * 7 % most + 1 + turn / 4
}

async fn add(world: &World, n: u32, policy: &str) {
    let mut body = upload(&[&format!("h{n}.shop.example")]);
    body["policy"] = policy.into();
    body["acknowledge"] = json!(["few-holders"]);
    let answer = world.shop("POST", "certificates", &body).await;
    assert_eq!(answer.status, 201, "{answer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_resumes_after_a_crash_at_any_point() {
    let (world, mut edges) = (World::new().await, Edge::all());
    add(&world, 0, "region: EU").await;
    add(&world, 1, "country: DE or country: IN").await;
    let first = Process::new(&world).await;
    for edge in &mut edges {
        edge.live(&first).await;
    }
    check_decryption(&world, &first, &edges);
    first.rotations.start("eve", Because::Routine, false).await.unwrap();
    drop(first);
    let (mut turn, mut steps) = (2, BTreeSet::new());
    let last = loop {
        assert!(turn < 400, "it stands still after {steps:?}");
        let process = Process::new(&world).await;
        // In each turn, one machine reads the store.
        let next = turn as usize % edges.len();
        edges[next].live(&process).await;
        edges.iter().for_each(|edge| edge.report(&process));
        let rotation = process.rotation();
        if rotation.state == "ended" {
            break process;
        }
        if steps.insert(rotation.step) {
            check_decryption(&world, &process, &edges);
            // Customers continue to upload, through a process that follows the store.
            world.follow(&world.api.uploads.publisher);
            let other = ["par", "iad", "bom"][steps.len() % 3];
            add(&world, turn, &format!("country: NL or dc: {other}")).await;
        }
        if matches!(rotation.step, Step::Renew | Step::Wrap) {
            // The test of a lost machine interrupts this work, too.
            process.wrapping.look().await.unwrap();
        } else {
            dies_after(lifetime(turn, 16), process.rotations.look()).await;
        }
        turn += 1;
    };
    for step in [Step::Issue, Step::Switch, Step::Renew, Step::Destroy] {
        assert!(steps.contains(&step), "{steps:?}");
    }
    check_decryption(&world, &last, &edges);
    assert_eq!((last.state(Generation::FIRST), last.state(SECOND)), (Some(State::Destroyed), Some(State::Active)));
    assert_eq!(last.keys.key_storage.generations().unwrap(), [SECOND], "the old secret key is gone from the directory");
    assert!(records::<PolicyCiphertext>(&world, &last).iter().all(|one| one.generation == SECOND));
    // A machine that was offline during the whole rotation needs only its certificate to come back.
    let mut late = Edge::all().swap_remove(0);
    late.live(&last).await;
    assert_eq!(late.keys.keys().collect::<Vec<_>>(), [&SECOND]);
    // The next rotation can start.
    assert_eq!(last.rotations.start("eve", Because::Routine, false).await.unwrap().rotation.unwrap().generation, 3);
}

/// The certificates whose keys can be read with these ciphertexts of policy keys and a machine's keys.
fn readable(edge: &Edge, ciphertexts: &[PolicyCiphertext], certs: &[Cert]) -> BTreeSet<Hostname> {
    let open = |one: &PolicyCiphertext| {
        let (ciphertext, version) = (Ciphertext::from_bytes(&one.ciphertext).unwrap(), one.version.0);
        let mut keys = edge.keys.values();
        keys.find_map(|key| PolicySecretKey::decrypt(key, &ciphertext, b"acme", &one.id.0, version).ok())
    };
    let (opened, cluster): (Vec<PolicySecretKey>, _) =
        (ciphertexts.iter().filter_map(open).collect(), "acme".parse().unwrap());
    let is_read = |cert: &&Cert| {
        let wrapped = WrappedSecret::from_bytes(&cert.wrapped_key).unwrap();
        opened.iter().any(|secret| secret.unwrap(&cert.context(&cluster), &wrapped).is_ok())
    };
    certs.iter().filter(is_read).map(|cert| cert.hostnames[0].clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_machine_reads_no_key_any_more_whatever_it_has_kept_and_the_others_read_theirs() {
    let (world, mut edges) = (World::new().await, Edge::all());
    for (n, policy) in (0..).zip(["region: EU", "country: US", "", "not country: DE"]) {
        add(&world, n, policy).await;
    }
    let first = Process::new(&world).await;
    for edge in &mut edges {
        edge.live(&first).await;
    }
    let lost = edges.remove(0);
    let mut kept = records::<PolicyCiphertext>(&world, &first);
    let before = records::<Cert>(&world, &first);
    let name = |n: u32| format!("h{n}.shop.example").parse::<Hostname>().unwrap();
    assert_eq!(readable(&lost, &kept, &before), [name(0), name(2)].into());
    let all: Vec<_> = edges.iter().map(|edge| readable(edge, &kept, &before)).collect();
    let revoked = first.issuer.publisher.transact(|_| {
        let mut plan = Plan::new();
        plan.put(Revoked { id: lost.caller.id.clone(), at_ms: 1, reason: "stolen".to_owned() });
        Ok::<_, crate::problem::Problem>((plan, ()))
    });
    revoked.await.unwrap();
    first.rotations.start("eve", Because::Machines(vec![lost.caller.id.clone()]), false).await.unwrap();
    let (mut turn, mut steps) = (0, BTreeSet::new());
    let last = loop {
        assert!(turn < 400, "it stands still after {steps:?}");
        let process = Process::new(&world).await;
        for edge in &mut edges {
            edge.live(&process).await;
        }
        // The thief continues to read the store.
        let news = records::<PolicyCiphertext>(&world, &process);
        kept.extend(news.into_iter().filter(|one| !kept.contains(one)).collect::<Vec<_>>());
        let rotation = process.rotation();
        if rotation.state == "ended" {
            assert_eq!((rotation.customer_keys.done, rotation.customer_keys.of), (4, 4));
            break process;
        }
        if steps.insert(rotation.step) {
            // Machines that could read a key before can read it at every moment.
            let (now, certs) = (records::<PolicyCiphertext>(&world, &process), records::<Cert>(&world, &process));
            assert!(edges.iter().map(|edge| readable(edge, &now, &certs)).eq(all.iter().cloned()), "{rotation:?}");
        }
        match turn % 2 {
            0 => drop(dies_after(lifetime(turn, 16), process.rotations.look()).await),
            _ => drop(dies_after(lifetime(turn, 24), process.wrapping.look()).await),
        }
        turn += 1;
    };
    assert!(steps.contains(&Step::Renew), "{steps:?}");
    let certs = records::<Cert>(&world, &last);
    assert_eq!(readable(&lost, &kept, &certs), BTreeSet::new());
    let now = records::<PolicyCiphertext>(&world, &last);
    assert!(edges.iter().map(|edge| readable(edge, &now, &certs)).eq(all));
}

#[tokio::test(flavor = "multi_thread")]
async fn after_the_system_secret_key_was_known_its_keys_open_nothing_and_all_sites_are_listed() {
    let (world, mut edges, mut thieves) = (World::new().await, Edge::all(), Edge::all());
    for (n, policy) in (0..).zip(["region: EU", "country: IN", "", "country: US"]) {
        add(&world, n, policy).await;
    }
    let first = Process::new(&world).await;
    // A thief of the system secret key can make an attribute key for any machine.
    for edge in edges.iter_mut().chain(&mut thieves) {
        edge.live(&first).await;
    }
    let (mut kept, before) = (records::<PolicyCiphertext>(&world, &first), records::<Cert>(&world, &first));
    let all: Vec<_> = edges.iter().map(|edge| readable(edge, &kept, &before)).collect();
    first.rotations.start("eve", Because::Compromised, false).await.unwrap();
    let listed = || {
        let record_index = first.issuer.publisher.record_index().read();
        exposed(&record_index, &Suspect::Rotations, None, usize::MAX).keys
    };
    let last = loop {
        let process = Process::new(&world).await;
        for edge in &mut edges {
            edge.live(&process).await;
        }
        let news = records::<PolicyCiphertext>(&world, &process);
        kept.extend(news.into_iter().filter(|one| !kept.contains(one)).collect::<Vec<_>>());
        if process.rotation().state == "ended" {
            break process;
        }
        process.rotations.look().await.unwrap();
        process.wrapping.look().await.unwrap();
    };
    let (now, certs) = (records::<PolicyCiphertext>(&world, &last), records::<Cert>(&world, &last));
    for thief in &thieves {
        assert_eq!(readable(thief, &kept, &certs), BTreeSet::new(), "{}", thief.caller.id);
    }
    assert!(edges.iter().map(|edge| readable(edge, &now, &certs)).eq(all));
    // These customers' keys still count as exposed. A key that is uploaded now does not.
    world.follow(&world.api.uploads.publisher);
    add(&world, 9, "region: EU").await;
    world.follow(&first.issuer.publisher);
    assert_eq!(listed().len(), 4);
}

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_without_the_new_secret_key_reports_it_and_continues_with_the_old_one() {
    let (world, mut edges) = (World::new().await, Edge::all());
    let other_directory = world.key_storage_directory().with_file_name("other");
    copy_directory(&world.key_storage_directory(), &other_directory);
    let one = Process::new(&world).await;
    one.rotations.start("eve", Because::Routine, false).await.unwrap();
    let other = Process::over(&world, &other_directory).await;
    assert_eq!(other.issuer.missing(), [SECOND]);
    edges[0].live(&other).await;
    assert_eq!(edges[0].keys.keys().collect::<Vec<_>>(), [&Generation::FIRST]);
    edges.iter().for_each(|edge| edge.report(&other));
    let waits = other.rotation().waits_for;
    assert!(waits[0].machine.is_none() && waits[0].reason.contains("no secret key of generation 2"), "{waits:?}");
    // It cannot start another rotation, and the attempt leaves no secret key behind.
    let refused = other.rotations.start("eve", Because::Routine, false).await.unwrap_err();
    assert_eq!(refused.code(), Code::RotationUnderWay);
    assert_eq!(other.keys.key_storage.generations().unwrap(), [Generation::FIRST]);
    copy_directory(&world.key_storage_directory(), &other_directory);
    let other = Process::over(&world, &other_directory).await;
    assert!(other.issuer.missing().is_empty());
    edges[0].live(&other).await;
    assert_eq!(edges[0].keys.len(), 2);
}

#[tokio::test]
async fn two_processes_that_hear_half_of_the_machines_each_decide_for_all() {
    let (world, mut edges) = (World::new().await, Edge::all());
    let other_directory = world.key_storage_directory().with_file_name("other");
    let one = Process::new(&world).await;
    one.rotations.start("eve", Because::Routine, false).await.unwrap();
    copy_directory(&world.key_storage_directory(), &other_directory);
    let two = Process::over(&world, &other_directory).await;
    let (half, rest) = edges.split_at_mut(3);
    // Neither process gets reports from the other half of the machines for a minute.
    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_millis(SILENT_MS)).await;
    tokio::time::resume();
    rest.iter().for_each(|edge| edge.report(&two));
    assert!(!two.rotations.look().await.unwrap(), "its machines have no key yet");
    for edge in &mut *half {
        edge.live(&one).await;
    }
    assert!(!one.rotations.look().await.unwrap());
    let waits = one.rotation().waits_for;
    assert!(waits[0].reason.ends_with("another process of the authority: 3"), "{waits:?}");
    for edge in &mut *rest {
        edge.live(&two).await;
    }
    world.follow(&two.issuer.publisher);
    assert!(two.rotations.look().await.unwrap());
    assert_eq!(two.state(SECOND), Some(State::Active));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_whose_new_secret_key_is_lost_is_cancelled_and_its_number_is_not_used_again() {
    let (world, mut edges) = (World::new().await, Edge::all());
    add(&world, 0, "region: EU").await;
    let other_directory = world.key_storage_directory().with_file_name("other");
    copy_directory(&world.key_storage_directory(), &other_directory);
    let lost = Process::new(&world).await;
    for edge in &mut edges {
        edge.live(&lost).await;
    }
    lost.rotations.start("eve", Because::Routine, false).await.unwrap();
    while lost.rotations.look().await.unwrap() {}
    drop(lost);
    let process = Process::over(&world, &other_directory).await;
    assert_eq!(process.issuer.missing(), [SECOND]);
    let cancelled = process.rotations.change("eve", Change::Cancel).await.unwrap();
    assert_eq!((cancelled.generation, cancelled.rotation.unwrap().state.as_str()), (1, "cancelled"));
    while process.rotations.look().await.unwrap() {}
    assert_eq!(process.state(SECOND), Some(State::Destroyed));
    assert!(records::<PolicyCiphertext>(&world, &process).iter().all(|one| one.generation == Generation::FIRST));
    let next = process.rotations.start("eve", Because::Routine, false).await.unwrap().rotation.unwrap();
    assert_eq!((next.generation, next.replaces), (3, 1));
    assert!(fs::read_to_string(world.audit_file()).unwrap().contains("cancel rotation"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_secret_key_that_is_left_is_not_given_up() {
    let world = World::new().await;
    Process::new(&world).await.rotations.start("eve", Because::Routine, false).await.unwrap();
    // As after a restore: the records are from a time at which the first key was in use, but that key is destroyed.
    let directory = world.key_storage_directory().with_file_name("other");
    copy_directory(&world.key_storage_directory(), &directory);
    ["system.1.sealed", "system.1.public"].iter().for_each(|name| fs::remove_file(directory.join(name)).unwrap());
    let process = Process::over(&world, &directory).await;
    assert_eq!(process.rotations.change("eve", Change::Cancel).await.unwrap_err().code(), Code::Sealed);
    assert_eq!(process.state(SECOND), Some(State::Prepared));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_concurrent_rotations_starts() {
    let world = World::new().await;
    let directories = ["one", "two"].map(|name| world.key_storage_directory().with_file_name(name));
    directories.iter().for_each(|directory| copy_directory(&world.key_storage_directory(), directory));
    let (one, two) = (Process::over(&world, &directories[0]).await, Process::over(&world, &directories[1]).await);
    // An earlier start in this directory was interrupted: its number is not used again.
    one.keys
        .key_storage
        .add_generation(Generation::FIRST, Generation::FIRST, &cinnabar_runtime::env::SystemRng)
        .unwrap();
    one.keys.remote.refresh().await;
    let (first, second) = tokio::join!(
        one.rotations.start("eve", Because::Routine, false),
        two.rotations.start("eve", Because::Routine, false)
    );
    let refused = match (first, second) {
        (Ok(_), Err(refused)) | (Err(refused), Ok(_)) => refused,
        both => panic!("{both:?}"),
    };
    assert_eq!(refused.code(), Code::Conflict, "{refused:?}");
    let later = Process::new(&world).await;
    let record_index = later.issuer.publisher.record_index().read();
    let prepared: Vec<_> = record_index.systems().values().filter(|system| system.state == State::Prepared).collect();
    assert_eq!((prepared.len(), record_index.rotations().current().unwrap().generation), (1, prepared[0].generation));
    // Numbers have no gap.
    let numbers: Vec<u32> = record_index.systems().keys().map(|generation| generation.get()).collect();
    assert_eq!(numbers, (1..=prepared[0].generation.get()).collect::<Vec<_>>());
    // Exactly one process has the secret key of the valid generation.
    let has = |process: &Process| process.keys.key_storage.opens(prepared[0].generation, &prepared[0].public_key);
    assert_eq!(u8::from(has(&one)) + u8::from(has(&two)), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_can_pause_and_force_a_rotation_and_invalid_requests_are_refused() {
    let (world, mut edges) = (World::new().await, Edge::all());
    let process = Process::new(&world).await;
    let start = |because, dry_run| process.rotations.start("eve", because, dry_run);
    let fra: MachineId = "fra-1".parse().unwrap();
    let lost = || Because::Machines(vec![fra.clone(), fra.clone()]);
    let change = |change| process.rotations.change("eve", change);
    assert_eq!(change(Change::Pause).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(start(Because::Machines(vec![]), false).await.unwrap_err().code(), Code::InvalidField);
    assert_eq!(
        start(Because::Machines(vec!["x".parse().unwrap()]), false).await.unwrap_err().code(),
        Code::MachineUnknown
    );
    // The machine's keys of the new generation would open the same policies again.
    assert_eq!(start(lost(), true).await.unwrap_err().code(), Code::StillTrusted);
    process.keys.reseal().await;
    assert_eq!(start(Because::Routine, false).await.unwrap_err().code(), Code::Sealed);
    let revoked = process.issuer.publisher.transact(|_| {
        let mut plan = Plan::new();
        plan.put(Revoked { id: fra.clone(), at_ms: 1, reason: "lost".to_owned() });
        Ok::<_, crate::problem::Problem>((plan, ()))
    });
    revoked.await.unwrap();
    let before = world.store.touched().1;
    let foreseen = start(lost(), true).await.unwrap().rotation.unwrap();
    assert_eq!((foreseen.generation, foreseen.machines, world.store.touched().1), (2, vec![fra.clone()], before));

    let process = Process::new(&world).await;
    let change = |change| process.rotations.change("eve", change);
    process.rotations.start("eve", lost(), false).await.unwrap();
    let again = process.rotations.start("eve", Because::Routine, true).await.unwrap_err();
    assert_eq!(again.code(), Code::RotationUnderWay);
    edges.remove(0);
    for edge in &mut edges[1..] {
        edge.live(&process).await;
    }
    let refused = change(Change::Finish { force: false }).await.unwrap_err();
    assert!(refused.code() == Code::RotationWaits && refused.detail().contains("ams-1 (no report"), "{refused:?}");
    assert!(refused.advice().unwrap().contains("rotate exclude ams-1"), "{refused:?}");
    assert_eq!(change(Change::Pause).await.unwrap().rotation.unwrap().state, "paused");
    assert!(!process.rotations.look().await.unwrap());
    change(Change::Resume).await.unwrap();
    let excluded = change(Change::Exclude("ams-1".parse().unwrap())).await.unwrap().rotation.unwrap();
    assert_eq!(excluded.not_waited_for.len(), 1);
    assert!(process.rotations.look().await.unwrap());
    assert_eq!((process.state(SECOND), process.rotation().step), (Some(State::Active), Step::Prove));
    assert!(!process.rotations.look().await.unwrap());
    let refused = change(Change::Finish { force: false }).await.unwrap_err();
    assert!(refused.advice().unwrap().contains("whichever of bom-1, iad-1, par-1, waw-1 cannot"), "{refused:?}");
    assert_eq!(change(Change::Cancel).await.unwrap_err().code(), Code::RotationSwitched);
    change(Change::Finish { force: true }).await.unwrap();
    while process.rotations.look().await.unwrap() {}
    assert_eq!(process.rotation().state, "ended");
    let log = fs::read_to_string(world.audit_file()).unwrap();
    for action in ["start rotation", "make system key pair", "force end of rotation", "destroy system secret key"] {
        assert!(log.contains(action), "{action}");
    }
}
