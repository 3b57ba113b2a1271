//! A node's own part of rollouts: it checks those that it serves, and reports.
//!
//! Invariant: a check is one GET on the loopback interface. It follows no redirect and reads no body.

use std::collections::BTreeMap;
use std::time::Duration;

use cinnabar_kv_api::namespace::{Check, Machine};
use cinnabar_runtime::http::{Body, Client, HttpError, Limits};
use futures::future::join_all;
use hyper::Request;

use super::report::{Inbox, Kept, Report, Verdict, printable};
use super::{Open, plan, registry};
use crate::node::{Core, Node};
use crate::relays::{self, Relay};

/// Interval between two checks, in milliseconds; also their timeout.
const CHECK_MS: u64 = 1_000;
const LIMITS: Limits = Limits { timeout: Duration::from_millis(CHECK_MS), response_bytes_max: 16 * 1024 };
/// Pause of a node that serves no rollout.
const IDLE: Duration = Duration::from_millis(250);
/// Reports without news in one `silence`: the leader verifies each, and some may be lost.
const REPORTS_PER_SILENCE: u64 = 10;
/// Interval between two reports of a node that waits for its registration, in milliseconds.
const REGISTER_MS: u64 = 1_000;

/// A node's memory of one rollout.
#[derive(Default)]
struct Watched {
    /// Number of begun stages, and the checks without an answer since the last one began.
    unanswered: (usize, u64),
    failure: Option<String>,
    /// The last reported verdict, and whether the bake time was over.
    reported: Option<(Verdict, bool)>,
}

impl Watched {
    /// A service may restart during a stage, but not all the time.
    fn judge(&mut self, open: Open<'_>, result: Verdict) -> Verdict {
        if self.unanswered.0 != open.rollout.begun.len() {
            self.unanswered = (open.rollout.begun.len(), 0);
        }
        self.unanswered.1 += u64::from(matches!(result, Verdict::Unknown(_)));
        let failure = match &result {
            Verdict::Failed(problem) => Some(problem.clone()),
            Verdict::Unknown(problem) if self.unanswered.1 * CHECK_MS > open.rollout.plan.silence_ms => {
                Some(problem.clone())
            }
            _ => None,
        };
        self.failure = self.failure.take().or(failure);
        self.failure.clone().map_or(result, Verdict::Failed)
    }
}

#[derive(Default)]
struct Checker {
    watched: BTreeMap<u64, Watched>,
    /// Time of the last report.
    reported_ms: u64,
}

/// Checks and reports; never returns.
pub async fn run(node: &Node, inbox: &Inbox) {
    let mut checker = Checker::default();
    loop {
        let started = node.env.clock.now();
        if let Some(core) = node.core().filter(|core| core.local.check_serving().is_ok())
            && let Some(report) = checker.turn(node, core).await
        {
            match report.sign(&node.tls) {
                Ok(signed) => inbox.put(signed),
                Err(error) => tracing::error!(%error, "a report for rollouts cannot be signed"),
            }
        }
        let pause = if checker.watched.is_empty() { IDLE } else { Duration::from_millis(CHECK_MS) };
        tokio::time::sleep_until(started + pause).await;
    }
}

impl Checker {
    /// Runs the checks; returns a report if one is due.
    async fn turn(&mut self, node: &Node, core: &Core) -> Option<Report> {
        let view = core.local.view();
        let (namespaces, machine) = (view.namespaces(), &view.viewer.machine);
        let mut served: Vec<Open<'_>> = Open::all(&namespaces).into_iter().map(|(_, open)| open).collect();
        let kept = Kept::of(view.state.selection());
        served.retain(|open| kept.has(open.name) && open.publish.is_served(Some(machine), u64::MAX));
        self.watched.retain(|id, _| served.iter().any(|open| open.id() == *id));
        let tier = core.replica.as_ref().map_or(0, |replica| replica.discovery().tier);
        let relay = (tier > 0).then(|| Relay {
            tier,
            address: node.advertise.clone(),
            data_center: relays::data_center(machine),
        });
        let known = registry::get(&core.local, node.tls.identity());
        // In a store without namespaces, only relays register, and those that have stopped being one.
        let was_relay = known.as_ref().is_some_and(|known| known.relay.is_some());
        if namespaces.stored().next().is_none() && relay.is_none() && !was_relay {
            return None;
        }
        let unix_ms = match &core.voter {
            Some(voter) => voter.current_at(node.env.clock.unix_ms()),
            None => core.local.checkpoint_ms(),
        };
        let waited_ms = unix_ms.abs_diff(self.reported_ms);
        let mut is_due = waited_ms >= REGISTER_MS
            && known.is_none_or(|known| !known.is_current(machine, relay.as_ref(), &kept, unix_ms));
        let checks: Vec<_> = served.iter().map(|open| check(node, *open, machine)).collect();
        let results = join_all(checks).await;
        let mut verdicts = Vec::new();
        for (open, result) in served.into_iter().zip(results) {
            let watched = self.watched.entry(open.id()).or_default();
            let verdict = watched.judge(open, result);
            let news = Some((verdict.clone(), unix_ms >= open.baked_ms()));
            is_due |= watched.reported != news || waited_ms >= open.rollout.plan.silence_ms / REPORTS_PER_SILENCE;
            watched.reported = news;
            verdicts.push((open.id(), verdict));
        }
        let store_id = core.local.point().store_id().filter(|_| is_due)?;
        self.reported_ms = unix_ms;
        Some(Report { store_id, unix_ms, machine: machine.clone(), relay, kept, verdicts })
    }
}

async fn check(node: &Node, open: Open<'_>, machine: &Machine) -> Verdict {
    let plan = &open.rollout.plan;
    // With Prometheus, a node only confirms that it serves the publish.
    let (Check::Http(url), Some(stage)) = (&plan.check, plan.stage_of(machine)) else { return Verdict::Healthy };
    let (address, uri) = match plan::target(url, &plan.stages[stage], machine) {
        Ok(target) => target,
        Err(problem) => return Verdict::Failed(printable(&format!("check.http: {problem}"))),
    };
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = uri;
    let client = Client::plain(address, LIMITS, node.env.net.clone());
    match client.deliver(request).await {
        Ok(()) => Verdict::Healthy,
        Err(HttpError::Status(status)) => Verdict::Failed(format!("its check returned status {}", status.as_u16())),
        Err(error) => Verdict::Unknown(printable(&format!("its check at {address} failed: {error}"))),
    }
}
