//! A scan shows the state at one index, over all its pages, whatever is written in the meantime; and its memory is
//! limited.

use std::sync::atomic::AtomicBool;

use cinnabar_runtime::Caller;
use proptest::prelude::*;

use super::scan::ScanError;
use super::*;
use crate::limits::{SCAN_IDLE_MS_MAX, SCAN_OVERTAKEN_BYTES_MAX, SCANS};

/// A scan in progress, and the records that it must show.
struct Walk {
    id: ScanId,
    prefix: Vec<u8>,
    expected: BTreeMap<Bytes, Record>,
    found: BTreeMap<Bytes, Record>,
    after: Bytes,
    done: bool,
}

impl Walk {
    fn begin(state: &State, prefix: &[u8], now: &BTreeMap<Bytes, Record>) -> Self {
        let expected = now.iter().filter(|(key, _)| key.starts_with(prefix)).map(|(k, r)| (k.clone(), r.clone()));
        Self {
            id: state.open_scan(0).unwrap(),
            prefix: prefix.to_vec(),
            expected: expected.collect(),
            found: BTreeMap::new(),
            after: Bytes::new(),
            done: false,
        }
    }

    fn page(&mut self, state: &State, records_max: usize) {
        if self.done {
            return;
        }
        let page = state.scan_page(self.id, 0, &self.prefix, &self.after, records_max, 100_000).unwrap();
        for (key, record) in page.records {
            assert!(key > self.after);
            self.after = key.clone();
            self.found.insert(key, record);
        }
        self.done = page.done;
        if self.done {
            assert_eq!(self.found, self.expected);
            state.close_scan(self.id);
        }
    }
}

fn nth(n: u16) -> Vec<u8> {
    format!("{}/{n:04}", if n.is_multiple_of(3) { "x" } else { "y" }).into_bytes()
}

#[derive(Debug, Clone)]
enum Action {
    Write(Vec<(u16, Option<usize>)>),
    Begin(usize),
    Page(usize, usize),
    Durable,
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let length = prop_oneof![4 => 0..50usize, 1 => Just(5_000usize), 1 => Just(20_000usize)];
    let op = (0..400u16, prop_oneof![3 => length.prop_map(Some), 2 => Just(None)]);
    let action = prop_oneof![
        5 => proptest::collection::vec(op, 1..60).prop_map(Action::Write),
        1 => (0..3usize).prop_map(Action::Begin),
        6 => (0..8usize, prop_oneof![1..60usize, 100..500usize]).prop_map(|(which, max)| Action::Page(which, max)),
        1 => Just(Action::Durable),
    ];
    proptest::collection::vec(action, 1..60)
}

fn run(engine: Arc<dyn Engine>, actions: Vec<Action>) {
    let (state, mut writer, mut tape) = named(&engine);
    let mut model = BTreeMap::new();
    let many = (0..400).map(|n| (n, Some(9))).collect();
    let mut walks: Vec<Walk> = Vec::new();
    for action in [Action::Write(many)].into_iter().chain(actions) {
        match action {
            Action::Write(changes) => {
                let index = tape.last.index + 1;
                let mut ops = Vec::new();
                for (n, length) in changes {
                    let name = nth(n);
                    let value = length.map(|length| Bytes::from(vec![u8::try_from(index % 251).unwrap(); length]));
                    let record = value.clone().map(|value| Record { mod_index: index, value });
                    match record {
                        Some(record) => model.insert(name.clone().into(), record),
                        None => model.remove(&name[..]),
                    };
                    ops.push(value.map_or_else(|| delete(&name), |value| put(&name, value)));
                }
                writer.apply_range(&[tape.entry(write(index, ops))]).unwrap();
            }
            Action::Begin(prefix) => walks.push(Walk::begin(&state, [&b""[..], b"x/", b"y"][prefix], &model)),
            Action::Page(which, max) if !walks.is_empty() => {
                let which = which % walks.len();
                walks[which].page(&state, max);
            }
            Action::Page(..) => {}
            Action::Durable => drop(state.make_durable().unwrap()),
        }
    }
    for walk in &mut walks {
        while !walk.done {
            walk.page(&state, 170);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn every_page_of_a_scan_shows_its_index_while_writes_go_on(actions in actions()) {
        run(memory(), actions.clone());
        let dir = tempfile::tempdir().unwrap();
        run(sled(dir.path()), actions);
    }
}

#[test]
fn scans_are_consistent_while_another_thread_writes() {
    let dir = tempfile::tempdir().unwrap();
    for engine in [memory(), sled(dir.path())] {
        let (state, mut writer, mut tape) = named(&engine);
        let stop = AtomicBool::new(false);
        // Every entry writes the same value under some keys and deletes one: at any index each live key of a group of
        // four has one version, and exactly one of the four is missing.
        let group = |group: u64, version: u64| {
            let key = move |n: u64| format!("{group:04}/{n}");
            let mut ops: Vec<Op> = (0..4).map(|n| put(key(n), format!("{version}"))).collect();
            ops.push(delete(key(version % 4)));
            ops
        };
        let all = (0..200).map(|n| write(n + 1, group(n, 0))).collect::<Vec<_>>();
        writer.apply_range(&tape.entries(&all)).unwrap();
        std::thread::scope(|scope| {
            let scanner = scope.spawn(|| {
                let mut scans = 0;
                while !stop.load(Ordering::SeqCst) || scans == 0 {
                    let id = state.open_scan(0).unwrap();
                    let found = scan(&state, id, b"", 37);
                    state.close_scan(id);
                    assert_eq!(found.len(), 600);
                    for group in found.values().collect::<Vec<_>>().chunks(3) {
                        assert!(group.iter().all(|record| *record == group[0]), "{group:?}");
                    }
                    scans += 1;
                }
            });
            for round in 1..600 {
                let first = tape.last.index + 1;
                let writes = (0..6).map(|n| write(first + n, group((round * 7 + n * 31) % 200, first + n)));
                let entries = tape.entries(&writes.collect::<Vec<_>>());
                writer.apply_range(&entries).unwrap();
                if round % 40 == 0 {
                    state.make_durable().unwrap();
                }
            }
            stop.store(true, Ordering::SeqCst);
            scanner.join().unwrap();
        });
    }
}

fn lost(state: &State, id: ScanId, now_ms: u64) -> bool {
    match state.scan_page(id, now_ms, b"", &Bytes::new(), 1, 1) {
        Ok(_) => false,
        Err(ScanError::Lost) => true,
        Err(error) => panic!("{error}"),
    }
}

fn member(name: &str) -> Caller {
    Caller::Member(format!("spiffe://prod/{name}").parse().unwrap())
}

#[test]
fn scans_are_counted_by_caller_and_an_idle_one_makes_room() {
    let (state, _writer, _) = named(&memory());
    let open = |caller: &Caller, now_ms| state.open_scan_for(caller.clone(), now_ms);
    let (edge, other) = (member("edge/e1"), member("edge/e2"));
    let ids: Vec<_> = (0..SCANS.per_caller_max).map(|_| open(&edge, 0).unwrap()).collect();
    assert!(matches!(open(&edge, SCAN_IDLE_MS_MAX), Err(ScanError::TooMany(_))));
    let others = open(&other, SCAN_IDLE_MS_MAX).unwrap();
    assert!(state.is_scan_of(others, &other) && !state.is_scan_of(others, &edge));
    assert!(!lost(&state, ids[3], SCAN_IDLE_MS_MAX));
    let newer = open(&edge, SCAN_IDLE_MS_MAX + 1).unwrap();
    assert!(ids.iter().all(|id| lost(&state, *id, SCAN_IDLE_MS_MAX + 1) != (*id == ids[3])));
    state.close_scan(newer);
    assert!(lost(&state, newer, SCAN_IDLE_MS_MAX + 1) && !state.is_scan_of(newer, &edge));
}

#[test]
fn client_scans_never_starve_the_core_or_this_process() {
    let (state, _writer, _) = named(&memory());
    let mut machines = (0..).map(|n| member(&format!("edge/e{n}")));
    while state.open_scan_for(machines.next().unwrap(), 0).is_ok() {}
    state.open_scan_for(member("authority/a1"), 0).unwrap();
    while state.open_scan_for(member("operator/greedy"), 0).is_ok() {}
    state.open_scan_for(member("authority/a1"), 0).unwrap();
    state.open_scan(0).unwrap();
}

#[test]
fn a_scan_ends_when_it_was_idle_for_too_long() {
    let (state, _writer, _) = named(&memory());
    let id = state.open_scan(5).unwrap();
    assert!(!lost(&state, id, 5 + SCAN_IDLE_MS_MAX));
    assert!(!lost(&state, id, 5 + 2 * SCAN_IDLE_MS_MAX));
    assert!(lost(&state, id, 6 + 3 * SCAN_IDLE_MS_MAX));
    assert!(lost(&state, id, 5), "what is lost stays lost");
}

#[test]
fn a_page_ends_at_either_limit_but_has_at_least_one_record() {
    let (state, mut writer, mut tape) = named(&memory());
    let ops = ["a", "b", "c"].map(|name| put(name, vec![1; 999])).to_vec();
    writer.apply_range(&[tape.entry(write(1, ops))]).unwrap();
    let (id, start) = (state.open_scan(0).unwrap(), Bytes::new());
    for (records_max, bytes_max, expected) in [(9, 1, 1), (9, 1_999, 1), (9, 2_000, 2), (2, 9_000, 2), (3, 3_000, 3)] {
        let page = state.scan_page(id, 0, b"", &start, records_max, bytes_max).unwrap();
        assert_eq!((page.records.len(), page.done), (expected, expected == 3), "{records_max} {bytes_max}");
    }
    let keys = state.scan_keys(id, 0, b"", &start, 9, 3).unwrap();
    assert!(keys.done && keys.records.iter().all(|(_, record)| record.value.is_empty()));
}

/// Overwrites sixteen large records once.
fn overwrite(writer: &mut StateWriter, tape: &mut Tape) {
    let sequence = tape.last.index;
    let ops = (0..16).map(|n| put([n], vec![0; 60_000])).collect();
    writer.apply_range(&[tape.entry(write(sequence, ops))]).unwrap();
}

#[test]
fn too_much_retained_memory_ends_the_scans_of_the_machine_that_has_most() {
    let (state, mut writer, mut tape) = named(&memory());
    // Enough for two of the three states.
    state.scans.lock().memory_bytes_max = 2_500_000;
    let mut ids = vec![state.open_scan(0).unwrap()];
    for (name, count) in [("authority/a1", 3), ("edge/greedy", 2), ("edge/modest", 1)] {
        state.make_durable().unwrap();
        overwrite(&mut writer, &mut tape);
        ids.extend((0..count).map(|_| state.open_scan_for(member(name), 0).unwrap()));
    }
    let ended: Vec<_> = ids.iter().map(|id| lost(&state, *id, 0)).collect();
    assert_eq!(ended, [false, false, false, false, true, true, false]);
}

#[test]
fn too_many_writes_end_a_callers_scan_but_not_one_of_this_process() {
    let (state, mut writer, mut tape) = named(&memory());
    overwrite(&mut writer, &mut tape);
    let expected = contents(&state);
    let (own, stuck) = (state.open_scan(0).unwrap(), state.open_scan_for(member("edge/e1"), 0).unwrap());
    overwrite(&mut writer, &mut tape);
    assert!(!lost(&state, stuck, 0));
    (0..SCAN_OVERTAKEN_BYTES_MAX / (16 * 60_000)).for_each(|_| overwrite(&mut writer, &mut tape));
    assert!(lost(&state, stuck, 0));
    assert_eq!(scan(&state, own, b"", 5), expected);
}
