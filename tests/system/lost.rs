//! Directories with which a node must not start: a voter's without its log, and a replica's that a newer version wrote.

use std::fs;

use cinnabar_kv::files::{with_checksum, without_checksum};
use cinnabar_kv::store::{Engine, SledEngine};

use cinnabar_harness::cluster::{Cluster, NODE_MAX};

/// Starts a node that must refuse to start with this message.
fn refuses(cluster: &mut Cluster, name: &str, words: &str) {
    cluster.launch(name);
    cluster.child(name).await_line(words, NODE_MAX);
    let ended = cluster.child(name).wait(NODE_MAX).expect("it ends");
    assert_eq!(ended.code(), Some(1));
    cluster.kill_9(name);
}

#[test]
fn a_voter_without_its_log_does_not_start_and_comes_back_under_a_new_id() {
    let mut cluster = Cluster::running(3, 43);
    let leader = cluster.await_leader(None);
    let lost = cluster.names_of(true).into_iter().find(|name| *name != leader).unwrap();
    cluster.operate(&leader, ["kv", "put", "operator/a", "1"]).unwrap();
    assert_eq!(cluster.stop(&lost), Some(0));
    let data = cluster.node(&lost).data.clone();
    fs::remove_dir_all(data.join("log")).unwrap();
    // Twice: a refused start must leave nothing that the next start would accept as a log.
    for _ in 0..2 {
        refuses(&mut cluster, &lost, "could vote twice");
    }
    // The steps in docs/troubleshooting.md.
    cluster.operate(&leader, ["cluster", "remove-voter", &lost]).unwrap();
    fs::remove_dir_all(&data).unwrap();
    cluster.start(&lost);
    let address = cluster.node(&lost).advertise.to_string();
    // The empty voter is the first server in the list.
    cluster.operate(&leader, ["cluster", "add-voter", &address, "--server", &address]).unwrap();
    cluster.await_answer(&lost, "/readyz", 200);
    cluster.await_same();
    assert!(cluster.status(&lost).unwrap()["node_id"].as_u64() > Some(5));
}

#[test]
fn a_replica_on_a_state_of_a_newer_format_does_not_start_and_keeps_it() {
    let mut cluster = Cluster::running(1, 47);
    cluster.operate("voter1", ["kv", "put", "operator/a", "1"]).unwrap();
    cluster.add_replica("replica", &["voter1"]);
    cluster.await_answer("replica", "/readyz", 200);
    cluster.await_same();
    assert_eq!(cluster.stop("replica"), Some(0));
    let state = cluster.node("replica").data.join("state");
    let tree = state.join(fs::read_to_string(state.join("CURRENT")).unwrap().trim());
    // docs/formats.md, "Manifest": it begins with its format and ends with a checksum.
    let set_format = |format: u8| {
        let engine = SledEngine::open(&tree).unwrap();
        let mut point = without_checksum(&engine.get(b"m").unwrap().unwrap()).unwrap().to_vec();
        let before = std::mem::replace(&mut point[0], format);
        engine.commit(vec![(b"m".to_vec(), Some(with_checksum(&point)))]).unwrap();
        engine.make_durable().unwrap();
        before
    };
    let ours = set_format(u8::MAX);
    refuses(&mut cluster, "replica", "upgrade this node");
    assert_eq!(set_format(ours), u8::MAX, "the state is another");
    cluster.start("replica");
    cluster.await_same();
}
