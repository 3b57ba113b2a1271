//! A change of the cluster's CA as operators see it.

use std::collections::BTreeMap;

use cinnabar_authority_api::http::{CaChangeView, CaView, CaWait, Share};
use cinnabar_authority_api::records::{CaChange, CaStep};
use cinnabar_authority_api::trust::pem;
use cinnabar_runtime::Role;
use cinnabar_runtime::timestamp::rfc3339;

use super::ClusterCa;
use crate::digest::sha256;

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
            }
            .to_owned(),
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
