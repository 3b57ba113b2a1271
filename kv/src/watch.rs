//! One watch: the changes under a prefix, as this node serves them.
//!
//! Flow: changes outside of namespaces come from the ring (`changes.rs`), those of a namespace from its history. A
//! publish appears at the entry from which this node serves it, and again, reversed, if it is aborted.
//! Invariant: a watch stores only a position, so nothing waits for a slow reader. It delivers every change after its
//! position, in order and once, or ends with `Resync`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::{SCAN_BYTES_MAX, SERVICE_PREFIX};
use cinnabar_kv_api::proto::watch_response::Message;
use cinnabar_kv_api::{namespace, proto};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Caller, simulation};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::changes::After;
use crate::limits::TICK_MS;
use crate::local::Local;
use crate::namespaces::{Access, Collector, View, ViewError, keep_the_same};
use crate::state::Changes;
use crate::state::namespace::{Cause, Change, Namespace};

/// Entries whose changes are read at once.
const ENTRIES_AT_ONCE: usize = 64;
const TICK: Duration = Duration::from_millis(TICK_MS);
/// Time for a commit to become known everywhere, with a margin for clocks that differ.
const COMMIT_KNOWN: Duration = Duration::from_secs(2);

/// An open watch.
pub struct Watch {
    local: Arc<Local>,
    /// Shared with the thread that reads the history, so that a cancelled call loses nothing.
    cursor: Arc<Mutex<Cursor>>,
    /// The caller whose share of fetches this watch uses.
    caller: Caller,
    applied: watch::Receiver<u64>,
    opened_at: Instant,
    progress_at: Instant,
}

#[derive(Clone)]
struct Cursor {
    local: Arc<Local>,
    access: Access,
    prefix: Bytes,
    /// The values of namespaces are not read, and empty in the events.
    keys_only: bool,
    /// Set during a step on a node in cache mode.
    collector: Option<Arc<Collector>>,
    origin: proto::Origin,
    /// All changes up to this index are delivered, or in `ready`.
    position: u64,
    /// The changes after `position`, up to `queued`.
    queue: VecDeque<(u64, Queued)>,
    queued: u64,
    /// The entry of a namespace that is being delivered.
    replay: Option<Replay>,
    ready: Option<Message>,
    /// The position was checked; nothing confirms it before.
    is_checked: bool,
    has_ended: bool,
}

#[derive(Clone)]
enum Queued {
    Core(Arc<Changes>),
    Namespace(Arc<Namespace>, Change),
}

/// Delivers the versions of one write, or those of all loads of a publish.
#[derive(Clone)]
struct Replay {
    space: Arc<Namespace>,
    index: u64,
    /// The entry that wrote the versions of `keys`, and the last such entry.
    written: u64,
    last_written: u64,
    keys: VecDeque<Bytes>,
    /// The versions before these are delivered.
    is_undo: bool,
    has_begun: bool,
}

/// The reason of a `Resync`, and the oldest index that a watch could start after.
struct Lost(String, u64);

impl From<ViewError> for Lost {
    fn from(error: ViewError) -> Self {
        match error {
            ViewError::Gone { oldest } => Self("the changes after this index have left the history".to_owned(), oldest),
            error => Self(error.to_string(), 0),
        }
    }
}

impl Watch {
    /// Opens a watch. The caller has checked the prefix with [`Access::check_prefix`]; if the reader loses its rights
    /// later, the watch ends with `Resync`.
    pub fn open(local: Arc<Local>, access: Access, request: proto::WatchRequest) -> Self {
        let view = local.view();
        let ours = Local::origin(&view);
        let now = if ours.store_id.is_empty() { 0 } else { view.state.applied_index() };
        let skips = request.prefix.starts_with(SERVICE_PREFIX) && simulation::is_planted("resume-skips-changes");
        let position = if request.from_now || skips { now } else { request.after_index };
        // A reader that starts now needs a position at once, or it could not reconnect without a gap.
        let opened_at = Instant::now();
        let progress_at = if request.from_now { opened_at } else { opened_at + TICK };
        let is_ours = request.from_now || position == 0;
        let cursor = Cursor {
            local: local.clone(),
            access,
            prefix: request.prefix,
            keys_only: false,
            collector: None,
            origin: if is_ours { ours } else { request.origin.unwrap_or_default() },
            position,
            queue: VecDeque::new(),
            queued: position,
            replay: None,
            ready: None,
            is_checked: false,
            has_ended: false,
        };
        let applied = local.changes().watch();
        let caller = Caller::Local(u32::MAX);
        Self { local, cursor: Arc::new(Mutex::new(cursor)), caller, applied, opened_at, progress_at }
    }

    /// Names the reader, for the limits of a node in cache mode.
    pub fn for_caller(self, caller: Caller) -> Self {
        Self { caller, ..self }
    }

    /// Leaves the values of namespaces out of the events.
    pub fn keys_only(self) -> Self {
        self.cursor.lock().keys_only = true;
        self
    }

    /// Ends the watch with `Resync` if the store had not committed its position when it was opened. That is known once
    /// the node's word on `committed`, which is `behind_ms` old, is newer than the watch. Call it at each `Progress`.
    pub fn check_committed(&self, committed: u64, behind_ms: u64) {
        let is_newer = self.opened_at.elapsed() > Duration::from_millis(behind_ms).saturating_add(COMMIT_KNOWN);
        let mut cursor = self.cursor.lock();
        if is_newer && cursor.position > committed && !cursor.has_ended {
            let reason = format!("the position is ahead of this store, which has committed entry {committed}");
            cursor.end(Lost(reason, committed));
        }
    }

    /// The index up to which all changes were delivered, and its origin. Only between two calls of [`Watch::next`] that
    /// were not cancelled.
    pub fn position(&self) -> (u64, proto::Origin) {
        let cursor = self.cursor.lock();
        (cursor.position, cursor.origin.clone())
    }

    /// The next message; none after a `Resync`. Each second it is a `Progress`, whose `behind_ms` the
    /// caller sets. Safe to cancel.
    pub async fn next(&mut self) -> Option<proto::WatchResponse> {
        loop {
            self.applied.borrow_and_update();
            let reads_disk = {
                let mut cursor = self.cursor.lock();
                if cursor.ready.is_none()
                    && cursor.is_checked
                    && !cursor.has_ended
                    && Instant::now() >= self.progress_at
                {
                    let progress = cursor.progress();
                    (cursor.ready, self.progress_at) = (Some(progress), Instant::now() + TICK);
                }
                if let Some(message) = cursor.ready.take() {
                    // The index of a `Resync` is one of this node.
                    let is_ours = matches!(message, Message::Resync(_));
                    let origin = if is_ours { Local::origin(&self.local.view()) } else { cursor.origin.clone() };
                    return Some(proto::WatchResponse { message: Some(message), origin: Some(origin) });
                }
                if cursor.has_ended {
                    return None;
                }
                cursor.reads_disk()
            };
            let has_moved = if self.local.fetcher().is_some() {
                self.step_and_fetch().await?
            } else if reads_disk {
                let (turn, cursor) = (self.local.replay_turn().await, self.cursor.clone());
                blocking(move || (cursor.lock().step(), turn).0).await.ok()?
            } else {
                self.cursor.lock().step()
            };
            if !has_moved {
                let _ = tokio::time::timeout_at(self.progress_at, self.applied.changed()).await;
            }
        }
    }

    /// A step on a node in cache mode: a copy of the cursor makes it, again if values were absent. A value that cannot
    /// be fetched ends the watch, because a watch that waited would seem to be current.
    async fn step_and_fetch(&self) -> Option<bool> {
        let view = self.local.collecting_view();
        loop {
            let mut next = Cursor { collector: view.collector.clone(), ..Cursor::clone(&self.cursor.lock()) };
            let (has_moved, next) = if next.reads_disk() {
                let turn = self.local.replay_turn().await;
                blocking(move || ((next.step(), next), turn).0).await.ok()?
            } else {
                (next.step(), next)
            };
            match self.local.fetch_absent(&view, &self.caller).await {
                Ok(true) => continue,
                Ok(false) => *self.cursor.lock() = Cursor { collector: None, ..next },
                Err(error) => self.cursor.lock().end(error.into()),
            }
            return Some(has_moved);
        }
    }
}

impl Cursor {
    /// The watched namespaces that have changes after the position.
    fn changed(&self, view: &View) -> Vec<Arc<Namespace>> {
        let is_changed = |space: &&Arc<Namespace>| {
            space.status.changed > self.position && self.access.reads(space) && view.keeps(space)
        };
        view.namespaces().under(&self.prefix).filter(is_changed).cloned().collect()
    }

    fn reads_disk(&self) -> bool {
        self.replay.is_some() || !self.changed(&self.local.view()).is_empty()
    }

    /// Makes at most one message ready; returns whether there may be more to do.
    fn step(&mut self) -> bool {
        if self.ready.is_some() || self.has_ended {
            return true;
        }
        self.is_checked = true;
        // Before its first entries a node has no store id to compare, and no changes.
        if self.local.point().store.is_none() {
            return false;
        }
        self.advance().unwrap_or_else(|lost| {
            self.end(lost);
            true
        })
    }

    fn end(&mut self, Lost(reason, oldest_index): Lost) {
        (self.ready, self.has_ended) = (Some(Message::Resync(proto::Resync { reason, oldest_index })), true);
    }

    /// The message that shows that the stream is alive; between two parts of an entry, that is an empty part.
    fn progress(&self) -> Message {
        match &self.replay {
            Some(replay) if replay.has_begun => {
                Message::Changes(proto::Changes { index: replay.index, events: Vec::new(), more: true })
            }
            _ => Message::Progress(proto::Progress { applied_index: self.position, behind_ms: 0 }),
        }
    }

    fn advance(&mut self) -> Result<bool, Lost> {
        let before = self.position;
        if self.replay.is_none() && self.queue.is_empty() {
            self.fill()?;
        }
        let view = View { collector: self.collector.clone(), ..self.local.view() };
        self.check(&view)?;
        while self.ready.is_none()
            && self.replay.is_none()
            && let Some((index, queued)) = self.queue.pop_front()
        {
            match queued {
                Queued::Core(entry) => {
                    let under = entry.changes.iter().filter(|change| change.key.starts_with(&self.prefix));
                    let events: Vec<_> = under.map(|change| event(change.key.clone(), change.value.clone())).collect();
                    self.deliver(index, events, false);
                }
                Queued::Namespace(space, change) => self.replay = Replay::of(&view, space, index, &change)?,
            }
        }
        if let Some(mut replay) = self.replay.take() {
            let events = replay.events(&view, &self.prefix, self.keys_only)?;
            view.check_history(&replay.space, self.position)?;
            let more = !replay.is_done();
            if replay.has_begun && !more {
                self.ready = Some(Message::Changes(proto::Changes { index: replay.index, ..Default::default() }));
            }
            replay.has_begun |= !events.is_empty();
            self.deliver(replay.index, events, more);
            self.replay = more.then_some(replay);
        }
        if self.replay.is_none() && self.queue.is_empty() {
            self.position = self.queued;
        }
        Ok(self.position > before || self.ready.is_some() || self.replay.is_some() || !self.queue.is_empty())
    }

    fn deliver(&mut self, index: u64, events: Vec<proto::Event>, more: bool) {
        if !events.is_empty() {
            self.ready = Some(Message::Changes(proto::Changes { index, events, more }));
        }
        if !more {
            self.position = index;
        }
    }

    /// Queues the next changes, from the ring and from each namespace.
    fn fill(&mut self) -> Result<(), Lost> {
        let view = self.local.view();
        self.check(&view)?;
        let (mut until, mut queue) = (view.state.applied_index().max(self.position), Vec::new());
        if self.access.reads_core() && !self.prefix.starts_with(SERVICE_PREFIX) {
            match self.local.changes().after(self.position, ENTRIES_AT_ONCE) {
                After::Gone { oldest } => {
                    return Err(Lost("this node no longer has the changes after the position".to_owned(), oldest));
                }
                After::Changes { changes, applied } => {
                    until = until.min(applied);
                    queue.extend(changes.into_iter().map(|entry| (entry.index, Queued::Core(entry))));
                }
            }
        }
        for space in self.changed(&view) {
            let changes = view.changes(&space, self.position, ENTRIES_AT_ONCE).map_err(ViewError::from)?;
            view.check_history(&space, self.position)?;
            if let Some((last, _)) = changes.get(ENTRIES_AT_ONCE - 1) {
                until = until.min(*last);
            }
            queue.extend(changes.into_iter().map(|(index, change)| (index, Queued::Namespace(space.clone(), change))));
        }
        queue.retain(|(index, _)| *index <= until);
        queue.sort_by_key(|(index, _)| *index);
        (self.queue, self.queued) = (queue.into(), until);
        Ok(())
    }

    /// Does the position still mean the table that the reader has? Also checked after the ring was read, whose entries
    /// may be those of another store.
    fn check(&mut self, view: &View) -> Result<(), Lost> {
        let lost = |reason: &str| Err(Lost(reason.to_owned(), view.state.applied_index()));
        let ours = Local::origin(view);
        if self.queued > 0 && self.origin.store_id != ours.store_id {
            return lost(match self.origin.store_id.is_empty() {
                true => "the position has no origin: send the one that came with its index",
                false => "the position is of another store: one of the two was restored from a backup",
            });
        }
        let namespaces = view.namespaces();
        self.access.check_prefix(&namespaces, &self.prefix).or_else(|denied| lost(&denied.to_string()))?;
        view.check_kept(&self.prefix).or_else(|error| lost(&error.to_string()))?;
        let is_inside = namespace::split(&self.prefix).is_some();
        let covers = SERVICE_PREFIX.starts_with(&self.prefix) || self.prefix.starts_with(SERVICE_PREFIX);
        if covers && self.access != Access::Core {
            if namespaces.may_have_lost(&self.prefix, self.position) {
                return lost("a namespace was removed");
            }
            if !is_inside && self.queued > 0 && !keep_the_same(self.origin.view, ours.view) {
                return lost("the position is of a node that kept other namespaces");
            }
            for space in namespaces.under(&self.prefix).filter(|space| view.keeps(space)) {
                let status = &space.status;
                let is_configured = status.configured > self.position.max(status.created);
                if is_configured && !is_inside && self.access != Access::All {
                    return lost("the readers of a namespace may have changed");
                }
                let rolls_out = status.open.as_ref().is_some_and(|open| open.rollout.is_some());
                if self.origin.view != ours.view && (rolls_out || status.last_switch > self.position) {
                    return lost("the position is of a node that may have served another stage of a rollout");
                }
            }
        }
        // A node that is behind the position may not know of a rollout yet.
        if view.state.applied_index() >= self.position {
            self.origin = ours;
        }
        Ok(())
    }
}

impl Replay {
    /// The replay of a change; none if this node's records did not change.
    fn of(view: &View, space: Arc<Namespace>, index: u64, change: &Change) -> Result<Option<Self>, ViewError> {
        let (written, last_written, keys, is_undo) = match change.cause {
            Cause::Load(_) => return Ok(None),
            Cause::Write | Cause::Expiry => (index, index, view.keys_of(&space, index, change)?, false),
            Cause::Switch(id) => {
                let publish = view.publish(&space, id)?.ok_or(ViewError::Gone { oldest: index })?;
                let is_served = |at| publish.is_served(Some(&view.viewer.machine), at);
                if is_served(index - 1) == is_served(index) {
                    return Ok(None);
                }
                (id, publish.last_load, Vec::new(), !is_served(index))
            }
        };
        Ok(Some(Self { space, index, written, last_written, keys: keys.into(), is_undo, has_begun: false }))
    }

    fn is_done(&self) -> bool {
        self.keys.is_empty() && self.written >= self.last_written
    }

    /// The next events under a prefix, of at most one load.
    fn events(&mut self, view: &View, prefix: &[u8], keys_only: bool) -> Result<Vec<proto::Event>, ViewError> {
        let (space, gone) = (&*self.space, || ViewError::Gone { oldest: self.index });
        if self.keys.is_empty() && self.written < self.last_written {
            let (load, change) = view.changes(space, self.written, 1)?.pop().ok_or_else(gone)?;
            (self.written, self.keys) = (load, view.keys_of(space, load, &change)?.into());
        }
        let (mut events, mut bytes) = (Vec::new(), 0);
        while bytes <= SCAN_BYTES_MAX
            && let Some(key) = self.keys.pop_front()
        {
            let full = space.key(&key);
            if !full.starts_with(prefix) {
                continue;
            }
            let version = view.written(space, &key, self.written)?.ok_or_else(gone)?;
            let version = if self.is_undo { view.written(space, &key, version.previous)? } else { Some(version) };
            let value = match version {
                Some(version) if keys_only => version.value.map(|_| Bytes::new()),
                Some(version) => view.value(space, &key, &version)?,
                None => None,
            };
            bytes += value.as_ref().map_or(0, Bytes::len);
            events.push(event(full, value));
        }
        Ok(events)
    }
}

fn event(key: Bytes, value: Option<Bytes>) -> proto::Event {
    let kind = if value.is_some() { proto::op::Kind::Put } else { proto::op::Kind::Delete };
    proto::Event { kind: kind.into(), key, value: value.unwrap_or_default() }
}
