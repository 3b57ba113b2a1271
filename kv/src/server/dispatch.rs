//! The first layer of both listeners: it passes a request to the HTTP API, to a standard gRPC service, or on to the
//! access table and the store's own services.
//!
//! Invariant: a local request counts for its user, and keeps its connection from being idle, until its response ends.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::header::CONTENT_TYPE;
use axum::http::{Request, Response, Version};
use cinnabar_runtime::admission::Full;
use cinnabar_runtime::{Caller, Members};
use futures::future::{BoxFuture, FutureExt, TryFutureExt, ready};
use http_body_util::BodyExt;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{Layer, Service};

use super::socket::LocalClient;
use crate::metrics::count_limited;
use crate::node::Node;

/// Services that every caller of a listener may use. They return no records.
const STANDARD: [&str; 3] =
    ["/grpc.health.v1.Health/", "/grpc.reflection.v1.ServerReflection/", "/grpc.reflection.v1alpha.ServerReflection/"];

/// The services that are not behind the access table. The HTTP API checks that table itself.
#[derive(Clone)]
pub struct DispatchLayer(Arc<Targets>);

struct Targets {
    http: Routes,
    standard: Routes,
    local_requests: Members,
}

/// The service that [`DispatchLayer`] creates.
#[derive(Clone)]
pub struct Dispatch<S> {
    inner: S,
    targets: Arc<Targets>,
}

impl DispatchLayer {
    /// Creates the layer of one listener.
    pub fn new(node: &Node, http: axum::Router, standard: Routes) -> Self {
        let (http, standard) = (Routes::from(http).prepare(), standard.prepare());
        let local_requests = Members::new(node.callers.lock().local_requests());
        Self(Arc::new(Targets { http, standard, local_requests }))
    }
}

impl<S> Layer<S> for DispatchLayer {
    type Service = Dispatch<S>;

    fn layer(&self, inner: S) -> Dispatch<S> {
        Dispatch { inner, targets: self.0.clone() }
    }
}

impl<S> Service<Request<Body>> for Dispatch<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let is_grpc = request.version() == Version::HTTP_2
            && request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let mut held = None;
        if let Some(LocalClient { peer, slot }) = request.extensions_mut().remove::<LocalClient>() {
            request.extensions_mut().insert(peer);
            match self.targets.local_requests.try_admit(Caller::Local(peer.user)) {
                Ok(permit) => held = Some((permit, slot.busy())),
                Err(full) => return ready(Ok(too_many(full, is_grpc))).boxed(),
            }
        }
        // Routers are always ready.
        let response = if !is_grpc {
            self.targets.http.clone().call(request).boxed()
        } else if STANDARD.iter().any(|service| request.uri().path().starts_with(service)) {
            self.targets.standard.clone().call(request).boxed()
        } else {
            self.inner.call(request).boxed()
        };
        match held {
            Some(held) => response.map_ok(|response| response.map(|body| holding(body, held))).boxed(),
            None => response,
        }
    }
}

/// The same body, which drops `held` when it is dropped.
fn holding(body: Body, held: impl Send + 'static) -> Body {
    Body::new(body.map_err(move |status| {
        let _held = &held;
        status
    }))
}

fn too_many(full: Full, is_grpc: bool) -> Response<Body> {
    count_limited("local_requests");
    let problem = format!("local requests in progress: {full}; try again later, or raise callers.local_requests_max");
    let status = Status::resource_exhausted(problem);
    if is_grpc { status.into_http() } else { super::http::refusal(status).map(Body::new) }
}
