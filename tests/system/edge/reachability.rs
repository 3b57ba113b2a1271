//! Machines that cannot request signatures, and machines from which nobody can request any.

use std::fs;

use cinnabar_harness::deadline::eventually;
use cinnabar_harness::ports::free_address;
use cinnabar_runtime::Env;
use serde_json::json;

use super::expired::expire;
use super::fixture::{EdgeFixture, READY_MAX};
use super::visits::{HOST, POLICY};

#[test]
fn a_node_without_signatures_is_not_ready_until_the_configured_grace_lets_it_renew() {
    let mut fixture = EdgeFixture::running(351, &["fra", "iad"]);
    fixture.upload("site", &[HOST], false, POLICY);
    fixture.await_served(HOST);
    for id in ["fra", "iad"] {
        fixture.edge_mut(id).stop_node();
        expire(&fixture, fixture.edge(id), 40 * 24);
        fixture.edge_mut(id).launch_node();
    }
    let (holder, requester) = (fixture.edge("fra"), fixture.edge("iad"));
    let says = |answer: &cinnabar_harness::http::Answer| {
        answer.status == 503 && answer.body.contains("no signatures for 1 of 1 policies: this machine")
    };
    eventually(READY_MAX, "the node without the key is not ready", || requester.readiness().filter(says));
    eventually(READY_MAX, "nor is its terminator", || requester.terminator_readiness().filter(says));
    assert!(fixture.visitor().visit(HOST, requester.visitors).is_err());
    eventually(READY_MAX, "the holder serves", || fixture.visitor().visit(HOST, holder.visitors).ok());
    eventually(READY_MAX, "the holder is ready", || holder.readiness().filter(|answer| answer.status == 200));

    let file = fixture.core.directory.join("issuer.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + "[lifetimes]\nedge_days = 20\ngrace_days = 45\n").unwrap();
    fixture.core.kill_issuer();
    fixture.core.launch_issuer();
    fixture.await_served(HOST);
    let requester = fixture.edge("iad");
    eventually(READY_MAX, "it is ready again", || requester.terminator_readiness().filter(|said| said.status == 200));
    let now_s = (Env::system().clock.unix_ms() / 1000) as f64;
    let left_s = requester.metric("cinnabar_tls_certificate_not_after_unix_seconds") - now_s;
    assert_eq!((left_s / 86_400.0).round(), 20.0);
}

#[test]
fn a_machine_that_reports_but_does_not_listen_at_its_address_is_no_holder() {
    let mut fixture = EdgeFixture::running(352, &["fra", "ams", "iad"]);
    let holders = |fixture: &EdgeFixture| {
        fixture.customer(&["policy", "check", POLICY]).unwrap()["holders"]["data_centers"].clone()
    };
    assert_eq!(holders(&fixture), json!(["ams", "fra"]));
    let ams = fixture.edge_mut("ams");
    ams.stop_node();
    let (file, old) = (ams.dir.join("edge.toml"), format!("listen = \"{}\"", ams.signer));
    let new = format!("listen = \"{}\"\nadvertise = \"{}\"", free_address(), ams.signer);
    fs::write(&file, fs::read_to_string(&file).unwrap().replace(&old, &new)).unwrap();
    ams.launch_node();
    ams.await_ready();
    eventually(READY_MAX, "it is no holder", || (holders(&fixture) == json!(["fra"])).then_some(()));

    let listed = fixture.core.operate(&["machine", "list"]).unwrap();
    let machines = listed["machines"].as_array().unwrap();
    let state = |id: &str| machines.iter().find(|machine| machine["id"] == id).unwrap()["state"].clone();
    assert_eq!(["ams-1", "fra-1", "iad-1"].map(state), ["unreachable", "live", "live"]);
    let is_counted = || fixture.core.ask("/metrics").body.contains("cinnabar_authority_machines_unreachable 1\n");
    eventually(READY_MAX, "the alert's metric counts it", || is_counted().then_some(()));
}
