//! Readers that run concurrently with the writer: they see versions in order, only written ones, and none older than a
//! commit that has returned.

use std::sync::atomic::{AtomicBool, AtomicU64};

use super::*;

const KEYS: u64 = 96;
/// Every fifth operation on a key is a deletion.
const DELETE_INTERVAL: u64 = 5;

fn name(key: u64) -> Vec<u8> {
    format!("key {key}").into_bytes()
}

/// Operations use the keys in turn; entry 1 is the genesis.
fn key_of(index: u64) -> u64 {
    index % KEYS
}

fn deletes(index: u64) -> bool {
    index / KEYS % DELETE_INTERVAL == DELETE_INTERVAL - 1
}

fn value_of(index: u64) -> Vec<u8> {
    let length = [3, 300, 512, 513, 4_000, 20_000][usize::try_from(index % 6).unwrap()];
    index.to_le_bytes().into_iter().cycle().take(length).collect()
}

struct Progress {
    /// Highest index that a commit may have started to make readable.
    begun: AtomicU64,
    /// For each key, the newest index whose commit has returned.
    answered: Vec<AtomicU64>,
    stop: AtomicBool,
}

fn read_all(state: &State, progress: &Progress, seed: u64) -> u64 {
    let mut seen = vec![0; usize::try_from(KEYS).unwrap()];
    let (mut reads, mut at, mut stamp) = (0, seed, 0);
    while !progress.stop.load(Ordering::SeqCst) {
        at = (at * 5 + 11) % KEYS;
        let slot = usize::try_from(at).unwrap();
        let least = progress.answered[slot].load(Ordering::SeqCst).max(seen[slot]);
        let read = state.get(&name(at)).unwrap();
        let begun = progress.begun.load(Ordering::SeqCst);
        // Each read shows the state at its stamp, whether the record is present or absent, and stamps do not go back.
        let shown = (2..=read.applied_index).rev().find(|index| key_of(*index) == at).filter(|index| !deletes(*index));
        assert_eq!(read.record.as_ref().map(|record| record.mod_index), shown, "key {at} at {}", read.applied_index);
        assert!(read.applied_index >= stamp, "{} after {stamp}", read.applied_index);
        stamp = read.applied_index;
        seen[slot] = match read.record {
            Some(record) => {
                assert_eq!(key_of(record.mod_index), at);
                assert!(!deletes(record.mod_index) && record.value == value_of(record.mod_index));
                assert!(record.mod_index <= begun && record.mod_index <= read.applied_index);
                assert!(record.mod_index >= least, "{} was read after {least}", record.mod_index);
                record.mod_index
            }
            // It must be one of the deletions, or the time before the first write.
            None if least == 0 => 0,
            None => (least..=begun).find(|index| key_of(*index) == at && deletes(*index)).expect("nothing deleted it"),
        };
        reads += 1;
    }
    reads
}

fn run_readers(engine: Arc<dyn Engine>, rounds: u64) {
    let (state, mut writer, mut tape) = named(&engine);
    let answered = (0..KEYS).map(|_| AtomicU64::new(0)).collect();
    let progress = Progress { begun: AtomicU64::new(1), answered, stop: AtomicBool::new(false) };
    std::thread::scope(|scope| {
        let readers: Vec<_> = (0..3)
            .map(|seed| {
                let (state, progress) = (&state, &progress);
                scope.spawn(move || read_all(state, progress, seed))
            })
            .collect();
        for round in 0..rounds {
            let mut entries = Vec::new();
            for _ in 0..=round % 9 {
                let index = tape.last.index + 1;
                let name = name(key_of(index));
                let op = if deletes(index) { delete(name) } else { put(name, value_of(index)) };
                entries.push(tape.entry(write(index, vec![op])));
            }
            progress.begun.store(tape.last.index, Ordering::SeqCst);
            writer.apply_range(&entries).unwrap();
            if round % 50 == 0 {
                state.make_durable().unwrap();
            }
            for entry in &entries {
                let index = entry.point.index;
                progress.answered[usize::try_from(key_of(index)).unwrap()].store(index, Ordering::SeqCst);
            }
        }
        progress.stop.store(true, Ordering::SeqCst);
        let reads: u64 = readers.into_iter().map(|reader| reader.join().unwrap()).sum();
        assert!(reads > 0);
    });
}

#[test]
fn readers_of_a_memory_engine_see_versions_in_order_and_never_an_old_one() {
    run_readers(memory(), 3_000);
}

#[test]
fn readers_of_sled_see_versions_in_order_and_never_an_old_one() {
    let dir = tempfile::tempdir().unwrap();
    run_readers(sled(dir.path()), 1_500);
}

#[test]
fn the_cache_never_answers_with_a_replaced_value() {
    let dir = tempfile::tempdir().unwrap();
    let (state, mut writer) = State::open(in_dir(dir.path()), LARGE_CACHE).unwrap();
    let mut tape = Tape::default();
    writer.apply_range(&[tape.entry(genesis())]).unwrap();
    for (sequence, fill) in (1..).zip([1u8, 2, 1]) {
        writer.apply_range(&[tape.entry(write(sequence, vec![put("k", vec![fill; 900])]))]).unwrap();
        state.make_durable().unwrap();
        let expected = Record { mod_index: tape.last.index, value: vec![fill; 900].into() };
        for _ in 0..2 {
            assert_eq!(state.get(b"k").unwrap().record.as_ref(), Some(&expected));
        }
    }
    assert_eq!(state.cache_misses(), 2);
}
