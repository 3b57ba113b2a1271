//! Metrics and probes for other hosts: [`health::router`](crate::health::router), served over TLS, to certificates of
//! role `scraper`.
//!
//! Flow: a process binds `metrics_listen` and spawns `serve`. A terminator has no certificate: the edge node next to it
//! answers for it, under `/terminator`, with the answers of its loopback listener ([`with_terminator`]).
//! Invariant: a scraper can read these pages and nothing else, and a slow or greedy one costs others nothing:
//! connections and their lives are bounded, and each scraper's requests are paced.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{AppendHeaders, IntoResponse, Response};
use axum::routing::get;
use futures::StreamExt;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;
use tower::ServiceExt;

use crate::env::{BoxListener, Clock, Env, Net};
use crate::health::{AdminError, converse};
use crate::id::NodeName;
use crate::members::MemberLimits;
use crate::mtls::{Acceptor, AcceptorLimits, Tls};

/// Connections of all scrapers.
pub const CONNECTIONS_MAX: usize = 64;
/// Connections of one scraper.
pub const CONNECTIONS_PER_SCRAPER_MAX: usize = 8;
/// Time between two requests of one scraper; an earlier one waits.
pub const PACE: Duration = Duration::from_millis(100);
/// Longest such wait.
const WAIT_MAX: Duration = PACE.saturating_mul(CONNECTIONS_PER_SCRAPER_MAX as u32);
/// Limits on the terminator's answer: time, and size in bytes.
const TERMINATOR_TIMEOUT: Duration = Duration::from_secs(5);
const TERMINATOR_BYTES_MAX: usize = 4 * 1024 * 1024;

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
    let pace = Arc::new(Pace::default());
    let mut connections = JoinSet::new();
    while let Some(Ok(connection)) = incoming.next().await {
        while connections.try_join_next().is_some() {}
        let Some(identity) = connection.peer().identity.clone() else { continue };
        let (router, pace, clock) = (router.clone(), pace.clone(), clock.clone());
        let paced = tower::service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
            let turn = pace.next(&identity.name, clock.now());
            let router = router.clone();
            async move {
                sleep_until(turn).await;
                router.oneshot(request.map(Body::new)).await
            }
        });
        connections.spawn(converse(connection, paced));
    }
}

/// Time at which each scraper's next request is answered.
#[derive(Default)]
struct Pace(Mutex<HashMap<NodeName, Instant>>);

impl Pace {
    /// Time at which a request that arrives now is answered.
    fn next(&self, scraper: &NodeName, now: Instant) -> Instant {
        let mut turns = self.0.lock();
        turns.retain(|_, free_at| *free_at > now);
        let free_at = turns.entry(scraper.clone()).or_insert(now);
        // Requests that were cancelled while they waited must not keep the next one waiting for ever.
        let turn = (*free_at).min(now + WAIT_MAX);
        *free_at = turn + PACE;
        turn
    }
}

/// Adds `/terminator/metrics`, `/terminator/livez` and `/terminator/readyz`, as a terminator's `admin_listen` on
/// this machine answers them.
///
/// # Errors
/// [`AdminError::NotLoopback`]: that traffic is neither encrypted nor authenticated.
pub fn with_terminator(router: Router, address: SocketAddr, net: Arc<dyn Net>) -> Result<Router, AdminError> {
    if !address.ip().is_loopback() {
        return Err(AdminError::NotLoopback { address });
    }
    let page = move |request: Request| {
        let net = net.clone();
        async move {
            let path = request.uri().path_and_query().map_or("", |path| path.as_str());
            let path = path.strip_prefix("/terminator").unwrap_or(path);
            match timeout(TERMINATOR_TIMEOUT, fetch(&*net, address, path)).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(error)) => {
                    (StatusCode::BAD_GATEWAY, format!("terminator at {address}: {error}\n")).into_response()
                }
                Err(_) => {
                    (StatusCode::GATEWAY_TIMEOUT, format!("terminator at {address}: no answer\n")).into_response()
                }
            }
        }
    };
    let pages = ["/terminator/metrics", "/terminator/livez", "/terminator/readyz"];
    Ok(pages.into_iter().fold(router, |router, path| router.route(path, get(page.clone()))))
}

async fn fetch(net: &dyn Net, address: SocketAddr, path: &str) -> io::Result<Response> {
    let socket = net.dial(&address.to_string()).await?;
    let (mut client, connection) = http1::handshake(TokioIo::new(socket)).await.map_err(io::Error::other)?;
    // The request reports its errors.
    let _driven = AbortOnDropHandle::new(tokio::spawn(connection));
    let request = hyper::Request::get(path).header(header::HOST, address.to_string()).body(Body::empty());
    let answer = client.send_request(request.map_err(io::Error::other)?).await.map_err(io::Error::other)?;
    let (head, body) = answer.into_parts();
    let body = to_bytes(Body::new(body), TERMINATOR_BYTES_MAX).await.map_err(io::Error::other)?;
    let kind = head.headers.get(header::CONTENT_TYPE).cloned();
    let kind = kind.map(|kind| [(header::CONTENT_TYPE, kind)]);
    Ok((head.status, kind.map(AppendHeaders), body).into_response())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use hyper::body::Incoming;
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
        folder: tempfile::TempDir,
        address: String,
        ours: Arc<Tls>,
        _task: AbortOnDropHandle<()>,
    }

    fn tls(authority: &CertificateAuthority, folder: &Path, role: Role, name: &str) -> Arc<Tls> {
        let identity = format!("spiffe://prod/{role}/{name}").parse().unwrap();
        let validity = Validity::days(1, SystemClock.unix_ms());
        let path = |end: &str| folder.join(format!("{role}-{name}.{end}"));
        authority.issue(&identity, &[], validity, &SystemRng).unwrap().write(&path("pem"), &path("key"), true).unwrap();
        let files = TlsFiles { ca: folder.join("ca.pem"), cert: path("pem"), key: path("key") };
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
        let folder = tempfile::tempdir().unwrap();
        authority.write(&folder.path().join("ca.pem"), &folder.path().join("ca.key"), false).unwrap();
        let listener = SystemNet.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let ours = tls(&authority, folder.path(), Role::Edge, "e1");
        let task = tokio::spawn(serve(listener, ours.clone(), router, Arc::new(SystemClock)));
        Served { authority, folder, address, ours, _task: AbortOnDropHandle::new(task) }
    }

    impl Served {
        fn tls(&self, role: Role, name: &str) -> Arc<Tls> {
            tls(&self.authority, self.folder.path(), role, name)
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

    #[tokio::test]
    async fn a_greedy_scraper_waits_for_its_turns_and_others_do_not() {
        let pace = Pace::default();
        let (greedy, modest) = ("greedy".parse().unwrap(), "modest".parse().unwrap());
        let now = Instant::now();
        let turns: Vec<_> = (0..5).map(|_| pace.next(&greedy, now)).collect();
        assert_eq!(turns, (0..5).map(|n| now + PACE * n).collect::<Vec<_>>());
        assert_eq!(pace.next(&modest, now), now);
        for _ in 0..99 {
            pace.next(&greedy, now);
        }
        assert_eq!(pace.next(&greedy, now), now + WAIT_MAX, "requests that nobody waits for any more have an end");
        assert_eq!(pace.next(&greedy, now + PACE * 99), now + PACE * 99, "what was waited for is forgotten");
        assert_eq!(pace.0.lock().len(), 1, "and so are scrapers that left");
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
        let served = serve_here(with_terminator(pages(), address, Arc::new(SystemNet)).unwrap());
        let mut client = served.connect(&served.tls(Role::Scraper, "prometheus")).await;
        let (status, page) = get_page(&mut client, "/terminator/metrics").await.unwrap();
        assert!(status == 200 && page.contains("terminator_total 7"), "{status} {page}");
        let (status, page) = get_page(&mut client, "/terminator/readyz?verbose").await.unwrap();
        assert!(status == 503 && page.contains("[-]edge no answer"), "{status} {page}");
        assert!(get_page(&mut client, "/metrics").await.unwrap().1.contains("test_total 3"));
        let elsewhere = with_terminator(pages(), "192.0.2.1:80".parse().unwrap(), Arc::new(SystemNet));
        assert!(matches!(elsewhere, Err(AdminError::NotLoopback { .. })));
        terminator.abort();
        let _ = terminator.await;
        assert_eq!(get_page(&mut client, "/terminator/metrics").await.unwrap().0, 502);
    }
}
