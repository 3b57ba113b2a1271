//! Behaviour of machines after a restore: they accept the whole restored store if the authority has signed the restore,
//! and otherwise no older versions.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use cinnabar_authority_api::records::{Cert, Content, PolicyRecord};
use cinnabar_authority_api::{MachineId, RecordKey};

use super::super::tests::{reason, served, usable};
use super::super::{RecordIndex, Unusable};
use crate::fixture::{NOW_MS, Store, World};

/// A store whose backup is older than what its machines have seen.
struct Restore {
    world: World,
    /// The certificate in the backup.
    old: Cert,
    /// The record that replaced it, which the restore loses.
    lost: Bytes,
    /// The restored store; no machine follows it yet.
    restored: Store,
}

fn restore() -> Restore {
    let (mut world, [old, _]) = served();
    let restored = world.store.restored();
    world.store.clock.0.fetch_add(1000, Ordering::Relaxed);
    let policy = world.policy("country: DE or country: FR");
    // Another key under the same policy.
    let replaced = Cert { policy: old.policy, ..world.cert("a.example", 1, &policy) };
    let lost = world.store.put(replaced);
    world.serve(&world.cert("new.example", 3, &policy));
    world.store.cover();
    world.store.clock.0.fetch_add(1000, Ordering::Relaxed);
    Restore { world, old, lost, restored }
}

fn shown(record_index: &RecordIndex, cert: &Cert) -> Cert {
    record_index.cert(&cert.zone, &cert.id).unwrap().cert.clone().into_content()
}

#[test]
fn a_restored_store_is_served_at_once_and_no_name_fails_on_the_way() {
    let Restore { world, old, mut restored, .. } = restore();
    let record_index = world.store.record_index(None);
    usable(&record_index, "a.example").unwrap();
    let lost_key = shown(&record_index, &old).spki_sha256;
    assert_ne!(lost_key, old.spki_sha256);
    restored.put(restored.history(7));
    let old_log = world.store.chain.lock().clone();
    let mut restored = restored.followed_by(&world.store);
    // The copy has changed and its records are not read yet: even a name without an earlier request is served.
    for host in ["a.example", "www.b.example", "new.example"] {
        usable(&record_index, host).unwrap();
    }
    // The log changes after the copy: until then it contains nothing about the restored store.
    let new_log = std::mem::replace(&mut *restored.chain.lock(), old_log);
    record_index.catch_up();
    usable(&record_index, "a.example").unwrap();
    *restored.chain.lock() = new_log;
    record_index.catch_up();
    for host in ["a.example", "www.b.example"] {
        usable(&record_index, host).unwrap();
    }
    assert_eq!(shown(&record_index, &old), old);
    let found = record_index.cert_shown(&old.zone, &old.id, &lost_key).unwrap();
    assert_eq!(found.cert.spki_sha256, lost_key, "its handshakes end well");
    assert_eq!(usable(&record_index, "new.example"), Err(Unusable::Unknown), "it is not in the backup");
    assert_eq!(record_index.refused(), 0);
    // The authority continues from the restored versions.
    let next = Cert { created_ms: NOW_MS + 2, ..old };
    restored.clock.0.fetch_add(1, Ordering::Relaxed);
    restored.put(next.clone());
    restored.cover();
    record_index.catch_up();
    assert_eq!(shown(&record_index, &next), next);
    assert!(record_index.refused() == 0 && record_index.trust().may_sign_local());
}

#[test]
fn machines_that_take_over_a_restore_one_after_the_other_sign_for_each_other() {
    let Restore { world, old, mut restored, .. } = restore();
    let [first, second] = [(), ()].map(|()| world.store.record_index(None));
    let lost_key = shown(&first, &old).spki_sha256;
    restored.put(restored.history(7));
    let restored = restored.followed_by(&world.store);
    let pass = |ms| [&restored.clock.0, &restored.clock.1].map(|clock| clock.fetch_add(ms, Ordering::Relaxed));
    let both_show = |key: [u8; 32]| {
        for (visited, asked) in [(&first, &second), (&second, &first)] {
            let serving = &visited.serving(&old.hostnames[0]).unwrap()[0].1;
            assert_eq!(serving.cert.spki_sha256, key);
            let signs = asked.cert_shown(&old.zone, &old.id, &key).unwrap();
            assert_eq!(signs.cert.spki_sha256, key);
        }
    };
    first.catch_up();
    both_show(lost_key);
    pass(59_000);
    second.catch_up();
    both_show(lost_key);
    pass(1_000);
    both_show(old.spki_sha256);
    // A visitor of a machine that switches to the restored store even later.
    assert_eq!(second.cert_shown(&old.zone, &old.id, &lost_key).unwrap().cert.spki_sha256, lost_key);
    pass(60_000);
    first.catch_up();
    assert_ne!(first.cert_shown(&old.zone, &old.id, &lost_key).unwrap().cert.spki_sha256, lost_key);
}

#[test]
fn a_lost_certificate_is_not_served_under_a_policy_key_that_was_made_again() {
    let (mut world, [old, _]) = served();
    let mut restored = world.store.restored();
    let policy = world.policy("country: FR");
    world.store.put(world.cert("a.example", 1, &policy));
    world.store.cover();
    let record_index = world.store.record_index(None);
    let lost = shown(&record_index, &old);
    let made = record_index.policy(&lost.policy).unwrap().record.clone();
    let other = record_index.policy(&old.policy).unwrap().record.public_key;
    world.store.clock.0.fetch_add(1000, Ordering::Relaxed);
    restored.put(PolicyRecord { public_key: other, ..made });
    restored.put(restored.history(7));
    let _followed = restored.followed_by(&world.store);
    record_index.catch_up();
    assert_eq!(record_index.serving(&old.hostnames[0]).unwrap()[0].1.cert.policy, old.policy);
}

#[test]
fn a_second_restore_soon_after_the_first_breaks_no_handshake() {
    let Restore { world, old, mut restored, .. } = restore();
    let record_index = world.store.record_index(None);
    let lost_key = shown(&record_index, &old).spki_sha256;
    let mut again = restored.restored();
    restored.put(restored.history(7));
    let restored = restored.followed_by(&world.store);
    record_index.catch_up();
    again.put(again.history(8));
    let _followed = again.followed_by(&restored);
    record_index.catch_up();
    assert_eq!(record_index.cert_shown(&old.zone, &old.id, &lost_key).unwrap().cert.spki_sha256, lost_key);
}

#[test]
fn without_the_authoritys_confirmation_of_this_store_nothing_older_is_used() {
    let Restore { world, mut restored, .. } = restore();
    let record_index = world.store.record_index(None);
    // As in a backup that was made after an earlier restore.
    let mut of_another = restored.history(7);
    of_another.store_id = [3; 16];
    restored.put(of_another);
    let mut restored = restored.followed_by(&world.store);
    record_index.catch_up();
    assert_eq!(usable(&record_index, "a.example"), Err(Unusable::NotCovered));
    restored.cover();
    record_index.catch_up();
    assert!(usable(&record_index, "a.example").is_err());
    // The record arrives while the machine follows the store.
    restored.clock.0.fetch_add(1, Ordering::Relaxed);
    restored.put(restored.history(8));
    restored.cover();
    record_index.catch_up();
    usable(&record_index, "a.example").unwrap();
    assert_eq!(record_index.refused(), 0);
}

#[test]
fn records_signed_before_a_restore_are_accepted_only_as_part_of_it() {
    let directory = tempfile::tempdir().unwrap();
    let Restore { world, old, lost, mut restored } = restore();
    let record_index = world.store.record_index(Some(directory.path()));
    restored.put(restored.history(7));
    let mut restored = restored.followed_by(&world.store);
    record_index.catch_up();
    let key = old.key().to_bytes();
    restored.put_raw(&key, lost.clone());
    record_index.catch_up();
    assert_eq!(reason(&record_index, "a.example"), "lower");
    usable(&record_index, "www.b.example").unwrap();
    restored.local.make_durable().unwrap();
    record_index.catch_up();
    drop(record_index);
    // Also not after a restart, when only the number and the time of the restore are known.
    let record_index = restored.record_index(Some(directory.path()));
    assert_eq!(reason(&record_index, "a.example"), "lower");
    restored.clock.0.fetch_add(1, Ordering::Relaxed);
    restored.put(Cert { created_ms: NOW_MS + 2, ..old });
    record_index.catch_up();
    usable(&record_index, "a.example").unwrap();
    // The record of an earlier restore has no effect.
    restored.put(restored.history(6));
    restored.put_raw(&key, lost);
    record_index.catch_up();
    assert!(usable(&record_index, "a.example").is_err());
}

#[test]
fn a_revocation_outlives_the_restore_of_an_older_backup() {
    let Restore { mut world, mut restored, .. } = restore();
    world.revoke("iad-1");
    let record_index = world.store.record_index(None);
    restored.put(restored.history(7));
    let restored = restored.followed_by(&world.store);
    record_index.catch_up();
    let machine: MachineId = "iad-1".parse().unwrap();
    let record = restored.local.get(&RecordKey::Revoked(machine.clone()).to_bytes()).unwrap().record;
    assert!(record.is_none() && record_index.is_revoked(&machine));
}
