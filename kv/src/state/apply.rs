//! Applies entries: total and deterministic. No clock, no randomness, no panic; an invalid command is refused, in the
//! same way on every node.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Place;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use cinnabar_kv_api::namespace::NamespaceCommand;
use cinnabar_kv_api::{ClientId, Command, Entry, Op, StoreId, Write};
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use super::flusher::{Range, Stored};
use super::hash::{self, Digest, Space, Sum};
use super::meta::{MEMBERSHIP_BYTES_MAX, Meta};
use super::namespace::{self, Namespaces, Stop};
use super::record::{Head, Record, Records};
use super::sessions::{Session, Sessions};
use super::{Change, Changes, Outcome, Point, State, Waiting, scan};
use crate::formats::Formats;
use crate::log::{LogEntry, LogPoint};
use crate::store::{StoreError, each_with_prefix};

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
    applied: LogPoint,
    sum: Sum,
    records: u64,
    record_bytes: u64,
    store: Option<(ClusterId, StoreId)>,
    membership: Option<(LogPoint, Bytes)>,
    sessions: Sessions,
    pub(super) namespaces: Arc<Namespaces>,
}

impl Tip {
    pub(super) fn load(records: &Records, meta: Meta) -> Result<Self, StoreError> {
        let damaged = |problem: String| StoreError::Damaged { what: "state point", problem };
        let sum = if meta.sum.is_empty() { Some(Sum::default()) } else { Sum::from_bytes(&meta.sum) };
        let mut tip = Self {
            applied: meta.applied,
            sum: sum.ok_or_else(|| damaged("its sum has a wrong length".to_owned()))?,
            records: meta.records,
            record_bytes: meta.record_bytes,
            store: meta.store,
            membership: meta.membership,
            sessions: Sessions::default(),
            namespaces: Namespaces::load(records)?.into(),
        };
        each_with_prefix(&*records.engine, &[Space::Session as u8], |key, stored| {
            let client = ClientId(key[1..].try_into().map_err(|_| damaged("a session's key".to_owned()))?);
            if let Some((head, record)) = records.complete(Space::Session, &client.0, Some(stored))? {
                let session = Session::decode(&record.value).map_err(|error| damaged(error.to_string()))?;
                tip.sessions.load(client, session, (head.digest, head.length));
            }
            Ok(())
        })?;
        if tip.sessions.len() as u64 != meta.sessions {
            return Err(damaged(format!("{} sessions, {} expected", tip.sessions.len(), meta.sessions)));
        }
        Ok(tip)
    }

    pub(super) fn point(&self) -> Point {
        Point {
            applied: self.applied,
            state_hash: self.sum.hash(self.records + self.sessions.len() as u64),
            records: self.records,
            record_bytes: self.record_bytes,
            store: self.store.clone(),
            membership: self.membership.clone(),
        }
    }
}

/// A key in a range: its record before the range, and its new one if the range changed it.
#[derive(Default)]
struct KeyChange {
    old: Option<Head>,
    new: Option<Option<Record>>,
    digest: Digest,
}

/// The records of a range while entry `index` changes a namespace. Watches read such changes from its history.
struct Touched<'a> {
    state: &'a State,
    touched: &'a mut BTreeMap<Bytes, KeyChange>,
    index: u64,
}

impl namespace::Stored for Touched<'_> {
    fn get(&mut self, key: &Bytes) -> Result<Option<Bytes>, StoreError> {
        if let Some(new) = self.touched.get(key).and_then(|touched| touched.new.as_ref()) {
            return Ok(new.as_ref().map(|record| record.value.clone()));
        }
        let slot = self.state.cache.peek(&key[..]).map_or_else(|| self.state.load(key), Ok)?;
        let old = slot.as_ref().map(|cached| Head::of(&cached.record, cached.digest));
        self.touched.insert(key.clone(), KeyChange { old, ..KeyChange::default() });
        Ok(slot.map(|cached| cached.record.value))
    }

    fn set(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), StoreError> {
        let old = if self.touched.contains_key(&key) { None } else { self.state.head(&key)? };
        let touched = self.touched.entry(key).or_insert(KeyChange { old, ..KeyChange::default() });
        touched.new = Some(value.map(|value| Record { mod_index: self.index, value }));
        Ok(())
    }

    fn create(&mut self, key: Bytes, value: Bytes) {
        self.touched.entry(key).or_default().new = Some(Some(Record { mod_index: self.index, value }));
    }
}

/// A range of entries whose result is computed and not yet readable.
pub struct Staged {
    /// Outcomes, one for each entry.
    pub outcomes: Vec<Outcome>,
    /// The point after the range.
    pub point: Point,
    touched: BTreeMap<Bytes, KeyChange>,
    changes: Vec<Changes>,
    sessions: Vec<super::sessions::Changed>,
}

/// Everything that a snapshot starts from: an open scan, its point, and the sessions there, by client.
pub type DumpStart = (scan::ScanId, Arc<Point>, Vec<(ClientId, Record)>);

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
        self.tip.applied.index = index;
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
        let mut touched = BTreeMap::new();
        let mut changes = Vec::new();
        for entry in entries {
            assert_eq!(entry.point.index, self.tip.applied.index + 1, "entries are applied in their order");
            let mut seen = Vec::new();
            outcomes.push(self.apply(entry, &mut touched, &mut seen)?);
            if !seen.is_empty() {
                // The ring for watches keeps this list, and does not count its unused capacity.
                seen.shrink_to_fit();
                changes.push(Changes { index: entry.point.index, changes: seen });
            }
            self.tip.applied = entry.point;
        }
        let sessions = self.settle(&mut touched);
        let point = self.tip.point();
        Ok(Staged { outcomes, point, touched, changes, sessions })
    }

    fn settle(&mut self, touched: &mut BTreeMap<Bytes, KeyChange>) -> Vec<super::sessions::Changed> {
        touched.retain(|_, touched| match &touched.new {
            Some(new) => new.is_some() || touched.old.is_some(),
            None => false,
        });
        for (key, touched) in touched {
            if let Some(old) = &touched.old {
                self.tip.sum.remove(&old.digest);
                self.tip.records -= 1;
                self.tip.record_bytes -= (key.len() + old.length) as u64;
            }
            if let Some(Some(new)) = &touched.new {
                touched.digest = hash::digest(Space::Record, key, new.mod_index, &new.value);
                self.tip.sum.add(&touched.digest);
                self.tip.records += 1;
                self.tip.record_bytes += (key.len() + new.value.len()) as u64;
            }
        }
        let sessions = self.tip.sessions.settle();
        for changed in &sessions {
            if let Some((digest, _)) = &changed.old {
                self.tip.sum.remove(digest);
            }
            if let Some((_, digest)) = &changed.new {
                self.tip.sum.add(digest);
            }
        }
        sessions
    }

    fn apply(
        &mut self,
        entry: &LogEntry,
        touched: &mut BTreeMap<Bytes, KeyChange>,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome, StoreError> {
        let index = entry.point.index;
        let refused = |rejection| Ok(Outcome::Refused { index, rejection });
        let Some((kind, body)) = entry.payload.split_first() else { return refused(Rejection::Malformed) };
        match *kind {
            Entry::BLANK => return Ok(Outcome::Done { index }),
            Entry::MEMBERSHIP if body.len() <= MEMBERSHIP_BYTES_MAX => {
                self.tip.membership = Some((entry.point, entry.payload.slice(1..)));
                return Ok(Outcome::Done { index });
            }
            Entry::COMMAND => {}
            _ => return refused(Rejection::Malformed),
        }
        let command = Command::decode_up_to(self.formats.newest(), body);
        let Ok(command) = command else { return refused(Rejection::Malformed) };
        match command {
            Command::Genesis { .. } if self.tip.store.is_some() => refused(Rejection::SecondGenesis),
            Command::Genesis { cluster, store_id } => {
                self.tip.store = Some((cluster, store_id));
                Ok(Outcome::Done { index })
            }
            _ if self.tip.store.is_none() => refused(Rejection::NoGenesis),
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
        touched: &mut BTreeMap<Bytes, KeyChange>,
    ) -> Result<Outcome, StoreError> {
        let session = command.session;
        if let Some(outcome) = session.and_then(|session| self.repeated(index, &session.client, session.sequence)) {
            return Ok(outcome);
        }
        let mut stored = Touched { state: &self.state, touched, index };
        let outcome = match namespace::apply(&mut self.tip.namespaces, &mut stored, index, command) {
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
        touched: &mut BTreeMap<Bytes, KeyChange>,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome, StoreError> {
        if let Some(outcome) = self.repeated(index, &write.client, write.sequence) {
            return Ok(outcome);
        }
        let mut outcome = Outcome::Written { index };
        for (condition, expected) in (0..).zip(&write.conditions) {
            let actual = self.mod_index(touched, &expected.key.to_bytes())?;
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
                let before = self.mod_index(touched, &key)?;
                if before == 0 && value.is_none() {
                    continue;
                }
                let place = touched.get_mut(&key).expect("just looked up");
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

    /// The `mod_index` of a key after the range so far, 0 if the key does not exist.
    fn mod_index(&self, touched: &mut BTreeMap<Bytes, KeyChange>, key: &Bytes) -> Result<u64, StoreError> {
        let touched = match touched.entry(key.clone()) {
            Place::Occupied(place) => place.into_mut(),
            Place::Vacant(place) => place.insert(KeyChange { old: self.state.head(key)?, ..KeyChange::default() }),
        };
        Ok(match &touched.new {
            Some(new) => new.as_ref().map_or(0, |record| record.mod_index),
            None => touched.old.map_or(0, |head| head.mod_index),
        })
    }

    /// Makes a staged range readable and hands it to the flusher.
    ///
    /// # Errors
    /// The flusher's error, if it has failed; the process must then end.
    pub fn commit(&mut self, staged: Staged) -> Result<CommittedRange, StoreError> {
        let state = &self.state;
        let index = staged.point.applied.index;
        let meta = Meta::of(staged.point.clone(), &self.tip.sum, self.tip.sessions.len() as u64);
        let mut range = Range { index, meta, records: Vec::new() };
        let mut cached = Vec::with_capacity(staged.touched.len());
        state.wait_for_dumps();
        let mut scans = state.scans.lock();
        scans.remember(state, index, staged.touched.keys());
        let commits = state.commits.lock();
        state.publishing.store(index, Ordering::Release);
        {
            let mut pending = state.pending.write();
            for (key, touched) in staged.touched {
                let (slot, digest) = (touched.new.flatten(), touched.digest);
                cached.push((key.to_vec(), slot.clone().map(|record| super::Cached { record, digest })));
                let old_length = touched.old.map_or(0, |head| head.length);
                range.records.push(Stored {
                    space: Space::Record,
                    key: key.clone(),
                    new: slot.clone(),
                    digest,
                    old_length,
                });
                pending.put(key, Waiting { slot, digest, index });
            }
        }
        for changed in staged.sessions {
            let key = Bytes::copy_from_slice(&changed.client.0);
            let old_length = changed.old.map_or(0, |(_, length)| length);
            let (record, digest) = changed.new.unzip();
            let digest = digest.unwrap_or_default();
            range.records.push(Stored { space: Space::Session, key, new: record, digest, old_length });
        }
        for (key, slot) in cached {
            state.refresh(key, slot);
        }
        state.namespaces.store(self.tip.namespaces.clone());
        *state.point.write() = Arc::new(staged.point);
        state.applied.store(index, Ordering::Release);
        drop(commits);
        drop(scans);
        state.flusher.push(range, || state.has_room())?;
        self.staged = false;
        Ok(CommittedRange { outcomes: staged.outcomes, changes: staged.changes })
    }

    /// Forgets a range that could not be staged, so that it can be applied again.
    ///
    /// # Errors
    /// Errors of the store; the process must then end.
    pub fn rewind(&mut self) -> Result<(), StoreError> {
        self.state.make_durable()?;
        self.tip = Tip::load(&self.state.records, Meta::load(&**self.state.engine())?)?;
        self.staged = false;
        Ok(())
    }

    /// Opens a scan of everything at the tip, and returns it with the sessions there: the start of a snapshot.
    ///
    /// # Errors
    /// [`scan::ScanError`] if too many scans are open.
    pub fn open_dump(&self) -> Result<DumpStart, scan::ScanError> {
        let id = self.state.open_dump()?;
        Ok((id, self.state.point(), self.tip.sessions.records()))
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

impl super::Pending {
    fn put(&mut self, key: Bytes, waiting: Waiting) {
        let size = |slot: &Option<Record>| slot.as_ref().map_or(0, |record| record.value.len());
        self.bytes += key.len() + size(&waiting.slot);
        let key_bytes = key.len();
        if let Some(old) = self.records.insert(key, waiting) {
            self.bytes -= key_bytes + size(&old.slot);
        }
    }
}
