//! Tests of the limits of a key pair that several certificates share.

use cinnabar_authority_api::ZoneId;
use rcgen::{KeyPair, PublicKeyData, SignatureAlgorithm};
use serde_json::{Value, json};

use super::requests::{get, requested, signed};
use super::world::{DAY_S, NOW_S, Who, World, at, certificate_for, new_key, upload};
use super::wrapping::{restrictions, wrap_all};
use crate::customers::uploads::Upload;
use crate::problem::Code;

const EU: &str = "region: EU";
const NARROW: &str = "region: EU and not country: FR";
const WIDER: &str = "wider-limits";

/// The upload of a certificate for a name in `shop.example`, with further fields.
fn body(name: &str, key: &KeyPair, mut fields: Value) -> Value {
    fields["certificate"] = certificate_for(&[&format!("{name}.shop.example")], key, |_| ()).into();
    fields["private_key"] = key.serialize_pem().into();
    fields
}

#[tokio::test]
async fn no_path_stores_a_key_under_wider_limits_than_it_has() {
    let (world, key) = (World::new().await, new_key());
    let first =
        world.stored(&body("a", &key, json!({ "policy": EU, "served_by": EU, "min_tls_version": "1.3" }))).await;
    let same = || json!({ "policy": EU, "served_by": EU, "min_tls_version": "1.3" });
    let twin = format!("certificates/{}", world.stored(&body("b", &key, same())).await);
    let unrelated = format!("certificates/{}", world.stored(&upload(&["c.shop.example"])).await);
    let before = world.store.touched().1;
    for (field, value) in [("policy", "not country: US"), ("served_by", ""), ("min_tls_version", "1.2")] {
        let mut wider = body("d", &key, same());
        wider[field] = value.into();
        let calls = [("POST", "certificates"), ("POST", "certificates:deploy"), ("PUT", &*twin), ("PUT", &*unrelated)];
        for (method, path) in calls {
            for query in ["", "?dry_run=true"] {
                let refused = world.shop(method, &format!("{path}{query}"), &wider).await;
                assert_eq!(refused.code(), WIDER, "{field} {method} {path}{query}");
                assert_eq!(refused.json()["pointer"], format!("/{field}"));
                assert!(method == "POST" || path != twin || refused.text.contains(&first), "{refused:?}");
            }
        }
    }
    // The limit is shown as it can be sent.
    assert_eq!(get(&world, &twin).await["served_by"], EU);
    assert!(world.shop("PUT", &twin, &json!({ "served_by": "" })).await.text.contains(EU));
    for change in [json!({ "served_by": "" }), json!({ "min_tls_version": "1.2" })] {
        assert_eq!(world.shop("PUT", &twin, &change).await.code(), WIDER);
    }
    assert_eq!(world.shop("POST", "certificates:deploy", &body("d", &key, json!({}))).await.code(), WIDER);
    let compatible = body("d", &key, json!({})).to_string();
    let refused = world.call("POST", "/client/v4/zones/shop/custom_certificates", Who::Token(&world.shop), compatible);
    assert_eq!(refused.await.status, 422);
    assert_eq!(world.store.touched().1, before);
}

#[tokio::test]
async fn an_acknowledged_wider_certificate_is_renewed_and_shows_on_the_others() {
    let (world, key) = (World::new().await, new_key());
    let first = format!("certificates/{}", world.stored(&body("a", &key, json!({ "policy": EU }))).await);
    assert_eq!(get(&world, &first).await["key_limits"], Value::Null);
    let wide = world.stored(&body("b", &key, json!({ "acknowledge": [WIDER] }))).await;
    let shown = json!({ "policy": "everywhere", "served_by": null, "min_tls_version": "1.2", "certificates": [wide] });
    assert_eq!(get(&world, &first).await["key_limits"], shown);
    let renewed = world.shop("POST", "certificates:deploy", &body("b", &key, json!({}))).await.json();
    assert_eq!((&renewed["outcome"], &renewed["key_limits"]), (&json!("replaced"), &Value::Null));
    let path = format!("certificates/{wide}");
    let narrowed = world.shop("PUT", &path, &body("b", &key, json!({ "policy": "not country: US" }))).await;
    assert_eq!(narrowed.status, 200, "{narrowed:?}");
    assert_eq!(get(&world, &first).await["key_limits"]["policy"], "(region: EU) or (not country: US)");
    assert_eq!(world.shop("DELETE", &path, &json!({})).await.status, 200);
    assert_eq!(get(&world, &first).await["key_limits"], Value::Null);
}

#[tokio::test]
async fn neither_todays_machines_nor_a_restriction_decide_what_is_wider() {
    let (world, key) = (World::new().await, new_key());
    world.unseal().await;
    world.stored(&body("a", &key, json!({ "policy": NARROW }))).await;
    restrictions(&world).set("test", "not country: FR", false, false).await.unwrap();
    wrap_all(&world).await;
    for (policy, code) in [
        // The same machines satisfy these two today.
        (EU, WIDER),
        ("not country: FR and not country: US and not country: IN", WIDER),
        ("not (country: FR or not region: EU)", ""),
        ("region: EU and not country: FR and not country: IT", ""),
    ] {
        let answer =
            world.shop("POST", "certificates?dry_run=true", &body("b", &key, json!({ "policy": policy }))).await;
        assert_eq!(answer.code(), code, "{policy}");
    }
}

#[tokio::test]
async fn neither_an_undo_nor_a_completed_request_widens_a_key() {
    let (world, key) = (World::new().await, new_key());
    let path = format!("certificates/{}", world.stored(&body("a", &key, json!({}))).await);
    assert_eq!(world.shop("PUT", &path, &upload(&["a.shop.example"])).await.status, 200);
    world.stored(&body("b", &key, json!({ "policy": EU }))).await;
    assert_eq!(world.shop("POST", &format!("{path}/undo"), &json!({})).await.code(), WIDER);
    assert_eq!(world.shop("POST", &format!("{path}/undo?acknowledge={WIDER}"), &json!({})).await.status, 200);

    // Only a key server's certificate can have the public key of a waiting request.
    let (request, _) = requested(&world, json!({ "hostnames": ["c.shop.example"] })).await;
    let client = upload(&["client.example"]);
    let remote = json!({
        "certificate": signed(&world, &request, &["d.shop.example"]), "min_tls_version": "1.3",
        "key_servers": ["keys.shop.example:2407"], "key_server_ca": client["certificate"],
        "client_certificate": client["certificate"], "client_key": client["private_key"],
    });
    world.stored(&remote).await;
    let mut chain = json!({ "certificate": signed(&world, &request, &[]) });
    for path in ["certificates?dry_run=true", "certificates"] {
        assert_eq!(world.shop("POST", path, &chain).await.code(), WIDER);
    }
    chain["acknowledge"] = json!([WIDER]);
    world.stored(&chain).await;
}

/// An RSA public key with other bytes.
struct Respelled(Vec<u8>);

impl PublicKeyData for Respelled {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_RSA_SHA256
    }
}

#[tokio::test]
async fn the_same_rsa_modulus_with_another_exponent_is_refused() {
    let world = World::new().await;
    let key = KeyPair::from_pem(include_str!("../../../testdata/rsa2048-pkcs8.key")).unwrap();
    world.stored(&body("a", &key, json!({ "policy": EU }))).await;
    // The exponent 65539 in place of 65537.
    let mut public = key.der_bytes().to_vec();
    *public.last_mut().unwrap() = 3;
    let mut params = rcgen::CertificateParams::new(["b.shop.example".to_owned()]).unwrap();
    (params.not_before, params.not_after) = (at(NOW_S), at(NOW_S + DAY_S));
    let issuer = rcgen::Issuer::new(rcgen::CertificateParams::default(), new_key());
    let client = upload(&["client.example"]);
    let remote = json!({
        "certificate": params.signed_by(&Respelled(public), &issuer).unwrap().pem(),
        "key_servers": ["keys.shop.example:2407"], "key_server_ca": client["certificate"],
        "client_certificate": client["certificate"], "client_key": client["private_key"],
    });
    assert_eq!(world.shop("POST", "certificates", &remote).await.code(), "unsupported-key");
}

#[tokio::test]
async fn concurrent_uploads_do_not_widen_each_other() {
    let (world, key) = (World::new().await, new_key());
    let [one, two] = [("a", "not country: US"), ("b", "not country: IN")]
        .map(|(name, policy)| body(name, &key, json!({ "policy": policy })));
    let (one, two) = tokio::join!(world.shop("POST", "certificates", &one), world.shop("POST", "certificates", &two));
    let mut codes = [one.code(), two.code()];
    codes.sort();
    assert_eq!(codes, ["", WIDER]);

    // Another process has not seen the narrow certificate yet.
    let key = new_key();
    world.stored(&upload(&["c.shop.example"])).await;
    world.stored(&body("d", &new_key(), json!({ "policy": EU }))).await;
    let rival = world.rival_uploads();
    world.stored(&body("e", &key, json!({ "policy": EU }))).await;
    let wide = Upload {
        certificate: Some(certificate_for(&["f.shop.example"], &key, |_| ())),
        private_key: Some(cinnabar_authority_api::http::SecretText::new(key.serialize_pem())),
        ..Upload::default()
    };
    let zone: ZoneId = "shop".parse().unwrap();
    assert_eq!(rival.create("test", &zone, wide).await.unwrap_err().code(), Code::Conflict);
}
