//! The console's files, which are part of the binary. Anybody may read them.
//!
//! Invariant: a path is only compared with this list, and never reaches the file system. Addresses in answers are
//! relative, so that the console also works below a prefix.

use std::sync::LazyLock;

use axum::http::request::Parts;
use axum::http::{HeaderName, Method, StatusCode, header};
use bytes::Bytes;

use crate::digest::sha256;
use crate::server::answers::Answer;

macro_rules! embedded {
    ($($name:literal),* $(,)?) => { &[$(($name, include_bytes!(concat!("../../../console/", $name)))),*] };
}

/// Name and content of every file in `authority/console`.
pub const FILES: &[(&str, &[u8])] = embedded![
    "actions.js",
    "api.js",
    "audit.js",
    "certificates.js",
    "clauses.js",
    "console.css",
    "cost.js",
    "dialog.js",
    "dom.js",
    "editor.js",
    "form.js",
    "icon.svg",
    "index.html",
    "keys.js",
    "live.js",
    "machines.js",
    "main.js",
    "map.js",
    "namespaces.js",
    "overview.js",
    "pem.js",
    "policies.js",
    "prewrap.js",
    "projection.js",
    "replication.js",
    "requests.js",
    "roundtrips.js",
    "secrets.js",
    "signin.js",
    "widgets.js",
    "words.js",
    "world.svg",
    "zone.js",
];

/// Headers of every file. The page may load only its own files, and no other page may embed it. There is no
/// `Strict-Transport-Security`: it would apply to every port of the host, also to those of operators and of metrics.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; object-src 'none'",
    ),
    // The browser keeps the file, and asks each time whether it has changed.
    ("cache-control", "no-cache"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-frame-options", "DENY"),
];

/// The entity tag of each file.
static TAGS: LazyLock<Vec<String>> =
    LazyLock::new(|| FILES.iter().map(|(_, bytes)| format!("\"{}\"", hex::encode(&sha256(bytes)[..16]))).collect());

/// The answer to a request for a file; none for any other request.
pub fn find(request: &Parts) -> Option<Answer> {
    if ![Method::GET, Method::HEAD].contains(&request.method) {
        return None;
    }
    let name = match request.uri.path() {
        "/" | "/console" => {
            let empty = Answer::bytes("text/plain", Bytes::new());
            return Some(empty.status(StatusCode::FOUND).header(header::LOCATION, "console/"));
        }
        "/console/" => "index.html",
        path => path.strip_prefix("/console/")?,
    };
    let at = FILES.iter().position(|(known, _)| *known == name)?;
    let kept = request.headers.get(header::IF_NONE_MATCH).and_then(|tags| tags.to_str().ok());
    let (status, body) = match kept.is_some_and(|tags| tags.contains(&TAGS[at])) {
        true => (StatusCode::NOT_MODIFIED, Bytes::new()),
        false => (StatusCode::OK, Bytes::from_static(FILES[at].1)),
    };
    let answer = Answer::bytes(media_type(name)?, body).status(status).header(header::ETAG, &TAGS[at]);
    Some(HEADERS.iter().fold(answer, |answer, (name, value)| answer.header(HeaderName::from_static(name), *value)))
}

fn media_type(name: &str) -> Option<&'static str> {
    match name.rsplit_once('.')?.1 {
        "html" => Some("text/html; charset=utf-8"),
        "js" => Some("text/javascript; charset=utf-8"),
        "css" => Some("text/css; charset=utf-8"),
        "svg" => Some("image/svg+xml"),
        "json" => Some("application/json"),
        _ => None,
    }
}
