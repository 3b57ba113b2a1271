//! The applied state of one node: live records, sessions, and the log point that they belong to.
//!
//! Flow of a committed range of entries: [`StateWriter::stage`] computes its changes as a sorted table in memory
//! (`state/sstable.rs`), and the state hash after it; a replica compares that hash with the signed one;
//! [`StateWriter::commit`] makes a new [`Snapshot`] readable; the flusher (`state/flusher.rs`) writes tables and long
//! values (`state/values.rs`) to files, merges them (`state/runs.rs`), and lists them in the engine.
//!
//! Invariant: a reader sees exactly the state after some applied entry, and waits for no writer. The engine describes
//! an earlier or the same such state.

mod apply;
mod damage;
mod flusher;
#[doc(hidden)]
pub mod fuzz;
pub mod hash;
mod import;
mod meta;
pub mod namespace;
mod record;
mod record_writer;
mod repair;
mod runs;
pub mod scan;
mod selection;
mod sessions;
mod snapshot;
mod sstable;
mod sstable_file;
mod stored;
mod values;
mod varint;

#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::Guard;
use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use serde::{Deserialize, Serialize};

pub use apply::{Rejection, StateWriter};
pub use damage::Damage;
use flusher::Flusher;
pub use import::{ImportError, Importer};
#[cfg(test)]
pub(crate) use meta::MANIFEST_BYTES_MAX;
pub use meta::Point;
use namespace::Namespaces;
pub use record::{Entry, Record, Storage, Value, ValueHash};
pub use record_writer::RecordWriter;
pub use selection::Selection;
pub use sessions::session_of;
pub use snapshot::Snapshot;
pub use values::Item;

use crate::store::{Engine, StoreError};

/// Result of applying an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// No result: a blank entry, a membership, a genesis.
    Done {
        /// Log index.
        index: u64,
    },
    /// The write was applied.
    Written {
        /// Log index.
        index: u64,
    },
    /// A condition did not hold; nothing was written.
    Unmet {
        /// Log index.
        index: u64,
        /// Position of the condition.
        condition: u32,
        /// `mod_index` of its key, 0 if the key does not exist.
        actual: u64,
    },
    /// The command was refused, in the same way on every node.
    Refused {
        /// Log index.
        index: u64,
        /// Reason of the rejection.
        rejection: Rejection,
    },
}

/// One change of one key, as watches report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// Its new value, or none if it was deleted.
    pub value: Option<Bytes>,
}

/// The changes of one entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// Log index.
    pub index: u64,
    /// In the order of the entry's operations, each key once.
    pub changes: Vec<Change>,
}

/// Weighs a cached value by its bytes and the cache's overhead.
#[derive(Debug, Clone, Copy)]
struct Weigher;

/// Approximate overhead of the cache for an entry, in bytes.
const CACHE_ENTRY_BYTES: u64 = 152;
/// Mean size of an entry, in bytes, from which the cache's number of entries is computed.
const CACHE_ENTRY_BYTES_MEAN: u64 = 4096;

impl quick_cache::Weighter<ValueHash, Bytes> for Weigher {
    fn weight(&self, _: &ValueHash, value: &Bytes) -> u64 {
        value.len() as u64 + CACHE_ENTRY_BYTES
    }
}

/// Has some of the values that a state in cache mode leaves out.
pub trait ValueSource: Send + Sync + std::fmt::Debug {
    /// The value with this hash, if it is on this machine. The caller verifies it.
    fn get(&self, hash: &ValueHash) -> Option<Bytes>;

    /// Counts a read of such a value that was answered, from this source or from the memory in front of it.
    fn note_hit(&self, hash: &ValueHash);
}

/// Result of reading a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Read {
    /// The record, if there is one.
    pub record: Option<Record>,
    /// A log index at which this was the result.
    pub applied_index: u64,
}

/// The readable state. Shared by readers, the writer and the flusher.
#[derive(Debug)]
pub struct State {
    flusher: Flusher,
    engine: Arc<dyn Engine>,
    selection: Selection,
    damage: Arc<Damage>,
    /// Long values that were read, by their hash; so nothing in it is ever outdated.
    cache: Cache<ValueHash, Bytes, Weigher>,
    cache_misses: AtomicU64,
    source: OnceLock<Arc<dyn ValueSource>>,
    scans: Mutex<scan::Scans>,
}

impl State {
    /// Opens the state that an engine describes, or an empty one with everything selected. Reads the indexes of its
    /// tables, its sessions and namespaces; records are checked as they are read. The cache of long values has
    /// `cache_bytes`.
    ///
    /// # Errors
    /// Those of [`RecordWriter::open`] and [`State::start`].
    pub fn open(engine: Arc<dyn Engine>, cache_bytes: u64) -> Result<(Arc<Self>, StateWriter), StoreError> {
        Self::start(RecordWriter::open(engine, &Selection::default())?, cache_bytes)
    }

    /// As [`State::open`], with records that are open.
    ///
    /// # Errors
    /// I/O errors; [`StoreError::Damaged`] if sessions or namespaces cannot be read.
    pub fn start(mut stored: RecordWriter, cache_bytes: u64) -> Result<(Arc<Self>, StateWriter), StoreError> {
        let load = |stored: &RecordWriter| apply::Tip::load(&stored.tables(), stored.meta().clone());
        let mut loaded = load(&stored);
        // An attempt finds one damaged table.
        for _ in 0..stored.layers.iter().flat_map(runs::Layer::tables).count() {
            if stored.damage.tables().is_empty() || stored.damage.is_beyond_repair() {
                break;
            }
            stored.repair_tables()?;
            loaded = load(&stored);
        }
        let mut tip = loaded?;
        let snapshot = Snapshot {
            point: tip.meta.point().into(),
            meta: tip.meta.clone().into(),
            namespaces: tip.namespaces.clone(),
            memory: Vec::new(),
            tables: stored.tables(),
        };
        let entries = usize::try_from(cache_bytes / CACHE_ENTRY_BYTES_MEAN).unwrap_or(usize::MAX);
        let state = Arc::new(Self {
            engine: stored.engine.clone(),
            selection: stored.selection.clone(),
            damage: stored.damage.clone(),
            cache: Cache::with_weighter(entries, cache_bytes, Weigher),
            cache_misses: AtomicU64::new(0),
            source: OnceLock::new(),
            scans: Mutex::default(),
            flusher: Flusher::start(snapshot, stored)?,
        });
        let writer = StateWriter::new(state.clone(), tip);
        Ok((state, writer))
    }

    /// The state after the last applied entry. It keeps its memory and its files for as long as it exists.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.flusher.current().load_full()
    }

    /// As [`State::snapshot`], but cheaper; for a read that does not wait.
    pub(crate) fn tip(&self) -> Guard<Arc<Snapshot>> {
        self.flusher.current().load()
    }

    /// Index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.tip().index()
    }

    /// The point that readers see.
    pub fn point(&self) -> Arc<Point> {
        self.tip().point.clone()
    }

    /// The namespaces after the applied entry.
    pub fn namespaces(&self) -> Arc<Namespaces> {
        self.tip().namespaces.clone()
    }

    /// The engine underneath.
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    /// The part of the store that this state was built with.
    pub fn selection(&self) -> &Selection {
        &self.selection
    }

    /// Sets the source of the values that the selection leaves out. Only the first call has an effect.
    pub fn set_value_source(&self, source: Arc<dyn ValueSource>) {
        self.source.get_or_init(|| source);
    }

    /// Reads of long values since the start that were not in the cache.
    pub fn cache_misses(&self) -> u64 {
        self.cache_misses.load(Ordering::Relaxed)
    }

    /// Reads a stored key. It may wait for the disk.
    ///
    /// # Errors
    /// I/O errors; [`StoreError::Damaged`]: damaged bytes are never served; [`StoreError::Absent`].
    pub fn get(&self, key: &[u8]) -> Result<Read, StoreError> {
        let tip = self.tip();
        Ok(Read { record: self.get_in(&tip, key)?, applied_index: tip.index() })
    }

    /// As [`State::get`], in a snapshot of this state.
    pub(crate) fn get_in(&self, snapshot: &Snapshot, key: &[u8]) -> Result<Option<Record>, StoreError> {
        let Some(entry) = snapshot.entry(key)? else { return Ok(None) };
        let value = match entry.value {
            Value::Long { hash, place: Storage::File(_) | Storage::Absent, .. } => match self.cache.get(hash) {
                Some(value) => value,
                None => {
                    self.cache_misses.fetch_add(1, Ordering::Relaxed);
                    let value = self.value(snapshot, key, entry)?;
                    self.cache.insert(*hash, value.clone());
                    value
                }
            },
            _ => self.value(snapshot, key, entry)?,
        };
        if let Value::Long { hash, place: Storage::Absent, .. } = entry.value
            && let Some(source) = self.source.get()
        {
            source.note_hit(hash);
        }
        Ok(Some(Record { mod_index: entry.mod_index, value }))
    }

    /// Reads the value of a snapshot's entry, without the cache.
    pub(crate) fn value(&self, snapshot: &Snapshot, key: &[u8], entry: Entry<'_>) -> Result<Bytes, StoreError> {
        if let Value::Long { hash, place: Storage::Absent, .. } = entry.value
            && let Some(value) = self.source.get().and_then(|source| source.get(hash))
            && entry.has_long_value(&value)
        {
            return Ok(value);
        }
        snapshot.tables.value(key, entry)
    }

    /// Highest applied index whose state is certainly on disk.
    pub fn durable_index(&self) -> u64 {
        self.flusher.durable()
    }

    /// Waits until everything applied so far is on disk; returns the index that is. A node calls this every second:
    /// otherwise only large amounts of changes are written.
    ///
    /// # Errors
    /// The flusher's error; the process must then end.
    pub fn make_durable(&self) -> Result<u64, StoreError> {
        self.flusher.make_durable()
    }

    /// Stops all writing to this state's directory, so that it can be removed. The state stays readable.
    pub fn retire(&self) {
        self.flusher.stop();
    }

    /// Has the flusher failed? Then nothing applied since is on disk, and nothing will be.
    pub fn failed(&self) -> bool {
        self.flusher.failed()
    }

    /// Bytes that are applied and not yet on disk.
    pub fn pending_bytes(&self) -> usize {
        self.tip().memory_bytes()
    }

    /// Number of tables on disk.
    pub fn table_count(&self) -> usize {
        self.tip().tables.layers.iter().map(|layer| layer.tables().count()).sum()
    }

    /// Number of sorted runs on disk; a read of a missing key searches each.
    pub fn runs(&self) -> usize {
        runs::sources(&self.tip().tables.layers, b"").count()
    }
}
