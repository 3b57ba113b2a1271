//! Scans that show the store at one index while writes go on.
//!
//! The engine has no snapshots. So while a scan is open, each write first saves the old records that it overwrites, for
//! the keys that the scan has not passed yet. The size of these saved records is limited. Above the limit, the oldest
//! scan of a caller is ended (it must start again), and those of the core last. For a snapshot that is being made,
//! writes are slowed down for a moment instead; above its own limit it is ended, too.
//! Only a snapshot's scan includes the stored records of namespaces; clients read those through `namespaces.rs`.
//! Invariant: one caller's scans never prevent another caller from starting one; all of them together never prevent the
//! core or a snapshot from doing so.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use cinnabar_kv_api::limits::SERVICE_PREFIX;
use cinnabar_runtime::admission::Full;
use cinnabar_runtime::{Caller, Members, Permit, threads};

use super::hash::Space;
use super::namespace::AFTER_SERVICES;
use super::record::{self, Record};
use super::{Pending, State};
use crate::limits::{SCAN_IDLE_MS_MAX, SCAN_UNDO_BYTES_MAX, SCANS};
use crate::store::StoreError;

/// Id of an open scan.
pub type ScanId = u64;

/// Keys read from the engine at once; commits wait during this.
const PAGE_KEYS: usize = 128;
/// Bytes saved for a snapshot that is being made and does not progress; more ends it.
const DUMP_UNDO_BYTES_MAX: usize = 4 * SCAN_UNDO_BYTES_MAX;
/// Number of times that a commit waits a millisecond for a snapshot that is being made.
const DUMP_WAITS_MAX: usize = 200;

/// Reason why a scan cannot continue.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ScanError {
    /// The scan was ended: idle for too long, or too much was overwritten in the meantime. Start again.
    #[error(
        "the scan was ended: idle for more than {SCAN_IDLE_MS_MAX} ms, or overtaken by too many writes; restart it"
    )]
    Lost,
    /// Too many scans are open.
    #[error("scans: {0}; finish one, or try again later")]
    TooMany(#[from] Full),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Kinds of readers; the first of these is ended first if too many old records are saved.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reader {
    /// A replica, an edge node, a local service.
    Other,
    /// A voter, the authority, an operator.
    Core,
    /// This process itself.
    Own,
    /// A snapshot that is being made.
    Dump,
}

#[derive(Debug)]
struct Open {
    at: u64,
    /// The scan has passed the keys up to this one.
    passed: Bytes,
    used_ms: u64,
    reader: Reader,
    caller: Option<(Caller, Permit<Caller>)>,
}

impl Open {
    fn is_dump(&self) -> bool {
        self.reader == Reader::Dump
    }

    /// Will it still read this key?
    fn needs(&self, key: &Bytes) -> bool {
        *key > self.passed && (self.is_dump() || !key.starts_with(SERVICE_PREFIX))
    }
}

/// Open scans, and the records that were overwritten since the oldest began.
#[derive(Debug)]
pub(super) struct Scans {
    callers: Members,
    open: BTreeMap<ScanId, Open>,
    next: ScanId,
    undo: BTreeMap<Bytes, Vec<(u64, Option<Record>)>>,
    undo_bytes: usize,
}

impl Default for Scans {
    fn default() -> Self {
        let (open, undo) = (BTreeMap::new(), BTreeMap::new());
        Self { callers: Members::new(SCANS), open, next: 0, undo, undo_bytes: 0 }
    }
}

fn undo_size(key: &Bytes, slot: &Option<Record>) -> usize {
    key.len() + slot.as_ref().map_or(0, |record| record.value.len()) + 64
}

impl Scans {
    /// Saves the records that entry range `index` is about to overwrite. Scans that need a damaged one are ended.
    pub(super) fn remember<'a>(&mut self, state: &State, index: u64, keys: impl Iterator<Item = &'a Bytes>) {
        if self.open.is_empty() {
            return;
        }
        for key in keys.filter(|key| self.open.values().any(|open| open.needs(key))).collect::<Vec<_>>() {
            // One entry can delete a gibibyte of a namespace's values.
            if self.undo_bytes > 2 * DUMP_UNDO_BYTES_MAX {
                self.open.clear();
                self.prune();
                break;
            }
            let Ok(old) = state.load(key) else {
                self.open.retain(|_, open| !open.needs(key));
                self.prune();
                continue;
            };
            let old = old.map(|cached| cached.record);
            self.undo_bytes += undo_size(key, &old);
            self.undo.entry(key.clone()).or_default().push((index, old));
        }
        while self.undo_bytes > SCAN_UNDO_BYTES_MAX
            && let stuck = self.undo_bytes > DUMP_UNDO_BYTES_MAX
            && let ends = self.open.iter().filter(|(_, open)| stuck || !open.is_dump())
            && let Some(id) = ends.min_by_key(|(id, open)| (&open.reader, **id)).map(|(id, _)| *id)
        {
            self.close(id);
        }
    }

    /// Number of saved records, and their bytes.
    #[cfg(test)]
    pub(super) fn undo_size(&self) -> (usize, usize) {
        (self.undo.values().map(Vec::len).sum(), self.undo_bytes)
    }

    #[cfg(test)]
    pub(super) fn pretend_undo_bytes(&mut self, bytes: usize) {
        self.undo_bytes += bytes;
    }

    fn over(&self) -> bool {
        self.undo_bytes > SCAN_UNDO_BYTES_MAX
    }

    fn close(&mut self, id: ScanId) {
        self.open.remove(&id);
        self.prune();
    }

    /// Drops the saved records that no open scan needs.
    fn prune(&mut self) {
        let open = &self.open;
        let bytes = &mut self.undo_bytes;
        self.undo.retain(|key, olds| {
            olds.retain(|(replaced, old)| {
                let needed = open.values().any(|open| open.at < *replaced && open.needs(key));
                if !needed {
                    *bytes -= undo_size(key, old);
                }
                needed
            });
            !olds.is_empty()
        });
    }

    fn begin(&mut self, at: u64, now_ms: u64, caller: Option<Caller>, reader: Reader) -> Result<ScanId, ScanError> {
        let idle = |open: &Open| !open.is_dump() && now_ms.saturating_sub(open.used_ms) > SCAN_IDLE_MS_MAX;
        if self.open.values().any(idle) {
            self.open.retain(|_, open| !idle(open));
            self.prune();
        }
        let admit = |caller: Caller| self.callers.try_admit(caller.clone()).map(|permit| (caller, permit));
        let caller = caller.map(admit).transpose()?;
        self.next += 1;
        self.open.insert(self.next, Open { at, passed: Bytes::new(), used_ms: now_ms, reader, caller });
        Ok(self.next)
    }
}

/// The parts of the records that a page contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    Keys,
    Values,
}

/// Records of a part of a page, and the last key examined unless there are no more.
type PageChunk = (Vec<(Bytes, Record)>, Option<Bytes>);

/// Records of one page, and whether there may be more.
#[derive(Debug, Default)]
pub struct Page {
    /// The log index whose state they show.
    pub at_index: u64,
    /// The records, in key order.
    pub records: Vec<(Bytes, Record)>,
    /// There are no more records.
    pub done: bool,
}

impl State {
    /// Opens a scan at the applied index for this process itself, which needs no client's answer between two pages.
    ///
    /// # Errors
    /// None today.
    pub fn open_scan(&self, now_ms: u64) -> Result<ScanId, ScanError> {
        self.begin_scan(now_ms, None, Reader::Own)
    }

    /// Opens a scan at the applied index for a caller.
    ///
    /// # Errors
    /// [`ScanError::TooMany`].
    pub fn open_scan_for(&self, caller: Caller, now_ms: u64) -> Result<ScanId, ScanError> {
        let reader = if caller.is_core() { Reader::Core } else { Reader::Other };
        self.begin_scan(now_ms, Some(caller), reader)
    }

    fn begin_scan(&self, now_ms: u64, caller: Option<Caller>, reader: Reader) -> Result<ScanId, ScanError> {
        let mut scans = self.scans.lock();
        // Commits take the same lock before they publish, so the applied index cannot change here.
        scans.begin(self.applied_index(), now_ms, caller, reader)
    }

    /// The index at which an open scan shows the store.
    pub fn index_of_scan(&self, id: ScanId) -> Option<u64> {
        self.scans.lock().open.get(&id).map(|open| open.at)
    }

    /// Is this an open scan of that caller?
    pub fn is_scan_of(&self, id: ScanId, caller: &Caller) -> bool {
        let scans = self.scans.lock();
        scans.open.get(&id).and_then(|open| open.caller.as_ref()).is_some_and(|(owner, _)| owner == caller)
    }

    pub(super) fn open_dump(&self) -> Result<ScanId, ScanError> {
        self.scans.lock().begin(self.applied_index(), 0, None, Reader::Dump)
    }

    /// Ends a scan.
    pub fn close_scan(&self, id: ScanId) {
        self.scans.lock().close(id);
    }

    /// Waits, for a limited time, for snapshots that are being made, if too many old records are saved for them.
    pub(super) fn wait_for_dumps(&self) {
        for _ in 0..DUMP_WAITS_MAX {
            if !self.scans.lock().over() {
                return;
            }
            threads::pause(std::time::Duration::from_millis(1));
        }
    }

    /// Reads the records of an open scan after key `after` that start with `prefix`, until either limit is exceeded. An
    /// empty `after` means the beginning.
    ///
    /// # Errors
    /// [`ScanError::Lost`], also for a position that the scan has already passed; or errors of the store.
    pub fn scan_page(
        &self,
        id: ScanId,
        now_ms: u64,
        prefix: &[u8],
        after: &Bytes,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Page, ScanError> {
        self.page(id, now_ms, prefix, after, (records_max, bytes_max), Content::Values)
    }

    /// As [`State::scan_page`], but reads no value file: the values in the page are empty.
    ///
    /// # Errors
    /// As [`State::scan_page`].
    pub fn scan_keys(
        &self,
        id: ScanId,
        now_ms: u64,
        prefix: &[u8],
        after: &Bytes,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Page, ScanError> {
        self.page(id, now_ms, prefix, after, (records_max, bytes_max), Content::Keys)
    }

    fn page(
        &self,
        id: ScanId,
        now_ms: u64,
        prefix: &[u8],
        after: &Bytes,
        (records_max, bytes_max): (usize, usize),
        content: Content,
    ) -> Result<Page, ScanError> {
        let mut page = Page::default();
        let mut after = after.clone();
        let mut bytes = 0;
        while !page.done {
            let mut scans = self.scans.lock();
            let open = scans.open.get_mut(&id).ok_or(ScanError::Lost)?;
            if !open.is_dump() && now_ms.saturating_sub(open.used_ms) > SCAN_IDLE_MS_MAX {
                scans.close(id);
                return Err(ScanError::Lost);
            }
            if *after < *open.passed {
                return Err(ScanError::Lost);
            }
            open.used_ms = now_ms;
            page.at_index = open.at;
            let is_dump = open.is_dump();
            let (records, last) = self.part(&scans, page.at_index, prefix, &after, is_dump, content)?;
            page.done = last.is_none();
            for (key, record) in records {
                let size = key.len() + record.value.len();
                if page.records.len() >= records_max || !page.records.is_empty() && bytes + size > bytes_max {
                    page.done = false;
                    return Ok(page);
                }
                bytes += size;
                page.records.push((key, record));
            }
            if let Some(last) = last {
                after = last;
            }
            drop(scans);
        }
        Ok(page)
    }

    /// Notes that keys up to this one will not be requested again. A position before an earlier one changes nothing.
    pub fn scan_passed(&self, id: ScanId, key: &Bytes) {
        let mut scans = self.scans.lock();
        if let Some(open) = scans.open.get_mut(&id)
            && open.passed < *key
        {
            open.passed = key.clone();
        }
        if scans.undo_bytes > SCAN_UNDO_BYTES_MAX / 2 {
            scans.prune();
        }
    }

    /// One part of a page, and the last key examined unless the end was reached.
    fn part(
        &self,
        scans: &Scans,
        at: u64,
        prefix: &[u8],
        after: &Bytes,
        is_dump: bool,
        content: Content,
    ) -> Result<PageChunk, ScanError> {
        // Locked so that no record moves to the engine after its position there was searched.
        let pending = self.pending.read();
        let next = if after.is_empty() { Vec::new() } else { [after, &[0][..]].concat() };
        let is_hidden = |key: &[u8]| !is_dump && key.starts_with(SERVICE_PREFIX);
        let from = Bytes::from(next.max(prefix.to_vec()));
        let from = if is_hidden(&from) { Bytes::from_static(AFTER_SERVICES) } else { from };
        let space = record::head_key(Space::Record, prefix);
        let stored = self.records.engine.range(&space, &record::head_key(Space::Record, &from), PAGE_KEYS)?;
        let heads: BTreeMap<Bytes, Bytes> = stored.into_iter().map(|(key, head)| (key.slice(1..), head)).collect();
        let waiting = first_keys(&pending.records, &from, prefix);
        let undone = first_keys(&scans.undo, &from, prefix);
        // If a source returned as many keys as it may, it says nothing about the keys after its last one.
        let full = |count: usize, last: Option<&Bytes>| last.filter(|_| count == PAGE_KEYS).cloned();
        let last = [
            full(heads.len(), heads.keys().next_back()),
            full(waiting.len(), waiting.last()),
            full(undone.len(), undone.last()),
        ];
        let last = last.into_iter().flatten().min();
        let mut keys: BTreeSet<Bytes> = heads.keys().cloned().collect();
        keys.extend(waiting);
        keys.extend(undone);
        keys.retain(|key| !is_hidden(key));
        let mut records = Vec::with_capacity(keys.len());
        for key in keys.into_iter().take_while(|key| last.as_ref().is_none_or(|last| key <= last)) {
            if let Some(record) = self.at(scans, &pending, at, &key, heads.get(&key), content)? {
                let value = if content == Content::Values { record.value } else { Bytes::new() };
                records.push((key, Record { mod_index: record.mod_index, value }));
            }
        }
        Ok((records, last))
    }

    /// At most `limit` stored keys with a prefix, from `from` on. Call it inside [`State::at_tip`].
    pub(crate) fn keys_from(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Bytes>, StoreError> {
        Ok(self.heads_from(prefix, from, limit)?.into_iter().map(|(key, _)| key).collect())
    }

    /// As [`State::keys_from`], with their values; these do not enter the cache.
    pub(crate) fn records_from(
        &self,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let mut records = Vec::new();
        for (key, head) in self.heads_from(prefix, from, limit)? {
            let record = match head {
                Some(head) => self.records.complete(Space::Record, &key, Some(head))?.map(|(_, record)| record),
                None => self.load(&key)?.map(|cached| cached.record),
            };
            records.extend(record.map(|record| (key, record.value)));
        }
        Ok(records)
    }

    /// Keys and their bytes in the engine; none for a pending record.
    fn heads_from(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<(Bytes, Option<Bytes>)>, StoreError> {
        let pending = self.pending.read();
        let waiting = pending.records.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        let waiting = waiting.take_while(|(key, _)| key.starts_with(prefix)).filter(|(_, it)| it.slot.is_some());
        let mut heads: Vec<_> = waiting.take(limit).map(|(key, _)| (key.clone(), None)).collect();
        let (space, enough) = (record::head_key(Space::Record, prefix), heads.len() + limit);
        let (mut from, mut page_keys) = (record::head_key(Space::Record, from), limit);
        while heads.len() < enough {
            let page = self.records.engine.range(&space, &from, page_keys)?;
            let next = page.last().filter(|_| page.len() == page_keys).map(|(key, _)| [&key[..], &[0]].concat());
            let page = page.into_iter().map(|(key, head)| (key.slice(1..), Some(head)));
            heads.extend(page.filter(|(key, _)| !pending.records.contains_key(key)));
            let Some(next) = next else { break };
            (from, page_keys) = (next, PAGE_KEYS);
        }
        heads.sort_unstable();
        heads.truncate(limit);
        Ok(heads)
    }

    /// The record of a key at a log index.
    fn at(
        &self,
        scans: &Scans,
        pending: &Pending,
        at: u64,
        key: &Bytes,
        head: Option<&Bytes>,
        content: Content,
    ) -> Result<Option<Record>, StoreError> {
        let undone = scans.undo.get(key).and_then(|olds| olds.iter().find(|(replaced, _)| *replaced > at));
        if let Some((_, old)) = undone {
            return Ok(old.clone());
        }
        if let Some(waiting) = pending.records.get(key) {
            return Ok(waiting.slot.clone());
        }
        if let (Content::Keys, Some(stored)) = (content, head) {
            let (head, _) = self.records.head_in(Space::Record, key, stored)?;
            return Ok(Some(Record { mod_index: head.mod_index, value: Bytes::new() }));
        }
        Ok(self.records.complete(Space::Record, key, head.cloned())?.map(|(_, record)| record))
    }
}

fn first_keys<V>(map: &BTreeMap<Bytes, V>, from: &Bytes, prefix: &[u8]) -> Vec<Bytes> {
    let keys = map.range::<Bytes, _>(from..).map(|(key, _)| key);
    keys.take_while(|key| key.starts_with(prefix)).take(PAGE_KEYS).cloned().collect()
}
