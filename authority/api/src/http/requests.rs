//! Request bodies. Names, ids and fixed words are plain texts here: the server checks them, so that its errors can
//! name the field and the rule.

use std::fmt;
use std::marker::PhantomData;

use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{SecretText, TOKEN_LIFE_S_MAX, ZONE_CHANGES_MAX, ZONE_KEYS_MAX};

/// A certificate and its key. In a replacement, absent fields keep their values.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UploadRequest {
    /// PEM chain, the leaf first.
    pub certificate: Option<String>,
    /// PEM key.
    #[serde(serialize_with = "reveal_optional")]
    pub private_key: Option<SecretText>,
    /// Such as `(region: EU) and (not country: FR)`; empty or absent for everywhere.
    pub policy: Option<String>,
    /// A policy over the machines that may request signatures.
    pub served_by: Option<String>,
    /// Offers HTTP/2 to visitors.
    pub http2: Option<bool>,
    /// The oldest TLS version that visitors may use.
    #[schemars(extend("enum" = ["1.2", "1.3"]))]
    pub min_tls_version: Option<String>,
    /// Warnings to accept.
    #[serde(default)]
    #[schemars(extend("items" = { "type": "string", "enum": ["few-holders", "revoked-machine", "wider-limits"] }))]
    pub acknowledge: Vec<String>,
    /// The key, wrapped by its owner, in place of `private_key`.
    #[serde(default, deserialize_with = "object")]
    pub prewrapped_key: Option<PrewrappedKeyUpload>,
    /// Key servers that have the key, as host:port, in place of `private_key`.
    #[serde(default)]
    pub key_servers: Vec<String>,
    /// PEM certificates that verify the key servers.
    pub key_server_ca: Option<String>,
    /// PEM chain with which edge nodes log in at the key servers.
    pub client_certificate: Option<String>,
    /// PEM key of `client_certificate`.
    #[serde(serialize_with = "reveal_optional")]
    pub client_key: Option<SecretText>,
    /// The replaced key may be known to others. Only in a replacement.
    pub compromised: Option<bool>,
}

/// A private key that its owner has wrapped for an offer.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PrewrappedKeyUpload {
    /// As in the offer.
    pub ticket: String,
    /// As in the offer.
    pub policy_key: String,
    /// The wrapped key.
    #[schemars(extend("contentEncoding" = "base64"))]
    pub wrapped: String,
    /// The key's signature over the offer and the wrapped key.
    #[schemars(extend("contentEncoding" = "base64"))]
    pub proof: String,
}

/// Requests the public key to which an upload is prewrapped.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PrewrapRequest {
    /// PEM chain, the leaf first.
    pub certificate: Option<String>,
    /// Such as `(region: EU) and (not country: FR)`; empty or absent for everywhere.
    pub policy: Option<String>,
    /// The certificate that the upload will replace; absent fields keep its values.
    pub id: Option<String>,
    /// In place of `id`: the upload will be a deployment.
    #[serde(default)]
    pub deploy: bool,
    /// Warnings to accept, as in the upload.
    #[serde(default)]
    #[schemars(extend("items" = { "type": "string", "enum": ["few-holders", "revoked-machine", "wider-limits"] }))]
    pub acknowledge: Vec<String>,
}

/// Requests that the authority creates a key pair.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyPairRequest {
    /// Names of the certificate; required without `replaces`.
    #[serde(default)]
    pub hostnames: Vec<String>,
    /// Such as `(region: EU) and (not country: FR)`; empty or absent for everywhere.
    pub policy: Option<String>,
    /// A policy over the machines that may request signatures.
    pub served_by: Option<String>,
    /// Warnings to accept.
    #[serde(default)]
    #[schemars(extend("items" = { "type": "string", "enum": ["few-holders", "revoked-machine"] }))]
    pub acknowledge: Vec<String>,
    /// Gets and renews the certificate automatically.
    pub acme: Option<bool>,
    /// Id of the certificate that gets the new key pair; absent fields keep its values.
    pub replaces: Option<String>,
}

/// A secret that is not the key of a certificate.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SecretUpload {
    /// The secret.
    #[serde(serialize_with = "SecretText::reveal")]
    #[schemars(extend("contentEncoding" = "base64"))]
    pub secret: SecretText,
    /// Such as `(region: EU) and (not country: FR)`; empty or absent for everywhere.
    pub policy: Option<String>,
    /// Warnings to accept.
    #[serde(default)]
    #[schemars(extend("items" = { "type": "string", "enum": ["few-holders", "revoked-machine"] }))]
    pub acknowledge: Vec<String>,
    /// The replaced secret may be known to others.
    #[serde(default)]
    pub compromised: bool,
}

/// A policy to check.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PolicyRequest {
    /// Such as `(region: EU) and (not country: FR)`; empty or absent for everywhere.
    pub policy: Option<String>,
    /// Warnings to accept.
    #[serde(default)]
    #[schemars(extend("items" = { "type": "string", "enum": ["few-holders", "revoked-machine"] }))]
    pub acknowledge: Vec<String>,
    /// Adds the route of each data center and the effect of each outage.
    #[serde(default)]
    pub details: bool,
}

/// A certificate in the Cloudflare-compatible API.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CompatibleUpload {
    /// PEM chain, the leaf first.
    pub certificate: Option<String>,
    /// PEM key.
    pub private_key: Option<SecretText>,
    /// Such as `(region: EU) and (not country: FR)`; empty or absent for everywhere.
    pub policy: Option<String>,
    /// The same as `policy`.
    pub policy_restrictions: Option<String>,
    /// The older form of a policy.
    #[serde(default, deserialize_with = "object")]
    pub geo_restrictions: Option<GeoLabel>,
    /// Stored and returned; it has no effect.
    #[schemars(extend("enum" = ["ubiquitous", "optimal", "force"]))]
    pub bundle_method: Option<String>,
    /// It has no effect.
    #[serde(rename = "type")]
    #[schemars(extend("enum" = ["sni_custom", "legacy_custom"]))]
    pub kind: Option<String>,
    /// It has no effect.
    #[schemars(extend("enum" = ["production"]))]
    pub deploy: Option<String>,
    /// Refused unless it is null.
    #[schemars(skip)]
    pub custom_csr_id: Option<IgnoredAny>,
}

/// A standard policy, by name.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GeoLabel {
    /// The name.
    #[schemars(extend("enum" = ["us", "eu", "highest_security"]))]
    pub label: String,
}

/// A zone to add.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewZone {
    /// Of a-z, 0-9, `-` and `.`.
    pub id: String,
    /// Domains; each covers every name below it.
    #[serde(default)]
    #[schemars(!default)]
    pub domains: Vec<String>,
    /// Limits that differ from the defaults.
    #[serde(default, deserialize_with = "object")]
    pub limits: Option<LimitsRequest>,
}

/// A change of a zone; absent fields keep their values.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ZoneChange {
    /// Domains; each covers every name below it.
    #[serde(default)]
    pub domains: Vec<String>,
    /// Limits to change.
    #[serde(default, deserialize_with = "object")]
    pub limits: Option<LimitsRequest>,
}

/// Limits of a zone to set.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LimitsRequest {
    /// Minimum number of data centers that should hold a key.
    #[schemars(range(min = 1, max = u16::MAX))]
    pub data_centers_min: Option<u64>,
    /// Maximum number of certificates and secrets.
    #[schemars(range(max = ZONE_KEYS_MAX))]
    pub keys_max: Option<u64>,
    /// Maximum number of changes per minute.
    #[schemars(range(max = ZONE_CHANGES_MAX))]
    pub changes_per_minute: Option<u64>,
}

/// A token to create, for a zone or an operator.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// Its name; required for an operator's token.
    pub name: Option<String>,
    /// Its validity, in seconds.
    #[schemars(range(min = 1, max = TOKEN_LIFE_S_MAX))]
    pub expires_in_s: Option<u64>,
}

/// A client of the Keyless listener.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewClient {
    /// Of a-z, 0-9, `-` and `.`.
    pub name: String,
    /// The certificate that the client presents, PEM.
    pub certificate: String,
    /// Zones whose keys it may use.
    #[serde(default)]
    #[schemars(!default)]
    pub zones: Vec<String>,
    /// Data centers whose listeners it may use.
    #[serde(default)]
    #[schemars(!default)]
    pub data_centers: Vec<String>,
}

/// Starts a console session. Without either field, the connection's certificate signs in.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SignIn {
    /// A zone's or an operator's token.
    #[serde(serialize_with = "reveal_optional")]
    pub token: Option<SecretText>,
    /// The secret of a sign-in link.
    #[serde(serialize_with = "reveal_optional")]
    pub link: Option<SecretText>,
}

/// Requests a machine's first certificate.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EnrolRequest {
    /// The secret of its token.
    #[serde(serialize_with = "SecretText::reveal")]
    pub token: SecretText,
    /// A certificate signing request, PEM.
    pub csr: String,
}

/// Requests an enrolment token.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MachineTokenRequest {
    /// The machine's id in the inventory.
    pub machine: String,
}

/// Machines to revoke.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RevocationRequest {
    /// The reason; it is kept in the record.
    pub reason: String,
    /// Ids of the machines.
    #[serde(default)]
    pub machines: Vec<String>,
    /// In place of `machines`: all machines that satisfy it.
    pub policy: Option<String>,
    /// Also starts the rotation that locks them out. Not in a session of the console.
    #[serde(default)]
    pub rotate: bool,
    /// Checks everything and changes nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// A data center to drain or to undrain.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    /// Its id.
    pub data_center: String,
    /// Drains even if a key loses its last holder.
    pub force: Option<bool>,
    /// Checks everything and changes nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// An attribute schema to check.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SchemaFile {
    /// The file, TOML.
    pub schema: String,
}

/// Reloads the inventory and the schema.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReloadRequest {
    /// Accepts the files for which an earlier response returned this code.
    pub confirm: Option<String>,
    /// Checks everything and changes nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// Accepts a store that was restored from a backup.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StoreRequest {
    /// Id of the restored store, 32 hexadecimal digits.
    pub store_id: String,
}

/// Starts the replacement of the cluster's CA.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CaRequest {
    /// All processes renew their certificates at once.
    #[serde(default)]
    pub hurried: bool,
    /// The old CA's key may be compromised.
    #[serde(default)]
    pub stolen: bool,
}

/// Ends the current step of the CA's replacement.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CaEnd {
    /// The step that ends without waiting for any process.
    #[schemars(extend("enum" = ["trust", "issue"]))]
    pub force: Option<String>,
}

/// Starts a rotation.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RotationRequest {
    /// The reason. It is required, so that an empty request replaces no keys.
    #[schemars(extend("enum" = ["routine", "machines", "compromised"]))]
    pub because: String,
    /// Ids of the lost machines.
    #[serde(default)]
    pub machines: Vec<String>,
    /// Checks everything and changes nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// A change of the running rotation.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RotationChange {
    /// The change.
    #[schemars(extend("enum" = ["pause", "resume", "exclude", "finish", "cancel"]))]
    pub change: String,
    /// With `exclude`: the machine to continue without.
    pub machine: Option<String>,
    /// With `finish`: does not wait for the proofs of machines that have their new keys.
    pub force: Option<bool>,
}

/// Replaces the record-signing key.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RecordKeyRequest {
    /// The old key becomes invalid immediately.
    #[serde(default)]
    pub at_once: bool,
}

/// Restricts where keys may be used.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestrictionRequest {
    /// Such as `not country: RU`.
    pub policy: String,
    /// The excluded machines also get no signatures from others: their visitors' handshakes fail.
    #[serde(default)]
    pub no_serving: bool,
    /// Also starts the rotation that finishes the restriction, unless that has started before.
    #[serde(default)]
    pub rotate: bool,
    /// Warnings to accept.
    #[serde(default)]
    #[schemars(extend("items" = { "type": "string", "enum": ["few-holders"] }))]
    pub acknowledge: Vec<String>,
    /// Checks everything and changes nothing.
    #[serde(default)]
    pub dry_run: bool,
}

fn reveal_optional<S: Serializer>(text: &Option<SecretText>, serializer: S) -> Result<S::Ok, S::Error> {
    text.as_ref().map(SecretText::expose).serialize(serializer)
}

/// Deserializes a nested object. A derived struct would also accept a list of its values.
fn object<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    struct Object<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Object<T> {
        type Value = Option<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_unit<E>(self) -> Result<Option<T>, E> {
            Ok(None)
        }

        fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Option<T>, A::Error> {
            T::deserialize(MapAccessDeserializer::new(map)).map(Some)
        }
    }

    deserializer.deserialize_any(Object(PhantomData))
}
