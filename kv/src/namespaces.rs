//! Reads of namespaces: what this node serves, and what was committed earlier.
//!
//! Flow: a read takes a key's newest version together with the namespace's state, both after the same entry. If that
//! version is not the wanted one, it follows the chain of older versions, which only trimming changes.
//! Invariant: all reads with one [`At`] see one table; if its versions are no longer stored, they fail.

mod access;
mod history;
mod maintenance;
mod scan;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::namespace::Machine;

pub use self::access::{Access, Denied, LocalUser};
pub use self::history::{DiffPage, DiffPosition, Difference};
pub use self::scan::{Chunk, Page, PageRequest};
use crate::state::namespace::{Blob, Change, Kind, Namespace, Namespaces, Publish, Version, decode};
use crate::state::scan::ScanError;
use crate::state::{Record, State};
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
    /// A scan of other records failed.
    #[error(transparent)]
    Scan(#[from] ScanError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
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
    /// Their digest: `Origin.view` in `kv.proto`.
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
}

/// A namespace after one entry, and the state of it that is read.
struct Reading<'a> {
    view: &'a View,
    space: Arc<Namespace>,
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
    /// [`ViewError`]; with [`At::Tip`] only errors of the store.
    pub fn get(&self, key: &[u8], at: At) -> Result<Found, ViewError> {
        match self.find(key, at) {
            // The version was replaced and trimmed during the read.
            Err(ViewError::Gone { .. }) if at == At::Tip => self.find(key, at),
            found => found,
        }
    }

    fn find(&self, key: &[u8], at: At) -> Result<Found, ViewError> {
        let (index, start) = self.state.at_tip(|applied, namespaces| {
            let (index, reading) = self.reading(applied, namespaces, key, at)?;
            let Some(reading) = reading else { return Ok::<_, ViewError>((index, None)) };
            let start = reading.start(&key[reading.space.prefix.len()..], self.stored(key)?)?;
            Ok((index, Some((reading, start))))
        })?;
        let mut found = Found { record: None, expires_ms: 0, index };
        if let Some((reading, start)) = start
            && let key = &key[reading.space.prefix.len()..]
            && let Some(version) = reading.resolve(key, start)?
            && let Some(value) = self.value(&reading.space, key, &version)?
        {
            (found.record, found.expires_ms) = (Some(Record { mod_index: version.written, value }), version.expires_ms);
        }
        Ok(found)
    }

    /// The index that `at` means, and the reading of the namespace that `key` is inside of, if there is one.
    fn reading(
        &self,
        applied: u64,
        namespaces: &Namespaces,
        key: &[u8],
        at: At,
    ) -> Result<(u64, Option<Reading<'_>>), ViewError> {
        let (index, machine) = match at {
            At::Tip => (applied, Some(&self.viewer.machine)),
            At::Served(index) => (index, Some(&self.viewer.machine)),
            At::Committed(index) => (index, None),
        };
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
        Ok((index, Some(Reading { view: self, space: space.clone(), index, machine })))
    }

    fn stored<T: serde::de::DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, StoreError> {
        self.state.look_up(key)?.map(|record| decode(&record.value)).transpose()
    }

    fn gone(&self, space: &Namespace) -> ViewError {
        let oldest = self.namespaces().of(&space.prefix).map(|space| space.status.history_from);
        ViewError::Gone { oldest: oldest.unwrap_or_else(|| self.state.applied_index()) }
    }

    fn blob(&self, space: &Namespace, written: u64, key: &[u8], blob: &Blob) -> Result<Bytes, ViewError> {
        let part =
            |part| Ok(self.state.look_up(&space.part(written, key, part))?.ok_or_else(|| self.gone(space))?.value);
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
        version.value.as_ref().map(|blob| self.blob(space, version.written, key, blob)).transpose()
    }

    /// The version of a relative key that entry `written` wrote, if it is stored; also an aborted one.
    ///
    /// # Errors
    /// Errors of the store.
    pub fn written(&self, space: &Namespace, key: &[u8], written: u64) -> Result<Option<Version>, StoreError> {
        self.state.at_tip(|_, _| match self.stored::<Version>(&space.key(key))? {
            Some(newest) if newest.written == written => Ok(Some(newest)),
            _ => self.stored(&space.internal(Kind::History, &[written], key)),
        })
    }

    /// The relative keys of the change at `index`, in order.
    ///
    /// # Errors
    /// [`ViewError`].
    pub fn keys_of(&self, space: &Namespace, index: u64, change: &Change) -> Result<Vec<Bytes>, ViewError> {
        Ok(decode(&self.blob(space, index, b"", &change.keys)?)?)
    }

    /// At most `limit` of the stored changes after an index, the oldest first, each with its index. The caller compares
    /// that index with `history_from` afterwards.
    ///
    /// # Errors
    /// Errors of the store.
    pub fn changes(&self, space: &Namespace, after: u64, limit: usize) -> Result<Vec<(u64, Change)>, StoreError> {
        let prefix = space.internal(Kind::Change, &[], b"");
        let from = space.internal(Kind::Change, &[after.saturating_add(1)], b"");
        let found = self.state.at_tip(|_, _| self.state.records_from(&prefix, &from, limit))?;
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

impl Reading<'_> {
    /// The newest version that is served or committed. Must be called at the same entry as `space` and `newest` were
    /// read: an abort moves the version before the newest.
    fn start(&self, key: &[u8], newest: Option<Version>) -> Result<Option<Version>, StoreError> {
        let Some(newest) = newest else { return Ok(None) };
        let is_served = self.space.open_with(&newest).is_some_and(|open| open.is_served(self.machine, self.index));
        match newest.previous {
            _ if is_served || self.space.is_committed(&newest) => Ok(Some(newest)),
            0 => Ok(None),
            previous => self.view.stored(&self.space.internal(Kind::History, &[previous], key)),
        }
    }

    /// Follows the chain from [`Reading::start`] to the version of this reading.
    fn resolve(&self, key: &[u8], mut version: Option<Version>) -> Result<Option<Version>, ViewError> {
        while let Some(newer) = &version
            && !self.has(newer)?
        {
            version = match newer.previous {
                0 => None,
                previous => {
                    let older = self.view.stored(&self.space.internal(Kind::History, &[previous], key))?;
                    Some(older.ok_or_else(|| self.view.gone(&self.space))?)
                }
            };
        }
        Ok(version)
    }

    /// Was this version in effect by the index of this reading?
    fn has(&self, version: &Version) -> Result<bool, ViewError> {
        if version.written > self.index || version.publish == 0 || self.index >= self.space.status.last_commit {
            return Ok(version.written <= self.index);
        }
        match self.view.publish(&self.space, version.publish)? {
            Some(publish) => Ok(publish.is_served(self.machine, self.index)),
            // It ended before the history begins.
            None => self.view.check_history(&self.space, self.index).map(|()| true),
        }
    }
}
