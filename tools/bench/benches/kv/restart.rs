//! A million records: the time to load them, the time for a voter and a replica to restart with them, and their disk
//! usage.
//!
//! A restart ends when the process reports on its Unix socket that it has applied all entries and has no problem; a
//! voter must also know a leader. The status is requested every 5 ms.

use cinnabar_harness::closed_loop::histogram;
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::machine::{Usage, disk_mib, process_seconds, rss_mib};
use cinnabar_harness::report::{hundredths, require, row};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::data::{LOADERS, VALUE_BYTES, live_bytes, load};
use crate::disk::REST;
use crate::world::{FOLLOW_MAX, World};
use crate::{Fallible, Plan, resp};

/// Maximum duration of a restart, in seconds.
const RESTART_SECONDS_MAX: f64 = 3.0;
/// Maximum size of a node's whole directory, as a multiple of the size of its live records.
const DISK_OVER_LIVE_MAX: f64 = 3.0;

/// Measures the part `restart`.
pub async fn run(plan: &Plan, world: &mut World) -> Fallible<Vec<Value>> {
    let mut rows = vec![world.loaded.clone()];
    let start = Instant::now();
    world.replica("edge").await;
    let (keys, index) = (world.keys, world.index);
    let what = |text: &str| json!({ "system": "cinnabar", "what": text, "keys": keys, "clients": 1, "value_bytes": VALUE_BYTES });
    let mut first = what("replica: its first copy, from nothing");
    first["seconds"] = hundredths(start.elapsed().as_secs_f64()).into();
    first["rss_mib"] = rss_mib(world.cluster.pid("edge")).into();
    rows.push(first);
    for how in ["stopped", "killed"] {
        let leader = world.cluster.await_leader(None);
        let follower = world.cluster.names_of(true).into_iter().find(|name| *name != leader).ok_or("one voter")?;
        for (role, name) in [("replica", "edge"), ("voter", &follower)] {
            let what = what(&format!("{role}: {how}, started again"));
            rows.push(again(plan, &mut world.cluster, name, index, how == "killed", what).await?);
        }
    }
    let socket = world.cluster.node("edge").resp_socket.clone();
    tokio::task::spawn_blocking(move || resp::get_all(&socket, keys)).await??;
    let mut read = what("replica: after each key was read");
    read["rss_mib"] = rss_mib(world.cluster.pid("edge")).into();
    rows.push(read);
    Ok(rows)
}

/// Stops a process and starts it again, several times.
async fn again(
    plan: &Plan,
    cluster: &mut Cluster,
    name: &str,
    index: u64,
    killed: bool,
    what: Value,
) -> Fallible<Value> {
    let (mut times, mut cpu) = (histogram(), 0.0);
    for _ in 0..plan.repeats {
        if killed {
            cluster.kill_9(name);
        } else {
            cluster.stop(name);
        }
        let start = Instant::now();
        cluster.launch(name);
        cluster.reach(name, index, FOLLOW_MAX).await;
        times.saturating_record(u64::try_from(start.elapsed().as_nanos())?);
        cpu += process_seconds(cluster.pid(name));
    }
    let more = json!({
        "seconds": hundredths(times.value_at_quantile(0.5) as f64 / 1e9),
        "cpu_us_per_op": (cpu * 1e6 / plan.repeats as f64).round(),
        "rss_mib": rss_mib(cluster.pid(name)),
    });
    let mut row = row(&what, &times, &more);
    require(&mut row, "seconds", RESTART_SECONDS_MAX);
    plan.progress(&format!("restart, {}: {} s, {} MiB", row["what"], row["seconds"], row["rss_mib"]));
    Ok(row)
}

/// Measures the part `overwrites`: writes all records again, several times.
pub async fn overwrite(plan: &Plan, world: &mut World) -> Fallible<Vec<Value>> {
    world.replica("disk").await;
    let usage = Usage::begin(&world.cluster.pids());
    let (mut times, mut index) = (histogram(), world.index);
    for generation in 1..=plan.overwrites {
        let written = load(&world.cluster, world.keys, generation).await?;
        times.add(&written.times)?;
        index = written.index;
        plan.progress(&format!(
            "overwrites: {} records written again in {} s",
            world.keys,
            hundredths(written.seconds)
        ));
    }
    let servers: f64 = usage.end().servers.iter().sum();
    let leader = world.cluster.await_leader(None);
    let live = live_bytes(world.keys) as f64 / f64::from(1 << 20);
    let mut rows = Vec::new();
    for (role, name) in [("voter", leader.as_str()), ("replica", "disk")] {
        world.cluster.reach(name, index, FOLLOW_MAX).await;
        sleep(REST).await;
        let data = &world.cluster.node(name).data;
        let part = |name: &str| disk_mib(&data.join(name));
        let what = json!({ "system": "cinnabar", "what": format!("{role}, after {} overwrites", plan.overwrites),
            "keys": world.keys, "clients": LOADERS, "value_bytes": VALUE_BYTES });
        let whole = disk_mib(data);
        let more = json!({
            "cpu_us_per_op": hundredths(servers * 1e6 / (world.keys * plan.overwrites) as f64),
            "live_mib": live.round(),
            "state_mib": part("state"),
            "log_mib": part("log"),
            "disk_mib": whole,
            "disk_over_live": hundredths(whole / live),
            "rss_mib": rss_mib(world.cluster.pid(name)),
        });
        let mut row = row(&what, &times, &more);
        require(&mut row, "disk_over_live", DISK_OVER_LIVE_MAX);
        plan.progress(&format!("overwrites, {role}: {} MiB for {} MiB", row["disk_mib"], row["live_mib"]));
        rows.push(row);
    }
    Ok(rows)
}
