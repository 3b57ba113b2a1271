//! Value files: cleaning loses nothing and keeps them small, a crash leaves what the engine needs, and damage is found.

use std::fs;
use std::path::PathBuf;

use super::*;
use crate::limits::{INLINE_BYTES_MAX, WASTE_FILES, WASTE_PERCENT_MAX};
use crate::state::values::item_bytes;

const FILE_BYTES: u32 = 8 * 1024;

/// A writer with small files, and the records that it must have.
struct Scene {
    writer: RecordWriter,
    model: BTreeMap<u32, Record>,
    index: u64,
}

impl Scene {
    fn open(engine: Arc<dyn Engine>) -> Self {
        let mut writer = RecordWriter::open(engine).unwrap();
        writer.appender.as_mut().unwrap().file_bytes_min = FILE_BYTES;
        Self { writer, model: BTreeMap::new(), index: 0 }
    }

    /// Commits one batch: keys, each with the length of its new value, or none to delete it.
    fn commit(&mut self, changes: impl IntoIterator<Item = (u32, Option<usize>)>) {
        self.index += 1;
        for (n, length) in changes.into_iter().collect::<BTreeMap<_, _>>() {
            let (key, fill) = (n.to_be_bytes(), (u64::from(n) + self.index) as u8);
            let new = length.map(|length| Record { mod_index: self.index, value: vec![fill; length].into() });
            let old = self.model.remove(&n).map_or(0, |old| old.value.len());
            let digest = |new: &Record| digest(Space::Record, &key, new.mod_index, &new.value);
            self.writer.write(Space::Record, &key, new.as_ref().map(|new| (new, digest(new))), old).unwrap();
            self.model.extend(new.map(|new| (n, new)));
        }
        self.writer.commit(Meta::default()).unwrap();
    }

    /// Fills 100 files, and replaces three of four records in each.
    fn waste(&mut self) {
        self.commit((0..800).map(|n| (n, Some(1020))));
        self.commit((0..800).filter(|n| n % 4 != 0).map(|n| (n, None)));
    }

    fn clean(&mut self) {
        while self.writer.clean().unwrap() {}
    }

    fn read(&self, n: u32) -> Result<Option<Record>, StoreError> {
        Ok(self.writer.records().read(Space::Record, &n.to_be_bytes())?.map(|(_, record)| record))
    }

    /// Checks all records, and the live bytes in the table; returns those.
    fn check(&self) -> u64 {
        for (n, record) in &self.model {
            assert_eq!(self.read(*n).unwrap().as_ref(), Some(record), "{n}");
        }
        let lengths = self.model.values().map(|record| record.value.len()).filter(|length| *length > INLINE_BYTES_MAX);
        let live: u32 = lengths.map(|length| item_bytes(&[0; 4], length)).sum();
        assert_eq!(self.writer.meta().files.values().map(|usage| usage.live).sum::<u32>(), live);
        live.into()
    }

    fn reopened(self, dir: &Path) -> Self {
        let Self { writer, model, index } = self;
        drop(writer);
        Self { model, index, ..Self::open(sled(dir)) }
    }
}

/// Sizes of the value files in a directory.
fn files(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let paths = paths.filter(|path| path.extension().is_some_and(|end| end == "values"));
    paths.map(|path| (path.clone(), fs::metadata(path).unwrap().len())).collect()
}

#[test]
fn cleaning_keeps_every_record_and_bounds_the_files_under_random_overwrites() {
    let dir = tempfile::tempdir().unwrap();
    let mut scene = Scene::open(sled(dir.path()));
    let draw = |n: u32| u32::from_le_bytes(*blake3::hash(&n.to_le_bytes()).as_bytes().first_chunk().unwrap());
    let lengths = [None, Some(12), Some(INLINE_BYTES_MAX), Some(INLINE_BYTES_MAX + 1), Some(700), Some(5_000)];
    for round in 0..40 {
        scene.commit((0..50).map(|n| draw(round * 50 + n)).map(|n| (n % 200, lengths[(n >> 16) as usize % 6])));
        scene.clean();
        scene.writer.records().make_durable().unwrap();
        if round % 10 == 9 {
            scene = scene.reopened(dir.path());
        }
        let (live, file) = (scene.check(), u64::from(FILE_BYTES));
        let allowed = live + (live * WASTE_PERCENT_MAX / 100).max(WASTE_FILES * file) + 2 * file;
        assert!(files(dir.path()).values().sum::<u64>() <= allowed, "round {round}");
    }
    assert!(!files(dir.path()).contains_key(&dir.path().join("0000000001.values")));
}

#[test]
fn a_crash_between_any_two_batches_of_cleaning_loses_nothing() {
    for commits in 0..4 {
        let dir = tempfile::tempdir().unwrap();
        let mut scene = Scene::open(Failing::after(2 + commits, &sled(dir.path())));
        // One step moves more records than a batch takes, into several files.
        scene.writer.appender.as_mut().unwrap().file_bytes_min = 400_000;
        scene.commit((0..6_000).map(|n| (n, Some(128))));
        scene.commit((0..6_000).filter(|n| n % 2 != 0).map(|n| (n, None)));
        scene.writer.appender.as_mut().unwrap().file_bytes_min = FILE_BYTES;
        while scene.writer.clean().is_ok_and(|cleaned| cleaned) {}
        let mut scene = scene.reopened(dir.path());
        scene.check();
        scene.clean();
        scene.check();
    }
}

#[test]
fn a_file_stays_until_the_engine_without_it_is_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut scene = Scene::open(sled(dir.path()));
    scene.commit((0..20).map(|n| (n, Some(5_000))));
    let before = files(dir.path());
    scene.commit((0..20).map(|n| (n, None)));
    assert_eq!(files(dir.path()), before);
    scene.writer.records().make_durable().unwrap();
    assert_eq!(files(dir.path()).len(), 1, "the last one takes the next values");
}

#[test]
fn no_sync_succeeds_and_no_file_is_removed_after_a_failed_sync() {
    let dir = tempfile::tempdir().unwrap();
    let mut scene = Scene::open(sled(dir.path()));
    scene.commit((0..20).map(|n| (n, Some(5_000))));
    let (before, records) = (files(dir.path()), scene.writer.records().clone());
    let failed = || Err(std::io::Error::other("lost pages").into());
    records.files.as_ref().unwrap().remove_unused(failed).unwrap_err();
    scene.commit((0..20).map(|n| (n, None)));
    records.make_durable().unwrap_err();
    assert_eq!(files(dir.path()), before);
}

#[test]
fn values_that_the_engine_never_got_are_removed_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let mut scene = Scene::open(sled(dir.path()));
    scene.commit([(1, Some(500))]);
    scene.writer.records().make_durable().unwrap();
    let before = files(dir.path());
    let lost = Record { mod_index: 9, value: vec![9; 5_000].into() };
    for n in 2..9u32 {
        scene.writer.write(Space::Record, &n.to_be_bytes(), Some((&lost, [0; 32])), 0).unwrap();
    }
    assert!(files(dir.path()).len() > 2);
    let mut scene = scene.reopened(dir.path());
    assert_eq!(files(dir.path()), before);
    scene.commit((2..9).map(|n| (n, Some(5_000))));
    scene.check();
}

#[test]
fn a_missing_or_short_file_is_damage_and_nothing_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let mut scene = Scene::open(sled(dir.path()));
    scene.commit((0..6).map(|n| (n, Some(5_000))));
    scene.writer.records().make_durable().unwrap();
    drop(scene);
    let (first, other) = (dir.path().join("0000000001.values"), dir.path().join("0000000099.values"));
    let refused = |problem: &str| {
        let error = RecordWriter::open(sled(dir.path())).unwrap_err();
        assert!(error.is_damage() && error.to_string().contains(&format!("0000000001.values {problem}")), "{error}");
        assert!(other.exists());
    };
    fs::rename(&first, &other).unwrap();
    refused("is missing");
    fs::write(&first, "short").unwrap();
    refused("has 5 bytes");
}

#[test]
fn a_damaged_file_serves_no_wrong_value_and_does_not_stop_cleaning() {
    // Of the first item, which is live: space, length of the key, length of the value, key, value. Then a dead one.
    for (at, is_lost) in [(0, false), (1, false), (5, false), (8, false), (500, true), (1031 + 3, false)] {
        let dir = tempfile::tempdir().unwrap();
        let mut scene = Scene::open(sled(dir.path()));
        scene.waste();
        // No file has fewer live values now, so the first one is cleaned first.
        scene.commit([(4, None)]);
        let first = dir.path().join("0000000001.values");
        let mut bytes = fs::read(&first).unwrap();
        bytes[at] ^= 0x40;
        fs::write(&first, bytes).unwrap();
        scene.clean();
        scene.writer.records().make_durable().unwrap();
        assert!(first.exists() == is_lost && files(dir.path()).len() < 50, "byte {at}");
        assert_eq!(scene.writer.records().damage.count(), usize::from(is_lost), "byte {at}");
        if is_lost {
            assert!(scene.read(0).is_err_and(|error| error.is_damage()));
            let copies = BTreeMap::from([(Bytes::from_static(&[0; 4]), scene.model[&0].clone())]);
            scene.writer.repair(&copies).unwrap();
            scene.writer.records().make_durable().unwrap();
            assert!(!first.exists() && scene.writer.records().damage.count() == 0);
        }
        scene.check();
    }
}

#[test]
fn a_flipped_bit_of_a_head_is_corrected_and_two_are_found_without_reading_the_value() {
    let dir = tempfile::tempdir().unwrap();
    let engine = sled(dir.path());
    let mut scene = Scene::open(engine.clone());
    scene.commit([(1, Some(500))]);
    let (key, head_key) = (1u32.to_be_bytes(), record::head_key(Space::Record, &1u32.to_be_bytes()));
    let whole = engine.get(&head_key).unwrap().unwrap();
    let head = scene.writer.records().head(Space::Record, &key).unwrap();
    for at in 0..whole.len() {
        let mut flipped = whole.to_vec();
        flipped[at] ^= 1;
        engine.commit(vec![(head_key.clone(), Some(flipped.clone()))]).unwrap();
        assert_eq!(scene.writer.records().head(Space::Record, &key).unwrap(), head, "byte {at}");
        assert_eq!(scene.writer.records().corrected(&key).as_ref(), scene.model.get(&1), "byte {at}");
        flipped[at] ^= 2;
        engine.commit(vec![(head_key.clone(), Some(flipped))]).unwrap();
        assert!(scene.writer.records().head(Space::Record, &key).is_err_and(|error| error.is_damage()), "byte {at}");
    }
}

#[test]
fn a_reader_finds_a_value_whose_file_was_removed_after_it_read_the_head() {
    let dir = tempfile::tempdir().unwrap();
    let engine = sled(dir.path());
    let mut scene = Scene::open(engine.clone());
    scene.waste();
    let key = 0u32.to_be_bytes();
    let head = engine.get(&record::head_key(Space::Record, &key)).unwrap();
    scene.commit([(4, None)]);
    scene.clean();
    assert!(!dir.path().join("0000000001.values").exists());
    let (_, record) = scene.writer.records().complete(Space::Record, &key, head).unwrap().unwrap();
    assert_eq!(record, scene.model[&0]);
}

#[test]
fn a_state_cleans_its_files_by_itself() {
    let dir = tempfile::tempdir().unwrap();
    let (state, mut writer, mut tape) = named(&sled(dir.path()));
    // 96 MB, nearly all waste, and every file keeps some live values.
    for sequence in 1..=100u64 {
        let ops =
            (0..16).map(|n| put(if n == 0 { format!("kept/{sequence}") } else { n.to_string() }, vec![7; 60_000]));
        writer.apply_range(&[tape.entry(write(sequence, ops.collect()))]).unwrap();
        state.make_durable().unwrap();
    }
    let is_cleaned = || {
        std::thread::sleep(std::time::Duration::from_millis(10));
        state.make_durable().unwrap();
        files(dir.path()).values().sum::<u64>() < 90_000_000
    };
    assert!(std::iter::repeat_with(is_cleaned).take(6_000).any(|cleaned| cleaned), "{:?}", files(dir.path()));
    let (_, _, sessions) = writer.open_dump().unwrap();
    assert_eq!(recomputed(&contents(&state), &sessions), state.point().state_hash);
}
