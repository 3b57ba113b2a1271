//! Time until a put is visible: from the moment before it is sent to the leader until a watch on a replica's Unix
//! socket receives it. Voters and replicas are separate processes, with TLS between them.
//!
//! Nothing is subtracted: the time includes the put's way to a quorum's disks, verification and apply on each level,
//! and the watch's delivery. The time until the put's answer has its own row, and so has the time of the disk without a
//! store. Puts come at a steady rate.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_harness::closed_loop::histogram;
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::helper::Helper;
use cinnabar_harness::machine::{Usage, now_ns, thread_ns};
use cinnabar_harness::ports::Directory;
use cinnabar_harness::report::{hundredths, require, row};
use cinnabar_kv_api::proto::WatchRequest;
use cinnabar_kv_api::proto::watch_response::Message;
use cinnabar_kv_api::{Client, Key, Op};
use hdrhistogram::Histogram;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::data::{VALUE_BYTES, age, paced, stamped, write};
use crate::world::{FOLLOW_MAX, opening};
use crate::{Fallible, Plan};

/// Prefix of the keys.
const PREFIX: &str = "operator/seen/";
/// Puts per second.
const RATE: u32 = 100;
const LEVELS: usize = 3;
/// Number of downstreams of each node in the second round, including the replica on the next level.
const DOWNSTREAMS: usize = 8;
/// Maximum time for one level and for three levels, in microseconds.
const ONE_LEVEL_US_MAX: f64 = 2000.0;
const THREE_LEVELS_US_MAX: f64 = 4000.0;
/// Number of appends in the measurement of the disk, and the pause between two.
const SYNCS: u32 = 300;
const SYNC_PAUSE: Duration = Duration::from_millis(5);
/// Duration of the puts before the measured ones.
const WARM_UP: Duration = Duration::from_secs(1);

/// Returns a row for each level.
pub async fn run(plan: &Plan, directory: &Path) -> Fallible<Vec<Value>> {
    let directory = directory.join("propagation");
    std::fs::create_dir_all(&directory)?;
    let mut cluster = Cluster::measured(3, Directory::within(&directory));
    let leader = cluster.await_leader(None);
    let client = cluster.client(&leader);
    write(&client, put(0)?).await?;
    let mut chain = vec![leader.clone()];
    for level in 1..=LEVELS {
        let name = format!("level-{level}");
        cluster.add_replica(&name, &[&chain[level - 1]]);
        chain.push(name);
    }
    let other = cluster.names_of(true).into_iter().find(|name| *name != leader).ok_or("one voter")?;
    cluster.add_replica("sibling", &[&other]);
    let index = write(&client, put(1)?).await?;
    for name in cluster.names_of(false) {
        cluster.reach(&name, index, FOLLOW_MAX).await;
    }
    let mut watched: Vec<(String, &str)> =
        (1..=LEVELS).map(|level| (format!("{level} below the leader"), chain[level].as_str())).collect();
    watched.push(("1 below a follower".to_owned(), "sibling"));
    let disk = directory.join("disk");
    let mut rows = vec![tokio::task::spawn_blocking(move || disk_alone(&disk)).await??];
    rows.extend(round(plan, &cluster, &client, &watched, 1).await?);
    let helper = Helper::start()?;
    // The leader already feeds the first level, and each level the next one; the last level gets no further
    // downstreams.
    for (n, name) in chain[..LEVELS].iter().enumerate() {
        helper.ask(opening(&cluster, &directory, &format!("more-{n}"), &[name], DOWNSTREAMS - 1, None)).await?;
    }
    let index = write(&client, put(2)?).await?;
    helper.ask(json!({ "do": "reach", "index": index, "ms": FOLLOW_MAX.as_millis() as u64 })).await?;
    watched.truncate(LEVELS);
    rows.extend(round(plan, &cluster, &client, &watched, DOWNSTREAMS).await?);
    Ok(rows)
}

/// Measures the minimum cost of a put: an append and its sync, by one process that waits for no other.
fn disk_alone(path: &Path) -> Fallible<Value> {
    let (mut file, mut times, cpu) = (File::create(path)?, histogram(), thread_ns());
    for _ in 0..SYNCS {
        let asked = now_ns();
        file.write_all(&[0x5a; VALUE_BYTES])?;
        file.sync_data()?;
        times.saturating_record(now_ns() - asked);
        std::thread::sleep(SYNC_PAUSE);
    }
    let what =
        json!({ "system": "disk alone", "what": "an append and its sync", "clients": 1, "value_bytes": VALUE_BYTES });
    let cpu = (thread_ns() - cpu) as f64 / 1e3 / f64::from(SYNCS);
    Ok(row(&what, &times, &json!({ "cpu_us_per_op": hundredths(cpu) })))
}

/// A put whose value begins with the current time.
pub fn put(n: u64) -> Fallible<Vec<Op>> {
    let key = Key::new(format!("{PREFIX}{:04}", n % 10_000).into_bytes())?;
    Ok(vec![Op::Put { key, value: stamped(VALUE_BYTES) }])
}

/// Watches some nodes during a series of puts.
async fn round(
    plan: &Plan,
    cluster: &Cluster,
    client: &Client,
    watched: &[(String, &str)],
    downstreams: usize,
) -> Fallible<Vec<Value>> {
    let mut watches = Vec::new();
    for (_, node) in watched {
        watches.push(Watch::open(&cluster.local_client(node)).await?);
    }
    paced(slice::from_ref(client), RATE, WARM_UP, put).await?;
    for watch in &watches {
        watch.times.lock().await.reset();
    }
    let mut pids = cluster.pids();
    pids.extend(watched.iter().map(|(_, node)| cluster.pid(node)));
    let usage = Usage::begin(&pids);
    let puts = paced(slice::from_ref(client), RATE, plan.length * 2, put).await?;
    for (_, node) in watched {
        cluster.reach(node, puts.index, FOLLOW_MAX).await;
    }
    let used = usage.end();
    // An applied change may still be on its way to a watch.
    sleep(Duration::from_millis(200)).await;
    let per_put = |seconds: f64| json!({ "cpu_us_per_op": hundredths(seconds * 1e6 / puts.times.len() as f64) });
    let what = |text: &str| {
        json!({ "system": "cinnabar", "what": text, "downstreams": downstreams, "clients": 1, "value_bytes": VALUE_BYTES,
            "per_second": RATE })
    };
    let mut rows = vec![row(&what("the put's own answer"), &puts.times, &per_put(used.servers[..3].iter().sum()))];
    for (n, ((name, _), watch)) in watched.iter().zip(&watches).enumerate() {
        let times = watch.times.lock().await.clone();
        if times.len() < puts.times.len() {
            return Err(format!("{name}: {} of {} puts were seen", times.len(), puts.times.len()).into());
        }
        let mut row = row(&what(name), &times, &per_put(used.servers[3 + n]));
        if name.starts_with('1') {
            require(&mut row, "p50_us", ONE_LEVEL_US_MAX);
        } else if name.starts_with('3') {
            require(&mut row, "p50_us", THREE_LEVELS_US_MAX);
        }
        plan.progress(&format!(
            "propagation, {name}, {downstreams} downstreams: p50 {} us, p99 {} us",
            row["p50_us"], row["p99_us"]
        ));
        rows.push(row);
    }
    Ok(rows)
}

/// An open watch that records the age of each value when it arrives.
pub struct Watch {
    /// Ages in nanoseconds.
    pub times: Arc<Mutex<Histogram<u64>>>,
    task: JoinHandle<()>,
}

impl Watch {
    /// Watches the records of [`put`], from now on.
    pub async fn open(client: &Client) -> Fallible<Self> {
        let request = WatchRequest { prefix: PREFIX.as_bytes().into(), from_now: true, ..WatchRequest::default() };
        let mut changes = client.watch(request).await?;
        let times = Arc::new(Mutex::new(histogram()));
        let noted = times.clone();
        let task = tokio::spawn(async move {
            while let Ok(Some(response)) = changes.message().await {
                if let Some(Message::Changes(changes)) = response.message {
                    let ages: Vec<u64> = changes.events.iter().filter_map(|event| age(&event.value)).collect();
                    let mut times = noted.lock().await;
                    ages.into_iter().for_each(|age| times.saturating_record(age));
                }
            }
        });
        Ok(Self { times, task })
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
    }
}
