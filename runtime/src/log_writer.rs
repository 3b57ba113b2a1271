//! The log's writer: callers put lines into a queue, and one thread writes them.
//!
//! Invariant: no caller waits for the log's reader. The queue has a bound in bytes; lines above it are dropped and
//! counted. Two kinds of lines do wait until they are written, for at most [`FLUSH_MAX`], since the process may end
//! right after them: errors, and everything after [`Writer::end`]. After one wait in vain, no caller waits until the
//! reader continues.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use metrics::counter;
use parking_lot::{Condvar, Mutex};
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Lines of the log that were dropped because the log's reader was too slow.
pub const DROPPED: &str = "cinnabar_log_lines_dropped_total";
/// Bytes of lines that may wait: a second's worth at 20,000 lines.
const QUEUE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of the buffers that are kept when little is logged.
const BUFFER_BYTES: usize = 64 * 1024;
/// Longest wait for the log at an error and at the end of the process.
const FLUSH_MAX: Duration = Duration::from_secs(1);

/// The writer of this process's log, once there is one.
pub static LOG: OnceLock<Writer> = OnceLock::new();

/// Flushes the queue for at most a second. Call it when the process is about to end: later lines are written before
/// their callers go on.
pub fn end_log() {
    if let Some(writer) = LOG.get() {
        writer.end();
    }
}

/// The queue of log lines and the thread that writes them. Clones share the queue.
#[derive(Clone)]
pub struct Writer(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    more: Condvar,
    less: Condvar,
    ending: AtomicBool,
}

/// Counts are of bytes since the start.
#[derive(Default)]
struct Queue {
    waiting: Vec<u8>,
    queued: u64,
    written: u64,
    /// Bytes written when a caller waited in vain: no caller waits again until there are more.
    stuck_at: Option<u64>,
}

impl Shared {
    /// Writes queued lines until the process ends.
    fn write(&self, mut to: impl Write) {
        let mut lines = Vec::new();
        loop {
            let mut queue = self.queue.lock();
            self.more.wait_while(&mut queue, |queue| queue.waiting.is_empty());
            std::mem::swap(&mut queue.waiting, &mut lines);
            drop(queue);
            // There is nowhere to report that the log cannot be written.
            let _ = to.write_all(&lines).and_then(|()| to.flush());
            self.queue.lock().written += lines.len() as u64;
            self.less.notify_all();
            lines.clear();
            lines.shrink_to(BUFFER_BYTES);
        }
    }
}

impl Writer {
    /// Starts the thread that writes.
    ///
    /// # Errors
    /// The system's error when it cannot start a thread.
    pub fn start(to: impl Write + Send + 'static) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let writing = shared.clone();
        thread::Builder::new().name("log".to_owned()).spawn(move || writing.write(to))?;
        Ok(Self(shared))
    }

    /// The process is about to end: from now on each line is written before its caller goes on.
    pub fn end(&self) {
        self.0.ending.store(true, Ordering::Release);
        self.0.queue.lock().stuck_at = None;
        self.flush();
    }

    /// Waits until all lines queued so far are written, for at most [`FLUSH_MAX`].
    fn flush(&self) {
        let mut queue = self.0.queue.lock();
        if queue.stuck_at == Some(queue.written) {
            return;
        }
        let queued = queue.queued;
        self.0.less.wait_while_for(&mut queue, |queue| queue.written < queued, FLUSH_MAX);
        if queue.written < queued {
            queue.stuck_at = Some(queue.written);
        }
    }
}

impl<'a> MakeWriter<'a> for Writer {
    type Writer = Line<'a>;

    fn make_writer(&'a self) -> Line<'a> {
        Line { writer: self, is_error: false }
    }

    fn make_writer_for(&'a self, meta: &Metadata<'_>) -> Line<'a> {
        Line { writer: self, is_error: *meta.level() == Level::ERROR }
    }
}

/// One event's way into the queue. The formatter writes it whole.
pub struct Line<'a> {
    writer: &'a Writer,
    is_error: bool,
}

impl Write for Line<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queue = self.writer.0.queue.lock();
        if queue.waiting.len() + line.len() > QUEUE_BYTES_MAX {
            drop(queue);
            counter!(DROPPED).increment(1);
            return Ok(line.len());
        }
        queue.waiting.extend_from_slice(line);
        queue.queued += line.len() as u64;
        drop(queue);
        self.writer.0.more.notify_one();
        if self.is_error || self.writer.0.ending.load(Ordering::Acquire) {
            self.writer.flush();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Writes only on a signal.
    struct Stalling {
        go_on: mpsc::Receiver<()>,
        written: Arc<Mutex<Vec<u8>>>,
    }

    impl Write for Stalling {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            // An error: the test has let everything go on.
            let _ = self.go_on.recv();
            self.written.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn logging_does_not_wait_for_a_log_that_nobody_reads() {
        const LINES: usize = 100_000;
        let (let_go, go_on) = mpsc::channel();
        let written = Arc::new(Mutex::new(Vec::new()));
        let writer = Writer::start(Stalling { go_on, written: written.clone() }).unwrap();
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        let page = recorder.handle();
        let logger = writer.clone();
        let (done, logged) = mpsc::channel();
        thread::spawn(move || {
            let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(logger).finish();
            metrics::with_local_recorder(&recorder, || {
                tracing::subscriber::with_default(subscriber, || {
                    (0..LINES).for_each(|n| tracing::info!(n, "a line of a log that nobody reads"));
                });
            });
            done.send(()).unwrap();
        });
        logged.recv_timeout(Duration::from_secs(60)).expect("a thread waits for the log's reader");
        drop(let_go);
        writer.flush();
        let is_behind = || {
            let queue = writer.0.queue.lock();
            queue.written < queue.queued
        };
        while is_behind() {
            thread::yield_now();
        }
        let kept = written.lock().iter().filter(|byte| **byte == b'\n').count();
        let page = page.render();
        let dropped = page.lines().find_map(|line| line.strip_prefix(&format!("{DROPPED} ")));
        assert_eq!(kept + dropped.unwrap().parse::<usize>().unwrap(), LINES, "every line is written or counted");
        assert!(kept < LINES);
    }

    #[test]
    fn errors_wait_once_for_a_log_that_nobody_reads() {
        let (let_go, go_on) = mpsc::channel();
        let writer = Writer::start(Stalling { go_on, written: Arc::default() }).unwrap();
        let (done, logged) = mpsc::channel();
        thread::spawn(move || {
            let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(writer).finish();
            tracing::subscriber::with_default(subscriber, || (0..120).for_each(|n| tracing::error!(n, "not read")));
            done.send(()).unwrap();
        });
        logged.recv_timeout(FLUSH_MAX * 60).expect("each error waits for the log's reader");
        drop(let_go);
    }

    #[test]
    fn an_error_is_written_before_its_caller_goes_on() {
        let written = Arc::new(Mutex::new(Vec::new()));
        let (let_go, go_on) = mpsc::channel();
        drop(let_go);
        let writer = Writer::start(Stalling { go_on, written: written.clone() }).unwrap();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(writer).finish();
        tracing::subscriber::with_default(subscriber, || tracing::error!("the last words"));
        assert!(String::from_utf8_lossy(&written.lock()).contains("the last words"));
    }
}
