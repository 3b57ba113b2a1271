//! Uploaded certificates: a chain and its private key, checked before anything is stored.
//!
//! Flow: [`check`] receives the two PEM texts of a request; `certificate/pem.rs` finds the blocks, `chain.rs` reads the
//! certificates and checks their order, `key.rs` reads the private key. The zone gets the hostnames of the result, the
//! envelope its key, and the publisher the rest.
//! Invariant: a [`Checked`] exists only if a current TLS client, with the right roots and the right name, would accept
//! a handshake made with it. Code that has one checks nothing again. Whether a root vouches for the chain is not
//! checked: customers may have their own.
//! Source: RFC 5280 (certificates), RFC 7468 (PEM), RFC 8446 section 4.4.2 (the order of a chain), RFC 5958, 8017 and
//! 5915 (private keys).
//!
//! Hostnames are the DNS names of the subject alternative names; the common name is ignored, as clients ignore it.
//! Other kinds of names, such as IP addresses, are ignored, too: a certificate is chosen by the name in the client's
//! hello, which is never an address, so an address never decides what is served or owned.

mod chain;
mod error;
mod key;
mod pem;
#[cfg(test)]
mod tests;

use crate::digest::sha256;
use crate::problem::{Code, Problem};
use cinnabar_abe::SecretBytes;
use cinnabar_authority_api::Hostname;
use cinnabar_authority_api::records::KeyType;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

pub use self::chain::validity;
pub use self::error::{CertificateError, Field, OrderFault};
pub use self::key::key_id;

/// The fields of a leaf that the authority keeps in memory.
#[derive(Debug, Default)]
pub struct LeafFields {
    /// Its issuer, in a few printable words.
    pub issuer: Box<str>,
    /// Its serial number.
    pub serial: Box<[u8]>,
    /// See [`validity`].
    pub validity: (u64, u64),
    /// See [`key_id`].
    pub key_id: [u8; 32],
}

impl LeafFields {
    /// Reads a leaf that was already checked. Bytes that are not a certificate have only a key id.
    pub fn of(leaf: &[u8]) -> Self {
        let Ok((_, parsed)) = X509Certificate::from_der(leaf) else {
            return Self { key_id: sha256(leaf), ..Self::default() };
        };
        Self {
            issuer: chain::issuer(&parsed).into(),
            serial: parsed.raw_serial().into(),
            validity: chain::seconds(&parsed).into(),
            key_id: key::id_of_key(&parsed),
        }
    }
}

/// A certificate that passed all checks, and its key.
#[derive(Debug)]
pub struct Checked {
    /// The certificates as DER, the leaf first, each issued by the next.
    pub chain: Vec<Vec<u8>>,
    /// The leaf's hostnames, in its order, without duplicates; at least one.
    pub hostnames: Vec<Hostname>,
    /// Type of its key.
    pub key_type: KeyType,
    /// SHA-256 of the leaf's SubjectPublicKeyInfo.
    pub spki_sha256: [u8; 32],
    /// The fields of the leaf that are shown.
    pub leaf: LeafSummary,
    /// The private key as PKCS #8 (RFC 5208, version 1) DER, regardless of the format that was sent; none if no key was
    /// sent.
    pub private_key_pkcs8: Option<SecretBytes>,
}

/// Checks a chain, and its key if one was sent. `now_s` is in seconds since 1970.
///
/// # Errors
/// [`CertificateError`]: always the sender's fault, always with a code, and with a hint if there is one.
pub fn check(certificate: &str, private_key: Option<&str>, now_s: u64) -> Result<Checked, CertificateError> {
    let blocks = pem::certificates(certificate)?;
    let chain = chain::parse(&blocks)?;
    chain::check_order(&chain)?;
    let leaf = &chain[0];
    let key_type = key::of_certificate(leaf)?;
    let signature_algorithm = chain::check_signatures(&chain)?;
    let (not_before_s, not_after_s) = chain::check_validity(&chain, now_s)?;
    chain::check_purpose(leaf)?;
    let hostnames = chain::hostnames(leaf)?;
    let private_key_pkcs8 = private_key.map(|key| key::matching(key, leaf, key_type)).transpose()?;
    Ok(Checked {
        hostnames,
        key_type,
        spki_sha256: sha256(leaf.public_key().raw),
        leaf: LeafSummary { not_before_s, not_after_s, issuer: chain::issuer(leaf), signature_algorithm },
        private_key_pkcs8,
        chain: blocks,
    })
}

/// Did the key of a certificate sign this message? RSA signs with PKCS #1 v1.5 and SHA-256, ECDSA in ASN.1.
pub fn has_signed(checked: &Checked, message: &[u8], signature: &[u8]) -> bool {
    chain::parse(&checked.chain[..1]).is_ok_and(|leaf| key::verifies(&leaf[0], checked.key_type, message, signature))
}

/// The client certificate with which edge nodes log in at a key server, and its key.
#[derive(Debug)]
pub struct CheckedClient {
    /// The certificates as DER, the leaf first.
    pub chain: Vec<Vec<u8>>,
    /// SHA-256 of the leaf's SubjectPublicKeyInfo.
    pub spki_sha256: [u8; 32],
    /// The private key as PKCS #8 DER.
    pub key_pkcs8: SecretBytes,
}

/// Checks a client certificate and its key. Its names and purposes are for the key server to check.
///
/// # Errors
/// As [`check`].
pub fn check_client(certificate: &str, private_key: &str, now_s: u64) -> Result<CheckedClient, CertificateError> {
    let blocks = pem::certificates(certificate)?;
    let chain = chain::parse(&blocks)?;
    chain::check_order(&chain)?;
    chain::check_validity(&chain, now_s)?;
    if chain[0].version() != X509Version::V3 {
        return Err(CertificateError::Malformed { block: 1, problem: "it is not of version 3; add an extension" });
    }
    let key_pkcs8 = key::matching(private_key, &chain[0], key::of_certificate(&chain[0])?)?;
    Ok(CheckedClient { spki_sha256: sha256(chain[0].public_key().raw), key_pkcs8, chain: blocks })
}

/// Reads certificates that verify a server, as DER.
///
/// # Errors
/// As [`check`].
pub fn check_anchors(certificates: &str) -> Result<Vec<Vec<u8>>, CertificateError> {
    let blocks = pem::certificates(certificates)?;
    chain::parse(&blocks)?;
    Ok(blocks)
}

/// The fields of a certificate that are shown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeafSummary {
    /// First second of the leaf's validity, since 1970.
    pub not_before_s: u64,
    /// Last second of the leaf's validity, since 1970.
    pub not_after_s: u64,
    /// Issuer of the leaf: the organisation, otherwise the common name, otherwise the whole name.
    pub issuer: String,
    /// Signature algorithm of the leaf, such as `SHA256WithRSA`.
    pub signature_algorithm: &'static str,
}

/// Describes a leaf that was already checked when it was stored.
///
/// # Errors
/// [`CertificateError`] if the bytes are not a certificate.
pub fn describe(leaf: &[u8]) -> Result<LeafSummary, CertificateError> {
    let blocks = [leaf.to_vec()];
    chain::describe(&chain::parse(&blocks)?[0])
}

/// The SHA-256 fingerprint of the first certificate of a PEM text, and its last valid second.
///
/// For a Keyless client. Edge nodes know it by its fingerprint, so its issuer and names do not matter.
///
/// # Errors
/// The problems of a PEM text; `invalid-field` for a certificate that no edge node would accept at `now_s`.
pub fn of_client(text: &str, now_s: u64) -> Result<([u8; 32], u64), Problem> {
    let refused = |detail: &str| Problem::new(Code::InvalidField, detail).at("/certificate");
    let chain = pem::certificates(text).map_err(|error| error.problem())?;
    let der = chain.first().map_or(&[][..], Vec::as_slice);
    let Ok(([], certificate)) = X509Certificate::from_der(der) else {
        return Err(refused("`certificate` is not an X.509 certificate."));
    };
    if certificate.version() != X509Version::V3 {
        return Err(refused("`certificate` is not of X.509 version 3.").hint("Issue it again, with any extension."));
    }
    let not_after_s = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
    if not_after_s < now_s {
        return Err(refused("`certificate` has expired."));
    }
    Ok((sha256(der), not_after_s))
}
