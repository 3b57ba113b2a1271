//! The private key of an upload: its type, whether it belongs to the leaf, and its stored form.
//!
//! Invariant: a key is accepted only if a signature made with it verifies under the leaf's public key; no other
//! statement about it is trusted. All buffers that contained it are wiped.

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P384_SHA384_ASN1, ED25519, RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey,
    VerificationAlgorithm,
};
use cinnabar_abe::SecretBytes;
use cinnabar_keyless::key::parse::{ParseError, check_rsa, kind_of_algorithm};
use cinnabar_keyless::{KeyKind, SigningKey};
use rcgen::{PublicKeyData, SignatureAlgorithm};
use x509_parser::asn1_rs::FromDer as _;
use x509_parser::certificate::X509Certificate;
use x509_parser::public_key::RSAPublicKey;

use super::error::{CertificateError, Field};
use super::pem;
use crate::digest::sha256;
use crate::problem::echo;
use cinnabar_authority_api::records::KeyType;

/// The message that is signed to check whether key and certificate belong together. No protocol signs it.
const PROOF: &[u8] = b"cinnabar: does this key belong to this certificate?";

/// Length of an uncompressed point: the first byte and two coordinates.
const P256_POINT_BYTES: usize = 65;
const P384_POINT_BYTES: usize = 97;
/// Length of an Ed25519 public key, RFC 8032 section 5.1.5.
const ED25519_KEY_BYTES: usize = 32;

// === The certificate ===

/// A public key, for rcgen to encode.
struct Public<'a>(&'a [u8], KeyType);

impl PublicKeyData for Public<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        match self.1 {
            KeyType::Rsa(_) => &rcgen::PKCS_RSA_SHA256,
            KeyType::P256 => &rcgen::PKCS_ECDSA_P256_SHA256,
            KeyType::P384 => &rcgen::PKCS_ECDSA_P384_SHA384,
            KeyType::Ed25519 => &rcgen::PKCS_ED25519,
        }
    }
}

/// The type of the leaf's key. A key pair is accepted in one encoding only, whose digest identifies it in the lists of
/// exposed keys.
pub(super) fn of_certificate(leaf: &X509Certificate<'_>) -> Result<KeyType, CertificateError> {
    let (key_type, spki) = (key_type(leaf)?, leaf.public_key());
    if Public(spki.subject_public_key.data.as_ref(), key_type).subject_public_key_info() != spki.raw {
        return Err(CertificateError::Malformed { block: 1, problem: "its key is not in the standard encoding" });
    }
    Ok(key_type)
}

fn key_type(leaf: &X509Certificate<'_>) -> Result<KeyType, CertificateError> {
    let refused = |error| CertificateError::of_key(Field::Certificate, error);
    let malformed = |problem| CertificateError::Malformed { block: 1, problem };
    let spki = leaf.public_key();
    let (algorithm, key) = (&spki.algorithm, spki.subject_public_key.data.as_ref());
    let curve = algorithm.parameters().and_then(|any| any.as_oid().ok()).map(|oid| echo(&oid.to_id_string()));
    let on_curve = |curve, point_bytes: usize| {
        let is_point = key.len() == point_bytes && key[0] == 4;
        if is_point { Ok(curve) } else { Err(malformed("its key is not an uncompressed point of its curve")) }
    };
    match kind_of_algorithm(&echo(&algorithm.algorithm.to_id_string()), curve.as_deref()).map_err(refused)? {
        KeyKind::Rsa => {
            let (rest, rsa) = RSAPublicKey::from_der(key).map_err(|_| malformed("its RSA key cannot be read"))?;
            if !rest.is_empty() {
                return Err(malformed("its RSA key has trailing bytes"));
            }
            let bits = check_rsa(rsa.modulus, rsa.exponent).map_err(refused)?;
            if rsa.exponent != [1, 0, 1] {
                return Err(refused(ParseError::Unsupported("RSA with another public exponent than 65537".to_owned())));
            }
            Ok(KeyType::Rsa(bits))
        }
        KeyKind::P256 => on_curve(KeyType::P256, P256_POINT_BYTES),
        KeyKind::P384 => on_curve(KeyType::P384, P384_POINT_BYTES),
        // RFC 8410 section 3: the algorithm has no parameters.
        KeyKind::Ed25519 if key.len() == ED25519_KEY_BYTES && algorithm.parameters().is_none() => Ok(KeyType::Ed25519),
        KeyKind::Ed25519 => Err(malformed("its Ed25519 key cannot be read")),
    }
}

/// Identifies the key pair of a leaf that was already checked. Public keys whose private keys reveal each other get the
/// same id: it covers only an RSA key's modulus or a point's first coordinate, and nothing of their encoding.
pub fn key_id(leaf: &[u8]) -> [u8; 32] {
    X509Certificate::from_der(leaf).map_or_else(|_| sha256(leaf), |(_, parsed)| id_of_key(&parsed))
}

pub(super) fn id_of_key(leaf: &X509Certificate<'_>) -> [u8; 32] {
    let key: &[u8] = &leaf.public_key().subject_public_key.data;
    let number = match key.len() {
        ED25519_KEY_BYTES => key,
        // A checked RSA key is longer than these.
        P256_POINT_BYTES | P384_POINT_BYTES => &key[1..=key.len() / 2],
        _ => RSAPublicKey::from_der(key).map_or(key, |(_, rsa)| rsa.modulus),
    };
    sha256(&number[number.iter().take_while(|byte| **byte == 0).count()..])
}

/// Does the leaf's public key verify this signature?
pub(super) fn verifies(leaf: &X509Certificate<'_>, key_type: KeyType, message: &[u8], signature: &[u8]) -> bool {
    let algorithm: &'static dyn VerificationAlgorithm = match key_type {
        KeyType::Rsa(_) => &RSA_PKCS1_2048_8192_SHA256,
        KeyType::P256 => &ECDSA_P256_SHA256_ASN1,
        KeyType::P384 => &ECDSA_P384_SHA384_ASN1,
        KeyType::Ed25519 => &ED25519,
    };
    let public: &[u8] = &leaf.public_key().subject_public_key.data;
    UnparsedPublicKey::new(algorithm, public).verify(message, signature).is_ok()
}

// === The private key ===

/// Reads a private key and checks that it belongs to the leaf; returns it as PKCS #8.
pub(super) fn matching(
    text: &str,
    leaf: &X509Certificate<'_>,
    key_type: KeyType,
) -> Result<SecretBytes, CertificateError> {
    let (format, der) = pem::private_key(text)?;
    let key = SigningKey::parse(format, &der).map_err(|error| CertificateError::of_key(Field::PrivateKey, error))?;
    let is_proven = key.public_key() == leaf.public_key().subject_public_key.data.as_ref()
        && key.prove(PROOF).is_ok_and(|signature| verifies(leaf, key_type, PROOF, &signature));
    if !is_proven {
        return Err(CertificateError::KeyMismatch);
    }
    let pkcs8 =
        key.to_pkcs8().map_err(|_| CertificateError::KeyMalformed("its DER is damaged or its parts do not fit"))?;
    Ok(SecretBytes::new(pkcs8.to_vec()))
}
