//! Namespaces: the keys under `service/NAME/`, their settings, and the commands that change them (docs/adr/0026).
//!
//! Flow of a publish: [`Action::Begin`], one [`Action::Load`] for each batch of the difference, [`Action::Commit`].
//! With a plan, [`Action::Steer`] then moves it through its stages.
//! Invariant: a command carries its author and its time, so every node decides alike without a clock.

mod plan;
mod rejection;

use std::collections::BTreeSet;

use bytes::Bytes;
use cinnabar_runtime::{Identity, NodeName};
use serde::{Deserialize, Serialize};

pub use self::plan::{Check, Machine, Plan, Stage};
pub use self::rejection::Rejection;
use crate::error::{Error, bounded};
use crate::limits::{
    BATCH_BYTES_MAX, BATCH_CONDITIONS_MAX, BATCH_OPS_MAX, HISTORY_MS_MIN, KEY_BYTES_MAX, NAMESPACE_NAMES_MAX,
    REASON_BYTES_MAX, SCHEMA_BYTES_MAX, SERVICE_PREFIX, VALUE_BYTES_MAX,
};
use crate::{ClientId, Op, Write};

const MIB: u64 = 1024 * 1024;

/// The prefix of a namespace's keys. A name contains no `/`, so no prefix begins with another.
pub fn prefix(name: &NodeName) -> Bytes {
    [SERVICE_PREFIX, name.as_str().as_bytes(), b"/"].concat().into()
}

/// Splits a key or a prefix into `service/NAME/` and the rest; none if it is not inside one namespace.
pub fn split(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let slash = key.strip_prefix(SERVICE_PREFIX)?.iter().position(|byte| *byte == b'/')?;
    Some(key.split_at(SERVICE_PREFIX.len() + slash + 1))
}

/// The name of the namespace that a key or a prefix is inside of, if it is a valid name.
pub fn name_of(key: &[u8]) -> Option<NodeName> {
    let (prefix, _) = split(key)?;
    std::str::from_utf8(&prefix[SERVICE_PREFIX.len()..prefix.len() - 1]).ok()?.parse().ok()
}

/// Settings of a namespace. The fields are those of `NamespaceSettings` in `namespaces.proto`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Settings {
    pub quota_bytes: u64,
    pub quota_records: u64,
    pub records_per_second: u64,
    pub bytes_per_second: u64,
    pub writers: BTreeSet<NodeName>,
    pub read_users: BTreeSet<String>,
    pub read_groups: BTreeSet<String>,
    pub max_value_bytes: u64,
    pub schema: String,
    pub max_change_percent: u32,
    pub history_ms: u64,
    pub history_bytes: u64,
}

impl Settings {
    /// The defaults for a namespace with this name.
    pub fn new(name: &NodeName) -> Self {
        Self {
            quota_bytes: 1024 * MIB,
            quota_records: 10_000_000,
            records_per_second: 20_000,
            bytes_per_second: 16 * MIB,
            writers: [name.clone()].into(),
            read_users: BTreeSet::new(),
            read_groups: BTreeSet::new(),
            max_value_bytes: VALUE_BYTES_MAX as u64,
            schema: String::new(),
            max_change_percent: 100,
            history_ms: 7 * 24 * 60 * 60 * 1000,
            history_bytes: 2048 * MIB,
        }
    }

    /// Checks every bound; not the schema's content.
    ///
    /// # Errors
    /// [`Error::OutOfBounds`] naming the field.
    pub fn check(&self) -> Result<(), Error> {
        let within = |what, least, most, actual: u64| bounded(what, least, most, actual.try_into().unwrap_or(most));
        within("records_per_second", 1, usize::MAX, self.records_per_second)?;
        within("bytes_per_second", 1, usize::MAX, self.bytes_per_second)?;
        within("max_value_bytes", 0, VALUE_BYTES_MAX, self.max_value_bytes)?;
        within("max_change_percent", 0, 100, self.max_change_percent.into())?;
        within("history_ms", HISTORY_MS_MIN, usize::MAX, self.history_ms)?;
        within("history_bytes", MIB as usize, usize::MAX, self.history_bytes)?;
        bounded("bytes of schema", 0, SCHEMA_BYTES_MAX, self.schema.len())?;
        bounded("number of writers", 0, NAMESPACE_NAMES_MAX, self.writers.len())?;
        bounded("number of read_users", 0, NAMESPACE_NAMES_MAX, self.read_users.len())?;
        bounded("number of read_groups", 0, NAMESPACE_NAMES_MAX, self.read_groups.len())?;
        let mut readers = self.read_users.iter().chain(&self.read_groups);
        readers.try_for_each(|name| bounded("bytes of a user's or group's name", 1, 64, name.len()))
    }
}

/// A change of one record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edit {
    /// The key, relative to the namespace; not empty.
    pub key: Bytes,
    /// The new value, or none to delete the record.
    pub value: Option<Bytes>,
    /// Time after which the record is deleted, in milliseconds since 1970; 0 is never.
    pub expires_ms: u64,
}

impl Edit {
    /// Bytes of its key and value.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// Identifies a command, so that its retry is answered and not applied again; as in [`Write`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Session {
    pub client: ClientId,
    pub sequence: u64,
    pub answered_below: u64,
}

/// A command for one namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceCommand {
    /// The namespace.
    pub name: NodeName,
    /// The caller, as a voter authenticated it; or the leader, for its own work.
    pub author: Identity,
    /// That voter's time, in milliseconds since 1970.
    pub unix_ms: u64,
    /// None for a command that is never retried, or whose retry is harmless.
    pub session: Option<Session>,
    /// The change.
    pub action: Action,
}

/// The change that a [`NamespaceCommand`] makes. A publish is named by the index of its `Begin`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum Action {
    /// Operators only.
    Create(Settings),
    /// Replaces the settings, if entry `expected` set the present ones. Operators only.
    Configure { settings: Settings, expected: u64 },
    /// Operators only.
    Remove,
    /// All edits, if each relative key of `conditions` has that `mod_index`.
    Write { conditions: Vec<(Bytes, u64)>, edits: Vec<Edit> },
    /// Opens a publish; a rollback if `rollback_to` is not 0.
    Begin { rollback_to: u64 },
    /// Adds edits to the open publish; no reader sees them yet.
    Load { publish: u64, edits: Vec<Edit> },
    /// Checks quota and guards, then switches all nodes, or those of the plan's first stage. `force` ignores
    /// `max_change_percent`, for operators. After a rejection the publish is still open.
    Commit { publish: u64, plan: Option<Plan>, force: bool },
    /// Changes the state of the open publish; if `expected` is not 0, only if that entry last changed it.
    Steer { publish: u64, expected: u64, step: Step },
    /// The leader's work, if `turn` entries of this kind came before it.
    Maintain { turn: u64, work: Work },
}

/// A step of an open publish. All but `Abort` need a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Begins the next stage; after the last one, commits.
    Advance,
    /// Commits: all nodes serve it.
    Finish,
    /// Keeps the stage from advancing by itself.
    Pause,
    /// Ends a pause; the bake time begins again.
    Resume,
    /// Undoes the publish, for this reason.
    Abort(String),
}

/// A limited piece of the leader's work. It names all keys, so that applying it needs no scan and reads no long value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum Work {
    /// Deletes records that are due: their `expires_ms`, `mod_index` and key.
    Expire(Vec<(u64, u64, Bytes)>),
    /// Puts back the versions that entry `load` of the oldest aborted publish replaced.
    Restore { load: u64, keys: Vec<Bytes> },
    /// Forgets the oldest changes.
    Trim(Vec<Trimmed>),
    /// Deletes stored keys of a removed namespace; without any, the namespace itself.
    Purge(Vec<Bytes>),
}

/// A change that leaves the history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trimmed {
    /// Its entry.
    pub index: u64,
    /// The keys that it changed.
    pub keys: Vec<Bytes>,
    /// Number of stored parts of this list.
    pub parts: u8,
    /// Its share of the history's bytes.
    pub bytes: u64,
    /// Oldest index that can be read without it.
    pub history_from: u64,
    /// It belongs to an aborted publish.
    pub is_aborted: bool,
    /// The publish that it ended; 0 for none.
    pub ended: u64,
}

impl NamespaceCommand {
    /// Converts a client's write whose first key is under `service/`. `ttl_ms` applies to its puts; 0 is none.
    ///
    /// # Errors
    /// [`Error`] unless all keys are inside one namespace.
    pub fn from_write(write: Write, ttl_ms: u64, author: Identity, unix_ms: u64) -> Result<Self, Error> {
        let malformed = |problem: &str| Error::Malformed { what: "key", problem: problem.to_owned() };
        let name = write.ops.first().and_then(|op| name_of(op.key().as_bytes()));
        let name = name.ok_or_else(|| malformed("keys under service/ have the form service/NAMESPACE/KEY"))?;
        let prefix = prefix(&name);
        let relative = |key: &crate::Key| match key.as_bytes().starts_with(&prefix) {
            true => Ok(key.to_bytes().slice(prefix.len()..)),
            false => Err(malformed("all keys of a write must be in one namespace; send one write for each")),
        };
        let expires_ms = if ttl_ms == 0 { 0 } else { unix_ms.saturating_add(ttl_ms) };
        let edit = |op: Op| match op {
            Op::Put { key, value } => Ok(Edit { key: relative(&key)?, value: Some(value), expires_ms }),
            Op::Delete { key } => Ok(Edit { key: relative(&key)?, value: None, expires_ms: 0 }),
        };
        let conditions = write.conditions.iter().map(|condition| Ok((relative(&condition.key)?, condition.mod_index)));
        let action = Action::Write {
            conditions: conditions.collect::<Result<_, Error>>()?,
            edits: write.ops.into_iter().map(edit).collect::<Result<_, Error>>()?,
        };
        let session = Session { client: write.client, sequence: write.sequence, answered_below: write.answered_below };
        let command = Self { name, author, unix_ms, session: Some(session), action };
        command.check().map(|()| command)
    }

    /// The edits of a write or a load.
    pub fn edits(&self) -> &[Edit] {
        match &self.action {
            Action::Write { edits, .. } | Action::Load { edits, .. } => edits,
            _ => &[],
        }
    }

    /// Checks every bound.
    ///
    /// # Errors
    /// [`Error`] naming the field.
    pub fn check(&self) -> Result<(), Error> {
        let key_bytes_max = KEY_BYTES_MAX - prefix(&self.name).len();
        let check_key = |key: &Bytes| bounded("key bytes after the namespace", 1, key_bytes_max, key.len());
        let check_edits = |edits: &[Edit]| {
            bounded("operations of a write", 1, BATCH_OPS_MAX, edits.len())?;
            for edit in edits {
                check_key(&edit.key)?;
                bounded("value bytes", 0, VALUE_BYTES_MAX, edit.bytes() - edit.key.len())?;
            }
            let bytes = if edits.len() == 1 { 0 } else { edits.iter().map(Edit::bytes).sum() };
            bounded("bytes of a write", 0, BATCH_BYTES_MAX, bytes)
        };
        match &self.action {
            Action::Create(settings) | Action::Configure { settings, .. } => settings.check(),
            Action::Write { conditions, edits } => {
                bounded("conditions of a write", 0, BATCH_CONDITIONS_MAX, conditions.len())?;
                conditions.iter().try_for_each(|(key, _)| check_key(key))?;
                check_edits(edits)
            }
            Action::Load { edits, .. } => check_edits(edits),
            Action::Commit { plan, .. } => plan.as_ref().map_or(Ok(()), Plan::check),
            Action::Steer { step: Step::Abort(reason), .. } => {
                bounded("bytes of a reason", 0, REASON_BYTES_MAX, reason.len())
            }
            Action::Maintain { work: Work::Expire(due), .. } => {
                bounded("expired records", 1, BATCH_OPS_MAX, due.len())?;
                due.iter().try_for_each(|(_, _, key)| check_key(key))
            }
            Action::Remove | Action::Begin { .. } | Action::Steer { .. } | Action::Maintain { .. } => Ok(()),
        }
    }
}
