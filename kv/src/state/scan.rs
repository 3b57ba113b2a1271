//! Scans that show the store at one index while writes go on.
//!
//! A scan keeps the [`Snapshot`] that it began with, and so that state's tables in memory and its files. Both are
//! limited for callers: above the limit on memory, a scan of the caller who has most is ended (it must start again),
//! and those of the core last; so is a scan that is idle, or overtaken by too many writes.
//! Scans leave out the stored records of namespaces; clients read those through `namespaces.rs`.
//! Invariant: one caller's scans never prevent another caller from starting one; all of them together never prevent the
//! core from doing so.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::limits::SERVICE_PREFIX;
use cinnabar_runtime::admission::Full;
use cinnabar_runtime::{Caller, Members, Permit};

use super::State;
use super::namespace::AFTER_SERVICES;
use super::record::Record;
use super::snapshot::Snapshot;
use crate::limits::{SCAN_IDLE_MS_MAX, SCAN_MEMORY_BYTES_MAX, SCAN_OVERTAKEN_BYTES_MAX, SCANS};
use crate::store::StoreError;

/// Id of an open scan.
pub type ScanId = u64;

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

#[derive(Debug)]
struct Open {
    snapshot: Arc<Snapshot>,
    /// Bytes that had been written to the state when it began.
    written: u64,
    used_ms: u64,
    /// None for this process itself.
    caller: Option<(Caller, Permit<Caller>)>,
}

impl Open {
    fn caller(&self) -> Option<&Caller> {
        self.caller.as_ref().map(|(caller, _)| caller)
    }

    fn is_over(&self, now_ms: u64, written: u64) -> bool {
        now_ms.saturating_sub(self.used_ms) > SCAN_IDLE_MS_MAX
            || self.caller.is_some() && written.saturating_sub(self.written) > SCAN_OVERTAKEN_BYTES_MAX
    }
}

/// The open scans.
#[derive(Debug)]
pub(super) struct Scans {
    callers: Members,
    open: BTreeMap<ScanId, Open>,
    next: ScanId,
    pub(super) memory_bytes_max: usize,
}

impl Default for Scans {
    fn default() -> Self {
        Self { callers: Members::new(SCANS), open: BTreeMap::new(), next: 0, memory_bytes_max: SCAN_MEMORY_BYTES_MAX }
    }
}

impl Scans {
    /// The scan to end, if callers' scans keep too many tables in memory.
    fn excess(&self) -> Option<ScanId> {
        let of_callers = || self.open.iter().filter_map(|(id, open)| Some((*id, open.caller()?, &open.snapshot)));
        let tables = of_callers().flat_map(|(_, _, snapshot)| snapshot.memory.iter().flat_map(|run| run.iter()));
        let sizes: BTreeMap<_, usize> = tables.map(|table| (Arc::as_ptr(table), table.size)).collect();
        if sizes.values().sum::<usize>() <= self.memory_bytes_max {
            return None;
        }
        let count = |caller: &Caller| of_callers().filter(|(_, other, _)| *other == caller).count();
        of_callers().min_by_key(|(id, caller, _)| (caller.is_core(), Reverse(count(caller)), *id)).map(|(id, ..)| id)
    }
}

/// The parts of the records that a page contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    Keys,
    Values,
}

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
        self.begin_scan(now_ms, None)
    }

    /// Opens a scan at the applied index for a caller.
    ///
    /// # Errors
    /// [`ScanError::TooMany`].
    pub fn open_scan_for(&self, caller: Caller, now_ms: u64) -> Result<ScanId, ScanError> {
        self.begin_scan(now_ms, Some(caller))
    }

    fn begin_scan(&self, now_ms: u64, caller: Option<Caller>) -> Result<ScanId, ScanError> {
        self.end_stale_scans(now_ms);
        let mut scans = self.scans.lock();
        let admit = |caller: Caller| scans.callers.try_admit(caller.clone()).map(|permit| (caller, permit));
        let caller = caller.map(admit).transpose()?;
        scans.next += 1;
        let (id, written) = (scans.next, self.flusher.written());
        scans.open.insert(id, Open { snapshot: self.snapshot(), written, used_ms: now_ms, caller });
        while let Some(excess) = scans.excess() {
            scans.open.remove(&excess);
        }
        Ok(id)
    }

    /// Ends the scans that are idle or overtaken, which frees their memory and files.
    pub fn end_stale_scans(&self, now_ms: u64) {
        let written = self.flusher.written();
        // Dropped after the lock: closing a removed file frees its blocks.
        let _ended: Vec<_> = self.scans.lock().open.extract_if(.., |_, open| open.is_over(now_ms, written)).collect();
    }

    /// The index at which an open scan shows the store.
    pub fn index_of_scan(&self, id: ScanId) -> Option<u64> {
        self.scans.lock().open.get(&id).map(|open| open.snapshot.index())
    }

    /// Is this an open scan of that caller?
    pub fn is_scan_of(&self, id: ScanId, caller: &Caller) -> bool {
        self.scans.lock().open.get(&id).and_then(Open::caller) == Some(caller)
    }

    /// Ends a scan.
    pub fn close_scan(&self, id: ScanId) {
        let _ended = self.scans.lock().open.remove(&id);
    }

    /// Reads the records of an open scan after key `after` that start with `prefix`, until either limit is exceeded. An
    /// empty `after` means the beginning.
    ///
    /// # Errors
    /// [`ScanError::Lost`], or errors of the store.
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
        self.end_stale_scans(now_ms);
        let snapshot = {
            let mut scans = self.scans.lock();
            let open = scans.open.get_mut(&id).ok_or(ScanError::Lost)?;
            open.used_ms = now_ms;
            open.snapshot.clone()
        };
        let (mut page, mut bytes) = (Page { at_index: snapshot.index(), ..Page::default() }, 0);
        let next = if after.is_empty() { Vec::new() } else { [after, &[0][..]].concat() };
        let mut merge = snapshot.merge(prefix.max(&next))?;
        while let Some((key, entry)) = merge.next()?.filter(|(key, _)| key.starts_with(prefix)) {
            if key.starts_with(SERVICE_PREFIX) {
                merge = snapshot.merge(AFTER_SERVICES)?;
                continue;
            }
            let Some(entry) = entry else { continue };
            bytes += key.len() + if content == Content::Values { entry.length() } else { 0 };
            if page.records.len() >= records_max || !page.records.is_empty() && bytes > bytes_max {
                return Ok(page);
            }
            let value = if content == Content::Values { self.value(&snapshot, key, entry)? } else { Bytes::new() };
            page.records.push((Bytes::copy_from_slice(key), Record { mod_index: entry.mod_index, value }));
        }
        Ok(Page { done: true, ..page })
    }
}
