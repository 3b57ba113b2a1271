//! A ticket resumes its own name and certificates, and nothing else.

use std::sync::Arc;

use rustls::HandshakeKind;

use crate::edge::Kind;
use crate::world::{TLS12, TLS13, Terminator, World, echo, eventually};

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
async fn only_tls_1_3_sessions_resume_at_another_terminator_and_only_while_the_node_shares_keys() {
    let mut world = World::new();
    let mut held = world.ca.issue(1, 1, Kind::P256, &["a.example"]);
    held.record.shares_tickets = true;
    world.edge.serve("a.example", &[&Arc::new(held)]);
    world.edge.ticket_keys.send_replace(vec![1, 2]);
    let (one, other) = (world.terminate(&echo().await).await, world.terminate(&echo().await).await);
    let resumes = async |client, first: &Terminator, second: &Terminator| {
        first.visit(&client, "a.example").await;
        second.visit(&client, "a.example").await == HandshakeKind::Resumed
    };
    eventually("shared", async || resumes(world.client(TLS13), &one, &other).await).await;
    assert!(!resumes(world.client(TLS12), &one, &other).await && resumes(world.client(TLS12), &one, &one).await);

    // The next node does not share keys.
    world.kill_edge();
    world.edge.ticket_keys.send_replace(Vec::new());
    world.start_edge();
    eventually("dropped", async || !resumes(world.client(TLS13), &one, &other).await).await;
    eventually("its own key", async || resumes(world.client(TLS13), &one, &one).await).await;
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
