//! Applies a namespace's command.
//!
//! Invariant: a command is checked completely before its first change. Its work is bounded by the keys that it names.

use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::limits::NAMESPACES_MAX;
use cinnabar_kv_api::namespace::{
    self, Action, Edit, NamespaceCommand, Plan, Rejection, Settings, Step, Trimmed, Work,
};
use cinnabar_runtime::{Identity, Role, simulation};

use super::{
    Aborted, Blob, Cause, Change, Counts, End, KEYS_INLINE_BYTES_MAX, Kind, LAST_REMOVED, Mark, Namespace, Namespaces,
    PART_BYTES, Publish, Rollout, Status, Usage, VALUE_INLINE_BYTES_MAX, Version, encode, encode_keys,
};
use crate::limits::PREFETCHED_KEYS;
use crate::state::Selection;
use crate::store::StoreError;

/// Bytes that each change and each of its keys counts in the history, in addition to keys and values.
const OVERHEAD_BYTES: u64 = 64;
/// Aborted publishes that wait to be restored; with more, no publish begins.
const ABORTED_MAX: usize = 16;

/// The stored records, as the entries so far have left them.
pub trait Stored {
    /// Announces that these keys are read next; returns for each whether it may have a record.
    fn prefetch(&mut self, keys: &[Bytes]) -> Vec<bool>;
    fn get(&mut self, key: &Bytes) -> Result<Option<Bytes>, StoreError>;
    fn set(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), StoreError>;
    /// As `set`, for a key that has no record.
    fn create(&mut self, key: Bytes, value: Bytes);
}

/// Reason why a command was not applied.
#[derive(Debug, thiserror::Error)]
pub enum Stop {
    #[error(transparent)]
    Refused(#[from] Rejection),
    #[error("condition {condition} does not hold")]
    Unmet { condition: u32, actual: u64 },
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Applies the command of entry `index`. Of a namespace that is not selected, only creation, settings and removal
/// count; these do not depend on its records.
pub fn apply(
    selection: &Selection,
    namespaces: &mut Arc<Namespaces>,
    stored: &mut impl Stored,
    index: u64,
    command: NamespaceCommand,
) -> Result<(), Stop> {
    let NamespaceCommand { name, author, unix_ms, action, .. } = command;
    let is_of_records = !matches!(action, Action::Create(_) | Action::Configure { .. } | Action::Remove);
    if is_of_records && !is_purge(&action) && !selection.keeps(name.as_str().as_bytes()) {
        return Ok(());
    }
    let prefix = namespace::prefix(&name);
    let found = match (namespaces.by_prefix.get(&prefix), &action) {
        (Some(found), Action::Create(_)) if found.status.is_removed => Err(Rejection::Busy),
        (Some(_), Action::Create(_)) => Err(Rejection::Exists),
        (None, Action::Create(_)) if namespaces.by_prefix.len() >= NAMESPACES_MAX => Err(Rejection::TooMany),
        (None, Action::Create(_)) => {
            let status = Status { created: index, ..Status::default() };
            Ok(Namespace { settings: Settings::new(&name).into(), name, prefix: prefix.clone(), status })
        }
        (Some(found), action) if found.status.is_removed == is_purge(action) => Ok(Namespace::clone(found)),
        _ => Err(Rejection::Missing),
    }?;
    let is_last = matches!(&action, Action::Maintain { work: Work::Purge(keys), .. } if keys.is_empty());
    let is_removal = action == Action::Remove;
    let mut entry = Entry { space: found, stored, now: Mark { index, unix_ms }, author };
    entry.act(action)?;
    let Entry { space, stored, .. } = entry;
    let namespaces = Arc::make_mut(namespaces);
    if is_removal {
        namespaces.last_removed = index;
        stored.set(Bytes::from_static(LAST_REMOVED), Some(encode(&index)))?;
    }
    stored.set(space.internal(Kind::Status, &[], b""), (!is_last).then(|| encode(&space.status)))?;
    if is_last {
        stored.set(space.internal(Kind::Settings, &[], b""), None)?;
        namespaces.by_prefix.remove(&prefix);
    } else {
        namespaces.by_prefix.insert(prefix, space.into());
    }
    Ok(())
}

fn is_purge(action: &Action) -> bool {
    matches!(action, Action::Maintain { work: Work::Purge(_), .. })
}

/// One entry while it is applied to a copy of its namespace.
struct Entry<'a, S> {
    space: Namespace,
    stored: &'a mut S,
    now: Mark,
    author: Identity,
}

/// Edits that have an effect, each with its full key and the versions that it replaces.
#[derive(Default)]
struct Prepared {
    edits: Vec<(Edit, Bytes, Versions)>,
    counts: Counts,
    usage: Usage,
    loaded: Usage,
    history_bytes: u64,
}

/// A key's newest version, and its committed one; mostly the same.
#[derive(Default)]
struct Versions {
    newest: Option<Version>,
    committed: Option<Version>,
}

impl Versions {
    /// The committed version, unless it is a deletion.
    fn live(&self) -> Option<&Version> {
        self.committed.as_ref().filter(|version| version.value.is_some())
    }
}

impl<S: Stored> Entry<'_, S> {
    fn act(&mut self, action: Action) -> Result<(), Stop> {
        let is_allowed = match &action {
            Action::Create(_) | Action::Configure { .. } | Action::Remove | Action::Commit { force: true, .. } => {
                self.author.role == Role::Operator
            }
            Action::Maintain { .. } => self.author.role == Role::Voter,
            Action::Steer { .. } if self.author.role == Role::Voter => true,
            _ => self.space.is_writer(&self.author),
        };
        if !is_allowed {
            return Err(Rejection::Denied.into());
        }
        match action {
            Action::Configure { expected, .. } if expected != self.space.status.configured => {
                Err(Rejection::Changed.into())
            }
            Action::Create(settings) | Action::Configure { settings, .. } => {
                self.stored.set(self.space.internal(Kind::Settings, &[], b""), Some(encode(&settings)))?;
                (self.space.settings, self.space.status.configured) = (settings.into(), self.now.index);
                Ok(())
            }
            Action::Remove => {
                // Above the turn of every earlier plan, and known to nodes that do not keep the namespace.
                self.space.status = Status { turns: self.now.index, is_removed: true, ..Status::default() };
                Ok(())
            }
            Action::Write { conditions, edits } => self.write(&conditions, edits),
            Action::Begin { rollback_to } => Ok(self.begin(rollback_to)?),
            Action::Load { publish, edits } => self.load(publish, edits),
            Action::Commit { publish, plan, force } => Ok(self.commit(publish, plan, force)?),
            Action::Steer { publish, expected, step } => Ok(self.steer(publish, expected, step)?),
            Action::Maintain { turn, .. } if turn != self.space.status.turns => Err(Rejection::Changed.into()),
            Action::Maintain { work, .. } => {
                self.space.status.turns += 1;
                self.maintain(work)
            }
        }
    }

    fn check_closed(&self) -> Result<(), Rejection> {
        self.space.status.open.as_ref().map_or(Ok(()), |open| Err(Rejection::PublishOpen { publish: open.began.index }))
    }

    fn write(&mut self, conditions: &[(Bytes, u64)], edits: Vec<Edit>) -> Result<(), Stop> {
        self.check_closed()?;
        for (condition, (key, expected)) in (0..).zip(conditions) {
            let actual = self.versions(key)?.live().map_or(0, |version| version.written);
            if actual != *expected {
                return Err(Stop::Unmet { condition, actual });
            }
        }
        self.check_values(&edits)?;
        let prepared = self.prepare(edits, self.space.status.usage)?;
        self.space.status.usage.check(prepared.usage, &self.space.settings)?;
        self.space.status.usage = prepared.usage;
        Ok(self.store(prepared, Cause::Write)?)
    }

    fn begin(&mut self, rollback_to: u64) -> Result<(), Rejection> {
        self.check_closed()?;
        let status = &mut self.space.status;
        if status.aborted.len() >= ABORTED_MAX {
            return Err(Rejection::Busy);
        }
        status.last_publish = self.now.index;
        status.open = Some(Publish {
            began: self.now,
            changed: self.now,
            author: self.author.clone(),
            rollback_to,
            counts: Counts::default(),
            usage: status.usage,
            loaded: Usage::default(),
            last_load: 0,
            rollout: None,
            end: None,
        });
        Ok(())
    }

    /// A copy of the open publish, if it has this id and its author is still loading it.
    fn loading(&self, publish: u64) -> Result<Publish, Rejection> {
        let is_it =
            |open: &Publish| open.began.index == publish && open.rollout.is_none() && open.author == self.author;
        self.space.status.open.clone().filter(is_it).ok_or(Rejection::NotOpen { publish })
    }

    fn load(&mut self, publish: u64, edits: Vec<Edit>) -> Result<(), Stop> {
        let mut open = self.loading(publish)?;
        if open.rollback_to == 0 {
            self.check_values(&edits)?;
        }
        let prepared = self.prepare(edits, open.usage)?;
        open.loaded.records += prepared.loaded.records;
        open.loaded.bytes += prepared.loaded.bytes;
        // Deletions may still follow, so only the new values must fit so far.
        self.space.status.usage.check(open.loaded, &self.space.settings)?;
        open.counts.added += prepared.counts.added;
        open.counts.changed += prepared.counts.changed;
        open.counts.deleted += prepared.counts.deleted;
        (open.usage, open.changed) = (prepared.usage, self.now);
        if !prepared.edits.is_empty() {
            open.last_load = self.now.index;
        }
        self.space.status.open = Some(open);
        Ok(self.store(prepared, Cause::Load(publish))?)
    }

    fn commit(&mut self, publish: u64, plan: Option<Plan>, force: bool) -> Result<(), Rejection> {
        let mut open = self.loading(publish)?;
        let Namespace { settings, status, .. } = &mut self.space;
        status.usage.check(open.usage, settings)?;
        if !force && open.rollback_to == 0 {
            open.counts.check(status.usage.records, settings)?;
        }
        match plan {
            Some(plan) => {
                open.rollout = Some(Rollout { plan, begun: vec![self.now], is_paused: false });
                status.last_rollout = publish;
            }
            None => open.end = Some(End::Committed),
        }
        self.switch(open);
        Ok(())
    }

    fn steer(&mut self, publish: u64, expected: u64, step: Step) -> Result<(), Rejection> {
        let open = self.space.status.open.clone().filter(|open| open.began.index == publish);
        let mut open = open.ok_or(Rejection::NotOpen { publish })?;
        if expected != 0 && expected != open.changed.index {
            return Err(Rejection::Changed);
        }
        match (step, &mut open.rollout) {
            (Step::Abort(reason), _) => open.end = Some(End::Aborted(reason)),
            (_, None) => return Err(Rejection::NotOpen { publish }),
            (Step::Advance, Some(rollout)) if rollout.begun.len() < rollout.plan.stages.len() => {
                rollout.begun.push(self.now);
            }
            (Step::Advance | Step::Finish, _) => open.end = Some(End::Committed),
            (step @ (Step::Pause | Step::Resume), Some(rollout)) => {
                rollout.is_paused = step == Step::Pause;
                self.space.status.open = Some(Publish { changed: self.now, ..open });
                return Ok(());
            }
        }
        self.switch(open);
        Ok(())
    }

    /// Stores a publish that has reached another stage, or its end.
    fn switch(&mut self, mut publish: Publish) {
        let (index, id) = (self.now.index, publish.began.index);
        publish.changed = self.now;
        let encoded = encode(&publish);
        self.note(Cause::Switch(id), &[], encoded.len() as u64);
        let status = &mut self.space.status;
        if publish.rollout.is_some() {
            status.last_switch = index;
        }
        match &publish.end {
            None => return status.open = Some(publish),
            Some(End::Committed) => (status.usage, status.last_commit) = (publish.usage, index),
            Some(End::Aborted(_)) => {
                if publish.rollout.is_some() {
                    status.last_undo = index;
                }
                if publish.last_load != 0 {
                    status.aborted.push(Aborted { publish: id, restored: id, last_load: publish.last_load });
                }
            }
        }
        status.open = None;
        self.stored.create(self.space.internal(Kind::Publish, &[id], b""), encoded);
    }

    fn check_values(&self, edits: &[Edit]) -> Result<(), Rejection> {
        let bytes = edits.iter().filter_map(|edit| edit.value.as_ref()).map(|value| value.len() as u64).max();
        let (bytes, most) = (bytes.unwrap_or(0), self.space.settings.max_value_bytes);
        if bytes > most { Err(Rejection::ValueBytes { bytes, most }) } else { Ok(()) }
    }

    fn version(&mut self, stored_key: &Bytes) -> Result<Option<Version>, StoreError> {
        self.stored.get(stored_key)?.map(|bytes| Version::decode(&bytes)).transpose()
    }

    /// The version in the history that entry `written` wrote; none for 0.
    fn older(&mut self, key: &[u8], written: u64) -> Result<Option<Version>, StoreError> {
        if written == 0 { Ok(None) } else { self.version(&self.space.internal(Kind::History, &[written], key)) }
    }

    fn versions(&mut self, key: &[u8]) -> Result<Versions, StoreError> {
        self.versions_under(&self.space.key(key), key)
    }

    fn versions_under(&mut self, full: &Bytes, key: &[u8]) -> Result<Versions, StoreError> {
        let newest = self.version(full)?;
        let committed = match &newest {
            Some(newest) if !self.space.is_committed(newest) => self.older(key, newest.previous)?,
            newest => newest.clone(),
        };
        Ok(Versions { newest, committed })
    }

    /// Computes the effect of edits on `usage`; of several edits of one key, the last counts. Changes nothing.
    fn prepare(&mut self, mut edits: Vec<Edit>, usage: Usage) -> Result<Prepared, Stop> {
        edits.reverse();
        edits.sort_by(|one, other| one.key.cmp(&other.key));
        edits.dedup_by(|earlier, later| earlier.key == later.key);
        let mut prepared = Prepared { usage, edits: Vec::with_capacity(edits.len()), ..Prepared::default() };
        let full_keys = self.space.keys(edits.iter().map(|edit| &edit.key[..]));
        let mut may_exist = Vec::new();
        for (n, (edit, full)) in edits.into_iter().zip(&full_keys).enumerate() {
            if n.is_multiple_of(PREFETCHED_KEYS) {
                may_exist = self.stored.prefetch(&full_keys[n..full_keys.len().min(n + PREFETCHED_KEYS)]);
            }
            let key = &edit.key;
            let versions =
                if may_exist[n % PREFETCHED_KEYS] { self.versions_under(full, key)? } else { Versions::default() };
            if versions.newest.as_ref().is_some_and(|newest| self.space.open_with(newest).is_some()) {
                return Err(Rejection::DuplicateKey.into());
            }
            let size = |value_bytes: usize| (self.space.prefix.len() + key.len() + value_bytes) as u64;
            let old = versions.live().and_then(|version| version.value.as_ref()).map(|value| size(value.bytes()));
            let new = edit.value.as_ref().map(|value| size(value.len()));
            match (old, new) {
                (None, None) => continue,
                (None, Some(_)) => prepared.counts.added += 1,
                (Some(_), Some(_)) => prepared.counts.changed += 1,
                (Some(_), None) => prepared.counts.deleted += 1,
            }
            let Prepared { usage, loaded, history_bytes, .. } = &mut prepared;
            usage.records = usage.records + u64::from(new.is_some()) - u64::from(old.is_some());
            usage.bytes = usage.bytes + new.unwrap_or(0) - old.unwrap_or(0);
            loaded.records += u64::from(new.is_some());
            loaded.bytes += new.unwrap_or(0);
            // The history keeps the old value or, if a publish is aborted, the new one.
            let kept = if self.space.status.open.is_some() { old.max(new) } else { old };
            *history_bytes += OVERHEAD_BYTES + key.len() as u64 + kept.unwrap_or(0);
            prepared.edits.push((edit, full.clone(), versions));
        }
        Ok(prepared)
    }

    /// Stores a new version for each edit, and the change that lists them.
    fn store(&mut self, prepared: Prepared, cause: Cause) -> Result<(), StoreError> {
        let (written, publish) = (self.now.index, if let Cause::Load(publish) = cause { publish } else { 0 });
        let mut keys = Vec::with_capacity(prepared.edits.len());
        for (Edit { key, value, expires_ms }, full, Versions { newest, committed }) in prepared.edits {
            if let Some(newest) = &newest {
                self.stored.create(self.space.internal(Kind::History, &[newest.written], &key), newest.encode());
            }
            let expires_ms = if value.is_some() { expires_ms } else { 0 };
            if expires_ms != 0 {
                self.stored.create(self.space.internal(Kind::Expiry, &[expires_ms, written], &key), Bytes::new());
            }
            let value = value.map(|value| self.blob(&key, value, VALUE_INLINE_BYTES_MAX));
            let previous = committed.map_or(0, |version| version.written);
            let version = Version { written, publish, previous, expires_ms, value };
            match newest {
                Some(_) => self.stored.set(full, Some(version.encode()))?,
                None => self.stored.create(full, version.encode()),
            }
            keys.push(key);
        }
        if !keys.is_empty() {
            self.note(cause, &keys, prepared.history_bytes);
        }
        Ok(())
    }

    fn blob(&mut self, key: &[u8], bytes: Bytes, inline_bytes_max: usize) -> Blob {
        if bytes.len() <= inline_bytes_max {
            return Blob::Inline(bytes);
        }
        for (part, chunk) in (0..).zip(bytes.chunks(PART_BYTES)) {
            self.stored.create(self.space.part(self.now.index, key, part), Bytes::copy_from_slice(chunk));
        }
        Blob::Parts(u32::try_from(bytes.len()).expect("commands are bounded"))
    }

    fn note(&mut self, cause: Cause, keys: &[Bytes], bytes: u64) {
        let change = Change {
            unix_ms: self.now.unix_ms,
            author: format!("{}/{}", self.author.role, self.author.name),
            cause,
            count: keys.len() as u64,
            keys: self.blob(b"", encode_keys(keys), KEYS_INLINE_BYTES_MAX),
            bytes: bytes + OVERHEAD_BYTES,
        };
        self.stored.create(self.space.internal(Kind::Change, &[self.now.index], b""), encode(&change));
        self.space.status.changed = self.now.index;
        self.space.status.history_bytes += change.bytes;
    }

    fn maintain(&mut self, work: Work) -> Result<(), Stop> {
        match work {
            Work::Expire(due) => self.expire(due),
            Work::Restore { load, keys } => {
                let aborted = self.space.status.aborted.first_mut().ok_or(Rejection::Changed)?;
                aborted.restored = load;
                self.space.status.aborted.retain(|aborted| aborted.restored < aborted.last_load);
                Ok(keys.iter().try_for_each(|key| self.restore(key, load))?)
            }
            Work::Trim(changes) => Ok(changes.iter().try_for_each(|change| self.trim(change))?),
            Work::Purge(keys) => {
                let prefixes: Vec<Bytes> = self.space.prefixes().collect();
                let mut own = keys.into_iter().filter(|key| prefixes.iter().any(|prefix| key.starts_with(prefix)));
                Ok(own.try_for_each(|key| self.stored.set(key, None))?)
            }
        }
    }

    fn expire(&mut self, due: Vec<(u64, u64, Bytes)>) -> Result<(), Stop> {
        self.check_closed()?;
        let mut edits = Vec::new();
        for (expires_ms, written, key) in due {
            if expires_ms > self.now.unix_ms {
                continue;
            }
            self.stored.set(self.space.internal(Kind::Expiry, &[expires_ms, written], &key), None)?;
            let live = self.versions(&key)?.live().map(|version| version.written);
            if live == Some(written) || simulation::is_planted("renewed-record-expires") {
                edits.push(Edit { key, value: None, expires_ms: 0 });
            }
        }
        let prepared = self.prepare(edits, self.space.status.usage)?;
        self.space.status.usage = prepared.usage;
        Ok(self.store(prepared, Cause::Expiry)?)
    }

    /// Moves an aborted version into the history, where watches find it, and the one before it back.
    fn restore(&mut self, key: &[u8], load: u64) -> Result<(), StoreError> {
        let full = self.space.key(key);
        let Some(newest) = self.version(&full)?.filter(|newest| newest.written == load) else { return Ok(()) };
        self.stored.create(self.space.internal(Kind::History, &[load], key), newest.encode());
        let mut previous = self.older(key, newest.previous)?;
        if previous.is_some() {
            self.stored.set(self.space.internal(Kind::History, &[newest.previous], key), None)?;
        }
        // The change of this deletion may have left the history; nothing else would remove it then.
        let history_from = self.space.status.history_from;
        if let Some(deletion) = previous.take_if(|version| version.value.is_none() && version.written <= history_from) {
            self.forget(key, deletion.previous)?;
        }
        self.stored.set(full, previous.as_ref().map(Version::encode))
    }

    fn trim(&mut self, change: &Trimmed) -> Result<(), StoreError> {
        for key in &change.keys {
            if change.is_aborted {
                self.forget(key, change.index)?;
                continue;
            }
            let full = self.space.key(key);
            let version = match self.version(&full)?.filter(|newest| newest.written == change.index) {
                Some(deletion @ Version { value: None, .. }) => self.stored.set(full, None).map(|()| Some(deletion))?,
                Some(newest) => Some(newest),
                None => self.older(key, change.index)?,
            };
            self.forget(key, version.map_or(0, |version| version.previous))?;
        }
        (0..change.parts).try_for_each(|part| self.stored.set(self.space.part(change.index, b"", part), None))?;
        self.stored.set(self.space.internal(Kind::Change, &[change.index], b""), None)?;
        if change.ended != 0 {
            self.stored.set(self.space.internal(Kind::Publish, &[change.ended], b""), None)?;
        }
        let status = &mut self.space.status;
        status.history_bytes = status.history_bytes.saturating_sub(change.bytes);
        status.history_from = status.history_from.max(change.history_from);
        Ok(())
    }

    /// Deletes a version from the history, with all that belongs to it.
    fn forget(&mut self, key: &[u8], written: u64) -> Result<(), StoreError> {
        let Some(version) = self.older(key, written)? else { return Ok(()) };
        let mut parts = 0..version.value.as_ref().map_or(0, Blob::parts);
        parts.try_for_each(|part| self.stored.set(self.space.part(written, key, part), None))?;
        if version.expires_ms != 0 {
            self.stored.set(self.space.internal(Kind::Expiry, &[version.expires_ms, written], key), None)?;
        }
        self.stored.set(self.space.internal(Kind::History, &[written], key), None)
    }
}
