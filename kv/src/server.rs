//! The servers of a node: each decodes requests, calls, and converts errors. One table decides which role may make
//! which call.

pub mod access;
mod authority_filter;
mod cluster;
mod dispatch;
mod hints;
pub mod http;
mod kv;
mod leader;
mod namespaces;
mod raft;
mod replication;
pub mod resp;
mod restore;
mod revoke;
mod rollouts;
mod socket;
mod standard;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use cinnabar_kv_api::limits::MESSAGE_BYTES_MAX;
use cinnabar_kv_api::proto::cluster_server::ClusterServer;
use cinnabar_kv_api::proto::kv_server::KvServer;
use cinnabar_kv_api::proto::namespaces_server::NamespacesServer;
use cinnabar_kv_api::proto::replication_server::ReplicationServer;
use cinnabar_kv_api::proto::rollouts_server::RolloutsServer;
use cinnabar_kv_api::proto::writes_server::WritesServer;
use cinnabar_runtime::env::BoxListener;
use cinnabar_runtime::grpc::{self, AccessLayer};
use cinnabar_runtime::local::{LocalListener, LocalPeer, Slots};
use cinnabar_runtime::{Acceptor, AcceptorLimits, Health, Shutdown};
use tonic::Status;

use crate::gate::Refusal;
use crate::limits::{RAFT_MESSAGE_BYTES_MAX, READ_REQUEST_BYTES_MAX};
use crate::local::ReadError;
use crate::metrics::Metrics;
use crate::namespaces::{Denied, NotKept, ViewError};
use crate::node::Node;
use crate::raft::RaftProblem;
use crate::raft::proto::raft_server::RaftServer;
use crate::{handover, repair, revocations};
use access::ACCESS;
use dispatch::DispatchLayer;
pub use kv::behind_ms;
use namespaces::NamespacesService;
use replication::ReplicationService;

/// Counts the calls that the access table refuses.
fn refuse(metrics: Metrics) -> impl Fn(&'static str, String) -> Status + Clone {
    move |role, message| {
        metrics.denied(role);
        Status::permission_denied(message)
    }
}

macro_rules! bounded {
    ($server:expr, $bytes:expr) => {
        $server.max_decoding_message_size($bytes).max_encoding_message_size($bytes)
    };
}

/// Serves all of gRPC and HTTP over mutual TLS, until shutdown.
///
/// # Errors
/// Errors of the transport.
pub async fn serve_tcp(
    node: Arc<Node>,
    listener: BoxListener,
    health: Health,
    shutdown: Shutdown,
) -> Result<(), tonic::transport::Error> {
    let mut seen = None;
    revocations::look(&node, &mut seen).await;
    shutdown.spawn(revocations::follow(node.clone(), seen));
    let upkeep = futures::future::join3(
        repair::run(node.clone()),
        handover::run(node.clone()),
        namespaces::maintain(node.clone()),
    );
    let stop = shutdown.clone();
    shutdown.spawn(async move { stop.run_or_stop(upkeep).await });
    let rollouts = RolloutsServer::from_arc(rollouts::RolloutService::start(node.clone()));
    let incoming = Acceptor::with_http1(listener, node.tls.clone(), AcceptorLimits::default());
    let kv = Arc::new(kv::KvService::new(node.clone()));
    let spaces = Arc::new(NamespacesService::new(node.clone()));
    let api = http::router(kv.clone(), spaces.clone());
    grpc::server()
        .accept_http1(true)
        .layer(DispatchLayer::new(&node, api, standard::routes(health, shutdown.clone())))
        .layer(AccessLayer::new(ACCESS, refuse(node.metrics.clone())))
        .add_service(bounded!(WritesServer::new(writes::WritesService::new(kv.clone())), MESSAGE_BYTES_MAX))
        .add_service(bounded!(KvServer::from_arc(kv), MESSAGE_BYTES_MAX))
        .add_service(bounded!(NamespacesServer::from_arc(spaces), MESSAGE_BYTES_MAX))
        .add_service(bounded!(ReplicationServer::new(ReplicationService::new(node.clone())), MESSAGE_BYTES_MAX))
        .add_service(bounded!(ClusterServer::new(cluster::ClusterService { node: node.clone() }), MESSAGE_BYTES_MAX))
        .add_service(rollouts.max_decoding_message_size(rollouts::REQUEST_BYTES_MAX))
        .add_service(bounded!(RaftServer::new(raft::RaftService::new(node)), RAFT_MESSAGE_BYTES_MAX))
        .serve_with_incoming_shutdown(incoming, async move { shutdown.wait().await })
        .await
}

/// Serves reads over gRPC and HTTP on a Unix socket, until shutdown.
///
/// # Errors
/// Errors of the transport.
pub async fn serve_unix(
    node: Arc<Node>,
    listener: LocalListener,
    slots: Slots,
    health: Health,
    shutdown: Shutdown,
) -> Result<(), tonic::transport::Error> {
    let incoming = socket::connections(listener, slots);
    let kv = Arc::new(kv::KvService::new(node.clone()));
    let spaces = Arc::new(NamespacesService::new(node.clone()));
    let api = http::router(kv.clone(), spaces.clone());
    grpc::server()
        .accept_http1(true)
        .layer(DispatchLayer::new(&node, api, standard::routes(health, shutdown.clone())))
        .layer(AccessLayer::new(ACCESS, refuse(node.metrics.clone())))
        .add_service(
            NamespacesServer::from_arc(spaces)
                .max_decoding_message_size(READ_REQUEST_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
        )
        .add_service(
            KvServer::from_arc(kv)
                .max_decoding_message_size(READ_REQUEST_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
        )
        .serve_with_incoming_shutdown(incoming, async move { shutdown.wait().await })
        .await
}

/// Serves RESP until shutdown. Its link counts as up while the data is at most `fresh_within_ms` old.
pub async fn serve_resp(node: Arc<Node>, listeners: resp::Listeners, fresh_within_ms: u64, shutdown: Shutdown) {
    let Some(core) = wait_for_core(&node, &shutdown).await else { return };
    let behind_ms = {
        let (node, local) = (node.clone(), core.local.clone());
        Arc::new(move || behind_ms(&node, &local))
    };
    let (local, clock) = (core.local.clone(), node.env.clock.clone());
    let source = resp::LocalSource { local, peer: LocalPeer::own(), clock, behind_ms, fresh_within_ms };
    resp::serve(listeners, source, node.metrics.clone(), shutdown).await;
}

/// Waits for the node's core: a voter without an id has nothing to serve yet.
async fn wait_for_core(node: &Arc<Node>, shutdown: &Shutdown) -> Option<Arc<crate::node::Core>> {
    while !shutdown.is_triggered() {
        if let Some(core) = node.core() {
            return Some(core.clone());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    None
}

/// Status of a voter without a node id.
fn unassigned() -> Status {
    Status::unavailable("this voter belongs to no cluster yet: `cinnabar cluster init` or `cluster add-voter`")
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Self {
        let message = error.to_string();
        match error {
            ReadError::NoState | ReadError::Wrong => Self::unavailable(message),
            ReadError::NotKept(error) => error.into(),
            ReadError::Key(_) => Self::invalid_argument(message),
            ReadError::Behind { .. } => Self::deadline_exceeded(message),
            ReadError::Store(_) => Self::data_loss(message),
        }
    }
}

impl From<ViewError> for Status {
    fn from(error: ViewError) -> Self {
        match error {
            ViewError::Gone { .. } | ViewError::Behind { .. } => Self::out_of_range(error.to_string()),
            ViewError::NotKept(error) => error.into(),
            ViewError::Miss(_) => Self::unavailable(error.to_string()),
            ViewError::Scan(error) => error.into(),
            ViewError::Store(error) => ReadError::from(error).into(),
        }
    }
}

impl From<NotKept> for Status {
    fn from(error: NotKept) -> Self {
        Self::failed_precondition(error.to_string())
    }
}

impl From<Denied> for Status {
    fn from(denied: Denied) -> Self {
        Self::permission_denied(denied.to_string())
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Raft(problem) => problem.into(),
            Refusal::Gate(status) => status,
        }
    }
}

impl From<RaftProblem> for Status {
    fn from(problem: RaftProblem) -> Self {
        let message = problem.to_string();
        match problem {
            RaftProblem::NotLeader(_) => Self::unavailable(message),
            RaftProblem::NoQuorum(_) => Self::deadline_exceeded(message),
            RaftProblem::NotMember(_) => Self::permission_denied(message),
            RaftProblem::Membership(_) => Self::failed_precondition(message),
            RaftProblem::DiskFull(_) | RaftProblem::SlowDisk(_) => Self::resource_exhausted(message),
            RaftProblem::Fatal(_) => Self::internal(message),
        }
    }
}
