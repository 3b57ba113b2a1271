//! The use of the reports that wait at a node. The leader registers their nodes and steers rollouts; every other node
//! passes them on in a batch, over the connection that it has.
//!
//! Invariant: a step names the entry that it was decided on, so a decision that came late changes nothing.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_kv_api::limits::{BATCH_BYTES_MAX, BATCH_OPS_MAX, KEY_BYTES_MAX};
use cinnabar_kv_api::namespace::{Action, Check, NamespaceCommand, Step};
use cinnabar_kv_api::proto::ReportRequest;
use cinnabar_kv_api::proto::rollouts_client::RolloutsClient;
use cinnabar_kv_api::{ClientId, Op, Write};
use futures::future::join_all;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use super::{REPORTS_MAX, REQUEST_BYTES_MAX, RolloutService};
use crate::node::{Core, Node};
use crate::raft::Voter;
use crate::rollout::board::Board;
use crate::rollout::report::{REPORT_BYTES_MAX, Verified};
use crate::rollout::{Open, prometheus, registry};
use crate::server::leader::{command_as, leader_channel, write_as};
use crate::state::namespace::Namespace;

/// Pause between two turns.
const TURN: Duration = Duration::from_millis(250);
/// Longest wait for the next node to take a batch. Lost reports are repeated by their nodes.
const SEND_WAIT: Duration = Duration::from_secs(2);
/// Bytes after which a batch takes no further report.
const BATCH_BYTES_TARGET: usize = REQUEST_BYTES_MAX / 2;
/// A leader that has not looked at reports for this long was frozen, and begins like a new one.
const FROZEN: Duration = Duration::from_secs(4);
/// Age at which the leader reads the registry again: while it is needed, and otherwise.
const REGISTRY_AGE_BUSY: Duration = Duration::from_secs(2);
const REGISTRY_AGE_IDLE: Duration = Duration::from_secs(60);
/// Pause between two evaluations of a Prometheus query.
const QUERY_PAUSE: Duration = Duration::from_secs(1);

const _: () = assert!(BATCH_BYTES_TARGET + REPORT_BYTES_MAX + 64 * 1024 < REQUEST_BYTES_MAX);

/// The state of one period of leadership.
struct Leading {
    turned: Instant,
    /// Time at which the registry was read; none if it has changed since.
    read: Option<Instant>,
    /// One session for all writes to the registry: a store remembers a limited number.
    client: ClientId,
    sequence: u64,
}

/// Takes a turn again and again; never returns.
pub async fn run(service: &RolloutService) {
    let node = &service.node;
    let mut leading: Option<Leading> = None;
    loop {
        sleep(TURN).await;
        let Some(core) = node.core() else { continue };
        let reports = service.inbox.take();
        let has_namespaces = core.local.view().namespaces().stored().next().is_some();
        // Relays register also in a store without namespaces.
        let has_work = has_namespaces || leading.is_some() || !reports.is_empty();
        let voter = core.voter.as_ref().filter(|voter| has_work && voter.leads());
        let now = node.env.clock.now();
        if leading.take_if(|leading| voter.is_none() || now.duration_since(leading.turned) > FROZEN).is_some() {
            *service.board.lock() = None;
            node.metrics.rollouts_open.set(0.0);
            node.metrics.rollout_nodes.set(0.0);
        }
        let Some(voter) = voter else {
            pass_on(node, core, reports).await;
            continue;
        };
        if leading.is_none() {
            leading = Leading::begin(service, core, voter).await;
        }
        if let Some(leading) = &mut leading
            && let Err(problem) = leading.turn(service, core, voter, &reports).await
        {
            tracing::warn!(%problem, "the registry of rollouts is not up to date");
        }
    }
}

async fn pass_on(node: &Arc<Node>, core: &Core, reports: Vec<Verified>) {
    if reports.is_empty() {
        return;
    }
    let channel = match (&core.voter, &core.replica) {
        (Some(voter), _) => leader_channel(node, voter).ok(),
        (None, replica) => replica.as_ref().and_then(|replica| replica.upstream_channel()),
    };
    let Some(mut client) = channel.map(RolloutsClient::new) else { return };
    let mut reports = reports.into_iter();
    while !reports.as_slice().is_empty() {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES_TARGET
            && batch.len() < REPORTS_MAX
            && let Some(Verified { signed, .. }) = reports.next()
        {
            bytes += signed.encoded_len();
            batch.push(signed);
        }
        if !matches!(timeout(SEND_WAIT, client.report(ReportRequest { reports: batch })).await, Ok(Ok(_))) {
            return;
        }
    }
}

impl Leading {
    async fn begin(service: &RolloutService, core: &Core, voter: &Voter) -> Option<Self> {
        let node = &service.node;
        // The former leader's entries may register more nodes.
        voter.read_index().await.ok()?;
        let registry = registry::read(node, &core.local).await;
        let registry =
            registry.inspect_err(|problem| tracing::warn!(%problem, "rollouts wait for the registry")).ok()?;
        let mut client = ClientId([0; 16]);
        node.env.rng.fill(&mut client.0).ok()?;
        *service.board.lock() = Some(Board::new(registry, node.env.clock.unix_ms()));
        Some(Self { turned: node.env.clock.now(), read: None, client, sequence: 0 })
    }

    async fn turn(
        &mut self,
        service: &RolloutService,
        core: &Core,
        voter: &Arc<Voter>,
        reports: &[Verified],
    ) -> Result<(), String> {
        let (node, namespaces) = (&service.node, core.local.view().namespaces());
        let all = Open::all(&namespaces);
        let ids: Vec<u64> = all.iter().map(|(_, open)| open.id()).collect();
        let now_ms = node.env.clock.unix_ms();
        self.turned = node.env.clock.now();
        if let Some(board) = service.board.lock().as_mut() {
            board.note_reports(&ids, reports, now_ms);
        }
        let age_max = if all.is_empty() && reports.is_empty() { REGISTRY_AGE_IDLE } else { REGISTRY_AGE_BUSY };
        let mut changes = Vec::new();
        if self.read.is_none_or(|read| self.turned.duration_since(read) > age_max) {
            let registry = registry::read(node, &core.local).await?;
            node.metrics.rollout_nodes.set(registry.len() as f64);
            changes = registry::removals(&registry, node.tls.revocations(), now_ms);
            self.read = Some(self.turned);
            if let Some(board) = service.board.lock().as_mut() {
                board.registry = registry;
            }
        }
        node.metrics.rollouts_open.set(all.len() as f64);
        let mut steps = Vec::new();
        if let Some(board) = service.board.lock().as_ref() {
            changes.extend(registry::additions(&board.registry, reports, now_ms));
            for (space, open) in &all {
                steps.extend(board.decide(*open, now_ms).map(|step| steer(node, voter, space, *open, step)));
            }
        }
        join_all(steps).await;
        self.write(node, voter, changes).await
    }

    /// Writes as many changes as fit into one entry; the others come up again.
    async fn write(&mut self, node: &Arc<Node>, voter: &Arc<Voter>, mut ops: Vec<Op>) -> Result<(), String> {
        if ops.is_empty() {
            return Ok(());
        }
        let mut bytes = 0;
        ops.truncate(BATCH_OPS_MAX);
        ops.retain(|op| {
            bytes += KEY_BYTES_MAX + if let Op::Put { value, .. } = op { value.len() } else { 0 };
            bytes <= BATCH_BYTES_MAX
        });
        (self.read, self.sequence) = (None, self.sequence + 1);
        let (client, sequence) = (self.client, self.sequence);
        let write = Write { client, sequence, answered_below: sequence, conditions: Vec::new(), ops };
        write_as(node, voter, node.tls.identity(), write).await.map(drop).map_err(|status| status.message().to_owned())
    }
}

async fn steer(node: &Arc<Node>, voter: &Arc<Voter>, space: &Namespace, open: Open<'_>, step: Step) {
    let (namespace, publish) = (&space.name, open.id());
    let command = NamespaceCommand {
        name: namespace.clone(),
        author: node.tls.identity().clone(),
        unix_ms: node.env.clock.unix_ms(),
        session: None,
        action: Action::Steer { publish, expected: open.publish.changed.index, step: step.clone() },
    };
    match (command_as(node, voter, command).await, step) {
        (Ok(_), Step::Abort(reason)) => {
            node.metrics.rollouts_undone.increment(1);
            tracing::warn!(%namespace, publish, %reason, "a rollout was undone");
        }
        (Ok(_), _) => tracing::info!(%namespace, publish, stage = open.rollout.begun.len(), "a stage has passed"),
        (Err(status), step) => {
            tracing::warn!(%namespace, publish, ?step, problem = status.message(), "a step of a rollout failed");
        }
    }
}

/// Evaluates the queries of open rollouts while this node leads; never returns.
pub async fn query_prometheus(service: &RolloutService) {
    loop {
        sleep(QUERY_PAUSE).await;
        let Some(core) = service.node.core().filter(|_| service.board.lock().is_some()) else { continue };
        let namespaces = core.local.view().namespaces();
        let queries: Vec<_> = Open::all(&namespaces).into_iter().map(|(_, open)| query(service, open)).collect();
        join_all(queries).await;
    }
}

async fn query(service: &RolloutService, open: Open<'_>) {
    let Check::Prometheus { query, node_label } = &open.rollout.plan.check else { return };
    let began_ms = service.node.env.clock.unix_ms();
    let samples = prometheus::query(&service.node, query, node_label).await;
    if let Some(board) = service.board.lock().as_mut() {
        board.note_samples(open, &samples, began_ms);
    }
}
