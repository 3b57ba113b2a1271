//! Disk usage and memory after a million small records were overwritten several times.

use cinnabar_harness::closed_loop::histogram;
use cinnabar_harness::machine::{Usage, disk_mib, rss_mib};
use cinnabar_harness::report::{hundredths, require, row};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::data::{LOADERS, VALUE_BYTES, live_bytes, load};
use crate::disk::REST;
use crate::world::{FOLLOW_MAX, World};
use crate::{Fallible, Plan};

/// Maximum size of a node's whole directory, as a multiple of the size of its live records.
const DISK_OVER_LIVE_MAX: f64 = 3.0;

/// Returns a row for the leader and one for a replica.
pub async fn run(plan: &Plan, world: &mut World) -> Fallible<Vec<Value>> {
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
