//! The system that several parts measure: three voters with the records, loaded once, and their replicas.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::helper::Helper;
use cinnabar_harness::ports::Directory;
use cinnabar_harness::report::hundredths;
use cinnabar_kv_api::Client;
use serde_json::{Value, json};

use crate::data::{self, KEY_BYTES, VALUE_BYTES};
use crate::{Fallible, Plan};

/// Maximum wait for a replica to have all records.
pub const FOLLOW_MAX: Duration = Duration::from_secs(300);
/// Number of connections for writes at a steady rate.
const CONNECTIONS: usize = 4;

/// Three voters with the records, and their replicas.
pub struct World {
    pub cluster: Cluster,
    pub keys: u64,
    /// Log index of the last load.
    pub index: u64,
    pub directory: PathBuf,
}

impl World {
    /// Starts three voters and loads the records.
    pub async fn start(plan: &Plan, directory: &Path) -> Fallible<Self> {
        let directory = directory.join("world");
        fs::create_dir_all(&directory)?;
        let cluster = Cluster::measured(3, Directory::within(&directory));
        let written = data::load(&cluster, plan.keys, 0).await?;
        plan.progress(&format!(
            "load: {} records of {KEY_BYTES} + {VALUE_BYTES} B in {} s",
            plan.keys,
            hundredths(written.seconds)
        ));
        Ok(Self { cluster, keys: plan.keys, index: written.index, directory })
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
