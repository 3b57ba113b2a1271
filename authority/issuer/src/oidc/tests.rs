//! Attacks with ID tokens. `tests/system/authority/login.rs` has a real provider.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use base64ct::{Base64UrlUnpadded, Encoding};
use jsonwebtoken::{EncodingKey, Header};
use serde_json::json;

use super::*;

const PROVIDER: &str = "https://id.example";
const NOW_S: u64 = 1_800_000_000;
const KEY: &[u8] = b"the public key of the person who signs in";

impl Oidc {
    fn sign_in(&self, token: &str, public_key: &[u8], now_ms: u64) -> Result<Grant, Problem> {
        self.grant(&self.verify(token)?, public_key, now_ms)
    }
}

fn signing_key() -> EncodingKey {
    let key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new()).unwrap();
    EncodingKey::from_ec_der(key.as_ref())
}

fn config() -> OidcConfig {
    let groups = json!({ "operator": ["sre"], "scraper": ["staff"] });
    serde_json::from_value(json!({ "provider": PROVIDER, "groups": groups })).unwrap()
}

/// A verifier whose provider lists this key as `k`.
fn verifier(key: &EncodingKey, algorithm: Algorithm) -> Oidc {
    let mut key = Jwk::from_encoding_key(key, algorithm).unwrap();
    key.common.key_id = Some("k".to_owned());
    let keys = Arc::new(Keys { last: Mutex::new(Ok(vec![key])), missed: Notify::new() });
    Oidc { conf: config(), keys, _following: None }
}

/// A valid token with these changes; null removes a claim.
fn token(key: &EncodingKey, algorithm: Algorithm, changes: &Value) -> String {
    let mut claims = json!({
        "iss": PROVIDER, "aud": "cinnabar", "sub": "17", "iat": NOW_S, "exp": NOW_S + 300,
        "nonce": hex::encode(sha256(KEY)), "email": "Alice@example.org", "groups": ["staff", "sre"],
    });
    let fields = claims.as_object_mut().unwrap();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    let mut header = Header::new(algorithm);
    header.kid = Some("k".to_owned());
    jsonwebtoken::encode(&header, &claims, key).unwrap()
}

#[test]
fn a_token_with_one_wrong_claim_is_refused() {
    let key = signing_key();
    let oidc = verifier(&key, Algorithm::ES256);
    let verify = |changes: &Value| oidc.sign_in(&token(&key, Algorithm::ES256, changes), KEY, NOW_S * 1000);
    assert_eq!(verify(&json!({})).unwrap().role, Role::Operator);
    assert_eq!(verify(&json!({ "groups": "staff" })).unwrap().role, Role::Scraper);
    verify(&json!({ "aud": ["cinnabar", "wiki"], "azp": "cinnabar" })).unwrap();
    for (changes, status, reason) in [
        (json!({ "aud": "wiki" }), 401, "`aud` is not"),
        (json!({ "aud": null }), 401, "lacks `aud`"),
        (json!({ "aud": ["cinnabar", "wiki"] }), 401, "another client"),
        (json!({ "azp": "wiki" }), 401, "another client"),
        (json!({ "iss": "https://id.example.evil" }), 401, "`iss` is not"),
        (json!({ "iss": null }), 401, "lacks `iss`"),
        (json!({ "iat": NOW_S - 100, "exp": NOW_S - 61 }), 401, "expired"),
        (json!({ "iat": NOW_S - 601 }), 401, "expired"),
        (json!({ "exp": null }), 401, "lacks `iat` or `exp`"),
        (json!({ "iat": u64::MAX }), 401, "not valid yet"),
        (json!({ "nbf": NOW_S + 61 }), 401, "not valid yet"),
        (json!({ "nonce": hex::encode(sha256(b"another key")) }), 401, "nonce"),
        (json!({ "nonce": null }), 401, "nonce"),
        (json!({ "sub": "" }), 401, "lacks `sub`"),
        (json!({ "groups": ["SRE", "sre2", ["sre"]] }), 403, "No group"),
        (json!({ "groups": null }), 403, "No group"),
    ] {
        let problem = verify(&changes).unwrap_err();
        assert!(problem.status() == status && problem.detail().contains(reason), "{changes}: {problem:?}");
    }
}

#[test]
fn only_the_providers_asymmetric_signature_counts() {
    let (key, secret) = (signing_key(), EncodingKey::from_secret(b"published").unwrap());
    let (good, encode) = (token(&key, Algorithm::ES256, &json!({})), Base64UrlUnpadded::encode_string);
    let (signed, signature) = good.rsplit_once('.').unwrap();
    let (header, claims) = signed.split_once('.').unwrap();
    let other = token(&key, Algorithm::ES256, &json!({ "sub": "18" }));
    let symmetric = token(&secret, Algorithm::HS256, &json!({}));
    for forged in [
        format!("{}.{claims}.", encode(br#"{"alg":"none","kid":"k"}"#)),
        format!("{}.{claims}.{signature}", encode(br#"{"alg":"RS256","kid":"k"}"#)),
        format!("{header}.{}.{signature}", other.split('.').nth(1).unwrap()),
        format!("{signed}."),
        token(&signing_key(), Algorithm::ES256, &json!({})),
        symmetric.clone(),
        String::new(),
    ] {
        let problem = verifier(&key, Algorithm::ES256).sign_in(&forged, KEY, NOW_S * 1000).unwrap_err();
        assert_eq!(problem.code(), Code::Unauthenticated, "{forged}");
    }
    // Even if the provider lists the symmetric key.
    assert!(verifier(&secret, Algorithm::HS256).sign_in(&symmetric, KEY, NOW_S * 1000).is_err());
}

#[test]
fn a_replayed_token_gives_no_later_certificate_and_none_for_another_key() {
    let key = signing_key();
    let (oidc, token) = (verifier(&key, Algorithm::ES256), token(&key, Algorithm::ES256, &json!({})));
    for later_s in [0, 200] {
        let grant = oidc.sign_in(&token, KEY, (NOW_S + later_s) * 1000).unwrap();
        assert_eq!(grant.validity, Validity::hours(8, NOW_S * 1000));
    }
    assert!(oidc.sign_in(&token, b"the thief's key", NOW_S * 1000).unwrap_err().detail().contains("nonce"));
}

#[test]
fn accounts_with_the_same_label_have_different_names() {
    let alice = name(PROVIDER, "17", "Alice@example.org");
    assert!(alice.as_str().starts_with("oidc.alice-example-org."), "{alice}");
    for (provider, account, label) in [
        (PROVIDER, "18", "Alice@example.org"),
        (PROVIDER, "18", &alice.as_str()[NAME_PREFIX.len()..]),
        ("https://id.example1", "7", "Alice@example.org"),
    ] {
        assert_ne!(name(provider, account, label), alice);
    }
    for label in ["", "..", "-", "ü", &"a".repeat(99), &"a-".repeat(50), &format!("b{}", "a-".repeat(50))] {
        assert!(name(PROVIDER, "17", label).as_str().starts_with(NAME_PREFIX));
    }
}

#[test]
fn a_wrong_configuration_names_its_key() {
    for (conf, key) in [
        (OidcConfig { provider: "http://id.example".to_owned(), ..config() }, "oidc.provider"),
        (OidcConfig { hours: 25, ..config() }, "oidc.hours"),
        (OidcConfig { groups: Default::default(), ..config() }, "oidc.groups"),
    ] {
        assert!(Oidc::start(conf, &Env::system()).is_err_and(|error| error.starts_with(key)), "{key}");
    }
    let voters = json!({ "provider": PROVIDER, "groups": { "voter": ["sre"] } });
    assert!(serde_json::from_value::<OidcConfig>(voters).is_err());
}
