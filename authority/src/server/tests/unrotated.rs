//! Tests of the time between a revocation and its rotation: the revoked machine gets no new secret by any path.

use cinnabar_abe::SecretBytes;
use cinnabar_authority_api::{CertId, Generation, RecordKey, ZoneId};
use serde_json::{Value, json};

use super::key_servers::at_home;
use super::prewrapped::replacement;
use super::requests::{NAME, get, requested, signed};
use super::world::{Answered, Who, World, upload};
use super::wrapping::{Machine, cert, put, restrictions, rotate, stored, switch, wrap_all};
use crate::customers::uploads::Upload;
use crate::customers::uploads::certificates::requests::NewRequest;

const EU: &str = "region: EU";
const NOT_FRANCE: &str = "not country: FR";

fn shop() -> ZoneId {
    "shop".parse().unwrap()
}

async fn world() -> World {
    let mut world = World::new().await;
    world.serve_machines();
    world.unseal().await;
    world
}

/// Revokes `par-1`, the machine in France.
async fn revoke(world: &World, fields: Value) -> Value {
    let body = with(json!({ "machines": ["par-1"], "reason": "stolen" }), fields);
    let answer = world.call("POST", "/v1/machines:revoke", Who::Operator, body.to_string()).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.json()
}

fn with(mut body: Value, mut fields: Value) -> Value {
    body.as_object_mut().unwrap().append(fields.as_object_mut().unwrap());
    body
}

fn acknowledged(body: Value) -> Value {
    with(body, json!({ "acknowledge": ["revoked-machine"] }))
}

#[track_caller]
fn assert_refused(answer: &Answered, what: &str) {
    assert_eq!((answer.status, answer.code().as_str()), (409, "rotation-required"), "{what}: {answer:?}");
    assert!(!answer.text.contains("par-1"), "a customer learns no machine's name: {answer:?}");
}

async fn alarms(world: &World) -> String {
    world.call("GET", "/v1/alarms", Who::Operator, "").await.json()["alarms"].to_string()
}

#[tokio::test]
async fn no_path_gives_a_revoked_machine_a_new_secret_unless_its_owner_acknowledges_it() {
    let world = world().await;
    let path = format!("certificates/{}", stored(&world, NAME, EU).await);
    let narrow = with(upload(&["de.shop.example"]), json!({ "policy": NOT_FRANCE }));
    let widened = format!("certificates/{}", world.stored(&narrow).await);
    let home = upload(&["home.shop.example"]);
    let brought = format!("certificates/{}", world.stored(&at_home(home.clone())).await);
    let (request, _) = requested(&world, json!({ "hostnames": ["made.shop.example"] })).await;
    let prewrapped = replacement(&world, NAME, EU).await;
    revoke(&world, json!({})).await;
    let other = || upload(&["new.shop.example"]);
    let calls = [
        ("PUT", path.as_str(), prewrapped),
        ("POST", "certificates", other()),
        ("POST", "certificates?dry_run=true", other()),
        ("POST", "certificates", at_home(other())),
        ("PUT", path.as_str(), upload(&[NAME])),
        ("PUT", widened.as_str(), with(narrow, json!({ "policy": "" }))),
        ("PUT", brought.as_str(), home),
        ("POST", "certificates:deploy", upload(&[NAME])),
        ("POST", "certificates:prewrap", json!({ "certificate": other()["certificate"] })),
        ("POST", "certificates:prewrap?dry_run=true", json!({ "certificate": other()["certificate"] })),
        ("POST", "requests", json!({ "hostnames": [NAME] })),
        ("POST", "certificates?dry_run=true", json!({ "certificate": signed(&world, &request, &[]) })),
        ("POST", "certificates", json!({ "certificate": signed(&world, &request, &[]) })),
        ("PUT", "secrets/api", json!({ "secret": "c2VjcmV0" })),
    ];
    let before = world.touched();
    for (method, path, body) in &calls {
        assert_refused(&world.shop(method, path, body).await, path);
    }
    let compatible = "/client/v4/zones/shop/custom_certificates";
    let refused = world.call("POST", compatible, Who::Token(&world.shop), other().to_string()).await;
    assert!(refused.status == 409 && refused.text.contains("revoked"), "{refused:?}");
    assert_eq!(world.touched(), before);
    for (method, path, body) in calls {
        let answer = world.shop(method, path, &acknowledged(body)).await;
        assert!(answer.status < 300, "{path}: {answer:?}");
    }
    let few = acknowledged(with(other(), json!({ "policy": "country: FR or country: DE" })));
    assert_eq!(world.shop("POST", "certificates", &few).await.code(), "few-holders", "one word accepts one risk");
}

#[tokio::test]
async fn changes_that_give_a_revoked_machine_nothing_pass_and_the_switch_ends_the_refusals() {
    let world = world().await;
    let first = upload(&[NAME]);
    let path = format!("certificates/{}", world.stored(&first).await);
    let undone = format!("certificates/{}", stored(&world, "undo.shop.example", EU).await);
    assert_eq!(world.shop("PUT", &undone, &upload(&["undo.shop.example"])).await.status, 200);
    let mut par = Machine::new(&world, "par-1", Generation::FIRST);
    revoke(&world, json!({})).await;
    assert!(alarms(&world).await.contains("cinnabar rotate start --because-of par-1"));
    for body in [json!({ "http2": true }), first.clone(), with(first, json!({ "policy": EU }))] {
        assert_eq!(world.shop("PUT", &path, &body).await.status, 200);
    }
    stored(&world, "de.shop.example", NOT_FRANCE).await;
    assert_refused(&world.shop("POST", &format!("{undone}/undo"), &json!({})).await, "undo");
    assert_eq!(world.shop("POST", &format!("{undone}/undo?acknowledge=revoked-machine"), &json!({})).await.status, 200);

    let next = rotate(&world).await;
    assert_refused(&world.shop("POST", "certificates", &upload(&["new.shop.example"])).await, "before the switch");
    assert!(alarms(&world).await.contains("par-1"));
    switch(&world, next).await;
    let id = stored(&world, "new.shop.example", EU).await;
    assert!(!par.reads(&world, &cert(&world, &id).await).await);
    assert!(!alarms(&world).await.contains("par-1"));
}

#[tokio::test]
async fn a_process_that_has_not_seen_a_revocation_stores_nothing() {
    let world = world().await;
    stored(&world, NAME, "").await;
    let rival = world.rival_uploads();
    revoke(&world, json!({})).await;
    let (zone, secret) = (shop(), SecretBytes::new(b"secret".to_vec()));
    let written = rival.put_secret("test", &zone, "api".parse().unwrap(), secret, Upload::default()).await;
    assert!(written.is_err());
    // It has read the generation's record, but not yet the revocation that was written with it.
    let key = RecordKey::System(Generation::FIRST);
    let (record, index) = world.store.0.lock().records[&key.to_bytes()].clone();
    {
        let mut record_index = rival.publisher.record_index().write();
        record_index.follow_to(index - 1);
        record_index.take(&key.to_bytes(), &record, index).unwrap();
        record_index.read_ahead(&key, index);
    }
    let secret = SecretBytes::new(b"secret".to_vec());
    assert!(rival.put_secret("test", &zone, "api".parse().unwrap(), secret, Upload::default()).await.is_err());
}

#[tokio::test]
async fn an_acme_order_waits_without_a_failure_and_goes_on_at_the_switch() {
    let world = world().await;
    let uploads = &world.api.uploads;
    let ordered = async |name: &str, acknowledge: &[&str]| -> CertId {
        let new = NewRequest {
            acknowledge: acknowledge.iter().map(|word| (*word).to_owned()).collect(),
            hostnames: vec![name.parse().unwrap()],
            acme: Some(true),
            ..Default::default()
        };
        uploads.request("test", &shop(), new, true).await.unwrap().request.id
    };
    let (idle, running) = (ordered(NAME, &[]).await, ordered("b.shop.example", &[]).await);
    let attempt = uploads.begin_attempt(&shop(), &running, 60_000).await.unwrap().unwrap();
    let known = uploads.key_pair_for(&attempt).await.unwrap();
    revoke(&world, json!({})).await;
    let refused = uploads.confirm_attempt(&attempt, &known.hostnames).await.unwrap_err();
    uploads.end_attempt(&attempt, &[], Some(refused.detail())).await.unwrap();
    assert_eq!(uploads.due_orders(), (Vec::new(), 0));
    for id in [&idle, &running] {
        assert!(uploads.begin_attempt(&shop(), id, 60_000).await.unwrap().is_none());
        let order = get(&world, &format!("requests/{id}")).await["acme"].take();
        assert!(order["state"] == "waiting" && order["problem"].as_str().unwrap().contains("revoked"), "{order}");
    }
    let urgent = ordered("c.shop.example", &["revoked-machine"]).await;
    assert_eq!(uploads.due_orders().0, [(shop(), urgent)]);
    switch(&world, rotate(&world).await).await;
    assert_eq!(uploads.due_orders().0.len(), 3);
    let attempt = uploads.begin_attempt(&shop(), &running, 60_000).await.unwrap().unwrap();
    assert_ne!(uploads.key_pair_for(&attempt).await.unwrap().spki_sha256, known.spki_sha256);
}

#[tokio::test]
async fn the_end_of_a_restriction_gives_a_revoked_machine_nothing_and_blocks_no_rotation() {
    let world = world().await;
    let restrictions = restrictions(&world);
    restrictions.set("test", NOT_FRANCE, false, false).await.unwrap();
    let id = stored(&world, NAME, EU).await;
    // It gets a key of the new generation before it is revoked.
    let next = rotate(&world).await;
    let name = "par-1".parse().unwrap();
    let mut record = world.api.uploads.publisher.record_index().read().machines()[&name].record(&name);
    let mut issued = record.issued[0].clone();
    issued.generation = next;
    record.issued.push(issued);
    put(&world, record).await;
    let mut thieves = [Generation::FIRST, next].map(|generation| Machine::new(&world, "par-1", generation));
    revoke(&world, json!({})).await;
    restrictions.lift("test", false).await.unwrap();
    wrap_all(&world).await;
    assert!(!thieves[0].reads(&world, &cert(&world, &id).await).await);

    switch(&world, next).await;
    wrap_all(&world).await;
    let moved = cert(&world, &id).await;
    assert!(!thieves[1].reads(&world, &moved).await);
    assert!(Machine::new(&world, "fra-1", next).reads(&world, &moved).await, "the old generation can end");
    assert_refused(&world.shop("POST", "certificates", &upload(&["new.shop.example"])).await, "it has the new key");
    let said = alarms(&world).await;
    assert!(said.contains("another rotation") && said.contains("1 key stays"), "{said}");
}

#[tokio::test]
async fn a_revocation_stands_if_its_rotation_does_not_start() {
    let world = world().await;
    let dry = revoke(&world, json!({ "rotate": true, "dry_run": true })).await;
    assert_eq!((&dry["unrotated"], &dry["index"]), (&json!(["par-1"]), &json!(0)));
    // This world serves no rotations.
    let done = revoke(&world, json!({ "rotate": true })).await;
    assert!(done["index"] != 0 && done["rotation_refused"].is_string(), "{done}");
    assert_eq!(done["needs_rotation"], json!(["par-1"]));
}
