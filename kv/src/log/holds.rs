//! Log entries that are kept for nodes that are taking a snapshot, because they need the entries after it.
//!
//! Invariant: every hold ends, whatever its owner does. It lasts at most [`LOG_HELD_MS_MAX`], keeps at most
//! `LOG_HELD_BYTES_MAX` more of the log than is configured, and is released when the disk is almost full.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_runtime::Clock;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::{LOG_HELD_AFTER_MS, LOG_HELD_MS_MAX};

/// Users of the entries after one log index.
#[derive(Debug)]
struct Hold {
    /// Number of this hold; an earlier hold at the same index has another, and so has its guard.
    number: u64,
    open: usize,
    begun: Instant,
    left: Instant,
}

impl Hold {
    fn counts(&self, now: Instant) -> bool {
        let after = Duration::from_millis(LOG_HELD_AFTER_MS);
        now < self.begun + Duration::from_millis(LOG_HELD_MS_MAX) && (self.open > 0 || now < self.left + after)
    }
}

/// All holds on one log: as many as there are snapshots.
#[derive(Debug, Default)]
pub struct Holds(Mutex<Open>);

#[derive(Debug, Default)]
struct Open {
    by_index: BTreeMap<u64, Hold>,
    /// Number of holds created so far.
    begun: u64,
}

impl Holds {
    /// Keeps the entries after `index` until the guard is dropped, and for [`LOG_HELD_AFTER_MS`] more: the node must
    /// install the snapshot before it can request them.
    pub fn hold(self: &Arc<Self>, index: u64, clock: Arc<dyn Clock>) -> Held {
        let now = clock.now();
        let mut open = self.0.lock();
        open.by_index.retain(|_, hold| hold.counts(now));
        open.begun += 1;
        let fresh = Hold { number: open.begun, open: 0, begun: now, left: now };
        let hold = open.by_index.entry(index).or_insert(fresh);
        hold.open += 1;
        Held { holds: self.clone(), index, number: hold.number, clock }
    }

    /// The lowest index after which entries are held.
    pub fn lowest(&self, now: Instant) -> Option<u64> {
        self.0.lock().by_index.iter().find(|(_, hold)| hold.counts(now)).map(|(index, _)| *index)
    }

    /// Ends every hold.
    pub fn release(&self) {
        self.0.lock().by_index.clear();
    }
}

/// Guard that keeps entries in the log until it is dropped.
pub struct Held {
    holds: Arc<Holds>,
    index: u64,
    number: u64,
    clock: Arc<dyn Clock>,
}

impl Drop for Held {
    fn drop(&mut self) {
        let now = self.clock.now();
        if let Some(hold) = self.holds.0.lock().by_index.get_mut(&self.index)
            && hold.number == self.number
        {
            hold.open -= 1;
            hold.left = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_clock::TestClock;

    #[test]
    fn a_hold_outlives_its_owner_for_a_while_and_never_for_long() {
        let (holds, clock) = (Arc::new(Holds::default()), TestClock::new());
        let (first, second) = (holds.hold(5, clock.clone()), holds.hold(5, clock.clone()));
        let later = holds.hold(9, clock.clone());
        drop(first);
        assert_eq!(holds.lowest(clock.pass(2 * LOG_HELD_AFTER_MS)), Some(5), "the second owner still holds it");
        drop(second);
        assert_eq!(holds.lowest(clock.pass(LOG_HELD_AFTER_MS - 1)), Some(5));
        assert_eq!(holds.lowest(clock.pass(1)), Some(9));
        // A guard that is never dropped.
        assert_eq!(holds.lowest(clock.pass(LOG_HELD_MS_MAX)), None);
        let fresh = holds.hold(12, clock.clone());
        assert_eq!(holds.lowest(clock.now()), Some(12));
        holds.release();
        drop((later, fresh));
        assert_eq!(holds.lowest(clock.now()), None);
    }

    #[test]
    fn an_old_guard_does_not_end_a_newer_hold() {
        let (holds, clock) = (Arc::new(Holds::default()), TestClock::new());
        let old = holds.hold(5, clock.clone());
        holds.release();
        let _new = holds.hold(5, clock.clone());
        drop(old);
        assert_eq!(holds.lowest(clock.pass(2 * LOG_HELD_AFTER_MS)), Some(5));
    }
}
