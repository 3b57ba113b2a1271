//! The rates of attempts. All zones share the CA's limits for one account.
//!
//! Invariant: owners' requests cannot use up the attempts that other zones' renewals need.

use std::collections::HashMap;

use cinnabar_authority_api::ZoneId;

use crate::limits::{
    ACME_FAILURE_WEIGHT, ACME_REQUESTED_BURST, ACME_REQUESTED_INTERVAL_MS, ACME_ZONE_BURST, ACME_ZONE_INTERVAL_MS,
};

/// The times at which whole bursts are available again, in milliseconds since 1970.
#[derive(Default)]
pub struct Budget {
    zones: HashMap<ZoneId, u64>,
    requested_ms: u64,
}

impl Budget {
    /// Forgets the zones that have their whole burst.
    pub fn tidy(&mut self, now_ms: u64) {
        self.zones.retain(|_, free_ms| *free_ms > now_ms);
    }

    /// Counts an attempt, if it may start.
    pub fn take(&mut self, zone: &ZoneId, is_requested: bool, now_ms: u64) -> bool {
        let zone_ms = self.zones.get(zone).map_or(now_ms, |ms| now_ms.max(*ms)) + ACME_ZONE_INTERVAL_MS;
        let requested_ms = self.requested_ms.max(now_ms) + ACME_REQUESTED_INTERVAL_MS;
        if zone_ms > now_ms + ACME_ZONE_BURST * ACME_ZONE_INTERVAL_MS
            || (is_requested && requested_ms > now_ms + ACME_REQUESTED_BURST * ACME_REQUESTED_INTERVAL_MS)
        {
            return false;
        }
        self.zones.insert(zone.clone(), zone_ms);
        if is_requested {
            self.requested_ms = requested_ms;
        }
        true
    }

    /// Counts the rest of a failed attempt's weight.
    pub fn fail(&mut self, zone: &ZoneId, now_ms: u64) {
        *self.zones.entry(zone.clone()).or_insert(now_ms) += (ACME_FAILURE_WEIGHT - 1) * ACME_ZONE_INTERVAL_MS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_zones_leave_room_for_renewals() {
        let mut budget = Budget::default();
        let mut taken = |zone: &str, is_requested, now_ms| {
            (0..1000).filter(|_| budget.take(&zone.parse().unwrap(), is_requested, now_ms)).count() as u64
        };
        let greedy = ["one", "two", "three"].map(|zone| taken(zone, true, 1));
        assert_eq!(greedy, [ACME_ZONE_BURST, ACME_REQUESTED_BURST - ACME_ZONE_BURST, 0]);
        assert_eq!(taken("four", false, 1), ACME_ZONE_BURST);
        assert_eq!(taken("three", true, 1 + ACME_REQUESTED_INTERVAL_MS), 1);
    }
}
