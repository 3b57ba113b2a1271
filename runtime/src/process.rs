//! Reason why a process did not start, or had to end, and its exit code.

use std::fmt::Display;

use crate::config::EXIT_CONFIG;

/// Reason why a process did not start, or had to end.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ProcessError {
    /// The problem and its solution.
    pub message: String,
    /// The exit code.
    pub code: u8,
}

/// Error for a wrong configuration: the operator has to correct it.
pub fn config(error: impl Display) -> ProcessError {
    ProcessError { message: error.to_string(), code: EXIT_CONFIG }
}

/// Error for anything else.
pub fn failed(error: impl Display) -> ProcessError {
    ProcessError { message: error.to_string(), code: 1 }
}
