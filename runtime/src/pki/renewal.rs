//! Renewal: another certificate for an identity that has one, with the same key and names.
//!
//! Invariant: a renewed certificate has the same start time as the first one. Revocations name the time before
//! which a certificate was issued, so one revocation covers all that were renewed from a stolen one, now and later.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{CertificateAuthority, CertificateRequest, PkiError, San, Validity};
use crate::env::Rng;
use crate::id::{Identity, Role};

/// Default lifetime of a certificate that its process renews, in days.
pub const RENEWED_DAYS: u32 = 7;
/// Roles that renew their own certificate also after its expiry. All others then need an operator.
pub const RENEWING_ROLES: [Role; 3] = [Role::Voter, Role::Replica, Role::Edge];

/// Lifetimes of the certificates that the issuer renews or gives to edge machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Lifetimes {
    /// Days for edge machines.
    pub edge_days: u32,
    /// Days for voters, replicas and authorities.
    pub node_days: u32,
    /// Days for services and provisioners.
    pub service_days: u32,
    /// Days for operators.
    pub operator_days: u32,
    /// Days for scrapers, whose certificates no process renews.
    pub scraper_days: u32,
    /// Days after its expiry in which a certificate can still be renewed; 0 for none.
    pub grace_days: u32,
}

impl Default for Lifetimes {
    fn default() -> Self {
        let days = RENEWED_DAYS;
        Self {
            edge_days: days,
            node_days: days,
            service_days: days,
            operator_days: 30,
            scraper_days: 90,
            grace_days: 30,
        }
    }
}

impl Lifetimes {
    /// Lifetime of a role's certificates, in days.
    #[must_use]
    pub fn days(&self, role: Role) -> u32 {
        match role {
            Role::Edge => self.edge_days,
            Role::Voter | Role::Replica | Role::Authority => self.node_days,
            Role::Operator => self.operator_days,
            Role::Scraper => self.scraper_days,
            Role::Service | Role::Provisioner => self.service_days,
        }
    }

    /// Time after its expiry in which a certificate can still be renewed.
    #[must_use]
    pub fn grace(&self) -> Duration {
        Duration::from_secs(u64::from(self.grace_days) * 24 * 3600)
    }
}

impl CertificateAuthority {
    /// Issues the certificate, PEM, that follows `old` (DER), which the caller has verified to be of `identity`. It
    /// lasts for `days`, but expires no earlier than the old one, and no later than the authority.
    ///
    /// # Errors
    /// [`PkiError::Request`] for another key than the old certificate's; otherwise as [`CertificateAuthority::issue`].
    pub fn renew(
        &self,
        request: &CertificateRequest,
        identity: &Identity,
        old: &[u8],
        days: u32,
        now_unix_ms: u64,
        rng: &dyn Rng,
    ) -> Result<String, PkiError> {
        let (_, old) = X509Certificate::from_der(old).map_err(|_| PkiError::Request("malformed old certificate"))?;
        if old.public_key().raw != request.public_key_der() {
            return Err(PkiError::Request("it is for another key than the certificate"));
        }
        let mut validity = Validity::days(days, now_unix_ms);
        let [first_s, last_s] = [old.validity().not_before, old.validity().not_after]
            .map(|time| u64::try_from(time.timestamp()).unwrap_or(0));
        validity.not_before_s = validity.not_before_s.min(first_s);
        validity.not_after_s = validity.not_after_s.max(last_s).min(self.not_after_s());
        self.issue_for(request, identity, &names(&old, identity), validity, rng)
    }
}

/// Names beyond those that every certificate of the role has.
fn names(certificate: &X509Certificate<'_>, identity: &Identity) -> Vec<San> {
    let Ok(Some(found)) = certificate.subject_alternative_name() else { return Vec::new() };
    let of_the_role = identity.server_name();
    let name = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(host) if *host != of_the_role => Some(San::Dns((*host).to_owned())),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(San::Ip)
        }
        _ => None,
    };
    found.value.general_names.iter().filter_map(name).collect()
}

#[cfg(test)]
mod tests {
    use super::super::{BACKDATE_S, Issued, NewKey};
    use super::*;
    use crate::env::SystemRng;

    const DAY_MS: u64 = 24 * 3600 * 1000;
    const NOW: u64 = 1_800_000_000_000;

    fn der(pem: &str) -> Vec<u8> {
        x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap().1.contents
    }

    fn request(issued: &Issued) -> CertificateRequest {
        CertificateRequest::from_bytes(&NewKey::request_again(&issued.key_pem).unwrap()).unwrap()
    }

    #[test]
    fn a_renewal_never_shortens_a_certificate() {
        let ca = CertificateAuthority::create(&"prod".parse().unwrap(), Validity::days(900, NOW), &SystemRng).unwrap();
        for (role, days, end) in [("operator", 30, 31), ("operator", 365, 365), ("voter", 30, 30), ("voter", 7, 8)] {
            let identity: Identity = format!("spiffe://prod/{role}/a").parse().unwrap();
            let old = ca.issue(&identity, &[], Validity::days(days, NOW), &SystemRng).unwrap();
            let (leaf, usual) = (der(&old.certificate_pem), Lifetimes::default().days(identity.role));
            let new = ca.renew(&request(&old), &identity, &leaf, usual, NOW + DAY_MS, &SystemRng);
            let new = der(&new.unwrap());
            let end_s = X509Certificate::from_der(&new).unwrap().1.validity().not_after.timestamp();
            assert_eq!(u64::try_from(end_s).unwrap(), (NOW + end * DAY_MS) / 1000, "{role}, {days} days");
        }
    }

    #[test]
    fn a_renewed_certificate_keeps_key_names_and_start_and_ends_with_its_authority() {
        let ca = CertificateAuthority::create(&"prod".parse().unwrap(), Validity::days(30, NOW), &SystemRng).unwrap();
        let identity: Identity = "spiffe://prod/voter/v1".parse().unwrap();
        let sans = [San::Dns("v1.example".to_owned()), San::Ip([127, 0, 0, 1].into()), San::Ip([0; 16].into())];
        let first = ca.issue(&identity, &sans, Validity::days(7, NOW), &SystemRng).unwrap();
        let mut last = der(&first.certificate_pem);
        for (day, end) in [(5, 12), (11, 18), (28, 30)] {
            let now = NOW + day * DAY_MS;
            last = der(&ca.renew(&request(&first), &identity, &last, 7, now, &SystemRng).unwrap());
            let (_, leaf) = X509Certificate::from_der(&last).unwrap();
            assert_eq!(names(&leaf, &identity), sans);
            let times = (leaf.validity().not_before.timestamp(), leaf.validity().not_after.timestamp());
            let seconds = |ms: u64| i64::try_from(ms / 1000).unwrap();
            assert_eq!(times, (seconds(NOW - BACKDATE_S * 1000), seconds(NOW + end * DAY_MS)), "renewed on day {day}");
        }
        let other = ca.issue(&identity, &[], Validity::days(7, NOW), &SystemRng).unwrap();
        let refused = ca.renew(&request(&other), &identity, &last, 7, NOW, &SystemRng).unwrap_err();
        assert!(matches!(refused, PkiError::Request(problem) if problem.contains("another key")));
    }
}
