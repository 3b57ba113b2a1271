//! The state that a customer accepts with an upload: the number of data centers that hold the key, and the waits of new
//! connections. It is recorded for each zone and policy, so that later warnings can compare.

use cinnabar_authority_api::ZoneId;
use cinnabar_authority_api::http::RegionWait;
use cinnabar_authority_api::records::{Accepted, PolicyIdField};

use crate::customers::policies::Decision;
use crate::records::publisher::{Plan, PublishError, Publisher};

/// A region counts as much slower if its wait grows by at least this many ms, and by at least this factor. Estimates
/// and measurements differ by less.
const SLOWER_MS: f64 = 50.0;
const SLOWER_RATIO: f64 = 1.5;

/// Is a wait much longer than before? Both in ms.
fn is_slower(before: f64, now: f64) -> bool {
    now >= before + SLOWER_MS && now >= before * SLOWER_RATIO
}

/// The wait in a region when the zone accepted it, in ms; none if it was unknown.
fn wait(accepted: &Accepted, region: &str) -> Option<f64> {
    accepted.waits_ms.iter().find(|(name, _)| name == region).map(|(_, ms)| f64::from(*ms))
}

/// Regions whose new connections wait much longer than the customer accepted, with the waits before and now, in ms.
pub fn slower<'a>(accepted: &Accepted, regions: &'a [RegionWait]) -> Vec<(&'a str, f64, f64)> {
    let waits = regions.iter().filter_map(|region| {
        let (name, now) = (region.region.as_str(), region.extra_ms.p95);
        Some((name, wait(accepted, name)?, now))
    });
    waits.filter(|(_, before, now)| is_slower(*before, *now)).collect()
}

/// Are two records nearly equal? Waits differ a little with each upload.
fn is_alike(known: &Accepted, now: &Accepted) -> bool {
    let is_steady = |(region, _): &(String, u32)| match (wait(known, region), wait(now, region)) {
        (Some(before), Some(after)) => !is_slower(before, after) && !is_slower(after, before),
        _ => false,
    };
    known.holders == now.holders && known.waits_ms.iter().chain(&now.waits_ms).all(is_steady)
}

/// Saves the state that a zone accepted with a stored upload.
pub async fn accept(publisher: &Publisher, zone: &ZoneId, decision: &Decision) {
    let preview = &decision.preview;
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a wait is below a minute")]
    let rounded = |wait: &RegionWait| (wait.region.clone(), wait.extra_ms.p95.round() as u32);
    let now = Accepted {
        zone: zone.clone(),
        policy: PolicyIdField(decision.id),
        holders: preview.holders.count.try_into().unwrap_or(u16::MAX),
        waits_ms: preview.latency.regions.iter().map(rounded).collect(),
    };
    // Written separately, so that no upload fails because of it.
    // Most uploads under a policy find the record of the previous upload and write nothing.
    let written = publisher.transact(|record_index| {
        let mut plan = Plan::new();
        if !record_index.accepted(zone, &decision.id).is_some_and(|known| is_alike(known, &now)) {
            plan.put(now.clone());
        }
        Ok::<_, PublishError>((plan, ()))
    });
    if let Err(error) = written.await {
        tracing::warn!(%error, "cannot record the holders that a zone accepted: alarms use its minimum");
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_authority_api::http::Wait;

    use super::*;

    #[test]
    fn only_a_large_slowdown_of_a_region_counts() {
        let accepted = Accepted {
            zone: "shop".parse().unwrap(),
            policy: PolicyIdField(cinnabar_abe::PolicyId::from_bytes([1; 32])),
            holders: 3,
            waits_ms: vec![("APAC".to_owned(), 200), ("EU".to_owned(), 0)],
        };
        let region = |name: &str, p95| {
            let extra_ms = Wait { p50: 0.0, p95 };
            RegionWait { region: name.to_owned(), local: 0, of: 1, extra_ms }
        };
        for (name, now, expected) in [
            ("APAC", 299.0, false),
            ("APAC", 300.0, true),
            ("EU", 49.0, false),
            ("EU", 50.0, true),
            ("ME", 900.0, false),
        ] {
            assert_eq!(!slower(&accepted, &[region(name, now)]).is_empty(), expected, "{name} {now}");
        }
    }
}
