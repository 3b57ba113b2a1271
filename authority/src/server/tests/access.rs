//! Permissions: every call with every kind of caller.

use super::world::{Who, World, request};
use crate::server::callers::Kind;
use crate::server::routes::ROUTES;

/// The intended table: every call with its permitted callers: `a`nybody, a `z`one's token, an operator's `t`oken, an
/// `o`perator's certificate, a `p`rovisioner's.
const MEANT: &[(&str, &str)] = &[
    ("GET /v1/openapi.json", "aztop"),
    ("POST /v1/policies:check", "zto"),
    ("POST /v1/zones", "to"),
    ("GET /v1/zones", "to"),
    ("GET /v1/zones/{zone}", "zto"),
    ("PATCH /v1/zones/{zone}", "to"),
    ("DELETE /v1/zones/{zone}", "to"),
    ("POST /v1/zones/{zone}/tokens", "o"),
    ("GET /v1/zones/{zone}/tokens", "to"),
    ("DELETE /v1/zones/{zone}/tokens/{id}", "to"),
    ("POST /v1/operator_tokens", "o"),
    ("GET /v1/operator_tokens", "to"),
    ("DELETE /v1/operator_tokens/{id}", "to"),
    ("POST /v1/clients", "o"),
    ("GET /v1/clients", "to"),
    ("DELETE /v1/clients/{id}", "to"),
    ("POST /v1/zones/{zone}/certificates", "zto"),
    ("GET /v1/zones/{zone}/certificates", "zto"),
    ("GET /v1/zones/{zone}/certificates/{id}", "zto"),
    ("PUT /v1/zones/{zone}/certificates/{id}", "zto"),
    ("DELETE /v1/zones/{zone}/certificates/{id}", "zto"),
    ("POST /v1/zones/{zone}/certificates:deploy", "zto"),
    ("POST /v1/zones/{zone}/certificates:prewrap", "zto"),
    ("POST /v1/zones/{zone}/certificates/{id}/undo", "zto"),
    ("GET /v1/certificates", "to"),
    ("GET /v1/zones/{zone}/former_certificates", "zto"),
    ("POST /v1/zones/{zone}/requests", "zto"),
    ("GET /v1/zones/{zone}/requests", "zto"),
    ("GET /v1/zones/{zone}/requests/{id}", "zto"),
    ("DELETE /v1/zones/{zone}/requests/{id}", "zto"),
    ("GET /v1/zones/{zone}/secrets", "zto"),
    ("PUT /v1/zones/{zone}/secrets/{name}", "zto"),
    ("GET /v1/zones/{zone}/secrets/{name}", "zto"),
    ("DELETE /v1/zones/{zone}/secrets/{name}", "zto"),
    ("POST /client/v4/zones/{zone}/custom_certificates", "z"),
    ("GET /client/v4/zones/{zone}/custom_certificates", "z"),
    ("GET /client/v4/zones/{zone}/custom_certificates/{id}", "z"),
    ("PATCH /client/v4/zones/{zone}/custom_certificates/{id}", "z"),
    ("DELETE /client/v4/zones/{zone}/custom_certificates/{id}", "z"),
    ("GET /client/v4/user/tokens/verify", "z"),
    // A machine that enrols, or a person who signs in, has the token in the body.
    ("POST /v1/enrol", "aztop"),
    ("POST /v1/login", "aztop"),
    ("POST /v1/machine_tokens", "op"),
    ("GET /v1/machines", "to"),
    ("POST /v1/machines:revoke", "o"),
    ("GET /v1/data_centers", "to"),
    ("POST /v1/data_centers:drain", "to"),
    ("POST /v1/data_centers:undrain", "to"),
    ("GET /v1/schema", "zto"),
    ("POST /v1/schema:check", "to"),
    ("GET /v1/rotation", "to"),
    ("POST /v1/rotation:start", "o"),
    ("POST /v1/rotation:change", "o"),
    ("POST /v1/rotation:record_key", "o"),
    ("GET /v1/ca", "to"),
    ("POST /v1/ca:start", "o"),
    ("POST /v1/ca:cancel", "o"),
    ("POST /v1/ca:finish", "o"),
    ("GET /v1/restriction", "to"),
    ("PUT /v1/restriction", "o"),
    ("DELETE /v1/restriction", "o"),
    ("GET /v1/exposed_keys", "to"),
    ("POST /v1/history", "o"),
    // These three read their credentials themselves.
    ("GET /v1/session", "aztop"),
    ("POST /v1/session", "aztop"),
    ("DELETE /v1/session", "aztop"),
    ("POST /v1/session_links", "zto"),
    ("GET /v1/events", "zto"),
    ("GET /v1/map", "zto"),
    ("GET /v1/round_trips", "to"),
    ("GET /v1/nodes", "to"),
    ("GET /v1/namespaces", "to"),
    ("GET /v1/audit", "to"),
    ("GET /v1/alarms", "to"),
    ("GET /v1/canaries", "to"),
    ("POST /v1/inventory:reload", "o"),
];

#[test]
fn the_table_admits_the_intended_callers() {
    assert_eq!(ROUTES.len(), MEANT.len());
    for (route, (address, who)) in ROUTES.iter().zip(MEANT) {
        assert_eq!(format!("{} {}", route.method, route.path), *address);
        for (kind, letter) in Kind::ALL.into_iter().zip(['a', 'z', 't', 'o', 'p']) {
            assert_eq!(route.allows(kind), who.contains(letter), "{address} {kind:?}");
        }
    }
}

#[tokio::test]
async fn every_cell_of_the_table_is_enforced() {
    let world = World::new().await;
    for (address, who) in MEANT {
        let (method, path) = address.split_once(' ').unwrap();
        let path = |zone: &str| {
            let id = "00112233445566778899aabbccddeeff";
            path.replace("{zone}", zone).replace("{id}", id).replace("{name}", "missing")
        };
        let before = world.touched();
        for (letter, caller, refused) in [
            ('a', Who::Nobody, 401),
            ('a', Who::Edge, 401),
            ('z', Who::Token(&world.shop), 403),
            ('t', Who::Token(&world.robot), 403),
            ('o', Who::Operator, 403),
            ('p', Who::Provisioner, 403),
        ] {
            // Operators name a zone that does not exist, so that nothing changes.
            let zone = if ['t', 'o', 'p'].contains(&letter) { "nothing" } else { "shop" };
            let answer = world.call(method, &path(zone), caller, "{}").await;
            let let_in = ![401, 403].contains(&answer.status);
            assert_eq!(let_in, who.contains(letter), "{address} {letter}: {answer:?}");
            assert!(let_in || answer.status == refused, "{address} {letter}: {answer:?}");
            // This world does not serve machines.
            assert!(answer.status < 500 || answer.text.contains("not served here"), "{address} {letter}: {answer:?}");
        }
        assert_eq!(world.touched(), before, "{address}");
    }
}

#[tokio::test]
async fn another_zone_appears_not_to_exist_and_nothing_is_looked_up() {
    let world = World::new().await;
    let (id, asked) = ("00112233445566778899aabbccddeeff", world.store.touched());
    let rows = MEANT.iter().filter(|(address, who)| address.contains("{zone}") && who.contains('z'));
    for (address, _) in rows {
        let (method, path) = address.split_once(' ').unwrap();
        let mut answers = Vec::new();
        for zone in ["other", "nothing", "%00", "OTHER"] {
            let path = path.replace("{zone}", zone).replace("{id}", id).replace("{name}", "missing");
            let answer = world.call(method, &path, Who::Token(&world.shop), "{}").await;
            assert_eq!(answer.status, 404, "{address}: {answer:?}");
            answers.push(answer.text.replace(answer.header("x-request-id"), ""));
        }
        answers.dedup();
        assert_eq!(answers.len(), 1, "{address} tells zones apart: {answers:?}");
    }
    assert_eq!(world.store.touched(), asked);
}

#[tokio::test]
async fn tokens_of_every_spelling_but_the_right_one_are_refused() {
    let world = World::new().await;
    let good = &world.shop;
    let path = "/v1/zones/shop/certificates";
    let cut = &good[..good.len() - 1];
    for bad in ["", "x", cut, &format!("{good}A"), &good.to_uppercase(), &good.replace("cin_", "cim_"), &"A".repeat(80)]
    {
        let answer = world.call("GET", path, Who::Token(bad), "").await;
        assert_eq!((answer.status, answer.code().as_str()), (401, "unauthenticated"), "{bad}: {answer:?}");
        assert_eq!(answer.header("www-authenticate"), "Bearer");
        assert!(bad.len() < 4 || !answer.text.contains(bad), "an answer repeats a token");
    }
    assert_eq!(world.call("GET", path, Who::Token(good), "").await.status, 200);
    // The two headers with e-mail address and key are accepted like a token.
    let mut asked = request("GET", path, Who::Nobody, "");
    asked.headers_mut().insert("x-auth-key", good.parse().unwrap());
    assert_eq!(world.send(asked).await.status, 401);
    let mut asked = request("GET", path, Who::Nobody, "");
    asked.headers_mut().insert("x-auth-key", good.parse().unwrap());
    asked.headers_mut().insert("x-auth-email", "a@b.example".parse().unwrap());
    assert_eq!(world.send(asked).await.status, 200);
    // Bad credentials are refused, also over a connection with a valid certificate.
    let mut asked = request("GET", path, Who::Operator, "");
    asked.headers_mut().insert("authorization", "Bearer nonsense".parse().unwrap());
    assert_eq!(world.send(asked).await.status, 401);
}

#[tokio::test]
async fn an_operators_token_acts_for_its_creator_until_it_is_revoked() {
    let world = World::new().await;
    let made = world.call("POST", "/v1/operator_tokens", Who::Operator, r#"{"name":"nightly"}"#).await;
    assert_eq!(made.status, 201, "{made:?}");
    let made: serde_json::Value = serde_json::from_str(&made.text).unwrap();
    let (token, id) = (made["token"].as_str().unwrap(), made["id"].as_str().unwrap());
    assert_eq!(world.call("GET", "/v1/zones", Who::Token(token), "").await.status, 200);
    let zone = r#"{"id":"night","domains":["night.example"]}"#;
    assert_eq!(world.call("POST", "/v1/zones", Who::Token(token), zone).await.status, 201);
    let audit = std::fs::read_to_string(world.audit_file()).unwrap();
    assert!(audit.contains(&format!("operator eve by token {id} (nightly)")) && !audit.contains(token), "{audit}");
    let listed = world.call("GET", "/v1/operator_tokens", Who::Operator, "").await;
    assert!(listed.text.contains(id) && !listed.text.contains(token), "{listed:?}");
    // A zone's token is not in the list of operators' tokens, and an operator's token is not in a zone's list.
    let shop = &world.shop[4..36];
    assert_eq!(world.call("DELETE", &format!("/v1/operator_tokens/{shop}"), Who::Operator, "").await.status, 404);
    assert_eq!(world.call("DELETE", &format!("/v1/zones/shop/tokens/{id}"), Who::Operator, "").await.status, 404);
    assert_eq!(world.call("DELETE", &format!("/v1/operator_tokens/{id}"), Who::Token(token), "").await.status, 200);
    assert_eq!(world.call("GET", "/v1/zones", Who::Token(token), "").await.status, 401);
    for name in [r#"{"name":" "}"#, r#"{"name":"a\u0000"}"#, "{}"] {
        let refused = world.call("POST", "/v1/operator_tokens", Who::Operator, name).await;
        assert!((400..500).contains(&refused.status), "{name}: {refused:?}");
    }
}
