//! The subject key identifier: method 1 of RFC 5280 section 4.2.1.2.
//!
//! Invariant: it is computed from the key, never read from a certificate's extension. It is SHA-1, and two owners can
//! have the same key, so it finds a key but proves nothing.

use std::fmt;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use x509_parser::prelude::{FromDer, X509Certificate};

/// The identifier of a key, 20 bytes. It is displayed in hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Ski(pub [u8; 20]);

impl Ski {
    /// From the content of `subjectPublicKey`: RSAPublicKey in DER, an uncompressed point, or 32 bytes of Ed25519.
    pub fn of_public_key(key: &[u8]) -> Self {
        Self(digest(&SHA1_FOR_LEGACY_USE_ONLY, key).as_ref().try_into().expect("SHA-1 has 20 bytes"))
    }

    /// From a certificate in DER; none if it cannot be parsed.
    pub fn of_certificate(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        Some(Self::of_public_key(&certificate.public_key().subject_public_key.data))
    }
}

impl fmt::Display for Ski {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(out, "{byte:02x}"))
    }
}
