//! Real TLS at every data centre: the signers, resumed sessions without a signature, and the effects of a changed
//! certificate.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use super::HOLDERS;
use super::rig::{EdgeRig, READY_MAX, ZONE};
use cinnabar_harness::deadline::{Deadline, eventually};
use cinnabar_harness::process::{run, skipped};
use cinnabar_harness::visitor::{Visitor, signed_by};

/// The policy of the customer's certificates.
pub const POLICY: &str = "region: EU and (not country: FR)";
/// The name with both an RSA and an elliptic-curve key.
pub const HOST: &str = "shop.example";
/// A name with only an RSA key.
pub const RSA_HOST: &str = "rsa.shop.example";
/// Maximum time from the end of an upload to a handshake at every data centre, on a busy machine; the benchmark
/// measures the real time.
const SERVED_MAX: Duration = Duration::from_secs(30);

/// Uploads certificates for a name that no data centre serves; afterwards every data centre serves it.
fn appear(rig: &EdgeRig) {
    for edge in &rig.edges {
        let refused = rig.visitor().visit(HOST, edge.visitors).unwrap_err();
        assert!(refused.contains("alert"), "before the upload, at {}: {refused}", edge.id);
    }
    rig.upload("ecdsa", &[HOST], false, POLICY);
    let everywhere = Deadline::after(SERVED_MAX);
    for edge in &rig.edges {
        eventually(everywhere.left(), &format!("{} serves {HOST}, {SERVED_MAX:?} after its upload", edge.id), || {
            rig.visitor().visit(HOST, edge.visitors).ok()
        });
    }
}

/// Checks that a handshake completes at every data centre, signed locally if the policy allows it, otherwise where the
/// policy allows it.
pub fn complete(rig: &EdgeRig) {
    appear(rig);
    rig.upload("rsa", &[HOST, RSA_HOST], true, POLICY);
    for host in [HOST, RSA_HOST] {
        rig.await_served(host);
        for edge in &rig.edges {
            let visit = rig.visitor().visit(host, edge.visitors).unwrap();
            assert!(HOLDERS.contains(&visit.center()), "{host} at {}: signed by {}", edge.id, visit.signed_by);
            let home = HOLDERS.contains(&edge.id);
            assert!(!home || visit.center() == edge.id, "{host} at {}: signed by {}", edge.id, visit.signed_by);
        }
    }
    let refused = rig.visitor().visit("other.shop.example", rig.edges[0].visitors).unwrap_err();
    assert!(refused.contains("alert"), "a name that nothing serves: {refused}");
    openssl(rig);
}

/// TLS versions, the options that select a kind of key, and the client's output for it.
const OPENSSL: [(&str, &str, &str); 4] = [
    ("-tls1_3", "-sigalgs ecdsa_secp256r1_sha256", "signature type: ECDSA"),
    ("-tls1_3", "-sigalgs rsa_pss_rsae_sha256", "signature type: RSA-PSS"),
    ("-tls1_2", "-cipher ECDHE-ECDSA-AES128-GCM-SHA256", "signature type: ECDSA"),
    ("-tls1_2", "-cipher ECDHE-RSA-AES128-GCM-SHA256", "signature type: RSA"),
];

fn s_client(rig: &EdgeRig, at: SocketAddr, more: &str) -> String {
    let script = format!(
        "printf 'GET / HTTP/1.1\\r\\nHost: {HOST}\\r\\n\\r\\n' | timeout 15 openssl s_client -connect {at} \
         -servername {HOST} -verify_hostname {HOST} -verify_return_error -CAfile {} -ign_eof {more}",
        rig.shop_ca().display()
    );
    run(Command::new("sh").args(["-c", &script]), READY_MAX).unwrap_or_else(|failed| panic!("{more}: {failed:?}"))
}

fn openssl(rig: &EdgeRig) {
    if !Command::new("openssl").arg("version").output().is_ok_and(|output| output.status.success()) {
        skipped("openssl is not here");
        return;
    }
    // A data centre that signs itself, and one that must request signatures.
    for id in ["fra", "cdg"] {
        let edge = rig.edge(id);
        for (version, choice, kind) in OPENSSL {
            let told = s_client(rig, edge.visitors, &format!("{version} {choice}"));
            let by = signed_by(&told).unwrap();
            let center = by.split('/').next().unwrap();
            assert!(told.contains(kind) && told.contains("Verification: OK"), "{version} {choice}: {told}");
            assert!(HOLDERS.contains(&center) && (id == "cdg" || center == id), "{version} at {id}: {by}");
        }
        let session = rig.rig.folder.join(format!("{id}.session")).display().to_string();
        let tls12 = "-tls1_2 -cipher ECDHE-ECDSA-AES128-GCM-SHA256";
        s_client(rig, edge.visitors, &format!("{tls12} -sess_out {session}"));
        let before = edge.signed();
        let told = s_client(rig, edge.visitors, &format!("{tls12} -sess_in {session}"));
        assert!(told.contains("Reused, TLSv1.2") && signed_by(&told).unwrap() == "resumed", "{told}");
        assert_eq!(edge.signed(), before, "{id}: a ticket of TLS 1.2 needs no signature");
    }
}

/// Checks that a session is resumed without a signature.
pub fn resume(rig: &EdgeRig) {
    for edge in &rig.edges {
        let visitor = rig.visitor();
        assert!(!visitor.visit(HOST, edge.visitors).unwrap().is_resumed());
        let before = edge.signed();
        let again = visitor.visit(HOST, edge.visitors).unwrap();
        assert!(again.is_resumed(), "{}: signed by {}", edge.id, again.signed_by);
        assert_eq!(edge.signed(), before, "{}: resumed with a signature", edge.id);
    }
}

/// A replaced certificate is served and its old tickets end; a deleted one is no longer served.
pub fn follow_changes(rig: &EdgeRig) {
    let host = "changing.shop.example";
    let id = rig.upload("changing", &[host], false, POLICY);
    rig.await_served(host);
    let visitors: Vec<Visitor> = rig.edges.iter().map(|_| rig.visitor()).collect();
    let sees = || rig.edges.iter().zip(&visitors);
    let first = sees().map(|(edge, visitor)| visitor.visit(host, edge.visitors).unwrap().leaf).next().unwrap();
    let (certificate, key) = rig.certificate("changed", &[host], false);
    let args = ["cert", "replace", ZONE, &id, "--certificate", &certificate, "--key-file", &key];
    rig.customer(&args).unwrap();
    for (edge, visitor) in sees() {
        let shown = eventually(READY_MAX, &format!("{} shows the new certificate", edge.id), || {
            let visit = visitor.forgetful().visit(host, edge.visitors).unwrap();
            (visit.leaf != first).then_some(visit.leaf)
        });
        let visit = visitor.visit(host, edge.visitors).unwrap();
        assert!(!visit.is_resumed() && visit.leaf == shown, "{}: a ticket outlived its certificate", edge.id);
        assert!(visitor.visit(host, edge.visitors).unwrap().is_resumed());
    }
    rig.customer(&["cert", "rm", ZONE, &id]).unwrap();
    for (edge, visitor) in sees() {
        let refused = eventually(READY_MAX, &format!("{} serves it no more", edge.id), || {
            visitor.forgetful().visit(host, edge.visitors).err()
        });
        assert!(refused.contains("alert"), "{}: {refused}", edge.id);
        let refused = visitor.visit(host, edge.visitors).unwrap_err();
        assert!(refused.contains("alert"), "{}: a ticket outlived its certificate: {refused}", edge.id);
    }
}
