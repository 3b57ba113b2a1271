//! Compares the simulator's policy experiment with the real system: the data centers that hold the key, and for every
//! other one the data center that signs for it.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::Value as Json;

use super::fixture::{EdgeFixture, names};
use super::visits::{HOST, POLICY};
use cinnabar_harness::deadline::{Stopwatch, eventually};
use cinnabar_harness::process::{built, run};

/// Time limit of the simulator.
const COMPUTED_MAX: Duration = Duration::from_secs(30);
/// Maximum time until the nearest data center gets requests, after many starts on a busy machine.
const SETTLES_MAX: Duration = Duration::from_secs(30);
/// Maximum time by which a simulated distance may be too short, in ms.
const EARLY_MS: f64 = 2.0;

/// The simulator's signer for each data center, and the added wait in ms.
fn simulated(fixture: &EdgeFixture) -> Vec<(String, String, f64)> {
    let directory = &fixture.core.directory;
    fs::write(directory.join("rtt.csv"), fixture.round_trips()).unwrap();
    let mut command = Command::new(built("cinnabar-sim"));
    command.args(["world", "policy", POLICY, "--every-city", "-o", "json"]);
    for (option, file) in [("--inventory", "inventory.toml"), ("--schema", "schema.toml"), ("--rtt", "rtt.csv")] {
        command.arg(option).arg(directory.join(file));
    }
    let reports: Json = serde_json::from_str(&run(&mut command, COMPUTED_MAX).unwrap()).unwrap();
    let tables = reports[0]["tables"].as_array().unwrap();
    let table = tables.iter().find(|table| table["title"] == "Who signs for each data center").unwrap();
    let row = |row: &Json| {
        let cell = |n: usize| row[n].as_str().unwrap().to_owned();
        (cell(0), cell(2), cell(3).parse().unwrap())
    };
    table["rows"].as_array().unwrap().iter().map(row).collect()
}

/// Checks that simulator and system agree. The certificate for [`HOST`] must already exist.
pub fn agree(fixture: &EdgeFixture) {
    let simulated = simulated(fixture);
    assert_eq!(simulated.len(), fixture.edges.len());
    let checked = fixture.customer(&["policy", "check", POLICY]).unwrap();
    let holders = simulated.iter().filter(|(at, by, _)| at == by).map(|(at, ..)| at.clone()).collect();
    assert_eq!(names(&checked["holders"]["data_centers"]), holders, "holders of the authority and of the simulator");
    for (at, by, added_ms) in simulated {
        let edge = fixture.edge(&at);
        let took = eventually(SETTLES_MAX, &format!("{at} has its signatures made in {by}"), || {
            let begun = Stopwatch::start();
            let visit = fixture.visitor().visit(HOST, edge.visitors).unwrap();
            (visit.center() == by).then(|| begun.elapsed())
        });
        let took = took.as_secs_f64() * 1e3;
        assert!(took > added_ms - EARLY_MS, "{at}: {took:.1} ms, less than the simulated wait of {added_ms} ms");
    }
}
