//! Certificates that expire soon or have expired: each one is renewed by the right process or person, with real
//! processes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cinnabar_runtime::Clock;
use cinnabar_runtime::env::SystemClock;
use cinnabar_runtime::mtls::certificate_validity_s;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value as Json;

use super::fixture::Fixture;
use cinnabar_harness::authority::COMMAND_MAX;
use cinnabar_harness::cluster::{CLUSTER, Cluster, Credentials, NODE_MAX};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::ports::Directory;
use cinnabar_harness::process::{BINARY, run};

const DAY_S: u64 = 24 * 3600;

/// Path of a certificate without its extension.
fn place(fixture: &Fixture, role: &str, name: &str) -> PathBuf {
    fixture.cluster.place("certs").join(format!("{role}-{name}"))
}

/// Replaces a certificate by one that is valid for this number of hours; with 0 it has already expired.
fn reissue(fixture: &Fixture, role: &str, name: &str, hours: &str) {
    let mut issue = Command::new(BINARY);
    issue.args(["pki", "issue", "--role", role, "--name", name, "--hours", hours, "--force", "--ca"]);
    run(issue.arg(fixture.cluster.place("ca")).arg("--out").arg(place(fixture, role, name)), COMMAND_MAX).unwrap();
    std::thread::sleep(Duration::from_secs(1));
}

/// Days that a certificate is still valid, rounded.
fn days_left(fixture: &Fixture, role: &str, name: &str) -> u64 {
    let leaf = CertificateDer::from_pem_file(place(fixture, role, name).with_extension("pem")).unwrap();
    let left_s = certificate_validity_s(&leaf).unwrap().1.saturating_sub(SystemClock.unix_ms() / 1000);
    (left_s + DAY_S / 2) / DAY_S
}

#[test]
fn processes_renew_their_certificates_and_an_operator_those_that_ended() {
    let mut cluster = Cluster::prepared(1, Directory::new());
    cluster.prepare("relay", Some(&["voter1"]));
    cluster.start_all();
    cluster.init();
    let mut fixture = Fixture::prepared(cluster);

    // The authority's own certificate has expired: voters refuse it, so the authority renews it before it calls them.
    reissue(&fixture, "authority", "authority", "0");
    fixture.start();
    assert_eq!(days_left(&fixture, "authority", "authority"), 7);

    // A voter's certificate expires in an hour.
    reissue(&fixture, "voter", "voter1", "1");
    fixture.cluster.set_env("voter1", "CINNABAR_RENEW_FROM", &fixture.listen.to_string());
    fixture.cluster.restart("voter1");
    eventually(NODE_MAX, "the voter's certificate is renewed", || {
        (days_left(&fixture, "voter", "voter1") == 7).then_some(())
    });

    // A relay starts after its certificate has expired. It continues without a restart after an operator renewed the
    // certificate.
    reissue(&fixture, "replica", "relay", "0");
    fixture.cluster.restart("relay");
    fixture.cluster.operate("voter1", ["kv", "put", "operator/after", "its end"]).unwrap();
    let log = std::fs::read_to_string(fixture.cluster.log("relay")).unwrap();
    let path = place(&fixture, "replica", "relay").with_extension("pem");
    assert!(log.contains(&format!("cinnabar pki renew {}", path.display())), "{log}");
    reissue(&fixture, "scraper", "prometheus", "0");
    let named = [&path.display().to_string(), &place(&fixture, "scraper", "prometheus").display().to_string()];
    let renewed = fixture.operate(&["pki", "renew", named[0], named[1]]).unwrap();
    assert_eq!(renewed["certificates"].as_array().unwrap().len(), 2);
    assert_eq!((days_left(&fixture, "replica", "relay"), days_left(&fixture, "scraper", "prometheus")), (7, 90));
    eventually(NODE_MAX, "the relay follows again", || {
        fixture.cluster.get_local("relay", "operator/after").ok().map(drop)
    });

    // Renews the operator's own certificate, but not those of others who only have a certificate of the cluster.
    fixture.operate(&["pki", "renew"]).unwrap();
    assert_eq!(days_left(&fixture, "operator", "carol"), 30);
    let log = std::fs::read_to_string(fixture.directory.join("data/serve/audit.log")).unwrap();
    assert!(log.contains("operator carol") && log.contains("replica/relay"), "{log}");
}

#[test]
fn after_eight_days_without_the_authority_voters_and_authority_recover_by_themselves() {
    let mut fixture = Fixture::prepared(Cluster::running(3, 48));
    let voters = fixture.cluster.names_of(true);
    for voter in &voters {
        fixture.cluster.kill_9(voter);
        reissue(&fixture, "voter", voter, "0");
        fixture.cluster.set_env(voter, "CINNABAR_RENEW_FROM", &fixture.listen.to_string());
    }
    reissue(&fixture, "authority", "authority", "0");
    voters.iter().for_each(|voter| fixture.cluster.launch(voter));
    // The nodes' pauses between attempts grow from 5 s.
    fixture.start_within(Duration::from_secs(120));
    fixture.zone("shop", "shop.example", &[]);
    assert!(voters.iter().filter(|voter| days_left(&fixture, "voter", voter) == 7).count() >= 2);
}

#[test]
fn a_wrong_ca_is_named_in_the_error() {
    let mut fixture = Fixture::prepared(Cluster::running(1, 47));
    fixture.start();
    let token = fixture.directory.join("shop.token");
    std::fs::write(&token, fixture.zone("shop", "shop.example", &[])).unwrap();
    let other = fixture.directory.join("other");
    run(Command::new(BINARY).args(["pki", "init", "--cluster", CLUSTER, "--out"]).arg(&other), COMMAND_MAX).unwrap();
    let ca = other.join("ca.pem");

    let mut customer = Command::new(BINARY);
    customer.args(["cert", "list", "shop", "-o", "json", "--url", &format!("https://{}", fixture.customers), "--ca"]);
    let customer = run(customer.arg(&ca).arg("--token-file").arg(&token), COMMAND_MAX);
    let mixed = Credentials { ca: ca.clone(), ..fixture.operator.clone() };
    let untrusted_files = untrusted(&other);
    fixture.operator = mixed;
    let mixed = fixture.operate(&["zone", "list"]).map(|output| output.to_string());
    fixture.operator = untrusted_files;
    let untrusted = fixture.operate(&["zone", "list"]).map(|output| output.to_string());
    for refused in [customer, mixed, untrusted] {
        let refused = refused.expect_err("this CA issued none of these certificates");
        let output: Json = serde_json::from_str(&refused.stderr).unwrap_or_else(|error| panic!("{error}: {refused:?}"));
        assert_eq!((refused.code, &output["error"]["code"]), (Some(4), &Json::from("certificate")), "{output}");
        assert!(output["error"]["message"].as_str().unwrap().contains(&*ca.to_string_lossy()), "{output}");
    }
}

/// An operator of another cluster that has the same name.
fn untrusted(ca: &Path) -> Credentials {
    let out = ca.join("mallory");
    let mut issue = Command::new(BINARY);
    issue.args(["pki", "issue", "--role", "operator", "--name", "mallory", "--ca"]).arg(ca).arg("--out").arg(&out);
    run(&mut issue, COMMAND_MAX).unwrap();
    Credentials { ca: ca.join("ca.pem"), cert: out.with_extension("pem"), key: out.with_extension("key") }
}
