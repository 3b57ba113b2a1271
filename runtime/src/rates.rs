//! Rate limits by key: `governor`, on the process's clock.
//!
//! Invariant: the number of keys that a limiter remembers is bounded.

use std::collections::HashMap;
use std::hash::Hash;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use governor::middleware::NoOpMiddleware;
use governor::nanos::Nanos;
use governor::state::keyed::HashMapStateStore;
use governor::{Quota, RateLimiter};
use parking_lot::Mutex;

use crate::env::Clock;

/// Shortest time between two removals of keys that were not used recently.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The time of limiters. Cheap to clone.
#[derive(Clone)]
pub struct LimiterClock(Arc<dyn Fn() -> Duration + Send + Sync>);

impl LimiterClock {
    /// Monotonic time.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let start = clock.now();
        Self(Arc::new(move || clock.now().duration_since(start)))
    }

    /// Wall time, for limits on work that is scheduled by it.
    pub fn wall(clock: Arc<dyn Clock>) -> Self {
        Self(Arc::new(move || Duration::from_millis(clock.unix_ms())))
    }
}

impl governor::clock::Clock for LimiterClock {
    type Instant = Nanos;

    fn now(&self) -> Nanos {
        Nanos::new(u64::try_from((self.0)().as_nanos()).unwrap_or(u64::MAX))
    }
}

/// A limit: `burst` requests in each `period`, which may all come at once. A burst of 0 allows none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    /// Requests in a row.
    pub burst: u32,
    /// Time in which a whole burst becomes available again.
    pub period: Duration,
}

impl Rate {
    /// This many a second.
    pub const fn per_second(burst: u32) -> Self {
        Self { burst, period: Duration::from_secs(1) }
    }

    /// This many a minute.
    pub const fn per_minute(burst: u32) -> Self {
        Self { burst, period: Duration::from_secs(60) }
    }

    fn quota(self) -> Option<Quota> {
        let burst = NonZeroU32::new(self.burst)?;
        Some(Quota::with_period((self.period / self.burst).max(Duration::from_nanos(1)))?.allow_burst(burst))
    }
}

/// The key `None` is the shared count.
type Keyed<K> = RateLimiter<Option<K>, HashMapStateStore<Option<K>>, LimiterClock, NoOpMiddleware<Nanos>>;

/// One count for each key, all with the same rate. While it has its maximum of keys, all share one count.
pub struct Limiter<K: Hash + Eq + Clone> {
    counts: Option<Keyed<K>>,
    rate: Rate,
    keys_max: usize,
    swept: Mutex<Duration>,
    clock: LimiterClock,
}

impl<K: Hash + Eq + Clone> Limiter<K> {
    /// Every key starts with a whole burst.
    pub fn new(rate: Rate, keys_max: usize, clock: &LimiterClock) -> Self {
        let counts = rate.quota().map(|quota| RateLimiter::new(quota, HashMapStateStore::default(), clock.clone()));
        Self { counts, rate, keys_max, swept: Mutex::default(), clock: clock.clone() }
    }

    /// The rate of each key.
    pub fn rate(&self) -> Rate {
        self.rate
    }

    /// Counts a request.
    ///
    /// # Errors
    /// The time to wait; the request is then not counted.
    pub fn take(&self, key: &K) -> Result<(), Duration> {
        let counts = self.counts.as_ref().ok_or(self.rate.period)?;
        if counts.len() >= self.keys_max {
            let (now, mut swept) = ((self.clock.0)(), self.swept.lock());
            if now.abs_diff(*swept) >= SWEEP_INTERVAL {
                *swept = now;
                counts.retain_recent();
            }
        }
        let key = (counts.len() < self.keys_max).then(|| key.clone());
        counts.check_key(&key).map_err(|until| until.wait_time_from(governor::clock::Clock::now(&self.clock)))
    }
}

/// One count for each key, with a rate that may differ by key and over time. A new rate starts a new count. Above its
/// maximum of keys all counts start again, which gives each key one more burst.
pub struct VariableLimiter<K> {
    counts: Mutex<HashMap<K, Limiter<()>>>,
    keys_max: usize,
    clock: LimiterClock,
}

impl<K: Hash + Eq + Clone> VariableLimiter<K> {
    /// Every key starts with a whole burst.
    pub fn new(keys_max: usize, clock: &LimiterClock) -> Self {
        Self { counts: Mutex::default(), keys_max, clock: clock.clone() }
    }

    /// Counts a request against the key's current rate.
    ///
    /// # Errors
    /// The time to wait; the request is then not counted.
    pub fn take(&self, key: &K, rate: Rate) -> Result<(), Duration> {
        let mut counts = self.counts.lock();
        if counts.len() >= self.keys_max && !counts.contains_key(key) {
            counts.clear();
        }
        let fresh = || Limiter::new(rate, usize::MAX, &self.clock);
        let count = counts.entry(key.clone()).or_insert_with(fresh);
        if count.rate != rate {
            *count = fresh();
        }
        count.take(&())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::SystemClock;

    #[tokio::test(start_paused = true)]
    async fn keys_above_the_maximum_share_one_count_until_idle_keys_are_forgotten() {
        let limiter = Limiter::new(Rate::per_second(2), 3, &LimiterClock::new(Arc::new(SystemClock)));
        assert_eq!([0, 0, 0].map(|key| limiter.take(&key)), [Ok(()), Ok(()), Err(Duration::from_millis(500))]);
        assert_eq!((1..100).filter(|key| limiter.take(key).is_ok()).count(), 2 + 2);
        assert_eq!(limiter.counts.as_ref().unwrap().len(), 3 + 1);
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!([7, 7, 7, 8].map(|key| limiter.take(&key).is_ok()), [true, true, false, true]);
    }
}
