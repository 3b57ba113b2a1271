//! The description of a state, and the manifest in the engine: that description and the state's files.
//!
//! Under `m`: `format (1) | bincode | crc32c u32` over all before. Under `h` and a partition's name: its sum. The
//! manifest has the state hash, so a flipped bit in a sum never reaches a hash that a voter signs.

use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::{StateHash, StoreId, codec};
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use super::hash::{self, Digest, Partitions, SESSION_PREFIX, Sum, Sums};
use super::record::Entry;
use super::runs::Layer;
use super::selection::Selection;
use super::sstable::TableFile;
use super::values::Usages;
use crate::files::{with_checksum, without_checksum};
use crate::log::LogPoint;
use crate::store::{Batch, Engine, StoreError, each_with_prefix};

pub(super) const MANIFEST_KEY: &[u8] = b"m";
const SUM_PREFIX: &[u8] = b"h";
/// Format of the manifest and of everything else in the engine and its directory. It is read first, so that an older
/// version does not read the rest.
const FORMAT: u8 = 3;
/// Bytes of a manifest. With 15 sums it is one page of sled, which must fit into sled's log (`store/sled.rs`).
pub const MANIFEST_BYTES_MAX: usize = 216 * 1024;
/// Largest membership, in bytes: five voters and as many learners need a tenth.
pub const MEMBERSHIP_BYTES_MAX: usize = 16 * 1024;

/// The log point that readers see, with all that belongs to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Point {
    /// Log point of the last applied entry.
    pub applied: LogPoint,
    /// State hash at that point. On a node that omits namespaces, it is the hash of something else.
    pub state_hash: StateHash,
    /// The hashes that it is computed from.
    pub partitions: Arc<Partitions>,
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

/// Description of a state.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Meta {
    /// Last applied entry.
    pub applied: LogPoint,
    /// Live records, without sessions.
    pub records: u64,
    /// Bytes of their keys and values.
    pub record_bytes: u64,
    /// Number of clients with a session.
    pub sessions: u64,
    /// The cluster and the store.
    pub store: Option<(ClusterId, StoreId)>,
    /// Index of the last membership and its encoded body.
    pub membership: Option<(LogPoint, Bytes)>,
    /// The running sums.
    #[serde(skip)]
    pub sums: Sums,
}

impl Meta {
    /// Counts and hashes a record.
    pub fn add(&mut self, key: &[u8], entry: Entry<'_>) {
        self.sums.add(key, &hash::digest(key, entry));
        self.count(key, entry);
    }

    /// Only counts a record.
    pub fn count(&mut self, key: &[u8], entry: Entry<'_>) {
        if key.starts_with(SESSION_PREFIX) {
            self.sessions += 1;
        } else {
            self.records += 1;
            self.record_bytes += (key.len() + entry.length()) as u64;
        }
    }

    /// Undoes [`Meta::add`] of a record with a value of `length` bytes.
    pub fn remove(&mut self, key: &[u8], length: usize, digest: &Digest) {
        self.sums.remove(key, digest);
        if key.starts_with(SESSION_PREFIX) {
            self.sessions -= 1;
        } else {
            self.records -= 1;
            self.record_bytes -= (key.len() + length) as u64;
        }
    }

    /// Its point.
    pub fn point(&mut self) -> Point {
        let partitions = self.sums.partitions();
        Point {
            applied: self.applied,
            state_hash: hash::state_hash(&partitions),
            partitions: partitions.into(),
            records: self.records,
            record_bytes: self.record_bytes,
            store: self.store.clone(),
            membership: self.membership.clone(),
        }
    }
}

/// A state on disk.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    /// Its description.
    pub meta: Meta,
    /// Its hash.
    pub state_hash: StateHash,
    /// The part of the store that it has.
    pub selection: Selection,
    /// Its tables; the oldest layer first.
    pub layers: Vec<Layer<TableFile>>,
    /// Its value files.
    pub value_files: Usages,
}

impl Manifest {
    /// The batch that stores it, in an engine that has the sums `before`.
    ///
    /// # Errors
    /// If the state has too many files.
    pub fn batch(&self, before: &Sums) -> Result<Batch, StoreError> {
        let encoded = codec::encode(FORMAT, self);
        if encoded.len() > MANIFEST_BYTES_MAX {
            let tables = self.layers.iter().flat_map(Layer::tables).count();
            let problem = format!("a state cannot have {tables} tables: keep fewer records on this node");
            return Err(std::io::Error::other(problem).into());
        }
        let sums = &self.meta.sums;
        let changed = sums.names().chain(before.names().filter(|name| sums.get(name).is_none()));
        let changed = changed.filter(|name| sums.get(name) != before.get(name));
        let stored = changed.map(|name| ([SUM_PREFIX, name].concat(), sums.get(name).map(|sum| sum.to_bytes())));
        Ok(stored.chain([(MANIFEST_KEY.to_vec(), Some(with_checksum(&encoded)))]).collect())
    }

    /// Reads it from an engine; none if the engine is new.
    ///
    /// # Errors
    /// Errors of the engine, [`StoreError::Damaged`], [`StoreError::Older`] or [`StoreError::Newer`].
    pub fn load(engine: &dyn Engine) -> Result<Option<Self>, StoreError> {
        let Some(body) = stored(engine)? else { return Ok(None) };
        let mut manifest = codec::decode::<Self, MANIFEST_BYTES_MAX>("manifest", FORMAT, &body).map_err(damaged)?;
        each_with_prefix(engine, SUM_PREFIX, |key, sum| {
            let sum = Sum::from_bytes(&sum).ok_or_else(|| damaged("a sum has a wrong length"))?;
            manifest.meta.sums.insert(key.slice(SUM_PREFIX.len()..), sum);
            Ok(())
        })?;
        if manifest.meta.point().state_hash != manifest.state_hash {
            return Err(damaged("its sums do not have its state hash"));
        }
        Ok(Some(manifest))
    }
}

fn damaged(problem: impl ToString) -> StoreError {
    StoreError::Damaged { what: "manifest", problem: problem.to_string() }
}

/// The stored manifest without its checksum; none if the engine is new.
fn stored(engine: &dyn Engine) -> Result<Option<Bytes>, StoreError> {
    let Some(bytes) = engine.get(MANIFEST_KEY)? else {
        return if engine.range(b"", b"", 1)?.is_empty() { Ok(None) } else { Err(damaged("it is missing")) };
    };
    let body = without_checksum(&bytes).ok_or_else(|| damaged("checksum mismatch"))?;
    if let Some(format) = body.first().filter(|format| **format != FORMAT) {
        let what = engine.dir().map_or("the state".to_owned(), |dir| dir.display().to_string());
        if *format < FORMAT {
            return Err(StoreError::Older { what, format: *format });
        }
        let problem = format!("format {format}, this version reads up to {FORMAT}");
        return Err(StoreError::Newer { what, problem });
    }
    Ok(Some(bytes.slice_ref(body)))
}
