//! The choice of relays, without a network: preference, the cost of surveys and of failing relays, and circles.

use proptest::prelude::*;

use super::*;
use crate::relays::Discovery;

fn node(n: usize) -> Identity {
    format!("spiffe://prod/replica/r{n}").parse().unwrap()
}

fn relay(n: usize, tier: u32, data_center: &str) -> (Identity, Relay) {
    (node(n), Relay { tier, address: n.to_string(), data_center: data_center.to_owned() })
}

fn leaf(n: usize, relays: Vec<(Identity, Relay)>) -> Candidates {
    let mut candidates = Candidates::new(node(n), Discovery::default().below_tier(true));
    candidates.list(relays, "fra");
    candidates
}

/// Runs a survey if one is due, in which all relays answer well; returns their number.
fn survey(candidates: &mut Candidates, now: Instant) -> usize {
    let surveyed = candidates.survey(now);
    surveyed.iter().for_each(|(node, _)| candidates.measured(node, Ok(Measurement::default()), now));
    surveyed.len()
}

fn choose(candidates: &mut Candidates, now: Instant) -> Option<usize> {
    candidates.choose(now).map(|(_, address)| address.parse().unwrap())
}

#[test]
fn current_and_near_relays_come_first_and_noise_moves_no_node() {
    let now = Instant::now();
    let listed = [(2, "fra"), (1, "fra"), (2, "fra"), (2, "ams"), (2, "fra")].into_iter().enumerate();
    let mut candidates = leaf(9, listed.map(|(n, (tier, center))| relay(n, tier, center)).collect());
    let mut answers = [(900, 0), (100, 0), (9_000, 0), (100, 0), (100, 6_000)]
        .map(|(round_trip_us, behind_ms)| Measurement { round_trip_us, behind_ms, is_full: false });
    answers.iter().enumerate().for_each(|(n, answer)| candidates.measured(&node(n), Ok(*answer), now));
    for (n, answer) in answers.iter_mut().enumerate() {
        assert_eq!(choose(&mut candidates, now), Some(n));
        answer.is_full = true;
        candidates.measured(&node(n), Ok(*answer), now);
        assert_eq!(candidates.better(now), None, "this node is one of those that fill it");
    }
    assert_eq!(choose(&mut candidates, now), None);
    assert_eq!(candidates.nearest(now)[0].0, node(0));

    candidates.measured(&node(0), Ok(Measurement::default()), now);
    assert_eq!(choose(&mut candidates, now), Some(0));
    candidates.measured(&node(1), Ok(Measurement::default()), now);
    for (round_trip_us, better) in [(3_000, None), (30_000, Some(node(1)))] {
        candidates.measured(&node(0), Ok(Measurement { round_trip_us, ..Measurement::default() }), now);
        assert_eq!(candidates.better(now).cloned(), better);
    }
}

#[test]
fn nodes_spread_over_their_data_center_and_measure_few_relays() {
    let start = Instant::now();
    let relays: Vec<_> = (0..100).map(|n| relay(n, 1, if n < 4 { "fra" } else { "ams" })).collect();
    let mut followers = [0; 4];
    for n in 100..164 {
        let mut candidates = leaf(n, relays.clone());
        let mut probes = survey(&mut candidates, start);
        followers[choose(&mut candidates, start).unwrap()] += 1;
        probes += (1..60).map(|minute| survey(&mut candidates, start + SEARCH_MAX * minute)).sum::<usize>();
        assert!(probes <= 12 * (SURVEY_RELAYS + 1), "{probes} in an hour");
    }
    assert!(followers.iter().all(|count| *count >= 4), "{followers:?}");
}

#[test]
fn relays_that_answer_well_and_then_fail_get_few_turns_whatever_they_register() {
    let start = Instant::now();
    let relays: Vec<_> = (0..6).map(|n| relay(n, 1, "fra")).collect();
    let mut candidates = leaf(9, Vec::new());
    let (mut turns, mut in_a_row) = (0, 0);
    for second in 0..3_600 {
        let now = start + Duration::from_secs(second);
        candidates.list(Vec::new(), "fra");
        candidates.list(relays.clone(), "fra");
        survey(&mut candidates, now);
        let is_tried = choose(&mut candidates, now).is_some();
        candidates.left(Some("silent"), now);
        turns += u32::from(is_tried);
        in_a_row = if is_tried { in_a_row + 1 } else { 0 };
        assert!(in_a_row <= FAILURES_MAX);
    }
    // Seven doublings reach the longest time, which fits six times into an hour.
    assert!((6..=6 * 14).contains(&turns), "{turns}");
}

proptest! {
    /// Each node has its own, arbitrarily old, registry. The seed of a relay is any node.
    #[test]
    fn no_registry_leads_to_a_circle(
        nodes in proptest::collection::vec((0..4_u32, proptest::collection::vec(0..4_u32, 8), 0..8_usize), 8),
    ) {
        let now = Instant::now();
        let mut upstreams = Vec::new();
        for (n, (tier, registry, seed)) in nodes.iter().enumerate() {
            let discovery = Discovery { tier: *tier, ..Discovery::default() };
            let mut candidates = Candidates::new(node(n), discovery.below_tier(true));
            candidates.list(registry.iter().enumerate().map(|(n, tier)| relay(n, *tier, "fra")).collect(), "fra");
            survey(&mut candidates, now);
            let found = choose(&mut candidates, now);
            prop_assert!(found.is_none_or(|found| found != n && may_feed(registry[found], discovery.below_tier(true))));
            let found = found.filter(|found| may_feed(nodes[*found].0, discovery.below_tier(true)));
            let seed = Some(*seed).filter(|seed| *tier > 0 && may_feed(nodes[*seed].0, discovery.below_tier(false)));
            upstreams.push(found.or(seed));
        }
        for n in 0..nodes.len() {
            let path = std::iter::successors(Some(n), |n| upstreams[*n]);
            prop_assert!(path.take(nodes.len() + 1).count() <= nodes.len(), "{:?}", upstreams);
        }
    }
}
