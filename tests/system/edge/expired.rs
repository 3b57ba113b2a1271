//! A machine that was off for longer than its certificate is valid.

use std::fs;

use cinnabar_edge::identity::{Sealing, TlsKey};
use cinnabar_runtime::Env;
use cinnabar_runtime::pki::{CertificateAuthority, CertificateRequest, NewKey, Validity};

use super::attacks::SOUND;
use super::fixture::{Edge, EdgeFixture, READY_MAX};
use super::visits::POLICY;
use cinnabar_harness::cluster::CLUSTER;
use cinnabar_harness::deadline::eventually;

/// The machine's data center: the policy lets it hold the key of [`SOUND`].
const OFF: &str = "ams";
/// A name that it can receive only after it was enrolled again.
const LATER: &str = "after-the-holidays.shop.example";
/// Part of its readiness report while its certificate is not valid.
const MEND: &str = "cinnabar edge enrol --again";
const HOUR_S: u64 = 3600;

/// Replaces a machine's certificate by one for the same key that expired this many hours ago.
pub fn expire(fixture: &EdgeFixture, edge: &Edge, hours: u64) {
    let (env, cluster) = (Env::system(), CLUSTER.parse().unwrap());
    let sealing = Sealing::load(&fixture.sealing_key(edge.id)).unwrap();
    let key = TlsKey::open(&edge.dir.join("machine.key"), &sealing, &cluster).unwrap();
    let request = NewKey::request_again(&fs::read_to_string(key.path()).unwrap()).unwrap();
    let request = CertificateRequest::from_bytes(&request).unwrap();
    let directory = fixture.core.operator.ca.parent().unwrap();
    let ca = CertificateAuthority::load(&directory.join("ca.pem"), &directory.join("ca.key")).unwrap();
    let not_after_s = env.clock.unix_ms() / 1000 - hours * HOUR_S;
    let validity = Validity { not_before_s: not_after_s - 7 * 24 * HOUR_S, not_after_s };
    let identity = format!("spiffe://{CLUSTER}/edge/{}-1", edge.id).parse().unwrap();
    let certificate = ca.issue_for(&request, &identity, &[], validity, &*env.rng).unwrap();
    fs::write(edge.dir.join("machine.pem"), certificate).unwrap();
}

/// The machine renews a certificate that has just expired. After 30 days it still starts, serves its existing names,
/// reports the command that repairs it, and uses the new certificate without a restart.
pub fn starts_and_enrols_again(fixture: &mut EdgeFixture) {
    fixture.edge_mut(OFF).kill_9();
    expire(fixture, fixture.edge(OFF), 1);
    fixture.edge_mut(OFF).launch();
    let is_valid = || {
        fixture.edge(OFF).readiness().filter(|said| said.body.contains("valid until 2") && !said.body.contains(MEND))
    };
    eventually(READY_MAX, "it renews its certificate", is_valid);

    fixture.edge_mut(OFF).kill_9();
    expire(fixture, fixture.edge(OFF), 31 * 24);
    fixture.edge_mut(OFF).launch();
    let edge = fixture.edge(OFF);
    edge.await_ready();
    let visit = fixture.visitor().visit(SOUND, edge.visitors).unwrap();
    assert_eq!(visit.center(), OFF);
    let said = edge.readiness().unwrap().body;
    assert!(said.contains(MEND), "{said}");

    fixture.upload(LATER, &[LATER], false, POLICY);
    fixture.enrol_again(OFF);
    let refused = fixture.use_token(edge, &["--again"]).unwrap_err();
    assert!(refused.stderr.contains("The token was used before"), "{refused}");
    let visit =
        eventually(READY_MAX, "it follows the store again", || fixture.visitor().visit(LATER, edge.visitors).ok());
    assert_eq!(visit.center(), OFF, "its attribute keys are as good as before");
    eventually(READY_MAX, "its certificate is valid", || edge.readiness().filter(|said| !said.body.contains(MEND)));
}
