//! Tests of deploying renewed certificates, which replace those with the same names, and of the list and count of
//! certificates that expire soon.

use std::sync::atomic::Ordering;

use cinnabar_authority_api::http::ExpiryCounts;
use rcgen::KeyPair;
use serde_json::{Value, json};

use super::world::{DAY_S, NOW_S, Who, World, at, certificate, certificate_for, upload, upload_until};
use crate::customers::expiry::count;

const RSA_KEY: &str = include_str!("../../../testdata/rsa2048-pkcs8.key");

/// All these certificates use the same key, so two with the same end are equal.
fn rsa(name: &str, days: u64) -> Value {
    let key = KeyPair::from_pem(RSA_KEY).unwrap();
    let certificate = certificate_for(&[name], &key, |params| params.not_after = at(NOW_S + days * DAY_S));
    json!({ "certificate": certificate, "private_key": RSA_KEY })
}

impl World {
    /// Deploys a renewed certificate; returns the outcome and the id.
    async fn deploy(&self, body: &Value) -> (String, String) {
        let answer = self.shop("POST", "certificates:deploy", body).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        let [outcome, id] = ["outcome", "id"].map(|name| answer.json()[name].as_str().unwrap().to_owned());
        (outcome, id)
    }

    fn ending(&self) -> ExpiryCounts {
        let now_s = NOW_S + self.clock.ahead_ms.load(Ordering::Relaxed) / 1000;
        count(&self.api.uploads.publisher.record_index().read(), now_s)
    }
}

#[tokio::test]
async fn a_renewal_replaces_the_certificate_for_its_names_and_keeps_its_policy() {
    let world = World::new().await;
    let name = "www.shop.example";
    // Only two data centers satisfy this policy: it is refused until its owner has acknowledged that once.
    let mut first = upload(&[name]);
    (first["policy"], first["acknowledge"]) = ("country: DE or country: NL".into(), json!(["few-holders"]));
    let (outcome, id) = world.deploy(&first).await;
    assert_eq!(outcome, "stored");
    assert_eq!(world.deploy(&first).await, ("replaced".to_owned(), id.clone()), "it says a policy");
    let next = upload(&[name]);
    for outcome in ["replaced", "unchanged", "unchanged"] {
        assert_eq!(world.deploy(&next).await, (outcome.to_owned(), id.clone()));
    }
    let more = upload(&["new.shop.example", name]);
    assert_eq!(world.deploy(&more).await, ("replaced".to_owned(), id.clone()), "it has more names");
    let shown = world.shop("GET", &format!("certificates/{id}"), &json!({})).await.json();
    assert_eq!(shown["policy"], first["policy"]);
    assert!(shown["undo_until_ms"].is_u64());
    let before = world.touched();
    let dry = world.shop("POST", "certificates:deploy?dry_run=true", &upload(&[name, "new.shop.example"])).await;
    assert_eq!((&dry.json()["outcome"], &dry.json()["index"]), (&json!("replaced"), &json!(0)));
    assert_eq!(world.touched(), before);
}

#[tokio::test]
async fn an_upload_that_renews_nothing_is_not_stored_everywhere_by_mistake() {
    let world = World::new().await;
    let mut stored = upload(&["a.shop.example", "b.shop.example"]);
    stored["policy"] = "region: EU".into();
    assert_eq!(world.deploy(&stored).await.0, "stored");
    // One of the names is missing, or the kind of key differs.
    for mut body in [upload(&["a.shop.example"]), rsa("a.shop.example", 30)] {
        let refused = world.shop("POST", "certificates:deploy", &body).await;
        let problem = refused.json();
        assert_eq!((refused.code().as_str(), &problem["pointer"]), ("missing-field", &json!("/policy")), "{refused:?}");
        body["policy"] = "region: EU".into();
        assert_eq!(world.deploy(&body).await.0, "stored");
    }
    // A certificate replaces only one with the same kind of key.
    let (outcome, renewed) = world.deploy(&rsa("a.shop.example", 60)).await;
    let shown = world.shop("GET", &format!("certificates/{renewed}"), &json!({})).await.json();
    assert_eq!(
        (outcome.as_str(), &shown["key_type"], &shown["policy"]),
        ("replaced", &json!("RSA-2048"), &json!("region: EU"))
    );
    // Certificates of other zones are not replaced.
    let theirs = world.call(
        "POST",
        "/v1/zones/other/certificates:deploy",
        Who::Token(&world.other),
        upload(&["a.shop.example"]).to_string(),
    );
    assert_eq!(theirs.await.code(), "hostname-outside-zone");
}

#[tokio::test]
async fn certificates_near_their_end_are_listed_and_counted_until_a_later_one_serves_their_names() {
    let mut world = World::new().await;
    world.serve_machines();
    let [soon, later] = [
        world.stored(&upload_until("a.shop.example", 10)).await,
        world.stored(&upload_until("b.shop.example", 40)).await,
    ];
    // The last quarter of a validity of eleven days starts later.
    assert_eq!(world.ending(), ExpiryCounts::default());
    let listed = async |query: &str, who: Who<'_>| {
        let answer = world.call("GET", &format!("/v1/{query}"), who, "").await;
        assert_eq!(answer.status, 200, "{answer:?}");
        let found = answer.json();
        let rows = found["certificates"].as_array().unwrap().iter();
        assert_eq!(found["total"], rows.len());
        rows.map(|row| (row["id"].as_str().unwrap().to_owned(), row["renewal_due"] == true)).collect::<Vec<_>>()
    };
    let of_shop = |days: u64| format!("zones/shop/certificates?expiring_days={days}");
    assert_eq!(listed(&of_shop(9), Who::Token(&world.shop)).await, []);
    assert_eq!(listed(&of_shop(10), Who::Token(&world.shop)).await, [(soon.clone(), false)]);
    assert_eq!(listed("certificates?expiring_days=40", Who::Operator).await.len(), 2);
    world.clock.ahead_ms.store(9 * DAY_S * 1000, Ordering::Relaxed);
    assert_eq!(listed(&of_shop(10), Who::Token(&world.shop)).await, [(soon.clone(), true)]);
    world.clock.ahead_ms.store(30 * DAY_S * 1000, Ordering::Relaxed);
    assert_eq!(world.ending(), ExpiryCounts { near: 1, expired: 1 });
    world.api.watch.get().unwrap().look();
    let alarms = world.call("GET", "/v1/alarms", Who::Operator, "").await.json();
    assert!(alarms["alarms"].to_string().contains("1 expiring soon, 1 expired."), "{alarms}");
    // One certificate was renewed under another id, with an additional name.
    let (certificate, key) = certificate(&["a.shop.example", "c.shop.example"], |_| ());
    world.stored(&json!({ "certificate": certificate, "private_key": key })).await;
    assert_eq!(world.ending(), ExpiryCounts { near: 1, expired: 0 });
    assert_eq!(listed(&of_shop(14), Who::Token(&world.shop)).await, [(later, true)]);
}
