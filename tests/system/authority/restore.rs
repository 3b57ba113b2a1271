//! A store that was restored from a backup: the authority notices this, waits for its operator, and writes again the
//! changes that the restore has undone.

use std::fs;
use std::net::TcpStream;
use std::time::Duration;

use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::{Enrolled, History, Machine as MachineRecord, Revoked, Token};
use serde_json::{Value as Json, json};

use super::fixture::{Fixture, READY_MAX};
use super::machines::Machine;
use super::revoked::{await_refused, stolen};
use super::upload::{Customer, certificate, customer, find, read};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::process::Failed;

/// Maximum time for the authority to notice another store.
const NOTICE_MAX: Duration = Duration::from_secs(30);

/// Stores a certificate for one name.
fn upload(fixture: &Fixture, us: &Customer, host: &str) -> Result<String, Failed> {
    let (cert, key, _) = certificate(fixture, &[host], host);
    let args = ["cert", "add", "shop", "--certificate", &cert, "--key-file", &key, "--acknowledge", "few-holders"];
    // A machine is revoked, and no rotation follows.
    fixture.ask_as_customer(&[&args[..], &["--acknowledge", "revoked-machine"]].concat(), &us.token)
}

/// Restores the store; without `with_authority` the authority is not informed yet.
fn restore(fixture: &Fixture, backup: &str, with_authority: bool) -> Json {
    let (voter, authority) = (fixture.cluster.node("voter1").advertise.to_string(), fixture.listen.to_string());
    // These machines have no edge node that would follow the store.
    let command = ["cluster", "restore", backup, &voter, "--wait", "0"];
    let authority = with_authority.then_some(["--authority", &authority]).into_iter().flatten();
    fixture.cluster.operate("voter1", command.into_iter().chain(authority)).unwrap()
}

fn wipe_voter(fixture: &mut Fixture) {
    fixture.cluster.stop("voter1");
    fs::remove_dir_all(&fixture.cluster.node("voter1").data).unwrap();
    fixture.cluster.launch("voter1");
}

/// Waits until the authority has stored the revocation.
fn await_remembered(fixture: &Fixture, revoked: &str) {
    let guarded = fixture.directory.join("data/serve/store.json");
    eventually(READY_MAX, "the authority remembers the revocation", || {
        fs::read_to_string(&guarded).is_ok_and(|text| text.contains(revoked)).then_some(())
    });
}

/// Checks that the authority has noticed, and writes nothing before its operator's decision.
fn waits_for_its_operator(fixture: &Fixture, us: &Customer) {
    let output = || Some(fixture.ask("/readyz?verbose").body).filter(|body| body.contains("the store was replaced"));
    eventually(NOTICE_MAX, "the authority notices", output);
    let index = fixture.cluster.status("voter1").unwrap()["applied_index"].clone();
    let refused = upload(fixture, us, "early.shop.example").unwrap_err();
    assert!(refused.stderr.contains("restored from a backup"), "{refused:?}");
    assert_eq!(fixture.cluster.status("voter1").unwrap()["applied_index"], index, "nothing is written");
}

fn lost_names(taken: &serde_json::Value) -> Vec<&str> {
    taken["lost"].as_array().unwrap().iter().filter_map(|lost| lost["names"].as_str()).collect()
}

#[test]
fn a_restored_store_is_taken_by_an_operator_and_undoes_no_revocation() {
    let mut fixture = Fixture::prepared(Cluster::running(1, 67));
    fixture.start();
    fixture.unseal();
    let us = customer(&fixture);
    let machines = ["fra-1", "ams-1"].map(|id| Machine::enrol(&fixture, id));
    machines.iter().for_each(|machine| drop(machine.keys(&fixture).unwrap()));
    upload(&fixture, &us, "kept.shop.example").unwrap();
    let token = fixture.operate(&["token", "create", "--zone", "shop"]).unwrap();
    let backup = fixture.directory.join("store.backup").display().to_string();
    fixture.cluster.operate("voter1", ["kv", "backup", "--out", &backup]).unwrap();

    // Changes that the backup does not contain.
    fixture.operate(&["machine", "revoke", "ams-1", "--reason", "stolen"]).unwrap();
    fixture.operate(&["token", "revoke", "--zone", "shop", token["id"].as_str().unwrap()]).unwrap();
    fixture.cluster.operate("voter1", ["cluster", "revoke", "operator/bob"]).unwrap();
    let late = Machine::enrol(&fixture, "cdg-1");
    late.keys(&fixture).unwrap();
    let [fra, ams] = machines;
    let former = [stolen(fra, "first"), stolen(Machine::enrol(&fixture, "fra-1"), "second")];
    let machines = [Machine::enrol(&fixture, "fra-1"), ams];
    upload(&fixture, &us, "lost.shop.example").unwrap();
    await_remembered(&fixture, "operator/bob");

    wipe_voter(&mut fixture);
    restore(&fixture, &backup, false);

    // It waits for its operator, and answers nobody else; a restart does not change this.
    waits_for_its_operator(&fixture, &us);
    assert_eq!(fixture.stop(), Some(0));
    fixture.launch();
    eventually(READY_MAX, "the authority listens", || TcpStream::connect_timeout(&fixture.listen, NOTICE_MAX).ok());
    waits_for_its_operator(&fixture, &us);

    let taken = restore(&fixture, &backup, true);
    assert_eq!(taken["written_back"]["revoked_machines"], json!(["ams-1"]), "{taken}");
    assert_eq!(taken["written_back"]["revoked_certificates"], json!(["operator/bob"]), "{taken}");
    assert_eq!(taken["written_back"]["enrolled_machines"], json!(["cdg-1", "fra-1"]), "{taken}");
    assert_eq!(lost_names(&taken), ["lost.shop.example"], "{taken}");

    let fra = &machines[0];
    let id = |text: &str| text.parse().unwrap();
    assert_eq!(Some(read::<History>(&fixture, fra, &RecordKey::History).number), taken["number"].as_u64());
    assert!(fixture.record("cluster/history").is_some(), "relays are told, too");
    assert_eq!(read::<Revoked>(&fixture, fra, &RecordKey::Revoked(id("ams-1"))).reason, "stolen");
    read::<Enrolled>(&fixture, fra, &RecordKey::Enrolled(id("cdg-1")));
    assert_eq!(read::<MachineRecord>(&fixture, fra, &RecordKey::Machine(id("cdg-1"))).issued.len(), 1);
    let ended = RecordKey::Token(token["id"].as_str().unwrap().parse().unwrap());
    assert!(find::<Token>(&fixture, fra, &ended).is_none(), "a revoked token stays so");
    assert!(fixture.record("cluster/revoked/operator/bob").is_some(), "so does a revoked certificate");
    former.iter().chain([&machines[1]]).for_each(|machine| await_refused(&fixture, machine));

    // From here on it works as before, without a restart, and edge nodes can distinguish its records from those of the
    // old store.
    eventually(READY_MAX, "the authority is ready", || (fixture.ask("/readyz").status == 200).then_some(()));
    upload(&fixture, &us, "lost.shop.example").unwrap();
    let time_ms = |key: &RecordKey| {
        let name = key.to_string();
        fra.verifier.read_any(name.as_bytes(), &fixture.record(&name).unwrap()).unwrap().time_ms()
    };
    assert!(time_ms(&RecordKey::Sni("lost.shop.example".parse().unwrap())) > time_ms(&RecordKey::History));
    fixture.unseal();
    late.keys(&fixture).unwrap();
    assert!(machines[1].keys(&fixture).unwrap_err().contains("[machine-revoked]"));
    // The same command again changes nothing, and lists the steps that are still to be repeated.
    let again = restore(&fixture, &backup, true);
    assert_eq!((&again["number"], &again["lost"]), (&taken["number"], &json!([])), "{again}");
}
