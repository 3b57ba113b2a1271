//! HTTPS client of a customer's program: one connection that stays open, one request after the other.
//! [`exchange`] makes a single request, for tests without a runtime.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_runtime::Env;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::client::conn::http2;
use hyper::http::request::Builder;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use tokio::sync::Mutex;

use crate::Fallible;
use crate::cluster::Credentials;

/// Timeout of a single request.
const EXCHANGE_MAX: Duration = Duration::from_secs(60);

/// An HTTPS client with one open connection.
pub struct Https {
    address: SocketAddr,
    config: Arc<rustls::ClientConfig>,
    connection: Mutex<Option<SendRequest<Full<Bytes>>>>,
}

/// Client configuration that trusts this certificate.
pub fn trusting(certificate: &Path) -> Fallible<Arc<rustls::ClientConfig>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(certificate)?)?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots);
    Ok(Arc::new(builder.with_no_client_auth()))
}

/// Client configuration that presents a certificate and accepts any server, as a browser does after its warning.
pub fn presenting(credentials: &Credentials) -> Fallible<Arc<rustls::ClientConfig>> {
    let chain = CertificateDer::pem_file_iter(&credentials.cert)?.collect::<Result<_, _>>()?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = Arc::new(AnyServer(provider.signature_verification_algorithms.supported_schemes()));
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    Ok(Arc::new(builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(&credentials.key)?)?))
}

/// Sends one request to a URL with an IP address, on a new connection, and blocks until the whole response is there.
/// The server chooses between HTTP/2 and HTTP/1.1. A status that is no success is not an error.
pub fn exchange(config: &rustls::ClientConfig, request: Request<String>) -> Fallible<Response<String>> {
    let mut config = config.clone();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    // On its own thread, because the caller may be inside a runtime.
    let client = thread::spawn(move || -> Fallible<_> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { tokio::time::timeout(EXCHANGE_MAX, send_once(config, request)).await? })
    });
    client.join().map_err(|_| "the client panicked")?
}

async fn send_once(config: rustls::ClientConfig, request: Request<String>) -> Fallible<Response<String>> {
    let address: SocketAddr = request.uri().authority().ok_or("the URL has no address")?.as_str().parse()?;
    let tcp = Env::system().net.dial(&address.to_string()).await?;
    let stream = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(address.ip().into(), tcp).await?;
    let mut request = request.map(|body| Full::new(Bytes::from(body)));
    let response = if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        sender.send_request(request).await?
    } else {
        *request.uri_mut() = request.uri().path_and_query().map_or("/", |path| path.as_str()).parse()?;
        request.headers_mut().insert("host", address.to_string().parse()?);
        let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        sender.send_request(request).await?
    };
    let (head, body) = response.into_parts();
    Ok(Response::from_parts(head, String::from_utf8(body.collect().await?.to_bytes().into())?))
}

impl Https {
    /// A client that connects at its first request.
    pub fn new(address: SocketAddr, config: Arc<rustls::ClientConfig>) -> Self {
        Self { address, config, connection: Mutex::new(None) }
    }

    async fn connect(&self) -> Fallible<SendRequest<Full<Bytes>>> {
        let tcp = Env::system().net.dial(&self.address.to_string()).await?;
        let connector = tokio_rustls::TlsConnector::from(self.config.clone());
        let stream = connector.connect(ServerName::from(self.address.ip()), tcp).await?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(sender)
    }

    /// Posts JSON; every status except success is an error that contains the answer.
    pub async fn post(&self, path: &str, token: &str, body: Bytes) -> Result<Bytes, String> {
        self.send(Request::post(path), token, body).await
    }

    /// Sends a GET request; every status except success is an error that contains the answer.
    pub async fn get(&self, path: &str, token: &str) -> Result<Bytes, String> {
        self.send(Request::get(path), token, Bytes::new()).await
    }

    async fn send(&self, request: Builder, token: &str, body: Bytes) -> Result<Bytes, String> {
        let mut place = self.connection.lock().await;
        if place.as_ref().is_none_or(SendRequest::is_closed) {
            *place = Some(self.connect().await.map_err(|error| error.to_string())?);
        }
        let request = request
            .header("host", self.address.to_string())
            .header("authorization", format!("Bearer {token}"))
            .header("content-type", "application/json")
            .body(Full::new(body))
            .map_err(|error| error.to_string())?;
        let sender = place.as_mut().ok_or("connected above")?;
        let sent = async {
            sender.ready().await?;
            let answer = sender.send_request(request).await?;
            let status = answer.status();
            Ok::<_, hyper::Error>((status, answer.into_body().collect().await?.to_bytes()))
        };
        match sent.await {
            Ok((status, bytes)) if status.is_success() => Ok(bytes),
            Ok((status, bytes)) => Err(format!("{status}: {}", String::from_utf8_lossy(&bytes))),
            Err(error) => {
                *place = None;
                Err(error.to_string())
            }
        }
    }
}

/// A verifier that accepts every server; it offers these signature schemes.
#[derive(Debug)]
struct AnyServer(Vec<SignatureScheme>);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.clone()
    }
}
