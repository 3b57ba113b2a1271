//! Builds the tables of a new state from the records of a snapshot file, and verifies them.

use super::hash::{self, Digest, SESSIONS};
use super::meta::{Meta, Point};
use super::record::{Entry, Storage};
use super::record_writer::RecordWriter;
use super::runs::{Run, RunBuilder};
use super::selection::Selection;
use crate::limits::TABLE_BYTES;
use crate::store::StoreError;

/// Digests that are added up together.
const DIGESTS_MAX: usize = 32 * 1024;

/// Reason why records cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// They are out of order, or not those of the state.
    #[error("{0}")]
    Malformed(String),
    /// Errors of the engine or the files.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Sums up records, and stores them if it has a writer.
pub struct Importer {
    /// The state that the records claim to be.
    point: Point,
    selection: Selection,
    meta: Meta,
    /// Digests that are not in the sums yet, and their partition.
    digests: Vec<Digest>,
    partition: Vec<u8>,
    last_key: Vec<u8>,
    writer: Option<RecordWriter>,
    builder: RunBuilder,
    saved: Run,
}

impl Importer {
    /// Expects the records of the state at `point`. With the writer of an empty state, it stores those that the writer
    /// selects; without one, it verifies all.
    ///
    /// # Errors
    /// [`ImportError::Malformed`] if the point's partitions do not have its state hash.
    pub fn new(point: Point, writer: Option<RecordWriter>) -> Result<Self, ImportError> {
        if hash::state_hash(&point.partitions) != point.state_hash {
            return Err(ImportError::Malformed("its partitions do not have its state hash".to_owned()));
        }
        Ok(Self {
            point,
            selection: writer.as_ref().map(|writer| writer.selection.clone()).unwrap_or_default(),
            meta: Meta::default(),
            digests: Vec::new(),
            partition: Vec::new(),
            last_key: Vec::new(),
            builder: RunBuilder::with_capacity(if writer.is_some() { TABLE_BYTES } else { 0 }),
            saved: Run::new(),
            writer,
        })
    }

    /// The part of the store that it needs.
    pub fn selection(&self) -> &Selection {
        &self.selection
    }

    /// Adds the next record, in the order of keys.
    ///
    /// # Errors
    /// [`ImportError`].
    pub fn add(&mut self, key: &[u8], entry: Entry<'_>) -> Result<(), ImportError> {
        let problem = if *key <= self.last_key[..] {
            "records are out of order"
        } else if entry.mod_index > self.point.applied.index {
            "a record from after its index"
        } else if !self.point.partitions.contains_key(hash::partition_of(key)) {
            "a record of a partition that it does not list"
        } else if entry.place() == Some(Storage::Absent) && !self.selection.leaves_out_value(key) {
            "a record without its value"
        } else {
            key.clone_into(&mut self.last_key);
            return if self.selection.stores(key) { Ok(self.store(key, entry)?) } else { Ok(()) };
        };
        Err(ImportError::Malformed(problem.to_owned()))
    }

    fn store(&mut self, key: &[u8], entry: Entry<'_>) -> Result<(), StoreError> {
        let partition = hash::partition_of(key);
        if self.digests.len() >= DIGESTS_MAX || partition != self.partition {
            self.add_digests();
            partition.clone_into(&mut self.partition);
        }
        self.digests.push(hash::digest(key, entry));
        self.meta.count(key, entry);
        let Some(writer) = &mut self.writer else { return Ok(()) };
        self.builder.push(key, Some(writer.place(key, entry)?));
        if let Some(table) = self.builder.tables.pop() {
            self.saved.push(writer.save(&table)?);
        }
        Ok(())
    }

    fn add_digests(&mut self) {
        self.meta.sums.add_all(&self.partition, &self.digests);
        self.digests.clear();
    }

    /// Compares the hashes of the selected partitions with those of the point; with everything selected, its counts and
    /// this number of sessions, too.
    ///
    /// # Errors
    /// A description of what does not match.
    pub fn check(&mut self, sessions: u64) -> Result<(), String> {
        let counts = (self.meta.records, self.meta.record_bytes, self.meta.sessions);
        let expected = (self.point.records, self.point.record_bytes, sessions);
        if self.selection.kept.is_none() && counts != expected {
            return Err(format!("records, bytes and sessions are {counts:?}, its header says {expected:?}"));
        }
        self.add_digests();
        let found = self.meta.sums.partitions();
        let mut needed =
            self.point.partitions.iter().filter(|(name, _)| *name == SESSIONS || self.selection.verifies(name));
        match needed.find(|(name, hash)| found.get(*name) != Some(hash)) {
            Some((name, _)) => {
                Err(format!("the records of partition \"{}\" do not hash to its header's value", name.escape_ascii()))
            }
            None => Ok(()),
        }
    }

    /// Stores the rest, with the ids and members of `point`; returns the writer once everything is on disk.
    ///
    /// # Errors
    /// Errors of the engine or the files.
    pub fn finish(mut self, point: Point) -> Result<Option<RecordWriter>, StoreError> {
        let Some(mut writer) = self.writer else { return Ok(None) };
        self.saved.extend(self.builder.finish());
        writer.add_run(self.saved);
        writer.meta = Meta { applied: point.applied, store: point.store, membership: point.membership, ..self.meta };
        writer.commit()?;
        Ok(Some(writer))
    }
}
