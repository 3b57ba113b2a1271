//! Finds the site for a server name.
//!
//! Flow: the edge node returns the certificates that serve a name now. The answer is cached until the edge node reports
//! a change of the name, its wildcard or one of its certificates ([`Resolver::watch`]), and for [`ANSWER_AGE_MAX`] at
//! most. Invariant: without the stream of notices, no cached answer is used. An answer that was requested before a
//! notice arrived counts as older than the notice. Names are limited in number, and sites in bytes.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::proto::WatchCertificatesRequest;
use cinnabar_runtime::Env;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tokio::time::{Instant, sleep};

use crate::error::HandshakeError;
use crate::limits::{ANSWER_AGE_MAX, NAMES_BYTES_MIN, NOTICE_SLOTS, WATCH_AGAIN};
use crate::observer::Observer;
use crate::site::{Site, SiteId};

/// The edge node's answer for a name.
#[derive(Clone, Copy)]
struct Answer {
    site: SiteId,
    /// Number of notices before the request.
    notices: u64,
    requested: Instant,
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<SiteId, Arc<Site>> for ByBytes {
    fn weight(&self, _: &SiteId, site: &Arc<Site>) -> u64 {
        site.bytes
    }
}

/// The numbers of the newest notices, in memory of a fixed size.
struct Notices {
    count: AtomicU64,
    /// The newest notice for everything; the largest number while there is no stream.
    everything: AtomicU64,
    by_name: Vec<AtomicU64>,
    hasher: RandomState,
}

impl Notices {
    fn new() -> Self {
        let by_name = (0..NOTICE_SLOTS).map(|_| AtomicU64::new(0)).collect();
        Self { count: AtomicU64::new(0), everything: AtomicU64::new(u64::MAX), by_name, hasher: RandomState::new() }
    }

    /// The slot of a name; a wildcard is written as its parent, with the dot in front.
    fn slot(&self, name: &str) -> &AtomicU64 {
        &self.by_name[self.hasher.hash_one(name.trim_start_matches('*')) as usize % NOTICE_SLOTS]
    }

    fn add(&self, name: &str) {
        let number = self.count.fetch_add(1, Ordering::SeqCst) + 1;
        let slot = if name.is_empty() { &self.everything } else { self.slot(name) };
        slot.store(number, Ordering::SeqCst);
    }

    /// Has none of these names changed after this number of notices?
    fn are_unchanged<'a>(&self, since: u64, names: impl Iterator<Item = &'a str>) -> bool {
        names.map(|name| self.slot(name)).chain([&self.everything]).all(|slot| slot.load(Ordering::SeqCst) <= since)
    }
}

/// Sites by name.
pub struct Resolver {
    edge: EdgeClient,
    env: Env,
    observer: Arc<dyn Observer>,
    names: Cache<String, Answer>,
    sites: Cache<SiteId, Arc<Site>, ByBytes>,
    notices: Notices,
}

impl Resolver {
    /// Empty caches for this many names, and bytes of certificates; they are used while [`Resolver::watch`] runs.
    pub fn new(names: usize, bytes: u64, edge: EdgeClient, env: Env, observer: Arc<dyn Observer>) -> Arc<Self> {
        let bytes = bytes.max(NAMES_BYTES_MIN);
        // The cache is divided into parts by its expected entries, and each part must have space for the largest site.
        let expected = usize::try_from(bytes / NAMES_BYTES_MIN * 32).map_or(names, |n| n.min(names));
        let (names, sites) = (Cache::new(names), Cache::with_weighter(expected, bytes, ByBytes));
        Arc::new(Self { edge, env, observer, names, sites, notices: Notices::new() })
    }

    /// Reads the edge node's notices, for ever.
    pub async fn watch(self: Arc<Self>) {
        loop {
            // Without this stream, the edge node is asked at every handshake.
            if let Ok(stream) = self.edge.agent().watch_certificates(WatchCertificatesRequest {}).await {
                let mut stream = stream.into_inner();
                while let Ok(Some(notice)) = stream.message().await {
                    self.notices.add(&notice.name);
                }
            }
            self.notices.everything.store(u64::MAX, Ordering::SeqCst);
            sleep(WATCH_AGAIN).await;
        }
    }

    /// The site of a name in lower case, if the cached answer is still valid.
    pub fn cached(&self, name: &str) -> Option<Arc<Site>> {
        let answer = self.names.get(name)?;
        let site = self.sites.get(&answer.site)?;
        let parent = name.find('.').map_or(name, |dot| &name[dot..]);
        let ids = site.certificates.iter().map(|certificate| certificate.id.as_str());
        let is_valid = self.env.clock.now() < answer.requested + ANSWER_AGE_MAX
            && self.notices.are_unchanged(answer.notices, ids.chain([name, parent]));
        is_valid.then_some(site)
    }

    /// Requests the site of a name from the edge node.
    ///
    /// # Errors
    /// [`HandshakeError`]: nothing serves the name, or the edge node refuses or does not answer.
    pub async fn request(&self, name: &str, deadline: Instant) -> Result<Arc<Site>, HandshakeError> {
        let (notices, requested) = (self.notices.count.load(Ordering::SeqCst), self.env.clock.now());
        let found = self.edge.certificates_through_restarts(name, deadline.saturating_duration_since(requested)).await;
        let found = found.map_err(|status| HandshakeError::Edge(status.message().to_owned()))?;
        if found.is_empty() {
            self.names.remove(name);
            self.observer.resolved(false, self.names.len());
            return Err(HandshakeError::UnknownName(name.to_owned()));
        }
        let id = Site::id_of(&found);
        let site = self.sites.get_or_insert_with(&id, || Site::new(id, found).map(Arc::new))?;
        self.names.insert(name.to_owned(), Answer { site: id, notices, requested });
        self.observer.resolved(true, self.names.len());
        Ok(site)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notice_ends_answers_that_were_requested_before_it() {
        let notices = Notices::new();
        let unchanged = |since| notices.are_unchanged(since, ["a.shop.example", ".shop.example"].into_iter());
        assert!(!unchanged(0), "there is no stream yet");
        for (before, name) in (0..).zip(["", "a.shop.example", "*.shop.example", ""]) {
            notices.add(name);
            assert!(!unchanged(before) && unchanged(before + 1), "{name}");
        }
    }
}
