//! Disk usage with records of realistic sizes: certificates of 2 to 6 KiB, and every fourth a policy's ciphertext of 3
//! to 20 KiB.
//!
//! All records are written once, and then overwritten in random order. That is the worst order for cleaning, because
//! every file keeps some live values. A replica follows from the first entry. Snapshot files are not counted.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cinnabar_harness::closed_loop::scatter;
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::machine::disk_mib;
use cinnabar_harness::ports::Directory;
use cinnabar_harness::report::{hundredths, require};
use cinnabar_kv_api::Client;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::data::{KEY_BYTES, LOADERS, put, write};
use crate::world::FOLLOW_MAX;
use crate::{Fallible, Plan};

/// Records: a little more than 1 GiB.
const RECORDS: u64 = 184_000;
/// Number of times that a record is overwritten, on average.
const OVERWRITES: u64 = 2;
/// Records in one write.
const BATCH: u64 = 16;
/// Maximum size of a node's directory, as a multiple of the size of its live records.
const DISK_OVER_LIVE_MAX: f64 = 2.0;
/// Pause after writing, in which the state is flushed and the log is purged; each happens once per second.
pub const REST: Duration = Duration::from_secs(5);
/// Time between two measurements during the writes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn value_bytes(record: u64) -> u64 {
    let (least, most) = if record.is_multiple_of(4) { (3 << 10, 20 << 10) } else { (2 << 10, 6 << 10) };
    least + scatter(record) % (most - least)
}

/// Writes batches until `next` has passed all puts; returns the highest log index.
async fn load(client: Client, next: Arc<AtomicU64>, records: u64) -> Fallible<u64> {
    let mut index = 0;
    loop {
        let first = next.fetch_add(BATCH, Ordering::Relaxed);
        if first >= records * (1 + OVERWRITES) {
            return Ok(index);
        }
        let chosen = (first..first + BATCH).map(|n| if n < records { n } else { scatter(n) % records });
        let ops = chosen.map(|record| put(record, vec![0x5a; usize::try_from(value_bytes(record))?]));
        index = write(&client, ops.collect::<Fallible<_>>()?).await?;
    }
}

/// Returns a row for each node.
pub async fn run(plan: &Plan, directory: &Path) -> Fallible<Vec<Value>> {
    let directory = directory.join("disk");
    std::fs::create_dir_all(&directory)?;
    let records = if plan.quick { RECORDS / 10 } else { RECORDS };
    let mut cluster = Cluster::measured(3, Directory::within(&directory));
    let leader = cluster.await_leader(None);
    let mut nodes = cluster.names_of(true);
    cluster.add_replica("replica", &[&leader]);
    nodes.push("replica".to_owned());
    let size = |node: &str| {
        let data = &cluster.node(node).data;
        disk_mib(data) - disk_mib(&data.join("snapshots")) - disk_mib(&data.join("fetch"))
    };
    let next = Arc::new(AtomicU64::new(0));
    let loaders: Vec<_> =
        (0..LOADERS).map(|_| tokio::spawn(load(cluster.client(&leader), next.clone(), records))).collect();
    let mut peaks = vec![0.0; nodes.len()];
    while loaders.iter().any(|loader| !loader.is_finished()) {
        nodes.iter().zip(&mut peaks).for_each(|(node, peak)| *peak = size(node).max(*peak));
        sleep(POLL_INTERVAL).await;
    }
    for loader in loaders {
        cluster.reach("replica", loader.await??, FOLLOW_MAX).await;
    }
    sleep(REST).await;
    let live =
        (0..records).map(|record| KEY_BYTES as u64 + value_bytes(record)).sum::<u64>() as f64 / f64::from(1 << 20);
    let mut rows = Vec::new();
    for (node, peak) in nodes.iter().zip(peaks) {
        let part = |name: &str| disk_mib(&cluster.node(node).data.join(name));
        let mut row = json!({
            "system": "cinnabar", "what": format!("{node}, 2 to 20 KiB, {OVERWRITES} random overwrites"),
            "keys": records, "live_mib": live.round(), "state_mib": part("state"), "log_mib": part("log"),
            "disk_mib": hundredths(size(node)), "disk_over_live": hundredths(size(node) / live),
            "peak_over_live": hundredths(peak / live),
        });
        // A small store has the same minimum of log and waste as a large one.
        if !plan.quick {
            require(&mut row, "disk_over_live", DISK_OVER_LIVE_MAX);
        }
        plan.progress(&format!("disk, {node}: {} MiB for {} MiB", row["disk_mib"], row["live_mib"]));
        rows.push(row);
    }
    drop(cluster);
    std::fs::remove_dir_all(&directory)?;
    Ok(rows)
}
