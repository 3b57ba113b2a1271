//! One register for each key could have given all answers that clients got, and a copy never shows an older state than
//! before. Source: Herlihy and Wing, "Linearizability", 1990. The checks are those of the tests with real processes
//! (`tests/harness/src/history.rs`); each of them has refused every broken record that it exists for.

use super::{Answers, Invariant};

/// Has no state: all answers are checked together.
pub struct Linearizable;

impl Invariant for Linearizable {
    fn name(&self) -> &'static str {
        "linearizable"
    }

    fn end(&mut self, answers: &Answers) -> Result<(), String> {
        answers.history.check().map(drop).map_err(|violation| violation.to_string())
    }
}
