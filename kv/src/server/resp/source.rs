//! A node's own copy as the source of answers, with the rights of one local user.
//!
//! Invariant: pages and counts have only the namespaces that the user may read at that moment.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::{SCAN_BYTES_MAX, SERVICE_PREFIX};
use cinnabar_kv_api::proto::{self, watch_response::Message};
use cinnabar_runtime::local::LocalPeer;
use cinnabar_runtime::{Caller, Clock};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;

use super::limits::SCAN_KEYS_MAX;
use super::notices::{Change, Notice};
use super::{Info, Keys, Source, SourceError, Summary};
use crate::local::{Local, ReadError};
use crate::namespaces::{Access, At, PageRequest, View};
use crate::server::access::local_access;
use crate::state::namespace::{Namespaces, Usage};
use crate::state::scan::{self, ScanError};
use crate::state::{Read, State};
use crate::watch::Watch;

/// Attempts to read a page when too many writes end its scan.
const PAGE_TRIES: usize = 3;

/// A node's own copy.
#[derive(Clone)]
pub struct LocalSource {
    /// The copy.
    pub local: Arc<Local>,
    /// The reader.
    pub peer: LocalPeer,
    /// Clock of the endpoint.
    pub clock: Arc<dyn Clock>,
    /// Age of the copy's data, in milliseconds; the largest number while it is not known.
    pub behind_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Age up to which the data is fresh, in milliseconds.
    pub fresh_within_ms: u64,
}

impl LocalSource {
    /// A page of the records outside of namespaces. Each page is its own scan, so nothing stays open for a client that
    /// disconnects.
    fn core_page(&self, state: &State, prefix: &[u8], after: &Bytes, keys_max: usize) -> Result<scan::Page, ScanError> {
        let mut tries = PAGE_TRIES;
        loop {
            let now_ms = self.clock.unix_ms();
            let scan = state.open_scan(now_ms)?;
            let page = state.scan_keys(scan, now_ms, prefix, after, keys_max, SCAN_BYTES_MAX);
            state.close_scan(scan);
            tries -= 1;
            if tries == 0 || !matches!(page, Err(ScanError::Lost)) {
                return page;
            }
        }
    }
}

/// The served records of the namespaces that a reader may see.
fn usage(view: &View, access: &Access) -> Usage {
    let (namespaces, mut sum) = (view.namespaces(), Usage::default());
    for space in namespaces.under(b"").filter(|space| access.reads(space) && view.keeps(space)) {
        let served = space.status.open.as_ref().filter(|open| open.is_served(Some(&view.viewer.machine), u64::MAX));
        let usage = served.map_or(space.status.usage, |open| open.usage);
        sum = Usage { records: sum.records + usage.records, bytes: sum.bytes + usage.bytes };
    }
    sum
}

fn have_other_readers(before: &Namespaces, now: &Namespaces) -> bool {
    let mut both = before.stored().filter_map(|old| Some((&old.settings, &now.of(&old.prefix)?.settings)));
    both.any(|(old, new)| old.read_users != new.read_users || old.read_groups != new.read_groups)
}

fn watch_from_now(local: &Arc<Local>) -> Watch {
    Watch::open(local.clone(), Access::All, proto::WatchRequest { from_now: true, ..Default::default() }).keys_only()
}

/// The next notice of a watch, which is replaced if it has ended. `known` has the readers at the notice before.
async fn next_notice(local: &Arc<Local>, watch: &mut Watch, known: &mut Arc<Namespaces>) -> Notice {
    loop {
        let message = watch.next().await.and_then(|response| response.message);
        let before = std::mem::replace(known, local.view().namespaces());
        match message {
            None | Some(Message::Resync(_)) => {
                *watch = watch_from_now(local);
                return Notice::Gap("resync");
            }
            // A former reader gets no more changes, so it must not keep what it has.
            _ if !Arc::ptr_eq(&before, known) && have_other_readers(&before, known) => return Notice::Gap("readers"),
            Some(Message::Changes(changes)) => {
                let change = |event: &proto::Event| Change {
                    key: Bytes::copy_from_slice(&event.key),
                    deleted: event.kind() == proto::op::Kind::Delete,
                };
                return Notice::Changes(changes.events.iter().map(change).collect());
            }
            Some(Message::Progress(_)) => {}
        }
    }
}

impl Source for LocalSource {
    fn for_peer(&self, peer: LocalPeer) -> Self {
        Self { peer, ..self.clone() }
    }

    fn may_read(&self, key: &[u8]) -> bool {
        match local_access(self.peer) {
            Access::All => true,
            access => self.local.state().namespaces().of(key).is_some_and(|space| access.reads(space)),
        }
    }

    fn check_kept(&self, key: &[u8]) -> Result<(), ReadError> {
        Ok(self.local.view().check_kept(key)?)
    }

    fn prefetch(&self, keys: &[&[u8]]) {
        self.local.state().tip().prefetch(keys.iter().copied());
    }

    fn applied(&self) -> Result<u64, ReadError> {
        self.local.check_serving().map(|()| self.local.applied_index())
    }

    fn get(&self, key: &[u8], at: Option<u64>) -> Result<(Read, u64), SourceError> {
        if !key.starts_with(SERVICE_PREFIX) {
            return Ok((self.local.get(key)?, 0));
        }
        self.local.check_serving()?;
        let found = self.local.view().get(key, at.map_or(At::Tip, At::Served))?;
        Ok((Read { record: found.record, applied_index: found.index }, found.expires_ms))
    }

    fn summary(&self, key: &[u8], at: Option<u64>) -> Result<Summary, SourceError> {
        if !key.starts_with(SERVICE_PREFIX) {
            return self.get(key, at).map(Summary::from);
        }
        self.local.check_serving()?;
        let (index, version) = self.local.view().version(key, at.map_or(At::Tip, At::Served))?;
        let (blob, expires_ms) = version.map_or((None, 0), |version| (version.value, version.expires_ms));
        Ok(Summary { length: blob.map(|blob| blob.bytes()), expires_ms, index })
    }

    fn fetch<'a>(&'a self, key: &'a [u8], at: Option<u64>) -> BoxFuture<'a, Result<Read, SourceError>> {
        Box::pin(async move {
            let caller = Caller::Local(self.peer.user);
            let (found, _) = self.local.get_or_fetch(key, at.map_or(At::Tip, At::Served), &caller).await?;
            Ok(Read { record: found.record, applied_index: found.index })
        })
    }

    async fn wait(&self, index: u64, wait: Duration) -> Result<(), ReadError> {
        self.local.wait_for(index, wait).await
    }

    fn count(&self) -> Result<u64, SourceError> {
        self.local.check_serving()?;
        let (view, access) = (self.local.view(), local_access(self.peer));
        let mut count = usage(&view, &access).records;
        if !access.reads_core() {
            return Ok(count);
        }
        let (stored, namespaces) = (view.state.point().records, view.namespaces());
        if namespaces.stored().next().is_none() && namespaces.last_removed == 0 {
            return Ok(stored);
        }
        // The number of stored records includes the history of namespaces.
        let mut after = Bytes::new();
        loop {
            let page = self.core_page(&view.state, b"", &after, SCAN_KEYS_MAX)?;
            count += page.records.len() as u64;
            match page.records.last() {
                Some((last, _)) if !page.done => after = last.clone(),
                _ => return Ok(count),
            }
        }
    }

    /// A key that exists during all pages is in one of them, because pages follow the key order and skip none.
    fn page(&self, prefix: &[u8], after: &Bytes, keys_max: usize, at: Option<u64>) -> Result<Keys, SourceError> {
        self.local.check_serving()?;
        let request = PageRequest {
            prefix: Bytes::copy_from_slice(prefix),
            // A position before the prefix means its first key.
            after: if after[..] < *prefix { Bytes::new() } else { after.clone() },
            at: at.map_or(At::Tip, At::Served),
            keys_only: true,
            records_max: keys_max,
            bytes_max: SCAN_BYTES_MAX,
        };
        let view = self.local.view();
        let core = || self.core_page(&view.state, prefix, &request.after, keys_max);
        let page = view.page(&local_access(self.peer), &request, core)?;
        Ok(Keys { keys: page.records.into_iter().map(|(key, _)| key).collect(), next: page.next })
    }

    fn watch(&self) -> BoxStream<'static, Notice> {
        let start = (self.local.clone(), watch_from_now(&self.local), self.local.view().namespaces());
        let next = |(local, mut watch, mut known): (Arc<Local>, Watch, Arc<Namespaces>)| async move {
            let notice = next_notice(&local, &mut watch, &mut known).await;
            Some((notice, (local, watch, known)))
        };
        futures::stream::unfold(start, next).boxed()
    }

    fn info(&self) -> Info {
        let (point, behind_ms) = (self.local.point(), (self.behind_ms)());
        let usage = match local_access(self.peer) {
            Access::All => Usage { records: point.records, bytes: point.record_bytes },
            access => usage(&self.local.view(), &access),
        };
        Info {
            applied_index: point.applied.index,
            committed_index: self.local.committed(),
            behind_ms: Some(behind_ms).filter(|behind| *behind < u64::MAX),
            records: usage.records,
            record_bytes: usage.bytes,
            stale: self.local.is_stale(),
            serving: self.local.check_serving().is_ok(),
            fresh: behind_ms <= self.fresh_within_ms,
        }
    }

    fn clock(&self) -> &dyn Clock {
        &*self.clock
    }
}
