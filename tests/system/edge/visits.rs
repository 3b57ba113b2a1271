//! Real TLS at every data center: the signers, resumed sessions without a signature, and the effects of a changed
//! certificate.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use super::HOLDERS;
use super::fixture::{EdgeFixture, READY_MAX, ZONE};
use cinnabar_harness::deadline::{Deadline, eventually};
use cinnabar_harness::process::{run, skipped};
use cinnabar_harness::visitor::{Visitor, signed_by};

/// The policy of the customer's certificates.
pub const POLICY: &str = "region: EU and (not country: FR)";
/// The name with both an RSA and an elliptic-curve key.
pub const HOST: &str = "shop.example";
/// A name with only an RSA key.
pub const RSA_HOST: &str = "rsa.shop.example";
/// Maximum time from the end of an upload to a handshake at every data center, on a busy machine; the benchmark
/// measures the real time.
const SERVED_MAX: Duration = Duration::from_secs(30);

/// Uploads certificates for a name that no data center serves; afterwards every data center serves it.
fn appear(fixture: &EdgeFixture) {
    for edge in &fixture.edges {
        let refused = fixture.visitor().visit(HOST, edge.visitors).unwrap_err();
        assert!(refused.contains("alert"), "before the upload, at {}: {refused}", edge.id);
    }
    fixture.upload("ecdsa", &[HOST], false, POLICY);
    let everywhere = Deadline::after(SERVED_MAX);
    for edge in &fixture.edges {
        eventually(everywhere.left(), &format!("{} serves {HOST}, {SERVED_MAX:?} after its upload", edge.id), || {
            fixture.visitor().visit(HOST, edge.visitors).ok()
        });
    }
}

/// Checks that a handshake completes at every data center, signed locally if the policy allows it, otherwise where the
/// policy allows it.
pub fn complete(fixture: &EdgeFixture) {
    appear(fixture);
    fixture.upload("rsa", &[HOST, RSA_HOST], true, POLICY);
    for host in [HOST, RSA_HOST] {
        fixture.await_served(host);
        for edge in &fixture.edges {
            let visit = fixture.visitor().visit(host, edge.visitors).unwrap();
            assert!(HOLDERS.contains(&visit.center()), "{host} at {}: signed by {}", edge.id, visit.signed_by);
            let home = HOLDERS.contains(&edge.id);
            assert!(!home || visit.center() == edge.id, "{host} at {}: signed by {}", edge.id, visit.signed_by);
        }
    }
    let refused = fixture.visitor().visit("other.shop.example", fixture.edges[0].visitors).unwrap_err();
    assert!(refused.contains("alert"), "a name that nothing serves: {refused}");
    openssl(fixture);
}

/// TLS versions, the options that select a kind of key, and the client's output for it.
const OPENSSL: [(&str, &str, &str); 4] = [
    ("-tls1_3", "-sigalgs ecdsa_secp256r1_sha256", "signature type: ECDSA"),
    ("-tls1_3", "-sigalgs rsa_pss_rsae_sha256", "signature type: RSA-PSS"),
    ("-tls1_2", "-cipher ECDHE-ECDSA-AES128-GCM-SHA256", "signature type: ECDSA"),
    ("-tls1_2", "-cipher ECDHE-RSA-AES128-GCM-SHA256", "signature type: RSA"),
];

fn s_client(fixture: &EdgeFixture, at: SocketAddr, more: &str) -> String {
    let script = format!(
        "printf 'GET / HTTP/1.1\\r\\nHost: {HOST}\\r\\n\\r\\n' | timeout 15 openssl s_client -connect {at} \
         -servername {HOST} -verify_hostname {HOST} -verify_return_error -CAfile {} -ign_eof {more}",
        fixture.shop_ca().display()
    );
    run(Command::new("sh").args(["-c", &script]), READY_MAX).unwrap_or_else(|failed| panic!("{more}: {failed:?}"))
}

fn openssl(fixture: &EdgeFixture) {
    if !Command::new("openssl").arg("version").output().is_ok_and(|output| output.status.success()) {
        skipped("openssl is not here");
        return;
    }
    // A data center that signs itself, and one that must request signatures.
    for id in ["fra", "cdg"] {
        let edge = fixture.edge(id);
        for (version, choice, kind) in OPENSSL {
            let printed = s_client(fixture, edge.visitors, &format!("{version} {choice}"));
            let by = signed_by(&printed).unwrap();
            let center = by.split('/').next().unwrap();
            assert!(printed.contains(kind) && printed.contains("Verification: OK"), "{version} {choice}: {printed}");
            assert!(HOLDERS.contains(&center) && (id == "cdg" || center == id), "{version} at {id}: {by}");
        }
        let session = fixture.core.directory.join(format!("{id}.session")).display().to_string();
        let tls12 = "-tls1_2 -cipher ECDHE-ECDSA-AES128-GCM-SHA256";
        s_client(fixture, edge.visitors, &format!("{tls12} -sess_out {session}"));
        let before = edge.signed();
        let printed = s_client(fixture, edge.visitors, &format!("{tls12} -sess_in {session}"));
        assert!(printed.contains("Reused, TLSv1.2") && signed_by(&printed).unwrap() == "resumed", "{printed}");
        assert_eq!(edge.signed(), before, "{id}: a ticket of TLS 1.2 needs no signature");
    }
}

/// Checks that a session is resumed without a signature.
pub fn resume(fixture: &EdgeFixture) {
    for edge in &fixture.edges {
        let visitor = fixture.visitor();
        assert!(!visitor.visit(HOST, edge.visitors).unwrap().is_resumed());
        let before = edge.signed();
        let again = visitor.visit(HOST, edge.visitors).unwrap();
        assert!(again.is_resumed(), "{}: signed by {}", edge.id, again.signed_by);
        assert_eq!(edge.signed(), before, "{}: resumed with a signature", edge.id);
    }
}

/// A replaced certificate is served and its old tickets end; a deleted one is no longer served.
pub fn follow_changes(fixture: &EdgeFixture) {
    let host = "changing.shop.example";
    let id = fixture.upload("changing", &[host], false, POLICY);
    fixture.await_served(host);
    let visitors: Vec<Visitor> = fixture.edges.iter().map(|_| fixture.visitor()).collect();
    let sees = || fixture.edges.iter().zip(&visitors);
    let first = sees().map(|(edge, visitor)| visitor.visit(host, edge.visitors).unwrap().leaf).next().unwrap();
    let (certificate, key) = fixture.certificate("changed", &[host], false);
    let args = ["cert", "replace", ZONE, &id, "--certificate", &certificate, "--key-file", &key];
    fixture.customer(&args).unwrap();
    for (edge, visitor) in sees() {
        let shown = eventually(READY_MAX, &format!("{} shows the new certificate", edge.id), || {
            let visit = visitor.forgetful().visit(host, edge.visitors).unwrap();
            (visit.leaf != first).then_some(visit.leaf)
        });
        let visit = visitor.visit(host, edge.visitors).unwrap();
        assert!(!visit.is_resumed() && visit.leaf == shown, "{}: a ticket outlived its certificate", edge.id);
        assert!(visitor.visit(host, edge.visitors).unwrap().is_resumed());
    }
    fixture.customer(&["cert", "rm", ZONE, &id]).unwrap();
    for (edge, visitor) in sees() {
        let refused = eventually(READY_MAX, &format!("{} serves it no more", edge.id), || {
            visitor.forgetful().visit(host, edge.visitors).err()
        });
        assert!(refused.contains("alert"), "{}: {refused}", edge.id);
        let refused = visitor.visit(host, edge.visitors).unwrap_err();
        assert!(refused.contains("alert"), "{}: a ticket outlived its certificate: {refused}", edge.id);
    }
}
