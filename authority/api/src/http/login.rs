//! Sign-in by OpenID Connect.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::SecretText;

/// Requests a short-lived certificate for a person who has signed in at the OpenID provider.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LoginRequest {
    /// The ID token. Its nonce is the SHA-256 of the SubjectPublicKeyInfo in `csr`, in lower-case hexadecimal digits.
    #[serde(serialize_with = "SecretText::reveal")]
    pub id_token: SecretText,
    /// A certificate signing request, PEM.
    pub csr: String,
}

/// The certificate from a sign-in, and the addresses at which it is used.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct LoggedIn {
    /// `ROLE/NAME`.
    pub identity: String,
    /// PEM.
    pub certificate: String,
    /// RFC 3339.
    pub expires_on: String,
    /// The cluster's CAs, PEM.
    pub ca: String,
    /// `host:port` of the authorities; without a host, that of this request.
    pub authorities: Vec<String>,
    /// `host:port` of voters.
    pub voters: Vec<String>,
}
