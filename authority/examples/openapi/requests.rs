//! The schemas of request bodies. They are written by hand, since handlers take the fields of a body one by one.

use cinnabar_authority::customers::zones::LIMITS_DEFAULT;
use cinnabar_authority::limits::{BODY_BYTES_MAX, JSON_FIELDS_MAX};
use cinnabar_authority_api::http::{TOKEN_LIFE_S_MAX, ZONE_CHANGES_MAX, ZONE_KEYS_MAX};
use serde_json::{Map, Value, json};

/// Every schema with its name.
pub fn all() -> Vec<(&'static str, Value)> {
    [customers(), key_pairs(), console(), machines(), rotations()].concat()
}

/// A whole number within bounds.
pub fn number(least: u64, most: Option<u64>) -> Value {
    let mut schema = json!({ "type": "integer", "minimum": least });
    if let Some(most) = most {
        schema["maximum"] = most.into();
    }
    schema
}

fn text(description: &str) -> Value {
    json!({ "type": "string", "description": description })
}

fn flag() -> Value {
    json!({ "type": "boolean" })
}

fn described_flag(description: &str) -> Value {
    json!({ "type": "boolean", "description": description })
}

fn list(of: Value) -> Value {
    json!({ "type": "array", "items": of })
}

/// An object with required and optional fields, and no others.
fn request(required: &[(&str, Value)], optional: &[(&str, Value)]) -> Value {
    let fields = required.iter().chain(optional);
    let properties: Map<String, Value> = fields.map(|(name, schema)| ((*name).to_owned(), schema.clone())).collect();
    let mut schema = json!({ "type": "object", "properties": properties });
    if !required.is_empty() {
        schema["required"] = required.iter().map(|(name, _)| *name).collect::<Vec<_>>().into();
    }
    schema["additionalProperties"] = false.into();
    schema["maxProperties"] = JSON_FIELDS_MAX.into();
    schema
}

fn acknowledge() -> Value {
    list(json!({ "type": "string", "enum": ["few-holders"] }))
}

fn customers() -> Vec<(&'static str, Value)> {
    let policy = || text("such as `(region: EU) and (not country: FR)`; empty or absent for everywhere");
    let chain = || json!({ "type": "string", "maxLength": BODY_BYTES_MAX, "description": "PEM chain, the leaf first" });
    let key = || json!({ "type": "string", "writeOnly": true, "description": "PEM key" });
    let shared = [
        ("policy", policy()),
        ("served_by", text("a policy over the machines that may ask for signatures")),
        ("http2", flag()),
        ("min_tls_version", json!({ "enum": ["1.2", "1.3"] })),
        ("acknowledge", acknowledge()),
        ("sealed_key", sealed_key()),
        ("key_servers", list(text("host:port of a key server that has the key, in place of `private_key`"))),
        ("key_server_ca", text("PEM certificates that verify the key servers")),
        ("client_certificate", text("PEM chain with which edge nodes log in at the key servers")),
        ("client_key", key()),
    ];
    let both = [("certificate", chain()), ("private_key", key())];
    let compromised = [("compromised", flag())];
    let whole = [&both[..], &shared, &compromised].concat();
    let [chain_field, key_field] = both.clone();
    let facade = [
        ("policy", policy()),
        ("policy_restrictions", text("the same as `policy`")),
        ("geo_restrictions", request(&[("label", json!({ "enum": ["us", "eu", "highest_security"] }))], &[])),
        ("bundle_method", json!({ "enum": ["ubiquitous", "optimal", "force"] })),
        ("type", json!({ "enum": ["sni_custom", "legacy_custom"] })),
        ("deploy", json!({ "enum": ["production"] })),
    ];
    let limits = limits();
    let domains = || list(text("a domain, which covers every name below it"));
    let secret = json!({ "type": "string", "writeOnly": true, "contentEncoding": "base64" });
    vec![
        ("Upload", request(&both[..1], &[&both[1..], &shared].concat())),
        ("Change", request(&[], &whole)),
        ("SealingQuestion", sealing_question(chain(), policy())),
        ("Deployment", request(&[chain_field], &[&[key_field][..], &shared].concat())),
        (
            "SecretUpload",
            request(
                &[("secret", secret)],
                &[("policy", policy()), ("acknowledge", acknowledge()), ("compromised", flag())],
            ),
        ),
        ("PolicyQuestion", request(&[], &[("policy", policy()), ("acknowledge", acknowledge()), ("details", flag())])),
        (
            "NewZone",
            request(&[("id", text("a-z, 0-9, `-` and `.`")), ("domains", domains())], &[("limits", limits.clone())]),
        ),
        ("ZoneChange", request(&[], &[("domains", domains()), ("limits", limits)])),
        (
            "TokenRequest",
            request(
                &[],
                &[("name", text("what its owner calls it")), ("expires_in_s", number(1, Some(TOKEN_LIFE_S_MAX)))],
            ),
        ),
        (
            "OperatorTokenRequest",
            request(&[("name", text("what it is for"))], &[("expires_in_s", number(1, Some(TOKEN_LIFE_S_MAX)))]),
        ),
        ("FacadeUpload", request(&both, &facade)),
        ("FacadeChange", request(&[], &[&both[..], &facade].concat())),
    ]
}

fn console() -> Vec<(&'static str, Value)> {
    let token = text("a zone's or an operator's token; without it and `link`, the connection's certificate signs in");
    vec![("SignIn", request(&[], &[("token", token), ("link", text("the secret of a sign-in link"))]))]
}

fn sealing_question(chain: Value, policy: Value) -> Value {
    let id = text("the certificate that the upload will replace; absent fields keep its values");
    let deploy = described_flag("in place of `id`: the upload will be a deployment");
    request(&[], &[("certificate", chain), ("policy", policy), ("id", id), ("deploy", deploy)])
}

fn sealed_key() -> Value {
    let bytes = || json!({ "type": "string", "contentEncoding": "base64" });
    let offered = || text("as in the offer");
    request(&[("ticket", offered()), ("policy_key", offered()), ("wrapped", bytes()), ("proof", bytes())], &[])
}

fn key_pairs() -> Vec<(&'static str, Value)> {
    let fields = [
        ("hostnames", list(text("a name of the certificate; needed without `replaces`"))),
        ("policy", text("such as `region: EU`; empty or absent for everywhere")),
        ("served_by", text("a policy over the machines that may ask for signatures")),
        ("acknowledge", acknowledge()),
        ("acme", described_flag("get and renew the certificate automatically")),
        ("replaces", text("id of the certificate that gets the new key pair; absent fields keep its values")),
    ];
    vec![("NewRequest", request(&[], &fields))]
}

fn limits() -> Value {
    let with = |mut schema: Value, default: u64| {
        schema["default"] = default.into();
        schema
    };
    let most = (u64::from(u16::MAX), u64::from(ZONE_KEYS_MAX), u64::from(ZONE_CHANGES_MAX));
    request(
        &[],
        &[
            ("data_centers_min", with(number(1, Some(most.0)), LIMITS_DEFAULT.data_centers_min.into())),
            ("keys_max", with(number(0, Some(most.1)), LIMITS_DEFAULT.keys_max.into())),
            ("changes_per_minute", with(number(0, Some(most.2)), LIMITS_DEFAULT.changes_per_minute.into())),
        ],
    )
}

fn machines() -> Vec<(&'static str, Value)> {
    let dry_run = || ("dry_run", flag());
    let reason = ("reason", text("why; kept in the record"));
    vec![
        (
            "Enrolment",
            request(
                &[
                    ("token", json!({ "type": "string", "writeOnly": true, "description": "the secret of its token" })),
                    ("csr", text("a certificate signing request, PEM")),
                ],
                &[],
            ),
        ),
        (
            "NewClient",
            request(
                &[
                    ("name", text("a-z, 0-9, `-` and `.`")),
                    ("certificate", text("the certificate that the client presents, PEM")),
                    ("zones", list(text("a zone whose keys it may use"))),
                    ("data_centers", list(text("a data centre whose doors it may use"))),
                ],
                &[],
            ),
        ),
        ("MachineTokenRequest", request(&[("machine", text("its id in the inventory"))], &[])),
        (
            "RevocationRequest",
            request(
                &[reason],
                &[
                    ("machines", list(text("a machine's id"))),
                    ("policy", text("in place of `machines`: those that satisfy it")),
                    dry_run(),
                ],
            ),
        ),
        (
            "DrainRequest",
            request(
                &[("data_center", text("its id"))],
                &[("force", described_flag("also when a key loses its last holder")), dry_run()],
            ),
        ),
        ("UndrainRequest", request(&[("data_center", text("its id"))], &[dry_run()])),
        ("SchemaFile", request(&[("schema", text("the file, TOML"))], &[])),
        (
            "ReloadRequest",
            request(&[], &[("confirm", text("the files that an earlier answer named by this")), dry_run()]),
        ),
        ("StoreRequest", request(&[("store_id", text("id of the restored store, 32 hexadecimal digits"))], &[])),
    ]
}

fn rotations() -> Vec<(&'static str, Value)> {
    let because = json!({ "enum": ["routine", "machines", "compromised"] });
    let change = json!({ "enum": ["pause", "resume", "exclude", "finish", "cancel"] });
    let machine = || text("a machine's id");
    let force = json!({ "enum": ["trust", "issue"], "description": "the step that waits for nobody" });
    vec![
        ("CaRequest", request(&[], &[("hurried", flag()), ("stolen", flag())])),
        ("CaEnd", request(&[], &[("force", force)])),
        ("RotationRequest", request(&[("because", because)], &[("machines", list(machine())), ("dry_run", flag())])),
        (
            "RotationChange",
            request(
                &[("change", change)],
                &[
                    ("machine", text("whom to go on without; with `exclude`")),
                    ("force", described_flag("without the proofs of machines that have their new keys; with `finish`")),
                ],
            ),
        ),
        ("RecordKeyRequest", request(&[], &[("at_once", flag())])),
        (
            "RestrictionRequest",
            request(
                &[("policy", text("where keys may be used, such as `not country: RU`"))],
                &[("acknowledge", acknowledge()), ("dry_run", flag())],
            ),
        ),
    ]
}
