//! Answers to challenges of the ACME CA: tls-alpn-01 (RFC 8737).
//!
//! Flow: a client offers only the protocol `acme-tls/1`. If the edge node has a challenge for its name, the handshake
//! shows a self-signed certificate with the challenge's digest, and the connection ends.
//! Invariant: the key of that certificate is made for this one handshake. No other client sees the certificate, and the
//! connection gets no ticket and no upstream.

use std::sync::Arc;

use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::proto::CertificatesRequest;
use cinnabar_rustls::HandshakeError;
use cinnabar_rustls::wire::ACME;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

/// The settings that answer the challenge of a name; none if the name has no challenge. The caller enforces the
/// deadline.
///
/// # Errors
/// [`HandshakeError`]: the edge node refuses, or no certificate can be made.
pub async fn answer(edge: &EdgeClient, name: &str) -> Result<Option<ServerConfig>, HandshakeError> {
    let request = CertificatesRequest { hostname: name.to_owned(), acme_challenge: true };
    let found = edge.agent().certificates(request).await;
    let digest = found.map_err(|status| HandshakeError::Edge(status.message().to_owned()))?.into_inner().acme_digest;
    if digest.len() != 32 {
        return Ok(None);
    }
    let made = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).and_then(|key| {
        let mut params = CertificateParams::new([name.to_owned()])?;
        params.custom_extensions.push(CustomExtension::new_acme_identifier(&digest));
        Ok((params.self_signed(&key)?, key))
    });
    let (certificate, key) = made.map_err(|error| rustls::Error::General(error.to_string()))?;
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    // The provider of visitors' handshakes completes a key exchange of TLS 1.2 only in a replay.
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let key = provider.key_provider.load_private_key(key.into())?;
    let shown = SingleCertAndKey::from(CertifiedKey::new(vec![certificate.der().clone()], key));
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let mut config = builder.with_no_client_auth().with_cert_resolver(Arc::new(shown));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    (config.alpn_protocols, config.send_tls13_tickets) = (vec![ACME.to_vec()], 0);
    Ok(Some(config))
}
