//! An authority whose voter is behind the leader: a caller who got an answer sees the result of its write.

use std::time::Duration;

use serde_json::Value as Json;

use super::fixture::Fixture;
use super::machines::Machine;
use super::upload::customer;
use cinnabar_harness::cluster::{Cluster, Wiring};
use cinnabar_harness::proxy::{Flow, Link};

/// Delay of entries on their way to the authority's voter: longer than the time until the next command.
const LATE: Duration = Duration::from_millis(600);
/// Raft settings with which this delay causes no election.
const CALM: [&str; 3] = ["raft.heartbeat=2s", "raft.election_min=6s", "raft.election_max=9s"];

/// Three voters; the authority asks voter1 first, and another voter is the leader.
fn fixture_behind_a_follower() -> Fixture {
    let mut cluster = Cluster::running(3, 72);
    for name in ["voter1", "voter2", "voter3"] {
        assert_eq!(cluster.stop(name), Some(0));
        cluster.change_program(name, |program| {
            program.command.extend(CALM.iter().flat_map(|setting| ["--set".into(), setting.into()]));
        });
    }
    for name in ["voter1", "voter2", "voter3"] {
        cluster.start(name);
    }
    if cluster.await_leader(None) == "voter1" {
        cluster.operate("voter2", ["cluster", "transfer-leader", "voter2"]).unwrap();
    }
    let mut fixture = Fixture::prepared(cluster);
    fixture.start();
    fixture
}

#[test]
fn a_certificate_is_there_for_its_owner_although_the_nearest_voter_lags() {
    let fixture = fixture_behind_a_follower();
    fixture.unseal();
    Machine::enrol(&fixture, "fra-1").key(&fixture);
    let us = customer(&fixture);
    let Wiring::Mesh(mesh) = &fixture.cluster.wiring else { panic!("the usual wiring has proxies") };
    for leader in ["voter2", "voter3"] {
        mesh.set(leader, "voter1", Link::Open { there: Flow::delayed(LATE, Duration::ZERO), back: Flow::PASS });
    }

    let ask = |args: &[&str]| -> Json {
        serde_json::from_str(&fixture.ask_as_customer(&[args, &["-o", "json"]].concat(), &us.token).unwrap()).unwrap()
    };
    let files = ["--certificate", &us.cert, "--key-file", &us.key, "--acknowledge", "few-holders"];
    let stored = ask(&[&["cert", "add", "shop"], &files[..]].concat());
    let id = stored["id"].as_str().unwrap();
    for version in 2..5 {
        let replaced = ask(&[&["cert", "replace", "shop", id], &files[..]].concat());
        assert_eq!(replaced["version"], version);
        assert_eq!(ask(&["cert", "show", "shop", id])["version"], version);
    }
}
