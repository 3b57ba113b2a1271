//! The system that several parts measure: three voters with the records, loaded once, and their replicas.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::helper::Helper;
use cinnabar_harness::machine::{Usage, cpus};
use cinnabar_harness::ports::Directory;
use cinnabar_harness::report::{hundredths, require, row};
use cinnabar_kv_api::Client;
use serde_json::{Value, json};

use crate::data::{self, KEY_BYTES, LOADERS, VALUE_BYTES};
use crate::{Fallible, Plan};

/// Maximum wait for a replica to have all records.
pub const FOLLOW_MAX: Duration = Duration::from_secs(300);
/// Number of connections for writes at a steady rate.
const CONNECTIONS: usize = 4;
/// Maximum time for loading a million records, in seconds.
const LOAD_SECONDS_MAX: f64 = 60.0;

/// Three voters with the records, and their replicas.
pub struct World {
    pub cluster: Cluster,
    pub keys: u64,
    /// Log index of the last load.
    pub index: u64,
    /// Results of the loading, as a row of the part `restart`.
    pub loaded: Value,
    pub directory: PathBuf,
}

impl World {
    /// Starts three voters and loads the records.
    pub async fn start(plan: &Plan, directory: &Path) -> Fallible<Self> {
        let directory = directory.join("world");
        fs::create_dir_all(&directory)?;
        let cluster = Cluster::measured(3, Directory::within(&directory));
        let usage = Usage::begin(&cluster.pids());
        let written = data::load(&cluster, plan.keys, 0).await?;
        let used = usage.end();
        let servers: f64 = used.servers.iter().sum();
        let what = json!({ "system": "cinnabar", "what": "bulk load", "keys": plan.keys, "clients": LOADERS,
            "value_bytes": VALUE_BYTES });
        let more = json!({ "seconds": hundredths(written.seconds),
            "records_per_second": (plan.keys as f64 / written.seconds).round(),
            "cpu_us_per_op": hundredths(servers * 1e6 / plan.keys as f64),
            "client_cpu_us_per_op": hundredths(used.own * 1e6 / plan.keys as f64),
            "others_share": hundredths(used.others / written.seconds / cpus() as f64) });
        let mut loaded = row(&what, &written.times, &more);
        require(&mut loaded, "seconds", LOAD_SECONDS_MAX);
        plan.progress(&format!(
            "load: {} records of {KEY_BYTES} + {VALUE_BYTES} B in {} s",
            plan.keys, loaded["seconds"]
        ));
        Ok(Self { cluster, keys: plan.keys, index: written.index, loaded, directory })
    }

    /// Clients of the leader.
    pub fn writers(&self) -> Vec<Client> {
        let leader = self.cluster.await_leader(None);
        (0..CONNECTIONS).map(|_| self.cluster.client(&leader)).collect()
    }

    /// Starts a replica in a separate process, and waits until it has all records.
    pub async fn replica(&mut self, name: &str) {
        let voters = self.cluster.names_of(true);
        self.cluster.add_replica(name, &voters.iter().map(String::as_str).collect::<Vec<_>>());
        self.cluster.reach(name, self.index, FOLLOW_MAX).await;
    }

    /// Arguments for a helper that opens replicas of this cluster.
    pub fn opening(&self, name: &str, cache_bytes: u64) -> Value {
        let voters = self.cluster.names_of(true);
        let voters: Vec<&str> = voters.iter().map(String::as_str).collect();
        opening(&self.cluster, &self.directory, name, &voters, 1, Some(cache_bytes))
    }

    /// Waits until a helper's replicas have all records.
    pub async fn reach(&self, helper: &Helper) -> Fallible<Value> {
        helper.ask(json!({ "do": "reach", "index": self.index, "ms": FOLLOW_MAX.as_millis() as u64 })).await
    }
}

/// A request to a helper to open replicas: on disk with a cache of this size, or in memory with the smallest cache.
pub fn opening(
    cluster: &Cluster,
    directory: &Path,
    name: &str,
    upstreams: &[&str],
    count: usize,
    cache_bytes: Option<u64>,
) -> Value {
    let upstreams: Vec<_> = upstreams.iter().map(|name| cluster.node(name).advertise).collect();
    json!({ "do": "open", "with": {
        "authority": cluster.place("ca"),
        "name": name,
        "directory": directory.join(format!("{name}.data")),
        "upstreams": upstreams,
        "count": count,
        "in_memory": cache_bytes.is_none(),
        "cache_bytes": cache_bytes.unwrap_or(0),
    } })
}
