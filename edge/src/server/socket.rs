//! Connections to the Unix socket: their limits, and their protocol.
//!
//! Flow: each accepted connection waits for its first byte in its own task. That byte chooses between the plain
//! protocol and gRPC.
//! Invariant: no user can use up the connections of another. Every user who can reach the socket's directory may
//! connect, so connections are counted for each user. Those of users that the configuration does not list are also
//! counted together. Above a limit, the newest connection is closed.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use cinnabar_edge_api::Rejection;
use cinnabar_edge_api::plain::PREFACE;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_runtime::accept::next_connection;
use cinnabar_runtime::env::BoxIo;
use cinnabar_runtime::local::{LocalListener, LocalPeer};
use cinnabar_runtime::telemetry::Counted;
use cinnabar_runtime::{Admission, Permit, Shutdown};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::timeout;
use tonic::transport::server::Connected;

use super::plain::{Plain, close};
use crate::limits::{
    LISTED_CONNECTIONS_PER_USER_DEFAULT, LOCAL_CONNECTIONS_MAX, LOCAL_CONNECTIONS_PER_USER_MAX, LOCAL_REQUEST_WAIT_MAX,
    REFUSED_CONNECTIONS_MAX, REFUSED_CONNECTIONS_PER_USER_MAX,
};
use crate::metrics;

/// The Unix socket, with its users.
pub struct Socket {
    /// The listener.
    pub listener: LocalListener,
    /// Users whose share of the connections nobody else can use.
    pub listed: Vec<u32>,
    /// That share.
    pub connections_per_user_max: u32,
    /// Without it, only gRPC is served.
    pub plain: Option<Plain>,
}

impl Socket {
    /// A socket for gRPC only, with the default limit.
    pub fn grpc(listener: LocalListener, listed: Vec<u32>) -> Self {
        Self { listener, listed, connections_per_user_max: LISTED_CONNECTIONS_PER_USER_DEFAULT, plain: None }
    }

    /// Accepts connections for ever. Those of gRPC go to `grpc`; their permits bound its queue.
    pub(super) async fn accept(self, grpc: UnboundedSender<Connection>, shutdown: &Shutdown) {
        let open = Open::new(self.listed, self.connections_per_user_max as usize);
        loop {
            let (mut accepted, peer) = next_connection("local", || self.listener.accept_undecided()).await;
            let is_listed = open.listed.contains(&peer.user);
            let Some((_permit, refusal)) = open.admit(peer.user) else { continue };
            let _counted = metrics::local_connection(is_listed);
            let (plain, grpc, stop) = (self.plain.clone(), grpc.clone(), shutdown.clone());
            shutdown.spawn(async move {
                let first = stop.run_or_stop(timeout(LOCAL_REQUEST_WAIT_MAX, accepted.read_byte())).await;
                let Some(Ok(Ok(first))) = first else { return };
                let plain = plain.filter(|_| first == PREFACE[0]);
                let stream = if plain.is_some() { accepted.into_quiet_stream() } else { Ok(accepted.into_stream()) };
                let Ok(stream) = stream else { return };
                let connection = Connection { stream, first: Some(first), peer, _permit, _counted };
                match (plain, refusal) {
                    (Some(plain), None) => plain.serve(connection, peer.user, is_listed, &stop).await,
                    (Some(_), Some(refusal)) => close(connection, Vec::new(), refusal).await,
                    // An error means that the server has stopped.
                    (None, None) => drop(grpc.send(connection)),
                    (None, Some(_)) => {}
                }
            });
        }
    }
}

/// Open connections by user.
struct Open {
    listed: Vec<u32>,
    of_listed: Admission<u32>,
    of_others: Admission<u32>,
    refused: Admission<u32>,
}

impl Open {
    fn new(listed: Vec<u32>, per_user_max: usize) -> Self {
        Self {
            listed,
            of_listed: Admission::new(usize::MAX, per_user_max),
            of_others: Admission::new(LOCAL_CONNECTIONS_MAX, LOCAL_CONNECTIONS_PER_USER_MAX),
            refused: Admission::new(REFUSED_CONNECTIONS_MAX, REFUSED_CONNECTIONS_PER_USER_MAX),
        }
    }

    /// A permit for one more connection. With a rejection, it is only for sending that; none if even this has no room.
    fn admit(&self, user: u32) -> Option<(Permit<u32>, Option<Rejection>)> {
        let is_listed = self.listed.contains(&user);
        let (admission, fix) = if is_listed {
            (&self.of_listed, "raise local.connections_per_user_max")
        } else {
            (&self.of_others, "list the user under [local]")
        };
        if let Ok(permit) = admission.try_admit(user) {
            return Some((permit, None));
        }
        // At debug level: a refused caller can connect again as often as it likes.
        tracing::debug!(user, "refused a local connection");
        metrics::local_connections_refused(is_listed).increment(1);
        let problem = format!("too many connections for user {user}: {fix} in the edge node's configuration");
        Some((self.refused.try_admit(user).ok()?, Some(Rejection::new(RejectionCode::Overloaded, problem))))
    }
}

/// A connection of one user of this machine. Dropping it makes room for another.
pub(super) struct Connection {
    stream: BoxIo,
    /// The byte that chose the protocol, until it is read again.
    first: Option<u8>,
    peer: LocalPeer,
    _permit: Permit<u32>,
    _counted: Counted,
}

impl Connected for Connection {
    type ConnectInfo = LocalPeer;

    fn connect_info(&self) -> LocalPeer {
        self.peer
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Some(first) = self.first.take_if(|_| buffer.remaining() > 0) else {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        };
        buffer.put_slice(&[first]);
        Poll::Ready(Ok(()))
    }
}

cinnabar_runtime::forward_async_write!(Connection, stream);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_listed_user_has_a_share_that_nobody_else_can_take() {
        let open = Open::new(vec![33, 34], 2);
        let served = |user: u32| open.admit(user).filter(|(_, refusal)| refusal.is_none());
        let users = (0..).map(|n| 1000 + n / u32::try_from(LOCAL_CONNECTIONS_PER_USER_MAX).unwrap());
        let others: Vec<_> = users.map_while(served).collect();
        assert_eq!(others.len(), LOCAL_CONNECTIONS_MAX);
        let mut greedy: Vec<_> = std::iter::from_fn(|| open.admit(33)).collect();
        assert_eq!(greedy.iter().filter(|(_, refusal)| refusal.is_none()).count(), 2);
        assert_eq!(greedy.len(), 2 + REFUSED_CONNECTIONS_PER_USER_MAX);
        assert!(served(34).is_some());
        drop(greedy.remove(0));
        assert!(served(33).is_some());
    }
}
