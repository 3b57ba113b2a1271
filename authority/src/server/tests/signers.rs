//! Tests of a replacement of the record-signing key: the valid key at each time, and processes that end at any point in
//! between.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cinnabar_abe::seal::{OperatorSecretKey, Recipient};
use cinnabar_authority_api::records::{End, Zone};
use cinnabar_authority_api::{RecordKey, Verifier};
use cinnabar_key_storage::directory::{KeyDirectory, Opener};
use cinnabar_runtime::env::SystemRng;
use cinnabar_runtime::random::generator;

use super::world::{World, upload};
use crate::limits::RECORD_KEY_OVERLAP;
use crate::problem::Code;
use crate::records::publisher::{Plan, PublishError, Publisher};
use crate::records::signers::Signers;

fn signers(world: &World) -> Signers {
    let uploads = &world.api.uploads;
    let (_, key_storage) = world.reopened();
    Signers::new(uploads.publisher.clone(), key_storage, world.audit.clone(), uploads.env.clone())
}

fn pass_overlap(world: &World) {
    let ms = u64::try_from(RECORD_KEY_OVERLAP.as_millis()).unwrap();
    world.clock.ahead_ms.fetch_add(ms, Ordering::Relaxed);
}

/// Writes a zone without a change.
async fn write(publisher: &Publisher) -> Result<u64, PublishError> {
    let written = publisher.transact(|record_index| {
        let mut plan = Plan::new();
        plan.put::<Zone>(record_index.zones()[&"shop".parse().unwrap()].clone());
        Ok::<_, PublishError>((plan, ()))
    });
    written.await.map(|((), index)| index)
}

/// Can a machine that enrolled before the replacement verify every record?
fn reads_all(world: &World, enrolled: &Verifier) -> bool {
    let store = world.store.0.lock();
    let (record, _) = &store.records[&RecordKey::Signers.to_bytes()];
    let verifier = enrolled.learn(record).unwrap();
    store.records.iter().all(|(key, (record, index))| verifier.read_any_at(*index, key, record).is_ok())
}

#[tokio::test]
async fn a_new_record_key_signs_at_once_and_old_records_stay_valid() {
    let world = World::new().await;
    let (signers, publisher) = (signers(&world), &world.api.uploads.publisher);
    let (enrolled, rival) = (publisher.record_index().read().verifier().clone(), world.rival_publisher());
    let made = world.shop("POST", "certificates", &upload(&["a.shop.example"])).await;
    assert_eq!(made.status, 201, "{}", made.text);
    let view = signers.replace("eve", false).await.unwrap();
    assert_ne!(view.key, hex::encode(enrolled.signers().newest().key));
    assert!(view.since.is_some() && view.last_ends_on.is_some());
    assert_eq!(signers.replace("eve", false).await.unwrap_err().code(), Code::RotationUnderWay);
    assert_eq!(world.shop("POST", "certificates", &upload(&["b.shop.example"])).await.status, 201);
    assert!(reads_all(&world, &enrolled));
    // A process that has only the previous key can use it for a limited time.
    assert!(write(&rival).await.is_err(), "it has not heard of the new key");
    world.follow(&rival);
    write(&rival).await.unwrap();
    world.follow(publisher);
    pass_overlap(&world);
    signers.look().await.unwrap();
    assert!(matches!(write(&rival).await, Err(PublishError::Contended)));
    world.follow(&rival);
    assert!(matches!(write(&rival).await, Err(PublishError::SignerEnded)));
    assert!(reads_all(&world, &enrolled));
    let id = made.json()["id"].as_str().unwrap().to_owned();
    assert_eq!(world.shop("GET", &format!("certificates/{id}"), &serde_json::Value::Null).await.status, 200);
    let ended = publisher.record_index().read().verifier().signers().keys[0].end;
    assert!(matches!(ended, End::After { index, .. } if index <= publisher.record_index().read().index()));
    assert!(signers.replace("eve", false).await.is_ok(), "and again");
    assert!(reads_all(&world, &enrolled));
}

#[tokio::test]
async fn a_compromised_key_is_invalid_at_once() {
    let world = World::new().await;
    let (signers, publisher) = (signers(&world), &world.api.uploads.publisher);
    let rival = world.rival_publisher();
    assert_eq!(signers.replace("eve", true).await.unwrap().last_ends_on, None);
    world.follow(&rival);
    assert!(matches!(write(&rival).await, Err(PublishError::SignerEnded)));
    write(publisher).await.unwrap();
    // In the middle of an overlap.
    signers.replace("eve", false).await.unwrap();
    assert_eq!(signers.replace("eve", true).await.unwrap().last_ends_on, None);
    let record_index = publisher.record_index().read();
    let keys = &record_index.verifier().signers().keys;
    assert_eq!(keys.iter().filter(|key| key.end == End::Open).count(), 1);
    assert_eq!(keys.len(), 3);
}

#[tokio::test]
async fn a_process_that_ends_anywhere_has_the_right_key_at_its_next_start() {
    let world = World::new().await;
    let (directory, publisher) = (world.serve_directory(), &world.api.uploads.publisher);
    let file = |name: &str| directory.join(name);
    let (sealed, public) = (fs::read(file("records.sealed")).unwrap(), fs::read(file("public.json")).unwrap());
    signers(&world).replace("eve", false).await.unwrap();
    let newest = publisher.record_key();
    assert!(!file("records.next").exists());
    assert_eq!(world.reopened().0, *newest);
    let moved = fs::read(file("records.sealed")).unwrap();
    // The process ended before it moved the key into place, and then before it wrote `public.json`.
    fs::write(file("records.next"), &moved).unwrap();
    fs::write(file("records.sealed"), &sealed).unwrap();
    assert_eq!(world.reopened().0, *newest);
    assert!(!file("records.next").exists() && fs::read(file("records.sealed")).unwrap() == moved);
    fs::write(file("records.next"), &moved).unwrap();
    fs::write(file("records.sealed"), &sealed).unwrap();
    fs::write(file("public.json"), &public).unwrap();
    let (last, key_storage) = world.reopened();
    let next = Arc::new(key_storage.next_records().unwrap().unwrap());
    assert_ne!(last, *newest);
    assert_eq!(next, newest);
    let again = world.rival_publisher();
    again.add_record_key(next);
    assert_eq!(again.record_key(), newest);
    let uploads = &world.api.uploads;
    let again = Signers::new(again, key_storage, world.audit.clone(), uploads.env.clone());
    again.look().await.unwrap();
    assert_eq!(world.reopened().0, *newest);
    let generation = cinnabar_authority_api::Generation::FIRST;
    assert!(world.reopened().1.system_public(generation).is_ok(), "signed by the last key");
}

#[tokio::test]
async fn the_next_key_is_sealed_to_those_who_can_open_the_last_one_now() {
    let world = World::new().await;
    let (_, key_storage) = world.reopened();
    let uploads = &world.api.uploads;
    let (publisher, env) = (uploads.publisher.clone(), uploads.env.clone());
    let signers = Signers::new(publisher.clone(), key_storage.clone(), world.audit.clone(), env);
    let newcomer = OperatorSecretKey::generate(&mut generator(&SystemRng).unwrap());
    let to = [Recipient::Operator(newcomer.public_key())];
    key_storage.change_record_recipients(world.opener(), &to, &SystemRng).unwrap();
    signers.replace("eve", false).await.unwrap();
    let again = KeyDirectory::open(&world.serve_directory()).unwrap();
    assert!(again.records(world.opener()).is_err(), "who left opens nothing");
    assert_eq!(again.records(Opener::Operator(&newcomer)).unwrap(), *publisher.record_key());
}

#[tokio::test]
async fn a_store_from_before_the_replacement_gets_its_record_back() {
    let world = World::new().await;
    signers(&world).replace("eve", true).await.unwrap();
    let name = RecordKey::Signers.to_bytes();
    world.store.0.lock().records.remove(&name);
    // Records with a signature of the previous key can still be verified.
    let (key, key_storage) = world.reopened();
    let publisher = world.publisher(Verifier::knowing("acme".parse().unwrap(), key_storage.signers()), key);
    let env = world.api.uploads.env.clone();
    Signers::new(publisher, key_storage, world.audit.clone(), env).look().await.unwrap();
    assert!(world.store.0.lock().records.contains_key(&name));
}
