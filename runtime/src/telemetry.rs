//! The log on standard error and the metrics behind `/metrics`.
//!
//! A separate thread writes the lines (`log_writer.rs`): callers wait for it only at an error and at the end of
//! the process.
//!
//! Flow: `main` calls [`init_log`] first and [`install_metrics`] once its runtime is there; `health` renders the
//! handle. Invariant: one event is one line. Input from a peer can neither start a line nor move a terminal's cursor:
//! in text form every control character is written as an escape, in JSON the format does so.

use std::io::{self, Write};
use std::time::Duration;

use metrics::{Unit, counter, describe_counter, gauge, histogram};
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use serde::{Deserialize, Serialize};
use tracing::Subscriber;
use tracing_subscriber::filter::{LevelFilter, ParseError, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;

use crate::descriptors;
use crate::env::Env;
pub use crate::log_writer::{DROPPED, end_log};
use crate::log_writer::{LOG, Writer};
use crate::shutdown::Shutdown;
use crate::simulation;
use crate::threads::blocking;
use crate::usage;

/// Default level filter.
pub const LOG_FILTER_DEFAULT: &str = "info";
/// Upper bounds of the buckets of every metric named `*_seconds`: 50 us, doubling, 3.2768 s.
pub const SECONDS_BUCKETS: [f64; 17] = doubling(50e-6);
/// The same for `*_read_duration_seconds`, because most reads come from memory: 1 us, doubling, 2.1 s.
pub const READ_SECONDS_BUCKETS: [f64; 22] = doubling(1e-6);
/// Interval at which histograms are drained into their buckets. Otherwise they grow until `/metrics` is read.
pub const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Settings of the log, for processes that use the common defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// `text` or `json`.
    pub format: LogFormat,
    /// A level, or `target=level` pairs.
    pub filter: String,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { format: LogFormat::default(), filter: LOG_FILTER_DEFAULT.to_owned() }
    }
}

/// Reason why logging or metrics could not start. The operator's fault for a filter, ours for a second start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TelemetryError {
    /// The level filter does not parse.
    #[error("log filter `{filter}`: {source}; write a level like `info` or `warn,cinnabar_kv=debug`")]
    Filter {
        /// The filter as it was given.
        filter: String,
        /// The cause.
        source: ParseError,
    },
    /// Logging was started before.
    #[error("the log was started twice")]
    LogTwice,
    /// There is no thread to write the log.
    #[error("the log's thread: {0}")]
    Thread(#[from] io::Error),
    /// Metrics were installed before, or cannot be.
    #[error("metrics: {0}")]
    Metrics(#[from] BuildError),
}

/// Starts the log of this process on standard error. `filter` is a level or `target=level` pairs
/// ([`LOG_FILTER_DEFAULT`]). Simulated hosts log to the simulator's.
///
/// # Errors
/// [`TelemetryError::Filter`], [`TelemetryError::LogTwice`], [`TelemetryError::Thread`].
pub fn init_log(format: LogFormat, filter: &str) -> Result<(), TelemetryError> {
    if simulation::is_on() {
        return Ok(());
    }
    let writer = Writer::start(io::stderr())?;
    let subscriber = subscriber(format, filter, writer.clone())?;
    tracing::subscriber::set_global_default(subscriber).map_err(|_| TelemetryError::LogTwice)?;
    LOG.set(writer).map_err(|_| TelemetryError::LogTwice)
}

/// Installs the process's metrics recorder and keeps it up until the shutdown. Call it inside a tokio runtime and
/// before anything takes metric handles: earlier handles record nothing.
///
/// # Errors
/// [`TelemetryError::Metrics`].
pub fn install_metrics(shutdown: &Shutdown) -> Result<PrometheusHandle, TelemetryError> {
    if simulation::is_on() {
        // One recorder cannot tell the hosts of a process apart.
        return Ok(prometheus()?.build_recorder().handle());
    }
    let handle = prometheus()?.install_recorder()?;
    describe_counter!(DROPPED, Unit::Count, "Log lines dropped because the reader was too slow");
    counter!(DROPPED).increment(0);
    usage::note_start(Env::system().clock.unix_ms());
    descriptors::describe();
    descriptors::measure();
    let (upkeep, shutdown_of_task) = (handle.clone(), shutdown.clone());
    shutdown.spawn(async move {
        while shutdown_of_task.run_or_stop(tokio::time::sleep(UPKEEP_INTERVAL)).await.is_some() {
            upkeep.run_upkeep();
            let _ = blocking(descriptors::measure).await;
        }
    });
    Ok(handle)
}

/// A metric: its name, its labels with all their values, and its description.
pub type MetricSpec = (&'static str, &'static [(&'static str, &'static [&'static str])], &'static str);

/// Describes a metric and starts it at zero. The end of its name determines its type.
pub fn register(&(name, labels, text): &MetricSpec) {
    let label = match labels {
        [(label, values)] => values.iter().map(|value| vec![(*label, *value)]).collect(),
        [] => vec![Vec::new()],
        // Not every combination is possible: the caller starts the possible ones.
        _ => Vec::new(),
    };
    if name.ends_with("_total") {
        describe_counter!(name, text);
        label.iter().for_each(|label| counter!(name, label).increment(0));
    } else if name.ends_with("_duration_seconds") {
        metrics::describe_histogram!(name, Unit::Seconds, text);
        label.iter().for_each(|label| drop(histogram!(name, label)));
    } else {
        metrics::describe_gauge!(name, text);
        label.iter().for_each(|label| gauge!(name, label).increment(0.0));
    }
}

/// Declares a constant for the name of each metric, and a function that describes them all. A row has the constant, the
/// name, and the `describe_*` macro with its unit and description. The description also documents the constant.
#[macro_export]
macro_rules! metric_names {
    ($vis:vis fn $all:ident;
     $($(#[$doc:meta])* $id:ident = $name:literal, $describe:ident($($unit:ident,)? $text:literal);)*) => {
        $(#[doc = $text] #[doc = ""] $(#[$doc])* pub const $id: &str = $name;)*

        /// Describes the metrics of one table.
        $vis fn $all() {
            $(::metrics::$describe!($id, $(::metrics::Unit::$unit,)? $text);)*
        }
    };
}

/// Declares `Metrics`, with one field for each handle. `Metrics::new` first runs `$start`, which registers them.
#[macro_export]
macro_rules! metric_handles {
    ($start:expr; $($field:ident: $kind:ty = $handle:expr,)*) => {
        /// Handles of the metrics.
        #[derive(Clone)]
        #[allow(missing_docs)]
        pub struct Metrics {
            $(pub $field: $kind,)*
        }

        impl Metrics {
            /// Creates every handle, describes every metric, and starts every possible label value at zero.
            pub fn new() -> Self {
                $start;
                Self { $($field: $handle,)* }
            }
        }

        impl Default for Metrics {
            fn default() -> Self {
                Self::new()
            }
        }
    };
}

/// Raises a gauge by one as long as this value exists.
pub struct Counted(metrics::Gauge);

impl Counted {
    /// Raises the gauge.
    pub fn new(gauge: &metrics::Gauge) -> Self {
        gauge.increment(1.0);
        Self(gauge.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

const fn doubling<const N: usize>(first: f64) -> [f64; N] {
    let mut buckets = [first; N];
    let mut at = 1;
    while at < N {
        buckets[at] = buckets[at - 1] * 2.0;
        at += 1;
    }
    buckets
}

fn prometheus() -> Result<PrometheusBuilder, BuildError> {
    // Of two suffixes that match, the first in the alphabet applies.
    PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_read_duration_seconds".to_owned()), &READ_SECONDS_BUCKETS)?
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &SECONDS_BUCKETS)
}

/// Parses a log filter: levels and `target=level` pairs, separated by commas.
///
/// # Errors
/// [`TelemetryError::Filter`].
pub fn parse_filter(filter: &str) -> Result<Targets, TelemetryError> {
    // `Targets` would read an empty item as the level `error`, and a space as part of a target.
    let items: Vec<&str> = filter.split(',').map(str::trim).filter(|item| !item.is_empty()).collect();
    items.join(",").parse().map_err(|source| TelemetryError::Filter { filter: filter.to_owned(), source })
}

fn subscriber<W>(
    format: LogFormat,
    filter: &str,
    writer: W,
) -> Result<Box<dyn Subscriber + Send + Sync>, TelemetryError>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let filter = parse_filter(filter)?;
    let builder = tracing_subscriber::fmt().with_max_level(LevelFilter::TRACE).with_ansi(false);
    Ok(match format {
        LogFormat::Text => Box::new(builder.with_writer(OneLine(writer)).finish().with(filter)),
        LogFormat::Json => Box::new(builder.json().flatten_event(true).with_writer(writer).finish().with(filter)),
    })
}

/// Escapes control characters. The formatter hands over one whole event per write, so only the last newline is its own.
struct OneLine<W>(W);

impl<'a, W: MakeWriter<'a>> MakeWriter<'a> for OneLine<W> {
    type Writer = OneLineWriter<W::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        OneLineWriter(self.0.make_writer())
    }

    fn make_writer_for(&'a self, meta: &tracing::Metadata<'_>) -> Self::Writer {
        OneLineWriter(self.0.make_writer_for(meta))
    }
}

struct OneLineWriter<W>(W);

impl<W: Write> Write for OneLineWriter<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        let (line, end) = text.strip_suffix('\n').map_or((&*text, ""), |line| (line, "\n"));
        if line.contains(char::is_control) {
            let mut escaped = String::with_capacity(event.len() + 16);
            for character in line.chars() {
                if character.is_control() {
                    escaped.extend(character.escape_default());
                } else {
                    escaped.push(character);
                }
            }
            escaped.push_str(end);
            self.0.write_all(escaped.as_bytes())?;
        } else {
            self.0.write_all(text.as_bytes())?;
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct Kept(Arc<Mutex<Vec<u8>>>);

    impl Write for Kept {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn logged(format: LogFormat, filter: &str, events: impl FnOnce()) -> String {
        let kept = Kept::default();
        let writer = kept.clone();
        let subscriber = subscriber(format, filter, move || writer.clone()).unwrap();
        tracing::subscriber::with_default(subscriber, events);
        let bytes = kept.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    const EVIL: &str = "x\n2026-01-01T00:00:00Z ERROR forged\r\u{1b}[2J\u{7f}\u{9b}31m\t\u{7}é";

    #[test]
    fn a_peers_text_cannot_forge_a_line_or_move_the_cursor() {
        for format in [LogFormat::Text, LogFormat::Json] {
            let log = logged(format, "info", || tracing::info!(peer = EVIL, shown = %EVIL, debug = ?EVIL, "{EVIL}"));
            assert_eq!(log.matches('\n').count(), 1, "{format:?}: {log:?}");
            assert!(log.ends_with('\n'));
            let line = log.trim_end();
            assert!(
                !line
                    .chars()
                    .any(|c| c.is_control() && (format == LogFormat::Text || c.is_ascii_control() && c != '\u{7f}')),
                "{line:?}"
            );
            assert!(line.contains("forged") && line.contains('é'), "nothing is lost: {line}");
        }
    }

    #[test]
    fn the_filter_holds_and_a_bad_one_is_refused() {
        let events = || {
            tracing::debug!("quiet");
            tracing::warn!(log_index = 7, "loud");
        };
        let text = logged(LogFormat::Text, "info", events);
        assert!(text.contains("WARN") && text.contains("loud") && text.contains("log_index=7"), "{text}");
        assert!(!text.contains("quiet"));
        assert_eq!(logged(LogFormat::Text, "error, cinnabar_runtime=debug,", events).lines().count(), 2);
        let json = logged(LogFormat::Json, "debug", events);
        assert_eq!(json.lines().count(), 2);
        assert!(json.contains("\"log_index\":7") && json.contains("\"message\":\"loud\""), "{json}");
        assert!(matches!(subscriber(LogFormat::Text, "loud=x=y", io::sink), Err(TelemetryError::Filter { .. })));
    }

    #[test]
    fn seconds_have_buckets_from_50_us_to_3_2_s() {
        assert_eq!(SECONDS_BUCKETS[0], 50e-6);
        assert!((SECONDS_BUCKETS[16] - 3.2768).abs() < 1e-9);
        let recorder = prometheus().unwrap().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            metrics::histogram!("test_seconds").record(0.0001);
            metrics::histogram!("test_bytes").record(1.0);
        });
        let page = recorder.handle().render();
        assert!(page.contains("test_seconds_bucket{le=\"0.0001\"} 1"), "{page}");
        assert_eq!(page.matches("test_seconds_bucket").count(), 18, "17 and +Inf: {page}");
        assert!(!page.contains("test_bytes_bucket"));
    }
}
