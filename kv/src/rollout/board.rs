//! The leader's knowledge of the nodes' health, and the decision that follows from it. It has no clock and no network.
//!
//! Invariant: a stage advances only on reports from after its bake time. Silence counts from the moment at which this
//! leader began to listen, so a new leader neither advances nor aborts because it knows nothing.

use std::collections::BTreeMap;

use cinnabar_kv_api::namespace::{Check, Step};
use cinnabar_runtime::config::DurationMs;
use cinnabar_runtime::{Identity, simulation};

use super::Open;
use super::prometheus::Samples;
use super::registry::Registry;
use super::report::{Verdict, Verified, printable};

/// Nodes that the reason of an abort names.
const NAMED_MAX: usize = 3;

/// The verdicts of one source about one node.
#[derive(Debug, Default)]
struct Evidence {
    healthy_ms: u64,
    /// Reason why the last check had no result.
    problem: Option<String>,
    failure: Option<String>,
}

impl Evidence {
    fn note(&mut self, verdict: &Verdict, unix_ms: u64) {
        match verdict {
            Verdict::Healthy => (self.healthy_ms, self.problem) = (self.healthy_ms.max(unix_ms), None),
            Verdict::Unknown(problem) => self.problem = Some(printable(problem)),
            Verdict::Failed(_) if self.failure.is_some() => {}
            Verdict::Failed(problem) => self.failure = Some(printable(problem)),
        }
    }
}

/// The evidence about one node in one rollout.
#[derive(Debug, Default)]
struct NodeHealth {
    reported: Evidence,
    queried: Evidence,
}

/// The nodes of one stage. The lists have `ROLE/NAME: PROBLEM`.
#[derive(Debug, Clone, Default)]
pub struct StageHealth {
    /// All registered ones that keep the namespace.
    pub nodes: usize,
    /// Those that were healthy recently.
    pub healthy: usize,
    /// Those that were healthy after the bake time, too.
    passed: usize,
    /// Those whose check has failed.
    pub unhealthy: Vec<String>,
    /// Those without a healthy verdict for too long.
    pub silent: Vec<String>,
    /// Those without one so far.
    pub waiting: Vec<String>,
}

/// Everything that one leader has heard. Times are milliseconds since 1970.
#[derive(Debug)]
pub struct Board {
    /// The registered nodes.
    pub registry: Registry,
    since_ms: u64,
    /// By rollout and node.
    health: BTreeMap<u64, BTreeMap<Identity, NodeHealth>>,
}

impl Board {
    /// The board of a leader that listens from now on.
    pub fn new(registry: Registry, now_ms: u64) -> Self {
        Self { registry, since_ms: now_ms, health: BTreeMap::new() }
    }

    /// Takes reports about the rollouts with these ids, and forgets all other rollouts.
    pub fn note_reports(&mut self, open: &[u64], reports: &[Verified], now_ms: u64) {
        self.health.retain(|id, _| open.contains(id));
        for Verified { node, report, .. } in reports {
            for (id, verdict) in report.verdicts.iter().filter(|(id, _)| open.contains(id)) {
                let health = self.health.entry(*id).or_default().entry(node.clone()).or_default();
                health.reported.note(verdict, report.unix_ms.min(now_ms));
            }
        }
    }

    /// Takes the result of a query that began at `unix_ms`, for the nodes of the stages that had begun.
    pub fn note_samples(&mut self, open: Open<'_>, samples: &Samples, unix_ms: u64) {
        let health = self.health.entry(open.id()).or_default();
        for (node, known) in self.registry.iter().filter(|(_, known)| known.kept.has(open.name)) {
            if open.publish.is_served(Some(&known.machine), u64::MAX) {
                health.entry(node.clone()).or_default().queried.note(&samples.verdict(node.name.as_str()), unix_ms);
            }
        }
    }

    /// The health of every stage of the plan.
    pub fn assess(&self, open: Open<'_>, now_ms: u64) -> Vec<StageHealth> {
        let (plan, unheard) = (&open.rollout.plan, NodeHealth::default());
        let mut stages = vec![StageHealth::default(); plan.stages.len()];
        for (node, known) in self.registry.iter().filter(|(_, known)| known.kept.has(open.name)) {
            let Some(position) = plan.stage_of(&known.machine) else { continue };
            let stage = &mut stages[position];
            stage.nodes += 1;
            let Some(begun) = open.rollout.begun.get(position) else { continue };
            let NodeHealth { reported, queried } =
                self.health.get(&open.id()).and_then(|nodes| nodes.get(node)).unwrap_or(&unheard);
            let healthy_ms = match plan.check {
                _ if simulation::is_planted("silence-is-health") => now_ms,
                Check::Http(_) => reported.healthy_ms,
                Check::Prometheus { .. } => reported.healthy_ms.min(queried.healthy_ms),
            };
            let is_recent = |unix_ms: u64| now_ms.saturating_sub(unix_ms) <= plan.silence_ms;
            let named = |problem: &str| format!("{}/{}: {problem}", node.role, node.name);
            let problem = reported.problem.as_deref().or(queried.problem.as_deref());
            if let Some(failure) = reported.failure.as_deref().or(queried.failure.as_deref()) {
                stage.unhealthy.push(named(failure));
            } else if healthy_ms > 0 && is_recent(healthy_ms) {
                stage.healthy += 1;
                stage.passed += usize::from(healthy_ms >= open.baked_ms() && problem.is_none());
            } else if is_recent(begun.unix_ms.max(self.since_ms).max(known.unix_ms)) {
                stage.waiting.push(named(problem.unwrap_or("no report yet")));
            } else {
                let silence = DurationMs(plan.silence_ms);
                stage.silent.push(named(&format!("silent for {silence}, {}", problem.unwrap_or("no report"))));
            }
        }
        stages
    }

    /// The step that a rollout must take now, if any. A paused one is still aborted.
    pub fn decide(&self, open: Open<'_>, now_ms: u64) -> Option<Step> {
        let (plan, begun) = (&open.rollout.plan, &open.rollout.begun);
        let mut has_passed = !open.rollout.is_paused && now_ms >= open.baked_ms();
        for ((stage, health), mark) in plan.stages.iter().zip(self.assess(open, now_ms)).zip(begun) {
            let tolerated = health.nodes * usize::from(stage.tolerate_percent) / 100;
            let bad = [health.unhealthy, health.silent].concat();
            if bad.len() > tolerated {
                let named = bad[..bad.len().min(NAMED_MAX)].join("; ");
                let (count, nodes) = (bad.len(), health.nodes);
                return Some(Step::Abort(format!("stage {}: {count} of {nodes} nodes failed: {named}", stage.name)));
            }
            if health.nodes == 0 && begun.last() == Some(mark) {
                let has_waited = now_ms.saturating_sub(mark.unix_ms.max(self.since_ms)) > plan.silence_ms;
                return has_waited.then(|| Step::Abort(format!("stage {} has no registered node", stage.name)));
            }
            has_passed &= health.nodes - health.passed <= tolerated;
        }
        has_passed.then_some(Step::Advance)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cinnabar_kv_api::StoreId;
    use cinnabar_kv_api::namespace::{Machine, Plan, Stage};

    use super::*;
    use crate::rollout::registry::Registration;
    use crate::rollout::report::{Kept, Report};
    use crate::state::Selection;
    use crate::state::namespace::{Counts, Mark, Publish, Rollout, Usage};

    /// The stage begins at 100 s, bakes for 10 s, and knows silence after 30 s.
    fn publish(tolerate_percent: u8, is_paused: bool) -> Publish {
        let began = Mark { index: 7, unix_ms: 100_000 };
        let stages = vec![Stage { name: "one".to_owned(), bake_ms: 10_000, tolerate_percent, ..Stage::default() }];
        Publish {
            began,
            changed: began,
            author: node("author"),
            rollback_to: 0,
            counts: Counts::default(),
            usage: Usage::default(),
            loaded: Usage::default(),
            last_load: 0,
            rollout: Some(Rollout { plan: Plan { stages, ..Plan::default() }, begun: vec![began], is_paused }),
            end: None,
        }
    }

    fn node(name: &str) -> Identity {
        format!("spiffe://prod/edge/{name}").parse().unwrap()
    }

    fn board(names: &[&str], since_s: u64) -> Board {
        let known = Registration {
            machine: Machine::default(),
            relay: None,
            kept: Kept::default(),
            unix_ms: 0,
            certificate: Bytes::new(),
        };
        Board::new(names.iter().map(|name| (node(name), known.clone())).collect(), since_s * 1000)
    }

    fn say(board: &mut Board, name: &str, verdict: Verdict, at_s: u64) {
        let (unix_ms, verdicts) = (at_s * 1000, vec![(7, verdict)]);
        let report = Report {
            store_id: StoreId::default(),
            unix_ms,
            machine: Machine::default(),
            relay: None,
            kept: Kept::default(),
            verdicts,
        };
        board.note_reports(&[7], &[Verified { node: node(name), report, signed: Default::default() }], unix_ms);
    }

    fn step(board: &Board, publish: &Publish, at_s: u64) -> String {
        match board.decide(Open::of(&"flags".parse().unwrap(), publish).unwrap(), at_s * 1000) {
            Some(Step::Abort(reason)) => reason,
            step => format!("{step:?}"),
        }
    }

    #[test]
    fn a_stage_advances_only_on_health_from_after_its_bake_time() {
        let (mut board, open) = (board(&["a", "b"], 0), publish(0, false));
        say(&mut board, "a", Verdict::Healthy, 109);
        say(&mut board, "b", Verdict::Healthy, 110);
        assert_eq!(step(&board, &open, 111), "None");
        assert_eq!(step(&board, &open, 140), "stage one: 1 of 2 nodes failed: edge/a: silent for 30s, no report");
        say(&mut board, "a", Verdict::Healthy, 111);
        assert_eq!(step(&board, &open, 111), "Some(Advance)");
        assert_eq!(step(&board, &publish(0, true), 111), "None");
    }

    #[test]
    fn a_failure_is_remembered_and_undoes_a_paused_rollout_unless_it_is_tolerated() {
        let mut board = board(&["a", "b"], 0);
        say(&mut board, "a", Verdict::Failed("status\n500".to_owned()), 101);
        say(&mut board, "a", Verdict::Healthy, 110);
        assert_eq!(step(&board, &publish(49, true), 110), "stage one: 1 of 2 nodes failed: edge/a: status 500");
        assert_eq!(step(&board, &publish(50, false), 110), "None");
        say(&mut board, "b", Verdict::Healthy, 110);
        assert_eq!(step(&board, &publish(50, false), 110), "Some(Advance)");
    }

    #[test]
    fn only_the_silence_of_a_node_that_keeps_the_namespace_undoes_a_rollout() {
        for (name, expected) in [("other", "Some(Advance)"), ("flags", "edge/b: silent")] {
            let mut board = board(&["a", "b"], 0);
            let selection = Selection { kept: Some([name.parse().unwrap()].into()), ..Selection::default() };
            board.registry.get_mut(&node("b")).unwrap().kept = Kept::of(&selection);
            say(&mut board, "a", Verdict::Healthy, 140);
            assert!(step(&board, &publish(0, false), 140).contains(expected), "{name}");
        }
    }

    #[test]
    fn a_new_leader_listens_before_it_decides_and_an_empty_stage_never_passes() {
        for (names, reason) in [(&["a"][..], "edge/a: silent"), (&[][..], "no registered node")] {
            let (board, open) = (board(names, 500), publish(99, false));
            assert_eq!(step(&board, &open, 530), "None");
            assert!(step(&board, &open, 531).contains(reason));
        }
    }
}
