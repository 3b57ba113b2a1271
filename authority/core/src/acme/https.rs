//! Requests to the CA, over verified TLS: one connection for each.
//!
//! Invariant: only the host and port of the configured directory are dialed, whatever addresses the CA names. The time
//! of a request and the length of its answer are bounded.

use std::error::Error as StdError;

use bytes::Bytes;
use cinnabar_runtime::Env;
use cinnabar_runtime::http::{Body, Client, Limits, SetupError};
use futures::future::BoxFuture;
use hyper::header::RETRY_AFTER;
use hyper::{Method, Request, Uri};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};

use crate::config::AcmeConfig;
use crate::limits::{ACME_ANSWER_BYTES_MAX, ACME_REQUEST_MAX};

/// The HTTPS client for one CA.
#[derive(Clone)]
pub struct Https(Client);

/// The library panics if this field of the directory is not an address.
fn has_nonce_address(directory: &[u8]) -> bool {
    let directory: serde_json::Value = serde_json::from_slice(directory).unwrap_or_default();
    directory["newNonce"].as_str().is_some_and(|address| address.parse::<Uri>().is_ok())
}

impl Https {
    /// The client for the host of the directory; an error names the key of the configuration.
    pub fn new(conf: &AcmeConfig, env: Env) -> Result<Self, String> {
        let limits = Limits { timeout: ACME_REQUEST_MAX, response_bytes_max: ACME_ANSWER_BYTES_MAX };
        let client = Client::https(&conf.directory, conf.ca.as_deref(), rustls::DEFAULT_VERSIONS, limits, env.net);
        client.map(Self).map_err(|error| match error {
            SetupError::Url(_) => format!("acme.directory: {error}"),
            _ => format!("acme.ca: {error}"),
        })
    }

    async fn send(
        self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Result<BytesResponse, Box<dyn StdError + Send + Sync>> {
        let is_directory = request.method() == Method::GET;
        if !self.0.is_origin_of(request.uri()) {
            return Err("it names an address that is not on the host of its directory".into());
        }
        let (mut parts, body) = self.0.fetch(request.map(Body::new)).await?.into_parts();
        // The library adds its value to the time without a check, so a large one would panic.
        parts.headers.remove(RETRY_AFTER);
        if is_directory && !has_nonce_address(&body) {
            return Err(format!("its directory ({}) has no valid `newNonce`", parts.status).into());
        }
        Ok(BytesResponse { parts, body: Box::new(body) })
    }
}

impl HttpClient for Https {
    fn request(&self, request: Request<BodyWrapper<Bytes>>) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let sending = self.clone().send(request);
        Box::pin(async move { sending.await.map_err(Error::Other) })
    }
}
