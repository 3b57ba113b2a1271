//! A key that the edge node signs with: its public half, its name there, and its schemes.
//!
//! Source: docs/formats.md (stub), RFC 5280 section 4.1, RFC 5480, RFC 8410, RFC 8446 section 4.2.3.

use std::path::Path;
use std::sync::Arc;

use der::asn1::{AnyRef, BitStringRef, UintRef, Utf8StringRef};
use der::{Decode, Reader, SliceReader, Tag, Tagged};
use sha2::{Digest, Sha256};

use crate::call::Call;
use crate::error::{Reason, Result};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::pool::Pool;
use crate::protocol::{Certificate, Request};
use crate::uri::{Kind, SCHEME, Uri};

// Each AlgorithmIdentifier has only one encoding.
const P256: &[u8] = b"\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
const P384: &[u8] = b"\x30\x10\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x22";
const RSA: &[u8] = b"\x30\x0d\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01\x05\x00";
const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";

/// A public key. Points are uncompressed; numbers are big-endian, without leading zeros.
#[derive(Debug, PartialEq, Eq)]
pub enum Public {
    P256(Vec<u8>),
    P384(Vec<u8>),
    Rsa { modulus: Vec<u8>, exponent: Vec<u8> },
    Ed25519(Vec<u8>),
}

/// A hash function of a signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

/// A certificate's key at an edge node.
pub struct Key {
    pub public: Public,
    /// Does the server wait on the call's own socket (docs/formats.md, "Key stub")?
    pub lends_socket: bool,
    spki_sha256: [u8; 32],
    zone: String,
    certificate: String,
    socket: Arc<Path>,
    pool: Arc<Pool>,
}

impl Key {
    /// A key from `cinnabar:ZONE/CERTIFICATE_ID` and a SubjectPublicKeyInfo. The edge node is not asked.
    pub fn from_uri(pool: &Arc<Pool>, text: &str, spki: &[u8]) -> Result<Self> {
        let uri = Uri::parse(text)?;
        let socket = pool.socket(&uri);
        let id = uri.certificate.ok_or_else(|| Reason::Key.because(format!("{text}: write ZONE/CERTIFICATE_ID")))?;
        Self::new(pool, socket, uri.name, id, spki)
    }

    /// The key of a stub. `None` if these bytes are something else, such as a real private key.
    pub fn from_stub(pool: &Arc<Pool>, der: &[u8]) -> Option<Result<Self>> {
        let [b"\x02\x01\x00", algorithm, private] = elements(der)?[..] else { return None };
        let private = AnyRef::from_der(private).ok().filter(|any| any.tag() == Tag::OctetString)?;
        let [uri, spki] = elements(private.value())?[..] else { return None };
        let uri = Utf8StringRef::from_der(uri).ok().filter(|uri| uri.as_str().starts_with(SCHEME))?;
        if elements(spki).is_none_or(|spki| spki.first() != Some(&algorithm)) {
            return Some(
                Err(Reason::Key.because(format!("{uri}: the public key has another algorithm than the stub"))),
            );
        }
        Some(Self::from_uri(pool, uri.as_str(), spki))
    }

    /// The key of a certificate that the edge node at `socket` has returned.
    pub fn from_certificate(pool: &Arc<Pool>, socket: Arc<Path>, certificate: &Certificate) -> Result<Self> {
        let spki = certificate.chain.first().and_then(|leaf| {
            let signed = elements(elements(leaf)?.first()?)?;
            // The version, with the tag [0], is optional.
            signed.get(5 + usize::from(signed.first()?.starts_with(&[0xa0]))).copied()
        });
        Self::new(pool, socket, certificate.zone.clone(), certificate.id.clone(), spki.unwrap_or_default())
    }

    fn new(pool: &Arc<Pool>, socket: Arc<Path>, zone: String, certificate: String, spki: &[u8]) -> Result<Self> {
        pool.timeout()?;
        let public = Public::parse(spki).ok_or_else(|| {
            Reason::Key.because(format!("{zone}/{certificate}: the public key is not P-256, P-384, RSA or Ed25519"))
        })?;
        let spki_sha256 = Sha256::digest(spki).into();
        Ok(Self { public, lends_socket: false, spki_sha256, zone, certificate, socket, pool: pool.clone() })
    }

    /// The request for a signature of the unhashed `message`.
    pub fn sign(&self, scheme: u16, message: &[u8]) -> Result<Call> {
        if message.len() > MESSAGE_BYTES_MAX {
            return Err(Reason::Scheme.because("the message is too long for a TLS handshake"));
        }
        let request = Request::Sign {
            zone: self.zone.clone(),
            certificate: self.certificate.clone(),
            spki_sha256: self.spki_sha256,
            scheme,
            message: message.into(),
        };
        Ok(Call::new(self.pool.clone(), self.socket.clone(), request))
    }
}

impl Public {
    fn parse(spki: &[u8]) -> Option<Self> {
        let [algorithm, bits] = elements(spki)?[..] else { return None };
        let bytes = BitStringRef::from_der(bits).ok()?.as_bytes()?;
        match (algorithm, bytes.len()) {
            (P256, 65) => Some(Self::P256(bytes.into())),
            (P384, 97) => Some(Self::P384(bytes.into())),
            (ED25519, 32) => Some(Self::Ed25519(bytes.into())),
            (RSA, _) => {
                let [modulus, exponent] = elements(bytes)?[..] else { return None };
                let number = |der| UintRef::from_der(der).ok().map(|number| number.as_bytes().to_vec());
                Some(Self::Rsa { modulus: number(modulus)?, exponent: number(exponent)? })
            }
            _ => None,
        }
    }

    pub fn kind(&self) -> Kind {
        match self {
            Self::P256(_) | Self::P384(_) => Kind::Ecdsa,
            Self::Rsa { .. } => Kind::Rsa,
            Self::Ed25519(_) => Kind::Ed25519,
        }
    }

    pub fn bits(&self) -> usize {
        match self {
            Self::P256(_) | Self::Ed25519(_) => 256,
            Self::P384(_) => 384,
            Self::Rsa { modulus, .. } => modulus.len() * 8 - modulus.first().map_or(0, |b| b.leading_zeros() as usize),
        }
    }

    /// The strength that OpenSSL's security levels compare. Source: NIST SP 800-57 part 1, table 2.
    pub fn security_bits(&self) -> usize {
        match (self.kind(), self.bits()) {
            (Kind::Rsa, ..2048) => 0,
            (Kind::Rsa, ..3072) => 112,
            (Kind::Rsa, ..7680) => 128,
            (Kind::Rsa, _) => 192,
            (_, bits) => bits / 2,
        }
    }

    pub fn signature_bytes_max(&self) -> usize {
        match self {
            Self::P256(_) => 72,
            Self::P384(_) => 104,
            Self::Rsa { modulus, .. } => modulus.len(),
            Self::Ed25519(_) => 64,
        }
    }

    /// The TLS SignatureScheme. `None` if the edge node does not sign in this way.
    pub fn scheme(&self, hash: Option<Hash>, is_pss: bool) -> Option<u16> {
        match (self, hash, is_pss) {
            // In TLS 1.2, these numbers name no curve. In TLS 1.3, libssl chooses the hash of the curve.
            (Self::P256(_) | Self::P384(_), Some(hash), false) => Some(0x0403 + 0x0100 * hash as u16),
            (Self::Rsa { .. }, Some(hash), false) => Some(0x0401 + 0x0100 * hash as u16),
            (Self::Rsa { .. }, Some(hash), true) => Some(0x0804 + hash as u16),
            (Self::Ed25519(_), None, false) => Some(0x0807),
            _ => None,
        }
    }
}

impl Hash {
    /// The function with one of OpenSSL's names.
    pub fn named(name: &str) -> Option<Self> {
        match name.to_ascii_uppercase().as_str() {
            "SHA256" | "SHA-256" | "SHA2-256" => Some(Self::Sha256),
            "SHA384" | "SHA-384" | "SHA2-384" => Some(Self::Sha384),
            "SHA512" | "SHA-512" | "SHA2-512" => Some(Self::Sha512),
            _ => None,
        }
    }
}

/// The elements of a SEQUENCE, each with its tag and length. `None` if bytes are left over.
fn elements(der: &[u8]) -> Option<Vec<&[u8]>> {
    let sequence = AnyRef::from_der(der).ok().filter(|any| any.tag() == Tag::Sequence)?;
    let mut reader = SliceReader::new(sequence.value()).ok()?;
    let mut found = Vec::new();
    while !reader.is_finished() {
        found.push(reader.tlv_bytes().ok()?);
    }
    Some(found)
}
