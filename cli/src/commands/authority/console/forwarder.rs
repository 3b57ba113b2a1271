//! The console on loopback: plain HTTP for the browser, and the caller's verified TLS to the authority.
//!
//! Flow: the forwarder signs in with a link, and keeps the session's cookie itself: a browser would send it to every
//! port of this host. It signs in again when the session has ended, unless the person signed out.
//! Invariant: only a request with the secret of the printed address, and for a loopback host, is forwarded. It has the
//! rights of a session: it never carries the token, and the authority takes it for a browser's, whose certificate only
//! signs in.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_authority_api::http::{SessionAnswer, SessionLink, SignIn};
use cinnabar_runtime::accept::next_connection;
use cinnabar_runtime::env::BoxIo;
use cinnabar_runtime::{Admission, Env, Permit, Source};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, COOKIE, HOST, HeaderMap, HeaderValue, SET_COOKIE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::sync::{Mutex, Notify};
use tokio::time::timeout;
use tonic::body::Body;

use super::link_call;
use crate::commands::authority::AuthorityArgs;
use crate::commands::error::{CliError, failed};
use crate::commands::report::{Format, print};

/// Open connections that have not shown the secret; the oldest is closed.
const UNAUTHENTICATED_MAX: usize = 64;
/// Longest time for the headers of a request to arrive.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time from the headers of a request to those of its answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Largest body that is kept in memory, in bytes; the authority's own limit is lower.
const BODY_BYTES_MAX: usize = 1024 * 1024;
/// The address of the calls that sign in and out.
const SESSION: &str = "/v1/session";
/// The header that the console's page sends.
const CONSOLE: &str = "x-cinnabar-console";
/// The header by which the authority knows a browser's request.
const FETCH_SITE: &str = "sec-fetch-site";
/// The browser's headers that are passed on.
const PASSED: [&str; 4] = ["content-type", "if-none-match", CONSOLE, FETCH_SITE];

/// The state that all connections share.
struct Forwarder {
    at: AuthorityArgs,
    /// SHA-256 of the secret: the time of a comparison with it says nothing about the secret.
    digest: [u8; 32],
    session: Mutex<Session>,
}

/// The session at the authority.
#[derive(Default)]
struct Session {
    cookie: Option<HeaderValue>,
    /// Did the person sign out, or sign in as somebody else? Then the session is not renewed.
    is_chosen: bool,
}

/// Signs in, prints the address, and serves until the process is stopped.
pub async fn serve(address: SocketAddr, at: AuthorityArgs, format: Format) -> Result<(), CliError> {
    if !address.ip().is_loopback() {
        return Err(CliError::Usage(format!("--listen {address}: there is no TLS, so use loopback: 127.0.0.1:0")));
    }
    let (env, mut secret) = (Env::system(), [0; 16]);
    env.rng.fill(&mut secret).map_err(failed)?;
    let secret = hex::encode(secret);
    let listener = env.net.listen(address).map_err(|error| failed(format!("--listen {address}: {error}")))?;
    let forwarder = Arc::new(Forwarder { at, digest: Sha256::digest(&secret).into(), session: Mutex::default() });
    timeout(ANSWER_TIMEOUT, forwarder.renew()).await.map_err(|_| silent())??;
    print(format, &json!({ "url": format!("http://{}/{secret}/", listener.local_addr().map_err(failed)?) }), None)?;
    let unauthenticated = Admission::new(UNAUTHENTICATED_MAX, UNAUTHENTICATED_MAX);
    loop {
        let (socket, from) = next_connection("console", || listener.accept()).await;
        tokio::spawn(converse(forwarder.clone(), socket, unauthenticated.admit(Source::from(from.ip()))));
    }
}

/// Serves one connection. It is unauthenticated until one of its requests has the secret.
async fn converse(forwarder: Arc<Forwarder>, socket: BoxIo, unauthenticated: Permit<Source>) {
    let known = Arc::new(Notify::new());
    let shown = known.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let (forwarder, target) = (forwarder.clone(), forwarder.target(&request));
        if target.is_some() {
            shown.notify_one();
        }
        async move { Ok::<_, Infallible>(forwarder.answer(target, request).await) }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    let evicted = async move {
        tokio::select! { biased; () = known.notified() => {}, () = unauthenticated.revoked() => return }
        drop(unauthenticated);
        std::future::pending().await
    };
    tokio::select! { _ = builder.serve_connection(TokioIo::new(socket), service) => {}, () = evicted => {} }
}

impl Forwarder {
    /// Path and query at the authority; none for a request that must not be forwarded.
    fn target(&self, request: &Request<Incoming>) -> Option<String> {
        let (secret, rest) = request.uri().path_and_query()?.as_str().strip_prefix('/')?.split_once('/')?;
        let is_console = rest.is_empty() || rest.starts_with("console/") || rest.starts_with("v1/");
        let is_allowed = <[u8; 32]>::from(Sha256::digest(secret)) == self.digest && is_console;
        (is_allowed && is_loopback(request.headers().get(HOST)?.to_str().ok()?)).then(|| format!("/{rest}"))
    }

    async fn answer(&self, target: Option<String>, request: Request<Incoming>) -> Response<Body> {
        let Some(target) = target else {
            return problem(StatusCode::NOT_FOUND, "not-found", "Open the address that `cinnabar console` printed.");
        };
        let answered = timeout(ANSWER_TIMEOUT, self.forward(&target, request)).await.unwrap_or_else(|_| Err(silent()));
        answered.unwrap_or_else(|error| match error {
            CliError::Denied(_) | CliError::Certificate(_) => {
                problem(StatusCode::UNAUTHORIZED, "unauthenticated", &error.to_string())
            }
            _ => problem(StatusCode::SERVICE_UNAVAILABLE, "unavailable", &error.to_string()),
        })
    }

    async fn forward(&self, target: &str, request: Request<Incoming>) -> Result<Response<Body>, CliError> {
        let (head, body) = request.into_parts();
        let body = Limited::new(body, BODY_BYTES_MAX).collect().await.map_err(failed)?.to_bytes();
        let (method, headers) = (&head.method, &head.headers);
        if target == "/" {
            // The printed address is always the caller's own session.
            let mut session = self.session.lock().await;
            if session.is_chosen {
                *session = Session::default();
            }
        }
        // This call answers 200 also without a session. If the credential is refused, it says just that.
        if target == SESSION && method == Method::GET {
            let _ = self.renew().await;
        }
        let cookie = self.session.lock().await.cookie.clone();
        let mut answer = self.send(method, target, headers, cookie.clone(), body.clone()).await?;
        if answer.status() == StatusCode::UNAUTHORIZED && target != SESSION && self.renew().await.is_ok() {
            // A request that was refused for its session has changed nothing.
            let renewed = self.session.lock().await.cookie.clone();
            if renewed != cookie {
                answer = self.send(method, target, headers, renewed, body).await?;
            }
        }
        if let Some(cookie) = take_cookie(&mut answer) {
            *self.session.lock().await = Session { cookie: Some(cookie), is_chosen: true };
        }
        Ok(answer)
    }

    /// Signs in with the caller's credential, unless the session is still valid or the person chose another.
    async fn renew(&self) -> Result<(), CliError> {
        let mut session = self.session.lock().await;
        if session.is_chosen {
            return Ok(());
        }
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(CONSOLE, HeaderValue::from_static("1"));
        if session.cookie.is_some() {
            let answer = self.send(&Method::GET, SESSION, &headers, session.cookie.clone(), Bytes::new()).await?;
            let body = Limited::new(answer.into_body(), BODY_BYTES_MAX).collect().await.map_err(failed)?.to_bytes();
            if serde_json::from_slice::<SessionAnswer>(&body).is_ok_and(|answer| answer.session.is_some()) {
                return Ok(());
            }
        }
        let link = self.at.ask::<SessionLink>(&link_call(), ANSWER_TIMEOUT).await?.body.link;
        let body = json!(SignIn { token: None, link: Some(link) }).to_string().into();
        let mut answer = self.send(&Method::POST, SESSION, &headers, None, body).await?;
        let refused = format!("the authority refused its own sign-in link with status {}", answer.status());
        session.cookie = Some(take_cookie(&mut answer).ok_or_else(|| failed(refused))?);
        Ok(())
    }

    async fn send(
        &self,
        method: &Method,
        target: &str,
        from_browser: &HeaderMap,
        cookie: Option<HeaderValue>,
        body: Bytes,
    ) -> Result<Response<Body>, CliError> {
        let mut request = Request::builder().method(method).uri(target).body(Full::new(body)).map_err(failed)?;
        let headers = request.headers_mut();
        headers.insert(FETCH_SITE, HeaderValue::from_static("same-origin"));
        for name in PASSED {
            if let Some(value) = from_browser.get(name) {
                headers.insert(name, value.clone());
            }
        }
        if let Some(cookie) = cookie {
            headers.insert(COOKIE, cookie);
        }
        let mut answer = self.at.exchange(request).await?;
        *answer.version_mut() = hyper::Version::HTTP_11;
        Ok(answer)
    }
}

/// Removes `Set-Cookie` from an answer, and returns the value for `Cookie`.
fn take_cookie(answer: &mut Response<Body>) -> Option<HeaderValue> {
    answer.headers_mut().remove(SET_COOKIE)?.to_str().ok()?.split(';').next()?.parse().ok()
}

/// Does a `Host` header name this machine? Another site's name can be made to resolve to it (DNS rebinding). The port
/// may differ, behind `ssh -L`.
fn is_loopback(host: &str) -> bool {
    let Ok(authority) = host.parse::<hyper::http::uri::Authority>() else { return false };
    let host = authority.host().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn silent() -> CliError {
    CliError::Unreachable("the authority does not answer".to_owned())
}

/// A rejection in the form of the authority's.
fn problem(status: StatusCode, code: &str, detail: &str) -> Response<Body> {
    let problem =
        json!({ "type": format!("/errors/{code}"), "code": code, "status": status.as_u16(), "detail": detail });
    let mut answer = Response::new(Body::new(Full::new(Bytes::from(problem.to_string()))));
    *answer.status_mut() = status;
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_machine_are_hosts() {
        for host in ["127.0.0.1:8080", "localhost:1", "localhost", "[::1]:8080"] {
            assert!(is_loopback(host), "{host}");
        }
        for host in ["", "evil.example:8080", "localhost.evil.example", "127.0.0.1.evil.example:80", "192.0.2.1:80"] {
            assert!(!is_loopback(host), "{host}");
        }
    }
}
