//! Value files: cleaning loses nothing and keeps them small, a crash leaves what the manifest needs, and damage is
//! found.

use std::fs;

use super::scene::{FILE_BYTES, Scene};
use super::*;
use crate::limits::{INLINE_BYTES_MAX, WASTE_FILES, WASTE_PERCENT_MAX};

/// Fills 20 files, and deletes three of four records in each. The first file has the fewest live values.
fn waste(scene: &mut Scene) {
    scene.commit((0..160).map(|n| (n, Some(1020))));
    scene.commit((0..160).filter(|n| n % 4 != 0 || *n == 4).map(|n| (n, None)));
}

#[test]
fn cleaning_keeps_every_record_and_bounds_the_files_under_random_overwrites() {
    let dir = tempfile::tempdir().unwrap();
    let engine = in_dir(dir.path());
    let mut scene = Scene::open(&engine);
    let lengths = [None, Some(12), Some(INLINE_BYTES_MAX), Some(INLINE_BYTES_MAX + 1), Some(700), Some(5_000)];
    for round in 0..30 {
        scene.flush((0..50).map(|n| draw(round * 50 + n)).map(|n| (n % 200, lengths[(n >> 16) as usize % 6])));
        scene.settle();
        if round % 10 == 9 {
            scene = scene.reopened(&engine);
        }
        let (live, file) = (scene.check(), u64::from(FILE_BYTES));
        let allowed = live + (live * WASTE_PERCENT_MAX / 100).max(WASTE_FILES * file) + 2 * file;
        assert!(files(dir.path(), "values").values().sum::<u64>() <= allowed, "round {round}");
    }
    assert!(!dir.path().join("0000000001.values").exists());
}

#[test]
fn a_crash_between_any_two_steps_of_cleaning_loses_nothing() {
    for commits in 0..3 {
        let dir = tempfile::tempdir().unwrap();
        let engine = in_dir(dir.path());
        let mut scene = Scene::open(&Failing::after(2 + commits, &engine));
        waste(&mut scene);
        while scene.writer.clean().unwrap() && scene.writer.commit().is_ok() {}
        let mut scene = scene.reopened(&engine);
        scene.check();
        scene.settle();
        scene.check();
    }
}

#[test]
fn a_file_stays_until_the_manifest_without_it_is_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let engine = in_dir(dir.path());
    let mut scene = Scene::open(&Failing::after(1, &engine));
    scene.commit((0..20).map(|n| (n, Some(5_000))));
    let before = files(dir.path(), "values");
    scene.flush((0..20).map(|n| (n, None)));
    scene.writer.commit().unwrap_err();
    assert_eq!(files(dir.path(), "values"), before);
    let mut scene = Scene::open(&engine);
    let keys = (0..20u32).map(|n| (n, Record { mod_index: 1, value: vec![0; 5_000].into() }));
    scene.model.extend(keys);
    scene.commit((0..20).map(|n| (n, None)));
    assert_eq!(files(dir.path(), "values").len(), 1, "the last one takes the next values");
}

#[test]
fn files_that_the_manifest_never_got_are_removed_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let engine = in_dir(dir.path());
    let mut scene = Scene::open(&Failing::after(1, &engine));
    scene.commit([(1, Some(600))]);
    let all = || (files(dir.path(), "values"), files(dir.path(), "sst"));
    let (before, model) = (all(), scene.model.clone());
    scene.flush((2..9).map(|n| (n, Some(5_000))));
    scene.writer.commit().unwrap_err();
    assert_ne!(all(), before);
    scene.model = model;
    let mut scene = scene.reopened(&engine);
    assert_eq!(all(), before);
    scene.commit((2..9).map(|n| (n, Some(5_000))));
    scene.check();
}

#[test]
fn a_damaged_file_serves_no_wrong_value_and_does_not_stop_cleaning() {
    // Of the first item, which is live: length of the key, length of the value, key, value. Then a dead one.
    for (at, is_lost) in [(0, false), (4, false), (7, false), (500, true), (1030 + 3, false)] {
        let dir = tempfile::tempdir().unwrap();
        let mut scene = Scene::open(&in_dir(dir.path()));
        waste(&mut scene);
        let first = dir.path().join("0000000001.values");
        let mut bytes = fs::read(&first).unwrap();
        bytes[at] ^= 0x40;
        fs::write(&first, bytes).unwrap();
        scene.settle();
        assert!(first.exists() == is_lost && files(dir.path(), "values").len() < 15, "byte {at}");
        assert_eq!(scene.writer.damage.count(), usize::from(is_lost), "byte {at}");
        if is_lost {
            assert!(scene.writer.tables().read(&[0; 4]).is_err_and(|error| error.is_damage()));
            let copies = BTreeMap::from([(Bytes::from_static(&[0; 4]), scene.model[&0].clone())]);
            assert_eq!(scene.writer.repair(copies).unwrap().len(), 1);
            scene.settle();
            assert!(!first.exists());
        }
        scene.check();
    }
}

#[test]
fn a_state_cleans_its_files_by_itself() {
    let dir = tempfile::tempdir().unwrap();
    let (state, mut writer) = State::start(Scene::open(&in_dir(dir.path())).writer, SMALL_CACHE).unwrap();
    let mut tape = Tape::default();
    writer.apply_range(&[tape.entry(genesis())]).unwrap();
    // 320 KB, nearly all waste, and every file keeps a live value.
    for sequence in 1..=40u64 {
        let ops = (0..8).map(|n| put(if n == 0 { format!("kept/{sequence}") } else { n.to_string() }, vec![7; 1_020]));
        writer.apply_range(&[tape.entry(write(sequence, ops.collect()))]).unwrap();
        state.make_durable().unwrap();
    }
    let is_cleaned = || {
        std::thread::sleep(std::time::Duration::from_millis(10));
        files(dir.path(), "values").values().sum::<u64>() < 120_000
    };
    assert!(std::iter::repeat_with(is_cleaned).take(6_000).any(|cleaned| cleaned));
    assert_eq!(recomputed(&contents(&state), &stored_sessions(&state)), state.point().state_hash);
}
