//! Storage on each machine for customers' keys, for several ways to share keys.
//!
//! Source of the ways and of the criteria: "Inside Geo Key Manager v2", Cloudflare, 2023. Its table has ticks; here
//! each tick has a figure. Sizes come from this project's own ciphertexts and wrapped keys.

use cinnabar_abe::envelope::X25519_BYTES;

use super::cities;
use super::figures::{bytes, count, time};
use super::weights::{POLICY, Weights};
use super::{Chart, Line, Report, Table};

/// Numbers of customers' keys that are compared.
const KEYS: [f64; 6] = [1e2, 1e3, 1e4, 1e5, 1e6, 1e7];
/// Bytes that a ciphertext adds to a key in the first generation's scheme, as published.
const BROADCAST_OVERHEAD_BYTES: f64 = 169.0;
/// Location of the core, and the number of its machines: the voters of a store.
const CORE: (&str, f64) = ("iad", 3.0);

/// The published table's columns, with the figure for each.
const COLUMNS: [(&str, &str); 7] = [
    ("way", ""),
    ("flexible policies", "private keys to hand out before a new policy works"),
    ("fault tolerance", "machines with the same data, which can take each other's place"),
    ("space", "bytes on each machine"),
    ("latency", "wait of a machine that may use a key"),
    ("collusion", "machines that together open a key which none of them may open"),
    ("changes", "keys to make, encrypt or wrap when a data center joins"),
];

/// Size of the network.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Data centers.
    #[arg(long, default_value_t = 500)]
    data_centers: u32,
    /// Machines in each.
    #[arg(long, default_value_t = 50)]
    machines: u32,
    /// Data centers that a policy allows.
    #[arg(long, default_value_t = 200)]
    holders: u32,
    /// Different policies.
    #[arg(long, default_value_t = 1_000)]
    policies: u32,
    /// Bytes of a customer's key.
    #[arg(long, default_value_t = 1_000)]
    key_bytes: u16,
}

/// Bytes on one machine for this number of customers' keys: the name of each way, and the sum.
fn per_machine(args: &Args, weights: &Weights, keys: f64) -> [(&'static str, f64); 5] {
    let policies = f64::from(args.policies).min(keys);
    let private_halves = policies * f64::from(args.holders) / f64::from(args.data_centers) * X25519_BYTES as f64;
    [
        ("one shared key", keys * weights.wrapped_key),
        ("a key per data center", keys * weights.wrapped_key * f64::from(args.holders)),
        ("a key per policy", keys * weights.wrapped_key + private_halves),
        ("ABE for each key", keys * weights.encrypted_key),
        ("ABE with policy keys", keys * weights.wrapped_key + policies * weights.policy_key + weights.machine_key),
    ]
}

/// One way to share keys, with a figure for each column of the published table.
#[derive(Clone, Copy)]
struct Solution {
    name: &'static str,
    /// Private keys to distribute before a new policy works.
    for_a_policy: f64,
    /// Machines with the same data, which can replace each other.
    alike: f64,
    /// Bytes on a machine.
    bytes: f64,
    /// Wait of a machine that may use a key, in seconds.
    wait_s: f64,
    /// Machines that together can open a key which none of them may open.
    collude: Option<u8>,
    /// Keys to make, encrypt or wrap when a data center joins.
    for_a_data_center: f64,
}

impl Solution {
    /// Is each figure good? In the order of the columns.
    fn ticks(&self, args: &Args, least_bytes: f64) -> [bool; 6] {
        let machines = f64::from(args.machines);
        [
            self.for_a_policy == 0.0,
            self.alike > machines,
            self.bytes <= 2.0 * least_bytes,
            self.wait_s < 1e-3,
            self.collude.is_none(),
            self.for_a_data_center <= machines,
        ]
    }

    fn row(&self, args: &Args, least_bytes: f64) -> Vec<String> {
        let figures = [
            count(self.for_a_policy as usize),
            count(self.alike as usize),
            bytes(self.bytes),
            time(self.wait_s),
            self.collude.map_or("none".to_owned(), |machines| machines.to_string()),
            count(self.for_a_data_center as usize),
        ];
        let ticked = |(tick, figure): (bool, String)| format!("{}{figure}", if tick { "✓ " } else { "" });
        let cells = self.ticks(args, least_bytes).into_iter().zip(figures).map(ticked);
        std::iter::once(self.name.to_owned()).chain(cells).collect()
    }
}

/// The six ways of the published table, for a million customers' keys.
fn solutions(args: &Args, weights: &Weights, core_s: f64) -> [Solution; 6] {
    let keys = 1e6;
    let (machines, holders) = (f64::from(args.machines), f64::from(args.holders));
    let all = f64::from(args.data_centers) * machines;
    let allowed = holders / f64::from(args.data_centers);
    let [shared, per_data_center, per_policy, _, abe] = per_machine(args, weights, keys).map(|(_, bytes)| bytes);
    let best = Solution {
        name: "ABE with policy keys",
        for_a_policy: 0.0,
        alike: all,
        bytes: abe,
        wait_s: 0.0,
        collude: None,
        for_a_data_center: machines,
    };
    [
        Solution {
            name: "keys only where allowed",
            alike: machines,
            bytes: shared * allowed,
            for_a_data_center: 0.0,
            ..best
        },
        Solution {
            name: "the core decides",
            alike: CORE.1,
            bytes: 0.0,
            wait_s: core_s,
            for_a_data_center: 0.0,
            ..best
        },
        Solution {
            name: "a key pair per data center",
            bytes: per_data_center,
            for_a_data_center: keys * allowed,
            ..best
        },
        Solution {
            name: "a key pair per policy",
            for_a_policy: holders * machines,
            bytes: per_policy,
            for_a_data_center: f64::from(args.policies) * allowed * machines,
            ..best
        },
        Solution {
            name: "broadcast encryption",
            for_a_policy: all,
            bytes: keys * (f64::from(args.key_bytes) + BROADCAST_OVERHEAD_BYTES),
            collude: Some(2),
            for_a_data_center: keys + all + machines,
            ..best
        },
        best,
    ]
}

/// Mean round trip from all cities to the core, in seconds.
fn to_core_s() -> f64 {
    let cities = cities::built_in();
    let core = cities.iter().find(|city| city.id.as_str() == CORE.0).expect("the table has Washington");
    cities.iter().map(|city| city.round_trip_ms(core)).sum::<f64>() / cities.len() as f64 / 1e3
}

/// The method and its inputs.
fn model(args: &Args, weights: &Weights) -> Vec<String> {
    vec![
        format!(
            "{} data centers with {} machines each; every machine has the whole store. A policy allows {} data \
             centers; there are {} policies.",
            count(args.data_centers as usize),
            args.machines,
            args.holders,
            count(args.policies as usize)
        ),
        format!(
            "Sizes measured in this run: a customer's key of {} takes {} wrapped to a public key, and {} encrypted \
             under the policy `{POLICY}`. A policy key takes {}, a machine's own key {}.",
            bytes(f64::from(args.key_bytes)),
            bytes(weights.wrapped_key),
            bytes(weights.encrypted_key),
            bytes(weights.policy_key),
            bytes(weights.machine_key)
        ),
    ]
}

/// Limits of the model.
fn limits() -> Vec<String> {
    vec![
        "Certificates, names and signatures of records come on top; they are the same for every way.".to_owned(),
        "The published table says that a key pair per policy takes too much space. In bytes it does not; what \
         grows is the number of private keys on each machine."
            .to_owned(),
        format!(
            "Broadcast encryption is the published system's first generation. That it adds \
             {BROADCAST_OVERHEAD_BYTES} bytes to a key, and that two machines can combine theirs, is taken \
             from its authors."
        ),
    ]
}

/// Measures the sizes of keys, and computes both tables.
///
/// # Errors
/// A key that is empty or too long.
pub fn run(args: &Args) -> anyhow::Result<Report> {
    let weights = Weights::weigh(args.key_bytes)?;
    let machines = f64::from(args.data_centers) * f64::from(args.machines);
    let names = per_machine(args, &weights, 1.0).map(|(name, _)| name);
    let mut lines = Vec::from(names.map(Line::named));
    let (mut on_one, mut in_all) = (Vec::new(), Vec::new());
    for keys in KEYS {
        let each = per_machine(args, &weights, keys).map(|(_, bytes)| bytes);
        for (line, bytes) in lines.iter_mut().zip(each) {
            line.points.push((keys, bytes / 1e6));
        }
        let row = |factor: f64| {
            let cells = each.map(|one| bytes(one * factor));
            std::iter::once(count(keys as usize)).chain(cells).collect::<Vec<String>>()
        };
        on_one.push(row(1.0));
        in_all.push(row(machines));
    }
    let columns: Vec<&str> = std::iter::once("customers' keys").chain(names).collect();
    let [shared, per_data_center, .., with_policy_keys] = per_machine(args, &weights, 1e6).map(|(_, bytes)| bytes);
    let solutions = solutions(args, &weights, to_core_s());
    let rows = solutions.iter().map(|solution| solution.row(args, shared)).collect();
    Ok(Report {
        title: "What every machine stores for customers' keys".to_owned(),
        model: model(args, &weights),
        answer: vec![format!(
            "A million keys take {} on each machine with policy keys: {} more than with one key that all machines \
             share. A key per data center takes {}.",
            bytes(with_policy_keys),
            bytes(with_policy_keys - shared),
            bytes(per_data_center)
        )],
        tables: vec![
            Table::new("Bytes on each machine", &columns, on_one),
            Table::new("Bytes in all", &columns, in_all),
            Table::new("Six ways to share a million keys; ✓ is a good figure", &COLUMNS.map(|(name, _)| name), rows),
            Table::new(
                "Its figures",
                &["column", "figure"],
                COLUMNS[1..].iter().map(|(name, figure)| vec![(*name).to_owned(), (*figure).to_owned()]).collect(),
            ),
        ],
        charts: vec![Chart::Lines {
            title: "Bytes on each machine".to_owned(),
            x: "customers' keys".to_owned(),
            y: "MB".to_owned(),
            x_is_log: true,
            y_is_log: true,
            lines,
        }],
        limits: limits(),
        ..Report::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARGS: Args = Args { data_centers: 500, machines: 50, holders: 200, policies: 1_000, key_bytes: 1_000 };

    #[test]
    fn policy_keys_cost_little_more_than_a_shared_key_and_a_key_per_data_center_two_hundred_times_as_much() {
        let weights = Weights::weigh(ARGS.key_bytes).unwrap();
        let [shared, per_data_center, _, each, abe] = per_machine(&ARGS, &weights, 1e6).map(|(_, bytes)| bytes);
        assert!(abe / shared < 1.01, "{abe} to {shared}");
        assert!(per_data_center / shared == 200.0 && each / shared > 3.5, "{per_data_center}, {each} to {shared}");
    }

    /// The authors' ticks, in the order of the columns: flexible policies, fault tolerant, efficient space, low
    /// latency, collusion-resistant, changes to machines.
    #[test]
    fn the_figures_give_the_published_ticks_but_for_the_bytes_of_a_key_pair_per_policy() {
        let weights = Weights::weigh(ARGS.key_bytes).unwrap();
        let shared = per_machine(&ARGS, &weights, 1e6)[0].1;
        let published = ["x.xxxx", "x.x.xx", "xx.xx.", ".x.xx.", ".xxx..", "xxxxxx"];
        let ours = solutions(&ARGS, &weights, 0.1).map(|solution| {
            solution.ticks(&ARGS, shared).map(|tick| if tick { 'x' } else { '.' }).into_iter().collect::<String>()
        });
        let expected = published.map(|ticks| if ticks == ".x.xx." { ".xxxx.".to_owned() } else { ticks.to_owned() });
        assert_eq!(ours, expected);
    }
}
