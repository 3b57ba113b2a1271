//! File descriptors: a process's limit on them, raised as far as the system lets it, and how many are in use.
//!
//! Flow: every process calls [`raise`] at its start, with its configuration's peak need; `telemetry` keeps the
//! gauges. Each connection uses a descriptor; when none is left, the process can accept no connection and open no file.

use metrics::{Unit, describe_gauge, gauge};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors in use. The name is the one that Prometheus's own libraries give it, so that ready-made alarms find it.
pub const OPEN: &str = "process_open_fds";
/// Most descriptors that the process may use.
pub const MAX: &str = "process_max_fds";
/// Files, sockets and pipes of a process in addition to its connections.
pub const OWN_MAX: usize = 512;

/// Raises the soft limit to the hard one, and warns when that is less than `connections` and the process's own files
/// need. Returns the resulting limit.
pub fn raise(connections: usize) -> u64 {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
    {
        tracing::warn!(%error, "cannot raise the file descriptor limit");
    }
    let (allowed, needed) = (allowed(), u64::try_from(connections + OWN_MAX).unwrap_or(u64::MAX));
    if allowed < needed {
        tracing::warn!(
            allowed,
            needed,
            "too few file descriptors for all connections that may be open: set LimitNOFILE, or the hard limit of \
             `ulimit -n`, to at least what is needed"
        );
    }
    allowed
}

fn allowed() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Describes the gauges.
pub(crate) fn describe() {
    describe_gauge!(OPEN, Unit::Count, "File descriptors in use");
    describe_gauge!(MAX, Unit::Count, "File descriptor limit of this process");
}

/// Sets the gauges. Reads a directory with an entry for each descriptor: not for a thread that carries requests.
#[expect(clippy::cast_precision_loss, reason = "a limit beyond 2^53 is no limit")]
pub(crate) fn measure() {
    if let Ok(entries) = std::fs::read_dir("/proc/self/fd") {
        // One of them is the directory itself.
        gauge!(OPEN).set(entries.count().saturating_sub(1) as f64);
    }
    gauge!(MAX).set(allowed() as f64);
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    /// Of the whole process, so one test for both: others open files meanwhile.
    #[test]
    fn the_soft_limit_is_raised_to_the_hard_one_and_shown() {
        let before = getrlimit(Resource::Nofile);
        let low = Some(before.current.unwrap_or(4096).min(4096) - 1);
        setrlimit(Resource::Nofile, Rlimit { current: low, ..before }).unwrap();
        assert_eq!(Some(raise(1)), before.maximum.or(Some(u64::MAX)));
        assert_eq!(getrlimit(Resource::Nofile).current, before.maximum);

        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, measure);
        let page = recorder.handle().render();
        let value = |name: &str| {
            let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            line.unwrap_or_else(|| panic!("no {name} in {page}")).parse::<f64>().unwrap()
        };
        assert!(value(OPEN) >= 3.0 && value(OPEN) <= value(MAX), "{page}");
    }
}
