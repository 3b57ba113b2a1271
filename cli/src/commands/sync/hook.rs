//! The operator's command, for servers that read their files only at a reload.
//!
//! Invariant: a run begins after every change. Runs do not overlap, changes during a pause share one run, and a run
//! that fails is repeated.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tokio::time::Instant;

use crate::commands::error::CliError;

/// Shortest time between the end of a run and the start of the next one.
const PAUSE: Duration = Duration::from_secs(5);

/// A shell command and the state of its runs.
pub struct Hook {
    command: String,
    /// The run in progress, and the number of changes that it covers.
    running: Option<(Child, u64)>,
    /// The number of changes that the last successful run covered.
    covered: Option<u64>,
    next: Instant,
}

impl Hook {
    /// The first run is due even without a change: an earlier process may have ended before its run.
    pub fn new(command: String) -> Self {
        Self { command, running: None, covered: None, next: Instant::now() }
    }

    /// Starts a run if one is due, and returns the result of a run that has ended. It does not wait.
    pub fn poll(&mut self, changes: u64) -> Option<Result<(), CliError>> {
        let ended = match &mut self.running {
            Some((child, covers)) => match child.try_wait().transpose()? {
                Ok(status) if status.success() => {
                    self.covered = Some(*covers);
                    Ok(())
                }
                Ok(status) => Err(status.to_string()),
                Err(error) => Err(error.to_string()),
            },
            None if self.covered == Some(changes) || Instant::now() < self.next => return None,
            None => {
                let mut shell = Command::new("/bin/sh");
                // Standard output is for the report.
                match shell.args(["-c", &self.command]).stdin(Stdio::null()).stdout(std::io::stderr()).spawn() {
                    Ok(child) => {
                        self.running = Some((child, changes));
                        return None;
                    }
                    Err(error) => Err(error.to_string()),
                }
            }
        };
        (self.running, self.next) = (None, Instant::now() + PAUSE);
        Some(ended.map_err(|reason| CliError::Failed(format!("--exec `{}`: {reason}", self.command))))
    }
}
