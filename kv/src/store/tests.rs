//! All engines behave the same, and sled never creates a page that it would not sync.

use std::collections::BTreeMap;
use std::path::Path;

use proptest::prelude::*;

use super::*;

fn sled(dir: &Path) -> SledEngine {
    SledEngine::open(dir).unwrap()
}

fn all(engine: &dyn Engine) -> Vec<(Bytes, Bytes)> {
    engine.range(b"", b"", usize::MAX).unwrap()
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        3 => proptest::collection::vec(0..3u8, 1..4),
        1 => proptest::collection::vec(any::<u8>(), 0..20),
        1 => (0..3usize).prop_map(|n| vec![0xff; n + 1]),
    ]
}

fn batches() -> impl Strategy<Value = Vec<Batch>> {
    let value = proptest::option::of(proptest::collection::vec(any::<u8>(), 0..40));
    proptest::collection::vec(proptest::collection::vec((key(), value), 0..12), 0..12)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn every_engine_behaves_like_an_ordered_map(
        batches in batches(),
        asked in proptest::collection::vec((key(), key(), 0..9usize), 8),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let engines: [Box<dyn Engine>; 2] = [Box::new(MemoryEngine::default()), Box::new(sled(dir.path()))];
        let mut model: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
        for batch in batches {
            for (key, value) in &batch {
                match value {
                    Some(value) => model.insert(key.clone(), value.clone()),
                    None => model.remove(key),
                };
            }
            for engine in &engines {
                engine.commit(batch.clone()).unwrap();
            }
        }
        for engine in &engines {
            for (prefix, from, limit) in &asked {
                let found = engine.range(prefix, from, *limit).unwrap();
                let expected = model.iter().filter(|(key, _)| key.starts_with(prefix) && *key >= from).take(*limit);
                prop_assert!(found.iter().map(|(k, v)| (&k[..], &v[..])).eq(expected.map(|(k, v)| (&k[..], &v[..]))));
                let found = engine.get(from).unwrap();
                prop_assert_eq!(found.as_deref(), model.get(from).map(Vec::as_slice));
            }
            engine.make_durable().unwrap();
        }
        let before = all(&*engines[1]);
        drop(engines);
        prop_assert_eq!(all(&sled(dir.path())), before);
    }
}

#[test]
fn no_reader_sees_a_part_of_a_batch() {
    let dir = tempfile::tempdir().unwrap();
    let engines: [Box<dyn Engine>; 2] = [Box::new(MemoryEngine::default()), Box::new(sled(dir.path()))];
    let keys: Vec<Vec<u8>> = (0..40u8).map(|n| vec![n; 30]).collect();
    for engine in &engines {
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for round in 0..300u32 {
                    let batch = keys.iter().map(|key| (key.clone(), Some(round.to_be_bytes().to_vec())));
                    engine.commit(batch.collect()).unwrap();
                }
            });
            while !writer.is_finished() {
                // A later read never returns an older value, whichever key it is for.
                let mut least = Bytes::new();
                for key in keys.iter().rev() {
                    let found = engine.get(key).unwrap().unwrap_or_default();
                    assert!(found >= least);
                    least = found;
                }
            }
        });
    }
}

#[test]
fn an_engine_in_a_nested_directory_is_there_after_a_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let nested = dir.path().join("voter/state");
    let engine = sled(&nested);
    engine.commit(vec![(b"a".to_vec(), Some(b"1".to_vec()))]).unwrap();
    engine.make_durable().unwrap();
    assert!(engine.disk_bytes() > 0);
    assert_eq!(engine.dir(), Some(nested.as_path()));
    drop(engine);
    assert_eq!(all(&sled(&nested)).len(), 1);
}

#[test]
fn a_directory_that_is_open_is_not_opened_again() {
    let dir = tempfile::tempdir().unwrap();
    let engine = sled(dir.path());
    assert!(matches!(SledEngine::open(dir.path()), Err(StoreError::Engine(_))));
    drop(engine);
    sled(dir.path());
}

/// Numbers that look random but are the same in every run.
fn scrambled(n: u64) -> [u8; 32] {
    *blake3::hash(&n.to_le_bytes()).as_bytes()
}

fn blobs(dir: &Path) -> usize {
    std::fs::read_dir(dir.join("blobs")).map_or(0, Iterator::count)
}

#[test]
fn the_largest_manifest_and_its_sums_make_no_page_outside_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let engine = sled(dir.path());
    for round in 0..40u8 {
        let sums = (0..=round).map(|n| ([&b"h"[..], &[n; 63]].concat(), Some(vec![round; 2056])));
        let manifest = (b"m".to_vec(), Some(vec![round; crate::state::MANIFEST_BYTES_MAX + 4]));
        engine.commit(sums.chain([manifest]).collect()).unwrap();
        engine.make_durable().unwrap();
        assert_eq!(blobs(dir.path()), 0, "round {round}");
    }
}

/// Number of parts of the file that are damaged, one at a time: sled panics on about half of them.
const PARTS: usize = 20;

#[test]
fn whatever_sled_makes_of_a_damaged_file_nothing_panics() {
    let dir = tempfile::tempdir().unwrap();
    let engine = sled(dir.path());
    for n in 0..6_000u64 {
        let value = Some(scrambled(n).into_iter().cycle().take(900).collect());
        engine.commit(vec![(n.to_be_bytes().to_vec(), value)]).unwrap();
    }
    engine.make_durable().unwrap();
    drop(engine);
    let [file, conf] = ["db", "conf"].map(|name| dir.path().join(name));
    let whole = std::fs::read(&file).unwrap();
    for part in 0..PARTS {
        let mut damaged = whole.clone();
        let (from, to) = (damaged.len() * part / PARTS, damaged.len() * (part + 1) / PARTS);
        damaged[from..to].iter_mut().for_each(|byte| *byte ^= 0x5a);
        std::fs::write(&file, damaged).unwrap();
        // It may also open the rest, as after a torn end; the state and the log then detect the missing part.
        let opened = SledEngine::open(dir.path());
        assert!(opened.as_ref().err().is_none_or(StoreError::is_damage), "part {part}: {opened:?}");
    }
    std::fs::write(&file, &whole).unwrap();
    let mut damaged = std::fs::read(&conf).unwrap();
    damaged[0] ^= 1;
    std::fs::write(&conf, damaged).unwrap();
    assert!(SledEngine::open(dir.path()).is_err_and(|error| error.is_damage()));
}
