//! Tests of restoring the previous certificate: when it is possible, when it is refused, and the records that are left.

use std::sync::atomic::Ordering;

use cinnabar_authority_api::records::{Cert, Content, Undo};
use cinnabar_authority_api::{CertId, RecordKey, ZoneId};
use serde_json::{Value, json};

use super::world::{Answered, DAY_S, NOW_S, Who, World, certificate_for, new_key, upload, upload_until};
use super::wrapping::{restrictions, rotate, switch, wrap_all};
use crate::limits::ZONE_UNDO_MIN;
use crate::rotation::wrapping::pending;

const NAME: &str = "www.shop.example";
const WEEK_MS: u64 = 7 * DAY_S * 1000;

fn key_of(answer: &Value) -> Value {
    answer["key_fingerprint"].clone()
}

impl World {
    async fn replace(&self, id: &str, body: &Value) -> Value {
        let answer = self.shop("PUT", &format!("certificates/{id}"), body).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        answer.json()
    }

    async fn undo(&self, id: &str) -> Answered {
        self.shop("POST", &format!("certificates/{id}/undo"), &json!({})).await
    }

    async fn show(&self, id: &str) -> Value {
        self.shop("GET", &format!("certificates/{id}"), &json!({})).await.json()
    }

    /// The present record of a key; none if it was deleted or never existed.
    async fn record<T: Content>(&self, key: &RecordKey) -> Option<T> {
        self.api.uploads.publisher.read::<T>(key).await.unwrap()?.into_content()
    }

    fn copies(&self) -> usize {
        self.api.uploads.publisher.record_index().read().rotations().replaced().len()
    }
}

fn keys(id: &str) -> (RecordKey, RecordKey) {
    let (zone, id): (ZoneId, CertId) = ("shop".parse().unwrap(), id.parse().unwrap());
    (RecordKey::Cert(zone.clone(), id.clone()), RecordKey::Undo(zone, id))
}

#[tokio::test]
async fn a_replacement_is_undone_whole_and_once() {
    let world = World::new().await;
    let mut first = upload(&[NAME, "old.shop.example"]);
    (first["policy"], first["served_by"]) = ("region: EU".into(), "country: DE".into());
    let id = world.stored(&first).await;
    let (cert, undo) = keys(&id);
    let (before, shown): (Cert, _) = (world.record(&cert).await.unwrap(), world.show(&id).await);
    assert_eq!(shown["undo_until_ms"], Value::Null);
    assert_eq!(world.undo(&id).await.code(), "not-found", "it was never replaced");

    let mut second = upload(&[NAME]);
    second["served_by"] = "".into();
    let replaced = world.replace(&id, &second).await;
    assert_eq!(replaced["undo_until_ms"], NOW_S * 1000 + WEEK_MS);
    assert_ne!(key_of(&replaced), key_of(&shown));
    assert!(world.serving("old.shop.example").is_empty());
    // A hook that did not get the answer repeats the request.
    assert_eq!(world.replace(&id, &second).await["undo_until_ms"], replaced["undo_until_ms"]);

    let undone = world.undo(&id).await;
    assert_eq!(undone.status, 200, "{undone:?}");
    assert_eq!((key_of(&undone.json()), &undone.json()["undo_until_ms"]), (key_of(&shown), &Value::Null));
    assert_eq!(world.record::<Cert>(&cert).await.unwrap(), before, "names, policy, wrapped key: all as it was");
    assert_eq!(world.serving("old.shop.example").len(), 1);
    // A repeated request does not restore the newer certificate.
    assert_eq!(world.undo(&id).await.code(), "not-found");
    assert!(world.record::<Undo>(&undo).await.is_none() && world.copies() == 0);
    let message = std::fs::read_to_string(world.audit_file()).unwrap();
    assert!(message.contains("undo replacement"), "{message}");
}

#[tokio::test]
async fn a_compromised_key_is_never_restored() {
    let world = World::new().await;
    let id = world.stored(&upload(&[NAME])).await;
    world.replace(&id, &upload(&[NAME])).await;
    assert_eq!(world.copies(), 1);
    // The certificate before the compromised one may have the same key.
    let mut body = upload(&[NAME]);
    body["compromised"] = true.into();
    assert_eq!(world.replace(&id, &body).await["undo_until_ms"], Value::Null);
    assert_eq!((world.undo(&id).await.code().as_str(), world.copies()), ("not-found", 0));
    let same = world.shop("PUT", &format!("certificates/{id}"), &body).await;
    assert_eq!((same.code().as_str(), &same.json()["pointer"]), ("invalid-field", &json!("/compromised")));
    let new = world.shop("POST", "certificates", &body).await;
    assert_eq!(new.code(), "unknown-field", "a new certificate replaces none");
}

#[tokio::test]
async fn a_key_that_a_lost_machine_could_open_does_not_come_back() {
    let world = World::new().await;
    world.unseal().await;
    let under = |name: &str, policy: &str| {
        let mut body = upload(&[name]);
        body["policy"] = policy.into();
        body
    };
    let [open, closed] = [
        world.stored(&under(NAME, "region: EU")).await,
        world.stored(&under("de.shop.example", "region: EU and (not country: FR)")).await,
    ];
    world.replace(&open, &upload(&[NAME])).await;
    world.replace(&closed, &upload(&["de.shop.example"])).await;
    // A machine in France is lost.
    let next = rotate(&world).await;
    switch(&world, next).await;
    assert_eq!(world.undo(&open).await.code(), "not-found", "at once");
    wrap_all(&world).await;
    assert_eq!(world.undo(&open).await.code(), "not-found", "although its policy has a new key by now");
    assert_eq!((world.api.uploads.end_copies().await.unwrap(), world.copies()), (1, 1));
    assert_eq!(world.undo(&closed).await.status, 200, "the machine could not open it");
    // The present key may be known as well; the next one is not.
    assert_eq!(world.replace(&open, &upload(&[NAME])).await["undo_until_ms"], Value::Null);
    assert!(world.replace(&open, &upload(&[NAME])).await["undo_until_ms"].is_u64());
}

#[tokio::test]
async fn a_certificate_that_comes_back_is_under_the_restriction_that_came_meanwhile() {
    let world = World::new().await;
    world.unseal().await;
    let id = world.stored(&upload(&[NAME])).await;
    world.replace(&id, &upload(&[NAME])).await;
    restrictions(&world).set("test", "not country: FR", false, false).await.unwrap();
    wrap_all(&world).await;
    assert_eq!(world.undo(&id).await.status, 200);
    let record_index = world.api.uploads.publisher.record_index().read();
    assert!(pending(&record_index).is_none(), "it waits for another wrapping");
}

#[tokio::test]
async fn machines_excluded_by_the_new_policy_can_open_no_remaining_copy() {
    let world = World::new().await;
    let mut wide = upload(&[NAME]);
    wide["policy"] = "region: EU".into();
    let id = world.stored(&wide).await;
    let mut narrow = upload(&[NAME]);
    narrow["policy"] = "region: EU and (not country: FR)".into();
    assert_eq!(world.replace(&id, &narrow).await["undo_until_ms"], Value::Null);
    assert_eq!(world.copies(), 0);
    // In the other direction, no additional machine can open the old key.
    assert!(world.replace(&id, &wide).await["undo_until_ms"].is_u64());
    let undone = world.undo(&id).await.json();
    assert_eq!(undone["policy"], narrow["policy"]);
}

#[tokio::test]
async fn a_copy_ends_after_a_week_on_expiry_or_with_its_certificate() {
    let world = World::new().await;
    let ids = [world.stored(&upload(&[NAME])).await, world.stored(&upload_until("a.shop.example", 3)).await];
    let wrapped: Cert = world.record(&keys(&ids[0]).0).await.unwrap();
    let until = |days: u64| json!((NOW_S + days * DAY_S) * 1000);
    assert_eq!(world.replace(&ids[0], &upload(&[NAME])).await["undo_until_ms"], until(7));
    assert_eq!(world.replace(&ids[1], &upload(&["a.shop.example"])).await["undo_until_ms"], until(3));
    let ahead = |days: u64| world.clock.ahead_ms.store(days * DAY_S * 1000 + 1, Ordering::Relaxed);
    let uploads = &world.api.uploads;
    assert_eq!(uploads.end_copies().await.unwrap(), 0);
    ahead(3);
    assert_eq!(world.undo(&ids[1]).await.code(), "not-found", "it has expired");
    assert_eq!((uploads.end_copies().await.unwrap(), world.copies()), (1, 1));
    ahead(7);
    assert_eq!(
        (world.undo(&ids[0]).await.code().as_str(), &world.show(&ids[0]).await["undo_until_ms"]),
        ("not-found", &Value::Null)
    );
    ahead(0);
    assert_eq!(world.shop("DELETE", &format!("certificates/{}", ids[0]), &json!({})).await.status, 200);
    assert_eq!(world.copies(), 0);
    let store = world.store.0.lock();
    let holds = |record: &[u8]| record.windows(wrapped.wrapped_key.len()).any(|part| part == wrapped.wrapped_key);
    assert!(!store.records.values().any(|(record, _)| holds(record)), "the old key is in the store still");
}

#[tokio::test]
async fn copies_per_zone_are_bounded() {
    let world = World::new().await;
    let limits = json!({ "limits": { "keys_max": 20 } }).to_string();
    assert_eq!(world.call("PATCH", "/v1/zones/shop", Who::Operator, limits).await.status, 200);
    let mut ids = Vec::new();
    for n in 0..=ZONE_UNDO_MIN {
        let (name, key) = (format!("n{n}.shop.example"), new_key());
        let body =
            || json!({ "certificate": certificate_for(&[&name], &key, |_| ()), "private_key": key.serialize_pem() });
        ids.push(world.stored(&body()).await);
        world.clock.ahead_ms.fetch_add(1000, Ordering::Relaxed);
        world.replace(&ids[ids.len() - 1], &body()).await;
    }
    assert_eq!(world.copies(), ZONE_UNDO_MIN as usize);
    assert_eq!(world.undo(&ids[0]).await.code(), "not-found", "the oldest made room");
    assert_eq!(world.undo(&ids[1]).await.status, 200);
    assert_eq!(world.undo(&ids[ids.len() - 1]).await.status, 200);
}

#[tokio::test]
async fn undoing_a_renewal_for_the_same_key_forgets_no_policy_that_the_key_had() {
    let (world, key) = (World::new().await, new_key());
    let body = |policy: &str| {
        let certificate = certificate_for(&[NAME], &key, |_| ());
        let (private_key, acknowledge) = (key.serialize_pem(), ["few-holders"]);
        json!({ "certificate": certificate, "private_key": private_key, "policy": policy, "acknowledge": acknowledge })
    };
    let id = world.stored(&body("country: DE")).await;
    let (cert, _) = keys(&id);
    world.replace(&id, &body("country: DE or country: NL")).await;
    let wider = world.record::<Cert>(&cert).await.unwrap().policy;
    assert_eq!(world.undo(&id).await.status, 200);
    let back: Cert = world.record(&cert).await.unwrap();
    assert!(back.policy != wider && back.earlier == [wider], "{:?}", back.earlier);
}
