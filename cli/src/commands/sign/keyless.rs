//! `cinnabar sign --keyless`: one signature through a Keyless listener, as its clients request it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_keyless::{Client, ClientError, ErrorCode, Operation, Selector};
use cinnabar_runtime::{Env, file, local};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

use crate::commands::error::{CliError, failed};

/// Longest wait for connection and signature together.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// Largest certificate or key file, in bytes.
const FILE_BYTES_MAX: usize = 256 * 1024;

/// A Keyless listener, and the credentials of its client.
#[derive(clap::Args)]
#[command(next_help_heading = "Through a Keyless listener")]
pub struct Keyless {
    /// Ask this listener, as a Keyless client: HOST:PORT, or the path of a socket, whose certificate must then be for
    /// `localhost`. The input itself is hashed and signed.
    #[arg(long, value_name = "ADDRESS", requires_all = ["ca", "cert", "key"], conflicts_with = "socket")]
    keyless: Option<String>,
    /// The CA of the listener's certificate, PEM.
    #[arg(long, value_name = "FILE", requires = "keyless")]
    ca: Option<PathBuf>,
    /// The client's certificate, PEM.
    #[arg(long, value_name = "FILE", requires = "keyless")]
    cert: Option<PathBuf>,
    /// The client's private key, PEM.
    #[arg(long, value_name = "FILE", requires = "keyless")]
    key: Option<PathBuf>,
}

impl Keyless {
    /// The listener's address and the client's side of TLS; none without `--keyless`.
    pub fn listener(&self) -> Result<Option<(&str, TlsConnector)>, CliError> {
        let Self { keyless: Some(address), ca: Some(ca), cert: Some(cert), key: Some(key) } = self else {
            return Ok(None);
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(ca)?);
        let pem = file::read_private(key, FILE_BYTES_MAX).map_err(|error| CliError::file(key, error))?;
        let private = PrivateKeyDer::from_pem_slice(&pem).map_err(|_| CliError::file(key, "no PEM private key"))?;
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().map_err(failed)?.with_root_certificates(roots);
        let config = builder.with_client_auth_cert(certificates(cert)?, private);
        Ok(Some((address.as_str(), Arc::new(config.map_err(|error| CliError::file(key, error))?).into())))
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, CliError> {
    let pem = file::read_bounded(path, FILE_BYTES_MAX).map_err(|error| CliError::file(path, error))?;
    let found = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>().ok();
    found.filter(|found| !found.is_empty()).ok_or_else(|| CliError::file(path, "no PEM certificate"))
}

/// Requests a signature with the key of a host name.
pub async fn sign(address: &str, tls: TlsConnector, hostname: &str, operation: &Operation) -> Result<Bytes, CliError> {
    let unreachable = |problem: String| CliError::Unreachable(format!("--keyless {address}: {problem}"));
    let signed = async {
        let (stream, host) = match address.rsplit_once(':').filter(|_| !address.contains('/')) {
            Some((host, _)) => (Env::system().net.dial(address).await, host.trim_matches(['[', ']'])),
            None => (local::dial(Path::new(address)).await.map(|(stream, _)| stream), "localhost"),
        };
        let stream = stream.map_err(|error| unreachable(error.to_string()))?;
        let name = ServerName::try_from(host.to_owned()).map_err(|error| unreachable(error.to_string()))?;
        let stream = tls.connect(name, stream).await;
        let stream = stream.map_err(|error| CliError::Certificate(format!("--keyless {address}: {error}")))?;
        let (client, connection) = Client::new(stream, 1);
        let selector = Selector { server_name: Some(hostname.to_owned()), ..Selector::default() };
        let answer = tokio::select! {
            biased;
            answer = client.sign(selector, operation) => answer,
            ended = connection => Err(ended),
        };
        answer.map_err(|error| refused(address, &error))
    };
    tokio::time::timeout(ANSWER_MAX, signed).await.map_err(|_| unreachable("no answer".to_owned()))?
}

fn refused(address: &str, error: &ClientError) -> CliError {
    let message = format!("--keyless {address}: {error}");
    match error {
        ClientError::Refused(ErrorCode::KeyNotFound) => {
            CliError::Conflict(format!("{message}, or this client may not use it; the edge node's log has the reason"))
        }
        ClientError::Refused(ErrorCode::Remote) => CliError::Unreachable(message),
        // In TLS 1.3 a rejection of the client's certificate arrives after the handshake.
        ClientError::Closed | ClientError::Broken(_) => {
            CliError::Denied(format!("{message}; check that `cinnabar client list` has this certificate"))
        }
        _ => CliError::Failed(message),
    }
}
