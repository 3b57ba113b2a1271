//! Look-ups and shared names agree with the records after every change.

use cinnabar_abe::PolicyId;
use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_authority_api::records::{KeyKind, PolicyIdField};
use cinnabar_authority_api::{PolicyKeyVersion, Verifier};

use super::*;

fn empty() -> RecordIndex {
    RecordIndex::new(Verifier::new("prod".parse().unwrap(), RecordSigningKey::from_bytes(&[1; 32]).verifying_key()))
}

/// Certificates with the same `key` have the same leaf and key pair.
fn cert(zone: &str, id: u8, key: u8, policy: u8) -> Cert {
    Cert {
        zone: zone.parse().unwrap(),
        id: format!("{id:032x}").parse().unwrap(),
        chain: vec![vec![key].into()],
        hostnames: vec![format!("{zone}.example").parse().unwrap()],
        key_type: KeyType::P256,
        spki_sha256: [key; 32],
        policy: PolicyRef { id: PolicyIdField(PolicyId::from_bytes([policy; 32])), version: PolicyKeyVersion::FIRST },
        policy_text: String::new(),
        wrapped_key: Default::default(),
        served_by: None,
        created_ms: 0,
        uploaded_ms: id.into(),
        sent: Default::default(),
        earlier: Vec::new(),
        tls: Default::default(),
    }
}

#[test]
fn look_ups_separate_zones_keys_and_limits_and_follow_replacements() {
    let (mut record_index, zone): (_, ZoneId) = (empty(), "a".parse().unwrap());
    let certs = [cert("a", 1, 1, 1), cert("a", 2, 1, 1), cert("a", 3, 1, 2), cert("a", 4, 2, 1), cert("b", 5, 1, 1)];
    // The second time, each certificate replaces itself.
    for cert in certs.iter().chain(&certs) {
        record_index.put_cert(cert.clone());
    }
    let found = |record_index: &RecordIndex, key: u8| {
        let mut sets: Vec<usize> = record_index.key_pairs().of(&zone, sha256(&[key])).map(Iterator::count).collect();
        sets.sort_unstable();
        let first = record_index.cert_with_leaf(&zone, &sha256(&[key])).cloned();
        (sets, record_index.stored_with_key(&zone, [key; 32]).len(), first)
    };
    assert_eq!(found(&record_index, 1), (vec![1, 2], 3, Some(certs[0].id.clone())));
    assert_eq!(record_index.keys_of(&zone), 4);
    record_index.put_cert(cert("a", 1, 3, 1));
    record_index.end_cert(&zone, &certs[2].id);
    record_index.end_cert(&zone, &certs[3].id);
    assert_eq!(found(&record_index, 1), (vec![1], 1, Some(certs[1].id.clone())));
    assert_eq!(found(&record_index, 2), (Vec::new(), 0, None));
    assert_eq!(found(&record_index, 3), (vec![1], 1, Some(certs[0].id.clone())));
}

#[test]
fn a_name_has_the_list_of_its_record_whatever_its_certificates_are() {
    let (mut record_index, stored) = (empty(), cert("a", 1, 1, 1));
    let listed = |kind, cert: &Cert| SniCert { kind, zone: cert.zone.clone(), id: cert.id.clone() };
    let (right, unknown) = (listed(KeyKind::Ecdsa, &stored), listed(KeyKind::Ecdsa, &cert("a", 2, 2, 1)));
    for certs in [vec![right.clone()], vec![listed(KeyKind::Rsa, &stored)], vec![right, unknown]] {
        let sni = Sni { hostname: stored.hostnames[0].clone(), certs };
        record_index.put_cert(stored.clone());
        record_index.put_sni(sni.clone());
        record_index.end_cert(&stored.zone, &stored.id);
        assert_eq!(record_index.sni(&stored.hostnames[0]), Some(sni));
    }
}
