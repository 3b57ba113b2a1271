//! Writes a state's files: flushes changes, merges runs, cleans value files, repairs. One thread does all of this, so a
//! value is never moved while its record is replaced.
//!
//! Cleaning: if the value files waste too much, the one with the smallest live share is read in steps. Each value that
//! its record still refers to is appended again, and a new run has the new locations. If damage keeps that from
//! reaching all live values, they are found through the tables instead.
//! Invariant: nothing counts before [`RecordWriter::commit`], which syncs new files, then the manifest, and then
//! removes the files that it no longer lists.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_runtime::{allocator, fs, simulation};

use super::damage::Damage;
use super::hash::Sums;
use super::meta::{Manifest, Meta};
use super::record::{Entry, Location, Record, Storage, Value};
use super::runs::{self, Layer, Merge, Run, RunBuilder};
use super::selection::Selection;
use super::sstable::{HashedKey, Table};
use super::sstable_file;
use super::stored::Tables;
use super::values::{Appender, Item, item_bytes};
use crate::limits::{CLEAN_STEP_BYTES, CLEANING_RESERVE_BYTES, RUN_BYTES_MIN, SALVAGED_KEYS, TABLE_BYTES};
use crate::store::{Engine, StoreError};

/// The only writer of an engine and its directory.
#[derive(Debug)]
pub struct RecordWriter {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) selection: Selection,
    pub(super) damage: Arc<Damage>,
    /// None without a directory.
    pub(super) appender: Option<Appender>,
    /// Describes the records in `layers`.
    pub(super) meta: Meta,
    /// The oldest first. Tables that were made since the last commit may be in memory.
    pub(super) layers: Vec<Layer>,
    /// The sums in the engine.
    saved_sums: Sums,
    /// Numbers of the files of tables.
    saved_tables: BTreeSet<u32>,
    next_table: u32,
    /// Bytes of the tables that were built since memory was last returned to the system.
    built_bytes: usize,
    /// The next item of the value file that is being cleaned.
    cleaning: Option<Location>,
    /// The damaged value file whose values are being moved, and the next key to examine for it.
    salvaging: Option<(u32, Vec<u8>)>,
    /// Damaged value files. Each is removed when its last damaged record is repaired or replaced.
    damaged: BTreeSet<u32>,
}

impl RecordWriter {
    /// Opens the state that an engine describes, and removes the files that were written after it. A new state gets
    /// this selection. An engine without a directory stores nothing, so its state is always new.
    ///
    /// # Errors
    /// Errors of the engine or the files; [`StoreError::Damaged`], [`StoreError::Older`] or [`StoreError::Newer`],
    /// after which nothing was removed.
    pub fn open(engine: Arc<dyn Engine>, selection: &Selection) -> Result<Self, StoreError> {
        let Manifest { meta, selection, layers: listed, value_files, .. } = Manifest::load(&*engine)?
            .unwrap_or_else(|| Manifest { selection: selection.clone(), ..Manifest::default() });
        let saved_tables: BTreeSet<u32> = listed.iter().flat_map(Layer::tables).map(|file| file.number).collect();
        let (damage, mut layers, mut appender) = (Arc::default(), Vec::new(), None);
        if let Some(dir) = engine.dir() {
            for layer in &listed {
                layers.push(layer.try_map(|file| sstable_file::open(dir, *file, &damage))?);
            }
            // An earlier process may have left the manifest in the kernel's cache.
            engine.make_durable()?;
            for number in sstable_file::numbers_in(dir, sstable_file::SUFFIX)? {
                if !saved_tables.contains(&number) {
                    fs::remove_file(sstable_file::path(dir, number))?;
                }
            }
            for number in sstable_file::numbers_in(dir, ".sst.new")? {
                fs::remove_file(sstable_file::path(dir, number).with_extension("sst.new"))?;
            }
            appender = Some(Appender::open(dir, value_files)?);
        }
        Ok(Self {
            next_table: saved_tables.last().map_or(1, |last| last + 1),
            saved_sums: meta.sums.clone(),
            engine,
            selection,
            damage,
            appender,
            meta,
            layers,
            saved_tables,
            built_bytes: 0,
            cleaning: None,
            salvaging: None,
            damaged: BTreeSet::new(),
        })
    }

    pub(super) fn meta(&self) -> &Meta {
        &self.meta
    }

    /// The records, for readers. Long values that were appended since the last commit cannot be read.
    pub(super) fn tables(&self) -> Arc<Tables> {
        let files = self.appender.as_ref().map(|appender| appender.files().clone()).unwrap_or_default();
        Arc::new(Tables { layers: self.layers.clone(), files, damage: self.damage.clone() })
    }

    /// Puts a long value that is in memory where it belongs; returns the entry for a table.
    pub(super) fn place<'a>(&mut self, key: &[u8], entry: Entry<'a>) -> Result<Entry<'a>, StoreError> {
        Ok(match (entry.place(), &mut self.appender) {
            (Some(Storage::Memory(_)), _) if self.selection.leaves_out_value(key) => entry.moved_to(Storage::Absent),
            (Some(Storage::Memory(value)), Some(appender)) => {
                entry.moved_to(Storage::File(appender.append(Item { key, value })?))
            }
            _ => entry,
        })
    }

    /// Counts the stored long value of a key as dead, if it has one. Must be followed by a run that hides it.
    fn release(&mut self, key: &[u8]) -> Result<(), StoreError> {
        // If the table is damaged, the value counts as live from now on: that only wastes space.
        if let Ok(Some(entry)) = runs::get_in_layers(&self.layers, HashedKey::new(key))
            && let Some((Storage::File(at), appender)) = entry.place().zip(self.appender.as_mut())
        {
            appender.release(at, item_bytes(key, entry.length()))?;
        }
        Ok(())
    }

    pub(super) fn add_run(&mut self, run: Run) {
        self.layers.extend((!run.is_empty()).then(|| Layer::of(run)));
    }

    /// Adds runs from memory, the oldest first, as one run. `replaced`: the keys whose long values they replace.
    pub(super) fn flush(&mut self, memory: &[Arc<Run>], replaced: Vec<Bytes>, meta: Meta) -> Result<(), StoreError> {
        BTreeSet::from_iter(replaced).iter().try_for_each(|key| self.release(key))?;
        let bytes = memory.iter().flat_map(|run| run.iter()).map(|table| table.bytes.len()).sum();
        let mut run = RunBuilder::with_capacity(bytes);
        let mut merge = Merge::new(memory.iter().rev().map(|run| (&run[..], &b""[..])))?;
        while let Some((key, entry)) = merge.next()? {
            if entry.is_some() || !self.layers.is_empty() {
                run.push(key, entry.map(|entry| self.place(key, entry)).transpose()?);
            }
        }
        self.add_run(run.finish());
        self.meta = meta;
        Ok(())
    }

    /// Replaces the long values of keys, each by a copy that has its hash; returns the keys for which that was so.
    fn rewrite<'k>(&mut self, copies: &'k BTreeMap<Bytes, Bytes>) -> Result<Vec<&'k Bytes>, StoreError> {
        let (layers, mut run, mut stored) = (self.layers.clone(), RunBuilder::with_capacity(0), Vec::new());
        for (key, copy) in copies {
            if let Ok(Some(entry)) = runs::get_in_layers(&layers, HashedKey::new(key))
                && entry.has_long_value(copy)
            {
                self.release(key)?;
                run.push(key, Some(self.place(key, entry.moved_to(Storage::Memory(copy)))?));
                stored.push(key);
            }
        }
        self.add_run(run.finish());
        Ok(stored)
    }

    /// Stores those of these copies whose hash the tables have for their key; returns their keys.
    pub(super) fn repair(&mut self, copies: BTreeMap<Bytes, Record>) -> Result<Vec<Bytes>, StoreError> {
        let copies = copies.into_iter().map(|(key, copy)| (key, copy.value)).collect();
        Ok(self.rewrite(&copies)?.into_iter().cloned().collect())
    }

    /// Repairs the tables that were reported as damaged, as far as their parity allows.
    pub(super) fn repair_tables(&mut self) -> Result<(), StoreError> {
        let Some(dir) = self.engine.dir() else { return Ok(()) };
        for number in self.damage.tables() {
            let tables = self.layers.iter_mut().flat_map(|layer| layer.inputs.iter_mut().chain([&mut layer.run]));
            let mut files = tables.flatten().filter_map(|table| Some((table.file()?, table)));
            let Some((file, table)) = files.find(|(file, _)| file.number == number) else {
                self.damage.clear_table(number, false);
                continue;
            };
            match sstable_file::repair(dir, file).and_then(|()| sstable_file::open(dir, file, &self.damage)) {
                Ok(repaired) => {
                    *table = repaired;
                    self.damage.clear_table(number, true);
                }
                Err(error) if error.is_damage() => self.damage.give_up(&error),
                // The disk may be full; there is another attempt.
                Err(error) => tracing::warn!(%error, number, "cannot replace a damaged table"),
            }
        }
        Ok(())
    }

    /// Has the disk room for this many bytes?
    fn has_room(&self, bytes: u64) -> bool {
        self.engine.dir().is_none_or(|dir| fs::free_bytes(dir).is_ok_and(|free| free >= bytes))
    }

    /// Begins a merge of the newest runs if one is due. None reaches past another merge, or a damaged table.
    fn plan_merge(&mut self, is_calm: bool, is_damaged: impl Fn(&Layer) -> bool) {
        let free = self.layers.iter().rev().take_while(|layer| layer.inputs.is_empty() && !is_damaged(layer));
        let least = if simulation::is_on() { 0 } else { RUN_BYTES_MIN };
        let sizes: Vec<usize> = free.map(|layer| runs::size(&layer.run).max(least)).collect();
        let entries: u64 = self.layers.iter().flat_map(Layer::tables).map(|table| u64::from(table.index.entries)).sum();
        // Replaced and deleted records take more than a quarter of the entries.
        let is_wasteful =
            sizes.len() == self.layers.len() && 3 * entries > 4 * (self.meta.records + self.meta.sessions);
        let due = if is_wasteful { sizes.len() } else { runs::due(sizes.into_iter(), is_calm) };
        if due > 1 {
            let inputs = self.layers.split_off(self.layers.len() - due).into_iter().rev().map(|layer| layer.run);
            self.layers.push(Layer::merging(inputs.collect()));
        }
    }

    /// Does one step of the newest merge; returns whether there was anything to do.
    pub(super) fn merge(&mut self, is_calm: bool) -> bool {
        let damaged = self.damage.tables();
        let is_damaged =
            |layer: &Layer| layer.tables().any(|table| table.file().is_some_and(|file| damaged.contains(&file.number)));
        self.plan_merge(is_calm, is_damaged);
        let merging = self.layers.iter().rposition(|layer| !layer.inputs.is_empty() && !is_damaged(layer));
        let Some(n) = merging else { return false };
        let bytes = self.layers[n].inputs.iter().map(|run| runs::size(run)).sum::<usize>().min(TABLE_BYTES);
        // A damaged table was reported; the merge continues after its repair.
        let is_done = self.has_room(3 * bytes as u64) && self.layers[n].merge_step(n == 0).is_ok();
        self.layers.retain(|layer| layer.tables().next().is_some());
        is_done
    }

    /// The table in a file; the same one if it has a file, or if there is no directory.
    pub(super) fn save(&mut self, table: &Arc<Table>) -> Result<Arc<Table>, StoreError> {
        let Some(dir) = self.engine.dir().filter(|_| table.file.is_none()) else { return Ok(table.clone()) };
        while self.saved_tables.contains(&self.next_table) {
            self.next_table = self.next_table.wrapping_add(1);
        }
        self.saved_tables.insert(self.next_table);
        self.built_bytes += table.size;
        let saved = sstable_file::save(dir, self.next_table, table, &self.damage)?;
        self.next_table = self.next_table.wrapping_add(1);
        Ok(saved)
    }

    /// Writes the files of tables again that somebody has deleted: their mappings still have the bytes.
    pub(super) fn restore_deleted(&self) {
        let Some(dir) = self.engine.dir() else { return };
        let Ok(found) = sstable_file::numbers_in(dir, sstable_file::SUFFIX).map(BTreeSet::from_iter) else { return };
        for table in self.layers.iter().flat_map(Layer::tables) {
            if let Some(file) = table.file().filter(|file| !found.contains(&file.number)) {
                let result = sstable_file::restore(dir, file, table);
                tracing::error!(number = file.number, ?result, "the file of a table was deleted: writing it again");
            }
        }
    }

    /// Returns the memory of large merges to the system.
    pub(super) fn rest(&mut self) {
        if self.built_bytes >= TABLE_BYTES {
            self.built_bytes = 0;
            allocator::give_back();
        }
    }

    /// Returns once the state is on disk. Nothing may be written after an error.
    pub(super) fn commit(&mut self) -> Result<(), StoreError> {
        let engine = self.engine.clone();
        let Some((dir, appender)) = engine.dir().zip(self.appender.as_mut()) else { return Ok(()) };
        let (value_files, mut unused) = appender.seal()?;
        let mut layers = Vec::new();
        for n in 0..self.layers.len() {
            self.layers[n] = self.layers[n].clone().try_map(|table| self.save(table))?;
            layers.push(self.layers[n].try_map(|table| Ok::<_, StoreError>(table.file().expect("just saved")))?);
        }
        if !simulation::is_planted("table-name-not-synced") {
            fs::sync_dir(dir)?;
        }
        let listed = layers.iter().flat_map(Layer::tables).map(|file| file.number).collect();
        let (state_hash, selection) = (self.meta.point().state_hash, self.selection.clone());
        let manifest = Manifest { meta: self.meta.clone(), state_hash, selection, layers, value_files };
        engine.commit(manifest.batch(&self.saved_sums)?)?;
        engine.make_durable()?;
        self.saved_sums = manifest.meta.sums;
        unused.extend(self.saved_tables.difference(&listed).map(|number| sstable_file::path(dir, *number)));
        self.saved_tables = listed;
        unused.iter().try_for_each(|path| remove(path))
    }

    /// Has the disk room for the live values of this file?
    fn has_room_for(&self, file: u32) -> bool {
        let usage = self.appender.as_ref().and_then(|appender| appender.usage(file)).unwrap_or_default();
        self.has_room(u64::from(usage.live) + CLEANING_RESERVE_BYTES)
    }

    /// Cleans up to [`CLEAN_STEP_BYTES`] of one value file; returns whether there was anything to do. A damaged file is
    /// no error: its intact values are moved, and the others reported.
    pub(super) fn clean(&mut self) -> Result<bool, StoreError> {
        let Some(appender) = self.appender.as_ref().filter(|_| self.damage.tables().is_empty()) else {
            return Ok(false);
        };
        if let Some((file, from)) = self.salvaging.clone() {
            return if self.has_room_for(file) { self.salvage(file, &from) } else { Ok(false) };
        }
        let begin =
            || Some(Location { file: appender.most_wasteful(|file| !self.damaged.contains(&file))?, offset: 0 });
        let from = self.cleaning.filter(|at| appender.usage(at.file).is_some()).or_else(begin);
        let Some(from) = from.filter(|at| self.has_room_for(at.file)) else { return Ok(false) };
        let (bytes, path) = (appender.usage(from.file).unwrap_or_default().bytes, appender.files().path(from.file));
        // An unreadable sector is damage, too. As an error, it would end every process that opens this state.
        let step = appender.files().read(from, (bytes - from.offset).min(CLEAN_STEP_BYTES));
        let step = Bytes::from(step.ok().flatten().unwrap_or_default());
        let (mut rest, mut at, mut live) = (&step[..], from, BTreeMap::new());
        while let Some(item) = Item::parse(rest) {
            let Ok(entry) = runs::get_in_layers(&self.layers, HashedKey::new(item.key)) else { return Ok(false) };
            if entry.and_then(|entry| entry.place()) == Some(Storage::File(at)) {
                live.insert(step.slice_ref(item.key), step.slice_ref(item.value));
            }
            rest = &rest[item.bytes() as usize..];
            at.offset += item.bytes();
        }
        self.rewrite(&live)?;
        self.cleaning = None;
        if self.appender.as_ref().and_then(|appender| appender.usage(from.file)).is_none_or(|usage| usage.live == 0) {
            tracing::debug!(file = from.file, "value file cleaned");
        } else if at != from && at.offset < bytes {
            self.cleaning = Some(at);
        } else {
            tracing::error!(path = %path.display(), "a value file is damaged: moving its intact values");
            self.salvaging = Some((from.file, Vec::new()));
            self.damaged.insert(from.file);
        }
        Ok(true)
    }

    /// Moves the values of some records, from the key `from` on, out of a damaged file.
    fn salvage(&mut self, file: u32, from: &[u8]) -> Result<bool, StoreError> {
        let (tables, mut intact) = (self.tables(), BTreeMap::new());
        let mut collect = || {
            let (mut merge, mut keys, mut bytes) = (Merge::new(runs::sources(&tables.layers, from))?, 0, 0);
            while let Some((key, entry)) = merge.next()? {
                if keys >= SALVAGED_KEYS || bytes >= CLEAN_STEP_BYTES {
                    return Ok(Some(key.to_vec()));
                }
                keys += 1;
                if let Some(entry @ Entry { value: Value::Long { place: Storage::File(at), length, .. }, .. }) = entry
                    && at.file == file
                    && let Ok(value) = tables.value(key, entry)
                {
                    bytes += length;
                    intact.insert(Bytes::copy_from_slice(key), value);
                }
            }
            Ok::<_, StoreError>(None)
        };
        let Ok(next) = collect() else { return Ok(false) };
        self.salvaging = next.map(|next| (file, next));
        self.rewrite(&intact).map(|_| true)
    }
}

fn remove(path: &Path) -> Result<(), StoreError> {
    Ok(crate::files::unless_missing(fs::remove_file(path))?)
}
