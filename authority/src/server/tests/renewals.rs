//! Replacing a certificate under its id: fields that are not in the request stay unchanged, and names go to the right
//! certificates.

use std::sync::atomic::Ordering;

use rcgen::KeyPair;
use serde_json::json;

use super::world::{DAY_S, Who, World, certificate_for, new_key, upload, upload_until};
use crate::customers::zones::LimitsChange;
use crate::limits::NAME_CERTS_MAX;
use crate::machines::revoke::blast_radius;
use crate::records::publisher::{Plan, PublishError};
use cinnabar_abe::PolicyId;
use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::limits::EARLIER_POLICIES_MAX;
use cinnabar_authority_api::records::{Cert, KeyKind, PolicyIdField, PolicyRef};

const RSA_KEY: &str = include_str!("../../../testdata/rsa2048-pkcs8.key");

impl World {
    /// Stores a certificate of the zone `shop`; returns its id.
    pub async fn stored(&self, body: &serde_json::Value) -> String {
        let made = self.shop("POST", "certificates", body).await;
        assert_eq!(made.status, 201, "{made:?}");
        made.json()["id"].as_str().unwrap().to_owned()
    }

    async fn served_by(&self, id: &str) -> Option<String> {
        let key = RecordKey::Cert("shop".parse().unwrap(), id.parse().unwrap());
        let found = self.api.uploads.publisher.read::<Cert>(&key).await.unwrap().unwrap();
        found.into_content().unwrap().served_by.map(|policy| policy.to_string())
    }

    /// Kinds and ids of the certificates that serve a name.
    pub fn serving(&self, hostname: &str) -> Vec<(KeyKind, String)> {
        let record_index = self.api.uploads.publisher.record_index().read();
        let sni = record_index.sni(&hostname.parse().unwrap());
        sni.into_iter().flat_map(|sni| sni.certs).map(|cert| (cert.kind, cert.id.to_string())).collect()
    }
}

#[tokio::test]
async fn a_renewal_keeps_served_by_unless_it_names_another() {
    let world = World::new().await;
    let key = new_key();
    let renewed = || certificate_for(&["www.shop.example"], &key, |_| ());
    let body = json!({ "certificate": renewed(), "private_key": key.serialize_pem(), "served_by": "region: EU" });
    let id = world.stored(&body).await;
    let compiled = world.served_by(&id).await;
    assert_eq!(compiled.as_deref(), Some("region_EU:1"));
    let native = format!("certificates/{id}");
    let answer = world.shop("PUT", &native, &json!({ "certificate": renewed() })).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    assert_eq!(world.served_by(&id).await, compiled, "after a native renewal");
    let cloudflare = format!("/client/v4/zones/shop/custom_certificates/{id}");
    let edit = json!({ "certificate": renewed() }).to_string();
    let answer = world.call("PATCH", &cloudflare, Who::Token(&world.shop), edit).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    assert_eq!(world.served_by(&id).await, compiled, "after a renewal by the Cloudflare-compatible API");
    let answer = world.shop("PUT", &native, &json!({ "served_by": "country: DE" })).await;
    assert_eq!((answer.status, world.served_by(&id).await.as_deref()), (200, Some("country:DE")));
    let answer = world.shop("PUT", &native, &json!({ "served_by": "" })).await;
    assert_eq!((answer.status, world.served_by(&id).await), (200, None), "an empty one lets every machine ask");
}

#[tokio::test]
async fn a_name_goes_back_to_the_older_certificate_when_the_newer_is_deleted_or_changes_its_kind_of_key() {
    let world = World::new().await;
    let name = "www.shop.example";
    let older = world.stored(&upload(&[name])).await;
    let newer = world.stored(&upload(&[name])).await;
    assert_eq!(world.serving(name), [(KeyKind::Ecdsa, newer.clone())]);
    let rsa = KeyPair::from_pem(RSA_KEY).unwrap();
    let body = json!({ "certificate": certificate_for(&[name], &rsa, |_| ()), "private_key": RSA_KEY });
    let answer = world.shop("PUT", &format!("certificates/{newer}"), &body).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    assert_eq!(world.serving(name), [(KeyKind::Ecdsa, older.clone()), (KeyKind::Rsa, newer.clone())]);
    for (gone, left) in [(newer, vec![(KeyKind::Ecdsa, older.clone())]), (older, vec![])] {
        assert_eq!(world.shop("DELETE", &format!("certificates/{gone}"), &json!({})).await.status, 200);
        assert_eq!(world.serving(name), left);
    }
}

#[tokio::test]
async fn a_name_lists_a_certificate_that_outlives_the_latest_upload() {
    let world = World::new().await;
    let name = "www.shop.example";
    let until = |days| upload_until(name, days);
    let long = world.stored(&until(90)).await;
    let ended = world.stored(&until(1)).await;
    // The clock was set back, but the last upload still counts as the newest.
    world.clock.ahead_ms.store(2 * DAY_S * 1_000, Ordering::Relaxed);
    let short = world.stored(&until(30)).await;
    world.clock.ahead_ms.store(0, Ordering::Relaxed);
    let latest = world.stored(&until(20)).await;
    let elliptic = |ids: &[&String]| ids.iter().map(|id| (KeyKind::Ecdsa, (*id).clone())).collect::<Vec<_>>();
    assert_eq!(world.serving(name), elliptic(&[&latest, &short, &long]));
    // A change of the policy does not count as an upload of the certificate.
    let change = json!({ "served_by": "region: EU" });
    assert_eq!(world.shop("PUT", &format!("certificates/{long}"), &change).await.status, 200);
    assert_eq!(world.serving(name), elliptic(&[&latest, &short, &long]));
    for (gone, left) in [(&latest, vec![&short, &long]), (&short, vec![&ended, &long]), (&long, vec![&ended])] {
        assert_eq!(world.shop("DELETE", &format!("certificates/{gone}"), &json!({})).await.status, 200);
        assert_eq!(world.serving(name), elliptic(&left));
    }
}

fn with_policy(key: &KeyPair, policy: &str) -> serde_json::Value {
    let certificate = certificate_for(&["www.shop.example"], key, |_| ());
    let acknowledge = ["few-holders"];
    json!({ "certificate": certificate, "private_key": key.serialize_pem(), "policy": policy, "acknowledge": acknowledge })
}

#[tokio::test]
async fn a_machine_that_could_open_an_earlier_policy_may_know_the_key() {
    let (world, key) = (World::new().await, new_key());
    let path = format!("certificates/{}", world.stored(&with_policy(&key, "region: EU")).await);
    let ams_may_know = || {
        let record_index = world.api.uploads.publisher.record_index().read();
        !blast_radius(&record_index, &["ams-1".parse().unwrap()].into()).certificates.is_empty()
    };
    assert!(ams_may_know());
    let changes = [(&key, "country: DE", true), (&key, "country: FR", true), (&new_key(), "country: FR", false)];
    for (key, policy, may_know) in changes {
        let answer = world.shop("PUT", &path, &with_policy(key, policy)).await;
        assert_eq!((answer.status, ams_may_know()), (200, may_know), "{policy}: {answer:?}");
    }
}

#[tokio::test]
async fn a_key_at_its_policy_limit_gets_no_further_policy() {
    let (world, key) = (World::new().await, new_key());
    let id = world.stored(&with_policy(&key, "country: DE")).await;
    let publisher = &world.api.uploads.publisher;
    let record = RecordKey::Cert("shop".parse().unwrap(), id.parse().unwrap());
    let mut cert = publisher.read::<Cert>(&record).await.unwrap().unwrap().into_content().unwrap();
    let earlier = |n| PolicyRef { id: PolicyIdField(PolicyId::from_bytes([n; 32])), ..cert.policy };
    cert.earlier = (0..EARLIER_POLICIES_MAX).map(|n| earlier(u8::try_from(n).unwrap())).collect();
    let put = publisher.transact::<_, PublishError>(|_| {
        let mut plan = Plan::new();
        plan.put(cert.clone());
        Ok((plan, ()))
    });
    put.await.unwrap();
    let path = format!("certificates/{id}");
    let refused = world.shop("PUT", &path, &with_policy(&key, "country: FR")).await;
    assert_eq!((refused.status, refused.code().as_str()), (403, "quota"), "{refused:?}");
    for (key, policy) in [(&key, "country: DE"), (&new_key(), "country: FR")] {
        let answer = world.shop("PUT", &path, &with_policy(key, policy)).await;
        assert_eq!(answer.status, 200, "{policy}: {answer:?}");
    }
}

#[tokio::test]
async fn certificates_per_name_are_bounded() {
    let world = World::new().await;
    let names = ["www.shop.example"];
    let id = world.stored(&upload(&names)).await;
    let publisher = &world.api.uploads.publisher;
    let key = RecordKey::Cert("shop".parse().unwrap(), id.parse().unwrap());
    let cert = publisher.read::<Cert>(&key).await.unwrap().unwrap().into_content().unwrap();
    let others: Vec<String> = (1..NAME_CERTS_MAX).map(|n| format!("{n:032x}")).collect();
    for others in others.chunks(250) {
        let written = publisher.transact(|_| {
            let mut plan = Plan::new();
            for id in others {
                plan.put(Cert { id: id.parse().unwrap(), ..cert.clone() });
            }
            Ok::<_, PublishError>((plan, ()))
        });
        written.await.unwrap();
    }
    let raise = LimitsChange { keys_max: Some(10_000), ..Default::default() };
    world.api.zones.change("operator/a", &"shop".parse().unwrap(), None, raise).await.unwrap();
    assert_eq!(world.shop("POST", "certificates", &upload(&names)).await.code(), "quota");
    let replaced = world.shop("PUT", &format!("certificates/{id}"), &upload(&names)).await;
    assert_eq!(replaced.status, 200, "{replaced:?}");
}
