//! The rates of attempts. All zones share the CA's limits for one account.
//!
//! Invariant: owners' requests cannot use up the attempts that other zones' renewals need.

use std::collections::HashMap;
use std::time::Duration;

use cinnabar_authority_api::ZoneId;
use cinnabar_runtime::rates::{Limiter, LimiterClock, Rate};

use crate::limits::{
    ACME_FAILURE_WEIGHT, ACME_REQUESTED_BURST, ACME_REQUESTED_INTERVAL_MS, ACME_ZONE_BURST, ACME_ZONE_INTERVAL_MS,
};

/// Zones with their own count.
const ZONES_MAX: usize = 65_536;

/// The limits of each zone, and that of all owners' requests together.
pub struct Budget {
    zones: Limiter<ZoneId>,
    requested: Limiter<()>,
    /// The attempts that must still be counted for a zone before it starts one, where that is not 1: more after a
    /// failure, none while it only waits for `requested`.
    owed: HashMap<ZoneId, u32>,
}

impl Budget {
    /// Starts with whole bursts.
    pub fn new(clock: &LimiterClock) -> Self {
        let rate = |burst, interval_ms| Rate { burst, period: Duration::from_millis(interval_ms) * burst };
        Self {
            zones: Limiter::new(rate(ACME_ZONE_BURST, ACME_ZONE_INTERVAL_MS), ZONES_MAX, clock),
            requested: Limiter::new(rate(ACME_REQUESTED_BURST, ACME_REQUESTED_INTERVAL_MS), usize::MAX, clock),
            owed: HashMap::new(),
        }
    }

    /// Counts an attempt, if it may start.
    pub fn take(&mut self, zone: &ZoneId, is_requested: bool) -> bool {
        let owed = self.owed.remove(zone).unwrap_or(1);
        let owed = self.pay(zone, owed);
        let may_start = owed == 0 && (!is_requested || self.requested.take(&()).is_ok());
        if !may_start && owed != 1 {
            self.owed.insert(zone.clone(), owed);
        }
        may_start
    }

    /// Counts the rest of a failed attempt's weight.
    pub fn fail(&mut self, zone: &ZoneId) {
        let owed = self.pay(zone, ACME_FAILURE_WEIGHT - 1);
        if owed > 0 {
            *self.owed.entry(zone.clone()).or_insert(1) += owed;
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
        let budget = &mut Budget::new(&LimiterClock::new(Env::system().clock));
        let greedy = ["one", "two", "three", "four"].map(|zone| taken(budget, zone, true));
        assert_eq!(greedy, [ACME_ZONE_BURST, ACME_REQUESTED_BURST - ACME_ZONE_BURST, 0, 0]);
        assert_eq!(taken(budget, "four", false), ACME_ZONE_BURST, "its refused requests cost it nothing");
        advance(Duration::from_millis(ACME_REQUESTED_INTERVAL_MS)).await;
        assert_eq!(taken(budget, "three", true), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_has_its_whole_weight_also_after_the_burst() {
        let budget = &mut Budget::new(&LimiterClock::new(Env::system().clock));
        assert_eq!(taken(budget, "one", false), ACME_ZONE_BURST);
        budget.fail(&"one".parse().unwrap());
        for n in 1..=ACME_FAILURE_WEIGHT {
            advance(Duration::from_millis(ACME_ZONE_INTERVAL_MS)).await;
            assert_eq!(taken(budget, "one", false), u32::from(n == ACME_FAILURE_WEIGHT));
        }
    }
}
