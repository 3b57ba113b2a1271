//! The record-signing key is replaced by one command, while a visitor comes continuously.

use std::time::Duration;

use super::fixture::{EdgeFixture, READY_MAX};
use super::visits::HOST;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::visitors::Visitors;

/// A name whose records the new key signs.
const NEW_HOST: &str = "new.shop.example";

/// Time between two visits.
const VISIT_INTERVAL: Duration = Duration::from_millis(5);

#[test]
fn a_new_record_key_needs_no_restart_and_fails_no_handshake() {
    let mut fixture = EdgeFixture::running(94, &["fra", "ams"]);
    fixture.upload("ecdsa", &[HOST], false, "region: EU");
    fixture.await_served(HOST);
    // Offline until the old key is no longer valid.
    fixture.edge_mut("ams").kill_9();
    let at = fixture.edge("fra").visitors;
    let visitors = Visitors::come(&fixture.visitor(), &[("fra", at)], vec![HOST.to_owned()], VISIT_INTERVAL);
    let shown = |args: &[&str]| fixture.core.operate(args).unwrap()["record_key"].clone();
    let first = shown(&["rotate", "status"]);
    assert!(first["since"].is_null());
    let both = shown(&["rotate", "record-key"]);
    assert!(both["key"] != first["key"] && both["last_ends_on"].is_string(), "{both}");
    let refused = fixture.core.operate(&["rotate", "record-key"]).unwrap_err();
    assert!(refused.stderr.contains("--at-once"), "{refused:?}");
    let one = shown(&["rotate", "record-key", "--at-once"]);
    assert!(one["key"] == both["key"] && one["last_ends_on"].is_null(), "{one}");
    fixture.upload("new", &[NEW_HOST], false, "region: EU");
    eventually(READY_MAX, "a certificate that the new key signed", || fixture.visitor().visit(NEW_HOST, at).ok());
    let before = visitors.seen().visits();
    eventually(READY_MAX, "visits go on", || (visitors.seen().visits() > before + 10).then_some(()));
    visitors.are_served("while the key was replaced");
    drop(visitors);
    // The authority and the machine that was offline start with the files in their directories.
    assert_eq!(fixture.core.stop(), Some(0));
    fixture.core.start();
    fixture.edge_mut("ams").launch();
    for host in [HOST, NEW_HOST] {
        fixture.await_served(host);
    }
    fixture.upload("newest", &["newest.shop.example"], false, "region: EU");
    fixture.await_served("newest.shop.example");
}
