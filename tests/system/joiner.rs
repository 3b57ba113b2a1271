//! Nodes that join a store whose log does not begin at the first entry: a voter soon after a replica, when the snapshot
//! file is older than the position that the leader assumes for the voter; a replica whose upstream has no disk space
//! for a snapshot file; and a voter that is behind while the leader's disk fills up.

use std::time::Duration;

use cinnabar_harness::client::{Store, StoreRequest};
use cinnabar_harness::cluster::{Cluster, NODE_MAX, Wiring};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::disk::Disk;
use cinnabar_harness::history::Outcome;
use cinnabar_harness::process::skipped;
use cinnabar_harness::proxy::{Flow, Link};
use cinnabar_harness::scale::seed;

/// Maximum time until a segment of the log is full and another one is purged.
const SEGMENT_MAX: Duration = Duration::from_secs(300);
/// Two segments: a file from the time of one purge is still followed by the rest of the log after the next purge.
const LOG_KEEP: &str = "32MiB";
/// First size of a small disk.
const DISK: &str = "128m";
const WRITERS: usize = 16;
const VALUE_BYTES: usize = 60 * 1024;
const MIB: u64 = 1024 * 1024;
/// Enough free space for everything.
const ROOMY: u64 = 512 * MIB;
/// Enough free space for writes, but not for keeping data for members that are behind or join.
const SCARCE: u64 = 85 * MIB;

fn first_index(cluster: &Cluster, node: &str) -> Option<u64> {
    cluster.status(node).ok()?["first_log_index"].as_u64()
}

/// Writes until the leader has purged the entry with this index; returns the first remaining index.
fn write_until_purged(cluster: &Cluster, leader: &str, index: u64) -> u64 {
    write_until(cluster, leader, "a purged segment", || first_index(cluster, leader).filter(|first| *first > index))
}

/// Writes large values until `reached` returns a result.
fn write_until<T>(cluster: &Cluster, leader: &str, what: &str, mut reached: impl FnMut() -> Option<T>) -> T {
    let start = cluster.status(leader).unwrap()["applied_index"].as_u64().unwrap();
    let credentials = cluster.credentials("operator", &format!("writer-{start}"));
    let nodes = [cluster.node(leader).advertise];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let store = runtime.block_on(async { Store::over_tls(&nodes, &credentials, NODE_MAX) });
    let mut round = 0u64;
    eventually(SEGMENT_MAX, what, || {
        round += 1;
        let written = runtime.block_on(async {
            let mut writers = tokio::task::JoinSet::new();
            for writer in 0..WRITERS {
                let store = store.clone();
                writers.spawn(async move {
                    let value = Some([round, start].map(u64::to_le_bytes).concat().repeat(VALUE_BYTES / 16));
                    store.ask(&format!("operator/{writer}"), &StoreRequest::Write { expected: None, value }).await
                });
            }
            writers.join_all().await
        });
        assert!(written.iter().all(|outcome| matches!(outcome, Outcome::Written { .. })), "{written:?}");
        reached()
    })
}

/// Gives a voter a separate small disk; prints the reason if nothing can be mounted.
fn small_disk(cluster: &Cluster, voter: &str) -> Option<Disk> {
    let disk = Disk::mount(&cluster.node(voter).data, DISK).inspect_err(|why| skipped(why)).ok()?;
    disk.leave(ROOMY);
    Some(disk)
}

#[test]
fn a_voter_joins_soon_after_a_replica_took_its_copy() {
    let mut cluster = Cluster::new(3, seed(61));
    for voter in cluster.names_of(true) {
        cluster.set_env(&voter, "CINNABAR_LOG_KEEP_BYTES", LOG_KEEP);
    }
    cluster.start_all();
    let leader = cluster.init();
    let first = write_until_purged(&cluster, &leader, 1);
    cluster.add_replica("replica", &[&leader]);
    cluster.await_answer("replica", "/readyz", 200);
    eventually(NODE_MAX, "the replica's first copy", || {
        let installed = cluster.metric("replica", "cinnabar_replica_snapshots_total{result=\"installed\"}")?;
        (installed == 1.0).then_some(())
    });
    write_until_purged(&cluster, &leader, first);

    cluster.add_voter("voter4");
    let address = cluster.node("voter4").advertise.to_string();
    let added = cluster.operate(&leader, ["cluster", "add-voter", &address]).unwrap();
    assert_eq!(added["voters"].as_array().unwrap().len(), 4, "{added}");
    assert_eq!(cluster.status("voter4").unwrap()["role"], "voter");
    cluster.await_same();
}

#[test]
fn a_voter_without_room_for_a_snapshot_reports_it_and_continues() {
    let mut cluster = Cluster::new(1, seed(62));
    let Some(disk) = small_disk(&cluster, "voter1") else { return };
    cluster.set_env("voter1", "CINNABAR_LOG_KEEP_BYTES", "1MiB");
    cluster.start_all();
    cluster.init();
    write_until_purged(&cluster, "voter1", 1);
    disk.leave(SCARCE);
    cluster.add_replica("replica", &["voter1"]);
    cluster.child("replica").await_line("has no room for a snapshot", NODE_MAX);
    cluster.child("voter1").await_line("no snapshot is made for joining nodes", NODE_MAX);
    cluster.operate("voter1", ["kv", "put", "operator/key", "value"]).unwrap();
    assert_eq!(cluster.status("voter1").unwrap()["health"], "ok");
    disk.leave(ROOMY);
    cluster.await_answer("replica", "/readyz", 200);
    cluster.await_same();
}

#[test]
fn a_voter_that_lags_does_not_keep_the_log_on_a_disk_that_runs_full() {
    let mut cluster = Cluster::new(3, seed(63));
    let voters = cluster.names_of(true);
    let disks: Option<Vec<Disk>> = voters.iter().map(|voter| small_disk(&cluster, voter)).collect();
    let Some(disks) = disks else { return };
    voters.iter().for_each(|voter| cluster.set_env(voter, "CINNABAR_LOG_KEEP_BYTES", "1MiB"));
    cluster.start_all();
    let leader = cluster.init();
    let late = voters.iter().find(|voter| **voter != leader).unwrap();
    let Wiring::Mesh(mesh) = &cluster.wiring else { unreachable!("it was made with a mesh") };
    mesh.set(&leader, late, Link::Open { there: Flow::limited(20_000), back: Flow::PASS });
    let log_bytes = || cluster.metric(&leader, "cinnabar_log_size_bytes").filter(|bytes| *bytes > 34.0 * MIB as f64);
    write_until(&cluster, &leader, "a second segment", log_bytes);
    let disk = &disks[voters.iter().position(|voter| *voter == leader).unwrap()];
    disk.leave(SCARCE);
    let first = eventually(NODE_MAX, "a purged log", || first_index(&cluster, &leader).filter(|first| *first > 1));
    let applied = cluster.status(late).unwrap()["applied_index"].as_u64().unwrap();
    assert!(applied < first, "the log was kept until {late} had applied entry {applied}");
    // The voter needs a snapshot now, for which there must be space.
    disk.leave(ROOMY);
    cluster.heal();
    cluster.await_same();
}
