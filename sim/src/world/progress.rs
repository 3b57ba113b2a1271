//! Progress of a long experiment, on standard error if that is a terminal.

use std::io::IsTerminal as _;

use cinnabar_runtime::cli::print_error;

/// A line that is overwritten with each update, and removed on drop.
#[derive(Debug)]
pub struct Progress {
    what: &'static str,
    is_shown: bool,
    percent: usize,
}

impl Progress {
    /// Starts without progress.
    pub fn new(what: &'static str) -> Self {
        Self { what, is_shown: std::io::stderr().is_terminal(), percent: usize::MAX }
    }

    /// Shows the completed share.
    pub fn show(&mut self, share: f64) {
        let percent = (share * 100.0) as usize;
        if self.is_shown && percent != self.percent {
            self.percent = percent;
            let bar = "█".repeat(percent / 5);
            print_error(&format!("\r{} {bar:░<20} {percent} %", self.what));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_shown && self.percent != usize::MAX {
            print_error("\r\x1b[K");
        }
    }
}
