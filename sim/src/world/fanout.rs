//! Delay of a change on its way to tens of thousands of machines behind relays, and the load of each node.

mod tree;

use bytes::Bytes;
use cinnabar_kv::limits::{DOWNSTREAMS, UPSTREAM_SILENT_MS_MAX};
use cinnabar_kv_api::{Checkpoint, ClientId, Command, Entry, Frame, Key, Op, SignedCheckpoint, Write};

use self::tree::{Costs, Hop, Node, Run, send};
use super::cities::{self, City};
use super::costs::MEASURED;
use super::events::Times;
use super::figures::{bytes, count, number, time};
use super::progress::Progress;
use super::{Chart, Line, Report, Table};

/// Location of the voters, and the hubs: cities with large exchanges, spread over the world, with relays that data
/// centers follow.
const CORE: &str = "iad";
const HUBS: [&str; 10] = ["iad", "sfo", "gru", "lhr", "fra", "jnb", "bom", "sin", "nrt", "syd"];
const VOTERS: usize = 3;
/// Relays of each hub and of each data center.
const RELAYS: usize = 2;
/// Processors of a relay.
const PROCESSORS: f64 = 2.0;
/// Bytes of a value, as in the benchmark that measured the costs.
const VALUE_BYTES: usize = 256;
/// Bytes of a voter's certificate, DER.
const CERTIFICATE_BYTES: usize = 513;
/// Simulated seconds in which changes are written.
const LENGTH_S: f64 = 5.0;

/// Size of the network.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Machines; several numbers are possible.
    #[arg(
        long,
        value_delimiter = ',',
        default_values_t = [25_000, 100_000],
        value_parser = clap::value_parser!(u32).range(1..=1_000_000)
    )]
    machines: Vec<u32>,
    /// Data centers.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(1..=2_000))]
    data_centers: u16,
    /// Changes a second; several numbers are possible.
    #[arg(
        long,
        value_delimiter = ',',
        default_values_t = [1, 100],
        value_parser = clap::value_parser!(u16).range(1..=1_000)
    )]
    changes: Vec<u16>,
}

/// Bytes of a frame without entries, and of an entry: both are encoded and measured.
fn weigh() -> anyhow::Result<(f64, f64)> {
    let checkpoint = Checkpoint {
        cluster: "simulated".parse()?,
        store_id: Default::default(),
        term: 1,
        index: 1_000_000,
        committed: 1_000_000,
        chain_head: Default::default(),
        state_hash: Default::default(),
        unix_ms: 1_800_000_000_000,
        partitions: vec![(cinnabar_kv::state::hash::CORE.into(), Default::default())],
    };
    // A P-256 signature, DER.
    let signed = SignedCheckpoint {
        body: checkpoint.encode(),
        certificate: vec![0; CERTIFICATE_BYTES].into(),
        scheme: 0x0403,
        signature: vec![0; 71].into(),
    };
    let op = Op::Put { key: Key::new(&b"cert/shop/000001"[..])?, value: Bytes::from(vec![0; VALUE_BYTES]) };
    let write =
        Write { client: ClientId([7; 16]), sequence: 1, answered_below: 1, conditions: Vec::new(), ops: vec![op] };
    let entry = Entry { term: 1, payload: Command::Write(write).to_payload() };
    let frame = |entries| Frame { after_index: 1_000_000, entries, checkpoint: signed.clone() }.encode().len() as f64;
    let empty = frame(Vec::new());
    Ok((empty, frame(vec![entry]) - empty))
}

/// Voters, then the hubs' relays, then two relays in each data center; data centers are assigned to the cities in turn.
fn world(cities: &[City], data_centers: usize, machines: usize) -> Vec<Node> {
    let city = |id: &str| cities.iter().find(|city| city.id.as_str() == id).expect("a test looks for each hub");
    let way_s = |a: &City, b: &City| a.round_trip_ms(b) / 2e3;
    let core = city(CORE);
    let mut nodes = vec![Node::default(); VOTERS];
    for (n, hub) in HUBS.iter().enumerate() {
        for relay in 0..RELAYS {
            let voters = (0..VOTERS).map(|voter| ((n * RELAYS + relay + voter) % VOTERS, way_s(core, city(hub))));
            nodes.push(Node { upstreams: voters.collect(), ..Node::default() });
        }
    }
    for n in 0..data_centers {
        let here = &cities[n % cities.len()];
        let (hub, way) = HUBS
            .iter()
            .enumerate()
            .map(|(n, hub)| (n, way_s(here, city(hub))))
            .min_by(|a, b| a.1.total_cmp(&b.1))
            .expect("there are hubs");
        let within = way_s(here, here);
        let first = nodes.len();
        for relay in 0..RELAYS {
            let hubs = (0..RELAYS).map(|other| (VOTERS + hub * RELAYS + (relay + other) % RELAYS, way));
            let upstreams: Vec<Hop> = hubs.chain([(n % VOTERS, way_s(here, core))]).collect();
            // Machines are spread evenly over all relays.
            let place = n * RELAYS + relay;
            let all = data_centers * RELAYS;
            let own = machines / all + usize::from(place < machines % all);
            let other = (first + (relay + 1) % RELAYS, within);
            let next = std::iter::once(other).chain(upstreams.clone()).collect();
            nodes.push(Node { upstreams, machines: own, machines_s: within, next, ..Node::default() });
        }
    }
    nodes
}

/// Delay until half, 99 % and all of the machines have a change: the median of all measured changes, in seconds.
fn typical(late: &[Times]) -> [f64; 3] {
    [0.5, 0.99, 1.0].map(|share| Times::from(late.iter().map(|times| times.at(share)).collect::<Vec<f64>>()).at(0.5))
}

/// The method and its inputs.
fn model(args: &Args, cities: usize, frame_bytes: f64, entry_bytes: f64) -> Vec<String> {
    vec![
        format!(
            "{VOTERS} voters in Washington, {RELAYS} relays in each of {} hubs, {RELAYS} in each of {} data \
             centers, and machines behind these. The data centers are in {} cities.",
            HUBS.len(),
            args.data_centers,
            cities
        ),
        "A frame takes half of the estimated round trip between two cities.".to_owned(),
        format!(
            "As measured (docs/performance.md): a put takes {}, a relay's processor {} for each downstream of \
             a frame, and a node {} to verify and apply it. Relays have {PROCESSORS} processors.",
            time(MEASURED.put_s),
            time(MEASURED.ship_s),
            time(MEASURED.apply_s)
        ),
        format!(
            "Nodes wait between two frames by the store's own rule: longer with more downstreams. A node takes \
             {} of these at most.",
            count(DOWNSTREAMS.others_max)
        ),
        format!(
            "Measured frame size: {} and {} for each change of {VALUE_BYTES} bytes.",
            bytes(frame_bytes),
            bytes(entry_bytes)
        ),
    ]
}

/// Limits of the model.
fn limits() -> Vec<String> {
    vec![
        "Links are never full, and nothing is lost on them.".to_owned(),
        "Costs were measured with values of 256 bytes on one processor type. Where all 100 replicas share two \
         processors with their relay, this model can be checked: its delays match theirs within a third."
            .to_owned(),
    ]
}

/// Runs the experiment.
///
/// # Errors
/// If no frame can be encoded.
pub fn run(args: &Args) -> anyhow::Result<Report> {
    let (frame_bytes, entry_bytes) = weigh()?;
    let costs = Costs { send_s: MEASURED.ship_s / PROCESSORS, receive_s: MEASURED.apply_s, frame_bytes, entry_bytes };
    let cities = cities::built_in();
    let data_centers = usize::from(args.data_centers);
    let (mut times, mut lines, mut loads) = (Vec::new(), Vec::new(), Vec::new());
    let mut answer = Vec::new();
    let mut progress = Progress::new("fan-out");
    let steps = args.machines.len() * args.changes.len();
    for &machines in &args.machines {
        for &rate in &args.changes {
            progress.show(times.len() as f64 / steps as f64);
            let mut nodes = world(&cities, data_centers, machines as usize);
            let changes = (f64::from(rate) * LENGTH_S) as u32;
            let late = send(&mut nodes, costs, &Run { rate: f64::from(rate), changes, lost: &[] });
            let typical = typical(&late);
            let [half, most, all] = typical.map(time);
            if Some(&rate) == args.changes.last() {
                answer.push(format!(
                    "With {rate} changes a second a change is on half of {} machines within {half}, on 99 % within \
                     {most}, and on the last within {all}.",
                    count(machines as usize)
                ));
                loads.extend(load(&nodes, machines as usize));
            }
            times.push(vec![count(machines as usize), rate.to_string(), half, most, all]);
            let name = format!("{} machines, {rate} a second", count(machines as usize));
            let points = (1..=100)
                .map(|percent| (late[late.len() / 2].at(f64::from(percent) / 100.0) * 1e3, f64::from(percent)));
            lines.push(Line { name, points: points.collect() });
        }
    }
    let busiest = format!("Load on the busiest nodes, with {} changes a second", args.changes.last().unwrap_or(&0));
    let largest = args.machines.iter().copied().max().unwrap_or(1) as usize;
    Ok(Report {
        title: "How long a change takes to reach every machine in the world".to_owned(),
        model: model(args, cities.len(), frame_bytes, entry_bytes),
        answer,
        tables: vec![
            Table::new(
                "From a put to the machines",
                &["machines", "changes a second", "half", "99 %", "the last"],
                times,
            ),
            Table::new(&busiest, &["machines", "node", "downstreams", "sends a second", "receives a second"], loads),
            lost(&cities, data_centers, largest, costs),
        ],
        charts: vec![Chart::Lines {
            title: "Machines that have a change".to_owned(),
            x: "ms after the put".to_owned(),
            y: "% of the machines".to_owned(),
            x_is_log: false,
            y_is_log: false,
            lines,
        }],
        limits: limits(),
        ..Report::default()
    })
}

/// The busiest node of each kind, and a machine.
fn load(nodes: &[Node], machines: usize) -> Vec<Vec<String>> {
    let (hubs, first) = (VOTERS, VOTERS + HUBS.len() * RELAYS);
    let kinds = [&nodes[..hubs], &nodes[hubs..first], &nodes[first..]];
    let most = |nodes: &[Node], of: fn(&Node) -> f64| nodes.iter().map(of).fold(0.0, f64::max);
    let sent = |nodes| bytes(most(nodes, |node| node.sent_bytes) / LENGTH_S);
    let below = |nodes| bytes(most(nodes, |node| node.sent_bytes / node.downstreams().max(1) as f64) / LENGTH_S);
    let downstreams = |nodes| count(most(nodes, |node| node.downstreams() as f64) as usize);
    let rows = [
        ["a voter".to_owned(), downstreams(kinds[0]), sent(kinds[0]), "-".to_owned()],
        ["a hub's relay".to_owned(), downstreams(kinds[1]), sent(kinds[1]), below(kinds[0])],
        ["a data center's relay".to_owned(), downstreams(kinds[2]), sent(kinds[2]), below(kinds[1])],
        ["a machine".to_owned(), "-".to_owned(), "-".to_owned(), below(kinds[2])],
    ];
    rows.map(|cells| std::iter::once(count(machines)).chain(cells).collect()).into()
}

/// Relays lose their power: delay of changes for the nodes behind them.
fn lost(cities: &[City], data_centers: usize, machines: usize, costs: Costs) -> Table {
    let first = VOTERS + HUBS.len() * RELAYS;
    let hub = VOTERS + RELAYS * HUBS.iter().position(|hub| *hub == "fra").unwrap_or(0);
    let all = first + data_centers * RELAYS;
    let cases: [(&str, Vec<usize>); 5] = [
        ("none", Vec::new()),
        ("one of a data center", vec![first]),
        ("both of a data center", vec![first, first + 1]),
        ("both of the hub in Frankfurt", vec![hub, hub + 1]),
        ("each tenth of all data centers' relays", (first..all).step_by(10).collect()),
    ];
    let row = |(what, lost): (&str, Vec<usize>)| {
        let late =
            send(&mut world(cities, data_centers, machines), costs, &Run { rate: 20.0, changes: 100, lost: &lost });
        let slow =
            |times: &Times| (0..=1_000).filter(|n| times.at(1.0 - f64::from(*n) / 1e3) > 1.0).count() as f64 / 10.0;
        let most = late.iter().map(slow).fold(0.0, f64::max);
        let last = late.iter().map(|times| times.at(1.0)).fold(0.0, f64::max);
        vec![what.to_owned(), count(lost.len()), format!("{} %", number(most)), time(last)]
    };
    let title = format!(
        "Relays that lose their power, with {} machines; silence of {} is noticed",
        count(machines),
        time(UPSTREAM_SILENT_MS_MAX as f64 / 1e3)
    );
    let columns = ["relays lost", "number", "machines more than a second late", "the latest change on any machine"];
    Table::new(&title, &columns, cases.into_iter().map(row).collect())
}

#[cfg(test)]
mod tests {
    use cinnabar_runtime::pki::{CertificateAuthority, Validity};
    use cinnabar_runtime::{Env, Identity, Role};

    use super::*;

    /// The benchmark's hundred replicas share two processors with their relay: each waits for those before it.
    #[test]
    fn a_hundred_replicas_behind_one_relay_are_as_late_as_measured() {
        let work_s = MEASURED.hundred_replicas_work_s;
        let relay = Node { upstreams: vec![(0, 0.0)], machines: 100, ..Node::default() };
        let (rate, frames) = (100.0, 1.0 / 0.046);
        let costs = Costs {
            send_s: work_s * rate / frames / PROCESSORS,
            receive_s: MEASURED.apply_s,
            frame_bytes: 0.0,
            entry_bytes: 0.0,
        };
        let late = send(&mut [Node::default(), relay], costs, &Run { rate, changes: 2_000, lost: &[] });
        let [half, ..] = typical(&late);
        let measured_s = MEASURED.hundred_replicas_lag_s;
        assert!((half / measured_s - 1.0).abs() < 0.33, "{half} s here, {measured_s} s measured");
    }

    #[test]
    fn a_change_is_on_25_000_machines_within_a_second() {
        let (frame_bytes, entry_bytes) = weigh().unwrap();
        let costs =
            Costs { send_s: MEASURED.ship_s / PROCESSORS, receive_s: MEASURED.apply_s, frame_bytes, entry_bytes };
        let mut nodes = world(&cities::built_in(), 500, 25_000);
        assert_eq!(nodes.iter().map(|node| node.machines).sum::<usize>(), 25_000);
        let late = send(&mut nodes, costs, &Run { rate: 100.0, changes: 500, lost: &[] });
        let [half, most, all] = typical(&late);
        assert!((0.11..0.15).contains(&half) && most < 0.21 && all < 0.22, "{half} {most} {all}");
        assert!(nodes.iter().all(|node| node.downstreams() <= DOWNSTREAMS.others_max));
    }

    #[test]
    fn a_voters_certificate_has_about_as_many_bytes_as_here() {
        let env = Env::system();
        let (cluster, validity) = ("simulated".parse().unwrap(), Validity::days(7, env.clock.unix_ms()));
        let authority = CertificateAuthority::create(&cluster, validity, &*env.rng).unwrap();
        let voter = Identity { cluster, role: Role::Voter, name: "voter1".parse().unwrap() };
        let pem = authority.issue(&voter, &[], validity, &*env.rng).unwrap().certificate_pem;
        let bytes = pem.lines().filter(|line| !line.starts_with('-')).map(str::len).sum::<usize>() / 4 * 3;
        assert!(bytes.abs_diff(CERTIFICATE_BYTES) < 16, "{bytes}");
    }
}
