//! The state of a rotation as operators see it.

use cinnabar_authority_api::http::RotationView;
use cinnabar_authority_api::records::{Because, Rotation};
use cinnabar_runtime::timestamp::rfc3339;

use super::named;
use super::progress::Progress;

impl Progress {
    /// View of a rotation with its progress.
    pub fn view(self, rotation: &Rotation) -> RotationView {
        let machines = match &rotation.because {
            Because::Machines(machines) => machines.clone(),
            Because::Routine | Because::Compromised => Vec::new(),
        };
        let state = match (rotation.is_under_way(), rotation.paused) {
            _ if self.is_cancelled => "cancelled",
            (false, _) => "ended",
            (true, true) => "paused",
            (true, false) => "under-way",
        };
        RotationView {
            generation: rotation.generation.get(),
            replaces: rotation.replaces.get(),
            because: named(&rotation.because).to_owned(),
            machines,
            state: state.to_owned(),
            step: self.step,
            started_on: rfc3339(rotation.started_ms / 1_000),
            ended_on: (!rotation.is_under_way()).then(|| rfc3339(rotation.ended_ms / 1_000)),
            policy_keys: self.policy_keys,
            machine_keys: self.machine_keys,
            customer_keys: self.customer_keys,
            proofs: self.proofs,
            waits_for: self.waits_for,
            not_waited_for: self.not_waited_for,
        }
    }
}
