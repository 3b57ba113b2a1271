//! Tests of the rights of a provisioner's certificate, and of the limits of a stolen one.

use cinnabar_runtime::Revocation;
use cinnabar_runtime::id::data_center_name;
use cinnabar_runtime::pki::San;

use super::*;

/// A provisioner with a certificate from the CA, as the authority sees it.
fn provisioner(running: &Running, data_centers: &[&str]) -> Provisioner {
    let identity: Identity = "spiffe://prod/provisioner/night".parse().unwrap();
    let names: Vec<San> = data_centers.iter().map(|name| San::Dns(data_center_name(name))).collect();
    let valid = Validity::days(7, Env::system().clock.unix_ms());
    let issued = running.ca.issue(&identity, &names, valid, &SystemRng).unwrap();
    let (_, block) = x509_parser::pem::parse_x509_pem(issued.certificate_pem.as_bytes()).unwrap();
    let peer = PeerInfo { identity: Some(identity), certificate: Some(block.contents.into()), peer_addr: None };
    assert_eq!(TokenMaker::of(&peer), None, "it is no operator");
    Provisioner::of(&peer).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_provisioner_lets_in_new_machines_of_its_data_centers_until_it_is_revoked() {
    let running = Running::start().await;
    running.enrol("fra-2").await;
    // This machine enrolled before the store had records of enrolments.
    let older = running.record("fra-2");
    running.put(cinnabar_authority_api::records::Machine { id: id("ams-2"), data_center: dc("ams"), ..older }).await;
    let night = provisioner(&running, &["fra", "ams"]);
    let ask = async |machine: &str| running.machines.first_token(&night, &id(machine)).await;
    for (machine, code) in [
        ("zrh-1", Code::Forbidden),
        ("fra-2", Code::Forbidden),
        ("ams-2", Code::Forbidden),
        ("fra-9", Code::MachineUnknown),
    ] {
        assert_eq!(ask(machine).await.unwrap_err().code(), code, "{machine}");
    }
    let nowhere = provisioner(&running, &[]);
    assert_eq!(running.machines.first_token(&nowhere, &id("fra-1")).await.unwrap_err().code(), Code::Forbidden);

    let secret = |grant: &MachineToken| EnrolmentToken::parse(grant.token.expose()).unwrap().secret.to_string();
    let (first, second) = (ask("fra-1").await.unwrap(), ask("ams-1").await.unwrap());
    let request = NewKey::generate().unwrap().request_der;
    running.machines.enrol(&secret(&first), &request).await.unwrap();
    assert_eq!(running.audit().matches("\"actor\":\"provisioner night\"").count(), 2);

    // Tokens that were made with a revoked certificate no longer work, so a thief keeps no access. The revocation of an
    // operator with the same name has no effect on them.
    let (name, issued_before_ms) = (night.certificate.name.clone(), u64::MAX);
    let revoke = |role| {
        let record_index = running.publisher.record_index().read();
        record_index.revocations().replace([Revocation { role, name: name.clone(), issued_before_ms }]);
    };
    let opens = || {
        let record_index = running.publisher.record_index().read();
        PresentedToken::parse(&secret(&second)).unwrap().machine(&record_index, Env::system().clock.unix_ms()).is_ok()
    };
    revoke(Role::Operator);
    assert!(opens());
    revoke(Role::Provisioner);
    assert!(!opens());
    assert_eq!(running.machines.enrol(&secret(&second), &request).await.unwrap_err().code(), Code::Unauthenticated);
}
