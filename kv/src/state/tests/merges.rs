//! Merges in many steps change no record, also across a restart, and keep runs and garbage few.

use super::super::runs::Layer;
use super::scene::{Scene, check, small_tables};
use super::*;

/// Writes and deletions of some of 300 keys.
fn changes(round: u32) -> impl Iterator<Item = (u32, Option<usize>)> {
    let lengths = [None, None, Some(0), Some(20), Some(40), Some(600)];
    (0..40).map(move |n| draw(round * 40 + n)).map(move |n| (n % 300, lengths[(n >> 16) as usize % 6]))
}

fn entries(scene: &Scene) -> usize {
    scene.writer.layers.iter().flat_map(Layer::tables).map(|table| table.index.entries as usize).sum()
}

#[test]
fn every_step_of_overlapping_merges_shows_the_model() {
    let _small = small_tables();
    let (mut scene, mut deepest) = (Scene::open(&memory()), 0);
    for round in 0..200 {
        scene.flush(changes(round));
        for _ in 0..round % 3 {
            scene.writer.merge(round % 7 == 0);
            scene.check();
        }
        deepest = deepest.max(scene.writer.layers.iter().filter(|layer| !layer.inputs.is_empty()).count());
    }
    assert!(deepest > 1, "no merge began during another");
    scene.settle();
    scene.check();
}

#[test]
fn a_merge_continues_after_a_restart_and_leaves_only_its_own_files() {
    let (_small, dir) = (small_tables(), tempfile::tempdir().unwrap());
    let engine = in_dir(dir.path());
    let (mut scene, mut interrupted) = (Scene::open(&engine), 0);
    for round in 0..25 {
        scene.flush(changes(round));
        scene.writer.merge(true);
        scene.writer.commit().unwrap();
        interrupted += usize::from(scene.is_merging());
        // This step is lost.
        scene.writer.merge(true);
        scene = scene.reopened(&engine);
        scene.check();
    }
    assert!(interrupted > 0);
    scene.settle();
    scene.check();
    assert_eq!(files(dir.path(), "sst").len(), scene.writer.layers.iter().flat_map(Layer::tables).count());
}

#[test]
fn a_deletion_stays_until_it_has_met_its_record() {
    let _small = small_tables();
    let mut scene = Scene::open(&memory());
    scene.flush((0..1_000).map(|n| (n, Some(30))));
    for round in 0..8 {
        scene.flush((0..5).map(|n| (n * 200 + round, None)));
        scene.settle();
        scene.check();
    }
    assert!((2..9).contains(&scene.writer.layers.len()), "only the deletions were merged");
    scene.flush((0..1_000).map(|n| (n, None)));
    scene.settle();
    assert_eq!(entries(&scene), 0);
}

#[test]
fn garbage_is_at_most_a_quarter_of_the_entries() {
    let _small = small_tables();
    let mut scene = Scene::open(&memory());
    for round in 0..100 {
        scene.flush(changes(round));
        scene.settle();
        assert!(3 * entries(&scene) <= 4 * scene.model.len(), "round {round}");
    }
}

#[test]
fn the_number_of_runs_is_logarithmic_and_smaller_without_load() {
    let _small = small_tables();
    let mut scene = Scene::open(&memory());
    for round in 0..500u32 {
        scene.flush((0..10).map(|n| (n * 500 + round, Some(30))));
        scene.settle();
        assert!(scene.writer.layers.len() as u32 <= 3 + 2 * (round + 1).ilog2(), "round {round}");
    }
    while scene.writer.merge(true) {}
    assert!(scene.writer.layers.len() <= 5);
    scene.check();
}

#[test]
fn a_merge_waits_for_the_repair_of_a_damaged_table() {
    let (_small, dir) = (small_tables(), tempfile::tempdir().unwrap());
    let engine = in_dir(dir.path());
    let mut scene = Scene::open(&engine);
    scene.commit((0..200).map(|n| (n, Some(30))));
    scene.commit((0..200).map(|n| (n, Some(31))));
    assert!(scene.writer.merge(false) && scene.is_merging());
    scene.writer.commit().unwrap();
    let last = scene.writer.layers[0].inputs[0].last().unwrap().file().unwrap();
    let path = sstable_file::path(dir.path(), last.number);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[8] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let mut scene = scene.reopened(&engine);
    scene.settle();
    assert!(scene.is_merging() && scene.writer.damage.count() == 1);
    scene.writer.repair_tables().unwrap();
    scene.settle();
    assert!(!scene.is_merging() && scene.writer.damage.count() == 0);
    scene.check();
}

#[test]
fn an_old_state_stays_readable_after_its_files_were_removed() {
    let dir = tempfile::tempdir().unwrap();
    let mut scene = Scene::open(&in_dir(dir.path()));
    scene.commit((0..40).map(|n| (n, Some(1_000))));
    let (old, model) = (scene.writer.tables(), scene.model.clone());
    scene.commit((0..40).map(|n| (n, Some(2_000))));
    scene.settle();
    assert!(["0000000001.sst", "0000000001.values"].iter().all(|name| !dir.path().join(name).exists()));
    check(&old, &model);
    scene.check();
}
