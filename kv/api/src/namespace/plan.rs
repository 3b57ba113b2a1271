//! The plan of a staged rollout, as the log carries it.
//!
//! Invariant: the plan and a node's name and attributes decide its stage, so a restart changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::error::{Error, bounded};
use crate::limits::{PLAN_BYTES_MAX, PLAN_STAGES_MAX};

/// A node as a plan sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Machine {
    /// The name in its certificate.
    pub name: String,
    /// Labels and values, such as `region` and `EU`.
    pub attributes: BTreeMap<String, String>,
}

impl Machine {
    /// Digest of name and attributes: `Origin.view` in `kv.proto`.
    pub fn view(&self) -> u64 {
        number("cinnabar 2026 kv view v1", &codec::encode(1, self))
    }
}

fn number(domain: &str, bytes: &[u8]) -> u64 {
    let mut number = [0; 8];
    blake3::Hasher::new_derive_key(domain).update(bytes).finalize_xof().fill(&mut number);
    u64::from_le_bytes(number)
}

/// Stages in their order. Nodes of no stage serve the publish when the last stage has passed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// 1 to [`PLAN_STAGES_MAX`].
    pub stages: Vec<Stage>,
    /// Decides whether the nodes that serve the publish are healthy.
    pub check: Check,
}

/// One stage of a [`Plan`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stage {
    /// For messages.
    pub name: String,
    /// A node of the stage has, for each of these labels, one of the values.
    pub attributes: BTreeMap<String, BTreeSet<String>>,
    /// Share of those nodes, 1 to 100, chosen by a hash of their names.
    pub percent: u8,
    /// Time for which its nodes must be healthy, in milliseconds.
    pub bake_ms: u64,
}

/// The health check of a [`Plan`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Check {
    /// Each node requests this URL on its own machine.
    Http(String),
}

impl Plan {
    /// Position of the first stage that contains a node.
    pub fn stage_of(&self, machine: &Machine) -> Option<usize> {
        self.stages.iter().position(|stage| stage.contains(machine))
    }

    /// Checks every bound.
    ///
    /// # Errors
    /// [`Error::OutOfBounds`] naming the field.
    pub fn check(&self) -> Result<(), Error> {
        bounded("stages of a plan", 1, PLAN_STAGES_MAX, self.stages.len())?;
        self.stages.iter().try_for_each(|stage| bounded("percent of a stage", 1, 100, stage.percent.into()))?;
        bounded("bytes of a plan", 1, PLAN_BYTES_MAX, codec::encode(1, self).len())
    }
}

impl Stage {
    /// Is this node one of the stage?
    pub fn contains(&self, machine: &Machine) -> bool {
        let has = |(label, values): (&String, &BTreeSet<String>)| {
            machine.attributes.get(label).is_some_and(|value| values.contains(value))
        };
        let percentile = || number("cinnabar 2026 kv percentile v1", machine.name.as_bytes()) % 100;
        self.attributes.iter().all(has) && (self.percent >= 100 || percentile() < self.percent.into())
    }
}
