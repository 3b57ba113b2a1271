//! Liveness and readiness of this process, for probes and people.
//!
//! Flow: services register checks with [`Health`], `main` binds an [`Admin`] listener and serves [`router`] on it:
//! `/livez`, `/readyz`, `/readyz/<name>` (with `?verbose` line by line) and `/metrics`. Invariant: live and ready are
//! different states. A process that is not live needs a restart; one that is not ready needs time. A shutdown makes a
//! process not ready at once and leaves it live. The listener is on loopback only: it has no authentication;
//! [`scrape`](crate::scrape) serves the same pages to other hosts.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, RawQuery, State};
use axum::http::{Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::RwLock;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tower::Service;

use crate::accept::next_connection;
use crate::admission::Admission;
use crate::env::{BoxListener, Net};
use crate::shutdown::Shutdown;
use crate::threads::blocking;
use crate::usage;

/// Connections to the administrative listener at once; one more cuts the oldest.
pub const ADMIN_CONNECTIONS_MAX: usize = 32;
/// Longest wait for a request's head, also between two requests of one connection.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest life of one administrative connection; scrapers simply connect again.
pub const ADMIN_CONNECTION_TIME_MAX: Duration = Duration::from_secs(60);
/// Largest request head in bytes.
pub const HEAD_BYTES_MAX: usize = 16 * 1024;
/// Most checks of one kind.
pub const CHECKS_MAX: usize = 64;

/// The name under which a shutdown shows among the readiness checks.
const SHUTDOWN: &str = "shutdown";

/// Result of a check: a remark (may be empty) on success, the reason on failure.
pub type Finding = Result<String, String>;

type Check = Arc<dyn Fn() -> Finding + Send + Sync>;

/// Reason why the administrative listener did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The configured address is reachable from other hosts.
    #[error(
        "administrative address {address} is not a loopback address; use 127.0.0.1 or [::1]: it has no authentication"
    )]
    NotLoopback {
        /// The address.
        address: SocketAddr,
    },
    /// The address cannot be listened on.
    #[error("administrative address {address}: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
}

/// The named checks of a process; cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("Health {{ ready: {:?}, .. }}", self.ready())]
pub struct Health {
    shutdown: Shutdown,
    live: Arc<RwLock<Vec<(&'static str, Check)>>>,
    ready: Arc<RwLock<Vec<(&'static str, Check)>>>,
    on_request: Arc<RwLock<Vec<(&'static str, Check)>>>,
}

/// The findings of all checks of one kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    word: &'static str,
    findings: Vec<(&'static str, Finding)>,
}

impl Health {
    /// A process that lives, and is ready until `shutdown` begins.
    #[must_use]
    pub fn new(shutdown: Shutdown) -> Self {
        Self { shutdown, live: Arc::default(), ready: Arc::default(), on_request: Arc::default() }
    }

    /// Registers a liveness check: only for faults that a restart repairs. Checks run per probe and must not block.
    ///
    /// # Panics
    /// On a name twice, an empty one, or more than [`CHECKS_MAX`]: bugs of the caller.
    pub fn check_live(&self, name: &'static str, check: impl Fn() -> Finding + Send + Sync + 'static) {
        register(&self.live, name, Arc::new(check));
    }

    /// Registers a readiness check.
    ///
    /// # Panics
    /// As [`Health::check_live`].
    pub fn check_ready(&self, name: &'static str, check: impl Fn() -> Finding + Send + Sync + 'static) {
        register(&self.ready, name, Arc::new(check));
    }

    /// Registers a check that only `/readyz/<name>` runs: the process is ready without it.
    ///
    /// # Panics
    /// As [`Health::check_live`].
    pub fn check_on_request(&self, name: &'static str, check: impl Fn() -> Finding + Send + Sync + 'static) {
        register(&self.on_request, name, Arc::new(check));
    }

    /// Registers a readiness check whose result is the newest value of a watch; not ready once its sender is dropped.
    ///
    /// # Panics
    /// As [`Health::check_live`].
    pub fn watch_ready(&self, name: &'static str, value: watch::Receiver<Finding>) {
        self.check_ready(name, move || {
            if value.has_changed().is_err() {
                return Err("stopped".to_owned());
            }
            value.borrow().clone()
        });
    }

    /// Runs every liveness check.
    #[must_use]
    pub fn live(&self) -> Report {
        Report { word: "live", findings: ask(&self.live) }
    }

    /// Runs every readiness check and checks for a shutdown.
    #[must_use]
    pub fn ready(&self) -> Report {
        let mut findings = ask(&self.ready);
        let shutdown = if self.shutdown.is_triggered() { Err("in progress".to_owned()) } else { Ok(String::new()) };
        findings.push((SHUTDOWN, shutdown));
        Report { word: "ready", findings }
    }
}

fn register(checks: &RwLock<Vec<(&'static str, Check)>>, name: &'static str, check: Check) {
    let mut checks = checks.write();
    assert!(!name.is_empty() && name != SHUTDOWN, "a check needs a unique name");
    assert!(checks.iter().all(|(taken, _)| *taken != name), "check `{name}` is registered twice");
    assert!(checks.len() < CHECKS_MAX, "too many health checks");
    checks.push((name, check));
}

fn ask(checks: &RwLock<Vec<(&'static str, Check)>>) -> Vec<(&'static str, Finding)> {
    // Copied out, so that a slow check never keeps others from registering.
    let checks = checks.read().clone();
    checks.iter().map(|(name, check)| (*name, check())).collect()
}

impl Report {
    /// Did every check succeed?
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.findings.iter().all(|(_, finding)| finding.is_ok())
    }

    /// Only the check of that name; `None` if there is none.
    #[must_use]
    pub fn only(mut self, name: &str) -> Option<Self> {
        self.findings.retain(|(have, _)| *have == name);
        (!self.findings.is_empty()).then_some(self)
    }

    /// The last line only, or before it `[+]name ok` or `[-]name reason` for every check.
    #[must_use]
    pub fn text(&self, verbose: bool) -> String {
        let mut text = String::new();
        for (name, finding) in self.findings.iter().filter(|_| verbose) {
            match finding {
                Ok(remark) if remark.is_empty() => text += &format!("[+]{name} ok\n"),
                Ok(remark) => text += &format!("[+]{name} ok: {}\n", remark.escape_debug()),
                Err(reason) => text += &format!("[-]{name} {}\n", reason.escape_debug()),
            }
        }
        text + if self.is_ok() { "" } else { "not " } + self.word + "\n"
    }

    fn answer(&self, query: Option<&str>) -> Response {
        let verbose = query.is_some_and(|query| query.split('&').any(|part| matches!(part, "verbose" | "verbose=1")));
        let status = if self.is_ok() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let headers = [(header::CONTENT_TYPE, "text/plain; charset=utf-8"), (header::CACHE_CONTROL, "no-store")];
        (status, headers, self.text(verbose)).into_response()
    }
}

/// `/livez`, `/readyz`, `/readyz/<name>`, `/metrics`; a process may merge further routes.
pub fn router(health: Health, metrics: PrometheusHandle) -> Router {
    let page = move || async move {
        // Rendering walks every metric: not on a thread that carries requests.
        let rendered = blocking(move || metrics.render() + &usage::render()).await;
        let headers = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
        rendered
            .map_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response(), |text| (headers, text).into_response())
    };
    let live =
        |State(health): State<Health>, RawQuery(query): RawQuery| async move { health.live().answer(query.as_deref()) };
    let ready = |State(health): State<Health>, RawQuery(query): RawQuery| async move {
        health.ready().answer(query.as_deref())
    };
    let one = |State(health): State<Health>, Path(name): Path<String>, RawQuery(query): RawQuery| async move {
        let mut report = health.ready();
        report.findings.extend(ask(&health.on_request));
        match report.only(&name) {
            Some(report) => report.answer(query.as_deref()),
            None => (StatusCode::NOT_FOUND, "no such check\n").into_response(),
        }
    };
    Router::new()
        .route("/livez", get(live))
        .route("/readyz", get(ready))
        .route("/readyz/{name}", get(one))
        .with_state(health)
        .route("/metrics", get(page))
}

/// The administrative listener, bound and not yet serving.
pub struct Admin {
    listener: BoxListener,
    address: SocketAddr,
}

impl Admin {
    /// Binds a loopback address.
    ///
    /// # Errors
    /// [`AdminError::NotLoopback`], [`AdminError::Listen`].
    pub fn bind(address: SocketAddr, net: &dyn Net) -> Result<Self, AdminError> {
        if !address.ip().is_loopback() {
            return Err(AdminError::NotLoopback { address });
        }
        let failed = |source| AdminError::Listen { address, source };
        let listener = net.listen(address).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        Ok(Self { listener, address })
    }

    /// The address that was taken.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Serves until it is dropped. It must go on through a drain, to answer "not ready": spawn it outside of
    /// [`Shutdown::spawn`] and abort it last.
    pub async fn serve(self, router: Router) {
        let places = Admission::new(ADMIN_CONNECTIONS_MAX, ADMIN_CONNECTIONS_MAX);
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            let (socket, _) = next_connection("admin", || self.listener.accept()).await;
            let (place, router) = (places.admit(()), router.clone());
            connections.spawn(async move {
                tokio::select! {
                    () = converse(socket, router) => {}
                    () = place.revoked() => {}
                }
            });
        }
    }
}

/// Answers the requests of one connection, for a bounded time.
pub(crate) async fn converse<S>(socket: impl AsyncRead + AsyncWrite + Unpin, service: S)
where
    S: Service<Request<Incoming>, Response = Response, Error = Infallible> + Clone,
{
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    let connection = server.serve_connection(TokioIo::new(socket), TowerToHyperService::new(service));
    // A probe that disconnects or is slow is not an error.
    let _ = timeout(ADMIN_CONNECTION_TIME_MAX, connection).await;
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;
    use crate::env::SystemNet;

    struct Served {
        health: Health,
        shutdown: Shutdown,
        address: SocketAddr,
        task: tokio::task::JoinHandle<()>,
    }

    fn serve() -> Served {
        let shutdown = Shutdown::new();
        let health = Health::new(shutdown.clone());
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || metrics::counter!("test_total").increment(3));
        let admin = Admin::bind("127.0.0.1:0".parse().unwrap(), &SystemNet).unwrap();
        let address = admin.local_addr();
        let task = tokio::spawn(admin.serve(router(health.clone(), recorder.handle())));
        Served { health, shutdown, address, task }
    }

    impl Served {
        async fn get(&self, path: &str) -> (u16, String) {
            let mut socket = TcpStream::connect(self.address).await.unwrap();
            let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
            socket.write_all(request.as_bytes()).await.unwrap();
            let mut answer = String::new();
            socket.read_to_string(&mut answer).await.unwrap();
            let (head, body) = answer.split_once("\r\n\r\n").unwrap();
            (head[9..12].parse().unwrap(), body.to_owned())
        }
    }

    #[tokio::test]
    async fn a_process_is_ready_when_every_check_is_and_names_failing_checks() {
        let served = serve();
        assert_eq!(served.get("/readyz").await, (200, "ready\n".to_owned()));
        served.health.check_ready("store", || Ok(String::new()));
        let (sender, receiver) = watch::channel(Err("no leader\nyet".to_owned()));
        served.health.watch_ready("raft", receiver);
        assert_eq!(served.get("/readyz").await, (503, "not ready\n".to_owned()));
        let verbose = "[+]store ok\n[-]raft no leader\\nyet\n[+]shutdown ok\nnot ready\n";
        assert_eq!(served.get("/readyz?verbose").await, (503, verbose.to_owned()));
        assert_eq!(served.get("/readyz/store").await, (200, "ready\n".to_owned()));
        assert_eq!(served.get("/readyz/raft?verbose").await.0, 503);
        assert_eq!(served.get("/readyz/nothing").await.0, 404);
        sender.send(Ok("term 7".to_owned())).unwrap();
        let verbose = "[+]store ok\n[+]raft ok: term 7\n[+]shutdown ok\nready\n";
        assert_eq!(served.get("/readyz?verbose").await, (200, verbose.to_owned()));
        drop(sender);
        assert_eq!(served.get("/readyz/raft?verbose").await, (503, "[-]raft stopped\nnot ready\n".to_owned()));
    }

    #[tokio::test]
    async fn live_and_ready_are_different_questions() {
        let served = serve();
        served.health.check_ready("upstream", || Err("lost".to_owned()));
        assert_eq!(served.get("/livez").await, (200, "live\n".to_owned()));
        served.health.check_live("disk", || Err("failed".to_owned()));
        assert_eq!(served.get("/livez?verbose").await, (503, "[-]disk failed\nnot live\n".to_owned()));
        assert_eq!(served.get("/readyz/disk").await.0, 404);
    }

    #[tokio::test]
    async fn a_shutdown_makes_it_not_ready_and_leaves_it_live() {
        let served = serve();
        served.shutdown.trigger();
        let draining = (503, "[-]shutdown in progress\nnot ready\n".to_owned());
        assert_eq!(served.get("/readyz?verbose").await, draining);
        assert_eq!(served.get("/livez").await.0, 200);
        served.task.abort();
    }

    #[tokio::test]
    async fn metrics_are_rendered() {
        let (status, page) = serve().get("/metrics").await;
        assert_eq!(status, 200);
        assert!(page.contains("test_total 3"), "{page}");
    }

    #[tokio::test]
    async fn only_a_loopback_address_is_taken() {
        for address in ["0.0.0.0:0", "[::]:0", "192.0.2.1:80", "[::ffff:10.0.0.1]:80"] {
            let refused = Admin::bind(address.parse().unwrap(), &SystemNet).err().unwrap();
            assert!(matches!(refused, AdminError::NotLoopback { .. }), "{address}");
        }
        let taken = Admin::bind("127.0.0.1:0".parse().unwrap(), &SystemNet).unwrap();
        assert!(matches!(Admin::bind(taken.local_addr(), &SystemNet), Err(AdminError::Listen { .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn silent_connections_keep_no_probe_waiting() {
        // Paused time stands still while a blocking task runs. It moves only if the probe waits for a timeout.
        let (_running, finished) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || finished.recv_timeout(Duration::from_secs(60)));
        let served = serve();
        let mut silent = Vec::new();
        for _ in 0..2 * ADMIN_CONNECTIONS_MAX {
            silent.push(TcpStream::connect(served.address).await.unwrap());
        }
        let before = tokio::time::Instant::now();
        assert_eq!(served.get("/livez").await.0, 200);
        assert!(before.elapsed() < HEADER_TIMEOUT, "it waited until they were cut for their silence");
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_never_comes_is_cut() {
        let served = serve();
        let mut socket = TcpStream::connect(served.address).await.unwrap();
        socket.write_all(b"GET /livez HT").await.unwrap();
        let before = tokio::time::Instant::now();
        let mut answer = Vec::new();
        let _ = socket.read_to_end(&mut answer).await;
        assert!(before.elapsed() < HEADER_TIMEOUT * 2, "{:?}", before.elapsed());
        assert!(!answer.starts_with(b"HTTP/1.1 200"));
    }
}
