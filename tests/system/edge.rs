//! Edge nodes and terminators of a whole system: real processes over a real authority and a real store.

mod acme;
mod age;
mod attacks;
mod canaries;
mod clock;
pub mod expired;
mod fork;
mod key_servers;
mod keyless_listener;
mod loss;
mod pods;
mod policies;
mod prewrapped;
mod prometheus;
mod reachability;
mod record_key;
mod renewals;
mod rolling;
mod rustls_example;
mod simulated;
mod sites;
mod tickets;
mod upgrade;
mod visits;

use cinnabar_harness::edge as fixture;
use fixture::EdgeFixture;

/// Data centers that hold keys under the policy of [`visits`], the nearest to `cdg` first.
const HOLDERS: [&str; 3] = ["ams", "fra", "mad"];

#[test]
fn every_data_center_serves_and_only_the_right_ones_hold_the_key() {
    let mut fixture = EdgeFixture::running(91, &["fra", "ams", "mad", "cdg", "iad", "nrt"]);
    policies::agree(&fixture);
    visits::complete(&fixture);
    simulated::agree(&fixture);
    visits::resume(&fixture);
    visits::follow_changes(&fixture);
    age::upload_what_ends(&fixture);
    loss::of_the_nearest(&mut fixture);
    loss::of_the_core(&mut fixture);
    age::of_what_was_said(&mut fixture);
}

#[test]
fn records_that_the_authority_did_not_sign_are_not_used() {
    let mut fixture = EdgeFixture::running(92, &["fra", "ams", "cdg"]);
    attacks::on_records(&mut fixture);
    attacks::by_another_user(&fixture);
    attacks::by_an_authority_of_the_same_name(&fixture);
    expired::starts_and_enrols_again(&mut fixture);
    let old = fork::backup(&fixture);
    attacks::by_a_revoked_machine(&fixture);
    fork::to_a_fresh_edge(&mut fixture, &old);
    attacks::on_a_stolen_directory(&mut fixture);
}
