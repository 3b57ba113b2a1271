//! A Unix stream for single small requests.
//!
//! Linux reports a Unix socket as writable each time that its peer reads. A stream of tokio always waits for this
//! event, so each response wakes a thread for nothing. This one waits for it only while the socket is full.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

/// A stream that does not wake when its peer reads.
pub(super) struct Quiet {
    socket: AsyncFd<UnixStream>,
    /// A second descriptor, while the socket is full.
    full: Option<AsyncFd<UnixStream>>,
}

impl Quiet {
    pub(super) fn new(stream: tokio::net::UnixStream) -> io::Result<Self> {
        Ok(Self { socket: register(stream.into_std()?, Interest::READABLE)?, full: None })
    }
}

impl AsyncRead for Quiet {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut ready = ready!(self.socket.poll_read_ready(cx))?;
            let Ok(read) = ready.try_io(|socket| socket.get_ref().read(buffer.initialize_unfilled())) else { continue };
            let read = read?;
            // A short read has emptied the socket: no second call has to find that out.
            if (1..buffer.remaining()).contains(&read) {
                ready.clear_ready();
            }
            buffer.advance(read);
            return Poll::Ready(Ok(()));
        }
    }
}

impl AsyncWrite for Quiet {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            if let Some(full) = &self.full {
                ready!(full.poll_write_ready(cx))?.clear_ready();
            }
            match self.socket.get_ref().write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => {
                    self.full = None;
                    return Poll::Ready(written);
                }
            }
            if self.full.is_none() {
                self.full = Some(register(self.socket.get_ref().try_clone()?, Interest::WRITABLE)?);
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.socket.get_ref().shutdown(Shutdown::Write))
    }
}

#[expect(deprecated, reason = "its successor is unsafe; this stream owns its descriptor, and is never replaced")]
fn register(socket: UnixStream, interest: Interest) -> io::Result<AsyncFd<UnixStream>> {
    AsyncFd::with_interest(socket, interest)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn more_bytes_than_the_socket_holds_arrive_in_order() {
        let (near, far) = tokio::net::UnixStream::pair().unwrap();
        let (mut near, mut far) = (Quiet::new(near).unwrap(), Quiet::new(far).unwrap());
        let (sent, mut received): (Vec<u8>, _) = ((0..251).cycle().take(2 << 20).collect(), Vec::new());
        let send = async { near.write_all(&sent).await.and(near.shutdown().await) };
        tokio::try_join!(send, far.read_to_end(&mut received)).unwrap();
        assert!(received == sent && near.full.is_none());
    }
}
