//! The identity in a peer's certificate, and the checks before it is trusted.
//!
//! Flow: rustls (or a signed message) brings a chain, [`Roots::verify`] walks it to our authority for one purpose at
//! one moment, [`read_identity`] takes the one SPIFFE name out of the leaf, [`Accept`] lists the accepted peers.
//! Invariant: an identity leaves this file only after chain, time, purpose and cluster were checked; role and name come
//! next. DNS names are ignored. Source: RFC 5280 section 6; X509-SVID section 5 (exactly one URI SAN).

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use rustls::{CertificateError, CommonState, OtherError};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::id::{ClusterId, IdError, Identity, NodeName, Role};
use crate::pki::{BACKDATE_S, read_cluster};
use crate::timestamp::rfc3339;

/// Certificates a peer may send after its own; longer chains are refused unread.
pub const INTERMEDIATES_MAX: usize = 3;
/// Largest leaf certificate in bytes; ours stay well under 1 KiB.
pub const CERTIFICATE_BYTES_MAX: usize = 8 * 1024;

/// id-kp-serverAuth, 1.3.6.1.5.5.7.3.1, as the content bytes of its OID (RFC 5280 section 4.2.1.12).
const SERVER_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
/// id-kp-clientAuth, 1.3.6.1.5.5.7.3.2.
const CLIENT_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];

/// Reason why a peer's certificate or signature was refused. Always the fault of the peer or of our trust file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VerifyError {
    /// The transport carries no identity: a Unix socket, or no certificate where one is needed.
    #[error("the peer presented no certificate")]
    NoCertificate,
    /// No honest authority issues such a certificate.
    #[error("malformed certificate: {0}")]
    Malformed(&'static str),
    /// The chain ends at no authority we trust.
    #[error("the certificate was not issued by a trusted CA")]
    UnknownIssuer,
    /// The certificate or one above it has expired. Where a correct certificate was expected: clocks differ.
    #[error("the certificate has expired: valid until {}, checked at {}", rfc3339(*not_after_s), rfc3339(*at_s))]
    Expired {
        /// Its last second, since 1970.
        not_after_s: u64,
        /// Time of the check, in seconds since 1970; this machine's time, unless the caller checks for a time in the
        /// past.
        at_s: u64,
    },
    /// The certificate was revoked before it expired.
    #[error("the certificate was revoked")]
    Revoked,
    /// The certificate or one above it is not valid yet; on a new certificate: clocks differ.
    #[error("the certificate is not valid yet: valid from {}, checked at {}", rfc3339(*not_before_s), rfc3339(*at_s))]
    NotYetValid {
        /// Its first second, since 1970.
        not_before_s: u64,
        /// Time of the check, in seconds since 1970.
        at_s: u64,
    },
    /// The extended key usage does not name this use.
    #[error("the certificate is not for this use")]
    Purpose,
    /// Another fault in the chain.
    #[error("the certificate chain does not verify: {0}")]
    Chain(webpki::Error),
    /// None or several URI names; we do not guess which one counts.
    #[error("the certificate carries {actual} URI names, expected exactly one")]
    UriCount {
        /// Number of URI names.
        actual: usize,
    },
    /// The URI name is not an identity of ours.
    #[error("the certificate's URI name: {0}")]
    Identity(#[from] IdError),
    /// An authority we trust vouches for a foreign cluster.
    #[error("the peer belongs to cluster `{actual}`, expected `{expected}`")]
    Cluster {
        /// Ours.
        expected: ClusterId,
        /// The peer's.
        actual: ClusterId,
    },
    /// A member of the cluster, in a role that is not wanted here.
    #[error("the peer is {actual}, expected a role of {expected:?}")]
    Role {
        /// The roles that were accepted.
        expected: &'static [Role],
        /// The peer's identity.
        actual: Identity,
    },
    /// The right role, another member.
    #[error("the peer is {actual}, expected the name `{expected}`")]
    Name {
        /// The name that was dialed.
        expected: NodeName,
        /// The identity that answered.
        actual: Identity,
    },
    /// A signature scheme we do not accept.
    #[error("signature scheme {0:#06x} is not accepted")]
    Scheme(u16),
    /// The signature is not by this certificate's key over this message.
    #[error("the signature does not verify")]
    Signature,
}

impl VerifyError {
    /// A short label for metrics; one of a fixed set.
    #[must_use]
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::NoCertificate => "no_certificate",
            Self::Malformed(_) => "malformed",
            Self::UnknownIssuer => "unknown_issuer",
            Self::Expired { .. } => "expired",
            Self::Revoked => "revoked",
            Self::NotYetValid { .. } => "not_yet_valid",
            Self::Purpose => "purpose",
            Self::Chain(_) => "chain",
            Self::UriCount { .. } | Self::Identity(_) => "identity",
            Self::Cluster { .. } => "cluster",
            Self::Role { .. } => "role",
            Self::Name { .. } => "name",
            Self::Scheme(_) | Self::Signature => "signature",
        }
    }

    fn from_webpki(error: webpki::Error) -> Self {
        use webpki::Error as E;
        match error {
            E::CertExpired { time, not_after } => {
                Self::Expired { not_after_s: not_after.as_secs(), at_s: time.as_secs() }
            }
            E::CertNotValidYet { time, not_before } => {
                Self::NotYetValid { not_before_s: not_before.as_secs(), at_s: time.as_secs() }
            }
            E::UnknownIssuer | E::InvalidSignatureForPublicKey => Self::UnknownIssuer,
            E::RequiredEkuNotFoundContext(_) | E::EmptyEkuExtension => Self::Purpose,
            E::BadDer | E::BadDerTime | E::TrailingData(_) => Self::Malformed("not a DER certificate"),
            other => Self::Chain(other),
        }
    }

    /// Reason why a handshake refused the peer's certificate; none when it failed for another reason.
    #[must_use]
    pub fn of_handshake(error: &rustls::Error) -> Option<Self> {
        let rustls::Error::InvalidCertificate(fault) = error else { return None };
        match fault {
            CertificateError::BadEncoding => Some(Self::Malformed("not a DER certificate")),
            CertificateError::UnknownIssuer => Some(Self::UnknownIssuer),
            CertificateError::ExpiredContext { time, not_after } => {
                Some(Self::Expired { not_after_s: not_after.as_secs(), at_s: time.as_secs() })
            }
            CertificateError::NotValidYetContext { time, not_before } => {
                Some(Self::NotYetValid { not_before_s: not_before.as_secs(), at_s: time.as_secs() })
            }
            CertificateError::Revoked => Some(Self::Revoked),
            CertificateError::InvalidPurpose => Some(Self::Purpose),
            CertificateError::Other(other) => other.0.downcast_ref::<Self>().cloned(),
            _ => None,
        }
    }
}

impl From<VerifyError> for rustls::Error {
    // The alert that rustls derives from this tells the peer what to correct, but not which peers we accept.
    fn from(error: VerifyError) -> Self {
        Self::InvalidCertificate(match error {
            VerifyError::Malformed(_) => CertificateError::BadEncoding,
            VerifyError::UnknownIssuer => CertificateError::UnknownIssuer,
            VerifyError::Expired { not_after_s, at_s } => {
                CertificateError::ExpiredContext { time: seconds(at_s), not_after: seconds(not_after_s) }
            }
            VerifyError::Revoked => CertificateError::Revoked,
            VerifyError::NotYetValid { not_before_s, at_s } => {
                CertificateError::NotValidYetContext { time: seconds(at_s), not_before: seconds(not_before_s) }
            }
            VerifyError::Purpose => CertificateError::InvalidPurpose,
            other => CertificateError::Other(OtherError(Arc::new(other))),
        })
    }
}

pub(super) fn seconds(since_1970: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(since_1970))
}

/// Reason why a certificate in a trust file is not one of an authority that this process may trust.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AuthorityError {
    /// Its key may issue no certificates, or not for a cluster.
    #[error("{0}")]
    NoAuthority(&'static str),
    /// It issues identities of another cluster.
    #[error("it is the authority of cluster `{actual}`, this process belongs to `{expected}`")]
    Cluster {
        /// Ours.
        expected: ClusterId,
        /// The authority's.
        actual: ClusterId,
    },
}

/// Use for which a certificate is presented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Server,
    Client,
}

/// The authorities we trust and the cluster they vouch for.
#[derive(Clone, derive_more::Debug)]
#[debug("Roots({} of cluster {})", self.anchors.len(), self.cluster)]
pub(super) struct Roots {
    /// The one that lasts longest first.
    anchors: Arc<[TrustAnchor<'static>]>,
    /// The last second of each, since 1970.
    ends_s: Arc<[u64]>,
    cluster: ClusterId,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Roots {
    /// Trusts these certificates, if each belongs to an authority of the cluster. webpki checks only the name and
    /// the key of an anchor.
    ///
    /// # Errors
    /// The first one that is not: its number, counted from 1, and why.
    pub(super) fn new(
        authorities: &[CertificateDer<'static>],
        cluster: ClusterId,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Result<Self, (usize, AuthorityError)> {
        let anchors =
            (1..).zip(authorities).map(|(number, der)| anchor(der, &cluster).map_err(|error| (number, error)));
        let mut anchors = anchors.collect::<Result<Vec<_>, _>>()?;
        anchors.sort_by_key(|(_, end_s)| Reverse(*end_s));
        let (anchors, ends_s): (Vec<_>, Vec<_>) = anchors.into_iter().unzip();
        Ok(Self { anchors: anchors.into(), ends_s: ends_s.into(), cluster, algorithms })
    }

    /// Checks chain, time and purpose, then name and cluster.
    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<Identity, VerifyError> {
        if leaf.len() > CERTIFICATE_BYTES_MAX || intermediates.len() > INTERMEDIATES_MAX {
            return Err(VerifyError::Malformed("certificate or chain too long"));
        }
        let parsed = EndEntityCert::try_from(leaf).map_err(VerifyError::from_webpki)?;
        let usage = KeyUsage::required(match purpose {
            Purpose::Server => SERVER_AUTH,
            Purpose::Client => CLIENT_AUTH,
        });
        let path = parsed
            .verify_for_usage(self.algorithms.all, &self.anchors, intermediates, now, usage, None, None)
            .map_err(VerifyError::from_webpki)?;
        // A certificate expires with its authority at the latest. Certificates of the next authority may last longer,
        // since they rely on the link between the two, which expires with the old one.
        let link = path.intermediate_certificates().next_back().map(|link| link.der());
        let (_, end_s) = certificate_validity_s(link.as_ref().unwrap_or(leaf))?;
        let anchor = self.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
        if anchor.is_none_or(|anchor| self.ends_s[anchor] < end_s) {
            return Err(VerifyError::UnknownIssuer);
        }
        let identity = read_identity(leaf)?;
        if identity.cluster != self.cluster {
            return Err(VerifyError::Cluster { expected: self.cluster.clone(), actual: identity.cluster });
        }
        Ok(identity)
    }

    /// Only the authorities that have not expired.
    pub(super) fn unexpired(&self, now: UnixTime) -> Self {
        let count = self.ends_s.partition_point(|end_s| *end_s >= now.as_secs());
        Self { anchors: self.anchors[..count].into(), ends_s: self.ends_s[..count].into(), ..self.clone() }
    }

    pub(super) fn algorithms(&self) -> &WebPkiSupportedAlgorithms {
        &self.algorithms
    }
}

/// An authority's anchor and its last second.
fn anchor(der: &CertificateDer<'_>, cluster: &ClusterId) -> Result<(TrustAnchor<'static>, u64), AuthorityError> {
    let unreadable = || AuthorityError::NoAuthority("not an X.509 certificate");
    let actual = read_cluster(&parse(der).map_err(|_| unreadable())?).map_err(AuthorityError::NoAuthority)?;
    if actual != *cluster {
        return Err(AuthorityError::Cluster { expected: cluster.clone(), actual });
    }
    let (_, end_s) = certificate_validity_s(der).map_err(|_| unreadable())?;
    let anchor = webpki::anchor_from_trusted_cert(der).map_err(|_| unreadable())?;
    Ok((anchor.to_owned(), end_s))
}

/// Takes the identity out of a leaf that was already verified.
///
/// # Errors
/// [`VerifyError::UriCount`] unless there is exactly one URI name, [`VerifyError::Identity`] when it is not ours.
pub(super) fn read_identity(leaf: &CertificateDer<'_>) -> Result<Identity, VerifyError> {
    let certificate = parse(leaf)?;
    let names = certificate
        .subject_alternative_name()
        .map_err(|_| VerifyError::Malformed("unreadable or repeated subjectAltName"))?
        .ok_or(VerifyError::UriCount { actual: 0 })?;
    let mut uri = None;
    let mut actual = 0;
    for name in &names.value.general_names {
        match name {
            GeneralName::URI(text) => {
                actual += 1;
                uri = Some(*text);
            }
            // An entry that cannot be parsed could be a second URI in a spelling that this parser does not read.
            GeneralName::Invalid(..) => return Err(VerifyError::Malformed("an unreadable subjectAltName entry")),
            _ => {}
        }
    }
    match uri {
        Some(text) if actual == 1 => Ok(text.parse()?),
        _ => Err(VerifyError::UriCount { actual }),
    }
}

/// Identity and leaf certificate of a peer whose chain the handshake verified.
pub(super) fn peer_of(connection: &CommonState) -> Result<(Identity, &[u8]), VerifyError> {
    let leaf = connection.peer_certificates().and_then(<[_]>::first).ok_or(VerifyError::NoCertificate)?;
    Ok((read_identity(leaf)?, leaf))
}

/// Time at which a leaf, DER, was issued, in milliseconds since 1970: its validity starts earlier, see [`BACKDATE_S`].
///
/// # Errors
/// [`VerifyError::Malformed`] for bytes that are no certificate.
pub fn issued_ms(leaf: &[u8]) -> Result<u64, VerifyError> {
    let (not_before_s, _) = certificate_validity_s(leaf)?;
    Ok(not_before_s.saturating_add(BACKDATE_S).saturating_mul(1000))
}

/// SHA-256 of the SubjectPublicKeyInfo of a certificate, DER.
pub(super) fn key_sha256(leaf: &[u8]) -> Result<[u8; 32], VerifyError> {
    let hash = digest(&SHA256, parse(leaf)?.public_key().raw);
    Ok(hash.as_ref().try_into().expect("SHA-256 has 32 bytes"))
}

/// First and last second in which a certificate, DER, is valid, since 1970; a time before 1970 reads as 0.
///
/// # Errors
/// As [`issued_ms`].
pub fn certificate_validity_s(leaf: &[u8]) -> Result<(u64, u64), VerifyError> {
    let certificate = parse(leaf)?;
    let seconds = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
    Ok((seconds(certificate.validity().not_before), seconds(certificate.validity().not_after)))
}

/// Checks a time against a validity, all in seconds since 1970. As in webpki, both ends belong to the validity.
pub(super) fn check_time(not_before_s: u64, not_after_s: u64, at_s: u64) -> Result<(), VerifyError> {
    match at_s {
        _ if at_s < not_before_s => Err(VerifyError::NotYetValid { not_before_s, at_s }),
        _ if at_s > not_after_s => Err(VerifyError::Expired { not_after_s, at_s }),
        _ => Ok(()),
    }
}

fn parse(leaf: &[u8]) -> Result<X509Certificate<'_>, VerifyError> {
    match X509Certificate::from_der(leaf) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) => Err(VerifyError::Malformed("bytes after the certificate")),
        Err(_) => Err(VerifyError::Malformed("not a DER certificate")),
    }
}

/// Peers that this side accepts.
#[derive(Debug, Clone)]
pub(super) struct Accept {
    pub(super) roles: &'static [Role],
    pub(super) name: Option<NodeName>,
}

impl Accept {
    pub(super) fn check(&self, identity: &Identity) -> Result<(), VerifyError> {
        if !self.roles.contains(&identity.role) {
            return Err(VerifyError::Role { expected: self.roles, actual: identity.clone() });
        }
        match &self.name {
            Some(expected) if *expected != identity.name => {
                Err(VerifyError::Name { expected: expected.clone(), actual: identity.clone() })
            }
            _ => Ok(()),
        }
    }
}
