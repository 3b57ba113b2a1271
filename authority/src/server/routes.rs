//! The table of calls: method, address, allowed callers and handler. Calls that are not in it do not exist.
//!
//! Invariant: default deny. A row names every kind of caller that it allows; a test checks all combinations. Only a
//! certificate allows calls that create credentials for customers, programs and machines, revoke machines (which cannot
//! be undone), replace or restrict keys, or accept a restored store. A provisioner's certificate allows one of them:
//! tokens for new machines. A session of the console has a part of its credential's rights: [`Route::allows_sessions`].
//!
//! `tests/operations.rs` describes each row for `openapi.json`.

use std::sync::LazyLock;

use axum::http::Method;
use bytes::Bytes;
use futures::future::BoxFuture;
use percent_encoding::percent_decode_str;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value};

use super::answers::{Answer, Reply};
use super::callers::Kind;
use super::{
    Request, certificates, clients, cloudflare, cluster_ca, console, login, machines, policies, requests, restore,
    restriction, rotation, secrets, watch, zones,
};
use crate::problem::Problem;

/// Cost of a call, taken from its zone's limits per minute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cost {
    /// Nothing.
    Read,
    /// One policy check.
    Check,
    /// One change.
    Change,
}

type Handler = Box<dyn Fn(Request) -> BoxFuture<'static, Result<Answer, Problem>> + Send + Sync>;

/// A row of the table.
pub struct Route {
    /// The method, in capitals.
    pub method: &'static str,
    /// The address; `{zone}`, and after it `{id}` or `{name}`, stand for one segment each.
    pub path: &'static str,
    /// Does it read a body?
    pub has_body: bool,
    /// Parameters of its query; others are refused.
    pub query: &'static [&'static str],
    /// Returns the schema of its response. It exists only in tests, which generate `openapi.json`.
    #[cfg(test)]
    pub(super) response_schema: fn(&mut schemars::SchemaGenerator) -> schemars::Schema,
    pub(super) handler: Handler,
    pub(super) cost: Cost,
    /// Is it refused while the store is a backup that no operator has accepted?
    pub(super) is_guarded: bool,
    /// Is its duration measured as that of a certificate upload?
    pub(super) is_upload: bool,
    /// Is it one of the operators' changes that a session of the console may make?
    is_for_sessions: bool,
    callers: &'static [Kind],
}

/// A row without body and query. Every method except `GET` costs one change.
fn route<T, F>(method: &'static str, path: &'static str, callers: &'static [Kind], handler: fn(Request) -> F) -> Route
where
    T: Serialize + JsonSchema + 'static,
    F: Future<Output = Reply<T>> + Send + 'static,
{
    Route {
        method,
        path,
        has_body: false,
        query: &[],
        #[cfg(test)]
        response_schema: schemars::SchemaGenerator::subschema_for::<T>,
        handler: Box::new(move |request| Box::pin(async move { Ok(handler(request).await?.untyped()) })),
        cost: if method == "GET" { Cost::Read } else { Cost::Change },
        is_guarded: true,
        is_upload: false,
        is_for_sessions: false,
        callers,
    }
}

impl Route {
    /// Is this kind of caller allowed?
    pub fn allows(&self, kind: Kind) -> bool {
        self.callers.contains(&kind)
    }

    /// May a session of the console make this call, if its credential may? It reads, manages the keys of zones, and
    /// takes machines out of use. It makes no credentials, not even the link to another session.
    pub fn allows_sessions(&self) -> bool {
        let is_of_zones = self.allows(Kind::Zone) && self.path != SESSION_LINKS;
        self.method == "GET" || is_of_zones || self.is_for_sessions
    }

    fn body(self) -> Self {
        Self { has_body: true, ..self }
    }

    fn query(self, query: &'static [&'static str]) -> Self {
        Self { query, ..self }
    }

    fn for_sessions(self) -> Self {
        Self { is_for_sessions: true, ..self }
    }

    fn costs(self, cost: Cost) -> Self {
        Self { cost, ..self }
    }

    fn unguarded(self) -> Self {
        Self { is_guarded: false, ..self }
    }

    fn upload(self) -> Self {
        Self { is_upload: true, ..self }
    }
}

const EVERYBODY: &[Kind] = &Kind::ALL;
const CALLERS: &[Kind] = &[Kind::Zone, Kind::Program, Kind::Operator];
const CUSTOMERS: &[Kind] = &[Kind::Zone];
const OPERATORS: &[Kind] = &[Kind::Program, Kind::Operator];
const CERTIFIED: &[Kind] = &[Kind::Operator];
const PROVISIONERS: &[Kind] = &[Kind::Operator, Kind::Provisioner];

const PAGE: &[&str] = &["page", "per_page"];
const EXPIRING: &[&str] = &["page", "per_page", "expiring_days"];
const DRY_RUN: &[&str] = &["dry_run"];

/// Address of the description of all calls.
pub const DESCRIPTION: &str = "/v1/openapi.json";
/// Address of the sign-in with an ID token.
pub const LOGIN: &str = "/v1/login";
const ZONES: &str = "/v1/zones";
const ZONE: &str = "/v1/zones/{zone}";
const TOKENS: &str = "/v1/zones/{zone}/tokens";
const TOKEN: &str = "/v1/zones/{zone}/tokens/{id}";
const OPERATOR_TOKENS: &str = "/v1/operator_tokens";
const OPERATOR_TOKEN: &str = "/v1/operator_tokens/{id}";
const CERTIFICATES: &str = "/v1/zones/{zone}/certificates";
const CERTIFICATE: &str = "/v1/zones/{zone}/certificates/{id}";
const DEPLOY: &str = "/v1/zones/{zone}/certificates:deploy";
const UNDO: &str = "/v1/zones/{zone}/certificates/{id}/undo";
const REQUESTS: &str = "/v1/zones/{zone}/requests";
const REQUEST: &str = "/v1/zones/{zone}/requests/{id}";
const SECRETS: &str = "/v1/zones/{zone}/secrets";
const SECRET: &str = "/v1/zones/{zone}/secrets/{name}";
const RESTRICTION: &str = "/v1/restriction";
const SESSION: &str = "/v1/session";
const SESSION_LINKS: &str = "/v1/session_links";
const CLOUDFLARE: &str = "/client/v4/zones/{zone}/custom_certificates";
const CLOUDFLARE_ONE: &str = "/client/v4/zones/{zone}/custom_certificates/{id}";

/// The table.
pub static ROUTES: LazyLock<Vec<Route>> =
    LazyLock::new(|| [zone_rows(), key_rows(), machine_rows(), console_rows()].into_iter().flatten().collect());

/// The description, policies, zones and credentials.
fn zone_rows() -> Vec<Route> {
    vec![
        route("GET", DESCRIPTION, EVERYBODY, description).unguarded(),
        route("POST", "/v1/policies:check", CALLERS, policies::check).body().costs(Cost::Check),
        route("POST", ZONES, OPERATORS, zones::add).body(),
        route("GET", ZONES, OPERATORS, zones::list).query(PAGE),
        route("GET", ZONE, CALLERS, zones::get),
        route("PATCH", ZONE, OPERATORS, zones::change).body(),
        route("DELETE", ZONE, OPERATORS, zones::remove),
        route("POST", TOKENS, CERTIFIED, zones::create_token).body(),
        route("GET", TOKENS, OPERATORS, zones::list_tokens),
        route("DELETE", TOKEN, OPERATORS, zones::revoke_token),
        route("POST", OPERATOR_TOKENS, CERTIFIED, zones::create_operator_token).body(),
        route("GET", OPERATOR_TOKENS, OPERATORS, zones::list_operator_tokens),
        route("DELETE", OPERATOR_TOKEN, OPERATORS, zones::revoke_operator_token),
        route("POST", "/v1/clients", CERTIFIED, clients::add).body(),
        route("GET", "/v1/clients", OPERATORS, clients::list),
        route("DELETE", "/v1/clients/{id}", OPERATORS, clients::remove),
    ]
}

/// Certificates, requests and secrets.
fn key_rows() -> Vec<Route> {
    vec![
        route("POST", CERTIFICATES, CALLERS, certificates::create).body().query(DRY_RUN).upload(),
        route("GET", CERTIFICATES, CALLERS, certificates::list).query(EXPIRING),
        route("GET", CERTIFICATE, CALLERS, certificates::get),
        route("PUT", CERTIFICATE, CALLERS, certificates::replace).body().query(DRY_RUN).upload(),
        route("DELETE", CERTIFICATE, CALLERS, certificates::delete),
        route("POST", DEPLOY, CALLERS, certificates::deploy).body().query(DRY_RUN).upload(),
        route("POST", "/v1/zones/{zone}/certificates:prewrap", CALLERS, certificates::offer).body().query(DRY_RUN),
        route("POST", UNDO, CALLERS, certificates::undo).query(&["acknowledge"]),
        route("GET", "/v1/certificates", OPERATORS, certificates::list_all).query(EXPIRING),
        route("GET", "/v1/zones/{zone}/former_certificates", CALLERS, certificates::former).query(PAGE),
        route("POST", REQUESTS, CALLERS, requests::create).body(),
        route("GET", REQUESTS, CALLERS, requests::list).query(PAGE),
        route("GET", REQUEST, CALLERS, requests::get),
        route("DELETE", REQUEST, CALLERS, requests::delete),
        route("GET", SECRETS, CALLERS, secrets::list).query(PAGE),
        route("PUT", SECRET, CALLERS, secrets::put).body(),
        route("GET", SECRET, CALLERS, secrets::get),
        route("DELETE", SECRET, CALLERS, secrets::delete),
        route("POST", CLOUDFLARE, CUSTOMERS, cloudflare::create).body().upload(),
        route("GET", CLOUDFLARE, CUSTOMERS, cloudflare::list).query(PAGE),
        route("GET", CLOUDFLARE_ONE, CUSTOMERS, cloudflare::get),
        route("PATCH", CLOUDFLARE_ONE, CUSTOMERS, cloudflare::edit).body().upload(),
        route("DELETE", CLOUDFLARE_ONE, CUSTOMERS, cloudflare::delete),
        route("GET", "/client/v4/user/tokens/verify", CUSTOMERS, cloudflare::verify_token),
    ]
}

/// Machines, and the system's keys.
fn machine_rows() -> Vec<Route> {
    vec![
        route("POST", "/v1/enrol", EVERYBODY, machines::enrol).body(),
        route("POST", LOGIN, EVERYBODY, login::login).body(),
        route("POST", "/v1/machine_tokens", PROVISIONERS, machines::token).body(),
        route("GET", "/v1/machines", OPERATORS, machines::list).query(&["after"]),
        route("POST", "/v1/machines:revoke", CERTIFIED, machines::revoke).body().for_sessions(),
        route("GET", "/v1/data_centers", OPERATORS, machines::data_centers),
        route("POST", "/v1/data_centers:drain", OPERATORS, machines::drain).body().for_sessions(),
        route("POST", "/v1/data_centers:undrain", OPERATORS, machines::undrain).body().for_sessions(),
        route("GET", "/v1/schema", CALLERS, machines::schema),
        route("POST", "/v1/schema:check", OPERATORS, machines::check_schema).body(),
        route("GET", "/v1/rotation", OPERATORS, rotation::status),
        route("POST", "/v1/rotation:start", CERTIFIED, rotation::start).body(),
        route("POST", "/v1/rotation:change", CERTIFIED, rotation::change).body(),
        route("POST", "/v1/rotation:record_key", CERTIFIED, rotation::replace_record_key).body(),
        route("GET", "/v1/ca", OPERATORS, cluster_ca::status),
        route("POST", "/v1/ca:start", CERTIFIED, cluster_ca::start).body(),
        route("POST", "/v1/ca:cancel", CERTIFIED, cluster_ca::cancel),
        route("POST", "/v1/ca:finish", CERTIFIED, cluster_ca::finish).body(),
        route("GET", RESTRICTION, OPERATORS, restriction::status),
        route("PUT", RESTRICTION, CERTIFIED, restriction::restrict).body().for_sessions(),
        route("DELETE", RESTRICTION, CERTIFIED, restriction::lift).query(DRY_RUN).for_sessions(),
        route("GET", "/v1/exposed_keys", OPERATORS, rotation::exposed_keys).query(&["machines", "all", "after"]),
        route("POST", "/v1/history", CERTIFIED, restore::take).body().unguarded(),
    ]
}

/// Sessions, views of the cluster, and the inventory.
fn console_rows() -> Vec<Route> {
    vec![
        route("GET", SESSION, EVERYBODY, console::current),
        route("POST", SESSION, EVERYBODY, console::sign_in).body(),
        route("DELETE", SESSION, EVERYBODY, console::sign_out),
        route("POST", SESSION_LINKS, CALLERS, console::link).costs(Cost::Check),
        route("GET", "/v1/events", CALLERS, console::events::stream),
        route("GET", "/v1/map", CALLERS, console::views::map),
        route("GET", "/v1/round_trips", OPERATORS, console::views::round_trips).query(&["after"]),
        route("GET", "/v1/nodes", OPERATORS, console::nodes::list).query(&["after"]),
        route("GET", "/v1/namespaces", OPERATORS, console::namespaces::list),
        route("GET", "/v1/audit", OPERATORS, console::views::audit),
        route("GET", "/v1/alarms", OPERATORS, watch::alarms),
        route("GET", "/v1/canaries", OPERATORS, watch::canaries),
        route("POST", "/v1/inventory:reload", CERTIFIED, watch::reload_inventory).body(),
    ]
}

/// Address and method of every row, as labels of metrics.
pub fn labels() -> impl Iterator<Item = (&'static str, &'static str)> {
    ROUTES.iter().map(|route| (route.path, route.method))
}

/// `GET /v1/openapi.json`: the file that `tests/openapi.rs` generates from the table, without its white space.
async fn description(_: Request) -> Reply<Map<String, Value>> {
    // Anyone may request it at any rate: it is built once, and all answers share its bytes.
    static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| {
        let document: Value = include_str!("../../openapi.json").parse().expect("the file is generated JSON");
        document.to_string().into()
    });
    Ok(Answer::json(DOCUMENT.clone()))
}

/// Names from the path: decoded, but not validated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PathNames {
    /// The zone.
    pub zone: Option<String>,
    /// The object in the zone.
    pub name: Option<String>,
}

/// Result of looking up a request.
pub enum RouteMatch {
    /// The row that matches.
    Route(&'static Route, PathNames),
    /// The address exists, but not with this method; these methods it accepts.
    WrongMethod(String),
    /// The address does not exist.
    Nothing,
}

/// Looks up a request. `HEAD` is a `GET` whose answer has no body.
pub fn find(method: &Method, path: &str) -> RouteMatch {
    let method = if method == Method::HEAD { "GET" } else { method.as_str() };
    let mut allow = Vec::new();
    for route in ROUTES.iter() {
        let Some(named) = fits(route.path, path) else { continue };
        if route.method == method {
            return RouteMatch::Route(route, named);
        }
        allow.push(route.method);
    }
    if allow.contains(&"GET") {
        allow.push("HEAD");
    }
    if allow.is_empty() { RouteMatch::Nothing } else { RouteMatch::WrongMethod(allow.join(", ")) }
}

fn fits(pattern: &str, path: &str) -> Option<PathNames> {
    let mut named = PathNames::default();
    let mut segments = path.split('/');
    for expected in pattern.split('/') {
        let segment = percent_decode_str(segments.next()?).decode_utf8().ok()?;
        match expected {
            "{zone}" if !segment.is_empty() => named.zone = Some(segment.into_owned()),
            "{id}" | "{name}" if !segment.is_empty() => named.name = Some(segment.into_owned()),
            _ if segment == expected && !expected.starts_with('{') => {}
            _ => return None,
        }
    }
    segments.next().is_none().then_some(named)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(method: &str, path: &str) -> RouteMatch {
        find(&Method::from_bytes(method.as_bytes()).unwrap(), path)
    }

    #[test]
    fn a_request_matches_at_most_one_route() {
        for (n, route) in ROUTES.iter().enumerate() {
            assert!(ROUTES[..n].iter().all(|other| (other.method, other.path) != (route.method, route.path)));
            let path = route.path.replace("{zone}", "z").replace("{id}", "i").replace("{name}", "i");
            let RouteMatch::Route(row, named) = found(route.method, &path) else { panic!("{path}") };
            assert_eq!((row.method, row.path), (route.method, route.path));
            assert_eq!(named.zone.is_some(), route.path.contains("{zone}"));
            assert_eq!(named.name.is_some(), ["{id}", "{name}"].iter().any(|name| route.path.contains(name)));
        }
        for nothing in ["/", "", "/v1", "/v1/zones/", "/v1//z", "/V1/zones", "/v1/zones/z/keys", "/v1/zones/{zone}x/y"]
        {
            assert!(matches!(found("GET", nothing), RouteMatch::Nothing), "{nothing}");
        }
    }

    #[test]
    fn a_path_reports_its_allowed_methods() {
        let RouteMatch::WrongMethod(allow) = found("POST", "/v1/zones/z/certificates/i") else { panic!() };
        assert_eq!(allow, "GET, PUT, DELETE, HEAD");
        let RouteMatch::Route(head, _) = found("HEAD", "/v1/zones") else { panic!() };
        assert_eq!((head.method, head.path), ("GET", ZONES));
        assert!(matches!(found("BREW", "/v1/zones"), RouteMatch::WrongMethod(_)));
    }

    #[test]
    fn escapes_mean_the_characters_that_they_stand_for() {
        assert!(matches!(found("POST", "/v1/policies%3Acheck"), RouteMatch::Route(..)));
        let RouteMatch::Route(_, named) = found("GET", "/v1/zones/a%2Fb") else { panic!() };
        assert_eq!(named.zone.as_deref(), Some("a/b"));
        assert!(matches!(found("GET", "/v1/zones/%ff"), RouteMatch::Nothing));
    }
}
