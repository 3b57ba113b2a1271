//! Issues certificates with the cluster's CA.
//!
//! Invariant: the process that has the CA's key issues edge machines' certificates to every permitted caller. All other
//! certificates it only renews, for the same key, or issues for an ID token that names the key (`oidc`). So a process
//! that only calls it cannot get the identity of a voter or an operator for its own key.

use cinnabar_authority_api::MachineId;
use cinnabar_authority_api::client::Certificate;
use cinnabar_authority_api::oidc::is_signed_in;
use cinnabar_key_storage::calls::identity;
use cinnabar_runtime::pki::{CertificateRequest, Lifetimes, PkiError, Validity, is_issued_by};
use cinnabar_runtime::{Identity, Role};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::issue::CERTIFICATE_DAYS_MAX;
use crate::issuing_ca::{ActiveCa, IssuingCa};
use crate::problem::{Code, Problem, internal};

/// Checks the table `lifetimes` of the configuration.
///
/// # Errors
/// The key that is out of range.
pub fn check_lifetimes(lifetimes: &Lifetimes) -> Result<(), String> {
    let Lifetimes { edge_days, node_days, service_days, operator_days, scraper_days, grace_days } = *lifetimes;
    for (name, days, least) in [
        ("edge", edge_days, 1),
        ("node", node_days, 1),
        ("service", service_days, 1),
        ("operator", operator_days, 1),
        ("scraper", scraper_days, 1),
        ("grace", grace_days, 0),
    ] {
        if !(least..=CERTIFICATE_DAYS_MAX).contains(&days) {
            return Err(format!("lifetimes.{name}_days: is {days}; write {least} to {CERTIFICATE_DAYS_MAX}"));
        }
    }
    Ok(())
}

/// Issues an edge machine's certificate for the key of a signing request. It expires no earlier than `previous` (DER;
/// empty at an enrolment), if that is this machine's certificate for the same key.
///
/// # Errors
/// `certificate-request`, `internal`; `forbidden` if the previous one expired too long ago.
pub fn certify(ca: &IssuingCa, machine: &MachineId, request: &[u8], previous: &[u8]) -> Result<Certificate, Problem> {
    let (issuing, env, lifetimes) = (ca.current(), &ca.env, &ca.lifetimes);
    let ca = &issuing.ca;
    let request = CertificateRequest::from_bytes(request).map_err(|error| unusable(&error))?;
    let (identity, now_ms) = (identity(ca.cluster(), machine)?, env.clock.unix_ms());
    let mut validity = Validity::days(lifetimes.days(Role::Edge), now_ms);
    if let Ok((_, old)) = X509Certificate::from_der(previous) {
        check_grace(&old, lifetimes, now_ms)?;
        let is_same = subject(&old).as_ref() == Some(&identity) && old.public_key().raw == request.public_key_der();
        if is_same && is_ours(&issuing, previous) {
            validity.not_after_s = validity.not_after_s.max(end_s(&old));
        }
    }
    validity.not_after_s = validity.not_after_s.min(ca.not_after_s());
    let certificate_pem = ca
        .issue_for(&request, &identity, &[], validity, &*env.rng)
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
    let renewed =
        issuing.ca.renew(&request, identity, old, ca.lifetimes.days(identity.role), env.clock.unix_ms(), &*env.rng);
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
    let (_, certificate) = X509Certificate::from_der(old).map_err(|_| refused("it is malformed"))?;
    if !is_ours(&issuing, old) {
        return Err(refused("another CA issued it"));
    }
    let identity = subject(&certificate).ok_or_else(|| refused("it names no member of the cluster"))?;
    if identity.role == Role::Edge || identity.cluster != *issuing.ca.cluster() {
        return Err(refused("it is an edge machine's, or of another cluster"));
    }
    if is_signed_in(&identity.name) {
        return Err(refused("it is from a sign-in").hint("Run `cinnabar login` again."));
    }
    if identity.role != Role::Authority {
        check_grace(&certificate, &ca.lifetimes, env.clock.unix_ms())?;
    }
    Ok(identity)
}

/// Did this CA issue a certificate (DER), or the CA that it is replacing?
fn is_ours(issuing: &ActiveCa, certificate: &[u8]) -> bool {
    let mut issuers = std::iter::once(issuing.ca.certificate_pem()).chain(issuing.last.as_deref());
    issuers.any(|issuer| {
        let parsed = x509_parser::pem::parse_x509_pem(issuer.as_bytes());
        parsed.is_ok_and(|(_, pem)| is_issued_by(certificate, &pem.contents))
    })
}

fn check_grace(certificate: &X509Certificate<'_>, lifetimes: &Lifetimes, now_ms: u64) -> Result<(), Problem> {
    if now_ms / 1000 <= end_s(certificate).saturating_add(lifetimes.grace().as_secs()) {
        return Ok(());
    }
    Err(refused("it expired too long ago").hint("Issue another one, or raise the issuer's `lifetimes.grace_days`."))
}

fn end_s(certificate: &X509Certificate<'_>) -> u64 {
    u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0)
}

fn refused(why: &str) -> Problem {
    Problem::new(Code::Forbidden, format!("The certificate is not renewed: {why}."))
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
