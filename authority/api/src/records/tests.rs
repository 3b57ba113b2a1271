//! Attacks on records: whatever is done to one, it is refused, and says why.

mod golden;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_runtime::id::ClusterId;

use super::*;
use crate::verify::{AnyContent, Checked, RecordError, Verifier};

/// The golden files' cluster and key.
fn cluster() -> ClusterId {
    "acme".parse().unwrap()
}

fn authority() -> RecordSigningKey {
    RecordSigningKey::from_bytes(&[7; 32])
}

fn verifier() -> Verifier {
    Verifier::new(cluster(), authority().verifying_key())
}

fn sign<T: Content>(content: T, previous: u64) -> Bytes {
    Signer { cluster: &cluster(), key: &authority() }.sign(content, previous, 1_800_000_000_000).unwrap()
}

fn testdata(directory: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(directory)
}

fn golden(directory: &str) -> BTreeMap<String, (Vec<u8>, Vec<u8>)> {
    records_in(&testdata(directory))
}

fn records_in(directory: &Path) -> BTreeMap<String, (Vec<u8>, Vec<u8>)> {
    let files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
    let mut found = BTreeMap::new();
    for path in files.filter(|path| path.extension().is_some_and(|extension| extension == "record")) {
        let text = fs::read_to_string(&path).unwrap();
        let (key, record) = text.split_once('\n').unwrap();
        let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
        found.insert(name, (key.as_bytes().to_vec(), hex::decode(record.trim_end()).unwrap()));
    }
    found
}

fn revoked() -> Revoked {
    Revoked { id: "fra-1".parse().unwrap(), at_ms: 1_800_000_000_000, reason: "lost".to_owned() }
}

fn machine(id: &str) -> Machine {
    Machine {
        id: id.parse().unwrap(),
        data_center: "fra".parse().unwrap(),
        issued: Vec::new(),
        address: String::new(),
        state: MachineState::Live,
    }
}

fn signed_again(found: &Checked<Option<AnyContent>>) -> Bytes {
    let (cluster, authority) = (cluster(), authority());
    let signer = Signer { cluster: &cluster, key: &authority };
    let (format, key) = (found.format(), found.key().clone());
    let (previous, time_ms) = (found.version() - 1, found.time_ms());
    macro_rules! again {
        ($($kind:ident),*) => {
            match (**found).clone() {
                $(Some(AnyContent::$kind(content)) => signer.sign_in(format, key, Some(content), previous, time_ms),)*
                None => signer.sign_in::<Cert>(format, key, None, previous, time_ms),
            }
        };
    }
    again!(
        Signers,
        Ca,
        System,
        Schema,
        Zone,
        Policy,
        PolicyCiphertext,
        Cert,
        Secret,
        Request,
        Order,
        Challenge,
        Undo,
        Former,
        KeyServer,
        Sni,
        Machine,
        PastIssued,
        Revoked,
        RevokedKey,
        Enrolled,
        Token,
        Maker,
        Client,
        KeyGroup,
        Minted,
        Accepted,
        Rotation,
        Restriction,
        Narrowed,
        Head,
        History
    )
    .unwrap()
}

#[test]
fn every_kind_has_a_golden_file_that_is_read_and_written_alike() {
    check_every_kind(&testdata("records/2"), 2);
}

fn check_every_kind(directory: &Path, format: u8) {
    let mut kinds = BTreeSet::new();
    for (name, (key, record)) in records_in(directory) {
        let found = verifier().read_any(&key, &record).unwrap_or_else(|error| panic!("{name}: {error}"));
        kinds.insert(found.key().kind());
        assert_eq!((found.format(), signed_again(&found)), (format, record.into()), "{name}");
    }
    assert_eq!(kinds.into_iter().collect::<Vec<_>>(), Kind::ALL);
}

#[test]
fn every_bad_golden_file_is_refused_for_its_reason() {
    check_every_reason(&testdata("records/bad"));
}

fn check_every_reason(directory: &Path) {
    let files = records_in(directory);
    let mut reasons = BTreeSet::new();
    for (name, (key, record)) in &files {
        let (_, expected) = name.rsplit_once('.').unwrap();
        let refused = verifier().read_any(key, record).expect_err(name);
        assert_eq!(refused.reason(), expected, "{name}: {refused}");
        reasons.insert(refused.reason());
    }
    assert_eq!(reasons, RecordError::REASONS.into_iter().collect(), "a reason without a file");
}

#[test]
fn a_name_lists_each_certificate_once_in_the_order_of_their_kinds() {
    let (cluster, authority) = (cluster(), authority());
    let signer = Signer { cluster: &cluster, key: &authority };
    let named = |kind, n: u8| SniCert { kind, zone: "acme".parse().unwrap(), id: format!("{n:032x}").parse().unwrap() };
    let (ecdsa, rsa) = (KeyKind::Ecdsa, KeyKind::Rsa);
    let certs = vec![named(ecdsa, 4), named(ecdsa, 2), named(rsa, 3), named(rsa, 1)];
    let sni = Sni { hostname: "shop.example".parse().unwrap(), certs };
    let read = verifier().read::<Sni>(&sni.key().to_bytes(), &sign(sni.clone(), 0)).unwrap();
    assert_eq!(read.live().unwrap().certs, sni.certs);
    for bad in [vec![], vec![named(rsa, 1), named(ecdsa, 2)], vec![named(rsa, 1), named(rsa, 1)]] {
        assert!(signer.sign(Sni { certs: bad.clone(), ..sni.clone() }, 0, 5).is_err(), "{bad:?}");
    }
}

#[test]
fn of_each_earlier_policy_the_first_version_is_kept() {
    let policy = |id, version| {
        let version = crate::PolicyKeyVersion(std::num::NonZeroU32::new(version).unwrap());
        PolicyRef { id: PolicyIdField(PolicyId::from_bytes([id; 32])), version }
    };
    let mut earlier = Vec::new();
    for (last, now) in [((1, 1), (1, 1)), ((1, 1), (1, 2)), ((1, 2), (2, 5)), ((2, 5), (1, 3)), ((1, 3), (2, 6))] {
        earlier = wrapped_before(&earlier, policy(last.0, last.1), policy(now.0, now.1));
    }
    assert_eq!(earlier, [policy(1, 1), policy(2, 5)]);
    // Another certificate has had the same key pair for longer.
    assert_eq!(wrapped_before(&earlier, policy(2, 4), policy(2, 6)), [policy(1, 1), policy(2, 4)]);
}

#[test]
fn a_build_reads_the_formats_up_to_its_newest() {
    let (cluster, authority) = (cluster(), authority());
    let signer = Signer { cluster: &cluster, key: &authority };
    let key = revoked().key();
    let sign = |format| signer.sign_in(format, key.clone(), Some(revoked()), 0, 0).unwrap();
    let newer = verifier().reading(FORMAT + 1);
    for (reader, format, reads) in [
        (&verifier(), FORMAT_OLDEST - 1, false),
        (&verifier(), FORMAT, true),
        (&verifier(), FORMAT + 1, false),
        (&newer, FORMAT, true),
        (&newer, FORMAT + 1, true),
        (&newer, FORMAT + 2, false),
        (&newer, 0, false),
    ] {
        let found = reader.read::<Revoked>(&key.to_bytes(), &sign(format));
        assert_eq!(found.map(|found| found.format()).ok(), reads.then_some(format), "format {format}");
    }
}

#[test]
fn no_flipped_bit_and_no_cut_record_is_taken() {
    for (name, (key, record)) in golden("records/2") {
        // The large ones by samples, prime so that no field is passed over in step.
        let step = if record.len() > 4_000 { 97 } else { 1 };
        for at in (0..record.len()).step_by(step) {
            let mut flipped = record.clone();
            flipped[at] ^= 1 << (at % 8);
            assert!(verifier().read_any(&key, &flipped).is_err(), "{name} at {at}");
            assert!(verifier().read_any(&key, &record[..at]).is_err(), "{name} cut at {at}");
        }
        let longer = [&record[..], &[0]].concat();
        assert!(verifier().read_any(&key, &longer).is_err(), "{name} with one byte more");
    }
}

#[test]
fn a_set_in_another_order_is_no_record() {
    let (key, record) = golden("records/2").into_values().find(|(key, _)| key.starts_with(b"schema/")).unwrap();
    let mut body = record[..record.len() - cinnabar_abe::signature::SIGNATURE_BYTES].to_vec();
    // The first region of the default ones becomes one that belongs at their end.
    let at = body.windows(3).position(|word| word == b"AFR").unwrap();
    body[at..at + 3].copy_from_slice(b"ZZZ");
    let signed = [&body[..], &authority().sign(DOMAIN, &body).unwrap()].concat();
    let refused = verifier().read_any(&key, &signed).unwrap_err();
    assert_eq!(refused, RecordError::Content("it is not canonically encoded".to_owned()));
}

#[test]
fn a_record_under_any_other_key_is_refused_as_moved() {
    let files = golden("records/2");
    for (name, (key, _)) in &files {
        for (other, (_, record)) in files.iter().filter(|(_, (other, _))| other != key) {
            let refused = verifier().read_any(key, record).unwrap_err();
            assert!(["moved", "malformed"].contains(&refused.reason()), "{other} under {name}: {refused}");
        }
    }
    let two = [machine("fra-1"), machine("fra-2")].map(|content| (content.key().to_bytes(), sign(content, 0)));
    let refused = verifier().read::<Machine>(&two[0].0, &two[1].1).unwrap_err();
    assert_eq!(refused, RecordError::Moved("machine/fra-2".to_owned()));
}

#[test]
fn records_of_another_cluster_or_authority_are_refused() {
    let (key, record) = (revoked().key().to_bytes(), sign(revoked(), 0));
    verifier().read::<Revoked>(&key, &record).unwrap();
    let elsewhere = Verifier::new("other".parse().unwrap(), authority().verifying_key());
    assert_eq!(elsewhere.read::<Revoked>(&key, &record), Err(RecordError::Cluster(cluster())));
    let untrusted = RecordSigningKey::from_bytes(&[8; 32]).verifying_key();
    assert_eq!(Verifier::new(cluster(), untrusted).read::<Revoked>(&key, &record), Err(RecordError::Signature));
    // A signature of the same key over the same bytes in another domain.
    let body = &record[..record.len() - cinnabar_abe::signature::SIGNATURE_BYTES];
    let other = [body, &authority().sign("cinnabar head v1", body).unwrap()].concat();
    assert_eq!(verifier().read::<Revoked>(&key, &other), Err(RecordError::Signature));
}

#[test]
fn versions_follow_one_another() {
    let key = revoked().key().to_bytes();
    let version = |previous| verifier().read::<Revoked>(&key, &sign(revoked(), previous)).unwrap();
    let (first, second, fifth) = (version(0), version(1), version(4));
    assert_eq!((first.version(), second.version(), fifth.version()), (1, 2, 5));
    Verifier::follows(&first, 0).unwrap();
    Verifier::follows(&second, 1).unwrap();
    Verifier::follows(&fifth, 1).unwrap();
    for (record, known) in [(&first, 1), (&second, 5)] {
        assert!(matches!(Verifier::follows(record, known), Err(RecordError::Version { .. })));
    }
    let (cluster, authority) = (cluster(), authority());
    let body = Body {
        cluster: cluster.clone(),
        key: key.clone(),
        version: 7,
        previous: 5,
        time_ms: 0,
        content: Some(revoked()),
    };
    let bytes = codec::encode(FORMAT, &body);
    let record = [&bytes[..], &authority.sign(DOMAIN, &bytes).unwrap()].concat();
    assert!(matches!(verifier().read::<Revoked>(&key, &record), Err(RecordError::Version { version: 7, .. })));
}

#[test]
fn a_record_that_verifiers_would_refuse_is_not_signed() {
    let signer = |content: Machine| Signer { cluster: &cluster(), key: &authority() }.sign(content, 0, 0);
    let issued = |generation, attributes: &[(&str, &str)]| Issued {
        generation: crate::Generation(std::num::NonZeroU32::new(generation).unwrap()),
        attributes: attributes.iter().map(|(label, value)| ((*label).to_owned(), (*value).to_owned())).collect(),
    };
    let with = |issued: Vec<Issued>| Machine { issued, ..machine("fra-1") };
    signer(with(vec![issued(1, &[("a", "1"), ("b", "1")])])).unwrap();
    for bad in [
        with(vec![issued(2, &[("a", "1")]), issued(1, &[("a", "1")])]),
        with(vec![issued(1, &[("b", "1"), ("a", "1")])]),
        with(vec![issued(1, &[("a", "1"), ("a", "2")])]),
        with(vec![issued(1, &[("a", "b c")])]),
        with(vec![issued(1, &[("not", "1")])]),
        with(vec![issued(1, &[])]),
        Machine { address: "a".repeat(257), ..machine("fra-1") },
    ] {
        assert!(matches!(signer(bad.clone()), Err(SignError::Content { .. })), "{bad:?}");
    }
    let (cluster, key) = (cluster(), authority());
    let signer = Signer { cluster: &cluster, key: &key };
    let revoked_key = revoked().key();
    assert!(signer.sign_in::<Revoked>(FORMAT, revoked_key.clone(), None, 1, 0).is_err(), "nothing revoked comes back");
    assert!(signer.sign_in::<Machine>(FORMAT, revoked_key, None, 1, 0).is_err(), "a key of another kind");
    assert!(signer.sign_in::<Machine>(FORMAT, machine("fra-1").key(), None, 0, 0).is_err(), "nothing was there");
    let end = signer.sign_in::<Machine>(FORMAT, machine("fra-1").key(), None, 3, 0).unwrap();
    let read = verifier().read::<Machine>(&machine("fra-1").key().to_bytes(), &end).unwrap();
    assert!(read.is_none() && read.version() == 4);
}

#[test]
fn zones_hold_domains_apart() {
    let zone = |domains: &[&str]| Zone {
        id: "acme".parse().unwrap(),
        domains: domains.iter().map(|domain| domain.parse().unwrap()).collect(),
        limits: ZoneLimits { data_centers_min: 3, keys_max: 10, changes_per_minute: 60 },
    };
    zone(&["shop.example", "example.org"]).check(&cluster()).unwrap();
    for bad in [&["shop.example", "www.shop.example"][..], &["shop.example", "shop.example"], &["*.shop.example"], &[]]
    {
        assert!(zone(bad).check(&cluster()).is_err(), "{bad:?}");
    }
}

#[test]
fn a_record_claims_its_version_and_garbage_claims_none() {
    for previous in [0, 6, u64::MAX - 1] {
        let (cluster, key) = (cluster(), authority());
        let signer = Signer { cluster: &cluster, key: &key };
        for format in FORMAT_OLDEST..=FORMAT {
            let content = machine("fra-1");
            let record = signer.sign_in(format, content.key(), Some(content), previous, 0).unwrap();
            assert_eq!(verifier().claimed_version(&record), Ok(previous + 1), "format {format}");
        }
    }
    let record = sign(revoked(), 0);
    for length in [0, 1, 8, 20] {
        assert!(verifier().claimed_version(&record[..length]).is_err(), "{length} bytes");
    }
    let found = verifier().read_any(b"machine/fra-1", &sign(machine("fra-1"), 0)).unwrap().live().unwrap();
    assert_eq!(*found.machine().unwrap(), machine("fra-1"));
    let other = verifier().read_any(b"revoked/fra-1", &record).unwrap().live().unwrap();
    assert!(other.machine().is_none());
}
