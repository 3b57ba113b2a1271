//! Tests of keys that were deleted or replaced: they stay on the list of exposed keys, and their zone sees them.

use cinnabar_authority_api::Generation;
use cinnabar_authority_api::records::{FormerKey, Issued, Machine, Revoked};
use rcgen::KeyPair;
use serde_json::{Value, json};

use super::requests::{get, pass, requested};
use super::world::{DAY_S, NOW_S, Who, World, certificate_for, new_key};
use super::wrapping::{put, rotate, switch, wrap_all};
use crate::limits::ZONE_FORMER_MIN;
use crate::problem::Problem;
use crate::records::former::keep;
use crate::records::publisher::Plan;
use crate::restore::actions::Actions;

const FRANCE: &str = "country: FR";
const USA: &str = "country: US";

fn body(name: &str, key: &KeyPair, policy: &str) -> Value {
    let (certificate, private_key) = (certificate_for(&[name], key, |_| ()), key.serialize_pem());
    json!({ "certificate": certificate, "private_key": private_key, "policy": policy, "acknowledge": ["few-holders"] })
}

async fn done(world: &World, method: &str, path: &str, body: &Value) -> Value {
    let answer = world.shop(method, path, body).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.json()
}

async fn delete(world: &World, id: &str) -> Value {
    done(world, "DELETE", &format!("certificates/{id}"), &json!({})).await
}

/// Revokes the machine in France.
pub async fn revoke(world: &World) {
    put(world, Revoked { id: "par-1".parse().unwrap(), at_ms: NOW_S * 1000, reason: "stolen".to_owned() }).await;
}

/// The default list of exposed keys.
async fn listed(world: &World) -> Vec<Value> {
    let answer = world.call("GET", "/v1/exposed_keys", Who::Operator, "").await;
    answer.json()["keys"].as_array().unwrap().clone()
}

#[tokio::test]
async fn deleted_replaced_and_undone_certificates_stay_exposed_with_their_serials() {
    let world = World::new().await;
    let fresh = |name: &str| body(name, &new_key(), FRANCE);
    delete(&world, &world.stored(&fresh("deleted.shop.example")).await).await;
    delete(&world, &world.stored(&body("safe.shop.example", &new_key(), USA)).await).await;
    let path = format!("certificates/{}", world.stored(&fresh("first.shop.example")).await);
    for name in ["second.shop.example", "undone.shop.example"] {
        done(&world, "PUT", &path, &fresh(name)).await;
    }
    done(&world, "POST", &format!("{path}/undo"), &json!({})).await;
    assert!(listed(&world).await.is_empty());
    revoke(&world).await;

    let mut found = Vec::new();
    for key in listed(&world).await {
        assert!(key["serial"].as_str().unwrap().len() > 1 && key["issuer"] == "leaf", "{key}");
        assert_eq!(key["not_after"], NOW_S + 90 * DAY_S);
        found.push(format!("{} {}", key["kind"].as_str().unwrap(), key["hostnames"][0].as_str().unwrap()));
    }
    found.sort();
    let former = ["deleted", "first", "undone"].map(|name| format!("former-certificate {name}.shop.example"));
    assert_eq!((found[0].as_str(), &found[1..]), ("certificate second.shop.example", &former[..]));
}

#[tokio::test]
async fn a_deleted_key_that_is_stored_again_is_still_exposed_and_only_its_zone_learns_it() {
    let (world, key) = (World::new().await, new_key());
    delete(&world, &world.stored(&body("old.shop.example", &key, FRANCE)).await).await;
    let secret = |policy: &str| json!({ "secret": "c2VjcmV0", "policy": policy, "acknowledge": ["few-holders"] });
    done(&world, "PUT", "secrets/api", &secret(FRANCE)).await;
    done(&world, "DELETE", "secrets/api", &json!({})).await;
    revoke(&world).await;
    done(&world, "PUT", "secrets/api", &secret(USA)).await;
    let again = world.stored(&body("again.shop.example", &key, USA)).await;
    let new = world.stored(&body("new.shop.example", &new_key(), USA)).await;
    assert_eq!(get(&world, &format!("certificates/{again}")).await["exposed"], true);
    assert_eq!(get(&world, &format!("certificates/{new}")).await["exposed"], false);
    assert_eq!(get(&world, "secrets/api").await["exposed"], true);
    let former = get(&world, "former_certificates").await;
    assert_eq!((&former["total"], &former["certificates"][0]["exposed"]), (&json!(1), &json!(true)));

    let (other, same_key) = (Who::Token(&world.other), body("www.other.example", &key, USA).to_string());
    assert_eq!(world.call("POST", "/v1/zones/other/certificates", other, same_key).await.json()["exposed"], false);
    assert_eq!(world.call("GET", "/v1/zones/other/former_certificates", other, "").await.json()["total"], 0);
    assert_ne!(world.call("GET", "/v1/zones/shop/former_certificates", other, "").await.status, 200);
}

#[tokio::test]
async fn deleted_secrets_and_the_keys_of_deleted_requests_stay_exposed() {
    let world = World::new().await;
    let (_, id) = requested(&world, json!({ "hostnames": ["www.shop.example"] })).await;
    done(&world, "DELETE", &format!("requests/{id}"), &json!({})).await;
    requested(&world, json!({ "hostnames": ["waiting.shop.example"] })).await;
    done(&world, "PUT", "secrets/api", &json!({ "secret": "c2VjcmV0" })).await;
    done(&world, "DELETE", "secrets/api", &json!({})).await;
    revoke(&world).await;
    let mut kinds: Vec<String> = listed(&world).await.iter().map(|key| key["kind"].as_str().unwrap().into()).collect();
    kinds.sort();
    assert_eq!(kinds, ["former-request", "former-secret", "request"]);
}

#[tokio::test]
async fn deleting_and_narrowing_say_when_the_key_is_gone_and_count_revoked_and_later_machines() {
    let (world, key) = (World::new().await, new_key());
    let wide = "country: FR or country: US";
    let narrowed = format!("certificates/{}", world.stored(&body("a.shop.example", &key, wide)).await);
    let deleted = world.stored(&body("b.shop.example", &new_key(), wide)).await;
    revoke(&world).await;
    let answers =
        [done(&world, "PUT", &narrowed, &body("a.shop.example", &key, USA)).await, delete(&world, &deleted).await];
    for answer in answers {
        assert_eq!(answer["before"]["could_open"], json!(["iad", "par"]));
        let until = &answer["before"]["readable_until"];
        let day = &until["rotation_due_on"].as_str().unwrap()[..10];
        let message = until["message"].as_str().unwrap();
        assert!(message.contains(&format!("unreadable after the next rotation, due on {day}")), "{message}");
    }

    // A machine joins while the old bytes are still readable, and another one in the next generation.
    let id = "par-1".parse().unwrap();
    let french = world.api.uploads.publisher.record_index().read().machines()[&id].record(&id);
    for (name, generation) in [("mrs", Generation::FIRST), ("lys", Generation(2.try_into().unwrap()))] {
        let issued = vec![Issued { generation, ..french.issued[0].clone() }];
        let (id, data_center) = (format!("{name}-1").parse().unwrap(), name.parse().unwrap());
        put(&world, Machine { id, data_center, issued, ..french.clone() }).await;
    }
    let former = get(&world, "former_certificates").await;
    for shown in [&former["certificates"][0], &get(&world, &narrowed).await] {
        assert_eq!(shown["before"]["could_open"], json!(["iad", "mrs", "par"]), "{shown}");
    }
}

#[tokio::test]
async fn a_former_certificate_has_the_history_of_its_key_pair_and_is_not_gone_while_that_is_stored() {
    let (world, key) = (World::new().await, new_key());
    delete(&world, &world.stored(&body("a.shop.example", &key, USA)).await).await;
    let again = world.stored(&body("b.shop.example", &key, FRANCE)).await;
    let page = get(&world, "former_certificates").await;
    let (former, until) = (&page["certificates"][0], &page["certificates"][0]["before"]["readable_until"]);
    assert_eq!((&former["stored_as"], &former["before"]["could_open"]), (&json!(again), &json!(["iad", "par"])));
    assert!(until["rotation_due_on"].is_null() && until["message"].as_str().unwrap().contains(&again), "{until}");
    delete(&world, &again).await;
    for former in get(&world, "former_certificates").await["certificates"].as_array().unwrap() {
        assert_eq!((&former["stored_as"], &former["before"]["could_open"]), (&Value::Null, &json!(["iad", "par"])));
    }
}

#[tokio::test]
async fn a_deployment_that_narrows_and_the_compatible_api_say_when_the_key_is_gone() {
    let (world, key) = (World::new().await, new_key());
    let id = world.stored(&body("a.shop.example", &key, "country: FR or country: US")).await;
    let deployed = done(&world, "POST", "certificates:deploy", &body("a.shop.example", &key, USA)).await;
    assert_eq!(deployed["before"]["could_open"], json!(["iad", "par"]));
    let path = format!("/client/v4/zones/shop/custom_certificates/{id}");
    let deleted = world.call("DELETE", &path, Who::Token(&world.shop), "").await;
    assert!(deleted.text.contains("unreadable after the next rotation"), "{deleted:?}");
}

#[tokio::test]
async fn a_key_that_was_wrapped_for_the_new_generation_outlasts_the_rotation_under_way() {
    let world = World::new().await;
    world.unseal().await;
    let early = world.stored(&body("a.shop.example", &new_key(), USA)).await;
    let late = world.stored(&body("b.shop.example", &new_key(), USA)).await;
    let next = rotate(&world).await;
    let answer = delete(&world, &early).await.to_string();
    assert!(answer.contains("when the rotation under way has ended"), "{answer}");
    switch(&world, next).await;
    wrap_all(&world).await;
    let answer = delete(&world, &late).await.to_string();
    assert!(answer.contains("after the rotation that follows the one under way, due on"), "{answer}");
}

#[tokio::test]
async fn the_limit_refuses_no_deletion_and_slots_of_expired_records_are_used_again() {
    let world = World::new().await;
    let (uploads, fresh) = (&world.api.uploads, || body("www.shop.example", &new_key(), USA));
    let ids = [world.stored(&fresh()).await, world.stored(&fresh()).await];
    delete(&world, &ids[0]).await;
    let limits = json!({ "limits": { "keys_max": 10 } }).to_string();
    assert_eq!(world.call("PATCH", "/v1/zones/shop", Who::Operator, limits).await.status, 200);
    let filled = uploads.publisher.transact(|record_index| {
        let (mut plan, first) = (Plan::new(), record_index.former().all().values().next().unwrap());
        for n in 1..ZONE_FORMER_MIN {
            let subject = FormerKey::Secret(format!("s{n}").parse().unwrap());
            keep(record_index, &mut plan, &first.zone, subject, first.history.clone(), NOW_S * 1000);
        }
        Ok::<_, Problem>((plan, ()))
    });
    filled.await.unwrap();
    for query in ["", "?dry_run=true"] {
        assert_eq!(world.shop("POST", &format!("certificates{query}"), &fresh()).await.code(), "quota");
        assert_eq!(world.shop("PUT", &format!("certificates/{}{query}", ids[1]), &fresh()).await.code(), "quota");
    }
    delete(&world, &ids[1]).await;

    pass(&world, 90 * DAY_S * 1000);
    assert_eq!(uploads.end_former().await.unwrap(), 0, "they are valid for one more second");
    pass(&world, 1000);
    assert_eq!(uploads.end_former().await.unwrap(), 2);
    let slots = || world.store.0.lock().records.keys().filter(|key| key.starts_with(b"former/")).count();
    let before = slots();
    done(&world, "PUT", "secrets/api", &json!({ "secret": "c2VjcmV0" })).await;
    done(&world, "DELETE", "secrets/api", &json!({})).await;
    assert_eq!(slots(), before);
}

#[tokio::test]
async fn the_next_owner_of_a_zone_id_sees_no_former_certificate_and_operators_still_do() {
    let world = World::new().await;
    delete(&world, &world.stored(&body("www.shop.example", &new_key(), FRANCE)).await).await;
    revoke(&world).await;
    world.api.zones.remove("test", &"shop".parse().unwrap()).await.unwrap();
    let zone = json!({ "id": "shop", "domains": ["next.example"] }).to_string();
    assert_eq!(world.call("POST", "/v1/zones", Who::Operator, zone).await.status, 201);
    let theirs = world.call("GET", "/v1/zones/shop/former_certificates", Who::Operator, "").await.json();
    assert_eq!((&theirs["total"], listed(&world).await.len()), (&json!(0), 1));
}

#[tokio::test]
async fn a_restore_keeps_the_certificates_after_its_backup_on_the_list() {
    let (world, backup) = (World::new().await, World::new().await);
    for (name, policy) in [("fr.shop.example", FRANCE), ("us.shop.example", USA)] {
        world.stored(&body(name, &new_key(), policy)).await;
    }
    let safe = backup.stored(&body("old.shop.example", &new_key(), USA)).await;
    let actions = Actions::read(&world.audit_file(), 0).unwrap();
    for action in &actions.stored {
        let written = backup.api.uploads.publisher.transact(|record_index| {
            let mut plan = Plan::new();
            crate::restore::former::plan(record_index, &mut plan, &actions, action);
            Ok::<_, Problem>((plan, ()))
        });
        written.await.unwrap();
    }
    assert!(listed(&backup).await.is_empty(), "nothing is lost yet");
    revoke(&world).await;
    revoke(&backup).await;
    let mut expected = listed(&world).await;
    expected[0]["kind"] = "former-certificate".into();
    assert_eq!(listed(&backup).await, expected, "{safe} and the other American key are not exposed");
}

#[tokio::test]
async fn a_new_key_pair_leaves_a_key_behind_and_a_wider_policy_does_not() {
    let (world, key, wide) = (World::new().await, new_key(), "country: FR or country: US");
    let path = format!("certificates/{}", world.stored(&body("a.shop.example", &key, USA)).await);
    assert!(done(&world, "PUT", &path, &body("a.shop.example", &key, wide)).await["before"].is_null());
    assert!(get(&world, &path).await["before"].is_null());
    let replaced = done(&world, "PUT", &path, &body("a.shop.example", &new_key(), wide)).await;
    assert_eq!(replaced["before"]["could_open"], json!(["iad", "par"]));
    assert!(replaced["before"]["note"].as_str().unwrap().contains("the old key"), "{replaced}");
    for (policy, is_narrowed) in [(USA, false), (wide, false), (FRANCE, true)] {
        let secret = json!({ "secret": "c2VjcmV0", "policy": policy, "acknowledge": ["few-holders"] });
        assert_eq!(done(&world, "PUT", "secrets/api", &secret).await["before"].is_object(), is_narrowed, "{policy}");
    }
}

#[tokio::test]
async fn a_dry_run_counts_the_keys_of_its_zone() {
    let (world, fresh) = (World::new().await, || body("www.shop.example", &new_key(), USA));
    world.stored(&fresh()).await;
    let limits = json!({ "limits": { "keys_max": 1 } }).to_string();
    assert_eq!(world.call("PATCH", "/v1/zones/shop", Who::Operator, limits).await.status, 200);
    assert_eq!(world.shop("POST", "certificates?dry_run=true", &fresh()).await.code(), "quota");
}
