//! The keys that nodes in cache mode have lately missed, for the downstreams of this node that cache, too.
//!
//! Invariant: a downstream gets at most [`HINTS_MAX`] keys every [`HINTS_GAP_MS`], however many are missed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::{HINTS_GAP_MS, HINTS_MAX};

/// The newest missed keys, the newest first, and the number of all so far.
#[derive(Default)]
pub struct Missed(Mutex<(VecDeque<Bytes>, usize)>);

impl Missed {
    /// Adds a stored key.
    pub fn push(&self, key: &[u8]) {
        let mut guard = self.0.lock();
        let (keys, count) = &mut *guard;
        keys.truncate(HINTS_MAX - 1);
        keys.push_front(Bytes::copy_from_slice(key));
        *count = count.wrapping_add(1);
    }
}

/// The position of one downstream in those keys.
pub struct Hints {
    missed: Arc<Missed>,
    sent: usize,
    due: Instant,
}

impl Hints {
    /// Starts before the keys that are still known.
    pub fn new(missed: Arc<Missed>) -> Self {
        Self { missed, sent: 0, due: Instant::now() }
    }

    /// The keys for the next message.
    pub fn take(&mut self) -> Vec<Bytes> {
        let (now, guard) = (Instant::now(), self.missed.0.lock());
        let (keys, count) = &*guard;
        if now < self.due || *count == self.sent {
            return Vec::new();
        }
        let new = count.wrapping_sub(self.sent);
        (self.sent, self.due) = (*count, now + Duration::from_millis(HINTS_GAP_MS));
        keys.iter().take(new).cloned().collect()
    }
}
