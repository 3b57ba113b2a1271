//! Reports of processes about the CAs that they trust, and the waits of a change of the CA that follow from them.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use cinnabar_authority_api::records::{CaChange, CaStep};
use cinnabar_runtime::{Identity, Role};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::{REPLICA_REPORT_LIVE, TRUST_REPORT_LIVE, TRUST_REPORTS_MAX};

/// A process's newest report.
#[derive(Debug, Clone, Copy)]
pub(super) struct Report {
    pub at: Instant,
    /// Start of the change that the report is about, in milliseconds since 1970; 0 for none.
    pub change: u64,
    /// Does the process trust the new CA?
    pub trusts: bool,
    /// Does it have a certificate of the new CA?
    pub renewed: bool,
}

/// The newest report of each process.
#[derive(Default)]
pub(super) struct TrustReports(Mutex<HashMap<Identity, Report>>);

impl TrustReports {
    /// Stores a report. Their number is limited, because a thief of the CA's key can invent processes.
    pub fn take(&self, process: &Identity, report: Report) {
        let mut known = self.0.lock();
        if known.len() >= TRUST_REPORTS_MAX && !known.contains_key(process) {
            known.retain(|process, last| report.at.duration_since(last.at) < live(process.role));
        }
        if known.len() < TRUST_REPORTS_MAX || known.contains_key(process) {
            known.insert(process.clone(), report);
        }
    }

    /// These processes and all others that count as live, as `ROLE/NAME`; each with what it lacks for the next step.
    pub fn processes(
        &self,
        change: &CaChange,
        expected: impl IntoIterator<Item = String>,
        now: Instant,
    ) -> BTreeMap<String, Option<String>> {
        let reports: HashMap<String, Report> = {
            let known = self.0.lock();
            let live = known.iter().filter(|(process, report)| now.duration_since(report.at) < live(process.role));
            live.map(|(process, report)| (name(process.role, process.name.as_str()), *report)).collect()
        };
        let all = expected.into_iter().chain(reports.keys().cloned());
        let checked = all.map(|process| {
            let missing = missing(&process, reports.get(&process), change, now);
            (process, missing)
        });
        checked.collect()
    }
}

/// Name of a process for operators, `ROLE/NAME`.
pub(super) fn name(role: Role, name: &str) -> String {
    format!("{role}/{name}")
}

/// Time after its last report for which a process is waited for. An edge machine comes back by itself, a replica does
/// not, and the store knows the voters.
fn live(role: Role) -> Duration {
    if role == Role::Replica { REPLICA_REPORT_LIVE } else { TRUST_REPORT_LIVE }
}

/// Text about what a process lacks for the next step; none if it is ready.
fn missing(process: &str, report: Option<&Report>, change: &CaChange, now: Instant) -> Option<String> {
    let is_machine = process.starts_with(Role::Edge.as_str());
    let report = report.filter(|report| now.duration_since(report.at) < TRUST_REPORT_LIVE);
    let missing = match report {
        None if is_machine => "does not report which CAs it trusts",
        None => "does not report which CAs it trusts: it is off, or lacks `renew_from`",
        Some(report) if report.change != change.started_ms || !report.trusts => "does not trust the new CA yet",
        Some(report) if change.step() == CaStep::Trust || report.renewed => return None,
        Some(_) => lacks_certificate(change, is_machine),
    };
    Some(missing.to_owned())
}

/// After a theft, only machines renew their certificates by themselves.
pub(super) fn lacks_certificate(change: &CaChange, is_machine: bool) -> &'static str {
    match change.stolen && !is_machine {
        true => "needs a new certificate: `cinnabar-issuer issue`",
        false => "has a certificate of the old CA",
    }
}
