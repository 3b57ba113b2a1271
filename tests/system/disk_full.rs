//! Full disks: writes are refused with a clear message, reads continue, and no acknowledged write is lost.
//!
//! The disks are small file systems in memory, mounted at each voter's directory. Mounting needs root: without it these
//! tests print SKIPPED, which is no pass.

use std::fs;
use std::time::Duration;

use crate::run::Run;
use cinnabar_harness::cluster::{Cluster, NODE_MAX};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::disk::Disk;
use cinnabar_harness::load::Mix;
use cinnabar_harness::process::skipped;
use cinnabar_harness::scale::seed;

/// First size of the disks. A voter refuses writes below 64 MiB of free space, so half of this can be filled.
const SMALL: &str = "128m";
/// Size after the operator added space.
const LARGE: &str = "512m";
/// Exit code of a process whose disk failed.
const EXIT_DISK: i32 = 74;
/// Maximum time until clients have filled the disks.
const FILL_MAX: Duration = Duration::from_secs(180);

const MIX: Mix = Mix {
    clients: 12,
    slots: 200,
    turnover: 60,
    sizes: &[100, 60 * 1024, 60 * 1024],
    pause: Duration::from_millis(10),
    deadline: Duration::from_secs(120),
    short_timeouts: true,
};

/// Three initialised voters on small disks; `None`, after a line with the reason, if nothing can be mounted.
fn on_small_disks(seed: u64) -> Option<(Cluster, Vec<Disk>)> {
    let mut cluster = Cluster::new(3, seed);
    let mut disks = Vec::new();
    for voter in cluster.names_of(true) {
        match Disk::mount(&cluster.node(&voter).data, SMALL) {
            Ok(disk) => disks.push(disk),
            Err(why) => {
                skipped(why);
                return None;
            }
        }
    }
    cluster.start_all();
    cluster.init();
    Some((cluster, disks))
}

fn await_health(cluster: &Cluster, name: &str, health: &str, bound: Duration) {
    eventually(bound, &format!("{name} {health}"), || (cluster.status(name).ok()?["health"] == health).then_some(()));
}

#[test]
fn full_disks_refuse_writes_with_a_clear_error_and_lose_none() {
    let seed = seed(51);
    let Some((cluster, disks)) = on_small_disks(seed) else { return };
    cluster.operate("voter1", ["kv", "put", "operator/key", "kept"]).unwrap();
    let mut run = Run::begin(cluster, MIX, &["voter1"], seed);
    let voters = run.cluster.names_of(true);
    // A full leader hands over while a majority has room. After that no voter accepts writes.
    let is_full = |name: &str| run.cluster.status(name).is_ok_and(|status| status["health"] == "disk-full");
    let leader = eventually(FILL_MAX, "the leader and another voter are full", || {
        let full: Vec<&String> = voters.iter().filter(|name| is_full(name.as_str())).collect();
        let leader = run.cluster.await_leader(None);
        (full.len() > 1 && full.contains(&&leader)).then_some(leader)
    });
    assert_eq!(run.cluster.metric(&leader, "cinnabar_disk_full"), Some(1.0));

    for name in &voters {
        let refused = run.cluster.operate(name, ["kv", "put", "operator/key", "more", "--timeout", "2"]).unwrap_err();
        assert_eq!(refused.code, Some(3), "{refused:?}");
        assert!(refused.stderr.contains("the disk is nearly full"), "{refused:?}");
        let read = run.cluster.operate(name, ["kv", "get", "operator/key", "--linearizable"]).unwrap();
        assert_eq!(read["value"], "kept");
        assert_eq!(run.cluster.get_local(name, "operator/key").unwrap()["value"], "kept");
    }

    disks.iter().for_each(|disk| disk.resize(LARGE));
    voters.iter().for_each(|name| await_health(&run.cluster, name, "ok", NODE_MAX));
    run.load.await_writes(50);
    for name in &voters {
        run.cluster.kill_9(name);
    }
    run.cluster.start_all();
    run.load.await_writes(50);
    run.evaluate("disks that were full");
}

#[test]
fn a_voter_whose_disk_fails_ends_and_comes_back_when_there_is_room() {
    let seed = seed(52);
    let Some((cluster, disks)) = on_small_disks(seed) else { return };
    let mix = Mix { sizes: &[1_000, 4_000], slots: 20, ..MIX };
    let mut run = Run::begin(cluster, mix, &["voter1"], seed);
    let leader = run.cluster.await_leader(None);
    let voters = run.cluster.names_of(true);
    for victim in [voters.iter().position(|name| *name != leader), voters.iter().position(|name| *name == leader)] {
        let place = victim.expect("a cluster of three has both");
        run.load.await_writes(50);
        let filler = disks[place].fill();
        let ended = run.cluster.child(&voters[place]).wait(FILL_MAX).expect("a voter without a disk ends");
        assert_eq!(ended.code(), Some(EXIT_DISK));
        run.load.await_writes(50);
        fs::remove_file(filler).unwrap();
        run.cluster.kill_9(&voters[place]);
        run.cluster.start(&voters[place]);
        run.cluster.await_answer(&voters[place], "/readyz", 200);
    }
    run.evaluate("voters whose disks failed");
}
