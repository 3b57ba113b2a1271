//! Directories of nodes: another node's directory is refused, a damaged one is repaired or the error explains it. Also:
//! a replica leaves an upstream that has lost the cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cinnabar_harness::cluster::{Cluster, NODE_MAX};
use cinnabar_harness::deadline::eventually;

/// Exit code of a process with a wrong configuration.
const EXIT_CONFIG: i32 = 64;
/// Maximum time that a replica may stay with an upstream that is cut off, including the time to notice a write
/// elsewhere.
const CUT_OFF_MAX: Duration = Duration::from_secs(15);

/// Starts a node that must refuse to start; returns its exit code and its output.
fn refused(cluster: &mut Cluster, name: &str) -> (Option<i32>, String) {
    cluster.launch(name);
    let ended = cluster.child(name).wait(NODE_MAX).expect("it ends");
    let stderr = cluster.child(name).output();
    cluster.kill_9(name);
    (ended.code(), stderr)
}

/// A cluster of one voter with a record, and a replica with the same record.
fn voter_and_replica(seed: u64) -> Cluster {
    let mut cluster = Cluster::running(1, seed);
    cluster.operate("voter1", ["kv", "put", "operator/a", "1"]).unwrap();
    cluster.add_replica("relay", &["voter1"]);
    cluster.await_answer("relay", "/readyz", 200);
    cluster.await_same();
    cluster
}

#[test]
fn no_node_starts_on_the_directory_of_another() {
    let mut cluster = voter_and_replica(81);
    cluster.prepare("voter2", None);
    for name in ["relay", "voter1"] {
        assert_eq!(cluster.stop(name), Some(0));
    }
    for (name, owner, role) in
        [("relay", "voter1", "voter"), ("voter1", "relay", "replica"), ("voter2", "voter1", "voter")]
    {
        let data = cluster.node(owner).data.display().to_string();
        cluster.change_program(name, |program| {
            program.command.extend(["--set".into(), PathBuf::from(format!("data_dir={data}"))]);
        });
        let (code, stderr) = refused(&mut cluster, name);
        assert!(stderr.contains(&format!("{data} belongs to spiffe://test/{role}/{owner}")), "{stderr}");
        assert_eq!(code, Some(EXIT_CONFIG));
        cluster.change_program(name, |program| program.command.truncate(program.command.len() - 2));
    }
    for name in ["voter1", "relay"] {
        cluster.start(name);
    }
    cluster.await_answer("relay", "/readyz", 200);
}

/// The only file in a directory with this ending.
fn file_in(directory: &Path, ending: &str) -> PathBuf {
    let mut found = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    found
        .find(|path| path.to_str().unwrap().ends_with(ending))
        .unwrap_or_else(|| panic!("no {ending} in {directory:?}"))
}

fn damage(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle..].iter_mut().take(64).for_each(|byte| *byte ^= 0x5a);
    fs::write(path, bytes).unwrap();
}

#[test]
fn a_damaged_replica_repairs_itself_and_keeps_other_files() {
    let mut cluster = voter_and_replica(82);
    let data = cluster.node("relay").data.clone();
    // A file from enrolment in an edge node's directory, which is also a replica's directory.
    fs::write(data.join("trust.toml"), "kept").unwrap();
    let state = data.join("state");
    for (n, name) in ["CURRENT", "conf", "checkpoint", "log"].into_iter().enumerate() {
        assert_eq!(cluster.stop("relay"), Some(0));
        let path = match name {
            "CURRENT" => state.join(name),
            "conf" => state.join(fs::read_to_string(state.join("CURRENT")).unwrap().trim()).join(name),
            "checkpoint" => data.join(name),
            _ => file_in(&data.join("log"), ".log"),
        };
        damage(&path);
        cluster.operate("voter1", ["kv", "put", "operator/a", name]).unwrap();
        cluster.start("relay");
        cluster.await_answer("relay", "/readyz", 200);
        cluster.await_same();
        let stderr = cluster.child("relay").output();
        assert!(stderr.contains("damaged") && stderr.contains(data.to_str().unwrap()), "{n} {name}: {stderr}");
        assert_eq!(cluster.get_local("relay", "operator/a").unwrap()["value"], name);
    }
    assert_eq!(fs::read(data.join("trust.toml")).unwrap(), b"kept");
}

#[test]
fn a_damaged_voter_names_the_file_and_the_remedy() {
    let mut cluster = voter_and_replica(83);
    let data = cluster.node("voter1").data.clone();
    assert_eq!(cluster.stop("voter1"), Some(0));
    for path in [data.join("node"), data.join("state").join("CURRENT")] {
        let kept = fs::read(&path).unwrap();
        // More bytes than the file had.
        fs::write(&path, [0xff; 2048]).unwrap();
        let (code, stderr) = refused(&mut cluster, "voter1");
        let named = if path.ends_with("node") { path.clone() } else { data.join("state") };
        assert!(stderr.contains(&format!("{}: damaged", named.display())), "{stderr}");
        assert!(stderr.contains("cluster remove-voter") && stderr.contains("A damaged voter"), "{stderr}");
        assert!(stderr.contains("without one, keep the directory"), "it is the only voter: {stderr}");
        assert_eq!(code, Some(1));
        fs::write(&path, kept).unwrap();
    }
    let (node, owner) = (fs::read(data.join("node")).unwrap(), fs::read(data.join("owner")).unwrap());
    fs::remove_file(data.join("node")).unwrap();
    fs::remove_file(data.join("owner")).unwrap();
    let (code, stderr) = refused(&mut cluster, "voter1");
    assert!(code == Some(EXIT_CONFIG) && stderr.contains("holds a store, but no file `node`"), "{stderr}");
    fs::write(data.join("node"), node).unwrap();
    cluster.start("voter1");
    assert_eq!(fs::read(data.join("owner")).unwrap(), owner, "the owner file is written again");
    cluster.await_leader(None);
}

#[test]
fn a_replica_leaves_a_voter_that_has_lost_the_cluster() {
    let mut cluster = Cluster::running(3, 84);
    let leader = cluster.await_leader(None);
    let others: Vec<String> = cluster.names_of(true).into_iter().filter(|name| *name != leader).collect();
    let lost = others[0].clone();
    cluster.add_replica("relay", &[&lost, &others[1]]);
    cluster.await_answer("relay", "/readyz", 200);
    // The voter answers the replica as before, but receives nothing from the other voters.
    cluster.cut(&lost, &leader);
    cluster.cut(&lost, &others[1]);
    let written = cluster.operate(&leader, ["kv", "put", "operator/a", "new"]).unwrap()["index"].as_u64().unwrap();
    eventually(CUT_OFF_MAX, "the replica follows another", || {
        (cluster.status("relay").ok()?["applied_index"].as_u64()? >= written).then_some(())
    });
    let stderr = cluster.child("relay").output();
    assert!(stderr.contains("cut off from the cluster"), "{stderr}");
}
