//! Keys on their way to the other issuers of the cluster.
//!
//! Flow: `serve` gets a key from [`export`], and sends it to another authority, whose issuer calls [`import`].
//! Invariant: the processes in between cannot read or forge it. It is encrypted under the key of the CA that issues,
//! which only issuers have. A system secret key stays sealed inside. An import never brings back one that was
//! destroyed. Layout: `docs/formats.md#replicated-keys`.

use cinnabar_abe::seal::SEALED_FILE_BYTES_MAX;
use cinnabar_authority_api::Generation;
use cinnabar_key_storage::calls::{CALL_BYTES_MAX, Exported, NextCa, Secret as Bytes};
use cinnabar_key_storage::directory::of_key_storage;
use cinnabar_key_storage::encrypted::{unwrap, wrap};
use cinnabar_runtime::pki::CertificateAuthority;
use cinnabar_runtime::{Rng, codec, file};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::key_storage::{KeyStorage, KeyStorageError, Secret};
use crate::problem::{Code, Problem, internal};

const PURPOSE: &str = "cinnabar issuer replicated key v1";
const FORMAT: u8 = 1;

/// A key that was decrypted.
#[derive(Serialize, Deserialize)]
pub enum Key {
    /// A generation, with its public key and the file of its secret key.
    Generation(Generation, Vec<u8>, Vec<u8>),
    /// The next CA, with its private key (PEM).
    NextCa(NextCa, Bytes),
}

impl Key {
    /// Decrypts the result of another issuer's [`export`].
    ///
    /// # Errors
    /// `conflict`.
    pub fn open(ca: &CertificateAuthority, wrapped: &[u8]) -> Result<Self, Problem> {
        let plain = unwrap(PURPOSE, ca.key_pem().as_bytes(), wrapped);
        let key = plain.and_then(|plain| codec::decode::<Self, CALL_BYTES_MAX>("key", FORMAT, plain.expose()).ok());
        key.ok_or_else(|| {
            Problem::new(Code::Conflict, "The key is not from an issuer with this issuer's CA.").hint(
                "While the CA is replaced, try again. Otherwise empty the outdated authority's host, and `apply`.",
            )
        })
    }

    /// Its name.
    pub fn name(&self) -> Exported {
        match self {
            Self::Generation(generation, ..) => Exported::Generation(*generation),
            Self::NextCa(..) => Exported::NextCa,
        }
    }
}

/// Encrypts a key for the issuers that have the same CA. Blocks.
///
/// # Errors
/// `sealed` if the key is not here; `internal`.
pub fn export(
    keys: &KeyStorage,
    ca: &CertificateAuthority,
    which: Exported,
    rng: &dyn Rng,
) -> Result<Vec<u8>, Problem> {
    let read = || match which {
        Exported::Generation(generation) => {
            let (public, path) =
                (keys.unsigned_system_public(generation)?, keys.files.path(Secret::System(generation)));
            let sealed = file::read_bounded(&path, SEALED_FILE_BYTES_MAX);
            let sealed = sealed.map_err(|source| KeyStorageError::File { path, source })?;
            Ok(Key::Generation(generation, public.to_bytes(), sealed))
        }
        Exported::NextCa => keys.export_next_ca().map(|(next, key)| Key::NextCa(next, Bytes(key))),
    };
    let key = read().map_err(|error: KeyStorageError| of_key_storage(&error))?;
    let mut plain = Zeroizing::new(Vec::with_capacity(CALL_BYTES_MAX));
    plain.push(FORMAT);
    codec::encode_into(&mut plain, &key);
    wrap(PURPOSE, ca.key_pem().as_bytes(), &plain, rng).map_err(|error| internal("a key was not encrypted", &error))
}

/// Stores a key of another issuer. Blocks.
///
/// # Errors
/// `conflict`, `internal`.
pub fn import(keys: &KeyStorage, key: &Key, rng: &dyn Rng) -> Result<(), Problem> {
    let stored = match key {
        Key::Generation(generation, public, sealed) => keys.import_generation(*generation, public, sealed),
        Key::NextCa(next, Bytes(secret)) => keys.store_next_ca(next, secret, rng).map(|()| true),
    };
    match stored.map_err(|error| of_key_storage(&error))? {
        true => Ok(()),
        false => {
            let detail = format!("This issuer has destroyed {}, or has another key with this number.", key.name());
            Err(Problem::new(Code::Conflict, detail))
        }
    }
}
