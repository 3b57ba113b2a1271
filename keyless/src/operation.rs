//! Opcodes, and their relation to the signature schemes of TLS.
//!
//! Invariant: an [`Operation`] is a signature with SHA-256, SHA-384, SHA-512 or Ed25519, and its payload has the right
//! length. Every other opcode is an error before any key is looked up.

use aws_lc_rs::digest::{SHA256, SHA384, SHA512, digest};
use bytes::Bytes;
use cinnabar_edge_api::{Hash, Input, Scheme};

use super::message::ErrorCode;

/// The opcodes that this system sends or accepts.
#[allow(missing_docs, reason = "the names are those of the algorithms")]
pub mod opcode {
    pub const RSA_PKCS1_SHA256: u8 = 0x05;
    pub const RSA_PKCS1_SHA384: u8 = 0x06;
    pub const RSA_PKCS1_SHA512: u8 = 0x07;
    pub const ECDSA_SHA256: u8 = 0x15;
    pub const ECDSA_SHA384: u8 = 0x16;
    pub const ECDSA_SHA512: u8 = 0x17;
    pub const ED25519: u8 = 0x18;
    pub const RSA_PSS_SHA256: u8 = 0x35;
    pub const RSA_PSS_SHA384: u8 = 0x36;
    pub const RSA_PSS_SHA512: u8 = 0x37;
    pub const SUCCESS: u8 = 0xf0;
    pub const PING: u8 = 0xf1;
    pub const PONG: u8 = 0xf2;
    pub const ERROR: u8 = 0xff;
}

/// The kind of a key. An ECDSA opcode names no curve, so the scheme depends on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of the algorithms")]
pub enum KeyKind {
    Rsa,
    P256,
    P384,
    Ed25519,
}

/// A request for a signature: a permitted opcode, and a payload that fits it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    opcode: u8,
    payload: Bytes,
}

impl Operation {
    /// Checks the opcode and the payload of a request.
    ///
    /// # Errors
    /// [`ErrorCode::UnexpectedOpcode`] for the opcode of a reply, [`ErrorCode::BadOpcode`] for one that is unknown or
    /// not permitted, [`ErrorCode::Crypto`] for a digest of the wrong length.
    pub fn parse(opcode: u8, payload: Bytes) -> Result<Self, ErrorCode> {
        let digest_bytes = match opcode {
            opcode::SUCCESS | opcode::PONG | opcode::ERROR => return Err(ErrorCode::UnexpectedOpcode),
            _ => scheme_of(opcode).ok_or(ErrorCode::BadOpcode)?.hash().bytes(),
        };
        if digest_bytes.is_some_and(|bytes| bytes != payload.len()) {
            return Err(ErrorCode::Crypto);
        }
        Ok(Self { opcode, payload })
    }

    /// The operation that makes this signature. A message is hashed here, except for Ed25519.
    pub fn new(scheme: Scheme, input: &Input) -> Self {
        let hashed = |algorithm, message: &Bytes| Bytes::copy_from_slice(digest(algorithm, message).as_ref());
        let payload = match (input, scheme.hash()) {
            (Input::Digest(bytes), _) | (Input::Message(bytes), Hash::None) => bytes.clone(),
            (Input::Message(message), Hash::Sha256) => hashed(&SHA256, message),
            (Input::Message(message), Hash::Sha384) => hashed(&SHA384, message),
            (Input::Message(message), Hash::Sha512) => hashed(&SHA512, message),
        };
        Self { opcode: opcode_of(scheme), payload }
    }

    /// The opcode.
    pub fn opcode(&self) -> u8 {
        self.opcode
    }

    /// The digest; for Ed25519 the whole message.
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// The scheme and the input with which a key of this kind makes the signature.
    ///
    /// TLS 1.2 permits any hash on any curve. ECDSA reads the leftmost bytes of a digest as a number (FIPS 186-5
    /// section 6.4.1), so a digest is cut to the curve's length, or filled with zeros on the left.
    ///
    /// # Errors
    /// [`ErrorCode::Crypto`] if the key is of another kind.
    pub fn for_key(&self, kind: KeyKind) -> Result<(Scheme, Input), ErrorCode> {
        let fitted = |bytes: usize| {
            let kept = &self.payload[..self.payload.len().min(bytes)];
            Input::Digest([&vec![0; bytes - kept.len()], kept].concat().into())
        };
        match (kind, self.opcode) {
            (KeyKind::P256, opcode::ECDSA_SHA256..=opcode::ECDSA_SHA512) => {
                Ok((Scheme::EcdsaSecp256r1Sha256, fitted(32)))
            }
            (KeyKind::P384, opcode::ECDSA_SHA256..=opcode::ECDSA_SHA512) => {
                Ok((Scheme::EcdsaSecp384r1Sha384, fitted(48)))
            }
            (KeyKind::Ed25519, opcode::ED25519) => Ok((Scheme::Ed25519, Input::Message(self.payload.clone()))),
            (
                KeyKind::Rsa,
                opcode::RSA_PKCS1_SHA256..=opcode::RSA_PKCS1_SHA512 | opcode::RSA_PSS_SHA256..=opcode::RSA_PSS_SHA512,
            ) => Ok((scheme_of(self.opcode).ok_or(ErrorCode::Crypto)?, Input::Digest(self.payload.clone()))),
            _ => Err(ErrorCode::Crypto),
        }
    }
}

fn opcode_of(scheme: Scheme) -> u8 {
    match scheme {
        Scheme::RsaPkcs1Sha256 => opcode::RSA_PKCS1_SHA256,
        Scheme::RsaPkcs1Sha384 => opcode::RSA_PKCS1_SHA384,
        Scheme::RsaPkcs1Sha512 => opcode::RSA_PKCS1_SHA512,
        Scheme::EcdsaSecp256r1Sha256 => opcode::ECDSA_SHA256,
        Scheme::EcdsaSecp384r1Sha384 => opcode::ECDSA_SHA384,
        Scheme::EcdsaSecp521r1Sha512 => opcode::ECDSA_SHA512,
        Scheme::RsaPssRsaeSha256 => opcode::RSA_PSS_SHA256,
        Scheme::RsaPssRsaeSha384 => opcode::RSA_PSS_SHA384,
        Scheme::RsaPssRsaeSha512 => opcode::RSA_PSS_SHA512,
        Scheme::Ed25519 => opcode::ED25519,
    }
}

fn scheme_of(opcode: u8) -> Option<Scheme> {
    Scheme::ALL.into_iter().find(|scheme| opcode_of(*scheme) == opcode)
}
