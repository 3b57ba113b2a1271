//! Notices that a voter applies nothing, although it knows of committed entries.

use crate::limits::APPLY_STILL_MS_MAX;

/// The newest committed entry that a voter has heard of, and since when it waits at one applied entry.
#[derive(Debug, Default)]
pub struct Progress {
    committed: u64,
    /// The applied index, and the contact with the cluster at which it was first behind.
    still: Option<(u64, u64)>,
}

impl Progress {
    /// Notes a committed index.
    pub fn note_committed(&mut self, index: u64) {
        self.committed = self.committed.max(index);
    }

    /// The time of the last contact with the cluster, in milliseconds; but it stops while the applied index does.
    pub fn current_at(&mut self, applied: u64, in_touch_ms: u64) -> u64 {
        self.still.take_if(|(index, _)| *index != applied);
        if applied >= self.committed || in_touch_ms == 0 {
            return in_touch_ms;
        }
        in_touch_ms.min(self.still.get_or_insert((applied, in_touch_ms)).1 + APPLY_STILL_MS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_state_stops_only_while_committed_entries_wait() {
        let mut progress = Progress::default();
        progress.note_committed(5);
        assert_eq!([1_000, 60_000].map(|ms| progress.current_at(5, ms)), [1_000, 60_000]);
        progress.note_committed(9);
        let stopped = 61_000 + APPLY_STILL_MS_MAX;
        assert_eq!([61_000, 61_500, 90_000].map(|ms| progress.current_at(5, ms)), [61_000, 61_500, stopped]);
        assert_eq!(progress.current_at(6, 91_000), 91_000);
        assert_eq!(progress.current_at(9, 99_000), 99_000);
    }
}
