//! Reads inside a process: a replica in a separate process, as an edge agent contains it, read by one thread.
//!
//! Keys are uniformly random over all records, and every value is checked. Nothing is subtracted: each time includes
//! the two clock readings around the read. The runs with writes have a steady rate of single puts through the three
//! voters on the same machine; the measured replica verifies and applies each put.

use std::time::Duration;

use cinnabar_harness::closed_loop::scatter;
use cinnabar_harness::helper::Helper;
use cinnabar_harness::machine::Usage;
use cinnabar_harness::report::{hundredths, number, require};
use cinnabar_kv::limits::CACHE_BYTES_DEFAULT;
use cinnabar_kv_api::Client;
use serde_json::{Value, json};

use crate::data::{paced, put, value};
use crate::world::World;
use crate::{Fallible, Plan};

/// Writes per second during the reads.
const WRITES: u32 = 1000;
/// Maximum median of a read, without and with concurrent writes, in microseconds.
const P50_US_MAX: f64 = 1.3;
const P99_US_MAX: f64 = 5.0;

/// Returns a row without and a row with concurrent writes.
pub async fn run(plan: &Plan, world: &World) -> Fallible<Vec<Value>> {
    let (mut rows, writers) = (Vec::new(), world.writers());
    // A separate process, so that its memory can be measured.
    let helper = Helper::start()?;
    helper.ask(world.opening("reader", CACHE_BYTES_DEFAULT)).await?;
    let reached = world.reach(&helper).await?;
    if number(&reached["records"]) != world.keys as f64 {
        return Err(format!("the replica has {} records", reached["records"]).into());
    }
    helper.ask(json!({ "do": "fill", "keys": world.keys })).await?;
    for (rate, field, most) in [(0, "p50_us", P50_US_MAX), (WRITES, "p99_us", P99_US_MAX)] {
        let what = json!({ "system": "cinnabar", "load": format!("{rate} writes/s") });
        let ms = plan.length.as_millis() as u64;
        let reads = helper.ask(json!({ "do": "reads", "keys": world.keys, "seed": rate + 1, "ms": ms, "what": what }));
        let mut row =
            if rate > 0 { under_writes(plan, world, &writers, reads, helper.id()).await? } else { reads.await? };
        require(&mut row, field, most);
        plan.progress(&format!("reads, {rate} writes/s: p50 {} us, p99 {} us", row["p50_us"], row["p99_us"]));
        rows.push(row);
    }
    Ok(rows)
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
