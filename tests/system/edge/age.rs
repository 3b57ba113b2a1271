//! Days without the authority: the functions that depend on the age of its newest head, and on the age of the newest
//! checkpoint.
//!
//! The authority is stopped during the whole test. Two ages decide (docs/edge.md has the table): that of the newest
//! head, which only the authority signs, and that of the newest checkpoint, which voters sign. First only the edge
//! nodes' clocks are moved, while the voters are stopped too: the copy is cut off, and two days are more than the
//! twelve hours during which it may then sign for others. Voters that return must have the same time as the edge nodes,
//! or their checkpoints would stay two days old. So they are started with their clocks moved by the same time. Then
//! only the head's age is left, two of three days. Two more days would also end certificates of seven days, so the
//! third start has a lower `head_max`: less than two days.

use std::fs;
use std::time::Duration;

use cinnabar_edge_api::proto::StatusResponse;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::clock::ahead;
use super::fixture::{EdgeFixture, READY_MAX};
use super::visits::{HOST, POLICY};
use cinnabar_harness::deadline::eventually;

/// Offset by which the clocks are ahead.
const MOVED: Duration = Duration::from_secs(2 * 86_400);
/// `head_max` of the last start: less than the age of the newest head.
const HEAD_MAX_BELOW: &str = "[staleness]\nhead_max = \"47h\"\n";
/// The data center that holds the key, and one that may not hold it.
const HOLDER: &str = "fra";
const REQUESTER: &str = "cdg";

/// A name whose latest certificate expires before the moved time, while its older one is still valid.
const RENEWED: &str = "renewed.shop.example";

/// Uploads both certificates; the authority must run.
pub fn upload_what_ends(fixture: &EdgeFixture) {
    fixture.upload("outlives", &[RENEWED], false, POLICY);
    fixture.upload_for(MOVED / 2, "ends", &[RENEWED], POLICY);
    eventually(READY_MAX, "the latest certificate is served", || serves(fixture, "ends").then_some(()));
}

fn serves(fixture: &EdgeFixture, file: &str) -> bool {
    let leaf = CertificateDer::from_pem_file(fixture.core.directory.join(format!("{file}.pem"))).unwrap();
    let visit = fixture.visitor().forgetful().visit(RENEWED, fixture.edge(HOLDER).visitors);
    visit.is_ok_and(|visit| visit.leaf == *leaf)
}

/// Waits until the holder reports this health and these alarms; it must be ready as well.
fn holder_says(fixture: &EdgeFixture, health: &str, alarms: &[&str]) {
    let holder = fixture.edge(HOLDER);
    let mut last = StatusResponse::default();
    eventually(READY_MAX, &format!("{HOLDER} is {health} with {alarms:?}"), || {
        last = holder.status();
        (last.health == health && last.alarms == alarms).then_some(())
    });
    let age = Duration::from_millis(last.head_age_ms);
    assert!((MOVED..MOVED + READY_MAX * 10).contains(&age), "{last:?}");
    let said = holder.readiness().unwrap();
    assert_eq!(said.status, 200, "{}", said.body);
    alarms.iter().for_each(|alarm| assert!(said.body.contains(alarm), "{}", said.body));
}

fn holder_serves(fixture: &EdgeFixture) {
    let visit = fixture.visitor().visit(HOST, fixture.edge(HOLDER).visitors).unwrap();
    assert_eq!(visit.center(), HOLDER);
}

/// Checks that the holder refuses a signature for another data center, and gives the reason.
fn requester_is_refused(fixture: &EdgeFixture, why: &str) {
    let (requester, message) = (fixture.edge(REQUESTER), fixture.core.directory.join("aged"));
    fs::write(&message, "message").unwrap();
    let refused = eventually(READY_MAX, &format!("{REQUESTER} is refused"), || {
        let sign = ["sign", HOST, "--scheme", "ecdsa_secp256r1_sha256", "--in", message.to_str().unwrap()];
        requester.ask(&sign).err().filter(|refused| refused.stderr.contains(why))
    });
    assert!(fixture.visitor().visit(HOST, requester.visitors).unwrap_err().contains("alert"), "{refused:?}");
}

const AWAY: &str = "the authority may be down: its newest head is old";
const CUT_OFF: &str = "this machine is cut off from the store";
const ENDED: &str = "cut off for too long: nothing is signed for others";

/// Voters and authority are stopped when this begins.
pub fn of_what_was_said(fixture: &mut EdgeFixture) {
    fixture.edges.iter_mut().filter(|edge| edge.runs()).for_each(super::fixture::Edge::kill_9);
    for id in [HOLDER, REQUESTER] {
        fixture.edge_mut(id).change_node(|program| ahead(program, MOVED));
        fixture.edge_mut(id).launch();
    }
    [HOLDER, REQUESTER].iter().for_each(|id| fixture.edge(id).await_ready());
    holder_says(fixture, "stale", &[AWAY, CUT_OFF, ENDED]);
    holder_serves(fixture);
    assert!(serves(fixture, "outlives"), "the latest certificate has ended, and nobody had to say so");
    requester_is_refused(fixture, "stale");

    for voter in fixture.core.cluster.names_of(true) {
        fixture.core.cluster.change_program(&voter, |program| ahead(program, MOVED));
    }
    fixture.core.cluster.start_all();
    holder_says(fixture, "ready", &[AWAY]);
    holder_serves(fixture);
    let visit = eventually(READY_MAX, &format!("{REQUESTER} is served"), || {
        fixture.visitor().visit(HOST, fixture.edge(REQUESTER).visitors).ok()
    });
    assert_eq!(visit.center(), HOLDER);

    fixture.edge_mut(HOLDER).kill_9();
    let file = fixture.edge(HOLDER).dir.join("edge.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + HEAD_MAX_BELOW).unwrap();
    fixture.edge_mut(HOLDER).launch();
    fixture.edge(HOLDER).await_ready();
    holder_says(fixture, "ready", &[AWAY, ENDED]);
    holder_serves(fixture);
    requester_is_refused(fixture, "stale");
}
