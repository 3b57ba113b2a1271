//! Circuit breaker: ejects a machine after several failures in a row, and later lets one trial request through.
//!
//! Invariant: the duration of the ejection doubles with each failed trial, up to a maximum, and one success ends the
//! ejection. During a trial, the machine is not offered to other requests (a request that chose it before may still
//! arrive there).

use std::time::Duration;

use tokio::time::Instant;

use crate::limits::{EJECT_AFTER, EJECT_FIRST, EJECT_MAX};

/// The circuit breaker of one machine.
#[derive(Debug, Default)]
pub struct Breaker {
    state: State,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Closed { failures: u32 },
    Open { until: Instant, span: Duration },
    Looking { span: Duration },
}

impl Default for State {
    fn default() -> Self {
        Self::Closed { failures: 0 }
    }
}

impl Breaker {
    /// May a request go there now?
    pub fn is_usable(&self, now: Instant) -> bool {
        match self.state {
            State::Closed { .. } => true,
            State::Open { until, .. } => now >= until,
            State::Looking { .. } => false,
        }
    }

    /// Notes that a request is sent to the machine; true if it is the trial.
    pub fn enter(&mut self, now: Instant) -> bool {
        match self.state {
            State::Open { until, span } if now >= until => {
                self.state = State::Looking { span };
                true
            }
            _ => false,
        }
    }

    /// Notes that a request was answered.
    pub fn succeeded(&mut self) {
        self.state = State::default();
    }

    /// Notes that a request failed; true if the machine is ejected from now on. `looked` is the result of
    /// [`Breaker::enter`].
    pub fn failed(&mut self, looked: bool, now: Instant) -> bool {
        match self.state {
            State::Closed { failures } if failures + 1 < EJECT_AFTER => {
                self.state = State::Closed { failures: failures + 1 };
                false
            }
            State::Closed { .. } => {
                self.state = State::Open { until: now + EJECT_FIRST, span: EJECT_FIRST };
                true
            }
            State::Looking { span } if looked => {
                let span = (span * 2).min(EJECT_MAX);
                self.state = State::Open { until: now + span, span };
                true
            }
            // This request was sent before the ejection, or because there was no better machine.
            State::Open { .. } | State::Looking { .. } => false,
        }
    }

    /// Notes that the trial request was cancelled: the next request is the trial.
    pub fn abandoned(&mut self, looked: bool, now: Instant) {
        if let (true, State::Looking { span }) = (looked, self.state) {
            self.state = State::Open { until: now, span };
        }
    }

    /// Notes that the machine answers probes again: the next request is the trial.
    pub fn came_back(&mut self, now: Instant) {
        if let State::Open { span, .. } = self.state {
            self.state = State::Open { until: now, span };
        }
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_runtime::Clock;
    use cinnabar_runtime::env::SystemClock;

    use super::*;

    fn ejected(now: Instant) -> Breaker {
        let mut breaker = Breaker::default();
        for n in 1..=EJECT_AFTER {
            assert!(breaker.is_usable(now));
            assert_eq!(breaker.failed(false, now), n == EJECT_AFTER, "{n}");
        }
        breaker
    }

    #[test]
    fn consecutive_failures_eject_a_peer_and_one_trial_request_follows() {
        let now = SystemClock.now();
        let mut breaker = ejected(now);
        assert!(!breaker.is_usable(now) && !breaker.enter(now));
        let later = now + EJECT_FIRST;
        assert!(breaker.is_usable(later) && breaker.enter(later));
        assert!(!breaker.is_usable(later) && !breaker.enter(later), "one looks at a time");
        assert!(breaker.failed(true, later));
        assert!(!breaker.is_usable(later + EJECT_FIRST), "the time grows");
        let later = later + 2 * EJECT_FIRST;
        assert!(breaker.enter(later));
        breaker.abandoned(true, later);
        assert!(breaker.enter(later), "another looks when the first was given up");
        breaker.succeeded();
        assert!(breaker.is_usable(now));
        for _ in 1..EJECT_AFTER {
            assert!(!breaker.failed(false, now));
        }
        breaker.succeeded();
        assert!(!breaker.failed(false, now), "a success resets the count");
    }

    #[test]
    fn ejection_time_is_bounded_and_ends_when_the_peer_returns() {
        let mut now = SystemClock.now();
        let mut breaker = ejected(now);
        for _ in 0..20 {
            now += EJECT_MAX;
            assert!(breaker.enter(now));
            breaker.failed(true, now);
        }
        assert!(!breaker.is_usable(now + EJECT_MAX - Duration::from_millis(1)) && breaker.is_usable(now + EJECT_MAX));
        breaker.came_back(now);
        assert!(breaker.enter(now));
    }
}
