//! Each process of the authority ends at named points, before and after every step of a rotation whose result is
//! stored, while visitors come. The rotation continues where it was.

use std::thread;
use std::time::Duration;

use super::{LONG_TIMEOUTS, PAUSE};
use crate::authority::machines::Machine;
use cinnabar_harness::authority::Part;
use cinnabar_harness::deadline::Deadline;
use cinnabar_harness::network::{Network, Size};
use cinnabar_harness::ports::Directory;

const SIZE: Size = Size {
    voters: 1,
    edges: 2,
    machines: 4,
    policies: 5,
    certificates: 40,
    fill_max: Duration::from_secs(120),
    router: LONG_TIMEOUTS,
};
/// Time between two visits at one data center.
const INTERVAL: Duration = Duration::from_millis(400);
/// The steps of each process, in the order of a rotation (`failpoint::step` in `authority/`).
const SERVE: [&str; 8] = ["start", "issue", "switch", "renew", "wrap", "destroy", "end ciphertexts", "finish"];
const ISSUER: [&str; 3] = ["write public key", "write secret key", "remove secret key"];
/// The machine that causes the rotation.
const LOST: &str = "ams-2";
/// A machine that joins during the rotation, and leaves again.
const NEW: &str = "fra-3";
/// Time limit of the whole test on a busy machine.
const ENDED_MAX: Duration = Duration::from_secs(900);

/// A process with the points at which it must still end.
struct Doomed {
    part: Part,
    next: Option<String>,
    later: std::vec::IntoIter<String>,
}

impl Doomed {
    fn new(part: Part, steps: &[&str]) -> Self {
        let points: Vec<String> =
            steps.iter().flat_map(|step| ["before", "after"].map(|place| format!("{place} {step}"))).collect();
        let mut later = points.into_iter();
        Self { part, next: later.next(), later }
    }
}

#[test]
fn a_rotation_resumes_after_a_crash_before_or_after_any_of_its_steps() {
    let mut network = Network::start(SIZE, Directory::new());
    let visitors = network.visitors(INTERVAL);
    network.edge.core.operate(&["machine", "revoke", LOST, "--reason", "stolen"]).unwrap();
    let mut new = Some(Machine::enrol(&network.edge.core, NEW));
    let mut processes = [Doomed::new(Part::Serve, &SERVE), Doomed::new(Part::Issuer, &ISSUER)];
    network.edge.core.kill_9();
    processes.iter().for_each(|one| network.edge.core.run_until(one.part, one.next.as_deref()));
    let (mut is_sealed, deadline) = (true, Deadline::after(ENDED_MAX));
    loop {
        thread::sleep(PAUSE);
        let next = processes.each_ref().map(|one| one.next.clone());
        assert!(!deadline.passed(), "it did not come to {next:?}: {:?}", network.status());
        let fixture = &mut network.edge.core;
        for one in &mut processes {
            if !fixture.has_ended(one.part) {
                continue;
            }
            println!("it ended {}", one.next.as_deref().expect("it ends at a point"));
            one.next = one.later.next();
            fixture.run_until(one.part, one.next.as_deref());
            is_sealed |= one.part == Part::Issuer;
        }
        is_sealed = is_sealed && fixture.command(&["unseal", "--passphrase-file", &fixture.passphrase()]).is_err();
        // A machine that joins requests its keys of the new generation, and leaves.
        let is_at = |step: &str| next[0].as_ref().is_some_and(|point| point.ends_with(step));
        if let Some(machine) = new.as_ref().filter(|_| is_at(" issue")) {
            let _ = machine.keys(fixture);
        }
        if is_at(" switch") && new.is_some() && fixture.operate(&["machine", "revoke", NEW, "--reason", "left"]).is_ok()
        {
            new = None;
        }
        let Some(status) = network.status() else { continue };
        match status["rotation"]["state"].as_str() {
            // The operator repeats the command that was interrupted.
            None => drop(network.edge.core.operate(&["rotate", "start", "--because-of", LOST])),
            Some("ended") => break assert_eq!(next, [None, None], "it has ended"),
            Some(_) => {}
        }
    }
    visitors.are_served("in the end");
    println!("{} handshakes, 0 failed", visitors.seen().visits());
    drop(visitors);
    let generation = &network.status().unwrap()["generation"];
    let fixture = &mut network.edge.core;
    let sealed =
        std::fs::read_dir(fixture.directory.join("data/issuer")).unwrap().map(|file| file.unwrap().file_name());
    let sealed: Vec<String> = sealed.map(|name| name.into_string().unwrap()).collect();
    let sealed: Vec<&String> =
        sealed.iter().filter(|name| name.starts_with("system.") && name.ends_with(".sealed")).collect();
    assert_eq!(sealed, [&format!("system.{generation}.sealed")], "one secret key is left");
    assert_eq!(fixture.stop(), Some(0));
    fixture.command(&["audit-verify"]).unwrap();
}
