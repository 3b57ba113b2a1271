//! Two days of probes from every machine, while data centers fail and are added: a fixed list of holders compared with
//! live membership.
//!
//! The order in which data centers are asked, the number of attempts and the time until a failure is noticed are those
//! of the edge node's code. Everything else is a model; its numbers are in the constants below, and printed above the
//! answer.

use cinnabar_authority_api::DataCenterId;
use cinnabar_edge::limits::{PROBE_FAILURES, PROBE_INTERVAL, PROBE_TIMEOUT, ROUTE_ATTEMPTS_MAX};
use cinnabar_edge::router::candidates::{Ranked, rank};

use super::events::Chance;
use super::network::{Network, NetworkArgs};
use super::progress::Progress;
use super::report::{Chart, Line, Report, Table};

const HOUR: f64 = 3_600.0;
/// Simulated time, in seconds.
const SPAN: f64 = 48.0 * HOUR;
/// Time between two points of the curve, in seconds.
const STEP: f64 = HOUR / 2.0;
const STEPS: usize = (SPAN / STEP) as usize;
/// Machines of each data center; each probes once a minute.
const MACHINES: usize = 5;
/// Share of the data centers that are added during the two days.
const ADDED: f64 = 0.2;
/// Mean time between two failures of a data center, and the mean length of one, in seconds.
const FAILURE_INTERVAL: f64 = 10.0 * 24.0 * HOUR;
const FAILS_FOR: f64 = 0.75 * HOUR;
/// Requests to another data center that get lost on their way.
const LOST: f64 = 0.001;

/// The profiles of the published curve.
const PROFILES: [(&str, &str); 3] = [("US", "country: US"), ("EU", "region: EU"), ("IN", "country: IN")];

/// A way in which a machine without the key gets its signatures.
#[derive(Debug, Clone, Copy)]
struct Strategy {
    name: &'static str,
    /// Are data centers that were added after the key was stored among the holders?
    follows: bool,
    /// Are data centers that do not answer skipped, and others tried after a failure?
    retries: bool,
}

const WAYS: [Strategy; 4] = [
    Strategy { name: "first generation: fixed list, the nearest only", follows: false, retries: false },
    Strategy { name: "fixed list, the edge node's rules", follows: false, retries: true },
    Strategy { name: "live list, the nearest only", follows: true, retries: false },
    Strategy { name: "second generation: live list, the edge node's rules", follows: true, retries: true },
];
/// Indices of the two published systems in [`WAYS`].
const GENERATIONS: [usize; 2] = [0, 3];

/// `uptime`
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    network: NetworkArgs,
}

/// Times at which a data center works, in seconds from the start.
#[derive(Debug, Default)]
struct Uptime {
    since: f64,
    failures: Vec<(f64, f64)>,
}

impl Uptime {
    fn new(chance: &mut Chance) -> Self {
        let since = if chance.happens(ADDED) { chance.share() * SPAN } else { 0.0 };
        let (mut failures, mut at) = (Vec::new(), since);
        loop {
            let from = at + chance.until_next(1.0 / FAILURE_INTERVAL);
            if from >= SPAN {
                return Self { since, failures };
            }
            at = from + chance.until_next(1.0 / FAILS_FOR);
            failures.push((from, at));
        }
    }

    /// Does the data center answer?
    fn is_up(&self, at: f64) -> bool {
        self.since <= at && !self.failures.iter().any(|(from, to)| (*from..*to).contains(&at))
    }

    /// Do the others know that it does not answer?
    fn is_missed(&self, at: f64) -> bool {
        let noticed = PROBE_INTERVAL.as_secs_f64() * f64::from(PROBE_FAILURES) + PROBE_TIMEOUT.as_secs_f64();
        let back = PROBE_INTERVAL.as_secs_f64();
        self.failures.iter().any(|(from, to)| (from + noticed..to + back).contains(&at))
    }

    /// Times at which the order in which others ask may change.
    fn changes(&self) -> impl Iterator<Item = f64> {
        let noticed = PROBE_INTERVAL.as_secs_f64() * f64::from(PROBE_FAILURES) + PROBE_TIMEOUT.as_secs_f64();
        let back = PROBE_INTERVAL.as_secs_f64();
        let failures = self.failures.iter().flat_map(move |(from, to)| [from + noticed, to + back]);
        std::iter::once(self.since).chain(failures)
    }
}

/// The network, with the failures of its data centers.
struct World<'a> {
    ranked: Vec<Ranked>,
    /// Round trips in microseconds, by the indices of both data centers.
    distances: Vec<Vec<f64>>,
    lives: Vec<Uptime>,
    network: &'a Network,
}

impl<'a> World<'a> {
    fn new(network: &'a Network, chance: &mut Chance) -> Self {
        let ids = || network.data_centers.iter();
        let ranked = |id: &DataCenterId| Ranked {
            data_center: id.clone(),
            machines: MACHINES,
            healthy: MACHINES,
            round_trip: None,
        };
        let distance = |from: &DataCenterId, to: &DataCenterId| {
            network.round_trip_ms(from, to).map_or(f64::INFINITY, |ms| ms * 1e3)
        };
        Self {
            ranked: ids().map(ranked).collect(),
            distances: ids().map(|from| ids().map(|to| distance(from, to)).collect()).collect(),
            lives: ids().map(|_| Uptime::new(chance)).collect(),
            network,
        }
    }

    /// Does each data center satisfy a policy? By index.
    fn satisfying(&self, policy: &str) -> anyhow::Result<Vec<bool>> {
        let Network { fleet, cluster, inventory, measured, data_centers, .. } = self.network;
        let compiled = fleet.compile(policy, cluster, inventory)?;
        let held = fleet.preview(&compiled.policy, inventory, measured).holders.data_centers;
        Ok(data_centers.iter().map(|id| held.contains(id)).collect())
    }
}

/// Holders of a key at one moment, and the data centers that the others ask.
struct Routes {
    holds: Vec<bool>,
    /// For each data center, the first holders in its order.
    asked: Vec<Vec<usize>>,
}

impl Routes {
    fn new(world: &World<'_>, satisfying: &[bool], way: Strategy, at: f64) -> Self {
        let is_listed = |n: usize| world.lives[n].since <= if way.follows { at } else { 0.0 };
        let holds: Vec<bool> = (0..satisfying.len()).map(|n| satisfying[n] && is_listed(n)).collect();
        let mut ranked = world.ranked.clone();
        for (ranked, life) in ranked.iter_mut().zip(&world.lives) {
            ranked.healthy = if way.retries && life.is_missed(at) { 0 } else { MACHINES };
        }
        let holders: Vec<usize> = (0..holds.len()).filter(|n| holds[*n]).collect();
        let asked = world.distances.iter().enumerate().map(|(from, distances)| {
            if holds[from] {
                return Vec::new();
            }
            let mut order = holders.clone();
            order.sort_by(|one, other| rank(distances[*one], &ranked[*one], distances[*other], &ranked[*other]));
            order.truncate(ROUTE_ATTEMPTS_MAX);
            order
        });
        Self { asked: asked.collect(), holds }
    }

    /// Does a probe succeed? `lost` marks the requests that do not arrive.
    fn serve(&self, world: &World<'_>, from: usize, way: Strategy, at: f64, lost: &[bool; ROUTE_ATTEMPTS_MAX]) -> bool {
        let attempts = if way.retries { ROUTE_ATTEMPTS_MAX } else { 1 };
        let asked = self.asked[from].iter().cycle().take(attempts);
        self.holds[from] || asked.zip(lost).any(|(to, lost)| !lost && world.lives[*to].is_up(at))
    }
}

/// Probes of each step of the curve: successful ones, and all.
#[derive(Debug, Clone)]
struct Tally([(u64, u64); STEPS]);

impl Tally {
    fn count(&mut self, at: f64, succeeded: bool) {
        let step = &mut self.0[(at / STEP) as usize];
        step.0 += u64::from(succeeded);
        step.1 += 1;
    }

    /// Share of successful probes, in per cent.
    fn whole(&self) -> f64 {
        let sum = self.0.iter().fold((0, 0), |sum, step| (sum.0 + step.0, sum.1 + step.1));
        percent(sum)
    }

    fn worst(&self) -> f64 {
        self.0.iter().map(|step| percent(*step)).fold(100.0, f64::min)
    }
}

fn percent((succeeded, all): (u64, u64)) -> f64 {
    succeeded as f64 * 100.0 / all.max(1) as f64
}

/// Simulates two days: a tally for each profile and way.
fn probe(world: &World<'_>, profiles: &[Vec<bool>], chance: &mut Chance) -> Vec<[Tally; WAYS.len()]> {
    let mut tallies = vec![std::array::from_fn(|_| Tally([(0, 0); STEPS])); profiles.len()];
    let mut changes: Vec<f64> = world.lives.iter().flat_map(Uptime::changes).collect();
    changes.sort_by(f64::total_cmp);
    let mut changes = changes.into_iter().peekable();
    let machines = (0..world.lives.len()).flat_map(|center| std::iter::repeat_n(center, MACHINES));
    let mut machines: Vec<(f64, usize)> = machines.map(|center| (chance.share() * 60.0, center)).collect();
    machines.sort_by(|one, other| one.0.total_cmp(&other.0));
    let routes = |at| -> Vec<[Routes; WAYS.len()]> {
        profiles.iter().map(|satisfying| WAYS.map(|way| Routes::new(world, satisfying, way, at))).collect()
    };
    let (mut now, mut progress) = (routes(0.0), Progress::new("two days of probes"));
    for minute in 0..(SPAN / 60.0) as usize {
        progress.show(minute as f64 * 60.0 / SPAN);
        for (second, center) in &machines {
            let at = minute as f64 * 60.0 + second;
            let mut changed = false;
            while changes.next_if(|change| *change <= at).is_some() {
                changed = true;
            }
            if changed {
                now = routes(at);
            }
            if !world.lives[*center].is_up(at) {
                continue;
            }
            let lost = std::array::from_fn(|_| chance.happens(LOST));
            for (tallies, routes) in tallies.iter_mut().zip(&now) {
                for ((tally, routes), way) in tallies.iter_mut().zip(routes).zip(WAYS) {
                    tally.count(at, routes.serve(world, *center, way, at, &lost));
                }
            }
        }
    }
    tallies
}

/// Runs `uptime`.
///
/// # Errors
/// A bad file.
pub fn run(args: &Args, seed: u64) -> anyhow::Result<Report> {
    let network = args.network.network()?;
    let mut chance = Chance::new(seed);
    let world = World::new(&network, &mut chance);
    let mut profiles = Vec::new();
    for (name, policy) in PROFILES {
        profiles.push((name, world.satisfying(policy)?));
    }
    profiles.retain(|(_, satisfying)| satisfying.contains(&true));
    let (names, satisfying): (Vec<&str>, Vec<Vec<bool>>) = profiles.into_iter().unzip();
    let tallies = probe(&world, &satisfying, &mut chance);
    let results: Vec<(&str, [Tally; WAYS.len()])> = names.into_iter().zip(tallies).collect();
    Ok(Report {
        title: "Two days of probes from every machine, while data centers fail and are added".to_owned(),
        model: model(&world),
        answer: results.iter().map(|(name, tallies)| answer(name, tallies)).collect(),
        tables: vec![table(&results)],
        charts: vec![chart(&results)],
        limits: limits(),
        ..Report::default()
    })
}

fn answer(name: &str, tallies: &[Tally; WAYS.len()]) -> String {
    let [first, second] = GENERATIONS.map(|way| &tallies[way]);
    format!(
        "{name}: {} of the probes succeed with a fixed list, {} with live membership. In the worst half hour it is {} and {}.",
        shown(first.whole()),
        shown(second.whole()),
        shown(first.worst()),
        shown(second.worst())
    )
}

/// Enough digits to distinguish four nines from five.
fn shown(percent: f64) -> String {
    if percent >= 100.0 { "100 %".to_owned() } else { format!("{:.3} %", (percent * 1e3).floor() / 1e3) }
}

fn model(world: &World<'_>) -> Vec<String> {
    let (mut added, mut failures) = (0, 0);
    for life in &world.lives {
        added += usize::from(life.since > 0.0);
        failures += life.failures.len();
    }
    let mut model = world.network.inputs.clone();
    model.extend([
        format!(
            "{added} of the data centers are added during the two days, at random times. {failures} times one fails: each every \
             {:.0} days on average, for {:.0} minutes on average.",
            FAILURE_INTERVAL / 24.0 / HOUR,
            FAILS_FOR / 60.0
        ),
        format!(
            "{MACHINES} machines of each data center that is up ask for a signature once a minute. One of {:.0} requests to \
             another data center gets lost.",
            1.0 / LOST
        ),
        "First generation: the holders are those of the start. A machine without the key asks the nearest of them, whether it \
         answers or not."
            .to_owned(),
        format!(
            "Second generation: a data center holds the key as soon as it is added. Order, {ROUTE_ATTEMPTS_MAX} attempts and the \
             time until a failure is noticed are the edge node's own."
        ),
    ]);
    model
}

fn limits() -> Vec<String> {
    [
        "How often data centers really fail: the rates are assumptions, and the first generation's result follows them.",
        "Failures of whole countries or cables, overload, and faults of the software: the second generation's real figure is \
         lower than this one.",
        "The published system had no first generation for IN; it is computed here as if it had.",
    ]
    .map(str::to_owned)
    .to_vec()
}

fn table(results: &[(&str, [Tally; WAYS.len()])]) -> Table {
    let rows = WAYS.iter().enumerate().map(|(n, way)| {
        let cells = results.iter().map(|(_, tallies)| shown(tallies[n].whole()));
        std::iter::once(way.name.to_owned()).chain(cells).collect()
    });
    let columns = results.iter().map(|(name, _)| (*name).to_owned());
    Table {
        title: "Successful probes: effect of the list and of the rules".to_owned(),
        columns: std::iter::once("holders and rules".to_owned()).chain(columns).collect(),
        rows: rows.collect(),
    }
}

fn chart(results: &[(&str, [Tally; WAYS.len()])]) -> Chart {
    let line = |name: String, tally: &Tally| {
        let point = |(n, step): (usize, &(u64, u64))| ((n as f64 + 0.5) * STEP / HOUR, percent(*step));
        Line { name, points: tally.0.iter().enumerate().map(point).collect() }
    };
    let lines = results.iter().flat_map(|(name, tallies)| {
        let [first, second] = GENERATIONS;
        [line(format!("{name}, first"), &tallies[first]), line(format!("{name}, second"), &tallies[second])]
    });
    Chart::Lines {
        title: "Successful probes by profile and generation".to_owned(),
        x: "hours".to_owned(),
        y: "successful probes (%)".to_owned(),
        x_is_log: false,
        y_is_log: false,
        lines: lines.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_membership_has_four_nines_and_a_fixed_list_does_not() {
        let answer = run(&Args { network: NetworkArgs::default() }, 1).unwrap().answer;
        let starts = [
            "US: 99.874 % of the probes succeed with a fixed list, 100 % with live membership. In the worst half hour it is 98.6",
            "EU: 99.903 % of the probes succeed with a fixed list, 100 % with live membership.",
            "IN: 99.429 % of the probes succeed with a fixed list, 100 % with live membership.",
        ];
        for (answer, start) in answer.iter().zip(starts) {
            assert!(answer.starts_with(start), "{answer}");
        }
    }

    #[test]
    fn a_failed_machine_gets_requests_only_until_it_is_detected() {
        let life = Uptime { since: 0.0, failures: vec![(100.0, 200.0)] };
        assert!(life.is_up(99.0) && !life.is_up(100.0) && life.is_up(200.0));
        assert!(!life.is_missed(101.0) && life.is_missed(110.0) && !life.is_missed(203.0));
        assert!(!Uptime { since: 50.0, failures: Vec::new() }.is_up(49.0));
    }
}
