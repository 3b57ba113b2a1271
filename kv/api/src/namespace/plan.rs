//! The plan of a staged rollout, as the log carries it.
//!
//! Invariant: the plan and a node's name and attributes decide its stage, so a restart changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::error::{Error, bounded};
use crate::limits::{MACHINE_BYTES_MAX, PLAN_BYTES_MAX, PLAN_STAGES_MAX, SILENCE_MS_DEFAULT};

/// A node as a plan sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Machine {
    /// The name in its certificate.
    pub name: String,
    /// Labels and values, such as `region` and `EU`.
    pub attributes: BTreeMap<String, String>,
}

impl Machine {
    /// The value of a label; the label `node` is the name.
    pub fn attribute(&self, label: &str) -> Option<&String> {
        if label == "node" { Some(&self.name) } else { self.attributes.get(label) }
    }

    /// Checks the size of its attributes.
    ///
    /// # Errors
    /// [`Error::OutOfBounds`].
    pub fn check(&self) -> Result<(), Error> {
        bounded("bytes of attributes", 1, MACHINE_BYTES_MAX, codec::encode(1, self).len())
    }

    /// Digest of name and attributes, for `Origin.view` in `kv.proto`.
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
    /// Time without a healthy report after which a node is silent, in milliseconds.
    pub silence_ms: u64,
}

impl Default for Plan {
    fn default() -> Self {
        Self { stages: Vec::new(), check: Check::default(), silence_ms: SILENCE_MS_DEFAULT }
    }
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
    /// Share of its nodes that may be unhealthy or silent, 0 to 99, rounded down.
    pub tolerate_percent: u8,
}

impl Default for Stage {
    fn default() -> Self {
        Self { name: String::new(), attributes: BTreeMap::new(), percent: 100, bake_ms: 0, tolerate_percent: 0 }
    }
}

/// The health check of a [`Plan`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Check {
    /// Each node requests this URL on its own machine.
    Http(String),
    /// The leader evaluates an instant query. A node is healthy if it has samples and none of them is 0.
    Prometheus {
        /// PromQL.
        query: String,
        /// The label that names a sample's node. A sample without it counts for all nodes.
        node_label: String,
    },
}

impl Default for Check {
    fn default() -> Self {
        Self::Http(String::new())
    }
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
        for stage in &self.stages {
            bounded("percent of a stage", 1, 100, stage.percent.into())?;
            bounded("tolerate_percent of a stage", 0, 99, stage.tolerate_percent.into())?;
        }
        bounded("bytes of a plan", 1, PLAN_BYTES_MAX, codec::encode(1, self).len())
    }
}

impl Stage {
    /// Is this node one of the stage?
    pub fn contains(&self, machine: &Machine) -> bool {
        let has = |(label, values): (&String, &BTreeSet<String>)| {
            // A set such as `region` is one attribute for each member, as in policies: `region_EU` is 1 or 0.
            let is_member = |value: &String| machine.attribute(&format!("{label}_{value}")).is_some_and(|is| is == "1");
            machine.attribute(label).map_or_else(|| values.iter().any(is_member), |value| values.contains(value))
        };
        let percentile = || number("cinnabar 2026 kv percentile v1", machine.name.as_bytes()) % 100;
        self.attributes.iter().all(has) && (self.percent >= 100 || percentile() < self.percent.into())
    }
}
