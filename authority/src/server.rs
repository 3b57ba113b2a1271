//! The authority's HTTP interface: customers and operators, in JSON.
//!
//! Flow: [`routes`] finds the row of the table that matches a request. [`callers`] identifies the caller, and the row
//! decides whether this kind of caller is allowed. [`rates`] checks the caller's limits, [`bodies`] reads the body, and
//! a handler answers. [`answers`] builds the response: problem details on the native addresses, the envelope under
//! `/client/v4`. [`https`] accepts the connections. Invariant: what no row allows is refused, and before that nothing
//! is looked up that the answer could reveal. A request that reached its handler runs to completion even if the client
//! disconnects. Only the console's files have no row.

pub mod access;
pub mod answers;
pub mod barrier;
pub mod bodies;
pub mod browser;
pub mod callers;
mod certificates;
mod clients;
mod cloudflare;
pub mod cloudflare_types;
mod cluster_ca;
pub mod connections;
mod console;
pub mod https;
mod login;
pub mod machine_service;
mod machines;
pub mod metrics;
pub mod peer_service;
mod policies;
pub mod query;
pub mod rates;
pub mod renewal;
mod requests;
mod restore;
mod restriction;
mod rotation;
pub mod routes;
mod secrets;
mod sessions;
pub mod startup;
#[cfg(test)]
mod tests;
mod watch;
mod zones;

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, header};
use axum::response::Response;
use axum::{Router, extract};
use cinnabar_authority_api::ZoneId;
use cinnabar_runtime::{Admission, Env, PeerInfo, Shutdown};
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tracing::{Instrument, Span, field};
use zeroize::Zeroizing;

use self::answers::{Answer, Rejection, Style};
use self::bodies::{Bodies, Unread};
use self::callers::{Caller, Client, Failure, Kind};
use self::connections::Authentication;
use self::query::Query;
use self::rates::Rates;
use self::routes::{Cost, PathNames, Route, RouteMatch};
use self::sessions::{Session, Sessions};
use crate::acme::Acme;
use crate::app::App;
use crate::app::restore::Restore;
use crate::canaries::Canaries;
use crate::customers::policies::Policies;
use crate::customers::tokens::TokenMaker;
use crate::customers::uploads::Uploads;
use crate::customers::zones::Zones;
use crate::input::fields::JsonBody;
use crate::limits::{TARGET_BYTES_MAX, UNREAD_BYTES_MAX, UNREAD_PER_CLIENT_BYTES_MAX, UNREAD_PIECE_BYTES};
use crate::machines::Machines;
use crate::problem::{Code, Problem, internal, not_found};
use crate::records::signers::Signers;
use crate::rotation::Rotations;
use crate::rotation::cluster_ca::ClusterCa;
use crate::rotation::restriction::Restrictions;
use crate::watch::Watch;

/// Services that the handlers use.
pub struct Api {
    /// Customers' certificates and secrets.
    pub uploads: Arc<Uploads>,
    /// Zones and their tokens.
    pub zones: Arc<Zones>,
    /// Machines, if this process serves them.
    pub machines: Option<Arc<Machines>>,
    /// Services for operators' changes of the whole system, if this process has them.
    pub admin: OnceLock<Administration>,
    /// Set if there are other authorities.
    pub barrier: OnceLock<barrier::Barrier>,
    /// Gets certificates from the ACME CA, if one is configured.
    pub acme: OnceLock<Arc<Acme>>,
    /// Watches the holders of policies in use, if this process serves machines.
    pub watch: OnceLock<Arc<Watch>>,
    /// Keeps the canaries, if this process serves machines.
    pub canaries: OnceLock<Arc<Canaries>>,
    /// The whole process, to reload the inventory.
    pub app: OnceLock<Arc<App>>,
    /// The end of the process, which also ends the streams of events.
    pub shutdown: OnceLock<Shutdown>,
    env: Env,
    rates: Rates,
    sessions: Sessions,
    voters: console::nodes::Voters,
    bodies: Bodies,
    /// Pieces of answers that clients have not read yet.
    unread: Admission<Client>,
    /// Pieces of answers to operators; separate, so that no customer can take their room.
    unread_by_operators: Admission<Client>,
}

/// Services for operators' changes of the whole system.
pub struct Administration {
    /// Accepts restored stores.
    pub restore: Arc<Restore>,
    /// Replaces the system keys.
    pub rotations: Arc<Rotations>,
    /// Replaces the record-signing key.
    pub signers: Arc<Signers>,
    /// Replaces the cluster's CA.
    pub cluster_ca: Arc<ClusterCa>,
    /// Restricts where keys may be used.
    pub restrictions: Arc<Restrictions>,
}

/// An admitted request: its caller, path, query and body.
struct Request {
    api: Arc<Api>,
    caller: Caller,
    /// The console session in which the caller acts.
    session: Option<Arc<Session>>,
    /// For the calls that read credentials themselves.
    headers: HeaderMap,
    peer: Option<PeerInfo>,
    named: PathNames,
    query: Query,
    body: Zeroizing<Vec<u8>>,
}

impl Api {
    /// Creates the interface over these services and describes its metrics.
    pub fn new(uploads: Arc<Uploads>, zones: Arc<Zones>, machines: Option<Arc<Machines>>) -> Arc<Self> {
        metrics::describe(routes::labels());
        let env = uploads.env.clone();
        let rates = Rates::new(env.clock.clone());
        let (all, one) = (UNREAD_BYTES_MAX / UNREAD_PIECE_BYTES, UNREAD_PER_CLIENT_BYTES_MAX / UNREAD_PIECE_BYTES);
        Arc::new(Self {
            uploads,
            zones,
            machines,
            admin: OnceLock::new(),
            barrier: OnceLock::new(),
            acme: OnceLock::new(),
            watch: OnceLock::new(),
            canaries: OnceLock::new(),
            app: OnceLock::new(),
            shutdown: OnceLock::new(),
            env,
            rates,
            sessions: Sessions::default(),
            voters: console::nodes::Voters::default(),
            bodies: Bodies::default(),
            unread: Admission::new(all, one),
            unread_by_operators: Admission::new(all, one),
        })
    }

    fn policies(&self) -> &Arc<Policies> {
        &self.uploads.policies
    }

    fn admin(&self) -> Result<&Administration, Problem> {
        self.admin.get().ok_or_else(not_served)
    }

    fn machines(&self) -> Result<&Arc<Machines>, Problem> {
        self.machines.as_ref().ok_or_else(not_served)
    }

    /// A random id for a request.
    fn request_id(&self) -> String {
        let mut id = [0; 8];
        match self.env.rng.fill(&mut id) {
            Ok(()) => hex::encode(id),
            // The handler reports the fault if it needs randomness; a missing id is no reason to refuse the request.
            Err(_) => "unnamed".to_owned(),
        }
    }
}

/// The problem for a service that [`Api`] was not given.
fn not_served() -> Problem {
    Problem::new(Code::Unavailable, "This call is not served here.")
}

/// The whole interface. Every request passes one table; there is no other way in.
pub fn router(api: Arc<Api>) -> Router {
    Router::new().fallback(move |request: extract::Request| answer(api.clone(), request))
}

async fn answer(api: Arc<Api>, request: extract::Request) -> Response {
    let (clock, started) = (api.env.clock.clone(), api.env.clock.now());
    let id = api.request_id();
    let (parts, body) = request.into_parts();
    let style = Style::of(parts.uri.path());
    let head = parts.method == Method::HEAD;
    let found = routes::find(&parts.method, parts.uri.path());
    let route = if let RouteMatch::Route(route, _) = &found { Some(*route) } else { None };
    let span = tracing::info_span!(
        "request",
        id = %id,
        call = route.map_or("none", |route| route.path),
        address = parts.extensions.get::<PeerInfo>().and_then(|peer| peer.peer_addr).map(|address| address.to_string()),
        caller = field::Empty,
        zone = field::Empty,
    );
    // A separate task: a change that has begun runs to completion, and a panic ends only this request. The receiver is
    // dropped with this future, when the client disconnects.
    let (client, _connected) = oneshot::channel();
    let work = tokio::spawn(serve(api, parts, body, found, client).instrument(span.clone()));
    let outcome = match work.await {
        Ok(outcome) => outcome,
        Err(error) => Err(Rejection::from(span.in_scope(|| internal("a handler was aborted", &error)))),
    };
    let response = answers::response(outcome, style, &id, head);
    let status = response.status().as_u16();
    let took = clock.now().duration_since(started);
    metrics::count(route.map(|route| (route.path, route.method)), status);
    if route.is_some_and(|route| route.is_upload) {
        metrics::time_upload(took);
    }
    span.in_scope(|| tracing::info!(status, took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX), "answered"));
    response
}

/// Handles a request, or returns the reason for its rejection.
async fn serve(
    api: Arc<Api>,
    parts: Parts,
    body: Body,
    found: RouteMatch,
    client: oneshot::Sender<()>,
) -> Result<Answer, Rejection> {
    let body = Unread::new(&parts, body);
    let (route, named) = match found {
        RouteMatch::Route(route, named) => (route, named),
        RouteMatch::WrongMethod(allow) => {
            let detail = format!("This path allows {allow}.");
            return Err(Rejection::from(Problem::new(Code::MethodNotAllowed, detail)).allow(allow));
        }
        RouteMatch::Nothing => {
            let nothing = || Problem::new(Code::NotFound, "There is no such path.").into();
            return console::files::find(&parts).ok_or_else(nothing);
        }
    };
    check_target(&parts)?;
    if route.is_guarded {
        // A restored backup contains tokens that were revoked after it was made.
        api.uploads.publisher.guard().check().map_err(Problem::from)?;
    }
    if let Some(barrier) = api.barrier.get() {
        barrier.pass(api.env.clock.now()).await;
    }
    let peer = parts.extensions.get::<PeerInfo>();
    let source = peer.and_then(|peer| peer.peer_addr).map(|address| address.ip());
    let (caller, session) = admit(&api, route, &named, &parts)?;
    if let (Some(connection), false) = (parts.extensions.get::<Authentication>(), caller == Caller::Anonymous) {
        connection.succeeded(caller.client(source));
    }
    let zone = named.zone.as_deref().and_then(|zone| zone.parse::<ZoneId>().ok());
    let actor = actor(&caller, session.as_deref());
    Span::current().record("caller", actor).record("zone", zone.map(|zone| zone.to_string()));
    spend(&api, route, &caller, source)?;
    let query = Query::parse(parts.uri.query().unwrap_or_default(), route.query)?;
    let (body, _turn) = if route.has_body {
        check_media_type(&parts.headers)?;
        let (bytes, turn) = api.bodies.read(body, &caller, source, &*api.env.clock).await?;
        (bytes, Some(turn))
    } else {
        drop(body);
        let changes = route.cost == Cost::Change;
        (Zeroizing::default(), if changes { Some(api.bodies.turn(&caller, source).await?) } else { None })
    };
    // Nobody would get the answer: an enrolment would use up its token for nothing.
    if client.is_closed() {
        return Err(Problem::new(Code::Unavailable, "The client disconnected; nothing was changed.").into());
    }
    // Checked again: the token may have been revoked while the body arrived or the request waited for its turn.
    let (caller, session) = admit(&api, route, &named, &parts)?;
    let reader = (caller != Caller::Anonymous && route.cost == Cost::Read).then(|| caller.client(source));
    let (peer, headers) = (peer.cloned(), parts.headers);
    let request = Request { api: api.clone(), caller, session, headers, peer, named, query, body };
    let answered = (route.handler)(request).await;
    match (answered.map_err(Rejection::from), reader) {
        (Ok(answer), Some(client @ Client::Operator(_))) => answer.counted(&api.unread_by_operators, &client),
        (Ok(answer), Some(client)) => answer.counted(&api.unread, &client),
        // An invalid token in the body counts as a failure, like one in the headers.
        (Err(rejection), _) if rejection.problem().code() == Code::Unauthenticated => {
            metrics::count_failure();
            api.rates.failed(source)?;
            Err(rejection)
        }
        (answered, _) => answered,
    }
}

/// Identifies the caller and checks that the row allows it. Only the token is looked up.
fn admit(
    api: &Api,
    route: &Route,
    named: &PathNames,
    parts: &Parts,
) -> Result<(Caller, Option<Arc<Session>>), Rejection> {
    let (headers, peer) = (&parts.headers, parts.extensions.get::<PeerInfo>());
    let is_browser = browser::is_browser(headers);
    if is_browser && route.path != routes::DESCRIPTION {
        browser::check_origin(parts)?;
    }
    if route.allows(Kind::Anonymous) {
        return Ok((Caller::Anonymous, None));
    }
    // A browser presents its certificate for any script of the page, so there the certificate only signs in.
    let identified = match (is_browser, browser::cookie(headers)) {
        (true, Some(_)) => api.session(headers).map(|(caller, session)| (caller, Some(session))).ok_or(Failure),
        (true, None) => Ok((Caller::Anonymous, None)),
        (false, _) => callers::identify(headers, peer, &api.zones).map(|caller| (caller, None)),
    };
    let (caller, session) = match identified {
        Ok(identified) => identified,
        Err(Failure) => {
            metrics::count_failure();
            // A page learns of its session's end by the 401, whatever unauthenticated clients at its address have
            // tried.
            if !is_browser {
                api.rates.failed(peer.and_then(|peer| peer.peer_addr).map(|address| address.ip()))?;
            }
            let detail = "The token, certificate or session is not one of ours, was revoked, or has expired.";
            return Err(Problem::new(Code::Unauthenticated, detail).into());
        }
    };
    match &caller {
        Caller::Anonymous => Err(Problem::new(Code::Unauthenticated, "This path needs credentials.").into()),
        _ if !route.allows(caller.kind()) => {
            let refused = Problem::new(Code::Forbidden, "Callers of this kind may not do this.");
            let is_for_operators = route.allows(Kind::Operator);
            Err(if is_for_operators { refused.hint("It needs an operator's certificate.") } else { refused }.into())
        }
        _ if session.is_some() && !route.allows_sessions() => {
            let refused = Problem::new(Code::Forbidden, "A session of the console may not do this.");
            Err(refused.hint("Use the command line.").into())
        }
        // Another customer's zone looks like one that does not exist.
        Caller::Zone(token) if named.zone.as_ref().is_some_and(|zone| *zone != token.zone.as_str()) => {
            Err(not_found("zone").into())
        }
        _ => Ok((caller, session)),
    }
}

/// The caller's name in the logs, with its session.
fn actor(caller: &Caller, session: Option<&Session>) -> String {
    session.map_or_else(|| caller.actor(), |session| format!("{} in console session {}", caller.actor(), session.id()))
}

/// Subtracts the cost of the call from the minute's limit of its zone or provisioner, or of a sign-in's source.
fn spend(api: &Api, route: &Route, caller: &Caller, source: Option<IpAddr>) -> Result<(), Rejection> {
    // Behind a load balancer that hides the addresses, one caller could use up the limit of all.
    let is_hidden = || api.app.get().and_then(|app| app.conf.customers.as_ref()).is_some_and(|at| at.per_source == 0);
    if route.path == routes::LOGIN && !is_hidden() {
        return api.rates.login(source);
    }
    let token = match caller {
        Caller::Zone(token) => token,
        Caller::Provisioner(provisioner) => return api.rates.provision(&provisioner.certificate.name),
        _ => return Ok(()),
    };
    match route.cost {
        Cost::Read => api.rates.read(&token.zone),
        Cost::Check => api.rates.check(&token.zone),
        Cost::Change => {
            let per_minute = {
                let record_index = api.uploads.publisher.record_index().read();
                record_index.zones().get(&token.zone).map_or(0, |zone| zone.limits.changes_per_minute)
            };
            api.rates.change(&token.zone, per_minute)
        }
    }
}

fn check_target(parts: &Parts) -> Result<(), Problem> {
    if parts.uri.path_and_query().is_some_and(|target| target.as_str().len() > TARGET_BYTES_MAX) {
        let detail = format!("Path and query have at most {TARGET_BYTES_MAX} bytes.");
        return Err(Problem::new(Code::RequestTooLarge, detail));
    }
    Ok(())
}

fn check_media_type(headers: &HeaderMap) -> Result<(), Problem> {
    let said = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let media_type = said.split(';').next().unwrap_or_default().trim();
    if media_type.eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    Err(Problem::new(Code::UnsupportedMediaType, "The body must be JSON.")
        .hint("send `Content-Type: application/json`"))
}

impl Request {
    /// The body as the type that its route names.
    fn json<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        JsonBody::parse(&self.body)?.decode()
    }

    /// The zone of the path. An invalid name gets the same answer as a zone that does not exist.
    fn zone(&self) -> Result<ZoneId, Problem> {
        let zone = self.named.zone.as_deref().unwrap_or_default();
        zone.parse().map_err(|_| not_found("zone"))
    }

    /// The last name of the path.
    fn name<T: std::str::FromStr>(&self, what: &'static str) -> Result<T, Problem> {
        self.named.name.as_deref().unwrap_or_default().parse().map_err(|_| not_found(what))
    }

    /// The operator's certificate, for calls that accept nothing else.
    fn operator(&self) -> Result<TokenMaker, Problem> {
        match &self.caller {
            Caller::Operator(certificate) => Ok(certificate.clone()),
            _ => Err(Problem::new(Code::Forbidden, "This needs an operator's certificate.")),
        }
    }

    fn actor(&self) -> String {
        actor(&self.caller, self.session.as_deref())
    }
}
