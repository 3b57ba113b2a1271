//! The newest changes outside of namespaces, in memory, for watches.
//!
//! A node that stops stores them for its next process. The log cannot replace that: it has each write, but not whether
//! it took effect.
//!
//! Invariant: a reader that asks for the changes after an index gets every one of them, in order and once, or an answer
//! that they are no longer kept. Nothing waits for a slow reader: the ring drops old changes, and the reader gets that
//! answer.

use std::collections::VecDeque;

use cinnabar_kv_api::{StoreId, codec};
use cinnabar_runtime::simulation;
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::files::{with_checksum, without_checksum};
use crate::limits::{CHANGES_BYTES_MAX, SIMULATED_RING_BYTES};
use crate::log::LogPoint;
use crate::state::{Changes, Point};

const FORMAT: u8 = 1;
const STORED_BYTES_MAX: usize = 2 * CHANGES_BYTES_MAX;

/// A stored ring: the store and the point at which it ends, the index after which it begins, and its changes.
type Stored<C> = (Option<StoreId>, LogPoint, u64, Vec<C>);

/// Result of a read of the ring.
#[derive(Debug, PartialEq, Eq)]
pub enum After {
    /// The changes after the requested index, up to `applied`; may be empty.
    Changes {
        /// The changes, in order.
        changes: Vec<std::sync::Arc<Changes>>,
        /// No change at or below this index is missing. Never below the requested index.
        applied: u64,
    },
    /// Changes after the requested index are no longer kept; `oldest` is the lowest index that can be requested.
    Gone {
        /// Lowest index that can be requested.
        oldest: u64,
    },
}

#[derive(Debug, Default)]
struct Ring {
    changes: VecDeque<std::sync::Arc<Changes>>,
    bytes: usize,
    /// Changes at or below this index are not in the ring.
    after: u64,
    applied: u64,
}

/// Ring of the newest changes. A node has one; it continues when another state replaces the one that is served.
#[derive(Debug)]
pub struct ChangeRing {
    ring: RwLock<Ring>,
    bytes_max: usize,
    applied: watch::Sender<u64>,
}

fn size(changes: &Changes) -> usize {
    let one = |change: &crate::state::Change| change.key.len() + change.value.as_ref().map_or(0, |v| v.len()) + 64;
    changes.changes.iter().map(one).sum::<usize>() + 64
}

impl ChangeRing {
    /// Creates a ring that begins after an applied index.
    pub fn new(applied: u64) -> Self {
        Self {
            ring: RwLock::new(Ring { after: applied, applied, ..Ring::default() }),
            bytes_max: if simulation::is_on() { SIMULATED_RING_BYTES } else { CHANGES_BYTES_MAX },
            applied: watch::Sender::new(applied),
        }
    }

    /// The ring as a file. Nothing may be applied between `point` and the end of this call.
    pub fn encode(&self, point: &Point) -> Vec<u8> {
        let ring = self.ring.read();
        let changes = ring.changes.iter().map(|changes| &**changes).collect();
        let stored: Stored<&Changes> = (point.store_id(), point.applied, ring.after, changes);
        with_checksum(&codec::encode(FORMAT, &stored))
    }

    /// The ring of a file, if that is intact and ends exactly at `point`.
    pub fn decode(file: &[u8], point: &Point) -> Option<Self> {
        let stored = codec::decode::<Stored<Changes>, STORED_BYTES_MAX>("changes", FORMAT, without_checksum(file)?);
        let (store_id, applied, after, changes) = stored.ok()?;
        (store_id == point.store_id() && applied == point.applied).then(|| {
            let ring = Self::new(after);
            ring.push(changes, applied.index);
            ring
        })
    }

    /// Adds the changes of a committed range that ends at `applied`.
    pub fn push(&self, changes: Vec<Changes>, applied: u64) {
        {
            let mut ring = self.ring.write();
            for changes in changes {
                ring.bytes += size(&changes);
                ring.changes.push_back(changes.into());
            }
            while ring.bytes > self.bytes_max
                && let Some(gone) = ring.changes.pop_front()
            {
                ring.bytes -= size(&gone);
                ring.after = gone.index;
            }
            ring.applied = applied;
        }
        self.applied.send_replace(applied);
    }

    /// Restarts after an index that a snapshot has reached: the changes before it were never seen here.
    pub fn restart(&self, applied: u64) {
        self.restart_with(applied, || ());
    }

    /// Restarts, and calls `switch` in the same step: a reader that has seen its effect finds no older changes here.
    pub fn restart_with<T>(&self, applied: u64, switch: impl FnOnce() -> T) -> T {
        let mut ring = self.ring.write();
        let switched = switch();
        *ring = Ring { after: applied, applied, ..Ring::default() };
        drop(ring);
        self.applied.send_replace(applied);
        switched
    }

    /// Bytes in the ring.
    pub fn bytes(&self) -> usize {
        self.ring.read().bytes
    }

    /// Subscribes to the applied index.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Reads at most `limit` entries' changes after an index.
    pub fn after(&self, index: u64, limit: usize) -> After {
        let ring = self.ring.read();
        if index < ring.after {
            return After::Gone { oldest: ring.after };
        }
        let start = ring.changes.partition_point(|changes| changes.index <= index);
        let changes: Vec<_> = ring.changes.range(start..).take(limit).cloned().collect();
        let applied = match changes.last() {
            Some(last) if changes.len() == limit => last.index,
            // A copy applies an entry before the ring gets it. A reader can therefore be ahead of the ring, and must
            // not go back.
            _ => ring.applied.max(index),
        };
        After::Changes { changes, applied }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::state::Change;

    fn entry(index: u64, bytes: usize) -> Changes {
        let change = Change { key: Bytes::from_static(b"k"), value: Some(vec![0; bytes].into()) };
        Changes { index, changes: vec![change] }
    }

    fn indexes(after: After) -> Vec<u64> {
        match after {
            After::Changes { changes, .. } => changes.iter().map(|changes| changes.index).collect(),
            After::Gone { oldest } => panic!("gone, oldest {oldest}"),
        }
    }

    #[test]
    fn a_reader_gets_every_change_once_or_learns_that_it_missed_some() {
        let ring = ChangeRing::new(10);
        assert_eq!(ring.after(9, 8), After::Gone { oldest: 10 });
        ring.push(vec![entry(11, 1), entry(13, 1)], 14);
        assert_eq!(indexes(ring.after(10, 8)), [11, 13]);
        assert_eq!(indexes(ring.after(12, 8)), [13]);
        assert_eq!(ring.after(10, 1), After::Changes { changes: vec![entry(11, 1).into()], applied: 11 });
        assert_eq!(ring.after(13, 8), After::Changes { changes: vec![], applied: 14 });
        assert_eq!(ring.after(16, 8), After::Changes { changes: vec![], applied: 16 }, "a reader ahead of the ring");
        for index in 15..80 {
            ring.push(vec![entry(index, 1024 * 1024)], index);
        }
        let After::Gone { oldest } = ring.after(14, 8) else { panic!("the ring has no bound") };
        assert_eq!(indexes(ring.after(oldest, 1000)), (oldest + 1..80).collect::<Vec<_>>());
        ring.restart(100);
        assert_eq!(ring.after(99, 8), After::Gone { oldest: 100 });
    }

    #[test]
    fn a_stored_ring_counts_only_intact_and_for_the_state_that_it_ends_at() {
        let applied = LogPoint { index: 14, ..LogPoint::default() };
        let store = |byte| Some(("prod".parse().unwrap(), StoreId([byte; 16])));
        let point = Point {
            applied,
            partitions: Default::default(),
            state_hash: Default::default(),
            records: 0,
            record_bytes: 0,
            store: store(1),
            membership: None,
        };
        let ring = ChangeRing::new(10);
        ring.push(vec![entry(11, 1), entry(13, 1)], 14);
        let mut file = ring.encode(&point);
        let read = ChangeRing::decode(&file, &point).unwrap();
        assert_eq!((read.after(9, 8), read.after(10, 8)), (ring.after(9, 8), ring.after(10, 8)));
        let later = Point { applied: LogPoint { index: 15, ..applied }, ..point.clone() };
        for other in [later, Point { store: store(2), ..point.clone() }] {
            assert!(ChangeRing::decode(&file, &other).is_none());
        }
        let last = file.len() - 5;
        file[last] ^= 1;
        assert!(ChangeRing::decode(&file, &point).is_none());
    }
}
