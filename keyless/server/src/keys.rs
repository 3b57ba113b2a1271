//! The keys of `cinnabar keyserver`, by SKI: from the files of a folder, or on a PKCS #11 token.
//!
//! Invariant: a file that cannot be used stops the start, so that no key is missing unnoticed.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;

use aws_lc_rs::rsa;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P384_SHA384_ASN1_SIGNING, EcdsaKeyPair, Ed25519KeyPair,
};
use bytes::Bytes;
use cinnabar_edge_api::keyless::{ErrorCode, KeyKind, Operation, Ski};
use cinnabar_runtime::pki::PEM_BYTES_MAX;
use cinnabar_runtime::process::config;
use cinnabar_runtime::{ProcessError, file};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use zeroize::Zeroizing;

use super::pkcs11::{self, TokenKey};
use crate::limits::keyserver::PIN_BYTES_MAX;
use crate::signer::SigningKey;

enum Key {
    Memory(SigningKey),
    Token(TokenKey),
}

/// The keys of a key server; at least one.
#[derive(derive_more::Debug)]
#[debug("Keys({})", self.0.len())]
pub struct Keys(BTreeMap<Ski, (KeyKind, Key)>);

impl Keys {
    /// Reads every file `*.key` of a folder: PEM without a passphrase, which only its owner may read.
    ///
    /// # Errors
    /// The file that is not usable, and the reason.
    pub fn of_folder(folder: &Path) -> Result<Self, ProcessError> {
        let mut keys = BTreeMap::new();
        for entry in std::fs::read_dir(folder).map_err(|error| unusable(folder, error))? {
            let path = entry.map_err(|error| unusable(folder, error))?.path();
            if path.extension().is_some_and(|ending| ending == "key") {
                let found = parse(Zeroizing::new(read(&path)?).secret_der());
                let unsupported = || unusable(&path, "not RSA of 2048 to 8192 bits, P-256, P-384 or Ed25519");
                let (ski, kind, key) = found.ok_or_else(unsupported)?;
                keys.insert(ski, (kind, key));
            }
        }
        if keys.is_empty() { Err(unusable(folder, "has no file *.key")) } else { Ok(Self(keys)) }
    }

    /// Logs in at the token with this label, through the library `module`, and finds its key pairs.
    ///
    /// # Errors
    /// The step that failed, and the reason.
    pub fn of_token(module: &Path, label: &str, pin_file: &Path) -> Result<Self, ProcessError> {
        let pin = file::read_private(pin_file, PIN_BYTES_MAX).map_err(|error| unusable(pin_file, error))?;
        let pin = std::str::from_utf8(&pin).map_err(|_| unusable(pin_file, "not text"))?;
        let found = pkcs11::open(module, label, pin.trim_end_matches(['\r', '\n']));
        let found = found.map_err(|error| unusable(module, error))?;
        Ok(Self(found.into_iter().map(|(ski, kind, key)| (ski, (kind, Key::Token(key)))).collect()))
    }

    /// The identifier and the kind of each key.
    pub fn list(&self) -> impl Iterator<Item = (Ski, KeyKind)> {
        self.0.iter().map(|(ski, (kind, _))| (*ski, *kind))
    }

    /// Signs. Blocks.
    pub(super) fn sign(&self, ski: Ski, operation: &Operation) -> Result<Bytes, ErrorCode> {
        let (kind, key) = self.0.get(&ski).ok_or(ErrorCode::KeyNotFound)?;
        let (scheme, input) = operation.for_key(*kind)?;
        let signature = match key {
            Key::Memory(key) => key.sign(scheme, &input).ok(),
            Key::Token(key) => key.sign(scheme, &input),
        };
        signature.map(Bytes::from).ok_or(ErrorCode::Crypto)
    }
}

/// Parses PKCS #8, PKCS #1 or SEC 1.
fn parse(der: &[u8]) -> Option<(Ski, KeyKind, Key)> {
    let ecdsa = |algorithm| EcdsaKeyPair::from_private_key_der(algorithm, der).ok();
    let (kind, key) = if let Some(key) = ecdsa(&ECDSA_P256_SHA256_ASN1_SIGNING) {
        (KeyKind::P256, SigningKey::P256(key))
    } else if let Some(key) = ecdsa(&ECDSA_P384_SHA384_ASN1_SIGNING) {
        (KeyKind::P384, SigningKey::P384(key))
    } else if let Ok(key) = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der) {
        (KeyKind::Ed25519, SigningKey::Ed25519(key))
    } else {
        (KeyKind::Rsa, SigningKey::Rsa(rsa::KeyPair::from_pkcs8(der).or_else(|_| rsa::KeyPair::from_der(der)).ok()?))
    };
    Some((Ski::of_public_key(key.public_key()), kind, Key::Memory(key)))
}

/// Reads a PEM private key.
pub(super) fn read(path: &Path) -> Result<PrivateKeyDer<'static>, ProcessError> {
    let pem = file::read_private(path, PEM_BYTES_MAX).map_err(|error| unusable(path, error))?;
    PrivateKeyDer::from_pem_slice(&pem).map_err(|_| unusable(path, "no PEM private key without a passphrase"))
}

/// The error for a file that cannot be used.
pub(super) fn unusable(path: &Path, problem: impl Display) -> ProcessError {
    config(format!("{}: {problem}", path.display()))
}
