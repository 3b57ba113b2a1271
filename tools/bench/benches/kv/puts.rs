//! Puts: three voters with TLS compared with three nodes of etcd without TLS, in turn, with the same closed loop.
//!
//! Both clusters run all the time, so each one has the cost of the other's idle nodes; each value size begins with new
//! clusters. Every put goes to the leader. The processor time is the sum of all three servers.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_harness::closed_loop::{Load, closed_loop, random_key, value};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::machine::{Usage, Used, cpus};
use cinnabar_harness::ports::Directory;
use cinnabar_harness::report::{median_of, number, ratios, require, require_least};
use cinnabar_kv_api::{Key, Op, WriteOutcome};
use futures::future::BoxFuture;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::etcd::{self, Etcd};
use crate::{Fallible, Plan};

/// Number of clients for which there are requirements.
const CLIENTS: usize = 64;
/// Value sizes, and the numbers of clients for each.
const POINTS: [(usize, &[usize]); 5] = [
    (1024, &[CLIENTS, 1]),
    (4096, &[CLIENTS]),
    (20 * 1024, &[CLIENTS]),
    (60 * 1024, &[CLIENTS, 1]),
    (256, &[CLIENTS, 256]),
];
/// Least throughput over etcd's, by value size; and most processor time over etcd's.
const THROUGHPUT_MIN: [(usize, f64); 4] = [(1024, 1.3), (4096, 1.3), (20 * 1024, 1.2), (60 * 1024, 1.2)];
const CPU_MAX: f64 = 0.8;
const CONNECTIONS: usize = 8;
const KEYS: u64 = 50_000;
const PREFIX: &str = "operator/bench/";
/// Duration of the load before the measured one.
const WARM_UP: Duration = Duration::from_secs(1);
/// Pause after a load, so that its remaining work does not slow the other system.
const REST: Duration = Duration::from_millis(1500);

type Put = Arc<dyn Fn(usize, u64) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// One system under load.
struct System {
    name: &'static str,
    /// Process ids, the leader's first.
    pids: Vec<u32>,
    put: Put,
}

/// Returns one row for each system, value size and number of clients.
pub async fn run(plan: &Plan, directory: &Path) -> Fallible<Vec<Value>> {
    let points: Vec<(usize, &[usize])> = match &plan.sizes[..] {
        [] if plan.quick => vec![(1024, &[CLIENTS]), (20 * 1024, &[CLIENTS])],
        [] => POINTS.to_vec(),
        sizes => sizes.iter().map(|bytes| (*bytes, &[CLIENTS][..])).collect(),
    };
    let mut rows = Vec::new();
    for (bytes, loads) in points {
        let directory = directory.join(format!("puts-{bytes}"));
        std::fs::create_dir_all(&directory)?;
        let cluster = Cluster::measured(3, Directory::within(&directory));
        let etcd = match &plan.etcd {
            Some(program) => Some(Etcd::start(program, &directory.join("etcd")).await?),
            None => None,
        };
        for clients in loads {
            rows.extend(compare(plan, &cluster, etcd.as_ref(), *clients, bytes).await?);
        }
        drop((cluster, etcd));
        std::fs::remove_dir_all(&directory)?;
    }
    Ok(rows)
}

/// Our figures over etcd's, with their requirements.
pub fn over_etcd(rows: &[Value]) -> Vec<Value> {
    let mut ratios = ratios(rows, "etcd", &["value_bytes", "clients"]);
    for row in ratios.iter_mut().filter(|row| row["clients"] == CLIENTS) {
        if let Some((_, least)) = THROUGHPUT_MIN.iter().find(|(bytes, _)| row["value_bytes"] == *bytes) {
            require_least(row, "per_second", *least);
            require(row, "cpu_us_per_op", CPU_MAX);
        }
    }
    ratios
}

/// Runs all repeats of one value size and number of clients, the systems in turn; returns their medians.
async fn compare(
    plan: &Plan,
    cluster: &Cluster,
    etcd: Option<&Etcd>,
    clients: usize,
    bytes: usize,
) -> Fallible<Vec<Value>> {
    let mut runs: Vec<Vec<Value>> = Vec::new();
    for turn in 0..plan.repeats {
        let mut systems = vec![cinnabar(cluster, bytes)];
        if let Some(etcd) = etcd {
            systems.push(peer(etcd, bytes).await?);
        }
        // The order changes, so that no system always runs after the other's load.
        if turn % 2 == 1 {
            systems.reverse();
        }
        for system in systems {
            let row = measure(plan, &system, clients, bytes, turn).await;
            plan.progress(&format!(
                "puts {bytes:>6} B {clients:>4} clients  {:8}  {:>7}/s  p50 {:>7} us  p99 {:>8} us  {:>5} us CPU a put  (others {:.2} of the machine)",
                system.name, row["per_second"], row["p50_us"], row["p99_us"], row["cpu_us_per_op"], number(&row["others_share"]),
            ));
            match runs.iter_mut().find(|runs| runs[0]["system"] == row["system"]) {
                Some(runs) => runs.push(row),
                None => runs.push(vec![row]),
            }
        }
    }
    Ok(runs.iter().map(|runs| median_of(runs)).collect())
}

async fn measure(plan: &Plan, system: &System, clients: usize, bytes: usize, turn: usize) -> Value {
    let (put, base) = (system.put.clone(), (turn as u64) << 34);
    closed_loop(clients, WARM_UP, move |client, done| put(client, base + done)).await;
    let put = system.put.clone();
    let usage = Usage::begin(&system.pids);
    let load = closed_loop(clients, plan.length, move |client, done| put(client, base + (1 << 33) + done)).await;
    let used = usage.end();
    sleep(REST).await;
    row(system.name, clients, bytes, &load, &used)
}

fn row(system: &str, clients: usize, bytes: usize, load: &Load, used: &Used) -> Value {
    let per_op = |seconds: f64| (seconds * 1e6 / load.operations().max(1) as f64 * 10.0).round() / 10.0;
    let followers: f64 = used.servers.iter().skip(1).sum();
    let mut row = json!({ "system": system, "clients": clients, "value_bytes": bytes });
    let measured = [
        load.report(),
        json!({
            "cpu_us_per_op": per_op(used.servers.iter().sum()),
            "leader_cpu_us_per_op": per_op(used.servers[0]),
            "follower_cpu_us_per_op": per_op(followers / (used.servers.len() - 1).max(1) as f64),
            "client_cpu_us_per_op": per_op(used.own),
            "others_share": (used.others / load.seconds / cpus() as f64 * 100.0).round() / 100.0,
            "first_error": load.problem,
        }),
    ];
    for (name, value) in measured.iter().filter_map(Value::as_object).flatten() {
        row[name] = value.clone();
    }
    row
}

fn cinnabar(cluster: &Cluster, bytes: usize) -> System {
    let leader = cluster.await_leader(None);
    let clients: Vec<_> = (0..CONNECTIONS).map(|_| cluster.client(&leader)).collect();
    let value = value(bytes);
    let put: Put = Arc::new(move |client, done| {
        let (connection, value) = (clients[client % CONNECTIONS].clone(), value.clone());
        Box::pin(async move {
            let key =
                Key::new(random_key(PREFIX, KEYS, client, done).into_bytes()).map_err(|error| error.to_string())?;
            match connection.write(Vec::new(), vec![Op::Put { key, value }]).await {
                Ok(WriteOutcome::Written { .. }) => Ok(()),
                Ok(WriteOutcome::Unmet { .. }) => Err("a put without conditions was not done".to_owned()),
                Err(error) => Err(error.to_string()),
            }
        })
    });
    System { name: "cinnabar", pids: cluster.pids(), put }
}

async fn peer(etcd: &Etcd, bytes: usize) -> Fallible<System> {
    let leader = etcd.leader().await?;
    let port = etcd.port(leader);
    let clients = (0..CONNECTIONS).map(|_| etcd::Client::new(port)).collect::<Fallible<Vec<_>>>()?;
    let value = value(bytes);
    let put: Put = Arc::new(move |client, done| {
        let (connection, value) = (clients[client % CONNECTIONS].clone(), value.clone());
        Box::pin(async move { connection.put(random_key(PREFIX, KEYS, client, done).into(), value).await })
    });
    let mut pids = etcd.pids();
    pids.swap(0, leader);
    Ok(System { name: "etcd", pids, put })
}
