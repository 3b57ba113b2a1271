//! A replaced record is written again: the newest accepted record is used again, and no other.

use std::path::Path;

use bytes::Bytes;
use cinnabar_authority_api::records::{
    Cert, Content, Head, Machine, PolicyCiphertext, PolicyRecord, Revoked, SchemaRecord, Secret, Sni, System,
};
use cinnabar_authority_api::{Kind, RecordKey, Schema, SchemaVersion};

use super::super::RecordIndex;
use super::super::tests::{reason, served, usable};
use super::Standing;
use crate::fixture::{NOW_MS, World, generation};

fn raw(world: &World, key: &RecordKey) -> Bytes {
    world.store.local.get(&key.to_bytes()).unwrap().record.unwrap().value
}

/// Signs the next version of a record, with the same content.
fn sign_again(world: &mut World, key: &RecordKey) {
    fn again<T: Content>(world: &mut World, key: &RecordKey) {
        let found = world.store.verifier().read::<T>(&key.to_bytes(), &raw(world, key)).unwrap();
        world.store.put(found.into_content().unwrap());
    }
    match key.kind() {
        Kind::System => again::<System>(world, key),
        Kind::Schema => again::<SchemaRecord>(world, key),
        Kind::Policy => again::<PolicyRecord>(world, key),
        Kind::PolicyCiphertext => again::<PolicyCiphertext>(world, key),
        Kind::Cert => again::<Cert>(world, key),
        Kind::Secret => again::<Secret>(world, key),
        Kind::Sni => again::<Sni>(world, key),
        Kind::Machine => again::<Machine>(world, key),
        Kind::Revoked => again::<Revoked>(world, key),
        Kind::Head => again::<Head>(world, key),
        other => panic!("edge nodes use no {other:?}"),
    }
}

/// A covered world with a record of every kind that edge nodes use.
fn one_of_each() -> (World, Vec<RecordKey>) {
    let (mut world, certs) = served();
    world.revoke("iad-1");
    world.store.put(SchemaRecord { version: SchemaVersion::FIRST, schema: Schema::default() });
    let cert = &certs[0];
    let secret = Secret {
        zone: cert.zone.clone(),
        name: "token".parse().unwrap(),
        policy: cert.policy,
        policy_text: String::new(),
        wrapped: cert.wrapped_key.clone(),
        created_ms: NOW_MS,
        earlier: Vec::new(),
    };
    world.store.put(secret.clone());
    world.store.cover();
    let ciphertext = RecordKey::PolicyCiphertext(cert.policy.id.0, cert.policy.version, generation(1));
    let keys = vec![
        RecordKey::System(generation(1)),
        RecordKey::Schema(SchemaVersion::FIRST),
        RecordKey::Policy(cert.policy.id.0, cert.policy.version),
        ciphertext,
        cert.key(),
        secret.key(),
        RecordKey::Sni(cert.hostnames[0].clone()),
        RecordKey::Machine("fra-1".parse().unwrap()),
        RecordKey::Revoked("iad-1".parse().unwrap()),
        RecordKey::Head,
    ];
    (world, keys)
}

/// Ways in which a node learns of a change.
#[derive(Debug, Clone, Copy)]
enum Delivery {
    /// Change by change.
    Follows,
    /// By reading everything again, as after a snapshot.
    ReadsAgain,
    /// After a restart.
    Restarts,
}

fn look(world: &World, directory: &Path, record_index: RecordIndex, how: Delivery) -> RecordIndex {
    let record_index = match how {
        Delivery::Follows => record_index,
        Delivery::ReadsAgain => {
            world.store.local.changes().restart(world.store.local.applied_index());
            record_index
        }
        Delivery::Restarts => {
            world.store.local.make_durable().unwrap();
            record_index.catch_up();
            drop(record_index);
            world.store.record_index(Some(directory))
        }
    };
    record_index.catch_up();
    record_index
}

#[test]
fn the_newest_record_of_every_kind_is_used_again_once_it_is_put_back() {
    for how in [Delivery::Follows, Delivery::ReadsAgain, Delivery::Restarts] {
        let directory = tempfile::tempdir().unwrap();
        let (mut world, keys) = one_of_each();
        let mut record_index = world.store.record_index(Some(directory.path()));
        for key in &keys {
            let old = raw(&world, key);
            sign_again(&mut world, key);
            let newest = raw(&world, key);
            record_index.catch_up();
            assert_eq!(record_index.refused(), 0, "{key}, {how:?}");
            world.store.put_raw(&key.to_bytes(), old.clone());
            record_index = look(&world, directory.path(), record_index, how);
            assert_eq!(record_index.refused(), 1, "{key}, {how:?}: an old record is used");
            assert_eq!(record_index.refuses_own_record(), key.kind() == Kind::Machine);
            world.store.put_raw(&key.to_bytes(), newest.clone());
            record_index = look(&world, directory.path(), record_index, how);
            assert_eq!(record_index.refused(), 0, "{key}, {how:?}: the newest record is refused");
            usable(&record_index, "a.example").unwrap();
            // The same again: after a rejection has ended, the same old records are refused as before.
            world.store.put_raw(&key.to_bytes(), old);
            record_index = look(&world, directory.path(), record_index, how);
            assert_eq!(record_index.refused(), 1, "{key}, {how:?}: an old record is used after the newest came back");
            world.store.delete_raw(key);
            record_index = look(&world, directory.path(), record_index, how);
            world.store.put_raw(&key.to_bytes(), newest);
            record_index = look(&world, directory.path(), record_index, how);
            assert_eq!(record_index.refused(), 0, "{key}, {how:?}: the newest record is refused after it was deleted");
        }
        assert!(
            record_index.machine(record_index.me()).is_some() && record_index.is_revoked(&"iad-1".parse().unwrap())
        );
    }
}

#[test]
fn a_node_that_was_off_when_the_newest_record_came_back_uses_it() {
    let (mut world, keys) = one_of_each();
    for key in &keys {
        let directory = tempfile::tempdir().unwrap();
        let old = raw(&world, key);
        sign_again(&mut world, key);
        let newest = raw(&world, key);
        let record_index = world.store.record_index(Some(directory.path()));
        world.store.put_raw(&key.to_bytes(), old);
        record_index.catch_up();
        drop(record_index);
        world.store.put_raw(&key.to_bytes(), newest);
        assert_eq!(world.store.record_index(Some(directory.path())).refused(), 0, "{key}");
    }
}

#[test]
fn another_record_of_the_newest_version_is_never_used() {
    for how in [Delivery::Follows, Delivery::ReadsAgain, Delivery::Restarts] {
        let directory = tempfile::tempdir().unwrap();
        let (mut world, certs) = served();
        let key = certs[0].key();
        let old = raw(&world, &key);
        // The authority signed both, and the store accepted only one: the conditions of the other write failed.
        let twin = world.store.sign_as(Cert { created_ms: NOW_MS + 5, ..certs[0].clone() }, 1);
        let newest = world.store.put(Cert { created_ms: NOW_MS + 1, ..certs[0].clone() });
        let mut record_index = world.store.record_index(Some(directory.path()));
        usable(&record_index, "a.example").unwrap();
        for replay in [&twin, &old, &twin] {
            world.store.put_raw(&key.to_bytes(), replay.clone());
            record_index = look(&world, directory.path(), record_index, how);
            assert_eq!(reason(&record_index, "a.example"), "version", "{how:?}");
        }
        world.store.put_raw(&key.to_bytes(), newest);
        record_index = look(&world, directory.path(), record_index, how);
        assert_eq!(record_index.cert(&certs[0].zone, &certs[0].id).unwrap().cert.created_ms, NOW_MS + 1, "{how:?}");
        world.store.put_raw(&key.to_bytes(), twin);
        record_index = look(&world, directory.path(), record_index, how);
        assert_eq!(reason(&record_index, "a.example"), "version", "{how:?}: after the newest came back");
    }
}

#[test]
fn a_reader_that_meets_a_change_before_it_was_evaluated_makes_no_version_forgotten() {
    for is_deleted in [false, true] {
        let (mut world, certs) = served();
        let key = certs[0].key();
        let old = raw(&world, &key);
        world.store.put(certs[0].clone());
        let record_index = world.store.record_index(None);
        // As after a start with many records: this one was read, but not verified yet.
        let hash = super::key_hash(&key.to_bytes());
        record_index.change(|inner| {
            let standing = Standing { verified: false, ..inner.standings.get(&hash) };
            inner.standings.accept(hash, standing);
        });
        if is_deleted {
            world.store.delete_raw(&key);
        } else {
            world.store.put_raw(&key.to_bytes(), old.clone());
        }
        assert!(usable(&record_index, "a.example").is_err());
        record_index.catch_up();
        world.store.put_raw(&key.to_bytes(), old);
        record_index.catch_up();
        assert_eq!(reason(&record_index, "a.example"), "version", "deleted: {is_deleted}");
    }
}

#[test]
fn a_node_that_first_read_an_old_record_accepts_its_repair() {
    let (mut world, keys) = one_of_each();
    for key in &keys {
        let old = raw(&world, key);
        sign_again(&mut world, key);
        world.store.put_raw(&key.to_bytes(), old.clone());
        // This node never sees the version in between.
        let record_index = world.store.record_index(None);
        sign_again(&mut world, key);
        let repaired = raw(&world, key);
        for (record, refused) in [(old, 0), (repaired, 1)] {
            record_index.catch_up();
            assert_eq!(record_index.refused(), refused, "{key}");
            world.store.put_raw(&key.to_bytes(), record);
        }
    }
}

#[test]
fn a_file_of_another_layout_or_format_is_refused() {
    use crate::record_index::kept::{Kept, KeptFile};
    use cinnabar_runtime::codec::encode;

    let directory = tempfile::tempdir().unwrap();
    // No head, not covered, no generation, a refused key without its fingerprint; the restore is missing.
    let short = (None::<()>, false, 0_u32, vec![(super::key_hash(b"key"), 3_u64)]);
    for (body, is_read) in
        [(encode(1, &short), false), (encode(2, &Kept::default()), false), (encode(1, &Kept::default()), true)]
    {
        std::fs::write(directory.path().join("record-index"), cinnabar_kv::files::with_checksum(&body)).unwrap();
        assert_eq!(KeptFile { dir: Some(directory.path().to_owned()) }.load().is_ok(), is_read);
    }
}
