//! Edge nodes and terminators of a whole system: real processes over a real authority and a real store.

mod acme;
mod age;
mod attacks;
mod canaries;
mod clock;
mod door;
pub mod expired;
mod fork;
mod key_servers;
mod loss;
mod pods;
mod policies;
mod prometheus;
mod record_key;
mod renewals;
mod rolling;
mod sealed;
mod simulated;
mod sites;
mod tickets;
mod upgrade;
mod visits;

use cinnabar_harness::edge as rig;
use rig::EdgeRig;

/// Data centres that hold keys under the policy of [`visits`], the nearest to `cdg` first.
const HOLDERS: [&str; 3] = ["ams", "fra", "mad"];

#[test]
fn every_data_centre_serves_and_only_the_right_ones_hold_the_key() {
    let mut rig = EdgeRig::running(91, &["fra", "ams", "mad", "cdg", "iad", "nrt"]);
    policies::agree(&rig);
    visits::complete(&rig);
    simulated::agree(&rig);
    visits::resume(&rig);
    visits::follow_changes(&rig);
    age::upload_what_ends(&rig);
    loss::of_the_nearest(&mut rig);
    loss::of_the_core(&mut rig);
    age::of_what_was_said(&mut rig);
}

#[test]
fn records_that_the_authority_did_not_sign_are_not_used() {
    let mut rig = EdgeRig::running(92, &["fra", "ams", "cdg"]);
    attacks::on_records(&mut rig);
    attacks::by_another_user(&rig);
    attacks::by_an_authority_of_the_same_name(&rig);
    expired::starts_and_enrols_again(&mut rig);
    let old = fork::backup(&rig);
    attacks::by_a_revoked_machine(&rig);
    fork::to_a_fresh_edge(&mut rig, &old);
    attacks::on_a_stolen_folder(&mut rig);
}
