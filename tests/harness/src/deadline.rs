//! Waiting with a time limit: every wait of a test has one, and reports what it waited for when the limit is reached.

use std::thread;
use std::time::{Duration, Instant};

/// Shortest pause between two checks of a condition.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Longest such pause.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// The end of a wait.
#[derive(Debug, Clone, Copy)]
pub struct Deadline(Instant);

impl Deadline {
    /// A deadline this far from now.
    pub fn after(bound: Duration) -> Self {
        Self(now() + bound)
    }

    /// Time left; zero after the deadline.
    pub fn left(self) -> Duration {
        self.0.saturating_duration_since(now())
    }

    /// Is the deadline over?
    pub fn passed(self) -> bool {
        self.left().is_zero()
    }
}

/// Measures a duration; for reports, never for the result of a test.
#[derive(Debug, Clone, Copy)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    /// Starts the measurement.
    pub fn start() -> Self {
        Self(now())
    }

    /// Time since the start.
    pub fn elapsed(self) -> Duration {
        now().saturating_duration_since(self.0)
    }
}

/// Repeats a question until it has an answer, or until the time limit. A check that is slow, such as one that starts a
/// process, is followed by a longer pause: the system under test needs the processors.
pub fn poll<T>(bound: Duration, mut ask: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Deadline::after(bound);
    loop {
        // One more question after the limit: on a busy machine the last pause may have been a long one.
        let (passed, check) = (deadline.passed(), Stopwatch::start());
        match ask() {
            Some(answer) => return Some(answer),
            None if passed => return None,
            None => thread::sleep((2 * check.elapsed()).clamp(PAUSE_MIN, PAUSE_MAX)),
        }
    }
}

/// Repeats a question until it has an answer.
///
/// # Panics
/// If there is no answer within the time limit; the message contains `what`.
pub fn eventually<T>(bound: Duration, what: &str, ask: impl FnMut() -> Option<T>) -> T {
    poll(bound, ask).unwrap_or_else(|| panic!("{what}: not within {bound:?}"))
}

#[expect(clippy::disallowed_methods, reason = "tests of real processes wait in real time")]
fn now() -> Instant {
    Instant::now()
}
