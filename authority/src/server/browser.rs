//! Requests of browsers: the session's cookie, and the checks against requests that other sites cause.
//!
//! A browser adds cookie and client certificate by itself, also to a request that another site made it send.
//! Invariant: such a request is refused before any credential is read. Three things ensure this independently: the
//! cookie's `SameSite=Strict`, the origin that the browser names, and a header that another site cannot set, because no
//! answer permits it (CORS). Source: Fetch Metadata Request Headers (W3C), RFC 6265bis.

use std::time::Duration;

use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use cinnabar_runtime::PeerInfo;

use super::callers;
use crate::problem::{Code, Problem};

/// Name of the cookie. With this prefix, neither another host nor a page without TLS can set it.
const COOKIE: &str = "__Host-cinnabar";
/// The header that the console's page sends.
const CONSOLE: &str = "x-cinnabar-console";
/// The relation between the requesting page and this server, according to the browser.
const FETCH_SITE: &str = "sec-fetch-site";

/// May a browser have added the request's credentials? It never adds a token by itself.
pub fn is_browser(headers: &HeaderMap) -> bool {
    is_marked(headers) && callers::token(headers) == Ok(None)
}

fn is_marked(headers: &HeaderMap) -> bool {
    [CONSOLE, FETCH_SITE, "origin"].iter().any(|name| headers.contains_key(*name)) || cookie(headers).is_some()
}

/// Removes the connection's identity from a browser's request. For the gRPC calls, which no browser may make.
pub fn without_identity(mut request: Request) -> Request {
    if is_marked(request.headers()) {
        request.extensions_mut().insert(PeerInfo::default());
    }
    request
}

/// Checks that a browser's request comes from the console's own page, or that a person typed its address.
///
/// # Errors
/// `forbidden`.
pub fn check_origin(parts: &Parts) -> Result<(), Problem> {
    let text = |name: &str| parts.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let host = parts.uri.authority().map(|host| host.as_str()).or_else(|| text(header::HOST.as_str()));
    let is_own = match (text(FETCH_SITE), text(header::ORIGIN.as_str())) {
        (Some(site), _) => ["same-origin", "none"].contains(&site),
        (None, Some(origin)) => host.is_some() && origin.strip_prefix("https://") == host,
        (None, None) => true,
    };
    if !is_own {
        return Err(Problem::new(Code::Forbidden, "Another site caused this request."));
    }
    if !parts.method.is_safe() && text(CONSOLE) != Some("1") {
        let refused = Problem::new(Code::Forbidden, "A change from a browser needs the console's header.");
        return Err(refused.hint("send `X-Cinnabar-Console: 1`"));
    }
    Ok(())
}

/// The value of the session's cookie; empty, which is no session's secret, if there are several.
pub fn cookie(headers: &HeaderMap) -> Option<&[u8]> {
    // Bytes, because the cookies of other programs on this host need not be ASCII.
    let pairs = headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let mut values = pairs.filter_map(|pair| pair.trim_ascii().strip_prefix(COOKIE.as_bytes())?.strip_prefix(b"="));
    let first = values.next()?;
    Some(if values.next().is_some() { b"" } else { first })
}

/// The value of `Set-Cookie`. A lifetime of 0 deletes the cookie.
pub fn set_cookie(secret: &str, life: Duration) -> String {
    format!("{COOKIE}={secret}; Max-Age={}; Path=/; Secure; HttpOnly; SameSite=Strict", life.as_secs())
}
