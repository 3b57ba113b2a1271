//! Reads inside a process: a replica in a separate process, as an edge agent contains it, read by one thread.
//!
//! Keys are uniformly random over all records, and every value is checked. Nothing is subtracted: each time includes
//! the two clock readings around the read. The runs with writes have a steady rate of single puts through the three
//! voters on the same machine; the measured replica verifies and applies each put. sled and redb do the same without
//! voters and signatures.

use std::path::Path;
use std::time::Duration;

use cinnabar_harness::closed_loop::scatter;
use cinnabar_harness::helper::Helper;
use cinnabar_harness::machine::Usage;
use cinnabar_harness::report::{hundredths, number, require};
use cinnabar_kv::limits::CACHE_BYTES_DEFAULT;
use cinnabar_kv_api::Client;
use serde_json::{Value, json};

use crate::data::{live_bytes, paced, put, value};
use crate::engines::{self, Kind};
use crate::world::World;
use crate::{Fallible, Plan};

/// Writes per second during the reads.
const WRITES: u32 = 1000;
/// Maximum median of a read, without and with concurrent writes, in microseconds.
const P50_US_MAX: f64 = 1.3;
const P99_US_MAX: f64 = 5.0;
/// Maximum p99 with the small cache and concurrent writes, over that of sled without our store.
const P99_OVER_SLED_MAX: f64 = 1.2;

/// Returns a row for each cache size, without and with concurrent writes.
pub async fn run(plan: &Plan, world: &World) -> Fallible<Vec<Value>> {
    let mut rows = Vec::new();
    let caches = [("default", CACHE_BYTES_DEFAULT), ("20 % of the data", live_bytes(world.keys) / 5)];
    let writers = world.writers();
    for (cache, bytes) in caches {
        // A separate process for each one, so that its memory can be measured.
        let helper = Helper::start()?;
        helper.ask(world.opening(&format!("reader-{}", bytes >> 20), bytes)).await?;
        let reached = world.reach(&helper).await?;
        if number(&reached["records"]) != world.keys as f64 {
            return Err(format!("the replica has {} records", reached["records"]).into());
        }
        helper.ask(json!({ "do": "fill", "keys": world.keys })).await?;
        for (load, rate) in [("none", 0), ("writes", WRITES)] {
            let load = if rate > 0 { format!("{rate} writes/s") } else { load.to_owned() };
            let what = json!({ "system": "cinnabar", "cache": cache, "cache_mib": bytes >> 20, "load": load });
            let ms = plan.length.as_millis() as u64;
            let question = json!({ "do": "reads", "keys": world.keys, "seed": rate + 1, "ms": ms, "what": what });
            let reads = helper.ask(question);
            let mut row =
                if rate > 0 { under_writes(plan, world, &writers, reads, helper.id()).await? } else { reads.await? };
            if rate == 0 && bytes == CACHE_BYTES_DEFAULT {
                require(&mut row, "p50_us", P50_US_MAX);
            } else if bytes == CACHE_BYTES_DEFAULT {
                require(&mut row, "p99_us", P99_US_MAX);
            }
            plan.progress(&format!(
                "reads, cache {cache}, load {load}: p50 {} us, p99 {} us, hits {}, {} MiB",
                row["p50_us"], row["p99_us"], row["hit_ratio"], row["rss_mib"]
            ));
            rows.push(row);
        }
    }
    Ok(rows)
}

/// Compares our row for the small cache and concurrent writes with sled's.
pub fn compare(rows: &mut [Value]) {
    let default_mib = CACHE_BYTES_DEFAULT >> 20;
    let is_of =
        |row: &Value, system| row["system"] == system && row["cache_mib"] != default_mib && row["load"] != "none";
    let sled = rows.iter().find(|row| is_of(row, Kind::Sled.name())).map(|row| number(&row["p99_us"]));
    if let (Some(ours), Some(sled)) = (rows.iter_mut().find(|row| is_of(row, "cinnabar")), sled) {
        ours["p99_over_sled"] = hundredths(number(&ours["p99_us"]) / sled).into();
        require(ours, "p99_over_sled", P99_OVER_SLED_MAX);
    }
}

/// Reads while the cluster receives writes.
async fn under_writes(
    plan: &Plan,
    world: &World,
    writers: &[Client],
    reads: impl Future<Output = Fallible<Value>>,
    pid: u32,
) -> Fallible<Value> {
    let usage = Usage::begin(&[pid]);
    let keys = world.keys;
    let ops = |n| Ok(vec![put(scatter(n) % keys, value(scatter(n) % keys, 1))?]);
    // The writes begin before the reads and end after them.
    let length = plan.length + Duration::from_millis(500);
    let late = async {
        tokio::time::sleep(Duration::from_millis(250)).await;
        reads.await
    };
    let (written, row) = tokio::join!(paced(writers, WRITES, length, ops), late);
    let (written, mut row) = (written?, row?);
    row["writes_per_second"] = (written.times.len() as f64 / written.seconds).round().into();
    row["reader_cpu_share"] = hundredths(usage.end().servers[0] / written.seconds).into();
    Ok(row)
}

/// Measures sled and redb without our store, with as much memory as our caches have; returns rows for three parts.
pub async fn alone(plan: &Plan, directory: &Path, overwrites: u64) -> Fallible<Vec<engines::Rows>> {
    let mut all = Vec::new();
    for kind in [Kind::Sled, Kind::Redb] {
        for (n, cache_bytes) in [CACHE_BYTES_DEFAULT, live_bytes(plan.keys) / 5].into_iter().enumerate() {
            let directory = directory.join(format!("{kind:?}-{n}"));
            // Records are overwritten only with one of the cache sizes, because this takes longest.
            let overwrites = if n == 0 { overwrites } else { 0 };
            let (keys, length, at) = (plan.keys, plan.length, directory.clone());
            let run = engines::Plan { kind, directory: at, keys, cache_bytes, length, writes: WRITES, overwrites };
            let rows = tokio::task::spawn_blocking(move || engines::measure(&run)).await??;
            for row in &rows.reads {
                plan.progress(&format!(
                    "reads, {}, cache {} MiB, load {}: p50 {} us, p99 {} us",
                    kind.name(),
                    row["cache_mib"],
                    row["load"],
                    row["p50_us"],
                    row["p99_us"]
                ));
            }
            std::fs::remove_dir_all(&directory)?;
            all.push(rows);
        }
    }
    Ok(all)
}
