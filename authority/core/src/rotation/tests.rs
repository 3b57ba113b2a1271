//! Tests of a rotation's next step after any sequence of events, with records only, without a store.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::OnceLock;

use bytes::Bytes;
use cinnabar_abe::envelope::PolicySecretKey;
use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_abe::{Policy, PublicKey, setup};
use cinnabar_authority_api::http::Share;
use cinnabar_authority_api::records::{
    CompiledPolicy, Content, Issued, Machine, MachineState, Mode, PolicyCiphertext, PolicyIdField, PolicyRecord,
    Revoked, Signer,
};
use cinnabar_authority_api::{PolicyKeyVersion, RecordKey, SchemaVersion, Verifier};
use cinnabar_runtime::ClusterId;
use cinnabar_runtime::env::SystemRng;
use cinnabar_runtime::random::generator;
use proptest::prelude::*;

use super::work::plan_next;
use super::*;
use crate::fleet::reports::{GenerationReport, SILENT_MS, SharedReport};

const NOW_MS: u64 = 1_800_000_000_000;
const MACHINES: u8 = 4;
const POLICIES: [&str; 3] = ["country: DE", "country: RU", "not country: RU"];

fn cluster() -> ClusterId {
    "prod".parse().unwrap()
}

fn signing_key() -> RecordSigningKey {
    RecordSigningKey::from_bytes(&[7; 32])
}

fn generation(number: u32) -> Generation {
    Generation(NonZeroU32::new(number).unwrap())
}

fn machine(n: u8) -> MachineId {
    format!("m-{n}").parse().unwrap()
}

/// One public key for all generations, and a key of each policy with its ciphertext: these tests open no ciphertext.
fn keys() -> &'static (PublicKey, Vec<(PolicyRecord, Bytes)>) {
    static KEYS: OnceLock<(PublicKey, Vec<(PolicyRecord, Bytes)>)> = OnceLock::new();
    KEYS.get_or_init(|| {
        let random = &mut generator(&SystemRng).unwrap();
        let (public, _) = setup(random).unwrap();
        let key = |text: &&str| {
            let policy: Policy = text.parse().unwrap();
            let (secret, version) = (PolicySecretKey::generate(random), PolicyKeyVersion::FIRST);
            let ciphertext = secret.encrypt(&public, random, &policy, b"prod", version.0).unwrap();
            let record = PolicyRecord {
                id: PolicyIdField(policy.id(b"prod")),
                version,
                text: (*text).to_owned(),
                canonical: (*text).to_owned(),
                schema: SchemaVersion::FIRST,
                compiled: CompiledPolicy::from(&policy),
                public_key: *secret.public_key().as_bytes(),
                state: State::Active,
                generation: Generation::FIRST,
                created_ms: NOW_MS,
            };
            (record, Bytes::copy_from_slice(ciphertext.as_bytes()))
        };
        let policies = POLICIES.iter().map(key).collect();
        (public, policies)
    })
}

/// A system with machines that report. The rotation's decisions are carried out immediately.
struct Sim {
    record_index: RecordIndex,
    hearing: GenerationReports,
    /// Counts from another process.
    others: Tally,
    pending: Pending,
    /// Do the system secret keys stay sealed?
    sealed: bool,
    /// The generation whose secret key is missing.
    missing: Option<Generation>,
}

impl Sim {
    fn new() -> Self {
        let record_index = RecordIndex::new(Verifier::new(cluster(), signing_key().verifying_key()));
        let hearing = GenerationReports { since: Duration::from_millis(SILENT_MS), ..GenerationReports::default() };
        let (others, pending) = (Tally::default(), Pending::default());
        let mut sim = Self { record_index, hearing, others, pending, sealed: false, missing: None };
        sim.put(sim.system(1, State::Active));
        for n in 0..MACHINES {
            let country = if n == 0 { "RU" } else { "DE" };
            let attributes = vec![("country".to_owned(), country.to_owned())];
            let issued = vec![Issued { generation: generation(1), attributes }];
            let (data_center, address, state) = ("fra".parse().unwrap(), String::new(), MachineState::Live);
            sim.put(Machine { id: machine(n), data_center, issued, address, state });
            sim.say(n, 1, 0);
        }
        sim.upload(0);
        sim
    }

    fn system(&self, number: u32, state: State) -> System {
        System { generation: generation(number), public_key: keys().0.to_bytes().into(), state, mode: Mode::Demo }
    }

    fn put<T: Content>(&mut self, content: T) {
        let mut plan = Plan::new();
        plan.put(content);
        plan.apply(&mut self.record_index, &signing_key(), NOW_MS);
    }

    fn say(&mut self, n: u8, generation: u32, proven: u32) {
        self.hearing.machines.insert(machine(n), GenerationReport { generation, proven, ago: Duration::ZERO });
    }

    /// Adds a policy's first key, of the active generation.
    fn upload(&mut self, n: usize) {
        let ((record, ciphertext), generation) = (keys().1[n].clone(), self.active());
        let mut plan = Plan::new();
        plan.put(PolicyCiphertext { id: record.id, version: record.version, generation, ciphertext });
        plan.put(PolicyRecord { generation, ..record });
        plan.apply(&mut self.record_index, &signing_key(), NOW_MS);
    }

    fn start(&mut self, because: Because) {
        let (old, new) = (self.active(), next_number(&self.record_index).unwrap());
        let mut plan = Plan::new();
        plan.put(self.system(new.get(), State::Prepared));
        plan.put(Rotation {
            generation: new,
            replaces: old,
            because,
            started_ms: NOW_MS,
            paused: false,
            excluded: Vec::new(),
            forced: false,
            ended_ms: 0,
            restriction: None,
        });
        plan.apply(&mut self.record_index, &signing_key(), NOW_MS);
    }

    fn active(&self) -> Generation {
        self.record_index.active_system().unwrap().generation
    }

    fn progress(&self) -> Option<(Rotation, Progress)> {
        let rotation = self.record_index.rotations().newest()?.clone();
        let access = |generation: Generation| match self.missing {
            Some(missing) if missing == generation => Access::Missing,
            _ if self.sealed => Access::Sealed,
            _ => Access::Open,
        };
        let Self { record_index, hearing, others, pending, .. } = self;
        let seen = Observations { record_index, hearing, others: *others, pending: *pending, access: &access };
        let progress = Progress::of(&rotation, &seen);
        Some((rotation, progress))
    }

    /// Does the next piece of work and returns it.
    fn look(&mut self) -> Next {
        let Some((rotation, progress)) = self.progress().filter(|(rotation, _)| !rotation.paused) else {
            return Next::Wait;
        };
        let mut plan = Plan::new();
        plan_next(&self.record_index, &mut plan, &rotation, &progress.next, NOW_MS);
        plan.apply(&mut self.record_index, &signing_key(), NOW_MS);
        progress.next
    }

    /// Makes an operator's change; a refused one has no effect.
    fn change(&mut self, change: &Change) {
        let Ok((_, plan)) = planned(&self.record_index, change) else { return };
        plan.apply(&mut self.record_index, &signing_key(), NOW_MS);
    }

    /// Issues a key of a generation to a machine, which does not report it.
    fn issue(&mut self, n: u8, number: u32) {
        let mut record = self.record_index.machines()[&machine(n)].record(&machine(n));
        let attributes = record.issued[0].attributes.clone();
        record.issued.push(Issued { generation: generation(number), attributes });
        self.put(record);
    }

    fn step(&self) -> Step {
        self.progress().unwrap().1.view.step
    }

    /// Names of the machines that it waits for, and of those that it does not wait for.
    fn waits(&self) -> (Vec<String>, Vec<String>) {
        let progress = self.progress().unwrap().1.view;
        let name = |waiting: &Blocker| waiting.machine.as_ref().map_or(waiting.reason.clone(), ToString::to_string);
        let others = progress.not_waited_for.iter().map(ToString::to_string);
        (progress.waits_for.iter().map(name).collect(), others.collect())
    }
}

#[test]
fn a_routine_rotation_goes_through_its_steps_and_names_its_blockers() {
    let mut sim = Sim::new();
    sim.upload(1);
    sim.start(Because::Routine);
    sim.sealed = true;
    assert_eq!(sim.waits().0[0], "the secret key of generation 2 is sealed");
    sim.sealed = false;
    assert_eq!((sim.step(), sim.look()), (Step::Issue, Next::Wait));
    assert_eq!(sim.waits().0, ["m-0", "m-1", "m-2", "m-3"]);
    for n in 0..3 {
        sim.say(n, 2, 0);
    }
    assert_eq!(sim.waits().0, ["m-3"]);
    assert_eq!(sim.progress().unwrap().1.view.machine_keys, Share { done: 3, of: 4 });
    // Silent machines are not waited for.
    sim.hearing.machines.get_mut(&machine(3)).unwrap().ago = Duration::from_millis(SILENT_MS);
    assert_eq!(sim.waits(), (vec![], vec!["m-3".to_owned()]));
    assert_eq!(sim.look(), Next::Switch);
    assert_eq!(sim.active(), generation(2));
    assert_eq!((sim.step(), sim.look()), (Step::Prove, Next::Wait));
    sim.say(0, 2, 2);
    sim.say(1, 2, 2);
    assert_eq!(sim.waits().0, ["m-2"]);
    sim.change(&Change::Exclude(machine(2)));
    assert_eq!(sim.waits().1, ["m-2", "m-3"]);
    assert_eq!(sim.look(), Next::Destroy);
    assert!(matches!(sim.look(), Next::End(keys) if keys.len() == 2));
    assert_eq!((sim.look(), sim.step()), (Next::Finish, Step::Done));
    assert!(sim.record_index.rotations().current().is_none());
    assert_eq!(sim.record_index.policies().count(), 0);
    assert_eq!(sim.record_index.encrypted_for(&keys().1[0].0.reference()).count(), 0);
}

#[test]
fn a_restarted_process_does_not_claim_that_machines_lack_their_keys() {
    let mut sim = Sim::new();
    sim.start(Because::Routine);
    sim.hearing = GenerationReports::default();
    let waits = sim.progress().unwrap().1.view.waits_for;
    let waiting = waits.iter().find(|waiting| waiting.machine == Some(machine(0))).unwrap();
    assert_eq!(waiting.reason, "no report yet to this process of the authority");
}

#[test]
fn a_rotation_is_due_when_the_oldest_key_of_the_active_generation_reaches_its_age() {
    let mut sim = Sim::new();
    let due_ms = Some(NOW_MS + crate::limits::POLICY_KEY_MAX_AGE_MS_DEFAULT);
    sim.put(PolicyRecord { created_ms: NOW_MS + 5, ..keys().1[1].0.clone() });
    // Its ciphertext is still in old logs.
    sim.put(PolicyRecord { state: State::Destroyed, ..keys().1[0].0.clone() });
    assert_eq!(due::due_ms(&sim.record_index), due_ms);
    sim.start(Because::Routine);
    (0..MACHINES).for_each(|n| sim.say(n, 2, 0));
    assert_eq!((sim.look(), due::due_ms(&sim.record_index)), (Next::Switch, None));
}

#[test]
fn a_process_that_few_machines_report_to_decides_nothing_for_the_others() {
    let mut sim = Sim::new();
    sim.start(Because::Routine);
    sim.hearing.machines.clear();
    assert_eq!((sim.step(), sim.look()), (Step::Switch, Next::Wait));
    assert_eq!(sim.waits().0, ["only 0 of 4 machines report"]);
    sim.say(0, 2, 0);
    assert_eq!(sim.look(), Next::Wait);
    sim.say(1, 2, 0);
    assert_eq!(sim.look(), Next::Switch);
    sim.hearing.machines.clear();
    assert_eq!(sim.look(), Next::Wait);
    sim.change(&Change::Finish { force: true });
    assert_eq!(sim.look(), Next::Wait, "nobody knows whether the others have their keys");
    assert!(sim.waits().0[0].contains("and 4 have no key of generation 2"), "{:?}", sim.waits());
    // Their records show the new keys if they report to another process.
    (0..2).for_each(|n| sim.issue(n, 2));
    assert_eq!(sim.look(), Next::Destroy);
}

#[test]
fn no_process_decides_before_the_machines_that_report_to_another_one_are_ready() {
    let mut sim = Sim::new();
    sim.start(Because::Routine);
    for n in 2..MACHINES {
        sim.hearing.machines.remove(&machine(n));
    }
    let elsewhere = |keyless, unproven| Tally { generation: 2, machines: 2, keyless, unproven };
    for (step, next) in [(Step::Switch, Next::Switch), (Step::Destroy, Next::Destroy)] {
        (0..2).for_each(|n| sim.say(n, 2, sim.active().get()));
        sim.others = if step == Step::Switch { elsewhere(1, 2) } else { elsewhere(0, 1) };
        assert_eq!((sim.step(), sim.look()), (step, Next::Wait));
        assert_eq!(sim.waits().0, ["machines that are not ready report to another process of the authority: 1"]);
        // The other process has reported their names.
        for (n, is_ready) in [(2, true), (3, false)] {
            let generation = if is_ready || step == Step::Destroy { 2 } else { 1 };
            let proven = if is_ready { 2 } else { 1 };
            let said = SharedReport { machine: machine(n), generation, proven, oldest: 1, record_format: 2 };
            sim.hearing.elsewhere.insert(machine(n), said);
        }
        assert_eq!(sim.waits(), (vec!["m-3".to_owned()], vec![]));
        sim.hearing.elsewhere.clear();
        sim.others = if step == Step::Switch { elsewhere(0, 2) } else { elsewhere(0, 0) };
        assert_eq!(sim.look(), next);
    }
}

#[test]
fn force_skips_proofs_and_never_the_issuing_of_keys() {
    let mut sim = Sim::new();
    sim.start(Because::Routine);
    sim.change(&Change::Finish { force: true });
    (1..MACHINES).for_each(|n| sim.say(n, 2, 0));
    assert_eq!((sim.step(), sim.look()), (Step::Issue, Next::Wait));
    assert_eq!(sim.waits().0, ["m-0"]);
    sim.say(0, 2, 0);
    assert_eq!(sim.look(), Next::Switch);
    // A machine comes back that was offline during the whole rotation.
    sim.say(3, 1, 1);
    assert_eq!((sim.step(), sim.look()), (Step::Prove, Next::Wait));
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    assert_eq!(sim.waits(), (names(&["m-3"]), names(&["m-0", "m-1", "m-2"])));
    sim.say(3, 2, 1);
    assert_eq!(sim.look(), Next::Destroy);
}

#[test]
fn a_cancelled_generation_is_destroyed_and_the_one_in_use_stays() {
    let mut sim = Sim::new();
    sim.upload(1);
    sim.put(Revoked { id: machine(0), at_ms: NOW_MS, reason: "sold".to_owned() });
    sim.start(Because::Machines(vec![machine(0)]));
    (1..MACHINES).for_each(|n| sim.say(n, 2, 0));
    // The new generation's secret key is lost, and an operator had paused the rotation.
    sim.missing = Some(generation(2));
    assert!(sim.waits().0[0].contains("cinnabar rotate cancel"), "{:?}", sim.waits());
    sim.change(&Change::Pause);
    sim.change(&Change::Cancel);
    assert_eq!((sim.waits().0, sim.progress().unwrap().1.view.state), (vec![], "cancelled".to_owned()));
    assert_eq!((sim.look(), sim.step()), (Next::Finish, Step::Done));
    assert_eq!((sim.active(), next_number(&sim.record_index).unwrap()), (generation(1), generation(3)));
    // The cancelled rotation took no key from any machine: none must be wrapped again.
    assert!(pending(&sim.record_index).is_none());
    let refused = |sim: &Sim| planned(&sim.record_index, &Change::Cancel).err().map(|problem| problem.code());
    assert_eq!(refused(&sim), Some(Code::NotFound));
    // The next rotation is past its switch and cannot be cancelled.
    sim.missing = None;
    sim.start(Because::Routine);
    (1..MACHINES).for_each(|n| sim.say(n, 3, 0));
    assert_eq!(sim.look(), Next::Switch);
    assert_eq!(refused(&sim), Some(Code::RotationSwitched));
}

#[test]
fn a_process_without_the_new_secret_key_gives_up_no_old_one_even_by_force() {
    let mut sim = Sim::new();
    sim.start(Because::Routine);
    (0..MACHINES).for_each(|n| sim.say(n, 2, 0));
    sim.change(&Change::Finish { force: true });
    for (step, next) in [(Step::Switch, Next::Switch), (Step::Destroy, Next::Destroy)] {
        sim.missing = Some(generation(2));
        assert_eq!((sim.step(), sim.look()), (step, Next::Wait));
        assert!(sim.waits().0[0].contains("no secret key of generation 2"), "{:?}", sim.waits());
        sim.missing = None;
        assert_eq!(sim.look(), next);
    }
}

#[test]
fn a_policy_key_without_ciphertexts_blocks_no_rotation() {
    let mut sim = Sim::new();
    sim.upload(1);
    let lost = keys().1[1].0.reference();
    let mut plan = Plan::new();
    plan.end::<PolicyCiphertext>(RecordKey::PolicyCiphertext(lost.id.0, lost.version, generation(1)));
    plan.apply(&mut sim.record_index, &signing_key(), NOW_MS);
    sim.start(Because::Routine);
    for _ in 0..4 {
        (0..MACHINES).for_each(|n| sim.say(n, 2, 2));
        sim.look();
    }
    assert_eq!(sim.step(), Step::Done);
}

#[test]
fn the_old_generation_stays_until_everything_is_wrapped_again_even_with_force() {
    let mut sim = Sim::new();
    sim.upload(1);
    sim.start(Because::Routine);
    sim.change(&Change::Finish { force: true });
    (0..4).for_each(|n| sim.say(n, 2, 0));
    sim.pending = Pending { policy_keys: 1, customer_keys: 0 };
    assert_eq!(sim.look(), Next::Switch);
    (1..4).for_each(|n| sim.say(n, 2, 2));
    assert_eq!((sim.step(), sim.look()), (Step::Renew, Next::Wait));
    assert_eq!(sim.waits().0, Vec::<String>::new());
    sim.pending = Pending { policy_keys: 0, customer_keys: 9 };
    assert_eq!((sim.step(), sim.look()), (Step::Wrap, Next::Wait));
    sim.sealed = true;
    assert_eq!(sim.waits().0, ["the secret key of generation 1 is sealed"]);
    sim.pending = Pending::default();
    // Another process may have wrapped a secret to an old key just before the switch.
    sim.record_index.follow_to(0);
    assert_eq!(sim.look(), Next::Wait);
    sim.record_index.follow_to(u64::MAX);
    assert_eq!(sim.look(), Next::Destroy);
}

#[test]
fn a_record_that_takes_a_generation_back_is_refused() {
    let mut sim = Sim::new();
    sim.start(Because::Routine);
    (0..MACHINES).for_each(|n| sim.say(n, 2, 0));
    while sim.active() != generation(2) {
        sim.look();
    }
    let mut refused = |system: System| {
        let key = system.key();
        let (previous, index) = (sim.record_index.standing(&key).version, sim.record_index.index() + 1);
        let record = Signer { cluster: &cluster(), key: &signing_key() }.sign(system, previous, NOW_MS).unwrap();
        sim.record_index.take(&key.to_bytes(), &record, index).unwrap_err().source.to_string()
    };
    let system = |number, state| System {
        generation: generation(number),
        public_key: keys().0.to_bytes().into(),
        state,
        mode: Mode::Demo,
    };
    assert!(refused(system(1, State::Active)).contains("a newer generation is active"));
    assert!(refused(system(1, State::Prepared)).contains("does not follow"));
    let public_key = setup(&mut generator(&SystemRng).unwrap()).unwrap().0.to_bytes().into();
    assert!(refused(System { public_key, ..system(2, State::Active) }).contains("it never changes"));
}

/// Events that may happen in any order.
#[derive(Debug, Clone)]
enum Event {
    Look,
    Fetch(u8),
    Prove(u8),
    FallSilent(u8),
    Upload(usize),
    Revoke(u8),
    Start,
    Change(Change),
    Pending(usize),
    Seal(bool),
}

fn events() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => Just(Event::Look),
        6 => (0..MACHINES).prop_map(Event::Fetch),
        6 => (0..MACHINES).prop_map(Event::Prove),
        1 => (0..MACHINES).prop_map(Event::FallSilent),
        1 => (0..POLICIES.len()).prop_map(Event::Upload),
        1 => (0..MACHINES).prop_map(Event::Revoke),
        2 => Just(Event::Start),
        1 => prop_oneof![
            Just(Change::Pause),
            Just(Change::Resume),
            (0..MACHINES).prop_map(|n| Change::Exclude(machine(n))),
            Just(Change::Finish { force: true }),
            Just(Change::Cancel),
        ].prop_map(Event::Change),
        1 => (0..2_usize).prop_map(Event::Pending),
        1 => any::<bool>().prop_map(Event::Seal),
    ]
}

impl Sim {
    fn happen(&mut self, event: Event) {
        let newest = self.record_index.systems().last_key_value().unwrap().0.get();
        let proven = |sim: &Self, n| sim.hearing.machines.get(&machine(n)).map_or(0, |report| report.proven);
        match event {
            Event::Look => drop(self.look()),
            Event::Fetch(n) => self.say(n, newest, proven(self, n)),
            Event::Prove(n) => self.say(n, newest, self.active().get()),
            Event::FallSilent(n) => drop(self.hearing.machines.remove(&machine(n))),
            Event::Upload(n) if self.record_index.newest_policy(&keys().1[n].0.id.0).is_none() => self.upload(n),
            Event::Revoke(n) if !self.record_index.revoked().contains_key(&machine(n)) => {
                self.put(Revoked { id: machine(n), at_ms: NOW_MS, reason: "lost".to_owned() });
            }
            Event::Start
                if self.record_index.systems().values().filter(|one| one.state.decrypts()).count() == 1
                    && self.record_index.rotations().current().is_none() =>
            {
                self.start(Because::Routine);
            }
            Event::Change(change) => self.change(&change),
            Event::Pending(keys) => self.pending = Pending { policy_keys: 0, customer_keys: keys },
            Event::Seal(sealed) => self.sealed = sealed,
            Event::Upload(_) | Event::Revoke(_) | Event::Start => {}
        }
    }

    /// Machines that the rotation waits for and that have not proved that they work with the new generation only; with
    /// force, those without a key of it.
    fn unproven(&self, rotation: &Rotation) -> BTreeSet<MachineId> {
        let trusted = self.record_index.trusted().map(|(id, _)| id).filter(|id| !rotation.excluded.contains(id));
        let is_behind = |id: &&MachineId| {
            let come_to = |report: &GenerationReport| if rotation.forced { report.generation } else { report.proven };
            self.hearing.machines.get(*id).is_some_and(|report| come_to(report) < rotation.generation.get())
        };
        trusted.filter(is_behind).cloned().collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn generations_never_go_back_and_nothing_is_destroyed_that_is_needed(
        history in proptest::collection::vec(events(), 1..150),
    ) {
        let mut sim = Sim::new();
        let mut before: BTreeMap<Generation, State> = BTreeMap::new();
        for event in history {
            let (last, current) = (sim.active(), sim.record_index.rotations().current().cloned());
            let (unproven, pending) = (current.as_ref().map(|one| sim.unproven(one)), sim.pending);
            sim.happen(event);
            let states: BTreeMap<_, _> =
                sim.record_index.systems().iter().map(|(n, system)| (*n, system.state)).collect();
            for (number, state) in &before {
                prop_assert!(states[number] >= *state);
            }
            let count = |wanted: State| states.values().filter(|state| **state == wanted).count();
            prop_assert_eq!(count(State::Active), 1);
            prop_assert!(count(State::Prepared) + count(State::Retiring) <= 1, "a machine holds two keys at most");
            prop_assert!(sim.active() >= last);
            // A policy key is encrypted for one generation only.
            for info in sim.record_index.policies() {
                let open: Vec<Generation> = sim.record_index.encrypted_for(&info.record.reference()).collect();
                prop_assert_eq!(open, vec![info.record.generation]);
            }
            if let (Some(rotation), Some(unproven)) = (current, unproven) {
                let old = &rotation.replaces;
                if states[old] == State::Destroyed && before.get(old) != Some(&State::Destroyed) {
                    prop_assert!(unproven.is_empty(), "{unproven:?}");
                    prop_assert_eq!(pending.customer_keys, 0);
                }
            }
            before = states;
        }
        // The rotation ends once all faults are over, after any sequence of events.
        sim.change(&Change::Resume);
        (sim.pending, sim.sealed) = (Pending::default(), false);
        for _ in 0..10 {
            (0..MACHINES).for_each(|n| sim.happen(Event::Prove(n)));
            sim.look();
        }
        prop_assert!(sim.record_index.rotations().current().is_none(), "{:?}", sim.progress());
    }
}
