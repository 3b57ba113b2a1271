//! Metrics of a terminator. Invariant: labels have fixed sets of values, every value starts at zero, and no label
//! contains a name. A test checks that docs/metrics.md lists all of them.

use std::time::Duration;

use cinnabar_runtime::telemetry::{MetricSpec, register};
use cinnabar_rustls::observer::Observer;
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

const HANDSHAKES: &str = "cinnabar_terminator_handshakes_total";

/// Results of a handshake.
pub const RESULTS: &[&str] = &[
    "done",
    "challenge",
    "unknown_name",
    "no_name",
    "edge",
    "certificate",
    "refused",
    "timeout",
    "evicted",
    "closed",
    "alert",
    "protocol",
    "internal",
];

/// Every metric of the terminator.
pub const METRICS: &[MetricSpec] = &[
    (
        HANDSHAKES,
        &[("result", RESULTS), ("version", &["none", "1.2", "1.3"]), ("resumed", &["no", "yes"])],
        "Handshakes by result",
    ),
    ("cinnabar_terminator_handshake_duration_seconds", &[], "Duration of completed handshakes"),
    ("cinnabar_terminator_greetings_open", &[], "Connections without a complete ClientHello"),
    ("cinnabar_terminator_handshakes_open", &[], "Handshakes in progress, from the complete ClientHello on"),
    ("cinnabar_terminator_connections_open", &[], "Connections open, of every kind"),
    ("cinnabar_terminator_draining", &[], "1 while the process stops and waits for open connections"),
    ("cinnabar_terminator_connections_evicted_total", &[], "Idle connections evicted by newer ones"),
    ("cinnabar_terminator_sign_wait_duration_seconds", &[], "Time a handshake waited for its signature"),
    ("cinnabar_terminator_unknown_names_total", &[], "Handshakes for a name that nothing serves"),
    ("cinnabar_terminator_upstream_failures_total", &[], "Failed connections to the upstream"),
    ("cinnabar_terminator_names_kept", &[], "Server names whose certificates are cached"),
];

fn register_all() {
    METRICS.iter().for_each(register);
    for result in &RESULTS[1..] {
        count(result, "none", false, 0);
    }
    for version in ["1.2", "1.3"] {
        count("done", version, false, 0);
        count("done", version, true, 0);
    }
}

cinnabar_runtime::metric_handles! {
    register_all();
    handshake_seconds: Histogram = histogram!("cinnabar_terminator_handshake_duration_seconds"),
    handshakes_open: Gauge = gauge!("cinnabar_terminator_handshakes_open"),
    greetings_open: Gauge = gauge!("cinnabar_terminator_greetings_open"),
    connections_open: Gauge = gauge!("cinnabar_terminator_connections_open"),
    draining: Gauge = gauge!("cinnabar_terminator_draining"),
    connections_evicted: Counter = counter!("cinnabar_terminator_connections_evicted_total"),
    sign_wait_seconds: Histogram = histogram!("cinnabar_terminator_sign_wait_duration_seconds"),
    unknown_names: Counter = counter!("cinnabar_terminator_unknown_names_total"),
    upstream_failures: Counter = counter!("cinnabar_terminator_upstream_failures_total"),
    names_kept: Gauge = gauge!("cinnabar_terminator_names_kept"),
}

impl Metrics {
    /// Counts a completed handshake.
    pub fn done(&self, version: &'static str, resumed: bool) {
        count("done", version, resumed, 1);
    }

    /// Counts a failed handshake, by one of [`RESULTS`].
    pub fn failed(&self, result: &'static str) {
        count(result, "none", false, 1);
    }
}

impl Observer for Metrics {
    fn resolved(&self, is_served: bool, names: usize) {
        self.names_kept.set(names as f64);
        self.unknown_names.increment(u64::from(!is_served));
    }

    fn waited(&self, time: Duration) {
        self.sign_wait_seconds.record(time);
    }
}

fn count(result: &'static str, version: &'static str, resumed: bool, by: u64) {
    let resumed = if resumed { "yes" } else { "no" };
    counter!(HANDSHAKES, "result" => result, "version" => version, "resumed" => resumed).increment(by);
}
