//! Generates `authority/openapi.json`, the description of the HTTP API in OpenAPI 3.1, and compares the file with it.
//! With `UPDATE_OPENAPI=1`, [`the_openapi_file_matches_the_route_table`] rewrites the file.
//!
//! Operations come from the routes and `operations.rs`, schemas from the types of their requests and responses.
//!
//! Invariant: the description has exactly the operations of the table and every problem code.

use std::collections::BTreeSet;

use schemars::generate::SchemaSettings;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::operations::{Operation, SchemaOf};
use crate::customers::zones::LIMITS_DEFAULT;
use crate::limits::{BODY_BYTES_MAX, EXPIRING_DAYS_MAX, JSON_FIELDS_MAX};
use crate::problem::{CONTENT_TYPE, Code, ProblemDetails};
use crate::server::answers::Style;
use crate::server::callers::Kind;
use crate::server::cloudflare_types::Envelope;
use crate::server::routes::{ROUTES, Route};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json");

/// Schemas whose type serves several operations: name, fields that the handler requires, and fields that it refuses.
const VARIANTS: [(&str, &[&str], &[&str]); 5] = [
    ("Upload", &["certificate"], &["compromised"]),
    ("Deployment", &["certificate"], &["compromised"]),
    ("CloudflareUpload", &["certificate", "private_key"], &[]),
    ("OperatorTokenRequest", &["name"], &[]),
    ("UndrainRequest", &[], &["force"]),
];

/// The whole description, as it is in the file.
fn text() -> String {
    format!("{:#}\n", document())
}

/// The whole description.
fn document() -> Value {
    let settings = SchemaSettings::draft2020_12().for_serialize();
    let mut generator =
        settings.with(|settings| settings.definitions_path = "/components/schemas".into()).into_generator();
    let mut paths = Map::new();
    for route in ROUTES.iter() {
        let entry = paths.entry(route.path).or_insert_with(|| json!({}));
        entry[route.method.to_lowercase()] = operation(route, &mut generator);
    }
    let native = rejection(CONTENT_TYPE, generator.subschema_for::<ProblemDetails>());
    let cloudflare = rejection("application/json", generator.subschema_for::<Envelope<()>>());
    let mut schemas = generator.take_definitions(true);
    for (name, of) in ROUTES.iter().filter_map(|route| Operation::of(route).body) {
        let schema = request_schema(name, of);
        assert!(schemas.insert(name.to_owned(), schema).is_none(), "two schemas are named {name}");
    }
    schemas.sort_keys();
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Cinnabar authority",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Certificates and secrets of zones, each under a policy that says which machines may open \
                            it. Rejections are problem details (RFC 9457); under /client/v4 they come in that \
                            interface's envelope. docs/errors.md lists every code.",
        },
        "paths": paths,
        "components": {
            "securitySchemes": {
                "zoneToken": { "type": "http", "scheme": "bearer", "description": "a token of a zone" },
                "authKey": { "type": "apiKey", "in": "header", "name": "X-Auth-Key", "description": "the same token" },
                "authEmail": { "type": "apiKey", "in": "header", "name": "X-Auth-Email", "description": "any address" },
                "provisioner": { "type": "mutualTLS", "description": "a provisioner's certificate" },
                "operatorToken": { "type": "http", "scheme": "bearer", "description": "an operator's token" },
                "operator": { "type": "mutualTLS", "description": "a certificate with the role operator" },
            },
            "schemas": schemas,
            "responses": { "Problem": native, "CloudflareProblem": cloudflare },
        },
    })
}

fn operation(route: &Route, generator: &mut SchemaGenerator) -> Value {
    let Route { response_schema, query, .. } = *route;
    let Operation { id, summary, body, creates, .. } = *Operation::of(route);
    let style = Style::of(route.path);
    let mut parameters: Vec<Value> = ["zone", "id", "name"]
        .iter()
        .filter(|name| route.path.contains(&format!("{{{name}}}")))
        .map(|name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } }))
        .collect();
    parameters.extend(query.iter().map(|name| {
        let schema = match *name {
            "dry_run" | "all" => json!({ "type": "boolean" }),
            "after" | "machines" => json!({ "type": "string" }),
            "acknowledge" => json!({ "type": "string", "examples": ["revoked-machine,wider-limits"] }),
            "expiring_days" => number(0, Some(EXPIRING_DAYS_MAX)),
            _ => number(1, None),
        };
        json!({ "name": name, "in": "query", "required": false, "schema": schema })
    }));
    let media_type = if id == "events" { "text/event-stream" } else { "application/json" };
    let answered = json!({
        "description": summary,
        "headers": { "x-request-id": { "schema": { "type": "string" } } },
        "content": { media_type: { "schema": response_schema(generator) } },
    });
    let mut responses = Map::new();
    if creates {
        responses.insert("201".to_owned(), answered.clone());
    }
    if !creates || query.contains(&"dry_run") {
        responses.insert("200".to_owned(), answered);
    }
    let refused = if style == Style::Native { "Problem" } else { "CloudflareProblem" };
    for status in statuses(route) {
        responses.insert(status.to_string(), json!({ "$ref": format!("#/components/responses/{refused}") }));
    }
    let mut operation = json!({
        "operationId": id,
        "summary": summary,
        "tags": [if style == Style::Native { "native" } else { "cloudflare" }],
        "security": security(route),
        "parameters": parameters,
    });
    if let Some((name, _)) = body {
        let schema = json!({ "$ref": format!("#/components/schemas/{name}") });
        operation["requestBody"] = json!({ "required": true, "content": { "application/json": { "schema": schema } } });
    }
    operation["responses"] = responses.into();
    operation
}

/// The statuses of rejections that a call may give, ascending.
fn statuses(route: &Route) -> Vec<u16> {
    let mut statuses = vec![400, 404, 405, 413, 500, 503];
    // An enrolling machine has its credentials in the body.
    if !route.allows(Kind::Anonymous) || route.has_body {
        statuses.extend([401, 403, 429]);
    }
    if route.has_body {
        statuses.extend([408, 415, 422]);
    }
    if route.method != "GET" {
        statuses.push(409);
    }
    statuses.sort_unstable();
    statuses
}

fn security(route: &Route) -> Value {
    let mut security = Vec::new();
    if route.allows(Kind::Anonymous) {
        security.push(json!({}));
    }
    if route.allows(Kind::Zone) {
        security.push(json!({ "zoneToken": [] }));
        security.push(json!({ "authKey": [], "authEmail": [] }));
    }
    if route.allows(Kind::Operator) {
        security.push(json!({ "operator": [] }));
    }
    if route.allows(Kind::Provisioner) && !route.allows(Kind::Anonymous) {
        security.push(json!({ "provisioner": [] }));
    }
    if route.allows(Kind::Program) {
        security.push(json!({ "operatorToken": [] }));
    }
    security.into()
}

fn rejection(media_type: &str, schema: Schema) -> Value {
    json!({
        "description": "Refused; nothing was changed unless the code is `unavailable`",
        "headers": {
            "x-request-id": { "schema": { "type": "string" } },
            "retry-after": { "description": "seconds; with 429 and 503", "schema": { "type": "integer" } },
            "allow": { "description": "with 405", "schema": { "type": "string" } },
        },
        "content": { media_type: { "schema": schema } },
    })
}

/// The schema of a request body, inlined. Optional fields are described without `null` and without defaults.
fn request_schema(name: &str, of: SchemaOf) -> Value {
    let settings = SchemaSettings::draft2020_12().with(|settings| settings.inline_subschemas = true);
    let mut schema = of(&mut settings.into_generator()).to_value();
    simplify(&mut schema);
    if let Some((_, required, refused)) = VARIANTS.into_iter().find(|(variant, ..)| *variant == name) {
        let fields = schema["properties"].as_object_mut().unwrap();
        assert!(required.iter().all(|field| fields.contains_key(*field)), "{name}");
        assert!(refused.iter().all(|field| fields.shift_remove(*field).is_some()), "{name}");
        if !required.is_empty() {
            schema["required"] = json!(required);
        }
    }
    if let Some(chain) = schema.pointer_mut("/properties/certificate").filter(|_| name != "NewClient") {
        chain["maxLength"] = BODY_BYTES_MAX.into();
    }
    if let Some(limits) = schema.pointer_mut("/properties/limits/properties") {
        for (limit, default) in json!(LIMITS_DEFAULT).as_object().unwrap() {
            limits.get_mut(limit).unwrap()["default"] = default.clone();
        }
    }
    schema
}

fn simplify(schema: &mut Value) {
    let schema = schema.as_object_mut().unwrap();
    schema.retain(|keyword, _| !["default", "format"].contains(&keyword.as_str()));
    if let Some(Value::Array(types)) = schema.get("type") {
        let not_null = types.iter().find(|name| *name != "null").unwrap().clone();
        schema.insert("type".to_owned(), not_null);
    }
    if let Some(Value::Object(fields)) = schema.get_mut("properties") {
        fields.values_mut().for_each(simplify);
        schema.insert("maxProperties".to_owned(), JSON_FIELDS_MAX.into());
    }
}

/// A whole number within bounds.
fn number(least: u64, most: Option<u64>) -> Value {
    let mut schema = json!({ "type": "integer", "minimum": least });
    if let Some(most) = most {
        schema["maximum"] = most.into();
    }
    schema
}

#[test]
fn the_openapi_file_matches_the_route_table() {
    if std::env::var_os("UPDATE_OPENAPI").is_some_and(|value| value == "1") {
        std::fs::write(FILE, text()).unwrap();
    }
    let kept = std::fs::read_to_string(FILE).unwrap();
    assert!(kept == text(), "run this test with UPDATE_OPENAPI=1 to regenerate {FILE}");
}

#[test]
fn every_route_and_every_code_is_described() {
    let document = document();
    let paths = document["paths"].as_object().unwrap();
    let described: usize = paths.values().map(|path| path.as_object().unwrap().len()).sum();
    assert_eq!(described, ROUTES.len());
    for route in ROUTES.iter() {
        let operation = &paths[route.path][route.method.to_lowercase()];
        assert_eq!(operation["requestBody"].is_object(), route.has_body, "{}", route.path);
        assert!(operation["responses"].as_object().unwrap().len() > 5, "{}", route.path);
    }
    let types = document["components"]["schemas"]["Problem"]["properties"]["type"]["enum"].as_array().unwrap();
    assert_eq!(types.len(), Code::ALL.len());
    let statuses: BTreeSet<u16> = ROUTES.iter().flat_map(statuses).collect();
    assert!(Code::ALL.iter().all(|code| statuses.contains(&code.status())));
}

#[test]
fn every_reference_leads_somewhere() {
    let document = document();
    let text = text();
    for part in text.split("\"$ref\": \"#").skip(1) {
        let pointer = part.split('"').next().unwrap();
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
}
