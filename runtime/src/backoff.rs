//! Delays between attempts: doubling, bounded, with jitter.
//!
//! Invariant: a delay is between half its step and its whole step. So many nodes that lose one upstream at the same
//! moment do not all reconnect at the same moment, and none reconnects immediately.

use std::sync::Arc;
use std::time::Duration;

use crate::env::Rng;

/// The delays between attempts at one thing.
#[derive(derive_more::Debug)]
#[debug("Backoff {{ step: {step:?}, max: {max:?}, .. }}")]
pub struct Backoff {
    first: Duration,
    max: Duration,
    step: Duration,
    rng: Arc<dyn Rng>,
}

impl Backoff {
    /// Steps of `first`, twice `first`, and so on up to `max`.
    ///
    /// # Panics
    /// If `first` is zero or above `max`: that is a bug of the caller.
    #[must_use]
    pub fn new(first: Duration, max: Duration, rng: Arc<dyn Rng>) -> Self {
        assert!(!first.is_zero() && first <= max, "steps grow from above zero to the largest");
        Self { first, max, step: first, rng }
    }

    /// The delay before the next attempt: between half the current step and all of it.
    pub fn next_delay(&mut self) -> Duration {
        let step = self.step;
        self.step = step.saturating_mul(2).min(self.max);
        let mut random = [0; 4];
        // Without random bytes the whole step is still a bounded delay.
        let share = self.rng.fill(&mut random).map_or(u32::MAX, |()| u32::from_le_bytes(random));
        step / 2 + (step - step / 2).mul_f64(f64::from(share) / f64::from(u32::MAX))
    }

    /// Starts over after a success.
    pub fn reset(&mut self) {
        self.step = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{RngError, SystemRng};

    /// Fills with one byte.
    struct Constant(u8);

    impl Rng for Constant {
        fn fill(&self, out: &mut [u8]) -> Result<(), RngError> {
            out.fill(self.0);
            Ok(())
        }
    }

    fn delays(byte: u8) -> Vec<u128> {
        let mut backoff =
            Backoff::new(Duration::from_millis(100), Duration::from_millis(500), Arc::new(Constant(byte)));
        (0..5).map(|_| backoff.next_delay().as_millis()).collect()
    }

    #[test]
    fn delays_double_up_to_the_bound_and_lie_in_the_upper_half() {
        assert_eq!(delays(0xff), [100, 200, 400, 500, 500]);
        assert_eq!(delays(0), [50, 100, 200, 250, 250]);
    }

    #[test]
    fn a_success_starts_over() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60), Arc::new(Constant(0xff)));
        for _ in 0..200 {
            backoff.next_delay();
        }
        assert_eq!(backoff.next_delay().as_secs(), 60);
        backoff.reset();
        assert_eq!(backoff.next_delay().as_secs(), 1);
    }

    #[test]
    fn two_nodes_do_not_wait_equally_long() {
        let mut all: Vec<_> = (0..8)
            .map(|_| {
                Backoff::new(Duration::from_millis(50), Duration::from_secs(5), Arc::new(SystemRng))
                    .next_delay()
                    .as_nanos()
            })
            .collect();
        all.sort_unstable();
        all.dedup();
        assert!(all.len() > 1);
    }
}
