//! Tests of keys that their owner prewraps, with honest customers and with customers who lie.

use std::sync::Arc;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use base64ct::{Base64, Encoding};
use cinnabar_abe::envelope::WrappedSecret;
use cinnabar_authority_api::Generation;
use cinnabar_authority_api::prewrap::Offer;
use cinnabar_authority_api::records::State;
use cinnabar_runtime::env::SystemRng;
use rcgen::KeyPair;
use serde_json::{Value, json};

use super::world::{Who, World, certificate_for, new_key};
use super::wrapping::{Machine, cert, end_unused, restrictions, rotate, stored, switch, wrap_all};
use crate::limits::{POLICY_REPLACED_MS, POLICY_UNUSED_MS, PRIVATE_KEY_BYTES_MAX};

const EU: &str = "region: EU";

/// A customer with a certificate and its key.
struct Customer {
    key: Arc<KeyPair>,
    /// The fields that the offer's request and the upload share.
    fields: Value,
}

impl Customer {
    fn new(name: &str, policy: &str) -> Self {
        let key = new_key();
        let fields = json!({ "certificate": certificate_for(&[name], &key, |_| ()), "policy": policy });
        Self { key: key.into(), fields }
    }

    /// The same key, with one field changed.
    fn with(&self, name: &str, value: impl Into<Value>) -> Self {
        let mut fields = self.fields.clone();
        fields[name] = value.into();
        Self { key: self.key.clone(), fields }
    }

    async fn offer(&self, world: &World) -> Offer {
        let answer = world.shop("POST", "certificates:prewrap", &self.fields).await;
        serde_json::from_str(&answer.text).unwrap_or_else(|_| panic!("{answer:?}"))
    }

    fn sign(&self, message: &[u8]) -> String {
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, self.key.serialized_der()).unwrap();
        Base64::encode_string(pair.sign(&SystemRandom::new(), message).unwrap().as_ref())
    }

    /// An upload with any bytes, and a valid proof for them.
    fn upload_of(&self, offer: &Offer, wrapped: &WrappedSecret) -> Value {
        let (proof, wrapped) = (self.sign(&offer.message(wrapped)), Base64::encode_string(wrapped.as_bytes()));
        let prewrapped =
            json!({ "ticket": offer.ticket, "policy_key": offer.policy_key, "wrapped": wrapped, "proof": proof });
        self.with("prewrapped_key", prewrapped).fields
    }

    fn upload(&self, offer: &Offer) -> Value {
        self.upload_of(offer, &offer.wrap(&SystemRng, self.key.serialized_der()).unwrap())
    }
}

/// The body of a prewrapped replacement of a certificate, with a new key pair.
pub async fn replacement(world: &World, name: &str, policy: &str) -> Value {
    let customer = Customer::new(name, policy);
    customer.upload(&customer.with("deploy", true).offer(world).await)
}

fn garbage() -> WrappedSecret {
    WrappedSecret::from_bytes(&[1; 200]).unwrap()
}

async fn is_read(world: &World, machine: &str, generation: Generation, id: &str) -> bool {
    Machine::new(world, machine, generation).reads(world, &cert(world, id).await).await
}

#[tokio::test]
async fn a_prewrapped_key_is_stored_renewed_and_brought_back_like_any_other() {
    let world = World::new().await;
    world.unseal().await;
    let first = Customer::new("www.shop.example", EU);
    let offer = first.offer(&world).await;
    let id = world.stored(&first.upload(&offer)).await;
    assert_eq!(id, offer.id.as_str());
    assert!(is_read(&world, "fra-1", Generation::FIRST, &id).await);
    assert!(!is_read(&world, "iad-1", Generation::FIRST, &id).await);

    let next = Customer::new("www.shop.example", EU).with("policy", Value::Null);
    let offer = next.with("deploy", true).offer(&world).await;
    let renewed = world.shop("POST", "certificates:deploy", &next.upload(&offer)).await.json();
    assert_eq!((&renewed["outcome"], &renewed["id"], &renewed["policy"]), (&json!("replaced"), &json!(id), &json!(EU)));
    assert!(is_read(&world, "fra-1", Generation::FIRST, &id).await);

    assert_eq!(world.shop("POST", &format!("certificates/{id}/undo"), &json!({})).await.status, 200);
    let same_key = json!({ "certificate": certificate_for(&["new.shop.example"], &first.key, |_| ()) });
    assert_eq!(world.shop("PUT", &format!("certificates/{id}"), &same_key).await.status, 200);
    assert!(is_read(&world, "fra-1", Generation::FIRST, &id).await);
}

#[tokio::test]
async fn a_proof_counts_only_for_its_key_its_bytes_and_its_offer() {
    let world = World::new().await;
    let customer = Customer::new("www.shop.example", EU);
    let (offer, second) = (customer.offer(&world).await, customer.offer(&world).await);
    let wide = customer.with("policy", "").offer(&world).await;
    let good = customer.upload(&offer);
    let changed = |name: &str, value: String| {
        let mut body = good.clone();
        body["prewrapped_key"][name] = value.into();
        body
    };
    let thief = Customer { key: new_key().into(), fields: customer.fields.clone() };
    let handshake = [&[b' '; 64][..], b"TLS 1.3, server CertificateVerify\0", &[7; 32]].concat();
    let mut widened = changed("policy_key", wide.policy_key);
    widened["policy"] = "".into();
    let sent = Customer { key: customer.key.clone(), fields: good.clone() };
    let before = world.touched();
    for (code, body) in [
        ("key-mismatch", thief.upload(&offer)),
        ("key-mismatch", changed("proof", customer.sign(&handshake))),
        ("key-mismatch", changed("wrapped", Base64::encode_string(garbage().as_bytes()))),
        ("key-mismatch", changed("ticket", second.ticket)),
        ("key-mismatch", widened),
        ("conflict", sent.with("policy", "").fields),
        ("conflict", sent.with("policy", "not country: FR").fields),
        ("exclusive-fields", sent.with("private_key", customer.key.serialize_pem()).fields),
        ("invalid-field", changed("wrapped", Base64::encode_string(&vec![1; PRIVATE_KEY_BYTES_MAX + 1]))),
        ("invalid-field", changed("wrapped", String::new())),
        ("invalid-field", changed("proof", "?".to_owned())),
    ] {
        assert_eq!(world.shop("POST", "certificates", &body).await.code(), code, "{body}");
    }
    // Another zone has a certificate for the same public key, and has seen the upload.
    let theirs = sent.with("certificate", certificate_for(&["other.example"], &customer.key, |_| ())).fields;
    let moved = world.call("POST", "/v1/zones/other/certificates", Who::Token(&world.other), theirs.to_string()).await;
    assert_eq!(moved.code(), "key-mismatch");
    assert_eq!(world.touched(), before);
    world.stored(&good).await;
}

#[tokio::test]
async fn a_recorded_upload_cannot_be_sent_again() {
    let world = World::new().await;
    let wide = Customer::new("www.shop.example", "");
    let first = wide.upload(&wide.offer(&world).await);
    let id = world.stored(&first).await;
    let path = format!("certificates/{id}");
    let second = wide.upload(&wide.with("id", &*id).offer(&world).await);
    assert_eq!(world.shop("PUT", &path, &second).await.status, 200);
    let narrow = wide.with("policy", EU).with("certificate", Value::Null);
    let offer = narrow.with("id", &*id).offer(&world).await;
    assert_eq!(world.shop("PUT", &path, &narrow.upload(&offer)).await.json()["policy"], EU);
    for body in [&first, &second] {
        assert_eq!(world.shop("PUT", &path, body).await.code(), "conflict");
    }
    assert_eq!(world.shop("DELETE", &path, &json!({})).await.status, 200);
    for body in [&first, &second] {
        assert_eq!(world.shop("POST", "certificates", body).await.code(), "conflict");
    }
}

#[tokio::test]
async fn a_recorded_dry_run_is_no_real_upload() {
    let world = World::new().await;
    // The wide policy has a key, so its dry offers name a real one.
    stored(&world, "plain.shop.example", "").await;
    let narrow = Customer::new("www.shop.example", EU);
    let id = world.stored(&narrow.upload(&narrow.offer(&world).await)).await;
    let (wide, new) = (narrow.with("policy", ""), Customer::new("new.shop.example", ""));
    let before = world.touched();
    for (method, path, customer, question) in [
        ("PUT", format!("certificates/{id}"), &wide, &wide.with("id", &*id)),
        ("POST", "certificates".to_owned(), &new, &new),
    ] {
        let offer = world.shop("POST", "certificates:prewrap?dry_run=true", &question.fields).await;
        let offer: Offer = serde_json::from_str(&offer.text).unwrap();
        let mut body = customer.upload(&offer);
        assert_eq!(world.shop(method, &format!("{path}?dry_run=true"), &body).await.status, 200);
        assert_eq!(world.shop(method, &path, &body).await.code(), "conflict");
        body["prewrapped_key"]["ticket"] = offer.ticket.strip_prefix("dry-").unwrap().into();
        assert_eq!(world.shop(method, &path, &body).await.code(), "key-mismatch");
    }
    assert_eq!(world.touched(), before);
}

#[tokio::test]
async fn neither_dry_runs_nor_the_quota_show_which_policies_other_zones_use() {
    let world = World::new().await;
    let limits = json!({ "limits": { "keys_max": 1 } }).to_string();
    assert_eq!(world.call("PATCH", "/v1/zones/shop", Who::Operator, limits).await.status, 200);
    for (name, policy) in [("a", EU), ("b", "not country: FR")] {
        let (path, body) = (format!("/v1/zones/other/secrets/{name}"), json!({ "secret": "AAAA", "policy": policy }));
        assert_eq!(world.call("PUT", &path, Who::Token(&world.other), body.to_string()).await.code(), "");
    }
    let [used, unused] = ["not country: FR", "not country: PL"].map(|policy| Customer::new("www.shop.example", policy));
    for customer in [&used, &unused] {
        let dry = async || {
            let answer = world.shop("POST", "certificates:prewrap?dry_run=true", &customer.fields).await;
            serde_json::from_str::<Offer>(&answer.text).unwrap()
        };
        let (first, second) = (dry().await, dry().await);
        assert_ne!(first.policy_key, second.policy_key);
        let other = Offer { policy_key: second.policy_key, ..first };
        assert_eq!(world.shop("POST", "certificates?dry_run=true", &customer.upload(&other)).await.status, 200);
    }
    // Each of the ten new policies of a day counts, also the one that has a key.
    let centers = ["fra", "ams", "waw", "par", "iad", "bom"].map(|dc| format!("dc: {dc}"));
    for policy in centers.iter().map(String::as_str).chain(["country: DE", "country: NL", "country: PL"]) {
        used.with("policy", policy).offer(&world).await;
    }
    let last = used.with("policy", EU);
    let offer = last.offer(&world).await;
    for customer in [&used, &unused] {
        let plain = customer.with("private_key", customer.key.serialize_pem());
        for query in ["", "?dry_run=true"] {
            for (path, body) in [("certificates:prewrap", &customer.fields), ("certificates", &plain.fields)] {
                assert_eq!(world.shop("POST", &format!("{path}{query}"), body).await.code(), "quota", "{path}{query}");
            }
        }
    }
    world.stored(&last.upload(&offer)).await;
}

#[tokio::test]
async fn garbage_for_the_same_certificate_can_be_undone() {
    let world = World::new().await;
    world.unseal().await;
    let customer = Customer::new("www.shop.example", EU);
    let id = world.stored(&customer.with("private_key", customer.key.serialize_pem()).fields).await;
    // The second attempt must not replace the good copy.
    for _ in 0..2 {
        let body = customer.upload_of(&customer.with("id", &*id).offer(&world).await, &garbage());
        assert_eq!(world.shop("PUT", &format!("certificates/{id}"), &body).await.status, 200);
    }
    assert!(!is_read(&world, "fra-1", Generation::FIRST, &id).await);
    assert_eq!(world.shop("POST", &format!("certificates/{id}/undo"), &json!({})).await.status, 200);
    assert!(is_read(&world, "fra-1", Generation::FIRST, &id).await);
}

#[tokio::test]
async fn nothing_is_stored_under_a_policy_key_that_ended_after_the_offer() {
    let world = World::new().await;
    world.unseal().await;
    let customer = Customer::new("www.shop.example", EU);
    let refused = async |offer: Offer| {
        let problem = world.shop("POST", "certificates", &customer.upload(&offer)).await.json();
        assert_eq!((&problem["code"], &problem["pointer"]), (&json!("conflict"), &json!("/prewrapped_key")));
    };
    let offer = customer.offer(&world).await;
    end_unused(&world, POLICY_UNUSED_MS).await;
    refused(offer).await;
    let offer = customer.offer(&world).await;
    switch(&world, rotate(&world).await).await;
    let after_loss = customer.offer(&world).await;
    refused(offer).await;
    restrictions(&world).set("test", "not country: NL", true, false).await.unwrap();
    refused(after_loss).await;
    world.stored(&customer.upload(&customer.offer(&world).await)).await;
}

#[tokio::test]
async fn offers_create_no_more_policy_keys_than_uploads_could() {
    let world = World::new().await;
    let limits = json!({ "limits": { "keys_max": 1 } }).to_string();
    assert_eq!(world.call("PATCH", "/v1/zones/shop", Who::Operator, limits).await.status, 200);
    let customer = Customer::new("www.shop.example", EU);
    let before = world.touched();
    let dry = world.shop("POST", "certificates:prewrap?dry_run=true", &customer.fields).await;
    let body = customer.upload(&serde_json::from_str(&dry.text).unwrap());
    assert_eq!(world.shop("POST", "certificates?dry_run=true", &body).await.status, 200);
    assert_eq!(world.shop("POST", "certificates", &body).await.code(), "conflict");
    let foreign = Customer::new("other.example", EU).fields;
    assert_eq!(world.shop("POST", "certificates:prewrap", &foreign).await.code(), "hostname-outside-zone");
    assert_eq!(world.touched(), before);

    let centers = ["fra", "ams", "waw", "par", "iad", "bom"];
    let policies = centers.iter().flat_map(|dc| [format!("dc: {dc}"), format!("not dc: {dc}")]);
    let mut codes = Vec::new();
    for policy in policies {
        codes.push(world.shop("POST", "certificates:prewrap", &customer.with("policy", policy).fields).await.code());
    }
    assert_eq!(codes, [vec![""; 10], vec!["quota"; 2]].concat());
}

#[tokio::test]
async fn garbage_delays_neither_a_rotation_nor_a_restriction() {
    let world = World::new().await;
    world.unseal().await;
    let plain = stored(&world, "plain.shop.example", EU).await;
    let honest = Customer::new("honest.shop.example", EU);
    let honest = world.stored(&honest.upload(&honest.offer(&world).await)).await;
    let liar = Customer::new("liar.shop.example", EU);
    let lie = world.stored(&liar.upload_of(&liar.offer(&world).await, &garbage())).await;
    // The replacement leaves garbage in the copy for an undo, too.
    let liar = Customer::new("liar.shop.example", EU);
    let body = liar.upload_of(&liar.with("id", &*lie).offer(&world).await, &garbage());
    assert!(world.shop("PUT", &format!("certificates/{lie}"), &body).await.json()["undo_until_ms"].is_u64());
    let swapper = Customer::new("swapper.shop.example", EU);
    let offer = swapper.offer(&world).await;
    world.stored(&swapper.upload_of(&offer, &offer.wrap(&SystemRng, new_key().serialized_der()).unwrap())).await;
    let old = cert(&world, &lie).await.policy;

    let next = rotate(&world).await;
    switch(&world, next).await;
    wrap_all(&world).await;
    end_unused(&world, POLICY_REPLACED_MS).await;
    assert_eq!(world.api.uploads.publisher.record_index().read().policy(&old).unwrap().record.state, State::Destroyed);
    restrictions(&world).set("test", "not country: NL", true, false).await.unwrap();
    wrap_all(&world).await;
    for (id, opens) in [(&plain, true), (&honest, true), (&lie, false)] {
        assert_eq!(is_read(&world, "fra-1", next, id).await, opens, "{id}");
    }
}
