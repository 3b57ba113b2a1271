//! Limits per minute for zones, provisioners, and sources of failed authentications.
//!
//! Invariant: every count is limited. A valid token is never refused because of failures from the same address: only
//! failures are counted by source, and only requests with invalid credentials are refused because of them.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::ZoneId;
use cinnabar_runtime::rates::LimiterClock;
use cinnabar_runtime::{NodeName, Source};
use governor::clock::Clock as _;
use governor::middleware::NoOpMiddleware;
use governor::nanos::Nanos;
use governor::state::keyed::HashMapStateStore;
use governor::state::{InMemoryState, NotKeyed};
use governor::{NotUntil, Quota, RateLimiter};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::answers::Refusal;
use super::metrics;
use crate::limits::{CHECKS_PER_MINUTE, FAILURES_PER_MINUTE, PROVISIONED_PER_MINUTE, READS_PER_MINUTE, SOURCES_MAX};
use crate::problem::{Code, Problem};

/// Shortest time between two removals of sources without recent failures.
const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// Zones or provisioners whose counts are kept; above it all counts start again at zero, which gives each of them one
/// more minute's worth.
const ZONES_MAX: usize = 65_536;

type NoOp = NoOpMiddleware<Nanos>;
type Limiter = RateLimiter<NotKeyed, InMemoryState, LimiterClock, NoOp>;
type BySource = RateLimiter<Source, HashMapStateStore<Source>, LimiterClock, NoOp>;

/// One count for each zone or provisioner, with its current limit.
struct Counts<K>(Mutex<HashMap<K, (u32, Limiter)>>);

impl<K> Default for Counts<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Clone + Eq + Hash> Counts<K> {
    /// Takes one; otherwise returns the time to wait.
    fn take(&self, seam: &LimiterClock, zone: &K, per_minute: u32) -> Result<(), Duration> {
        let Some(quota) = NonZeroU32::new(per_minute).map(Quota::per_minute) else {
            return Err(Duration::from_secs(60));
        };
        let mut zones = self.0.lock();
        if zones.len() >= ZONES_MAX && !zones.contains_key(zone) {
            zones.clear();
        }
        let fresh = || (per_minute, Limiter::direct_with_clock(quota, seam.clone()));
        let entry = zones.entry(zone.clone()).or_insert_with(fresh);
        if entry.0 != per_minute {
            *entry = fresh();
        }
        entry.1.check().map_err(|until| wait(&until, seam))
    }
}

fn wait(until: &NotUntil<Nanos>, seam: &LimiterClock) -> Duration {
    until.wait_time_from(seam.now())
}

/// The counts of requests and of failed authentications.
pub struct Rates {
    seam: LimiterClock,
    changes: Counts<ZoneId>,
    checks: Counts<ZoneId>,
    reads: Counts<ZoneId>,
    provisioned: Counts<NodeName>,
    failures: BySource,
    swept: Mutex<Instant>,
}

impl Rates {
    /// Counts with this clock.
    pub fn new(clock: Arc<dyn cinnabar_runtime::Clock>) -> Self {
        let seam = LimiterClock::new(clock);
        let quota = Quota::per_minute(NonZeroU32::new(FAILURES_PER_MINUTE).expect("a constant above 0"));
        let failures = RateLimiter::new(quota, HashMapStateStore::default(), seam.clone());
        let swept = Mutex::new(seam.instant());
        let (changes, checks, reads, provisioned) = Default::default();
        Self { seam, changes, checks, reads, provisioned, failures, swept }
    }

    /// Counts a change by a zone.
    ///
    /// # Errors
    /// `rate-limited`, with the time to wait.
    pub fn change(&self, zone: &ZoneId, per_minute: u32) -> Result<(), Refusal> {
        let taken = self.changes.take(&self.seam, zone, per_minute);
        taken.map_err(|wait| refused("changes", &format!("The zone may make {per_minute} changes a minute."), wait))
    }

    /// Counts a policy check by a zone.
    ///
    /// # Errors
    /// `rate-limited`, with the time to wait.
    pub fn check(&self, zone: &ZoneId) -> Result<(), Refusal> {
        let taken = self.checks.take(&self.seam, zone, CHECKS_PER_MINUTE);
        taken.map_err(|wait| refused("checks", &format!("A zone may run {CHECKS_PER_MINUTE} checks a minute."), wait))
    }

    /// Counts a read by a zone.
    ///
    /// # Errors
    /// `rate-limited`, with the time to wait.
    pub fn read(&self, zone: &ZoneId) -> Result<(), Refusal> {
        let taken = self.reads.take(&self.seam, zone, READS_PER_MINUTE);
        taken.map_err(|wait| refused("reads", &format!("A zone may read {READS_PER_MINUTE} times a minute."), wait))
    }

    /// Counts a request for a machine's token by a provisioner.
    ///
    /// # Errors
    /// `rate-limited`, with the time to wait.
    pub fn provision(&self, provisioner: &NodeName) -> Result<(), Refusal> {
        let taken = self.provisioned.take(&self.seam, provisioner, PROVISIONED_PER_MINUTE);
        let detail = format!("A provisioner may create {PROVISIONED_PER_MINUTE} tokens a minute.");
        taken.map_err(|wait| refused("changes", &detail, wait))
    }

    /// Counts invalid credentials.
    ///
    /// # Errors
    /// `rate-limited` when there are too many from this source.
    pub fn failed(&self, source: Option<IpAddr>) -> Result<(), Refusal> {
        let source = Source::from(source.unwrap_or(OTHERS));
        if self.failures.len() >= SOURCES_MAX {
            self.sweep();
        }
        let source = if self.failures.len() >= SOURCES_MAX { Source::from(OTHERS) } else { source };
        self.failures.check_key(&source).map_err(|until| {
            refused("failures", "Too many unauthenticated requests from this address.", wait(&until, &self.seam))
        })
    }

    fn sweep(&self) {
        let now = self.seam.instant();
        let mut swept = self.swept.lock();
        if now.duration_since(*swept) >= SWEEP_EVERY {
            *swept = now;
            self.failures.retain_recent();
        }
    }
}

/// Stands for all sources that have no count of their own.
const OTHERS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

fn refused(limit: &'static str, detail: &str, wait: Duration) -> Refusal {
    metrics::count_limited(limit);
    Refusal::from(Problem::new(Code::RateLimited, detail)).retry_after(wait.as_secs() + 1)
}

#[cfg(test)]
mod tests {
    use cinnabar_runtime::env::SystemClock;

    use super::*;

    fn rates() -> Rates {
        Rates::new(Arc::new(SystemClock))
    }

    #[tokio::test(start_paused = true)]
    async fn each_zone_has_a_separate_limit_per_minute() {
        let (rates, [a, b]) = (rates(), ["a", "b"].map(|id| id.parse::<ZoneId>().unwrap()));
        for _ in 0..3 {
            rates.change(&a, 3).unwrap();
        }
        assert_eq!(rates.change(&a, 3).unwrap_err().problem().code(), Code::RateLimited);
        rates.change(&b, 3).unwrap();
        tokio::time::advance(Duration::from_secs(21)).await;
        rates.change(&a, 3).unwrap();
        assert!(rates.change(&a, 3).is_err());
        // A new limit starts a new count; a limit of zero lets nothing through.
        rates.change(&a, 4).unwrap();
        assert!(rates.change(&a, 0).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn failures_are_counted_by_network() {
        let rates = rates();
        let [one, same, other] = ["2001:db8:1:2::1", "2001:db8:1:2:ffff::9", "2001:db8:1:3::1"]
            .map(|text| Some(text.parse::<IpAddr>().unwrap()));
        for _ in 0..FAILURES_PER_MINUTE {
            rates.failed(one).unwrap();
        }
        assert!(rates.failed(same).is_err());
        rates.failed(other).unwrap();
        rates.failed(None).unwrap();
    }
}
