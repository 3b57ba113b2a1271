//! The operator's command, for servers that read their files only at a reload.
//!
//! Invariant: a run begins after every change. Runs do not overlap, changes during a pause share one run, and a run
//! that fails or hangs is repeated.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tokio::time::Instant;

use crate::commands::error::CliError;

/// Shortest time between the end of a run and the start of the next one.
const PAUSE: Duration = Duration::from_secs(5);
/// Longest run. One that hangs would keep all later changes from the server.
const RUN_MAX: Duration = Duration::from_secs(600);

/// A shell command and the state of its runs.
pub struct Hook {
    command: String,
    /// The run in progress, and the number of changes that it covers.
    running: Option<(Child, u64)>,
    /// The number of changes that the last successful run covered.
    covered: Option<u64>,
    /// The end of the pause, or the deadline of the run in progress.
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
            Some((child, covers)) => match child.try_wait() {
                Ok(None) if Instant::now() < self.next => return None,
                Ok(None) => {
                    let _ = child.kill().and_then(|()| child.wait());
                    Err(format!("killed after {} s", RUN_MAX.as_secs()))
                }
                Ok(Some(status)) if status.success() => {
                    self.covered = Some(*covers);
                    Ok(())
                }
                Ok(Some(status)) => Err(status.to_string()),
                Err(error) => Err(error.to_string()),
            },
            None if self.covered == Some(changes) || Instant::now() < self.next => return None,
            None => {
                let mut shell = Command::new("/bin/sh");
                // Standard output is for the report.
                match shell.args(["-c", &self.command]).stdin(Stdio::null()).stdout(std::io::stderr()).spawn() {
                    Ok(child) => {
                        (self.running, self.next) = (Some((child, changes)), Instant::now() + RUN_MAX);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_that_hangs_is_killed_and_repeated() {
        let mut hook = Hook::new("exec sleep 60".to_owned());
        for _ in 0..2 {
            hook.next = Instant::now();
            assert!(hook.poll(1).is_none() && hook.poll(1).is_none() && hook.running.is_some());
            hook.next = Instant::now();
            assert!(hook.poll(1).unwrap().unwrap_err().to_string().contains("killed"));
        }
    }
}
