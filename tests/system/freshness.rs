//! Probes of a replica that has lost its upstream.

use cinnabar_harness::cluster::Cluster;

#[test]
fn a_probe_can_ask_for_fresh_data() {
    let mut cluster = Cluster::running(1, 5);
    cluster.add_replica("replica", &["voter1"]);
    cluster.await_answer("replica", "/readyz", 200);
    assert_ne!(cluster.ask("replica", "/readyz/fresh").unwrap().status, 404);
    cluster.await_answer("replica", "/readyz/fresh", 200);
}
