//! The HTTP/1.1 client: one origin for each client, one connection for each request, dialed through [`Net`].
//!
//! Flow: HTTPS goes through a CONNECT tunnel if `HTTPS_PROXY` names a proxy and `NO_PROXY` does not name the host.
//! Plain HTTP and loopback addresses never use a proxy.
//! Invariant: only the client's origin is requested, whatever a request or a redirect names. The server's certificate
//! is verified, also through a proxy. Time and size of a response are bounded. No error contains the proxy's
//! credentials.

#[cfg(test)]
mod tests;

use std::error::Error as StdError;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use axum::body::Body;
use axum::body::to_bytes;
use bytes::Bytes;
use futures::FutureExt;
use http_body_util::BodyExt;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;
use tower::ServiceExt;

use crate::env::{BoxIo, Net};
use crate::file;

/// Largest file of CA certificates, in bytes.
const CA_BYTES_MAX: usize = 1024 * 1024;
/// Range of the limit on a response's head, in bytes; hyper accepts no lower one.
const HEAD_BYTES_MIN: usize = 8 * 1024;
const HEAD_BYTES_MAX: usize = 256 * 1024;

/// Bounds of one request.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Time from dialing to the end of the part of the response that the client reads.
    pub timeout: Duration,
    /// Bytes of the response's head, and of its body.
    pub response_bytes_max: usize,
}

/// Reason why there is no client for an address.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// The URL is not an HTTPS address.
    #[error("`{0}` is not https://HOST/PATH")]
    Url(String),
    /// The file of CA certificates cannot be used.
    #[error("{}: {problem}", path.display())]
    Ca {
        /// The file.
        path: PathBuf,
        /// The error.
        problem: String,
    },
    /// There is no CA certificate, in the file or on this system.
    #[error("there is no CA certificate to verify the server with")]
    NoCa,
}

/// Reason why a request has no usable response.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HttpError {
    /// The connection or its TLS handshake failed.
    #[error(transparent)]
    Connect(#[from] io::Error),
    /// The proxy is unreachable, or refused the tunnel.
    #[error("proxy {address} (HTTPS_PROXY): {problem}")]
    Proxy {
        /// Its `host:port`.
        address: String,
        /// The error, with its causes.
        problem: String,
    },
    /// The request is invalid, or the response is broken or too large.
    #[error(transparent)]
    Protocol(Box<dyn StdError + Send + Sync>),
    /// The status is not 2xx; only from [`Client::deliver`].
    #[error("it answered with status {0}")]
    Status(StatusCode),
    /// [`Limits::timeout`] has passed.
    #[error("no answer in time")]
    Timeout,
}

/// A client for one origin.
#[derive(Clone)]
pub struct Client {
    /// `host:port`.
    address: String,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    /// The proxy, and the URL that the tunnel leads to.
    proxy: Option<(Intercept, Uri)>,
    limits: Limits,
    net: Arc<dyn Net>,
}

impl Client {
    /// A client without TLS.
    pub fn plain(address: SocketAddr, limits: Limits, net: Arc<dyn Net>) -> Self {
        Self { address: address.to_string(), tls: None, proxy: None, limits, net }
    }

    /// A client for the origin of `url`. It trusts the CAs in the PEM file `ca`, or else those of the operating system.
    ///
    /// # Errors
    /// [`SetupError`].
    pub fn https(
        url: &str,
        ca: Option<&Path>,
        versions: &[&'static SupportedProtocolVersion],
        limits: Limits,
        net: Arc<dyn Net>,
    ) -> Result<Self, SetupError> {
        let wrong = || SetupError::Url(url.to_owned());
        let uri: Uri = url.parse().map_err(|_| wrong())?;
        let address = https_address(&uri).ok_or_else(wrong)?;
        let name = ServerName::try_from(bare_host(&uri).to_owned()).map_err(|_| wrong())?;
        let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_protocol_versions(versions)
            .expect("the provider supports every version")
            .with_root_certificates(roots(ca)?)
            .with_no_client_auth();
        let variable = |name: &str| std::env::var(name).or_else(|_| std::env::var(name.to_lowercase()));
        let [proxy, exceptions] = ["HTTPS_PROXY", "NO_PROXY"].map(|name| variable(name).unwrap_or_default());
        let proxy = proxy_for(uri, &proxy, &exceptions);
        Ok(Self { address, tls: Some((Arc::new(config).into(), name)), proxy, limits, net })
    }

    /// `host:port` of the origin.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Is this HTTPS address on the client's origin?
    pub fn is_origin_of(&self, uri: &Uri) -> bool {
        https_address(uri).as_ref() == Some(&self.address)
    }

    /// Sends a request and reads the whole response. Only path and query of the request's URI are used.
    ///
    /// # Errors
    /// [`HttpError`].
    pub async fn fetch(&self, request: Request<Body>) -> Result<Response<Bytes>, HttpError> {
        let whole = async {
            let (head, body) = self.exchange(request).await?.into_parts();
            Ok(Response::from_parts(head, to_bytes(body, self.limits.response_bytes_max).await.map_err(protocol)?))
        };
        timeout(self.limits.timeout, whole).await.map_err(|_| HttpError::Timeout)?
    }

    /// As [`fetch`](Self::fetch), but returns after the response's head. The caller must bound its reading of the body.
    ///
    /// # Errors
    /// [`HttpError`].
    pub async fn stream(&self, request: Request<Body>) -> Result<Response<Body>, HttpError> {
        timeout(self.limits.timeout, self.exchange(request)).await.map_err(|_| HttpError::Timeout)?
    }

    /// As [`fetch`](Self::fetch), but reads only the status, which must be 2xx.
    ///
    /// # Errors
    /// [`HttpError`].
    pub async fn deliver(&self, request: Request<Body>) -> Result<(), HttpError> {
        let status = self.stream(request).await?.status();
        if status.is_success() { Ok(()) } else { Err(HttpError::Status(status)) }
    }

    async fn exchange(&self, mut request: Request<Body>) -> Result<Response<Body>, HttpError> {
        let host = self.address.strip_suffix(":443").filter(|_| self.tls.is_some()).unwrap_or(&self.address);
        request.headers_mut().insert(HOST, host.parse().map_err(protocol)?);
        let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
        *request.uri_mut() = target.parse().map_err(protocol)?;
        let mut socket = match &self.proxy {
            Some((proxy, to)) => tunnel(proxy, to.clone(), self.net.clone()).await?,
            None => self.net.dial(&self.address).await?,
        };
        if let Some((connector, name)) = &self.tls {
            socket = Box::new(connector.connect(name.clone(), socket).await?);
        }
        let mut http = http1::Builder::new();
        http.max_buf_size(self.limits.response_bytes_max.clamp(HEAD_BYTES_MIN, HEAD_BYTES_MAX));
        let (mut sender, connection) = http.handshake(TokioIo::new(socket)).await.map_err(protocol)?;
        // The request reports the connection's errors.
        let connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let response = sender.send_request(request).await.map_err(protocol)?;
        // The body owns the connection, so that dropping it closes the socket.
        let owning = move |frame| {
            let _owned = &connection;
            frame
        };
        Ok(response.map(|body| Body::new(body.map_frame(owning))))
    }
}

fn protocol(error: impl Into<Box<dyn StdError + Send + Sync>>) -> HttpError {
    HttpError::Protocol(error.into())
}

/// `host:port` of an HTTPS address.
fn https_address(uri: &Uri) -> Option<String> {
    let host = uri.host().filter(|_| uri.scheme_str() == Some("https"))?;
    Some(format!("{}:{}", host.to_ascii_lowercase(), uri.port_u16().unwrap_or(443)))
}

/// The host, without the brackets of an IPv6 address.
fn bare_host(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// The proxy for a URL, from the values of `HTTPS_PROXY` and `NO_PROXY`.
fn proxy_for(uri: Uri, proxy: &str, exceptions: &str) -> Option<(Intercept, Uri)> {
    let host = bare_host(&uri);
    let is_loopback = host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    // The library applies `*` to names only.
    if is_loopback || exceptions.trim() == "*" {
        return None;
    }
    Some((Matcher::builder().https(proxy).no(exceptions).build().intercept(&uri)?, uri))
}

/// Opens a connection to the host of `to` through a proxy.
async fn tunnel(proxy: &Intercept, to: Uri, net: Arc<dyn Net>) -> Result<BoxIo, HttpError> {
    let address = format!("{}:{}", proxy.uri().host().unwrap_or_default(), proxy.uri().port_u16().unwrap_or(80));
    let failed = |problem: String| HttpError::Proxy { address: address.clone(), problem };
    if proxy.uri().scheme_str() != Some("http") {
        return Err(failed("only http:// proxies are supported".to_owned()));
    }
    let mut socket = Some(net.dial(&address).await.map_err(|error| failed(error.to_string()))?);
    let dialed = tower::service_fn(move |_: Uri| {
        std::future::ready(socket.take().map(TokioIo::new).ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)))
    });
    let mut tunnel = Tunnel::new(proxy.uri().clone(), dialed);
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    tunnel.oneshot(to).boxed().await.map(TokioIo::into_inner).map_err(|error| {
        let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
        failed(format!("CONNECT failed: {error}{cause}"))
    })
}

fn roots(ca: Option<&Path>) -> Result<RootCertStore, SetupError> {
    let mut roots = RootCertStore::empty();
    if let Some(path) = ca {
        let wrong = |error: &dyn StdError| SetupError::Ca { path: path.to_owned(), problem: error.to_string() };
        let pem = file::read_bounded(path, CA_BYTES_MAX).map_err(|error| wrong(&error))?;
        for certificate in CertificateDer::pem_slice_iter(&pem) {
            roots.add(certificate.map_err(|error| wrong(&error))?).map_err(|error| wrong(&error))?;
        }
    } else {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    if roots.is_empty() { Err(SetupError::NoCa) } else { Ok(roots) }
}
