//! Reads on a node that has namespaces in cache mode.
//!
//! Invariant: this node's own state decides which version a reader gets. Other nodes only supply its bytes, so a reader
//! never sees time go back, whether they are ahead or behind.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_runtime::Caller;
use tokio::time::Instant;

use super::Local;
use crate::fetcher::Fetcher;
use crate::limits::MISS_MS_MAX;
use crate::namespaces::{At, Found, MissError, View, ViewError};

impl Local {
    /// Connects this state, and every later one, to a cache. Only the first call has an effect.
    pub fn set_fetcher(&self, fetcher: Fetcher) {
        let _no_install = self.writer.lock();
        let fetcher = self.fetcher.get_or_init(|| Arc::new(fetcher));
        self.state().set_value_source(fetcher.cache().clone());
    }

    /// The fetcher, if this node has namespaces in cache mode.
    pub fn fetcher(&self) -> Option<&Arc<Fetcher>> {
        self.fetcher.get()
    }

    /// As [`Local::view`], for one request. The result of a read counts only if [`Local::fetch_absent`] then returns
    /// false.
    pub fn collecting_view(&self) -> View {
        View { collector: self.fetcher().map(|_| Arc::default()), ..self.view() }
    }

    /// Fetches the values that the reads of a view have lacked; returns whether they must be repeated. They must be
    /// reads of one index, or they may lack a newer version each time.
    ///
    /// # Errors
    /// [`ViewError::Miss`].
    pub async fn fetch_absent(&self, view: &View, caller: &Caller) -> Result<bool, ViewError> {
        match (self.fetcher(), &view.collector) {
            (Some(fetcher), Some(collector)) => Ok(fetcher.complete(collector, caller).await?),
            _ => Ok(false),
        }
    }

    /// As [`View::get`], but fetches a value that this node lacks. Also returns the view that was read.
    ///
    /// # Errors
    /// [`ViewError`].
    pub async fn get_or_fetch(&self, key: &[u8], at: At, caller: &Caller) -> Result<(Found, View), ViewError> {
        let deadline = Instant::now() + Duration::from_millis(MISS_MS_MAX);
        loop {
            let view = self.collecting_view();
            let index = view.state.applied_index();
            let found = loop {
                let found = view.get(key, if at == At::Tip { At::Served(index) } else { at });
                match self.fetch_absent(&view, caller).await {
                    Ok(true) => {}
                    Ok(false) => break found,
                    Err(error) => break Err(error),
                }
            };
            // The entry that replaced the version is on its way to this node.
            let is_replaced = matches!(found, Err(ViewError::Gone { .. } | ViewError::Miss(MissError::Trimmed)));
            let left = deadline.saturating_duration_since(Instant::now());
            if at != At::Tip || !is_replaced || left.is_zero() || self.wait_for(index + 1, left).await.is_err() {
                return found.map(|found| (found, view));
            }
        }
    }
}
