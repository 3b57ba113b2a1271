//! Tests of key pairs that the authority makes: completion, rejections, limits, and what happens to them while they
//! wait.

use std::sync::atomic::Ordering;

use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::Cert;
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, SanType};
use serde_json::{Value, json};

use super::world::{DAY_S, Who, World, at, new_key, upload};
use super::wrapping::{end_unused, restrictions, rotate, switch, wrap_all};
use crate::limits::{POLICY_UNUSED_MS, REQUEST_MS};

pub const NAME: &str = "www.shop.example";

/// A CA's answer to a request, valid for 90 days from now; `more` are names that it adds.
pub fn signed(world: &World, request: &Value, more: &[&str]) -> String {
    // This verifies the request's signature.
    let mut csr = CertificateSigningRequestParams::from_pem(request["csr"].as_str().unwrap()).unwrap();
    let now_s = world.api.env.clock.unix_ms() / 1000;
    (csr.params.not_before, csr.params.not_after) = (at(now_s), at(now_s + 90 * DAY_S));
    csr.params.subject_alt_names.extend(more.iter().map(|name| SanType::DnsName((*name).try_into().unwrap())));
    csr.signed_by(&Issuer::new(CertificateParams::default(), new_key())).unwrap().pem()
}

/// Makes a request; returns the answer and its id.
pub async fn requested(world: &World, body: Value) -> (Value, String) {
    let made = world.shop("POST", "requests", &body).await;
    assert_eq!(made.status, 201, "{made:?}");
    (made.json(), made.json()["id"].as_str().unwrap().to_owned())
}

pub async fn get(world: &World, path: &str) -> Value {
    world.shop("GET", path, &json!({})).await.json()
}

pub fn pass(world: &World, ms: u64) {
    world.clock.ahead_ms.fetch_add(ms, Ordering::Relaxed);
}

#[tokio::test]
async fn a_waiting_key_keeps_its_policy_key_follows_a_restriction_and_gets_into_its_certificate() {
    let world = World::new().await;
    let body = json!({ "hostnames": ["WWW.shop.example"], "policy": "region: EU", "served_by": "country: DE" });
    let (request, id) = requested(&world, body).await;
    assert_eq!(get(&world, "requests").await["requests"][0]["csr"], request["csr"]);
    end_unused(&world, POLICY_UNUSED_MS).await;
    world.unseal().await;
    restrictions(&world).set("test", "not country: FR", false, false).await.unwrap();
    wrap_all(&world).await;

    let chain = signed(&world, &request, &[]);
    let wider = world.shop("POST", "certificates", &json!({ "certificate": chain, "policy": "" })).await;
    assert_eq!(wider.code(), "key-required");
    let foreign = json!({ "certificate": signed(&world, &request, &["other.example"]) });
    assert_eq!(world.shop("POST", "certificates", &foreign).await.code(), "hostname-outside-zone");
    let body = json!({ "certificate": chain, "http2": true });
    let stolen = world.call("POST", "/v1/zones/other/certificates", Who::Token(&world.other), body.to_string()).await;
    assert_eq!(stolen.code(), "missing-field");
    assert_eq!(world.shop("POST", "certificates?dry_run=true", &body).await.json()["index"], 0);
    assert_eq!(world.stored(&body).await, id);
    assert_eq!(get(&world, "requests").await["total"], 0);

    let (publisher, key) =
        (&world.api.uploads.publisher, RecordKey::Cert("shop".parse().unwrap(), id.parse().unwrap()));
    let cert = publisher.read::<Cert>(&key).await.unwrap().unwrap().into_content().unwrap();
    assert!(cert.tls.http2 && cert.served_by.is_some() && cert.policy_text == "region: EU");
    assert_eq!(cert.earlier.len(), 1, "the machines in France could open it before the restriction");
    let wrapped = cinnabar_abe::envelope::WrappedSecret::from_bytes(&cert.wrapped_key).unwrap();
    let policy_key = world.issuer.policy_key(&cert.policy, "test").await.unwrap();
    let private = policy_key.unwrap(&cert.context(&world.api.uploads.cluster), &wrapped).unwrap();
    let pem = rcgen::KeyPair::try_from(private.expose()).unwrap().serialize_pem();
    crate::input::certificate::check(&chain, Some(&pem), world.api.env.clock.unix_ms() / 1000).unwrap();
}

#[tokio::test]
async fn a_new_key_pair_changes_the_policy_of_a_certificate_and_keeps_its_settings() {
    let world = World::new().await;
    let mut first = upload(&[NAME]);
    first["min_tls_version"] = "1.3".into();
    let id = world.stored(&first).await;
    let (request, same) = requested(&world, json!({ "replaces": id, "policy": "region: EU" })).await;
    assert_eq!((&same, &request["hostnames"]), (&id, &json!([NAME])));
    let body = json!({ "certificate": signed(&world, &request, &[]) });
    let now = world.shop("PUT", &format!("certificates/{id}"), &body).await.json();
    assert_eq!((&now["policy"], &now["min_tls_version"]), (&json!("region: EU"), &json!("1.3")), "{now}");
    assert_eq!((&now["key_fingerprint"], &now["undo_until_ms"]), (&request["key_fingerprint"], &Value::Null));
}

#[tokio::test]
async fn a_key_that_a_lost_machine_could_open_gets_no_certificate() {
    let world = World::new().await;
    world.unseal().await;
    let (request, id) = requested(&world, json!({ "hostnames": [NAME], "policy": "region: EU" })).await;
    switch(&world, rotate(&world).await).await;
    wrap_all(&world).await;
    assert_eq!(get(&world, &format!("requests/{id}")).await["exposed"], true);
    let body = json!({ "certificate": signed(&world, &request, &[]) });
    assert_eq!(world.shop("POST", "certificates", &body).await.code(), "key-required");
}

#[tokio::test]
async fn bad_requests_name_their_field_and_change_nothing() {
    let world = World::new().await;
    let before = world.touched();
    for (body, pointer, words) in [
        (json!({}), "/hostnames", "missing"),
        (json!({ "hostnames": [NAME, "a b.shop.example"] }), "/hostnames/1", "letters"),
        (json!({ "hostnames": ["other.example"] }), "/hostnames", "not inside"),
        (json!({ "hostnames": vec![NAME; 101] }), "/hostnames", "at most 100"),
        (json!({ "hostnames": [NAME], "policy": "country: DE" }), "/policy", "Only 1"),
        (json!({ "hostnames": [NAME, "*.shop.example"], "acme": true }), "/hostnames/1", "tls-alpn-01"),
        (json!({ "hostnames": [NAME], "acme": true }), "/acme", "no ACME CA"),
        (json!({ "replaces": "0".repeat(32) }), "/replaces", "no such certificate"),
    ] {
        let refused = world.shop("POST", "requests", &body).await;
        assert!(refused.json()["pointer"] == pointer && refused.text.contains(words), "{refused:?}");
    }
    assert_eq!(world.touched(), before);
}

#[tokio::test]
async fn requests_count_as_keys_and_keep_their_zone_until_they_expire() {
    let (world, body) = (World::new().await, json!({ "hostnames": [NAME] }));
    let limits = json!({ "limits": { "keys_max": 2 } }).to_string();
    assert_eq!(world.call("PATCH", "/v1/zones/shop", Who::Operator, limits).await.status, 200);
    let ((request, _), (_, id)) = (requested(&world, body.clone()).await, requested(&world, body.clone()).await);
    assert_eq!(world.shop("POST", "requests", &body).await.code(), "quota");
    assert_eq!(world.shop("DELETE", &format!("requests/{id}"), &json!({})).await.status, 200);
    assert_eq!(world.call("DELETE", "/v1/zones/shop", Who::Operator, "").await.code(), "zone-in-use");
    pass(&world, REQUEST_MS - 1);
    assert_eq!(world.api.uploads.end_requests().await.unwrap(), 0);
    pass(&world, 1);
    let late = json!({ "certificate": signed(&world, &request, &[]) });
    assert_eq!(world.shop("POST", "certificates", &late).await.code(), "not-found");
    assert_eq!(world.api.uploads.end_requests().await.unwrap(), 1);
    assert_eq!(world.api.uploads.publisher.record_index().read().uses().policies().count(), 0);
    assert_eq!(world.call("DELETE", "/v1/zones/shop", Who::Operator, "").await.status, 200);
}
