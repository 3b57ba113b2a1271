//! Tests of concurrent changes by two processes of one authority with the same store, and by callers of one process.

use std::time::Duration;

use bytes::Bytes;
use cinnabar_authority_api::http::ZoneView;
use cinnabar_authority_api::records::{Cert, Zone};
use cinnabar_authority_api::{CertId, RecordKey, ZoneId};
use cinnabar_kv_api::{ClientId, Condition, Key, Op, Write};

use super::world::{World, upload};
use crate::customers::zones::{LimitsChange, Zones};
use crate::problem::{Code, Problem};
use crate::records::follow::apply;
use crate::records::publisher::{Plan, PublishError};
use crate::records::record_index::RecordIndex;
use crate::records::serving;

async fn add(zones: &Zones, id: &str, domain: &str) -> Result<ZoneView, Problem> {
    zones.add("test", id.parse().unwrap(), &[domain.to_owned()], LimitsChange::default()).await
}

#[tokio::test]
async fn overlapping_zones_added_at_once_are_not_both_created() {
    let world = World::new().await;
    let (one, two) = (world.rival(), world.rival());
    // Neither process has the other's zone in its record index.
    let (first, second) = tokio::join!(add(&one, "a", "eu.new.example"), add(&two, "b", "new.example"));
    assert_eq!(u8::from(first.is_ok()) + u8::from(second.is_ok()), 1, "{first:?} {second:?}");
    let refused = first.err().or(second.err()).unwrap();
    assert_eq!(refused.code(), Code::Conflict, "{refused:?}");
    // An up-to-date process reports the overlap, and can add a zone that does not overlap.
    let later = world.rival();
    let zones = later.list().into_iter().map(|zone| zone.id.to_string()).collect::<Vec<_>>();
    assert_eq!(zones.iter().filter(|id| ["a", "b"].contains(&id.as_str())).count(), 1, "{zones:?}");
    assert_eq!(add(&later, "c", "new.example").await.unwrap_err().code(), Code::ZoneOverlap);
    add(&later, "c", "other-name.example").await.unwrap();
    // The same check applies to a domain that is added to a zone.
    let stale = world.rival();
    add(&later, "d", "late.example").await.unwrap();
    let domains = ["other.example".to_owned(), "eu.late.example".to_owned()];
    let changed = stale.change("test", &"other".parse().unwrap(), Some(&domains), LimitsChange::default()).await;
    assert_eq!(changed.unwrap_err().code(), Code::Conflict);
}

fn limit(changes_per_minute: u32) -> LimitsChange {
    LimitsChange { changes_per_minute: Some(changes_per_minute), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_is_written_only_over_the_state_that_it_was_planned_over() {
    let world = World::new().await;
    let (zone, publisher) = ("other".parse::<ZoneId>().unwrap(), world.api.uploads.publisher.clone());
    let key = RecordKey::Zone(zone.clone());
    world.rival().change("test", &zone, None, limit(7)).await.unwrap();
    let (record, index) = world.store.0.lock().records[&key.to_bytes()].clone();
    let mut planned = Vec::new();
    let written = publisher.transact(|record_index| {
        let mut found = record_index.zones()[&zone].clone();
        planned.push(found.limits.changes_per_minute);
        if planned.len() == 2 {
            // The other process's change arrives between planning under the locks and signing.
            let (record_index, key, record) = (publisher.record_index().clone(), key.to_bytes(), record.clone());
            std::thread::spawn(move || record_index.write().take(&key, &record, index).unwrap());
            while !publisher.record_index().is_locked_exclusive() {
                std::thread::yield_now();
            }
        }
        found.limits.keys_max = 1;
        let mut plan = Plan::new();
        plan.put::<Zone>(found);
        Ok::<_, PublishError>((plan, ()))
    });
    written.await.unwrap();
    assert_eq!(planned, [10_000, 10_000, 7, 7], "planned again over what arrived");
    let limits = publisher.record_index().read().zones()[&zone].limits;
    assert_eq!((limits.keys_max, limits.changes_per_minute), (1, 7), "neither change is lost");
}

#[tokio::test]
async fn an_answer_that_changes_nothing_is_still_confirmed_by_the_store() {
    let world = World::new().await;
    let (zone, publisher) = ("other".parse::<ZoneId>().unwrap(), world.api.uploads.publisher.clone());
    let answer = || {
        publisher.transact(|record_index| {
            let mut plan = Plan::new();
            plan.rest_on(RecordKey::Zone(zone.clone()));
            Ok::<_, PublishError>((plan, record_index.zones()[&zone].limits.changes_per_minute))
        })
    };
    assert_eq!(answer().await.unwrap(), (10_000, 0));
    world.rival().change("test", &zone, None, limit(0)).await.unwrap();
    assert!(matches!(answer().await, Err(PublishError::Contended)), "its record index does not follow the store here");
}

/// Plans another zone.
fn another_zone(id: String) -> impl FnMut(&RecordIndex) -> Result<(Plan, ()), PublishError> {
    move |record_index| {
        let zone = record_index.zones()[&"shop".parse().unwrap()].clone();
        let mut plan = Plan::new();
        plan.put(Zone { id: id.parse().unwrap(), domains: vec![format!("{id}.example").parse().unwrap()], ..zone });
        Ok((plan, ()))
    }
}

#[tokio::test]
async fn an_urgent_change_waits_for_one_ordinary_change_at_most() {
    let world = World::new().await;
    let publisher = world.api.uploads.publisher.clone();
    // Polled in this order: all ordinary changes wait before the urgent one starts.
    let ordinary = futures::future::join_all((0..10).map(|n| publisher.transact(another_zone(format!("z{n}")))));
    let (ordinary, urgent) = tokio::join!(ordinary, publisher.transact_urgently(another_zone("urgent".to_owned())));
    let urgent = urgent.unwrap().1;
    assert_eq!(ordinary.into_iter().filter(|written| written.as_ref().unwrap().1 < urgent).count(), 1);
}

#[tokio::test]
async fn an_answer_that_changes_nothing_waits_for_no_change() {
    let world = World::new().await;
    let publisher = world.api.uploads.publisher.clone();
    let changes = futures::future::join_all((0..50).map(|n| publisher.transact(another_zone(format!("z{n}")))));
    let answer = async {
        let unchanged = publisher.transact(|_| {
            let mut plan = Plan::new();
            plan.rest_on(RecordKey::Zone("shop".parse().unwrap()));
            Ok::<_, PublishError>((plan, ()))
        });
        unchanged.await.unwrap();
        world.store.touched().1
    };
    let (changes, answered) = tokio::join!(changes, answer);
    let last = changes.into_iter().map(|written| written.unwrap().1).max().unwrap();
    assert!(answered < last, "answered at entry {answered}, after the last change");
}

#[tokio::test]
async fn changes_that_must_be_planned_again_hold_up_no_others_meanwhile() {
    let world = World::new().await;
    let (zone, publisher) = ("other".parse::<ZoneId>().unwrap(), world.api.uploads.publisher.clone());
    world.rival().change("test", &zone, None, limit(7)).await.unwrap();
    // Its record index does not follow the store here, so each of these changes fails at every attempt.
    let change = || {
        publisher.transact(|record_index| {
            let mut plan = Plan::new();
            plan.put::<Zone>(record_index.zones()[&zone].clone());
            Ok::<_, PublishError>((plan, ()))
        })
    };
    let changes = futures::future::join_all((0..40).map(|_| change()));
    // Their pauses take one second if they overlap, and forty seconds one after the other.
    let changes = tokio::time::timeout(Duration::from_secs(20), changes).await.expect("they pause at the same time");
    assert!(changes.iter().all(|written| matches!(written, Err(PublishError::Contended))));
}

/// The log entry of the newest write to a key, as its follower sees it.
fn entry(world: &World, key: &RecordKey, conditions: Vec<Condition>) -> (Write, u64) {
    let (value, index) = world.store.0.lock().records[&key.to_bytes()].clone();
    let ops = vec![Op::Put { key: Key::new(key.to_bytes()).unwrap(), value }];
    (Write { client: ClientId([1; 16]), sequence: 1, answered_below: 1, conditions, ops }, index)
}

#[tokio::test]
async fn a_record_is_not_lost_when_its_precondition_changed_before_its_entry_arrived() {
    let (world, zone) = (World::new().await, "shop".parse::<ZoneId>().unwrap());
    let here = world.rival();
    let publisher = here.publisher.clone();
    let before = publisher.record_index().read().standing(&RecordKey::Zone(zone.clone())).mod_index;
    // An upload by another process; before its entry arrives here, this process changes the zone.
    let stored = world.shop("POST", "certificates", &upload(&["www.shop.example"])).await;
    let id: CertId = stored.header("location").rsplit('/').next().unwrap().parse().unwrap();
    here.change("test", &zone, None, limit(9_999)).await.unwrap();
    let rests_on = Key::new(RecordKey::Zone(zone.clone()).to_bytes()).unwrap();
    let conditions = vec![Condition { key: rests_on, mod_index: before }];
    let (write, index) = entry(&world, &RecordKey::Cert(zone.clone(), id.clone()), conditions);
    apply(publisher.client(), publisher.record_index(), &write, index).await.unwrap();
    assert!(publisher.record_index().read().certs().contains_key(&(zone, id)), "it stands in the store");
}

/// A newer version writes new kinds of records, such as `order/` once was, in the entries of known ones.
#[tokio::test]
async fn an_unknown_kind_of_record_does_not_hide_the_rest_of_its_entry() {
    let (world, zone) = (World::new().await, "shop".parse::<ZoneId>().unwrap());
    let publisher = world.rival_publisher();
    let id: CertId = world.stored(&upload(&["www.shop.example"])).await.parse().unwrap();
    let key = Key::new(bytes::Bytes::from_static(b"newer/shop")).unwrap();
    let conditions = vec![Condition { key: key.clone(), mod_index: 7 }];
    let (mut write, index) = entry(&world, &RecordKey::Cert(zone.clone(), id.clone()), conditions);
    write.ops.insert(0, Op::Put { key, value: "x".into() });
    apply(publisher.client(), publisher.record_index(), &write, index).await.unwrap();
    assert!(publisher.record_index().read().certs().contains_key(&(zone, id)));
}

#[tokio::test]
async fn a_write_that_the_store_refused_is_not_taken_although_its_conditions_hold() {
    let (world, zone) = (World::new().await, "other".parse::<ZoneId>().unwrap());
    let (publisher, name) = (world.api.uploads.publisher.clone(), RecordKey::Zone(zone.clone()));
    let key = name.to_bytes();
    let before = world.store.0.lock().records[&key].clone();
    world.rival().change("test", &zone, None, limit(7)).await.unwrap();
    let conditions = vec![Condition { key: Key::new(key.clone()).unwrap(), mod_index: before.1 }];
    let (write, index) = entry(&world, &name, conditions);
    // A later write of the same client, with `answered_below` 6, came before it in the log.
    let write = Write { sequence: 5, answered_below: 5, ..write };
    world.store.0.lock().records.insert(key, before.clone());
    assert!(!apply(publisher.client(), publisher.record_index(), &write, index).await.unwrap());
    let record_index = publisher.record_index().read();
    assert_eq!(record_index.zones()[&zone].limits.changes_per_minute, 10_000);
    assert_eq!(record_index.standing(&name).mod_index, before.1);
}

#[tokio::test]
async fn a_record_that_is_written_again_while_the_store_is_asked_for_it_is_not_lost() {
    let (world, zone) = (World::new().await, "other".parse::<ZoneId>().unwrap());
    let (publisher, name) = (world.api.uploads.publisher.clone(), RecordKey::Zone(zone.clone()));
    let key = name.to_bytes();
    world.rival().change("test", &zone, None, limit(7)).await.unwrap();
    let (record, index) = world.store.0.lock().records.remove(&key).unwrap();
    let ops = vec![Op::Delete { key: Key::new(key.clone()).unwrap() }];
    let write = Write { client: ClientId([1; 16]), sequence: 1, answered_below: 1, conditions: Vec::new(), ops };
    let mut taking = std::pin::pin!(apply(publisher.client(), publisher.record_index(), &write, index - 1));
    assert!(futures::poll!(taking.as_mut()).is_pending(), "the store is asked");
    publisher.record_index().write().take(&key, &record, index).unwrap();
    taking.await.unwrap();
    assert_eq!(publisher.record_index().read().standing(&name).mod_index, index);
}

#[tokio::test]
async fn a_record_that_was_deleted_from_the_store_can_be_written_again() {
    let (world, zone) = (World::new().await, "other".parse::<ZoneId>().unwrap());
    let (publisher, key) = (world.api.uploads.publisher.clone(), RecordKey::Zone(zone.clone()).to_bytes());
    let index = {
        let mut inner = world.store.0.lock();
        inner.records.remove(&key);
        inner.index += 1;
        inner.index
    };
    let ops = vec![Op::Delete { key: Key::new(key.clone()).unwrap() }];
    let write = Write { client: ClientId([1; 16]), sequence: 1, answered_below: 1, conditions: Vec::new(), ops };
    apply(publisher.client(), publisher.record_index(), &write, index).await.unwrap();
    let version = |record_index: &RecordIndex| record_index.standing(&RecordKey::Zone(zone.clone())).version;
    let before = version(&publisher.record_index().read());
    world.api.zones.change("test", &zone, None, limit(5)).await.unwrap();
    assert_eq!(
        version(&publisher.record_index().read()),
        before + 1,
        "edges take only what follows the version they have"
    );
    assert_ne!(world.store.0.lock().records.get(&key).cloned().unwrap_or_default().0, Bytes::new());
}

#[tokio::test]
async fn an_upload_is_not_ordered_against_a_certificate_that_was_replaced_meanwhile() {
    let (world, body) = (World::new().await, || upload(&["www.shop.example"]));
    let stored = world.shop("POST", "certificates", &body()).await.json();
    let (id, stale) = (stored["id"].as_str().unwrap(), world.rival_publisher());
    let first = stale.read::<Cert>(&RecordKey::Cert("shop".parse().unwrap(), id.parse().unwrap())).await;
    let first = first.unwrap().unwrap().into_content().unwrap();
    // The name lists the same id before and after this.
    assert_eq!(world.shop("PUT", &format!("certificates/{id}"), &body()).await.status, 200);
    let second = Cert { id: "0".repeat(32).parse().unwrap(), uploaded_ms: first.uploaded_ms + 1, ..first };
    let written = stale.transact(|record_index| {
        let mut plan = Plan::new();
        serving::put(record_index, &mut plan, &second, &[]);
        Ok::<_, PublishError>((plan, ()))
    });
    assert!(matches!(written.await, Err(PublishError::Contended)));
}

#[tokio::test]
async fn a_name_that_was_read_before_its_certificate_does_not_lose_it() {
    let (world, body) = (World::new().await, || upload(&["www.shop.example"]));
    let (id, stale) = (world.stored(&body()).await, world.rival_publisher());
    let first = stale.read::<Cert>(&RecordKey::Cert("shop".parse().unwrap(), id.parse().unwrap())).await;
    let first = first.unwrap().unwrap().into_content().unwrap();
    world.stored(&body()).await;
    let name = RecordKey::Sni("www.shop.example".parse().unwrap()).to_bytes();
    let (record, index) = world.store.0.lock().records[&name].clone();
    stale.record_index().write().take(&name, &record, index).unwrap();
    let written = stale.transact(|record_index| {
        let mut plan = Plan::new();
        serving::put(record_index, &mut plan, &first, &[]);
        Ok::<_, PublishError>((plan, ()))
    });
    assert!(matches!(written.await, Err(PublishError::Contended)));
}
