//! Choice of the machines for a request: data centers in order of their latency, and within one the less loaded of two
//! random machines.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::DataCenterId;
use cinnabar_edge_api::rejection::Attempt;

use super::Router;
use super::pool::Target;
use crate::limits::TARGETS_PER_DATA_CENTER;
use crate::record_index::{Holder, Holders};

/// A data center in the order of requests.
#[derive(Debug, Clone, PartialEq)]
pub struct Ranked {
    /// The data center.
    pub data_center: DataCenterId,
    /// Number of its machines that hold the key, without this machine.
    pub machines: usize,
    /// Number of these machines that accept requests, as far as is known.
    pub healthy: usize,
    /// Measured round trip; none before the first measurement.
    pub round_trip: Option<Duration>,
}

impl Router {
    /// The data centers that hold a key, in the order of requests. Those with a machine that accepts requests come
    /// first; then this machine's own data center, then the others by latency, then by name.
    pub fn order(&self, holders: &Holders) -> Vec<Ranked> {
        let now = self.env.clock.now();
        let mut found = Vec::with_capacity(holders.data_centers.len());
        for (data_center, machines) in &holders.data_centers {
            let others = machines.iter().filter(|holder| holder.machine != self.me);
            let count = others.clone().count();
            let usable: Vec<bool> = others.filter_map(|holder| Some(self.pool.get(holder)?.is_usable(now))).collect();
            let unusable = usable.iter().filter(|usable| !**usable).count();
            // If no known machine of a data center answers, the others are assumed to be down, too.
            let is_down = unusable > 0 && unusable == usable.len();
            let ranked = Ranked {
                data_center: data_center.clone(),
                machines: count,
                healthy: if is_down { 0 } else { count - unusable },
                round_trip: self.latency.round_trip(data_center),
            };
            let place = if *data_center == self.data_center { 0.0 } else { self.latency.place(data_center, now) };
            if ranked.machines > 0 {
                found.push((place, ranked));
            }
        }
        found.sort_by(|(a, one), (b, other)| rank(*a, one, *b, other));
        let mut order: Vec<Ranked> = found.into_iter().map(|(_, ranked)| ranked).collect();
        for ranked in order.iter_mut().filter(|ranked| self.is_down_for_owners(&ranked.data_center, now)) {
            ranked.healthy = 0;
        }
        order.sort_by_key(|ranked| ranked.healthy == 0);
        order
    }

    /// A machine of a data center that was not tried yet: the less loaded of two random ones that are connected and
    /// accept requests. If there is none, the first machines in this node's own order are connected. Each node has a
    /// different order, so that the load spreads over the data center. Machines that did not answer come last.
    pub(super) fn pick(&self, holders: &Holders, data_center: &DataCenterId, tried: &[Attempt]) -> Option<Arc<Target>> {
        let (random, now) = (self.draw(), self.env.clock.now());
        let was_tried = |holder: &Holder| tried.iter().any(|attempt| attempt.machine == holder.machine.as_str());
        let machines = holders.data_centers.get(data_center)?;
        let left: Vec<(&Holder, Option<Arc<Target>>)> = machines
            .iter()
            .filter(|holder| holder.machine != self.me && !was_tried(holder))
            .map(|holder| (holder, self.pool.get(holder)))
            .collect();
        let among = |keep: &dyn Fn(&Option<Arc<Target>>) -> bool| {
            let kept: Vec<&Holder> =
                left.iter().filter(|(_, target)| keep(target)).map(|(holder, _)| *holder).collect();
            (!kept.is_empty()).then_some(kept)
        };
        let connected = |target: &Option<Arc<Target>>| target.as_ref().is_some_and(|target| target.is_usable(now));
        let unknown = || {
            let mut unknown = among(&Option::is_none)?;
            unknown.sort_by_cached_key(|holder| self.pool.draw(&holder.machine));
            unknown.truncate(TARGETS_PER_DATA_CENTER);
            Some(unknown)
        };
        let kept = among(&connected).or_else(unknown).or_else(|| among(&|_| true))?;
        let two = draw_two(kept.len(), random);
        let targets = two.into_iter().filter_map(|n| self.pool.connect(data_center, kept[n]));
        targets.min_by_key(|target| target.pending())
    }
}

/// Compares two data centers, each with its latency in microseconds. The simulator uses the same rule.
pub fn rank(a: f64, one: &Ranked, b: f64, other: &Ranked) -> Ordering {
    let health = (one.healthy == 0).cmp(&(other.healthy == 0));
    let distance = a.partial_cmp(&b).unwrap_or(Ordering::Equal);
    health.then(distance).then_with(|| one.data_center.cmp(&other.data_center))
}

/// Two different numbers below `count`; the same number twice if `count` is 1.
fn draw_two(count: usize, random: u64) -> [usize; 2] {
    let below = |random: u64, count: usize| usize::try_from(random % count.max(1) as u64).unwrap_or(0);
    let first = below(random & 0xffff_ffff, count);
    if count < 2 {
        return [first, first];
    }
    [first, (first + 1 + below(random >> 32, count - 1)) % count]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_that_are_drawn_differ_and_all_are_drawn() {
        let mut seen = std::collections::BTreeSet::new();
        for random in 0..1000u64 {
            let [one, other] = draw_two(5, random.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            assert!(one != other && one < 5 && other < 5);
            seen.extend([one, other]);
        }
        assert_eq!(seen.len(), 5);
        assert_eq!(draw_two(1, u64::MAX), [0, 0]);
    }
}
