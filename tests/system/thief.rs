//! A thief copies the disks and sealing keys of real machines, and reads every file of every node and a backup.
//!
//! Source: docs/threat-model.md#what-a-thief-opens.

use std::fs;
use std::path::PathBuf;

use cinnabar_edge::identity::{KeyFile, Sealing};
use cinnabar_harness::cluster::CLUSTER;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::edge::{EdgeFixture, READY_MAX, ZONE};
use cinnabar_harness::process::Failed;
use cinnabar_runtime::Env;
use cinnabar_thief::{Names, Thief, check};
use serde_json::Value;

/// Gives a thief the attribute keys in a machine's files; returns their number.
fn steal(fixture: &EdgeFixture, thief: &mut Thief, id: &str) -> usize {
    let sealing = Sealing::load(&fixture.sealing_key(id)).unwrap();
    let file = KeyFile::new(&fixture.edge(id).dir.join("data"), sealing, Env::system().rng);
    let keys = file.load(&CLUSTER.parse().unwrap()).unwrap_or_default();
    let count = keys.len();
    keys.into_values().for_each(|key| thief.take_key(key));
    count
}

fn thief_at(fixture: &EdgeFixture, id: &str) -> Thief {
    let mut thief = Thief::new(CLUSTER.parse().unwrap());
    eventually(READY_MAX, "the machine has a key on its disk", || (steal(fixture, &mut thief, id) > 0).then_some(()));
    thief
}

fn backup(fixture: &EdgeFixture) -> PathBuf {
    fixture.core.directory.join("stolen.backup")
}

fn opened(fixture: &EdgeFixture, thief: &mut Thief) -> Names {
    thief.read_files(fixture.core.cluster.directory().path());
    thief.read_files(&backup(fixture));
    fixture.edges.iter().for_each(|edge| thief.read_files(&edge.dir));
    thief.opened()
}

fn fingerprint(shown: &Value) -> String {
    shown["key_fingerprint"].as_str().unwrap().to_owned()
}

fn upload(fixture: &EdgeFixture, name: &str, more: &[&str]) -> Result<Value, Failed> {
    let (certificate, key) = fixture.certificate(name, &[&format!("{name}.shop.example")], false);
    let args = ["cert", "add", ZONE, "--certificate", &certificate, "--key-file", &key, "--policy", "region: EU"];
    fixture.customer(&[&args[..], &["--acknowledge", "few-holders"], more].concat())
}

fn reported(fixture: &EdgeFixture) -> Names {
    let listed = fixture.core.operate(&["rotate", "report"]).unwrap();
    listed["keys"].as_array().unwrap().iter().map(fingerprint).collect()
}

/// The issuer's file with the first system secret key, and a copy of it.
fn first_key(fixture: &EdgeFixture) -> [PathBuf; 2] {
    ["data/issuer/system.1.sealed", "system.1.backup"].map(|name| fixture.core.directory.join(name))
}

/// Makes backups of the store and of the first system secret key; returns the first.
fn back_up(fixture: &EdgeFixture) -> String {
    let (file, [key, copy]) = (fixture.core.directory.join("early.backup").display().to_string(), first_key(fixture));
    fixture.core.cluster.operate("voter1", ["kv", "backup", "--out", &file]).unwrap();
    fs::copy(key, copy).unwrap();
    file
}

/// Restores a backup from before the restriction and the rotation, which has the certificate `old`.
fn restore_across_the_switch(fixture: &mut EdgeFixture, file: &str, old: &Value) {
    let [key, copy] = first_key(fixture);
    eventually(READY_MAX, "the old secret key is destroyed", || (!key.exists()).then_some(()));
    fixture.core.cluster.stop("voter1");
    fs::remove_dir_all(&fixture.core.cluster.node("voter1").data).unwrap();
    fixture.core.cluster.launch("voter1");
    let core = &fixture.core;
    let (voter, authority) = (core.cluster.node("voter1").advertise.to_string(), core.listen.to_string());
    let command = ["cluster", "restore", file, &voter, "--wait", "0", "--authority", &authority];
    let refused = core.cluster.operate("voter1", command).unwrap_err();
    assert!(refused.stderr.contains("secret key of generation 1"), "{refused}");
    fs::copy(copy, key).unwrap();
    core.unseal();
    let taken = core.cluster.operate("voter1", command).unwrap();
    assert!(taken["written_back"]["generation"] == 2 && taken["written_back"]["restriction"].is_string(), "{taken}");
    eventually(READY_MAX, "the keys are wrapped again", || {
        let status = core.operate(&["rotate", "status"]).ok()?;
        let keys = &status["rotation"]["customer_keys"];
        (status["generation"] == 2 && keys["done"] == keys["of"] && keys["of"] != 0).then_some(())
    });
    let name = format!("cert/{ZONE}/{}", old["id"].as_str().unwrap());
    let record = core.record(&name).unwrap();
    // A holder, and a machine in the restricted place.
    for edge in ["fra", "cdg"].map(|id| fixture.edge(id)) {
        eventually(READY_MAX, &format!("{} serves from the restored store", edge.id), || {
            edge.record(&name).filter(|there| there[..] == record[..])?;
            fixture.visitor().forgetful().visit("old.shop.example", edge.visitors).ok()
        });
    }
}

#[test]
fn stolen_files_open_only_what_is_reported_as_exposed() {
    let mut fixture = EdgeFixture::running(131, &["fra", "ams", "cdg"]);
    let [old, deleted] = ["old", "deleted"].map(|name| upload(&fixture, name, &[]).unwrap());
    fixture.customer(&["cert", "rm", ZONE, deleted["id"].as_str().unwrap()]).unwrap();
    let [mut revoked, mut restricted] = ["ams", "cdg"].map(|id| thief_at(&fixture, id));

    fixture.core.operate(&["machine", "revoke", "ams-1", "--reason", "stolen"]).unwrap();
    let refused = upload(&fixture, "refused", &[]).unwrap_err();
    assert!(refused.stderr.contains("rotation-required"), "{refused}");
    let risked = upload(&fixture, "risked", &["--acknowledge", "revoked-machine"]).unwrap();
    let exposed: Names = [&old, &deleted, &risked].map(fingerprint).into();
    assert_eq!(opened(&fixture, &mut revoked), exposed);
    assert_eq!(reported(&fixture), exposed);

    let early = back_up(&fixture);
    let restriction = "(not country: FR) and (not country: ES)";
    fixture.core.operate(&["restrict", restriction, "--acknowledge", "few-holders"]).unwrap();
    fixture.core.operate(&["rotate", "start", "--because-of", "ams-1"]).unwrap();
    eventually(READY_MAX * 2, "the rotation has ended, and the restriction is finished", || {
        let status = fixture.core.operate(&["rotate", "status"]).ok()?;
        (status["rotation"]["state"] == "ended" && status["restriction"]["finished"] == true).then_some(())
    });
    let new = fingerprint(&upload(&fixture, "new", &[]).unwrap());
    fixture.core.cluster.operate("voter1", ["kv", "backup", "--out", backup(&fixture).to_str().unwrap()]).unwrap();
    // Logs are purged, so the thief must find records without them.
    for files in [backup(&fixture), fixture.core.cluster.node("voter1").data.join("state")] {
        let mut reader = Thief::new(CLUSTER.parse().unwrap());
        eventually(READY_MAX, "the thief finds the record in a backup, and in a state", || {
            reader.read_files(&files);
            reader.seen().contains(&new).then_some(())
        });
    }
    // The revoked machine ran all the time, with its identity.
    steal(&fixture, &mut revoked, "ams");
    for thief in [&mut revoked, &mut restricted] {
        check(&opened(&fixture, thief), &reported(&fixture), &[new.clone()].into()).unwrap();
        assert!(thief.seen().contains(&new) && thief.opened() == exposed);
    }

    let voters = fixture.core.cluster.voter_addresses();
    fixture.join("mad", &voters);
    fixture.edge_mut("mad").launch();
    for id in ["cdg", "mad"] {
        assert_eq!(opened(&fixture, &mut thief_at(&fixture, id)), Names::new(), "{id}");
    }
    assert!(opened(&fixture, &mut thief_at(&fixture, "fra")).contains(&new), "a holder's files open it");

    restore_across_the_switch(&mut fixture, &early, &old);
    assert_eq!(opened(&fixture, &mut revoked), exposed);
    assert!(reported(&fixture).is_superset(&exposed));
}
