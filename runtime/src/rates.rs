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
use governor::state::StateStore;
use governor::state::keyed::{HashMapStateStore, ShrinkableKeyedStateStore};
use governor::{Quota, RateLimiter};
use parking_lot::Mutex;

use crate::env::Clock;

/// Shortest time between two removals of keys that were not used recently.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The reserve is a burst divided by this number.
const RESERVE_PARTS: u32 = 4;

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

/// Counts that two of governor's limiters use together.
#[derive(Clone)]
struct Counts<K>(Arc<HashMapStateStore<K>>);

impl<K: Hash + Eq + Clone> StateStore for Counts<K> {
    type Key = K;

    fn measure_and_replace<T, F, E>(&self, key: &K, measure: F) -> Result<T, E>
    where
        F: Fn(Option<Nanos>) -> Result<(T, Nanos), E>,
    {
        self.0.measure_and_replace(key, measure)
    }
}

impl<K: Hash + Eq + Clone> ShrinkableKeyedStateStore<K> for Counts<K> {
    fn retain_recent(&self, drop_below: Nanos) {
        self.0.retain_recent(drop_below);
    }

    fn len(&self) -> usize {
        self.0.lock().len()
    }

    fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

/// The key `None` is the shared count.
type Keyed<K> = RateLimiter<Option<K>, Counts<Option<K>>, LimiterClock, NoOpMiddleware<Nanos>>;

/// One count for each key, all with the same rate. While it has its maximum of keys, all share one count.
pub struct Limiter<K: Hash + Eq + Clone> {
    counts: Option<Keyed<K>>,
    /// The same counts and rate, with a burst that is smaller by the reserve.
    above_reserve: Option<Keyed<K>>,
    rate: Rate,
    keys_max: usize,
    swept: Mutex<Duration>,
    clock: LimiterClock,
}

impl<K: Hash + Eq + Clone> Limiter<K> {
    /// Every key starts with a whole burst.
    pub fn new(rate: Rate, keys_max: usize, clock: &LimiterClock) -> Self {
        let shared: Counts<Option<K>> = Counts(Arc::default());
        let limiter = |burst: u32| -> Option<Keyed<K>> {
            let quota = rate.quota()?.allow_burst(NonZeroU32::new(burst)?);
            Some(RateLimiter::new(quota, shared.clone(), clock.clone()))
        };
        let (counts, above_reserve) = (limiter(rate.burst), limiter(rate.burst - rate.burst / RESERVE_PARTS));
        Self { counts, above_reserve, rate, keys_max, swept: Mutex::default(), clock: clock.clone() }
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
        self.take_from(self.counts.as_ref(), key)
    }

    /// Counts a request of low priority. Such requests can use the whole rate, but leave a quarter of the burst to
    /// [`Limiter::take`].
    ///
    /// # Errors
    /// The time to wait; the request is then not counted.
    pub fn take_above_reserve(&self, key: &K) -> Result<(), Duration> {
        self.take_from(self.above_reserve.as_ref(), key)
    }

    fn take_from(&self, counts: Option<&Keyed<K>>, key: &K) -> Result<(), Duration> {
        let counts = counts.ok_or(self.rate.period)?;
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
