//! The part of `openapi.json` that the server does not need: the id, summary and request schema of every route.

use std::sync::LazyLock;

use cinnabar_authority_api::http;
use schemars::{JsonSchema, Schema, SchemaGenerator};

use crate::server::routes::{ROUTES, Route};

/// Returns the schema of a request type.
pub type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

/// The description of a route.
pub struct Operation {
    /// Method and path.
    address: &'static str,
    /// Its `operationId`.
    pub id: &'static str,
    /// One line about the call.
    pub summary: &'static str,
    /// Name and schema of its body, if it reads one.
    pub body: Option<(&'static str, SchemaOf)>,
    /// Does it answer 201?
    pub creates: bool,
}

fn operation(address: &'static str, id: &'static str, summary: &'static str) -> Operation {
    Operation { address, id, summary, body: None, creates: false }
}

impl Operation {
    /// The description of a route; every route has one.
    pub fn of(route: &Route) -> &'static Self {
        let address = format!("{} {}", route.method, route.path);
        let found = OPERATIONS.iter().find(|operation| operation.address == address);
        found.unwrap_or_else(|| panic!("{address} is not described"))
    }

    /// Its body is a `B`, whose schema has this name.
    fn reads<B: JsonSchema>(self, name: &'static str) -> Self {
        let schema: SchemaOf = B::json_schema;
        Self { body: Some((name, schema)), ..self }
    }

    fn creates(self) -> Self {
        Self { creates: true, ..self }
    }
}

static OPERATIONS: LazyLock<Vec<Operation>> = LazyLock::new(|| {
    [zone_operations(), key_operations(), cloudflare_operations(), machine_operations(), console_operations()]
        .into_iter()
        .flatten()
        .collect()
});

fn zone_operations() -> Vec<Operation> {
    vec![
        operation("GET /v1/openapi.json", "openApi", "This description"),
        operation("POST /v1/policies:check", "checkPolicy", "What a policy would mean; stores nothing")
            .reads::<http::PolicyRequest>("PolicyQuestion"),
        operation("POST /v1/zones", "addZone", "Adds a zone").reads::<http::NewZone>("NewZone").creates(),
        operation("GET /v1/zones", "listZones", "Lists zones"),
        operation("GET /v1/zones/{zone}", "getZone", "Shows a zone"),
        operation("PATCH /v1/zones/{zone}", "changeZone", "Changes a zone's domains or limits")
            .reads::<http::ZoneChange>("ZoneChange"),
        operation("DELETE /v1/zones/{zone}", "removeZone", "Removes an empty zone and its tokens"),
        operation("POST /v1/zones/{zone}/tokens", "createToken", "Makes a token; its text is shown once")
            .reads::<http::TokenRequest>("TokenRequest")
            .creates(),
        operation("GET /v1/zones/{zone}/tokens", "listTokens", "Lists a zone's tokens"),
        operation("DELETE /v1/zones/{zone}/tokens/{id}", "revokeToken", "Revokes a token"),
        operation(
            "POST /v1/operator_tokens",
            "createOperatorToken",
            "Makes an operator's token; its text is shown once",
        )
        .reads::<http::TokenRequest>("OperatorTokenRequest")
        .creates(),
        operation("GET /v1/operator_tokens", "listOperatorTokens", "Lists operators' tokens"),
        operation("DELETE /v1/operator_tokens/{id}", "revokeOperatorToken", "Revokes an operator's token"),
        operation("POST /v1/clients", "addClient", "Adds a client of the Keyless listener")
            .reads::<http::NewClient>("NewClient")
            .creates(),
        operation("GET /v1/clients", "listClients", "Lists clients of the Keyless listener"),
        operation("DELETE /v1/clients/{id}", "removeClient", "Removes a client of the Keyless listener"),
    ]
}

fn key_operations() -> Vec<Operation> {
    vec![
        operation("POST /v1/zones/{zone}/certificates", "createCertificate", "Stores a certificate")
            .reads::<http::UploadRequest>("Upload")
            .creates(),
        operation("GET /v1/zones/{zone}/certificates", "listCertificates", "Lists certificates"),
        operation("GET /v1/zones/{zone}/certificates/{id}", "getCertificate", "Shows a certificate"),
        operation(
            "PUT /v1/zones/{zone}/certificates/{id}",
            "replaceCertificate",
            "Replaces a certificate under its id; what is absent stays",
        )
        .reads::<http::UploadRequest>("Change"),
        operation("DELETE /v1/zones/{zone}/certificates/{id}", "deleteCertificate", "Deletes a certificate"),
        operation(
            "POST /v1/zones/{zone}/certificates:deploy",
            "deployCertificate",
            "Replaces the certificate that this one renews, or stores it",
        )
        .reads::<http::UploadRequest>("Deployment"),
        operation(
            "POST /v1/zones/{zone}/certificates:prewrap",
            "offerPrewrap",
            "Names the policy's public key, for an upload with `prewrapped_key`",
        )
        .reads::<http::PrewrapRequest>("PrewrapRequest"),
        operation(
            "POST /v1/zones/{zone}/certificates/{id}/undo",
            "undoReplacement",
            "Brings back the certificate before the last replacement",
        ),
        operation("GET /v1/certificates", "listAllCertificates", "Lists certificates of all zones"),
        operation("GET /v1/zones/{zone}/former_certificates", "listFormerCertificates", "Lists former certificates"),
        operation(
            "POST /v1/zones/{zone}/requests",
            "createRequest",
            "Makes a key pair under a policy, and returns its certificate signing request",
        )
        .reads::<http::KeyPairRequest>("NewRequest")
        .creates(),
        operation(
            "GET /v1/zones/{zone}/requests",
            "listRequests",
            "Lists key pairs that wait for certificates, and automatic renewals",
        ),
        operation("GET /v1/zones/{zone}/requests/{id}", "getRequest", "Shows a request"),
        operation(
            "DELETE /v1/zones/{zone}/requests/{id}",
            "deleteRequest",
            "Deletes a waiting key pair and ends automatic renewals",
        ),
        operation("GET /v1/zones/{zone}/secrets", "listSecrets", "Lists secrets, without what they hold"),
        operation("PUT /v1/zones/{zone}/secrets/{name}", "putSecret", "Stores or replaces a secret")
            .reads::<http::SecretUpload>("SecretUpload"),
        operation("GET /v1/zones/{zone}/secrets/{name}", "getSecret", "Shows a secret, without what it holds"),
        operation("DELETE /v1/zones/{zone}/secrets/{name}", "deleteSecret", "Deletes a secret"),
    ]
}

fn cloudflare_operations() -> Vec<Operation> {
    vec![
        operation(
            "POST /client/v4/zones/{zone}/custom_certificates",
            "cloudflareCreate",
            "Stores a certificate and its key",
        )
        .reads::<http::CompatibleUpload>("CloudflareUpload"),
        operation("GET /client/v4/zones/{zone}/custom_certificates", "cloudflareList", "Lists certificates"),
        operation("GET /client/v4/zones/{zone}/custom_certificates/{id}", "cloudflareGet", "Shows a certificate"),
        operation(
            "PATCH /client/v4/zones/{zone}/custom_certificates/{id}",
            "cloudflareEdit",
            "Changes a certificate; its id stays",
        )
        .reads::<http::CompatibleUpload>("CloudflareChange"),
        operation(
            "DELETE /client/v4/zones/{zone}/custom_certificates/{id}",
            "cloudflareDelete",
            "Deletes a certificate",
        ),
        operation("GET /client/v4/user/tokens/verify", "cloudflareVerifyToken", "Says whether the token is good"),
    ]
}

fn machine_operations() -> Vec<Operation> {
    vec![
        operation("POST /v1/enrol", "enrol", "Gives a machine its first certificate, for its token")
            .reads::<http::EnrolRequest>("Enrolment"),
        operation("POST /v1/login", "login", "Gives a person a short-lived certificate, for an ID token")
            .reads::<http::LoginRequest>("LoginRequest"),
        operation(
            "POST /v1/machine_tokens",
            "machineToken",
            "Makes a machine's enrolment token; its text is shown once",
        )
        .reads::<http::MachineTokenRequest>("MachineTokenRequest"),
        operation("GET /v1/machines", "listMachines", "Lists machines"),
        operation(
            "POST /v1/machines:revoke",
            "revokeMachines",
            "Revokes machines, and says which keys they could open",
        )
        .reads::<http::RevocationRequest>("RevocationRequest"),
        operation("GET /v1/data_centers", "listDataCenters", "Lists data centers"),
        operation("POST /v1/data_centers:drain", "drain", "Asks a data center for nothing new")
            .reads::<http::DrainRequest>("DrainRequest"),
        operation("POST /v1/data_centers:undrain", "undrain", "Takes a data center back")
            .reads::<http::DrainRequest>("UndrainRequest"),
        operation("GET /v1/schema", "getSchema", "Shows the attribute schema"),
        operation("POST /v1/schema:check", "checkSchema", "Checks a schema file, without a change")
            .reads::<http::SchemaFile>("SchemaFile"),
        operation("GET /v1/rotation", "rotationStatus", "Shows how a rotation stands"),
        operation("POST /v1/rotation:start", "startRotation", "Begins a rotation")
            .reads::<http::RotationRequest>("RotationRequest"),
        operation("POST /v1/rotation:change", "changeRotation", "Changes the rotation under way")
            .reads::<http::RotationChange>("RotationChange"),
        operation("POST /v1/rotation:record_key", "replaceRecordKey", "Replaces the record-signing key")
            .reads::<http::RecordKeyRequest>("RecordKeyRequest"),
        operation("GET /v1/ca", "caStatus", "Shows the cluster's CA, and how far its replacement is"),
        operation("POST /v1/ca:start", "replaceCa", "Begins to replace the cluster's CA")
            .reads::<http::CaRequest>("CaRequest"),
        operation("POST /v1/ca:cancel", "cancelCa", "Gives up the new CA before it issues"),
        operation("POST /v1/ca:finish", "endCa", "Ends the CA that was replaced").reads::<http::CaEnd>("CaEnd"),
        operation("GET /v1/restriction", "getRestriction", "Shows where keys may be used"),
        operation("PUT /v1/restriction", "restrict", "Restricts where keys may be used")
            .reads::<http::RestrictionRequest>("RestrictionRequest"),
        operation("DELETE /v1/restriction", "liftRestriction", "Lifts the restriction"),
        operation(
            "GET /v1/exposed_keys",
            "listExposedKeys",
            "Lists keys that may be known to who has a machine or the system",
        ),
        operation(
            "POST /v1/history",
            "takeStore",
            "Takes a store that was restored from a backup, and says what is lost",
        )
        .reads::<http::StoreRequest>("StoreRequest"),
    ]
}

fn console_operations() -> Vec<Operation> {
    vec![
        operation("GET /v1/session", "getSession", "Shows the session of the cookie"),
        operation("POST /v1/session", "signIn", "Begins a session of the console, and sets its cookie")
            .reads::<http::SignIn>("SignIn"),
        operation("DELETE /v1/session", "signOut", "Ends the session of the cookie"),
        operation(
            "POST /v1/session_links",
            "createSessionLink",
            "Makes a secret that begins one session of the caller",
        ),
        operation("GET /v1/events", "events", "Tells a session when to read again: `records`, `measurements`, `end`"),
        operation("GET /v1/map", "getMap", "Lists the places of data centers, and common policies"),
        operation("GET /v1/round_trips", "listRoundTrips", "Lists measured round trips between data centers"),
        operation("GET /v1/nodes", "listNodes", "Lists the nodes of the store with their upstreams and lag"),
        operation("GET /v1/namespaces", "listNamespaces", "Lists the namespaces of the store with usage and quotas"),
        operation("GET /v1/audit", "getAudit", "Shows the newest lines of the audit log"),
        operation("GET /v1/alarms", "getAlarms", "Alarms about policies in use and machines"),
        operation(
            "GET /v1/canaries",
            "getCanaries",
            "The share of successful probes for each profile, and the worst data centers",
        ),
        operation(
            "POST /v1/inventory:reload",
            "reloadInventory",
            "Reads inventory and schema again, and lists what they change",
        )
        .reads::<http::ReloadRequest>("ReloadRequest"),
    ]
}

#[test]
fn every_route_has_one_operation_with_its_own_id() {
    assert_eq!(OPERATIONS.len(), ROUTES.len());
    for (n, route) in ROUTES.iter().enumerate() {
        let Operation { id, summary, .. } = *Operation::of(route);
        assert!(!id.is_empty() && !summary.is_empty(), "{}", route.path);
        assert!(ROUTES[..n].iter().all(|other| Operation::of(other).id != id), "{id}");
    }
}
