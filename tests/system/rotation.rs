//! Keys are replaced, restricted and allowed again while visitors come to every data center: no handshake may fail.
//!
//! One network of real processes is used for all steps. Meanwhile the authority is killed at every step, customers
//! replace certificates, machines join and leave, and one data center is off.

mod kills;

use std::collections::BTreeMap;
use std::process::Command;
use std::thread;
use std::time::Duration;

use cinnabar_abe::{AttributeKey, Ciphertext};
use cinnabar_authority_api::records::PolicyCiphertext;
use cinnabar_authority_api::{Generation, RecordKey};
use serde_json::Value as Json;

use crate::authority::machines::Machine;
use cinnabar_harness::deadline::{Deadline, Stopwatch, eventually};
use cinnabar_harness::edge::{EdgeFixture, LONG_TIMEOUTS, READY_MAX, ZONE};
use cinnabar_harness::intruder::attack;
use cinnabar_harness::network::{Network, Size};
use cinnabar_harness::ports::Directory;
use cinnabar_harness::process::{BINARY, run};
use cinnabar_harness::scale::scale;
use cinnabar_harness::visitors::Visitors;

/// Size of the network. `KEYS` sets the number of certificates; `make bench-rotate` has a large network.
const SIZE: Size = Size {
    voters: 1,
    edges: 8,
    machines: 40,
    policies: 30,
    certificates: 300,
    fill_max: Duration::from_secs(120),
    router: LONG_TIMEOUTS,
};
/// Time between two visits at one data center.
const INTERVAL: Duration = Duration::from_millis(400);
/// Pause between two status requests, each of which starts a process.
const PAUSE: Duration = Duration::from_millis(100);
/// The stolen machine. It could open all keys.
const LOST: &str = "ams-2";
/// A machine that joins during the rotation, and leaves again.
const NEW: &str = "fra-6";
/// The data center that is off while keys are replaced.
const OFF: &str = "iad";
/// Restriction that excludes a country for a while, and the data center in this country.
const RESTRICTED: (&str, &str) = ("not country: NL", "ams");
/// Time limit of one rotation or restriction on a busy machine.
const REPLACED_MAX: Duration = Duration::from_secs(900);
/// Number of ciphertexts that are attacked with every choice of wires.
const ATTACKED: usize = 6;

#[test]
fn keys_are_replaced_and_restricted_while_visitors_come() {
    let watch = Stopwatch::start();
    let say = |what: &str| println!("{what} after {:.1} s", watch.elapsed().as_secs_f64());
    let certificates = scale("KEYS", SIZE.certificates as u64) as usize;
    let mut network = Network::start(Size { certificates, ..SIZE }, Directory::new());
    let id = network.edge.upload("changing", &["changing.shop.example"], false, "region: EU");
    network.edge.await_served("changing.shop.example");
    say("a network");
    let key = network.fleet.key(LOST, 1).expect("it has its key");
    let before = open_to(&network.edge, &key, 1);
    assert!(before.len() > ATTACKED, "the lost machine opens too little to show anything: {}", before.len());
    network.edge.edge_mut(OFF).kill_9();
    let visitors = network.visitors(INTERVAL);
    let steps = replace_keys(&mut network, &visitors, &id);
    say(&format!("new keys, with a killed authority at {steps:?}"));
    old_key_opens_nothing(&network.edge, &key, &before);
    network.edge.edge_mut(OFF).launch();
    network.edge.edge(OFF).await_ready();
    catches_up(&network, certificates);
    say("the data center that was off");
    restrict(&network, &visitors);
    say("a restriction, and its end");
    visitors.are_served("in the end");
    let seen = visitors.seen();
    println!("{} handshakes, {} failed", seen.visits(), seen.failed.len());
    drop(visitors);
    assert_eq!(network.edge.core.stop(), Some(0));
    network.edge.core.command(&["audit-verify"]).unwrap();
}

/// The generation of the system secret key in use, and the rotation.
fn status(network: &Network) -> Option<(u64, Json)> {
    let status = network.status()?;
    Some((status["generation"].as_u64()?, status["rotation"].clone()))
}

/// Replaces the keys because of the stolen machine; returns the steps at which the authority was killed.
fn replace_keys(network: &mut Network, visitors: &Visitors, id: &str) -> Vec<String> {
    let fixture = &network.edge.core;
    let revoked = fixture.operate(&["machine", "revoke", LOST, "--reason", "stolen", "--rotate"]).unwrap();
    assert_eq!(revoked["rotation_started"], 2, "{revoked}");
    fixture.operate(&["rotate", "exclude", &format!("{OFF}-1")]).unwrap();
    let refused = fixture.operate(&["rotate", "start"]).unwrap_err();
    assert_eq!(refused.code, Some(5), "one at a time: {refused}");
    let (mut steps, deadline) = (Vec::<String>::new(), Deadline::after(REPLACED_MAX));
    loop {
        assert!(!deadline.passed(), "it stands at {:?} after {steps:?}", status(network));
        let Some((_, rotation)) = status(network) else {
            thread::sleep(PAUSE);
            continue;
        };
        if rotation["state"] == "ended" {
            break;
        }
        let step = rotation["step"].as_str().unwrap().to_owned();
        if steps.contains(&step) {
            thread::sleep(PAUSE);
            continue;
        }
        visitors.are_served(&step);
        change(&network.edge, steps.len(), id);
        // The issuer keeps running, with its keys unsealed; the test `kills` also ends the issuer.
        network.edge.core.crash();
        steps.push(step);
    }
    assert_eq!(status(network).unwrap().0, 2);
    steps
}

/// Makes a change as customers and operators do, a different one at each step.
fn change(edge: &EdgeFixture, step: usize, id: &str) {
    let host = "changing.shop.example";
    let (certificate, key) = edge.certificate(&format!("changed{step}"), &[host], false);
    let replace = ["cert", "replace", ZONE, id, "--certificate", &certificate, "--key-file", &key];
    // Revoked machines have keys of both generations.
    let risks = ["--acknowledge", "few-holders", "--acknowledge", "revoked-machine"];
    edge.customer(&[&replace[..], &risks].concat()).unwrap();
    // A new policy in every step.
    let policy =
        ["country: DE", "country: NL", "country: FR", "dc: fra or dc: mad", "not dc: fra", "dc: ams", "dc: cdg"];
    let (certificate, key) = edge.certificate(&format!("new{step}"), &[&format!("new{step}.shop.example")], false);
    let add = ["cert", "add", ZONE, "--certificate", &certificate, "--key-file", &key];
    edge.customer(&[&add[..], &["--policy", policy[step % policy.len()]], &risks].concat()).unwrap();
    match step {
        0 => {
            // The machine gets a key of each generation, and leaves again.
            let keys = Machine::enrol(&edge.core, NEW).keys(&edge.core).unwrap();
            let generations: Vec<Generation> = keys.iter().map(|key| key.generation).collect();
            assert_eq!(generations.len(), 2, "{generations:?}");
            let revoke = ["machine", "revoke", NEW, "--reason", "not needed", "--rotate"];
            let refused = edge.core.operate(&revoke).unwrap_err();
            assert_eq!(refused.code, Some(5), "it is revoked, and needs another rotation: {refused}");
        }
        1 => drop(edge.core.operate(&["machine", "revoke", "mad-3", "--reason", "broken"]).unwrap()),
        _ => {}
    }
}

/// The ciphertexts of one generation in the store.
fn ciphertexts(edge: &EdgeFixture, generation: u32) -> BTreeMap<RecordKey, Ciphertext> {
    let mut export = Command::new(BINARY);
    export.args(["kv", "export", "policy/", "--socket"]).arg(&edge.core.cluster.node("voter1").socket);
    let (exported, verifier) = (run(&mut export, READY_MAX).unwrap(), edge.edges[0].verifier());
    let record = |line: &str| {
        let record: Json = serde_json::from_str(line).unwrap();
        let key = record["key"].as_str()?.to_owned();
        let name = RecordKey::parse(key.as_bytes()).unwrap();
        let RecordKey::PolicyCiphertext(_, _, of) = &name else { return None };
        if of.get() != generation {
            return None;
        }
        let value = cinnabar_harness::authority::value(&record)?;
        let record = verifier.read::<PolicyCiphertext>(key.as_bytes(), &value).unwrap().into_content()?;
        Some((name, Ciphertext::from_bytes(&record.ciphertext).unwrap()))
    };
    exported.lines().filter_map(record).collect()
}

/// The ciphertexts of a generation that a key opens.
fn open_to(edge: &EdgeFixture, key: &AttributeKey, generation: u32) -> Vec<Ciphertext> {
    let all = ciphertexts(edge, generation).into_values();
    all.filter(|ciphertext| key.decrypt(ciphertext).is_ok()).collect()
}

/// Checks that a key of the previous generation opens none of the current ciphertexts, whichever choice of wires an
/// attack tries, although it opened the earlier ones.
fn old_key_opens_nothing(edge: &EdgeFixture, key: &AttributeKey, before: &[Ciphertext]) {
    assert!(ciphertexts(edge, 1).is_empty(), "ciphertexts of a destroyed generation");
    assert!(!edge.core.directory.join("data/issuer/system.1.sealed").exists(), "its secret key");
    let now = ciphertexts(edge, 2);
    assert!(now.len() >= SIZE.policies, "{}", now.len());
    let satisfied = now.values().filter(|ciphertext| ciphertext.could_be_decrypted_with(key.attributes()));
    let satisfied: Vec<&Ciphertext> = satisfied.take(ATTACKED).collect();
    assert_eq!(satisfied.len(), ATTACKED, "the attributes satisfy still: the generation alone is in the way");
    for ciphertext in satisfied {
        let (opened, tried) = attack(key, ciphertext).unwrap();
        assert!(opened == 0 && tried > 0, "{opened} of {tried} ways open {}", ciphertext.policy());
    }
    assert!(attack(key, &before[0]).unwrap().0 > 0, "the attack works where it must");
}

/// Checks that all edge nodes have the new generation, even the one that was off the whole time and had only its
/// certificate.
fn catches_up(network: &Network, certificates: usize) {
    for edge in &network.edge.edges {
        eventually(READY_MAX, &format!("{} has its new key", edge.id), || {
            (edge.status().generation == 2).then_some(())
        });
        for n in [0, 1, SIZE.policies, certificates - 1] {
            let name = network.name(n);
            eventually(READY_MAX, &format!("{} serves {name}", edge.id), || {
                network.visitor().visit(&name, edge.visitors).ok()
            });
        }
    }
}

/// Restricts the use of keys in a country for a while; other data centers then sign for its visitors.
fn restrict(network: &Network, visitors: &Visitors) {
    let (policy, center) = RESTRICTED;
    let fixture = &network.edge.core;
    let at = network.edge.edge(center).visitors;
    let signers = || (0..SIZE.policies).map(|n| network.visitor().visit(&network.name(n), at).unwrap());
    assert!(signers().any(|visit| visit.center() == center), "{center} signs nothing anyway");
    let preview = fixture.operate(&["restrict", policy, "--acknowledge", "few-holders", "--dry-run"]).unwrap();
    assert!(preview.to_string().contains(center), "{preview}");
    let set = fixture.operate(&["restrict", policy, "--acknowledge", "few-holders"]).unwrap();
    let waits = set["restriction"]["waits_for"].to_string();
    assert!(set["restriction"]["finished"] == false && waits.contains("cinnabar rotate start"), "{set}");
    eventually(REPLACED_MAX, &format!("{center} signs nothing any more"), || {
        signers().all(|visit| visit.center() != center).then_some(())
    });
    // Edge nodes obey before the keys are wrapped again; the lift must bring back wrapped keys, too.
    eventually(REPLACED_MAX, "all keys are under the restriction", || {
        (fixture.operate(&["restrict"]).ok()?["customer_keys_left"] == 0).then_some(())
    });
    visitors.are_served("restricted");
    fixture.operate(&["restrict", "--lift"]).unwrap();
    eventually(REPLACED_MAX, &format!("{center} signs again"), || {
        signers().any(|visit| visit.center() == center).then_some(())
    });
}
