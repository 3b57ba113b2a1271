//! Connections to the Unix socket for gRPC and HTTP.
//!
//! Invariant: every connection has a slot, and its reads and writes fail once the slot is evicted.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use cinnabar_runtime::accept::next_connection;
use cinnabar_runtime::env::BoxIo;
use cinnabar_runtime::local::{LocalListener, LocalPeer, Slot, Slots};
use futures::Stream;
use futures::future::{BoxFuture, Fuse, FusedFuture, FutureExt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

use super::authority_filter::AuthorityFilter;

/// The user and the slot of a connection; in the extensions of each of its requests.
#[derive(Clone)]
pub struct LocalClient {
    pub peer: LocalPeer,
    pub slot: Arc<Slot>,
}

/// An admitted connection.
pub struct Connection {
    stream: BoxIo,
    client: LocalClient,
    evicted: Fuse<BoxFuture<'static, ()>>,
    filter: AuthorityFilter,
}

/// The admitted connections. Never ends and never yields an error.
pub fn connections(listener: LocalListener, slots: Slots) -> impl Stream<Item = io::Result<Connection>> {
    futures::stream::unfold((listener, slots), |(listener, slots)| async move {
        loop {
            let (stream, peer) = next_connection("local", || listener.accept()).await;
            let Ok(slot) = slots.admit(peer.user) else { continue };
            let (evicted, filter) = (slot.evicted().boxed().fuse(), AuthorityFilter::new());
            let connection = Connection { stream, client: LocalClient { peer, slot }, evicted, filter };
            return Some((Ok(connection), (listener, slots)));
        }
    })
}

impl Connection {
    /// The stream, unless the slot is evicted. An eviction wakes the task.
    fn stream(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut BoxIo>> {
        if self.evicted.is_terminated() || self.evicted.poll_unpin(cx).is_ready() {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "evicted by a newer connection"));
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl Connected for Connection {
    type ConnectInfo = LocalClient;

    fn connect_info(&self) -> LocalClient {
        self.client.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(self.stream(cx)?.poll_read(cx, buffer))?;
        self.filter.apply(&mut buffer.filled_mut()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream(cx)?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream(cx)?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
