//! The rates of attempts. All zones share the CA's limits for one account.
//!
//! Invariant: owners' requests cannot use up the attempts that other zones' renewals need.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::ZoneId;
use cinnabar_runtime::env::Clock;
use cinnabar_runtime::rates::{Limiter, LimiterClock, Rate};
use tokio::time::Instant;

use crate::limits::{
    ACME_FAILURE_WEIGHT, ACME_REQUESTED_BURST, ACME_REQUESTED_INTERVAL_MS, ACME_ZONE_BURST, ACME_ZONE_INTERVAL_MS,
};

/// Zones with their own count.
const ZONES_MAX: usize = 65_536;
/// Time after which a zone has its whole burst again, also after a failure.
const OWED_MAX: Duration =
    Duration::from_millis(ACME_ZONE_INTERVAL_MS * (ACME_ZONE_BURST + ACME_FAILURE_WEIGHT) as u64);

/// The limits of each zone, and that of all owners' requests together.
pub struct Budget {
    zones: Limiter<ZoneId>,
    requested: Limiter<()>,
    /// The attempts that must still be counted for a zone before it starts one, where that is not 1: more after a
    /// failure, none while it only waits for `requested`. Each with the time of its last change.
    owed: HashMap<ZoneId, (u32, Instant)>,
    clock: Arc<dyn Clock>,
}

impl Budget {
    /// Starts with whole bursts.
    pub fn new(clock: Arc<dyn Clock>, limiters: &LimiterClock) -> Self {
        let rate = |burst, interval_ms| Rate { burst, period: Duration::from_millis(interval_ms) * burst };
        Self {
            zones: Limiter::new(rate(ACME_ZONE_BURST, ACME_ZONE_INTERVAL_MS), ZONES_MAX, limiters),
            requested: Limiter::new(rate(ACME_REQUESTED_BURST, ACME_REQUESTED_INTERVAL_MS), usize::MAX, limiters),
            owed: HashMap::new(),
            clock,
        }
    }

    /// Counts an attempt, if it may start.
    pub fn take(&mut self, zone: &ZoneId, is_requested: bool) -> bool {
        let now = self.clock.now();
        self.owed.retain(|_, (_, since)| now - *since < OWED_MAX);
        let owed = self.owed.remove(zone).map_or(1, |(owed, _)| owed);
        let owed = self.pay(zone, owed);
        let may_start = owed == 0 && (!is_requested || self.requested.take(&()).is_ok());
        if !may_start && owed != 1 {
            self.owed.insert(zone.clone(), (owed, now));
        }
        may_start
    }

    /// Counts the rest of a failed attempt's weight.
    pub fn fail(&mut self, zone: &ZoneId) {
        let owed = self.pay(zone, ACME_FAILURE_WEIGHT - 1);
        if owed > 0 {
            let before = self.owed.get(zone).map_or(1, |(owed, _)| *owed);
            self.owed.insert(zone.clone(), (before + owed, self.clock.now()));
        }
    }

    /// Counts as many of these attempts as the zone's limit allows now, and returns the rest.
    fn pay(&self, zone: &ZoneId, mut attempts: u32) -> u32 {
        while attempts > 0 && self.zones.take(zone).is_ok() {
            attempts -= 1;
        }
        attempts
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_runtime::Env;
    use tokio::time::advance;

    use super::*;

    fn taken(budget: &mut Budget, zone: &str, is_requested: bool) -> u32 {
        (0..1000).map(|_| u32::from(budget.take(&zone.parse().unwrap(), is_requested))).sum()
    }

    #[tokio::test(start_paused = true)]
    async fn greedy_zones_leave_room_for_renewals() {
        let budget = &mut Budget::new(Env::system().clock, &LimiterClock::new(Env::system().clock));
        let greedy = ["one", "two", "three", "four"].map(|zone| taken(budget, zone, true));
        assert_eq!(greedy, [ACME_ZONE_BURST, ACME_REQUESTED_BURST - ACME_ZONE_BURST, 0, 0]);
        assert_eq!(taken(budget, "four", false), ACME_ZONE_BURST, "its refused requests cost it nothing");
        advance(Duration::from_millis(ACME_REQUESTED_INTERVAL_MS)).await;
        assert_eq!(taken(budget, "three", true), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_failure_is_forgotten() {
        let budget = &mut Budget::new(Env::system().clock, &LimiterClock::new(Env::system().clock));
        assert_eq!(taken(budget, "one", false), ACME_ZONE_BURST);
        budget.fail(&"one".parse().unwrap());
        advance(Duration::from_millis(ACME_ZONE_INTERVAL_MS) * (ACME_ZONE_BURST + ACME_FAILURE_WEIGHT)).await;
        assert_eq!(taken(budget, "one", false), ACME_ZONE_BURST);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_has_its_whole_weight_also_after_the_burst() {
        let budget = &mut Budget::new(Env::system().clock, &LimiterClock::new(Env::system().clock));
        assert_eq!(taken(budget, "one", false), ACME_ZONE_BURST);
        budget.fail(&"one".parse().unwrap());
        for n in 1..=ACME_FAILURE_WEIGHT {
            advance(Duration::from_millis(ACME_ZONE_INTERVAL_MS)).await;
            assert_eq!(taken(budget, "one", false), u32::from(n == ACME_FAILURE_WEIGHT));
        }
    }
}
