//! TLS handshakes: a trait for TLS libraries that turns an encrypted stream into a plain one, and its implementation
//! with s2n-tls.
//!
//! Flow: [`S2n`] builds a connection that has only the client-hello callback ([`crate::resolver`]). This callback sets
//! the configuration for the server name, whose private-key callback ([`crate::private_key`]) requests the signature.
//! Invariant: a handshake has one deadline, and a permit that newer handshakes can revoke. A suspicious connection
//! stays open for the library's delay, under a limit that is separate from the handshakes, or is closed at
//! once.
//!
//! The library has no call to send our own alert. Decisions that depend only on the client hello are made before the
//! first encrypted byte, so the alert's record is written here, as RFC 8446 section 6 and RFC 6066 section 3 specify.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_daemon::Env;
use cinnabar_daemon::admission::{Permit, Source};
use cinnabar_daemon::env::BoxIo;
use cinnabar_edge_api::client::EdgeClient;
use s2n_tls::config::Config;
use s2n_tls::connection::{Builder, Connection};
use s2n_tls::enums::{Mode, Version};
use s2n_tls::error::{Error, ErrorType};
use s2n_tls_tokio::{TlsAcceptor, TlsStream};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};

use crate::config::TerminatorConfig;
use crate::handshake::{NONE, SignedBy, Watch, alert};
use crate::limits::FAREWELL;
use crate::metrics::{Counted, Metrics};
use crate::resolver::Resolver;

/// A handshake in progress.
pub struct PendingHandshake {
    /// Its permit; if it is revoked, the handshake ends.
    pub permit: Permit<Source>,
    /// Deadline of the handshake.
    pub deadline: Instant,
    /// Its share of the gauge of open handshakes.
    pub counted: Counted,
}

/// A connection after a successful handshake.
pub struct Accepted {
    /// The decrypted stream.
    pub stream: Box<dyn Plain>,
    /// Negotiated properties of a connection.
    pub session: Session,
}

/// A decrypted stream.
pub trait Plain: AsyncRead + AsyncWrite + Send + Unpin {
    /// Time for which it must stay open after a suspicious error; zero if there was none.
    fn blinding(&self) -> Duration;
}

/// Negotiated properties of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// The server name from the client, in lower case.
    pub server_name: String,
    /// `1.2` or `1.3`.
    pub version: &'static str,
    /// The application protocol, RFC 7301.
    pub alpn: Option<Vec<u8>>,
    /// The cipher suite, as OpenSSL names it.
    pub cipher: String,
    /// Was it resumed with a ticket?
    pub resumed: bool,
    /// The machine that signed; none if the connection was resumed.
    pub signed: Option<SignedBy>,
}

/// A handshake that failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{result}: {message}")]
pub struct Failed {
    /// One of [`RESULTS`](crate::metrics::RESULTS).
    pub result: &'static str,
    /// The explanation for operators. It may contain data from the client.
    pub message: String,
}

impl Failed {
    /// The handshake has missed its deadline.
    pub fn late() -> Self {
        Self { result: "timeout", message: "handshake timed out".to_owned() }
    }

    /// The handshake has lost its permit.
    pub fn evicted() -> Self {
        Self { result: "evicted", message: "too many at once, and this was the oldest".to_owned() }
    }
}

// === The trait ===

/// A handshake in progress.
pub type Accepting<'a> = Pin<Box<dyn Future<Output = Result<Accepted, Failed>> + Send + 'a>>;

/// A TLS library, which turns a connection into a plain stream.
pub trait TlsServer: Send + Sync + 'static {
    /// Performs the handshake. `hello` contains the bytes that were already read from `wire`. `under_way` is released
    /// when the handshake is over, before the delay of a suspicious connection.
    fn accept(&self, wire: BoxIo, hello: Vec<u8>, under_way: PendingHandshake) -> Accepting<'_>;
}

// === Blinding ===

/// Limit for connections that stay open for the delay after a suspicious error.
#[derive(Clone)]
pub struct Blinding {
    places: Arc<Semaphore>,
    longest: Duration,
    metrics: Metrics,
}

impl Blinding {
    /// The limit from the configuration.
    pub fn new(conf: &TerminatorConfig, metrics: Metrics) -> Self {
        let longest = Duration::from_secs(conf.limits.blinding_seconds().into());
        Self { places: Arc::new(Semaphore::new(conf.limits.blinded)), longest, metrics }
    }

    /// Waits until the delay is over; returns at once if the limit is reached, and the connection is then closed.
    async fn wait(&self, waiting: impl Future) {
        let Ok(_place) = self.places.try_acquire() else {
            self.metrics.blinded_cut.increment(1);
            return;
        };
        let _counted = Counted::new(&self.metrics.blinded_open);
        let _ = timeout(self.longest + FAREWELL, waiting).await;
        self.metrics.blinded_waited.increment(1);
    }

    /// Closes a connection: first the delay, if there is one, then close_notify and the end of the stream.
    pub async fn close(&self, mut stream: Box<dyn Plain>) {
        if stream.blinding().is_zero() {
            let _ = timeout(FAREWELL, stream.shutdown()).await;
        } else {
            self.wait(stream.shutdown()).await;
        }
    }
}

// === s2n-tls ===

/// s2n-tls with both callbacks.
pub struct S2n {
    base: Config,
    blinding: Blinding,
}

impl S2n {
    /// Sets up s2n-tls with certificates and signatures from this edge node.
    ///
    /// # Errors
    /// An error of the library if it cannot be set up on this machine.
    pub fn new(
        conf: &TerminatorConfig,
        edge: EdgeClient,
        env: Env,
        metrics: Metrics,
        blinding: Blinding,
    ) -> Result<Self, Error> {
        Ok(Self { base: Resolver::base(conf, edge, env, metrics)?, blinding })
    }

    async fn run(&self, wire: BoxIo, hello: Vec<u8>, under_way: PendingHandshake) -> Result<Accepted, Failed> {
        let watch = Arc::new(Watch::new(under_way.deadline));
        let mut wire = Wire { hello: hello.into(), inner: wire, watch: watch.clone() };
        match self.negotiate(&mut wire, &watch, under_way).await {
            Ok(connection) => {
                let session = session(&connection.inner, &watch)?;
                Ok(Accepted { stream: Box::new(TlsStream::from_parts(connection, wire)), session })
            }
            Err(failed) => {
                wire.tell().await;
                Err(failed)
            }
        }
    }

    async fn negotiate(
        &self,
        wire: &mut Wire,
        watch: &Arc<Watch>,
        under_way: PendingHandshake,
    ) -> Result<Watched, Failed> {
        let acceptor = TlsAcceptor::new(ConnectionBuilder { base: self.base.clone(), watch: watch.clone() });
        let mut accept = pin!(acceptor.accept(wire));
        tokio::select! {
            biased;
            accepted = &mut accept => {
                return accepted.map(|stream| stream.into_parts().0).map_err(|error| failed(&error, watch));
            }
            () = watch.blinding.notified() => {}
            () = sleep_until(watch.deadline) => return Err(Failed::late()),
            () = under_way.permit.revoked() => return Err(Failed::evicted()),
        }
        drop(under_way);
        // Only an error starts the delay, so the result is always an error.
        let mut message = "an unexpected or invalid message".to_owned();
        self.blinding
            .wait(async {
                if let Err(error) = accept.await {
                    message = failed(&error, watch).message;
                }
            })
            .await;
        Err(Failed { result: "protocol", message })
    }
}

impl TlsServer for S2n {
    fn accept(&self, wire: BoxIo, hello: Vec<u8>, under_way: PendingHandshake) -> Accepting<'_> {
        Box::pin(self.run(wire, hello, under_way))
    }
}

fn failed(error: &Error, watch: &Watch) -> Failed {
    if let Some(refused) = watch.refused.get() {
        return Failed { result: refused.result(), message: refused.to_string() };
    }
    let result = match error.kind() {
        ErrorType::IOError | ErrorType::ConnectionClosed => "closed",
        ErrorType::Alert => "alert",
        ErrorType::ProtocolError => "protocol",
        _ => "internal",
    };
    Failed { result, message: format!("{}: {}", error.name(), error.message()) }
}

fn session(connection: &Connection, watch: &Watch) -> Result<Session, Failed> {
    let internal = |error: Error| Failed { result: "internal", message: error.to_string() };
    let version = match connection.actual_protocol_version().map_err(internal)? {
        Version::TLS13 => "1.3",
        Version::TLS12 => "1.2",
        other => return Err(Failed { result: "internal", message: format!("{other:?} against the policy") }),
    };
    Ok(Session {
        server_name: watch.server_name.get().cloned().unwrap_or_default(),
        version,
        alpn: connection.application_protocol().map(<[u8]>::to_vec),
        cipher: connection.cipher_suite().map_err(internal)?.to_owned(),
        resumed: connection.resumed(),
        signed: watch.signed.get().cloned(),
    })
}

/// Builder for one connection.
#[derive(Clone)]
struct ConnectionBuilder {
    base: Config,
    watch: Arc<Watch>,
}

impl Builder for ConnectionBuilder {
    type Output = Watched;

    fn build_connection(&self, mode: Mode) -> Result<Watched, Error> {
        let mut inner = self.base.build_connection(mode)?;
        inner.set_application_context(self.watch.clone());
        Ok(Watched { inner, watch: self.watch.clone() })
    }
}

/// A connection that reports the start of its delay. The library's stream checks it between an error and the delay.
struct Watched {
    inner: Connection,
    watch: Arc<Watch>,
}

impl AsRef<Connection> for Watched {
    fn as_ref(&self) -> &Connection {
        self.watch.look(&self.inner);
        &self.inner
    }
}

impl AsMut<Connection> for Watched {
    fn as_mut(&mut self) -> &mut Connection {
        &mut self.inner
    }
}

impl Plain for TlsStream<Wire, Watched> {
    fn blinding(&self) -> Duration {
        self.as_ref().remaining_blinding_delay().unwrap_or_default()
    }
}

/// The stream to the client. As soon as our own alert is to be sent, nothing from the library is sent.
struct Wire {
    /// Bytes that were read before the library started.
    hello: Bytes,
    inner: BoxIo,
    watch: Arc<Watch>,
}

impl Wire {
    fn is_muted(&self) -> bool {
        self.watch.alert.load(Ordering::Acquire) != NONE
    }

    /// Sends our alert, if there is one, and ends the stream.
    async fn tell(&mut self) {
        let description = self.watch.alert.load(Ordering::Acquire);
        let farewell = async {
            if description != NONE {
                self.inner.write_all(&alert(description)).await?;
            }
            self.inner.shutdown().await
        };
        let _ = timeout(FAREWELL, farewell).await;
    }
}

impl AsyncRead for Wire {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<std::io::Result<()>> {
        if !self.hello.is_empty() {
            let taken = self.hello.len().min(buf.remaining());
            buf.put_slice(&self.hello.split_to(taken));
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for Wire {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<std::io::Result<usize>> {
        if self.is_muted() {
            return Poll::Ready(Ok(buf.len()));
        }
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        if self.is_muted() {
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
