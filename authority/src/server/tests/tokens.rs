//! Tests of the power of a stolen token, and of its revocation.

use std::sync::atomic::Ordering;

use axum::body::{Body, Bytes};
use cinnabar_authority_api::ZoneId;
use cinnabar_authority_api::enrolment::EnrolmentToken;
use cinnabar_authority_api::records::{Token, TokenScope};
use cinnabar_runtime::env::SystemRng;
use cinnabar_runtime::pki::NewKey;
use cinnabar_runtime::timestamp::rfc3339;
use cinnabar_runtime::{Revocation, Role};
use futures::stream;
use serde_json::{Value, json};

use super::world::{DAY_S, NOW_S, Who, World, operator, request, upload};
use crate::customers::tokens::{TokenMaker, mint};
use crate::limits::{REVOKED_KEPT_MS, ZONE_TOKENS_MAX};
use crate::problem::{Code, Problem};
use crate::records::publisher::Plan;

impl World {
    /// Revokes all present certificates of an operator.
    fn revoke(&self, name: &str) {
        self.revoke_before(name, NOW_S * 1_000);
    }

    fn revoke_before(&self, name: &str, issued_before_ms: u64) {
        let (role, name) = (Role::Operator, name.parse().unwrap());
        let record_index = self.api.uploads.publisher.record_index().read();
        record_index.revocations().replace([Revocation { role, name, issued_before_ms }]);
    }

    async fn make(&self, path: &str, body: Value) -> Value {
        let made = self.call("POST", path, Who::Operator, body.to_string()).await;
        assert_eq!(made.status, 201, "{made:?}");
        made.json()
    }

    async fn status(&self, token: &Value, path: &str) -> u16 {
        self.call("GET", path, Who::Token(token["token"].as_str().unwrap()), "").await.status
    }
}

#[tokio::test]
async fn a_token_makes_no_credentials_and_revokes_no_machine() {
    let mut world = World::new().await;
    world.serve_machines();
    let before = world.touched();
    for (path, body) in [
        ("/v1/operator_tokens", json!({ "name": "for ever" })),
        ("/v1/zones/shop/tokens", json!({})),
        ("/v1/machine_tokens", json!({ "machine": "fra-2" })),
        ("/v1/machines:revoke", json!({ "machines": ["fra-1"], "reason": "mine now" })),
    ] {
        for token in [&world.robot, &world.shop] {
            let refused = world.call("POST", path, Who::Token(token), body.to_string()).await;
            assert_eq!((refused.status, refused.code().as_str()), (403, "forbidden"), "{path}: {refused:?}");
        }
    }
    assert_eq!(world.touched(), before);
}

#[tokio::test]
async fn no_operators_token_outlives_the_certificate_that_made_it() {
    let world = World::new().await;
    let end = rfc3339(NOW_S + 90 * DAY_S);
    for (life_s, expires_on) in [(None, &end), (Some(3_600 * DAY_S), &end), (Some(60), &rfc3339(NOW_S + 60))] {
        let mut body = json!({ "name": "nightly" });
        if let Some(life_s) = life_s {
            body["expires_in_s"] = life_s.into();
        }
        let made = world.make("/v1/operator_tokens", body).await;
        assert_eq!((made["expires_on"].as_str(), &made["made_by"]), (Some(expires_on.as_str()), &json!("eve")));
    }
    // A customer's programs continue to work when an operator's certificate is renewed.
    assert_eq!(world.make("/v1/zones/shop/tokens", json!({})).await["expires_on"], Value::Null);
}

#[tokio::test]
async fn an_open_connection_does_not_outlive_its_certificate() {
    let world = World::new().await;
    let ask = async || world.call("GET", "/v1/zones", Who::Operator, "").await.status;
    assert_eq!(ask().await, 200);
    world.clock.ahead_ms.store((90 * DAY_S + 1) * 1_000, Ordering::Relaxed);
    assert_eq!(ask().await, 401);
}

#[tokio::test]
async fn tokens_created_by_a_revoked_certificate_are_refused() {
    let mut world = World::new().await;
    world.serve_machines();
    let (zones, machines) = (world.api.zones.clone(), world.api.machines.clone().unwrap());
    let program = world.make("/v1/operator_tokens", json!({ "name": "nightly" })).await;
    let customer = world.make("/v1/zones/shop/tokens", json!({})).await;
    let grant = machines.token(&operator("eve"), &"fra-2".parse().unwrap()).await.unwrap();
    let others = zones.create_token(&operator("bob"), Some(&"shop".parse().unwrap()), "", None).await.unwrap();
    assert_eq!(
        (world.status(&program, "/v1/zones").await, world.status(&customer, "/v1/zones/shop").await),
        (200, 200)
    );

    world.revoke("eve");
    assert_eq!(
        (world.status(&program, "/v1/zones").await, world.status(&customer, "/v1/zones/shop").await),
        (401, 401)
    );
    let secret = EnrolmentToken::parse(grant.token.expose()).unwrap().secret;
    let request = NewKey::generate().unwrap().request_der;
    assert_eq!(machines.enrol(&secret, &request).await.unwrap_err().code(), Code::Unauthenticated);
    let theirs = world.call("GET", "/v1/zones/shop", Who::Token(others.text.expose()), "").await;
    assert_eq!(theirs.status, 200, "another operator made it");
    let left: Vec<_> = zones.tokens(Some(&"shop".parse().unwrap())).unwrap();
    assert_eq!(left.iter().map(|token| &token.id).collect::<Vec<_>>(), [&others.view.id]);
    assert!(zones.tokens(None).unwrap().is_empty());

    // The tokens stay invalid when the revocation is forgotten a day later.
    world.clock.ahead_ms.store(REVOKED_KEPT_MS, Ordering::Relaxed);
    zones.end_revoked().await.unwrap();
    world.clock.ahead_ms.store(0, Ordering::Relaxed);
    let log = std::fs::read_to_string(world.audit_file()).unwrap();
    let ended = log.lines().find(|line| line.contains("end tokens of a revoked certificate")).unwrap();
    let ended: Value = serde_json::from_str(ended).unwrap();
    assert_eq!(ended["details"]["zones"], "other shop");
    world.api.uploads.publisher.record_index().read().revocations().replace([]);
    assert_eq!(
        (world.status(&program, "/v1/zones").await, world.status(&customer, "/v1/zones/shop").await),
        (401, 401)
    );
    assert_eq!(machines.enrol(&secret, &request).await.unwrap_err().code(), Code::Unauthenticated);
    world.revoke("eve");

    // Tokens that are made with the operator's next certificate are valid.
    let renewed = TokenMaker { issued_ms: NOW_S * 1_000, ..operator("eve") };
    let made = zones.create_token(&renewed, None, "nightly", None).await.unwrap();
    assert_eq!(world.call("GET", "/v1/zones", Who::Token(made.text.expose()), "").await.status, 200);
}

#[tokio::test]
async fn a_revocation_by_mistake_ends_no_token_within_a_day() {
    let world = World::new().await;
    let zones = &world.api.zones;
    let program = world.make("/v1/operator_tokens", json!({ "name": "nightly" })).await;
    let customer = world.make("/v1/zones/shop/tokens", json!({})).await;
    let statuses =
        async || (world.status(&program, "/v1/zones").await, world.status(&customer, "/v1/zones/shop").await);
    let forget = || assert!(world.api.uploads.publisher.record_index().read().revocations().replace([]));

    world.revoke("eve");
    world.clock.ahead_ms.store(REVOKED_KEPT_MS - 1, Ordering::Relaxed);
    zones.end_revoked().await.unwrap();
    // New tokens do not replace them either.
    zones.create_token(&operator("bob"), Some(&"shop".parse().unwrap()), "", None).await.unwrap();
    zones.create_token(&operator("bob"), None, "new", None).await.unwrap();
    assert_eq!(statuses().await, (401, 401));
    forget();
    assert_eq!(statuses().await, (200, 200));

    // A revocation that cannot be read ends nothing, however old it is.
    world.revoke_before("eve", u64::MAX);
    world.clock.ahead_ms.store(30 * DAY_S * 1_000, Ordering::Relaxed);
    zones.end_revoked().await.unwrap();
    assert_eq!(statuses().await, (401, 401));
    forget();
    assert_eq!(statuses().await, (200, 200));
}

#[tokio::test]
async fn tokens_of_revoked_certificates_give_way_when_there_is_no_other_room() {
    let world = World::new().await;
    let shop: ZoneId = "shop".parse().unwrap();
    let create = async |by| world.api.zones.create_token(&operator(by), Some(&shop), "", None).await.map(drop);
    let of_shop = || {
        let record_index = world.api.uploads.publisher.record_index().read();
        record_index.tokens().filter(|token| token.scope == TokenScope::Zone(shop.clone())).count()
    };
    // The world has made one token already.
    for _ in 1..ZONE_TOKENS_MAX {
        create("eve").await.unwrap();
    }
    world.revoke("eve");
    for _ in 0..ZONE_TOKENS_MAX {
        create("bob").await.unwrap();
        assert_eq!(of_shop(), ZONE_TOKENS_MAX);
    }
    assert_eq!(create("bob").await.unwrap_err().code(), Code::Quota);
}

#[tokio::test]
async fn a_token_of_an_older_version_goes_on_and_can_be_revoked() {
    let world = World::new().await;
    let (text, token) = mint(&SystemRng, TokenScope::Operator, "old", 0).unwrap();
    let written = world.api.uploads.publisher.transact(|_| {
        let mut plan = Plan::new();
        plan.put::<Token>(token.clone());
        Ok::<_, Problem>((plan, ()))
    });
    written.await.unwrap();
    let ask = async || world.call("GET", "/v1/zones", Who::Token(text.expose()), "").await.status;
    assert_eq!(ask().await, 200);
    let listed = world.call("GET", "/v1/operator_tokens", Who::Operator, "").await.json();
    let listed = listed["tokens"].as_array().unwrap().iter().find(|listed| listed["name"] == "old").unwrap().clone();
    assert_eq!((&listed["made_by"], &listed["expires_on"]), (&Value::Null, &Value::Null));
    let gone = world.call("DELETE", &format!("/v1/operator_tokens/{}", token.id), Who::Operator, "").await;
    assert_eq!((gone.status, ask().await), (200, 401));
}

#[tokio::test]
async fn a_token_that_is_revoked_while_a_body_comes_in_changes_nothing() {
    let world = World::new().await;
    let made = world.make("/v1/zones/shop/tokens", json!({})).await;
    let (zones, id) = (world.api.zones.clone(), made["id"].as_str().unwrap().parse().unwrap());
    // The body is read only after the request's head was accepted.
    let body = stream::once(async move {
        zones.revoke_token("operator eve", Some(&"shop".parse().unwrap()), &id).await.unwrap();
        Ok::<_, std::io::Error>(Bytes::from(r#"{"secret":"c2VjcmV0"}"#))
    });
    let path = "/v1/zones/shop/secrets/late";
    let put = request("PUT", path, Who::Token(made["token"].as_str().unwrap()), Body::from_stream(body));
    assert_eq!(world.send(put).await.status, 401);
    assert_eq!(world.call("GET", path, Who::Operator, "").await.status, 404);
}

#[tokio::test]
async fn tokens_that_have_expired_take_no_room() {
    let world = World::new().await;
    let create = async |life_s| {
        world.api.zones.create_token(&operator("eve"), Some(&"shop".parse().unwrap()), "", life_s).await.map(drop)
    };
    // The world has made one token already.
    for _ in 1..ZONE_TOKENS_MAX {
        create(Some(60)).await.unwrap();
    }
    assert_eq!(create(None).await.unwrap_err().code(), Code::Quota);
    world.clock.ahead_ms.store(61_000, Ordering::Relaxed);
    create(None).await.unwrap();
    let record_index = world.api.uploads.publisher.record_index().read();
    let shop = TokenScope::Zone("shop".parse().unwrap());
    assert_eq!(record_index.tokens().filter(|token| token.scope == shop).count(), 2, "the others were ended");
}

#[tokio::test]
async fn the_audit_log_records_each_action_in_full() {
    let world = World::new().await;
    let logged = |action: &str| -> Vec<Value> {
        let log = std::fs::read_to_string(world.audit_file()).unwrap();
        let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        lines.filter(|line| line["action"] == action).map(|line| line["details"].clone()).collect()
    };
    let long = "a".repeat(60);
    let domains: Vec<String> = (0..64).map(|n| format!("{long}.{long}.{long}.{long}.n{n:02}")).collect();
    world.make("/v1/zones", json!({ "id": "long", "domains": domains, "limits": { "keys_max": 7 } })).await;
    let added = logged("add zone");
    let text: String = added.iter().filter_map(|details| details["domains"].as_str()).collect();
    assert_eq!(text.split(' ').collect::<Vec<_>>(), domains);
    assert!(
        added.iter().any(|details| details["limits"].as_str().is_some_and(|limits| limits.contains("keys_max: 7")))
    );

    let mut body = upload(&["www.shop.example", "shop.example"]);
    body["served_by"] = "country: DE".into();
    assert_eq!(world.shop("POST", "certificates", &body).await.status, 201);
    let stored = &logged("store certificate")[0];
    assert_eq!(
        (&stored["names"], &stored["served_by"]),
        (&json!("www.shop.example shop.example"), &json!("country:DE"))
    );
}
