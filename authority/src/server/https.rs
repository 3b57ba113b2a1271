//! Connections: customers over TLS 1.2 and 1.3, operators over the mutual TLS of the cluster. Both reach the same
//! router.
//!
//! Flow: [`serve_customers`] accepts connections, does the TLS handshake and reads requests over HTTP/2 or HTTP/1.1, as
//! agreed in the handshake. [`serve_members`] serves the connections of [`cinnabar_runtime::Acceptor`], over HTTP/2
//! only. Each request carries the connection's [`PeerInfo`]. Invariant: a new connection never waits for an old one
//! ([`Connections`]). Handshakes, headers, and the number and age of connections are limited. A shutdown lets requests
//! in progress finish, for a limited time.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::body::Body;
use axum::extract::Request;
use axum::routing::any_service;
use axum::{Extension, Router};
use cinnabar_runtime::accept::next_connection;
use cinnabar_runtime::env::{BoxIo, BoxListener};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Clock, PeerInfo, Shutdown, file};
use futures::StreamExt;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::Acceptor;
use rustls::time_provider::TimeProvider;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tower::ServiceExt;

use super::connections::{Authentication, ConnectionSlot, Connections};
use super::machine_service::status;
use super::metrics::{OpenConnection, count_handshake};
use super::startup::RENEW_CERTIFICATE;
use crate::digest::sha256;
use crate::limits::{
    CONNECTION_END_S_MAX, CONNECTION_LIFE_S_MAX, HEADER_BYTES_MAX, HEADER_TIMEOUT_S, SILENT_END_S_MAX, STREAMS_MAX,
};
use crate::machines::issue::revoked;

/// Maximum duration of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a connection with an expired certificate takes requests, and after which it is closed.
const EXPIRED_LIFE: Duration = Duration::from_secs(2);
const EXPIRED_END: Duration = Duration::from_secs(30);
/// Time for which a connection of a revoked machine takes requests. It is closed after twice this time.
const REVOKED_LIFE: Duration = Duration::from_secs(2);
/// Idle time after which an HTTP/2 peer gets a ping, and the longest wait for its answer.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Maximum number of streams that a peer has reset and that are not cleaned up yet (CVE-2023-44487).
const PENDING_RESETS_MAX: usize = 32;
/// Flow-control window of one stream, and of one connection, in bytes.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 1024 * 1024;
/// Interval at which the files of the customers' certificate are checked for changes.
pub const WATCH_INTERVAL: Duration = Duration::from_secs(10);
/// Largest certificate or key file, in bytes.
const FILE_BYTES_MAX: usize = 256 * 1024;
/// Protocols for ALPN, the preferred one first.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Files of the certificate that customers see; PEM.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpsFiles {
    /// The server's certificate, then the intermediate ones.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// Errors in the certificate for customers. They are the operator's fault.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HttpsError {
    /// A file cannot be read or is too large.
    #[error("{key}: cannot read {}: {source}", path.display())]
    Read {
        /// The key of the configuration that names the file.
        key: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A file is not PEM, or does not contain what it should.
    #[error("{key}: {}: expected {expected}", path.display())]
    Content {
        /// The key of the configuration that names the file.
        key: &'static str,
        /// The file.
        path: PathBuf,
        /// Content that it should have.
        expected: &'static str,
    },
    /// Certificate and key do not match, or are of an unsupported kind.
    #[error("certificate and key for customers: {0}")]
    Library(#[from] rustls::Error),
}

/// The certificate for customers, which can be replaced while it is in use.
pub struct Https {
    files: HttpsFiles,
    clock: Arc<dyn Clock>,
    current: ArcSwap<TlsConfig>,
    /// One reload at a time, so that an older read never replaces a newer one.
    reloading: Mutex<()>,
}

/// Configuration for new connections.
struct TlsConfig {
    config: Arc<ServerConfig>,
    /// Digest of the files that it was read from.
    digest: [u8; 32],
}

impl Https {
    /// Loads the files. The reads are small and blocking: call it before serving.
    ///
    /// # Errors
    /// [`HttpsError`] names the file and the fault.
    pub fn load(files: HttpsFiles, clock: Arc<dyn Clock>) -> Result<Arc<Self>, HttpsError> {
        let current = ArcSwap::from_pointee(config(&files, &clock, None)?.expect("nothing was loaded before"));
        Ok(Arc::new(Self { files, clock, current, reloading: Mutex::new(()) }))
    }

    /// Reloads the files, for all new connections; returns whether they had changed.
    ///
    /// # Errors
    /// [`HttpsError`]; the previous certificate stays in use.
    pub fn reload(&self) -> Result<bool, HttpsError> {
        let _one_at_a_time = self.reloading.lock();
        let loaded = config(&self.files, &self.clock, Some(self.current.load().digest))?;
        let changed = loaded.is_some();
        if let Some(loaded) = loaded {
            self.current.store(Arc::new(loaded));
        }
        Ok(changed)
    }

    /// A digest of the files in use.
    #[cfg(test)]
    pub(super) fn in_use(&self) -> [u8; 32] {
        self.current.load().digest
    }

    /// Checks the files every [`WATCH_INTERVAL`] and reloads them when they have changed, until the shutdown. Files
    /// that do not load are tried again every time, since certificate and key are replaced one after the other.
    pub async fn watch(self: Arc<Self>, shutdown: Shutdown) {
        let mut last_fault = String::new();
        while shutdown.run_or_stop(sleep(WATCH_INTERVAL)).await.is_some() {
            self.clone().look(&mut last_fault).await;
        }
    }

    /// Checks the files once. A fault that is the same as the last one is not logged again.
    pub async fn look(self: Arc<Self>, last_fault: &mut String) {
        let Ok(outcome) = blocking(move || self.reload()).await else { return };
        match outcome {
            Ok(changed) => {
                last_fault.clear();
                if changed {
                    tracing::info!("a new certificate for customers is in use");
                }
            }
            Err(error) => {
                let fault = error.to_string();
                if fault != *last_fault {
                    tracing::error!(error = %fault, "the new certificate for customers is refused, the old one stays in use");
                    *last_fault = fault;
                }
            }
        }
    }
}

/// The process's clock, for rustls.
#[derive(derive_more::Debug)]
#[debug("WallTime")]
struct WallTime(Arc<dyn Clock>);

impl TimeProvider for WallTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis(self.0.unix_ms())))
    }
}

/// Reads the files; `None` if they have not changed since `before`.
fn config(
    files: &HttpsFiles,
    clock: &Arc<dyn Clock>,
    before: Option<[u8; 32]>,
) -> Result<Option<TlsConfig>, HttpsError> {
    let (cert, key) = (("customers.cert", &files.cert), ("customers.key", &files.key));
    let read = |(key, path): (_, &PathBuf)| {
        file::read_bounded(path, FILE_BYTES_MAX).map_err(|source| HttpsError::Read { key, path: path.clone(), source })
    };
    let content = |(key, path): (_, &PathBuf), expected| HttpsError::Content { key, path: path.clone(), expected };
    let (chain_pem, key_pem) = (read(cert)?, zeroize::Zeroizing::new(read(key)?));
    let digest = sha256(&[sha256(&chain_pem), sha256(&key_pem)].concat());
    if before == Some(digest) {
        return Ok(None);
    }
    let chain = CertificateDer::pem_slice_iter(&chain_pem).collect::<Result<Vec<_>, _>>();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain = chain.ok_or_else(|| content(cert, "CERTIFICATE blocks"))?;
    let key = PrivateKeyDer::from_pem_slice(&key_pem).map_err(|_| content(key, "one private key"))?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ServerConfig::builder_with_details(provider, Arc::new(WallTime(clock.clone())))
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    config.alpn_protocols = PROTOCOLS.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(Some(TlsConfig { config: Arc::new(config), digest }))
}

/// Serves customers until shutdown, then lets requests in progress finish.
pub async fn serve_customers(
    listener: BoxListener,
    tls: Arc<Https>,
    room: Connections,
    router: Router,
    shutdown: Shutdown,
) {
    while let Some((socket, address)) = shutdown.run_or_stop(next_connection("https", || listener.accept())).await {
        let (config, router, ends) = (tls.current.load().config.clone(), router.clone(), shutdown.clone());
        let (place, authentication) = room.admit(address.ip());
        shutdown.spawn(async move {
            let _open = OpenConnection::new();
            converse(socket, address, config, router, (place, authentication), ends).await;
        });
    }
}

async fn converse(
    socket: BoxIo,
    address: SocketAddr,
    config: Arc<ServerConfig>,
    router: Router,
    (mut place, authentication): (ConnectionSlot, Authentication),
    shutdown: Shutdown,
) {
    let handshake = async {
        let greeting = LazyConfigAcceptor::new(Acceptor::default(), socket);
        let greeting = tokio::select! {
            greeting = greeting => greeting,
            () = place.evicted() => return None,
        };
        let handshake = match greeting {
            Ok(greeting) => greeting.into_stream(config),
            Err(error) => return Some(Err(error)),
        };
        place.greeted();
        tokio::select! {
            shaken = handshake => Some(shaken),
            () = place.evicted() => None,
        }
    };
    let stream = match timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Some(Ok(stream))) => stream,
        Ok(None) => return count_handshake("evicted"),
        Ok(Some(Err(error))) => {
            tracing::debug!(%address, %error, "a customer's handshake failed");
            return count_handshake("failed");
        }
        Err(_) => return count_handshake("timeout"),
    };
    count_handshake("accepted");
    // The handshake has agreed on the protocol, so there is no need to wait for the first bytes.
    let http2 = stream.get_ref().1.alpn_protocol() == Some(PROTOCOLS[0]);
    let peer = PeerInfo { identity: None, peer_addr: Some(address), certificate: None };
    let router = router.layer(Extension(authentication));
    let life = Duration::from_secs(CONNECTION_LIFE_S_MAX);
    serve(stream, peer, router, http2, (Some(place), life), shutdown).await;
}

/// Serves operators and machines, over connections with the cluster's mutual TLS, until shutdown. A connection takes no
/// new requests after `life`: the next one shows the certificate that its owner has by then.
pub async fn serve_members(
    mut incoming: cinnabar_runtime::Acceptor,
    router: Router,
    life: Duration,
    shutdown: Shutdown,
) {
    while let Some(Some(next)) = shutdown.run_or_stop(incoming.next()).await {
        let Ok(stream) = next else { continue };
        let (peer, router, ends) = (stream.peer().clone(), router.clone(), shutdown.clone());
        if stream.is_revoked_machine() {
            let refused = serve(stream, peer, Router::new().fallback(refuse), true, (None, REVOKED_LIFE), ends);
            shutdown.spawn(async move { drop(timeout(2 * REVOKED_LIFE, refused).await) });
        } else if stream.is_expired() {
            let renewals = Router::new().route(RENEW_CERTIFICATE, any_service(router.clone()));
            let renewals = renewals.route("/cinnabar.authority.v1.Machine/Renew", any_service(router));
            let served = serve(stream, peer, renewals.fallback(expired), true, (None, EXPIRED_LIFE), ends);
            shutdown.spawn(async move { drop(timeout(EXPIRED_END, served).await) });
        } else {
            shutdown.spawn(async move { serve(stream, peer, router, true, (None, life), ends).await });
        }
    }
}

/// Answers any request of a revoked machine. The store refuses the machine, so it learns of its revocation here.
async fn refuse(Extension(peer): Extension<PeerInfo>) -> axum::response::Response {
    let name = peer.identity.as_ref().map_or("", |identity| identity.name.as_str());
    status(&revoked(name)).into_http::<Body>()
}

/// Answers every request but a renewal, if the caller's certificate has expired.
async fn expired() -> axum::response::Response {
    tonic::Status::unauthenticated("The certificate has expired: it can only be renewed.").into_http::<Body>()
}

/// Serves one connection. After `life` it takes no new requests. Customers' connections have a place, which they can
/// lose.
async fn serve(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    peer: PeerInfo,
    router: Router,
    http2: bool,
    (mut place, life): (Option<ConnectionSlot>, Duration),
    shutdown: Shutdown,
) {
    let asked = Arc::new(AtomicBool::new(false));
    let seen = asked.clone();
    let service = hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
        seen.store(true, Ordering::Relaxed);
        let mut request: Request = request.map(Body::new);
        request.extensions_mut().insert(peer.clone());
        router.clone().oneshot(request)
    });
    let builder = builder(http2);
    let connection = builder.serve_connection(TokioIo::new(stream), service);
    tokio::pin!(connection);
    // A peer that disconnects or breaks the protocol is not an error here. Its requests are counted where they are
    // answered.
    tokio::select! {
        _ = connection.as_mut() => return,
        () = shutdown.wait() => {}
        () = outlived(&mut place, life) => {}
    }
    connection.as_mut().graceful_shutdown();
    if place.is_none() {
        // Requests of members have their own limits.
        tokio::select! {
            _ = connection.as_mut() => return,
            () = shutdown.wait() => {}
        }
    }
    let ending = async {
        // HTTP/2 waits for a silent peer. If there was no request, only bytes on their way are left to finish.
        let ended = timeout(Duration::from_secs(SILENT_END_S_MAX), connection.as_mut()).await.is_ok();
        if !ended && asked.load(Ordering::Relaxed) {
            let _ = timeout(Duration::from_secs(CONNECTION_END_S_MAX), connection).await;
        }
    };
    let cut = async {
        match &mut place {
            Some(place) => place.cut().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! { () = ending => {}, () = cut => {} }
}

/// Waits until a connection has reached its maximum age or lost its place.
async fn outlived(place: &mut Option<ConnectionSlot>, life: Duration) {
    match place {
        Some(place) => drop(timeout(life, place.lost()).await),
        None => sleep(life).await,
    }
}

fn builder(http2: bool) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(Duration::from_secs(HEADER_TIMEOUT_S))
        .max_buf_size(HEADER_BYTES_MAX as usize);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(Some(KEEP_ALIVE))
        .keep_alive_timeout(KEEP_ALIVE)
        .max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
        .max_header_list_size(HEADER_BYTES_MAX);
    if http2 { builder.http2_only() } else { builder.http1_only() }
}
