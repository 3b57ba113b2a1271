//! The only parser of customers' private keys: the authority, the command line, edge nodes and key servers use it.
//!
//! Flow: the envelope names the algorithm, so that an unsupported key is refused with its reason. Then aws-lc reads the
//! private numbers.
//! Invariant: a key is RSA within the limits below, ECDSA on P-256 or P-384, or Ed25519, in DER without trailing bytes.
//! No error repeats private bytes.

use aws_lc_rs::encoding::{AsBigEndian, AsDer, EcPrivateKeyBin, Pkcs8V1Der};
use aws_lc_rs::rsa;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P384_SHA384_ASN1_SIGNING, EcdsaKeyPair, EcdsaSigningAlgorithm,
    Ed25519KeyPair, KeyPair,
};
use pkcs8::der::asn1::AnyRef;
use pkcs8::der::{self, Decode, Reader, Tag, TagNumber, Tagged};
use pkcs8::{ObjectIdentifier, PrivateKeyInfoRef};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use zeroize::Zeroizing;

use super::{KeyError, SigningKey};
use crate::operation::KeyKind;

/// Smallest RSA key, in bits.
pub const RSA_BITS_MIN: usize = 2048;
/// Largest RSA key, in bits.
pub const RSA_BITS_MAX: usize = 8192;
/// Smallest public exponent of an RSA key (FIPS 186-5 section A.1.1).
pub const RSA_EXPONENT_MIN: u64 = 65_537;
/// Largest public exponent of an RSA key, in bits: the limit of the signing library.
pub const RSA_EXPONENT_BITS_MAX: usize = 33;

/// Format of a private key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyFormat {
    /// RFC 5958, any type of key.
    Pkcs8,
    /// RFC 8017, RSA.
    Pkcs1,
    /// RFC 5915, elliptic curves.
    Sec1,
}

/// Reason why a key is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The key cannot be read, for this reason.
    #[error("the private key cannot be read: {0}")]
    Malformed(&'static str),
    /// This type of key is not supported.
    #[error("the key is not supported: {0}")]
    Unsupported(String),
    /// An RSA key of this many bits is too short to be secure.
    #[error("an RSA key of {0} bits, and at least {RSA_BITS_MIN} are needed")]
    TooSmall(usize),
}

const DAMAGED: ParseError = ParseError::Malformed("its DER is damaged or its parts do not fit");

impl SigningKey {
    /// Parses a private key in DER.
    ///
    /// # Errors
    /// [`ParseError`].
    pub fn parse(format: KeyFormat, der: &[u8]) -> Result<Self, ParseError> {
        let (kind, contents) = match format {
            KeyFormat::Pkcs1 => (KeyKind::Rsa, der),
            KeyFormat::Sec1 => (sec1_curve(der)?, der),
            KeyFormat::Pkcs8 => {
                let info = PrivateKeyInfoRef::from_der(der).map_err(|_| DAMAGED)?;
                let curve = info.algorithm.parameters_oid().ok().map(|oid| oid.to_string());
                (kind_of_algorithm(&info.algorithm.oid.to_string(), curve.as_deref())?, info.private_key.as_bytes())
            }
        };
        let ecdsa = |algorithm| match format {
            KeyFormat::Pkcs8 => EcdsaKeyPair::from_pkcs8(algorithm, der),
            _ => EcdsaKeyPair::from_private_key_der(algorithm, der),
        };
        let key = match kind {
            KeyKind::Rsa => {
                // Checked before the library reads the key: it would refuse a size without naming the reason.
                let [_, modulus, exponent] = first_fields(contents)?;
                check_rsa(modulus.value(), exponent.value())?;
                rsa::KeyPair::from_der(contents).map(Self::Rsa)
            }
            KeyKind::P256 => ecdsa(&ECDSA_P256_SHA256_ASN1_SIGNING).map(Self::P256),
            KeyKind::P384 => ecdsa(&ECDSA_P384_SHA384_ASN1_SIGNING).map(Self::P384),
            KeyKind::Ed25519 => Ed25519KeyPair::from_pkcs8(der).map(Self::Ed25519),
        };
        key.map_err(|_| DAMAGED)
    }

    /// Parses the stored form: PKCS #8 in DER.
    ///
    /// # Errors
    /// [`ParseError`].
    pub fn from_pkcs8(der: &[u8]) -> Result<Self, ParseError> {
        Self::parse(KeyFormat::Pkcs8, der)
    }

    /// Parses the first private key of a PEM text. It must not be encrypted.
    ///
    /// # Errors
    /// [`ParseError`].
    pub fn from_pem(pem: &[u8]) -> Result<Self, ParseError> {
        let missing = |_| ParseError::Malformed("no PEM private key without a passphrase");
        let key = Zeroizing::new(PrivateKeyDer::from_pem_slice(pem).map_err(missing)?);
        let format = match *key {
            PrivateKeyDer::Pkcs1(_) => KeyFormat::Pkcs1,
            PrivateKeyDer::Sec1(_) => KeyFormat::Sec1,
            _ => KeyFormat::Pkcs8,
        };
        Self::parse(format, key.secret_der())
    }

    /// The stored form: PKCS #8 version 1 in DER. It is the same for every format in which the key was read.
    ///
    /// # Errors
    /// [`KeyError::Library`].
    pub fn to_pkcs8(&self) -> Result<Zeroizing<Vec<u8>>, KeyError> {
        // The library wipes its own buffers when they are dropped.
        let copy = |der: &[u8]| Zeroizing::new(der.to_vec());
        // Built again from its two halves: the library writes a key with or without its public half, as it was read.
        let ecdsa = |algorithm: &'static EcdsaSigningAlgorithm, pair: &EcdsaKeyPair| {
            let private: EcPrivateKeyBin<'_> = pair.private_key().as_be_bytes().ok()?;
            let public = pair.public_key().as_ref();
            let whole = EcdsaKeyPair::from_private_key_and_public_key(algorithm, private.as_ref(), public).ok()?;
            Some(copy(whole.to_pkcs8v1().ok()?.as_ref()))
        };
        let der = match self {
            Self::Rsa(pair) => pair.as_der().ok().map(|der: Pkcs8V1Der<'_>| copy(der.as_ref())),
            Self::P256(pair) => ecdsa(&ECDSA_P256_SHA256_ASN1_SIGNING, pair),
            Self::P384(pair) => ecdsa(&ECDSA_P384_SHA384_ASN1_SIGNING, pair),
            Self::Ed25519(pair) => pair.to_pkcs8v1().ok().map(|der| copy(der.as_ref())),
        };
        der.ok_or(KeyError::Library)
    }
}

/// The kind of a private or public key, from the dotted object identifiers of its algorithm and of its named curve.
///
/// # Errors
/// [`ParseError::Unsupported`].
pub fn kind_of_algorithm(algorithm: &str, curve: Option<&str>) -> Result<KeyKind, ParseError> {
    let unsupported = match (algorithm, curve) {
        ("1.2.840.113549.1.1.1", _) => return Ok(KeyKind::Rsa),
        ("1.3.101.112", _) => return Ok(KeyKind::Ed25519),
        ("1.2.840.10045.2.1", Some(curve)) => return kind_of_curve(curve),
        ("1.2.840.10045.2.1", None) => "a curve without a name",
        ("1.2.840.113549.1.1.10", _) => "RSA for PSS only",
        ("1.2.840.10040.4.1", _) => "DSA",
        ("1.3.101.113", _) => "Ed448",
        (number, _) => number,
    };
    Err(ParseError::Unsupported(unsupported.to_owned()))
}

fn kind_of_curve(curve: &str) -> Result<KeyKind, ParseError> {
    Err(ParseError::Unsupported(match curve {
        "1.2.840.10045.3.1.7" => return Ok(KeyKind::P256),
        "1.3.132.0.34" => return Ok(KeyKind::P384),
        "1.3.132.0.35" => "ECDSA on P-521".to_owned(),
        "1.3.132.0.10" => "ECDSA on secp256k1".to_owned(),
        number => format!("a key on the curve {number}"),
    }))
}

/// Checks an RSA key's modulus and public exponent, both big endian. Returns the key's size in bits.
///
/// # Errors
/// [`ParseError::TooSmall`], or [`ParseError::Unsupported`] for the other limits.
pub fn check_rsa(modulus: &[u8], exponent: &[u8]) -> Result<u16, ParseError> {
    let significant = |bytes: &[u8]| {
        let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
        (bytes.len() - zeros) * 8 - bytes.get(zeros).map_or(0, |byte| byte.leading_zeros() as usize)
    };
    let bits = significant(modulus);
    if bits < RSA_BITS_MIN {
        return Err(ParseError::TooSmall(bits));
    }
    if bits > RSA_BITS_MAX {
        return Err(ParseError::Unsupported(format!("RSA of {bits} bits, and at most {RSA_BITS_MAX} are supported")));
    }
    let value = exponent.iter().fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte));
    if significant(exponent) > RSA_EXPONENT_BITS_MAX || value < RSA_EXPONENT_MIN || value % 2 == 0 {
        let kind = format!("RSA with a public exponent that is even, below {RSA_EXPONENT_MIN} or very large");
        return Err(ParseError::Unsupported(kind));
    }
    Ok(u16::try_from(bits).expect("below the bound that was checked"))
}

/// The curve of an RFC 5915 key: `SEQUENCE { version, OCTET STRING, [0] curve, .. }`.
fn sec1_curve(der: &[u8]) -> Result<KeyKind, ParseError> {
    let [_, _, parameters] = first_fields(der)?;
    match (parameters.tag(), <ObjectIdentifier>::from_der(parameters.value())) {
        (Tag::ContextSpecific { number: TagNumber(0), .. }, Ok(curve)) => kind_of_curve(&curve.to_string()),
        _ => Err(ParseError::Malformed("it does not name its curve; send it as PKCS #8")),
    }
}

/// The first three fields of a sequence that fills all bytes.
fn first_fields(der: &[u8]) -> Result<[AnyRef<'_>; 3], ParseError> {
    let fields = AnyRef::from_der(der).and_then(|whole| {
        whole.sequence(|reader| {
            let fields = [AnyRef::decode(reader)?, AnyRef::decode(reader)?, AnyRef::decode(reader)?];
            reader.drain(reader.remaining_len())?;
            Ok::<_, der::Error>(fields)
        })
    });
    fields.map_err(|_| DAMAGED)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The authority's tests check the reasons of rejections with the same files.
    macro_rules! fixture {
        ($name:literal) => {
            include_bytes!(concat!("../../../authority/testdata/", $name)).as_slice()
        };
    }

    fn stored(pem: &[u8]) -> Vec<u8> {
        SigningKey::from_pem(pem).unwrap().to_pkcs8().unwrap().to_vec()
    }

    #[test]
    fn every_format_has_one_stored_form_that_reads_back() {
        assert_eq!(stored(fixture!("rsa2048.key")), stored(fixture!("rsa2048-pkcs8.key")));
        for (pem, kind) in [
            (fixture!("rsa2048.key"), KeyKind::Rsa),
            (fixture!("p256.key"), KeyKind::P256),
            (fixture!("p256-no-public.key"), KeyKind::P256),
            (fixture!("p384.key"), KeyKind::P384),
        ] {
            let key = SigningKey::from_pkcs8(&stored(pem)).unwrap();
            assert_eq!((key.kind(), key.to_pkcs8().unwrap().to_vec()), (kind, stored(pem)));
            assert_eq!(SigningKey::from_pkcs8(&[stored(pem), vec![0]].concat()).unwrap_err(), DAMAGED);
        }
    }

    #[test]
    fn weak_keys_are_refused_with_the_reason() {
        let refused = |pem| SigningKey::from_pem(pem).unwrap_err();
        assert_eq!(refused(fixture!("rsa2047.key")), ParseError::TooSmall(2047));
        assert!(refused(fixture!("rsa-exponent3.key")).to_string().contains("exponent"));
        assert!(refused(fixture!("secp256k1.key")).to_string().contains("secp256k1"));
    }

    proptest! {
        #[test]
        fn no_changed_byte_panics(at in 0..48_usize, byte: u8) {
            for pem in [fixture!("p256.key"), fixture!("p384.key")] {
                let mut der = stored(pem);
                der[at] = byte;
                for format in [KeyFormat::Pkcs8, KeyFormat::Pkcs1, KeyFormat::Sec1] {
                    drop(SigningKey::parse(format, &der));
                }
            }
        }
    }
}
