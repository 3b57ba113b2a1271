//! Connections and descriptors for signatures between machines, with direct connections and with pods.
//!
//! Pods, owners and each node's machines in a data center are chosen by the edge node's own code.

use std::collections::BTreeSet;

use cinnabar_authority_api::DataCenterId;
use cinnabar_edge::limits::{
    NEAR_DATA_CENTERS, OWNERS_PER_DATA_CENTER, POD_MACHINES_MAX, TARGET_IDLE, TARGETS_MAX, TARGETS_PER_DATA_CENTER,
};
use cinnabar_edge::record_index::{Holder, Holders};
use cinnabar_edge::router::pod::{NameHash, Pod};

use super::figures::{count, number};
use super::network::NetworkArgs;
use super::{Report, Table, cities};

/// Size of the network, and of a pod.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Data centers, unless a file lists them.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u16).range(1..=500))]
    data_centers: u16,
    /// Machines in each of them.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=100))]
    machines_each: u16,
    /// The setting `router.pod_size` that is compared with 1.
    #[arg(long, default_value_t = POD_MACHINES_MAX as u8, value_parser = clap::value_parser!(u8).range(2..=POD_MACHINES_MAX as i64))]
    pod_size: u8,
    /// Also lists the connections of every machine.
    #[arg(long)]
    every_machine: bool,
    #[command(flatten)]
    network: NetworkArgs,
}

/// All machines, and the round trips between their data centers in ms, both in the order of the names.
struct Fleet {
    peers: Holders,
    round_trips: Vec<Vec<f64>>,
}

/// Connections of one machine.
#[derive(Debug, Clone, Copy, Default)]
struct Connections {
    /// Opened to machines of its data center.
    local: usize,
    /// Opened to other data centers.
    remote: usize,
    accepted: usize,
}

impl Connections {
    fn descriptors(&self) -> usize {
        self.local + self.remote + self.accepted
    }
}

impl Fleet {
    fn of(args: &Args) -> anyhow::Result<Self> {
        let mut peers = Holders::default();
        let mut add = |data_center, machine| {
            peers.data_centers.entry(data_center).or_default().push(Holder { machine, address: String::new() });
        };
        if args.network.has_file() {
            let network = args.network.network()?;
            network.inventory.machines().for_each(|(id, facts)| add(facts.data_center.clone(), id.clone()));
            let names = || peers.data_centers.keys();
            let row = |from| names().map(|to| network.round_trip_ms(from, to).unwrap_or(f64::INFINITY)).collect();
            let round_trips = names().map(row).collect();
            return Ok(Self { peers, round_trips });
        }
        for n in 0..args.data_centers {
            for m in 0..args.machines_each {
                add(format!("dc{n:03}").parse()?, format!("dc{n:03}-{m:02}").parse()?);
            }
        }
        let cities = cities::built_in();
        let places = || cities.iter().cycle().take(args.data_centers.into());
        Ok(Self {
            peers,
            round_trips: places().map(|from| places().map(|to| from.round_trip_ms(to)).collect()).collect(),
        })
    }

    fn machines(&self) -> impl Iterator<Item = &Holder> {
        self.peers.data_centers.values().flatten()
    }

    /// The connections of every machine, if it uses this many of the nearest data centers, including its own.
    fn connections(&self, pod_size: usize, used: usize) -> Vec<Connections> {
        let hashes: Vec<NameHash> = self.machines().map(|holder| NameHash::of(holder.machine.as_str())).collect();
        let mut all = vec![Connections::default(); hashes.len()];
        // Each data center with its machines, and their positions among all machines.
        let mut centers: Vec<(&DataCenterId, &Vec<Holder>, std::ops::Range<usize>)> = Vec::new();
        for (name, machines) in &self.peers.data_centers {
            let first = centers.last().map_or(0, |(.., positions)| positions.end);
            centers.push((name, machines, first..first + machines.len()));
        }
        let mut pod = Pod::default();
        for (n, (own, machines, positions)) in centers.iter().enumerate() {
            let mut near: Vec<usize> = (0..centers.len()).filter(|other| *other != n).collect();
            near.sort_by(|one, other| self.round_trips[n][*one].total_cmp(&self.round_trips[n][*other]));
            near.truncate(used - 1);
            for (Holder { machine, .. }, me) in machines.iter().zip(positions.clone()) {
                if !pod.has(machine) {
                    pod = Pod::new(Some(pod_size), machine, own, &self.peers);
                }
                let owned =
                    near.iter().filter(|other| pod.members().is_empty() || pod.is_owner(machine, centers[**other].0));
                let drawn = owned.chain([&n]).flat_map(|center| drawn(&hashes, me, centers[*center].2.clone()));
                let members = machines.iter().zip(positions.clone()).filter(|(member, _)| pod.has(&member.machine));
                let targets: BTreeSet<usize> = drawn.chain(members.map(|(_, position)| position)).collect();
                for target in targets.into_iter().filter(|target| *target != me) {
                    *(if positions.contains(&target) { &mut all[me].local } else { &mut all[me].remote }) += 1;
                    all[target].accepted += 1;
                }
            }
        }
        all
    }
}

/// The machines of a data center to which the machine `me` connects.
fn drawn(hashes: &[NameHash], me: usize, machines: std::ops::Range<usize>) -> impl Iterator<Item = usize> {
    let others = machines.filter(|other| *other != me);
    let mut drawn: Vec<(u64, usize)> = others.map(|other| (hashes[me].draw(hashes[other]), other)).collect();
    drawn.sort_unstable();
    drawn.into_iter().take(TARGETS_PER_DATA_CENTER).map(|(_, other)| other)
}

/// Runs the experiment.
///
/// # Errors
/// An error in a file of the network.
pub fn run(args: &Args) -> anyhow::Result<Report> {
    let fleet = Fleet::of(args)?;
    let (machines, data_centers) = (fleet.machines().count(), fleet.peers.data_centers.len());
    let (mut rows, mut each, mut answer) = (Vec::new(), Vec::new(), Vec::new());
    for (what, used) in [("the nearest", NEAR_DATA_CENTERS), ("all", usize::MAX)] {
        for pod_size in [1, usize::from(args.pod_size)] {
            let all = fleet.connections(pod_size, used);
            let sum = |of: fn(&Connections) -> usize| all.iter().map(of).sum::<usize>();
            let (local, remote) = (sum(|one| one.local), sum(|one| one.remote));
            let mean = number(sum(Connections::descriptors) as f64 / machines.max(1) as f64);
            let most = count(all.iter().map(Connections::descriptors).max().unwrap_or(0));
            if used == usize::MAX {
                answer.push(format!(
                    "With pod_size = {pod_size} and all data centers in use, there are {} connections between data \
                     centers, and a machine has {mean} descriptors for signatures.",
                    count(remote)
                ));
                each.extend(fleet.machines().zip(&all).filter(|_| args.every_machine).map(|(holder, one)| {
                    let figures = [pod_size, one.local, one.remote, one.accepted, one.descriptors()].map(count);
                    [&[holder.machine.to_string()], &figures[..]].concat()
                }));
            }
            rows.push(vec![what.to_owned(), count(pod_size), count(remote), count(local), mean, most]);
        }
    }
    let columns = ["data centers in use", "pod_size", "between them", "within them", "descriptors: mean", "most"];
    let mut tables = vec![Table::new("Connections in all, and descriptors of a machine", &columns, rows)];
    if args.every_machine {
        let columns = ["machine", "pod_size", "opened: local", "remote", "accepted", "descriptors"];
        tables.push(Table::new("Connections of each machine, with all data centers in use", &columns, each));
    }
    Ok(Report {
        title: "Connections for signatures, with and without pods".to_owned(),
        model: vec![
            format!("{} machines in {} data centers.", count(machines), count(data_centers)),
            format!(
                "A machine connects to {TARGETS_PER_DATA_CENTER} machines in each of the {NEAR_DATA_CENTERS} nearest \
                 data centers, and in each that it used in the last {} minutes. In a pod only {OWNERS_PER_DATA_CENTER} \
                 owners do, and every member connects to every other.",
                TARGET_IDLE.as_secs() / 60
            ),
        ],
        answer,
        tables,
        limits: vec![
            "Nothing fails, and no machine is so busy that it opens a second connection or bypasses an owner."
                .to_owned(),
            format!(
                "A real node keeps connections to a data center that was near until it is no longer among the {} \
                 nearest. It connects to at most {} machines.",
                2 * NEAR_DATA_CENTERS,
                count(TARGETS_MAX)
            ),
        ],
        ..Report::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_opens_four_connections_to_a_data_center_and_each_machine_without_one_two() {
        let args = Args {
            data_centers: 20,
            machines_each: 40,
            pod_size: 32,
            every_machine: false,
            network: NetworkArgs::default(),
        };
        let fleet = Fleet::of(&args).unwrap();
        let remote = |size, used| fleet.connections(size, used).iter().map(|one| one.remote).sum::<usize>();
        // Two pods in each data center.
        assert_eq!([remote(1, usize::MAX), remote(32, usize::MAX)], [800 * 19 * 2, 40 * 19 * 4]);
        assert_eq!([remote(1, 16), remote(32, 16)], [800 * 15 * 2, 40 * 15 * 4]);
    }
}
