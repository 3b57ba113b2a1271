//! Properties that hold at every moment, and at the end of a run: one file for each, with its source.
//!
//! To add one: a file here with an [`Invariant`], and a line in [`all`]. It sees all nodes 50 times a simulated second,
//! and at the end all answers that clients got. It must be able to fail: name the planted defect that it finds, or give
//! it a test with a broken record (docs/simulation.md).

mod acknowledged;
mod audited;
mod bounds;
mod cached_values;
mod certificates;
mod expiry;
mod forward_only;
mod generations;
mod held_log;
mod holders;
mod linearizable;
mod log_matching;
mod one_leader;
mod one_state;
mod policy_keys;
mod resumed_watches;
mod rollouts;
mod thief;
mod watches;

use std::sync::Arc;

use cinnabar_harness::history::History;
use cinnabar_harness::streams::Watch;
use cinnabar_kv::log::LogPoint;
use cinnabar_kv::state::{Point, Selection};
use cinnabar_kv_api::NodeId;

use super::disk::Free;
use super::namespaces::seen::Seen;
use super::network::HostId;
use super::services::moment::{Closing, Moment};

/// A voter's view of the cluster.
#[derive(Debug, Clone)]
pub struct VoterSeen {
    /// Its id.
    pub id: NodeId,
    /// Its term.
    pub term: u64,
    /// It was elected in this term, and knows of no later term.
    pub is_leader: bool,
    /// It is the leader and has heard from a quorum.
    pub leads: bool,
    /// The leader, as far as it knows.
    pub knows_leader: Option<NodeId>,
    /// Names of the voters, as far as it knows.
    pub voters: Vec<String>,
    /// Names of voters and learners in the last membership that it applied, which is therefore committed.
    pub members: Vec<String>,
}

/// Resources that a node uses, in memory and on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResourceUse {
    /// Bytes of changes that are kept for watches.
    pub change_bytes: usize,
    /// Bytes of frames that are kept for downstreams.
    pub frame_bytes: usize,
    /// Number of streams to downstreams.
    pub downstreams: usize,
    /// Snapshot files for other nodes.
    pub snapshots: usize,
    /// Index up to which its log may be purged.
    pub purgeable: u64,
    /// Free bytes of a disk that fills up.
    pub free: Option<Free>,
}

/// State of a node at one moment.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// Host that the node runs on.
    pub host: HostId,
    /// The host's name.
    pub name: String,
    /// Number of the process's start; each start has another one.
    pub life: u32,
    /// Its applied state.
    pub point: Arc<Point>,
    /// The namespaces that its state has.
    pub selection: Selection,
    /// The last entry of its log.
    pub last: LogPoint,
    /// Index up to which its log is purged.
    pub purged: u64,
    /// Another node takes a snapshot from it, or did so recently.
    pub is_held: bool,
    /// It answers reads.
    pub is_serving: bool,
    /// Measured once a simulated second.
    pub kept: Option<ResourceUse>,
    /// Set for a voter.
    pub voter: Option<VoterSeen>,
}

impl NodeView {
    /// Does its state equal that of a node that keeps everything, as far as it can tell?
    pub fn has_state(&self, whole: &Point) -> bool {
        if self.selection.kept.is_none() {
            return self.point.state_hash == whole.state_hash;
        }
        let (ours, theirs) = (&self.point.partitions, &whole.partitions);
        let mut names = ours.keys().chain(theirs.keys()).filter(|name| self.selection.verifies(name));
        names.all(|name| ours.get(name) == theirs.get(name))
    }

    /// Does this node count the node with this name among the voters?
    pub fn votes(&self, name: &str) -> bool {
        self.voter.as_ref().is_some_and(|voter| voter.voters.iter().any(|voter| voter == name))
    }
}

/// All answers that clients got in the run.
pub struct Answers {
    /// Every request with its answer.
    pub history: History,
    /// Events that watchers received.
    pub watches: Vec<Watch>,
    /// The last log index that all watchers waited for.
    pub until: u64,
}

/// One invariant.
pub trait Invariant {
    /// Its name, the same as that of its file.
    fn name(&self) -> &'static str;

    /// Checks the nodes at one moment.
    ///
    /// # Errors
    /// A description of the violation.
    fn check(&mut self, _nodes: &[NodeView]) -> Result<(), String> {
        Ok(())
    }

    /// Checks the answers that clients got, after the run.
    ///
    /// # Errors
    /// A description of the violation.
    fn end(&mut self, _answers: &Answers) -> Result<(), String> {
        Ok(())
    }

    /// Checks what nodes and watchers have of the namespaces, as often as the nodes.
    ///
    /// # Errors
    /// A description of the violation.
    fn check_namespaces(&mut self, _seen: &Seen) -> Result<(), String> {
        Ok(())
    }

    /// Checks the state of the authority and the edge nodes, once a simulated second.
    ///
    /// # Errors
    /// A description of the violation.
    fn check_services(&mut self, _moment: &Moment) -> Result<(), String> {
        Ok(())
    }

    /// Checks everything that the authority and the edge nodes did, after all faults have ended and the system has
    /// recovered.
    ///
    /// # Errors
    /// A description of the violation.
    fn end_services(&mut self, _closing: &Closing) -> Result<(), String> {
        Ok(())
    }
}

/// All invariants.
pub fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::<one_leader::OneLeader>::default(),
        Box::<log_matching::LogMatching>::default(),
        Box::<one_state::OneState>::default(),
        Box::<acknowledged::Acknowledged>::default(),
        Box::<forward_only::ForwardOnly>::default(),
        Box::<held_log::HeldLog>::default(),
        Box::<bounds::Bounds>::default(),
        Box::new(linearizable::Linearizable),
        Box::new(watches::Watches),
        Box::new(rollouts::Rollouts),
        Box::<expiry::Expiry>::default(),
        Box::<resumed_watches::ResumedWatches>::default(),
        Box::new(cached_values::CachedValues),
        Box::<generations::Generations>::default(),
        Box::new(policy_keys::PolicyKeys),
        Box::new(holders::Holders),
        Box::new(audited::Audited),
        Box::new(certificates::Certificates),
        Box::new(thief::Thief),
    ]
}

#[cfg(test)]
mod tests;
