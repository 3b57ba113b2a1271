//! A writer of files without its thread, so that a test chooses each step; and the records that it must have.

use std::rc::Rc;

use cinnabar_runtime::simulation;

use super::super::runs::{Merge, RunBuilder};
use super::super::stored::Tables;
use super::super::values::item_bytes;
use super::*;
use crate::limits::INLINE_BYTES_MAX;

/// Size at which a value file is closed.
pub const FILE_BYTES: u32 = 8 * 1024;

struct RealDisk;

impl simulation::Machine for RealDisk {
    fn exited(&self, _: i32) {}
}

/// This thread builds the small tables of a simulation for as long as the result exists.
pub fn small_tables() -> impl Sized {
    simulation::enter(Rc::new(RealDisk))
}

pub struct Scene {
    pub writer: RecordWriter,
    pub model: BTreeMap<u32, Record>,
    index: u64,
}

impl Scene {
    pub fn open(engine: &Arc<dyn Engine>) -> Self {
        let mut writer = RecordWriter::open(engine.clone(), &Selection::default()).unwrap();
        if let Some(appender) = &mut writer.appender {
            appender.file_bytes_min = FILE_BYTES;
        }
        Self { writer, model: BTreeMap::new(), index: 0 }
    }

    /// Drops whatever was not committed.
    pub fn reopened(self, engine: &Arc<dyn Engine>) -> Self {
        let Self { writer, model, index } = self;
        drop(writer);
        Self { model, index, ..Self::open(engine) }
    }

    /// Adds one run: keys, each with the length of its new value, or none to delete it.
    pub fn flush(&mut self, changes: impl IntoIterator<Item = (u32, Option<usize>)>) {
        self.index += 1;
        let (mut run, mut replaced) = (RunBuilder::with_capacity(0), Vec::new());
        for (n, length) in BTreeMap::from_iter(changes) {
            let (key, fill) = (n.to_be_bytes(), (u64::from(n) + self.index) as u8);
            if self.model.remove(&n).is_some_and(|old| old.value.len() > INLINE_BYTES_MAX) {
                replaced.push(Bytes::copy_from_slice(&key));
            }
            let Some(length) = length else {
                run.push(&key, None);
                continue;
            };
            let new = Record { mod_index: self.index, value: vec![fill; length].into() };
            run.push(&key, Some(record::Entry::of(&new, &mut [0; 32])));
            self.model.insert(n, new);
        }
        let meta = Meta { records: self.model.len() as u64, ..Meta::default() };
        self.writer.flush(&[Arc::new(run.finish())], replaced, meta).unwrap();
    }

    pub fn commit(&mut self, changes: impl IntoIterator<Item = (u32, Option<usize>)>) {
        self.flush(changes);
        self.writer.commit().unwrap();
    }

    /// Cleans and merges until nothing is due, and commits.
    pub fn settle(&mut self) {
        while self.writer.clean().unwrap() || self.writer.merge(false) {}
        self.writer.commit().unwrap();
    }

    pub fn is_merging(&self) -> bool {
        self.writer.layers.iter().any(|layer| !layer.from.is_empty())
    }

    /// Checks all records, and the live bytes in the manifest; returns those.
    pub fn check(&self) -> u64 {
        check(&self.writer.tables(), &self.model);
        let lengths = self.model.values().map(|record| record.value.len()).filter(|length| *length > INLINE_BYTES_MAX);
        let live: u32 = lengths.map(|length| item_bytes(&[0; 4], length)).sum();
        if let Some(manifest) = Manifest::load(&*self.writer.engine).unwrap() {
            assert_eq!(manifest.value_files.values().map(|usage| usage.live).sum::<u32>(), live);
        }
        live.into()
    }
}

/// Lookups and a scan find these records, and no others.
pub fn check(tables: &Tables, model: &BTreeMap<u32, Record>) {
    for n in 0..model.last_key_value().map_or(0, |(last, _)| *last) + 10 {
        assert_eq!(tables.read(&n.to_be_bytes()).unwrap().as_ref(), model.get(&n), "{n}");
    }
    let (mut merge, mut found) = (Merge::new(runs::sources(&tables.layers, b"")).unwrap(), Vec::new());
    while let Some((key, entry)) = merge.next().unwrap() {
        found.extend(entry.map(|entry| (u32::from_be_bytes(key.try_into().unwrap()), entry.mod_index)));
    }
    assert_eq!(found, model.iter().map(|(n, record)| (*n, record.mod_index)).collect::<Vec<_>>());
}
