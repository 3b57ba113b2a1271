//! Limits per minute for zones, provisioners, and sources of sign-ins and failed authentications.
//!
//! Invariant: every count is limited. A valid token is never refused because of failures from the same address: only
//! failures are counted by source, and only requests with invalid credentials are refused because of them.
//! Sign-ins by OIDC are the exception: only the issuer can tell whether one is valid, so all are counted before.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::ZoneId;
use cinnabar_runtime::rates::{Limiter, LimiterClock, Rate, VariableLimiter};
use cinnabar_runtime::{NodeName, Source};

use super::answers::Rejection;
use super::metrics;
use crate::limits::{
    CHECKS_PER_MINUTE, FAILURES_PER_MINUTE, LOGINS_PER_MINUTE, PROVISIONED_PER_MINUTE, READS_PER_MINUTE, SOURCES_MAX,
};
use crate::problem::{Code, Problem};

/// Zones or provisioners whose counts are kept; above it all counts start again at zero, which gives each of them one
/// more minute's worth.
const ZONES_MAX: usize = 65_536;

/// The counts of requests and of failed authentications.
pub struct Rates {
    changes: VariableLimiter<ZoneId>,
    checks: VariableLimiter<ZoneId>,
    reads: VariableLimiter<ZoneId>,
    provisioned: VariableLimiter<NodeName>,
    failures: Limiter<Source>,
    logins: Limiter<Source>,
}

impl Rates {
    /// Counts with this clock.
    pub fn new(clock: Arc<dyn cinnabar_runtime::Clock>) -> Self {
        let clock = LimiterClock::new(clock);
        Self {
            changes: VariableLimiter::new(ZONES_MAX, &clock),
            checks: VariableLimiter::new(ZONES_MAX, &clock),
            reads: VariableLimiter::new(ZONES_MAX, &clock),
            provisioned: VariableLimiter::new(ZONES_MAX, &clock),
            failures: Limiter::new(Rate::per_minute(FAILURES_PER_MINUTE), SOURCES_MAX, &clock),
            logins: Limiter::new(Rate::per_minute(LOGINS_PER_MINUTE), SOURCES_MAX, &clock),
        }
    }

    /// Counts a change by a zone.
    ///
    /// # Errors
    /// `rate-limited`, with the time to wait.
    pub fn change(&self, zone: &ZoneId, per_minute: u32) -> Result<(), Rejection> {
        let taken = self.changes.take(zone, Rate::per_minute(per_minute));
        taken.map_err(|wait| refused("changes", &format!("The zone may make {per_minute} changes a minute."), wait))
    }

    /// Counts a policy check by a zone.
    ///
    /// # Errors
    /// `rate-limited`, with the time to wait.
    pub fn check(&self, zone: &ZoneId) -> Result<(), Rejection> {
        let taken = self.checks.take(zone, Rate::per_minute(CHECKS_PER_MINUTE));
        taken.map_err(|wait| refused("checks", &format!("A zone may run {CHECKS_PER_MINUTE} checks a minute."), wait))
    }

    /// Counts a read by a zone.
    ///
    /// # Errors
    /// `rate-limited`, with the time to wait.
    pub fn read(&self, zone: &ZoneId) -> Result<(), Rejection> {
        let taken = self.reads.take(zone, Rate::per_minute(READS_PER_MINUTE));
        taken.map_err(|wait| refused("reads", &format!("A zone may read {READS_PER_MINUTE} times a minute."), wait))
    }

    /// Counts a request for a machine's token by a provisioner.
    ///
    /// # Errors
    /// `rate-limited`, with the time to wait.
    pub fn provision(&self, provisioner: &NodeName) -> Result<(), Rejection> {
        let taken = self.provisioned.take(provisioner, Rate::per_minute(PROVISIONED_PER_MINUTE));
        let detail = format!("A provisioner may create {PROVISIONED_PER_MINUTE} tokens a minute.");
        taken.map_err(|wait| refused("changes", &detail, wait))
    }

    /// Counts a sign-in by OIDC.
    ///
    /// # Errors
    /// `rate-limited` when there are too many from this source.
    pub fn login(&self, source: Option<IpAddr>) -> Result<(), Rejection> {
        let taken = self.logins.take(&Source::from(source.unwrap_or(OTHERS)));
        let detail = format!("An address may sign in {LOGINS_PER_MINUTE} times a minute.");
        taken.map_err(|wait| refused("logins", &detail, wait))
    }

    /// Counts invalid credentials.
    ///
    /// # Errors
    /// `rate-limited` when there are too many from this source.
    pub fn failed(&self, source: Option<IpAddr>) -> Result<(), Rejection> {
        let taken = self.failures.take(&Source::from(source.unwrap_or(OTHERS)));
        taken.map_err(|wait| refused("failures", "Too many unauthenticated requests from this address.", wait))
    }
}

/// Stands for all sources without an address.
const OTHERS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

fn refused(limit: &'static str, detail: &str, wait: Duration) -> Rejection {
    metrics::count_limited(limit);
    Rejection::from(Problem::new(Code::RateLimited, detail)).retry_after(wait.as_secs() + 1)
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
