//! Metrics of pods, hedged requests and connections.

use metrics::{Counter, Gauge, counter, gauge};

cinnabar_runtime::metric_names! {
    fn describe;
    HEDGES = "cinnabar_forward_hedges_total", describe_counter(Count, "Hedged requests by result");
    RELAYS = "cinnabar_forward_relays_total", describe_counter(Count, "Requests to owners in this machine's pod by result");
    CONNECTIONS = "cinnabar_forward_connections", describe_gauge("Open connections to other machines by kind");
    POD_MACHINES = "cinnabar_forward_pod_machines", describe_gauge("Machines in this machine's pod; 1 without a pod");
}

/// Handles of the metrics.
pub(super) struct RouterMetrics {
    pub hedges_won: Counter,
    pub hedges_lost: Counter,
    pub hedges_withheld: Counter,
    pub relays_done: Counter,
    pub relays_refused: Counter,
    pub relays_failed: Counter,
    pub connections_local: Gauge,
    pub connections_remote: Gauge,
    pub connections_second: Gauge,
    pub pod_machines: Gauge,
}

impl RouterMetrics {
    /// Describes every metric, and starts every label value at zero.
    pub fn new() -> Self {
        describe();
        let count = |name: &'static str, result: &'static str| {
            let counter = counter!(name, "result" => result);
            counter.increment(0);
            counter
        };
        Self {
            hedges_won: count(HEDGES, "won"),
            hedges_lost: count(HEDGES, "lost"),
            hedges_withheld: count(HEDGES, "withheld"),
            relays_done: count(RELAYS, "relayed"),
            relays_refused: count(RELAYS, "refused"),
            relays_failed: count(RELAYS, "failed"),
            connections_local: gauge!(CONNECTIONS, "kind" => "local"),
            connections_remote: gauge!(CONNECTIONS, "kind" => "remote"),
            connections_second: gauge!(CONNECTIONS, "kind" => "second"),
            pod_machines: gauge!(POD_MACHINES),
        }
    }
}
