//! One history: a cluster starts, gets requests and suffers faults as its input says, then recovers and is checked.
//!
//! Flow: [`Run::begin`] waits for the cluster; [`Run::suffer`] runs the steps ([`actions`]); [`Run::recover`] ends all
//! faults and gives the system [`RECOVERY`] to recover; [`Run::evaluate`] reads everything back and checks every
//! invariant.

mod actions;
mod services;

use std::collections::BTreeMap;
use std::time::Duration;

use cinnabar_harness::random::Random;
use serde::{Deserialize, Serialize};

use actions::Ends;

use super::clients::{Clients, Command};
use super::input::{ACTIVE_MS, Action, Input};
use super::invariants::{self, Invariant, NodeView};
use super::liveness;
use super::namespaces::Namespaces;
use super::network::HostId;
use super::planted::Defect;
use super::services::{Services, prepare};
use super::system::{System, address};
use super::trace::Trace;

/// Longest time until a new cluster is ready.
const BEGIN: Duration = Duration::from_secs(20);
/// Longest time after the last fault until the system has recovered.
pub const RECOVERY: Duration = Duration::from_secs(10);
/// Longest time after the recovery until records have expired and rollouts have ended; a clock was up to 10 s ahead.
const SETTLE: Duration = Duration::from_secs(40);
/// Longest time to read everything back.
const READ_BACK: Duration = Duration::from_secs(60);
/// Slices of time between two checks of the nodes.
const POLL_INTERVAL: u64 = 10;
/// Checks between two measurements of the nodes' memory and disks: a second.
const MEASURE_INTERVAL: u64 = 50;
/// Least number of answered requests; a history with fewer tests nothing.
const ANSWERED_MIN: u64 = 50;

/// A violation of an invariant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The name of the invariant.
    pub invariant: String,
    /// A description of the violation, in a sentence or more.
    pub problem: String,
    /// Simulated milliseconds since the beginning.
    pub at_ms: u64,
}

/// Result of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The first violation.
    pub failure: Option<Failure>,
    /// Faults that changed something, by kind.
    pub faults: BTreeMap<String, u64>,
    /// Requests with a known outcome.
    pub answered: u64,
    /// Too few requests were answered to test anything.
    pub says_little: bool,
    /// Simulated time, in milliseconds.
    pub simulated_ms: u64,
}

/// A running history.
pub struct Run<'a> {
    input: &'a Input,
    /// The authority and the edge nodes, if there are any.
    services: Option<Services>,
    /// The users of namespaces, if there are any, once the cluster is ready.
    namespaces: Option<Namespaces>,
    system: System,
    clients: Clients,
    trace: Trace,
    invariants: Vec<Box<dyn Invariant>>,
    ends: Ends,
    slices: u64,
    faults: BTreeMap<String, u64>,
    panics: fn() -> Option<String>,
}

type Step<T = ()> = Result<T, Failure>;

/// Runs an input. `panics` returns the message of the first task of production code that panicked.
///
/// # Errors
/// If the simulation itself cannot be set up.
pub fn run(
    input: &Input,
    trace: &Trace,
    panics: fn() -> Option<String>,
    planted: Option<Defect>,
) -> anyhow::Result<Verdict> {
    let mut system = System::new(&input.config, input.seed, trace.clone(), planted)?;
    let prepared = prepare(&system, &input.config)?;
    system.start_liars(&input.config, &mut Random::from_seed(input.seed))?;
    let clients = Clients::start(&mut system, &input.config, trace)?;
    let services = prepared.map(|prepared| Services::new(&system, &input.config, prepared)).transpose()?;
    let (invariants, trace) = (invariants::all(), trace.clone());
    let (ends, faults) = (Ends::default(), BTreeMap::new());
    let mut run =
        Run { input, services, namespaces: None, system, clients, trace, invariants, ends, slices: 0, faults, panics };
    let failure = run.live().err();
    if let Some(Failure { invariant, problem, .. }) = &failure {
        run.trace.note(format_args!("broken: {invariant}: {problem}"));
    }
    let (answered, simulated_ms) = (run.clients.answered(), run.system.now_ms());
    // Shortened inputs may contain no requests at all.
    let says_little = answered < ANSWERED_MIN && input.faults() < input.steps.len();
    Ok(Verdict { failure, faults: std::mem::take(&mut run.faults), answered, says_little, simulated_ms })
}

impl Run<'_> {
    fn live(&mut self) -> Step {
        let begun_ms = self.begin()?;
        self.suffer(begun_ms)?;
        self.recover()?;
        self.evaluate()
    }

    fn fail<T>(&self, invariant: &str, problem: impl Into<String>) -> Step<T> {
        Err(Failure { invariant: invariant.to_owned(), problem: problem.into(), at_ms: self.system.now_ms() })
    }

    /// Runs all hosts for a slice of time, and checks the nodes every few slices.
    fn slice(&mut self) -> Step {
        self.trace.set_now(self.system.hosts.now());
        self.system.restart_due();
        self.end_due();
        let mut exits = self.system.hosts.run();
        self.slices += 1;
        if let Some(panic) = (self.panics)() {
            return self.fail("no-panic", panic);
        }
        self.watch_services(&mut exits)?;
        for (host, why) in self.system.ended(exits) {
            // A process may end itself only after a failure of its disk; it must never find damaged data.
            if !self.system.hosts.disk(host).has_failed() || why.contains("damaged") || why.contains("forgets") {
                return self.fail("goes-on", format!("{} ended itself: {why}", self.system.name(host)));
            }
        }
        if !self.slices.is_multiple_of(POLL_INTERVAL) {
            return Ok(());
        }
        let mut seen = self.system.look();
        let closely = self.slices.is_multiple_of(POLL_INTERVAL * MEASURE_INTERVAL);
        if closely {
            self.system.measure(&mut seen);
            self.note_progress(&seen);
        }
        if let Some(namespaces) = &mut self.namespaces {
            let news = namespaces.look(&self.system, &seen);
            self.ask_each(|invariant| invariant.check_namespaces(&news))?;
        }
        self.look_at_services(&mut seen, closely)?;
        self.ask_each(|invariant| invariant.check(&seen))
    }

    fn ask_each(&mut self, ask: impl Fn(&mut dyn Invariant) -> Result<(), String>) -> Step {
        for invariant in &mut self.invariants {
            if let Err(problem) = ask(&mut **invariant) {
                let (invariant, at_ms) = (invariant.name().to_owned(), self.system.now_ms());
                return Err(Failure { invariant, problem, at_ms });
            }
        }
        Ok(())
    }

    fn note_progress(&self, seen: &[NodeView]) {
        let traffic = self.system.network.traffic();
        let nodes = seen.iter().map(|node| {
            let leads = node.voter.as_ref().is_some_and(|voter| voter.leads);
            let term = node.voter.as_ref().map_or(0, |voter| voter.term);
            format!("{}{}@{}/{term}", node.name, if leads { "*" } else { "" }, node.point.applied.index)
        });
        let nodes = nodes.collect::<Vec<_>>().join(" ");
        let (segments, bytes, digest) = (traffic.segments, traffic.bytes, traffic.digest);
        self.trace.note(format_args!("{nodes}; {segments} segments, {bytes} bytes, {digest:016x}"));
    }

    /// Runs until a condition holds; false if it does not hold in time.
    fn until(&mut self, within: Duration, mut holds: impl FnMut(&mut Self) -> bool) -> Step<bool> {
        let end = self.system.hosts.now() + within;
        while self.system.hosts.now() < end {
            self.slice()?;
            if self.slices.is_multiple_of(POLL_INTERVAL) && holds(self) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn begin(&mut self) -> Step<u64> {
        for host in self.system.nodes() {
            self.system.start(host);
        }
        self.until(Duration::from_millis(500), |_| false)?;
        let voters = self.input.config.voters;
        self.clients.command(&self.system, 0, Command::Init((0..voters).map(address).collect()));
        let named = |run: &mut Self| {
            let seen = run.system.look();
            seen.iter().filter(|node| node.host < voters && node.point.store.is_some()).count() == voters
        };
        if !self.until(BEGIN, named)? {
            return self.fail("liveness", format!("no cluster within {BEGIN:?}"));
        }
        self.begin_services()?;
        if self.input.config.namespaces {
            match Namespaces::start(&self.system, self.input) {
                Ok(namespaces) => self.namespaces = Some(namespaces),
                Err(error) => return self.fail("runs", format!("{error:#}")),
            }
        }
        Ok(self.system.now_ms())
    }

    fn suffer(&mut self, begun_ms: u64) -> Step {
        let input = self.input;
        for step in &input.steps {
            while self.system.now_ms() < begun_ms + step.at_ms {
                self.slice()?;
            }
            let is_fault = step.action.is_fault();
            if is_fault {
                self.trace.note(format_args!("{:?}", step.action));
            }
            match self.act(&step.action) {
                true if is_fault => *self.faults.entry(step.action.kind()).or_default() += 1,
                true => {}
                false => self.trace.note(format_args!("that changes nothing")),
            }
        }
        while self.system.now_ms() < begun_ms + ACTIVE_MS {
            self.slice()?;
        }
        Ok(())
    }

    /// Removes a fault from the count, because it had no effect.
    fn uncount(&mut self, action: &Action) {
        self.faults.entry(action.kind()).and_modify(|count| *count = count.saturating_sub(1));
    }

    /// Ends every fault, and waits until the system has recovered.
    fn recover(&mut self) -> Step {
        self.trace.note(format_args!("no more faults"));
        self.end_all();
        self.mend_services();
        for host in self.system.nodes() {
            if !self.system.hosts.is_up(host) {
                self.system.start(host);
            }
        }
        let mut problem = String::new();
        let whole = self.until(RECOVERY, |run| match liveness::check(&run.system.look(), &run.input.config) {
            Ok(()) => true,
            Err(found) => {
                problem = found;
                false
            }
        })?;
        if !whole {
            return self.fail("liveness", format!("{RECOVERY:?} after the last fault {problem}"));
        }
        self.settle_namespaces()?;
        self.evaluate_services()
    }

    /// Waits until all records with a time to live are gone, and no rollout is open.
    fn settle_namespaces(&mut self) -> Step {
        if self.unfinished().is_some() {
            self.until(SETTLE, |run| run.unfinished().is_none())?;
        }
        match self.unfinished() {
            Some(problem) => self.fail("liveness", format!("{SETTLE:?} after the recovery {problem}")),
            None => Ok(()),
        }
    }

    fn unfinished(&self) -> Option<&'static str> {
        self.namespaces.as_ref().and_then(Namespaces::unfinished)
    }

    fn evaluate(&mut self) -> Step {
        let seen = self.system.look();
        let members = liveness::members(&seen);
        let voters = self.input.config.all_voters();
        let stays = |host: &HostId| *host >= voters || members.contains(self.system.name(*host));
        let (read, gone): (Vec<HostId>, Vec<HostId>) = self.system.nodes().partition(stays);
        // The followers of a node that left the cluster switch to another one.
        gone.into_iter().for_each(|host| self.system.retire(host));
        let until = seen.iter().map(|node| node.point.applied.index).max().unwrap_or(0);
        self.clients.read_back(&self.system, read, until);
        if !self.until(READ_BACK, |run| run.clients.answers().is_some())? {
            return self.fail("liveness", format!("a reader still waits {READ_BACK:?} after the last fault"));
        }
        let answers = self.clients.answers().expect("just seen");
        self.ask_each(|invariant| invariant.end(&answers))
    }
}
