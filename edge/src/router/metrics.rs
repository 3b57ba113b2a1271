//! Metrics of attempts, probes, pods, hedged requests and connections. Invariant: labels have fixed sets of values,
//! except for data centers, which the authority names.

use cinnabar_edge_api::rejection::{CODES, word};
use metrics::{Counter, Gauge, counter, gauge};

use crate::signer::metrics::SIGNED;

cinnabar_runtime::metric_names! {
    fn describe_names;
    FORWARD_SECONDS = "cinnabar_forward_rtt_seconds",
        describe_histogram(Seconds, "Latency of a forwarded signing attempt, by the peer's data center");
    EJECTIONS = "cinnabar_forward_ejections_total", describe_counter(Count, "Peers ejected after consecutive failures");
    PROBES = "cinnabar_forward_probes_total", describe_counter(Count, "Probes of other machines by result");
    ATTEMPTS = "cinnabar_forward_attempts_total", describe_counter(Count, "Forwarded signing attempts by result");
    RETRIES_WITHHELD = "cinnabar_forward_retries_withheld_total",
        describe_counter(Count, "Retries denied by the retry budget");
    HEDGES = "cinnabar_forward_hedges_total", describe_counter(Count, "Hedged requests by result");
    RELAYS = "cinnabar_forward_relays_total", describe_counter(Count, "Requests to owners in this machine's pod by result");
    CONNECTIONS = "cinnabar_forward_connections", describe_gauge("Open connections to other machines by kind");
    POD_MACHINES = "cinnabar_forward_pod_machines", describe_gauge("Machines in this machine's pod; 1 without a pod");
}

cinnabar_runtime::metric_handles! {
    describe();
    ejections: Counter = counter!(EJECTIONS),
    retries_withheld: Counter = counter!(RETRIES_WITHHELD),
    probes_answered: Counter = count(PROBES, "answered"),
    probes_failed: Counter = count(PROBES, "failed"),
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

fn describe() {
    describe_names();
    for result in CODES.map(word).into_iter().chain([SIGNED]) {
        counter!(ATTEMPTS, "result" => result).increment(0);
    }
    counter!(EJECTIONS).increment(0);
    counter!(RETRIES_WITHHELD).increment(0);
}

/// The counter of one result, started at zero.
pub(super) fn count(name: &'static str, result: &'static str) -> Counter {
    let counter = counter!(name, "result" => result);
    counter.increment(0);
    counter
}
