//! The keys of the key server, by SKI: from the files of a directory, or on a PKCS #11 token.
//!
//! Invariant: a file that cannot be used stops the start, so that no key is missing unnoticed.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;

use bytes::Bytes;
use cinnabar_keyless::{ErrorCode, KeyKind, Operation, SigningKey, Ski};
use cinnabar_runtime::pki::PEM_BYTES_MAX;
use cinnabar_runtime::process::config;
use cinnabar_runtime::{ProcessError, file};

use crate::limits::PIN_BYTES_MAX;
use crate::pkcs11::{self, TokenKey};

enum Key {
    Memory(SigningKey),
    Token(TokenKey),
}

/// The keys of a key server; at least one.
#[derive(derive_more::Debug)]
#[debug("Keys({})", self.0.len())]
pub struct Keys(BTreeMap<Ski, (KeyKind, Key)>);

impl Keys {
    /// Reads every file `*.key` of a directory: PEM without a passphrase, which only its owner may read.
    ///
    /// # Errors
    /// The file that is not usable, and the reason.
    pub fn of_directory(directory: &Path) -> Result<Self, ProcessError> {
        let mut keys = BTreeMap::new();
        for entry in std::fs::read_dir(directory).map_err(|error| unusable(directory, error))? {
            let path = entry.map_err(|error| unusable(directory, error))?.path();
            if path.extension().is_some_and(|ending| ending == "key") {
                let pem = file::read_private(&path, PEM_BYTES_MAX).map_err(|error| unusable(&path, error))?;
                let key = SigningKey::from_pem(&pem).map_err(|error| unusable(&path, error))?;
                keys.insert(Ski::of_public_key(key.public_key()), (key.kind(), Key::Memory(key)));
            }
        }
        if keys.is_empty() { Err(unusable(directory, "has no file *.key")) } else { Ok(Self(keys)) }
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
    pub fn sign(&self, ski: Ski, operation: &Operation) -> Result<Bytes, ErrorCode> {
        let (kind, key) = self.0.get(&ski).ok_or(ErrorCode::KeyNotFound)?;
        let (scheme, input) = operation.for_key(*kind)?;
        let signature = match key {
            Key::Memory(key) => key.sign(scheme, &input).ok(),
            Key::Token(key) => key.sign(scheme, &input),
        };
        signature.map(Bytes::from).ok_or(ErrorCode::Crypto)
    }
}

/// The error for a file that cannot be used.
pub fn unusable(path: &Path, problem: impl Display) -> ProcessError {
    config(format!("{}: {problem}", path.display()))
}
