//! Tests of standing orders: their schedule, rival processes, owners' changes, and a CA that lies. tests/system has an
//! honest CA.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_authority_api::records::{Cert, Challenge};
use cinnabar_authority_api::{CertId, RecordKey, ZoneId, proto};
use cinnabar_runtime::config::DurationMs;
use http_body_util::Full;
use hyper_util::rt::TokioIo;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::prewrapped::replacement;
use super::requests::{NAME, get, pass, requested, signed};
use super::world::{DAY_S, Who, World, at, new_key, upload};
use super::wrapping::{rotate, switch};
use crate::acme::{Acme, Ca};
use crate::config::AcmeConfig;
use crate::customers::uploads::Upload;
use crate::customers::uploads::certificates::requests::orders::Attempt;
use crate::fleet::reports::Reports;
use crate::limits::{
    ACME_ACCOUNT_MS_MIN, ACME_ANSWER_BYTES_MAX, ACME_ARRIVAL_MAX, ACME_FAILURE_WEIGHT, ACME_LEASE_MS,
    ACME_UNREPORTED_WAIT, ACME_ZONE_BURST, REQUEST_MS,
};
use crate::problem::{Code, Problem};
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;
use crate::restore::actions::Actions;

const RETRY_MS: u64 = 60_000;

fn shop() -> ZoneId {
    "shop".parse().unwrap()
}

/// A world with a CA that answers every request with `lie`, on top of the fields of all kinds of honest answers.
/// With `refuses`, it refuses orders, and tells how often its directory was read. `revokes` is its error for
/// revocations.
async fn lied_to(lie: Value) -> (World, Arc<Acme>, Arc<Reports>) {
    let world = World::new().await;
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let roots = world.audit_file().with_file_name("acme-ca.pem");
    std::fs::write(&roots, made.cert.pem()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
    let config = config.with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key).unwrap();
    let tls = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}/", listener.local_addr().unwrap());
    let mut body = json!({
        "newNonce": url, "newAccount": url, "newOrder": url, "finalize": url, "authorizations": [url],
        "status": "pending", "identifier": { "type": "dns", "value": NAME },
        "challenges": [{ "type": "tls-alpn-01", "url": url, "token": "t", "status": "pending" }],
    });
    if lie["refuses"] == true {
        body["newOrder"] = format!("{url}unauthorized").into();
    }
    body["revokeCert"] = format!("{url}{}", lie["revokes"].as_str().unwrap_or_default()).into();
    body.as_object_mut().unwrap().extend(lie.as_object().unwrap().clone());
    let answer = hyper::Response::builder().header("replay-nonce", "n").header("location", &url);
    let answer = answer.header("retry-after", u64::MAX).body(Full::new(Bytes::from(body.to_string()))).unwrap();
    tokio::spawn(async move {
        let reads = AtomicUsize::new(0);
        while let Ok((tcp, _)) = listener.accept().await {
            let Ok(stream) = tls.accept(tcp).await else { continue };
            let service = hyper::service::service_fn(|request: hyper::Request<hyper::body::Incoming>| async {
                let reads = reads.fetch_add(usize::from(request.method() == "GET"), Ordering::SeqCst);
                let mut answer = answer.clone();
                if let Some(error) = request.uri().path().strip_prefix('/').filter(|error| !error.is_empty()) {
                    let problem =
                        json!({ "type": format!("urn:ietf:params:acme:error:{error}"), "detail": reads.to_string() });
                    *answer.status_mut() = hyper::StatusCode::FORBIDDEN;
                    *answer.body_mut() = Full::new(Bytes::from(problem.to_string()));
                }
                http_body_util::BodyExt::collect(request.into_body()).await.map(|_| answer)
            });
            let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        }
    });
    let conf = AcmeConfig { directory: url, ca: Some(roots), contact: Vec::new(), retry: DurationMs(RETRY_MS) };
    let reports = Arc::new(Reports::new(world.clock.clone(), Arc::default()));
    let acme = Acme::new(world.api.uploads.clone(), reports.clone(), Ca::load(conf, &world.api.env).unwrap());
    assert!(world.api.acme.set(acme.clone()).is_ok());
    (world, acme, reports)
}

/// Runs the attempts that may start now; returns their number.
async fn run_due(acme: &Arc<Acme>) -> usize {
    let mut attempts = JoinSet::new();
    acme.start(&mut attempts);
    attempts.join_all().await.len()
}

async fn ordered(world: &World) -> CertId {
    requested(world, json!({ "hostnames": [NAME], "policy": "region: EU", "acme": true })).await.1.parse().unwrap()
}

/// Begins an attempt; returns it, and the request that it would send.
async fn begun(world: &World, id: &CertId) -> (Attempt, Value) {
    let attempt = world.api.uploads.begin_attempt(&shop(), id, RETRY_MS).await.unwrap().unwrap();
    world.api.uploads.key_pair_for(&attempt).await.unwrap();
    (attempt, get(world, &format!("requests/{id}")).await)
}

async fn deliver(world: &World, id: &CertId, attempt: &Attempt, chain: String) -> Result<(), Problem> {
    let upload = Upload { certificate: Some(chain), ..Upload::default() };
    world.api.uploads.complete("test", &shop(), id, upload, Some(attempt)).await.map(drop)
}

/// An order with its first certificate.
async fn issued(world: &World) -> CertId {
    let id = ordered(world).await;
    let (attempt, request) = begun(world, &id).await;
    deliver(world, &id, &attempt, signed(world, &request, &[])).await.unwrap();
    id
}

#[tokio::test]
async fn a_lying_ca_gets_no_challenge_and_the_owner_sees_why() {
    for (lie, words) in [
        (json!({ "identifier": { "type": "dns", "value": "other.example" } }), "not ordered"),
        (json!({ "newOrder": "https://127.0.0.1:1/" }), "not on the host"),
        (json!({ "padding": "x".repeat(ACME_ANSWER_BYTES_MAX) }), "length limit"),
        (json!({ "newNonce": "a b" }), "no valid `newNonce`"),
        (json!({ "challenges": [] }), "does not offer tls-alpn-01"),
        // It skips the validation, and is polled: the answer has an absurd Retry-After.
        (json!({ "status": "valid", "error": { "detail": "no\u{1b}[2J".repeat(999) } }), "refused: no [2Jno"),
    ] {
        let (world, acme, _) = lied_to(lie).await;
        let id = ordered(&world).await;
        assert_eq!(run_due(&acme).await, 1);
        let order = get(&world, &format!("requests/{id}")).await["acme"].take();
        assert!(order["state"] == "failed" && order["problem"].as_str().unwrap().contains(words), "{order}");
        assert!(world.store.0.lock().records.keys().all(|key| !key.starts_with(b"challenge/")));
    }
}

#[tokio::test]
async fn failures_double_the_pause_and_a_zone_has_a_budget_of_attempts() {
    let (world, acme, _) = lied_to(json!({ "newNonce": 0 })).await;
    let id = ordered(&world).await;
    for pause_ms in [RETRY_MS, 2 * RETRY_MS, 4 * RETRY_MS] {
        assert_eq!(run_due(&acme).await, 1);
        pass(&world, pause_ms - 1);
        assert_eq!((run_due(&acme).await, world.api.uploads.due_orders().1), (0, 1));
        pass(&world, 1);
    }
    world.api.uploads.cancel("test", &shop(), &id).await.unwrap();
    pass(&world, DAY_S * 1000);
    for _ in 0..=ACME_ZONE_BURST / ACME_FAILURE_WEIGHT {
        ordered(&world).await;
    }
    for _ in 0..ACME_ZONE_BURST / ACME_FAILURE_WEIGHT {
        assert_eq!(run_due(&acme).await, 1, "one at a time");
    }
    assert_eq!((run_due(&acme).await, world.api.uploads.due_orders().0.len()), (0, 1));
}

#[tokio::test]
async fn one_process_has_an_order_and_another_takes_over_when_its_lease_ends() {
    let (world, ..) = lied_to(json!({})).await;
    let id = ordered(&world).await;
    let (rival, uploads) = (world.rival_uploads(), &world.api.uploads);
    let (lost, request) = begun(&world, &id).await;
    let challenge = Challenge { hostname: NAME.parse().unwrap(), digest: [1; 32], until_ms: lost.until_ms() };
    let challenges = [challenge];
    uploads.put_challenges(&lost, &challenges).await.unwrap();
    assert_eq!(uploads.put_challenges(&lost, &challenges).await.unwrap_err().code(), Code::Conflict);
    assert_eq!(rival.begin_attempt(&shop(), &id, RETRY_MS).await.unwrap_err().code(), Code::Conflict);
    world.follow(&rival.publisher);
    assert!(rival.begin_attempt(&shop(), &id, RETRY_MS).await.unwrap().is_none());
    pass(&world, ACME_LEASE_MS);
    assert!(rival.begin_attempt(&shop(), &id, RETRY_MS).await.unwrap().is_some());
    world.follow(&uploads.publisher);
    let late = deliver(&world, &id, &lost, signed(&world, &request, &[])).await;
    assert_eq!(late.unwrap_err().code(), Code::Conflict);
    assert_eq!(uploads.end_requests().await.unwrap(), 1, "the challenge of the lost attempt");
}

#[tokio::test]
async fn a_renewal_is_due_at_two_thirds_and_never_undoes_what_the_owner_did() {
    let (world, ..) = lied_to(json!({})).await;
    let id = issued(&world).await;
    let (path, due) = (format!("certificates/{id}"), || world.api.uploads.due_orders().0.len());
    let first = get(&world, &path).await;
    pass(&world, 60 * DAY_S * 1000 - 1);
    assert_eq!((due(), &first["acme"]["state"]), (0, &json!("issued")));
    pass(&world, 1);
    let (attempt, request) = begun(&world, &id).await;
    assert_ne!(request["key_fingerprint"], first["key_fingerprint"]);
    let mut own = upload(&[NAME]);
    for (chain, code) in [
        (signed(&world, &request, &["bank.shop.example"]), Code::InvalidField),
        (own["certificate"].as_str().unwrap().to_owned(), Code::KeyMismatch),
    ] {
        assert_eq!(deliver(&world, &id, &attempt, chain).await.unwrap_err().code(), code);
    }

    own["policy"] = "region: EU and not country: FR".into();
    assert_eq!(world.shop("PUT", &path, &own).await.status, 200);
    let stale = deliver(&world, &id, &attempt, signed(&world, &request, &[])).await;
    assert_eq!(stale.unwrap_err().code(), Code::NotFound);
    pass(&world, ACME_LEASE_MS);
    let (attempt, request) = begun(&world, &id).await;
    deliver(&world, &id, &attempt, signed(&world, &request, &[])).await.unwrap();
    assert_eq!((&get(&world, &path).await["policy"], due()), (&own["policy"], 0));

    pass(&world, 60 * DAY_S * 1000);
    let (attempt, request) = begun(&world, &id).await;
    assert_eq!(world.shop("DELETE", &path, &json!({})).await.status, 200);
    assert!(deliver(&world, &id, &attempt, signed(&world, &request, &[])).await.is_err());
    world.api.uploads.end_attempt(&attempt, &[], Some("too late")).await.unwrap();
    assert_eq!(get(&world, "requests").await["total"], 0);
}

#[tokio::test]
async fn a_failed_renewal_keeps_its_key_pair_or_leaves_it_on_record() {
    let (world, ..) = lied_to(json!({})).await;
    let id = issued(&world).await;
    let mut keys = Vec::new();
    // The last attempt comes after the key pair has expired.
    for days in [60, 1, 7] {
        pass(&world, days * DAY_S * 1000);
        let (attempt, request) = begun(&world, &id).await;
        world.api.uploads.end_attempt(&attempt, &[], Some("refused")).await.unwrap();
        keys.push(request["key_fingerprint"].clone());
    }
    assert!(keys[0] == keys[1] && keys[1] != keys[2], "{keys:?}");
    let listed = world.call("GET", "/v1/exposed_keys?all=true", Who::Operator, "").await;
    assert_eq!(listed.text.matches("former-request").count(), 1, "{listed:?}");
}

#[tokio::test]
async fn only_a_certificate_of_the_ca_is_renewed_outside_the_shared_budget() {
    let (world, ..) = lied_to(json!({})).await;
    let id = ordered(&world).await;
    let (attempt, request) = begun(&world, &id).await;
    deliver(&world, &id, &attempt, signed(&world, &request, &[])).await.unwrap();
    let path = format!("certificates/{id}");
    assert_eq!(world.shop("PUT", &path, &json!({ "http2": true })).await.status, 200);
    assert!(!world.api.uploads.is_requested(&shop(), &id));
    // The owner chooses the end of these: one for the CA's key pair, one for its own.
    for made_up in [json!({ "certificate": signed(&world, &request, &[]) }), upload(&[NAME])] {
        assert_eq!(world.shop("PUT", &path, &made_up).await.status, 200);
        assert!(world.api.uploads.is_requested(&shop(), &id));
    }
}

async fn problem_of(world: &World, id: &CertId) -> String {
    get(world, &format!("requests/{id}")).await["acme"]["problem"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_name_that_left_the_zone_is_not_ordered_although_the_ca_counts_it_as_validated() {
    let (world, acme, _) = lied_to(json!({ "status": "valid", "error": { "detail": "it was asked" } })).await;
    let id = ordered(&world).await;
    let (running, _) = begun(&world, &id).await;
    let domains = json!({ "domains": ["rest.shop.example"] }).to_string();
    assert_eq!(world.call("PATCH", "/v1/zones/shop", Who::Operator, domains).await.status, 200);
    let refused = world.api.uploads.confirm_attempt(&running, &[NAME.parse().unwrap()]).await;
    assert_eq!(refused.unwrap_err().code(), Code::HostnameOutsideZone);
    pass(&world, ACME_LEASE_MS);
    assert_eq!(run_due(&acme).await, 1);
    assert!(problem_of(&world, &id).await.contains("not inside zone"));
}

#[tokio::test]
async fn a_waiting_order_never_undoes_a_later_upload_or_undo() {
    for change in ["plain", "prewrapped", "undo"] {
        let (world, ..) = lied_to(json!({})).await;
        let id: CertId = world.stored(&upload(&[NAME])).await.parse().unwrap();
        let path = format!("certificates/{id}");
        assert_eq!(world.shop("PUT", &path, &upload(&[NAME])).await.status, 200);
        requested(&world, json!({ "replaces": id, "acme": true })).await;
        let (attempt, request) = begun(&world, &id).await;
        assert_eq!(world.shop("PUT", &path, &json!({ "http2": true })).await.status, 200);
        assert_eq!(get(&world, &format!("requests/{id}")).await, request, "a setting withdraws nothing");
        let mut plain = upload(&[NAME]);
        plain["policy"] = "region: EU".into();
        let changed = match change {
            "plain" => world.shop("PUT", &path, &plain).await,
            "prewrapped" => world.shop("PUT", &path, &replacement(&world, NAME, "region: EU").await).await,
            _ => world.shop("POST", &format!("{path}/undo"), &json!({})).await,
        };
        assert_eq!(changed.status, 200, "{changed:?}");
        assert!(deliver(&world, &id, &attempt, signed(&world, &request, &[])).await.is_err(), "{change}");

        pass(&world, 61 * DAY_S * 1000);
        let (attempt, request) = begun(&world, &id).await;
        deliver(&world, &id, &attempt, signed(&world, &request, &[])).await.unwrap();
        assert_eq!(get(&world, &path).await["policy"], changed.json()["policy"], "{change}");
    }
}

#[tokio::test]
async fn a_prewrapped_key_replaces_an_ordered_one_unless_a_renewal_came_between() {
    let (world, ..) = lied_to(json!({})).await;
    let id = issued(&world).await;
    let path = format!("certificates/{id}");
    let early = replacement(&world, NAME, "region: EU").await;
    requested(&world, json!({ "replaces": id })).await;
    let (attempt, request) = begun(&world, &id).await;
    deliver(&world, &id, &attempt, signed(&world, &request, &[])).await.unwrap();
    assert_eq!(world.shop("PUT", &path, &early).await.code(), "conflict");
    assert_eq!(world.shop("PUT", &path, &replacement(&world, NAME, "region: EU").await).await.status, 200);
    let now = get(&world, &path).await;
    assert!(now["key_fingerprint"] != request["key_fingerprint"] && now["acme"].is_object(), "{now}");
}

#[tokio::test]
async fn a_renewal_takes_no_name_from_a_later_upload() {
    let (world, ..) = lied_to(json!({})).await;
    let id = issued(&world).await;
    let later = world.stored(&upload(&[NAME])).await;
    pass(&world, 60 * DAY_S * 1000);
    let (attempt, request) = begun(&world, &id).await;
    deliver(&world, &id, &attempt, signed(&world, &request, &[])).await.unwrap();
    let record_index = world.api.uploads.publisher.record_index().read();
    assert_eq!(record_index.names().of(&NAME.parse().unwrap())[0].id.as_str(), later);
}

#[tokio::test]
async fn a_nearly_expired_certificate_replaces_nothing_and_an_expired_request_stays_failed() {
    let (world, ..) = lied_to(json!({})).await;
    let id = issued(&world).await;
    requested(&world, json!({ "replaces": id })).await;
    let (attempt, _) = begun(&world, &id).await;
    world.api.uploads.end_attempt(&attempt, &[], Some("no")).await.unwrap();
    pass(&world, REQUEST_MS);
    world.api.uploads.end_requests().await.unwrap();
    assert_eq!(get(&world, &format!("requests/{id}")).await["acme"]["state"], "failed");

    pass(&world, 60 * DAY_S * 1000);
    let (attempt, request) = begun(&world, &id).await;
    let mut csr = rcgen::CertificateSigningRequestParams::from_pem(request["csr"].as_str().unwrap()).unwrap();
    let now_s = world.api.env.clock.unix_ms() / 1000;
    (csr.params.not_before, csr.params.not_after) = (at(now_s), at(now_s + 3));
    let brief = csr.signed_by(&rcgen::Issuer::new(rcgen::CertificateParams::default(), new_key())).unwrap().pem();
    assert!(deliver(&world, &id, &attempt, brief).await.unwrap_err().detail().contains("renewed at once"));
}

#[tokio::test]
async fn a_refused_account_is_replaced_once_an_hour() {
    let (world, acme, _) = lied_to(json!({ "refuses": true })).await;
    let id = ordered(&world).await;
    for (pause_ms, accounts) in [(0, 1), (RETRY_MS, 1), (ACME_ACCOUNT_MS_MIN, 1), (4 * RETRY_MS, 2), (8 * RETRY_MS, 2)]
    {
        pass(&world, pause_ms);
        assert_eq!(run_due(&acme).await, 1);
        assert_eq!(problem_of(&world, &id).await, format!("The CA refused: {accounts}"));
    }
}

#[tokio::test]
async fn attempts_that_cannot_write_use_up_the_budget() {
    let (world, acme, _) = lied_to(json!({})).await;
    let id = ordered(&world).await;
    // This process never learns of the other's lease, so the store refuses each of its writes.
    world.rival_uploads().begin_attempt(&shop(), &id, RETRY_MS).await.unwrap().unwrap();
    for _ in 0..ACME_ZONE_BURST / ACME_FAILURE_WEIGHT {
        assert_eq!(run_due(&acme).await, 1);
    }
    assert_eq!((run_due(&acme).await, world.api.uploads.due_orders().0.len()), (0, 1));
}

#[tokio::test]
async fn a_process_that_does_not_know_an_order_leaves_none_behind() {
    let (world, acme, _) = lied_to(json!({})).await;
    let id: CertId = world.stored(&upload(&[NAME])).await.parse().unwrap();
    let behind = world.rival_uploads();
    requested(&world, json!({ "replaces": id, "acme": true })).await;
    assert_eq!(behind.delete("test", &shop(), &id).await.unwrap_err().code(), Code::Conflict);

    // Only the certificate is deleted.
    let deleted = world.api.uploads.publisher.transact(|_| {
        let mut plan = Plan::new();
        plan.end::<Cert>(RecordKey::Cert(shop(), id.clone()));
        Ok::<_, Problem>((plan, ()))
    });
    deleted.await.unwrap();
    assert_eq!(run_due(&acme).await, 1);
    assert!(problem_of(&world, &id).await.contains("no such certificate"));
}

#[tokio::test]
async fn a_restore_lists_cancelled_renewals_that_it_resumes() {
    let (world, ..) = lied_to(json!({})).await;
    let id = issued(&world).await;
    let backup = world.rival_publisher();
    pass(&world, DAY_S * 1000);
    world.api.uploads.cancel("test", &shop(), &id).await.unwrap();
    let actions = Actions::read(&world.audit_file(), 0).unwrap();
    let is_lost =
        |record_index: &RecordIndex| actions.lost(record_index).iter().any(|lost| lost.action == "delete request");
    assert!(is_lost(&backup.record_index().read()));
    assert!(!is_lost(&world.api.uploads.publisher.record_index().read()));
}

#[tokio::test]
async fn a_key_that_a_lost_machine_could_open_is_renewed_at_once() {
    let (world, ..) = lied_to(json!({})).await;
    world.unseal().await;
    let id = issued(&world).await;
    pass(&world, RETRY_MS);
    switch(&world, rotate(&world).await).await;
    let (attempt, request) = begun(&world, &id).await;
    deliver(&world, &id, &attempt, signed(&world, &request, &[])).await.unwrap();
    pass(&world, RETRY_MS);
    assert_eq!(world.api.uploads.due_orders().0, []);
}

#[tokio::test]
async fn an_exposed_certificate_is_revoked_at_the_ca_once_it_is_replaced() {
    for (error, is_done) in [("", true), ("alreadyRevoked", true), ("serverInternal", false), ("unauthorized", false)] {
        let (world, acme, _) = lied_to(json!({ "revokes": error, "status": "valid", "challenges": [] })).await;
        let id = issued(&world).await;
        let path = format!("certificates/{id}");
        // The owner's own certificate is not the ACME CA's.
        let own = world.stored(&upload(&["own.shop.example"])).await;
        world.api.uploads.delete("test", &shop(), &own.parse().unwrap()).await.unwrap();
        world.api.uploads.cancel("test", &shop(), &id).await.unwrap();
        super::former::revoke(&world).await;
        pass(&world, RETRY_MS);
        assert_eq!(run_due(&acme).await, 0, "it still serves");
        let mut next = upload(&[NAME]);
        next["policy"] = "not country: FR".into();
        assert_eq!(world.shop("PUT", &path, &next).await.status, 200);
        pass(&world, RETRY_MS);
        assert_eq!((run_due(&acme).await, run_due(&acme).await), (1, 0), "{error}");
        assert!(std::fs::read_to_string(world.audit_file()).unwrap().contains("revoke certificate at the CA"));
        let former = get(&world, "former_certificates").await["certificates"].take();
        let former = former.as_array().unwrap().iter().find(|former| former["id"] == id.as_str()).unwrap();
        assert_eq!(former["revocation"]["state"], if is_done { "revoked" } else { "failed" }, "{former}");
        assert_eq!(world.shop("POST", &format!("{path}/undo"), &json!({})).await.code(), "not-found");
        pass(&world, RETRY_MS);
        assert_eq!(run_due(&acme).await, usize::from(!is_done), "{error}");
    }
}

#[tokio::test]
async fn the_ca_waits_for_every_machine_but_not_for_ever() {
    let (world, acme, reports) = lied_to(json!({})).await;
    let machines = Vec::from_iter(world.api.uploads.publisher.record_index().read().machines().keys().cloned());
    let report = |n: usize, applied_index| {
        let report = proto::ReportRequest { applied_index, ..Default::default() };
        reports.forget(&machines[n]);
        reports.take(&machines[n], &"fra".parse().unwrap(), report.try_into().unwrap(), |_| true).unwrap();
    };
    let arrived =
        || [Duration::ZERO, ACME_UNREPORTED_WAIT, ACME_ARRIVAL_MAX].map(|waited| acme.has_arrived(50, waited));
    (1..machines.len()).for_each(|n| report(n, 50));
    assert_eq!(arrived(), [false, true, true], "one has not reported");
    report(0, 49);
    assert_eq!(arrived(), [false, false, true], "one is behind");
    report(0, 50);
    assert_eq!(arrived(), [true; 3]);
}
