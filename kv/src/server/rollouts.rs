//! The service `Rollouts`, and the tasks of a node that belong to it.

mod controller;

use std::sync::Arc;
use std::time::Duration;

use cinnabar_kv_api::namespace::{Action, NamespaceCommand, Rejection, Step};
use cinnabar_kv_api::proto::rollouts_client::RolloutsClient;
use cinnabar_kv_api::proto::rollouts_server::Rollouts;
use cinnabar_kv_api::proto::{self, steer_request};
use cinnabar_kv_api::{Op, limits};
use cinnabar_runtime::{NodeName, Role};
use parking_lot::Mutex;
use prost::Message;
use tonic::{Request, Response, Status};

use super::access::caller;
use super::leader::{command_as, leader_channel};
use super::{revoke, unassigned};
use crate::budget::Budget;
use crate::local::ReadError;
use crate::node::{Core, Node};
use crate::raft::Voter;
use crate::relays;
use crate::rollout::board::{Board, StageHealth};
use crate::rollout::report::{Inbox, Report};
use crate::rollout::{Open, checker, registry};
use crate::state::namespace::{End, Publish};

/// Bytes of a request.
pub const REQUEST_BYTES_MAX: usize = 1024 * 1024;
/// Reports in one request.
const REPORTS_MAX: usize = 1024;
/// Nodes of a stage that a status describes.
const PROBLEMS_MAX: usize = 20;
/// Longest wait until this voter has the publish that a request names.
const APPLIED_WAIT: Duration = Duration::from_millis(limits::AT_LEAST_WAIT_MS_DEFAULT as u64);

/// The service, and the data that it shares with its tasks.
pub struct RolloutService {
    node: Arc<Node>,
    inbox: Inbox,
    /// Bytes of the reports that are being verified.
    verifying: Budget,
    /// Set while this node leads, once a namespace exists or a report has arrived.
    board: Mutex<Option<Board>>,
}

impl RolloutService {
    /// Creates the service, and runs its tasks until the node's shutdown.
    pub fn start(node: Arc<Node>) -> Arc<Self> {
        let verifying = Budget::new(64 * REQUEST_BYTES_MAX, 2 * REQUEST_BYTES_MAX);
        let service = Arc::new(Self { node, inbox: Inbox::default(), verifying, board: Mutex::default() });
        let shared = service.clone();
        service.node.shutdown.spawn(async move {
            let tasks = futures::future::join3(
                checker::run(&shared.node, &shared.inbox),
                controller::run(&shared),
                controller::query_prometheus(&shared),
            );
            shared.node.shutdown.run_or_stop(tasks).await;
        });
        service
    }

    fn voter(&self) -> Result<(&Arc<Core>, &Arc<Voter>), Status> {
        let core = self.node.core().ok_or_else(unassigned)?;
        Ok((core, core.voter.as_ref().ok_or_else(|| Status::unavailable("this node is a replica: ask a voter"))?))
    }

    fn describe(&self, name: &NodeName, publish: &Publish) -> Result<proto::RolloutStatus, Status> {
        let (state, reason) = match (&publish.end, &publish.rollout) {
            (Some(End::Committed), _) => ("committed", ""),
            (Some(End::Aborted(reason)), _) => ("aborted", reason.as_str()),
            (None, Some(rollout)) => (if rollout.is_paused { "paused" } else { "rolling-out" }, ""),
            (None, None) => ("loading", ""),
        };
        let mut status = proto::RolloutStatus {
            id: publish.began.index,
            state: state.to_owned(),
            index: publish.changed.index,
            reason: reason.to_owned(),
            ..proto::RolloutStatus::default()
        };
        let Some(rollout) = &publish.rollout else { return Ok(status) };
        let mut health = vec![StageHealth::default(); rollout.plan.stages.len()];
        if let Some(open) = Open::of(name, publish) {
            let now_ms = self.node.env.clock.unix_ms();
            let assessed = self.board.lock().as_ref().map(|board| board.assess(open, now_ms));
            health = assessed.ok_or_else(|| Status::unavailable("the leader has not read the registry yet"))?;
            status.left_ms = open.baked_ms().saturating_sub(now_ms);
        }
        for (number, (stage, health)) in (1_usize..).zip(rollout.plan.stages.iter().zip(health)) {
            let state = match &publish.end {
                Some(End::Committed) => "done",
                _ if number > rollout.begun.len() => "pending",
                Some(End::Aborted(_)) => "undone",
                None if number == rollout.begun.len() => "baking",
                None => "done",
            };
            let problems = health.unhealthy.iter().chain(&health.silent).chain(&health.waiting);
            status.stages.push(proto::RolloutStage {
                name: stage.name.clone(),
                state: state.to_owned(),
                bake_ms: stage.bake_ms,
                nodes: health.nodes as u64,
                healthy: health.healthy as u64,
                unhealthy: health.unhealthy.len() as u64,
                silent: health.silent.len() as u64,
                problems: problems.take(PROBLEMS_MAX).cloned().collect(),
            });
        }
        Ok(status)
    }
}

fn namespace(name: &str) -> Result<NodeName, Status> {
    name.parse().map_err(|error| Status::invalid_argument(format!("namespace: {error}")))
}

#[tonic::async_trait]
impl Rollouts for RolloutService {
    async fn status(
        &self,
        request: Request<proto::RolloutStatusRequest>,
    ) -> Result<Response<proto::RolloutStatus>, Status> {
        let (caller, request) = (caller(&request)?.clone(), request.into_inner());
        let (name, (core, voter)) = (namespace(&request.namespace)?, self.voter()?);
        core.local.wait_for(request.id, APPLIED_WAIT).await?;
        let view = core.local.view();
        let space = view.namespaces().named(&name).cloned().ok_or_else(|| Rejection::Missing.status(&name))?;
        // A voter has checked the caller whose request it forwards.
        if caller.role != Role::Voter && !space.is_writer(&caller) {
            return Err(Rejection::Denied.status(&name));
        }
        if !voter.leads() {
            if caller.role == Role::Voter {
                return Err(Status::unavailable("leadership is changing; try again"));
            }
            let mut leader = RolloutsClient::new(leader_channel(&self.node, voter)?);
            return leader.status(request).await;
        }
        let id = match (request.id, &space.status.open) {
            (0, Some(open)) => open.began.index,
            (0, None) => space.status.last_rollout,
            (id, _) => id,
        };
        let publish = view.publish(&space, id).map_err(ReadError::from)?.ok_or_else(|| {
            Status::not_found(format!("namespace {name} has no open publish, and no such rollout in its history"))
        })?;
        self.describe(&name, &publish).map(Response::new)
    }

    async fn steer(&self, request: Request<proto::SteerRequest>) -> Result<Response<proto::SteerResponse>, Status> {
        let (author, request) = (caller(&request)?.clone(), request.into_inner());
        let (name, (_, voter)) = (namespace(&request.namespace)?, self.voter()?);
        let step = match request.step() {
            steer_request::Step::Unspecified => return Err(Status::invalid_argument("step: is missing or unknown")),
            steer_request::Step::Pause => Step::Pause,
            steer_request::Step::Resume => Step::Resume,
            steer_request::Step::Promote => Step::Advance,
            steer_request::Step::Commit => Step::Finish,
            steer_request::Step::Abort => {
                let colon = if request.reason.is_empty() { "" } else { ": " };
                Step::Abort(format!("aborted by {}/{}{colon}{}", author.role, author.name, request.reason))
            }
        };
        let action = Action::Steer { publish: request.id, expected: request.expected_index, step };
        let command = NamespaceCommand { name, author, unix_ms: self.node.env.clock.unix_ms(), session: None, action };
        command_as(&self.node, voter, command).await?;
        Ok(Response::new(proto::SteerResponse {}))
    }

    async fn forget(
        &self,
        request: Request<proto::ForgetNodeRequest>,
    ) -> Result<Response<proto::ForgetNodeResponse>, Status> {
        let (caller, request) = (caller(&request)?.clone(), request.into_inner());
        let subject = registry::identity(&self.node, &request.node)
            .ok_or_else(|| Status::invalid_argument("node: expected ROLE/NAME, such as edge/fra-1"))?;
        let (key, (core, voter)) = (registry::key(&subject), self.voter()?);
        if core.local.get(key.as_bytes())?.record.is_none() {
            let (node, prefix) = (request.node, registry::PREFIX);
            return Err(Status::not_found(format!("{node} is not registered: see `cinnabar kv list {prefix}`")));
        }
        let relay = relays::key(&subject);
        if core.local.get(relay.as_bytes())?.record.is_some() {
            revoke::write(&self.node, core, voter, &caller, Vec::new(), Op::Delete { key: relay }).await?;
        }
        let index = revoke::write(&self.node, core, voter, &caller, Vec::new(), Op::Delete { key }).await?;
        tracing::info!(%subject, %caller, "a node was removed from the registry of rollouts");
        Ok(Response::new(proto::ForgetNodeResponse { index }))
    }

    async fn report(&self, request: Request<proto::ReportRequest>) -> Result<Response<proto::ReportResponse>, Status> {
        let (caller, request) = (caller(&request)?.clone(), request.into_inner());
        let store_id = self.node.core().and_then(|core| core.local.point().store_id()).ok_or_else(unassigned)?;
        if request.reports.len() > REPORTS_MAX {
            return Err(Status::invalid_argument(format!("reports: at most {REPORTS_MAX} are allowed")));
        }
        let busy = |full| Status::resource_exhausted(format!("server busy: reports in progress, {full}"));
        let _hold = self.verifying.try_hold(&caller, request.encoded_len()).map_err(busy)?;
        for signed in request.reports {
            // An honest relay may not know of a revocation yet, so the other reports still count.
            match Report::verify(signed, store_id, &self.node.tls) {
                Some(verified) => self.inbox.put(verified),
                None => self.node.metrics.reports_refused.increment(1),
            }
            tokio::task::yield_now().await;
        }
        Ok(Response::new(proto::ReportResponse {}))
    }
}
