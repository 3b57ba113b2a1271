//! Client keys: the wrapped key of a certificate whose private key is on a key server.
//!
//! Invariant: such a key leaves the keyring only inside a TLS configuration that trusts the CA of the same record.

use cinnabar_abe::envelope::WrappedSecret;
use cinnabar_authority_api::records::KeyServer;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::{ClientConfig, RootCertStore};

use super::{KeyUnavailable, Keyring, rejected};
use crate::record_index::{CertRef, Unusable};

impl Keyring {
    /// The TLS configuration for connections to a certificate's key server.
    ///
    /// # Errors
    /// [`KeyUnavailable`]; `Rejected` if the wrapped key is not that of the client certificate.
    pub async fn client_tls(&self, cert: CertRef) -> Result<ClientConfig, KeyUnavailable> {
        let server = cert.key_server.clone().ok_or(Unusable::Missing("key server's record"))?;
        let policy = self.allowed(&cert.cert.policy)?;
        self.check_opens(&policy)?;
        let (secret, cluster) = (self.policy_key(&policy).await?, self.shared.record_index.cluster().clone());
        let opened = self.shared.parsing.run(move || {
            let wrapped = WrappedSecret::from_bytes(&cert.cert.wrapped_key).map_err(rejected)?;
            let pkcs8 = secret.unwrap(&cert.cert.context(&cluster), &wrapped).map_err(rejected)?;
            configure(&server.record, pkcs8.expose()).map_err(rejected)
        });
        opened.await?
    }
}

fn configure(record: &KeyServer, pkcs8: &[u8]) -> Result<ClientConfig, rustls::Error> {
    let mut roots = RootCertStore::empty();
    record.ca.iter().try_for_each(|der| roots.add(CertificateDer::from(&der[..])))?;
    let chain = record.client_chain.iter().map(|der| CertificateDer::from(der.to_vec())).collect();
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    // Key servers of other makers may stop at TLS 1.2.
    let builder = ClientConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions()?;
    let key = PrivatePkcs8KeyDer::from(pkcs8.to_vec()).into();
    let mut config = builder.with_root_certificates(roots).with_client_auth_cert(chain, key)?;
    config.resumption = Resumption::disabled();
    Ok(config)
}
