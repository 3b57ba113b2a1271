//! The applied state of one node: live records, sessions, and the log point that they belong to.
//!
//! Flow of a committed range of entries: [`StateWriter::stage`] computes its changes and the state hash after it; a
//! replica compares that hash with the signed one; [`StateWriter::commit`] makes the range readable at once, from
//! memory; the flusher (`state/flusher.rs`) moves it into the engine, in one atomic batch with its point, and long
//! values into value files (`state/values.rs`). Readers search the cache, then the pending records, then the engine, so
//! that they seldom wait for a commit.
//!
//! Invariant: readers see exactly the state after some applied entry. The engine holds an earlier or the same such
//! state, and its sum, number of records and point match.

mod apply;
mod damage;
mod flusher;
pub mod hash;
mod import;
mod meta;
pub mod namespace;
mod record;
mod record_writer;
mod repair;
pub mod scan;
mod selection;
mod sessions;
mod values;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use bytes::Bytes;
use cinnabar_kv_api::limits::RECORD_BYTES_MAX;
use cinnabar_kv_api::{StateHash, StoreId};
use cinnabar_runtime::id::ClusterId;
use parking_lot::{Mutex, RwLock};
use quick_cache::sync::{Cache, DefaultLifecycle, GuardResult};
use quick_cache::{DefaultHashBuilder, OptionsBuilder};
use serde::{Deserialize, Serialize};

pub use apply::{Rejection, StateWriter};
pub use damage::Damage;
use flusher::Flusher;
use hash::Space;
pub use import::{ImportError, Importer};
pub use meta::Meta;
use namespace::Namespaces;
pub use record::Record;
use record::{Head, Records};
use record_writer::RecordWriter;
pub use selection::Selection;
pub use sessions::session_of;
pub use values::Item;

use crate::limits::{CACHED_UNREAD_BYTES_MAX, PENDING_BYTES_MAX};
use crate::log::LogPoint;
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

/// The log point that readers see, with all that belongs to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Point {
    /// Log point of the last applied entry.
    pub applied: LogPoint,
    /// State hash at that point.
    pub state_hash: StateHash,
    /// Live records.
    pub records: u64,
    /// Bytes of their keys and values.
    pub record_bytes: u64,
    /// The cluster and the store, once known.
    pub store: Option<(ClusterId, StoreId)>,
    /// Index of the last membership and its encoded body.
    pub membership: Option<(LogPoint, Bytes)>,
}

impl Point {
    /// The store, once known.
    pub fn store_id(&self) -> Option<StoreId> {
        self.store.as_ref().map(|(_, id)| *id)
    }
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

/// A pending record: applied, not yet in the engine.
#[derive(Debug, Clone)]
struct Waiting {
    slot: Option<Record>,
    digest: hash::Digest,
    /// The applied index after which it may be removed from memory.
    index: u64,
}

#[derive(Debug, Default)]
struct Pending {
    records: BTreeMap<Bytes, Waiting>,
    bytes: usize,
}

/// Weighs a cached record by its bytes and the cache's overhead.
#[derive(Debug, Clone, Copy)]
struct Weigher;

/// Approximate overhead of the cache for an entry, in bytes.
const CACHE_ENTRY_BYTES: u64 = 152;
/// Mean size of an entry, in bytes, from which the cache's number of entries is computed.
const CACHE_ENTRY_BYTES_MEAN: u64 = 400;
/// Bytes of a shard of the cache; a smaller cache has one shard.
const CACHE_SHARD_BYTES: u64 = 16 * 1024 * 1024;
/// Shards of the cache.
const CACHE_SHARDS_MAX: u64 = 64;
/// Smallest cache, in bytes. If a shard refused a record, that record would not overwrite the older one that a reader
/// is about to insert, and the older one would stay. So every record must fit, twice because of what the cache keeps
/// apart.
const CACHE_BYTES_MIN: u64 = 4 * (RECORD_BYTES_MAX as u64 + CACHE_ENTRY_BYTES);

const _: () = assert!(CACHE_BYTES_MIN <= CACHE_SHARD_BYTES);

/// A record and its digest, which is needed when the record is replaced.
#[derive(Debug, Clone)]
struct Cached {
    record: Record,
    digest: hash::Digest,
}

type Slot = Option<Cached>;

impl quick_cache::Weighter<Key, Slot> for Weigher {
    fn weight(&self, key: &Key, slot: &Slot) -> u64 {
        (key.len() + slot.as_ref().map_or(0, |cached| cached.record.value.len())) as u64 + CACHE_ENTRY_BYTES
    }
}

type Key = Vec<u8>;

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
    records: Records,
    cache: Cache<Key, Slot, Weigher>,
    pending: Arc<RwLock<Pending>>,
    scans: Mutex<scan::Scans>,
    point: RwLock<Arc<Point>>,
    namespaces: ArcSwap<Namespaces>,
    applied: AtomicU64,
    /// Index of the range that is being made readable, then of the last one that was: equal to `applied` when all of it
    /// is readable.
    publishing: AtomicU64,
    /// Locked while a range is made readable.
    commits: Mutex<()>,
    flusher: Flusher,
    reads: AtomicU64,
}

impl std::fmt::Debug for dyn Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Engine({:?})", self.dir())
    }
}

impl State {
    /// Opens the state in an engine: reads its point and sessions. Records are checked as they are read. The
    /// read cache has `cache_bytes`, but always room for a few of the largest records.
    ///
    /// # Errors
    /// Errors of the engine, or [`StoreError::Damaged`] if the point does not follow its format.
    pub fn open(engine: Arc<dyn Engine>, cache_bytes: u64) -> Result<(Arc<Self>, StateWriter), StoreError> {
        let stored = RecordWriter::open(engine)?;
        let records = stored.records().clone();
        let tip = apply::Tip::load(&records, stored.meta().clone())?;
        let point = Arc::new(tip.point());
        let pending = Arc::<RwLock<Pending>>::default();
        let flusher = Flusher::start(point.applied.index, stored, pending.clone())?;
        let state = Arc::new(Self {
            cache: new_cache(cache_bytes),
            pending,
            scans: Mutex::default(),
            applied: AtomicU64::new(point.applied.index),
            publishing: AtomicU64::new(point.applied.index),
            commits: Mutex::default(),
            flusher,
            point: RwLock::new(point),
            namespaces: ArcSwap::new(tip.namespaces.clone()),
            reads: AtomicU64::new(0),
            records,
        });
        let writer = StateWriter::new(state.clone(), tip);
        Ok((state, writer))
    }

    /// Index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// The point that readers see.
    pub fn point(&self) -> Arc<Point> {
        self.point.read().clone()
    }

    /// The engine underneath.
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.records.engine
    }

    /// Reads since the start that were not in the cache.
    pub fn cache_misses(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// Reads a key, mostly from memory. A cache miss reads the engine, which may wait for a batch that it commits.
    ///
    /// # Errors
    /// Errors of the engine, or [`StoreError::Damaged`]: damaged bytes are never served.
    pub fn get(&self, key: &[u8]) -> Result<Read, StoreError> {
        // Read the index first: what is read after it is at least as new.
        let applied_index = self.applied_index();
        let record = self.look_up(key)?;
        // A record that is not newer than that index was the result at that index. A newer record, or none, is the
        // result at that index only if no commit was running; during one, the result may come from it, while the index
        // is from before it.
        let old = record.as_ref().is_some_and(|record| record.mod_index <= applied_index);
        if old || self.publishing.load(Ordering::Acquire) == applied_index {
            return Ok(Read { record, applied_index });
        }
        let _no_commit = self.commits.lock();
        let applied_index = self.applied_index();
        Ok(Read { record: self.look_up(key)?, applied_index })
    }

    /// The namespaces after the applied entry, or a later one.
    pub fn namespaces(&self) -> Arc<Namespaces> {
        self.namespaces.load_full()
    }

    /// Calls `read` so that all its reads see the state after one entry, whose index and namespaces it gets. If a
    /// commit comes between them, it is called again, and commits wait. Calls must not be nested.
    pub(crate) fn at_tip<T>(&self, read: impl Fn(u64, &Namespaces) -> T) -> T {
        let applied_index = self.applied_index();
        let found = read(applied_index, &self.namespaces.load());
        if self.publishing.load(Ordering::Acquire) == applied_index {
            return found;
        }
        let _no_commit = self.commits.lock();
        read(self.applied_index(), &self.namespaces.load())
    }

    /// Reads a stored record, as it is at some moment of the call.
    pub(crate) fn look_up(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        let slot = match self.cache.get(key) {
            Some(slot) => slot,
            None => self.fill(key)?,
        };
        Ok(slot.map(|cached| cached.record))
    }

    fn fill(&self, key: &[u8]) -> Result<Slot, StoreError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        match self.cache.get_value_or_guard(key, None) {
            GuardResult::Value(slot) => Ok(slot),
            GuardResult::Guard(guard) => {
                let slot = self.load(key)?;
                // Refused if the writer has inserted a newer record in the meantime; the result was right when it was
                // read.
                let _ = guard.insert(slot.clone());
                Ok(slot)
            }
            GuardResult::Timeout => self.load(key),
        }
    }

    /// Updates the cache after a write. A long value enters it only when it is read: most nodes never read most
    /// records, and a rotation would push out those that they do.
    fn refresh(&self, key: Key, slot: Slot) {
        if slot.as_ref().is_none_or(|cached| cached.record.value.len() <= CACHED_UNREAD_BYTES_MAX) {
            self.cache.insert(key, slot);
        } else if let Err((key, slot)) = self.cache.replace(key, slot, true) {
            // Only an insert makes the cache refuse the older record that a reader is about to insert.
            self.cache.insert(key.clone(), slot);
            self.cache.remove(&key);
        }
    }

    fn load(&self, key: &[u8]) -> Result<Slot, StoreError> {
        if let Some(waiting) = self.pending.read().records.get(key) {
            return Ok(waiting.slot.clone().map(|record| Cached { record, digest: waiting.digest }));
        }
        let read = self.records.read(Space::Record, key)?;
        Ok(read.map(|(head, record)| Cached { record, digest: head.digest }))
    }

    /// The parts of a record that the state hash and conditions need. Checked like every read: undetected damage would
    /// lead to a wrong answer, or to a wrong hash that a voter signs.
    fn head(&self, key: &[u8]) -> Result<Option<Head>, StoreError> {
        if let Some(waiting) = self.pending.read().records.get(key) {
            return Ok(waiting.slot.as_ref().map(|record| Head::of(record, waiting.digest)));
        }
        match self.cache.peek(key) {
            Some(slot) => Ok(slot.map(|cached| Head::of(&cached.record, cached.digest))),
            None => self.records.head(Space::Record, key),
        }
    }

    /// Highest applied index whose state is certainly on disk.
    pub fn durable_index(&self) -> u64 {
        self.flusher.durable()
    }

    /// Waits until everything applied so far is in the engine and on disk; returns the index that is.
    ///
    /// # Errors
    /// The flusher's error; the process must then end.
    pub fn make_durable(&self) -> Result<u64, StoreError> {
        self.flusher.drain(self.applied_index());
        self.flusher.make_durable(&self.records)
    }

    /// Writes the engine's present contents to the disk, without waiting for what was applied since.
    ///
    /// # Errors
    /// As [`State::make_durable`].
    pub fn sync(&self) -> Result<u64, StoreError> {
        self.flusher.make_durable(&self.records)
    }

    /// Has the flusher failed? Then nothing applied since is on disk, and nothing will be.
    pub fn failed(&self) -> bool {
        self.flusher.failed()
    }

    /// Bytes applied and not yet in the engine.
    pub fn pending_bytes(&self) -> usize {
        self.pending.read().bytes
    }

    fn has_room(&self) -> bool {
        self.pending_bytes() < PENDING_BYTES_MAX
    }
}

fn new_cache(bytes: u64) -> Cache<Key, Slot, Weigher> {
    let capacity = bytes.max(CACHE_BYTES_MIN);
    let shards = (capacity / CACHE_SHARD_BYTES).clamp(1, CACHE_SHARDS_MAX);
    let options = OptionsBuilder::new()
        .shards(usize::try_from(shards).expect("clamped above"))
        .estimated_items_capacity(usize::try_from(capacity / CACHE_ENTRY_BYTES_MEAN).unwrap_or(usize::MAX))
        .weight_capacity(capacity)
        .build()
        .expect("capacities are given");
    Cache::with_options(options, Weigher, DefaultHashBuilder::default(), DefaultLifecycle::default())
}
