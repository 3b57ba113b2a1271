//! A table answers as an ordered map does; with damage it answers right or not at all; its parity restores its file.

use std::fs;

use proptest::prelude::*;
use xxhash_rust::xxh3::xxh3_64;

use super::super::sstable::{Builder, Cursor, HashedKey, Table, TableFile};
use super::*;
use crate::limits::{INLINE_BYTES_MAX, STORED_KEY_BYTES_MAX};

/// Keys with their values; none for a deletion.
type Model = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

fn entry(value: &Option<Vec<u8>>) -> Option<record::Entry<'_>> {
    value
        .as_deref()
        .map(|value| record::Entry { mod_index: u64::MAX >> (value.len() % 64), value: Value::Inline(value) })
}

fn build(model: &Model) -> Arc<Table> {
    let mut builder = Builder::default();
    model.iter().for_each(|(key, value)| builder.push(key, entry(value)));
    builder.finish().unwrap()
}

fn numbered(count: u32) -> Model {
    (0..count).map(|n| (format!("key/{n:04}").into_bytes(), (n % 9 != 8).then(|| vec![n as u8; 40]))).collect()
}

/// Looks a key up, and reads up to `count` entries from it on; panics on a wrong answer.
fn ask(table: &Arc<Table>, model: &Model, key: &[u8], count: usize) -> Result<(), StoreError> {
    assert_eq!(table.get(HashedKey::new(key))?, model.get(key).map(entry), "{key:?}");
    let mut cursor = Cursor::seek(std::slice::from_ref(table), key)?;
    let mut expected = model.range(key.to_vec()..).map(|(key, value)| (key, entry(value)));
    for _ in 0..count {
        assert_eq!(cursor.as_ref().map(|cursor| (&cursor.key, cursor.entry)), expected.next(), "from {key:?}");
        let Some(present) = &mut cursor else { break };
        if !present.advance()? {
            cursor = None;
        }
    }
    Ok(())
}

/// Many of these are prefixes of each other.
fn a_key() -> impl Strategy<Value = Vec<u8>> {
    let end = || proptest::collection::vec(prop_oneof![Just(0u8), Just(1u8), Just(0xffu8)], 1..6);
    let long = end().prop_map(|end| [vec![1; STORED_KEY_BYTES_MAX - 5], end].concat());
    prop_oneof![3 => end(), 1 => long, 1 => proptest::collection::vec(any::<u8>(), 1..20)]
}

fn a_value() -> impl Strategy<Value = Option<Vec<u8>>> {
    proptest::option::of(prop_oneof![0..30usize, Just(INLINE_BYTES_MAX)].prop_map(|length| vec![0xab; length]))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn a_table_is_an_ordered_map(
        model in proptest::collection::btree_map(a_key(), a_value(), 1..300),
        others in proptest::collection::vec(a_key(), 40),
    ) {
        let table = build(&model);
        ask(&table, &model, b"", usize::MAX).unwrap();
        model.keys().chain(&others).for_each(|key| ask(&table, &model, key, 3).unwrap());
    }
}

#[test]
fn keys_that_were_chosen_for_one_bucket_are_found_by_their_order() {
    // Their buckets have room for 60.
    let colliding = (0u32..).map(|n| n.to_be_bytes().to_vec()).filter(|key| xxh3_64(key) >> 57 == 0);
    let keys: Vec<_> = colliding.take(1_000).collect();
    let model: Model = keys.iter().skip(1).step_by(2).map(|key| (key.clone(), Some(vec![1; 100]))).collect();
    let table = build(&model);
    keys.iter().for_each(|key| ask(&table, &model, key, 1).unwrap());
}

#[test]
fn a_flipped_byte_never_gives_a_wrong_answer_or_hides_a_key() {
    let (all, mut model) = (numbered(30), numbered(30));
    model.retain(|key, _| !key.ends_with(b"5"));
    let (table, mut found) = (build(&model), 0);
    for at in 0..table.bytes.len() {
        let (mut bytes, damage) = (table.bytes.to_vec(), Arc::<Damage>::default());
        bytes[at] ^= 1 << (at % 8);
        let file = TableFile { number: 1, bytes: bytes.len() as u32, checksum: 0 };
        let flipped = Arc::new(Table::in_file(bytes.into(), table.index.clone(), file, damage.clone()));
        let errors: Vec<_> = all.keys().filter_map(|key| ask(&flipped, &model, key, 2).err()).collect();
        assert!(errors.iter().all(StoreError::is_damage));
        assert_eq!(damage.count(), usize::from(!errors.is_empty()), "byte {at}");
        found += damage.count();
    }
    assert!(found > table.bytes.len() * 8 / 10, "only padding is never read");
}

#[test]
fn the_parity_restores_a_bit_a_sector_or_the_end_of_a_table_of_any_size() {
    let (dir, damage) = (tempfile::tempdir().unwrap(), Arc::<Damage>::default());
    let path = sstable_file::path(dir.path(), 1);
    for count in [1, 50, 85, 130, 500] {
        let model = numbered(count);
        let file = sstable_file::save(dir.path(), 1, &build(&model), &damage).unwrap().file().unwrap();
        let whole = fs::read(&path).unwrap();
        let changed = |change: &dyn Fn(&mut [u8])| {
            let mut bytes = whole.clone();
            change(&mut bytes);
            bytes
        };
        let mut cases = vec![whole[..whole.len() - 4096].to_vec()];
        let places = [0, file.bytes as usize - 9, file.bytes as usize - 1, whole.len() - 1];
        cases.extend(places.map(|at| changed(&|bytes| bytes[at] ^= 0x10)));
        cases.extend((0..whole.len()).step_by(4096).map(|at| changed(&|bytes| bytes[at..at + 4096].fill(0))));
        for (n, case) in cases.iter().enumerate().filter(|(_, case)| **case != whole) {
            fs::write(&path, case).unwrap();
            assert!(sstable_file::check(dir.path(), file).is_err_and(|error| error.is_damage()), "{count} {n}");
            // Opening repairs the file if it needs to.
            let opened = sstable_file::open(dir.path(), file, &damage).unwrap();
            assert!(ask(&opened, &model, b"", usize::MAX).err().is_none_or(|error| error.is_damage()));
            sstable_file::repair(dir.path(), file).unwrap();
            assert!(fs::read(&path).unwrap() == whole, "{count} {n}");
        }
    }
}
