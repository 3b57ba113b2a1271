//! Requests to the CA, over verified TLS: one connection for each.
//!
//! Invariant: only the host and port of the configured directory are dialled, whatever addresses the CA names. The time
//! of a request and the length of its answer are bounded.

use std::error::Error as StdError;
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_runtime::Env;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Limited};
use hyper::header::{HOST, RETRY_AFTER};
use hyper::{Method, Request, Uri};
use hyper_util::rt::TokioIo;
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use rustls::pki_types::ServerName;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use crate::config::AcmeConfig;
use crate::limits::{ACME_ANSWER_BYTES_MAX, ACME_REQUEST_MAX};
use crate::watch::webhook::client_config;

/// The HTTPS client for one CA.
#[derive(Clone)]
pub struct Https {
    /// `host:port`.
    address: String,
    name: ServerName<'static>,
    tls: TlsConnector,
    env: Env,
}

/// `host:port` of an HTTPS address.
fn address_of(uri: &Uri) -> Option<String> {
    let host = uri.host().filter(|_| uri.scheme_str() == Some("https"))?;
    Some(format!("{}:{}", host.to_ascii_lowercase(), uri.port_u16().unwrap_or(443)))
}

/// The library panics if this field of the directory is not an address.
fn has_nonce_address(directory: &[u8]) -> bool {
    let directory: serde_json::Value = serde_json::from_slice(directory).unwrap_or_default();
    directory["newNonce"].as_str().is_some_and(|address| address.parse::<Uri>().is_ok())
}

impl Https {
    /// The client for the host of the directory; an error names the key of the configuration.
    pub fn new(conf: &AcmeConfig, env: Env) -> Result<Self, String> {
        let wrong = || format!("acme.directory: `{}` is not https://HOST/PATH", conf.directory);
        let uri: Uri = conf.directory.parse().map_err(|_| wrong())?;
        let address = address_of(&uri).ok_or_else(wrong)?;
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(|_| wrong())?;
        let tls = TlsConnector::from(Arc::new(client_config("acme", conf.ca.as_deref())?));
        Ok(Self { address, name, tls, env })
    }

    async fn send(
        self,
        mut request: Request<BodyWrapper<Bytes>>,
    ) -> Result<BytesResponse, Box<dyn StdError + Send + Sync>> {
        let (uri, is_directory) = (request.uri().clone(), request.method() == Method::GET);
        if address_of(&uri).as_ref() != Some(&self.address) {
            return Err("it names an address that is not on the host of its directory".into());
        }
        request.headers_mut().insert(HOST, self.address.trim_end_matches(":443").parse()?);
        *request.uri_mut() = uri.path_and_query().map_or("/", |target| target.as_str()).parse()?;
        let tcp = self.env.net.dial(&self.address).await?;
        let stream = self.tls.connect(self.name.clone(), tcp).await?;
        let mut http = hyper::client::conn::http1::Builder::new();
        http.max_buf_size(ACME_ANSWER_BYTES_MAX);
        let (mut sender, connection) = http.handshake(TokioIo::new(stream)).await?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let (mut parts, body) = sender.send_request(request).await?.into_parts();
        // The library adds its value to the time without a check, so a large one would panic.
        parts.headers.remove(RETRY_AFTER);
        let body = Limited::new(body, ACME_ANSWER_BYTES_MAX).collect().await?.to_bytes();
        if is_directory && !has_nonce_address(&body) {
            return Err(format!("its directory ({}) has no valid `newNonce`", parts.status).into());
        }
        Ok(BytesResponse { parts, body: Box::new(body) })
    }
}

impl HttpClient for Https {
    fn request(&self, request: Request<BodyWrapper<Bytes>>) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let sending = self.clone().send(request);
        Box::pin(async move {
            let sent = timeout(ACME_REQUEST_MAX, sending).await;
            sent.unwrap_or_else(|_| Err("it did not answer in time".into())).map_err(Error::Other)
        })
    }
}
