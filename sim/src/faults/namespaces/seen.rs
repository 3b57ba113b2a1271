//! What nodes and watchers have of the namespaces at one moment, for the invariants.

use std::collections::BTreeMap;

/// Values by their relative keys.
pub type Records = BTreeMap<String, String>;

/// The table with this label. Every value is the label, and one key is in no other table, so that no mixture of two
/// tables is a table.
pub fn table(label: &str) -> Records {
    ["a", label, "z"].into_iter().map(|key| (key.to_owned(), label.to_owned())).collect()
}

/// Are these the records of one table, or none?
pub fn is_whole(records: &Records) -> bool {
    records.values().next().is_none_or(|label| *records == table(label))
}

/// The namespaces at one node.
#[derive(Debug, Clone, Default)]
pub struct NodeRecords {
    /// The node's name.
    pub name: String,
    /// Its applied entry.
    pub index: u64,
    /// The table that it serves.
    pub served: Records,
    /// The committed table.
    pub committed: Records,
    /// During a rollout: the nodes that the plan names for the stages that have begun.
    pub begun: Option<Vec<String>>,
    /// Records that expire, each with the true time before which it must not, in milliseconds since 1970.
    pub leases: BTreeMap<String, u64>,
}

/// The news since the last look.
#[derive(Debug, Clone, Default)]
pub struct Seen {
    /// The true time, in milliseconds since 1970.
    pub unix_ms: u64,
    /// Greatest difference between two clocks in this history.
    pub skew_ms: u64,
    /// The nodes that have applied other entries.
    pub nodes: Vec<NodeRecords>,
    /// Each map that a watcher had, with the index of its position.
    pub watched: Vec<(u64, Records)>,
    /// Keys for which a node in cache mode served bytes that nobody wrote.
    pub forged: Vec<String>,
}
