//! The start of cache mode on a replica: its peers supply the values that it lacks.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_runtime::fs;
use cinnabar_runtime::threads::blocking;

use super::Replica;
use crate::fetcher::Fetcher;
use crate::files::unless_missing;
use crate::limits::VALUE_CACHE_LOAD_MS_MAX;
use crate::value_cache::{FILE, ValueCache};

impl Replica {
    /// Opens the value cache in a directory, or removes it if no namespace is in cache mode. Call it before
    /// [`Replica::run`]. A large cache is still being loaded when this returns.
    ///
    /// # Errors
    /// I/O errors.
    pub async fn open_value_cache(self: &Arc<Self>, dir: &Path, budget_bytes: u64) -> io::Result<()> {
        // The state of an earlier configuration is served until a snapshot replaces it.
        if self.local.selection().cached.is_empty() && self.local.state().selection().cached.is_empty() {
            return unless_missing(fs::remove_file(dir.join(FILE)));
        }
        let cache = Arc::new(ValueCache::open(dir, budget_bytes, self.metrics.clone())?);
        let this = Arc::downgrade(self);
        let peers = move || this.upgrade().map(|this| this.peers()).unwrap_or_default();
        self.local.set_fetcher(Fetcher::new(cache.clone(), Box::new(peers), self.metrics.clone()));
        let _ =
            tokio::time::timeout(Duration::from_millis(VALUE_CACHE_LOAD_MS_MAX), blocking(move || cache.load())).await;
        Ok(())
    }
}
