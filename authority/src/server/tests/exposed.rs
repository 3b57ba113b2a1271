//! Tests of the list of exposed keys, and of what calls that replace keys refuse.

use serde_json::{Value, json};

use super::world::{Who, World, certificate_for, new_key, upload};
use super::wrapping::{next_is_routine, restrictions, rotate, switch, wrap_all};
use crate::machines::revoke::blast_radius;
use crate::records::exposed::{Suspect, exposed};

/// Stores a certificate under a policy; returns its id.
async fn stored(world: &World, name: &str, policy: &str) -> String {
    let mut body = upload(&[name]);
    (body["policy"], body["acknowledge"]) = (policy.into(), json!(["few-holders"]));
    let answer = world.shop("POST", "certificates", &body).await;
    answer.json()["id"].as_str().unwrap_or_else(|| panic!("{answer:?}")).to_owned()
}

async fn keys(world: &World, query: &str) -> (u64, Vec<Value>) {
    let answer = world.call("GET", &format!("/v1/exposed_keys?{query}"), Who::Operator, "").await;
    assert_eq!(answer.status, 200, "{query}: {answer:?}");
    let answer = answer.json();
    (answer["total"].as_u64().unwrap(), answer["keys"].as_array().unwrap().clone())
}

#[tokio::test]
async fn exposed_keys_are_listed_with_identifiers_that_their_issuers_know() {
    let world = World::new().await;
    let german = stored(&world, "de.shop.example", "country: DE").await;
    stored(&world, "us.shop.example", "country: US").await;
    let secret = json!({ "secret": "c2VjcmV0", "policy": "region: EU" });
    assert_eq!(world.shop("PUT", "secrets/api", &secret).await.status, 200);

    let (total, listed) = keys(&world, "machines=fra-1").await;
    assert_eq!((total, listed.len()), (2, 2), "{listed:?}");
    let certificate = &listed[0];
    assert_eq!((&certificate["id"], &certificate["issuer"]), (&german.into(), &"leaf".into()));
    assert_eq!(certificate["hostnames"], json!(["de.shop.example"]));
    for digits in ["serial", "fingerprint", "key_fingerprint"] {
        let text = certificate[digits].as_str().unwrap();
        assert!(text.len() >= 2 && text.bytes().all(|byte| byte.is_ascii_hexdigit()), "{digits}: {text}");
    }
    assert_eq!((&listed[1]["kind"], &listed[1]["id"]), (&"secret".into(), &"api".into()));
    assert!(listed[1].get("issuer").is_none());

    assert_eq!(keys(&world, "all=true").await.0, 3);
    assert_eq!(keys(&world, "machines=fra-1,iad-1").await.0, 3);
    // A machine in the inventory that never got a key.
    assert_eq!(keys(&world, "machines=fra-2").await.0, 0);
    // There was no rotation yet.
    assert_eq!(keys(&world, "").await.0, 0);
    for (query, code) in [
        ("machines=fra-7", "machine-unknown"),
        ("machines=fra-1&all=true", "exclusive-fields"),
        ("machines=FRA", "invalid-field"),
        ("after=nothing", "invalid-field"),
    ] {
        let refused = world.call("GET", &format!("/v1/exposed_keys?{query}"), Who::Operator, "").await;
        assert_eq!(refused.code(), code, "{refused:?}");
    }
}

#[tokio::test]
async fn keys_that_were_replaced_and_secrets_that_were_stored_again_are_listed_too() {
    let world = World::new().await;
    let id = stored(&world, "de.shop.example", "country: DE").await;
    let mut next = upload(&["de.shop.example"]);
    next["acknowledge"] = json!(["few-holders"]);
    let replaced = world.shop("PUT", &format!("certificates/{id}"), &next).await;
    assert_eq!(replaced.status, 200, "{replaced:?}");
    let put = async |policy: &str, compromised: bool| {
        let acknowledge = ["few-holders"];
        let body =
            json!({ "secret": "c2VjcmV0", "policy": policy, "acknowledge": acknowledge, "compromised": compromised });
        assert_eq!(world.shop("PUT", "secrets/api", &body).await.status, 200);
    };
    put("country: DE", false).await;
    // The second value may be the same as the first: the authority cannot compare them.
    put("country: US", false).await;
    put("country: US", false).await;
    let (total, listed) = keys(&world, "machines=fra-1").await;
    let kinds: Vec<&str> = listed.iter().map(|key| key["kind"].as_str().unwrap()).collect();
    assert_eq!((total, &kinds[..]), (3, &["certificate", "secret", "replaced-certificate"][..]));
    assert_eq!(listed[0]["id"], listed[2]["id"]);
    assert_ne!(listed[0]["key_fingerprint"], listed[2]["key_fingerprint"]);
    {
        let record_index = world.api.uploads.publisher.record_index().read();
        let reported = blast_radius(&record_index, &["fra-1".parse().unwrap()].into());
        assert_eq!(
            (reported.certificates.len(), reported.replaced_certificates.len(), reported.secrets.len()),
            (1, 1, 1)
        );
    }
    put("country: US", true).await;
    let (total, listed) = keys(&world, "machines=fra-1").await;
    assert_eq!((total, &listed[2]["kind"]), (3, &json!("former-secret")), "its owner says that the new one differs");
}

/// The stored certificates whose keys a lost machine may know, in the order of their ids.
async fn lost(world: &World) -> Vec<String> {
    let (_, listed) = keys(world, "machines=par-1").await;
    listed
        .iter()
        .filter(|key| key["kind"] != "former-certificate")
        .map(|key| key["id"].as_str().unwrap().to_owned())
        .collect()
}

#[tokio::test]
async fn a_new_key_is_not_lost_and_an_old_one_is_wherever_it_is_stored() {
    let world = World::new().await;
    world.unseal().await;
    let (key, eu) = (new_key(), "region: EU");
    let body = |name: &str| {
        let (certificate, private_key) = (certificate_for(&[name], &key, |_| ()), key.serialize_pem());
        json!({ "certificate": certificate, "private_key": private_key, "policy": eu })
    };
    let first = world.stored(&body("old.shop.example")).await;
    let next = rotate(&world).await;
    // Its policy key is still encrypted for the generation for which the machine has a key.
    let during = stored(&world, "during.shop.example", eu).await;
    switch(&world, next).await;
    let new = stored(&world, "new.shop.example", eu).await;
    let mut old = vec![first.clone(), during.clone()];
    old.sort();
    assert_eq!(lost(&world).await, old);
    wrap_all(&world).await;
    assert_eq!(lost(&world).await, old, "whatever it is wrapped to now");
    // A replaced key stays on the list as a former one.
    let replaced = world.shop("PUT", &format!("certificates/{during}"), &upload(&["during.shop.example"])).await;
    assert_eq!(replaced.status, 200, "{replaced:?}");
    assert_eq!((lost(&world).await, keys(&world, "").await.0), (vec![first.clone()], 2));
    // Another certificate has the old key pair.
    let again = world.stored(&body("again.shop.example")).await;
    let mut old = vec![first.clone(), again.clone()];
    old.sort();
    let listed = lost(&world).await;
    assert!(listed == old && !listed.contains(&new), "{listed:?}");
    // It stays exposed after the other certificate was deleted, and also while the newest rotation is a routine one.
    assert_eq!(world.shop("DELETE", &format!("certificates/{first}"), &json!({})).await.status, 200);
    next_is_routine(&world, next).await;
    assert_eq!((lost(&world).await, keys(&world, "").await.0), (vec![again], 3));
}

#[tokio::test]
async fn a_key_that_is_renewed_stays_lost() {
    let world = World::new().await;
    world.unseal().await;
    let key = new_key();
    let mut body =
        json!({ "certificate": certificate_for(&["www.shop.example"], &key, |_| ()), "policy": "region: EU" });
    body["private_key"] = key.serialize_pem().into();
    let id = world.stored(&body).await;
    let next = rotate(&world).await;
    switch(&world, next).await;
    body["certificate"] = certificate_for(&["www.shop.example"], &key, |_| ()).into();
    let renewed = world.shop("PUT", &format!("certificates/{id}"), &body).await;
    assert_eq!(renewed.status, 200, "{renewed:?}");
    assert_eq!(lost(&world).await, [id]);
}

#[tokio::test]
async fn a_key_that_came_under_a_restriction_stays_lost_when_that_ends() {
    let world = World::new().await;
    world.unseal().await;
    let restrictions = restrictions(&world);
    restrictions.set("test", "not country: IN", false, false).await.unwrap();
    let id = stored(&world, "www.shop.example", "region: EU").await;
    let next = rotate(&world).await;
    switch(&world, next).await;
    wrap_all(&world).await;
    restrictions.lift("test", false).await.unwrap();
    wrap_all(&world).await;
    // The customer's own policy got its first key after the switch.
    assert_eq!(lost(&world).await, [id]);
}

#[tokio::test]
async fn the_pages_of_exposed_keys_have_each_key_once() {
    let world = World::new().await;
    for n in 0..5 {
        stored(&world, &format!("w{n}.shop.example"), "country: DE").await;
    }
    let record_index = world.api.uploads.publisher.record_index().read();
    let (mut seen, mut after, mut pages) = (Vec::new(), None, 0);
    loop {
        // Each certificate counts for two names: its own and its hostname.
        let page = exposed(&record_index, &Suspect::System, after.as_ref(), 4);
        assert!(page.total == 5 && page.keys.len() <= 2, "{page:?}");
        seen.extend(page.keys.into_iter().map(|key| key.id));
        pages += 1;
        let Some(next) = page.next else { break };
        after = Some(cinnabar_authority_api::RecordKey::parse(next.as_bytes()).unwrap());
    }
    seen.dedup();
    assert_eq!((seen.len(), pages), (5, 3));
}
