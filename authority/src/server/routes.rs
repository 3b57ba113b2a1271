//! The table of calls: method, address, allowed callers and cost. Calls that are not in it do not exist.
//!
//! Invariant: default deny. A row names every kind of caller that it allows; a test checks all combinations. Only a
//! certificate allows calls that create credentials for customers, programs and machines, revoke machines (which cannot
//! be undone), replace or restrict keys, or accept a restored store. A provisioner's certificate allows one of them:
//! tokens for new machines.

use axum::http::Method;
use percent_encoding::percent_decode_str;

/// Kinds of callers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A caller without credentials.
    Anonymous,
    /// A caller with a zone's token.
    Zone,
    /// A caller with an operator's token.
    Program,
    /// A caller with an operator's certificate.
    Operator,
    /// A caller with a provisioner's certificate.
    Provisioner,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Self; 5] = [Self::Anonymous, Self::Zone, Self::Program, Self::Operator, Self::Provisioner];
}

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

/// The operation of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the table says what each is")]
pub enum Call {
    OpenApi,
    CheckPolicy,
    AddZone,
    ListZones,
    GetZone,
    ChangeZone,
    RemoveZone,
    CreateToken,
    ListTokens,
    RevokeToken,
    CreateOperatorToken,
    ListOperatorTokens,
    RevokeOperatorToken,
    CreateCertificate,
    ListCertificates,
    GetCertificate,
    ReplaceCertificate,
    DeleteCertificate,
    DeployCertificate,
    UndoReplacement,
    ListAllCertificates,
    PutSecret,
    ListSecrets,
    GetSecret,
    DeleteSecret,
    FacadeCreate,
    FacadeList,
    FacadeGet,
    FacadeEdit,
    FacadeDelete,
    FacadeVerifyToken,
    Enrol,
    MachineToken,
    ListMachines,
    RevokeMachines,
    ListDataCenters,
    Drain,
    Undrain,
    GetSchema,
    CheckSchema,
    RotationStatus,
    StartRotation,
    ChangeRotation,
    ReplaceRecordKey,
    CaStatus,
    ReplaceCa,
    CancelCa,
    EndCa,
    GetRestriction,
    Restrict,
    LiftRestriction,
    ListExposedKeys,
    TakeStore,
    GetAlarms,
    ReloadInventory,
}

/// A row of the table.
#[derive(Debug)]
pub struct Route {
    /// The method, in capitals.
    pub method: &'static str,
    /// The address; `{zone}`, and after it `{id}` or `{name}`, stand for one segment each.
    pub path: &'static str,
    /// The operation.
    pub call: Call,
    /// The callers that it allows.
    pub who: &'static [Kind],
    /// Its cost.
    pub cost: Cost,
    /// Does it read a body?
    pub body: bool,
}

impl Route {
    /// Is this kind of caller allowed?
    pub fn allows(&self, kind: Kind) -> bool {
        self.who.contains(&kind)
    }
}

const EVERYBODY: &[Kind] = &Kind::ALL;
const CALLERS: &[Kind] = &[Kind::Zone, Kind::Program, Kind::Operator];
const CUSTOMERS: &[Kind] = &[Kind::Zone];
const OPERATORS: &[Kind] = &[Kind::Program, Kind::Operator];
const CERTIFIED: &[Kind] = &[Kind::Operator];
const PROVISIONERS: &[Kind] = &[Kind::Operator, Kind::Provisioner];

const fn read(path: &'static str, call: Call, who: &'static [Kind]) -> Route {
    Route { method: "GET", path, call, who, cost: Cost::Read, body: false }
}

const fn send(method: &'static str, path: &'static str, call: Call, who: &'static [Kind]) -> Route {
    Route { method, path, call, who, cost: Cost::Change, body: true }
}

const fn remove(path: &'static str, call: Call, who: &'static [Kind]) -> Route {
    Route { method: "DELETE", path, call, who, cost: Cost::Change, body: false }
}

const fn act(path: &'static str, call: Call, who: &'static [Kind]) -> Route {
    Route { method: "POST", path, call, who, cost: Cost::Change, body: false }
}

const fn check(path: &'static str, call: Call, who: &'static [Kind]) -> Route {
    Route { method: "POST", path, call, who, cost: Cost::Check, body: true }
}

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
const SECRETS: &str = "/v1/zones/{zone}/secrets";
const SECRET: &str = "/v1/zones/{zone}/secrets/{name}";
const RESTRICTION: &str = "/v1/restriction";
const FACADE: &str = "/client/v4/zones/{zone}/custom_certificates";
const FACADE_ONE: &str = "/client/v4/zones/{zone}/custom_certificates/{id}";

/// The table.
pub const ROUTES: &[Route] = &[
    read("/v1/openapi.json", Call::OpenApi, EVERYBODY),
    check("/v1/policies:check", Call::CheckPolicy, CALLERS),
    send("POST", ZONES, Call::AddZone, OPERATORS),
    read(ZONES, Call::ListZones, OPERATORS),
    read(ZONE, Call::GetZone, CALLERS),
    send("PATCH", ZONE, Call::ChangeZone, OPERATORS),
    remove(ZONE, Call::RemoveZone, OPERATORS),
    send("POST", TOKENS, Call::CreateToken, CERTIFIED),
    read(TOKENS, Call::ListTokens, OPERATORS),
    remove(TOKEN, Call::RevokeToken, OPERATORS),
    send("POST", OPERATOR_TOKENS, Call::CreateOperatorToken, CERTIFIED),
    read(OPERATOR_TOKENS, Call::ListOperatorTokens, OPERATORS),
    remove(OPERATOR_TOKEN, Call::RevokeOperatorToken, OPERATORS),
    send("POST", CERTIFICATES, Call::CreateCertificate, CALLERS),
    read(CERTIFICATES, Call::ListCertificates, CALLERS),
    read(CERTIFICATE, Call::GetCertificate, CALLERS),
    send("PUT", CERTIFICATE, Call::ReplaceCertificate, CALLERS),
    remove(CERTIFICATE, Call::DeleteCertificate, CALLERS),
    send("POST", DEPLOY, Call::DeployCertificate, CALLERS),
    act(UNDO, Call::UndoReplacement, CALLERS),
    read("/v1/certificates", Call::ListAllCertificates, OPERATORS),
    read(SECRETS, Call::ListSecrets, CALLERS),
    send("PUT", SECRET, Call::PutSecret, CALLERS),
    read(SECRET, Call::GetSecret, CALLERS),
    remove(SECRET, Call::DeleteSecret, CALLERS),
    send("POST", FACADE, Call::FacadeCreate, CUSTOMERS),
    read(FACADE, Call::FacadeList, CUSTOMERS),
    read(FACADE_ONE, Call::FacadeGet, CUSTOMERS),
    send("PATCH", FACADE_ONE, Call::FacadeEdit, CUSTOMERS),
    remove(FACADE_ONE, Call::FacadeDelete, CUSTOMERS),
    read("/client/v4/user/tokens/verify", Call::FacadeVerifyToken, CUSTOMERS),
    send("POST", "/v1/enrol", Call::Enrol, EVERYBODY),
    send("POST", "/v1/machine_tokens", Call::MachineToken, PROVISIONERS),
    read("/v1/machines", Call::ListMachines, OPERATORS),
    send("POST", "/v1/machines:revoke", Call::RevokeMachines, CERTIFIED),
    read("/v1/data_centers", Call::ListDataCenters, OPERATORS),
    send("POST", "/v1/data_centers:drain", Call::Drain, OPERATORS),
    send("POST", "/v1/data_centers:undrain", Call::Undrain, OPERATORS),
    read("/v1/schema", Call::GetSchema, CALLERS),
    send("POST", "/v1/schema:check", Call::CheckSchema, OPERATORS),
    read("/v1/rotation", Call::RotationStatus, OPERATORS),
    send("POST", "/v1/rotation:start", Call::StartRotation, CERTIFIED),
    send("POST", "/v1/rotation:change", Call::ChangeRotation, CERTIFIED),
    send("POST", "/v1/rotation:record_key", Call::ReplaceRecordKey, CERTIFIED),
    read("/v1/ca", Call::CaStatus, OPERATORS),
    send("POST", "/v1/ca:start", Call::ReplaceCa, CERTIFIED),
    act("/v1/ca:cancel", Call::CancelCa, CERTIFIED),
    send("POST", "/v1/ca:finish", Call::EndCa, CERTIFIED),
    read(RESTRICTION, Call::GetRestriction, OPERATORS),
    send("PUT", RESTRICTION, Call::Restrict, CERTIFIED),
    remove(RESTRICTION, Call::LiftRestriction, CERTIFIED),
    read("/v1/exposed_keys", Call::ListExposedKeys, OPERATORS),
    send("POST", "/v1/history", Call::TakeStore, CERTIFIED),
    read("/v1/alarms", Call::GetAlarms, OPERATORS),
    send("POST", "/v1/inventory:reload", Call::ReloadInventory, CERTIFIED),
];

/// Names from the path: decoded, but not validated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Named {
    /// The zone.
    pub zone: Option<String>,
    /// The object in the zone.
    pub name: Option<String>,
}

/// Result of looking up a request.
#[derive(Debug)]
pub enum Found {
    /// The row that matches.
    Route(&'static Route, Named),
    /// The address exists, but not with this method; these methods it accepts.
    WrongMethod(String),
    /// The address does not exist.
    Nothing,
}

/// Looks up a request. `HEAD` is a `GET` whose answer has no body.
pub fn find(method: &Method, path: &str) -> Found {
    let method = if method == Method::HEAD { "GET" } else { method.as_str() };
    let mut allow = Vec::new();
    for route in ROUTES {
        let Some(named) = fits(route.path, path) else { continue };
        if route.method == method {
            return Found::Route(route, named);
        }
        allow.push(route.method);
    }
    if allow.contains(&"GET") {
        allow.push("HEAD");
    }
    if allow.is_empty() { Found::Nothing } else { Found::WrongMethod(allow.join(", ")) }
}

fn fits(pattern: &str, path: &str) -> Option<Named> {
    let mut named = Named::default();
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

    fn found(method: &str, path: &str) -> Found {
        find(&Method::from_bytes(method.as_bytes()).unwrap(), path)
    }

    #[test]
    fn a_request_matches_at_most_one_route() {
        for (n, route) in ROUTES.iter().enumerate() {
            assert!(ROUTES[..n].iter().all(|other| (other.method, other.path) != (route.method, route.path)));
            assert!(ROUTES[..n].iter().all(|other| other.call != route.call), "{route:?}");
            let path = route.path.replace("{zone}", "z").replace("{id}", "i").replace("{name}", "i");
            let Found::Route(row, named) = found(route.method, &path) else { panic!("{route:?}") };
            assert_eq!(row.call, route.call);
            assert_eq!(named.zone.is_some(), route.path.contains("{zone}"));
            assert_eq!(named.name.is_some(), ["{id}", "{name}"].iter().any(|name| route.path.contains(name)));
        }
        for nothing in ["/", "", "/v1", "/v1/zones/", "/v1//z", "/V1/zones", "/v1/zones/z/keys", "/v1/zones/{zone}x/y"]
        {
            assert!(matches!(found("GET", nothing), Found::Nothing), "{nothing}");
        }
    }

    #[test]
    fn a_path_reports_its_allowed_methods() {
        let Found::WrongMethod(allow) = found("POST", "/v1/zones/z/certificates/i") else { panic!() };
        assert_eq!(allow, "GET, PUT, DELETE, HEAD");
        assert!(matches!(found("HEAD", "/v1/zones"), Found::Route(route, _) if route.call == Call::ListZones));
        assert!(matches!(found("BREW", "/v1/zones"), Found::WrongMethod(_)));
    }

    #[test]
    fn escapes_mean_the_characters_that_they_stand_for() {
        assert!(matches!(found("POST", "/v1/policies%3Acheck"), Found::Route(..)));
        let Found::Route(_, named) = found("GET", "/v1/zones/a%2Fb") else { panic!() };
        assert_eq!(named.zone.as_deref(), Some("a/b"));
        assert!(matches!(found("GET", "/v1/zones/%ff"), Found::Nothing));
    }
}
