//! The result of one check.

use std::io;
use std::path::Path;

use serde::Serialize;

use crate::commands::people;

/// Severity of a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// Nothing to do.
    #[display("ok")]
    Ok,
    /// It may be intended, or will be a fault later.
    #[display("warn")]
    Warn,
    /// A fault.
    #[display("FAIL")]
    Fail,
}

/// An observation, and the fix if it is a problem.
#[derive(Debug, Serialize)]
pub struct Verdict {
    /// Its severity.
    pub status: Status,
    finding: String,
    fix: Option<String>,
}

impl Verdict {
    /// No problem.
    pub fn ok(finding: impl Into<String>) -> Self {
        Self { status: Status::Ok, finding: finding.into(), fix: None }
    }

    /// A warning.
    pub fn warn(finding: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { status: Status::Warn, finding: finding.into(), fix: Some(fix.into()) }
    }

    /// A fault.
    pub fn fail(finding: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { status: Status::Fail, finding: finding.into(), fix: Some(fix.into()) }
    }

    /// The fault of a file that cannot be examined.
    pub fn unreadable(path: &Path, error: &io::Error) -> Self {
        let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
        let fix = if is_denied { "run this command as root" } else { "restore it, or correct the path" };
        Self::fail(format!("{}: {error}", path.display()), fix)
    }

    /// Adds the process, the kind of check, and the key of the configuration.
    pub fn of(self, process: &'static str, check: &'static str, key: &str) -> Finding {
        Finding { process, check, key: key.to_owned(), verdict: self }
    }
}

/// A verdict with its subject.
#[derive(Debug, Serialize)]
pub struct Finding {
    process: &'static str,
    check: &'static str,
    key: String,
    /// The verdict.
    #[serde(flatten)]
    pub verdict: Verdict,
}

impl Finding {
    /// Its row in the table, and one below it for the fix.
    pub fn rows(&self) -> Vec<Vec<String>> {
        let Verdict { status, finding, fix } = &self.verdict;
        let row = |cells: [&str; 5]| cells.map(people::plain).to_vec();
        let fix = fix.as_ref().map(|fix| row(["", "", "", "", &format!("fix: {fix}")]));
        [row([&status.to_string(), self.process, self.check, &self.key, finding])].into_iter().chain(fix).collect()
    }
}
