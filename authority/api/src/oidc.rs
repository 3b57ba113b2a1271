//! Requests to an OpenID provider, for `cinnabar login` and for the issuer.
//!
//! Invariant: every request uses HTTPS, and the metadata names the provider that was requested. Source: OpenID Connect
//! Discovery 1.0, section 4.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_runtime::http::{Body, Client, Limits};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Net, NodeName};
use hyper::Request;
use hyper::header::{ACCEPT, CONTENT_TYPE};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::problem::echo;

/// Start of the name in every certificate from a sign-in. The issuer gives such a name to nobody else.
pub const NAME_PREFIX: &str = "oidc.";

/// Bounds of one request to the provider.
const LIMITS: Limits = Limits { timeout: Duration::from_secs(15), response_bytes_max: 256 * 1024 };

/// Is this the name of a person who signed in?
#[must_use]
pub fn is_signed_in(name: &NodeName) -> bool {
    name.as_str().starts_with(NAME_PREFIX)
}

/// A client of an OpenID provider.
pub struct Provider {
    /// Its issuer identifier, an HTTPS URL.
    pub url: String,
    /// CA certificates that verify it, PEM; without them, those of the operating system.
    pub ca: Option<PathBuf>,
    /// The network.
    pub net: Arc<dyn Net>,
}

/// The fields of a provider's metadata that are used here.
#[derive(Debug, Deserialize)]
pub struct Metadata {
    issuer: String,
    /// URL at which a browser signs in.
    pub authorization_endpoint: String,
    /// URL that exchanges a code for an ID token.
    pub token_endpoint: String,
    /// URL of the keys that sign ID tokens.
    pub jwks_uri: String,
    /// Scopes that a client may request.
    #[serde(default)]
    pub scopes_supported: Vec<String>,
}

/// A failed request to the provider.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{url}: {problem}")]
pub struct ProviderError {
    url: String,
    problem: String,
}

/// An error response (RFC 6749 section 5.2).
#[derive(Deserialize)]
struct ErrorResponse {
    error: String,
    #[serde(default)]
    error_description: String,
}

impl Provider {
    /// Reads the provider's metadata.
    ///
    /// # Errors
    /// As [`Provider::fetch`]; also for the metadata of another provider.
    pub async fn metadata(&self) -> Result<Metadata, ProviderError> {
        let url = format!("{}/.well-known/openid-configuration", self.url.trim_end_matches('/'));
        let metadata: Metadata = self.fetch(&url, None).await?;
        let login = &metadata.authorization_endpoint;
        let problem = if metadata.issuer != self.url {
            format!("the provider's URL must be written as in `issuer` there: `{}`", echo(&metadata.issuer))
        } else if !login.starts_with("https://") || !login.bytes().all(|byte| byte.is_ascii_graphic()) {
            "`authorization_endpoint` is not an HTTPS URL".to_owned()
        } else {
            return Ok(metadata);
        };
        Err(ProviderError { url, problem })
    }

    /// Gets JSON from an HTTPS URL, or posts a URL-encoded `form` to it.
    ///
    /// # Errors
    /// The provider is unreachable or untrusted, refuses the request, or sends something else than a `T`.
    pub async fn fetch<T: DeserializeOwned>(&self, url: &str, form: Option<String>) -> Result<T, ProviderError> {
        let failed = |problem: String| ProviderError { url: url.escape_debug().to_string(), problem };
        let (origin, ca, net) = (url.to_owned(), self.ca.clone(), self.net.clone());
        // This reads the files of the trusted CAs.
        let client = blocking(move || Client::https(&origin, ca.as_deref(), rustls::ALL_VERSIONS, LIMITS, net)).await;
        let client = client.map_err(|error| failed(error.to_string()))?;
        let client = client.map_err(|error| failed(error.to_string().escape_debug().to_string()))?;
        let request = Request::builder().uri(url).header(ACCEPT, "application/json");
        let request = match form {
            Some(form) => {
                request.method("POST").header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(Body::from(form))
            }
            None => request.body(Body::empty()),
        };
        let request = request.map_err(|error| failed(error.to_string()))?;
        let response = client.fetch(request).await.map_err(|error| failed(error.to_string()))?;
        if !response.status().is_success() {
            let reason = serde_json::from_slice::<ErrorResponse>(response.body())
                .map(|body| format!(", {} {}", echo(&body.error), echo(&body.error_description)));
            return Err(failed(format!("status {}{}", response.status(), reason.unwrap_or_default())));
        }
        let unexpected = |error: serde_json::Error| format!("unexpected response: {}", echo(&error.to_string()));
        serde_json::from_slice(response.body()).map_err(|error| failed(unexpected(error)))
    }
}
