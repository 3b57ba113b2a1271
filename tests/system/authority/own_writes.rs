//! An authority whose voter is behind the leader: a caller who got an answer sees the result of its write.

use std::time::Duration;

use serde_json::Value as Json;

use super::machines::Machine;
use super::rig::Rig;
use super::upload::customer;
use cinnabar_harness::cluster::{Cluster, Wiring};
use cinnabar_harness::proxy::{Flow, Link};

/// Delay of entries on their way to the authority's voter: longer than the time until the next command.
const LATE: Duration = Duration::from_millis(600);
/// Raft settings with which this delay causes no election.
const CALM: [&str; 3] = ["raft.heartbeat=2s", "raft.election_min=6s", "raft.election_max=9s"];

/// Three voters; the authority asks voter1 first, and another voter is the leader.
fn rig_behind_a_follower() -> Rig {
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
    let mut rig = Rig::prepared(cluster);
    rig.start();
    rig
}

#[test]
fn a_certificate_is_there_for_its_owner_although_the_nearest_voter_lags() {
    let rig = rig_behind_a_follower();
    rig.unseal();
    Machine::enrol(&rig, "fra-1").key(&rig);
    let us = customer(&rig);
    let Wiring::Mesh(mesh) = &rig.cluster.wiring else { panic!("the usual wiring has proxies") };
    for leader in ["voter2", "voter3"] {
        mesh.set(leader, "voter1", Link::Open { there: Flow::delayed(LATE, Duration::ZERO), back: Flow::PASS });
    }

    let ask = |args: &[&str]| -> Json {
        serde_json::from_str(&rig.ask_as_customer(&[args, &["-o", "json"]].concat(), &us.token).unwrap()).unwrap()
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
