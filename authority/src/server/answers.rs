//! Responses: JSON that no cache may store, with the request's id. The address decides the format of rejections.
//!
//! Invariant: every error has the format of its address: problem details natively, the envelope under `/client/v4`.

use std::marker::PhantomData;

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use cinnabar_runtime::{Admission, Permit};
use serde::Serialize;

use super::callers::Client;
use super::metrics;
use crate::limits::{COUNTED_ANSWER_BYTES, UNREAD_PIECE_BYTES};
use crate::problem::{self, Code, Problem, internal};
use crate::server::cloudflare_types::Envelope;

/// Seconds until a client should retry when the service is unavailable.
const UNAVAILABLE_RETRY_S: u64 = 5;
/// Header with the request's id, on every response.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Format of rejections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// Problem details.
    Native,
    /// The envelope of the calls under `/client/v4`.
    Cloudflare,
}

impl Style {
    /// The format for an address.
    pub fn of(path: &str) -> Self {
        let cloudflare = path.strip_prefix("/client/v4").is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        if cloudflare { Self::Cloudflare } else { Self::Native }
    }
}

/// Result of a handler. `openapi.json` has the schema of `T`.
pub type Reply<T> = Result<Answer<T>, Problem>;

/// A successful answer: a `T`, written as JSON.
#[derive(Debug)]
pub struct Answer<T = ()> {
    status: StatusCode,
    body: Bytes,
    /// Sent in place of `body`.
    stream: Option<Body>,
    /// They replace the usual headers of the same name.
    headers: Vec<(HeaderName, String)>,
    of: PhantomData<fn() -> T>,
}

impl<T: Serialize> Answer<T> {
    /// Status 200 with this value.
    ///
    /// # Errors
    /// `internal` for a value that cannot be written as JSON.
    pub fn ok(value: &T) -> Reply<T> {
        let body = serde_json::to_vec(value).map_err(|error| internal("an answer", &error))?;
        Ok(Self::json(body.into()))
    }

    /// Status 200 with JSON that already exists.
    pub fn json(body: Bytes) -> Self {
        Self { status: StatusCode::OK, body, stream: None, headers: Vec::new(), of: PhantomData }
    }

    /// Status 201 with this value and its address.
    ///
    /// # Errors
    /// `internal` for a value that cannot be written as JSON.
    pub fn created(value: &T, location: String) -> Reply<T> {
        Ok(Self::ok(value)?.status(StatusCode::CREATED).header(header::LOCATION, location))
    }

    /// Status 200 with bytes of another type than JSON.
    pub fn bytes(media_type: &str, body: Bytes) -> Self {
        Self::json(body).header(header::CONTENT_TYPE, media_type)
    }

    /// Status 200 with a body that is sent as it is made.
    pub fn stream(media_type: &str, body: Body) -> Self {
        Self { stream: Some(body), ..Self::bytes(media_type, Bytes::new()) }
    }

    /// The same answer with another status.
    #[must_use]
    pub fn status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    /// The same answer with this header.
    #[must_use]
    pub fn header(mut self, name: HeaderName, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// The same answer without its type.
    pub fn untyped(self) -> Answer {
        Answer { status: self.status, body: self.body, stream: self.stream, headers: self.headers, of: PhantomData }
    }

    /// Counts the answer's bytes for its client until the last one is sent, unless the answer is small.
    ///
    /// # Errors
    /// `rate-limited` when this client, or all clients together, have too many unread bytes.
    pub fn counted(self, unread: &Admission<Client>, client: &Client) -> Result<Self, Rejection> {
        if self.body.len() < COUNTED_ANSWER_BYTES {
            return Ok(self);
        }
        let pieces = 0..self.body.len().div_ceil(UNREAD_PIECE_BYTES);
        let permits = pieces.map(|_| unread.try_admit(client.clone())).collect::<Result<_, _>>().map_err(|_| {
            metrics::count_limited("unread");
            let detail = "Too much response data is still unread.";
            Rejection::from(Problem::new(Code::RateLimited, detail)).retry_after(UNAVAILABLE_RETRY_S)
        })?;
        Ok(Self { body: Bytes::from_owner(Unread { bytes: self.body, _permits: permits }), ..self })
    }
}

/// Bytes whose permits are held until the connection has sent them.
struct Unread {
    bytes: Bytes,
    _permits: Vec<Permit<Client>>,
}

impl AsRef<[u8]> for Unread {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A rejection: its problem, and the headers that belong to it.
#[derive(Debug, Clone)]
pub struct Rejection {
    problem: Problem,
    retry_after_s: Option<u64>,
    allow: Option<String>,
}

impl From<Problem> for Rejection {
    fn from(problem: Problem) -> Self {
        let retry_after_s =
            matches!(problem.code(), Code::Unavailable | Code::RateLimited).then_some(UNAVAILABLE_RETRY_S);
        Self { problem, retry_after_s, allow: None }
    }
}

impl Rejection {
    /// Sets `Retry-After`, in seconds.
    #[must_use]
    pub fn retry_after(mut self, seconds: u64) -> Self {
        self.retry_after_s = Some(seconds);
        self
    }

    /// Sets `Allow`, the methods that the address accepts.
    #[must_use]
    pub fn allow(mut self, methods: String) -> Self {
        self.allow = Some(methods);
        self
    }

    /// The problem.
    pub fn problem(&self) -> &Problem {
        &self.problem
    }

    fn body(&self, style: Style, id: &str) -> Vec<u8> {
        let problem = self.problem.clone().request_id(id);
        let said = match style {
            Style::Native => serde_json::to_vec(&problem),
            Style::Cloudflare if problem.code() == Code::FewHolders => {
                // The Cloudflare-compatible API has no field for the acknowledgement.
                let hint = "Widen the policy, or upload natively, where it can be acknowledged.";
                serde_json::to_vec(&Envelope::refused(&problem.hint(hint)))
            }
            Style::Cloudflare if problem.code() == Code::RotationRequired => {
                let hint = "Send it again after the rotation, or upload natively, where it can be acknowledged.";
                serde_json::to_vec(&Envelope::refused(&problem.hint(hint)))
            }
            Style::Cloudflare if problem.code() == Code::WiderLimits => {
                let hint = "Use a new key pair, delete the other certificate first, or acknowledge it natively.";
                serde_json::to_vec(&Envelope::refused(&problem.hint(hint)))
            }
            Style::Cloudflare => serde_json::to_vec(&Envelope::refused(&problem)),
        };
        said.unwrap_or_default()
    }
}

/// Builds the response. `head`: without its body.
pub fn response(outcome: Result<Answer, Rejection>, style: Style, id: &str, head: bool) -> Response {
    let (status, media_type, body, extra) = match outcome {
        Ok(Answer { status, body, stream, headers, .. }) => {
            (status, "application/json", stream.unwrap_or_else(|| body.into()), headers)
        }
        Err(rejection) => {
            let status = StatusCode::from_u16(rejection.problem.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            let media_type = if style == Style::Native { problem::CONTENT_TYPE } else { "application/json" };
            let body = rejection.body(style, id).into();
            let challenge = (status == StatusCode::UNAUTHORIZED).then(|| "Bearer".to_owned());
            let extra = [
                rejection.allow.map(|methods| (header::ALLOW, methods)),
                rejection.retry_after_s.map(|seconds| (header::RETRY_AFTER, seconds.to_string())),
                challenge.map(|scheme| (header::WWW_AUTHENTICATE, scheme)),
            ];
            (status, media_type, body, extra.into_iter().flatten().collect())
        }
    };
    let mut response = Response::new(if head { Body::empty() } else { body });
    *response.status_mut() = status;
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_TYPE, media_type),
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'"),
        (header::REFERRER_POLICY, "no-referrer"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    for (name, value) in extra.into_iter().chain([(REQUEST_ID, id.to_owned())]) {
        // A value that is not valid in a header is left out; all of these are our own words, numbers and addresses.
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.insert(name, value);
        }
    }
    response
}
