//! Clients of the Keyless listener: added, listed and removed; their zones; a restore.

use std::sync::atomic::Ordering;

use cinnabar_authority_api::CertId;
use serde_json::{Value, json};

use super::world::{Answered, NOW_S, Who, World, at, certificate};
use crate::restore::actions::Actions;

fn new_client() -> Value {
    json!({ "name": "legacy", "certificate": certificate(&[], |_| {}).0, "zones": ["other"], "data_centers": ["fra"] })
}

async fn add(world: &World, body: &Value) -> Answered {
    world.call("POST", "/v1/clients", Who::Operator, body.to_string()).await
}

#[tokio::test]
async fn a_client_is_listed_and_keeps_its_zone_until_it_is_removed() {
    let (world, body) = (World::new().await, new_client());
    let added = add(&world, &body).await;
    assert_eq!(added.status, 201, "{added:?}");
    let list = async || world.call("GET", "/v1/clients", Who::Operator, "").await.json()["clients"].clone();
    assert_eq!(list().await, json!([added.json()]));
    assert_eq!(add(&world, &body).await.code(), "conflict");
    let remove_zone = async || world.call("DELETE", "/v1/zones/other", Who::Operator, "").await;
    assert_eq!(remove_zone().await.code(), "zone-in-use", "the next owner of the name would inherit the client");
    let remove = async || world.call("DELETE", added.header("location"), Who::Operator, "").await.status;
    assert_eq!((remove().await, remove().await, list().await), (200, 404, json!([])));
    assert_eq!(remove_zone().await.status, 200);
}

#[tokio::test]
async fn a_wrong_client_is_refused_and_the_field_named() {
    let world = World::new().await;
    let before = world.touched();
    let (expired, key) = certificate(&[], |params| params.not_after = at(NOW_S - 1));
    for (field, value) in [
        ("name", json!("Legacy")),
        ("zones", json!([])),
        ("zones", json!(["shop", "nothing"])),
        ("data_centers", json!([])),
        ("data_centers", json!(["moon"])),
        ("certificate", json!(expired)),
        ("certificate", json!(key)),
        ("certificate", json!("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")),
    ] {
        let mut body = new_client();
        body[field] = value;
        let refused = add(&world, &body).await;
        assert!((400..500).contains(&refused.status) && refused.text.contains(&format!("/{field}\"")), "{refused:?}");
    }
    assert_eq!(world.touched(), before);
}

#[tokio::test]
async fn a_restore_finds_the_clients_that_were_removed_after_the_backup() {
    let (world, backup, body) = (World::new().await, World::new().await, new_client());
    let added = add(&world, &body).await;
    let id: CertId = added.json()["id"].as_str().unwrap().parse().unwrap();
    add(&backup, &body).await;
    let removed = |store: &World| {
        let actions = Actions::read(&world.audit_file(), 0).unwrap();
        actions.removed_clients(&store.api.uploads.publisher.record_index().read())
    };
    assert_eq!(removed(&backup), []);
    world.clock.ahead_ms.store(3_600_000, Ordering::Relaxed);
    assert_eq!(world.call("DELETE", added.header("location"), Who::Operator, "").await.status, 200);
    world.clock.ahead_ms.store(7_200_000, Ordering::Relaxed);
    assert_eq!(add(&world, &body).await.status, 201);
    assert_eq!((removed(&backup), removed(&world)), (vec![id], vec![]), "the old record may name other zones");
}
