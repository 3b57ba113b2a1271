//! The calls of customers' tools (docs/sdks.md): those of the Terraform provider, written from its schema in version
//! 5.21, and those of the Go example, recorded by `scripts/record-go-sdk`.

use serde_json::{Value, json};

use super::world::{Who, World, upload};
use crate::digest::sha256;

const PATH: &str = "/client/v4/zones/shop/custom_certificates";
/// Attributes that the provider reads back and compares with its configuration.
const REFRESHED: [&str; 3] = ["bundle_method", "geo_restrictions", "custom_csr_id"];

async fn call(world: &World, method: &str, path: &str, body: &Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    world.call(method, path, Who::Token(&world.shop), body).await.json()
}

/// A resource as the provider sends it: with the defaults of its schema.
fn resource(base: &Value, attributes: &Value) -> Value {
    let mut resource = json!({ "type": "legacy_custom", "bundle_method": "ubiquitous" });
    for fields in [base, attributes] {
        resource.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    }
    resource
}

/// The provider's update: only changed attributes, and `null` for removed ones.
fn patch(before: &Value, after: &Value) -> Value {
    let names = [before, after].into_iter().flat_map(|resource| resource.as_object().unwrap().keys());
    names.filter(|name| before[*name] != after[*name]).map(|name| (name.clone(), after[name].clone())).collect()
}

/// Creates a resource; returns its address.
async fn create(world: &World, resource: &Value) -> String {
    let made = call(world, "POST", PATH, resource).await;
    format!("{PATH}/{}", made["result"]["id"].as_str().unwrap_or_else(|| panic!("{made}")))
}

async fn assert_no_change_is_planned(world: &World, path: &str, resource: &Value) {
    let found = call(world, "GET", path, &Value::Null).await["result"].take();
    for name in REFRESHED {
        assert_eq!(found[name], resource[name], "{name}");
    }
    assert_eq!(found["priority"], 0, "the default of the schema");
}

#[tokio::test]
async fn terraform_plans_no_change_after_it_has_applied() {
    let world = World::new().await;
    let (label, policy) = (json!({ "geo_restrictions": { "label": "eu" } }), json!({ "policy": "region: EU" }));
    let force = json!({ "bundle_method": "force", "type": "sni_custom", "deploy": "production" });
    for (first, second) in [(&force, &json!({ "type": "sni_custom" })), (&label, &policy), (&policy, &label)] {
        let base = upload(&["www.shop.example"]);
        let (first, second) = (resource(&base, first), resource(&base, second));
        let path = create(&world, &first).await;
        assert_no_change_is_planned(&world, &path, &first).await;
        let updated = call(&world, "PATCH", &path, &patch(&first, &second)).await;
        assert_eq!(format!("{PATH}/{}", updated["result"]["id"].as_str().unwrap_or_default()), path, "{updated}");
        assert_no_change_is_planned(&world, &path, &second).await;
        assert_eq!(call(&world, "DELETE", &path, &Value::Null).await["success"], true);
        assert_eq!(world.call("GET", &path, Who::Token(&world.shop), "").await.status, 404);
    }
}

#[tokio::test]
async fn terraform_changes_a_policy_by_a_replacement_without_a_gap() {
    let world = World::new().await;
    let us_or_eu = json!({ "policy": "country: US or region: EU" });
    let label = json!({ "geo_restrictions": { "label": "eu" } });
    let all = json!({ "policy": "" });
    for (first, second) in [(&us_or_eu, &label), (&all, &us_or_eu), (&all, &label)] {
        let base = upload(&["www.shop.example"]);
        let (first, second) = (resource(&base, first), resource(&base, second));
        let old = create(&world, &first).await;
        let before = world.touched();
        let refused = call(&world, "PATCH", &old, &patch(&first, &second)).await["errors"][0].take();
        assert_eq!(refused["code"], 80_022, "{refused}");
        assert!(refused["message"].as_str().unwrap().contains("terraform apply -replace="), "{refused}");
        assert_eq!(world.touched(), before);
        // With `create_before_destroy`. A repeated request stores no third certificate.
        let new = create(&world, &second).await;
        for again in [&first, &second] {
            assert_eq!(call(&world, "POST", PATH, again).await["errors"][0]["code"], 1220);
        }
        assert_eq!(call(&world, "DELETE", &old, &Value::Null).await["success"], true);
        assert_no_change_is_planned(&world, &new, &second).await;
        let served =
            world.api.uploads.publisher.record_index().read().names().of(&"www.shop.example".parse().unwrap()).len();
        assert_eq!(served, 1);
        call(&world, "DELETE", &new, &Value::Null).await;
    }
}

#[tokio::test]
async fn a_stored_key_gets_no_second_policy_silently() {
    let world = World::new().await;
    let base = upload(&["www.shop.example"]);
    let narrow = resource(&base, &json!({ "policy": "region: EU" }));
    let (old, before) = (create(&world, &narrow).await, world.touched().0);
    for forgotten in [json!({}), json!({ "policy": null })] {
        let refused = call(&world, "POST", PATH, &resource(&base, &forgotten)).await["errors"][0].take();
        assert_eq!(refused["code"], 1220, "{refused}");
        assert!(refused["message"].as_str().unwrap().contains("PATCH to that id"), "{refused}");
    }
    let removed = call(&world, "PATCH", &old, &json!({ "policy": null })).await;
    assert_eq!(removed["errors"][0]["code"], 80_022, "{removed}");
    let wide = call(&world, "POST", PATH, &resource(&base, &json!({ "policy": "" }))).await;
    assert_eq!(wide["errors"][0]["code"], 80_037, "{wide}");
    assert_eq!(world.store.touched().1, before);

    // Another certificate for the same name is not mentioned.
    create(&world, &upload(&["www.shop.example"])).await;
    let narrower = json!({ "policy": "region: EU and not country: FR" });
    let made = call(&world, "POST", PATH, &resource(&base, &narrower)).await;
    let twice: Vec<&Value> = made["messages"].as_array().unwrap().iter().filter(|one| one["code"] == 80_102).collect();
    let expected = format!("{}, under `region: EU`", old.rsplit('/').next().unwrap());
    assert!(matches!(twice[..], [one] if one["message"].as_str().unwrap().contains(&expected)), "{made}");
}

/// A value with the names of types in place of its contents. Warnings are left out: they depend on the data centers.
fn shape(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(name, _)| *name != "messages");
            fields.map(|(name, value)| (name.clone(), shape(value))).collect()
        }
        Value::Array(items) => items.iter().take(1).map(shape).collect(),
        Value::String(_) => "string".into(),
        Value::Number(_) => "number".into(),
        Value::Bool(_) | Value::Null => value.clone(),
    }
}

#[tokio::test]
async fn the_recorded_calls_of_the_go_example_get_the_answers_that_its_sdk_accepted() {
    let recording: Value = include_str!("../../../testdata/go-sdk.json").parse().unwrap();
    let page = include_str!("../../../../docs/sdks.md");
    let example = page.split_once("```go\n").unwrap().1.split_once("```").unwrap().0;
    assert_eq!(recording["example_sha256"], hex::encode(sha256(example.as_bytes())), "run scripts/record-go-sdk");
    let (world, files, mut id) = (World::new().await, upload(&["www.shop.example"]), String::new());
    let calls = recording["calls"].as_array().unwrap();
    assert_eq!(calls.len(), 4);
    for recorded in calls {
        let mut body = recorded["body"].clone();
        for name in ["certificate", "private_key"] {
            if let Some(field) = body.get_mut(name) {
                *field = files[name].clone();
            }
        }
        let path = recorded["path"].as_str().unwrap().replace("{id}", &id);
        let answer = call(&world, recorded["method"].as_str().unwrap(), &path, &body).await;
        assert_eq!(shape(&answer), recorded["answer"], "{answer}");
        id = answer["result"]["id"].as_str().map_or(id, str::to_owned);
    }
}
