//! Keys on a PKCS #11 token, such as a hardware security module.
//!
//! Flow: each public key of the token with a private key of the same `CKA_ID` is a key pair. A signature takes an idle
//! session, or opens one.
//! Invariant: the token pads RSA itself, and gets only a digest or a DigestInfo that was built here.
//! Source: PKCS #11 version 2.40, mechanisms; RFC 8017 section 9.2 (DigestInfo); RFC 3279 section 2.2.3 (ECDSA).

use std::path::Path;
use std::sync::Arc;

use cinnabar_edge_api::{Hash, Input, Scheme};
use cinnabar_keyless::{KeyKind, Ski};
use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use cryptoki::error::Error;
use cryptoki::mechanism::rsa::{PkcsMgfType, PkcsPssParams};
use cryptoki::mechanism::{Mechanism, MechanismType};
use cryptoki::object::{Attribute, AttributeType, ObjectClass, ObjectHandle};
use cryptoki::session::{Session, UserType};
use cryptoki::slot::Slot;
use cryptoki::types::AuthPin;
use parking_lot::Mutex;

/// The object identifiers of the curves, in DER.
const P256: &[u8] = &[6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
const P384: &[u8] = &[6, 5, 0x2b, 0x81, 4, 0, 0x22];
/// The object identifier of the SHA-2 hashes, without its last number.
const SHA2: &[u8] = &[0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2];

const INTEGER: u8 = 2;
const OCTET_STRING: u8 = 4;
const NULL: u8 = 5;
const OBJECT_IDENTIFIER: u8 = 6;
const SEQUENCE: u8 = 0x30;

struct Token {
    library: Pkcs11,
    slot: Slot,
    /// Idle sessions: at most one for each thread that signs.
    idle: Mutex<Vec<Session>>,
    /// The login ends with the last session, so this one stays open.
    _login: Mutex<Session>,
}

/// A private key on a token.
pub struct TokenKey {
    token: Arc<Token>,
    handle: ObjectHandle,
}

/// Logs in, and returns the token's key pairs: at least one.
pub fn open(module: &Path, label: &str, pin: &str) -> Result<Vec<(Ski, KeyKind, TokenKey)>, String> {
    let failed = |step: &'static str| move |error: Error| format!("cannot {step}: {error}");
    let library = Pkcs11::new(module).map_err(failed("load it"))?;
    library.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK)).map_err(failed("initialise it"))?;
    let mut slots = library.get_slots_with_token().map_err(failed("list its tokens"))?.into_iter();
    let slot = slots.find(|slot| library.get_token_info(*slot).is_ok_and(|info| info.label() == label));
    let slot = slot.ok_or_else(|| format!("no token has the label `{label}`"))?;
    let session = library.open_ro_session(slot).map_err(failed("open a session"))?;
    session.login(UserType::User, Some(&AuthPin::from(pin))).map_err(failed("log in"))?;
    let pairs = key_pairs(&session).map_err(failed("list the keys"))?;
    if pairs.is_empty() {
        return Err(format!("token `{label}` has no RSA, P-256 or P-384 key pair whose halves share an id"));
    }
    let token = Arc::new(Token { library, slot, idle: Mutex::default(), _login: Mutex::new(session) });
    Ok(pairs.into_iter().map(|(ski, kind, handle)| (ski, kind, TokenKey { token: token.clone(), handle })).collect())
}

fn key_pairs(session: &Session) -> Result<Vec<(Ski, KeyKind, ObjectHandle)>, Error> {
    use AttributeType::{EcParams, EcPoint, Id, Modulus, PublicExponent};
    let mut pairs = Vec::new();
    for public in session.find_objects(&[Attribute::Class(ObjectClass::PUBLIC_KEY)])? {
        let attributes = session.get_attributes(public, &[Id, Modulus, PublicExponent, EcParams, EcPoint])?;
        let [id @ Attribute::Id(_), numbers @ ..] = &attributes[..] else { continue };
        let template = [Attribute::Class(ObjectClass::PRIVATE_KEY), Attribute::Sign(true), id.clone()];
        if let (Some((ski, kind)), [private]) = (identify(numbers), &session.find_objects(&template)?[..]) {
            pairs.push((ski, kind, *private));
        }
    }
    Ok(pairs)
}

fn identify(numbers: &[Attribute]) -> Option<(Ski, KeyKind)> {
    match numbers {
        [Attribute::Modulus(modulus), Attribute::PublicExponent(exponent)] => {
            Some((Ski::of_public_key(&integers(modulus, exponent)), KeyKind::Rsa))
        }
        [Attribute::EcParams(curve), Attribute::EcPoint(point)] => {
            let (kind, bytes) = match &curve[..] {
                P256 => (KeyKind::P256, 65),
                P384 => (KeyKind::P384, 97),
                _ => return None,
            };
            // Most tokens put the point into an OCTET STRING.
            Some((Ski::of_public_key(&point[point.len().checked_sub(bytes)?..]), kind))
        }
        _ => None,
    }
}

impl TokenKey {
    /// Signs a digest; none if the token fails. Blocks.
    pub fn sign(&self, scheme: Scheme, input: &Input) -> Option<Vec<u8>> {
        let Input::Digest(digest) = input else { return None };
        let (number, hash_alg, mgf) = match scheme.hash() {
            Hash::Sha256 => (1, MechanismType::SHA256, PkcsMgfType::MGF1_SHA256),
            Hash::Sha384 => (2, MechanismType::SHA384, PkcsMgfType::MGF1_SHA384),
            Hash::Sha512 => (3, MechanismType::SHA512, PkcsMgfType::MGF1_SHA512),
            Hash::None => return None,
        };
        match scheme {
            Scheme::RsaPkcs1Sha256 | Scheme::RsaPkcs1Sha384 | Scheme::RsaPkcs1Sha512 => {
                let hash = [der(OBJECT_IDENTIFIER, &[SHA2, &[number]].concat()), der(NULL, &[])].concat();
                let info = [der(SEQUENCE, &hash), der(OCTET_STRING, digest)].concat();
                self.call(&Mechanism::RsaPkcs, &der(SEQUENCE, &info))
            }
            Scheme::RsaPssRsaeSha256 | Scheme::RsaPssRsaeSha384 | Scheme::RsaPssRsaeSha512 => {
                let s_len = digest.len().try_into().ok()?;
                self.call(&Mechanism::RsaPkcsPss(PkcsPssParams { hash_alg, mgf, s_len }), digest)
            }
            Scheme::EcdsaSecp256r1Sha256 | Scheme::EcdsaSecp384r1Sha384 | Scheme::EcdsaSecp521r1Sha512 => {
                let both = self.call(&Mechanism::Ecdsa, digest)?;
                let (r, s) = both.split_at(both.len() / 2);
                Some(integers(r, s))
            }
            Scheme::Ed25519 => None,
        }
    }

    fn call(&self, mechanism: &Mechanism<'_>, data: &[u8]) -> Option<Vec<u8>> {
        let Token { library, slot, idle, .. } = &*self.token;
        let found = idle.lock().pop();
        let signed = found.map_or_else(|| library.open_ro_session(*slot), Ok).and_then(|session| {
            // A session that has failed is closed.
            let signature = session.sign(mechanism, self.handle, data)?;
            idle.lock().push(session);
            Ok(signature)
        });
        signed.inspect_err(|error| tracing::error!(%error, "the token did not sign")).ok()
    }
}

/// A SEQUENCE of two unsigned numbers, which are given big endian.
fn integers(first: &[u8], second: &[u8]) -> Vec<u8> {
    let integer = |bytes: &[u8]| {
        let digits = &bytes[bytes.iter().take_while(|byte| **byte == 0).count()..];
        let sign: &[u8] = if digits.first().is_none_or(|first| *first >= 0x80) { &[0] } else { &[] };
        der(INTEGER, &[sign, digits].concat())
    };
    der(SEQUENCE, &[integer(first), integer(second)].concat())
}

/// A value in DER, with less than 64 KiB of content.
fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let [.., high, low] = content.len().to_be_bytes();
    let start: &[u8] = match content.len() {
        0..0x80 => &[tag, low],
        0x80..0x100 => &[tag, 0x81, low],
        _ => &[tag, 0x82, high, low],
    };
    [start, content].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_their_shortest_positive_form() {
        assert_eq!(integers(&[0, 0, 0x7f], &[0x80]), [0x30, 7, 2, 1, 0x7f, 2, 2, 0, 0x80]);
        assert_eq!(integers(&[0], &[0, 0xff])[2..], [2, 1, 0, 2, 2, 0, 0xff]);
        assert_eq!(der(OCTET_STRING, &[0; 0x80])[..3], [4, 0x81, 0x80]);
    }
}
