//! Staged rollouts: the parts that decide when a stage advances (docs/rollouts.md).

pub mod plan;
