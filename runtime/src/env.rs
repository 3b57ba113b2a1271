//! Interfaces to the outside world: time, randomness, dialing and listening.
//!
//! Flow: `main` builds [`Env::system`] once and hands it down; a test or the simulator builds its own. Invariant:
//! nothing outside this file reads a clock, asks the operating system for random bytes or opens a socket on its own;
//! `clippy.toml` refuses the standard library's calls everywhere else.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use rustix::io::Errno;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::Instant;

/// Longest a dial may take, name resolution and every resolved address together.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Head start of a name's address before the next one is dialed, too (RFC 8305, section 5).
const DIAL_STAGGER: Duration = Duration::from_millis(250);
/// Connections the kernel may hold for us between SYN and accept; `net.core.somaxconn` caps it.
pub const LISTEN_BACKLOG: u32 = 1024;

/// Source of time.
pub trait Clock: Send + Sync + 'static {
    /// Monotonic time: for durations and deadlines. Follows tokio's clock, so paused tests control it.
    fn now(&self) -> Instant;
    /// Wall time in milliseconds since 1970-01-01T00:00:00Z: for certificates and records. May jump either way.
    fn unix_ms(&self) -> u64;
}

/// Source of unpredictable random bytes.
pub trait Rng: Send + Sync + 'static {
    /// Fills `out` completely.
    ///
    /// # Errors
    /// [`RngError`] when the source fails; the content of `out` is then unusable and the caller must stop its
    /// operation.
    fn fill(&self, out: &mut [u8]) -> Result<(), RngError>;
}

/// Dialing and listening.
pub trait Net: Send + Sync + 'static {
    /// Connects to `host:port`. The real one sets TCP_NODELAY and gives up after [`DIAL_TIMEOUT`].
    ///
    /// # Errors
    /// The operating system's error; [`io::ErrorKind::TimedOut`] after the timeout.
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<BoxIo>>;

    /// Listens on `address`; port 0 takes a free one. `[::]` accepts IPv6 and IPv4, or only IPv4 on a host without
    /// IPv6. Call it inside a tokio runtime.
    ///
    /// # Errors
    /// The operating system's error: address in use, no permission.
    fn listen(&self, address: SocketAddr) -> io::Result<BoxListener>;
}

/// Accepts connections; dropping it closes the port.
pub trait Listener: Send + Sync + 'static {
    /// The next connection and the address of its other end, which is never an IPv4-mapped one. The real one sets
    /// TCP_NODELAY. May be dropped at any time.
    fn accept(&self) -> BoxFuture<'_, io::Result<(BoxIo, SocketAddr)>>;

    /// The address that the listener is bound to.
    ///
    /// # Errors
    /// The operating system's error.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

/// Any listener.
pub type BoxListener = Box<dyn Listener>;

/// A byte stream from [`Net::dial`] or [`Listener::accept`].
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// Any byte stream.
pub type BoxIo = Box<dyn Io>;

/// Reason why there are no random bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RngError {
    /// The operating system's generator failed. The machine is broken or the sandbox forbids the call; do not go on.
    #[error("the operating system returned no random bytes: {0}")]
    Os(getrandom::Error),
}

/// The three interfaces as one value; cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("Env {{ .. }}")]
pub struct Env {
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub rng: Arc<dyn Rng>,
    /// Network.
    pub net: Arc<dyn Net>,
}

impl Env {
    /// The real world.
    #[must_use]
    pub fn system() -> Self {
        Self { clock: Arc::new(SystemClock), rng: Arc::new(SystemRng), net: Arc::new(SystemNet) }
    }
}

/// The machine's clocks.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Instant {
        Instant::now()
    }

    #[expect(clippy::disallowed_methods, reason = "this is the one place where wall time is read")]
    fn unix_ms(&self) -> u64 {
        // A clock before 1970 reads as 0: every certificate is then "not yet valid", which is the safe side.
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX))
    }
}

/// The operating system's generator.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemRng;

impl Rng for SystemRng {
    fn fill(&self, out: &mut [u8]) -> Result<(), RngError> {
        getrandom::fill(out).map_err(RngError::Os)
    }
}

/// TCP of the machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemNet;

impl Net for SystemNet {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(async move { Ok(Box::new(dial(address).await?) as BoxIo) })
    }

    fn listen(&self, address: SocketAddr) -> io::Result<BoxListener> {
        Ok(Box::new(listen(address, false)?))
    }
}

/// As [`SystemNet`], with TCP keepalive: a dialed connection fails when the other host has acknowledged nothing for
/// this long. This distinguishes a host without power from a slow response, also with HTTP/1.1.
pub struct KeepaliveNet(pub Duration);

impl Net for KeepaliveNet {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(async move {
            let (stream, second) = (dial(address).await?, Duration::from_secs(1));
            rustix::net::sockopt::set_socket_keepalive(&stream, true)?;
            rustix::net::sockopt::set_tcp_keepidle(&stream, second)?;
            rustix::net::sockopt::set_tcp_keepintvl(&stream, second)?;
            rustix::net::sockopt::set_tcp_user_timeout(&stream, u32::try_from(self.0.as_millis()).unwrap_or(0))?;
            Ok(Box::new(stream) as BoxIo)
        })
    }

    fn listen(&self, address: SocketAddr) -> io::Result<BoxListener> {
        SystemNet.listen(address)
    }
}

async fn dial(address: &str) -> io::Result<TcpStream> {
    let connect = async {
        let addresses = tokio::net::lookup_host(address).await?;
        first_connection(addresses.map(TcpStream::connect), DIAL_STAGGER).await
    };
    let silent = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no answer from {address}"));
    let stream = tokio::time::timeout(DIAL_TIMEOUT, connect).await.map_err(silent)??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// The first of these attempts that succeeds. Each begins `stagger` after the previous one, or when one has failed: a
/// host that is off must not use up the time of the others.
///
/// # Errors
/// That of the earliest attempt in the list, if all fail.
pub async fn first_connection<T, F: Future<Output = io::Result<T>>>(
    attempts: impl IntoIterator<Item = F>,
    stagger: Duration,
) -> io::Result<T> {
    let mut waiting = attempts.into_iter().enumerate().collect::<Vec<_>>().into_iter();
    let (mut running, mut errors) = (FuturesUnordered::new(), Vec::new());
    loop {
        running.extend(waiting.next().map(|(n, attempt)| async move { attempt.await.map_err(|error| (n, error)) }));
        tokio::select! {
            biased;
            done = running.next() => match done {
                Some(Ok(connection)) => return Ok(connection),
                Some(Err(error)) => errors.push(error),
                None => break,
            },
            () = tokio::time::sleep(stagger), if waiting.len() > 0 => {}
        }
    }
    let first = errors.into_iter().min_by_key(|(n, _)| *n).map(|(_, error)| error);
    Err(first.unwrap_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "no address")))
}

impl Listener for TcpListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(BoxIo, SocketAddr)>> {
        Box::pin(async move {
            let (stream, peer) = accept(self).await?;
            Ok((Box::new(stream) as BoxIo, peer))
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Self::local_addr(self)
    }
}

async fn accept(listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
    let (stream, mut peer) = listener.accept().await?;
    peer.set_ip(peer.ip().to_canonical());
    // Without it small frames wait for the peer's ACK. It fails only on a connection that is already closed.
    let _ = stream.set_nodelay(true);
    Ok((stream, peer))
}

/// Listens on an address that other processes of the same user may listen on too, if all of them ask for it: the next
/// process begins before the last one ends. Call it inside a tokio runtime.
///
/// # Errors
/// As [`Net::listen`].
pub fn listen_shared(address: SocketAddr) -> io::Result<TcpListener> {
    listen(address, true)
}

fn listen(address: SocketAddr, shared: bool) -> io::Result<TcpListener> {
    let (socket, address) = socket_for(address, TcpSocket::new_v6)?;
    // A restarted process must get its port back while old connections are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(shared)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// A socket for listening on `address`, and the address to bind it to.
fn socket_for(address: SocketAddr, new_v6: fn() -> io::Result<TcpSocket>) -> io::Result<(TcpSocket, SocketAddr)> {
    if address.is_ipv4() {
        return Ok((TcpSocket::new_v4()?, address));
    }
    match new_v6() {
        Ok(socket) => {
            // The default depends on `net.ipv6.bindv6only`.
            rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
            Ok((socket, address))
        }
        Err(error) if address.ip().is_unspecified() && Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {
            Ok((TcpSocket::new_v4()?, (Ipv4Addr::UNSPECIFIED, address.port()).into()))
        }
        Err(error) => Err(error),
    }
}

/// Implements `AsyncWrite` for a wrapper by passing every call to one of its fields. `io`, `Pin`, `Context` and `Poll`
/// must be in scope.
#[macro_export]
macro_rules! forward_async_write {
    ($wrapper:ty, $field:ident) => {
        impl tokio::io::AsyncWrite for $wrapper {
            fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
                Pin::new(&mut self.$field).poll_write(cx, buf)
            }

            fn poll_write_vectored(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                bufs: &[io::IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                Pin::new(&mut self.$field).poll_write_vectored(cx, bufs)
            }

            fn is_write_vectored(&self) -> bool {
                self.$field.is_write_vectored()
            }

            fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                Pin::new(&mut self.$field).poll_flush(cx)
            }

            fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                Pin::new(&mut self.$field).poll_shutdown(cx)
            }
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_dialed_stream_reaches_the_listener() {
        let net = SystemNet;
        let listener = net.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (dialed, accepted) = tokio::join!(net.dial(&address), listener.accept());
        let (mut dialed, (mut accepted, _)) = (dialed.unwrap(), accepted.unwrap());
        tokio::io::AsyncWriteExt::write_all(&mut dialed, b"x").await.unwrap();
        let mut byte = [0];
        tokio::io::AsyncReadExt::read_exact(&mut accepted, &mut byte).await.unwrap();
        assert_eq!(&byte, b"x");
    }

    #[tokio::test]
    async fn the_ipv6_wildcard_accepts_ipv4_on_every_host_and_reports_the_ipv4_address() {
        // The sockets of a host with `net.ipv6.bindv6only = 1`, and of a kernel without IPv6.
        let only_v6: fn() -> io::Result<TcpSocket> = || {
            let socket = TcpSocket::new_v6()?;
            rustix::net::sockopt::set_ipv6_v6only(&socket, true)?;
            Ok(socket)
        };
        let no_v6: fn() -> io::Result<TcpSocket> = || Err(Errno::AFNOSUPPORT.into());
        for new_v6 in [TcpSocket::new_v6, only_v6, no_v6] {
            let (socket, address) = socket_for("[::]:0".parse().unwrap(), new_v6).unwrap();
            socket.bind(address).unwrap();
            let listener = socket.listen(1).unwrap();
            let port = listener.local_addr().unwrap().port();
            let _dialed = SystemNet.dial(&format!("127.0.0.1:{port}")).await.unwrap();
            assert_eq!(accept(&listener).await.unwrap().1.ip(), Ipv4Addr::LOCALHOST);
        }
        assert!(socket_for("[::1]:0".parse().unwrap(), no_v6).is_err(), "loopback must not become the wildcard");
    }

    #[tokio::test]
    async fn small_frames_do_not_wait_on_an_accepted_connection() {
        let listener = listen("127.0.0.1:0".parse().unwrap(), false).unwrap();
        let _dialed = SystemNet.dial(&listener.local_addr().unwrap().to_string()).await.unwrap();
        assert!(accept(&listener).await.unwrap().0.nodelay().unwrap());
    }

    #[tokio::test]
    async fn an_address_is_shared_only_among_those_who_ask_for_it() {
        let net = SystemNet;
        let first = listen_shared("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = first.local_addr().unwrap();
        let _second = listen_shared(address).unwrap();
        assert_eq!(net.listen(address).err().map(|error| error.kind()), Some(io::ErrorKind::AddrInUse));
    }

    #[tokio::test]
    async fn an_address_nobody_listens_on_is_an_error() {
        let net = SystemNet;
        let address = {
            let listener = net.listen("127.0.0.1:0".parse().unwrap()).unwrap();
            listener.local_addr().unwrap().to_string()
        };
        let refused = net.dial(&address).await.err().expect("the listener is gone");
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn random_bytes_differ() {
        let (mut a, mut b) = ([0u8; 32], [0u8; 32]);
        SystemRng.fill(&mut a).unwrap();
        SystemRng.fill(&mut b).unwrap();
        assert_ne!(a, b);
    }

    #[test]
    fn wall_time_is_past_the_day_this_was_written() {
        assert!(SystemClock.unix_ms() > 1_760_000_000_000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_or_failing_address_does_not_hide_the_next_one() {
        let attempt = async |what: &'static str| match what {
            "silent" => std::future::pending().await,
            "good" | "also good" => Ok(what),
            _ => Err(io::Error::other(what)),
        };
        let first = async |all: &[&'static str]| {
            let connected = first_connection(all.iter().map(|what| attempt(what)), DIAL_STAGGER).await;
            connected.map_err(|error| error.to_string())
        };
        assert_eq!(first(&["silent", "refused", "good", "also good"]).await, Ok("good"));
        assert_eq!(first(&["refused", "reset"]).await, Err("refused".to_owned()));
        assert_eq!(first(&[]).await, Err("no address".to_owned()));
    }
}
