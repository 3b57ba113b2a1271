//! A customer's key, parsed and ready to sign. Only aws-lc has access to its private numbers.
//!
//! Invariant: a key signs only with the schemes of its kind, and `Debug` shows only its kind. aws-lc wipes the key when
//! it is freed.

pub mod parse;

use aws_lc_rs::digest::{Digest, SHA256, SHA384, SHA512};
use aws_lc_rs::encoding::{AsDer, PublicKeyX509Der};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa;
use aws_lc_rs::signature::{
    self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaEncoding, UnparsedPublicKey, VerificationAlgorithm,
};
use cinnabar_edge_api::{Hash, Input, Scheme};

pub use self::parse::{KeyFormat, ParseError};
use crate::operation::{KeyKind, Operation};

/// Reason why a key cannot sign.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The scheme does not fit the kind of key, or the input does not fit the scheme.
    #[error("the scheme does not fit the key")]
    Scheme,
    /// The numbers of an RSA key pass the checks of the parser, but give no valid signature.
    #[error("the key makes no valid signature")]
    Inconsistent,
    /// The library failed.
    #[error("signing failed")]
    Library,
}

/// A customer's private key.
#[derive(derive_more::Debug)]
pub enum SigningKey {
    /// RSA of 2048 to 8192 bits.
    #[debug("SigningKey(RSA)")]
    Rsa(rsa::KeyPair),
    /// ECDSA on P-256.
    #[debug("SigningKey(P-256)")]
    P256(EcdsaKeyPair),
    /// ECDSA on P-384.
    #[debug("SigningKey(P-384)")]
    P384(EcdsaKeyPair),
    /// Ed25519.
    #[debug("SigningKey(Ed25519)")]
    Ed25519(Ed25519KeyPair),
}

impl SigningKey {
    /// The kind of this key.
    pub fn kind(&self) -> KeyKind {
        match self {
            Self::Rsa(_) => KeyKind::Rsa,
            Self::P256(_) => KeyKind::P256,
            Self::P384(_) => KeyKind::P384,
            Self::Ed25519(_) => KeyKind::Ed25519,
        }
    }

    /// Is it an RSA key, whose signatures are expensive?
    pub fn is_rsa(&self) -> bool {
        matches!(self, Self::Rsa(_))
    }

    /// The public half as the library encodes it: RSAPublicKey in DER (RFC 8017 appendix A.1.1), an uncompressed
    /// point (SEC 1 section 2.3.3), or 32 bytes (RFC 8032 section 5.1.5).
    pub fn public_key(&self) -> &[u8] {
        match self {
            Self::Rsa(key) => key.public_key().as_ref(),
            Self::P256(key) | Self::P384(key) => key.public_key().as_ref(),
            Self::Ed25519(key) => key.public_key().as_ref(),
        }
    }

    /// The DER SubjectPublicKeyInfo of the public half (RFC 5280 section 4.1.2.7).
    ///
    /// # Errors
    /// [`KeyError::Library`].
    pub fn public_key_der(&self) -> Result<Vec<u8>, KeyError> {
        let der: Result<PublicKeyX509Der<'_>, _> = match self {
            Self::Rsa(key) => key.public_key().as_der(),
            Self::P256(key) | Self::P384(key) => key.public_key().as_der(),
            Self::Ed25519(key) => key.public_key().as_der(),
        };
        Ok(der.map_err(|_| KeyError::Library)?.as_ref().to_vec())
    }

    /// Signs. ECDSA signatures are encoded in ASN.1, as in TLS (RFC 8446 section 4.2.3). Takes 20 to 400 us of
    /// processor time.
    ///
    /// # Errors
    /// [`KeyError`].
    pub fn sign(&self, scheme: Scheme, input: &Input) -> Result<Vec<u8>, KeyError> {
        let random = SystemRandom::new();
        let library = |_| KeyError::Library;
        match (self, scheme) {
            (Self::Rsa(key), _) => {
                let encoding = rsa_encoding(scheme).ok_or(KeyError::Scheme)?;
                let inconsistent = |_| KeyError::Inconsistent;
                let mut signature = vec![0; key.public_modulus_len()];
                match input {
                    Input::Digest(bytes) => {
                        let digest = imported(scheme, bytes)?;
                        key.sign_digest(encoding, &digest, &mut signature).map_err(inconsistent)?;
                    }
                    Input::Message(message) => {
                        key.sign(encoding, &random, message, &mut signature).map_err(inconsistent)?;
                    }
                }
                Ok(signature)
            }
            (Self::P256(key), Scheme::EcdsaSecp256r1Sha256) | (Self::P384(key), Scheme::EcdsaSecp384r1Sha384) => {
                let signature = match input {
                    Input::Digest(bytes) => key.sign_digest(&imported(scheme, bytes)?),
                    Input::Message(message) => key.sign(&random, message),
                };
                Ok(signature.map_err(library)?.as_ref().to_vec())
            }
            // TLS 1.2 permits any hash on any curve.
            (Self::P256(_) | Self::P384(_), _) if scheme.is_ecdsa() && matches!(input, Input::Message(_)) => {
                let fitted = Operation::new(scheme, input).for_key(self.kind());
                let (scheme, digest) = fitted.map_err(|_| KeyError::Scheme)?;
                self.sign(scheme, &digest)
            }
            (Self::Ed25519(key), Scheme::Ed25519) => match input {
                Input::Message(message) => Ok(key.try_sign(message).map_err(library)?.as_ref().to_vec()),
                Input::Digest(_) => Err(KeyError::Scheme),
            },
            _ => Err(KeyError::Scheme),
        }
    }

    /// Signs a message as a proof of possession: with ECDSA and the hash of the curve's size, with PKCS #1 and SHA-256,
    /// or with Ed25519.
    ///
    /// # Errors
    /// [`KeyError`].
    pub fn prove(&self, message: &[u8]) -> Result<Vec<u8>, KeyError> {
        let scheme = match self {
            Self::Rsa(_) => Scheme::RsaPkcs1Sha256,
            Self::P256(_) => Scheme::EcdsaSecp256r1Sha256,
            Self::P384(_) => Scheme::EcdsaSecp384r1Sha384,
            Self::Ed25519(_) => Scheme::Ed25519,
        };
        self.sign(scheme, &Input::Message(message.to_vec().into()))
    }
}

/// Is this a signature of `payload`: a digest, or for Ed25519 the message? A faulty RSA signature can reveal the key,
/// so no visitor may see one.
pub fn verifies(public_key: &[u8], scheme: Scheme, payload: &[u8], signed: &[u8]) -> bool {
    // The length of a point, uncompressed or compressed, tells its curve.
    let is_p256 = matches!(public_key.len(), 65 | 33);
    let (algorithm, hash): (&'static dyn VerificationAlgorithm, _) = match scheme {
        Scheme::RsaPkcs1Sha256 => (&signature::RSA_PKCS1_2048_8192_SHA256, &SHA256),
        Scheme::RsaPkcs1Sha384 => (&signature::RSA_PKCS1_2048_8192_SHA384, &SHA384),
        Scheme::RsaPkcs1Sha512 => (&signature::RSA_PKCS1_2048_8192_SHA512, &SHA512),
        Scheme::RsaPssRsaeSha256 => (&signature::RSA_PSS_2048_8192_SHA256, &SHA256),
        Scheme::RsaPssRsaeSha384 => (&signature::RSA_PSS_2048_8192_SHA384, &SHA384),
        Scheme::RsaPssRsaeSha512 => (&signature::RSA_PSS_2048_8192_SHA512, &SHA512),
        Scheme::EcdsaSecp256r1Sha256 if is_p256 => (&signature::ECDSA_P256_SHA256_ASN1, &SHA256),
        Scheme::EcdsaSecp256r1Sha256 => (&signature::ECDSA_P384_SHA256_ASN1, &SHA256),
        Scheme::EcdsaSecp384r1Sha384 if is_p256 => (&signature::ECDSA_P256_SHA384_ASN1, &SHA384),
        Scheme::EcdsaSecp384r1Sha384 => (&signature::ECDSA_P384_SHA384_ASN1, &SHA384),
        Scheme::EcdsaSecp521r1Sha512 if is_p256 => (&signature::ECDSA_P256_SHA512_ASN1, &SHA512),
        Scheme::EcdsaSecp521r1Sha512 => (&signature::ECDSA_P384_SHA512_ASN1, &SHA512),
        Scheme::Ed25519 => {
            return UnparsedPublicKey::new(&signature::ED25519, public_key).verify(payload, signed).is_ok();
        }
    };
    let key = UnparsedPublicKey::new(algorithm, public_key);
    Digest::import_less_safe(payload, hash).is_ok_and(|digest| key.verify_digest(&digest, signed).is_ok())
}

fn imported(scheme: Scheme, bytes: &[u8]) -> Result<Digest, KeyError> {
    let algorithm = match scheme.hash() {
        Hash::Sha256 => &SHA256,
        Hash::Sha384 => &SHA384,
        Hash::Sha512 => &SHA512,
        Hash::None => return Err(KeyError::Scheme),
    };
    Digest::import_less_safe(bytes, algorithm).map_err(|_| KeyError::Scheme)
}

fn rsa_encoding(scheme: Scheme) -> Option<&'static dyn RsaEncoding> {
    Some(match scheme {
        Scheme::RsaPkcs1Sha256 => &signature::RSA_PKCS1_SHA256,
        Scheme::RsaPkcs1Sha384 => &signature::RSA_PKCS1_SHA384,
        Scheme::RsaPkcs1Sha512 => &signature::RSA_PKCS1_SHA512,
        Scheme::RsaPssRsaeSha256 => &signature::RSA_PSS_SHA256,
        Scheme::RsaPssRsaeSha384 => &signature::RSA_PSS_SHA384,
        Scheme::RsaPssRsaeSha512 => &signature::RSA_PSS_SHA512,
        _ => return None,
    })
}
