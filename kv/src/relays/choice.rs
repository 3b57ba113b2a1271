//! One node's choice among the registered relays: which ones it measures, and which one it follows.
//!
//! Order of preference: current before lagging, the own data center before others, a short round trip, a high tier
//! (the lower ones keep room for relays), and then an order that differs from node to node.
//! Invariant: a survey measures a bounded number of relays. A relay that fails is avoided for twice as long each time,
//! whatever it registers, and after a few failures in a row a configured upstream has its turn.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use cinnabar_kv_api::proto;
use cinnabar_runtime::Identity;
use tokio::time::Instant;

use super::{Relay, may_feed};

/// Relays in one survey, in addition to the followed one. Half of them are in the own data center, if it has so many.
const SURVEY_RELAYS: usize = 8;
/// Limits of the interval between two surveys of a node that looks for a relay; it doubles.
const SEARCH_FIRST: Duration = Duration::from_secs(1);
const SEARCH_MAX: Duration = Duration::from_secs(60);
/// The interval of a node that has found one. Each node waits between half of an interval and all of it.
const SETTLED: Duration = Duration::from_secs(600);
/// Limits of the time for which a relay is avoided. One that was followed for the longest time begins again.
const AVOID_FIRST: Duration = Duration::from_secs(5);
const AVOID_MAX: Duration = Duration::from_secs(600);
/// Relays that may fail in a row.
const FAILURES_MAX: u32 = 3;
/// Age of a relay's checkpoint above which it is lagging, in milliseconds.
const LAGGING_MS: u64 = 5_000;
/// Round trips up to which all relays are equally near, in microseconds. Each further class is twice as wide.
const NEAR_US: u64 = 2_000;
/// Characters of a problem that are kept: a relay chooses them.
const PROBLEM_CHARS_MAX: usize = 200;

/// The answer of a relay that can feed this node.
#[derive(Debug, Clone, Copy, Default)]
pub struct Measurement {
    /// Round trip on an open connection, in microseconds.
    pub round_trip_us: u64,
    /// Age of its newest checkpoint, in milliseconds.
    pub behind_ms: u64,
    /// It takes no further downstream.
    pub is_full: bool,
}

#[derive(Debug)]
struct Candidate {
    relay: Relay,
    /// It is registered with a tier that this node may follow. Others are kept for their failures.
    is_listed: bool,
    is_remote: bool,
    order: u64,
    probed: Option<Instant>,
    measured: Option<Measurement>,
    /// Time of its last failure, and for how long it is avoided.
    failed: Option<(Instant, Duration)>,
    problem: String,
}

/// Lower is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_lagging: bool,
    is_remote: bool,
    distance: u32,
    tier: Reverse<u32>,
    order: u64,
}

impl Candidate {
    fn rank(&self) -> Option<Rank> {
        self.measured.map(|measured| Rank {
            is_lagging: measured.behind_ms > LAGGING_MS,
            is_remote: self.is_remote,
            distance: (measured.round_trip_us / NEAR_US + 1).ilog2(),
            tier: Reverse(self.relay.tier),
            order: self.order,
        })
    }

    fn is_usable(&self, now: Instant) -> bool {
        let is_avoided = self.failed.is_some_and(|(at, time)| now < at + time);
        self.is_listed && self.measured.is_some() && !is_avoided
    }

    fn note(&mut self, result: Result<Measurement, &str>) {
        self.measured = result.ok();
        let problem = match result {
            Ok(measured) if measured.is_full => "full: it feeds as many nodes as its relay_fan_out allows",
            Ok(_) => "",
            Err(problem) => problem,
        };
        self.problem = problem.chars().take(PROBLEM_CHARS_MAX).collect();
    }
}

impl Rank {
    /// Is the difference worth a change of upstream? Neighbouring classes of distance may differ only by noise.
    fn is_clearly_before(self, other: Self) -> bool {
        (self.is_lagging, self.is_remote, self.distance + 1) < (other.is_lagging, other.is_remote, other.distance)
    }
}

/// The relays that one node knows.
#[derive(Debug)]
pub struct Candidates {
    us: Identity,
    below_tier: u32,
    known: BTreeMap<Identity, Candidate>,
    /// The relay that is followed or tried, and since when.
    followed: Option<(Identity, Instant)>,
    failures: u32,
    /// Time of the last survey, and the interval after it while this node searches.
    surveyed: Option<(Instant, Duration)>,
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Candidates {
    /// Creates the empty set of a node that may follow relays below this tier.
    pub fn new(us: Identity, below_tier: u32) -> Self {
        Self { us, below_tier, known: BTreeMap::new(), followed: None, failures: 0, surveyed: None }
    }

    /// Replaces the registered relays. `data_center` is that of this node, or empty.
    pub fn list(&mut self, relays: Vec<(Identity, Relay)>, data_center: &str) {
        self.known.values_mut().for_each(|known| known.is_listed = false);
        for (node, relay) in relays {
            if node == self.us || !may_feed(relay.tier, self.below_tier) {
                continue;
            }
            if self.followed.is_none() && !self.known.contains_key(&node) {
                self.surveyed = None;
            }
            let order = hash((self.us.name.as_str(), node.name.as_str()));
            let known = self.known.entry(node).or_insert_with(|| Candidate {
                relay: relay.clone(),
                is_listed: true,
                is_remote: true,
                order,
                probed: None,
                measured: None,
                failed: None,
                problem: String::new(),
            });
            known.is_listed = true;
            known.is_remote = data_center.is_empty() || relay.data_center != data_center;
            if known.relay != relay {
                (known.relay, known.measured) = (relay, None);
            }
        }
    }

    fn listed(&self) -> impl Iterator<Item = (&Identity, &Candidate)> {
        self.known.iter().filter(|(_, known)| known.is_listed)
    }

    fn is_followed(&self, node: &Identity) -> bool {
        self.followed.as_ref().is_some_and(|(followed, _)| followed == node)
    }

    /// Is a relay followed or tried?
    pub fn follows(&self) -> bool {
        self.followed.is_some()
    }

    /// Is it time for a survey?
    pub fn is_due(&self, now: Instant) -> bool {
        let Some((at, searching)) = self.surveyed else { return true };
        let followed = self.followed.as_ref().and_then(|(node, _)| self.known.get(node));
        let is_settled = followed.and_then(Candidate::rank).is_some_and(|rank| {
            let knows_all = || self.listed().all(|(_, known)| known.is_remote && known.probed.is_some());
            !rank.is_lagging && (!rank.is_remote || knows_all())
        });
        let half = if is_settled { SETTLED / 2 } else { searching / 2 };
        now >= at + half + half * u32::from(hash(self.us.name.as_str()).to_le_bytes()[0]) / 255
    }

    /// The relays to measure now, with their addresses: those that were measured longest ago. None before a survey is
    /// due.
    pub fn survey(&mut self, now: Instant) -> Vec<(Identity, String)> {
        if !self.is_due(now) {
            return Vec::new();
        }
        self.surveyed = Some((now, self.surveyed.map_or(SEARCH_FIRST, |(_, last)| (last * 2).min(SEARCH_MAX))));
        let (mut chosen, mut others): (Vec<_>, Vec<_>) = self.listed().partition(|(node, _)| self.is_followed(node));
        others.sort_by_key(|(_, known)| (known.probed, known.is_remote, known.order));
        let near = others.iter().filter(|(_, known)| !known.is_remote).take(SURVEY_RELAYS / 2);
        let near: Vec<&Identity> = near.map(|(node, _)| *node).collect();
        others.sort_by_key(|(node, _)| !near.contains(node));
        chosen.extend(others.into_iter().take(SURVEY_RELAYS));
        chosen.into_iter().map(|(node, known)| (node.clone(), known.relay.address.clone())).collect()
    }

    /// Stores a relay's answer, or the reason why it cannot feed this node.
    pub fn measured(&mut self, node: &Identity, result: Result<Measurement, &str>, now: Instant) {
        if let Some(known) = self.known.get_mut(node) {
            known.probed = Some(now);
            known.note(result);
        }
    }

    fn best(&self, now: Instant) -> Option<(&Identity, &Candidate)> {
        let has_room = |known: &Candidate| known.measured.is_some_and(|measured| !measured.is_full);
        self.listed().filter(|(_, known)| known.is_usable(now) && has_room(known)).min_by_key(|(_, known)| known.rank())
    }

    /// The relay to try next, with its address; none if it is a configured upstream's turn.
    pub fn choose(&mut self, now: Instant) -> Option<(Identity, String)> {
        let best = self.best(now).filter(|_| self.failures < FAILURES_MAX);
        let best = best.map(|(node, known)| (node.clone(), known.relay.address.clone()));
        self.followed = best.as_ref().map(|(node, _)| (node.clone(), now));
        if best.is_none() {
            self.failures = 0;
        }
        best
    }

    /// A relay for which this node should leave its upstream.
    pub fn better(&self, now: Instant) -> Option<&Identity> {
        let (node, best) = self.best(now)?;
        let followed = self.followed.as_ref().and_then(|(followed, _)| self.known.get(followed));
        let Some(followed) = followed.filter(|followed| followed.is_listed) else { return Some(node) };
        best.rank()?.is_clearly_before(followed.rank()?).then_some(node)
    }

    /// Notes that the chosen relay was left: for a better one, or because of a problem.
    pub fn left(&mut self, problem: Option<&str>, now: Instant) {
        let (Some((node, since)), Some(problem)) = (self.followed.take(), problem) else { return };
        let Some(known) = self.known.get_mut(&node) else { return };
        if now >= since + AVOID_MAX {
            (known.failed, self.failures) = (None, 0);
        }
        known.failed = Some((now, known.failed.map_or(AVOID_FIRST, |(_, last)| (last * 2).min(AVOID_MAX))));
        known.note(Err(problem));
        self.failures += 1;
        self.surveyed = None;
    }

    /// A few relays that answered, the best first, with their addresses. A full relay still serves records.
    pub fn nearest(&self, now: Instant) -> Vec<(Identity, String)> {
        let mut usable: Vec<_> = self.listed().filter(|(_, known)| known.is_usable(now)).collect();
        usable.sort_by_key(|(_, known)| known.rank());
        let nearest = usable.into_iter().take(SURVEY_RELAYS / 2);
        nearest.map(|(node, known)| (node.clone(), known.relay.address.clone())).collect()
    }

    /// The relays that were measured last and are not followed, for the status.
    pub fn describe(&self) -> Vec<proto::Upstream> {
        let mut probed: Vec<_> =
            self.listed().filter(|(node, known)| known.probed.is_some() && !self.is_followed(node)).collect();
        probed.sort_by_key(|(_, known)| Reverse(known.probed));
        let described = probed.into_iter().take(SURVEY_RELAYS).map(|(_, known)| proto::Upstream {
            address: known.relay.address.clone(),
            current: false,
            round_trip_us: known.measured.unwrap_or_default().round_trip_us,
            behind_ms: known.measured.unwrap_or_default().behind_ms,
            problem: known.problem.clone(),
        });
        described.collect()
    }
}

#[cfg(test)]
mod tests;
