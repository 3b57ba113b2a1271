//! Attacks by a malicious store: each attack on one name disables this name and no other.

use cinnabar_authority_api::records::{KeyType, Machine, Mode, Sni};
use cinnabar_authority_api::{Hostname, RecordKey};

use super::*;
use crate::fixture::{NOW_MS, World};

fn name(text: &str) -> Hostname {
    text.parse().unwrap()
}

/// A world with two served names under `country: DE`, and a head that covers it.
pub(super) fn served() -> (World, [Cert; 2]) {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: DE");
    let certs = [world.cert("a.example", 1, &policy), world.cert("*.b.example", 2, &policy)];
    certs.iter().for_each(|cert| world.serve(cert));
    world.store.cover();
    (world, certs)
}

pub(super) fn usable(record_index: &RecordIndex, hostname: &str) -> Result<Hostname, Unusable> {
    record_index.serving(&name(hostname)).map(|found| found[0].0.clone())
}

pub(super) fn reason(record_index: &RecordIndex, hostname: &str) -> &'static str {
    usable(record_index, hostname).unwrap_err().reason()
}

#[test]
fn names_are_found_exactly_or_by_their_wildcard() {
    let (world, certs) = served();
    let record_index = world.store.record_index(None);
    assert_eq!(usable(&record_index, "a.example").unwrap(), name("a.example"));
    assert_eq!(usable(&record_index, "www.b.example").unwrap(), name("*.b.example"));
    assert_eq!(usable(&record_index, "b.example"), Err(Unusable::Unknown));
    assert_eq!(usable(&record_index, "x.www.b.example"), Err(Unusable::Unknown), "a wildcard is one label");
    let view = record_index.cert(&certs[0].zone, &certs[0].id).unwrap();
    assert_eq!(*view.cert, certs[0]);
    assert!(Arc::ptr_eq(&view, &record_index.cert(&certs[0].zone, &certs[0].id).unwrap()), "verified once");
}

#[test]
fn holders_are_live_machines_that_satisfy_and_are_not_revoked() {
    let (mut world, certs) = served();
    let record_index = world.store.record_index(None);
    let view = record_index.cert(&certs[0].zone, &certs[0].id).unwrap();
    let holders = record_index.holders(&view);
    assert_eq!(holders.data_centers.len(), 1);
    assert_eq!(holders.data_centers[&"fra".parse().unwrap()][0].address, "fra-1.example:7000");
    assert!(Arc::ptr_eq(&holders, &record_index.holders(&view)), "worked out once");
    assert_eq!(record_index.all_peers().data_centers.len(), 2);
    world.machine("muc-1", "muc", "DE");
    world.revoke("fra-1");
    record_index.catch_up();
    assert_eq!(record_index.holders(&view).data_centers.keys().map(ToString::to_string).collect::<Vec<_>>(), ["muc"]);
    let revoked = "fra-1".parse().unwrap();
    assert!(record_index.is_revoked(&revoked) && record_index.machine(&revoked).is_none());
    // A machine stays revoked even if the store loses the record of this.
    world.store.delete_raw(&RecordKey::Revoked(revoked.clone()));
    record_index.catch_up();
    assert!(record_index.is_revoked(&revoked));
    world.store.end::<Machine>(RecordKey::Machine("muc-1".parse().unwrap()));
    record_index.catch_up();
    assert!(record_index.holders(&view).data_centers.is_empty());
}

#[test]
fn a_change_takes_effect_and_an_old_record_is_not_believed_again() {
    let (mut world, certs) = served();
    let record_index = world.store.record_index(None);
    usable(&record_index, "a.example").unwrap();
    let (zone, id) = (&certs[0].zone, &certs[0].id);
    let old = world.store.local.get(&certs[0].key().to_bytes()).unwrap().record.unwrap().value;
    let replaced = Cert { created_ms: NOW_MS + 1, ..certs[0].clone() };
    world.store.put(replaced.clone());
    record_index.catch_up();
    assert_eq!(*record_index.cert(zone, id).unwrap().cert, replaced);
    world.store.put_raw(&certs[0].key().to_bytes(), old);
    record_index.catch_up();
    assert_eq!(reason(&record_index, "a.example"), "version");
    assert_eq!(record_index.refused(), 1);
    usable(&record_index, "www.b.example").unwrap();
    // The authority's next record is newer than everything seen.
    world.store.put(Cert { created_ms: NOW_MS + 2, ..certs[0].clone() });
    record_index.catch_up();
    assert_eq!(record_index.cert(zone, id).unwrap().cert.created_ms, NOW_MS + 2);
    assert_eq!(record_index.refused(), 0);
}

#[test]
fn a_handshake_that_has_shown_a_certificate_ends_well_when_it_is_replaced() {
    let (mut world, certs) = served();
    let record_index = world.store.record_index(None);
    usable(&record_index, "a.example").unwrap();
    let policy = world.policy("country: FR");
    let next = Cert { id: certs[0].id.clone(), ..world.cert("a.example", 1, &policy) };
    world.store.put(next.clone());
    record_index.catch_up();
    let signs_for = |shown: &Cert| {
        let found = record_index.cert_shown(&shown.zone, &shown.id, &shown.spki_sha256);
        found.is_ok_and(|found| found.cert.spki_sha256 == shown.spki_sha256)
    };
    assert!(signs_for(&certs[0]) && signs_for(&next));
    world.store.clock.1.fetch_add(11_000, Ordering::Relaxed);
    assert!(!signs_for(&certs[0]) && signs_for(&next), "no handshake takes so long");
    world.store.end::<Cert>(next.key());
    record_index.catch_up();
    assert!(!signs_for(&next), "what was ended ends at once");
}

#[test]
fn an_old_record_is_noticed_although_nobody_had_asked_for_the_newer_one() {
    let (mut world, certs) = served();
    let old = world.store.local.get(&certs[0].key().to_bytes()).unwrap().record.unwrap().value;
    world.store.put(Cert { created_ms: NOW_MS + 1, ..certs[0].clone() });
    let record_index = world.store.record_index(None);
    world.store.put_raw(&certs[0].key().to_bytes(), old);
    record_index.catch_up();
    assert_eq!(reason(&record_index, "a.example"), "version");
}

#[test]
fn an_older_version_a_forgery_a_moved_record_and_a_deletion_each_end_their_name() {
    let (mut world, certs) = served();
    let record_index = world.store.record_index(None);
    let key = certs[0].key().to_bytes();
    let gap = world.store.sign_as(certs[0].clone(), 5);
    let good = world.store.local.get(&key).unwrap().record.unwrap().value;
    let mut forged = good.to_vec();
    *forged.last_mut().unwrap() ^= 1;
    let other = world.store.local.get(&certs[1].key().to_bytes()).unwrap().record.unwrap().value;
    world.store.put_raw(&key, gap);
    for (record, why) in [(good.clone(), "version"), (forged.into(), "signature"), (other, "moved")] {
        world.store.put_raw(&key, record);
        record_index.catch_up();
        assert_eq!(reason(&record_index, "a.example"), why);
        usable(&record_index, "www.b.example").unwrap();
        // An earlier valid record is not accepted again, either.
        world.store.put_raw(&key, good.clone());
        record_index.catch_up();
        assert_eq!(reason(&record_index, "a.example"), "version");
    }
    world.store.delete_raw(&certs[1].key());
    record_index.catch_up();
    assert_eq!(usable(&record_index, "www.b.example"), Err(Unusable::Deleted));
}

#[test]
fn a_name_that_was_ended_stays_ended_and_a_dropped_tombstone_brings_nothing_back() {
    let (mut world, _) = served();
    let record_index = world.store.record_index(None);
    let key = RecordKey::Sni(name("a.example"));
    let old = world.store.local.get(&key.to_bytes()).unwrap().record.unwrap().value;
    world.store.end::<Sni>(key.clone());
    record_index.catch_up();
    assert_eq!(usable(&record_index, "a.example"), Err(Unusable::Ended));
    world.store.delete_raw(&key);
    world.store.put_raw(&key.to_bytes(), old);
    record_index.catch_up();
    assert_eq!(reason(&record_index, "a.example"), "version");
}

#[test]
fn a_record_that_was_forged_before_the_start_disables_only_its_name() {
    let (mut world, certs) = served();
    let policy = world.policy("country: US");
    let fresh = world.cert("c.example", 3, &policy);
    let mut forged = world.store.sign_as(fresh.clone(), 1_000_000).to_vec();
    *forged.last_mut().unwrap() ^= 1;
    world.store.put_raw(&fresh.key().to_bytes(), forged);
    let record_index = world.store.record_index(None);
    assert_eq!(record_index.cert(&fresh.zone, &fresh.id).unwrap_err().reason(), "signature");
    assert_eq!(record_index.refused(), 1);
    record_index.cert(&certs[0].zone, &certs[0].id).unwrap();
    // A version that only a forged record claimed does not block the name forever.
    world.store.put(fresh.clone());
    record_index.catch_up();
    record_index.cert(&fresh.zone, &fresh.id).unwrap();
}

#[test]
fn records_that_nobody_requests_are_verified_in_turns_up_to_the_last_one() {
    let (mut world, certs) = served();
    for n in 0..crate::limits::VERIFIED_AT_ONCE {
        world.store.put_raw(format!("operator/{n}").as_bytes(), vec![1_u8]);
    }
    // `sni/` comes after those keys.
    let key = RecordKey::Sni(certs[0].hostnames[0].clone()).to_bytes();
    let mut forged = world.store.local.get(&key).unwrap().record.unwrap().value.to_vec();
    *forged.last_mut().unwrap() ^= 1;
    world.store.put_raw(&key, forged);
    let record_index = world.store.record_index(None);
    assert_eq!(record_index.refused(), 0, "the start does not wait for it");
    while record_index.catch_up() {}
    assert_eq!((record_index.refused(), reason(&record_index, "a.example")), (1, "signature"));
    usable(&record_index, "www.b.example").unwrap();
}

#[test]
fn a_rejection_outlives_the_process() {
    let directory = tempfile::tempdir().unwrap();
    let (mut world, certs) = served();
    let key = certs[0].key().to_bytes();
    let old = world.store.local.get(&key).unwrap().record.unwrap().value;
    world.store.put(Cert { created_ms: NOW_MS + 1, ..certs[0].clone() });
    let record_index = world.store.record_index(Some(directory.path()));
    usable(&record_index, "a.example").unwrap();
    world.store.put_raw(&key, old);
    record_index.catch_up();
    drop(record_index);
    // A process without earlier knowledge would accept the old record.
    usable(&world.store.record_index(None), "a.example").unwrap();
    let record_index = world.store.record_index(Some(directory.path()));
    assert_eq!(reason(&record_index, "a.example"), "version");
    world.store.put(Cert { created_ms: NOW_MS + 2, ..certs[0].clone() });
    record_index.catch_up();
    usable(&record_index, "a.example").unwrap();
}

#[test]
fn nothing_is_used_before_a_head_covers_the_copy() {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: DE");
    let cert = world.cert("a.example", 1, &policy);
    world.serve(&cert);
    let directory = tempfile::tempdir().unwrap();
    let record_index = world.store.record_index(Some(directory.path()));
    assert_eq!(usable(&record_index, "a.example"), Err(Unusable::NotCovered));
    assert!(!record_index.trust().may_sign_local());
    // A head that this copy's log does not contain proves nothing about the copy.
    world.store.cover();
    let known = std::mem::take(&mut *world.store.chain.lock());
    record_index.catch_up();
    assert_eq!(usable(&record_index, "a.example"), Err(Unusable::NotCovered));
    world.store.chain.lock().extend(known);
    record_index.catch_up();
    usable(&record_index, "a.example").unwrap();
    // After a head has covered the copy, a restart works even with a log that begins later.
    world.store.local.make_durable().unwrap();
    record_index.catch_up();
    world.store.chain.lock().clear();
    let record_index = world.store.record_index(Some(directory.path()));
    usable(&record_index, "a.example").unwrap();
}

#[test]
fn a_head_over_another_history_ends_everything() {
    let (mut world, _) = served();
    let directory = tempfile::tempdir().unwrap();
    let record_index = world.store.record_index(Some(directory.path()));
    usable(&record_index, "a.example").unwrap();
    world.store.clock.0.fetch_add(1, Ordering::Relaxed);
    let mut head = world.store.head();
    head.chain_head[0] ^= 1;
    world.store.put(head);
    record_index.catch_up();
    assert_eq!(usable(&record_index, "a.example"), Err(Unusable::Forked));
    assert!(record_index.trust().forked && !record_index.trust().may_sign_local());
    // Neither a valid head nor a restart repairs this: the histories differ.
    world.store.cover();
    record_index.catch_up();
    assert_eq!(usable(&record_index, "a.example"), Err(Unusable::Forked));
}

#[test]
fn a_lower_head_is_refused_and_so_is_one_after_a_restart() {
    let (mut world, _) = served();
    let directory = tempfile::tempdir().unwrap();
    let record_index = world.store.record_index(Some(directory.path()));
    world.store.clock.0.fetch_add(20_000, Ordering::Relaxed);
    let mut lower = world.store.head();
    lower.time_ms = NOW_MS;
    world.store.put(lower.clone());
    record_index.catch_up();
    assert_eq!(record_index.trust().head_age_ms, 20_000, "the highest head is the one that counts");
    assert_eq!(record_index.refused(), 1);
    usable(&record_index, "a.example").unwrap();
    world.store.local.make_durable().unwrap();
    record_index.catch_up();
    drop(record_index);
    let record_index = world.store.record_index(Some(directory.path()));
    assert_eq!(record_index.trust().head_age_ms, 20_000);
    world.store.cover();
    record_index.catch_up();
    assert_eq!((record_index.trust().head_age_ms, record_index.refused()), (0, 0));
}

#[test]
fn the_age_of_a_head_rises_also_when_the_authoritys_clock_is_ahead() {
    let (mut world, _) = served();
    let record_index = world.store.record_index(None);
    world.store.clock.0.fetch_add(3_600_000, Ordering::Relaxed);
    world.store.cover();
    world.store.clock.0.fetch_sub(3_600_000, Ordering::Relaxed);
    record_index.catch_up();
    assert_eq!(record_index.trust().head_age_ms, 0);
    world.store.clock.1.fetch_add(600_000, Ordering::Relaxed);
    assert_eq!(record_index.trust().head_age_ms, 600_000, "it signed nothing for ten minutes");
    let limits = Staleness { head_max_ms: u64::MAX, remote_stale_max_ms: u64::MAX };
    assert!(record_index.alarms(&limits).iter().any(|alarm| alarm.contains("the authority may be down")));
}

#[test]
fn a_missing_record_that_the_authority_wrote_again_is_used() {
    let (mut world, certs) = served();
    let key = certs[0].key();
    // One machine saw the deletion, another one started after it.
    let saw = world.store.record_index(None);
    usable(&saw, "a.example").unwrap();
    world.store.delete_raw(&key);
    saw.catch_up();
    assert_eq!(usable(&saw, "a.example"), Err(Unusable::Deleted));
    let fresh = world.store.record_index(None);
    let above_any = world.store.local.applied_index();
    let record = world.store.sign_as(certs[0].clone(), above_any);
    world.store.put_raw(&key.to_bytes(), record);
    for record_index in [saw, fresh] {
        record_index.catch_up();
        usable(&record_index, "a.example").unwrap();
        assert_eq!(record_index.refused(), 0);
    }
}

#[test]
fn a_revoked_machine_uses_nothing_and_reports_the_reason() {
    let (mut world, certs) = served();
    let record_index = world.store.record_index(None);
    usable(&record_index, "a.example").unwrap();
    world.revoke("fra-1");
    record_index.catch_up();
    assert_eq!(
        usable(&record_index, "a.example"),
        Err(Unusable::Revoked),
        "no certificate, so that nothing is resumed"
    );
    assert!(record_index.cert(&certs[0].zone, &certs[0].id).is_err());
    let (trust, limits) = (record_index.trust(), Staleness { head_max_ms: u64::MAX, remote_stale_max_ms: u64::MAX });
    assert_eq!((trust.word(), trust.may_sign_local(), trust.may_sign_for_others(&limits)), ("revoked", false, false));
    assert!(record_index.alarms(&limits)[0].contains("this machine is revoked"));
    let mut later = trust;
    (later.head_age_ms, later.checkpoint_age_ms) = (u64::MAX, u64::MAX);
    assert_eq!(later.alarms(&limits).len(), 1, "it blames neither the authority nor the network");
}

#[test]
fn every_change_of_a_names_certificates_is_reported() {
    use futures::{FutureExt, StreamExt};

    let (mut world, certs) = served();
    let record_index = world.store.record_index(None);
    let mut notices = record_index.notices();
    let mut reported = || {
        record_index.catch_up();
        std::iter::from_fn(|| Some(notices.next().now_or_never()??.name)).collect::<Vec<_>>()
    };
    assert_eq!(reported(), [""]);
    world.store.cover();
    assert!(reported().is_empty(), "a new head changes no name");
    world.serve(&certs[0]);
    assert_eq!(reported(), [certs[0].id.as_str(), "a.example"]);
    world.store.delete_raw(&certs[0].key());
    assert_eq!(reported(), [certs[0].id.as_str()], "a refused record");
    world.revoke("fra-1");
    assert_eq!(reported(), [""]);
}

#[test]
fn the_table_of_staleness_holds() {
    let (world, _) = served();
    let record_index = world.store.record_index(None);
    let limits = Staleness { head_max_ms: 3 * 86_400_000, remote_stale_max_ms: 12 * 3_600_000 };
    let after = |head: u64, checkpoint: u64| {
        let at = NOW_MS + 1 + head;
        world.store.clock.0.store(at, Ordering::Relaxed);
        world.store.local.note_checkpoint(at - checkpoint, 0);
        let trust = record_index.trust();
        (trust.may_sign_local(), trust.may_sign_for_others(&limits), trust.word(), trust.alarms(&limits).len())
    };
    assert_eq!(after(0, 0), (true, true, "ready", 0));
    assert_eq!(after(6 * 60_000, 0), (true, true, "ready", 1));
    assert_eq!(after(3 * 86_400_000, 0), (true, true, "ready", 1));
    assert_eq!(after(3 * 86_400_000 + 1, 0), (true, false, "ready", 2));
}

#[test]
fn a_copy_cut_off_from_the_store_signs_for_itself_and_eventually_refuses_peers() {
    let (mut world, _) = served();
    let record_index = world.store.record_index(None);
    let limits = Staleness { head_max_ms: u64::MAX, remote_stale_max_ms: 12 * 3_600_000 };
    world.store.local.note_checkpoint(NOW_MS, 0);
    for (age, others) in [(12 * 3_600_000, true), (12 * 3_600_000 + 1, false)] {
        world.store.clock.0.store(NOW_MS + age, Ordering::Relaxed);
        let trust = record_index.trust();
        assert_eq!((trust.may_sign_local(), trust.may_sign_for_others(&limits)), (true, others), "{age}");
        assert_eq!(trust.word(), "stale");
    }
    world.store.cover();
}

#[test]
fn changes_that_were_missed_are_read_again_and_missing_records_are_refused() {
    let (mut world, certs) = served();
    let record_index = world.store.record_index(None);
    usable(&record_index, "a.example").unwrap();
    let old = world.store.local.get(&certs[0].key().to_bytes()).unwrap().record.unwrap().value;
    world.store.put(Cert { created_ms: NOW_MS + 1, ..certs[0].clone() });
    record_index.catch_up();
    world.store.put_raw(&certs[0].key().to_bytes(), old);
    world.store.delete_raw(&certs[1].key());
    // As after a snapshot: the ring of changes starts after these changes.
    world.store.local.changes().restart(world.store.local.applied_index());
    record_index.catch_up();
    assert_eq!(reason(&record_index, "a.example"), "version");
    assert_eq!(usable(&record_index, "www.b.example"), Err(Unusable::Deleted));
}

#[test]
fn a_policy_changes_only_its_own_certificates_and_its_key_never() {
    let (mut world, certs) = served();
    let other = world.policy("country: US");
    let cert = world.cert("c.example", 3, &other);
    world.serve(&cert);
    world.store.cover();
    let record_index = world.store.record_index(None);
    let look = |cert: &Cert| record_index.cert(&cert.zone, &cert.id);
    let (kept, ended) = (look(&certs[0]).unwrap(), look(&cert).unwrap());
    world.policy("country: FR");
    record_index.catch_up();
    assert!(Arc::ptr_eq(&kept, &look(&certs[0]).unwrap()), "a new policy concerns no certificate");
    let mut record = record_index.policy(&other.0).unwrap().record.clone();
    record.state = State::Destroyed;
    world.store.put(record.clone());
    record_index.catch_up();
    assert!(Arc::ptr_eq(&kept, &look(&certs[0]).unwrap()));
    assert!(look(&cert).is_err(), "{ended:?} is under a key that was destroyed");
    // No record of the authority reactivates it, or replaces its key.
    let refused = record_index.refused();
    record.state = State::Active;
    world.store.put(record);
    let mut exchanged = record_index.policy(&certs[0].policy).unwrap().record.clone();
    exchanged.public_key = [9; 32];
    world.store.put(exchanged);
    record_index.catch_up();
    assert_eq!(record_index.refused(), refused + 2);
    assert!(look(&cert).is_err() && look(&certs[0]).is_err());
}

#[test]
fn readers_do_not_wait_for_a_writer() {
    let (world, certs) = served();
    let record_index = world.store.record_index(None);
    let writing = record_index.shared.changing.lock();
    let (answered, answer) = std::sync::mpsc::channel();
    let (reader, cert) = (record_index.clone(), certs[0].clone());
    let reading = std::thread::spawn(move || {
        reader.cert(&cert.zone, &cert.id).unwrap();
        assert_eq!(usable(&reader, "nobody.example"), Err(Unusable::Unknown));
        assert!(reader.trust().may_sign_local() && reader.machine(reader.me()).is_some());
        answered.send(()).unwrap();
    });
    assert!(answer.recv_timeout(std::time::Duration::from_secs(20)).is_ok(), "a reader waits for a writer");
    drop(writing);
    reading.join().unwrap();
}

#[test]
fn names_that_visitors_make_up_cost_no_read_of_the_store() {
    let (mut world, _) = served();
    let record_index = world.store.record_index(None);
    let policy = world.policy("country: FR");
    record_index.catch_up();
    let before = world.store.index();
    world.serve(&world.cert("c.example", 3, &policy));
    // A record index that counts as current does not know this name; a read of the store would find it.
    record_index.change(|inner| inner.followed = world.store.index());
    assert_eq!(usable(&record_index, "c.example"), Err(Unusable::Unknown));
    // A record that arrived a moment ago is found, although the record index has not applied its entry yet.
    record_index.change(|inner| inner.followed = before);
    usable(&record_index, "c.example").unwrap();
    record_index.catch_up();
    usable(&record_index, "c.example").unwrap();
}

#[test]
fn operators_throttle_a_zone_through_a_dedicated_store_key() {
    let (mut world, _) = served();
    let (shop, key): (ZoneId, &[u8]) = ("shop".parse().unwrap(), b"operator/throttle/shop");
    world.store.put_raw(key, &b"500"[..]);
    let record_index = world.store.record_index(None);
    assert_eq!(record_index.throttle(&shop), Some(500), "from before the start");
    world.store.put_raw(key, &b"20\n"[..]);
    record_index.catch_up();
    assert_eq!(record_index.throttle(&shop), Some(20));
    world.store.put_raw(key, &b"a few"[..]);
    world.store.put_raw(b"operator/throttle/No Zone", &b"1"[..]);
    world.store.put_raw(b"operator/motd", &b"1"[..]);
    record_index.catch_up();
    assert_eq!(record_index.throttle(&shop), Some(20), "what is no number changes nothing");
    let limits = Staleness { head_max_ms: u64::MAX, remote_stale_max_ms: u64::MAX };
    let alarms = record_index.alarms(&limits);
    assert!(alarms.iter().any(|alarm| alarm.contains("zone shop to 20")), "{alarms:?}");
    world.store.write(cinnabar_kv_api::Op::Delete { key: cinnabar_kv_api::Key::new(key.to_vec()).unwrap() });
    record_index.catch_up();
    assert_eq!(record_index.throttle(&shop), None);
}

#[test]
fn changes_of_machines_leave_no_old_holders_in_memory() {
    let (mut world, certs) = served();
    let record_index = world.store.record_index(None);
    let view = record_index.cert(&certs[0].zone, &certs[0].id).unwrap();
    for n in 1..4 {
        world.machine(&format!("muc-{n}"), "muc", "DE");
        record_index.catch_up();
        assert_eq!(record_index.holders(&view).data_centers[&"muc".parse().unwrap()].len(), n);
    }
    assert_eq!(record_index.shared.inner.load().caches.holders.len(), 1);
}

#[test]
fn a_kept_name_whose_certificates_ended_is_read_again() {
    let (mut world, certs) = served();
    let record_index = world.store.record_index(None);
    let kept = record_index.name_in(&record_index.shared.inner.load(), &name("a.example")).unwrap();
    let policy = world.policy("country: FR");
    world.serve(&world.cert("a.example", 3, &policy));
    world.store.end::<Cert>(certs[0].key());
    record_index.catch_up();
    // The state that a reader finds between the change and the clearing of the caches.
    record_index.shared.inner.load().caches.names.insert(name("a.example"), kept);
    usable(&record_index, "a.example").unwrap();
}

#[test]
fn of_the_certificates_of_a_name_the_latest_that_is_valid_now_serves() {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: DE");
    let mut made = |n, from, to| {
        world.validity = ((2027, 1, from), (2027, 1, to));
        world.cert("a.example", n, &policy)
    };
    // The clock shows the 15th.
    let (short, long) = (made(1, 10, 18), made(2, 10, 25));
    let ended_rsa = Cert { key_type: KeyType::Rsa(2048), ..made(3, 1, 12) };
    for cert in [&short, &long, &ended_rsa] {
        world.store.put(cert.clone());
    }
    world.list(&[&short, &long, &ended_rsa]);
    world.store.cover();
    let record_index = world.store.record_index(None);
    let serving = || {
        let found = record_index.serving(&name("a.example")).unwrap();
        found.iter().map(|(_, view)| view.cert.id.clone()).collect::<Vec<_>>()
    };
    assert_eq!(serving(), std::slice::from_ref(&short.id), "one that has ended serves nobody while another is valid");
    let in_days = |days: u64| world.store.clock.0.store(NOW_MS + days * 86_400_000, Ordering::Relaxed);
    in_days(5);
    assert_eq!(serving(), std::slice::from_ref(&long.id), "the latest upload has ended");
    in_days(20);
    assert_eq!(serving(), [short.id.clone(), ended_rsa.id.clone()], "all have: the latest of each kind of key");
}

#[test]
fn a_wildcard_serves_a_name_whose_own_certificate_has_ended() {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: DE");
    // The clock shows the 15th.
    world.validity = ((2027, 1, 10), (2027, 1, 18));
    world.serve(&world.cert("www.b.example", 1, &policy));
    world.validity = ((2027, 1, 10), (2027, 1, 25));
    world.serve(&world.cert("*.b.example", 2, &policy));
    world.store.cover();
    let record_index = world.store.record_index(None);
    let served_on = |day: u64| {
        world.store.clock.0.store(NOW_MS + (day - 15) * 86_400_000, Ordering::Relaxed);
        usable(&record_index, "www.b.example").unwrap()
    };
    assert_eq!(served_on(15), name("www.b.example"));
    assert_eq!(served_on(20), name("*.b.example"));
    assert_eq!(served_on(28), name("www.b.example"), "both have ended");
}

#[test]
fn only_a_signed_and_unexpired_challenge_is_found_and_it_serves_no_visitor() {
    let (mut world, _) = served();
    let record_index = world.store.record_index(None);
    let of = |name: &str, until_ms| Challenge { hostname: name.parse().unwrap(), digest: [7; 32], until_ms };
    let [live, expired, moved] = [of("new.example", u64::MAX), of("old.example", NOW_MS), of("a.example", u64::MAX)];
    let record = world.store.put(live.clone());
    world.store.put(expired.clone());
    world.store.put_raw(&moved.key().to_bytes(), record);
    record_index.catch_up();
    assert_eq!([&live, &expired, &moved].map(|one| record_index.challenge(&one.hostname)), [Some([7; 32]), None, None]);
    assert!(record_index.serving(&live.hostname).is_err() && record_index.serving(&moved.hostname).is_ok());
    world.store.end::<Challenge>(live.key());
    record_index.catch_up();
    assert_eq!(record_index.challenge(&live.hostname), None);
}
