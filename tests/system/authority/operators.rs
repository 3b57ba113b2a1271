//! Operators' changes while the authority runs: tokens for programs without a certificate, larger inventory and schema
//! files.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value as Json;

use super::fixture::{Fixture, INVENTORY};
use super::machines::Machine;
use cinnabar_harness::process::Failed;

/// Default number of rows in a page.
const PAGE: usize = 20;

/// Writes a token to a file.
fn keep(fixture: &Fixture, name: &str, made: &Json) -> PathBuf {
    let path = fixture.directory.join(name);
    fs::write(&path, made["token"].as_str().unwrap()).unwrap();
    path
}

/// The error of a call that must be refused: its exit code and the problem's code.
fn refused(result: Result<String, Failed>) -> (Option<i32>, String) {
    let failed = result.expect_err("it must be refused");
    let output: Json =
        serde_json::from_str(&failed.stderr).unwrap_or_else(|error| panic!("{error}: {}", failed.stderr));
    (failed.code, output["error"]["code"].as_str().unwrap().to_owned())
}

/// A program acts with its token, for the operator who created it, until the token is revoked.
pub fn tokens(fixture: &Fixture) {
    let made = fixture.operate(&["token", "create", "--operator", "--name", "nightly"]).unwrap();
    let (id, text) = (made["id"].as_str().unwrap(), made["token"].as_str().unwrap());
    let ours = keep(fixture, "nightly.token", &made);
    let ask = |args: &[&str], token: &Path| fixture.ask_as_customer(&[args, &["-o", "json"]].concat(), token);
    let listed: Json = serde_json::from_str(&ask(&["machine", "list"], &ours).unwrap()).unwrap();
    assert_eq!(listed["machines"].as_array().unwrap().len(), 4);
    ask(&["zone", "add", "night", "--domain", "night.example"], &ours).unwrap();
    assert!(fixture.record("zone/night").is_some());
    // It may not create another token, which would outlive it.
    for call in [&["token", "create", "--operator", "--name", "more"][..], &["token", "create", "--zone", "night"]] {
        assert_eq!(refused(ask(call, &ours)), (Some(4), "forbidden".to_owned()), "{call:?}");
    }

    // A zone's token may make none of these calls.
    let zone = keep(fixture, "night.token", &fixture.operate(&["token", "create", "--zone", "night"]).unwrap());
    let calls: [&[&str]; 5] = [
        &["machine", "list"],
        &["zone", "add", "other", "--domain", "other.example"],
        &["token", "create", "--operator", "--name", "more"],
        &["token", "list", "--operator"],
        &["token", "revoke", "--operator", id],
    ];
    for call in calls {
        assert_eq!(refused(ask(call, &zone)), (Some(4), "forbidden".to_owned()), "{call:?}");
    }
    assert!(fixture.record("zone/other").is_none());

    let tokens = fixture.operate(&["token", "list", "--operator"]).unwrap();
    let tokens = tokens["tokens"].as_array().unwrap();
    assert_eq!((tokens.len(), tokens[0]["id"].as_str(), tokens[0]["name"].as_str()), (1, Some(id), Some("nightly")));
    assert_eq!(refused(ask(&["token", "revoke", "--zone", "night", id], &ours)), (Some(5), "not-found".to_owned()));
    fixture.operate(&["token", "revoke", "--operator", id]).unwrap();
    for call in calls {
        assert_eq!(refused(ask(call, &ours)), (Some(4), "unauthenticated".to_owned()), "{call:?}");
    }
    assert_eq!(fixture.operate(&["token", "list", "--operator"]).unwrap()["tokens"], serde_json::json!([]));
    ask(&["zone", "show", "night"], &zone).unwrap();

    who_did_what(fixture, id);
    let log = fs::read_to_string(fixture.directory.join("authority.log")).unwrap();
    let answered = |line: &str| {
        ["answered", "127.0.0.1:", "night", &format!("operator carol by token {id} (nightly)")]
            .iter()
            .all(|word| line.contains(word))
    };
    assert!(log.lines().any(answered), "no answer names its caller: {log}");
    for file in ["data/serve/audit.log", "authority.log"] {
        assert!(!fs::read_to_string(fixture.directory.join(file)).unwrap().contains(text), "{file} has the token");
    }
}

/// Checks a list that is longer than one page.
pub fn lists(fixture: &Fixture) {
    for n in 0..PAGE {
        fixture.operate(&["zone", "add", &format!("z{n:02}"), "--domain", &format!("z{n:02}.example")]).unwrap();
    }
    let all = fixture.operate(&["zone", "list"]).unwrap();
    let ids: BTreeSet<&str> =
        all["zones"].as_array().unwrap().iter().map(|zone| zone["id"].as_str().unwrap()).collect();
    assert!(ids.len() > PAGE && (0..PAGE).all(|n| ids.contains(format!("z{n:02}").as_str())), "{ids:?}");
}

/// The audit log names the operator of the certificate, and the program by its token's name.
fn who_did_what(fixture: &Fixture, id: &str) {
    let log = fs::read_to_string(fixture.directory.join("data/serve/audit.log")).unwrap();
    let lines: Vec<Json> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let acted = |action: &str| -> Vec<&str> {
        lines.iter().filter(|line| line["action"] == action).map(|line| line["actor"].as_str().unwrap()).collect()
    };
    assert_eq!(acted("add zone"), [format!("operator carol by token {id} (nightly)")], "{log}");
    for action in ["create operator token", "create token", "revoke operator token"] {
        assert_eq!(acted(action), ["operator carol"], "{action}: {log}");
    }
}

/// A new data center, and a set of standards that contains only this data center.
const MORE: &str = r#"
[[data_center]]
id = "waw"
country = "PL"
attributes = { region = ["EEUR"], standard = ["pci"] }
[[machine]]
id = "waw-1"
data_center = "waw"
"#;
const STANDARD: &str = "[labels.standard]\nmembers = [\"pci\"]\n";

/// The configuration in use: the schema in the store, the data centers, the machines.
fn in_use(fixture: &Fixture) -> [Json; 3] {
    [["schema", "show"], ["dc", "list"], ["machine", "list"]].map(|args| fixture.operate(&args).unwrap())
}

/// Additions to inventory and schema take effect after a SIGHUP. Files that do not parse, that do not fit each other or
/// that remove something change nothing. `machine` was enrolled before.
pub fn reload(fixture: &mut Fixture, machine: &Machine) {
    let check = |fixture: &Fixture, policy: &str| {
        let output = fixture.operate(&["policy", "check", policy]);
        output.map_err(|failed| refused(Err(failed)))
    };
    assert_eq!(check(fixture, "standard: pci").unwrap_err(), (Some(6), "unknown-label".to_owned()));
    let unknown = refused(fixture.operate(&["machine", "token", "waw-1"]).map(|output| output.to_string()));
    assert_eq!(unknown.1, "machine-unknown");
    write(fixture, &format!("{INVENTORY}{MORE}"), STANDARD);
    let output = fixture.reload();
    assert!(output.contains("INFO") && output.contains("were reloaded"), "{output}");
    let center = |center: &Json| center["id"] == "waw" && center["country"] == "PL";
    let [schema, centers, _] = in_use(fixture);
    assert_eq!((schema["version"].as_u64(), &schema["labels"]["standard"]["members"][0]), (Some(2), &"pci".into()));
    assert!(centers["data_centers"].as_array().unwrap().iter().any(center), "{centers}");

    let waw = Machine::enrol(fixture, "waw-1");
    assert!(waw.key(fixture).attributes().has("standard_pci", "1"));
    // The label takes effect when every machine's key has it.
    assert_eq!(check(fixture, "standard: pci").unwrap_err(), (Some(6), "not-issued-yet".to_owned()));
    assert!(machine.key(fixture).attributes().has("standard_pci", "0"));
    let held = check(fixture, "standard: pci").unwrap();
    assert_eq!(held["holders"]["data_centers"], serde_json::json!(["waw"]), "{held}");

    let before = in_use(fixture);
    let grown = "[labels.standard]\nmembers = [\"pci\", \"more\"]\n";
    let all = format!("{INVENTORY}{MORE}");
    for (inventory, schema, why) in [
        (all.as_str(), "", "standard"),
        (INVENTORY, "", "standard_pci"),
        (&all.replace("\"PL\"", "\"XX\""), grown, "XX"),
        (&all.replace("[[machine]]", "[[machine"), grown, "inventory.toml"),
        (&all, "[labels", "schema.toml"),
    ] {
        write(fixture, inventory, schema);
        let output = fixture.reload();
        assert!(output.contains("ERROR") && output.contains("not reloaded") && output.contains(why), "{why}: {output}");
        assert_eq!(in_use(fixture), before, "{why}");
    }
    write(fixture, &all, grown);
    assert!(fixture.reload().contains("were reloaded"), "a bad reload is in the way of a good one");
    assert_eq!(in_use(fixture)[0]["version"], 3);
    confirm(fixture, &all, grown);
}

/// Removes a country from a region: the attributes of a machine's keys change, so that an operator must confirm it.
fn confirm(fixture: &mut Fixture, inventory: &str, schema: &str) {
    write(fixture, &format!("{inventory}[regions]\nEU = [\"DE\", \"FR\", \"NL\"]\n"), schema);
    let output = fixture.reload();
    assert!(output.contains("not reloaded") && output.contains("waw-1 (region_EU)"), "{output}");
    let listed = fixture.operate(&["inventory", "reload", "--dry-run"]).unwrap();
    assert_eq!((&listed["taken"], &listed["machines"][0]["id"]), (&false.into(), &"waw-1".into()), "{listed}");
    let command = listed["rotation"].as_str().unwrap();
    assert!(command.starts_with("cinnabar rotate start"), "{listed}");
    // A restart does not apply the change either.
    fixture.kill_9();
    fixture.start();
    fixture.unseal();
    assert_eq!(fixture.operate(&["inventory", "reload", "--dry-run"]).unwrap(), listed);
    for args in [&["inventory", "reload"][..], &["inventory", "reload", "--confirm", "0011223344556677"]] {
        assert_eq!(refused(fixture.operate(args).map(|output| output.to_string())), (Some(5), "conflict".to_owned()));
    }
    let taken = fixture.operate(&["inventory", "reload", "--confirm", listed["confirm"].as_str().unwrap()]).unwrap();
    assert_eq!(taken["taken"], true);
    // The keys have the right attributes again: nothing needs a confirmation.
    write(fixture, inventory, schema);
    assert!(fixture.reload().contains("were reloaded"));
}

fn write(fixture: &Fixture, inventory: &str, schema: &str) {
    fs::write(fixture.directory.join("inventory.toml"), inventory).unwrap();
    fs::write(fixture.directory.join("schema.toml"), schema).unwrap();
}
