//! The retry budget: a share of the requests of the last seconds.
//!
//! Invariant: if many requests fail at once, their retries add a fifth to the load of the peers, and do not multiply
//! it. When a data center fails, a node can use the budget that it has collected in the last seconds.

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::{RETRIES_MIN, RETRY_SHARE, RETRY_WINDOW};

/// The retry budget.
#[derive(Debug)]
pub struct RetryBudget(Mutex<Balance>);

#[derive(Debug)]
struct Balance {
    /// Retries that recent requests have earned, less those that were used; it decreases towards 0 over time.
    earned: f64,
    at: Instant,
}

impl Balance {
    fn fade(&mut self, now: Instant) {
        let age = now.saturating_duration_since(self.at).as_secs_f64() / RETRY_WINDOW.as_secs_f64();
        self.earned *= (-age).exp();
        self.at = now;
    }
}

impl RetryBudget {
    /// An empty budget; [`RETRIES_MIN`] retries are allowed all the same.
    pub fn new(now: Instant) -> Self {
        Self(Mutex::new(Balance { earned: 0.0, at: now }))
    }

    /// Counts a request.
    pub fn earn(&self, now: Instant) {
        let mut balance = self.0.lock();
        balance.fade(now);
        balance.earned += RETRY_SHARE;
    }

    /// Takes one retry from the budget; false if it is used up.
    pub fn take(&self, now: Instant) -> bool {
        let mut balance = self.0.lock();
        balance.fade(now);
        let allowed = balance.earned + RETRIES_MIN >= 1.0;
        if allowed {
            balance.earned -= 1.0;
        }
        allowed
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cinnabar_runtime::Clock;
    use cinnabar_runtime::env::SystemClock;

    use super::*;

    #[test]
    fn retries_are_a_share_of_requests_and_a_few_are_always_there() {
        let start = SystemClock.now();
        let budget = RetryBudget::new(start);
        let taken = |now| (0..100_000).take_while(|_| budget.take(now)).count();
        assert_eq!(taken(start), 100);
        assert_eq!(taken(start), 0);
        // A thousand requests per second, each with a retry if allowed.
        let (mut now, mut retried) = (start + 10 * RETRY_WINDOW, 0);
        for _ in 0..60_000 {
            now += Duration::from_millis(1);
            budget.earn(now);
            retried += u32::from(budget.take(now));
        }
        assert!((10_000..14_000).contains(&retried), "{retried}");
    }

    #[test]
    fn the_requests_of_a_second_may_all_go_elsewhere_at_once() {
        let mut now = SystemClock.now();
        let budget = RetryBudget::new(now);
        for _ in 0..60_000 {
            now += Duration::from_millis(1);
            budget.earn(now);
        }
        assert!((0..1000).all(|_| budget.take(now)));
    }
}
