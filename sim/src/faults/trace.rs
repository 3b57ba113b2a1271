//! Record of a run, line by line: equal byte for byte when an input is run again.

use std::fmt;
use std::io::Write;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

#[derive(Default)]
struct Tape {
    now: Duration,
    text: String,
}

/// The lines of a run. Clones write into the same record.
#[derive(Clone, Default)]
pub struct Trace(Arc<Mutex<Tape>>);

impl Trace {
    fn with<T>(&self, action: impl FnOnce(&mut Tape) -> T) -> T {
        action(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Sets the simulated time.
    pub fn set_now(&self, now: Duration) {
        self.with(|tape| tape.now = now);
    }

    /// Records a line.
    pub fn note(&self, line: fmt::Arguments<'_>) {
        self.with(|tape| {
            let seconds = tape.now.as_secs_f64();
            tape.text.push_str(&format!("{seconds:8.3} {line}\n"));
        });
    }

    /// Writes all lines to a file.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, path: &std::path::Path) -> std::io::Result<()> {
        self.with(|tape| std::fs::File::create(path)?.write_all(tape.text.as_bytes()))
    }
}
