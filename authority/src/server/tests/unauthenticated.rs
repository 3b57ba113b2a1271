//! Tests of callers who send half a request and stop, and of the service for all others meanwhile.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Version, header};
use axum::response::Response;
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use http_body_util::BodyExt;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tower::ServiceExt;

use super::world::{Who, World, request, upload};
use crate::limits::{BODY_BYTES_MAX, UNREAD_PER_CLIENT_BYTES_MAX, UNREAD_PIECE_BYTES};

/// Number of half-sent bodies: once the limit for all callers together, which reproduced the fault.
const HALVES: usize = 256;

/// Deletions that one zone sends at once.
const MANY: usize = 60;

/// A body that never continues after its start, and a signal that its start was read.
fn half() -> (Body, oneshot::Receiver<()>) {
    let (taken, is_taken) = oneshot::channel();
    let rest = stream::once(async move {
        let _ = taken.send(());
        std::future::pending::<Result<Bytes, Infallible>>().await
    });
    let start = stream::once(async { Ok(Bytes::from_static(b"{\"policy\": \"region: ")) });
    (Body::from_stream(start.chain(rest)), is_taken)
}

/// Opens requests that stop halfway, one after the other.
async fn stop_halfway(world: &World, path: &str, who: Who<'_>) -> JoinSet<Result<Response, Infallible>> {
    let mut open = JoinSet::new();
    for _ in 0..HALVES {
        let (body, is_taken) = half();
        open.spawn(world.router.clone().oneshot(request("POST", path, who, body)));
        is_taken.await.expect("the body is read");
    }
    open
}

#[tokio::test]
async fn half_sent_bodies_of_a_customer_hold_up_neither_operators_nor_customers() {
    let mut world = World::new().await;
    world.serve_machines();
    // The clock advances only when all tasks wait for it. No request here uses the store, whose sockets do not follow
    // this clock.
    tokio::time::pause();
    let started = Instant::now();
    let mut open = stop_halfway(&world, "/v1/policies:check", Who::Token(&world.shop)).await;
    let drain = r#"{ "data_center": "fra", "force": true, "dry_run": true }"#;
    let check = r#"{ "policy": "region: EU" }"#;
    for (path, who, body) in [
        ("/v1/data_centers:drain", Who::Operator, drain),
        ("/v1/policies:check", Who::Token(&world.other), check),
        ("/v1/policies:check", Who::Token(&world.shop), check),
    ] {
        let answer = world.call("POST", path, who, body).await;
        assert_eq!((answer.status, started.elapsed()), (200, Duration::ZERO), "{path}: {answer:?}");
    }
    // The oldest requests were ended to make room, and their answers say when to try again.
    let evicted = open.try_join_next().expect("more are open than one zone may have").unwrap().unwrap();
    assert_eq!((evicted.status().as_u16(), evicted.headers().contains_key(header::RETRY_AFTER)), (503, true));
}

#[tokio::test]
async fn half_sent_enrolments_hold_up_no_other() {
    let mut world = World::new().await;
    world.serve_machines();
    tokio::time::pause();
    let started = Instant::now();
    let _open = stop_halfway(&world, "/v1/enrol", Who::Nobody).await;
    let refused = world.call("POST", "/v1/enrol", Who::Nobody, r#"{ "token": "cin_x", "csr": "x" }"#).await;
    assert_eq!((refused.code().as_str(), started.elapsed()), ("unauthenticated", Duration::ZERO), "{refused:?}");
}

#[tokio::test]
async fn deletions_of_one_zone_leave_turns_to_other_zones() {
    let world = World::new().await;
    let put = |zone: &'static str, token: &str, n: usize| {
        let body = r#"{ "secret": "c2VjcmV0", "policy": "region: EU" }"#;
        world.router.clone().oneshot(request("PUT", &format!("/v1/zones/{zone}/secrets/s{n}"), Who::Token(token), body))
    };
    for n in 0..MANY {
        assert_eq!(put("shop", &world.shop, n).await.unwrap().status(), 200);
    }
    assert_eq!(put("other", &world.other, 0).await.unwrap().status(), 200);
    let delete = async |zone: &str, token: &str, n: usize| {
        let answer = world.call("DELETE", &format!("/v1/zones/{zone}/secrets/s{n}"), Who::Token(token), "").await;
        answer.json()["index"].as_u64().unwrap_or_else(|| panic!("{answer:?}"))
    };
    // Polled in this order: all requests of the one zone wait before that of the other starts.
    let many = futures::future::join_all((0..MANY).map(|n| delete("shop", &world.shop, n)));
    let (many, one) = tokio::join!(many, delete("other", &world.other, 0));
    let before = many.into_iter().filter(|index| *index < one).count();
    assert!(before < MANY / 2, "{before} of {MANY} were done before it");
}

#[tokio::test]
async fn answers_that_a_customer_does_not_read_fill_no_memory() {
    let world = World::new().await;
    for cert in 0..4 {
        let label = "a".repeat(60);
        let names: Vec<_> = (0..100).map(|n| format!("n{n}-{cert}.{label}.{label}.{label}.shop.example")).collect();
        let body = upload(&names.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(world.shop("POST", "certificates", &body).await.status, 201);
    }
    let list = |path: &str, token: &str| world.router.clone().oneshot(request("GET", path, Who::Token(token), ""));
    let path = "/v1/zones/shop/certificates";
    let mut unread = Vec::new();
    let refused = loop {
        let answer = list(path, &world.shop).await.unwrap();
        if answer.status() != 200 {
            break answer;
        }
        unread.push(answer);
    };
    assert_eq!(refused.status(), 429);
    assert_eq!(list("/v1/zones/other/certificates", &world.other).await.unwrap().status(), 200);
    let read = axum::body::to_bytes(unread.pop().unwrap().into_body(), usize::MAX).await.unwrap();
    assert!(read.len() > UNREAD_PIECE_BYTES, "{}", read.len());
    let bytes = (unread.len() + 1) * read.len();
    assert!((UNREAD_PER_CLIENT_BYTES_MAX / 2..=UNREAD_PER_CLIENT_BYTES_MAX).contains(&bytes), "{bytes}");
    drop(read);
    assert_eq!(list(path, &world.shop).await.unwrap().status(), 200);
}

#[tokio::test]
async fn public_responses_share_one_copy_in_memory() {
    let world = World::new().await;
    let read = async || {
        let request = request("GET", "/v1/openapi.json", Who::Nobody, "");
        let answer = world.router.clone().oneshot(request).await.unwrap();
        answer.into_body().frame().await.unwrap().unwrap().into_data().unwrap()
    };
    let (one, two) = (read().await, read().await);
    assert_eq!(one.as_ptr(), two.as_ptr());
}

/// A body of `bytes` bytes, sent with `per_second` bytes each second.
fn trickle(bytes: usize, per_second: usize) -> Body {
    let pieces = vec![b' '; bytes].chunks(per_second).map(Bytes::copy_from_slice).collect::<Vec<_>>();
    let pieces = stream::iter(pieces).then(|piece| async move {
        sleep(Duration::from_secs(1)).await;
        Ok::<_, Infallible>(piece)
    });
    Body::from_stream(pieces)
}

#[tokio::test]
async fn a_slow_network_meets_the_minimum_body_rate() {
    let world = World::new().await;
    // No body here reaches a handler that uses the store, whose sockets do not follow this clock.
    tokio::time::pause();
    for (bytes, per_second, code, seconds) in [
        (100, 1, "request-timeout", 5..7),
        (BODY_BYTES_MAX, 8 * 1024, "request-timeout", 5..15),
        (BODY_BYTES_MAX, 20 * 1024, "malformed-json", 12..15),
        (2 * 1024, 1024, "malformed-json", 2..3),
    ] {
        let started = Instant::now();
        let body = trickle(bytes, per_second);
        let answer = world.call("POST", "/v1/policies:check", Who::Token(&world.shop), body).await;
        let took = started.elapsed().as_secs();
        assert_eq!(answer.code(), code, "{bytes} bytes, {per_second} a second: {answer:?}");
        assert!(seconds.contains(&took), "{bytes} bytes, {per_second} a second: {took} s");
    }
}

#[tokio::test]
async fn a_rejection_leaves_before_the_rest_of_the_body_has_come() {
    let world = World::new().await;
    tokio::time::pause();
    let started = Instant::now();
    for (path, who) in [("/v1/policies:check", Who::Token("nonsense")), ("/nowhere", Who::Token(&world.shop))] {
        let mut halved: Request = request("POST", path, who, half().0);
        *halved.version_mut() = Version::HTTP_11;
        halved.headers_mut().insert(header::CONTENT_LENGTH, 1_000.into());
        assert!((401..=404).contains(&world.send(halved).await.status));
    }
    assert_eq!(started.elapsed(), Duration::ZERO);
}
