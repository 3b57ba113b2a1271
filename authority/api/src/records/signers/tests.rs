//! Attacks on the replacement of the record-signing key, by somebody who has the old key.

use cinnabar_abe::signature::RecordSigningKey;

use super::super::{Revoked, Signer};
use super::*;
use crate::verify::{RecordError, Verifier};

const TIME_MS: u64 = 1_800_000_000_000;

fn cluster() -> ClusterId {
    "acme".parse().unwrap()
}

fn key(seed: u8) -> RecordSigningKey {
    RecordSigningKey::from_bytes(&[seed; 32])
}

/// The keys of these seeds, one after another; all but the last two have ended.
fn signers(seeds: &[u8]) -> Signers {
    let mut signers = Signers::first(&key(seeds[0]).verifying_key());
    for pair in seeds.windows(2) {
        if let Some(index) = signers.keys.len().checked_sub(2) {
            signers.keys[index].end = after(10 * (index as u64 + 1));
        }
        signers = signers.with_next(&cluster(), &key(pair[0]), &key(pair[1]).verifying_key(), TIME_MS).unwrap();
    }
    signers
}

fn after(index: u64) -> End {
    End::After { index, at_ms: TIME_MS }
}

fn sign<T: Content>(seed: u8, content: T) -> Bytes {
    Signer { cluster: &cluster(), key: &key(seed) }.sign(content, 0, TIME_MS).unwrap()
}

fn pinned(seed: u8) -> Verifier {
    Verifier::new(cluster(), key(seed).verifying_key())
}

/// May a key sign at a log index?
fn counts(verifier: &Verifier, seed: u8, index: u64) -> bool {
    let revoked = Revoked { id: "fra-1".parse().unwrap(), at_ms: TIME_MS, reason: "lost".to_owned() };
    let name = revoked.key().to_bytes();
    let read = verifier.read_at::<Revoked>(index, &name, &sign(seed, revoked));
    assert!(read.is_ok() || read == Err(RecordError::Signature));
    read.is_ok()
}

#[test]
fn both_keys_are_valid_during_the_overlap_then_the_old_one_only_for_earlier_records() {
    let mut list = signers(&[1, 2]);
    let both = pinned(1).learn(&sign(2, list.clone())).unwrap();
    assert!(counts(&both, 1, u64::MAX) && counts(&both, 2, u64::MAX) && !counts(&both, 3, 1));
    list.keys[0].end = after(50);
    let one = both.learn(&sign(2, list)).unwrap();
    assert!(counts(&one, 1, 50) && counts(&one, 2, 50), "standing records stay readable");
    assert!(!counts(&one, 1, 51) && !counts(&one, 1, u64::MAX) && counts(&one, 2, 51));
}

#[test]
fn a_node_that_was_offline_for_several_replacements_finds_the_newest_key() {
    let record = sign(4, signers(&[1, 2, 3, 4]));
    for seed in 1..=4 {
        let verifier = pinned(seed).learn(&record).unwrap();
        assert!(counts(&verifier, 4, u64::MAX), "pinned {seed}");
        assert!(counts(&verifier, 1, 10) && !counts(&verifier, 1, 11), "pinned {seed}");
    }
    assert_eq!(pinned(5).learn(&record).unwrap_err(), RecordError::Signature);
}

#[test]
fn an_old_key_cannot_name_another_successor_or_extend_its_validity() {
    let mut list = signers(&[1, 2]);
    let open = sign(2, list.clone());
    list.keys[0].end = after(50);
    let known = pinned(1).learn(&sign(2, list)).unwrap();
    let forked = sign(9, signers(&[1, 9]));
    assert!(pinned(1).learn(&forked).is_ok(), "whoever knows the old key alone cannot tell them apart");
    assert_eq!(known.learn(&forked).unwrap_err(), RecordError::Signature);
    assert_eq!(known.learn(&sign(9, signers(&[1, 2]))).unwrap_err(), RecordError::Signature);
    // The key of the victim after the thief's own.
    let mut mixed = signers(&[9, 1]);
    mixed.keys.push(signers(&[1, 2]).keys[1].clone());
    mixed.keys[0].end = after(1);
    assert_eq!(known.learn(&sign(9, mixed.clone())).unwrap_err(), RecordError::Signature);
    assert_eq!(known.learn(&sign(1, signers(&[9, 1]))).unwrap().signers(), known.signers(), "an earlier key of it");
    let replayed = known.learn(&open).unwrap();
    assert!(!counts(&replayed, 1, 51), "an older record opens nothing again");
    let shorter = known.learn(&sign(1, signers(&[1]))).unwrap();
    assert_eq!(shorter.signers(), known.signers());
}

#[test]
fn an_invalid_signer_list_is_not_signed() {
    let refused = |change: fn(&mut Signers)| {
        let mut list = signers(&[1, 2, 3]);
        assert!(list.check(&cluster()).is_ok());
        change(&mut list);
        assert!(list.check(&cluster()).is_err(), "{list:?}");
    };
    refused(|list| list.keys[0].end = End::Open);
    refused(|list| list.keys[2].end = End::Closing);
    refused(|list| list.keys[2].end = after(50));
    refused(|list| list.keys[1].end = after(1));
    refused(|list| list.keys[1].signature = Bytes::new());
    refused(|list| list.keys.swap(0, 1));
    refused(|list| list.keys[2] = list.keys[1].clone());
    refused(|list| list.keys.clear());
    assert!(signers(&[1, 2]).check(&"other".parse().unwrap()).is_err(), "signed for one cluster");
}
