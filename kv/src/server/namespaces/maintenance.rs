//! A voter's background work on namespaces: their metrics and, while it leads, expiry, trimming, and the cleanup after
//! an abort or a removal.
//!
//! Invariant: one entry is in flight, and each namespace gets one entry in a round. Without work, nothing is proposed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cinnabar_kv_api::namespace::{Action, NamespaceCommand, Step, Work};
use cinnabar_runtime::NodeName;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::off_thread;
use crate::limits::{MAINTENANCE_INTERVAL_MS, PUBLISH_DEAD_MS};
use crate::namespaces::View;
use crate::node::Node;
use crate::raft::Voter;
use crate::server::leader::command_as;
use crate::state::namespace::{Namespace, Namespaces};

/// Pause after a round that had work, in milliseconds.
const BUSY_PAUSE_MS: u64 = 5;

/// The state of the work between two rounds.
#[derive(Default)]
struct Maintenance {
    /// Publishes that are loading, by the entry that last changed them, and when this leader first saw that entry.
    loading: BTreeMap<u64, Instant>,
    /// Namespaces that have metrics.
    measured: BTreeSet<NodeName>,
    /// The last problem of each namespace, so that it is logged once.
    problems: BTreeMap<NodeName, String>,
}

/// Does the work of a voter; ends at once on a replica.
pub async fn maintain(node: Arc<Node>) {
    let (mut maintenance, mut had_work) = (Maintenance::default(), false);
    loop {
        let pause = if had_work { BUSY_PAUSE_MS } else { MAINTENANCE_INTERVAL_MS };
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let Some(core) = node.core() else { continue };
        let Some(voter) = &core.voter else { return };
        let (view, namespaces) = (core.local.view(), core.local.view().namespaces());
        maintenance.measure(&node, &namespaces);
        if voter.leading_term().is_none() || core.local.check_serving().is_err() {
            maintenance.loading.clear();
            had_work = false;
        } else {
            had_work = maintenance.round(&node, voter, &view, &namespaces).await;
        }
    }
}

impl Maintenance {
    fn measure(&mut self, node: &Node, namespaces: &Namespaces) {
        let mut removed = std::mem::take(&mut self.measured);
        for space in namespaces.under(b"") {
            let Namespace { name, settings, status, .. } = &**space;
            let (usage, quota) = (status.usage, (settings.quota_bytes, settings.quota_records));
            node.metrics.namespace(name.as_str(), [usage.bytes, usage.records, quota.0, quota.1, status.history_bytes]);
            removed.remove(name);
            self.measured.insert(name.clone());
        }
        for name in removed {
            node.metrics.namespace(name.as_str(), [0; 5]);
        }
    }

    /// Gives each namespace one turn; returns whether an entry was committed.
    async fn round(&mut self, node: &Arc<Node>, voter: &Arc<Voter>, view: &View, namespaces: &Namespaces) -> bool {
        let mut had_work = false;
        for (name, abort) in self.dead_publishes(node, namespaces) {
            had_work |= self.commit(node, voter, name, Ok(abort)).await;
        }
        let mut left: Vec<NodeName> = namespaces.stored().map(|space| space.name.clone()).collect();
        while !left.is_empty() {
            let (view, unix_ms) = (view.clone(), node.env.clock.unix_ms());
            let found = off_thread(move || {
                let work = next_work(&view, &mut left, unix_ms);
                Ok((work, left))
            });
            let Ok((Some((name, work)), rest)) = found.await else { break };
            left = rest;
            had_work |= self.commit(node, voter, name, work).await;
        }
        had_work
    }

    /// The aborts of publishes whose voter has stopped loading them.
    fn dead_publishes(&mut self, node: &Node, namespaces: &Namespaces) -> Vec<(NodeName, Action)> {
        let (now, before, mut dead) = (node.env.clock.now(), std::mem::take(&mut self.loading), Vec::new());
        for space in namespaces.under(b"") {
            let Some(open) = space.status.open.as_ref().filter(|open| open.rollout.is_none()) else { continue };
            let (publish, expected) = (open.began.index, open.changed.index);
            let since = before.get(&expected).copied().unwrap_or(now);
            self.loading.insert(expected, since);
            let heard = node.gate.last_load(&space.name).map_or(since, |load| load.max(since));
            if now >= heard + Duration::from_millis(PUBLISH_DEAD_MS) {
                let reason = format!("the voter that received it sent nothing for {} s", PUBLISH_DEAD_MS / 1000);
                dead.push((space.name.clone(), Action::Steer { publish, expected, step: Step::Abort(reason) }));
            }
        }
        dead
    }

    async fn commit(
        &mut self,
        node: &Arc<Node>,
        voter: &Arc<Voter>,
        name: NodeName,
        work: Result<Action, Status>,
    ) -> bool {
        let (author, unix_ms) = (node.tls.identity().clone(), node.env.clock.unix_ms());
        let result = match work {
            Ok(action) => {
                let command = NamespaceCommand { name: name.clone(), author, unix_ms, session: None, action };
                command_as(node, voter, command).await
            }
            Err(status) => Err(status),
        };
        let Err(status) = result else {
            self.problems.remove(&name);
            return true;
        };
        // Another entry came first; the next round plans again.
        let is_race = matches!(status.code(), Code::Aborted | Code::FailedPrecondition | Code::NotFound);
        let problem = status.message();
        if !is_race && self.problems.insert(name.clone(), problem.to_owned()).as_deref() != Some(problem) {
            tracing::warn!(namespace = %name, problem, "cannot expire or trim records; trying again");
        }
        false
    }
}

/// Takes names from `left` until a namespace has work.
fn next_work(view: &View, left: &mut Vec<NodeName>, unix_ms: u64) -> Option<(NodeName, Result<Action, Status>)> {
    let namespaces = view.namespaces();
    while let Some(name) = left.pop() {
        let mut spaces = namespaces.named(&name).into_iter().chain(namespaces.stored());
        let Some(space) = spaces.find(|space| space.name == name) else { continue };
        // A rollback reads the history while its own loads make that longer.
        let is_rolled_back = space.status.open.as_ref().is_some_and(|open| open.rollback_to != 0);
        match view.maintenance(space, unix_ms) {
            Ok(Some(Action::Maintain { work: Work::Trim(_), .. })) if is_rolled_back => {}
            Ok(None) => {}
            Ok(Some(action)) => return Some((name, Ok(action))),
            Err(error) => return Some((name, Err(error.into()))),
        }
    }
    None
}
