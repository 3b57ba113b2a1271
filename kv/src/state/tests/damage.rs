//! Damaged bytes are never served, and never become a hash or an answer. They are repaired where that is possible.

use std::fs;

use super::*;

/// A closed state with one table, and one long value in a file.
struct Filled {
    dir: tempfile::TempDir,
    engine: Arc<dyn Engine>,
    records: BTreeMap<Bytes, Record>,
    tape: Tape,
}

impl Filled {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let engine = in_dir(dir.path());
        let (state, mut writer, mut tape) = named(&engine);
        let ops = (0..300).map(|n| put(format!("k/{n:03}"), vec![5; 100])).chain([put("long", vec![6; 20_000])]);
        writer.apply_range(&[tape.entry(write(1, ops.collect()))]).unwrap();
        state.make_durable().unwrap();
        Self { dir, engine, records: contents(&state), tape }
    }

    fn table(&self) -> PathBuf {
        sstable_file::path(self.dir.path(), 1)
    }

    fn flip(&self, places: &[usize]) {
        let mut bytes = fs::read(self.table()).unwrap();
        places.iter().for_each(|at| bytes[*at] ^= 1);
        fs::write(self.table(), bytes).unwrap();
    }

    /// The keys whose reads report damage; all others must be right.
    fn unreadable(&self, state: &State) -> Vec<Bytes> {
        let mut keys = Vec::new();
        for (key, record) in &self.records {
            match state.get(key) {
                Ok(read) => assert_eq!(read.record.as_ref(), Some(record)),
                Err(StoreError::Damaged { .. }) => keys.push(key.clone()),
                Err(error) => panic!("{error}"),
            }
        }
        keys
    }

    fn is_refused(&self) -> bool {
        State::open(self.engine.clone(), SMALL_CACHE).is_err_and(|error| error.is_damage())
    }
}

#[test]
fn a_changed_or_lost_part_of_the_manifest_is_found_and_no_file_is_removed() {
    let filled = Filled::new();
    for (key, value) in filled.engine.range(b"", b"", usize::MAX).unwrap() {
        let store = |value: Option<&[u8]>| filled.engine.commit(vec![(key.to_vec(), value.map(Vec::from))]).unwrap();
        for at in (0..value.len()).filter(|at| value.len() < 2_000 || at % 97 == 0) {
            let mut flipped = value.to_vec();
            flipped[at] ^= 0x01;
            store(Some(&flipped));
            assert!(filled.is_refused(), "byte {at} of {key:?}");
        }
        for left in [None, Some(0), Some(value.len() - 1)] {
            store(left.map(|left| &value[..left]));
            assert!(filled.is_refused(), "{left:?} bytes of {key:?}");
        }
        store(Some(&value));
    }
    assert_eq!(contents(&open(&filled.engine).0), filled.records);
    fs::remove_file(filled.table()).unwrap();
    assert!(filled.is_refused() && files(filled.dir.path(), "values").len() == 1);
}

#[test]
fn any_lost_sector_of_a_table_is_repaired_at_the_start_or_after_a_scrub() {
    let filled = Filled::new();
    let whole = fs::read(filled.table()).unwrap();
    for at in (0..whole.len()).step_by(4096) {
        let mut bytes = whole.clone();
        bytes[at..at + 4096].fill(0);
        fs::write(filled.table(), bytes).unwrap();
        let (state, _writer) = open(&filled.engine);
        filled.unreadable(&state);
        let _ = state.scrub(b"", u64::MAX);
        state.repair_locally().unwrap();
        assert!(filled.unreadable(&state).is_empty() && state.damage().count() == 0, "byte {at}");
        assert!(fs::read(filled.table()).unwrap() == whole, "byte {at}");
    }
}

#[test]
fn a_table_that_is_deleted_under_a_running_node_is_written_again() {
    let mut filled = Filled::new();
    let (path, (state, mut writer)) = (filled.table(), open(&filled.engine));
    fs::remove_file(&path).unwrap();
    writer.apply_range(&[filled.tape.entry(write(2, vec![put("other", "new")]))]).unwrap();
    state.make_durable().unwrap();
    let records = contents(&state);
    drop((state, writer));
    assert_eq!(contents(&open(&filled.engine).0), records);
}

#[test]
fn a_write_over_a_damaged_record_waits_for_the_repair() {
    let mut filled = Filled::new();
    filled.flip(&[20]);
    let (state, mut writer) = open(&filled.engine);
    let (point, entries) = (state.point(), [filled.tape.entry(write(2, vec![put("k/000", "new")]))]);
    assert!(writer.apply_range(&entries).is_err_and(|error| error.is_damage()));
    assert_eq!(state.point(), point);
    state.repair_locally().unwrap();
    writer.rewind();
    assert_eq!(writer.apply_range(&entries).unwrap().outcomes, [Outcome::Written { index: 3 }]);
    assert_eq!(state.point().state_hash, recomputed(&contents(&state), &stored_sessions(&state)));
}

#[test]
fn two_distant_damages_are_beyond_repair_while_other_keys_are_read_and_written() {
    let mut filled = Filled::new();
    filled.flip(&[20, 20_100]);
    let (state, mut writer) = open(&filled.engine);
    let lost = filled.unreadable(&state);
    assert!((2..20).contains(&lost.len()), "{lost:?}");
    state.repair_locally().unwrap();
    assert!(state.damage().is_beyond_repair());
    for sequence in 2..10 {
        writer.apply_range(&[filled.tape.entry(write(sequence, vec![put("new", sequence.to_string())]))]).unwrap();
        assert_eq!(state.make_durable().unwrap(), filled.tape.last.index);
    }
    assert_eq!(state.get(b"new").unwrap().record.unwrap().value, "9");
    assert_eq!(filled.unreadable(&state), lost);
}

#[test]
fn a_lost_or_short_value_file_is_reported_and_repaired_only_by_the_right_bytes() {
    for left in [None, Some("short")] {
        let filled = Filled::new();
        let path = filled.dir.path().join("0000000001.values");
        left.map_or_else(|| fs::remove_file(&path), |left| fs::write(&path, left)).unwrap();
        let (state, writer) = open(&filled.engine);
        let (point, long) = (state.point(), Bytes::from_static(b"long"));
        state.scrub(b"", u64::MAX).unwrap();
        assert_eq!(state.damage().keys(), ["long"]);
        state.repair([(long.clone(), Record { mod_index: 2, value: vec![7; 20_000].into() })].into()).unwrap();
        assert_eq!(filled.unreadable(&state), ["long"]);
        state.repair([(long.clone(), filled.records[&long].clone())].into()).unwrap();
        assert_eq!((state.damage().count(), state.damage().take_repaired()), (0, 1));
        drop((state, writer));
        let (state, _writer) = open(&filled.engine);
        assert!(filled.unreadable(&state).is_empty() && state.point() == point);
    }
}
