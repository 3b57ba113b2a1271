//! The part of the store that a node keeps.
//!
//! Invariant: records outside of namespaces, and the settings of all namespaces, are part of every selection.

use std::collections::BTreeSet;

use cinnabar_runtime::NodeName;
use serde::{Deserialize, Serialize};

use super::hash::{CORE, SESSIONS, partition_of};

/// The namespaces that a node keeps. The default is everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// Namespaces whose records are stored, including the cached ones; none means all.
    pub kept: Option<BTreeSet<NodeName>>,
    /// Namespaces whose long values are fetched on demand: only their lengths and hashes are stored.
    pub cached: BTreeSet<NodeName>,
}

/// Longest list that is searched name by name, which needs no allocation.
const SHORT_LIST: usize = 16;

fn contains(names: &BTreeSet<NodeName>, name: &[u8]) -> bool {
    if names.len() > SHORT_LIST {
        let name = std::str::from_utf8(name).ok().and_then(|name| name.parse::<NodeName>().ok());
        return name.is_some_and(|name| names.contains(&name));
    }
    names.iter().any(|listed| listed.as_str().as_bytes() == name)
}

impl Selection {
    /// Does the node store every record, with its value?
    pub fn is_whole(&self) -> bool {
        self.kept.is_none() && self.cached.is_empty()
    }

    /// Does the node store the records of the namespace with this name?
    pub fn keeps(&self, name: &[u8]) -> bool {
        self.kept.as_ref().is_none_or(|kept| contains(kept, name))
    }

    /// Is the namespace with this name in cache mode?
    pub fn caches(&self, name: &[u8]) -> bool {
        contains(&self.cached, name)
    }

    /// Is the node's hash of this partition exact? Sessions contain the results of writes to all namespaces.
    pub fn verifies(&self, partition: &[u8]) -> bool {
        self.kept.is_none() || partition == CORE || (partition != SESSIONS && self.keeps(partition))
    }

    /// Does the node store the record with this stored key? It needs the sessions, and the status of every namespace,
    /// to apply entries.
    pub fn stores(&self, key: &[u8]) -> bool {
        let partition = partition_of(key);
        self.verifies(partition) || partition == SESSIONS || key.starts_with(b"service/\0n")
    }

    /// Does the node leave out the long value under this stored key? Lists of changed keys are parts without a key:
    /// watches need them, so they are stored.
    pub fn leaves_out_value(&self, key: &[u8]) -> bool {
        let Some(named) = key.strip_prefix(b"service/\0v") else { return false };
        let name = partition_of(key);
        self.caches(name) && named.len() > name.len() + "/".len() + size_of::<u64>() + size_of::<u8>()
    }
}
