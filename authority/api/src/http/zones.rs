//! Zones, tokens, clients of the Keyless listener, and console sessions.

use std::collections::BTreeSet;

use cinnabar_runtime::NodeName;
use cinnabar_runtime::timestamp::rfc3339;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Paging, SecretText};
use crate::records::{Client, ZoneLimits};
use crate::{CertId, ClientName, DataCenterId, Hostname, ZoneId};

/// A zone as operators and its own customers see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ZoneView {
    /// Its id.
    pub id: ZoneId,
    /// Its domains, each with everything below it.
    pub domains: Vec<Hostname>,
    /// Its limits.
    pub limits: ZoneLimits,
    /// Certificates and secrets that it holds.
    pub keys: usize,
}

/// One page of zones.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ZonePage {
    /// The zones.
    pub zones: Vec<ZoneView>,
    /// The requested page.
    #[serde(flatten)]
    pub paging: Paging,
    /// Entries on all pages.
    pub total: usize,
}

/// A token as it is listed, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TokenView {
    /// Its public id.
    pub id: CertId,
    /// The name that its owner gave it.
    pub name: String,
    /// Last valid moment, RFC 3339; none if it does not expire.
    pub expires_on: Option<String>,
    /// The operator who created it; none if the store has no record of it.
    #[schemars(with = "Option<String>")]
    pub made_by: Option<NodeName>,
}

/// A newly created token.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct NewToken {
    /// The token as it will be listed.
    #[serde(flatten)]
    pub view: TokenView,
    /// The text to send with requests; shown only this once.
    #[serde(rename = "token", serialize_with = "SecretText::reveal")]
    #[schemars(with = "String")]
    pub text: SecretText,
}

/// Tokens, without their texts.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct TokenList {
    /// The tokens.
    pub tokens: Vec<TokenView>,
}

/// A zone that was removed, or a token that was revoked.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Removed {
    /// Its id.
    pub id: String,
    /// Always true.
    pub deleted: bool,
}

/// A client of the Keyless listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClientView {
    /// The first half of its certificate's SHA-256 fingerprint.
    pub id: CertId,
    /// Its name.
    pub name: ClientName,
    /// The zones whose keys it may use.
    pub zones: BTreeSet<ZoneId>,
    /// The data centers whose Keyless listeners it may use.
    pub data_centers: BTreeSet<DataCenterId>,
    /// Last valid moment of its certificate, RFC 3339.
    pub expires_on: String,
}

impl From<&Client> for ClientView {
    fn from(client: &Client) -> Self {
        let Client { name, zones, data_centers, not_after_s, .. } = client.clone();
        Self { id: client.id(), name, zones, data_centers, expires_on: rfc3339(not_after_s) }
    }
}

/// All clients of the Keyless listener.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ClientList {
    /// The clients.
    pub clients: Vec<ClientView>,
}

/// A client that was removed.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ClientRemoved {
    /// Its id.
    pub id: CertId,
    /// Always true.
    pub deleted: bool,
}

/// The browser's session, if it has one.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SessionAnswer {
    /// Null if the browser has none.
    pub session: Option<SessionView>,
}

/// A session of the console.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SessionView {
    /// Its name in the audit log.
    pub id: String,
    /// The credential that began it.
    #[schemars(extend("enum" = ["zone", "operator_token", "operator_certificate"]))]
    pub kind: String,
    /// The zone, or the operator.
    pub name: String,
    /// The zone of a zone's token.
    pub zone: Option<ZoneId>,
    /// Its latest end, in milliseconds since 1970.
    pub expires_ms: u64,
    /// Its rights over machines: `drain`, `revoke`, `restrict`.
    pub may: Vec<String>,
}

/// A sign-in link: `https://HOST:PORT/console/#link=LINK`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SessionLink {
    /// The secret; it signs in once.
    #[serde(serialize_with = "SecretText::reveal")]
    #[schemars(with = "String")]
    pub link: SecretText,
    /// RFC 3339.
    pub expires_on: String,
    /// The port of `customers.listen`, if there is one.
    pub port: Option<u16>,
}
