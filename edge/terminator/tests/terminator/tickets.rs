//! A ticket resumes its own name and certificates, and nothing else.

use std::sync::Arc;

use rustls::HandshakeKind;

use crate::edge::Kind;
use crate::world::{TLS12, TLS13, World, echo, eventually};

#[tokio::test]
async fn a_ticket_resumes_without_a_signature() {
    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]));
    world.edge.serve("a.example", &[&held]);
    let terminator = world.terminate(&echo().await).await;
    for (version, label) in [(TLS12, "1.2"), (TLS13, "1.3")] {
        let client = world.client(version);
        assert_eq!(terminator.visit(&client, "a.example").await, HandshakeKind::Full);
        let signed = world.edge.signed();
        for _ in 0..3 {
            assert_eq!(terminator.visit(&client, "a.example").await, HandshakeKind::Resumed, "{label}");
        }
        assert_eq!(world.edge.signed(), signed, "{label}: the sign counter is unmoved");
        terminator.until("cinnabar_terminator_handshakes_total", &[label, "resumed=\"yes\""], 3.0).await;
    }
}

#[tokio::test]
async fn tickets_of_replaced_deleted_or_other_certificates_never_resume() {
    let world = World::new();
    let terminator = world.terminate(&echo().await).await;
    for version in [TLS12, TLS13] {
        // One certificate for both names, so that only the name separates them.
        let first = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example", "b.example"]));
        world.edge.serve("a.example", &[&first]);
        world.edge.serve("b.example", &[&first]);
        let client = world.client(version);
        assert_eq!(terminator.visit(&client, "a.example").await, HandshakeKind::Full);
        assert_eq!(terminator.visit(&client, "a.example").await, HandshakeKind::Resumed);
        let signed = world.edge.signed();
        assert_eq!(terminator.visit(&client, "b.example").await, HandshakeKind::Full, "another name");
        assert_eq!(world.edge.signed(), signed + 1);
        assert_eq!(terminator.visit(&client, "b.example").await, HandshakeKind::Resumed);

        // The same id, a newer version, another key.
        let second = Arc::new(world.ca.issue(1, 2, Kind::P256, &["b.example"]));
        world.edge.serve("b.example", &[&second]);
        eventually("replaced", async || terminator.visit(&client, "b.example").await == HandshakeKind::Full).await;
        assert_eq!(world.edge.signed(), signed + 2);
        assert_eq!(terminator.visit(&client, "b.example").await, HandshakeKind::Resumed);

        world.edge.serve("b.example", &[]);
        let is_unknown = |error: std::io::Error| error.to_string().contains("UnrecognisedName");
        eventually("deleted", async || terminator.connect(&client, "b.example").await.is_err_and(is_unknown)).await;
    }
}

#[tokio::test]
async fn random_names_under_a_wildcard_evict_no_sites_tickets() {
    let world = World::new();
    let site = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]));
    let wildcard = Arc::new(world.ca.issue(2, 1, Kind::P256, &["*.shop.example"]));
    world.edge.serve("a.example", &[&site]);
    world.edge.serve("*.shop.example", &[&wildcard]);
    let terminator = world.terminate(&format!("{}\n[limits]\nnames = 4", echo().await)).await;
    let client = world.client(TLS13);
    assert_eq!(terminator.visit(&client, "a.example").await, HandshakeKind::Full);
    for n in 0..20 {
        terminator.visit(&world.client(TLS13), &format!("{n}.shop.example")).await;
    }
    assert!(terminator.metric("cinnabar_terminator_names_kept", &[]).await <= 4.0);
    assert_eq!(terminator.visit(&client, "a.example").await, HandshakeKind::Resumed);
}
