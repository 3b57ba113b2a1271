//! Connections of peers. If their maximum number is reached, a new one closes the one that has requested no signature
//! for the longest time.
//!
//! Flow: [`connections`] gives every accepted connection a [`PeerPermit`]; the signer renews it with each request that
//! comes over the connection. Probes do not renew it, because every node probes its peers all the time.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use cinnabar_runtime::admission::{Admission, Permit};
use cinnabar_runtime::{Acceptor, PeerInfo, TlsIo};
use futures::{Stream, StreamExt};
use metrics::Counter;
use tokio::io::{AsyncRead, ReadBuf};
use tonic::transport::server::Connected;
use tonic::{Request, Status};

/// A connection's permit; it is in the extensions of its requests.
pub type PeerPermit = Arc<Permit<()>>;

/// Data about a connection.
#[derive(Debug, Clone)]
pub struct Peer {
    info: PeerInfo,
    permit: PeerPermit,
}

/// Copies the data about a request's connection to where services look for it.
///
/// # Errors
/// Never.
pub fn spread(mut request: Request<()>) -> Result<Request<()>, Status> {
    if let Some(Peer { info, permit }) = request.extensions_mut().remove::<Peer>() {
        request.extensions_mut().insert(info);
        request.extensions_mut().insert(permit);
    }
    Ok(request)
}

/// The accepted connections, at most `connections_max` at once. `closed` counts those that newer ones replaced.
pub fn connections(
    accepted: Acceptor,
    connections_max: usize,
    closed: Counter,
) -> impl Stream<Item = io::Result<PeerConnection>> {
    let admission = Admission::new(connections_max, connections_max);
    accepted
        .map(move |accepted| accepted.map(|io| PeerConnection::new(io, Arc::new(admission.admit(())), closed.clone())))
}

/// A connection that fails as soon as a newer one has replaced it.
#[derive(derive_more::Debug)]
#[debug("PeerConnection {{ io: {io:?}, .. }}")]
pub struct PeerConnection {
    io: TlsIo,
    permit: PeerPermit,
    taken: Pin<Box<dyn Future<Output = ()> + Send>>,
    is_taken: bool,
    closed: Counter,
}

impl PeerConnection {
    fn new(io: TlsIo, permit: PeerPermit, closed: Counter) -> Self {
        let held = permit.clone();
        Self { io, permit, taken: Box::pin(async move { held.revoked().await }), is_taken: false, closed }
    }
}

impl Connected for PeerConnection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        Peer { info: self.io.connect_info(), permit: self.permit.clone() }
    }
}

impl AsyncRead for PeerConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // The server always reads, so this wakes its task.
        if !self.is_taken && self.taken.as_mut().poll(cx).is_ready() {
            self.is_taken = true;
            self.closed.increment(1);
        }
        if self.is_taken {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, "evicted by a newer connection")));
        }
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

cinnabar_runtime::forward_async_write!(PeerConnection, io);
