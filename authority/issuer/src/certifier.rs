//! Issues certificates with the cluster's CA.
//!
//! Invariant: the process that has the CA's key issues edge machines' certificates to every permitted caller. All other
//! certificates it only renews, for the same key. So a process that only calls it cannot get the identity of a voter or
//! an operator for its own key.

use cinnabar_authority_api::MachineId;
use cinnabar_authority_api::client::Certificate;
use cinnabar_key_storage::calls::identity;
use cinnabar_runtime::pki::{CertificateRequest, PkiError, Validity, is_issued_by};
use cinnabar_runtime::{Identity, Role};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::issuing_ca::IssuingCa;
use crate::limits::{CERTIFICATE_DAYS, RENEWED_AFTER_END};
use crate::problem::{Code, Problem, internal};

/// Issues an edge machine's certificate for the key of a signing request.
///
/// # Errors
/// `certificate-request`, `internal`.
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

/// Renews the certificate `old` (DER) of `identity`, for the same key.
///
/// # Errors
/// `certificate-request`, `internal`.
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
    let is_by = |issuer: &str| {
        x509_parser::pem::parse_x509_pem(issuer.as_bytes()).is_ok_and(|(_, pem)| is_issued_by(old, &pem.contents))
    };
    let (_, certificate) = X509Certificate::from_der(old).map_err(|_| refused("it is malformed"))?;
    let mut issuers = std::iter::once(issuing.ca.certificate_pem()).chain(issuing.last.as_deref());
    if !issuers.any(is_by) {
        return Err(refused("another CA issued it"));
    }
    let identity = subject(&certificate).ok_or_else(|| refused("it names no member of the cluster"))?;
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
fn subject(certificate: &X509Certificate<'_>) -> Option<Identity> {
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
