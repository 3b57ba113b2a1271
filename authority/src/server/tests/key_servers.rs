//! Tests of certificates whose key stays on a key server: the records, the rejections, and changes in both directions.

use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::KeyServer;
use serde_json::{Value, json};

use super::world::{Who, World, certificate, certificate_for, new_key, upload};

const NAME: &str = "www.shop.example";

/// The same upload, with a key server in place of its key.
pub(super) fn at_home(mut body: Value) -> Value {
    let (client, key) = certificate(&[], |_| ());
    body["private_key"] = Value::Null;
    body["key_servers"] = json!(["keys.shop.example:2407", "[2001:db8::1]:2407"]);
    body["key_server_ca"] = certificate(&["keys.shop.example"], |_| ()).0.into();
    (body["client_certificate"], body["client_key"]) = (client.into(), key.into());
    body
}

async fn record(world: &World, id: &str) -> Option<KeyServer> {
    let key = RecordKey::KeyServer("shop".parse().unwrap(), id.parse().unwrap());
    world.api.uploads.publisher.read::<KeyServer>(&key).await.unwrap()?.into_content()
}

#[tokio::test]
async fn a_key_moves_to_a_key_server_and_back_and_no_copy_stays() {
    let world = World::new().await;
    let id = world.stored(&upload(&[NAME])).await;
    let (path, none, stored) = (format!("certificates/{id}"), json!({}), upload(&[NAME]));
    assert!(world.shop("PUT", &path, &stored).await.json()["undo_until_ms"].is_u64());

    let home = at_home(stored.clone());
    let moved = world.shop("PUT", &path, &home).await.json();
    assert_eq!((&moved["key_servers"], &moved["undo_until_ms"]), (&home["key_servers"], &Value::Null), "{moved}");
    assert_eq!(world.shop("POST", &format!("{path}/undo"), &none).await.code(), "not-found");
    let changed = world.shop("PUT", &path, &json!({ "served_by": "country: DE" })).await.json();
    assert_eq!(changed["key_servers"], home["key_servers"], "absent fields keep their values");
    assert_eq!(world.shop("GET", &path, &none).await.json()["key_servers"], home["key_servers"]);

    let hook = world.shop("POST", "certificates:deploy", &upload(&[NAME])).await;
    assert_eq!(hook.code(), "invalid-field", "a renewal hook must not store the key");
    let renewed = world.shop("POST", "certificates:deploy", &at_home(upload(&[NAME]))).await.json();
    assert_eq!((&renewed["outcome"], &renewed["id"]), (&json!("replaced"), &json!(id)));

    let back = world.shop("PUT", &path, &stored).await.json();
    assert_eq!((&back["id"], &back["key_servers"], &back["undo_until_ms"]), (&json!(id), &Value::Null, &Value::Null));
    assert_eq!(record(&world, &id).await, None);

    let other = world.stored(&at_home(upload(&["api.shop.example"]))).await;
    assert!(record(&world, &other).await.is_some());
    assert_eq!(world.shop("DELETE", &format!("certificates/{other}"), &none).await.status, 200);
    assert_eq!(record(&world, &other).await, None);
}

#[tokio::test]
async fn a_hook_does_not_store_the_key_of_a_key_server_for_other_names() {
    let (world, key) = (World::new().await, new_key());
    let body =
        |name| json!({ "certificate": certificate_for(&[name], &key, |_| ()), "private_key": key.serialize_pem() });
    world.stored(&at_home(body(NAME))).await;
    let hook = world.shop("POST", "certificates:deploy", &body("api.shop.example")).await;
    assert_eq!(hook.code(), "invalid-field");
}

#[tokio::test]
async fn a_registration_needs_the_names_and_the_client_key() {
    let world = World::new().await;
    let site = upload(&[NAME]);
    let before = world.touched();
    let five: Vec<String> = (1..=5).map(|port| format!("keys.example:{port}")).collect();
    for (change, pointer) in [
        // Another customer's certificate, and another customer's client certificate: both are public.
        (json!({ "certificate": upload(&["www.bank.example"])["certificate"] }), "/certificate"),
        (json!({ "client_certificate": certificate(&[], |_| ()).0 }), "/client_key"),
        (json!({ "client_key": null }), "/client_key"),
        (json!({ "client_certificate": site["certificate"], "client_key": site["private_key"] }), "/client_key"),
        (json!({ "private_key": site["private_key"] }), "/private_key"),
        (json!({ "key_server_ca": "none" }), "/key_server_ca"),
        (json!({ "key_servers": five }), "/key_servers"),
        (json!({ "key_servers": ["keys.example"] }), "/key_servers/0"),
        (json!({ "key_servers": ["::1:2407"] }), "/key_servers/0"),
        (json!({ "key_servers": ["192.0.2.1:2407", "192.0.2.1:2407"] }), "/key_servers/1"),
    ] {
        let mut body = at_home(site.clone());
        body.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        let refused = world.shop("POST", "certificates", &body).await;
        assert_eq!(refused.json()["pointer"], pointer, "{refused:?}");
    }
    assert_eq!(world.touched(), before);
}

#[tokio::test]
async fn a_registration_with_a_foreign_public_key_does_not_list_its_owner_as_exposed() {
    let (world, key) = (World::new().await, new_key());
    let mut own = json!({ "certificate": certificate_for(&[NAME], &key, |_| ()), "private_key": key.serialize_pem() });
    (own["policy"], own["acknowledge"]) = ("country: US".into(), json!(["few-holders"]));
    world.stored(&own).await;
    let mut foreign = at_home(json!({ "certificate": certificate_for(&["other.example"], &key, |_| ()) }));
    foreign["acknowledge"] = json!(["few-holders"]);
    let path = "/v1/zones/other/certificates";
    assert_eq!(world.call("POST", path, Who::Token(&world.other), foreign.to_string()).await.status, 201);
    let exposed = world.call("GET", "/v1/exposed_keys?machines=fra-1", Who::Operator, "").await.json();
    assert_eq!((&exposed["total"], &exposed["keys"][0]["zone"]), (&json!(1), &json!("other")), "{exposed}");
}
