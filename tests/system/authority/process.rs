//! The authority as a process: its first records in an empty store, unsealing and resealing its keys, its start and
//! end.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use cinnabar_abe::seal::{PassphraseCost, RecipientInfo, SealedFile};

use super::rig::{INVENTORY, PASSPHRASE, Rig, Setup};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::process::skipped;

/// Maximum wait for something that happens every ten seconds.
const HEAD_MAX: Duration = Duration::from_secs(40);

#[test]
fn an_empty_store_gets_its_system_its_schema_and_heads_that_go_on() {
    let mut rig = Rig::running(41);
    for key in ["system/0000000001", "schema/0000000001"] {
        eventually(HEAD_MAX, key, || rig.record(key));
    }
    let first = eventually(HEAD_MAX, "a head", || rig.record("head"));
    eventually(HEAD_MAX, "another head", || rig.record("head").filter(|head| *head != first));
    let written = rig.ask("/readyz?verbose");
    assert!(written.body.contains("generation 1") && written.body.contains("sealed"), "{}", written.body);

    assert_eq!(rig.stop(), Some(0));
    rig.start();
    let status = rig.cluster.operate("voter1", ["kv", "get", "system/0000000002"]);
    assert!(status.is_err(), "a second start makes nothing new");
    rig.kill_9();
    rig.start();
    assert_eq!(rig.stop(), Some(0));
}

#[test]
fn the_system_keys_open_for_a_while_and_nothing_secret_is_left_anywhere() {
    let production = Setup { demo: false, inventory: INVENTORY, schema: Some("") };
    let mut rig = Rig::prepared_with(Cluster::running(1, 42), &production);
    rig.start();
    let status = rig.command(&["status"]).unwrap();
    assert_eq!((status["system_keys"].as_str(), status["mode"].as_str()), (Some("sealed"), Some("production")));
    let sealed = SealedFile::from_bytes(&fs::read(rig.folder.join("data/issuer/system.1.sealed")).unwrap()).unwrap();
    assert_eq!(
        sealed.recipients().next(),
        Some(RecipientInfo::Passphrase(PassphraseCost::USUAL)),
        "the cost in production"
    );
    let file = rig.passphrase();
    let opened = rig.command(&["unseal", "--for", "5s", "--passphrase-file", &file]).unwrap();
    assert_eq!(opened["system_keys"], "unsealed");
    eventually(Duration::from_secs(60), "the keys are sealed again", || {
        (rig.command(&["status"]).unwrap()["system_keys"] == "sealed").then_some(())
    });
    rig.command(&["unseal", "--passphrase-file", &file]).unwrap();
    assert_eq!(rig.command(&["reseal"]).unwrap()["system_keys"], "sealed");

    let wrong = rig.folder.join("wrong");
    fs::copy(&file, &wrong).unwrap();
    fs::write(&wrong, "another-passphrase").unwrap();
    let refused = rig.command(&["unseal", "--passphrase-file", wrong.to_str().unwrap()]).unwrap_err();
    assert!(refused.told.contains("does not open"), "{refused:?}");
    let refused = rig.command(&["unseal", "--for", "9h", "--passphrase-file", &file]).unwrap_err();
    assert!(refused.told.contains("cannot unseal"), "{refused:?}");

    let metrics = rig.ask("/metrics").body;
    well_formed(&metrics);
    well_formed(&rig.cluster.ask("voter1", "/metrics").unwrap().body);
    assert_eq!(rig.stop(), Some(0));
    let verified = rig.command(&["audit-verify"]).unwrap();
    let log = fs::read_to_string(rig.folder.join("data/issuer/audit.log")).unwrap();
    assert_eq!(verified["cluster"], "test");
    assert!(log.contains("unseal") && log.contains("reseal"), "{log}");
    for (what, text) in [
        ("the audit log", log),
        ("the log", fs::read_to_string(rig.folder.join("authority.log")).unwrap()),
        ("the issuer's log", fs::read_to_string(rig.folder.join("issuer.log")).unwrap()),
        ("the metrics", metrics),
    ] {
        assert!(!text.contains(PASSPHRASE), "{what} has the passphrase");
    }
    let folders = ["data/issuer", "data/serve"].map(|folder| fs::read_dir(rig.folder.join(folder)).unwrap());
    for entry in folders.into_iter().flatten() {
        let bytes = fs::read(entry.unwrap().path()).unwrap();
        assert!(!bytes.windows(PASSPHRASE.len()).any(|part| part == PASSPHRASE.as_bytes()));
        assert!(!bytes.windows(11).any(|part| part == b"PRIVATE KEY"));
    }
    let refused = rig.command(&["status"]).unwrap_err();
    assert_eq!(refused.code, Some(3), "{refused:?}");
}

/// Checks that every metric has a help text, that the certificate's end is among the metrics, and that Prometheus's own
/// checker, if it is installed, reports no problem.
fn well_formed(metrics: &str) {
    for line in metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        let name = line.split(' ').next().unwrap();
        assert!(metrics.contains(&format!("# HELP {name} ")), "{name} is not described");
    }
    assert!(metrics.contains("\ncinnabar_tls_certificate_not_after_unix_seconds "), "counted before anybody listened");
    let Ok(mut child) = Command::new("promtool").args(["check", "metrics"]).stdin(Stdio::piped()).spawn() else {
        skipped("promtool is not here");
        return;
    };
    child.stdin.take().unwrap().write_all(metrics.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "promtool refuses the metrics");
}
