//! A rolling restart, as an operator does it for a new version: no client may get an error.

use std::time::Duration;

use crate::run::{Run, tree};
use cinnabar_harness::cluster::{Cluster, NODE_MAX};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::load::Mix;
use cinnabar_harness::scale::{scale, seed};

/// Time limit of a write with its retries.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of answered writes between two restarts.
const WRITES_BETWEEN: u64 = 20;

/// Stops a node with SIGTERM, starts it, and waits as `docs/operations.md` describes.
fn restart(run: &mut Run, name: &str) {
    assert_eq!(run.cluster.stop(name), Some(0), "{name} ends in order");
    run.load.await_writes(WRITES_BETWEEN);
    run.cluster.start(name);
    run.cluster.await_answer(name, "/readyz", 200);
    eventually(NODE_MAX, &format!("{name} has caught up"), || {
        (run.cluster.status(name).ok()?["behind_entries"].as_u64()? < 100).then_some(())
    });
    run.load.await_writes(WRITES_BETWEEN);
}

#[test]
fn a_rolling_restart_costs_no_client_a_write() {
    let (rounds, seed) = (scale("ROLLS", 1), seed(31));
    let mix = Mix { short_timeouts: false, deadline: TIMEOUT, clients: 8, ..Mix::SMALL };
    let mut run = Run::begin(tree(Cluster::new(3, seed)), mix, &["leaf"], seed);
    for _ in 0..rounds {
        let leader = run.cluster.await_leader(None);
        let mut order = run.cluster.names_of(true);
        order.sort_by_key(|name| *name == leader);
        order.extend(["relay".to_owned(), "leaf".to_owned()]);
        for name in order {
            restart(&mut run, &name);
        }
    }
    let checked = run.evaluate(&format!("{rounds} rolling restarts"));
    assert_eq!(checked.failed_writes(), 0, "a write failed");
}
