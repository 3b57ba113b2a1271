//! The commands that steer a rollout, while its leader is killed.

use std::fs;
use std::time::Duration;

use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::ports::Directory;

const BOUND: Duration = Duration::from_secs(60);
const VOTER: &str = "voter1";
const RELAY: &str = "relay";

#[test]
fn a_rollout_is_steered_by_hand_and_goes_on_after_a_crash_of_its_leader() {
    let mut cluster = Cluster::measured(1, Directory::new());
    cluster.add_replica(RELAY, &[VOTER]);
    let (table, plan) = (cluster.place("table.csv"), cluster.place("plan.toml"));
    fs::write(&table, "page,new\n").unwrap();
    let check = format!("[check]\nhttp = 'http://{}/livez'\nsilence = '1m'", cluster.node(RELAY).admin);
    let stages = "[[stage]]\nattributes.role = 'replica'\nbake = '1h'\n[[stage]]\nbake = '1ms'";
    fs::write(&plan, format!("{check}\n{stages}\n")).unwrap();
    cluster.operate(VOTER, ["namespace", "create", "shop"]).unwrap();
    for record in [format!("cluster/nodes/voter/{VOTER}"), format!("cluster/nodes/replica/{RELAY}")] {
        eventually(BOUND, &record, || cluster.get_local(VOTER, &record).ok());
    }
    let publish = ["kv", "publish", "shop", table.to_str().unwrap(), "--rollout", plan.to_str().unwrap(), "--detach"];
    cluster.operate(VOTER, publish).unwrap();
    let rollout = |cluster: &Cluster, command: &str| cluster.operate(VOTER, ["rollout", command, "shop"]).unwrap();
    let paused = rollout(&cluster, "pause");
    assert_eq!(paused["state"], "paused");

    cluster.restart(VOTER);
    eventually(BOUND, "the same pause", || {
        let status = cluster.operate(VOTER, ["rollout", "status", "shop"]).ok()?;
        (status["state"] == "paused" && status["index"] == paused["index"]).then_some(())
    });
    let resumed = rollout(&cluster, "resume");
    assert!(resumed["state"] == "rolling-out" && resumed["stages"][1]["state"] == "pending", "{resumed}");
    assert!(cluster.get_local(VOTER, "service/shop/page").is_err(), "the voter serves a stage that has not begun");
    assert_eq!(rollout(&cluster, "promote")["stages"][0]["state"], "done");
    // The restarted leader decides the last stage by itself.
    eventually(BOUND, "the commit", || (rollout(&cluster, "status")["state"] == "committed").then_some(()));
    assert_eq!(cluster.get_local(VOTER, "service/shop/page").unwrap()["value"], "new");
}
