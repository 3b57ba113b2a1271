//! Tests of faults: a clock that was ahead, records that somebody deleted, a store that was restored without the
//! authority's knowledge.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arc_swap::ArcSwap;
use bytes::Bytes;
use cinnabar_authority_api::records::{
    Cert, Content, Enrolled, FORMAT, History, Machine, Revoked, Signer, Sni, System, Zone,
};
use cinnabar_authority_api::{Generation, MachineId, RecordKey};
use cinnabar_kv_api::{ChainHead, Checkpoint, ClientId, Key, Op, StateHash, StoreId, Write};
use cinnabar_runtime::ClusterId;
use serde_json::json;

use super::key_servers::at_home;
use super::operations::Operation;
use super::world::{NOW_S, Who, World, upload};
use crate::machines::heal::Healer;
use crate::records::follow::{Progress, apply, keep_revoked};
use crate::records::head;
use crate::records::publisher::{Plan, PublishError, Publisher};
use crate::records::record_index::RecordIndex;
use crate::records::store_guard::StoreGuard;
use crate::restore::actions::Actions;
use crate::rotation::restriction::Restrictions;
use crate::server::routes::ROUTES;

const HOUR_MS: u64 = 3_600_000;

fn progress(index: u64) -> Progress {
    let cluster: ClusterId = "acme".parse().unwrap();
    let (store_id, chain_head, state_hash) = (StoreId([1; 16]), ChainHead([1; 32]), StateHash([2; 32]));
    let (term, committed, unix_ms, partitions) = (1, index, NOW_S * 1_000, Vec::new());
    let checkpoint =
        Checkpoint { cluster, store_id, term, index, committed, chain_head, state_hash, unix_ms, partitions };
    Progress { checkpoint, changed: index }
}

#[tokio::test]
async fn a_clock_that_was_ahead_keeps_no_head_from_being_signed() {
    let world = World::new().await;
    let publisher = world.api.uploads.publisher.clone();
    let newest = || publisher.record_index().read().head().cloned().unwrap();
    world.clock.ahead_ms.store(HOUR_MS, Ordering::Relaxed);
    head::sign(&publisher, &progress(100), (NOW_S * 1_000) + HOUR_MS).await.unwrap();
    let ahead = newest();
    world.clock.ahead_ms.store(0, Ordering::Relaxed);
    for index in 101..104 {
        let before = newest();
        head::sign(&publisher, &progress(index), NOW_S * 1_000).await.unwrap();
        // Edge nodes refuse a head whose index or time is lower than before.
        assert!(newest().index == index && newest().time_ms > before.time_ms, "{:?}", newest());
    }
    assert!(newest().time_ms < ahead.time_ms + 10, "it waits for the clock");
}

/// Deletes a key, and updates the record index as the follower does.
fn delete(world: &World, publisher: &Publisher, key: &RecordKey) {
    let mut store = world.store.0.lock();
    store.index += 1;
    store.records.remove(&key.to_bytes()).expect("it is there");
    let mut record_index = publisher.record_index().write();
    record_index.lose(key);
    record_index.reach(store.index);
}

/// Writes a record without the authority; returns its log index.
fn forge(world: &World, key: &RecordKey, record: &Bytes) -> u64 {
    let mut store = world.store.0.lock();
    store.index += 1;
    let index = store.index;
    store.records.insert(key.to_bytes(), (record.clone(), index));
    index
}

/// Handles an entry that wrote this key as the follower does; returns true if the record is accepted.
async fn takes(publisher: &Publisher, key: &RecordKey, index: u64) -> bool {
    let ops = vec![Op::Put { key: Key::new(key.to_bytes()).unwrap(), value: Bytes::new() }];
    let write = Write { client: ClientId([1; 16]), sequence: 1, answered_below: 1, conditions: Vec::new(), ops };
    apply(publisher.client(), publisher.record_index(), &write, index).await.unwrap()
}

/// Handles an entry whose record the follower refuses.
async fn follow(publisher: &Publisher, key: &RecordKey, index: u64) {
    assert!(!takes(publisher, key, index).await, "{key} is taken");
}

/// Version and content of a record, as edge nodes read it.
fn version<T: Content>(world: &World, key: &RecordKey) -> Option<(u64, Option<T>)> {
    let record_index = world.api.uploads.publisher.record_index().read();
    let (record, _) = world.store.0.lock().records.get(&key.to_bytes()).cloned()?;
    let found = record_index.verifier().read::<T>(&key.to_bytes(), &record).unwrap();
    Some((found.version(), found.into_content()))
}

fn healer(world: &World, publisher: &Arc<Publisher>) -> Healer {
    let inventory = Arc::new(ArcSwap::new(world.api.uploads.policies.inventory()));
    let (publisher, audit) = (publisher.clone(), world.audit.clone());
    Healer { publisher, audit, inventory, clock: world.clock.clone() }
}

#[tokio::test]
async fn deleted_records_come_back_with_the_next_version_and_lost_keys_are_ended() {
    let world = World::new().await;
    let publisher = world.api.uploads.publisher.clone();
    let healer = healer(&world, &publisher);
    let look = async || healer.look().await.unwrap();
    assert_eq!(look().await, 0);
    let names = ["www.shop.example", "old.shop.example"];
    let [older, newer] = [&names[..], &names[..1]].map(upload);
    let mut ids = Vec::new();
    for body in [older, newer] {
        ids.push(world.shop("POST", "certificates", &body).await.json()["id"].as_str().unwrap().to_owned());
    }
    let sni = |name: &str| RecordKey::Sni(name.parse().unwrap());
    let cert = |id: &str| RecordKey::Cert("shop".parse().unwrap(), id.parse().unwrap());
    let (system, machine) = (RecordKey::System(Generation::FIRST), RecordKey::Machine("fra-1".parse().unwrap()));
    let before = version::<Sni>(&world, &sni(names[1])).unwrap();
    for key in [&sni(names[1]), &system, &machine, &cert(&ids[1])] {
        delete(&world, &publisher, key);
    }
    assert_eq!(look().await, 4);
    assert_eq!(version::<Sni>(&world, &sni(names[1])), Some((before.0 + 1, before.1)));
    assert_eq!(version::<System>(&world, &system).unwrap().0, 2);
    // The content of the newer certificate is lost: its name goes to the older one.
    assert!(version::<Cert>(&world, &cert(&ids[1])).unwrap().1.is_none());
    let (_, serving) = version::<Sni>(&world, &sni(names[0])).unwrap();
    assert!(serving.unwrap().certs.iter().all(|entry| entry.id.as_str() == ids[0]));
    assert_eq!((look().await, publisher.record_index().read().lost().count()), (0, 0));
    let logged = std::fs::read_to_string(world.audit_file()).unwrap();
    assert!(logged.contains("replace missing records") && logged.contains(&cert(&ids[1]).to_string()), "{logged}");
}

#[tokio::test]
async fn a_revocation_that_was_deleted_while_no_process_ran_comes_back() {
    let world = World::new().await;
    let (publisher, directory) = (world.api.uploads.publisher.clone(), tempfile::tempdir().unwrap());
    let id: MachineId = "fra-1".parse().unwrap();
    let before = StoreGuard::open(directory.path()).unwrap();
    assert!(before.see(StoreId([1; 16]), None));
    let revoked = Revoked { id: id.clone(), at_ms: 7, reason: "stolen".to_owned() };
    before.remember_machines(&[(id.clone(), revoked)].into());

    // The next process reads a store without the record.
    keep_revoked(&StoreGuard::open(directory.path()).unwrap(), &mut publisher.record_index().write());
    assert!(publisher.record_index().read().trusted().all(|(trusted, _)| *trusted != id));
    assert_eq!(healer(&world, &publisher).look().await.unwrap(), 1);
    let (number, record) = version::<Revoked>(&world, &RecordKey::Revoked(id)).unwrap();
    assert!(number > 1, "edge nodes know the first version");
    assert_eq!(record.unwrap().at_ms, 7);
    assert_eq!(healer(&world, &publisher).look().await.unwrap(), 0);
}

#[tokio::test]
async fn a_certificate_ends_with_the_lost_record_of_its_key_server() {
    let world = World::new().await;
    let publisher = world.api.uploads.publisher.clone();
    let [remote, stored] = ["www.shop.example", "api.shop.example"].map(|name| upload(&[name]));
    let ids = [world.stored(&at_home(remote)).await, world.stored(&at_home(stored.clone())).await];
    // The second key is stored now: only the tombstone of its key server is lost.
    assert_eq!(world.shop("PUT", &format!("certificates/{}", ids[1]), &stored).await.status, 200);
    for id in &ids {
        delete(&world, &publisher, &RecordKey::KeyServer("shop".parse().unwrap(), id.parse().unwrap()));
    }
    assert_eq!(healer(&world, &publisher).look().await.unwrap(), 2);
    for (id, status) in ids.iter().zip([404, 200]) {
        assert_eq!(world.shop("GET", &format!("certificates/{id}"), &serde_json::json!({})).await.status, status);
    }
}

#[tokio::test]
async fn a_missing_record_that_cannot_be_written_yet_holds_up_no_other() {
    let world = World::new().await;
    let publisher = world.api.uploads.publisher.clone();
    let (zone, machine) = (RecordKey::Zone("other".parse().unwrap()), RecordKey::Machine("fra-1".parse().unwrap()));
    let old = world.store.0.lock().records[&zone.to_bytes()].0.clone();
    for key in [&zone, &machine] {
        delete(&world, &publisher, key);
    }
    // The follower has not seen this yet, so the condition of every write fails.
    let index = forge(&world, &zone, &old);
    healer(&world, &publisher).look().await.unwrap_err();
    assert!(version::<Machine>(&world, &machine).is_some_and(|(_, record)| record.is_some()));
    assert_eq!(world.store.0.lock().records[&zone.to_bytes()], (old, index));
}

#[tokio::test]
async fn an_old_record_that_somebody_put_back_is_replaced_by_the_newest() {
    let world = World::new().await;
    let publisher = world.api.uploads.publisher.clone();
    let [deleted, kept] = ["other", "shop"].map(|id| RecordKey::Zone(id.parse().unwrap()));
    let stored = |key: &RecordKey| world.store.0.lock().records[&key.to_bytes()].0.clone();
    let old = [&deleted, &kept].map(stored);
    let written = publisher.transact(|record_index| {
        let mut plan = Plan::new();
        for mut zone in record_index.zones().values().cloned() {
            zone.limits.keys_max = 7;
            plan.put::<Zone>(zone);
        }
        Ok::<_, PublishError>((plan, ()))
    });
    written.await.unwrap();
    delete(&world, &publisher, &deleted);
    // Nothing was ever stored under this name; a later owner must be able to write it.
    let name = "www.shop.example";
    let sni = RecordKey::Sni(name.parse().unwrap());
    for (key, record) in [(&deleted, &old[0]), (&kept, &old[1]), (&sni, &Bytes::from_static(b"forged"))] {
        let index = forge(&world, key, record);
        let stands = || publisher.record_index().read().standing(key);
        let before = stands();
        // A record that is newer than the entry may be signed by a key that is not known yet.
        follow(&publisher, key, index - 1).await;
        assert_eq!(stands(), before);
        follow(&publisher, key, index).await;
        assert_eq!(stands().mod_index, index);
    }
    let index = world.store.0.lock().index;
    assert_eq!(healer(&world, &publisher).look().await.unwrap(), 2);
    for key in [&deleted, &kept] {
        let (version, zone) = version::<Zone>(&world, key).unwrap();
        assert!(version > index, "version {version} after entry {index}");
        assert_eq!(zone.unwrap().limits.keys_max, 7);
    }
    world.stored(&upload(&[name])).await;
    assert!(version::<Sni>(&world, &sni).unwrap().0 > index);
    assert_eq!(healer(&world, &publisher).look().await.unwrap(), 0);
}

#[tokio::test]
async fn a_record_that_somebody_deleted_and_put_back_as_it_was_is_written_once_more() {
    let world = World::new().await;
    let publisher = world.api.uploads.publisher.clone();
    let id = world.stored(&upload(&["www.shop.example"])).await;
    let cert = RecordKey::Cert("shop".parse().unwrap(), id.parse().unwrap());
    let zone = RecordKey::Zone("other".parse().unwrap());
    let before = (version::<Cert>(&world, &cert).unwrap(), version::<Zone>(&world, &zone).unwrap());
    for key in [&cert, &zone] {
        let record = world.store.0.lock().records[&key.to_bytes()].0.clone();
        delete(&world, &publisher, key);
        let index = forge(&world, key, &record);
        assert!(publisher.record_index().write().take(&key.to_bytes(), &record, index).unwrap());
    }
    // Edge nodes saw them deleted without a tombstone: they may refuse the versions that they know.
    assert_eq!(healer(&world, &publisher).look().await.unwrap(), 2);
    assert_eq!(version::<Cert>(&world, &cert), Some((before.0.0 + 1, before.0.1)));
    assert_eq!(version::<Zone>(&world, &zone), Some((before.1.0 + 1, before.1.1)));
    assert_eq!(healer(&world, &publisher).look().await.unwrap(), 0);
}

#[tokio::test]
async fn a_certificate_that_came_back_after_an_older_one_had_replaced_it_is_kept() {
    let world = World::new().await;
    let publisher = world.api.uploads.publisher.clone();
    let id = world.stored(&upload(&["www.shop.example"])).await;
    let key = RecordKey::Cert("shop".parse().unwrap(), id.parse().unwrap());
    let stored = || world.store.0.lock().records[&key.to_bytes()].0.clone();
    let old = stored();
    let cert = version::<Cert>(&world, &key).unwrap().1.unwrap();
    let written = publisher.transact(|_| {
        let mut plan = Plan::new();
        plan.put::<Cert>(cert.clone());
        Ok::<_, PublishError>((plan, ()))
    });
    written.await.unwrap();
    let newest = stored();
    let (before, _) = version::<Cert>(&world, &key).unwrap();
    let index = forge(&world, &key, &old);
    follow(&publisher, &key, index).await;
    let index = forge(&world, &key, &newest);
    takes(&publisher, &key, index).await;
    assert_eq!(healer(&world, &publisher).look().await.unwrap(), 1);
    assert_eq!(version::<Cert>(&world, &key), Some((before + 1, Some(cert))));
}

#[tokio::test]
async fn another_record_of_the_newest_version_does_not_replace_a_deleted_one() {
    let world = World::new().await;
    let publisher = world.api.uploads.publisher.clone();
    let key = RecordKey::Zone("other".parse().unwrap());
    let zone = publisher.record_index().read().zones()[&"other".parse().unwrap()].clone();
    // The authority signed this record, but the conditions of its write did not hold: readers of the log still have the
    // record.
    let mut refused = zone.clone();
    refused.limits.keys_max = 7;
    let (cluster, signing_key) = (publisher.cluster().clone(), publisher.record_key());
    let signer = Signer { cluster: &cluster, key: &signing_key };
    let twin = signer.sign(refused, version::<Zone>(&world, &key).unwrap().0 - 1, NOW_S * 1_000).unwrap();
    delete(&world, &publisher, &key);
    let index = forge(&world, &key, &twin);
    follow(&publisher, &key, index).await;
    assert_eq!(healer(&world, &publisher).look().await.unwrap(), 1);
    assert_eq!(version::<Zone>(&world, &key).unwrap().1, Some(zone));
}

#[tokio::test]
async fn a_forged_record_of_the_signing_keys_keeps_nobody_from_writing() {
    let world = World::new().await;
    let publisher = world.api.uploads.publisher.clone();
    let index = forge(&world, &RecordKey::Signers, &Bytes::from_static(b"forged"));
    follow(&publisher, &RecordKey::Signers, index).await;
    world.stored(&upload(&["www.shop.example"])).await;
    world.store.0.lock().records.remove(&RecordKey::Signers.to_bytes());
    publisher.record_index().write().lose(&RecordKey::Signers);
    world.stored(&upload(&["api.shop.example"])).await;
}

#[tokio::test]
async fn a_record_that_a_newer_authority_wrote_is_not_taken_for_a_forged_one() {
    let world = World::before_new_format().await;
    let publisher = world.api.uploads.publisher.clone();
    let key = RecordKey::Zone("shop".parse().unwrap());
    let mut older = RecordIndex::new(publisher.record_index().read().verifier().clone().reading(FORMAT));
    let stored = || world.store.0.lock().records[&key.to_bytes()].clone();
    let (record, index) = stored();
    older.take(&key.to_bytes(), &record, index).unwrap();
    publisher.record_index().write().raise_format(FORMAT + 1);
    let written = publisher.transact(|record_index| {
        let mut plan = Plan::new();
        plan.put::<Zone>(record_index.zones().values().last().unwrap().clone());
        Ok::<_, PublishError>((plan, ()))
    });
    written.await.unwrap();
    let (record, newer) = stored();
    assert!(newer > index);
    let refused = older.take(&key.to_bytes(), &record, newer).unwrap_err();
    older.refuse(&key, &refused.source, newer);
    assert_eq!((older.standing(&key).mod_index, older.lost().count()), (index, 0));
}

#[tokio::test]
async fn the_record_of_a_restore_comes_back_with_its_time() {
    let world = World::new().await;
    let publisher = world.api.uploads.publisher.clone();
    let key = RecordKey::History;
    let written = publisher.transact(|_| {
        let mut plan = Plan::new();
        let (chain_head, state_hash) = ([1; 32], [2; 32]);
        plan.put(History {
            number: 7,
            replaced: [1; 16],
            store_id: [2; 16],
            index: 1,
            chain_head,
            state_hash,
            lost_wrappings: Vec::new(),
        });
        Ok::<_, PublishError>((plan, ()))
    });
    written.await.unwrap();
    let stands = || publisher.record_index().read().standing(&key);
    let signed_ms = stands().time_ms;
    world.clock.ahead_ms.store(HOUR_MS, Ordering::Relaxed);
    // A machine that starts later refuses records that were signed before the restore and written after it.
    world.stored(&upload(&["www.shop.example"])).await;
    delete(&world, &publisher, &key);
    assert_eq!(healer(&world, &publisher).look().await.unwrap(), 1);
    assert_eq!((stands().version, stands().time_ms), (2, signed_ms));
}

#[tokio::test]
async fn a_process_that_never_saw_a_record_writes_it_above_every_version_that_it_had() {
    let world = World::new().await;
    let publisher = world.api.uploads.publisher.clone();
    let name = "www.shop.example";
    let (sni, id) = (RecordKey::Sni(name.parse().unwrap()), "fra-1".parse::<MachineId>().unwrap());
    let machine = RecordKey::Machine(id.clone());
    // Three versions of each record are written, then the records are deleted and the authority restarts: only other
    // records still refer to them.
    for _ in 0..3 {
        world.stored(&upload(&[name])).await;
        let written = publisher.transact(|record_index| {
            let mut plan = Plan::new();
            plan.put(record_index.machines()[&id].record(&id));
            plan.put(Enrolled { id: id.clone(), key_sha256: [1; 32], at_ms: NOW_S * 1_000 });
            Ok::<_, PublishError>((plan, ()))
        });
        written.await.unwrap();
    }
    let before = [version::<Sni>(&world, &sni).unwrap().0, version::<Machine>(&world, &machine).unwrap().0];
    for key in [&sni, &machine] {
        delete(&world, &publisher, key);
    }
    let again = world.rival_publisher();
    assert_eq!([&sni, &machine].map(|key| again.record_index().read().standing(key).version), [0, 0]);
    assert_eq!(healer(&world, &again).look().await.unwrap(), 2);
    let ((sni, serving), (machine, record)) =
        (version::<Sni>(&world, &sni).unwrap(), version::<Machine>(&world, &machine).unwrap());
    let index = world.store.0.lock().index;
    for (version, before) in [sni, machine].into_iter().zip(before) {
        assert!(version > before && version <= index, "version {version} after {before}, entry {index}");
    }
    assert!(!serving.unwrap().certs.is_empty());
    assert!(!record.unwrap().issued.is_empty(), "its keys open what they opened");
}

#[tokio::test]
async fn while_the_store_is_another_one_nobody_is_answered_and_nothing_is_written() {
    let world = World::new().await;
    let guard = world.api.uploads.publisher.guard().clone();
    assert!(guard.see(StoreId([1; 16]), None));
    guard.find(StoreId([2; 16]));
    let before = world.touched();
    for route in ROUTES.iter().filter(|route| Operation::of(route).id != "openApi") {
        let path = route.path.replace("{zone}", "shop").replace("{id}", &"0".repeat(32)).replace("{name}", "a");
        let answer = world.call(route.method, &path, Who::Operator, "{}").await;
        let expected = if Operation::of(route).id == "takeStore" { 400 } else { 503 };
        assert_eq!(answer.status, expected, "{} {}: {answer:?}", route.method, route.path);
    }
    assert!(head::sign(&world.api.uploads.publisher, &progress(100), NOW_S * 1_000).await.is_err());
    assert_eq!(world.touched(), before);
}

#[tokio::test]
async fn the_audit_log_lists_the_changes_a_restore_must_keep_and_those_it_loses() {
    let mut world = World::new().await;
    world.serve_machines();
    // Later than everything in the backup.
    world.clock.ahead_ms.store(HOUR_MS, Ordering::Relaxed);
    let token = world.call("POST", "/v1/zones/other/tokens", Who::Operator, r#"{"name":"ci"}"#).await.json();
    let kept = world.call("POST", "/v1/zones/shop/tokens", Who::Operator, r#"{"name":"kept"}"#).await.json();
    let revoked = world.call("POST", "/v1/zones/shop/tokens", Who::Operator, r#"{"name":"gone"}"#).await.json();
    let id = |answer: &serde_json::Value| answer["id"].as_str().unwrap().to_owned();
    let call = async |method, path: String, body: serde_json::Value| {
        let answer = world.call(method, &path, Who::Operator, body.to_string()).await;
        assert!(answer.status < 300, "{path}: {answer:?}");
    };
    call("DELETE", format!("/v1/zones/shop/tokens/{}", id(&revoked)), json!({})).await;
    call("DELETE", "/v1/zones/other".to_owned(), json!({})).await;
    call("POST", "/v1/machines:revoke".to_owned(), json!({ "machines": ["fra-1"], "reason": "stolen" })).await;
    call("POST", "/v1/data_centers:drain".to_owned(), json!({ "data_center": "ams" })).await;
    let mut body = upload(&["www.shop.example"]);
    body["acknowledge"] = json!(["revoked-machine"]);
    let made = world.shop("POST", "certificates", &body).await.json();
    let restrictions = Arc::new(Restrictions::new(world.api.uploads.clone()));
    restrictions.set("eve", "not country: IN", true, false).await.unwrap();

    let actions = |until_ms| Actions::read(&world.audit_file(), until_ms).unwrap();
    let all = actions(0);
    assert_eq!(
        all.revoked.values().map(|one| (one.id.as_str(), one.reason.as_str())).collect::<Vec<_>>(),
        [("fra-1", "stolen")]
    );
    let ended = |answer| all.ended.contains(&id(answer).parse().unwrap());
    assert!(ended(&revoked) && ended(&token) && !ended(&kept), "a zone takes its tokens with it");
    // The store has all these changes.
    let publisher = world.api.uploads.publisher.clone();
    assert_eq!(all.lost(&publisher.record_index().read()), []);
    // A store that was restored from an earlier backup has none of them.
    let restored = World::new().await;
    let lost = all.lost(&restored.api.uploads.publisher.record_index().read());
    let lost: Vec<_> = lost.iter().map(|lost| (lost.action.as_str(), lost.names.as_str())).collect();
    for expected in [
        ("store certificate", "www.shop.example"),
        ("remove zone", ""),
        ("drain data center", ""),
        ("restrict keys", "not country: IN"),
        ("create token", "kept"),
    ] {
        assert!(lost.contains(&expected), "{expected:?} in {lost:?}");
    }
    assert!(!lost.contains(&("create token", "gone")), "{lost:?}");
    assert!(
        actions(u64::MAX).lost(&restored.api.uploads.publisher.record_index().read()).is_empty(),
        "the backup has it"
    );
    assert!(made["id"].is_string());
}
