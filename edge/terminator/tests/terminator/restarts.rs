//! Effects on visitors when the edge node or the terminator restarts.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::process::Signal;
use tokio::net::TcpStream;

use crate::edge::Kind;
use crate::world::{TIMEOUT, TLS13, World, echo};

#[tokio::test]
async fn a_handshake_outlives_its_edge_node() {
    let mut world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]));
    world.edge.serve("a.example", &[&held]);
    let more = format!("{}\n[limits]\nhandshake_time = \"30s\"", echo().await);
    let terminator = Arc::new(world.terminate(&more).await);
    let visit = |terminator: &Arc<crate::world::Terminator>, client| {
        let terminator = terminator.clone();
        tokio::spawn(async move { terminator.visit(&client, "a.example").await })
    };
    // The edge node stops during a signature.
    world.edge.delay_ms.store(120_000, Ordering::SeqCst);
    let waiting = visit(&terminator, world.client(TLS13));
    while world.edge.in_flight.load(Ordering::SeqCst) == 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    world.kill_edge();
    world.edge.delay_ms.store(0, Ordering::SeqCst);
    // It is also down when a new visitor connects.
    let early = visit(&terminator, world.client(TLS13));
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!waiting.is_finished() && !early.is_finished(), "both wait for the next edge node");
    world.start_edge();
    waiting.await.unwrap();
    early.await.unwrap();
}

#[tokio::test]
async fn a_terminator_that_waits_for_its_last_visitor_says_so() {
    let world = World::new();
    let terminator = world.terminate(&format!("{}\n[limits]\nhello_time = \"10s\"", echo().await)).await;
    let _silent = TcpStream::connect(terminator.address).await.unwrap();
    terminator.until("cinnabar_terminator_connections_open", &[], 1.0).await;
    assert!(terminator.metric("cinnabar_terminator_draining", &[]).await < 1.0);
    terminator.signal(Signal::TERM);
    terminator.until("cinnabar_terminator_draining", &[], 1.0).await;
}

#[tokio::test]
async fn visitors_in_the_backlog_are_served_at_the_end() {
    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]));
    world.edge.serve("a.example", &[&held]);
    let mut terminator = world.terminate(&echo().await).await;
    terminator.visit(&world.client(TLS13), "a.example").await;
    // Now only the kernel accepts connections.
    terminator.signal(Signal::STOP);
    let mut visits = tokio::task::JoinSet::new();
    for _ in 0..50 {
        let socket = TcpStream::connect(terminator.address).await.unwrap();
        let client = world.client(TLS13);
        let name = rustls::pki_types::ServerName::try_from("a.example").unwrap();
        visits.spawn(async move {
            let connecting = tokio_rustls::TlsConnector::from(client).connect(name, socket);
            tokio::time::timeout(TIMEOUT, connecting).await.unwrap().map(drop)
        });
    }
    terminator.signal(Signal::TERM);
    terminator.signal(Signal::CONT);
    while let Some(visited) = visits.join_next().await {
        visited.unwrap().unwrap();
    }
    assert_eq!(terminator.wait().await, Some(0));
}
