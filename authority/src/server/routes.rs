//! The table of calls: method, address, allowed callers, handler and summary. Calls that are not in it do not exist.
//!
//! Invariant: default deny. A row names every kind of caller that it allows; a test checks all combinations. Only a
//! certificate allows calls that create credentials for customers, programs and machines, revoke machines (which cannot
//! be undone), replace or restrict keys, or accept a restored store. A provisioner's certificate allows one of them:
//! tokens for new machines. A session of the console has a part of its credential's rights: [`Route::allows_sessions`].

use std::sync::LazyLock;

use axum::http::Method;
use bytes::Bytes;
use cinnabar_authority_api::http;
use futures::future::BoxFuture;
use percent_encoding::percent_decode_str;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value};

use super::answers::{Answer, Reply};
use super::callers::Kind;
use super::{
    Request, certificates, clients, cloudflare, cluster_ca, console, machines, policies, requests, restore,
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

/// Returns the schema of a request or response type.
#[cfg(test)]
pub(super) type SchemaOf = fn(&mut schemars::SchemaGenerator) -> schemars::Schema;

/// A row of the table.
pub struct Route {
    /// The method, in capitals.
    pub method: &'static str,
    /// The address; `{zone}`, and after it `{id}` or `{name}`, stand for one segment each.
    pub path: &'static str,
    /// The call's id in `openapi.json`.
    pub id: &'static str,
    /// One line about the call.
    pub summary: &'static str,
    /// Name of the schema of its body, if it reads one.
    pub body: Option<&'static str>,
    /// Parameters of its query; others are refused.
    pub query: &'static [&'static str],
    /// Does it answer 201?
    pub creates: bool,
    /// Schemas exist only in tests, which generate `openapi.json`.
    #[cfg(test)]
    pub(super) request_schema: Option<SchemaOf>,
    #[cfg(test)]
    pub(super) response_schema: SchemaOf,
    pub(super) handler: Handler,
    pub(super) cost: Cost,
    /// Is it refused while the store is a backup that no operator has accepted?
    pub(super) is_guarded: bool,
    /// Is its duration measured as that of a certificate upload?
    pub(super) is_upload: bool,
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
        id: "",
        summary: "",
        body: None,
        query: &[],
        creates: false,
        #[cfg(test)]
        request_schema: None,
        #[cfg(test)]
        response_schema: schemars::SchemaGenerator::subschema_for::<T>,
        handler: Box::new(move |request| Box::pin(async move { Ok(handler(request).await?.untyped()) })),
        cost: if method == "GET" { Cost::Read } else { Cost::Change },
        is_guarded: true,
        is_upload: false,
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
        const OF_OPERATORS: [&str; 5] = ["drain", "undrain", "revokeMachines", "restrict", "liftRestriction"];
        let is_of_zones = self.allows(Kind::Zone) && self.path != SESSION_LINKS;
        self.method == "GET" || is_of_zones || OF_OPERATORS.contains(&self.id)
    }

    fn doc(self, id: &'static str, summary: &'static str) -> Self {
        Self { id, summary, ..self }
    }

    /// Its body is a `B`, whose schema has this name in `openapi.json`.
    #[cfg_attr(not(test), allow(clippy::extra_unused_type_parameters))]
    fn reads<B: JsonSchema>(self, schema: &'static str) -> Self {
        Self {
            body: Some(schema),
            #[cfg(test)]
            request_schema: Some(B::json_schema),
            ..self
        }
    }

    fn query(self, query: &'static [&'static str]) -> Self {
        Self { query, ..self }
    }

    fn creates(self) -> Self {
        Self { creates: true, ..self }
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
pub static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(table);

fn table() -> Vec<Route> {
    [zone_rows(), key_rows(), machine_rows(), console_rows()].into_iter().flatten().collect()
}

/// The description, policies, zones and credentials.
fn zone_rows() -> Vec<Route> {
    vec![
        route("GET", "/v1/openapi.json", EVERYBODY, description).doc("openApi", "This description").unguarded(),
        route("POST", "/v1/policies:check", CALLERS, policies::check)
            .doc("checkPolicy", "What a policy would mean; stores nothing")
            .reads::<http::PolicyRequest>("PolicyQuestion")
            .costs(Cost::Check),
        route("POST", ZONES, OPERATORS, zones::add)
            .doc("addZone", "Adds a zone")
            .reads::<http::NewZone>("NewZone")
            .creates(),
        route("GET", ZONES, OPERATORS, zones::list).doc("listZones", "Lists zones").query(PAGE),
        route("GET", ZONE, CALLERS, zones::get).doc("getZone", "Shows a zone"),
        route("PATCH", ZONE, OPERATORS, zones::change)
            .doc("changeZone", "Changes a zone's domains or limits")
            .reads::<http::ZoneChange>("ZoneChange"),
        route("DELETE", ZONE, OPERATORS, zones::remove).doc("removeZone", "Removes an empty zone and its tokens"),
        route("POST", TOKENS, CERTIFIED, zones::create_token)
            .doc("createToken", "Makes a token; its text is shown once")
            .reads::<http::TokenRequest>("TokenRequest")
            .creates(),
        route("GET", TOKENS, OPERATORS, zones::list_tokens).doc("listTokens", "Lists a zone's tokens"),
        route("DELETE", TOKEN, OPERATORS, zones::revoke_token).doc("revokeToken", "Revokes a token"),
        route("POST", OPERATOR_TOKENS, CERTIFIED, zones::create_operator_token)
            .doc("createOperatorToken", "Makes an operator's token; its text is shown once")
            .reads::<http::TokenRequest>("OperatorTokenRequest")
            .creates(),
        route("GET", OPERATOR_TOKENS, OPERATORS, zones::list_operator_tokens)
            .doc("listOperatorTokens", "Lists operators' tokens"),
        route("DELETE", OPERATOR_TOKEN, OPERATORS, zones::revoke_operator_token)
            .doc("revokeOperatorToken", "Revokes an operator's token"),
        route("POST", "/v1/clients", CERTIFIED, clients::add)
            .doc("addClient", "Adds a client of the Keyless listener")
            .reads::<http::NewClient>("NewClient")
            .creates(),
        route("GET", "/v1/clients", OPERATORS, clients::list)
            .doc("listClients", "Lists clients of the Keyless listener"),
        route("DELETE", "/v1/clients/{id}", OPERATORS, clients::remove)
            .doc("removeClient", "Removes a client of the Keyless listener"),
    ]
}

/// Certificates, requests and secrets.
fn key_rows() -> Vec<Route> {
    vec![
        route("POST", CERTIFICATES, CALLERS, certificates::create)
            .doc("createCertificate", "Stores a certificate")
            .reads::<http::UploadRequest>("Upload")
            .creates()
            .query(DRY_RUN)
            .upload(),
        route("GET", CERTIFICATES, CALLERS, certificates::list)
            .doc("listCertificates", "Lists certificates")
            .query(EXPIRING),
        route("GET", CERTIFICATE, CALLERS, certificates::get).doc("getCertificate", "Shows a certificate"),
        route("PUT", CERTIFICATE, CALLERS, certificates::replace)
            .doc("replaceCertificate", "Replaces a certificate under its id; what is absent stays")
            .reads::<http::UploadRequest>("Change")
            .query(DRY_RUN)
            .upload(),
        route("DELETE", CERTIFICATE, CALLERS, certificates::delete).doc("deleteCertificate", "Deletes a certificate"),
        route("POST", DEPLOY, CALLERS, certificates::deploy)
            .doc("deployCertificate", "Replaces the certificate that this one renews, or stores it")
            .reads::<http::UploadRequest>("Deployment")
            .query(DRY_RUN)
            .upload(),
        route("POST", "/v1/zones/{zone}/certificates:prewrap", CALLERS, certificates::offer)
            .doc("offerPrewrap", "Names the policy's public key, for an upload with `prewrapped_key`")
            .reads::<http::PrewrapRequest>("PrewrapRequest")
            .query(DRY_RUN),
        route("POST", UNDO, CALLERS, certificates::undo)
            .doc("undoReplacement", "Brings back the certificate before the last replacement"),
        route("GET", "/v1/certificates", OPERATORS, certificates::list_all)
            .doc("listAllCertificates", "Lists certificates of all zones")
            .query(EXPIRING),
        route("POST", REQUESTS, CALLERS, requests::create)
            .doc("createRequest", "Makes a key pair under a policy, and returns its certificate signing request")
            .reads::<http::KeyPairRequest>("NewRequest")
            .creates(),
        route("GET", REQUESTS, CALLERS, requests::list)
            .doc("listRequests", "Lists key pairs that wait for certificates, and automatic renewals")
            .query(PAGE),
        route("GET", REQUEST, CALLERS, requests::get).doc("getRequest", "Shows a request"),
        route("DELETE", REQUEST, CALLERS, requests::delete)
            .doc("deleteRequest", "Deletes a waiting key pair and ends automatic renewals"),
        route("GET", SECRETS, CALLERS, secrets::list)
            .doc("listSecrets", "Lists secrets, without what they hold")
            .query(PAGE),
        route("PUT", SECRET, CALLERS, secrets::put)
            .doc("putSecret", "Stores or replaces a secret")
            .reads::<http::SecretUpload>("SecretUpload"),
        route("GET", SECRET, CALLERS, secrets::get).doc("getSecret", "Shows a secret, without what it holds"),
        route("DELETE", SECRET, CALLERS, secrets::delete).doc("deleteSecret", "Deletes a secret"),
        route("POST", CLOUDFLARE, CUSTOMERS, cloudflare::create)
            .doc("cloudflareCreate", "Stores a certificate and its key")
            .reads::<http::CompatibleUpload>("CloudflareUpload")
            .upload(),
        route("GET", CLOUDFLARE, CUSTOMERS, cloudflare::list).doc("cloudflareList", "Lists certificates").query(PAGE),
        route("GET", CLOUDFLARE_ONE, CUSTOMERS, cloudflare::get).doc("cloudflareGet", "Shows a certificate"),
        route("PATCH", CLOUDFLARE_ONE, CUSTOMERS, cloudflare::edit)
            .doc("cloudflareEdit", "Changes a certificate; its id stays")
            .reads::<http::CompatibleUpload>("CloudflareChange")
            .upload(),
        route("DELETE", CLOUDFLARE_ONE, CUSTOMERS, cloudflare::delete).doc("cloudflareDelete", "Deletes a certificate"),
        route("GET", "/client/v4/user/tokens/verify", CUSTOMERS, cloudflare::verify_token)
            .doc("cloudflareVerifyToken", "Says whether the token is good"),
    ]
}

/// Machines, and the system's keys.
fn machine_rows() -> Vec<Route> {
    vec![
        route("POST", "/v1/enrol", EVERYBODY, machines::enrol)
            .doc("enrol", "Gives a machine its first certificate, for its token")
            .reads::<http::EnrolRequest>("Enrolment"),
        route("POST", "/v1/machine_tokens", PROVISIONERS, machines::token)
            .doc("machineToken", "Makes a machine's enrolment token; its text is shown once")
            .reads::<http::MachineTokenRequest>("MachineTokenRequest"),
        route("GET", "/v1/machines", OPERATORS, machines::list).doc("listMachines", "Lists machines").query(&["after"]),
        route("POST", "/v1/machines:revoke", CERTIFIED, machines::revoke)
            .doc("revokeMachines", "Revokes machines, and says which keys they could open")
            .reads::<http::RevocationRequest>("RevocationRequest"),
        route("GET", "/v1/data_centers", OPERATORS, machines::data_centers)
            .doc("listDataCenters", "Lists data centers"),
        route("POST", "/v1/data_centers:drain", OPERATORS, machines::drain)
            .doc("drain", "Asks a data center for nothing new")
            .reads::<http::DrainRequest>("DrainRequest"),
        route("POST", "/v1/data_centers:undrain", OPERATORS, machines::undrain)
            .doc("undrain", "Takes a data center back")
            .reads::<http::DrainRequest>("UndrainRequest"),
        route("GET", "/v1/schema", CALLERS, machines::schema).doc("getSchema", "Shows the attribute schema"),
        route("POST", "/v1/schema:check", OPERATORS, machines::check_schema)
            .doc("checkSchema", "Checks a schema file, without a change")
            .reads::<http::SchemaFile>("SchemaFile"),
        route("GET", "/v1/rotation", OPERATORS, rotation::status).doc("rotationStatus", "Shows how a rotation stands"),
        route("POST", "/v1/rotation:start", CERTIFIED, rotation::start)
            .doc("startRotation", "Begins a rotation")
            .reads::<http::RotationRequest>("RotationRequest"),
        route("POST", "/v1/rotation:change", CERTIFIED, rotation::change)
            .doc("changeRotation", "Changes the rotation under way")
            .reads::<http::RotationChange>("RotationChange"),
        route("POST", "/v1/rotation:record_key", CERTIFIED, rotation::replace_record_key)
            .doc("replaceRecordKey", "Replaces the record-signing key")
            .reads::<http::RecordKeyRequest>("RecordKeyRequest"),
        route("GET", "/v1/ca", OPERATORS, cluster_ca::status)
            .doc("caStatus", "Shows the cluster's CA, and how far its replacement is"),
        route("POST", "/v1/ca:start", CERTIFIED, cluster_ca::start)
            .doc("replaceCa", "Begins to replace the cluster's CA")
            .reads::<http::CaRequest>("CaRequest"),
        route("POST", "/v1/ca:cancel", CERTIFIED, cluster_ca::cancel)
            .doc("cancelCa", "Gives up the new CA before it issues"),
        route("POST", "/v1/ca:finish", CERTIFIED, cluster_ca::finish)
            .doc("endCa", "Ends the CA that was replaced")
            .reads::<http::CaEnd>("CaEnd"),
        route("GET", RESTRICTION, OPERATORS, restriction::status).doc("getRestriction", "Shows where keys may be used"),
        route("PUT", RESTRICTION, CERTIFIED, restriction::restrict)
            .doc("restrict", "Restricts where keys may be used")
            .reads::<http::RestrictionRequest>("RestrictionRequest"),
        route("DELETE", RESTRICTION, CERTIFIED, restriction::lift)
            .doc("liftRestriction", "Lifts the restriction")
            .query(DRY_RUN),
        route("GET", "/v1/exposed_keys", OPERATORS, rotation::exposed_keys)
            .doc("listExposedKeys", "Lists keys that may be known to who has a machine or the system")
            .query(&["machines", "all", "after"]),
        route("POST", "/v1/history", CERTIFIED, restore::take)
            .doc("takeStore", "Takes a store that was restored from a backup, and says what is lost")
            .reads::<http::StoreRequest>("StoreRequest")
            .unguarded(),
    ]
}

/// Sessions, views of the cluster, and the inventory.
fn console_rows() -> Vec<Route> {
    vec![
        route("GET", SESSION, EVERYBODY, console::current).doc("getSession", "Shows the session of the cookie"),
        route("POST", SESSION, EVERYBODY, console::sign_in)
            .doc("signIn", "Begins a session of the console, and sets its cookie")
            .reads::<http::SignIn>("SignIn"),
        route("DELETE", SESSION, EVERYBODY, console::sign_out).doc("signOut", "Ends the session of the cookie"),
        route("POST", SESSION_LINKS, CALLERS, console::link)
            .doc("createSessionLink", "Makes a secret that begins one session of the caller")
            .costs(Cost::Check),
        route("GET", "/v1/events", CALLERS, console::events::stream)
            .doc("events", "Tells a session when to read again: `records`, `measurements`, `end`"),
        route("GET", "/v1/map", CALLERS, console::views::map)
            .doc("getMap", "Lists the places of data centers, and common policies"),
        route("GET", "/v1/round_trips", OPERATORS, console::views::round_trips)
            .doc("listRoundTrips", "Lists measured round trips between data centers")
            .query(&["after"]),
        route("GET", "/v1/nodes", OPERATORS, console::nodes::list)
            .doc("listNodes", "Lists the nodes of the store with their upstreams and lag")
            .query(&["after"]),
        route("GET", "/v1/audit", OPERATORS, console::views::audit)
            .doc("getAudit", "Shows the newest lines of the audit log"),
        route("GET", "/v1/alarms", OPERATORS, watch::alarms)
            .doc("getAlarms", "Alarms about policies in use and machines"),
        route("GET", "/v1/canaries", OPERATORS, watch::canaries)
            .doc("getCanaries", "The share of successful probes for each profile, and the worst data centers"),
        route("POST", "/v1/inventory:reload", CERTIFIED, watch::reload_inventory)
            .doc("reloadInventory", "Reads inventory and schema again, and lists what they change")
            .reads::<http::ReloadRequest>("ReloadRequest"),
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
            assert!(ROUTES[..n].iter().all(|other| other.id != route.id), "{}", route.id);
            assert!(!route.id.is_empty() && !route.summary.is_empty(), "{}", route.path);
            let path = route.path.replace("{zone}", "z").replace("{id}", "i").replace("{name}", "i");
            let RouteMatch::Route(row, named) = found(route.method, &path) else { panic!("{}", route.id) };
            assert_eq!(row.id, route.id);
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
        assert!(matches!(found("HEAD", "/v1/zones"), RouteMatch::Route(route, _) if route.id == "listZones"));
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
