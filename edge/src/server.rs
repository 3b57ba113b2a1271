//! The servers of an edge node. They contain little logic; one table decides who may make which call.

pub mod access;
pub mod agent;
pub mod answers;
pub mod catalog;
pub mod connections;
pub mod local;
pub mod plain;
pub mod rates;
pub mod sign;
pub mod socket;
pub mod tickets;

use std::sync::Arc;

use cinnabar_edge_api::Rejection;
use cinnabar_edge_api::limits::MESSAGE_BYTES_MAX;
use cinnabar_edge_api::proto::peer_server::PeerServer;
use cinnabar_edge_api::proto::signer_server::SignerServer;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_runtime::env::BoxListener;
use cinnabar_runtime::grpc::{self, AccessLayer};
use cinnabar_runtime::{Acceptor, AcceptorLimits, Shutdown, Tls};
use futures::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use tonic::service::{InterceptorLayer, Routes};

use crate::limits::{PEER_CONNECTIONS_ENDING_MAX, PEER_CONNECTIONS_MAX};
use crate::signer::SignMetrics;
use access::ACCESS;
use connections::{connections, spread};
use sign::SignService;
use socket::Socket;

/// Counts the calls that the access table refuses.
fn refuse(metrics: SignMetrics) -> impl Fn(&'static str, String) -> Status + Clone {
    move |role, message| {
        metrics.denied(role);
        Rejection::new(RejectionCode::NotPermitted, message).into()
    }
}

/// The signer, as one of the services of a listener.
pub fn signer(service: Arc<SignService>) -> SignerServer<SignService> {
    SignerServer::from_arc(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// Limits of the port for peers.
pub fn peer_limits() -> AcceptorLimits {
    let mut limits = AcceptorLimits::default();
    limits.connections.others_max = PEER_CONNECTIONS_MAX + PEER_CONNECTIONS_ENDING_MAX;
    limits
}

/// Serves signatures and probes to peers over mutual TLS, until the shutdown. A connection above `connections_max`
/// closes the one that has requested no signature for the longest time. `routes` has further services.
///
/// # Errors
/// An error of the transport.
pub async fn serve_peers(
    routes: Routes,
    service: Arc<SignService>,
    tls: Arc<Tls>,
    listener: BoxListener,
    connections_max: usize,
    metrics: SignMetrics,
    shutdown: Shutdown,
) -> Result<(), tonic::transport::Error> {
    let incoming = connections(Acceptor::new(listener, tls, peer_limits()), connections_max, metrics.closed.clone());
    let probes = PeerServer::from_arc(service.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    grpc::server()
        .layer(InterceptorLayer::new(spread))
        .layer(AccessLayer::new(ACCESS, refuse(metrics)))
        .add_routes(routes)
        .add_service(signer(service))
        .add_service(probes)
        .serve_with_incoming_shutdown(incoming, async move { shutdown.wait().await })
        .await
}

/// Serves this machine's services on a Unix socket, until the shutdown. `routes` starts with [`signer`]; the caller
/// adds the agent's calls.
///
/// # Errors
/// An error of the transport.
pub async fn serve_local(
    routes: Routes,
    socket: Socket,
    metrics: SignMetrics,
    shutdown: Shutdown,
) -> Result<(), tonic::transport::Error> {
    let (accepted, incoming) = tokio::sync::mpsc::unbounded_channel();
    let incoming = UnboundedReceiverStream::new(incoming).map(Ok::<_, std::io::Error>);
    let stop = shutdown.clone();
    let serving = grpc::server()
        .layer(AccessLayer::new(ACCESS, refuse(metrics)))
        .add_routes(routes)
        .serve_with_incoming_shutdown(incoming, async move { stop.wait().await });
    tokio::join!(serving, shutdown.run_or_stop(socket.accept(accepted, &shutdown))).0
}
