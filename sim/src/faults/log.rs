//! Logs of simulated hosts, with simulated times: `--log info` shows them.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use cinnabar_runtime::telemetry::parse_filter;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::prelude::*;

/// Simulated time, in microseconds.
static NOW_US: AtomicU64 = AtomicU64::new(0);

/// Sets the simulated time.
pub fn set_now_us(now_us: u64) {
    NOW_US.store(now_us, Ordering::Relaxed);
}

struct Simulated;

impl FormatTime for Simulated {
    fn format_time(&self, w: &mut Writer<'_>) -> fmt::Result {
        write!(w, "{:8.3}", NOW_US.load(Ordering::Relaxed) as f64 / 1_000_000.0)
    }
}

/// Prints the log lines that pass the filter on standard error.
///
/// # Errors
/// If the filter cannot be parsed.
pub fn show(filter: &str) -> anyhow::Result<()> {
    let builder = tracing_subscriber::fmt().with_max_level(LevelFilter::TRACE).with_timer(Simulated);
    // The library would panic when it reports a closed pipe to the same pipe.
    let builder = builder.log_internal_errors(false);
    builder.with_writer(std::io::stderr).with_ansi(false).finish().with(parse_filter(filter)?).init();
    Ok(())
}
