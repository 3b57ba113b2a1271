//! Staged rollouts: the parts that decide when a stage advances (docs/rollouts.md, docs/adr/0032).
//!
//! Flow: every node runs the [`plan`]'s check ([`checker`]) and signs a [`report`], which travels through its upstreams
//! to the leader. The leader keeps the [`registry`] of nodes in the store, collects reports and the results of
//! [`prometheus`] on a [`board`], and writes the board's decision to the log (`server/rollouts.rs`).
//! Invariant: the log has the stage and its time. Reports are only evidence, and nodes repeat them.

pub mod board;
pub mod checker;
pub mod plan;
pub mod prometheus;
pub mod registry;
pub mod report;

use cinnabar_runtime::NodeName;

use crate::state::namespace::{Namespace, Namespaces, Publish, Rollout};

/// A rollout that has not ended.
#[derive(Debug, Clone, Copy)]
pub struct Open<'a> {
    /// Its namespace.
    pub name: &'a NodeName,
    /// Its publish.
    pub publish: &'a Publish,
    /// Its plan and progress.
    pub rollout: &'a Rollout,
}

impl<'a> Open<'a> {
    /// The publish, if it is being rolled out.
    pub fn of(name: &'a NodeName, publish: &'a Publish) -> Option<Self> {
        let rollout = publish.rollout.as_ref().filter(|_| publish.end.is_none())?;
        Some(Self { name, publish, rollout })
    }

    /// All open rollouts, each with its namespace.
    pub fn all(namespaces: &'a Namespaces) -> Vec<(&'a Namespace, Self)> {
        namespaces
            .stored()
            .filter_map(|space| Some((&**space, Self::of(&space.name, space.status.open.as_ref()?)?)))
            .collect()
    }

    /// The id of its publish, which is unique in the store.
    pub fn id(self) -> u64 {
        self.publish.began.index
    }

    /// The end of the current stage's bake time, in milliseconds since 1970.
    pub fn baked_ms(self) -> u64 {
        let current = self.rollout.plan.stages.get(self.rollout.begun.len().saturating_sub(1));
        self.publish.changed.unix_ms.saturating_add(current.map_or(0, |stage| stage.bake_ms))
    }
}
