//! The record-signing key is replaced by one command, while a visitor comes continuously.

use std::time::Duration;

use super::rig::{EdgeRig, READY_MAX};
use super::visits::HOST;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::visitors::Visitors;

/// A name whose records the new key signs.
const NEW_HOST: &str = "new.shop.example";

/// Time between two visits.
const VISIT_EVERY: Duration = Duration::from_millis(5);

#[test]
fn a_new_record_key_needs_no_restart_and_fails_no_handshake() {
    let mut rig = EdgeRig::running(94, &["fra", "ams"]);
    rig.upload("ecdsa", &[HOST], false, "region: EU");
    rig.await_served(HOST);
    // Offline until the old key is no longer valid.
    rig.edge_mut("ams").kill_9();
    let at = rig.edge("fra").visitors;
    let visitors = Visitors::come(&rig.visitor(), &[("fra", at)], vec![HOST.to_owned()], VISIT_EVERY);
    let shown = |args: &[&str]| rig.rig.operate(args).unwrap()["record_key"].clone();
    let first = shown(&["rotate", "status"]);
    assert!(first["since"].is_null());
    let both = shown(&["rotate", "record-key"]);
    assert!(both["key"] != first["key"] && both["last_ends_on"].is_string(), "{both}");
    let refused = rig.rig.operate(&["rotate", "record-key"]).unwrap_err();
    assert!(refused.told.contains("--at-once"), "{refused:?}");
    let one = shown(&["rotate", "record-key", "--at-once"]);
    assert!(one["key"] == both["key"] && one["last_ends_on"].is_null(), "{one}");
    rig.upload("new", &[NEW_HOST], false, "region: EU");
    eventually(READY_MAX, "a certificate that the new key signed", || rig.visitor().visit(NEW_HOST, at).ok());
    let before = visitors.seen().visits();
    eventually(READY_MAX, "visits go on", || (visitors.seen().visits() > before + 10).then_some(()));
    visitors.are_served("while the key was replaced");
    drop(visitors);
    // The authority and the machine that was offline start with the files in their folders.
    assert_eq!(rig.rig.stop(), Some(0));
    rig.rig.start();
    rig.edge_mut("ams").launch();
    for host in [HOST, NEW_HOST] {
        rig.await_served(host);
    }
    rig.upload("newest", &["newest.shop.example"], false, "region: EU");
    rig.await_served("newest.shop.example");
}
