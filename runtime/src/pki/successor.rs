//! The next CA of a cluster, and how its predecessor vouches for it.
//!
//! Flow: [`CertificateAuthority::successor`] makes the next CA and its *link*: the next CA's name and key, certified
//! by the CA before it. [`check_successor`] verifies all three. A process that presents the link next to its
//! certificate is accepted by peers that trust the old CA only.
//! Invariant: a link can only be made with the old CA's key.

use x509_parser::prelude::{FromDer, X509Certificate};

use super::{CertificateAuthority, PURPOSES, PkiError, Validity, authority_params, read_cluster};
use crate::env::Rng;
use crate::id::ClusterId;

impl CertificateAuthority {
    /// Makes the next CA of the cluster, and its link to this one, PEM. The link expires with this CA.
    ///
    /// # Errors
    /// As [`CertificateAuthority::create`].
    pub fn successor(&self, validity: Validity, rng: &dyn Rng) -> Result<(Self, String), PkiError> {
        let next = Self::create(&self.cluster, validity, rng)?;
        let linked = Validity { not_after_s: validity.not_after_s.min(self.not_after_s), ..validity };
        let mut params = authority_params(&self.cluster, linked, rng)?;
        // Peers demand their purpose of each certificate on the way to the CA that they trust.
        params.extended_key_usages = PURPOSES.to_vec();
        let link = params.signed_by(next.issuer.key(), &self.issuer)?.pem();
        Ok((next, link))
    }
}

/// Checks that the CA `last` vouches for the CA `next` by the certificate `link`; all DER, all of the cluster.
///
/// # Errors
/// The problem.
pub fn check_successor(cluster: &ClusterId, last: &[u8], next: &[u8], link: &[u8]) -> Result<(), &'static str> {
    let (last, next, link) = (read(last)?, read(next)?, read(link)?);
    for certificate in [&last, &next, &link] {
        if read_cluster(certificate)? != *cluster {
            return Err("a certificate is of another cluster");
        }
    }
    if next.public_key().raw == last.public_key().raw {
        return Err("both CAs have the same key");
    }
    if link.public_key().raw != next.public_key().raw {
        return Err("the link is for another key");
    }
    next.verify_signature(None).map_err(|_| "the new CA's certificate is not signed with its key")?;
    link.verify_signature(Some(last.public_key())).map_err(|_| "the old CA did not sign the link")
}

/// Did the key of this CA sign the certificate? Both DER. Nothing else is checked.
#[must_use]
pub fn is_issued_by(certificate: &[u8], authority: &[u8]) -> bool {
    let (Ok(certificate), Ok(authority)) = (read(certificate), read(authority)) else { return false };
    certificate.verify_signature(Some(authority.public_key())).is_ok()
}

fn read(der: &[u8]) -> Result<X509Certificate<'_>, &'static str> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err("not an X.509 certificate"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::SystemRng;

    const NOW: u64 = 1_800_000_000_000;

    fn der(pem: &str) -> Vec<u8> {
        x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap().1.contents
    }

    fn authority(cluster: &str) -> CertificateAuthority {
        CertificateAuthority::create(&cluster.parse().unwrap(), Validity::days(30, NOW), &SystemRng).unwrap()
    }

    #[test]
    fn only_the_old_ca_vouches_for_the_new_one() {
        let (ca, untrusted, cluster) = (authority("prod"), authority("prod"), "prod".parse().unwrap());
        let (next, link) = ca.successor(Validity::days(300, NOW), &SystemRng).unwrap();
        let (last, link) = (der(ca.certificate_pem()), der(&link));
        let next = der(next.certificate_pem());
        check_successor(&cluster, &last, &next, &link).unwrap();
        // An attacker without the old key, or with a link to another CA.
        let (theirs, forged) = untrusted.successor(Validity::days(300, NOW), &SystemRng).unwrap();
        let (theirs, forged) = (der(theirs.certificate_pem()), der(&forged));
        for (last, next, link) in
            [(&last, &theirs, &forged), (&last, &theirs, &link), (&last, &next, &next), (&last, &last, &last)]
        {
            assert!(check_successor(&cluster, last, next, link).is_err());
        }
        assert!(check_successor(&"other".parse().unwrap(), &last, &next, &link).is_err());
    }

    #[test]
    fn a_certificate_is_matched_to_its_issuer() {
        let (ca, other) = (authority("prod"), authority("prod"));
        let leaf = ca.issue(&"spiffe://prod/voter/v1".parse().unwrap(), &[], Validity::days(7, NOW), &SystemRng);
        let leaf = der(&leaf.unwrap().certificate_pem);
        assert!(is_issued_by(&leaf, &der(ca.certificate_pem())));
        assert!(!is_issued_by(&leaf, &der(other.certificate_pem())) && !is_issued_by(b"", &leaf));
    }
}
