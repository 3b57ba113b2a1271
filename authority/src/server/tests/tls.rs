//! Tests of a site's TLS settings and of Ed25519 keys.

use cinnabar_authority_api::records::KeyKind;
use rcgen::{KeyPair, PKCS_ED25519};
use serde_json::{Value, json};

use super::world::{World, certificate_for, upload};
use super::wrapping::{restrictions, wrap_all};

const NAME: &str = "www.shop.example";

fn ed25519() -> Value {
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    json!({ "certificate": certificate_for(&[NAME], &key, |_| ()), "private_key": key.serialize_pem() })
}

fn with(field: &str, value: Value) -> Value {
    let mut body = upload(&[NAME]);
    body[field] = value;
    body
}

#[tokio::test]
async fn settings_stay_until_their_owner_changes_them() {
    let world = World::new().await;
    world.unseal().await;
    let path = format!("certificates/{}", world.stored(&with("http2", true.into())).await);
    // The version of the stored record, and its settings.
    let stored = async || {
        let shown = world.shop("GET", &path, &json!({})).await.json();
        json!([shown["version"], shown["http2"], shown["min_tls_version"]])
    };
    assert_eq!(stored().await, json!([1, true, "1.2"]));
    world.shop("PUT", &path, &upload(&[NAME])).await;
    assert_eq!(stored().await, json!([2, true, "1.2"]), "replaced");
    world.shop("PUT", &path, &json!({ "min_tls_version": "1.3" })).await;
    assert_eq!(stored().await, json!([3, true, "1.3"]), "changed without the key");
    world.shop("POST", &format!("{path}/undo"), &json!({})).await;
    assert_eq!(stored().await, json!([4, true, "1.3"]), "the first certificate is back");
    restrictions(&world).set("test", "not country: FR", false, false).await.unwrap();
    wrap_all(&world).await;
    assert_eq!(stored().await, json!([5, true, "1.3"]), "wrapped again");
    let renewal = upload(&[NAME]);
    world.shop("POST", "certificates:deploy", &renewal).await;
    assert_eq!(stored().await, json!([6, true, "1.3"]), "renewed");
    world.shop("POST", "certificates:deploy", &json!({ "certificate": renewal["certificate"], "http2": false })).await;
    assert_eq!(stored().await, json!([7, false, "1.3"]), "deployed again with a setting");
    for wrong in [json!({ "min_tls_version": "1.1" }), json!({ "min_tls_version": 1.3 }), json!({ "http2": "yes" })] {
        assert_eq!(world.shop("PUT", &path, &wrong).await.code(), "invalid-field", "{wrong}");
    }
}

#[tokio::test]
async fn an_ed25519_key_serves_next_to_an_ecdsa_key() {
    let world = World::new().await;
    let ecdsa = world.stored(&with("http2", false.into())).await;
    let newer = world.stored(&ed25519()).await;
    assert_eq!(world.serving(NAME), [(KeyKind::Ecdsa, ecdsa), (KeyKind::Ed25519, newer)]);
}
