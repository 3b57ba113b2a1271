//! Version, start time, memory and processor time of this process, under the names that Prometheus's own libraries
//! use, so that ready-made dashboards find them.

use metrics::{describe_gauge, gauge};
use rustix::time::{ClockId, clock_gettime};

use crate::simulation;

/// Always 1, with the label `version`.
pub const BUILD: &str = "cinnabar_build_info";
/// Start of the process, in seconds since 1970.
pub const START: &str = "process_start_time_seconds";
/// Resident memory.
pub const MEMORY: &str = "process_resident_memory_bytes";
/// Processor time of all threads.
pub const PROCESSOR: &str = "process_cpu_seconds_total";

/// Sets the metrics that never change.
pub(crate) fn note_start(unix_ms: u64) {
    describe_gauge!(BUILD, "Version of this program");
    gauge!(BUILD, "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    describe_gauge!(START, "Start of this process, in seconds since 1970");
    gauge!(START).set((unix_ms / 1000) as f64);
}

/// Memory and processor time now, in Prometheus's text format. They bypass the recorder, whose counters have no
/// fractions.
pub(crate) fn render() -> String {
    if simulation::is_on() {
        return String::new();
    }
    let metric = |name: &str, kind: &str, help: &str, value: f64| {
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
    };
    let time = clock_gettime(ClockId::ProcessCPUTime);
    let seconds = time.tv_sec as f64 + time.tv_nsec as f64 / 1e9;
    let memory = resident_kib().map(|kib| metric(MEMORY, "gauge", "Resident memory of this process", kib * 1024.0));
    metric(PROCESSOR, "counter", "User and system processor time of this process", seconds)
        + &memory.unwrap_or_default()
}

fn resident_kib() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.split_whitespace().next()?.parse().ok()
}
