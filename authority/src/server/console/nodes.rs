//! The nodes of the store, with their upstreams and their lag.
//!
//! Flow: voters are asked for their status. Machines are described by their reports, and so are the relays on their
//! paths: a relay has the upstream that most of its machines name, and the median of their lags, as a machine may lie.
//! Invariant: only configured voters and the members that they name are dialed, however many pages are open at most
//! once in [`VOTER_STATUS_AGE_MAX`].

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use cinnabar_authority_api::records::MachineState;
use cinnabar_authority_api::{DataCenterId, MachineId};
use cinnabar_kv_api::proto::StatusResponse;
use cinnabar_kv_api::{Client, ClientConfig, Target, VOTER_ROLES};
use futures::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::app::App;
use crate::config::VOTERS_MAX;
use crate::limits::{NODES_PAGE, VOTER_STATUS_AGE_MAX, VOTER_STATUS_TIMEOUT};
use crate::machines::Machines;
use crate::records::record_index::RecordIndex;
use crate::server::Request;
use crate::server::answers::{Answer, Reply};
use crate::server::machines::machine_id;

/// One page of nodes. Voters and relays are on the first.
#[derive(Serialize, JsonSchema)]
pub struct NodePage {
    /// The newest log index that the authority knows.
    index: u64,
    nodes: Vec<NodeView>,
    /// `after` of the next page.
    next: Option<MachineId>,
}

/// A node of the store.
#[derive(Clone, Default, Serialize, JsonSchema)]
struct NodeView {
    name: String,
    /// `leader`, `voter`, `learner`, `removed`, `unassigned`, `replica` or `edge`.
    role: String,
    data_center: Option<DataCenterId>,
    /// Of a voter, as in `cinnabar status`. Of others: `ok`, `no-upstream`, `draining`, `silent` or `revoked`.
    health: String,
    /// The node that it copies from.
    fed_by: Option<String>,
    /// Committed entries that it knows of and has not applied.
    behind_entries: Option<u64>,
    /// Age of its newest checkpoint; of a machine, at its last report.
    behind_ms: Option<u64>,
}

/// The voters' last answers, and their time.
#[derive(Default)]
pub struct Voters(Mutex<Option<(Instant, Vec<NodeView>)>>);

/// `GET /v1/nodes`
pub async fn list(request: Request) -> Reply<NodePage> {
    let after = request.query.get("after").map(|text| machine_id(text, "")).transpose()?;
    let machines = request.api.machines()?.clone();
    let mut nodes = match request.api.app.get().filter(|_| after.is_none()) {
        Some(app) => request.api.voters.get(app).await,
        None => Vec::new(),
    };
    let page = request.api.uploads.blocking(move |uploads| {
        let record_index = uploads.publisher.record_index();
        if after.is_none() {
            let relays = relays(&machines, &nodes).into_iter();
            let record_index = record_index.read();
            let is_machine =
                |name: &str| name.parse().is_ok_and(|id: MachineId| record_index.machines().contains_key(&id));
            nodes.extend(relays.filter(|relay| !is_machine(&relay.name)));
        }
        let record_index = record_index.read();
        let later = record_index.machines().keys().filter(|id| after.as_ref().is_none_or(|after| *id > after));
        let ids: Vec<&MachineId> = later.take(NODES_PAGE).collect();
        nodes.extend(edges(&machines, &record_index, &ids));
        let next = ids.get(NODES_PAGE - 1).map(|id| (*id).clone());
        Ok(NodePage { index: record_index.index(), nodes, next })
    });
    Answer::ok(&page.await?)
}

impl Voters {
    async fn get(&self, app: &Arc<App>) -> Vec<NodeView> {
        let mut known = self.0.lock().await;
        match &*known {
            Some((at, voters)) if app.env.clock.now() < *at + VOTER_STATUS_AGE_MAX => voters.clone(),
            _ => {
                let voters = ask_voters(app).await;
                *known = Some((app.env.clock.now(), voters.clone()));
                voters
            }
        }
    }
}

/// Asks the configured voters, and then the other members that they name.
async fn ask_voters(app: &App) -> Vec<NodeView> {
    let mut answers = statuses(app, app.conf.voters.clone()).await;
    let newest = answers.iter().max_by_key(|status| status.applied_index);
    let members: Vec<_> = newest.iter().flat_map(|status| &status.members).take(VOTERS_MAX).cloned().collect();
    let has_answered = |answers: &[StatusResponse], name: &str| answers.iter().any(|status| status.node == name);
    let others =
        members.iter().filter(|one| !has_answered(&answers, &one.name) && !app.conf.voters.contains(&one.address));
    let others = others.map(|member| member.address.clone()).collect();
    answers.extend(statuses(app, others).await);
    let silent = |name: &String| NodeView {
        name: name.clone(),
        role: "voter".to_owned(),
        health: "silent".to_owned(),
        ..NodeView::default()
    };
    if answers.is_empty() {
        return app.conf.voters.iter().map(silent).collect();
    }
    let mut nodes: BTreeMap<String, NodeView> =
        members.iter().map(|one| (one.name.clone(), silent(&one.name))).collect();
    for status in answers {
        let node = NodeView {
            name: status.node,
            role: status.role,
            data_center: None,
            health: status.health,
            fed_by: Some(status.fed_by).filter(|name| !name.is_empty()),
            behind_entries: Some(status.committed_index.saturating_sub(status.applied_index)),
            behind_ms: age(status.behind_ms),
        };
        nodes.insert(node.name.clone(), node);
    }
    nodes.into_values().collect()
}

/// The status of those voters that answer in time.
async fn statuses(app: &App, addresses: Vec<String>) -> Vec<StatusResponse> {
    let status = |address| async move {
        let target = Target::Tcp { addresses: vec![address], tls: app.tls.clone(), roles: VOTER_ROLES };
        let config = ClientConfig { target, env: app.env.clone(), deadline: VOTER_STATUS_TIMEOUT };
        Client::new(config).ok()?.status().await.ok()
    };
    join_all(addresses.into_iter().map(status)).await.into_iter().flatten().collect()
}

/// The age of a checkpoint; none before the first one.
fn age(behind_ms: u64) -> Option<u64> {
    (behind_ms != u64::MAX).then_some(behind_ms)
}

/// The nodes on the paths of machines, except voters; those that most machines name come first.
fn relays(machines: &Machines, voters: &[NodeView]) -> Vec<NodeView> {
    let reports = machines.reports().recent();
    let mut claims: BTreeMap<&str, Vec<(&str, u64)>> = BTreeMap::new();
    for path in reports.values().filter_map(|report| report.replication.as_ref()) {
        // The first name is a voter's. A machine counts once for a relay, however often it names it.
        let parents: BTreeMap<&str, &str> =
            path.upstream_path.windows(2).map(|pair| (pair[1].as_str(), pair[0].as_str())).collect();
        for (name, parent) in parents {
            claims.entry(name).or_default().push((parent, path.behind_ms));
        }
    }
    let mut claims: Vec<_> =
        claims.into_iter().filter(|(name, _)| voters.iter().all(|voter| voter.name != *name)).collect();
    claims.sort_by_key(|(_, claims)| Reverse(claims.len()));
    claims.into_iter().take(NODES_PAGE).map(|(name, claims)| relay(name, claims)).collect()
}

/// A relay, from the upstream and the lag that each of its machines reports; there is at least one.
fn relay(name: &str, mut claims: Vec<(&str, u64)>) -> NodeView {
    claims.sort_unstable();
    let most = claims.chunk_by(|one, next| one.0 == next.0).max_by_key(|same| same.len());
    let fed_by = most.map(|same| same[0].0.to_owned());
    claims.sort_unstable_by_key(|(_, behind_ms)| *behind_ms);
    NodeView {
        name: name.to_owned(),
        role: "replica".to_owned(),
        health: "ok".to_owned(),
        fed_by,
        behind_ms: age(claims[(claims.len() - 1) / 2].1),
        ..NodeView::default()
    }
}

/// These machines of the record index.
fn edges(machines: &Machines, record_index: &RecordIndex, ids: &[&MachineId]) -> Vec<NodeView> {
    let silent = machines.reports().silent_machines(ids.iter().copied());
    let edge = |id: &&MachineId| {
        let (machine, reported) = (&record_index.machines()[*id], machines.reports().of(id));
        let replication = reported.as_ref().and_then(|reported| reported.report.replication.as_ref());
        let health = match replication {
            _ if record_index.revoked().contains_key(*id) => "revoked",
            _ if silent.contains(*id) => "silent",
            Some(replication) if replication.upstream_path.is_empty() => "no-upstream",
            _ if machine.state == MachineState::Draining => "draining",
            _ => "ok",
        };
        let lag = replication.filter(|_| !["revoked", "silent"].contains(&health));
        NodeView {
            name: id.to_string(),
            role: "edge".to_owned(),
            data_center: Some(machine.data_center.clone()),
            health: health.to_owned(),
            fed_by: replication.and_then(|replication| replication.upstream_path.last()).map(ToString::to_string),
            behind_entries: lag.map(|lag| lag.behind_entries),
            behind_ms: lag.and_then(|lag| age(lag.behind_ms)),
        }
    };
    ids.iter().map(edge).collect()
}
