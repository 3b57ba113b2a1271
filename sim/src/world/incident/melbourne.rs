//! Signature requests on one connection: handled in order, or each by its own task.

use std::collections::BinaryHeap;

use cinnabar_edge::limits::ROUTE_DEADLINE;

use crate::world::costs::MEASURED;
use crate::world::events::{Chance, Times};
use crate::world::figures::{number, percent, time};
use crate::world::{Chart, Line, Report, Table};

/// Simulated seconds of each run.
const LENGTH_S: f64 = 20.0;
/// Processors that sign.
const PROCESSORS: usize = 2;
/// Rates of requests for another data center that are computed in addition to the given one.
const REMOTE: [f64; 8] = [0.0, 1.0, 2.0, 4.0, 6.0, 10.0, 30.0, 100.0];

/// Load of the data center.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Signatures a second.
    #[arg(long, default_value_t = 5_000.0)]
    per_second: f64,
    /// Signatures a second, of those, that another data center makes.
    #[arg(long, default_value_t = 200.0)]
    remote_per_second: f64,
    /// Round trip to it in milliseconds.
    #[arg(long, default_value_t = 175.0)]
    remote_ms: f64,
}

/// Results for visitors whose key is local.
struct Results {
    times: Times,
    gave_up: f64,
}

/// Ways to handle requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Strategy {
    InOrder,
    TaskEach,
}

/// Simulates [`LENGTH_S`] of requests that are handled in one of the ways.
fn run_one(args: &Args, remote_per_second: f64, way: Strategy, seed: u64) -> Results {
    let (mut chance, timeout) = (Chance::new(seed), ROUTE_DEADLINE.as_secs_f64());
    let (far, mut now) = (remote_per_second / args.per_second, 0.0);
    // Time at which the connection, or each processor, becomes free; the earliest on top, in nanoseconds.
    let workers = if way == Strategy::InOrder { 1 } else { PROCESSORS };
    let mut free_at: BinaryHeap<std::cmp::Reverse<u64>> = (0..workers).map(|_| std::cmp::Reverse(0)).collect();
    let (mut times, mut gave_up, mut local) = (Vec::new(), 0, 0);
    while now < LENGTH_S {
        now += chance.until_next(args.per_second);
        let is_far = chance.happens(far);
        if is_far && way == Strategy::TaskEach {
            continue;
        }
        local += usize::from(!is_far);
        let free = free_at.peek().map_or(0.0, |free| free.0 as f64 / 1e9);
        let start = free.max(now);
        if start - now > timeout {
            // Its caller has given up: it costs nothing.
            gave_up += usize::from(!is_far);
            continue;
        }
        let end = start + MEASURED.sign_p256_s + if is_far { args.remote_ms / 1e3 } else { 0.0 };
        free_at.pop();
        free_at.push(std::cmp::Reverse((end * 1e9) as u64));
        if !is_far {
            times.push(end - now);
        }
    }
    Results { times: times.into(), gave_up: gave_up as f64 / local.max(1) as f64 }
}

/// Limits of the model.
fn limits() -> Vec<String> {
    vec![
        "The published system had several connections: each of them has this bound.".to_owned(),
        "The edge node itself was measured with half of all requests 175 ms away: 99 % of the local ones had \
         their signature within 0.43 ms (`make bench-edge`)."
            .to_owned(),
    ]
}

/// Computes both ways for several rates of remote requests.
pub fn run(args: &Args, seed: u64) -> Report {
    let rates: Vec<f64> = REMOTE.into_iter().filter(|rate| *rate < args.remote_per_second).collect();
    let mut names = Vec::from(["in order, half", "in order, 99 %", "a task each, 99 %"].map(Line::named));
    let (mut rows, mut last) = (Vec::new(), None);
    for rate in rates.into_iter().chain([args.remote_per_second]) {
        let [in_order, each] = [Strategy::InOrder, Strategy::TaskEach].map(|way| run_one(args, rate, way, seed));
        let quantiles = [in_order.times.at(0.5), in_order.times.at(0.99), each.times.at(0.99)];
        for (line, quantile) in names.iter_mut().zip(quantiles) {
            line.points.push((rate, quantile * 1e3));
        }
        let cells = [in_order.times.at(0.5), in_order.times.at(0.99)].map(time);
        let [half, most] = cells;
        rows.push(vec![
            number(rate),
            half,
            most,
            percent(in_order.gave_up),
            time(each.times.at(0.5)),
            time(each.times.at(0.99)),
            percent(each.gave_up),
        ]);
        last = Some((in_order, each));
    }
    let remote_s = args.remote_ms / 1e3;
    let (in_order, each) = last.expect("the asked number is always run");
    Report {
        title: "Why far signatures held up near ones in Melbourne".to_owned(),
        model: vec![
            format!(
                "{} requests for signatures a second come to a data center over one connection. Most keys are \
                 here: a P-256 signature takes {} of a processor, as measured (docs/performance.md). Some keys are \
                 {} away and back.",
                number(args.per_second),
                time(MEASURED.sign_p256_s),
                time(remote_s)
            ),
            format!(
                "In order: a request begins when the one before it has its answer. A task each: {PROCESSORS} \
                 processors sign, and nobody waits for requests in flight."
            ),
            format!("Visitors give up after {}, and cost nothing from then on.", time(ROUTE_DEADLINE.as_secs_f64())),
        ],
        answer: vec![format!(
            "In order, one connection has time for {} far requests a second. With {} of them {} of the visitors \
             whose key is here give up; with a task each none does, and 99 % have their signature within {}.",
            number(1.0 / remote_s),
            number(args.remote_per_second),
            percent(in_order.gave_up),
            time(each.times.at(0.99)),
        )],
        tables: vec![Table::new(
            "Wait of visitors with a local key",
            &["far requests a second", "in order: half", "99 %", "gave up", "a task each: half", "99 %", "gave up"],
            rows,
        )],
        charts: vec![Chart::Lines {
            title: "Wait for a signature with a local key".to_owned(),
            x: "far requests a second".to_owned(),
            y: "ms".to_owned(),
            x_is_log: true,
            y_is_log: true,
            lines: names,
        }],
        limits: limits(),
        ..Report::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ordered_connection_saturates_at_six_far_requests_a_second_and_tasks_never_wait() {
        let args = Args { per_second: 5_000.0, remote_per_second: 200.0, remote_ms: 175.0 };
        let one = |rate, way| run_one(&args, rate, way, 1);
        let in_order = one(200.0, Strategy::InOrder);
        assert!(in_order.gave_up > 0.9, "{}", in_order.gave_up);
        assert!(one(1.0, Strategy::InOrder).gave_up < 0.01);
        let each = one(200.0, Strategy::TaskEach);
        assert!(each.gave_up == 0.0 && each.times.at(0.99) < 1e-4, "{:?}", each.times.at(0.99));
    }
}
