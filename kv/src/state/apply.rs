//! Applies entries: total and deterministic. No clock, no randomness, no panic; an invalid command is refused, in the
//! same way on every node.

use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::limits::BATCH_OPS_MAX;
use cinnabar_kv_api::namespace::NamespaceCommand;
use cinnabar_kv_api::{ClientId, Command, Entry, Op, Write};
use indexmap::IndexMap;
use indexmap::map::Entry as Slot;
use serde::{Deserialize, Serialize};

use super::hash::{self, Digest, SESSION_PREFIX};
use super::meta::{MEMBERSHIP_BYTES_MAX, Meta};
use super::namespace::{self, Namespaces, Stop};
use super::record::{self, Record};
use super::runs::{Run, RunBuilder};
use super::sessions::{Session, Sessions};
use super::snapshot::Snapshot;
use super::stored::Tables;
use super::{Change, Changes, Outcome, Point, State};
use crate::formats::Formats;
use crate::limits::INLINE_BYTES_MAX;
use crate::log::LogEntry;
use crate::store::StoreError;

/// Reason why a command was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rejection {
    /// Its bytes do not follow the format or exceed a limit.
    Malformed,
    /// The write was answered before, and its answer is no longer stored.
    AnsweredBefore,
    /// The store has no name yet, so nothing can be written.
    NoGenesis,
    /// The store already has its name.
    SecondGenesis,
    /// Its namespace refuses it.
    Namespace(cinnabar_kv_api::namespace::Rejection),
}

/// The writer's data about the state at its tip.
#[derive(Debug, Clone, Default)]
pub(super) struct Tip {
    pub(super) meta: Meta,
    sessions: Sessions,
    pub(super) namespaces: Arc<Namespaces>,
}

impl Tip {
    pub(super) fn load(tables: &Tables, meta: Meta) -> Result<Self, StoreError> {
        let damaged = |problem: String| StoreError::Damaged { what: "session", problem };
        let mut sessions = Sessions::default();
        tables.each_with_prefix(SESSION_PREFIX, |key, value| {
            let client = key[SESSION_PREFIX.len()..].try_into().map_err(|_| damaged("its key".to_owned()))?;
            sessions.load(ClientId(client), Session::decode(&value).map_err(|error| damaged(error.to_string()))?);
            Ok(())
        })?;
        if sessions.len() as u64 != meta.sessions {
            return Err(damaged(format!("{} sessions, {} expected", sessions.len(), meta.sessions)));
        }
        Ok(Self { meta, sessions, namespaces: Namespaces::load(tables)?.into() })
    }
}

/// The parts of a record that its replacement and conditions need.
#[derive(Clone, Copy)]
struct Old {
    mod_index: u64,
    length: usize,
    digest: Digest,
}

/// A key in a range: its record before the range, and its new one if the range changed it.
#[derive(Default)]
struct KeyChange {
    old: Option<Old>,
    new: Option<Option<Record>>,
}

impl KeyChange {
    fn of(key: &[u8], entry: Option<record::Entry<'_>>) -> Self {
        let old = |entry: record::Entry<'_>| Old {
            mod_index: entry.mod_index,
            length: entry.length(),
            digest: hash::digest(key, entry),
        };
        Self { old: entry.map(old), new: None }
    }

    /// Its `mod_index` after the range so far, 0 if it does not exist.
    fn mod_index(&self) -> u64 {
        match &self.new {
            Some(new) => new.as_ref().map_or(0, |record| record.mod_index),
            None => self.old.map_or(0, |old| old.mod_index),
        }
    }
}

/// The keys that a range has read or changed, up to entry `index`.
struct Touched<'a> {
    before: &'a Snapshot,
    keys: IndexMap<Bytes, KeyChange>,
    index: u64,
}

impl Touched<'_> {
    fn touch(&mut self, key: Bytes) -> Result<&mut KeyChange, StoreError> {
        Ok(match self.keys.entry(key) {
            Slot::Occupied(place) => place.into_mut(),
            Slot::Vacant(place) => {
                let change = KeyChange::of(place.key(), self.before.entry(place.key())?);
                place.insert(change)
            }
        })
    }
}

/// Watches read the changes of a namespace from its history, so they are not listed here.
impl namespace::Stored for Touched<'_> {
    fn prefetch(&mut self, keys: &[Bytes]) -> Vec<bool> {
        let mut may_exist = self.before.prefetch(keys.iter().map(|key| &key[..]));
        may_exist.iter_mut().zip(keys).for_each(|(may, key)| *may = *may || self.keys.contains_key(key));
        may_exist
    }

    fn get(&mut self, key: &Bytes) -> Result<Option<Bytes>, StoreError> {
        let place = self.keys.entry(key.clone());
        if let Slot::Occupied(place) = &place
            && let Some(new) = &place.get().new
        {
            return Ok(new.as_ref().map(|record| record.value.clone()));
        }
        let entry = self.before.entry(key)?;
        place.or_insert_with(|| KeyChange::of(key, entry));
        entry.map(|entry| self.before.tables.value(key, entry)).transpose()
    }

    fn set(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), StoreError> {
        let mod_index = self.index;
        self.touch(key)?.new = Some(value.map(|value| Record { mod_index, value }));
        Ok(())
    }

    fn create(&mut self, key: Bytes, value: Bytes) {
        self.keys.entry(key).or_default().new = Some(Some(Record { mod_index: self.index, value }));
    }
}

/// A range of entries whose result is computed and not yet readable.
pub struct Staged {
    /// Outcomes, one for each entry.
    pub outcomes: Vec<Outcome>,
    /// The point after the range.
    pub point: Point,
    run: Run,
    /// Keys whose long values it replaces.
    replaced: Vec<Bytes>,
    changes: Vec<Changes>,
}

/// The only writer of a state.
pub struct StateWriter {
    state: Arc<State>,
    tip: Tip,
    /// A staged range that was not committed leaves the tip ahead of the readable state: nothing more is applied.
    staged: bool,
    /// Formats of log entries that it reads.
    pub(crate) formats: Arc<Formats>,
}

impl StateWriter {
    pub(super) fn new(state: Arc<State>, tip: Tip) -> Self {
        Self { state, tip, staged: false, formats: Arc::default() }
    }

    /// The state that this writer changes.
    pub fn state(&self) -> &Arc<State> {
        &self.state
    }

    /// Pretends that everything up to an index was applied.
    #[cfg(test)]
    pub fn skip_to(&mut self, index: u64) {
        self.tip.meta.applied.index = index;
    }

    /// Computes a range of consecutive entries after the applied one.
    ///
    /// # Errors
    /// Errors of the engine; [`StoreError::Newer`] for entries that this version cannot read, before any is applied;
    /// and [`StoreError::Damaged`] if an earlier range was staged and never committed.
    pub fn stage(&mut self, entries: &[LogEntry]) -> Result<Staged, StoreError> {
        entries.iter().try_for_each(|entry| self.formats.check(entry))?;
        if std::mem::replace(&mut self.staged, true) {
            return Err(StoreError::Damaged { what: "state", problem: "a staged range was not committed".to_owned() });
        }
        let mut outcomes = Vec::with_capacity(entries.len());
        let before = self.state.snapshot();
        let keys = IndexMap::with_capacity(
            entries.iter().map(|entry| entry.payload.len() / 64).sum::<usize>().min(BATCH_OPS_MAX) + 8,
        );
        let mut touched = Touched { before: &before, keys, index: 0 };
        let mut changes = Vec::new();
        for entry in entries {
            assert_eq!(entry.point.index, self.tip.meta.applied.index + 1, "entries are applied in their order");
            let mut seen = Vec::new();
            touched.index = entry.point.index;
            outcomes.push(self.apply(entry, &mut touched, &mut seen)?);
            if !seen.is_empty() {
                // The ring for watches keeps this list, and does not count its unused capacity.
                seen.shrink_to_fit();
                changes.push(Changes { index: entry.point.index, changes: seen });
            }
            self.tip.meta.applied = entry.point;
        }
        for (key, record) in self.tip.sessions.changed() {
            touched.touch(key)?.new = Some(record);
        }
        let (run, replaced) = self.settle(touched.keys);
        Ok(Staged { outcomes, point: self.tip.meta.point(), run, replaced, changes })
    }

    /// Counts and hashes the changed records; returns their run, and the keys whose long values are replaced.
    fn settle(&mut self, touched: IndexMap<Bytes, KeyChange>) -> (Run, Vec<Bytes>) {
        let (mut run, mut replaced) = (RunBuilder::with_capacity(128 * touched.len()), Vec::new());
        let mut value_hash = [0; 32];
        for (key, KeyChange { old, new }) in touched.sorted_by(|one, _, other, _| one.cmp(other)) {
            let Some(new) = new.filter(|new| new.is_some() || old.is_some()) else { continue };
            if let Some(old) = old {
                self.tip.meta.remove(&key, old.length, &old.digest);
                replaced.extend((old.length > INLINE_BYTES_MAX).then(|| key.clone()));
            }
            let entry = new.as_ref().map(|record| record::Entry::of(record, &mut value_hash));
            if let Some(entry) = entry {
                self.tip.meta.add(&key, entry);
            }
            run.push(&key, entry);
        }
        (run.finish(), replaced)
    }

    fn apply(
        &mut self,
        entry: &LogEntry,
        touched: &mut Touched<'_>,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome, StoreError> {
        let index = entry.point.index;
        let refused = |rejection| Ok(Outcome::Refused { index, rejection });
        let Some((kind, body)) = entry.payload.split_first() else { return refused(Rejection::Malformed) };
        match *kind {
            Entry::BLANK => return Ok(Outcome::Done { index }),
            Entry::MEMBERSHIP if body.len() <= MEMBERSHIP_BYTES_MAX => {
                self.tip.meta.membership = Some((entry.point, entry.payload.slice(1..)));
                return Ok(Outcome::Done { index });
            }
            Entry::COMMAND => {}
            _ => return refused(Rejection::Malformed),
        }
        let command = Command::decode_up_to(self.formats.newest(), body);
        let Ok(command) = command else { return refused(Rejection::Malformed) };
        match command {
            Command::Genesis { .. } if self.tip.meta.store.is_some() => refused(Rejection::SecondGenesis),
            Command::Genesis { cluster, store_id } => {
                self.tip.meta.store = Some((cluster, store_id));
                Ok(Outcome::Done { index })
            }
            _ if self.tip.meta.store.is_none() => refused(Rejection::NoGenesis),
            Command::AllocateNode => Ok(Outcome::Done { index }),
            Command::Write(write) if write.is_of_namespace() => refused(Rejection::Malformed),
            Command::Write(write) => self.apply_write(index, write, touched, changes),
            Command::Namespace(command) => self.apply_to_namespace(index, *command, touched),
        }
    }

    /// The answer to a retry; none for a new command.
    fn repeated(&self, index: u64, client: &ClientId, sequence: u64) -> Option<Outcome> {
        let session = self.tip.sessions.get(client)?;
        let forgotten = Outcome::Refused { index, rejection: Rejection::AnsweredBefore };
        session.answers.get(&sequence).cloned().or((sequence < session.answered_below).then_some(forgotten))
    }

    fn apply_to_namespace(
        &mut self,
        index: u64,
        command: NamespaceCommand,
        touched: &mut Touched<'_>,
    ) -> Result<Outcome, StoreError> {
        let session = command.session;
        if let Some(outcome) = session.and_then(|session| self.repeated(index, &session.client, session.sequence)) {
            return Ok(outcome);
        }
        let outcome = match namespace::apply(self.state.selection(), &mut self.tip.namespaces, touched, index, command)
        {
            Ok(()) => Outcome::Written { index },
            Err(Stop::Unmet { condition, actual }) => Outcome::Unmet { index, condition, actual },
            Err(Stop::Refused(rejection)) => Outcome::Refused { index, rejection: Rejection::Namespace(rejection) },
            Err(Stop::Store(error)) => return Err(error),
        };
        if let Some(session) = session {
            self.tip.sessions.answer(session.client, index, session.sequence, session.answered_below, outcome.clone());
        }
        Ok(outcome)
    }

    fn apply_write(
        &mut self,
        index: u64,
        write: Write,
        touched: &mut Touched<'_>,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome, StoreError> {
        if let Some(outcome) = self.repeated(index, &write.client, write.sequence) {
            return Ok(outcome);
        }
        let mut outcome = Outcome::Written { index };
        for (condition, expected) in (0..).zip(&write.conditions) {
            let actual = touched.touch(expected.key.to_bytes())?.mod_index();
            if actual != expected.mod_index {
                outcome = Outcome::Unmet { index, condition, actual };
                break;
            }
        }
        if matches!(outcome, Outcome::Written { .. }) {
            for op in write.ops {
                let (key, value) = match op {
                    Op::Put { key, value } => (key.to_bytes(), Some(value)),
                    Op::Delete { key } => (key.to_bytes(), None),
                };
                let place = touched.touch(key.clone())?;
                let before = place.mod_index();
                if before == 0 && value.is_none() {
                    continue;
                }
                // Only a key that the range has written can be among the entry's changes.
                if place.new.is_some() && (before == index || before == 0) {
                    changes.retain(|change| change.key != key);
                }
                place.new = Some(value.clone().map(|value| Record { mod_index: index, value }));
                changes.push(Change { key, value });
            }
        }
        let answer = outcome.clone();
        self.tip.sessions.answer(write.client, index, write.sequence, write.answered_below, answer);
        Ok(outcome)
    }

    /// Makes a staged range readable and hands it to the flusher.
    ///
    /// # Errors
    /// The flusher's error, if it has failed; the process must then end.
    pub fn commit(&mut self, staged: Staged) -> Result<CommittedRange, StoreError> {
        let (meta, point) = (Arc::new(self.tip.meta.clone()), Arc::new(staged.point));
        let namespaces = self.tip.namespaces.clone();
        let after = |memory, tables| Snapshot { meta, point, namespaces, memory, tables };
        self.state.flusher.publish(staged.run, staged.replaced, after)?;
        self.tip.sessions.commit();
        self.staged = false;
        Ok(CommittedRange { outcomes: staged.outcomes, changes: staged.changes })
    }

    /// Forgets a range that could not be staged, so that it can be applied again. Reads nothing from the disk, which
    /// may be damaged.
    pub fn rewind(&mut self) {
        let snapshot = self.state.snapshot();
        (self.tip.meta, self.tip.namespaces) = (Meta::clone(&snapshot.meta), snapshot.namespaces.clone());
        self.tip.sessions.rewind();
        self.staged = false;
    }

    /// Stages and commits.
    ///
    /// # Errors
    /// As both.
    pub fn apply_range(&mut self, entries: &[LogEntry]) -> Result<CommittedRange, StoreError> {
        let staged = self.stage(entries)?;
        self.commit(staged)
    }
}

/// Results of a committed range, for callers and watches.
pub struct CommittedRange {
    /// Outcomes, one for each entry.
    pub outcomes: Vec<Outcome>,
    /// Changes, by entry.
    pub changes: Vec<Changes>,
}
