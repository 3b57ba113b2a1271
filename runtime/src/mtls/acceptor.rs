//! Incoming connections: accept, handshake, first bytes, hand over.
//!
//! Flow: one task accepts. Each connection's handshake runs in its own task, under an evictable permit, and computes
//! only in its turn. While half of all handshakes wait for a turn, no more are accepted, and the kernel's backlog holds
//! the rest: they wait for this process, not for a peer. A peer that proved an identity and began to speak HTTP takes
//! one of its identity's slots, then queues until the [`Acceptor`] is polled (by tonic's
//! `serve_with_incoming_shutdown`). Invariant: silence costs only the silent peers. Of too many silent connections, the
//! oldest of the same source is closed, or else the oldest of all; nothing that others need is held while waiting for a
//! peer; voters, the authority and operators have slots that no other role can take.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use metrics::counter;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::server::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use super::io::{OpenConnection, RevocableIo, TlsIo};
use super::rejection;
use super::verify::{VerifyError, certificate_validity_s, peer_of};
use super::{ALPN, HANDSHAKE_TIMEOUT, Port, Tls, metrics as names};
use crate::accept::{ACCEPT_PAUSE, is_of_the_peer};
use crate::admission::{Admission, Permit, Source};
use crate::env::{BoxIo, BoxListener};
use crate::members::{Caller, MemberLimits, Members, PeerInfo};
use crate::threads;

/// Connections without a complete handshake and first bytes, at once.
pub const HANDSHAKES_MAX: usize = 2048;
/// Those of one source address. Machines behind one address may start together, so the bound is generous.
pub const HANDSHAKES_PER_SOURCE_MAX: usize = 512;
// One source cannot stop a port from accepting.
const _: () = assert!(HANDSHAKES_PER_SOURCE_MAX < queued_max(HANDSHAKES_MAX));
/// Open connections of replicas and edge nodes, at once.
pub const CONNECTIONS_MAX: usize = 4096;
/// Open connections of voters, the authority and operators, in addition to those.
pub const CORE_CONNECTIONS_MAX: usize = 512;
/// Open connections of one identity.
pub const CONNECTIONS_PER_IDENTITY_MAX: usize = 64;
/// Open connections of revoked machines at the authority's port, in addition to all others.
const REVOKED_CONNECTIONS: MemberLimits = MemberLimits { others_max: 256, core_max: 1, per_caller_max: 4 };
/// The same for expired certificates: a thief with an old one must not take the slots of its rightful owner.
const EXPIRED_CONNECTIONS: MemberLimits = MemberLimits { others_max: 256, core_max: 64, per_caller_max: 4 };
/// First bytes of every HTTP/2 connection (RFC 9113 section 3.4).
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Finished connections that wait to be polled.
const READY_MAX: usize = 64;
/// Turns to compute for an unauthenticated peer, at all ports of the process together: half of its cores.
pub(super) static TURNS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(turns_max()));
/// At most one log line about failed handshakes in this time; the counters see all of them.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Times that a peer's bytes make its handshake the youngest again: enough for an honest one. An attacker's trickle of
/// bytes would keep it younger than the handshakes of honest peers far away.
const RENEWALS_MAX: usize = 4;

pub(super) fn turns_max() -> usize {
    (threads::cores() / 2).max(1)
}

/// Handshakes that may wait for a turn before a port stops accepting. The other half is for those that wait for a peer.
const fn queued_max(handshakes_max: usize) -> usize {
    handshakes_max.div_ceil(2)
}

/// Bounds of an [`Acceptor`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AcceptorLimits {
    /// Longest time from the accepted connection to the first bytes of HTTP, the TLS handshake between them.
    pub handshake_timeout: Duration,
    /// Connections in this phase at once, at least 1; one more closes the oldest.
    pub handshakes_max: usize,
    /// Those of one source address, at least 1; one more closes the oldest of them. At half the total or more, one
    /// source can stop the port from accepting.
    pub handshakes_per_source_max: usize,
    /// Open connections at once; one more is closed.
    pub connections: MemberLimits,
}

impl Default for AcceptorLimits {
    fn default() -> Self {
        Self {
            handshake_timeout: HANDSHAKE_TIMEOUT,
            handshakes_max: HANDSHAKES_MAX,
            handshakes_per_source_max: HANDSHAKES_PER_SOURCE_MAX,
            connections: MemberLimits {
                others_max: CONNECTIONS_MAX,
                core_max: CORE_CONNECTIONS_MAX,
                per_caller_max: CONNECTIONS_PER_IDENTITY_MAX,
            },
        }
    }
}

impl AcceptorLimits {
    /// Most connections, and so file descriptors, at once.
    #[must_use]
    pub const fn descriptors(&self) -> usize {
        self.handshakes_max + self.connections.others_max + self.connections.core_max
    }
}

/// A stream of authenticated connections that never ends and never yields an error. Dropping it closes the listener and
/// cuts the handshakes under way; connections that were handed over live on.
#[derive(Debug)]
pub struct Acceptor {
    ready: mpsc::Receiver<TlsIo>,
    address: Option<SocketAddr>,
    _accepting: AbortOnDropHandle<()>,
}

impl Acceptor {
    /// Starts to accept members of the cluster on `listener`; call it inside a tokio runtime. They speak HTTP/2.
    #[must_use]
    pub fn new(listener: BoxListener, tls: Arc<Tls>, limits: AcceptorLimits) -> Self {
        Self::start(listener, tls, Port::Members, false, limits)
    }

    /// The same for a server that also speaks HTTP/1.1, with callers that did not negotiate `h2`. The server bounds the
    /// wait for the rest of their requests.
    #[must_use]
    pub fn with_http1(listener: BoxListener, tls: Arc<Tls>, limits: AcceptorLimits) -> Self {
        Self::start(listener, tls, Port::Members, true, limits)
    }

    /// The same for the authority, which provisioners call, too. It also yields connections that must not be served
    /// as usual: see [`TlsIo::is_revoked_machine`] and [`TlsIo::is_expired`].
    #[must_use]
    pub fn for_authority(listener: BoxListener, tls: Arc<Tls>, limits: AcceptorLimits) -> Self {
        Self::start(listener, tls, Port::Authority, false, limits)
    }

    /// Starts to accept scrapers on `listener`, and no other role. They speak HTTP/1.1; its server bounds the wait for
    /// their first bytes.
    pub(crate) fn for_scrapers(listener: BoxListener, tls: Arc<Tls>, limits: AcceptorLimits) -> Self {
        Self::start(listener, tls, Port::Scrapers, true, limits)
    }

    fn start(listener: BoxListener, tls: Arc<Tls>, port: Port, http1: bool, limits: AcceptorLimits) -> Self {
        let (queue, ready) = mpsc::channel(READY_MAX);
        let address = listener.local_addr().ok();
        let handshaker = Arc::new(Handshaker {
            tls,
            port,
            http1,
            timeout: limits.handshake_timeout,
            waiting: Admission::new(limits.handshakes_max, limits.handshakes_per_source_max),
            queued: watch::Sender::new(0),
            connections: Members::new(limits.connections),
            revoked: Members::new(REVOKED_CONNECTIONS),
            expired: Members::new(EXPIRED_CONNECTIONS),
            queue,
            logged: Mutex::new(None),
        });
        let accepting = tokio::spawn(accept(listener, handshaker, queued_max(limits.handshakes_max)));
        Self { ready, address, _accepting: AbortOnDropHandle::new(accepting) }
    }

    /// The address that the listener is bound to, also when the configured port is 0.
    #[must_use]
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.address
    }
}

impl Stream for Acceptor {
    type Item = io::Result<TlsIo>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.ready.poll_recv(cx).map(|connection| connection.map(Ok))
    }
}

/// Shared state of all handshakes.
struct Handshaker {
    tls: Arc<Tls>,
    port: Port,
    /// Is HTTP/1.1 served?
    http1: bool,
    timeout: Duration,
    /// Connections without a complete handshake and first bytes.
    waiting: Admission<Source>,
    /// Those of them that wait for a turn.
    queued: watch::Sender<usize>,
    connections: Members,
    /// Connections of revoked machines.
    revoked: Members,
    /// Connections with expired certificates.
    expired: Members,
    queue: mpsc::Sender<TlsIo>,
    logged: Mutex<Option<Instant>>,
}

async fn accept(listener: BoxListener, handshaker: Arc<Handshaker>, queued_max: usize) {
    let mut tasks = JoinSet::new();
    let mut queued = handshaker.queued.subscribe();
    loop {
        while tasks.try_join_next().is_some() {}
        // The sender lives as long as the handshaker: no error.
        let _ = queued.wait_for(|queued| *queued < queued_max).await;
        match listener.accept().await {
            Ok((socket, peer_addr)) => {
                tasks.spawn(Arc::clone(&handshaker).run(socket, peer_addr));
                // It queues before the next one is accepted.
                yield_now().await;
            }
            Err(error) if is_of_the_peer(&error) => {}
            Err(error) => {
                counter!(names::ACCEPT_ERRORS).increment(1);
                tracing::error!(%error, "cannot accept connections");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// One handshake that waits for a turn.
struct Queued<'a>(&'a watch::Sender<usize>);

impl<'a> Queued<'a> {
    fn new(queued: &'a watch::Sender<usize>) -> Self {
        queued.send_modify(|queued| *queued += 1);
        Self(queued)
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|queued| *queued -= 1);
    }
}

impl Handshaker {
    async fn run(self: Arc<Self>, socket: BoxIo, peer_addr: SocketAddr) {
        let (result, error) = match self.admitted(socket, peer_addr).await {
            Ok(connection) => {
                counter!(names::HANDSHAKES, "result" => "accepted").increment(1);
                // An error means that the acceptor was dropped, and the connection with it.
                let _ = self.queue.send(connection).await;
                return;
            }
            Err(failed) => failed,
        };
        counter!(names::HANDSHAKES, "result" => result).increment(1);
        self.log(peer_addr, result, &error);
    }

    /// A connection that is ready to be served, or the result to count and the reason to log.
    async fn admitted(&self, socket: BoxIo, peer_addr: SocketAddr) -> Result<TlsIo, (&'static str, String)> {
        let permit = self.waiting.admit(peer_addr.ip().into());
        let trusted = self.tls.current.load_full();
        let handshake = timeout(self.timeout, self.in_turns(&permit, self.handshake(socket)));
        let done = tokio::select! {
            done = handshake => done,
            () = permit.revoked() => return Err(("evicted", "evicted by a newer connection".to_owned())),
        };
        drop(permit);
        let stream = done.map_err(|_| ("timeout", "handshake timed out".to_owned()))?;
        let (stream, unread) = stream.map_err(|error| (handshake_result(&error), reason(&error)))?;
        let peer = peer_of(stream.get_ref().1).map_err(|error| (error.reason(), error.to_string()))?;
        let (identity, certificate) = (peer.0, Arc::from(peer.1));
        let is_revoked_machine = self.port == Port::Authority && self.tls.revocations.is_revoked_machine(&identity);
        let is_expired = certificate_validity_s(&certificate).is_ok_and(|(_, end_s)| end_s < self.tls.unix_ms() / 1000);
        let (opened, slots) = if is_revoked_machine {
            (self.tls.revocations.open_revoked(), &self.revoked)
        } else {
            let opened = self.tls.revocations.open(&identity, &certificate);
            let opened = opened.and_then(|opened| self.tls.check_again(&trusted, &certificate).map(|()| opened));
            let slots = if is_expired { &self.expired } else { &self.connections };
            (opened.map_err(|error| (error.reason(), format!("{identity}: {error}")))?, slots)
        };
        let place = slots.try_admit(Caller::Member(identity.clone()));
        let place = place.map_err(|full| ("full", format!("{identity}: {full}")))?;
        let info = PeerInfo { identity: Some(identity), peer_addr: Some(peer_addr), certificate: Some(certificate) };
        let stream = RevocableIo::new(stream, opened, None);
        Ok(TlsIo { stream, info, is_revoked_machine, is_expired, unread, _open: OpenConnection::new(place) })
    }

    /// Runs a future that computes between its waits: each step takes a turn, and returns it before the next wait. Of
    /// the handshakes that wait for a peer, the one that heard from it last is evicted last.
    async fn in_turns<F: Future>(&self, permit: &Permit<Source>, future: F) -> F::Output {
        let mut future = pin!(future);
        let mut renewals = 0..RENEWALS_MAX;
        loop {
            let queued = Queued::new(&self.queued);
            // The semaphore is never closed.
            let turn = TURNS.acquire().await;
            drop(queued);
            let step = poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await;
            drop(turn);
            if let Poll::Ready(output) = step {
                return output;
            }
            // The step registered its waker with the event that it waits for: the next call comes after that event.
            let mut woken = false;
            poll_fn(|_| if std::mem::replace(&mut woken, true) { Poll::Ready(()) } else { Poll::Pending }).await;
            if renewals.next().is_some() {
                permit.renew();
            }
        }
    }

    /// The stream and its first bytes: the whole HTTP/2 preface, or enough to tell that they are something else.
    async fn handshake(&self, socket: BoxIo) -> io::Result<(TlsStream<BoxIo>, Bytes)> {
        let mut stream = tokio_rustls::TlsAcceptor::from(self.tls.server_config(self.port)).accept(socket).await?;
        if self.port == Port::Scrapers {
            return Ok((stream, Bytes::new()));
        }
        let (mut first, mut count) = ([0; PREFACE.len()], 0);
        while count < first.len() && PREFACE.starts_with(&first[..count]) {
            match stream.read(&mut first[count..]).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => count += read,
            }
        }
        let needs_http2 = !self.http1 || stream.get_ref().1.alpn_protocol() == Some(ALPN);
        if needs_http2 && first != *PREFACE {
            return Err(io::Error::other(rustls::Error::General("no HTTP/2 preface".to_owned())));
        }
        Ok((stream, Bytes::copy_from_slice(&first[..count])))
    }

    fn log(&self, peer_addr: SocketAddr, result: &'static str, error: &str) {
        let now = self.tls.clock.now();
        let mut logged = self.logged.lock();
        if logged.is_none_or(|last| now.duration_since(last) >= LOG_INTERVAL) {
            *logged = Some(now);
            tracing::warn!(%peer_addr, result, %error, "a connection was not accepted");
        }
    }
}

/// Reason for a failed handshake, for the log.
fn reason(error: &io::Error) -> String {
    let fault = rejection::tls_error(error).and_then(VerifyError::of_handshake);
    fault.map_or_else(|| error.to_string(), |fault| rejection::text(&fault))
}

/// Reason for a failed handshake, as one of [`metrics::RESULTS`](super::metrics::RESULTS); for either side's error.
#[must_use]
pub fn handshake_result(error: &io::Error) -> &'static str {
    let Some(inner) = rejection::tls_error(error) else {
        return if error.kind() == io::ErrorKind::TimedOut { "timeout" } else { "io" };
    };
    match inner {
        rustls::Error::NoCertificatesPresented => "no_certificate",
        rustls::Error::AlertReceived(_) => "peer_alert",
        _ => VerifyError::of_handshake(inner).map_or("protocol", |fault| fault.reason()),
    }
}
