//! An accepted connection and the verified facts about its peer.
//!
//! Flow: the acceptor makes a [`TlsIo`] after the handshake, tonic copies its [`PeerInfo`] into every request's
//! extensions, services ask it who calls. Invariant: a `PeerInfo` with an identity was made from a verified
//! certificate.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::transport::server::Connected;

use super::rejection::Presented;
use super::revocations::OpenCertificate;
use super::verify::{Accept, VerifyError};
use crate::admission::Permit;
use crate::env::BoxIo;
use crate::id::{Identity, Role};
use crate::members::{Caller, PeerInfo};

impl PeerInfo {
    /// The identity, if it has one of `roles`.
    ///
    /// # Errors
    /// [`VerifyError::NoCertificate`] without an identity, [`VerifyError::Role`] with another role.
    pub fn require(&self, roles: &'static [Role]) -> Result<&Identity, VerifyError> {
        let identity = self.identity.as_ref().ok_or(VerifyError::NoCertificate)?;
        Accept { roles, name: None }.check(identity)?;
        Ok(identity)
    }
}

/// One accepted, authenticated connection. Holds its place among the open connections until it is dropped.
#[derive(derive_more::Debug)]
#[debug("TlsIo {{ info: {info:?}, .. }}")]
pub struct TlsIo {
    pub(super) stream: RevocableIo<TlsStream<BoxIo>>,
    pub(super) info: PeerInfo,
    pub(super) is_revoked_machine: bool,
    pub(super) is_expired: bool,
    /// Bytes that the acceptor read and its user has not read yet: the HTTP/2 preface, or the start of a request.
    pub(super) unread: Bytes,
    pub(super) _open: OpenConnection,
}

impl TlsIo {
    /// Identity and address of the peer.
    #[must_use]
    pub fn peer(&self) -> &PeerInfo {
        &self.info
    }

    /// Is the peer a revoked machine? Only the authority's port accepts one. Tell it so, serve nothing else, and close
    /// the connection.
    #[must_use]
    pub fn is_revoked_machine(&self) -> bool {
        self.is_revoked_machine
    }

    /// Had the peer's certificate expired when it connected? Only the authority's port accepts such a one. Renew it,
    /// serve nothing else, and close the connection.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        self.is_expired
    }
}

/// A connection that fails once its peer's certificate is revoked. A pending read fails, too.
#[derive(Debug)]
pub struct RevocableIo<S> {
    pub(super) stream: S,
    certificate: OpenCertificate,
    revoked: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Our certificate, which the server at the other end may refuse; none for a client's connection.
    ours: Option<Presented>,
}

impl<S> RevocableIo<S> {
    pub(super) fn new(stream: S, certificate: OpenCertificate, ours: Option<Presented>) -> Self {
        Self { stream, revoked: Box::pin(certificate.revoked()), certificate, ours }
    }

    fn check(&self) -> io::Result<()> {
        if self.certificate.is_revoked() { Err(revoked()) } else { Ok(()) }
    }
}

fn revoked() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, VerifyError::Revoked)
}

/// A permit and the gauge that counts it.
#[derive(Debug)]
pub(super) struct OpenConnection {
    _permit: Permit<Caller>,
}

impl OpenConnection {
    pub(super) fn new(permit: Permit<Caller>) -> Self {
        metrics::gauge!(super::metrics::CONNECTIONS_OPEN).increment(1.0);
        Self { _permit: permit }
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        metrics::gauge!(super::metrics::CONNECTIONS_OPEN).decrement(1.0);
    }
}

impl Connected for TlsIo {
    type ConnectInfo = PeerInfo;

    fn connect_info(&self) -> PeerInfo {
        self.info.clone()
    }
}

impl AsyncRead for TlsIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let count = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread.split_to(count));
        Poll::Ready(Ok(()))
    }
}

crate::forward_async_write!(TlsIo, stream);

impl<S: AsyncRead + Unpin> AsyncRead for RevocableIo<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // Every server and client reads all the time: this wakes it.
        if self.revoked.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(revoked()));
        }
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        read.map_err(|error| match &self.ours {
            Some(ours) => ours.explain(error),
            None => error,
        })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RevocableIo<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check()?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check()?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
