//! Callers, and the ports on which they are tested.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_runtime::env::{BoxIo, Env};
use cinnabar_runtime::mtls::uds_channel;
use http_body_util::Full;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::ServiceExt;

use super::page::{Page, Row};
use cinnabar_harness::Fallible;
use cinnabar_harness::cluster::{CLUSTER, Credentials};
use cinnabar_harness::edge::ZONE;

/// Time limit of an answer.
const ANSWER_MAX: Duration = Duration::from_secs(60);
/// `PERMISSION_DENIED` on the wire.
const DENIED: &str = "7";
/// An id that does not exist.
const NO_ID: &str = "00112233445566778899aabbccddeeff";
/// An empty gRPC message: not compressed, zero bytes long.
const EMPTY_MESSAGE: &[u8] = &[0; 5];

/// The point at which a call ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The handshake failed.
    Handshake,
    /// The caller may not make this call.
    Refused,
    /// The caller may make this call, whatever its result.
    LetIn,
}

/// Credentials of a caller.
pub enum Credential {
    Nothing,
    Certificate(Credentials),
    Token(String),
}

/// A caller.
pub struct Caller {
    pub name: String,
    pub shows: Credential,
    /// The page's word for the caller; `None` if its credentials are invalid.
    pub word: Option<&'static str>,
}

/// Kinds of ports; each accepts certain credentials.
pub enum PortKind {
    /// Mutual TLS, for members of the system.
    Members(SocketAddr),
    /// Mutual TLS, for scrapers.
    Scrapers(SocketAddr),
    /// Web TLS, for tokens.
    Customers(SocketAddr),
    /// A Unix socket.
    Local(PathBuf),
}

/// One port of one process.
pub struct Port {
    /// Its key in the configuration.
    pub name: &'static str,
    pub kind: PortKind,
    /// Role in the certificate of the process.
    pub role: &'static str,
    /// File with the CA of the process's certificate.
    pub trust: PathBuf,
    /// Packages whose calls it serves.
    pub packages: &'static [&'static str],
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of role {}", self.name, self.role)
    }
}

impl Port {
    /// Does this port take the caller's kind of credentials?
    pub fn is_for(&self, caller: &Caller) -> bool {
        match &caller.shows {
            Credential::Nothing => true,
            Credential::Certificate(_) => matches!(self.kind, PortKind::Members(_) | PortKind::Scrapers(_)),
            Credential::Token(_) => matches!(self.kind, PortKind::Customers(_)),
        }
    }

    /// The rows that are tested here: all calls, including those of other ports, and the addresses served over HTTP.
    pub fn rows<'a>(&self, page: &'a Page) -> Vec<&'a Row> {
        let http = match &self.kind {
            PortKind::Scrapers(_) => return page.metrics.iter().collect(),
            PortKind::Customers(_) => &page.addresses[..],
            PortKind::Members(_) if self.role == "authority" => &page.addresses,
            PortKind::Members(_) | PortKind::Local(_) => &[],
        };
        page.calls.iter().chain(http).collect()
    }

    /// The result of a call at this port according to the page.
    pub fn expects(&self, row: &Row, caller: &Caller) -> Outcome {
        let word = match (&self.kind, caller.word) {
            (PortKind::Members(_), Some("provisioner")) if self.role != "authority" => return Outcome::Handshake,
            (PortKind::Members(_), None | Some("nobody" | "scraper")) => return Outcome::Handshake,
            (PortKind::Scrapers(_), word) if word != Some("scraper") => return Outcome::Handshake,
            (PortKind::Local(_), _) => "local",
            (_, word) => word.unwrap_or("nobody"),
        };
        let is_served = row.is_http() || self.packages.iter().any(|package| row.call.starts_with(package));
        let may = row.who.contains(word) || row.who.contains("everybody");
        if is_served && may { Outcome::LetIn } else { Outcome::Refused }
    }

    /// A connection of a caller. It is opened at its first use, and opened again after its end.
    pub fn line(&self, caller: &Caller) -> Line {
        let (address, host, protocol) = match &self.kind {
            PortKind::Local(path) => return Line::Http2(uds_channel(path)),
            PortKind::Members(address) => (address, self.host(), "h2"),
            PortKind::Scrapers(address) => (address, self.host(), "http/1.1"),
            PortKind::Customers(address) => (address, ServerName::from(address.ip()), "h2"),
        };
        let (tls, address) = (TlsConnector::from(self.config(caller, protocol)), address.to_string());
        let dialer = Dialer { tls, address, host };
        if matches!(self.kind, PortKind::Scrapers(_)) {
            return Line::Http1(dialer);
        }
        let connector = tower::service_fn(move |_: Uri| {
            let dialer = dialer.clone();
            async move { dialer.connect().await.map(TokioIo::new) }
        });
        Line::Http2(Endpoint::from_static("https://cinnabar.invalid").connect_with_connector_lazy(connector))
    }

    /// The host name in the certificates of the process's role.
    fn host(&self) -> ServerName<'static> {
        format!("{}.{CLUSTER}.cinnabar.invalid", self.role).try_into().unwrap()
    }

    fn config(&self, caller: &Caller, protocol: &str) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(&self.trust).unwrap()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots);
        let mut config = match &caller.shows {
            Credential::Certificate(files) => {
                let chain = vec![CertificateDer::from_pem_file(&files.cert).unwrap()];
                builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(&files.key).unwrap()).unwrap()
            }
            Credential::Nothing | Credential::Token(_) => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![protocol.into()];
        Arc::new(config)
    }
}

/// Opens connections for one caller to one port.
#[derive(Clone)]
pub struct Dialer {
    tls: TlsConnector,
    address: String,
    host: ServerName<'static>,
}

impl Dialer {
    async fn connect(&self) -> io::Result<TlsStream<BoxIo>> {
        self.tls.connect(self.host.clone(), Env::system().net.dial(&self.address).await?).await
    }
}

/// Protocol of a caller at a port.
pub enum Line {
    Http2(Channel),
    /// A new connection for each request.
    Http1(Dialer),
}

impl Line {
    /// Makes a call.
    pub async fn call(&self, row: &Row, caller: &Caller) -> Outcome {
        let answering = async {
            match self {
                Self::Http2(channel) => request(channel, row, caller).await,
                Self::Http1(dialer) => page(dialer, row).await,
            }
        };
        let answered = timeout(ANSWER_MAX, answering).await;
        let answered = answered.unwrap_or_else(|_| panic!("{} by {}: no answer", row.call, caller.name));
        answered.unwrap_or(Outcome::Handshake)
    }
}

/// A call with an empty message, or an empty JSON object, for things that do not exist.
async fn request(channel: &Channel, row: &Row, caller: &Caller) -> Fallible<Outcome> {
    let Some((method, path)) = row.call.split_once(' ') else {
        let request = Request::post(format!("/{}", row.call)).header("content-type", "application/grpc");
        let request = request.header("te", "trailers").body(body(EMPTY_MESSAGE))?;
        let answer = channel.clone().oneshot(request).await?;
        // A rejection has its status in the headers of the answer, as does an error of the call itself.
        let denied = answer.headers().get("grpc-status").is_some_and(|status| status == DENIED);
        // If only the key is refused, the table has admitted the call.
        let message = answer.headers().get("grpc-message");
        let denied = denied && !message.is_some_and(|message| message.as_bytes().starts_with(b"denied:"));
        return Ok(if answer.status() == StatusCode::OK && !denied { Outcome::LetIn } else { Outcome::Refused });
    };
    // Operators name a zone that does not exist, so that nothing changes.
    let zone = if caller.word == Some("zone token") { ZONE } else { "nothing" };
    let path = path.replace("{zone}", zone).replace("{id}", NO_ID).replace("{name}", "missing");
    let mut request = Request::builder().method(method).uri(path).header("content-type", "application/json");
    if let Credential::Token(token) = &caller.shows {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    let status = channel.clone().oneshot(request.body(body(b"{}"))?).await?.status();
    // After many wrong tokens the answer is to wait.
    let refused = [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN, StatusCode::TOO_MANY_REQUESTS].contains(&status);
    Ok(if refused { Outcome::Refused } else { Outcome::LetIn })
}

fn body(bytes: &'static [u8]) -> tonic::body::Body {
    tonic::body::Body::new(Full::new(Bytes::from_static(bytes)))
}

/// Requests a page for scrapers.
async fn page(dialer: &Dialer, row: &Row) -> Fallible<Outcome> {
    let mut stream = dialer.connect().await?;
    stream.write_all(format!("{} HTTP/1.1\r\nhost: cinnabar.invalid\r\n\r\n", row.call).as_bytes()).await?;
    let mut answer = [0; b"HTTP/1.1 200".len()];
    stream.read_exact(&mut answer).await?;
    // A readiness probe may answer that its process is not ready.
    Ok(if answer.ends_with(b"404") { Outcome::Refused } else { Outcome::LetIn })
}
