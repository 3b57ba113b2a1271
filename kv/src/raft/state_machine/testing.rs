//! A state machine for openraft's test suite, which applies entries that are in no log.

use super::StateMachine;
use crate::log::{LogEntry, LogPoint};
use crate::raft::types::{Entry, to_wire};

impl StateMachine {
    /// Accepts entries that are not in the log.
    pub fn with_holes(mut self) -> Self {
        self.holes = true;
        self
    }

    /// Chains entries that are in no log.
    pub(super) fn rechained(&self, entries: &[Entry]) -> Vec<LogEntry> {
        let mut before = self.local.point().applied;
        let mut chained = Vec::new();
        for entry in entries {
            let (index, term, payload) = to_wire(entry);
            if index != before.index + 1 {
                self.local.skip_to(index - 1);
                before.index = index - 1;
            }
            before = LogPoint { index, term, head: before.head.next(index, term, &payload) };
            chained.push(LogEntry { point: before, payload });
        }
        chained
    }
}
