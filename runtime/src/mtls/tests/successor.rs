//! One authority replaces another, which has certified it.

use super::*;

/// The next authority, and a process that trusts both.
fn replaced(pki: &Pki, identity: &str) -> (CertificateAuthority, Arc<Tls>) {
    let (next, _) = pki.authority.successor(Validity::days(30, now()), &SystemRng).unwrap();
    let tls = pki.tls(identity);
    tls.trust(&format!("{}{}", pki.authority.certificate_pem(), next.certificate_pem())).unwrap();
    (next, tls)
}

#[test]
fn trust_in_a_replaced_ca_extends_to_the_next_through_its_link() {
    let pki = Pki::new();
    let (next, link) = pki.authority.successor(Validity::days(30, now()), &SystemRng).unwrap();
    let us = "spiffe://prod/voter/v1".parse().unwrap();
    let mut issued = next.issue(&us, &[], Validity::days(7, now()), &SystemRng).unwrap();
    assert!(matches!(load(&pki.place(&issued, "alone"), 0), Err(TlsError::Issuer { .. })));
    issued.certificate_pem.push_str(&link);
    let tls = load(&pki.place(&issued, "linked"), 0).unwrap();
    // Both, and then only the new one.
    let both = format!("{}{}", pki.authority.certificate_pem(), next.certificate_pem());
    tls.trust(&both).unwrap();
    assert_eq!(tls.authorities().len(), 2);
    tls.trust(next.certificate_pem()).unwrap();
    assert_eq!(tls.authorities().len(), 1);
    // One under which our own certificate does not hold is not taken, and the file stays.
    let untrusted = CertificateAuthority::create(&"prod".parse().unwrap(), Validity::days(30, now()), &SystemRng);
    assert!(tls.trust(untrusted.unwrap().certificate_pem()).is_err());
    assert_eq!(std::fs::read_to_string(pki.directory.path().join("ca.pem")).unwrap(), next.certificate_pem());
}

#[test]
fn certificates_of_the_next_ca_may_outlast_the_old_one() {
    let mut pki = Pki::new();
    let cluster = "prod".parse().unwrap();
    pki.authority = CertificateAuthority::create(&cluster, Validity::days(2, now()), &SystemRng).unwrap();
    write(&pki.directory.path().join("ca.pem"), pki.authority.certificate_pem().as_bytes());
    let (next, link) = pki.authority.successor(Validity::days(30, now()), &SystemRng).unwrap();
    let us: Identity = "spiffe://prod/voter/v1".parse().unwrap();
    let mut issued = next.issue(&us, &[], Validity::days(7, now()), &SystemRng).unwrap();
    issued.certificate_pem.push_str(&link);
    let linked = pki.place(&issued, "linked");
    load(&linked, 0).unwrap();
    assert!(load(&linked, 3).is_err(), "the link has ended with the old one");
    let week = Validity::days(7, now());
    let outlasting = pki.authority.issue_leaf(&[us.to_string()], &[], &[ServerAuth, ClientAuth], week, &SystemRng);
    let refused = load(&pki.place(&outlasting.unwrap(), "outlasting"), 0);
    assert!(matches!(refused, Err(TlsError::Issuer { .. })), "it issued that itself");
}

#[test]
fn only_edge_machines_may_return_with_certificates_of_a_replaced_ca() {
    let (old, new) = (Pki::new(), Pki::new());
    let tls = new.tls("spiffe://prod/authority/a1");
    let leaf = |identity: &str| {
        let issued = old.issue(identity, Validity::days(1, now()));
        CertificateDer::from_pem_slice(issued.certificate_pem.as_bytes()).unwrap()
    };
    let returns = |leaf: &CertificateDer<'_>| tls.returning.identify(leaf, unix_time(now())).is_some();
    let machine = leaf("spiffe://prod/edge/fra-1");
    assert!(!returns(&machine));
    let authority = CertificateDer::from_pem_slice(old.authority.certificate_pem().as_bytes()).unwrap();
    let known = machine.to_vec();
    tls.let_return(Some((&authority, Arc::new(move |_, certificate| certificate == known)))).unwrap();
    assert!(returns(&machine));
    assert!(!returns(&leaf("spiffe://prod/edge/fra-1")), "another key, as whoever stole the authority's makes it");
    tls.let_return(Some((&authority, Arc::new(|_, _| true)))).unwrap();
    for role in ["operator", "voter", "authority", "replica"] {
        assert!(!returns(&leaf(&format!("spiffe://prod/{role}/x"))), "{role}");
    }
    tls.let_return(None).unwrap();
    assert!(!returns(&machine));
}

#[tokio::test]
async fn connections_under_a_stolen_ca_close_when_trust_in_it_ends() {
    let pki = Pki::new();
    let (next, tls) = replaced(&pki, "spiffe://prod/voter/v1");
    let server = Server::start(&tls, AcceptorLimits::default());
    let thief = pki.tls("spiffe://prod/operator/mallory");
    let mut open = server.connect(&thief, VOTERS, None).await.unwrap();
    server.until_counted("accepted", 1).await;
    let issued = next.issue(tls.identity(), &[], Validity::days(7, now()), &SystemRng).unwrap();
    issued.write(&tls.files.cert, &tls.files.key, true).unwrap();
    tls.reload().unwrap();
    tls.end_untrusted();
    assert!(!tls.is_revoked(&thief.certificate()) && echoes(&mut open).await, "both are trusted");
    tls.trust(next.certificate_pem()).unwrap();
    tls.end_untrusted();
    assert!(tls.is_revoked(&thief.certificate()));
    assert!(matches!(timeout(TIMEOUT, open.read(&mut [0])).await.unwrap(), Ok(0) | Err(_)));
}

#[tokio::test]
async fn a_handshake_that_outlasts_the_trust_in_its_authority_opens_nothing() {
    let pki = Pki::new();
    let (next, tls) = replaced(&pki, "spiffe://prod/voter/v1");
    let server = Server::start(&tls, AcceptorLimits::default());
    let thief = pki.tls("spiffe://prod/operator/mallory");
    // He holds back what completes it for the server.
    let mut open = server.connect_silently(&thief, VOTERS, None).await.unwrap();
    let issued = next.issue(tls.identity(), &[], Validity::days(7, now()), &SystemRng).unwrap();
    issued.write(&tls.files.cert, &tls.files.key, true).unwrap();
    tls.reload().unwrap();
    tls.trust(next.certificate_pem()).unwrap();
    tls.end_untrusted();
    let _ = open.write_all(PREFACE).await;
    assert!(!echoes(&mut open).await);
    server.until_counted("unknown_issuer", 1).await;
}

#[test]
fn a_renewal_request_stays_pending_until_the_certificate_changes() {
    let pki = Pki::new();
    let (next, tls) = replaced(&pki, "spiffe://prod/voter/v1");
    tls.renew_soon();
    tls.trust(pki.authority.certificate_pem()).unwrap();
    assert!(tls.is_due() && tls.is_wanted(), "other authorities are no other certificate");
    tls.trust(&format!("{}{}", pki.authority.certificate_pem(), next.certificate_pem())).unwrap();
    let request = CertificateRequest::from_bytes(&tls.renewal_request().unwrap()).unwrap();
    let renewed = next.renew(&request, tls.identity(), &tls.certificate(), 7, now(), &SystemRng).unwrap();
    tls.install(&renewed).unwrap();
    assert!(!tls.is_due() && !tls.is_wanted());
}
