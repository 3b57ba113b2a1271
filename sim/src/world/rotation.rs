//! Duration and traffic of a rotation of a network's keys.
//!
//! Every rotation wraps all customers' keys again, whatever its reason. The steps are those of
//! docs/adr/0015-rotation.md.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use cinnabar_authority::limits::ENDED_AT_ONCE;
use cinnabar_edge::limits::{KEYS_SPREAD_MAX, KEYS_SPREAD_PER_MACHINE};
use cinnabar_edge::reports::REPORT_INTERVAL;

use super::costs::MEASURED;
use super::events::Chance;
use super::figures::{bytes, count, time};
use super::weights::{POLICY, Weights};
use super::{Chart, Line, Report, Table};

/// Generations that a machine has keys of: it requests both at once.
const GENERATIONS: f64 = 2.0;

/// Size of the network.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Machines; several numbers are possible.
    #[arg(
        long,
        value_delimiter = ',',
        default_values_t = [1_000, 3_000, 10_000, 30_000, 100_000],
        value_parser = clap::value_parser!(u32).range(1..=1_000_000)
    )]
    machines: Vec<u32>,
    /// Different policies.
    #[arg(long, default_value_t = 1_000)]
    policies: u32,
    /// Customers' keys.
    #[arg(long, default_value_t = 100_000)]
    keys: u32,
    /// Processors of the authority.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=1_024))]
    processors: u16,
}

/// Duration of each step in seconds, in order.
struct Steps {
    issue: f64,
    renew: f64,
    wrap: f64,
    prove: f64,
}

impl Steps {
    fn of(args: &Args, machines: u32, seed: u64) -> Self {
        let (policies, processors) = (f64::from(args.policies), f64::from(args.processors));
        Self {
            issue: issue_s(machines, args.processors, seed) + REPORT_INTERVAL.as_secs_f64(),
            renew: policies * MEASURED.encrypt_s / processors,
            wrap: policies * MEASURED.open_s / processors + f64::from(args.keys) / MEASURED.writes_per_s,
            prove: REPORT_INTERVAL.as_secs_f64() + (policies / ENDED_AT_ONCE as f64).ceil() * MEASURED.put_s,
        }
    }

    fn all(&self) -> f64 {
        self.issue + self.renew + self.wrap + self.prove
    }
}

/// Time until the last machine has its keys. Each machine sends its request at a random time, and the authority handles
/// the requests in that order.
fn issue_s(machines: u32, processors: u16, seed: u64) -> f64 {
    let spread = KEYS_SPREAD_PER_MACHINE.saturating_mul(machines).min(KEYS_SPREAD_MAX).as_secs_f64();
    let mut chance = Chance::new(seed);
    let mut asked: Vec<f64> = (0..machines).map(|_| chance.share() * spread).collect();
    asked.sort_unstable_by(f64::total_cmp);
    // Time at which each processor becomes free, in nanoseconds; the earliest on top.
    let mut free: BinaryHeap<Reverse<u64>> = (0..processors).map(|_| Reverse(0)).collect();
    let mut last = 0.0f64;
    for at in asked {
        let start = free.pop().map_or(0.0, |Reverse(free)| free as f64 / 1e9).max(at);
        let end = start + GENERATIONS * MEASURED.machine_key_s;
        free.push(Reverse((end * 1e9) as u64));
        last = last.max(end);
    }
    last
}

/// Bytes that every machine receives through the store, and bytes that the authority sends to machines.
fn traffic(args: &Args, weights: &Weights, machines: u32) -> (f64, f64) {
    let (machines, policies, keys) = (f64::from(machines), f64::from(args.policies), f64::from(args.keys));
    let each = machines * weights.machine_record
        + policies * (2.0 * weights.policy_record + weights.ciphertext_record)
        + keys * weights.certificate_record;
    (each, machines * GENERATIONS * weights.machine_key)
}

/// The method and its inputs.
fn model(args: &Args, weights: &Weights) -> Vec<String> {
    vec![
        format!(
            "{} policies, {} customers' keys, and an authority with {} processors.",
            count(args.policies as usize),
            count(args.keys as usize),
            args.processors
        ),
        format!(
            "As measured (docs/performance.md): a policy key is opened in {} and encrypted in {}, a machine's \
             key made in {}; the store takes {} writes a second.",
            time(MEASURED.open_s),
            time(MEASURED.encrypt_s),
            time(MEASURED.machine_key_s),
            count(MEASURED.writes_per_s as usize)
        ),
        format!(
            "Machines spread their requests for keys as edge nodes do: over {} for each machine, at most {}. \
             They report every {}.",
            time(KEYS_SPREAD_PER_MACHINE.as_secs_f64()),
            time(KEYS_SPREAD_MAX.as_secs_f64()),
            time(REPORT_INTERVAL.as_secs_f64())
        ),
        format!(
            "Measured sizes for the policy `{POLICY}`: the record of a machine has {}, of an encrypted policy key {}, \
             of a certificate {}.",
            bytes(weights.machine_record),
            bytes(weights.ciphertext_record),
            bytes(weights.certificate_record)
        ),
    ]
}

/// Limits of the model.
fn limits() -> Vec<String> {
    vec![
        "Nobody is offline, and no step waits for an operator.".to_owned(),
        "The times are lower bounds: each piece of work also waits for the store and the audit log. `make \
         bench-rotate` measures a real rotation."
            .to_owned(),
        "The steps come one after the other; what overlaps ends sooner.".to_owned(),
        "Every machine gets the record of every other one, so the traffic to all grows with the square of \
         their number."
            .to_owned(),
    ]
}

/// Computes a rotation for every number of machines.
///
/// # Errors
/// If the sample keys and records cannot be created.
pub fn run(args: &Args, seed: u64) -> anyhow::Result<Report> {
    let weights = Weights::weigh(1_200)?;
    let mut line = Line::named("a rotation");
    let (mut times, mut loads, mut answer) = (Vec::new(), Vec::new(), Vec::new());
    for &machines in &args.machines {
        let steps = Steps::of(args, machines, seed);
        let (each, sent) = traffic(args, &weights, machines);
        let start = || std::iter::once(count(machines as usize));
        times.push(start().chain([steps.issue, steps.renew, steps.wrap, steps.prove, steps.all()].map(time)).collect());
        loads.push(start().chain([each, each * f64::from(machines), sent].map(bytes)).collect());
        line.points.push((f64::from(machines), steps.all() / 60.0));
        if Some(&machines) == args.machines.last() {
            answer.push(format!(
                "With {} machines a rotation takes {}; each machine gets {} through the store.",
                count(machines as usize),
                time(steps.all()),
                bytes(each)
            ));
        }
    }
    Ok(Report {
        title: "How long it takes to replace the keys of a network".to_owned(),
        model: model(args, &weights),
        answer,
        tables: vec![
            Table::new(
                "Time",
                &["machines", "machines have keys", "new policy keys", "customers' keys wrapped", "proofs", "in all"],
                times,
            ),
            Table::new(
                "Traffic",
                &[
                    "machines",
                    "to each machine through the store",
                    "to all of them",
                    "machines' keys, from the authority",
                ],
                loads,
            ),
        ],
        charts: vec![Chart::Lines {
            title: "Time to replace all keys".to_owned(),
            x: "machines".to_owned(),
            y: "minutes".to_owned(),
            x_is_log: true,
            y_is_log: true,
            lines: vec![line],
        }],
        limits: limits(),
        ..Report::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARGS: Args = Args { machines: Vec::new(), policies: 1_000, keys: 100_000, processors: 2 };

    #[test]
    fn the_keys_of_machines_bound_the_rotation_of_a_large_network() {
        let steps = Steps::of(&ARGS, 100_000, 1);
        assert!((850.0..1_100.0).contains(&steps.all()) && steps.issue > steps.all() / 2.0, "{}", steps.all());
        let weights = Weights::weigh(1_200).unwrap();
        let each = traffic(&ARGS, &weights, 100_000).0 - f64::from(ARGS.keys) * weights.certificate_record;
        assert!((60e6..120e6).contains(&each), "{each}");
    }
}
