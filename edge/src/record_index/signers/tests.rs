//! Replacement of the record-signing key while a machine follows the store, is offline, or meets an attacker with the
//! old key.

use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_authority_api::records::{Cert, Content, End, Signers};

use super::super::tests::{reason, served, usable};
use crate::fixture::{NOW_MS, Store, World};

/// The first key and the seed of its successor.
fn replaced_by(store: &Store, next: u8, end: End) -> Signers {
    let [first, next] = [7, next].map(|seed| RecordSigningKey::from_bytes(&[seed; 32]));
    let signers = Signers::first(&first.verifying_key());
    let mut signers = signers.with_next(&store.cluster(), &first, &next.verifying_key(), NOW_MS).unwrap();
    signers.keys[0].end = end;
    signers
}

/// Names the second key as successor; it signs from then on.
fn replace(world: &mut World, end: End) {
    world.store.sign_with(8);
    let signers = replaced_by(&world.store, 8, end);
    world.store.put(signers);
}

fn changed(cert: &Cert, n: u64) -> Cert {
    Cert { created_ms: NOW_MS + n, ..cert.clone() }
}

#[test]
fn both_keys_sign_for_a_while_and_old_records_stay_valid() {
    let (mut world, [one, other]) = served();
    let record_index = world.store.record_index(None);
    replace(&mut world, End::Open);
    world.store.put(changed(&one, 1));
    world.store.sign_with(7);
    world.store.put(changed(&other, 1));
    record_index.catch_up();
    for (cert, host) in [(&one, "a.example"), (&other, "www.b.example")] {
        usable(&record_index, host).unwrap();
        assert_eq!(record_index.cert(&cert.zone, &cert.id).unwrap().cert.created_ms, NOW_MS + 1);
    }
    let at = End::After { index: world.store.index(), at_ms: NOW_MS };
    replace(&mut world, at);
    world.store.cover();
    // A machine that enrolled with the first key and was offline since then.
    for record_index in [world.store.record_index(None), record_index] {
        record_index.catch_up();
        usable(&record_index, "a.example").unwrap();
        usable(&record_index, "www.b.example").unwrap();
        assert_eq!(record_index.refused(), 0);
        assert!(record_index.trust().may_sign_local());
    }
}

#[test]
fn an_old_key_signs_nothing_after_its_end_and_names_no_other_successor() {
    let (mut world, [one, other]) = served();
    let directory = tempfile::tempdir().unwrap();
    let record_index = world.store.record_index(Some(directory.path()));
    replace(&mut world, End::Closing);
    let index = world.store.index();
    // An attacker has the old key, and writes while its end is being recorded.
    world.store.sign_with(7);
    world.store.put(changed(&one, 1));
    record_index.catch_up();
    replace(&mut world, End::After { index, at_ms: NOW_MS });
    world.store.cover();
    record_index.catch_up();
    assert_eq!(reason(&record_index, "a.example"), "signature", "it is thrown out again");
    usable(&record_index, "www.b.example").unwrap();
    world.store.sign_with(7);
    world.store.put(changed(&other, 1));
    record_index.catch_up();
    assert_eq!(reason(&record_index, "www.b.example"), "signature");
    // The same after a restart, during which the thief has named his own key.
    world.store.sign_with(9);
    let forked = replaced_by(&world.store, 9, End::Open);
    world.store.put_raw(&forked.key().to_bytes(), world.store.sign_as(forked.clone(), 2));
    world.store.put(changed(&other, 2));
    drop(record_index);
    let record_index = world.store.record_index(Some(directory.path()));
    assert_eq!(reason(&record_index, "www.b.example"), "signature");
    world.store.sign_with(8);
    world.store.put(changed(&other, 3));
    record_index.catch_up();
    usable(&record_index, "www.b.example").unwrap();
}
