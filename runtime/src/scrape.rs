//! Metrics and probes for other hosts: [`health::router`](crate::health::router), served over TLS, to certificates of
//! role `scraper`.
//!
//! Flow: a process binds `metrics_listen` and spawns `serve`. A terminator and `cinnabar sync` have no certificate: the
//! edge node next to them passes on the responses of their loopback listeners ([`with_proxy`]).
//! Invariant: a scraper can read these pages and nothing else, and a slow or greedy one costs others nothing:
//! connections and their lives are bounded, and each scraper's requests are paced.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{AppendHeaders, IntoResponse, Response};
use axum::routing::get;
use futures::StreamExt;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tower::ServiceExt;

use crate::env::{BoxListener, Clock, Env, Net};
use crate::health::{AdminError, converse};
use crate::http::{Client, HttpError, Limits};
use crate::id::NodeName;
use crate::members::MemberLimits;
use crate::mtls::{Acceptor, AcceptorLimits, Tls};
use crate::rates::{Limiter, LimiterClock, Rate};

/// Connections of all scrapers.
pub const CONNECTIONS_MAX: usize = 64;
/// Connections of one scraper.
pub const CONNECTIONS_PER_SCRAPER_MAX: usize = 8;
/// Time between two requests of one scraper; an earlier one waits.
pub const PACE: Duration = Duration::from_millis(100);
/// Scrapers whose pace is remembered.
const SCRAPERS_MAX: usize = 1024;
/// Limits on the response of another process.
const PROXY_LIMITS: Limits = Limits { timeout: Duration::from_secs(5), response_bytes_max: 4 * 1024 * 1024 };

/// Bounds of the port; scrapers are few.
pub const LIMITS: AcceptorLimits = AcceptorLimits {
    handshake_timeout: crate::mtls::HANDSHAKE_TIMEOUT,
    handshakes_max: 256,
    handshakes_per_source_max: 64,
    connections: MemberLimits { others_max: CONNECTIONS_MAX, core_max: 1, per_caller_max: CONNECTIONS_PER_SCRAPER_MAX },
};

/// Serves scrapers on `address` for as long as the process lives; like the administrative listener it goes on through a
/// drain. Call it inside a tokio runtime.
///
/// # Errors
/// [`AdminError::Listen`].
pub fn start(address: SocketAddr, tls: Arc<Tls>, pages: Router, env: &Env) -> Result<(), AdminError> {
    let listener = env.net.listen(address).map_err(|source| AdminError::Listen { address, source })?;
    tokio::spawn(serve(listener, tls, pages, env.clock.clone()));
    Ok(())
}

async fn serve(listener: BoxListener, tls: Arc<Tls>, router: Router, clock: Arc<dyn Clock>) {
    let mut incoming = Acceptor::for_scrapers(listener, tls, LIMITS);
    let pace = Arc::new(Pace::new(clock));
    let mut connections = JoinSet::new();
    while let Some(Ok(connection)) = incoming.next().await {
        while connections.try_join_next().is_some() {}
        let Some(identity) = connection.peer().identity.clone() else { continue };
        let (router, pace) = (router.clone(), pace.clone());
        let paced = tower::service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
            let (router, pace, scraper) = (router.clone(), pace.clone(), identity.name.clone());
            async move {
                pace.turn(&scraper).await;
                router.oneshot(request.map(Body::new)).await
            }
        });
        connections.spawn(converse(connection, paced));
    }
}

/// The rate limit of each scraper.
struct Pace(Limiter<NodeName>);

impl Pace {
    fn new(clock: Arc<dyn Clock>) -> Self {
        Self(Limiter::new(Rate { burst: 1, period: PACE }, SCRAPERS_MAX, &LimiterClock::new(clock)))
    }

    /// Waits until a request may be answered. One that is cancelled meanwhile delays no other.
    async fn turn(&self, scraper: &NodeName) {
        while let Err(wait) = self.0.take(scraper) {
            sleep(wait).await;
        }
    }
}

/// Adds `/NAME/metrics`, `/NAME/livez` and `/NAME/readyz`, as another process's `admin_listen` on this machine answers
/// them.
///
/// # Errors
/// [`AdminError::NotLoopback`]: that traffic is neither encrypted nor authenticated.
pub fn with_proxy(
    router: Router,
    name: &'static str,
    address: SocketAddr,
    net: Arc<dyn Net>,
) -> Result<Router, AdminError> {
    if !address.ip().is_loopback() {
        return Err(AdminError::NotLoopback { address });
    }
    let client = Client::plain(address, PROXY_LIMITS, net);
    let page = move |request: Request| {
        let client = client.clone();
        async move {
            fetch(&client, name, request.uri().to_string()).await.unwrap_or_else(|error| {
                let is_late = matches!(error, HttpError::Timeout);
                let status = if is_late { StatusCode::GATEWAY_TIMEOUT } else { StatusCode::BAD_GATEWAY };
                (status, format!("{name} at {address}: {error}\n")).into_response()
            })
        }
    };
    let pages = ["metrics", "livez", "readyz"].map(|page| format!("/{name}/{page}"));
    Ok(pages.into_iter().fold(router, |router, path| router.route(&path, get(page.clone()))))
}

/// Requests a page from the other process, by its address under `/NAME`.
async fn fetch(client: &Client, name: &str, uri: String) -> Result<Response, HttpError> {
    let request =
        Request::get(uri.split_once(&format!("/{name}/")).map_or(uri.clone(), |(_, page)| format!("/{page}")));
    let request = request.body(Body::empty()).map_err(|error| HttpError::Protocol(error.into()))?;
    let (head, body) = client.fetch(request).await?.into_parts();
    let kind = head.headers.get(header::CONTENT_TYPE).cloned();
    let kind = kind.map(|kind| [(header::CONTENT_TYPE, kind)]);
    Ok((head.status, kind.map(AppendHeaders), body).into_response())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use axum::body::to_bytes;
    use futures::FutureExt;
    use hyper::body::Incoming;
    use hyper::client::conn::http1;
    use hyper_util::rt::TokioIo;
    use metrics_exporter_prometheus::PrometheusBuilder;
    use tokio_util::task::AbortOnDropHandle;

    use super::*;
    use crate::Revocation;
    use crate::env::{SystemClock, SystemNet, SystemRng};
    use crate::health::{Health, router};
    use crate::id::Role;
    use crate::mtls::TlsFiles;
    use crate::pki::{CertificateAuthority, Validity};
    use crate::shutdown::Shutdown;

    const SERVERS: &[Role] = &[Role::Edge];

    /// A port for scrapers, and the authority that it trusts.
    struct Served {
        authority: CertificateAuthority,
        directory: tempfile::TempDir,
        address: String,
        ours: Arc<Tls>,
        _task: AbortOnDropHandle<()>,
    }

    fn tls(authority: &CertificateAuthority, directory: &Path, role: Role, name: &str) -> Arc<Tls> {
        let identity = format!("spiffe://prod/{role}/{name}").parse().unwrap();
        let validity = Validity::days(1, SystemClock.unix_ms());
        let path = |end: &str| directory.join(format!("{role}-{name}.{end}"));
        authority.issue(&identity, &[], validity, &SystemRng).unwrap().write(&path("pem"), &path("key"), true).unwrap();
        let files = TlsFiles { ca: directory.join("ca.pem"), cert: path("pem"), key: path("key") };
        Tls::load(&files, &"prod".parse().unwrap(), Arc::new(SystemClock)).unwrap()
    }

    fn pages() -> Router {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || metrics::counter!("test_total").increment(3));
        router(Health::new(Shutdown::new()), recorder.handle())
    }

    fn serve_here(router: Router) -> Served {
        let cluster = "prod".parse().unwrap();
        let validity = Validity::days(9, SystemClock.unix_ms());
        let authority = CertificateAuthority::create(&cluster, validity, &SystemRng).unwrap();
        let directory = tempfile::tempdir().unwrap();
        authority.write(&directory.path().join("ca.pem"), &directory.path().join("ca.key"), false).unwrap();
        let listener = SystemNet.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let ours = tls(&authority, directory.path(), Role::Edge, "e1");
        let task = tokio::spawn(serve(listener, ours.clone(), router, Arc::new(SystemClock)));
        Served { authority, directory, address, ours, _task: AbortOnDropHandle::new(task) }
    }

    impl Served {
        fn tls(&self, role: Role, name: &str) -> Arc<Tls> {
            tls(&self.authority, self.directory.path(), role, name)
        }

        async fn connect(&self, tls: &Tls) -> http1::SendRequest<Body> {
            let stream = tls.connect_as_scraper(&self.address, SERVERS, &SystemNet).await.unwrap();
            let (client, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
            tokio::spawn(connection);
            client
        }
    }

    async fn get_page(client: &mut http1::SendRequest<Body>, path: &str) -> Option<(u16, String)> {
        let request = hyper::Request::get(path).header("host", "x").body(Body::empty()).unwrap();
        let answer: hyper::Response<Incoming> = client.send_request(request).await.ok()?;
        let status = answer.status().as_u16();
        let body = to_bytes(Body::new(answer.into_body()), 1 << 20).await.ok()?;
        Some((status, String::from_utf8(body.to_vec()).unwrap()))
    }

    #[tokio::test]
    async fn a_scraper_reads_metrics_and_probes_and_no_other_role_does() {
        let served = serve_here(pages());
        let mut client = served.connect(&served.tls(Role::Scraper, "prometheus")).await;
        let (status, page) = get_page(&mut client, "/metrics").await.unwrap();
        assert!(status == 200 && page.contains("test_total 3"), "{status} {page}");
        assert_eq!(get_page(&mut client, "/readyz").await.unwrap(), (200, "ready\n".to_owned()));
        assert_eq!(get_page(&mut client, "/livez").await.unwrap().0, 200);
        assert_eq!(get_page(&mut client, "/").await.unwrap().0, 404);
        for role in Role::MEMBERS {
            let mut client = served.connect(&served.tls(role, "x")).await;
            assert_eq!(get_page(&mut client, "/metrics").await, None, "{role}");
        }
    }

    #[tokio::test]
    async fn a_revoked_scraper_is_cut_off_and_not_let_in_again() {
        let served = serve_here(pages());
        let scraper = served.tls(Role::Scraper, "prometheus");
        let mut client = served.connect(&scraper).await;
        assert!(get_page(&mut client, "/metrics").await.is_some());
        let issued_before_ms = SystemClock.unix_ms() + 60_000;
        let revocation = Revocation { role: Role::Scraper, name: "prometheus".parse().unwrap(), issued_before_ms };
        served.ours.revocations().replace([revocation]);
        assert_eq!(get_page(&mut client, "/metrics").await, None, "the open connection");
        assert_eq!(get_page(&mut served.connect(&scraper).await, "/metrics").await, None, "a new one");
        assert!(get_page(&mut served.connect(&served.tls(Role::Scraper, "other")).await, "/metrics").await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_greedy_scraper_waits_for_its_turns_and_others_do_not() {
        let pace = Pace::new(Arc::new(SystemClock));
        let (greedy, modest) = ("greedy".parse().unwrap(), "modest".parse().unwrap());
        let start = SystemClock.now();
        for n in 0..5 {
            pace.turn(&greedy).await;
            assert_eq!(start.elapsed(), PACE * n);
        }
        assert!(pace.turn(&modest).now_or_never().is_some());
        assert!((0..99).all(|_| pace.turn(&greedy).now_or_never().is_none()));
        pace.turn(&greedy).await;
        assert_eq!(start.elapsed(), PACE * 5, "cancelled requests delay no other");
    }

    #[tokio::test]
    async fn a_terminators_pages_come_from_its_loopback_listener() {
        let admin = crate::health::Admin::bind("127.0.0.1:0".parse().unwrap(), &SystemNet).unwrap();
        let address = admin.local_addr();
        let health = Health::new(Shutdown::new());
        health.check_ready("edge", || Err("no answer".to_owned()));
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || metrics::counter!("terminator_total").increment(7));
        let terminator = AbortOnDropHandle::new(tokio::spawn(admin.serve(router(health, recorder.handle()))));
        let served = serve_here(with_proxy(pages(), "terminator", address, Arc::new(SystemNet)).unwrap());
        let mut client = served.connect(&served.tls(Role::Scraper, "prometheus")).await;
        let (status, page) = get_page(&mut client, "/terminator/metrics").await.unwrap();
        assert!(status == 200 && page.contains("terminator_total 7"), "{status} {page}");
        let (status, page) = get_page(&mut client, "/terminator/readyz?verbose").await.unwrap();
        assert!(status == 503 && page.contains("[-]edge no answer"), "{status} {page}");
        assert!(get_page(&mut client, "/metrics").await.unwrap().1.contains("test_total 3"));
        let elsewhere = with_proxy(pages(), "terminator", "192.0.2.1:80".parse().unwrap(), Arc::new(SystemNet));
        assert!(matches!(elsewhere, Err(AdminError::NotLoopback { .. })));
        terminator.abort();
        let _ = terminator.await;
        assert_eq!(get_page(&mut client, "/terminator/metrics").await.unwrap().0, 502);
    }
}
