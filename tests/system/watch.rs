//! `kv watch` as a process, while its node goes away.

use std::time::Duration;

use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::process::Program;

const BOUND: Duration = Duration::from_secs(60);

#[test]
fn kv_watch_goes_on_after_a_restart_of_its_node() {
    let mut cluster = Cluster::running(1, 32);
    let socket = cluster.node("voter1").socket.to_str().unwrap().to_owned();
    let directory = cluster.place("watch").parent().unwrap().to_owned();
    let watch = |name: &str, after: &str| {
        let args = ["kv", "watch", "operator/", "--after", after, "--socket", socket.as_str()];
        Program::cinnabar(name, args, &directory).start()
    };
    let mut running = watch("watch", "0");
    cluster.operate("voter1", ["kv", "put", "operator/first", "1"]).unwrap();
    running.await_line("operator/first", BOUND);
    assert_eq!(cluster.stop("voter1"), Some(0));
    cluster.start("voter1");
    cluster.await_leader(None);
    cluster.operate("voter1", ["kv", "put", "operator/second", "2"]).unwrap();
    running.await_line("operator/second", BOUND);
    let output = running.output();
    assert!(output.contains("reconnecting") && output.matches("operator/").count() == 2, "{output}");

    let first = running.await_line("operator/first", BOUND);
    let mut resumed = watch("resumed", first.split(' ').next().unwrap());
    resumed.await_line("operator/second", BOUND);
    assert!(!resumed.output().contains("operator/first"));
    let refused = cluster.operate("voter1", ["kv", "watch", "--after", "3"]).unwrap_err();
    assert!(format!("{refused:?}").contains("kv list"), "{refused:?}");
}
