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
use super::rig::{EdgeRig, READY_MAX};
use super::visits::{HOST, POLICY};
use cinnabar_harness::deadline::eventually;

/// Offset by which the clocks are ahead.
const MOVED: Duration = Duration::from_secs(2 * 86_400);
/// `head_max` of the last start: less than the age of the newest head.
const HEAD_MAX_BELOW: &str = "[staleness]\nhead_max = \"47h\"\n";
/// The data centre that holds the key, and one that may not hold it.
const HOLDER: &str = "fra";
const ASKER: &str = "cdg";

/// A name whose latest certificate expires before the moved time, while its older one is still valid.
const RENEWED: &str = "renewed.shop.example";

/// Uploads both certificates; the authority must run.
pub fn upload_what_ends(rig: &EdgeRig) {
    rig.upload("outlives", &[RENEWED], false, POLICY);
    rig.upload_for(MOVED / 2, "ends", &[RENEWED], POLICY);
    eventually(READY_MAX, "the latest certificate is served", || serves(rig, "ends").then_some(()));
}

fn serves(rig: &EdgeRig, file: &str) -> bool {
    let leaf = CertificateDer::from_pem_file(rig.rig.folder.join(format!("{file}.pem"))).unwrap();
    let visit = rig.visitor().forgetful().visit(RENEWED, rig.edge(HOLDER).visitors);
    visit.is_ok_and(|visit| visit.leaf == *leaf)
}

/// Waits until the holder reports this health and these alarms; it must be ready as well.
fn holder_says(rig: &EdgeRig, health: &str, alarms: &[&str]) {
    let holder = rig.edge(HOLDER);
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

fn holder_serves(rig: &EdgeRig) {
    let visit = rig.visitor().visit(HOST, rig.edge(HOLDER).visitors).unwrap();
    assert_eq!(visit.center(), HOLDER);
}

/// Checks that the holder refuses a signature for another data centre, and gives the reason.
fn asker_is_refused(rig: &EdgeRig, why: &str) {
    let (asker, message) = (rig.edge(ASKER), rig.rig.folder.join("aged"));
    fs::write(&message, "message").unwrap();
    let refused = eventually(READY_MAX, &format!("{ASKER} is refused"), || {
        let sign = ["sign", HOST, "--scheme", "ecdsa_secp256r1_sha256", "--in", message.to_str().unwrap()];
        asker.ask(&sign).err().filter(|refused| refused.told.contains(why))
    });
    assert!(rig.visitor().visit(HOST, asker.visitors).unwrap_err().contains("alert"), "{refused:?}");
}

const AWAY: &str = "the authority may be down: its newest head is old";
const CUT_OFF: &str = "this machine is cut off from the store";
const ENDED: &str = "cut off for too long: nothing is signed for others";

/// Voters and authority are stopped when this begins.
pub fn of_what_was_said(rig: &mut EdgeRig) {
    rig.edges.iter_mut().filter(|edge| edge.runs()).for_each(super::rig::Edge::kill_9);
    for id in [HOLDER, ASKER] {
        rig.edge_mut(id).change_node(|program| ahead(program, MOVED));
        rig.edge_mut(id).launch();
    }
    [HOLDER, ASKER].iter().for_each(|id| rig.edge(id).await_ready());
    holder_says(rig, "stale", &[AWAY, CUT_OFF, ENDED]);
    holder_serves(rig);
    assert!(serves(rig, "outlives"), "the latest certificate has ended, and nobody had to say so");
    asker_is_refused(rig, "stale");

    for voter in rig.rig.cluster.names_of(true) {
        rig.rig.cluster.change_program(&voter, |program| ahead(program, MOVED));
    }
    rig.rig.cluster.start_all();
    holder_says(rig, "ready", &[AWAY]);
    holder_serves(rig);
    let visit = eventually(READY_MAX, &format!("{ASKER} is served"), || {
        rig.visitor().visit(HOST, rig.edge(ASKER).visitors).ok()
    });
    assert_eq!(visit.center(), HOLDER);

    rig.edge_mut(HOLDER).kill_9();
    let file = rig.edge(HOLDER).dir.join("edge.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + HEAD_MAX_BELOW).unwrap();
    rig.edge_mut(HOLDER).launch();
    rig.edge(HOLDER).await_ready();
    holder_says(rig, "ready", &[AWAY, ENDED]);
    holder_serves(rig);
    asker_is_refused(rig, "stale");
}
