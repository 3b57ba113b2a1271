//! The authority as a process: its first records in an empty store, unsealing and resealing its keys, its start and
//! end.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use cinnabar_abe::seal::{PassphraseCost, RecipientInfo, SealedFile};

use super::fixture::{Fixture, INVENTORY, PASSPHRASE, Setup};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::process::skipped;

/// Maximum wait for something that happens every ten seconds.
const HEAD_MAX: Duration = Duration::from_secs(40);

#[test]
fn an_empty_store_gets_its_system_its_schema_and_heads_that_go_on() {
    let mut fixture = Fixture::running(41);
    for key in ["system/0000000001", "schema/0000000001"] {
        eventually(HEAD_MAX, key, || fixture.record(key));
    }
    let first = eventually(HEAD_MAX, "a head", || fixture.record("head"));
    eventually(HEAD_MAX, "another head", || fixture.record("head").filter(|head| *head != first));
    let written = fixture.ask("/readyz?verbose");
    assert!(written.body.contains("generation 1") && written.body.contains("sealed"), "{}", written.body);

    assert_eq!(fixture.stop(), Some(0));
    fixture.start();
    let status = fixture.cluster.operate("voter1", ["kv", "get", "system/0000000002"]);
    assert!(status.is_err(), "a second start makes nothing new");
    fixture.kill_9();
    fixture.start();
    assert_eq!(fixture.stop(), Some(0));
}

#[test]
fn the_system_keys_open_for_a_while_and_nothing_secret_is_left_anywhere() {
    let production = Setup { demo: false, inventory: INVENTORY, schema: Some("") };
    let mut fixture = Fixture::prepared_with(Cluster::running(1, 42), &production);
    fixture.start();
    let status = fixture.command(&["status"]).unwrap();
    assert_eq!((status["system_keys"].as_str(), status["mode"].as_str()), (Some("sealed"), Some("production")));
    let sealed =
        SealedFile::from_bytes(&fs::read(fixture.directory.join("data/issuer/system.1.sealed")).unwrap()).unwrap();
    assert_eq!(
        sealed.recipients().next(),
        Some(RecipientInfo::Passphrase(PassphraseCost::USUAL)),
        "the cost in production"
    );
    let file = fixture.passphrase();
    let opened = fixture.command(&["unseal", "--for", "5s", "--passphrase-file", &file]).unwrap();
    assert_eq!(opened["system_keys"], "unsealed");
    eventually(Duration::from_secs(60), "the keys are sealed again", || {
        (fixture.command(&["status"]).unwrap()["system_keys"] == "sealed").then_some(())
    });
    fixture.command(&["unseal", "--passphrase-file", &file]).unwrap();
    assert_eq!(fixture.command(&["reseal"]).unwrap()["system_keys"], "sealed");

    let wrong = fixture.directory.join("wrong");
    fs::copy(&file, &wrong).unwrap();
    fs::write(&wrong, "another-passphrase").unwrap();
    let refused = fixture.command(&["unseal", "--passphrase-file", wrong.to_str().unwrap()]).unwrap_err();
    assert!(refused.stderr.contains("does not open"), "{refused:?}");
    let refused = fixture.command(&["unseal", "--for", "9h", "--passphrase-file", &file]).unwrap_err();
    assert!(refused.stderr.contains("cannot unseal"), "{refused:?}");

    let metrics = fixture.ask("/metrics").body;
    well_formed(&metrics);
    well_formed(&fixture.cluster.ask("voter1", "/metrics").unwrap().body);
    assert_eq!(fixture.stop(), Some(0));
    let verified = fixture.command(&["audit-verify"]).unwrap();
    let log = fs::read_to_string(fixture.directory.join("data/issuer/audit.log")).unwrap();
    assert_eq!(verified["cluster"], "test");
    assert!(log.contains("unseal") && log.contains("reseal"), "{log}");
    for (what, text) in [
        ("the audit log", log),
        ("the log", fs::read_to_string(fixture.directory.join("authority.log")).unwrap()),
        ("the issuer's log", fs::read_to_string(fixture.directory.join("issuer.log")).unwrap()),
        ("the metrics", metrics),
    ] {
        assert!(!text.contains(PASSPHRASE), "{what} has the passphrase");
    }
    let directories =
        ["data/issuer", "data/serve"].map(|directory| fs::read_dir(fixture.directory.join(directory)).unwrap());
    for entry in directories.into_iter().flatten() {
        let bytes = fs::read(entry.unwrap().path()).unwrap();
        assert!(!bytes.windows(PASSPHRASE.len()).any(|part| part == PASSPHRASE.as_bytes()));
        assert!(!bytes.windows(11).any(|part| part == b"PRIVATE KEY"));
    }
    let refused = fixture.command(&["status"]).unwrap_err();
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
