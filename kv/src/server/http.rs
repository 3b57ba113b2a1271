//! The HTTP API of namespaces (docs/http.md).
//!
//! Flow: the raw path selects an operation, the access table is checked for the gRPC method that the operation stands
//! for, and that method's handler runs with the request's extensions.
//! Invariant: a caller has the same rights and limits over HTTP as over gRPC.

mod call;
mod events;
mod failure;
mod records;
mod session;
mod tables;

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::extract::{Request, State};
use axum::http::header::{ALLOW, CACHE_CONTROL, X_CONTENT_TYPE_OPTIONS};
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderValue, Method, StatusCode, Version};
use axum::response::{IntoResponse, Response};
use cinnabar_runtime::admission::Full;
use cinnabar_runtime::grpc::allowed;
use cinnabar_runtime::{Caller, Members, NodeName, PeerInfo, Permit, Role};
use futures::StreamExt;
use http_body_util::BodyExt;
use tonic::Status;

use self::call::{Call, Query};
use self::failure::Failure;
use self::session::Session;
use super::access::ACCESS;
use super::kv::KvService;
use super::namespaces::NamespacesService;
use crate::limits::{HTTP_LINGER_MS, HTTP_UPLOADS};
use crate::metrics::count_limited;

/// The services of one listener.
struct Api {
    kv: Arc<KvService>,
    namespaces: Arc<NamespacesService>,
    session: Session,
    requests: Members,
    uploads: Members,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Get,
    Put,
    Delete,
    List,
    Watch,
    Export,
    Publish,
    Describe,
}

impl Operation {
    /// The operation of a method on `/v1/RESOURCE/NAMESPACE`, or else the methods that the resource has.
    fn of(resource: &str, method: &Method) -> Result<Self, &'static str> {
        match (resource, method.as_str()) {
            ("kv", "GET" | "HEAD") => Ok(Self::Get),
            ("kv", "PUT") => Ok(Self::Put),
            ("kv", "DELETE") => Ok(Self::Delete),
            ("kv", _) => Err("GET, HEAD, PUT, DELETE"),
            ("tables", "GET") => Ok(Self::Export),
            ("tables", "PUT") => Ok(Self::Publish),
            ("tables", _) => Err("GET, PUT"),
            ("list", "GET") => Ok(Self::List),
            ("watch", "GET") => Ok(Self::Watch),
            ("namespaces", "GET") => Ok(Self::Describe),
            _ => Err("GET"),
        }
    }

    /// The gRPC method that it stands for, and its parameters.
    fn rule(self) -> (&'static str, &'static [&'static str]) {
        const SCAN: &str = "/cinnabar.kv.v1.Kv/Scan";
        match self {
            Self::Get => ("/cinnabar.kv.v1.Kv/Get", &["key", "at", "at_least", "wait_ms", "linearizable"]),
            Self::Put => ("/cinnabar.kv.v1.Kv/Write", &["key", "ttl"]),
            Self::Delete => ("/cinnabar.kv.v1.Kv/Write", &["key"]),
            Self::List => (SCAN, &["prefix", "limit", "token", "keys_only", "at", "at_least", "wait_ms"]),
            Self::Watch => ("/cinnabar.kv.v1.Kv/Watch", &["prefix", "after", "initial", "at_least", "wait_ms"]),
            Self::Export => (SCAN, &["prefix", "at", "at_least", "wait_ms"]),
            Self::Publish => ("/cinnabar.kv.v1.Namespaces/Publish", &["prefix", "format", "plan", "dry_run", "force"]),
            Self::Describe => ("/cinnabar.kv.v1.Namespaces/List", &["at_least"]),
        }
    }
}

/// The routes under `/v1/`. One handler takes all paths, because a key may contain any of them.
pub fn router(kv: Arc<KvService>, namespaces: Arc<NamespacesService>) -> axum::Router {
    let (requests, uploads) = (Members::new(kv.node.callers.lock().http_requests()), Members::new(HTTP_UPLOADS));
    let api = Arc::new(Api { kv, namespaces, session: Session::default(), requests, uploads });
    axum::Router::new().fallback(serve).with_state(api)
}

/// The response for a request that was refused before it reached the router.
pub fn refusal(status: Status) -> Response {
    Failure::from(status).into_response()
}

async fn serve(State(api): State<Arc<Api>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    // Local requests are counted together with those of gRPC (`dispatch.rs`).
    let permit = match admit(&api.requests, &head.extensions, "http_requests") {
        Ok(permit) => permit.map(Arc::new),
        Err(full) => {
            let problem = format!("requests in progress: {full}; try again later, or raise callers.http_requests_max");
            return refusal(Status::resource_exhausted(problem));
        }
    };
    let (is_put, mut body) = (head.method == Method::PUT, body.into_data_stream());
    let mut response = api.answer(head, &mut body).await.unwrap_or_else(IntoResponse::into_response);
    if is_put && permit.is_some() && !response.status().is_success() {
        // Closing a connection with unread bytes resets it, and the sender may never see the reason.
        let permit = permit.clone();
        let rest = async move { while let Some(Ok(_)) = body.next().await {} };
        tokio::spawn(async move {
            let _ = tokio::time::timeout(Duration::from_millis(HTTP_LINGER_MS), rest).await;
            drop(permit);
        });
    }
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // The request counts until its response has ended.
    response.map(|body| {
        Body::new(body.map_err(move |error| {
            let _held = &permit;
            error
        }))
    })
}

/// A permit for a caller with a certificate; none for a local one.
fn admit(members: &Members, extensions: &Extensions, limit: &'static str) -> Result<Option<Permit<Caller>>, Full> {
    let identity = extensions.get::<PeerInfo>().and_then(|peer| peer.identity.clone());
    let permit = identity.map(|identity| members.try_admit(Caller::Member(identity))).transpose();
    permit.inspect_err(|_| count_limited(limit))
}

/// Splits `/v1/RESOURCE/NAMESPACE` or `/v1/kv/NAMESPACE/KEY`.
fn split(path: &str) -> Option<(&str, &str, Option<&str>)> {
    let mut parts = path.strip_prefix("/v1/")?.splitn(3, '/');
    let (resource, name, key) = (parts.next()?, parts.next()?, parts.next());
    let is_known = resource == "kv" || key.is_none() && ["list", "watch", "tables", "namespaces"].contains(&resource);
    is_known.then_some((resource, name, key))
}

impl Api {
    async fn answer(&self, head: Parts, body: &mut BodyDataStream) -> Result<Response, Failure> {
        let Parts { method, uri, version, headers, extensions, .. } = head;
        let paths = "paths are /v1/kv/NAMESPACE/KEY, and /v1/list, watch, tables or namespaces with /NAMESPACE";
        let (resource, name, key) =
            split(uri.path()).ok_or_else(|| Failure::new(StatusCode::NOT_FOUND, "no-route", paths))?;
        let operation = match Operation::of(resource, &method) {
            Ok(operation) => operation,
            Err(methods) => {
                let failure = Failure::new(StatusCode::METHOD_NOT_ALLOWED, "no-route", format!("use {methods}"));
                return Ok(([(ALLOW, methods)], failure).into_response());
            }
        };
        let (grpc_method, parameters) = operation.rule();
        self.check_access(&extensions, grpc_method)?;
        let no_name = |error| Failure::new(StatusCode::NOT_FOUND, "no-namespace", format!("namespace: {error}"));
        let name = name.parse::<NodeName>().map_err(no_name)?;
        let query = Query::parse(uri.query().unwrap_or_default(), parameters)?;
        let upload = if method == Method::PUT { admit(&self.uploads, &extensions, "http_uploads") } else { Ok(None) };
        let busy = |full| Status::resource_exhausted(format!("uploads in progress: {full}; try again later"));
        let _upload = upload.map_err(busy)?;
        let call = Call { kv: self.kv.clone(), name, query, headers, extensions };
        match operation {
            Operation::Get => records::get(&call, key).await,
            Operation::Put => records::write(&call, key, Some(body), &self.session).await,
            Operation::Delete => records::write(&call, key, None, &self.session).await,
            Operation::List => records::list(&call).await,
            Operation::Watch => events::watch(call).await,
            Operation::Export if version < Version::HTTP_11 => {
                Err(Failure::invalid("an export needs HTTP/1.1: an older client cannot notice that it is incomplete"))
            }
            Operation::Export => tables::export(call).await,
            Operation::Publish => tables::publish(&call, body, &self.namespaces).await,
            Operation::Describe => tables::describe(&call, &self.namespaces).await,
        }
    }

    /// As the access layer of gRPC: only a Unix socket has no peer information.
    fn check_access(&self, extensions: &Extensions, grpc_method: &str) -> Result<(), Status> {
        let peer = extensions.get::<PeerInfo>();
        let role = peer.and_then(|peer| peer.identity.as_ref()).map(|identity| identity.role);
        if peer.is_some() == role.is_some() && allowed(ACCESS, grpc_method, role) {
            return Ok(());
        }
        self.kv.node.metrics.denied(role.map_or("none", Role::as_str));
        Err(Status::permission_denied(match role {
            Some(role) => format!("role {role} may not call {grpc_method}"),
            None => "the local socket only reads: write at a voter, with a certificate".to_owned(),
        }))
    }
}
