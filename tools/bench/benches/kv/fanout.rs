//! Many replicas behind relays: the longest delays of the replicas, and the cost for the relays and the leader.
//!
//! Voters feed relays, relays feed all other replicas; all use the configuration's defaults. Some of the replicas are
//! separate processes with their state on disk, watched through their Unix sockets. The others are in memory and share
//! a few processes; each has its own TLS connection, verifies each frame and applies it. At the end of each round all
//! must have the same state as the leader. A lag begins before its put is sent, so it includes the time of the quorum.

use std::path::Path;
use std::time::Duration;

use cinnabar_harness::closed_loop::histogram;
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::helper::Helper;
use cinnabar_harness::machine::{Usage, cpus, rss_mib};
use cinnabar_harness::ports::Directory;
use cinnabar_harness::report::{hundredths, require, row};
use cinnabar_kv_api::Client;
use hdrhistogram::Histogram;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::data::{VALUE_BYTES, paced, write};
use crate::helper::state_name;
use crate::propagation::{Watch, put};
use crate::world::{FOLLOW_MAX, opening};
use crate::{Fallible, Plan};

/// Puts per second.
const RATE: u32 = 100;
/// One relay: here everything runs on one machine, and a relay with more subscribers sends its frames less often, so
/// that all subscribers together verify the fewest signatures behind one relay.
const RELAYS: usize = 1;
/// Number of processes that the replicas in memory share.
const HELPERS: usize = 2;
/// Number of replicas in separate processes: in the smaller rounds, and in the largest.
const PROCESSES: usize = 8;
const PROCESSES_MAX: usize = 20;
/// Maximum lag, and maximum processor time of a relay for each entry and subscriber, in microseconds.
const LAG_US_MAX: f64 = 1e6;
const RELAY_US_MAX: f64 = 3.0;
/// Replicas that one configuration must serve.
const REPLICAS_REQUIRED: usize = 1000;
/// Duration of the puts before the measured ones, while replicas find their upstreams.
const WARM_UP: Duration = Duration::from_secs(3);

/// The tree of replicas.
struct Tree {
    cluster: Cluster,
    client: Client,
    relays: Vec<String>,
    processes: Vec<(String, Watch)>,
    helpers: Vec<Helper>,
    in_memory: usize,
}

/// Returns two rows for each number of replicas: for all of them, and for those in separate processes.
pub async fn run(plan: &Plan, directory: &Path) -> Fallible<Vec<Value>> {
    let directory = directory.join("fanout");
    let mut tree = Tree::start(&directory).await?;
    let steps: &[usize] = if plan.quick { &[8, 100] } else { &[8, 100, REPLICAS_REQUIRED] };
    let mut rows = Vec::new();
    for replicas in steps {
        tree.grow(&directory, *replicas).await?;
        rows.extend(tree.round(plan).await?);
    }
    Ok(rows)
}

impl Tree {
    async fn start(directory: &Path) -> Fallible<Self> {
        std::fs::create_dir_all(directory)?;
        let mut cluster = Cluster::measured(3, Directory::within(directory));
        let client = cluster.client(&cluster.await_leader(None));
        let index = write(&client, put(0)?).await?;
        let mut relays = Vec::new();
        for n in 0..RELAYS {
            let mut voters = cluster.names_of(true);
            voters.rotate_left(n);
            let relay = format!("relay-{n}");
            cluster.add_replica(&relay, &voters.iter().map(String::as_str).collect::<Vec<_>>());
            cluster.reach(&relay, index, FOLLOW_MAX).await;
            relays.push(relay);
        }
        let helpers = (0..HELPERS).map(|_| Helper::start()).collect::<Fallible<_>>()?;
        Ok(Self { cluster, client, relays, processes: Vec::new(), helpers, in_memory: 0 })
    }

    fn replicas(&self) -> usize {
        self.processes.len() + self.in_memory
    }

    /// Adds replicas until there are this many.
    async fn grow(&mut self, directory: &Path, replicas: usize) -> Fallible<()> {
        let relays: Vec<&str> = self.relays.iter().map(String::as_str).collect();
        let processes = if replicas < REPLICAS_REQUIRED { PROCESSES } else { PROCESSES_MAX };
        for n in self.processes.len()..processes {
            let mut upstreams = relays.clone();
            upstreams.rotate_left(n % relays.len());
            let name = format!("leaf-{n}");
            self.cluster.add_replica(&name, &upstreams);
            self.cluster.reach(&name, 1, FOLLOW_MAX).await;
            let watch = Watch::open(&self.cluster.local_client(&name)).await?;
            self.processes.push((name, watch));
        }
        let more = replicas - self.replicas();
        for (n, helper) in self.helpers.iter().enumerate() {
            let count = more / HELPERS + usize::from(n < more % HELPERS);
            let name = format!("leaves-{replicas}-{n}");
            if count > 0 {
                helper.ask(opening(&self.cluster, directory, &name, &relays, count, None)).await?;
            }
        }
        self.in_memory += more;
        Ok(())
    }

    async fn reach(&self, index: u64) -> Fallible<()> {
        for (node, _) in &self.processes {
            self.cluster.reach(node, index, FOLLOW_MAX).await;
        }
        if self.in_memory > 0 {
            for helper in &self.helpers {
                helper.ask(json!({ "do": "reach", "index": index, "ms": FOLLOW_MAX.as_millis() as u64 })).await?;
            }
        }
        Ok(())
    }

    /// Compares every replica's state with the leader's.
    async fn agree(&self) -> Fallible<()> {
        let leader = self.client.status().await?;
        let expected = json!([state_name(leader.applied_index, &leader.state_hash)]);
        for (node, _) in &self.processes {
            let status = self.cluster.local_client(node).status().await?;
            let found = json!([state_name(status.applied_index, &status.state_hash)]);
            if found != expected {
                return Err(format!("a replica is at {found}, the leader at {expected}").into());
            }
        }
        for helper in self.helpers.iter().filter(|_| self.in_memory > 0) {
            let point = helper.ask(json!({ "do": "point" })).await?;
            if point["states"] != expected {
                return Err(format!("replicas are at {}, the leader at {expected}", point["states"]).into());
            }
        }
        Ok(())
    }

    async fn round(&self, plan: &Plan) -> Fallible<Vec<Value>> {
        let clients = [self.client.clone()];
        let index = paced(&clients, RATE, WARM_UP, put).await?.index;
        self.reach(index).await?;
        for helper in &self.helpers {
            helper.ask(json!({ "do": "begin" })).await?;
        }
        for (_, watch) in &self.processes {
            watch.times.lock().await.reset();
        }
        let mut pids = self.cluster.pids();
        pids.extend(self.relays.iter().map(|node| self.cluster.pid(node)));
        let serving = pids.len();
        pids.extend(self.processes.iter().map(|(node, _)| self.cluster.pid(node)));
        pids.extend(self.helpers.iter().map(Helper::id));
        let usage = Usage::begin(&pids);
        let puts = paced(&clients, RATE, plan.length * 3, put).await?;
        let used = usage.end();
        self.reach(puts.index).await?;
        sleep(Duration::from_millis(200)).await;
        let (mut all, mut own) = (histogram(), histogram());
        for helper in &self.helpers {
            add_lags(&mut all, &helper.ask(json!({ "do": "end" })).await?)?;
        }
        for (_, watch) in &self.processes {
            own.add(&*watch.times.lock().await)?;
        }
        all.add(&own)?;
        self.agree().await?;
        let expected = puts.times.len() * self.replicas() as u64;
        if all.len() < expected {
            return Err(format!("{} of {expected} changes were seen", all.len()).into());
        }
        let relays: f64 = used.servers[3..serving].iter().sum();
        let leaves: f64 = used.servers[serving..].iter().sum();
        let entries = puts.times.len() as f64;
        let of_machine = |seconds: f64| hundredths(seconds / puts.seconds / cpus() as f64);
        let what = json!({ "system": "cinnabar", "replicas": self.replicas(), "processes": self.processes.len(),
            "relays": RELAYS, "clients": 1, "value_bytes": VALUE_BYTES });
        let more = json!({
            "per_second": (entries / puts.seconds).round(),
            "cpu_us_per_op": hundredths(used.servers[..serving].iter().sum::<f64>() * 1e6 / entries),
            "leader_cpu_us_per_op": hundredths(used.servers[0] * 1e6 / entries),
            "relay_us_per_entry_and_subscriber": hundredths(relays * 1e6 / entries / self.replicas() as f64),
            "relay_rss_mib": rss_mib(self.cluster.pid(&self.relays[0])),
            "helper_rss_mib": self.helpers.iter().map(|helper| rss_mib(helper.id())).sum::<f64>(),
            "replica_us_per_entry": hundredths(leaves * 1e6 / entries / self.replicas() as f64),
            "replicas_share": of_machine(leaves),
            "others_share": of_machine(used.others),
            "own_processes_p99_us": hundredths(own.value_at_quantile(0.99) as f64 / 1e3),
        });
        let mut row = row(&what, &all, &more);
        require(&mut row, "p99_us", LAG_US_MAX);
        // With fewer subscribers a relay sends smaller frames more often, so this limit applies only to the largest
        // round.
        if self.replicas() >= REPLICAS_REQUIRED {
            require(&mut row, "relay_us_per_entry_and_subscriber", RELAY_US_MAX);
        }
        plan.progress(&format!(
            "fanout, {} replicas: p50 {} us, p99 {} us, relays {} us CPU an entry and subscriber, leader {} us a put, others {} of the machine",
            self.replicas(), row["p50_us"], row["p99_us"], row["relay_us_per_entry_and_subscriber"], row["leader_cpu_us_per_op"], row["others_share"],
        ));
        Ok(vec![row])
    }
}

fn add_lags(all: &mut Histogram<u64>, answer: &Value) -> Fallible<()> {
    for step in answer["lags"].as_array().into_iter().flatten() {
        let (Some(value), Some(count)) = (step[0].as_u64(), step[1].as_u64()) else {
            return Err("a helper's lags are no numbers".into());
        };
        all.record_n(value, count)?;
    }
    Ok(())
}
