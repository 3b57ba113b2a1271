//! Many connections from many addresses of 127.0.0.0/8, each opened again after it was closed, until the deadline.

use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::setpriority_process;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use cinnabar_harness::deadline::Deadline;

/// Pause before a connection is opened again: the attacker pays for each.
pub const AGAIN: Duration = Duration::from_secs(1);

/// Source addresses of the connections.
#[derive(Debug, Clone, Copy)]
pub enum From {
    /// All from one address.
    One,
    /// Each from a separate address.
    Many,
}

impl From {
    fn address(self, n: usize) -> Ipv4Addr {
        let byte = |n: usize| u8::try_from(n % 250 + 1).expect("it is below 251");
        match self {
            Self::One => Ipv4Addr::new(127, 1, 1, 1),
            Self::Many => Ipv4Addr::new(127, 2, byte(n / 250), byte(n)),
        }
    }
}

/// Runs an attack on a separate thread; its open connections are closed when this returns.
pub fn attack(attack: impl Future<Output = ()>) {
    let mut runtime = Builder::new_multi_thread();
    // A real attacker has separate processors: here the attack gets only unused processor time.
    runtime.on_thread_start(|| {
        let _ = setpriority_process(None, 19);
    });
    let runtime = runtime.worker_threads(1).enable_all().build().expect("a runtime starts");
    runtime.block_on(attack);
    runtime.shutdown_background();
}

/// Opens `count` connections to each target and runs `action` on each one until it ends; repeats this until the
/// deadline.
pub async fn flood<A: Future<Output = io::Result<()>> + Send + 'static>(
    targets: &[SocketAddr],
    count: usize,
    from: From,
    until: Deadline,
    action: impl Fn(TcpStream, usize) -> A + Clone + Send + Sync + 'static,
) {
    let mut callers = JoinSet::new();
    for (n, target) in (0..count).flat_map(|n| targets.iter().map(move |target| (n, *target))) {
        let action = action.clone();
        callers.spawn(async move {
            // Spread over the first pause: the cost of opening so many connections at once on this machine must not
            // count against the server.
            sleep(AGAIN.mul_f64(n as f64 / count as f64)).await;
            while !until.passed() {
                let call = async { action(dial(from.address(n), target).await?, n).await };
                // A rejection does not stop an attacker.
                let _ = timeout(until.left(), call).await;
                sleep(AGAIN.min(until.left())).await;
            }
        });
    }
    callers.join_all().await;
}

/// The same for Unix sockets, with `count` connections to all of them together.
pub async fn flood_locally<A: Future<Output = io::Result<()>> + Send + 'static>(
    sockets: &[PathBuf],
    count: usize,
    until: Deadline,
    action: fn(UnixStream, usize) -> A,
) {
    let mut callers = JoinSet::new();
    for n in 0..count {
        let socket = sockets[n % sockets.len()].clone();
        callers.spawn(async move {
            while !until.passed() {
                let call = async { action(UnixStream::connect(&socket).await?, n).await };
                let _ = timeout(until.left(), call).await;
                sleep(AGAIN.min(until.left())).await;
            }
        });
    }
    callers.join_all().await;
}

async fn dial(from: Ipv4Addr, to: SocketAddr) -> io::Result<TcpStream> {
    assert!(to.ip().is_loopback(), "{to} is not on this machine");
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    socket.connect(to).await
}

/// Sends nothing and waits for the other side to give up.
pub async fn say_nothing(mut stream: impl AsyncReadExt + Unpin) -> io::Result<()> {
    while stream.read(&mut [0; 64]).await? > 0 {}
    Ok(())
}

/// By its number, an HTTP/1.1 caller sends nothing, or one byte per second of a head or of a body.
pub async fn drip_http(mut stream: impl AsyncReadExt + AsyncWriteExt + Unpin, n: usize) -> io::Result<()> {
    let beginning = match n % 3 {
        0 => return say_nothing(stream).await,
        1 => "GET /v1/kv/slow/key HTTP/1.1\r\nHost: localhost\r\nUser-Agent: ",
        _ => "PUT /v1/kv/slow/key HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100000\r\n\r\n",
    };
    stream.write_all(beginning.as_bytes()).await?;
    loop {
        stream.write_all(b"x").await?;
        stream.flush().await?;
        sleep(Duration::from_secs(1)).await;
    }
}

/// Sends the beginning of a TLS handshake, one byte per second.
pub async fn drip(mut stream: TcpStream) -> io::Result<()> {
    // A record of 512 bytes with a ClientHello of 508 bytes and its version; then zeros.
    let hello = [0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
    for byte in hello.into_iter().chain(std::iter::repeat(0)) {
        stream.write_all(&[byte]).await?;
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}
