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

use super::rig::Rig;
use cinnabar_harness::authority::COMMAND_MAX;
use cinnabar_harness::cluster::{CLUSTER, Cluster, Credentials, NODE_MAX};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::ports::Folder;
use cinnabar_harness::process::{BINARY, run};

const DAY_S: u64 = 24 * 3600;

/// Path of a certificate without its extension.
fn place(rig: &Rig, role: &str, name: &str) -> PathBuf {
    rig.cluster.place("certs").join(format!("{role}-{name}"))
}

/// Replaces a certificate by one that is valid for this number of hours; with 0 it has already expired.
fn reissue(rig: &Rig, role: &str, name: &str, hours: &str) {
    let mut issue = Command::new(BINARY);
    issue.args(["pki", "issue", "--role", role, "--name", name, "--hours", hours, "--force", "--ca"]);
    run(issue.arg(rig.cluster.place("ca")).arg("--out").arg(place(rig, role, name)), COMMAND_MAX).unwrap();
    std::thread::sleep(Duration::from_secs(1));
}

/// Days that a certificate is still valid, rounded.
fn days_left(rig: &Rig, role: &str, name: &str) -> u64 {
    let leaf = CertificateDer::from_pem_file(place(rig, role, name).with_extension("pem")).unwrap();
    let left_s = certificate_validity_s(&leaf).unwrap().1.saturating_sub(SystemClock.unix_ms() / 1000);
    (left_s + DAY_S / 2) / DAY_S
}

#[test]
fn processes_renew_their_certificates_and_an_operator_those_that_ended() {
    let mut cluster = Cluster::prepared(1, Folder::new());
    cluster.prepare("relay", Some(&["voter1"]));
    cluster.start_all();
    cluster.init();
    let mut rig = Rig::prepared(cluster);

    // The authority's own certificate has expired: voters refuse it, so the authority renews it before it calls them.
    reissue(&rig, "authority", "authority", "0");
    rig.start();
    assert_eq!(days_left(&rig, "authority", "authority"), 7);

    // A voter's certificate expires in an hour.
    reissue(&rig, "voter", "voter1", "1");
    rig.cluster.set_env("voter1", "CINNABAR_RENEW_FROM", &rig.listen.to_string());
    rig.cluster.restart("voter1");
    eventually(NODE_MAX, "the voter's certificate is renewed", || {
        (days_left(&rig, "voter", "voter1") == 7).then_some(())
    });

    // A relay starts after its certificate has expired. It continues without a restart after an operator renewed the
    // certificate.
    reissue(&rig, "replica", "relay", "0");
    rig.cluster.restart("relay");
    rig.cluster.operate("voter1", ["kv", "put", "operator/after", "its end"]).unwrap();
    let log = std::fs::read_to_string(rig.cluster.log("relay")).unwrap();
    let path = place(&rig, "replica", "relay").with_extension("pem");
    assert!(log.contains(&format!("cinnabar pki renew {}", path.display())), "{log}");
    reissue(&rig, "scraper", "prometheus", "0");
    let named = [&path.display().to_string(), &place(&rig, "scraper", "prometheus").display().to_string()];
    let renewed = rig.operate(&["pki", "renew", named[0], named[1]]).unwrap();
    assert_eq!(renewed["certificates"].as_array().unwrap().len(), 2);
    assert_eq!((days_left(&rig, "replica", "relay"), days_left(&rig, "scraper", "prometheus")), (7, 90));
    eventually(NODE_MAX, "the relay follows again", || rig.cluster.get_local("relay", "operator/after").ok().map(drop));

    // Renews the operator's own certificate, but not those of others who only have a certificate of the cluster.
    rig.operate(&["pki", "renew"]).unwrap();
    assert_eq!(days_left(&rig, "operator", "carol"), 7);
    let log = std::fs::read_to_string(rig.folder.join("data/serve/audit.log")).unwrap();
    assert!(log.contains("operator carol") && log.contains("replica/relay"), "{log}");
}

#[test]
fn a_wrong_ca_is_named_in_the_error() {
    let mut rig = Rig::prepared(Cluster::running(1, 47));
    rig.start();
    let token = rig.folder.join("shop.token");
    std::fs::write(&token, rig.zone("shop", "shop.example", &[])).unwrap();
    let other = rig.folder.join("other");
    run(Command::new(BINARY).args(["pki", "init", "--cluster", CLUSTER, "--out"]).arg(&other), COMMAND_MAX).unwrap();
    let ca = other.join("ca.pem");

    let mut customer = Command::new(BINARY);
    customer.args(["cert", "list", "shop", "-o", "json", "--url", &format!("https://{}", rig.customers), "--ca"]);
    let customer = run(customer.arg(&ca).arg("--token-file").arg(&token), COMMAND_MAX);
    let mixed = Credentials { ca: ca.clone(), ..rig.operator.clone() };
    let strangers = stranger(&other);
    rig.operator = mixed;
    let mixed = rig.operate(&["zone", "list"]).map(|told| told.to_string());
    rig.operator = strangers;
    let stranger = rig.operate(&["zone", "list"]).map(|told| told.to_string());
    for refused in [customer, mixed, stranger] {
        let refused = refused.expect_err("this CA issued none of these certificates");
        let told: Json = serde_json::from_str(&refused.told).unwrap_or_else(|error| panic!("{error}: {refused:?}"));
        assert_eq!((refused.code, &told["error"]["code"]), (Some(4), &Json::from("certificate")), "{told}");
        assert!(told["error"]["message"].as_str().unwrap().contains(&*ca.to_string_lossy()), "{told}");
    }
}

/// An operator of another cluster that has the same name.
fn stranger(ca: &Path) -> Credentials {
    let out = ca.join("mallory");
    let mut issue = Command::new(BINARY);
    issue.args(["pki", "issue", "--role", "operator", "--name", "mallory", "--ca"]).arg(ca).arg("--out").arg(&out);
    run(&mut issue, COMMAND_MAX).unwrap();
    Credentials { ca: ca.join("ca.pem"), cert: out.with_extension("pem"), key: out.with_extension("key") }
}
