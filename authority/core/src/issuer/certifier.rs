//! Client of the cluster's CA, whose key is in the issuer's process.

use std::sync::Arc;

use arc_swap::ArcSwap;
use cinnabar_authority_api::MachineId;
use cinnabar_authority_api::client::Certificate;
use cinnabar_authority_api::proto::OfferRequest;
use cinnabar_key_storage::calls::{CaAction, Exported, NextCa};
use cinnabar_key_storage::directory::{KeyDirectory, KeyStorageError};
use cinnabar_key_storage::remote::Remote;
use cinnabar_runtime::ClusterId;
use cinnabar_runtime::pki::Lifetimes;
use cinnabar_runtime::threads::blocking;

use crate::problem::{Problem, internal};

/// Requests certificates from the issuer, and keeps the certificate of the CA that issues them.
pub struct Certifier {
    remote: Arc<Remote>,
    directory: Arc<KeyDirectory>,
    ca_pem: ArcSwap<String>,
}

impl Certifier {
    /// Reads the CA's certificate from the directory.
    ///
    /// # Errors
    /// As [`KeyDirectory::ca_certificate_pem`].
    pub fn new(remote: Arc<Remote>, directory: Arc<KeyDirectory>) -> Result<Self, KeyStorageError> {
        Ok(Self { remote, ca_pem: ArcSwap::from_pointee(directory.ca_certificate_pem()?), directory })
    }

    /// The cluster.
    pub fn cluster(&self) -> ClusterId {
        self.directory.cluster().clone()
    }

    /// The certificate of the CA that issues, PEM.
    pub fn ca_pem(&self) -> String {
        String::clone(&self.ca_pem.load())
    }

    /// The issuer's settings; the defaults while it does not answer. The issuer applies its own to every certificate.
    pub fn lifetimes(&self) -> Lifetimes {
        self.remote.state().map(|state| state.lifetimes).unwrap_or_default()
    }

    /// Requests the issuer's settings again.
    pub async fn refresh(&self) {
        self.remote.refresh().await;
    }

    /// Creates the CA that can replace the present one, as [`Remote::make_ca`].
    ///
    /// # Errors
    /// `approval-needed`, `unavailable`, `internal`.
    pub async fn make_next(&self, fresh: bool) -> Result<NextCa, Problem> {
        self.remote.make_ca(fresh).await
    }

    /// Encrypts the CA that was made, for the issuers of other authorities.
    ///
    /// # Errors
    /// `unavailable`, `internal`.
    pub async fn export_next(&self) -> Result<OfferRequest, Problem> {
        Ok(OfferRequest { is_record_key: false, wrapped: self.remote.export(Exported::NextCa).await? })
    }

    /// Checks that this CA is available, starts to issue with it, or deletes it.
    ///
    /// # Errors
    /// `unavailable`, also when it is in another issuer's directory; `internal`.
    pub async fn with_next(&self, certificate_pem: &str, action: CaAction) -> Result<(), Problem> {
        self.remote.use_ca(certificate_pem, action).await?;
        if !matches!(action, CaAction::Use { .. }) {
            return Ok(());
        }
        let (directory, pem) = (self.directory.clone(), certificate_pem.to_owned());
        let kept = blocking(move || directory.keep_ca_certificate(&pem)).await;
        let failed = "the CA's certificate";
        kept.map_err(|error| internal(failed, &error))?.map_err(|error| internal(failed, &error))?;
        self.ca_pem.store(Arc::new(certificate_pem.to_owned()));
        Ok(())
    }

    /// Issues an edge machine's certificate for the key of a signing request, as [`Remote::certify`].
    ///
    /// # Errors
    /// `certificate-request`, `unavailable`, `internal`.
    pub async fn certify(&self, machine: &MachineId, request: &[u8], previous: &[u8]) -> Result<Certificate, Problem> {
        self.remote.certify(machine, request, previous, &self.ca_pem()).await
    }

    /// Renews the certificate `old` (DER), for the same identity and key.
    ///
    /// # Errors
    /// `certificate-request`, `unavailable`, `internal`.
    pub async fn renew(&self, old: &[u8], request: &[u8]) -> Result<String, Problem> {
        self.remote.renew(old, request).await
    }
}
