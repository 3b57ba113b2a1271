//! A pool of workers that connect to machines of another data center, from an outdated list.

use std::collections::VecDeque;

use cinnabar_edge::limits::{DEADLINE_MS_MAX, EJECT_AFTER};

use crate::world::events::{Chance, Events, Times};
use crate::world::figures::{count, number, percent, time};
use crate::world::{Chart, Line, Report, Table};

/// Simulated seconds of each run.
const LENGTH_S: f64 = 30.0;
/// Machines in the list.
const LISTED: usize = 50;
/// Sizes of the pool that are computed in addition to a task for each request.
const POOLS: [usize; 4] = [200, 2_000, 20_000, 200_000];
/// Numbers of listed machines that no longer exist, for the second table.
const GONE: [usize; 5] = [0, 1, 2, 5, 10];

/// Load of a large data center.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Requests a second of a pod for signatures that another data center makes.
    #[arg(long, default_value_t = 80_000.0)]
    per_second: f64,
    /// Machines of a pod; they share its requests evenly.
    #[arg(long, default_value_t = 32)]
    pod: u16,
    /// Round trip to the other data center in milliseconds.
    #[arg(long, default_value_t = 50.0)]
    remote_ms: f64,
    /// Time after which a connection attempt to a machine that no longer exists is given up, in milliseconds.
    #[arg(long, default_value_t = 1_000.0)]
    connect_timeout_ms: f64,
    /// Machines that no longer exist, of the 50 in the list.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(..50))]
    gone: u16,
}

impl Args {
    /// Requests a second of one machine.
    fn rate(&self) -> f64 {
        self.per_second / f64::from(self.pod)
    }

    /// Mean time of a request after a worker has taken it: each attempt finds a missing machine with the same
    /// probability.
    fn mean_s(&self, gone: usize) -> f64 {
        let share = gone as f64 / LISTED as f64;
        (self.remote_ms + self.connect_timeout_ms * share / (1.0 - share)) / 1e3
    }
}

/// A way to handle requests.
#[derive(Debug, Clone, Copy)]
struct Strategy {
    /// Listed machines that no longer exist.
    gone: usize,
    workers: usize,
    /// Are machines skipped after several failures?
    ejects: bool,
}

/// Results for callers, and the number of requests that were handled at the same time.
struct Results {
    times: Times,
    gave_up: f64,
    busy: f64,
}

/// An event of a request, with the time at which the request arrived.
enum Event {
    Arrives,
    TimesOut { machine: usize, came: f64 },
    Answered { came: f64 },
}

/// One machine of the pod.
struct Machine<'a> {
    args: &'a Args,
    way: Strategy,
    chance: Chance,
    events: Events<Event>,
    waiting: VecDeque<f64>,
    busy: usize,
    gave_up: usize,
    /// Failures of each listed machine that no longer exists.
    failures: Vec<u32>,
}

impl Machine<'_> {
    /// Connects to a random machine of the list.
    fn connect(&mut self, now: f64, came: f64) {
        let machine = loop {
            let machine = self.chance.below(LISTED);
            let failures = self.failures.get(machine).copied().unwrap_or(0);
            if !(self.way.ejects && failures >= EJECT_AFTER) {
                break machine;
            }
        };
        if machine < self.way.gone {
            self.events.plan(now + self.args.connect_timeout_ms / 1e3, Event::TimesOut { machine, came });
        } else {
            self.events.plan(now + self.args.remote_ms / 1e3, Event::Answered { came });
        }
    }

    /// Assigns waiting requests to free workers, except those whose callers gave up.
    fn work(&mut self, now: f64) {
        while self.busy < self.way.workers
            && let Some(came) = self.waiting.pop_front()
        {
            if now - came > timeout_s() {
                self.gave_up += 1;
            } else {
                self.busy += 1;
                self.connect(now, came);
            }
        }
    }
}

/// Time after which TLS clients give up, approximately.
fn timeout_s() -> f64 {
    DEADLINE_MS_MAX as f64 / 1e3
}

fn run_one(args: &Args, way: Strategy, seed: u64) -> Results {
    let mut machine = Machine {
        args,
        way,
        chance: Chance::new(seed),
        events: Events::new(),
        waiting: VecDeque::new(),
        busy: 0,
        gave_up: 0,
        failures: vec![0; way.gone],
    };
    let (mut times, mut area, mut last) = (Vec::new(), 0.0, 0.0);
    machine.events.plan(0.0, Event::Arrives);
    while let Some((now, event)) = machine.events.next().filter(|(now, _)| *now < LENGTH_S) {
        area += machine.busy as f64 * (now - last);
        last = now;
        match event {
            Event::Arrives => {
                machine.waiting.push_back(now);
                let next = machine.chance.until_next(args.rate());
                machine.events.plan(now + next, Event::Arrives);
            }
            Event::TimesOut { machine: gone, came } => {
                machine.failures[gone] += 1;
                machine.connect(now, came);
            }
            Event::Answered { came } => {
                machine.busy -= 1;
                times.push(now - came);
            }
        }
        machine.work(now);
    }
    let ended = times.len() + machine.gave_up;
    Results { gave_up: machine.gave_up as f64 / ended.max(1) as f64, busy: area / LENGTH_S, times: times.into() }
}

/// The ways to handle requests, with their names.
fn ways(gone: usize) -> Vec<(String, Strategy)> {
    let pools = POOLS.map(|workers| (format!("{} workers", count(workers)), Strategy { gone, workers, ejects: false }));
    let each = Strategy { gone, workers: usize::MAX, ejects: false };
    let tasks = [
        ("a task each".to_owned(), each),
        ("a task each, failing machines are ejected".to_owned(), Strategy { ejects: true, ..each }),
    ];
    pools.into_iter().chain(tasks).collect()
}

/// Computes every pool, then the effect of the list.
pub fn run(args: &Args, seed: u64) -> Report {
    let gone = usize::from(args.gone);
    let predicted = args.rate() * args.mean_s(gone);
    let runs: Vec<(String, Results)> =
        ways(gone).into_iter().map(|(name, way)| (name, run_one(args, way, seed))).collect();
    let row = |(name, seen): &(String, Results)| {
        let times = [0.5, 0.99].map(|share| time(seen.times.at(share)));
        let [half, most] = times;
        vec![name.clone(), number(seen.busy), half, most, percent(seen.gave_up)]
    };
    let rows = runs.iter().map(row).collect();
    let most = |n: usize| time(runs[n].1.times.at(0.99));
    let (lists, lines) = lists(args, seed);
    Report {
        title: "Why a thousand times the workers did not help in the Midwest".to_owned(),
        model: vec![
            format!(
                "A pod of {} machines gets {} requests a second for signatures that a data center {} away makes; \
                 each machine {}.",
                args.pod,
                number(args.per_second),
                time(args.remote_ms / 1e3),
                number(args.rate())
            ),
            format!(
                "A worker connects to a machine of a list of {LISTED} at random. Machines of the list that no longer \
                 exist: {gone}. A connection to one times out after {}, and the worker tries another.",
                time(args.connect_timeout_ms / 1e3)
            ),
            format!("Callers who wait for a worker give up after {}.", time(timeout_s())),
            "Little's law: requests under way = requests a second x mean time of each.".to_owned(),
        ],
        answer: vec![
            format!(
                "By Little's law {} workers are busy: {} a second x {}. More workers than that wait for nothing.",
                number(predicted),
                number(args.rate()),
                time(args.mean_s(gone))
            ),
            format!(
                "The slowest in a hundred requests take {} with {} workers, {} with {}, and {} once failing machines \
                 are ejected. The fix is to replace the list.",
                most(0),
                count(POOLS[0]),
                most(3),
                count(POOLS[3]),
                most(5),
            ),
        ],
        tables: vec![
            Table::new("Pools of workers", &["", "busy on average", "half within", "99 % within", "gave up"], rows),
            lists,
        ],
        charts: vec![Chart::Lines {
            title: "The slowest in a hundred requests, by the state of the list".to_owned(),
            x: "stale machines in the list, %".to_owned(),
            y: "s".to_owned(),
            x_is_log: false,
            y_is_log: true,
            lines,
        }],
        limits: vec![
            "Which share of the list was out of date that day is not published: the second table shows several."
                .to_owned(),
            "Requests are spread evenly over the machines of a pod, and the other data center is never overloaded."
                .to_owned(),
        ],
        ..Report::default()
    }
}

/// Effect of the list: by formula and by simulation, with the smallest pool, the largest, and with failing machines
/// skipped.
fn lists(args: &Args, seed: u64) -> (Table, Vec<Line>) {
    let mut lines = vec![
        Line::named(&format!("{} workers", count(POOLS[0]))),
        Line::named(&format!("{} workers", count(POOLS[3]))),
        Line::named("failing machines are ejected"),
    ];
    let mut rows = Vec::new();
    for gone in GONE {
        let ways = ways(gone);
        let seen = [&ways[0], &ways[3], &ways[5]].map(|(_, way)| run_one(args, *way, seed));
        for (line, seen) in lines.iter_mut().zip(&seen) {
            line.points.push((100.0 * gone as f64 / LISTED as f64, seen.times.at(0.99)));
        }
        let predicted = number(args.rate() * args.mean_s(gone));
        let gave_up = percent(seen[0].gave_up);
        let [few, many, left_alone] = seen.map(|seen| time(seen.times.at(0.99)));
        rows.push(vec![
            format!("{gone} of {LISTED}"),
            time(args.mean_s(gone)),
            predicted,
            few,
            gave_up,
            many,
            left_alone,
        ]);
    }
    let columns = [
        "gone",
        "mean time",
        "busy by Little's law",
        "200 workers: 99 % within",
        "gave up",
        "200,000 workers: 99 %",
        "failing machines are ejected: 99 %",
    ];
    (Table::new("Lists that are more or less out of date", &columns, rows), lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARGS: Args = Args { per_second: 80_000.0, pod: 32, remote_ms: 50.0, connect_timeout_ms: 1_000.0, gone: 1 };

    #[test]
    fn ejection_cuts_tail_latency_and_more_workers_do_not() {
        let seen: Vec<Results> = ways(1).into_iter().map(|(_, way)| run_one(&ARGS, way, 1)).collect();
        let slow = |n: usize| seen[n].times.at(0.99);
        assert!(slow(0) > 1.0 && slow(3) > 1.0 && (slow(0) - slow(3)).abs() < 0.05, "{} {}", slow(0), slow(3));
        assert!(slow(5) < 0.06, "{}", slow(5));
    }

    #[test]
    fn littles_law_counts_the_busy_workers() {
        for gone in [0, 1, 10] {
            let busy = run_one(&ARGS, Strategy { gone, workers: usize::MAX, ejects: false }, 1).busy;
            let predicted = ARGS.rate() * ARGS.mean_s(gone);
            assert!((busy / predicted - 1.0).abs() < 0.04, "{gone} gone: {busy} busy, {predicted} by Little's law");
        }
    }
}
