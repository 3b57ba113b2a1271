//! Sessions of the console under attack: other sites, stolen cookies and links, revocations, and greedy callers.

use std::sync::atomic::Ordering;

use axum::body::Body;
use axum::extract::Request;
use cinnabar_runtime::{PeerInfo, Revocation, Role};
use serde_json::{Value, json};

use super::operations::Operation;
use super::world::{Answered, DAY_S, NOW_S, Who, World, operator, request, upload};
use crate::customers::tokens::TokenMaker;
use crate::limits::{
    CHECKS_PER_MINUTE, CUSTOMER_SESSION_LIFE, FAILURES_PER_MINUTE, LINK_LIFE, SESSIONS_MAX, SESSIONS_PER_CLIENT_MAX,
};
use crate::server::browser::without_identity;
use crate::server::callers::Caller;
use crate::server::routes::ROUTES;
use crate::server::sessions::{Credential, Purpose};

const CERTIFICATES: &str = "/v1/zones/shop/certificates";

/// A request with these headers in addition.
pub fn with(mut request: Request, headers: &[(&'static str, &str)]) -> Request {
    for (name, value) in headers {
        request.headers_mut().append(*name, value.parse().unwrap());
    }
    request
}

/// A request as the console's page makes it.
pub fn from_page(method: &str, path: &str, who: Who<'_>, cookie: &str, body: impl Into<Body>) -> Request {
    let headers = [("sec-fetch-site", "same-origin"), ("x-cinnabar-console", "1"), ("cookie", cookie)];
    with(request(method, path, who, body), &headers)
}

fn cookie_of(answer: &Answered) -> String {
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.header("set-cookie").split(';').next().unwrap().to_owned()
}

impl World {
    async fn try_sign_in(&self, who: Who<'_>, body: Value) -> Answered {
        self.send(from_page("POST", "/v1/session", who, "", body.to_string())).await
    }

    /// Signs in with a token, or with the operator's certificate; returns the cookie.
    pub async fn sign_in(&self, who: Who<'_>) -> String {
        cookie_of(&match who {
            Who::Token(token) => self.try_sign_in(Who::Nobody, json!({ "token": token })).await,
            _ => self.try_sign_in(who, json!({})).await,
        })
    }

    /// A call of the page, over a connection without a certificate.
    pub async fn page(&self, method: &str, path: &str, cookie: &str, body: impl Into<Body>) -> Answered {
        self.send(from_page(method, path, Who::Nobody, cookie, body)).await
    }

    async fn is_signed_in(&self, cookie: &str) -> bool {
        let status = self.page("GET", CERTIFICATES, cookie, "").await.status;
        let session = self.page("GET", "/v1/session", cookie, "").await.json();
        assert_eq!(status, if session["session"].is_null() { 401 } else { 200 });
        status == 200
    }

    async fn link(&self, who: Who<'_>) -> String {
        self.call("POST", "/v1/session_links", who, "").await.json()["link"].as_str().unwrap().to_owned()
    }

    fn revoke_operators(&self, names: &[&str]) {
        let revocation = |name: &&str| Revocation {
            role: Role::Operator,
            name: name.parse().unwrap(),
            issued_before_ms: NOW_S * 1_000,
        };
        self.api.uploads.publisher.record_index().read().revocations().replace(names.iter().map(revocation));
    }

    fn set_ahead_s(&self, seconds: u64) {
        self.clock.ahead_ms.store(seconds * 1_000, Ordering::Relaxed);
    }
}

#[tokio::test]
async fn the_cookie_is_closed_to_scripts_and_other_sites_and_is_new_each_time() {
    let world = World::new().await;
    let answer = world.try_sign_in(Who::Nobody, json!({ "token": world.shop })).await;
    let first = cookie_of(&answer);
    let secret = first.strip_prefix("__Host-cinnabar=").unwrap();
    assert_eq!(
        answer.header("set-cookie"),
        format!("{first}; Max-Age=28800; Path=/; Secure; HttpOnly; SameSite=Strict")
    );
    assert!(secret.len() == 64 && !answer.text.contains(&secret[..8]), "{answer:?}");
    assert_eq!(answer.json()["session"]["zone"], "shop");
    // A cookie that somebody knew before the sign-in is worth nothing after it.
    let second =
        cookie_of(&world.page("POST", "/v1/session", &first, json!({ "token": world.shop }).to_string()).await);
    assert!(!world.is_signed_in(&first).await && world.is_signed_in(&second).await);
    assert!(world.is_signed_in(&format!("theme=dark; {second}; x__Host-cinnabar=1")).await);
    assert!(!world.is_signed_in(&format!("{second}; {first}")).await, "two cookies of this name");
    let out = world.page("DELETE", "/v1/session", &second, "").await;
    assert!(out.header("set-cookie").starts_with("__Host-cinnabar=; Max-Age=0;"), "{out:?}");
    assert!(!world.is_signed_in(&second).await, "a copy of the cookie outlives the sign-out");
}

#[tokio::test]
async fn a_session_has_fewer_rights_than_its_credential() {
    let world = World::new().await;
    let of_zones = "checkPolicy createCertificate replaceCertificate deleteCertificate deployCertificate \
                    undoReplacement putSecret deleteSecret";
    let never = "addZone changeZone removeZone createToken revokeToken createOperatorToken revokeOperatorToken addClient \
                 removeClient machineToken startRotation changeRotation replaceRecordKey replaceCa cancelCa endCa \
                 takeStore reloadInventory createSessionLink";
    let (drains, revokes) = ("drain undrain", "revokeMachines restrict liftRestriction");
    for (who, allowed, refused) in [
        (Who::Token(&world.shop), vec![of_zones], vec![never, drains, revokes, "listZones getAudit listNodes"]),
        (Who::Token(&world.robot), vec![of_zones, drains], vec![never, revokes]),
        (Who::Operator, vec![of_zones, drains, revokes], vec![never]),
    ] {
        let cookie = world.sign_in(who).await;
        for (ids, is_allowed) in [(allowed, true), (refused, false)] {
            for id in ids.iter().flat_map(|ids| ids.split_whitespace()) {
                let route = ROUTES.iter().find(|route| Operation::of(route).id == id).unwrap();
                let path = route.path.replace("{zone}", "shop").replace("{id}", &"0".repeat(32)).replace("{name}", "a");
                // The connection's certificate adds nothing to the session's rights.
                let answer = world.send(from_page(route.method, &path, Who::Operator, &cookie, "{}")).await;
                assert!(answer.status != 401 && (answer.status != 403) == is_allowed, "{id}: {answer:?}");
            }
        }
    }
    let cookie = world.sign_in(Who::Token(&world.shop)).await;
    assert_eq!(world.page("GET", "/v1/zones/other/certificates", &cookie, "").await.status, 404);
    for who in [Who::Nobody, Who::Provisioner, Who::Edge] {
        assert_eq!(world.try_sign_in(who, json!({})).await.code(), "missing-field");
    }
}

#[tokio::test]
async fn another_site_can_use_neither_cookie_nor_certificate_and_signs_nobody_in() {
    let world = World::new().await;
    let cookie = world.sign_in(Who::Operator).await;
    let (before, host, console) = (world.touched(), ("host", "keys.example"), ("x-cinnabar-console", "1"));
    let (sign_in, stored) = (json!({ "token": world.other }).to_string(), upload(&["shop.example"]).to_string());
    for marks in [
        &[("sec-fetch-site", "cross-site"), console][..],
        &[("sec-fetch-site", "same-site"), console],
        &[("origin", "https://evil.example"), console],
        &[("origin", "https://keys.example:8443"), console],
        &[("origin", "http://keys.example"), console],
        &[("origin", "null"), console],
        // A form cannot set the header.
        &[("sec-fetch-site", "same-origin")],
        &[("origin", "https://keys.example")],
    ] {
        for (who, cookie) in [(Who::Nobody, cookie.as_str()), (Who::Operator, ""), (Who::Nobody, "")] {
            for (method, path, body) in [
                ("POST", CERTIFICATES, stored.as_str()),
                ("POST", "/v1/ca:cancel", ""),
                ("POST", "/v1/session", sign_in.as_str()),
                ("DELETE", "/v1/session", ""),
            ] {
                let asked = with(request(method, path, who, body.to_owned()), &[host, ("cookie", cookie)]);
                let answer = world.send(with(asked, marks)).await;
                assert_eq!((answer.status, answer.header("set-cookie")), (403, ""), "{path} {marks:?}: {answer:?}");
            }
        }
    }
    let only_cookie = with(request("POST", CERTIFICATES, Who::Nobody, stored.clone()), &[("cookie", &cookie)]);
    assert_eq!(world.send(only_cookie).await.status, 403);
    let read = with(request("GET", "/v1/zones", Who::Operator, ""), &[("sec-fetch-site", "cross-site")]);
    assert_eq!(world.send(read).await.status, 403);
    let preflight = with(request("OPTIONS", CERTIFICATES, Who::Nobody, ""), &[("origin", "https://evil.example")]);
    assert!(world.send(preflight).await.headers.keys().all(|name| !name.as_str().starts_with("access-control")));
    assert_eq!(world.touched(), before);
    // An older browser on the right page.
    let own = [host, ("origin", "https://keys.example"), console, ("cookie", &cookie)];
    assert_eq!(world.send(with(request("POST", CERTIFICATES, Who::Nobody, stored), &own)).await.status, 201);
}

#[tokio::test]
async fn a_script_that_leaves_out_the_cookie_does_not_get_the_certificates_rights() {
    let world = World::new().await;
    for path in ["/v1/operator_tokens", "/v1/session_links"] {
        let asked = || from_page("POST", path, Who::Operator, "", r#"{"name":"mine"}"#);
        assert_eq!(world.send(asked()).await.status, 401);
        assert_eq!(world.send(with(asked(), &[("authorization", "Bearer x")])).await.status, 401);
    }
    let has_identity = |request| without_identity(request).extensions().get::<PeerInfo>().unwrap().identity.is_some();
    let call = || request("POST", "/cinnabar.authority.v1.Renewal/Trust", Who::Operator, "");
    assert!(has_identity(call()));
    assert!(!has_identity(with(call(), &[("sec-fetch-site", "same-origin"), ("authorization", "Bearer x")])));
}

#[tokio::test]
async fn a_revocation_ends_sessions_and_links_for_good() {
    let world = World::new().await;
    for (token, path) in [(&world.other, "/v1/zones/other/tokens"), (&world.robot, "/v1/operator_tokens")] {
        let (cookie, link) = (world.sign_in(Who::Token(token)).await, world.link(Who::Token(token)).await);
        assert_eq!(world.page("GET", "/v1/map", &cookie, "").await.status, 200);
        assert_eq!(world.call("DELETE", &format!("{path}/{}", &token[4..36]), Who::Operator, "").await.status, 200);
        assert_eq!(world.page("GET", "/v1/map", &cookie, "").await.status, 401);
        for body in [json!({ "link": link }), json!({ "token": token })] {
            assert_eq!(world.try_sign_in(Who::Nobody, body).await.status, 401);
        }
    }
    // The zone's token was made with this certificate.
    let cookies = [world.sign_in(Who::Operator).await, world.sign_in(Who::Token(&world.shop)).await];
    let link = world.link(Who::Operator).await;
    world.revoke_operators(&["eve"]);
    assert_eq!(world.try_sign_in(Who::Nobody, json!({ "link": link })).await.status, 401);
    assert_eq!(world.try_sign_in(Who::Operator, json!({})).await.status, 401);
    for _ in 0..2 {
        assert!(!world.is_signed_in(&cookies[0]).await && !world.is_signed_in(&cookies[1]).await);
        world.revoke_operators(&[]);
    }
}

#[tokio::test]
async fn sessions_end_in_time_however_they_are_used() {
    let world = World::new().await;
    let short =
        world.api.zones.create_token(&operator("eve"), Some(&"shop".parse().unwrap()), "", Some(60)).await.unwrap();
    let mut cookies = Vec::new();
    for who in [Who::Token(short.text.expose()), Who::Operator, Who::Token(&world.robot), Who::Token(&world.shop)] {
        cookies.push(world.sign_in(who).await);
    }
    let hours = CUSTOMER_SESSION_LIFE.as_secs();
    for (seconds, ended) in [(0, 0), (61, 1), (899, 1), (900, 3), (hours - 1, 3), (hours, 4)] {
        world.set_ahead_s(seconds);
        for (n, cookie) in cookies.iter().enumerate() {
            assert_eq!(world.is_signed_in(cookie).await, n >= ended, "session {n} after {seconds} s");
        }
    }
    // The operator's certificate expires during the session.
    world.set_ahead_s(90 * DAY_S - 1);
    let cookie = world.sign_in(Who::Operator).await;
    world.set_ahead_s(90 * DAY_S + 1);
    assert!(!world.is_signed_in(&cookie).await);
    // The wall clock stands still.
    world.set_ahead_s(0);
    let cookie = world.sign_in(Who::Operator).await;
    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_secs(900)).await;
    assert!(!world.is_signed_in(&cookie).await);
}

#[tokio::test]
async fn a_link_signs_in_once_and_soon_and_is_no_cookie() {
    let world = World::new().await;
    for (who, kind) in [
        (Who::Operator, "operator_certificate"),
        (Who::Token(&world.robot), "operator_token"),
        (Who::Token(&world.shop), "zone"),
    ] {
        let link = world.link(who).await;
        assert!(!world.is_signed_in(&format!("__Host-cinnabar={link}")).await);
        let answer = world.try_sign_in(Who::Nobody, json!({ "link": link })).await;
        assert_eq!(answer.json()["session"]["kind"], kind);
        assert_eq!(world.try_sign_in(Who::Nobody, json!({ "link": link })).await.status, 401);
        // Otherwise a stolen cookie could be renewed for ever.
        let cookie = cookie_of(&answer);
        assert_eq!(
            world.try_sign_in(Who::Nobody, json!({ "link": cookie.split_once('=').unwrap().1 })).await.status,
            401
        );
        assert_eq!(world.page("POST", "/v1/session", &cookie, "{}").await.status, 400);
    }
    let link = world.link(Who::Operator).await;
    world.set_ahead_s(LINK_LIFE.as_secs());
    assert_eq!(world.try_sign_in(Who::Nobody, json!({ "link": link })).await.status, 401);
}

#[tokio::test]
async fn guessing_is_limited_and_keeps_nobody_out() {
    let world = World::new().await;
    tokio::time::pause();
    for n in 0..=FAILURES_PER_MINUTE {
        let status = world.try_sign_in(Who::Nobody, json!({ "link": n.to_string() })).await.status;
        assert_eq!(status, if n < FAILURES_PER_MINUTE { 401 } else { 429 });
    }
    let cookie = world.sign_in(Who::Token(&world.shop)).await;
    assert!(world.is_signed_in(&cookie).await);
    // Page and forwarder sign in again only after a 401.
    world.page("DELETE", "/v1/session", &cookie, "").await;
    assert_eq!(world.page("GET", CERTIFICATES, &cookie, "").await.status, 401);
}

#[tokio::test]
async fn a_zone_that_signs_in_without_end_is_limited_and_keeps_its_session() {
    let world = World::new().await;
    tokio::time::pause();
    let mut cookie = String::new();
    for _ in 0..CHECKS_PER_MINUTE {
        cookie = world.sign_in(Who::Token(&world.shop)).await;
    }
    let refused = world.page("POST", "/v1/session", &cookie, json!({ "token": world.shop }).to_string()).await;
    assert_eq!((refused.status, refused.header("retry-after")), (429, "5"));
    assert!(world.is_signed_in(&cookie).await);
    world.sign_in(Who::Token(&world.other)).await;
}

/// Whoever adds a call must decide whether a script in the page may make it.
#[test]
fn these_are_all_calls_of_sessions() {
    let allowed = |is_read: bool| {
        let routes = ROUTES.iter().filter(|route| route.allows_sessions() && (route.method == "GET") == is_read);
        routes.map(|route| Operation::of(route).id).collect::<Vec<_>>().join(" ")
    };
    let changes = "checkPolicy createCertificate replaceCertificate deleteCertificate deployCertificate offerPrewrap \
                   undoReplacement createRequest deleteRequest putSecret deleteSecret cloudflareCreate cloudflareEdit \
                   cloudflareDelete enrol login revokeMachines drain undrain restrict liftRestriction signIn signOut";
    assert_eq!(allowed(false), changes);
    let reads = "openApi listZones getZone listTokens listOperatorTokens listClients listCertificates getCertificate \
                 listAllCertificates listFormerCertificates listRequests getRequest listSecrets getSecret \
                 cloudflareList cloudflareGet \
                 cloudflareVerifyToken listMachines listDataCenters getSchema rotationStatus caStatus getRestriction \
                 listExposedKeys getSession events getMap listRoundTrips listNodes listNamespaces getAudit \
                 getAlarms getCanaries";
    assert_eq!(allowed(true), reads);
}

#[tokio::test]
async fn many_sessions_replace_only_the_oldest_of_their_own_kind() {
    let world = World::new().await;
    let (other, operators) = (world.sign_in(Who::Token(&world.other)).await, world.sign_in(Who::Operator).await);
    let mut own = Vec::new();
    for _ in 0..=SESSIONS_PER_CLIENT_MAX {
        own.push(world.sign_in(Who::Token(&world.shop)).await);
    }
    assert!(!world.is_signed_in(&own[0]).await && world.is_signed_in(&own[1]).await);
    assert_eq!(world.page("GET", "/v1/map", &other, "").await.status, 200);
    assert!(world.is_signed_in(&operators).await);
    // Enough operators to fill their room do not reach that of customers.
    for n in 0..SESSIONS_MAX {
        let certificate = TokenMaker { name: format!("o{n}").parse().unwrap(), ..operator("eve") };
        let credential = Credential::Certificate(certificate.clone(), [].into());
        world.api.open(credential, &Caller::Operator(certificate), Purpose::Link).unwrap();
    }
    assert!(!world.is_signed_in(&operators).await && world.is_signed_in(&own[1]).await);
}

#[tokio::test]
async fn the_audit_log_names_the_session_and_its_owner_but_not_its_secret() {
    let world = World::new().await;
    let cookie = world.sign_in(Who::Operator).await;
    let session = world.page("GET", "/v1/session", &cookie, "").await.json();
    assert_eq!(world.page("POST", CERTIFICATES, &cookie, upload(&["shop.example"]).to_string()).await.status, 201);
    let newest = world.page("GET", "/v1/audit", &cookie, "").await.json();
    let actor = format!("operator eve in console session {}", session["session"]["id"].as_str().unwrap());
    assert_eq!(newest["entries"][0]["actor"], actor);
    assert!(!std::fs::read_to_string(world.audit_file()).unwrap().contains(&cookie[16..32]));
}
