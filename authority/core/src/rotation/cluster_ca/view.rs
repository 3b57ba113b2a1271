//! A change of the cluster's CA as operators see it.

use std::collections::BTreeMap;
use std::fmt;

use cinnabar_authority_api::records::{CaChange, CaStep};
use cinnabar_authority_api::trust::pem;
use cinnabar_runtime::Role;
use cinnabar_runtime::timestamp::rfc3339;
use schemars::JsonSchema;
use serde::Serialize;

use super::ClusterCa;
use crate::digest::sha256;
use crate::rotation::Share;

/// Something that a change waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct CaWait {
    /// The process, as `ROLE/NAME`; none if the change waits for something else.
    pub process: Option<String>,
    /// Reason for the wait.
    pub reason: String,
}

impl fmt::Display for CaWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.process {
            Some(process) => write!(f, "{process} {}", self.reason),
            None => f.write_str(&self.reason),
        }
    }
}

/// The newest change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct CaChangeView {
    /// `trust`, `cancelled`, `issue` or `ended`.
    #[schemars(extend("enum" = ["trust", "cancelled", "issue", "ended"]))]
    pub step: &'static str,
    /// SHA-256 of the new CA's certificate, in hexadecimal.
    pub sha256: String,
    /// The new CA's certificate, PEM.
    pub certificate: String,
    /// Start, RFC 3339.
    pub started_on: String,
    /// Time from which the new CA issues, RFC 3339.
    pub issues_since: Option<String>,
    /// Time from which only the new CA is trusted, RFC 3339.
    pub ended_on: Option<String>,
    /// Do all processes renew their certificates immediately?
    pub hurried: bool,
    /// May the old CA's key be stolen?
    pub stolen: bool,
    /// Progress of the step.
    pub processes: Share,
    /// Waits of the next step.
    pub waits_for: Vec<CaWait>,
}

/// The cluster's CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct CaView {
    /// SHA-256 of the certificate of the CA that issues, in hexadecimal.
    pub sha256: String,
    /// The newest change; none before the first.
    pub change: Option<CaChangeView>,
}

impl ClusterCa {
    /// The CA that issues, and the progress of a change.
    pub fn view(&self) -> CaView {
        let issuing = super::der(&self.deps.certifier.ca_pem()).unwrap_or_default();
        CaView { sha256: hex::encode(sha256(&issuing)), change: self.change().map(|change| self.view_of(&change)) }
    }

    fn view_of(&self, change: &CaChange) -> CaChangeView {
        let (all, mut waits_for) = match change.step().is_under_way() {
            true => (self.processes(change), self.waits(change)),
            false if change.stolen && change.step() == CaStep::Ended => (BTreeMap::new(), self.still_open(change)),
            false => Default::default(),
        };
        if let Some(problem) = self.fault.lock().as_ref() {
            let reason = [problem.detail(), problem.advice().unwrap_or_default()].join(" ").trim_end().to_owned();
            waits_for.insert(0, CaWait { process: None, reason });
        }
        let time = |ms: u64| (ms > 0).then(|| rfc3339(ms / 1_000));
        CaChangeView {
            step: match change.step() {
                CaStep::Trust => "trust",
                CaStep::Cancelled => "cancelled",
                CaStep::Issue => "issue",
                CaStep::Ended => "ended",
            },
            sha256: hex::encode(sha256(&change.next)),
            certificate: pem(&change.next),
            started_on: rfc3339(change.started_ms / 1_000),
            issues_since: time(change.issues_since_ms),
            ended_on: time(change.ended_ms),
            hurried: change.hurried,
            stolen: change.stolen,
            processes: Share { done: all.values().filter(|missing| missing.is_none()).count(), of: all.len() },
            waits_for,
        }
    }

    /// After a theft: processes that still accept certificates of the old CA, because they have one themselves.
    fn still_open(&self, change: &CaChange) -> Vec<CaWait> {
        let left = self.processes(change).into_iter().filter(|(process, missing)| {
            // Edge machines renew their certificates immediately.
            missing.is_some() && !process.starts_with(Role::Edge.as_str())
        });
        let reason =
            "still trusts the stolen CA: stop it until it has a new certificate, or for good if you do not know it";
        left.map(|(process, _)| CaWait { process: Some(process), reason: reason.to_owned() }).collect()
    }
}
