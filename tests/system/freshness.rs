//! Probes of replicas that lose their upstream.

use cinnabar_harness::cluster::Cluster;

#[test]
fn a_probe_can_ask_for_fresh_data() {
    let mut cluster = Cluster::running(1, 5);
    for (name, strict) in [("lenient", "false"), ("strict", "true")] {
        cluster.prepare(name, Some(&["voter1"]));
        cluster.set_env(name, "CINNABAR_FRESH_WITHIN", "2s");
        cluster.set_env(name, "CINNABAR_READY_NEEDS_FRESH", strict);
        cluster.start(name);
        cluster.await_answer(name, "/readyz", 200);
        cluster.await_answer(name, "/readyz/fresh", 200);
    }
    cluster.kill_9("voter1");
    cluster.await_answer("strict", "/readyz", 503);
    cluster.await_answer("lenient", "/readyz/fresh", 503);
    assert_eq!(cluster.ask("lenient", "/readyz").unwrap().status, 200);
}
