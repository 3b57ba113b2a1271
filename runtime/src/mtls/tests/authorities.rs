//! Trust anchors: whose certificate may be in the trust file, and who can issue identities.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, SanType,
};

use super::*;

fn uri(text: &str) -> SanType {
    SanType::URI(text.try_into().unwrap())
}

/// A certificate with its own key that an authority of the cluster could have, but for the change.
fn anchor(change: impl FnOnce(&mut CertificateParams)) -> String {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.subject_alt_names = vec![uri("spiffe://prod")];
    change(&mut params);
    params.self_signed(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap()).unwrap().pem()
}

#[test]
fn only_authorities_of_the_cluster_are_trusted() {
    let pki = Pki::new();
    let files = pki.files("spiffe://prod/voter/v1", Validity::days(1, now()));
    let running = load(&files, 0).unwrap();
    let member = pki.issue("spiffe://prod/edge/e1", Validity::days(1, now()));
    let other = CertificateAuthority::create(&"test".parse().unwrap(), Validity::days(1, now()), &SystemRng).unwrap();
    let (no_authority, no_cluster) = ("not the certificate of an authority", "it names no cluster");
    let untrusted_cas = [
        (no_authority, member.certificate_pem.clone()),
        (no_authority, anchor(|params| params.is_ca = IsCa::NoCa)),
        ("its key may not sign certificates", anchor(|params| params.key_usages = vec![KeyUsagePurpose::CrlSign])),
        ("its key may not sign certificates", anchor(|params| params.key_usages.clear())),
        (no_cluster, anchor(|params| params.subject_alt_names.clear())),
        (no_cluster, anchor(|params| params.subject_alt_names = vec![uri("spiffe://prod/authority/a")])),
        (no_cluster, anchor(|params| params.subject_alt_names.push(uri("spiffe://test")))),
        ("it is the authority of cluster `test`", other.certificate_pem().to_owned()),
    ];
    for (problem, untrusted) in untrusted_cas {
        write(&files.ca, [pki.authority.certificate_pem(), &untrusted].concat().as_bytes());
        let refused = load(&files, 0).err().unwrap_or_else(|| panic!("trusted, although {problem}")).to_string();
        assert!(refused.contains("ca.pem, certificate 2: ") && refused.contains(problem), "{refused}");
        assert!(running.reload().is_err(), "{problem}");
    }
    write(&files.ca, [pki.authority.certificate_pem(), &anchor(|_| ())].concat().as_bytes());
    load(&files, 0).expect("each of them was refused for its change");
}

#[tokio::test]
async fn old_and_new_certificates_meet_while_one_authority_replaces_another() {
    let (old, new) = (Pki::new(), Pki::new());
    let both = [old.authority.certificate_pem(), new.authority.certificate_pem()].concat();
    for pki in [&old, &new] {
        write(&pki.directory.path().join("ca.pem"), both.as_bytes());
    }
    let server = Server::start(&old.tls("spiffe://prod/voter/v1"), AcceptorLimits::default());
    for pki in [&old, &new] {
        assert!(echoes(&mut server.connect(&pki.tls("spiffe://prod/edge/e1"), VOTERS, None).await.unwrap()).await);
    }
}

#[tokio::test]
async fn an_authority_that_ended_issues_no_identities() {
    let pki = Pki::new();
    let past = Validity { not_before_s: 1_000_000_000, not_after_s: now() / 1000 - 3600 };
    let ended = CertificateAuthority::create(&"prod".parse().unwrap(), past, &SystemRng).unwrap();
    let both = [ended.certificate_pem(), pki.authority.certificate_pem()].concat();
    write(&pki.directory.path().join("ca.pem"), both.as_bytes());
    let tls = pki.tls("spiffe://prod/voter/v1");
    let server = Server::start(&tls, AcceptorLimits::default());
    let root = ["spiffe://prod/operator/root".to_owned()];
    let validity = Validity::days(1, now());
    let forged = ended.issue_leaf(&root, &[], &[ServerAuth, ClientAuth], validity, &SystemRng).unwrap();
    assert!(!echoes(&mut server.dial(attacker(&tls, Some(certified(&forged)))).await.unwrap()).await);
    server.until_counted("unknown_issuer", 1).await;
    drop(server);
    // Nor one that has just expired, which a node could renew.
    let server = Server::start(&pki.tls("spiffe://prod/authority/a1"), AcceptorLimits::default());
    let forged = ended.issue(&"spiffe://prod/voter/v2".parse().unwrap(), &[], past, &SystemRng).unwrap();
    assert!(!echoes(&mut server.dial(attacker(&tls, Some(certified(&forged)))).await.unwrap()).await);
}

#[tokio::test]
async fn a_member_issues_no_identities() {
    let pki = Pki::new();
    let tls = pki.tls("spiffe://prod/voter/v1");
    let server = Server::start(&tls, AcceptorLimits::default());
    let member = pki.issue("spiffe://prod/edge/e1", Validity::days(1, now()));

    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let issuer = Issuer::new(params.clone(), KeyPair::from_pem(&member.key_pem).unwrap());
    params.subject_alt_names = vec![uri("spiffe://prod/operator/root")];
    params.extended_key_usages = vec![ServerAuth, ClientAuth];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let forged = params.signed_by(&key, &issuer).unwrap().pem();
    for certificate_pem in [forged.clone(), forged + &member.certificate_pem] {
        let issued = Issued { certificate_pem, key_pem: key.serialize_pem().into() };
        assert!(!echoes(&mut server.dial(attacker(&tls, Some(certified(&issued)))).await.unwrap()).await);
    }
    assert_eq!(server.count("accepted"), 0);
    assert!(echoes(&mut server.dial(attacker(&tls, Some(certified(&member)))).await.unwrap()).await);
}
