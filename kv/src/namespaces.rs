//! Reads of namespaces: what this node serves, and what was committed earlier.
//!
//! Flow: a read takes a key's newest version and the namespace's state from one snapshot. If that version is not the
//! wanted one, it follows the chain of older versions.
//! Invariant: all reads with one [`At`] see one table; if its versions are no longer stored, they fail.

mod access;
mod collector;
mod history;
mod kept;
mod maintenance;
mod scan;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::namespace::Machine;

pub use self::access::{Access, Denied, LocalUser};
pub use self::collector::{Collector, MissError};
pub use self::history::{DiffPage, DiffPosition, Difference};
pub use self::kept::{NotKept, keep_the_same};
pub use self::scan::{Chunk, Page, PageRequest};
use crate::state::namespace::{Blob, Change, Kind, Namespace, Namespaces, Publish, Version, decode, decode_keys};
use crate::state::scan::ScanError;
use crate::state::{Record, Snapshot, State, Value};
use crate::store::StoreError;

/// The state that a read is of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum At {
    /// What this node serves now.
    Tip,
    /// What this node served after an entry, for reads that belong together.
    Served(u64),
    /// What was committed after an entry: the same on all nodes.
    Committed(u64),
}

/// Reason why a namespace cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ViewError {
    /// The versions are no longer stored.
    #[error("history-gone: this state is no longer stored; the oldest index that can be read is {oldest}")]
    Gone {
        /// The oldest index that can be read.
        oldest: u64,
    },
    /// The index is in the future.
    #[error("index {needed} is not reached: this node has applied entry {applied}")]
    Behind {
        /// Last applied entry.
        applied: u64,
        /// Requested entry.
        needed: u64,
    },
    /// This node does not keep the namespace.
    #[error(transparent)]
    NotKept(#[from] NotKept),
    /// A node in cache mode could not fetch a value.
    #[error("cache-miss: the value is not on this node, and {0}")]
    Miss(#[from] MissError),
    /// A scan of other records failed.
    #[error(transparent)]
    Scan(#[from] ScanError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl ViewError {
    /// Must a node in cache mode fetch the value first?
    pub fn is_absent(&self) -> bool {
        matches!(self, Self::Store(StoreError::Absent(_)))
    }
}

/// Result of reading a key of a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The record, if there is one.
    pub record: Option<Record>,
    /// Time after which it is deleted, in milliseconds since 1970; 0 is never.
    pub expires_ms: u64,
    /// The index at which this was the result.
    pub index: u64,
}

/// This node as rollouts see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Viewer {
    /// Name and attributes.
    pub machine: Machine,
    /// Their digest, for [`View::digest`].
    pub view: u64,
}

impl From<Machine> for Viewer {
    fn from(machine: Machine) -> Self {
        Self { view: machine.view(), machine }
    }
}

/// The namespaces of a state, for one node. It checks no caller: see [`Access`]. Reads may wait for the disk.
#[derive(Debug, Clone)]
pub struct View {
    /// The state.
    pub state: Arc<State>,
    /// The node.
    pub viewer: Arc<Viewer>,
    /// Set for one request on a node in cache mode.
    pub collector: Option<Arc<Collector>>,
}

/// A namespace after one entry, and the state of it that is read.
struct Reading<'a> {
    view: &'a View,
    snapshot: &'a Snapshot,
    space: &'a Namespace,
    index: u64,
    /// None for committed records.
    machine: Option<&'a Machine>,
}

impl View {
    /// The namespaces after the applied entry, or a later one.
    pub fn namespaces(&self) -> Arc<Namespaces> {
        self.state.namespaces()
    }

    /// Reads a full key under `service/`.
    ///
    /// # Errors
    /// [`ViewError`]; with [`At::Tip`] only [`NotKept`] and errors of the store.
    pub fn get(&self, key: &[u8], at: At) -> Result<Found, ViewError> {
        let tip = self.state.tip();
        let (index, reading) = self.reading(&tip, key, at)?;
        let mut found = Found { record: None, expires_ms: 0, index };
        if let Some(reading) = reading
            && let relative = &key[reading.space.prefix.len()..]
            && let Some(Version { written, expires_ms, value: Some(blob), .. }) =
                reading.resolve(relative, version_in(&tip, key)?)?
        {
            let value = match blob {
                Blob::Inline(value) => value,
                parts => self.blob(&tip, reading.space, written, relative, &parts)?,
            };
            (found.record, found.expires_ms) = (Some(Record { mod_index: written, value }), expires_ms);
        }
        Ok(found)
    }

    /// As [`View::get`], but returns the index and the version, which may be a deletion; reads no long value.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn version(&self, key: &[u8], at: At) -> Result<(u64, Option<Version>), ViewError> {
        let tip = self.state.tip();
        let (index, reading) = self.reading(&tip, key, at)?;
        let Some(reading) = reading else { return Ok((index, None)) };
        Ok((index, reading.resolve(&key[reading.space.prefix.len()..], version_in(&tip, key)?)?))
    }

    /// The index that `at` means, and the reading of the namespace that `key` is inside of, if there is one.
    fn reading<'a>(
        &'a self,
        snapshot: &'a Snapshot,
        key: &[u8],
        at: At,
    ) -> Result<(u64, Option<Reading<'a>>), ViewError> {
        let (applied, namespaces) = (snapshot.index(), &snapshot.namespaces);
        let (index, machine) = match at {
            At::Tip => (applied, Some(&self.viewer.machine)),
            At::Served(index) => (index, Some(&self.viewer.machine)),
            At::Committed(index) => (index, None),
        };
        self.check_kept(key)?;
        if index > applied {
            return Err(ViewError::Behind { applied, needed: index });
        }
        if namespaces.may_have_lost(key, index) {
            let oldest = namespaces.of(key).map_or(namespaces.last_removed, |space| space.status.created);
            return Err(ViewError::Gone { oldest });
        }
        let Some(space) = namespaces.of(key) else { return Ok((index, None)) };
        // Aborted versions leave the chain.
        let oldest = space.status.history_from.max(machine.map_or(0, |_| space.status.last_undo));
        if index < oldest {
            return Err(ViewError::Gone { oldest });
        }
        Ok((index, Some(Reading { view: self, snapshot, space, index, machine })))
    }

    fn stored<T: serde::de::DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, StoreError> {
        self.state.get(key)?.record.map(|record| decode(&record.value)).transpose()
    }

    fn gone(&self, space: &Namespace) -> ViewError {
        let oldest = self.namespaces().of(&space.prefix).map(|space| space.status.history_from);
        ViewError::Gone { oldest: oldest.unwrap_or_else(|| self.state.applied_index()) }
    }

    fn blob(
        &self,
        snapshot: &Snapshot,
        space: &Namespace,
        written: u64,
        key: &[u8],
        blob: &Blob,
    ) -> Result<Bytes, ViewError> {
        let part = |part| -> Result<Bytes, ViewError> {
            let stored = space.part(written, key, part);
            let read = || self.state.get_in(snapshot, &stored).map(|record| record.map(|record| record.value));
            let value = match &self.collector {
                Some(collector) => collector.read(&stored, read)?,
                None => read()?,
            };
            value.ok_or_else(|| self.gone(space))
        };
        match blob {
            Blob::Inline(bytes) => Ok(bytes.clone()),
            _ if blob.parts() == 1 => part(0),
            _ => Ok((0..blob.parts()).map(part).collect::<Result<Vec<_>, ViewError>>()?.concat().into()),
        }
    }

    /// The value of a version of a relative key; none for a deletion.
    ///
    /// # Errors
    /// [`ViewError`].
    pub fn value(&self, space: &Namespace, key: &[u8], version: &Version) -> Result<Option<Bytes>, ViewError> {
        version.value.as_ref().map(|blob| self.blob(&self.state.tip(), space, version.written, key, blob)).transpose()
    }

    /// The version of a relative key that entry `written` wrote, if it is stored; also an aborted one.
    ///
    /// # Errors
    /// Errors of the store.
    pub fn written(&self, space: &Namespace, key: &[u8], written: u64) -> Result<Option<Version>, StoreError> {
        let tip = self.state.tip();
        match version_in(&tip, &space.key(key))? {
            Some(newest) if newest.written == written => Ok(Some(newest)),
            _ => version_in(&tip, &space.internal(Kind::History, &[written], key)),
        }
    }

    /// The relative keys of the change at `index`, in order.
    ///
    /// # Errors
    /// [`ViewError`].
    pub fn keys_of(&self, space: &Namespace, index: u64, change: &Change) -> Result<Vec<Bytes>, ViewError> {
        Ok(decode_keys(&self.blob(&self.state.tip(), space, index, b"", &change.keys)?)?)
    }

    /// At most `limit` of the stored changes after an index, the oldest first, each with its index. The caller compares
    /// that index with `history_from` afterwards.
    ///
    /// # Errors
    /// Errors of the store.
    pub fn changes(&self, space: &Namespace, after: u64, limit: usize) -> Result<Vec<(u64, Change)>, StoreError> {
        let prefix = space.internal(Kind::Change, &[], b"");
        let from = space.internal(Kind::Change, &[after.saturating_add(1)], b"");
        let found = self.state.tip().records_from(&prefix, &from, limit)?;
        found.into_iter().map(|(key, value)| Ok((number(&key[prefix.len()..]), decode(&value)?))).collect()
    }

    /// A publish: as `space` has it if it is open there, else as it ended; none once it has left the history.
    ///
    /// # Errors
    /// Errors of the store.
    pub fn publish(&self, space: &Namespace, id: u64) -> Result<Option<Publish>, StoreError> {
        match &space.status.open {
            Some(open) if open.began.index == id => Ok(Some(open.clone())),
            _ => self.stored(&space.internal(Kind::Publish, &[id], b"")),
        }
    }
}

/// The number at the start of a part of an internal key.
fn number(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// The version under a stored key.
fn version_in(snapshot: &Snapshot, key: &[u8]) -> Result<Option<Version>, StoreError> {
    let Some(entry) = snapshot.entry(key)? else { return Ok(None) };
    match entry.value {
        Value::Inline(bytes) => Version::decode(bytes).map(Some),
        Value::Long { .. } => Version::decode(&snapshot.value(key, entry)?).map(Some),
    }
}

impl Reading<'_> {
    fn older(&self, key: &[u8], written: u64) -> Result<Option<Version>, StoreError> {
        if written == 0 {
            Ok(None)
        } else {
            version_in(self.snapshot, &self.space.internal(Kind::History, &[written], key))
        }
    }

    /// Follows the chain from a relative key's newest version to the one of this reading.
    fn resolve(&self, key: &[u8], mut version: Option<Version>) -> Result<Option<Version>, ViewError> {
        if let Some(newest) = &version
            && !self.space.is_committed(newest)
            && !self.space.open_with(newest).is_some_and(|open| open.is_served(self.machine, self.index))
        {
            version = self.older(key, newest.previous)?;
        }
        while let Some(newer) = &version
            && !self.has(newer)?
        {
            version = match newer.previous {
                0 => None,
                previous => Some(self.older(key, previous)?.ok_or_else(|| self.view.gone(self.space))?),
            };
        }
        Ok(version)
    }

    /// Was this version in effect by the index of this reading?
    fn has(&self, version: &Version) -> Result<bool, ViewError> {
        if version.written > self.index || version.publish == 0 || self.index >= self.space.status.last_commit {
            return Ok(version.written <= self.index);
        }
        match self.view.publish(self.space, version.publish)? {
            Some(publish) => Ok(publish.is_served(self.machine, self.index)),
            // It ended before the history begins.
            None => self.view.check_history(self.space, self.index).map(|()| true),
        }
    }
}
