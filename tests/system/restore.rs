//! `cinnabar cluster restore` with real processes: empty voters continue from a backup, and replicas that were ahead of
//! it follow after the authority has signed the new history.

use std::fs;
use std::time::Duration;

use cinnabar_kv_api::{Client, ClientConfig, History, SignedHistory, Target, VOTER_ROLES};
use cinnabar_runtime::{Env, Tls, TlsFiles};
use serde_json::Value;

use cinnabar_harness::cluster::{Cluster, NODE_MAX};
use cinnabar_harness::deadline::eventually;

/// Number of writes after the backup.
const LOST: usize = 12;

/// Does the authority's work after it accepted the new store: signs the history, and writes the signature into the
/// store.
fn sign_history(cluster: &Cluster, restored: &Value, number: u64) {
    let status = cluster.status("voter1").unwrap();
    let bytes = |value: &Value| hex::decode(value.as_str().unwrap()).unwrap();
    let files = cluster.credentials("authority", &format!("a{number}"));
    let files = TlsFiles { ca: files.ca, cert: files.cert, key: files.key };
    let env = Env::system();
    let tls = Tls::load_client(&files, env.clock.clone()).unwrap();
    let history = History {
        cluster: tls.identity().cluster.clone(),
        number,
        replaced: restored["replaced"].as_str().unwrap().parse().unwrap(),
        store_id: restored["store_id"].as_str().unwrap().parse().unwrap(),
        index: status["applied_index"].as_u64().unwrap(),
        chain_head: bytes(&status["chain_head"])[..].try_into().unwrap(),
        state_hash: bytes(&status["state_hash"])[..].try_into().unwrap(),
        unix_ms: env.clock.unix_ms(),
    };
    let signed = SignedHistory::sign(&tls, &history).unwrap();
    let addresses = vec![cluster.node("voter1").advertise.to_string()];
    let publish = async {
        let target = Target::Tcp { addresses, tls, roles: VOTER_ROLES };
        let client = Client::new(ClientConfig { target, env, deadline: Duration::from_secs(10) }).unwrap();
        client.publish_history(&signed).await.unwrap();
    };
    tokio::runtime::Runtime::new().unwrap().block_on(publish);
}

/// Restores the backup to emptied voters; returns the command's output.
fn restore(cluster: &mut Cluster, backup: &str) -> Value {
    let voters = cluster.names_of(true);
    for name in &voters {
        cluster.kill_9(name);
        fs::remove_dir_all(&cluster.node(name).data).unwrap();
    }
    for name in &voters {
        cluster.launch(name);
    }
    let addresses = cluster.voter_addresses().iter().map(ToString::to_string).collect::<Vec<_>>();
    let command = ["cluster", "restore", backup].into_iter().chain(addresses.iter().map(String::as_str));
    let restored = cluster.operate("voter1", command.clone()).unwrap();
    assert!(restored["next"].as_str().unwrap().contains("follow_store"), "{restored}");
    assert_eq!(cluster.operate("voter1", command).unwrap(), restored, "repeated");
    assert_eq!(cluster.status("voter3").unwrap()["store_id"], restored["store_id"]);
    restored
}

fn put_lost(cluster: &Cluster) {
    for n in 0..LOST {
        cluster.operate("voter1", ["kv", "put", &format!("operator/lost{n}"), "1"]).unwrap();
    }
}

#[test]
fn replicas_that_were_ahead_of_the_backup_follow_the_restored_store() {
    let mut cluster = Cluster::running(3, 15);
    cluster.operate("voter1", ["kv", "put", "operator/kept", "1"]).unwrap();
    let backup = cluster.place("store.backup").display().to_string();
    cluster.operate("voter1", ["kv", "backup", "--out", &backup]).unwrap();
    put_lost(&cluster);
    cluster.add_replica("relay", &["voter1", "voter2", "voter3"]);
    cluster.add_replica("leaf", &["relay"]);
    cluster.await_same();

    // The second time the replicas' logs begin with a snapshot that is older than the backup.
    for number in 1..=2 {
        let restored = restore(&mut cluster, &backup);
        // Without the authority's signature no replica gives up its records.
        assert_eq!(cluster.get_local("leaf", "operator/lost0").unwrap()["value"], "1");
        if number == 1 {
            put_lost(&cluster);
        }
        sign_history(&cluster, &restored, number);
        for name in ["relay", "leaf"] {
            eventually(NODE_MAX, &format!("{name} follows"), || {
                (cluster.status(name).ok()?["store_id"] == restored["store_id"]).then_some(())
            });
        }
        cluster.operate("voter1", ["kv", "put", "operator/new", "2"]).unwrap();
        cluster.await_same();
        assert_eq!(cluster.get_local("leaf", "operator/new").unwrap()["value"], "2");
        assert_eq!(cluster.get_local("leaf", "operator/kept").unwrap()["value"], "1");
    }
}
