//! A new P-256 key pair and its certificate signing request (RFC 2986).
//!
//! Invariant: every copy of the private key is wiped. rcgen's own key type does not do that, so rcgen only gets a
//! signer.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use bytes::Bytes;
use cinnabar_abe::SecretBytes;
use cinnabar_authority_api::Hostname;
use rcgen::{CertificateParams, DistinguishedName, PublicKeyData, SignatureAlgorithm, SigningKey};

use crate::digest::sha256;
use crate::problem::{Problem, internal};

/// A key pair with its signing request.
pub struct NewKeyPair {
    /// PKCS #8, DER.
    pub private_key: SecretBytes,
    /// SHA-256 of its SubjectPublicKeyInfo.
    pub spki_sha256: [u8; 32],
    /// PKCS #10, DER.
    pub csr: Bytes,
}

struct Signer(EcdsaKeyPair);

impl PublicKeyData for Signer {
    fn der_bytes(&self) -> &[u8] {
        self.0.public_key().as_ref()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

impl SigningKey for Signer {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature = self.0.sign(&SystemRandom::new(), message).map_err(|_| rcgen::Error::RemoteKeyError)?;
        Ok(signature.as_ref().to_vec())
    }
}

/// Makes a key pair, and a request for these names.
pub fn make(hostnames: &[Hostname]) -> Result<NewKeyPair, Problem> {
    let failed = |error: &dyn std::fmt::Display| internal("cannot make a key pair", error);
    let signer = Signer(EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).map_err(|error| failed(&error))?);
    let names: Vec<String> = hostnames.iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(names).map_err(|error| failed(&error))?;
    params.distinguished_name = DistinguishedName::new();
    let csr = params.serialize_request(&signer).map_err(|error| failed(&error))?;
    let pkcs8 = signer.0.to_pkcs8v1().map_err(|error| failed(&error))?;
    Ok(NewKeyPair {
        private_key: SecretBytes::new(pkcs8.as_ref().to_vec()),
        spki_sha256: sha256(&signer.subject_public_key_info()),
        csr: Bytes::copy_from_slice(csr.der()),
    })
}
