//! The loopback listener to which the provider sends the browser back (RFC 8252 section 7.3).
//!
//! Invariant: only a request with this sign-in's `state` ends the wait, and no connection waits for another one.

use std::collections::HashMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_authority_api::problem::echo;
use cinnabar_runtime::accept::next_connection;
use cinnabar_runtime::env::{BoxIo, Listener};
use cinnabar_runtime::{Admission, Source};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use sha2::{Digest, Sha256};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::commands::error::{CliError, failed};

/// Path of the redirect URI.
pub const PATH: &str = "/callback";
/// Longest time for a person to sign in.
const SIGN_IN_MAX: Duration = Duration::from_secs(300);
/// Open connections; the oldest is closed.
const CONNECTIONS_MAX: usize = 64;

type Query = HashMap<String, String>;

/// Waits for the browser, and returns the authorization code.
pub async fn code(listener: &dyn Listener, state: &str, provider: &str) -> Result<String, CliError> {
    let returned = async {
        let (open, mut connections) = (Admission::new(CONNECTIONS_MAX, CONNECTIONS_MAX), JoinSet::new());
        loop {
            tokio::select! {
                (socket, from) = next_connection("login", || listener.accept()) => {
                    let (permit, served) = (open.admit(Source::from(from.ip())), serve(socket, state.to_owned()));
                    connections.spawn(async move {
                        tokio::select! { query = served => query, () = permit.revoked() => None }
                    });
                }
                Some(ended) = connections.join_next() => if let Ok(Some(query)) = ended { return query },
            }
        }
    };
    let late = |_| failed(format!("nobody signed in within {} s", SIGN_IN_MAX.as_secs()));
    let mut query = timeout(SIGN_IN_MAX, returned).await.map_err(late)?;
    // The code of another provider must not be sent to this one (RFC 9207).
    if let Some(other) = query.get("iss").filter(|issuer| *issuer != provider) {
        return Err(CliError::Denied(format!("the browser returned from `{}`, not from --provider", echo(other))));
    }
    query.remove("code").ok_or_else(|| {
        let [error, why] = ["error", "error_description"].map(|name| echo(query.get(name).map_or("", String::as_str)));
        CliError::Denied(format!("the provider refused the sign-in: {error} {why}"))
    })
}

/// Answers one request, and returns its query if it belongs to this sign-in.
async fn serve(socket: BoxIo, state: String) -> Option<Query> {
    let found = std::sync::OnceLock::new();
    let service = service_fn(|request: Request<Incoming>| {
        let query = parse(request.uri());
        // Digests are compared, so that the time says nothing about the state.
        let is_ours = query.get("state").is_some_and(|sent| Sha256::digest(sent) == Sha256::digest(&state));
        let (status, text) = if is_ours && request.uri().path() == PATH {
            let _ = found.set(query);
            (StatusCode::OK, "Close this page. The terminal shows the result.\n")
        } else {
            (StatusCode::NOT_FOUND, "Open the address that `cinnabar login` printed.\n")
        };
        let response = Response::builder().status(status).header("content-type", "text/plain");
        std::future::ready(Ok::<_, Infallible>(response.body(Full::new(Bytes::from(text))).expect("it is constant")))
    });
    let _ = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(socket), service).await;
    found.into_inner()
}

fn parse(uri: &Uri) -> Query {
    let decode = |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();
    let pairs = uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (decode(name), decode(value))).collect()
}
