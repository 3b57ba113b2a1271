//! A watcher gets every change under its prefix once, in order, and no change that was not made, over all its
//! connections. Source: docs/adr/0007. The check is that of the tests with real processes
//! (`tests/harness/src/streams.rs`).

use cinnabar_harness::streams::Ledger;

use super::{Answers, Invariant};

/// Has no state: all streams are checked together.
pub struct Watches;

impl Invariant for Watches {
    fn name(&self) -> &'static str {
        "watches"
    }

    fn end(&mut self, answers: &Answers) -> Result<(), String> {
        let ledger = Ledger::of(&answers.history);
        ledger.check_watches(&answers.watches, answers.until).map_err(|fault| fault.to_string())
    }
}
