//! Metrics of pods, hedged requests and connections.

use metrics::{Counter, Gauge, counter, gauge};

cinnabar_runtime::metric_names! {
    fn describe;
    HEDGES = "cinnabar_forward_hedges_total", describe_counter(Count, "Hedged requests by result");
    RELAYS = "cinnabar_forward_relays_total", describe_counter(Count, "Requests to owners in this machine's pod by result");
    CONNECTIONS = "cinnabar_forward_connections", describe_gauge("Open connections to other machines by kind");
    POD_MACHINES = "cinnabar_forward_pod_machines", describe_gauge("Machines in this machine's pod; 1 without a pod");
}

cinnabar_runtime::metric_handles! {
    describe();
    hedges_won: Counter = count(HEDGES, "won"),
    hedges_lost: Counter = count(HEDGES, "lost"),
    hedges_withheld: Counter = count(HEDGES, "withheld"),
    relays_done: Counter = count(RELAYS, "relayed"),
    relays_refused: Counter = count(RELAYS, "refused"),
    relays_failed: Counter = count(RELAYS, "failed"),
    connections_local: Gauge = gauge!(CONNECTIONS, "kind" => "local"),
    connections_remote: Gauge = gauge!(CONNECTIONS, "kind" => "remote"),
    connections_second: Gauge = gauge!(CONNECTIONS, "kind" => "second"),
    pod_machines: Gauge = gauge!(POD_MACHINES),
}

/// The counter of one result, started at zero.
fn count(name: &'static str, result: &'static str) -> Counter {
    let counter = counter!(name, "result" => result);
    counter.increment(0);
    counter
}
