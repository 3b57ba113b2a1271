//! The state of a rotation as operators see it.

use cinnabar_authority_api::MachineId;
use cinnabar_authority_api::records::{Because, Restriction, Rotation};
use cinnabar_runtime::timestamp::rfc3339;
use schemars::JsonSchema;
use serde::Serialize;

use super::named;
use super::progress::{Blocker, Progress, Share, Step};
use crate::records::signers::RecordKeyView;

/// The system's generation, the newest rotation and the restriction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct RotationStatus {
    /// The active generation; 0 before the first.
    #[schemars(range(min = 1))]
    pub generation: u32,
    /// The newest rotation, also when it has ended; none before the first.
    pub rotation: Option<RotationView>,
    /// The restriction in force, if any.
    pub restriction: Option<RestrictionView>,
    /// The key that signs records.
    pub record_key: RecordKeyView,
}

/// A restriction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct RestrictionView {
    /// Text as the operator wrote it.
    pub policy: String,
    /// Canonical text.
    pub canonical: String,
    /// Start, RFC 3339.
    pub since: String,
}

/// A rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct RotationView {
    /// The new generation.
    #[schemars(range(min = 2))]
    pub generation: u32,
    /// The generation that it replaces.
    #[schemars(range(min = 1))]
    pub replaces: u32,
    /// `routine`, `machines` or `compromised`.
    #[schemars(extend("enum" = ["routine", "machines", "compromised"]))]
    pub because: &'static str,
    /// The lost machines that are the reason for the rotation.
    pub machines: Vec<MachineId>,
    /// `under-way`, `paused`, `ended` or `cancelled`.
    #[schemars(extend("enum" = ["under-way", "paused", "ended", "cancelled"]))]
    pub state: &'static str,
    /// Present step.
    pub step: Step,
    /// Start, RFC 3339.
    pub started_on: String,
    /// End, RFC 3339.
    pub ended_on: Option<String>,
    /// Policy keys that the new generation opens.
    pub policy_keys: Share,
    /// Machines that have a key of the new generation.
    pub machine_keys: Share,
    /// Customers' keys that lost machines can no longer open, of those that they could open.
    pub customer_keys: Share,
    /// Machines that work without the old generation.
    pub proofs: Share,
    /// Machines and other things that it waits for.
    pub waits_for: Vec<Blocker>,
    /// Machines that it does not wait for: silent or excluded ones.
    pub not_waited_for: Vec<MachineId>,
}

impl RotationView {
    /// View of a rotation with its progress.
    pub fn new(rotation: &Rotation, progress: Progress) -> Self {
        let machines = match &rotation.because {
            Because::Machines(machines) => machines.clone(),
            Because::Routine | Because::Compromised => Vec::new(),
        };
        let state = match (rotation.is_under_way(), rotation.paused) {
            _ if progress.is_cancelled => "cancelled",
            (false, _) => "ended",
            (true, true) => "paused",
            (true, false) => "under-way",
        };
        Self {
            generation: rotation.generation.get(),
            replaces: rotation.replaces.get(),
            because: named(&rotation.because),
            machines,
            state,
            step: progress.step,
            started_on: rfc3339(rotation.started_ms / 1_000),
            ended_on: (!rotation.is_under_way()).then(|| rfc3339(rotation.ended_ms / 1_000)),
            policy_keys: progress.policy_keys,
            machine_keys: progress.machine_keys,
            customer_keys: progress.customer_keys,
            proofs: progress.proofs,
            waits_for: progress.waits_for,
            not_waited_for: progress.not_waited_for,
        }
    }
}

impl From<&Restriction> for RestrictionView {
    fn from(restriction: &Restriction) -> Self {
        Self {
            policy: restriction.text.clone(),
            canonical: restriction.canonical.clone(),
            since: rfc3339(restriction.since_ms / 1_000),
        }
    }
}
