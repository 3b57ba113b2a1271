//! Visitors' connections, from the accepted socket to its end.
//!
//! Flow: a connection sends its ClientHello ([`hello`]), performs the handshake ([`crate::acceptor`]), and is
//! forwarded ([`crate::upstream`]). Each phase has its own [`Admission`], in total and per source.
//! Invariant: no visitor has to wait for another one. A full phase closes its oldest connection; among open connections
//! this is the one that has been silent for the longest time. So new connections replace silent ones, and a stalled
//! handshake makes room for others.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_runtime::accept::{ACCEPT_PAUSE, is_of_the_peer};
use cinnabar_runtime::admission::{Admission, Permit, Source};
use cinnabar_runtime::env::LISTEN_BACKLOG;
use cinnabar_runtime::telemetry::Counted;
use cinnabar_runtime::{Env, Shutdown};
use cinnabar_rustls::error::{UNEXPECTED_MESSAGE, alert};
use cinnabar_rustls::hello::{self, HelloError};
use cinnabar_rustls::site::HTTP2;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::acceptor::{Accepted, Plain, TlsServer};
use crate::config::{TerminatorConfig, Upstream};
use crate::demo;
use crate::edge_node::EdgeStatus;
use crate::handshake::{Failed, Session};
use crate::limits::{ACCEPT_PAUSE_EVICTED, CLOSE_GRACE, LOG_INTERVAL, OPEN_PER_HANDSHAKE};
use crate::metrics::Metrics;
use crate::upstream;

/// All visitors' connections, and the parts that serve them.
pub struct Visitors {
    conf: TerminatorConfig,
    env: Env,
    tls: TlsServer,
    metrics: Metrics,
    edge: Arc<EdgeStatus>,
    greetings: Admission<Source>,
    handshakes: Admission<Source>,
    connections: Admission<Source>,
    shutdown: Shutdown,
    logged: Mutex<Option<Instant>>,
}

fn admission(total: usize, per_source: usize) -> Admission<Source> {
    Admission::new(total, if per_source == 0 { total } else { per_source })
}

fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

impl Visitors {
    /// No visitors yet.
    pub fn new(conf: TerminatorConfig, env: Env, tls: TlsServer, metrics: Metrics, edge: Arc<EdgeStatus>) -> Self {
        let limits = &conf.limits;
        Self {
            greetings: admission(limits.greetings, limits.per_source),
            handshakes: admission(limits.handshakes, limits.per_source),
            connections: admission(limits.connections, limits.per_source.saturating_mul(OPEN_PER_HANDSHAKE)),
            shutdown: Shutdown::new(),
            logged: Mutex::new(None),
            conf,
            env,
            tls,
            metrics,
            edge,
        }
    }

    /// Shutdown that waits until every connection has ended. No more connections may be accepted then.
    pub const fn shutdown(&self) -> &Shutdown {
        &self.shutdown
    }

    /// Accepts connections until `stop`, and then those that the kernel has already completed.
    pub async fn accept(self: Arc<Self>, listener: TcpListener, local: SocketAddr, stop: Shutdown) {
        while let Some(accepted) = stop.run_or_stop(listener.accept()).await {
            match accepted {
                Ok((socket, peer)) => self.admit(socket, peer, local),
                Err(error) if is_of_the_peer(&error) => {}
                Err(error) => {
                    self.log_one(|| tracing::error!(%error, "cannot accept connections"));
                    // There may be no free descriptors.
                    sleep(if self.free_descriptor() { ACCEPT_PAUSE_EVICTED } else { ACCEPT_PAUSE }).await;
                }
            }
        }
        self.metrics.draining.set(1.0);
        // Closing the listener resets the connections in its queue. Only the kernel knows all of them.
        let Ok(listener) = listener.into_std() else { return };
        for _ in 0..=LISTEN_BACKLOG {
            match listener.accept() {
                Ok((socket, peer)) => {
                    if let Ok(socket) = socket.set_nonblocking(true).and_then(|()| TcpStream::from_std(socket)) {
                        self.admit(socket, peer, local);
                    }
                }
                Err(error) if is_of_the_peer(&error) => {}
                Err(_) => return,
            }
        }
    }

    /// Closes the oldest greeting, or the open connection that has been silent for the longest time. False if there is
    /// neither.
    fn free_descriptor(&self) -> bool {
        // If there is only one greeting, it may be the visitor that got the last descriptor: the next accept fails even
        // if nobody waits.
        (self.greetings.len() > 1 && self.greetings.revoke_oldest())
            || self.connections.revoke_oldest()
            || self.greetings.revoke_oldest()
    }

    fn admit(self: &Arc<Self>, socket: TcpStream, peer: SocketAddr, local: SocketAddr) {
        let greeting = self.greetings.admit(peer.ip().into());
        let local = socket.local_addr().unwrap_or(local);
        self.shutdown.spawn(self.clone().connection(socket, peer, local, greeting));
    }

    async fn connection(
        self: Arc<Self>,
        socket: TcpStream,
        peer: SocketAddr,
        local: SocketAddr,
        greeting: Permit<Source>,
    ) {
        let _counted = Counted::new(&self.metrics.connections_open);
        // Small records must not wait for an acknowledgement.
        if socket.set_nodelay(true).is_err() {
            return;
        }
        let begun = self.env.clock.now();
        match self.negotiate(socket, peer, begun, greeting).await {
            Ok(accepted) => {
                self.metrics.handshake_seconds.record(self.env.clock.now().saturating_duration_since(begun));
                self.metrics.done(accepted.session.version, accepted.session.resumed);
                self.serve(accepted, peer, local).await;
            }
            Err(Failed { result: result @ "challenge", .. }) => self.metrics.failed(result),
            Err(failed) => {
                self.metrics.failed(failed.result);
                self.log(peer, &failed);
            }
        }
    }

    async fn negotiate(
        &self,
        mut socket: TcpStream,
        peer: SocketAddr,
        begun: Instant,
        greeting: Permit<Source>,
    ) -> Result<Accepted, Failed> {
        let limits = &self.conf.limits;
        let (time, hello_time) = (limits.handshake_time.as_duration(), limits.hello_time.as_duration());
        let hello = self.hello(&mut socket, begun + hello_time.min(time), greeting).await?;
        let permit = self.handshakes.admit(peer.ip().into());
        let _counted = Counted::new(&self.metrics.handshakes_open);
        tokio::select! {
            biased;
            // Boxed, so that a silent visitor's task does not have the size of a handshake.
            accepted = Box::pin(self.tls.accept(socket, hello, begun + time)) => accepted,
            () = sleep_until(begun + time) => Err(Failed::late()),
            () = permit.revoked() => Err(Failed::evicted()),
        }
    }

    /// Reads the visitor's ClientHello.
    async fn hello(
        &self,
        socket: &mut TcpStream,
        deadline: Instant,
        permit: Permit<Source>,
    ) -> Result<Vec<u8>, Failed> {
        let _counted = Counted::new(&self.metrics.greetings_open);
        let received = tokio::select! {
            biased;
            received = hello::receive(socket) => received,
            () = permit.revoked() => return Err(Failed::evicted()),
            () = sleep_until(deadline) => return Err(Failed::late()),
        };
        received.map_err(|error| {
            let result = match error {
                HelloError::Io(_) => "closed",
                HelloError::Malformed(_) => {
                    // Does not wait, since the visitor may not read it.
                    let _ = socket.try_write(&alert(UNEXPECTED_MESSAGE));
                    "protocol"
                }
            };
            Failed { result, message: error.to_string() }
        })
    }

    async fn serve(&self, accepted: Accepted, peer: SocketAddr, local: SocketAddr) {
        let Accepted { mut stream, session } = accepted;
        let permit = self.connections.admit(peer.ip().into());
        let of_http2 = self.conf.upstream_http2.as_ref().filter(|_| session.alpn.as_deref() == Some(HTTP2));
        let served = async {
            match of_http2.or(self.conf.upstream.as_ref()) {
                Some(upstream) => self.pass_on(upstream, &mut stream, &session, peer, local, &permit).await,
                None => self.respond(&mut stream, &session, peer).await,
            }
        };
        let evicted = tokio::select! {
            biased;
            () = served => false,
            () = permit.revoked() => true,
        };
        if evicted {
            self.metrics.connections_evicted.increment(1);
        }
        // An evicted connection gets its close_notify only if this is possible without waiting.
        let _ = timeout(if evicted { Duration::ZERO } else { CLOSE_GRACE }, stream.shutdown()).await;
    }

    /// Answers instead of an upstream, in a demonstration.
    async fn respond(&self, stream: &mut Plain, session: &Session, peer: SocketAddr) {
        let idle = self.conf.limits.idle_time.as_duration();
        let Ok(Some(status)) = timeout(idle, self.edge.status()).await else { return };
        if !status.demo {
            return;
        }
        if let Err(error) = demo::respond(stream, &status.data_center, session, idle).await {
            tracing::debug!(%peer, %error, "cannot send the demo response");
        }
    }

    async fn pass_on(
        &self,
        upstream: &Upstream,
        stream: &mut Plain,
        session: &Session,
        peer: SocketAddr,
        local: SocketAddr,
        permit: &Permit<Source>,
    ) {
        let header = self.conf.proxy_protocol.then(|| upstream::proxy_header(peer, local, session));
        let far = loop {
            match upstream::connect(upstream, &self.env, header.as_deref()).await {
                Ok(far) => break far,
                // In the end this can close this connection itself, which then ends here.
                Err(error) if is_out_of_descriptors(&error) && self.free_descriptor() => {
                    sleep(ACCEPT_PAUSE_EVICTED).await;
                }
                Err(error) => {
                    self.metrics.upstream_failures.increment(1);
                    self.log(peer, &Failed { result: "upstream", message: format!("{upstream}: {error}") });
                    return;
                }
            }
        };
        let idle = self.conf.limits.idle_time.as_duration();
        if let Err(error) = upstream::relay(stream, far, idle, &self.env, &self.shutdown, permit).await {
            tracing::debug!(%peer, %error, "a connection was cut");
        }
    }

    fn log(&self, peer: SocketAddr, failed: &Failed) {
        self.log_one(|| tracing::warn!(%peer, result = failed.result, error = %failed.message, "a connection failed"));
    }

    /// Logs unless another line was logged just before.
    fn log_one(&self, line: impl FnOnce()) {
        let now = self.env.clock.now();
        let mut logged = self.logged.lock();
        if logged.is_none_or(|last| now.saturating_duration_since(last) >= LOG_INTERVAL) {
            *logged = Some(now);
            line();
        }
    }
}
