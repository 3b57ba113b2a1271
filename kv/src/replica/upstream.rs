//! The ordered list of upstreams: which one is followed, and the distance and delay of each. Configured upstreams come
//! first, then the voters found in the node's own copy (`voters`), if they are needed. A relay that was found in the
//! registry is at the end, only while it is tried or followed.

use std::time::Duration;

use cinnabar_kv_api::proto::kv_client::KvClient;
use cinnabar_kv_api::{COPY_ROLES, VOTER_ROLES, proto};
use cinnabar_runtime::{Env, Identity, NodeName, Role};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::limits::{UPSTREAM_BEHIND_MS_MAX, UPSTREAMS_MAX};
use crate::relays::may_feed;

/// Interval between two measurements of the followed upstream and of those before it in the list.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Longest interval between two measurements of the upstreams after it; the shortest is half of it. Every machine may
/// list the same node last, and each measurement is a new connection to it.
pub const PROBE_LATER_INTERVAL: Duration = Duration::from_secs(600);
/// Longest wait for the answer to a measurement.
pub const PROBE_WAIT: Duration = Duration::from_secs(2);
/// Successful measurements in a row after which this node returns to a better upstream.
const GOOD_PROBES: u32 = 2;
/// Time for which a new upstream may be behind before it is left, in milliseconds.
const SETTLE_MS: u64 = 5_000;

/// The node that must answer at an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expected {
    /// Its role.
    pub role: Role,
    /// Its name.
    pub name: NodeName,
}

impl Expected {
    /// A node of this cluster.
    pub fn of(node: &Identity) -> Self {
        Self { role: node.role, name: node.name.clone() }
    }

    /// A voter.
    pub fn voter(name: NodeName) -> Self {
        Self { role: Role::Voter, name }
    }

    /// The roles that a connection accepts: that of the expected node, or else all that have a copy.
    pub fn roles(expected: Option<&Self>) -> &'static [Role] {
        match expected.map(|expected| expected.role) {
            None => COPY_ROLES,
            Some(Role::Voter) => VOTER_ROLES,
            Some(Role::Edge) => &[Role::Edge],
            Some(_) => &[Role::Replica],
        }
    }
}

#[derive(Debug, Clone, Default)]
struct Upstream {
    address: String,
    /// None for a configured upstream, which may be any node with a copy.
    expected: Option<Expected>,
    name: String,
    round_trip_us: u64,
    behind_ms: u64,
    good_probes: u32,
    since_ms: Option<u64>,
    problem: String,
}

#[derive(Debug, Default)]
struct Inner {
    list: Vec<Upstream>,
    /// Number of configured upstreams.
    configured: usize,
    /// Time at which a configured upstream or a relay last sent something new; none before the first check.
    new_at: Option<Instant>,
    current: Option<usize>,
    next: usize,
    failures: usize,
}

/// The ordered list of upstreams.
#[derive(Debug)]
pub struct Upstreams(Mutex<Inner>);

impl Upstreams {
    /// Creates the list, in order of preference; at most [`UPSTREAMS_MAX`].
    pub fn new(addresses: Vec<String>) -> Self {
        let upstream = |address| Upstream { address, ..Upstream::default() };
        let list: Vec<Upstream> = addresses.into_iter().take(UPSTREAMS_MAX).map(upstream).collect();
        Self(Mutex::new(Inner { configured: list.len(), list, ..Inner::default() }))
    }

    /// Time since a configured upstream or a relay last sent something new.
    pub fn still_for(&self, now: Instant) -> Duration {
        now.saturating_duration_since(*self.0.lock().new_at.get_or_insert(now))
    }

    /// Notes that upstream `n` sent something new.
    pub fn brought(&self, n: usize, now: Instant) {
        let mut inner = self.0.lock();
        if n < inner.configured || inner.list[n].is_relay() {
            inner.new_at = Some(now);
        }
    }

    /// Replaces the voters after the configured upstreams by these. Does nothing while one of the old ones is followed.
    pub fn learn(&self, voters: Vec<(NodeName, String)>) {
        let mut inner = self.0.lock();
        let configured = inner.configured;
        if inner.current.is_some_and(|current| current >= configured) {
            return;
        }
        let is_new = |address: &String| inner.list[..configured].iter().all(|known| known.address != *address);
        let voters: Vec<_> = voters.into_iter().filter(|(_, address)| is_new(address)).collect();
        let known = inner.list[configured..]
            .iter()
            .map(|known| (known.expected.as_ref().map(|voter| &voter.name), &known.address));
        if known.eq(voters.iter().map(|(name, address)| (Some(name), address))) {
            return;
        }
        inner.list.truncate(configured);
        let upstream =
            |(name, address)| Upstream { address, expected: Some(Expected::voter(name)), ..Upstream::default() };
        inner.list.extend(voters.into_iter().map(upstream));
        inner.next = if inner.next < inner.list.len() { inner.next } else { 0 };
    }

    /// Upstreams to measure now, by position: all configured ones, or only the one that is followed or tried and those
    /// before it. A voter from the node's copy is measured only while it is followed. No upstream is before a relay.
    pub fn to_probe(&self, all: bool) -> Vec<(usize, String)> {
        let inner = self.0.lock();
        let last = if all { inner.list.len() } else { inner.current.unwrap_or(inner.next) };
        let configured = if all || !inner.list.last().is_some_and(Upstream::is_relay) { inner.configured } else { 0 };
        let is_due = |n: usize| n <= last && (n < configured || inner.current == Some(n));
        let addresses = inner.list.iter().map(|upstream| upstream.address.clone()).enumerate();
        addresses.filter(|(n, _)| is_due(*n)).collect()
    }

    /// The next upstream to try.
    pub fn choose(&self) -> (usize, String) {
        let inner = self.0.lock();
        let n = inner.next % inner.list.len().max(1);
        (n, inner.list.get(n).map(|upstream| upstream.address.clone()).unwrap_or_default())
    }

    /// Lists a relay until it is left; returns its position.
    pub fn add_relay(&self, node: &Identity, address: String) -> usize {
        let mut inner = self.0.lock();
        inner.list.push(Upstream { address, expected: Some(Expected::of(node)), ..Upstream::default() });
        inner.list.len() - 1
    }

    /// Makes the first upstream the next one to try.
    pub fn rewind(&self) {
        let mut inner = self.0.lock();
        (inner.next, inner.failures) = (0, 0);
    }

    /// The node that must answer at this address; none if any node with a copy may.
    pub fn expected(&self, n: usize) -> Option<Expected> {
        self.0.lock().list.get(n).and_then(|upstream| upstream.expected.clone())
    }

    /// All addresses, each with the node that must answer there.
    pub fn addresses(&self) -> Vec<(Option<Expected>, String)> {
        self.0.lock().list.iter().map(|upstream| (upstream.expected.clone(), upstream.address.clone())).collect()
    }

    /// Notes that upstream `n` is followed.
    pub fn following(&self, n: usize) {
        let mut inner = self.0.lock();
        inner.current = Some(n);
        inner.failures = 0;
        inner.list[n].since_ms = None;
        inner.list[n].problem.clear();
    }

    /// Notes that upstream `n` was left. The next in the list follows, or the first better one that answers well.
    pub fn left(&self, n: usize, problem: String) {
        let mut inner = self.0.lock();
        inner.current = None;
        if inner.list[n].is_relay() {
            inner.list.truncate(n);
            return;
        }
        inner.failures += 1;
        let better = inner.list[..n].iter().position(Upstream::is_good);
        inner.next = better.unwrap_or((n + 1) % inner.list.len());
        inner.list[n].good_probes = 0;
        inner.list[n].problem = problem;
    }

    /// Has every upstream been tried since one was last followed?
    pub fn tried_all(&self) -> bool {
        let mut inner = self.0.lock();
        let all = inner.failures >= inner.list.len();
        if all {
            inner.failures = 0;
        }
        all
    }

    /// Is there another upstream?
    pub fn has_other(&self, n: usize) -> bool {
        let inner = self.0.lock();
        inner.list.len() > 1 && n < inner.list.len()
    }

    /// Stores how far behind the followed upstream is; returns whether it has had time to settle.
    pub fn note(&self, n: usize, now_ms: u64, behind_ms: u64) -> bool {
        let mut inner = self.0.lock();
        let upstream = &mut inner.list[n];
        upstream.behind_ms = behind_ms;
        now_ms.saturating_sub(*upstream.since_ms.get_or_insert(now_ms)) >= SETTLE_MS
    }

    /// Stores the name of the followed upstream.
    pub fn named(&self, n: usize, name: String) {
        self.0.lock().list[n].name = name;
    }

    /// Does an upstream before this one answer well again?
    pub fn better_than(&self, n: usize) -> bool {
        let inner = self.0.lock();
        !inner.list[n].is_relay() && inner.list[..n].iter().any(Upstream::is_good)
    }

    /// Name of the followed upstream.
    pub fn current_name(&self) -> Option<String> {
        let inner = self.0.lock();
        let upstream = &inner.list[inner.current?];
        Some(if upstream.name.is_empty() { upstream.address.clone() } else { upstream.name.clone() })
    }

    /// Measures one upstream, unless another has replaced it in the meantime.
    pub async fn probe(&self, n: usize, address: &str, mut client: KvClient<Channel>, below_tier: u32, env: &Env) {
        let started = env.clock.now();
        let answer = tokio::time::timeout(PROBE_WAIT, client.status(proto::StatusRequest {})).await;
        let took = env.clock.now().duration_since(started);
        let mut inner = self.0.lock();
        let current = inner.current;
        let Some(upstream) = inner.list.get_mut(n).filter(|upstream| upstream.address == address) else { return };
        match answer {
            Ok(Ok(status)) => {
                let status = status.into_inner();
                upstream.round_trip_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
                upstream.behind_ms = status.behind_ms;
                let is_good = can_feed(&status) && has_tier(&status, below_tier) && !status.is_full;
                upstream.good_probes = if is_good { upstream.good_probes.saturating_add(1) } else { 0 };
            }
            Ok(Err(status)) => upstream.fail(status.message().to_owned(), current == Some(n)),
            Err(_) => upstream.fail(format!("no answer within {} ms", PROBE_WAIT.as_millis()), current == Some(n)),
        }
    }

    /// All upstreams, for the status.
    pub fn describe(&self) -> Vec<proto::Upstream> {
        let inner = self.0.lock();
        let describe = |(n, upstream): (usize, &Upstream)| proto::Upstream {
            address: upstream.address.clone(),
            current: inner.current == Some(n),
            round_trip_us: upstream.round_trip_us,
            behind_ms: upstream.behind_ms,
            problem: upstream.problem.clone(),
        };
        inner.list.iter().enumerate().map(describe).collect()
    }
}

/// Is a node with this status worth following? Not if it was removed, or has lost the cluster.
pub(super) fn can_feed(status: &proto::StatusResponse) -> bool {
    let is_out = matches!(status.role.as_str(), "unassigned" | "learner" | "removed");
    let is_cut_off = matches!(status.health.as_str(), "no-leader" | "no-state" | "damaged");
    !is_out && !is_cut_off && status.behind_ms <= UPSTREAM_BEHIND_MS_MAX
}

/// Does a node with this status accept a caller that sends this `below_tier`?
pub(super) fn has_tier(status: &proto::StatusResponse, below_tier: u32) -> bool {
    matches!(status.role.as_str(), "leader" | "voter") || may_feed(status.relay_tier, below_tier)
}

impl Upstream {
    fn is_relay(&self) -> bool {
        self.expected.as_ref().is_some_and(|expected| expected.role != Role::Voter)
    }

    fn is_good(&self) -> bool {
        self.good_probes >= GOOD_PROBES
    }

    fn fail(&mut self, problem: String, followed: bool) {
        self.good_probes = 0;
        if !followed {
            self.problem = problem;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_voter_is_not_followed_again() {
        let status = |role: &str, health: &str, behind_ms| proto::StatusResponse {
            role: role.to_owned(),
            health: health.to_owned(),
            behind_ms,
            ..Default::default()
        };
        assert!(can_feed(&status("leader", "ok", 0)) && can_feed(&status("replica", "disk-full", 900)));
        for (role, health, behind_ms) in
            [("learner", "ok", 0), ("removed", "ok", 0), ("voter", "no-leader", 0), ("voter", "ok", 31_000)]
        {
            assert!(!can_feed(&status(role, health, behind_ms)), "{role} {health} {behind_ms}");
        }
    }

    #[test]
    fn learnt_voters_are_tried_last_and_the_one_that_is_followed_keeps_its_position() {
        let upstreams = Upstreams::new(["relay1:1", "v1:1"].map(str::to_owned).to_vec());
        let voters = |names: &[&str]| names.iter().map(|name| (name.parse().unwrap(), format!("{name}:1"))).collect();
        let listed = || upstreams.describe().into_iter().map(|upstream| upstream.address).collect::<Vec<_>>();
        upstreams.learn(voters(&["v1", "v2", "v3"]));
        for _ in 0..2 {
            for expected in ["relay1:1", "v1:1", "v2:1", "v3:1"] {
                assert!(!upstreams.tried_all());
                let (n, address) = upstreams.choose();
                assert_eq!(address, expected);
                assert_eq!(upstreams.expected(n).map(|voter| format!("{}:1", voter.name)), (n > 1).then_some(address));
                upstreams.left(n, "gone".to_owned());
            }
            assert!(upstreams.tried_all());
        }
        upstreams.following(3);
        upstreams.learn(voters(&["v4"]));
        assert_eq!(listed(), ["relay1:1", "v1:1", "v2:1", "v3:1"]);
        // Not every node measures every voter.
        assert_eq!(upstreams.to_probe(true).into_iter().map(|(n, _)| n).collect::<Vec<_>>(), [0, 1, 3]);
        upstreams.left(3, "gone".to_owned());
        upstreams.learn(voters(&["v4"]));
        assert_eq!(listed(), ["relay1:1", "v1:1", "v4:1"]);
        upstreams.learn(Vec::new());
        assert_eq!((listed().len(), upstreams.choose().0), (2, 0));
    }

    #[test]
    fn a_last_resort_is_seldom_measured_while_another_is_followed() {
        let upstreams = Upstreams::new(["relay1", "relay2", "voter"].map(str::to_owned).to_vec());
        let probed = |all| upstreams.to_probe(all).into_iter().map(|(n, _)| n).collect::<Vec<_>>();
        assert_eq!(probed(false), [0]);
        upstreams.following(1);
        assert_eq!(probed(false), [0, 1]);
        assert_eq!(probed(true), [0, 1, 2]);
        upstreams.left(1, "gone".to_owned());
        assert_eq!(probed(false), [0, 1, 2], "the next one is tried");
        let relay = upstreams.add_relay(&"spiffe://prod/replica/r1".parse().unwrap(), "r1:1".to_owned());
        upstreams.following(relay);
        assert_eq!(probed(false), [relay]);
        upstreams.left(relay, "gone".to_owned());
        assert_eq!((upstreams.describe().len(), upstreams.choose().0), (3, 2));
    }
}
