//! A visitor: one TLS 1.3 handshake with every check that a browser makes, and one request.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// Time limit of one step of a visit. It outlasts the terminator's own, whose alert tests wait for.
const STEP_MAX: Duration = Duration::from_secs(20);
/// Maximum length of an answer, in bytes.
const ANSWER_BYTES_MAX: u64 = 64 * 1024;

/// A TLS client.
#[derive(Clone)]
pub struct Visitor(Arc<ClientConfig>);

/// Result of a visit.
#[derive(Debug, Clone)]
pub struct Visit {
    /// Data center and machine that signed; `resumed` if no signature was needed.
    pub signed_by: String,
    /// The certificate, as DER.
    pub leaf: Vec<u8>,
}

impl Visit {
    /// The data center that signed.
    pub fn center(&self) -> &str {
        self.signed_by.split('/').next().unwrap_or_default()
    }

    /// Was the session resumed?
    pub fn is_resumed(&self) -> bool {
        self.signed_by == "resumed"
    }
}

/// The signer in the answer of a demonstration's terminator.
///
/// # Errors
/// The answer, if it does not name a signer.
pub fn signed_by(answer: &str) -> Result<String, String> {
    let line = answer.lines().find_map(|line| line.strip_prefix("x-cinnabar-signed-by: "));
    line.map(|by| by.trim().to_owned()).ok_or_else(|| format!("no x-cinnabar-signed-by in {answer:?}"))
}

impl Visitor {
    /// A visitor who trusts this CA, given as DER. Clones share their sessions.
    pub fn new(ca: &[u8]) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(ca.to_vec())).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&rustls::version::TLS13]);
        Self(Arc::new(config.unwrap().with_root_certificates(roots).with_no_client_auth()))
    }

    /// A visitor who trusts the CA in a PEM file.
    pub fn trusting(ca: &Path) -> Self {
        Self::new(&CertificateDer::from_pem_file(ca).unwrap())
    }

    /// A copy that remembers no sessions.
    pub fn forgetful(&self) -> Self {
        let mut config = (*self.0).clone();
        config.resumption = Resumption::disabled();
        Self(Arc::new(config))
    }

    /// Its TLS configuration, for another kind of client.
    pub fn config(&self) -> Arc<ClientConfig> {
        self.0.clone()
    }

    /// Makes one handshake and one request.
    pub fn visit(&self, host: &str, at: SocketAddr) -> Result<Visit, String> {
        let said = |error: std::io::Error| error.to_string();
        let socket = TcpStream::connect_timeout(&at, STEP_MAX).map_err(said)?;
        socket.set_read_timeout(Some(STEP_MAX)).map_err(said)?;
        let name = ServerName::try_from(host.to_owned()).unwrap();
        let connection = ClientConnection::new(self.0.clone(), name).map_err(|error| error.to_string())?;
        let mut tls = StreamOwned::new(connection, socket);
        let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        tls.write_all(request.as_bytes()).map_err(said)?;
        let mut answer = Vec::new();
        (&mut tls).take(ANSWER_BYTES_MAX).read_to_end(&mut answer).map_err(said)?;
        let leaf = tls.conn.peer_certificates().and_then(|chain| chain.first()).ok_or("no certificate")?.to_vec();
        Ok(Visit { signed_by: signed_by(&String::from_utf8_lossy(&answer))?, leaf })
    }
}
