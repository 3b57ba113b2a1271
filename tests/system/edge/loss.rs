//! Operation after a loss: first of the nearest holder, then of all voters and the authority.

use std::time::Duration;

use cinnabar_edge_api::proto;

use super::HOLDERS;
use super::fixture::EdgeFixture;
use super::visits::HOST;
use cinnabar_harness::deadline::eventually;

/// Number of handshakes immediately after a loss, one after the other.
const AFTER_LOSS: usize = 20;
/// Maximum time until the nearest data center gets requests, on a busy machine.
const SETTLES_MAX: Duration = Duration::from_secs(60);

fn await_signed_by(fixture: &EdgeFixture, at: &str, by: &str) {
    let edge = fixture.edge(at);
    eventually(SETTLES_MAX, &format!("{at} asks {by}"), || {
        let visit = fixture.visitor().visit(HOST, edge.visitors).unwrap();
        (visit.center() == by).then_some(())
    });
}

/// The nearest holder is killed: no later handshake fails. Then another holder comes nearer and gets the requests.
pub fn of_the_nearest(fixture: &mut EdgeFixture) {
    let [nearest, next, far] = HOLDERS;
    await_signed_by(fixture, "cdg", nearest);
    fixture.edge_mut(nearest).kill_9();
    for n in 0..AFTER_LOSS {
        for edge in fixture.edges.iter().filter(|edge| edge.runs()) {
            let visit = fixture.visitor().visit(HOST, edge.visitors);
            let visit = visit.unwrap_or_else(|error| panic!("handshake {n} at {}: {error}", edge.id));
            assert!(visit.center() == next || visit.center() == far, "{}: signed by {}", edge.id, visit.signed_by);
        }
    }
    await_signed_by(fixture, "cdg", next);
    let set = |round_trip_us| {
        let request = proto::SetDistanceRequest { data_center: far.to_owned(), round_trip_us };
        fixture.edge("cdg").agent(|client| async move { client.agent().set_distance(request).await });
    };
    set(1_000);
    await_signed_by(fixture, "cdg", far);
    set(100_000);
    await_signed_by(fixture, "cdg", next);
}

/// Voters and authority are stopped, and every data center restarts without them.
pub fn of_the_core(fixture: &mut EdgeFixture) {
    fixture.core.kill_9();
    for voter in fixture.core.cluster.names_of(true) {
        fixture.core.cluster.kill_9(&voter);
    }
    for edge in &mut fixture.edges {
        if edge.runs() {
            edge.kill_9();
        }
        edge.launch();
    }
    for edge in &fixture.edges {
        edge.await_ready();
        let visit = eventually(SETTLES_MAX, &format!("{} serves without a core", edge.id), || {
            fixture.visitor().visit(HOST, edge.visitors).ok()
        });
        let home = HOLDERS.contains(&edge.id);
        assert!(!home || visit.center() == edge.id, "{}: signed by {}", edge.id, visit.signed_by);
        assert!(HOLDERS.contains(&visit.center()), "{}: signed by {}", edge.id, visit.signed_by);
    }
}
