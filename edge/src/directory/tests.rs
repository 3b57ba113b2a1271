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

pub(super) fn usable(directory: &Directory, hostname: &str) -> Result<Hostname, Unusable> {
    directory.serving(&name(hostname)).map(|found| found[0].0.clone())
}

pub(super) fn reason(directory: &Directory, hostname: &str) -> &'static str {
    usable(directory, hostname).unwrap_err().reason()
}

#[test]
fn names_are_found_exactly_or_by_their_wildcard() {
    let (world, certs) = served();
    let directory = world.store.directory(None);
    assert_eq!(usable(&directory, "a.example").unwrap(), name("a.example"));
    assert_eq!(usable(&directory, "www.b.example").unwrap(), name("*.b.example"));
    assert_eq!(usable(&directory, "b.example"), Err(Unusable::Unknown));
    assert_eq!(usable(&directory, "x.www.b.example"), Err(Unusable::Unknown), "a wildcard is one label");
    let view = directory.cert(&certs[0].zone, &certs[0].id).unwrap();
    assert_eq!(*view.cert, certs[0]);
    assert!(Arc::ptr_eq(&view, &directory.cert(&certs[0].zone, &certs[0].id).unwrap()), "verified once");
}

#[test]
fn holders_are_live_machines_that_satisfy_and_are_not_revoked() {
    let (mut world, certs) = served();
    let directory = world.store.directory(None);
    let view = directory.cert(&certs[0].zone, &certs[0].id).unwrap();
    let holders = directory.holders(&view);
    assert_eq!(holders.data_centers.len(), 1);
    assert_eq!(holders.data_centers[&"fra".parse().unwrap()][0].address, "fra-1.example:7000");
    assert!(Arc::ptr_eq(&holders, &directory.holders(&view)), "worked out once");
    assert_eq!(directory.all_peers().data_centers.len(), 2);
    world.machine("muc-1", "muc", "DE");
    world.revoke("fra-1");
    directory.catch_up();
    assert_eq!(directory.holders(&view).data_centers.keys().map(ToString::to_string).collect::<Vec<_>>(), ["muc"]);
    let revoked = "fra-1".parse().unwrap();
    assert!(directory.is_revoked(&revoked) && directory.machine(&revoked).is_none());
    // A machine stays revoked even if the store loses the record of this.
    world.store.delete_raw(&RecordKey::Revoked(revoked.clone()));
    directory.catch_up();
    assert!(directory.is_revoked(&revoked));
    world.store.end::<Machine>(RecordKey::Machine("muc-1".parse().unwrap()));
    directory.catch_up();
    assert!(directory.holders(&view).data_centers.is_empty());
}

#[test]
fn a_change_takes_effect_and_an_old_record_is_not_believed_again() {
    let (mut world, certs) = served();
    let directory = world.store.directory(None);
    usable(&directory, "a.example").unwrap();
    let (zone, id) = (&certs[0].zone, &certs[0].id);
    let old = world.store.local.get(&certs[0].key().to_bytes()).unwrap().record.unwrap().value;
    let replaced = Cert { created_ms: NOW_MS + 1, ..certs[0].clone() };
    world.store.put(replaced.clone());
    directory.catch_up();
    assert_eq!(*directory.cert(zone, id).unwrap().cert, replaced);
    world.store.put_raw(&certs[0].key().to_bytes(), old);
    directory.catch_up();
    assert_eq!(reason(&directory, "a.example"), "version");
    assert_eq!(directory.refused(), 1);
    usable(&directory, "www.b.example").unwrap();
    // The authority's next record is newer than everything seen.
    world.store.put(Cert { created_ms: NOW_MS + 2, ..certs[0].clone() });
    directory.catch_up();
    assert_eq!(directory.cert(zone, id).unwrap().cert.created_ms, NOW_MS + 2);
    assert_eq!(directory.refused(), 0);
}

#[test]
fn a_handshake_that_has_shown_a_certificate_ends_well_when_it_is_replaced() {
    let (mut world, certs) = served();
    let directory = world.store.directory(None);
    usable(&directory, "a.example").unwrap();
    let policy = world.policy("country: FR");
    let next = Cert { id: certs[0].id.clone(), ..world.cert("a.example", 1, &policy) };
    world.store.put(next.clone());
    directory.catch_up();
    let signs_for = |shown: &Cert| {
        let found = directory.cert_shown(&shown.zone, &shown.id, &shown.spki_sha256);
        found.is_ok_and(|found| found.cert.spki_sha256 == shown.spki_sha256)
    };
    assert!(signs_for(&certs[0]) && signs_for(&next));
    world.store.clock.1.fetch_add(11_000, Ordering::Relaxed);
    assert!(!signs_for(&certs[0]) && signs_for(&next), "no handshake takes so long");
    world.store.end::<Cert>(next.key());
    directory.catch_up();
    assert!(!signs_for(&next), "what was ended ends at once");
}

#[test]
fn an_old_record_is_noticed_although_nobody_had_asked_for_the_newer_one() {
    let (mut world, certs) = served();
    let old = world.store.local.get(&certs[0].key().to_bytes()).unwrap().record.unwrap().value;
    world.store.put(Cert { created_ms: NOW_MS + 1, ..certs[0].clone() });
    let directory = world.store.directory(None);
    world.store.put_raw(&certs[0].key().to_bytes(), old);
    directory.catch_up();
    assert_eq!(reason(&directory, "a.example"), "version");
}

#[test]
fn an_older_version_a_forgery_a_moved_record_and_a_deletion_each_end_their_name() {
    let (mut world, certs) = served();
    let directory = world.store.directory(None);
    let key = certs[0].key().to_bytes();
    let gap = world.store.sign_as(certs[0].clone(), 5);
    let good = world.store.local.get(&key).unwrap().record.unwrap().value;
    let mut forged = good.to_vec();
    *forged.last_mut().unwrap() ^= 1;
    let other = world.store.local.get(&certs[1].key().to_bytes()).unwrap().record.unwrap().value;
    world.store.put_raw(&key, gap);
    for (record, why) in [(good.clone(), "version"), (forged.into(), "signature"), (other, "moved")] {
        world.store.put_raw(&key, record);
        directory.catch_up();
        assert_eq!(reason(&directory, "a.example"), why);
        usable(&directory, "www.b.example").unwrap();
        // An earlier valid record is not accepted again, either.
        world.store.put_raw(&key, good.clone());
        directory.catch_up();
        assert_eq!(reason(&directory, "a.example"), "version");
    }
    world.store.delete_raw(&certs[1].key());
    directory.catch_up();
    assert_eq!(usable(&directory, "www.b.example"), Err(Unusable::Deleted));
}

#[test]
fn a_name_that_was_ended_stays_ended_and_a_dropped_tombstone_brings_nothing_back() {
    let (mut world, _) = served();
    let directory = world.store.directory(None);
    let key = RecordKey::Sni(name("a.example"));
    let old = world.store.local.get(&key.to_bytes()).unwrap().record.unwrap().value;
    world.store.end::<Sni>(key.clone());
    directory.catch_up();
    assert_eq!(usable(&directory, "a.example"), Err(Unusable::Ended));
    world.store.delete_raw(&key);
    world.store.put_raw(&key.to_bytes(), old);
    directory.catch_up();
    assert_eq!(reason(&directory, "a.example"), "version");
}

#[test]
fn a_record_that_was_forged_before_the_start_disables_only_its_name() {
    let (mut world, certs) = served();
    let policy = world.policy("country: US");
    let fresh = world.cert("c.example", 3, &policy);
    let mut forged = world.store.sign_as(fresh.clone(), 1_000_000).to_vec();
    *forged.last_mut().unwrap() ^= 1;
    world.store.put_raw(&fresh.key().to_bytes(), forged);
    let directory = world.store.directory(None);
    assert_eq!(directory.cert(&fresh.zone, &fresh.id).unwrap_err().reason(), "signature");
    assert_eq!(directory.refused(), 1);
    directory.cert(&certs[0].zone, &certs[0].id).unwrap();
    // A version that only a forged record claimed does not block the name forever.
    world.store.put(fresh.clone());
    directory.catch_up();
    directory.cert(&fresh.zone, &fresh.id).unwrap();
}

#[test]
fn a_refusal_outlives_the_process() {
    let folder = tempfile::tempdir().unwrap();
    let (mut world, certs) = served();
    let key = certs[0].key().to_bytes();
    let old = world.store.local.get(&key).unwrap().record.unwrap().value;
    world.store.put(Cert { created_ms: NOW_MS + 1, ..certs[0].clone() });
    let directory = world.store.directory(Some(folder.path()));
    usable(&directory, "a.example").unwrap();
    world.store.put_raw(&key, old);
    directory.catch_up();
    drop(directory);
    // A process without earlier knowledge would accept the old record.
    usable(&world.store.directory(None), "a.example").unwrap();
    let directory = world.store.directory(Some(folder.path()));
    assert_eq!(reason(&directory, "a.example"), "version");
    world.store.put(Cert { created_ms: NOW_MS + 2, ..certs[0].clone() });
    directory.catch_up();
    usable(&directory, "a.example").unwrap();
}

#[test]
fn nothing_is_used_before_a_head_covers_the_copy() {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: DE");
    let cert = world.cert("a.example", 1, &policy);
    world.serve(&cert);
    let folder = tempfile::tempdir().unwrap();
    let directory = world.store.directory(Some(folder.path()));
    assert_eq!(usable(&directory, "a.example"), Err(Unusable::NotCovered));
    assert!(!directory.trust().may_sign_local());
    // A head that this copy's log does not contain proves nothing about the copy.
    world.store.cover();
    let known = std::mem::take(&mut *world.store.chain.lock());
    directory.catch_up();
    assert_eq!(usable(&directory, "a.example"), Err(Unusable::NotCovered));
    world.store.chain.lock().extend(known);
    directory.catch_up();
    usable(&directory, "a.example").unwrap();
    // After a head has covered the copy, a restart works even with a log that begins later.
    world.store.local.make_durable().unwrap();
    directory.catch_up();
    world.store.chain.lock().clear();
    let directory = world.store.directory(Some(folder.path()));
    usable(&directory, "a.example").unwrap();
}

#[test]
fn a_head_over_another_history_ends_everything() {
    let (mut world, _) = served();
    let folder = tempfile::tempdir().unwrap();
    let directory = world.store.directory(Some(folder.path()));
    usable(&directory, "a.example").unwrap();
    world.store.clock.0.fetch_add(1, Ordering::Relaxed);
    let mut head = world.store.head();
    head.chain_head[0] ^= 1;
    world.store.put(head);
    directory.catch_up();
    assert_eq!(usable(&directory, "a.example"), Err(Unusable::Forked));
    assert!(directory.trust().forked && !directory.trust().may_sign_local());
    // Neither a valid head nor a restart repairs this: the histories differ.
    world.store.cover();
    directory.catch_up();
    assert_eq!(usable(&directory, "a.example"), Err(Unusable::Forked));
}

#[test]
fn a_lower_head_is_refused_and_so_is_one_after_a_restart() {
    let (mut world, _) = served();
    let folder = tempfile::tempdir().unwrap();
    let directory = world.store.directory(Some(folder.path()));
    world.store.clock.0.fetch_add(20_000, Ordering::Relaxed);
    let mut lower = world.store.head();
    lower.time_ms = NOW_MS;
    world.store.put(lower.clone());
    directory.catch_up();
    assert_eq!(directory.trust().head_age_ms, 20_000, "the highest head is the one that counts");
    assert_eq!(directory.refused(), 1);
    usable(&directory, "a.example").unwrap();
    world.store.local.make_durable().unwrap();
    directory.catch_up();
    drop(directory);
    let directory = world.store.directory(Some(folder.path()));
    assert_eq!(directory.trust().head_age_ms, 20_000);
    world.store.cover();
    directory.catch_up();
    assert_eq!((directory.trust().head_age_ms, directory.refused()), (0, 0));
}

#[test]
fn the_age_of_a_head_rises_also_when_the_authoritys_clock_is_ahead() {
    let (mut world, _) = served();
    let directory = world.store.directory(None);
    world.store.clock.0.fetch_add(3_600_000, Ordering::Relaxed);
    world.store.cover();
    world.store.clock.0.fetch_sub(3_600_000, Ordering::Relaxed);
    directory.catch_up();
    assert_eq!(directory.trust().head_age_ms, 0);
    world.store.clock.1.fetch_add(600_000, Ordering::Relaxed);
    assert_eq!(directory.trust().head_age_ms, 600_000, "it signed nothing for ten minutes");
    let limits = Staleness { head_max_ms: u64::MAX, remote_stale_max_ms: u64::MAX };
    assert!(directory.alarms(&limits).iter().any(|alarm| alarm.contains("the authority may be down")));
}

#[test]
fn a_missing_record_that_the_authority_wrote_again_is_used() {
    let (mut world, certs) = served();
    let key = certs[0].key();
    // One machine saw the deletion, another one started after it.
    let saw = world.store.directory(None);
    usable(&saw, "a.example").unwrap();
    world.store.delete_raw(&key);
    saw.catch_up();
    assert_eq!(usable(&saw, "a.example"), Err(Unusable::Deleted));
    let fresh = world.store.directory(None);
    let above_any = world.store.local.applied_index();
    let record = world.store.sign_as(certs[0].clone(), above_any);
    world.store.put_raw(&key.to_bytes(), record);
    for directory in [saw, fresh] {
        directory.catch_up();
        usable(&directory, "a.example").unwrap();
        assert_eq!(directory.refused(), 0);
    }
}

#[test]
fn a_revoked_machine_uses_nothing_and_reports_the_reason() {
    let (mut world, certs) = served();
    let directory = world.store.directory(None);
    usable(&directory, "a.example").unwrap();
    world.revoke("fra-1");
    directory.catch_up();
    assert_eq!(usable(&directory, "a.example"), Err(Unusable::Revoked), "no certificate, so that nothing is resumed");
    assert!(directory.cert(&certs[0].zone, &certs[0].id).is_err());
    let (trust, limits) = (directory.trust(), Staleness { head_max_ms: u64::MAX, remote_stale_max_ms: u64::MAX });
    assert_eq!((trust.word(), trust.may_sign_local(), trust.may_sign_for_others(&limits)), ("revoked", false, false));
    assert!(directory.alarms(&limits)[0].contains("this machine is revoked"));
}

#[test]
fn every_change_of_a_names_certificates_is_reported() {
    use futures::{FutureExt, StreamExt};

    let (mut world, certs) = served();
    let directory = world.store.directory(None);
    let mut notices = directory.notices();
    let mut reported = || {
        directory.catch_up();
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
    let directory = world.store.directory(None);
    let limits = Staleness { head_max_ms: 3 * 86_400_000, remote_stale_max_ms: 12 * 3_600_000 };
    let after = |head: u64, checkpoint: u64| {
        let at = NOW_MS + 1 + head;
        world.store.clock.0.store(at, Ordering::Relaxed);
        world.store.local.note_checkpoint(at - checkpoint, 0);
        let trust = directory.trust();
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
    let directory = world.store.directory(None);
    let limits = Staleness { head_max_ms: u64::MAX, remote_stale_max_ms: 12 * 3_600_000 };
    world.store.local.note_checkpoint(NOW_MS, 0);
    for (age, others) in [(12 * 3_600_000, true), (12 * 3_600_000 + 1, false)] {
        world.store.clock.0.store(NOW_MS + age, Ordering::Relaxed);
        let trust = directory.trust();
        assert_eq!((trust.may_sign_local(), trust.may_sign_for_others(&limits)), (true, others), "{age}");
        assert_eq!(trust.word(), "stale");
    }
    world.store.cover();
}

#[test]
fn changes_that_were_missed_are_read_again_and_missing_records_are_refused() {
    let (mut world, certs) = served();
    let directory = world.store.directory(None);
    usable(&directory, "a.example").unwrap();
    let old = world.store.local.get(&certs[0].key().to_bytes()).unwrap().record.unwrap().value;
    world.store.put(Cert { created_ms: NOW_MS + 1, ..certs[0].clone() });
    directory.catch_up();
    world.store.put_raw(&certs[0].key().to_bytes(), old);
    world.store.delete_raw(&certs[1].key());
    // As after a snapshot: the ring of changes starts after these changes.
    world.store.local.changes().restart(world.store.local.applied_index());
    directory.catch_up();
    assert_eq!(reason(&directory, "a.example"), "version");
    assert_eq!(usable(&directory, "www.b.example"), Err(Unusable::Deleted));
}

#[test]
fn a_policy_changes_only_its_own_certificates_and_its_key_never() {
    let (mut world, certs) = served();
    let other = world.policy("country: US");
    let cert = world.cert("c.example", 3, &other);
    world.serve(&cert);
    world.store.cover();
    let directory = world.store.directory(None);
    let look = |cert: &Cert| directory.cert(&cert.zone, &cert.id);
    let (kept, ended) = (look(&certs[0]).unwrap(), look(&cert).unwrap());
    world.policy("country: FR");
    directory.catch_up();
    assert!(Arc::ptr_eq(&kept, &look(&certs[0]).unwrap()), "a new policy concerns no certificate");
    let mut record = directory.policy(&other.0).unwrap().record.clone();
    record.state = State::Destroyed;
    world.store.put(record.clone());
    directory.catch_up();
    assert!(Arc::ptr_eq(&kept, &look(&certs[0]).unwrap()));
    assert!(look(&cert).is_err(), "{ended:?} is under a key that was destroyed");
    // No record of the authority reactivates it, or replaces its key.
    let refused = directory.refused();
    record.state = State::Active;
    world.store.put(record);
    let mut exchanged = directory.policy(&certs[0].policy).unwrap().record.clone();
    exchanged.public_key = [9; 32];
    world.store.put(exchanged);
    directory.catch_up();
    assert_eq!(directory.refused(), refused + 2);
    assert!(look(&cert).is_err() && look(&certs[0]).is_err());
}

#[test]
fn readers_do_not_wait_for_a_writer() {
    let (world, certs) = served();
    let directory = world.store.directory(None);
    let writing = directory.shared.changing.lock();
    let (answered, answer) = std::sync::mpsc::channel();
    let (reader, cert) = (directory.clone(), certs[0].clone());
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
    let directory = world.store.directory(None);
    let before = world.store.local.state().cache_misses();
    for n in 0..100 {
        assert_eq!(usable(&directory, &format!("n{n}.nobody.example")), Err(Unusable::Unknown));
    }
    assert_eq!(world.store.local.state().cache_misses(), before);
    // A record that arrived a moment ago is found, although the directory has not applied its entry yet.
    let policy = world.policy("country: FR");
    directory.catch_up();
    world.serve(&world.cert("c.example", 3, &policy));
    usable(&directory, "c.example").unwrap();
    directory.catch_up();
    usable(&directory, "c.example").unwrap();
}

#[test]
fn operators_throttle_a_zone_through_a_dedicated_store_key() {
    let (mut world, _) = served();
    let (shop, key): (ZoneId, &[u8]) = ("shop".parse().unwrap(), b"operator/throttle/shop");
    world.store.put_raw(key, &b"500"[..]);
    let directory = world.store.directory(None);
    assert_eq!(directory.throttle(&shop), Some(500), "from before the start");
    world.store.put_raw(key, &b"20\n"[..]);
    directory.catch_up();
    assert_eq!(directory.throttle(&shop), Some(20));
    world.store.put_raw(key, &b"a few"[..]);
    world.store.put_raw(b"operator/throttle/No Zone", &b"1"[..]);
    world.store.put_raw(b"operator/motd", &b"1"[..]);
    directory.catch_up();
    assert_eq!(directory.throttle(&shop), Some(20), "what is no number changes nothing");
    let limits = Staleness { head_max_ms: u64::MAX, remote_stale_max_ms: u64::MAX };
    let alarms = directory.alarms(&limits);
    assert!(alarms.iter().any(|alarm| alarm.contains("zone shop to 20")), "{alarms:?}");
    world.store.write(cinnabar_kv_api::Op::Delete { key: cinnabar_kv_api::Key::new(key.to_vec()).unwrap() });
    directory.catch_up();
    assert_eq!(directory.throttle(&shop), None);
}

#[test]
fn changes_of_machines_leave_no_old_holders_in_memory() {
    let (mut world, certs) = served();
    let directory = world.store.directory(None);
    let view = directory.cert(&certs[0].zone, &certs[0].id).unwrap();
    for n in 1..4 {
        world.machine(&format!("muc-{n}"), "muc", "DE");
        directory.catch_up();
        assert_eq!(directory.holders(&view).data_centers[&"muc".parse().unwrap()].len(), n);
    }
    assert_eq!(directory.shared.inner.load().caches.holders.len(), 1);
}

#[test]
fn a_kept_name_whose_certificates_ended_is_read_again() {
    let (mut world, certs) = served();
    let directory = world.store.directory(None);
    let kept = directory.name_in(&directory.shared.inner.load(), &name("a.example")).unwrap();
    let policy = world.policy("country: FR");
    world.serve(&world.cert("a.example", 3, &policy));
    world.store.end::<Cert>(certs[0].key());
    directory.catch_up();
    // The state that a reader finds between the change and the clearing of the caches.
    directory.shared.inner.load().caches.names.insert(name("a.example"), kept);
    usable(&directory, "a.example").unwrap();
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
    let directory = world.store.directory(None);
    let serving = || {
        let found = directory.serving(&name("a.example")).unwrap();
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
    let directory = world.store.directory(None);
    let served_on = |day: u64| {
        world.store.clock.0.store(NOW_MS + (day - 15) * 86_400_000, Ordering::Relaxed);
        usable(&directory, "www.b.example").unwrap()
    };
    assert_eq!(served_on(15), name("www.b.example"));
    assert_eq!(served_on(20), name("*.b.example"));
    assert_eq!(served_on(28), name("www.b.example"), "both have ended");
}
