//! The scrub: reads all stored records slowly, in key order, so that damage is found before anybody needs the record.
//!
//! A pass begins when the node starts, and a day after the end of the last one. Damage seldom affects only one record,
//! so new damage begins a faster pass at once.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cinnabar_runtime::threads::blocking;
use tokio::time::Instant;

use crate::limits::{SCRUB_HURRY_FACTOR, SCRUB_PAUSE_MS};
use crate::node::Node;
use crate::state::State;

/// Progress of the current pass.
pub struct Scrub {
    begins_at: Instant,
    /// The next key to check.
    next: Vec<u8>,
    checked: u64,
    is_hurried: bool,
}

impl Scrub {
    /// A pass that begins at this time.
    pub fn new(begins_at: Instant) -> Self {
        Self { begins_at, next: Vec::new(), checked: 0, is_hurried: false }
    }

    /// Begins a faster pass, unless one is running.
    pub fn hurry(&mut self, now: Instant) {
        if !self.is_hurried {
            *self = Self { is_hurried: true, ..Self::new(now) };
        }
    }

    /// Checks the bytes of one second.
    pub async fn step(&mut self, node: &Node, state: &Arc<State>) {
        let rate = node.scrub_bytes_per_second.load(Ordering::Relaxed);
        if rate == 0 || node.env.clock.now() < self.begins_at {
            return;
        }
        let bytes = if self.is_hurried { rate.saturating_mul(SCRUB_HURRY_FACTOR) } else { rate };
        let (own, from) = (state.clone(), self.next.clone());
        // The step is repeated after an error, and the pass does not complete.
        let Ok(Ok((checked, next))) = blocking(move || own.scrub(&from, bytes)).await else { return };
        self.checked += checked;
        if let Some(next) = next {
            self.next = next;
            node.metrics.scrub_progress.set((self.checked as f64 / state.point().records.max(1) as f64).min(1.0));
            return;
        }
        node.metrics.scrub_progress.set(1.0);
        node.metrics.scrub_completed.set((node.env.clock.unix_ms() / 1000) as f64);
        *self = Self::new(node.env.clock.now() + Duration::from_millis(SCRUB_PAUSE_MS));
    }
}
