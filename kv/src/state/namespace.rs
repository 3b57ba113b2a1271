//! The stored form of namespaces: versions of records, changes, publishes (docs/formats.md).
//!
//! A key's newest [`Version`] is stored under the key itself, and names the one before it, which is in the history.
//! Everything else is stored under [`INTERNAL`]. All of these are ordinary records, so the state hash, snapshots and
//! repair need not know them.
//! Invariant: only a key's newest version can belong to an open or aborted publish; the one before it is committed. A
//! version fits into a table, so applying an entry never reads a value file.

mod apply;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::codec;
use cinnabar_kv_api::limits::{KEY_BYTES_MAX, PAYLOAD_BYTES_MAX, RECORD_BYTES_MAX, SERVICE_PREFIX};
use cinnabar_kv_api::namespace::{self, Machine, Plan, Rejection, Settings};
use cinnabar_runtime::{Identity, NodeName, Role, simulation};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(super) use self::apply::{Stop, Stored, apply};
use super::sstable::shared_bytes;
use super::stored::Tables;
use super::varint;
use crate::limits::{INLINE_BYTES_MAX, STORED_KEY_BYTES_MAX};
use crate::store::StoreError;

/// Prefix of the records that no client sees.
pub const INTERNAL: &[u8] = b"service/\0";
/// The first key after all that begin with `service/`.
pub const AFTER_SERVICES: &[u8] = b"service0";
/// Key of the index at which a namespace was last removed.
const LAST_REMOVED: &[u8] = b"service/\0r";
const FORMAT: u8 = 1;
/// Bytes of one part of a [`Blob`].
pub const PART_BYTES: usize = 60 * 1024;
/// Longest value inside a [`Version`], in bytes. The numbers of a version need up to 42 more.
const VALUE_INLINE_BYTES_MAX: usize = 470;
/// Longest list of keys inside a [`Change`], in bytes.
const KEYS_INLINE_BYTES_MAX: usize = 256;

const _: () = assert!(VALUE_INLINE_BYTES_MAX + 42 <= INLINE_BYTES_MAX);
const _: () =
    assert!(KEY_BYTES_MAX + 18 <= STORED_KEY_BYTES_MAX && STORED_KEY_BYTES_MAX + PART_BYTES < RECORD_BYTES_MAX);

/// Kinds of records under [`INTERNAL`]. A key is `INTERNAL | kind | NAME | "/" | numbers (u64, big-endian) | rest`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `index`: a [`Change`].
    Change = b'c' as isize,
    /// `expires_ms, written, key`: empty.
    Expiry = b'e' as isize,
    /// `written, key`: a [`Version`] that is not the newest.
    History = b'h' as isize,
    /// The [`Status`].
    Status = b'n' as isize,
    /// `id`: a [`Publish`] that has ended.
    Publish = b'p' as isize,
    /// The [`Settings`].
    Settings = b's' as isize,
    /// `written, key, part (1)`: a part of a value; with an empty key, of a change's keys.
    Part = b'v' as isize,
}

/// Encodes one of this file's types: `format (1) | bincode`.
pub fn encode(value: &impl Serialize) -> Bytes {
    codec::encode(FORMAT, value).into()
}

/// Decodes the bytes of [`encode`].
///
/// # Errors
/// [`StoreError::Damaged`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, StoreError> {
    codec::decode::<T, PAYLOAD_BYTES_MAX>("record", FORMAT, bytes).map_err(malformed)
}

fn malformed(problem: impl ToString) -> StoreError {
    StoreError::Damaged { what: "record of a namespace", problem: problem.to_string() }
}

/// Bytes that may be too long for one record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Blob {
    /// The bytes.
    Inline(Bytes),
    /// Their number; they are in records of [`Kind::Part`].
    Parts(u32),
}

impl Blob {
    /// Number of bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Inline(bytes) => bytes.len(),
            Self::Parts(bytes) => *bytes as usize,
        }
    }

    /// Number of records of [`Kind::Part`].
    pub fn parts(&self) -> u8 {
        match self {
            Self::Inline(_) => 0,
            Self::Parts(_) => u8::try_from(self.bytes().div_ceil(PART_BYTES)).unwrap_or(u8::MAX),
        }
    }
}

/// One version of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// Index of the entry that wrote it: the record's `mod_index` for clients.
    pub written: u64,
    /// The publish that it belongs to; 0 for a write.
    pub publish: u64,
    /// `written` of the committed version that it replaced; 0 for none.
    pub previous: u64,
    /// Time after which it is deleted, in milliseconds since 1970; 0 is never.
    pub expires_ms: u64,
    /// None if it deletes the record.
    pub value: Option<Blob>,
}

impl Version {
    /// Encodes, with numbers of variable length: `written | publish | previous | expires_ms | kind`. The kind is 0 for
    /// a deletion, 1 before an inline value, and else 1 plus the bytes of a value in parts.
    pub fn encode(&self) -> Bytes {
        let (kind, inline) = match &self.value {
            None => (0, &[][..]),
            Some(Blob::Inline(value)) => (1, &value[..]),
            Some(Blob::Parts(bytes)) => (1 + u64::from(*bytes), &[][..]),
        };
        let mut out = Vec::with_capacity(16 + inline.len());
        varint::put(&mut out, [self.written, self.publish, self.previous, self.expires_ms, kind]);
        out.extend_from_slice(inline);
        out.into_boxed_slice().into()
    }

    /// Decodes the bytes of [`Version::encode`].
    ///
    /// # Errors
    /// [`StoreError::Damaged`].
    pub fn decode(mut bytes: &[u8]) -> Result<Self, StoreError> {
        let mut number = || varint::take(&mut bytes).ok_or_else(|| malformed("a version is cut short"));
        let (written, publish, previous, expires_ms) = (number()?, number()?, number()?, number()?);
        let value = match number()? {
            0 => None,
            1 => Some(Blob::Inline(Bytes::copy_from_slice(bytes))),
            kind => Some(Blob::Parts(u32::try_from(kind - 1).map_err(malformed)?)),
        };
        Ok(Self { written, publish, previous, expires_ms, value })
    }
}

/// Encodes keys, each as `bytes shared with the key before | bytes of the rest | the rest`.
pub fn encode_keys(keys: &[Bytes]) -> Bytes {
    let (mut out, mut last) = (Vec::new(), &[][..]);
    for key in keys {
        let shared = shared_bytes(key, last);
        varint::put(&mut out, [shared as u64, (key.len() - shared) as u64]);
        out.extend_from_slice(&key[shared..]);
        last = key;
    }
    out.into()
}

/// Decodes the bytes of [`encode_keys`].
///
/// # Errors
/// [`StoreError::Damaged`].
pub fn decode_keys(mut bytes: &[u8]) -> Result<Vec<Bytes>, StoreError> {
    let mut keys = Vec::<Bytes>::new();
    while !bytes.is_empty() {
        let mut next = || {
            let (shared, rest) = (varint::take(&mut bytes)? as usize, varint::take(&mut bytes)? as usize);
            Some([keys.last().map_or(&[][..], |last| last).get(..shared)?, bytes.split_off(..rest)?].concat())
        };
        let key = next().ok_or_else(|| malformed("a list of keys is cut short"))?;
        keys.push(key.into());
    }
    Ok(keys)
}

/// The effect of one entry on a namespace's records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Time of the command, in milliseconds since 1970.
    pub unix_ms: u64,
    /// `ROLE/NAME` of its author.
    pub author: String,
    /// Its kind.
    pub cause: Cause,
    /// Number of keys that got a version.
    pub count: u64,
    /// These keys, relative and in order: see [`encode_keys`].
    pub keys: Blob,
    /// Its share of [`Status::history_bytes`].
    pub bytes: u64,
}

/// Kind of a [`Change`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// A client's write.
    Write,
    /// Records expired.
    Expiry,
    /// A part of this publish. No other change lies between the parts.
    Load(u64),
    /// This publish reached more nodes, or ended.
    Switch(u64),
}

/// Number of records, and the bytes of their full keys and values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Usage {
    pub records: u64,
    pub bytes: u64,
}

impl Usage {
    /// Does the quota allow a change from this usage to another? What does not grow always passes.
    ///
    /// # Errors
    /// The rejection that names the quota.
    pub fn check(self, after: Self, settings: &Settings) -> Result<(), Rejection> {
        if after.bytes > settings.quota_bytes.max(self.bytes) {
            return Err(Rejection::QuotaBytes { needed: after.bytes, quota: settings.quota_bytes });
        }
        if after.records > settings.quota_records.max(self.records) {
            return Err(Rejection::QuotaRecords { needed: after.records, quota: settings.quota_records });
        }
        Ok(())
    }
}

/// An entry and its time, in milliseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Mark {
    pub index: u64,
    pub unix_ms: u64,
}

/// Numbers of records that edits add, change and delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Counts {
    pub added: u64,
    pub changed: u64,
    pub deleted: u64,
}

impl Counts {
    /// Does `max_change_percent` allow a publish with these counts, in a namespace with this many records?
    ///
    /// # Errors
    /// [`Rejection::ChangeShare`].
    pub fn check(self, records: u64, settings: &Settings) -> Result<(), Rejection> {
        let (touched, percent) = (self.changed + self.deleted, settings.max_change_percent);
        if touched * 100 > records * u64::from(percent) {
            return Err(Rejection::ChangeShare { touched, records, percent });
        }
        Ok(())
    }
}

/// A publish or a rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publish {
    /// Its first entry, whose index is its id.
    pub began: Mark,
    /// The entry that last changed it. During a rollout, the bake time counts from here.
    pub changed: Mark,
    /// Its author.
    pub author: Identity,
    /// Index that a rollback restores; else 0.
    pub rollback_to: u64,
    /// Its difference.
    pub counts: Counts,
    /// The namespace's usage after it.
    pub usage: Usage,
    /// Size of its new values.
    pub loaded: Usage,
    /// Index of its last [`Cause::Load`]; 0 for none.
    pub last_load: u64,
    /// Set once a plan's first stage has begun.
    pub rollout: Option<Rollout>,
    /// Set once it has ended, by the entry `changed`.
    pub end: Option<End>,
}

/// Progress of a staged rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The plan.
    pub plan: Plan,
    /// The beginning of each stage that has begun; never empty.
    pub begun: Vec<Mark>,
    /// It does not advance by itself.
    pub is_paused: bool,
}

/// The end of a publish.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// All nodes serve it.
    Committed,
    /// No node serves it, for this reason.
    Aborted(String),
}

impl Publish {
    /// Did this node serve it after entry `at`? Without a node: was it committed then?
    pub fn is_served(&self, machine: Option<&Machine>, at: u64) -> bool {
        if let Some(end) = self.end.as_ref().filter(|_| self.changed.index <= at) {
            return *end == End::Committed;
        }
        let Some((rollout, machine)) = self.rollout.as_ref().zip(machine) else { return false };
        let begun = rollout.plan.stage_of(machine).and_then(|stage| rollout.begun.get(stage));
        begun.is_some_and(|begun| begun.index <= at) || simulation::is_planted("stage-ignored")
    }
}

/// An aborted publish whose versions may still be the newest of their keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Aborted {
    /// The publish.
    pub publish: u64,
    /// Its loads up to this index are undone.
    pub restored: u64,
    /// Its last load.
    pub last_load: u64,
}

/// The state of a namespace. Numbers without a unit are log indexes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Status {
    /// Its creation.
    pub created: u64,
    /// The last change of its settings.
    pub configured: u64,
    /// Its newest [`Change`].
    pub changed: u64,
    /// Its committed records.
    pub usage: Usage,
    /// Approximate bytes of its history.
    pub history_bytes: u64,
    /// The oldest state that can be read.
    pub history_from: u64,
    /// The last commit of a publish.
    pub last_commit: u64,
    /// The last abort of a rollout.
    pub last_undo: u64,
    /// The last switch of a rollout.
    pub last_switch: u64,
    /// The newest publish.
    pub last_publish: u64,
    /// The newest publish with a rollout.
    pub last_rollout: u64,
    /// The open publish.
    pub open: Option<Publish>,
    /// The oldest first.
    pub aborted: Vec<Aborted>,
    /// Number of applied `Maintain` commands.
    pub turns: u64,
    /// It was removed, and its records are being deleted.
    pub is_removed: bool,
}

/// A namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Namespace {
    /// Its name.
    pub name: NodeName,
    /// `service/NAME/`.
    pub prefix: Bytes,
    /// Its settings.
    pub settings: Arc<Settings>,
    /// Its state.
    pub status: Status,
}

impl Namespace {
    /// The full key of a relative one.
    pub fn key(&self, relative: &[u8]) -> Bytes {
        [&self.prefix[..], relative].concat().into()
    }

    /// The full keys of relative ones, in one allocation.
    fn keys<'k>(&self, relative: impl Iterator<Item = &'k [u8]> + Clone) -> Vec<Bytes> {
        let parts: Vec<&[u8]> = relative.clone().flat_map(|key| [&self.prefix[..], key]).collect();
        let mut all = Bytes::from(parts.concat());
        relative.map(|key| all.split_to(self.prefix.len() + key.len())).collect()
    }

    /// The key of an internal record, or a prefix of such keys.
    pub fn internal(&self, kind: Kind, numbers: &[u64], rest: &[u8]) -> Bytes {
        let mut key = [INTERNAL, &[kind as u8], &self.prefix[SERVICE_PREFIX.len()..]].concat();
        key.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
        key.extend_from_slice(rest);
        key.into()
    }

    /// The key of one part of a blob.
    pub fn part(&self, written: u64, relative: &[u8], part: u8) -> Bytes {
        self.internal(Kind::Part, &[written], &[relative, &[part]].concat())
    }

    /// The prefixes of all its stored keys, except those of settings and status.
    pub fn prefixes(&self) -> impl Iterator<Item = Bytes> {
        let kinds = [Kind::Change, Kind::Expiry, Kind::History, Kind::Publish, Kind::Part];
        kinds.map(|kind| self.internal(kind, &[], b"")).into_iter().chain([self.prefix.clone()])
    }

    /// The open publish, if this version belongs to it.
    pub fn open_with(&self, version: &Version) -> Option<&Publish> {
        self.status.open.as_ref().filter(|open| open.began.index == version.publish)
    }

    /// Is a key's newest version committed? If not, the one before it is.
    pub fn is_committed(&self, newest: &Version) -> bool {
        let is_aborted = self.status.aborted.iter().any(|aborted| aborted.publish == newest.publish);
        self.open_with(newest).is_none() && !is_aborted
    }

    /// May this caller write, publish and steer rollouts?
    pub fn is_writer(&self, caller: &Identity) -> bool {
        caller.role == Role::Operator || caller.role == Role::Service && self.settings.writers.contains(&caller.name)
    }
}

/// All namespaces after one entry.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Namespaces {
    by_prefix: BTreeMap<Bytes, Arc<Namespace>>,
    /// Index at which a namespace was last removed; 0 for never.
    pub last_removed: u64,
}

impl Namespaces {
    pub(super) fn load(tables: &Tables) -> Result<Self, StoreError> {
        let read = |key: &[u8]| Ok::<_, StoreError>(tables.read(key)?.map(|found| found.value));
        let last_removed = read(LAST_REMOVED)?.map(|bytes| decode(&bytes)).transpose()?.unwrap_or_default();
        let mut by_prefix = BTreeMap::new();
        let statuses = [INTERNAL, &[Kind::Status as u8]].concat();
        tables.each_with_prefix(&statuses, |key, status| {
            let damaged = || StoreError::Damaged { what: "namespace", problem: key.escape_ascii().to_string() };
            let prefix = Bytes::from([SERVICE_PREFIX, &key[statuses.len()..]].concat());
            let name = namespace::name_of(&prefix).ok_or_else(damaged)?;
            let status = decode(&status)?;
            let mut found = Namespace { settings: Settings::new(&name).into(), name, prefix, status };
            let settings = read(&found.internal(Kind::Settings, &[], b""))?.ok_or_else(damaged)?;
            found.settings = decode::<Settings>(&settings)?.into();
            by_prefix.insert(found.prefix.clone(), Arc::new(found));
            Ok(())
        })?;
        Ok(Self { by_prefix, last_removed })
    }

    /// The namespace with this name.
    pub fn named(&self, name: &NodeName) -> Option<&Arc<Namespace>> {
        self.of(&namespace::prefix(name))
    }

    /// The namespace that a full key or a prefix is inside of.
    pub fn of(&self, key: &[u8]) -> Option<&Arc<Namespace>> {
        self.by_prefix.get(namespace::split(key)?.0).filter(|found| !found.status.is_removed)
    }

    /// The namespaces that can have keys with this prefix, in the order of their keys.
    pub fn under<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a Arc<Namespace>> {
        let start = namespace::split(prefix).map_or(prefix, |(start, _)| start);
        let from = (std::ops::Bound::Included(start), std::ops::Bound::Unbounded);
        let found = self.by_prefix.range::<[u8], _>(from).take_while(move |(key, _)| key.starts_with(start));
        found.map(|(_, found)| found).filter(|found| !found.status.is_removed)
    }

    /// All namespaces, also those that are being removed.
    pub fn stored(&self) -> impl Iterator<Item = &Arc<Namespace>> {
        self.by_prefix.values()
    }

    /// Can a namespace that had keys with this prefix after entry `at` have been removed since?
    pub fn may_have_lost(&self, prefix: &[u8], at: u64) -> bool {
        at < self.last_removed && self.of(prefix).is_none_or(|found| found.status.created > at)
    }
}
