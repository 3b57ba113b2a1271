//! The console's files, its events, and its data.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Body;
use cinnabar_authority_api::proto::ReportRequest;
use cinnabar_kv_api::proto::{Names, Namespace, NamespaceSettings, Publication};
use cinnabar_runtime::Shutdown;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tower::ServiceExt;

use super::sessions::{from_page, with};
use super::world::{Who, World, request, upload};
use crate::audit::Entry;
use crate::fleet::reports::SILENT_MS;
use crate::limits::{AUDIT_LINES_MAX, EVENT_STREAMS_PER_CLIENT_MAX, EVENT_STREAMS_PER_SESSION_MAX};
use crate::server::console::files::FILES;

/// The most that the console's files may add to the binary, in bytes.
const FILES_BYTES_MAX: usize = 300 * 1024;

#[test]
fn the_list_of_files_is_the_directory() {
    let directory = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/console")).unwrap();
    let found: BTreeSet<String> = directory.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    assert_eq!(found, FILES.iter().map(|(name, _)| (*name).to_owned()).collect());
    assert!(FILES.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() <= FILES_BYTES_MAX);
}

#[tokio::test]
async fn every_file_has_its_policy_and_its_tag_and_no_other_path_is_served() {
    let world = World::new().await;
    let mut tags = BTreeSet::new();
    for (name, bytes) in FILES {
        let path = format!("/console/{}", name.trim_start_matches("index.html"));
        let answer = world.call("GET", &path, Who::Nobody, "").await;
        assert!(answer.status == 200 && answer.text.as_bytes() == *bytes, "{name}");
        let policy = answer.header("content-security-policy");
        assert!(policy.starts_with("default-src 'self';") && policy.contains("frame-ancestors 'none'"), "{policy}");
        assert!(!policy.contains("unsafe") && answer.header("x-content-type-options") == "nosniff");
        assert!(tags.insert(answer.header("etag").to_owned()));
        for (tag, status) in [(answer.header("etag"), 304), ("\"old\"", 200)] {
            let again = world.send(with(request("GET", &path, Who::Nobody, ""), &[("if-none-match", tag)])).await;
            assert_eq!((again.status, again.text.is_empty()), (status, status == 304));
        }
    }
    for path in ["/", "/console"] {
        let answer = world.call("GET", path, Who::Nobody, "").await;
        assert_eq!((answer.status, answer.header("location")), (302, "console/"));
    }
    for path in ["/console/../openapi.json", "/console/%2e%2e/Cargo.toml", "/console//index.html", "/console/x.js"] {
        assert_eq!(world.call("GET", path, Who::Nobody, "").await.status, 404, "{path}");
    }
    assert_eq!(world.call("POST", "/console/", Who::Nobody, "").await.status, 404);
}

/// An open stream of events.
struct Stream(Body);

impl Stream {
    /// Opens it, and reads the first event.
    async fn open(world: &World, cookie: &str) -> Self {
        let answer =
            world.router.clone().oneshot(from_page("GET", "/v1/events", Who::Nobody, cookie, "")).await.unwrap();
        assert_eq!(answer.headers()["content-type"], "text/event-stream");
        let mut stream = Self(answer.into_body());
        assert_eq!(stream.next().await, "records");
        stream
    }

    /// The name of the next event, without waiting for real time; empty after the last.
    async fn next(&mut self) -> String {
        tokio::time::pause();
        let frame = self.0.frame().await;
        tokio::time::resume();
        let Some(frame) = frame else { return String::new() };
        let text = String::from_utf8(frame.unwrap().into_data().unwrap().to_vec()).unwrap();
        text.strip_prefix("event: ").unwrap().strip_suffix("\ndata: {}\n\n").unwrap().to_owned()
    }

    async fn has_ended(&mut self) -> bool {
        self.next().await == "end" && self.next().await.is_empty()
    }
}

#[tokio::test]
async fn a_customer_gets_no_event_for_another_zone() {
    let world = World::new().await;
    let mut streams = Vec::new();
    for who in [Who::Token(&world.shop), Who::Operator, Who::Token(&world.other)] {
        streams.push(Stream::open(&world, &world.sign_in(who).await).await);
    }
    let stored = world.shop("POST", "certificates", &upload(&["shop.example"])).await.json();
    for round in 0..2 {
        for (stream, event) in streams.iter_mut().zip(["records", "records", "measurements"]) {
            assert_eq!(stream.next().await, event);
        }
        if round == 0 {
            let path = format!("certificates/{}", stored["id"].as_str().unwrap());
            assert_eq!(world.shop("DELETE", &path, &json!({})).await.status, 200);
        }
    }
    assert_eq!(streams[0].next().await, "measurements");
}

#[tokio::test]
async fn a_stream_ends_with_its_session_its_token_and_the_process() {
    let world = World::new().await;
    let (leaves, stays) = (world.sign_in(Who::Operator).await, world.sign_in(Who::Operator).await);
    let (mut left, mut other) = (Stream::open(&world, &leaves).await, Stream::open(&world, &stays).await);
    let mut revoked = Stream::open(&world, &world.sign_in(Who::Token(&world.shop)).await).await;
    world.page("DELETE", "/v1/session", &leaves, "").await;
    world.call("DELETE", &format!("/v1/zones/shop/tokens/{}", &world.shop[4..36]), Who::Operator, "").await;
    assert!(left.has_ended().await && revoked.has_ended().await);
    assert_eq!(other.next().await, "records");
    world.api.shutdown.get_or_init(Shutdown::new).trigger();
    assert!(other.has_ended().await);
}

#[tokio::test]
async fn streams_that_nobody_reads_replace_their_own_and_hold_up_no_call() {
    let world = World::new().await;
    let mut other = Stream::open(&world, &world.sign_in(Who::Token(&world.other)).await).await;
    let (mut streams, cookie) = (Vec::new(), world.sign_in(Who::Token(&world.shop)).await);
    for _ in 0..=EVENT_STREAMS_PER_SESSION_MAX {
        streams.push(Stream::open(&world, &cookie).await);
    }
    assert!(streams[0].has_ended().await && streams[1].next().await == "measurements");
    while streams.len() < EVENT_STREAMS_PER_CLIENT_MAX + 2 {
        streams.push(Stream::open(&world, &world.sign_in(Who::Token(&world.shop)).await).await);
    }
    assert!(streams[1].has_ended().await && streams[2].next().await == "measurements");
    // They are more than the requests that a zone may have in progress.
    assert_eq!(world.shop("POST", "certificates", &upload(&["shop.example"])).await.status, 201);
    assert_eq!(other.next().await, "measurements");
}

#[tokio::test]
async fn a_customer_sees_data_centers_and_losses_but_no_machine() {
    let world = World::new().await;
    let map = world.call("GET", "/v1/map", Who::Token(&world.shop), "").await;
    let (center, presets) = (&map.json()["data_centers"][0], &map.json()["presets"]);
    assert_eq!(
        (&center["id"], &center["country"], &center["regions"]),
        (&json!("ams"), &json!("NL"), &json!(["EU", "WEUR"]))
    );
    let check =
        async |body: Value| world.call("POST", "/v1/policies:check", Who::Token(&world.shop), body.to_string()).await;
    let eu = check(json!({ "policy": presets[2]["policy"], "details": true })).await;
    let expected = json!({ "kind": "data_center", "name": "ams", "holders_left": 3, "moved": 0, "worst_ms": null });
    assert_eq!(eu.json()["details"]["losses"][0], expected);
    assert!(!map.text.contains("ams-1") && !eu.text.contains("ams-1"));
    assert!(check(json!({ "policy": presets[0]["policy"] })).await.json().get("details").is_none());
}

#[tokio::test]
async fn machines_and_their_relays_are_listed_from_the_reports() {
    let mut world = World::new().await;
    let (reports, _) = world.serve_machines();
    tokio::time::pause();
    tokio::time::advance(Duration::from_millis(SILENT_MS)).await;
    for (center, path, behind_ms) in [
        ("ams", &["voter1", "relay"][..], 900),
        ("fra", &["voter1", "relay"], 40),
        ("waw", &["voter1", "fra-1"], 70),
        ("par", &[], 5),
    ] {
        let upstream_path = path.iter().map(|name| (*name).to_owned()).collect();
        let report = ReportRequest { upstream_path, behind_ms, ..Default::default() }.try_into().unwrap();
        reports.take(&format!("{center}-1").parse().unwrap(), &center.parse().unwrap(), report, |_| true).unwrap();
    }
    let page = world.call("GET", "/v1/nodes", Who::Operator, "").await.json();
    let row = |node: &Value| json!([node["name"], node["health"], node["fed_by"], node["behind_ms"]]);
    let expected = json!([
        ["relay", "ok", "voter1", 40],
        ["ams-1", "ok", "relay", 900],
        ["bom-1", "silent", null, null],
        ["fra-1", "ok", "relay", 40],
        ["iad-1", "silent", null, null],
        ["par-1", "no-upstream", null, 5],
        ["waw-1", "ok", "fra-1", 70],
    ]);
    assert_eq!(page["nodes"].as_array().unwrap().iter().map(row).collect::<Value>(), expected);
    let later = world.call("GET", "/v1/nodes?after=par-1", Who::Operator, "").await.json();
    assert_eq!(later["nodes"].as_array().unwrap().iter().map(row).collect::<Value>(), json!([expected[6]]));
}

#[tokio::test]
async fn one_lying_machine_neither_moves_a_relay_nor_hides_its_lag() {
    let mut world = World::new().await;
    let (reports, _) = world.serve_machines();
    for (center, path, behind_ms) in [
        ("ams", &["voter1", "ghost", "relay", "ghost", "relay", "ghost", "relay"][..], 1),
        ("fra", &["voter1", "relay"], 90_000),
        ("waw", &["voter1", "relay"], 91_000),
    ] {
        let upstream_path = path.iter().map(|name| (*name).to_owned()).collect();
        let report = ReportRequest { upstream_path, behind_ms, ..Default::default() }.try_into().unwrap();
        reports.take(&format!("{center}-1").parse().unwrap(), &center.parse().unwrap(), report, |_| true).unwrap();
    }
    let relay = &world.call("GET", "/v1/nodes", Who::Operator, "").await.json()["nodes"][0];
    assert_eq!(json!([relay["name"], relay["fed_by"], relay["behind_ms"]]), json!(["relay", "voter1", 90_000]));
}

#[tokio::test]
async fn namespaces_are_listed_with_their_usage_and_their_last_publish() {
    let world = World::new().await;
    let writers = Some(Names { names: vec!["web".to_owned()] });
    let settings = NamespaceSettings { quota_records: Some(10), quota_bytes: Some(900), writers, ..Default::default() };
    let (state, author, reason) = ("aborted".to_owned(), "service/web".to_owned(), "unhealthy".to_owned());
    world.store.0.lock().namespaces.push(Namespace {
        name: "redirects".to_owned(),
        settings: Some(settings),
        records: 3,
        bytes: 200,
        history_bytes: 50,
        publication: Some(Publication { state, author, reason, began_ms: 7, ..Default::default() }),
        ..Default::default()
    });
    let expected = json!({ "namespaces": [{
        "name": "redirects", "records": 3, "quota_records": 10, "bytes": 200, "quota_bytes": 900,
        "history_bytes": 50, "writers": ["web"],
        "publish": { "state": "aborted", "author": "service/web", "began_ms": 7, "reason": "unhealthy" },
    }] });
    assert_eq!(world.call("GET", "/v1/namespaces", Who::Operator, "").await.json(), expected);
}

#[tokio::test]
async fn the_page_sets_no_rule_for_other_ports_of_its_host() {
    let page = World::new().await.call("GET", "/console/", Who::Nobody, "").await;
    assert_eq!((page.status, page.header("strict-transport-security")), (200, ""));
}

#[tokio::test]
async fn the_end_of_the_audit_log_is_bounded_and_a_changed_file_is_not_shown() {
    let world = World::new().await;
    let append = |text: &str| {
        world
            .audit
            .append(&Entry { actor: "eve", action: "test", subject: "first", details: &[("text", text)] })
            .unwrap();
    };
    for _ in 0..AUDIT_LINES_MAX {
        append("");
    }
    let newest = world.audit.newest().unwrap();
    assert_eq!((newest.len(), newest[0].seq), (AUDIT_LINES_MAX, world.audit.head().seq));
    for _ in 0..3 {
        append(&"x".repeat(100_000));
    }
    assert!((10..30).contains(&world.audit.newest().unwrap().len()));
    let changed = std::fs::read_to_string(world.audit_file()).unwrap().replace("first", "other");
    std::fs::write(world.audit_file(), changed).unwrap();
    assert_eq!(world.call("GET", "/v1/audit", Who::Operator, "").await.status, 503);
}
