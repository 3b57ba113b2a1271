//! Sorted runs of tables, and their merging (size-tiered compaction of a log-structured merge tree).
//!
//! A run is a list of tables whose keys follow each other. A newer run hides the entries of older ones. A merge
//! replaces the newest runs by one, a table at a time, and frees their tables as it passes them. So it needs little
//! memory and disk space, delays no flush for long, and continues after a restart.

use std::cmp::Ordering;
use std::sync::{Arc, OnceLock};

use cinnabar_runtime::simulation;
use serde::{Deserialize, Serialize};

use super::record::Entry;
use super::sstable::{Builder, Cursor, HashedKey, Table};
use crate::limits::{SIMULATED_TABLE_BYTES, TABLE_BYTES};
use crate::store::StoreError;

/// Tables in the order of their keys.
pub type Run<T = Arc<Table>> = Vec<T>;

/// Bytes of a run, with the long values that it has in memory.
pub fn size(run: &[Arc<Table>]) -> usize {
    run.iter().map(|table| table.size).sum()
}

/// Looks a key up in a run, as [`Table::get`] does.
#[inline]
pub fn get<'a>(run: &'a [Arc<Table>], key: HashedKey<'_>) -> Result<Option<Option<Entry<'a>>>, StoreError> {
    table_for(run, key.bytes).map_or(Ok(None), |table| table.get(key))
}

/// The only table of a run that can have this key.
#[inline]
pub fn table_for<'a>(run: &'a [Arc<Table>], key: &[u8]) -> Option<&'a Table> {
    let (_, before_last) = run.split_last()?;
    Some(&run[before_last.partition_point(|table| table.index.last_key[..] < *key)])
}

/// The last keys of a run's tables in a few cache lines: their common prefix, and the next 8 bytes of each. A search of
/// the tables themselves waits for the memory twice at each step.
#[derive(Debug, Clone)]
struct LastKeys {
    prefix: Vec<u8>,
    /// Without the last table, which gets all greater keys.
    words: Vec<u64>,
}

/// The first 8 bytes, padded with zeros. A smaller key never has a greater word.
#[inline]
fn word(key: &[u8]) -> u64 {
    let padded = || std::array::from_fn(|n| key.get(n).copied().unwrap_or(0));
    u64::from_be_bytes(key.first_chunk().copied().unwrap_or_else(padded))
}

impl LastKeys {
    fn of(run: &[Arc<Table>]) -> Self {
        let keys: Vec<&[u8]> = run[..run.len().saturating_sub(1)].iter().map(|t| &t.index.last_key[..]).collect();
        let (first, last) = keys.first().copied().zip(keys.last().copied()).unwrap_or_default();
        let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
        Self { prefix: first[..common].to_vec(), words: keys.iter().map(|key| word(&key[common..])).collect() }
    }

    /// As [`table_for`], in the run that it was made of.
    #[inline]
    fn table_for<'a>(&self, run: &'a [Arc<Table>], key: &[u8]) -> Option<&'a Table> {
        let Some(rest) = key.strip_prefix(&self.prefix[..]) else {
            return if *key < self.prefix[..] { run.first() } else { run.last() }.map(Arc::as_ref);
        };
        let word = word(rest);
        let first = self.words.partition_point(|other| *other < word);
        let is_tie = self.words.get(first) == Some(&word);
        let last = if is_tie { self.words.partition_point(|other| *other <= word) } else { first };
        table_for(run.get(first..=last)?, key)
    }
}

/// Size at which a table is closed, in bytes.
pub fn table_bytes() -> usize {
    if simulation::is_on() { SIMULATED_TABLE_BYTES } else { TABLE_BYTES }
}

/// One run, or several while they are merged into one.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Layer<T = Arc<Table>> {
    /// The run; during a merge, its keys before `from`.
    pub run: Run<T>,
    /// The first key that is not merged yet. Smaller keys in `inputs` do not count.
    pub from: Vec<u8>,
    /// The runs that are being merged, the newest first.
    pub inputs: Vec<Run<T>>,
    /// Of `run`, from its first search on.
    #[serde(skip)]
    last_keys: OnceLock<LastKeys>,
}

impl<T> Layer<T> {
    /// A layer of one run.
    pub fn of(run: Run<T>) -> Self {
        Self { run, from: Vec::new(), inputs: Vec::new(), last_keys: OnceLock::new() }
    }

    /// A layer that begins to merge these runs, of which the newest is the first.
    pub fn merging(inputs: Vec<Run<T>>) -> Self {
        Self { inputs, ..Self::of(Run::new()) }
    }

    /// All its tables.
    pub fn tables(&self) -> impl Iterator<Item = &T> {
        self.run.iter().chain(self.inputs.iter().flatten())
    }

    /// The same layer with each table converted.
    pub fn try_map<U, E>(&self, mut convert: impl FnMut(&T) -> Result<U, E>) -> Result<Layer<U>, E> {
        let mut map = |run: &Run<T>| run.iter().map(&mut convert).collect::<Result<Run<U>, E>>();
        let run = map(&self.run)?;
        let inputs = self.inputs.iter().map(map).collect::<Result<_, E>>()?;
        Ok(Layer { from: self.from.clone(), inputs, ..Layer::of(run) })
    }
}

impl Layer {
    /// Looks a key up, as [`Table::get`] does.
    #[inline]
    pub fn get(&self, key: HashedKey<'_>) -> Result<Option<Option<Entry<'_>>>, StoreError> {
        for table in self.tables_for(key.bytes) {
            if let found @ Some(_) = table.get(key)? {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// The tables that can have this key, the newest first.
    #[inline]
    pub fn tables_for<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a Table> {
        let (merged, inputs) = if self.inputs.is_empty() || *key < self.from[..] {
            (self.last_keys.get_or_init(|| LastKeys::of(&self.run)).table_for(&self.run, key), &[][..])
        } else {
            (None, &self.inputs[..])
        };
        merged.into_iter().chain(inputs.iter().filter_map(move |run| table_for(run, key)))
    }

    /// Merges the keys of one more table. In the oldest layer, deletions have nothing to hide, and are dropped.
    pub fn merge_step(&mut self, is_oldest: bool) -> Result<(), StoreError> {
        let is_oldest = is_oldest || simulation::is_planted("deletion-dropped");
        let mut builder = Builder::with_capacity(self.inputs.iter().map(|run| size(run)).sum());
        let mut merge = Merge::new(self.inputs.iter().map(|run| (&run[..], &self.from[..])))?;
        let full = table_bytes();
        let mut keys = 0;
        let from = loop {
            keys += 1;
            match merge.next()? {
                None => break None,
                // Dropped deletions fill no table.
                Some((key, _)) if builder.bytes() >= full || keys > full / 8 => break Some(key.to_vec()),
                Some((_, None)) if is_oldest => {}
                Some((key, entry)) => builder.push(key, entry),
            }
        };
        self.run.extend(builder.finish());
        self.last_keys.take();
        for run in &mut self.inputs {
            run.retain(|table| from.as_ref().is_some_and(|from| table.index.last_key >= *from));
        }
        self.inputs.retain(|run| !run.is_empty());
        self.from = from.unwrap_or_default();
        Ok(())
    }
}

/// Looks a key up in layers, of which the oldest is the first.
#[inline]
pub fn get_in_layers<'a>(layers: &'a [Layer], key: HashedKey<'_>) -> Result<Option<Entry<'a>>, StoreError> {
    for layer in layers.iter().rev() {
        if let Some(entry) = layer.get(key)? {
            return Ok(entry);
        }
    }
    Ok(None)
}

/// The runs of layers, the newest first, each with its first key that counts from `from` on.
pub fn sources<'a: 'b, 'b>(layers: &'a [Layer], from: &'b [u8]) -> impl Iterator<Item = (&'a [Arc<Table>], &'b [u8])> {
    layers.iter().rev().flat_map(move |layer| {
        let inputs = layer.inputs.iter().map(move |run| (&run[..], from.max(&layer.from[..])));
        inputs.chain([(&layer.run[..], from)])
    })
}

/// Number of the newest runs that are due for a merge, or 0. `sizes` are their bytes, the newest first.
///
/// Under load, about six runs of one size become one, so a record is rewritten once for each factor of six in the
/// size of the store. Without load, a run stays apart only if it has four times the size of all newer ones: a lookup
/// then visits few runs.
pub fn due(sizes: impl Iterator<Item = usize>, is_calm: bool) -> usize {
    let (mut newer, mut due) = (0, 0);
    for (n, size) in sizes.enumerate() {
        if n > 0 && if is_calm { size <= 4 * newer } else { 9 * size <= 2 * newer } {
            due = n + 1;
        }
        newer += size;
    }
    due
}

/// Builds a run in memory.
#[derive(Debug)]
pub struct RunBuilder {
    /// The tables that are complete.
    pub tables: Run,
    builder: Builder,
    full: usize,
}

impl RunBuilder {
    /// Reserves memory for about this many bytes.
    pub fn with_capacity(bytes: usize) -> Self {
        Self { tables: Run::new(), builder: Builder::with_capacity(bytes), full: table_bytes() }
    }

    /// Adds an entry, or none for a deletion. Keys must ascend.
    pub fn push(&mut self, key: &[u8], entry: Option<Entry<'_>>) {
        if self.builder.bytes() >= self.full {
            self.tables.extend(std::mem::replace(&mut self.builder, Builder::with_capacity(self.full)).finish());
        }
        self.builder.push(key, entry);
    }

    /// The run.
    pub fn finish(mut self) -> Run {
        self.tables.extend(self.builder.finish());
        self.tables
    }
}

/// A key and its entry; none for a deletion.
pub type Item<'a, 'k> = (&'k [u8], Option<Entry<'a>>);

/// The keys of several runs in order, each once, with its newest entry.
#[derive(Debug)]
pub struct Merge<'a> {
    /// The newest first.
    cursors: Vec<Cursor<'a>>,
    /// The cursors that are at the key which was returned last.
    used: Vec<usize>,
}

impl<'a> Merge<'a> {
    /// Merges runs, of which the newest is the first, each from a key on.
    pub fn new<'b>(runs: impl Iterator<Item = (&'a [Arc<Table>], &'b [u8])>) -> Result<Self, StoreError> {
        let cursors = runs.filter_map(|(run, from)| Cursor::seek(run, from).transpose());
        Ok(Self { cursors: cursors.collect::<Result<_, _>>()?, used: Vec::new() })
    }

    /// The next key. After an error, the merge must not be used.
    pub fn next(&mut self) -> Result<Option<Item<'a, '_>>, StoreError> {
        while let Some(n) = self.used.pop() {
            if !self.cursors[n].advance()? {
                self.cursors.remove(n);
            }
        }
        let Some((mut least, others)) = self.cursors.split_first() else { return Ok(None) };
        self.used.push(0);
        for (n, cursor) in (1..).zip(others) {
            match cursor.key.cmp(&least.key) {
                Ordering::Greater => continue,
                Ordering::Equal => {}
                Ordering::Less => {
                    self.used.clear();
                    least = cursor;
                }
            }
            self.used.push(n);
        }
        Ok(Some((&least.key, least.entry)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    /// Keys that are often prefixes of each other, and often equal in their first 8 bytes.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        (0..12usize, vec(0..3u8, 1..4)).prop_map(|(ones, rest)| [vec![1; ones], rest].concat())
    }

    proptest! {
        #[test]
        fn the_list_of_last_keys_finds_the_same_table(stored in btree_set(key(), 0..8), wanted in vec(key(), 40)) {
            let table = |key: &Vec<u8>| {
                let mut builder = Builder::with_capacity(0);
                builder.push(key, None);
                builder.finish()
            };
            let run: Run = stored.iter().filter_map(table).collect();
            let last_keys = LastKeys::of(&run);
            for key in wanted.iter().chain(&stored) {
                let found = [last_keys.table_for(&run, key), table_for(&run, key)];
                let [fast, slow] = found.map(|table| table.map(std::ptr::from_ref));
                prop_assert_eq!(fast, slow, "{:?}", key);
            }
        }
    }
}
