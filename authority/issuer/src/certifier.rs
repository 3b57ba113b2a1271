//! Issues certificates with the cluster's CA, in this process or through the issuer's process.
//!
//! Invariant: the process that has the CA's key issues edge machines' certificates to every permitted caller. All other
//! certificates it only renews, for the same key. So a process that only calls it cannot get the identity of a voter or
//! an operator for its own key.

use std::sync::Arc;

use arc_swap::ArcSwap;
use cinnabar_authority_api::MachineId;
use cinnabar_authority_api::client::Certificate;
use cinnabar_runtime::pki::{CertificateAuthority, CertificateRequest, PkiError, Validity};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{ClusterId, Env, Identity, Role};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::calls::CaAct;
use super::issuing_ca::IssuingCa;
use super::remote::Remote;
use crate::custody::{Custody, NextCa};
use crate::input::certificate::is_signed_by;
use crate::limits::{CERTIFICATE_DAYS, RENEWED_AFTER_END};
use crate::problem::{Code, Problem, internal};

/// Issues and renews certificates.
pub enum Certifier {
    /// With the CA's key in this process.
    Here {
        /// The CA.
        ca: Arc<IssuingCa>,
    },
    /// Through the issuer's process.
    Elsewhere {
        /// That process.
        remote: Arc<Remote>,
        /// The cluster.
        cluster: ClusterId,
        /// The folder that keeps the CA's certificate.
        custody: Arc<Custody>,
        /// The CA's certificate, PEM.
        ca_pem: ArcSwap<String>,
    },
}

impl Certifier {
    /// Issues with a CA in this process that is never replaced.
    pub fn fixed(ca: Arc<CertificateAuthority>, env: Env) -> Self {
        Self::Here { ca: Arc::new(IssuingCa::fixed(ca, env)) }
    }

    /// The cluster.
    pub fn cluster(&self) -> ClusterId {
        match self {
            Self::Here { ca } => ca.ca().cluster().clone(),
            Self::Elsewhere { cluster, .. } => cluster.clone(),
        }
    }

    /// The certificate of the CA that issues, PEM.
    pub fn ca_pem(&self) -> String {
        match self {
            Self::Here { ca } => ca.ca().certificate_pem().to_owned(),
            Self::Elsewhere { ca_pem, .. } => String::clone(&ca_pem.load()),
        }
    }

    /// Makes the CA that can replace the present one. Returns the one that was made earlier, if any, unless it must be
    /// `fresh`.
    ///
    /// # Errors
    /// `approval-needed`, `unavailable`, `internal`.
    pub async fn make_next(&self, fresh: bool) -> Result<NextCa, Problem> {
        match self {
            Self::Here { ca } => ca.make_next(fresh).await,
            Self::Elsewhere { remote, .. } => remote.make_ca(fresh).await,
        }
    }

    /// Checks that this CA is available, starts to issue with it, or deletes it.
    ///
    /// # Errors
    /// `unavailable`, also when it is in another issuer's folder; `internal`.
    pub async fn with_next(&self, certificate_pem: &str, act: CaAct) -> Result<(), Problem> {
        match self {
            Self::Here { ca } => ca.with_next(certificate_pem, act).await,
            Self::Elsewhere { remote, custody, ca_pem, .. } => {
                remote.use_ca(certificate_pem, act).await?;
                if !matches!(act, CaAct::Use { .. }) {
                    return Ok(());
                }
                let (custody, pem) = (custody.clone(), certificate_pem.to_owned());
                let kept = blocking(move || custody.keep_ca_certificate(&pem)).await;
                let failed = "the CA's certificate";
                kept.map_err(|error| internal(failed, &error))?.map_err(|error| internal(failed, &error))?;
                ca_pem.store(Arc::new(certificate_pem.to_owned()));
                Ok(())
            }
        }
    }

    /// Issues an edge machine's certificate for the key of a signing request.
    ///
    /// # Errors
    /// `certificate-request`, `unavailable`, `internal`.
    pub async fn certify(&self, machine: &MachineId, request: &[u8]) -> Result<Certificate, Problem> {
        match self {
            Self::Here { ca } => certify(ca, machine, request),
            Self::Elsewhere { remote, ca_pem, .. } => {
                let ca_pem = ca_pem.load_full();
                remote.certify(machine, request, &ca_pem).await
            }
        }
    }

    /// Renews the certificate `old` (DER) of `identity`, for the same key.
    ///
    /// # Errors
    /// `certificate-request`, `unavailable`, `internal`.
    pub async fn renew(&self, identity: &Identity, old: &[u8], request: &[u8]) -> Result<String, Problem> {
        match self {
            Self::Here { ca } => {
                renewable(ca, old)?;
                renew(ca, identity, old, request)
            }
            Self::Elsewhere { remote, .. } => remote.renew(old, request).await,
        }
    }
}

/// The identity of an edge machine.
///
/// # Errors
/// `internal` for a machine whose id is not a valid name.
pub fn identity(cluster: &ClusterId, machine: &MachineId) -> Result<Identity, Problem> {
    let name = machine.as_str().parse().map_err(|error| internal("a machine's name", &error))?;
    Ok(Identity { cluster: cluster.clone(), role: Role::Edge, name })
}

/// As [`Certifier::certify`], with the CA's key.
pub fn certify(ca: &IssuingCa, machine: &MachineId, request: &[u8]) -> Result<Certificate, Problem> {
    let (issuing, env) = (ca.current(), &ca.env);
    let ca = &issuing.ca;
    let request = CertificateRequest::from_bytes(request).map_err(|error| unusable(&error))?;
    let mut validity = Validity::days(CERTIFICATE_DAYS, env.clock.unix_ms());
    validity.not_after_s = validity.not_after_s.min(ca.not_after_s());
    let certificate_pem = ca
        .issue_for(&request, &identity(ca.cluster(), machine)?, &[], validity, &*env.rng)
        .map_err(|error| internal("a certificate was not issued", &error))?;
    let certificate_pem = issuing.chain(certificate_pem);
    Ok(Certificate { certificate_pem, ca_pem: ca.certificate_pem().to_owned(), not_after_s: validity.not_after_s })
}

/// As [`Certifier::renew`], with the CA's key.
pub fn renew(ca: &IssuingCa, identity: &Identity, old: &[u8], request: &[u8]) -> Result<String, Problem> {
    let (issuing, env) = (ca.current(), &ca.env);
    let request = CertificateRequest::from_bytes(request).map_err(|error| unusable(&error))?;
    let renewed = issuing.ca.renew(&request, identity, old, env.clock.unix_ms(), &*env.rng);
    renewed.map(|certificate_pem| issuing.chain(certificate_pem)).map_err(|error| unusable(&error))
}

/// Checks that this CA may renew a certificate (DER) from the certificate's content only, and returns its identity. The
/// issuer must be this CA or, while it replaces another one, that one. Certificates of edge machines are refused, and
/// so are those that expired long ago. Only an authority's certificate may have expired at any time.
///
/// # Errors
/// `forbidden`.
pub fn renewable(ca: &IssuingCa, old: &[u8]) -> Result<Identity, Problem> {
    let (issuing, env) = (ca.current(), &ca.env);
    let refused = |why: &str| Problem::new(Code::Forbidden, format!("The certificate is not renewed: {why}."));
    let is_by = |issuer: &str, certificate: &X509Certificate<'_>| {
        let issuer = x509_parser::pem::parse_x509_pem(issuer.as_bytes()).ok().map(|(_, pem)| pem);
        let issuer = issuer.as_ref().and_then(|pem| pem.parse_x509().ok());
        issuer.is_some_and(|issuer| is_signed_by(certificate, &issuer))
    };
    let (_, certificate) = X509Certificate::from_der(old).map_err(|_| refused("it is malformed"))?;
    let mut issuers = std::iter::once(issuing.ca.certificate_pem()).chain(issuing.last.as_deref());
    if !issuers.any(|issuer| is_by(issuer, &certificate)) {
        return Err(refused("another CA issued it"));
    }
    let identity = holder(&certificate).ok_or_else(|| refused("it names no member of the cluster"))?;
    if identity.role == Role::Edge || identity.cluster != *issuing.ca.cluster() {
        return Err(refused("it is an edge machine's, or of another cluster"));
    }
    let (now_s, end_s) = (env.clock.unix_ms() / 1000, certificate.validity().not_after.timestamp());
    let last_s = u64::try_from(end_s).unwrap_or(0).saturating_add(RENEWED_AFTER_END.as_secs());
    if identity.role != Role::Authority && now_s > last_s {
        return Err(refused("it expired too long ago"));
    }
    Ok(identity)
}

/// The one identity in a certificate.
fn holder(certificate: &X509Certificate<'_>) -> Option<Identity> {
    let names = certificate.subject_alternative_name().ok()??;
    let mut uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    });
    match (uris.next(), uris.next()) {
        (Some(uri), None) => uri.parse().ok(),
        _ => None,
    }
}

fn unusable(error: &PkiError) -> Problem {
    match error {
        PkiError::Request(_) => Problem::new(Code::RequestUnusable, format!("{error}.")).at("/certificate_request"),
        other => internal("a certificate was not issued", other),
    }
}
