//! The members' port from the start of the process: renewals at once, all other requests when the store is read.
//!
//! The authority needs the voters to start, and voters whose certificates have expired need the authority.
//! Invariant: every request but a renewal waits until the revocations are read, and is then checked against them.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use cinnabar_runtime::{PeerInfo, Shutdown, Tls};
use tokio::sync::watch;
use tokio::time::timeout;
use tower::ServiceExt;

use super::answers::{Style, response};
use crate::problem::{Code, Problem};

/// Path of the request that needs no store.
pub const RENEW_CERTIFICATE: &str = "/cinnabar.authority.v1.Renewal/RenewCertificate";
/// Longest wait of a request for the end of the start.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Passes each request to `started`, once that is set. Until then, `renewals` gets those for [`RENEW_CERTIFICATE`].
pub fn router(renewals: Router, started: watch::Receiver<Option<Router>>, tls: Arc<Tls>, shutdown: Shutdown) -> Router {
    Router::new().fallback(async move |request: Request| {
        let mut chosen = started.borrow().clone();
        if chosen.is_none() && request.uri().path() == RENEW_CERTIFICATE {
            chosen = Some(renewals);
        } else if chosen.is_none() {
            chosen = wait(started, &shutdown).await;
            let certificate = request.extensions().get::<PeerInfo>().and_then(|peer| peer.certificate.as_deref());
            if certificate.is_none_or(|certificate| tls.is_revoked(certificate)) {
                return refuse(&request, Problem::new(Code::Unauthenticated, "The certificate was revoked."));
            }
        }
        let Some(chosen) = chosen else { return refuse(&request, starting()) };
        chosen.oneshot(request).await.unwrap_or_else(|never| match never {})
    })
}

/// The response to a request that needs the store.
pub(super) fn starting() -> Problem {
    let problem = Problem::new(Code::Unavailable, "The authority is starting: it waits for the store.");
    problem.hint("`cinnabar status` shows whether the voters have a leader.")
}

async fn wait(mut started: watch::Receiver<Option<Router>>, shutdown: &Shutdown) -> Option<Router> {
    let router = async { started.wait_for(Option::is_some).await.ok()?.clone() };
    shutdown.run_or_stop(timeout(WAIT_MAX, router)).await?.ok()?
}

/// A gRPC client would read a JSON body as a damaged message.
fn refuse(request: &Request, problem: Problem) -> Response {
    if request.headers().get("content-type").is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        return super::machine_service::status(&problem).into_http();
    }
    response(Err(problem.into()), Style::Native, "starting", false)
}
