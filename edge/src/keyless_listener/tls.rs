//! Mutual TLS of the Keyless listener: version 1.3, and 1.2 with the protocol's two cipher suites.
//!
//! Invariant: a handshake succeeds only with the certificate whose fingerprint is in a live `client/` record, and with
//! its private key. No CA is trusted, so no CA can create a client. Sessions are not resumed: every connection proves
//! its key.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use aws_lc_rs::digest::{SHA256, digest};
use cinnabar_authority_api::CertId;
use cinnabar_authority_api::records::Client;
use cinnabar_runtime::env::BoxIo;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Shutdown, file};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, CipherSuite, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
};
use tokio_rustls::TlsAcceptor;

use crate::limits::{IDENTITY_FILE_BYTES_MAX, LISTENER_RELOAD_INTERVAL};
use crate::record_index::RecordIndex;

const TLS12_SUITES: [CipherSuite; 2] =
    [CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384];

/// The listener's certificate, which can be replaced while it is in use.
pub(super) struct ListenerTls {
    cert: PathBuf,
    key: PathBuf,
    record_index: RecordIndex,
    current: ArcSwap<ServerConfig>,
}

impl ListenerTls {
    /// Reads certificate and key. The error names the setting.
    pub(super) fn load(cert: PathBuf, key: PathBuf, record_index: RecordIndex) -> Result<Arc<Self>, String> {
        let current = ArcSwap::from_pointee(config(&cert, &key, &record_index)?);
        Ok(Arc::new(Self { cert, key, record_index, current }))
    }

    /// Reads the files again. Blocks. After an error the old certificate stays in use.
    pub(super) fn reload(&self) -> Result<(), String> {
        config(&self.cert, &self.key, &self.record_index).map(|config| self.current.store(Arc::new(config)))
    }

    /// Reads the files every [`LISTENER_RELOAD_INTERVAL`], until the shutdown.
    pub(super) async fn watch(self: Arc<Self>, shutdown: Shutdown) {
        let mut last = None;
        while shutdown.run_or_stop(tokio::time::sleep(LISTENER_RELOAD_INTERVAL)).await.is_some() {
            let tls = self.clone();
            let problem = blocking(move || tls.reload()).await.ok().and_then(Result::err);
            if let Some(error) = problem.as_ref().filter(|_| problem != last) {
                tracing::error!(%error, "the Keyless listener keeps its old certificate");
            }
            last = problem;
        }
    }

    /// Does a handshake, and returns the connection with the id of its client.
    pub(super) async fn accept(&self, stream: BoxIo) -> io::Result<(BoxIo, CertId)> {
        let stream = TlsAcceptor::from(self.current.load_full()).accept(stream).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let id = Client::id_of(&fingerprint(certificate.ok_or(io::ErrorKind::PermissionDenied)?));
        Ok((Box::new(stream), id))
    }
}

fn config(cert: &Path, key: &Path, record_index: &RecordIndex) -> Result<ServerConfig, String> {
    let of_cert = |problem: String| format!("keyless.cert: {}: {problem}", cert.display());
    let of_key = |problem: String| format!("keyless.key: {}: {problem}", key.display());
    let pem = file::read_bounded(cert, IDENTITY_FILE_BYTES_MAX).map_err(|error| of_cert(error.to_string()))?;
    let chain = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>().ok();
    let chain = chain.filter(|chain| !chain.is_empty()).ok_or_else(|| of_cert("expected PEM certificates".into()))?;
    let pem = file::read_private(key, IDENTITY_FILE_BYTES_MAX).map_err(|error| of_key(error.to_string()))?;
    let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|_| of_key("expected one PEM private key".into()))?;
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.cipher_suites.retain(|suite| suite.tls13().is_some() || TLS12_SUITES.contains(&suite.suite()));
    let clients =
        Clients { record_index: record_index.clone(), algorithms: provider.signature_verification_algorithms };
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&TLS13, &TLS12])
        .and_then(|builder| builder.with_client_cert_verifier(Arc::new(clients)).with_single_cert(chain, key))
        .map_err(|error| of_key(format!("cannot be used with keyless.cert: {error}")))?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn fingerprint(certificate: &CertificateDer<'_>) -> [u8; 32] {
    digest(&SHA256, certificate).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Accepts the certificates that have a record.
#[derive(Debug)]
struct Clients {
    record_index: RecordIndex,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientCertVerifier for Clients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let fingerprint = fingerprint(certificate);
        match self.record_index.client(&Client::id_of(&fingerprint)) {
            Some(client) if client.fingerprint == fingerprint => Ok(ClientCertVerified::assertion()),
            _ => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
