//! The protocols of a node's port and socket: HTTP/1.1 next to gRPC, the standard services, and the slots of watches.

use std::num::NonZeroUsize;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv::config::{CallersConfig, SocketsConfig};
use cinnabar_kv::server;
use cinnabar_kv_api::proto::kv_client::KvClient;
use cinnabar_kv_api::proto::{StatusRequest, WatchRequest};
use cinnabar_runtime::{Health, Role, local};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tonic::{Code, Request};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::fixture::{Counted, Pki, TestNode, soon, voter};
use crate::outsider;

const NOT_FOUND: &str = "HTTP/1.1 404";

/// The start of the response to an HTTP/1.1 request for a path; empty if the connection ends first.
async fn get(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\ncontent-type: application/grpc\r\n\r\n");
    let _ = stream.write_all(request.as_bytes()).await;
    let mut start = [0; NOT_FOUND.len()];
    let read = soon("a response", stream.read_exact(&mut start)).await;
    read.map(|_| String::from_utf8_lossy(&start).into_owned()).unwrap_or_default()
}

/// Serves a further socket of a node, with two connections for each user.
fn serve_socket(node: &TestNode, health: Health) -> std::path::PathBuf {
    let path = node.dir.join("small.sock");
    let connections_per_user_max = NonZeroUsize::new(2).unwrap();
    let slots = SocketsConfig { connections_per_user_max, ..SocketsConfig::default() }.slots(&node.node.metrics);
    let listener = local::bind(&path, None).unwrap();
    tokio::spawn(server::serve_unix(node.node.clone(), listener, slots, health, node.node.shutdown.clone()));
    path
}

#[tokio::test]
async fn http1_is_served_to_members_and_local_users_and_reaches_no_grpc_service() {
    let pki = Pki::new();
    let node = TestNode::start(&pki, Role::Voter, "v1");
    let (member, path) = (pki.issue(Role::Service, "x"), "/cinnabar.kv.v1.Kv/Status");
    assert_eq!(get(&mut UnixStream::connect(&node.socket).await.unwrap(), path).await, NOT_FOUND);
    for (alpn, expected) in [(&["http/1.1"][..], NOT_FOUND), (&[][..], NOT_FOUND), (&["http/1.1", "h2"][..], "")] {
        assert_eq!(get(&mut outsider::connect(&node.address, &member, alpn).await, path).await, expected, "{alpn:?}");
    }
    for refused in [pki.issue_expired(Role::Service, "x"), pki.issue(Role::Scraper, "x")] {
        assert_eq!(get(&mut outsider::connect(&node.address, &refused, &["http/1.1"]).await, path).await, "");
    }
}

#[tokio::test]
async fn an_http1_caller_that_never_ends_its_headers_is_disconnected() {
    let pki = Pki::new();
    let node = TestNode::start(&pki, Role::Voter, "v1");
    let mut slow = outsider::connect(&node.address, &pki.issue(Role::Service, "x"), &["http/1.1"]).await;
    assert_eq!(get(&mut slow, "/").await, NOT_FOUND);
    slow.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
    // Each round lets the server run, then skips a minute.
    for _ in 0..100 {
        if tokio::time::timeout(Duration::from_millis(20), slow.read_to_end(&mut Vec::new())).await.is_ok() {
            return;
        }
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(60)).await;
        tokio::time::resume();
    }
    panic!("it is still open");
}

#[tokio::test]
async fn an_idle_connection_makes_way_before_an_older_watch() {
    let (counted, pki) = (Counted::here(), Pki::new());
    let node = voter(&pki, "v1").await;
    let socket = serve_socket(&node, Health::new(node.node.shutdown.clone()));
    let request = WatchRequest { from_now: true, ..WatchRequest::default() };
    let _watch = KvClient::new(outsider::local(&socket)).watch(request).await.unwrap();
    let mut idle = UnixStream::connect(&socket).await.unwrap();
    KvClient::new(outsider::local(&socket)).status(StatusRequest::default()).await.unwrap();
    let _ = soon("the end of the idle connection", idle.read_to_end(&mut Vec::new())).await;
    assert_eq!(counted.value("cinnabar_kv_local_connections_closed_total{reason=\"evicted\"}"), 1.0);
    assert_eq!(counted.value("cinnabar_kv_watchers"), 1.0);
}

#[tokio::test]
async fn the_configured_share_of_a_caller_holds_and_refusals_are_counted() {
    let (counted, pki) = (Counted::here(), Pki::new());
    let node = voter(&pki, "v1").await;
    let (one, defaults) = (NonZeroUsize::MIN, CallersConfig::default());
    for (limit, callers) in [
        ("watches", CallersConfig { watches_max: one, ..defaults }),
        ("local_requests", CallersConfig { local_requests_max: one, ..defaults }),
    ] {
        *node.node.callers.lock() = callers;
        let _ = std::fs::remove_file(node.dir.join("small.sock"));
        let socket = serve_socket(&node, Health::new(node.node.shutdown.clone()));
        let mut client = KvClient::new(outsider::local(&socket));
        let request = WatchRequest { from_now: true, ..WatchRequest::default() };
        let _watch = client.watch(request.clone()).await.unwrap();
        let refused = client.watch(request).await.unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        assert!(refused.message().contains(&format!("callers.{limit}_max")), "{refused}");
        assert_eq!(counted.value(&format!("cinnabar_kv_limit_refusals_total{{limit=\"{limit}\"}}")), 1.0);
    }
}

#[tokio::test]
async fn the_health_service_follows_readiness() {
    let pki = Pki::new();
    let node = TestNode::start(&pki, Role::Voter, "v1");
    let (health, (finding, found)) = (Health::new(node.node.shutdown.clone()), tokio::sync::watch::channel(false));
    health.check_ready("test", move || if *found.borrow() { Ok(String::new()) } else { Err(String::new()) });
    let mut client = HealthClient::new(outsider::local(&serve_socket(&node, health)));
    let of = |service: &str| HealthCheckRequest { service: service.to_owned() };
    let mut changes = client.watch(of("")).await.unwrap().into_inner();
    for expected in [ServingStatus::NotServing, ServingStatus::Serving] {
        assert_eq!(soon("a status", changes.message()).await.unwrap().unwrap().status(), expected);
        assert_eq!(client.check(of("cinnabar.kv.v1.Kv")).await.unwrap().get_ref().status(), expected);
        finding.send_replace(true);
    }
    assert_eq!(client.check(of("other")).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn reflection_describes_the_store_in_both_versions_at_both_listeners() {
    let pki = Pki::new();
    let node = TestNode::start(&pki, Role::Voter, "v1");
    for channel in [outsider::local(&node.socket), pki.channel(Role::Service, &node.address)] {
        for version in ["v1", "v1alpha"] {
            let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
            // Field 4 is `file_containing_symbol`.
            let request = Request::new(Bytes::from_static(b"\x22\x11cinnabar.kv.v1.Kv"));
            let file = outsider::call(channel.clone(), &path, request).await.unwrap();
            assert!(String::from_utf8_lossy(&file).contains("GetRequest"), "{version}");
        }
    }
}
