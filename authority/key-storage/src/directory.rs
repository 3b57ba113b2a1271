//! A process's directory of keys: the public files, the sealed files, and the record-signing key.
//!
//! Flow: [`KeyDirectory::open`] reads the public files; `serve` opens the record-signing key
//! ([`KeyDirectory::records`]). Only the crate `cinnabar-issuer` turns a sealed file into a system secret key or a CA.
//! Invariant: secrets are on disk only in sealed form. Each file is sealed for its own purpose ([`Secret`]), so that
//! none can replace another. The public files are signed with the record-signing key, since somebody could exchange
//! them: the signature is checked when that key is opened.
//!
//! Layout: `docs/formats.md#key-storage`.

pub mod files;
mod records;

use std::path::{Path, PathBuf};
use std::time::Duration;

use arc_swap::ArcSwap;
use cinnabar_abe::seal::{
    FileKey, OperatorSecretKey, PassphraseKey, Recipient, RecipientInfo, SealedFile, seal_and_keep,
};
use cinnabar_abe::signature::RecordVerifyingKey;
use cinnabar_abe::{PublicKey, SecretBytes};
use cinnabar_authority_api::Generation;
use cinnabar_authority_api::records::Mode;
use cinnabar_runtime::env::RngError;
use cinnabar_runtime::file::PUBLIC;
use cinnabar_runtime::pki::PkiError;
use cinnabar_runtime::random::generator;
use cinnabar_runtime::{ClusterId, Rng};
use parking_lot::Mutex;

use self::files::{CA_PEM, Directory, Public};
use crate::problem::{Code, Problem, internal};

/// Largest number of generations whose secret keys are in one directory: two in use, a few prepared or about to be
/// destroyed.
pub const GENERATIONS_MAX: usize = 16;
/// Default time for which an operator unseals the system secret keys.
pub const UNSEAL_USUAL: Duration = Duration::from_secs(15 * 60);
/// Longest time for which the system secret keys are unsealed at once: a working day, for a rotation of a large fleet.
pub const UNSEAL_MAX: Duration = Duration::from_secs(8 * 3600);
const _: () = assert!(UNSEAL_USUAL.as_secs() <= UNSEAL_MAX.as_secs());

/// Error while a secret is made, opened or used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyStorageError {
    /// A file or directory already exists where the directory should be made. Nothing was changed.
    #[error("{}: already exists", path.display())]
    AlreadyThere {
        /// The directory or file.
        path: PathBuf,
    },
    /// A file cannot be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The error.
        source: std::io::Error,
    },
    /// A file has unexpected content. A person must look.
    #[error("{}: {problem}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Description of the problem.
        problem: &'static str,
    },
    /// A sealed file does not open: the passphrase or key is another one, or the file was changed. The error does not
    /// tell these cases apart.
    #[error("{}: it does not open with this passphrase or key; `cinnabar-issuer recipients` shows what opens it", path.display())]
    Rejected {
        /// The file.
        path: PathBuf,
    },
    /// The system secret keys are sealed. An operator must unseal them.
    #[error("the system secret keys are sealed")]
    Sealed,
    /// Other generations are unsealed, but this one is not.
    #[error("the secret key of generation {0} is sealed")]
    GenerationSealed(Generation),
    /// This directory has no secret key of the generation.
    #[error("there is no secret key of generation {0} here")]
    NoGeneration(Generation),
    /// This directory does not have the CA that replaces the present one.
    #[error("the new CA is not here")]
    NoNextCa,
    /// The directory has [`GENERATIONS_MAX`] generations already: destroy one that is no longer used.
    #[error("there are {GENERATIONS_MAX} generations already")]
    TooManyGenerations,
    /// A new generation cannot be sealed to the recipients of the last one: that one's file has passphrases that nobody
    /// has entered since it was unsealed.
    #[error("{}: it is sealed to {wanted} passphrases, of which {known} are known here", path.display())]
    Passphrases {
        /// The file of the last generation.
        path: PathBuf,
        /// Passphrases among its recipients.
        wanted: usize,
        /// Those that operators have entered since the keys were unsealed.
        known: usize,
    },
    /// The time to unseal is shorter than a second or longer than [`UNSEAL_MAX`].
    #[error("cannot unseal for {} s, allowed are 1 to {} s", asked.as_secs(), UNSEAL_MAX.as_secs())]
    Window {
        /// The requested time.
        asked: Duration,
    },
    /// There is no tokio runtime, so no timer could remove the keys from memory. This is a bug of the caller.
    #[error("no runtime to seal again in")]
    NoRuntime,
    /// The CA that should be sealed belongs to another cluster.
    #[error("the CA belongs to cluster `{0}`")]
    OtherCluster(ClusterId),
    /// The arguments of sealing were refused, or the cryptography failed.
    #[error(transparent)]
    Crypto(#[from] cinnabar_abe::Error),
    /// The cluster's CA could not be made.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The operating system gave no random bytes. Stop.
    #[error(transparent)]
    Rng(#[from] RngError),
}

/// One of the authority's secrets.
/// `Display` writes the purpose for which the secret is sealed; unique for each secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, derive_more::Display)]
pub enum Secret {
    /// The private key of the cluster's CA.
    #[display("cluster CA key")]
    Ca,
    /// The key that signs records.
    #[display("record signing key")]
    Records,
    /// The system secret key of a generation.
    #[display("system secret key {_0}")]
    System(Generation),
}

/// Passphrase or key that opens a sealed file.
#[derive(Debug, Clone, Copy)]
pub enum Opener<'a> {
    /// A passphrase.
    Passphrase(&'a SecretBytes),
    /// An operator's key.
    Operator(&'a OperatorSecretKey),
}

/// The directory with a process's sealed secrets. Methods that open a file with a passphrase need Argon2's time and
/// memory: call them where blocking is allowed.
#[derive(derive_more::Debug)]
#[debug("KeyDirectory {{ cluster: {:?}, .. }}", public.cluster)]
pub struct KeyDirectory {
    /// Its files.
    pub files: Directory,
    /// `public.json` as read at the start. Only its cluster and mode are used, which never change.
    public: Public,
    /// `public.json` with the newest record-signing key.
    current: ArcSwap<Public>,
    /// Key of the record-signing key's file, which seals the next one; none before the file was opened.
    records_file: Mutex<Option<FileKey>>,
}

impl KeyDirectory {
    /// Reads the public files of a directory. Every secret stays sealed, and the public files are not trusted yet.
    ///
    /// # Errors
    /// [`KeyStorageError::File`], [`KeyStorageError::Damaged`].
    pub fn open(path: &Path) -> Result<Self, KeyStorageError> {
        let files = Directory::at(path);
        let public = files.read_public()?;
        Ok(Self { files, current: ArcSwap::from_pointee(public.clone()), public, records_file: Mutex::default() })
    }

    /// The cluster's name.
    pub fn cluster(&self) -> &ClusterId {
        &self.public.cluster
    }

    /// Mode of the system.
    pub fn mode(&self) -> Mode {
        self.public.mode
    }

    /// The key that verifies this authority's records.
    pub fn record_verifying_key(&self) -> RecordVerifyingKey {
        self.current.load().record_key
    }

    /// The CA's certificate, PEM.
    ///
    /// # Errors
    /// [`KeyStorageError::File`], [`KeyStorageError::Damaged`].
    pub fn ca_certificate_pem(&self) -> Result<String, KeyStorageError> {
        self.files.read_pem(CA_PEM)
    }

    /// Stores the certificate (PEM) of the CA that issues, in the directory of a process that does not have its key.
    ///
    /// # Errors
    /// [`KeyStorageError::File`].
    pub fn keep_ca_certificate(&self, pem: &str) -> Result<(), KeyStorageError> {
        if self.ca_certificate_pem()? == pem {
            return Ok(());
        }
        self.files.replace(CA_PEM, pem.as_bytes(), PUBLIC)
    }

    /// The system public key of a generation, if a record-signing key of this authority has signed it.
    ///
    /// # Errors
    /// [`KeyStorageError::NoGeneration`], [`KeyStorageError::File`], [`KeyStorageError::Damaged`].
    pub fn system_public(&self, generation: Generation) -> Result<PublicKey, KeyStorageError> {
        self.files.read_system_public(generation, &self.current.load())
    }

    /// The generations whose secret keys are in this directory, ascending.
    ///
    /// # Errors
    /// [`KeyStorageError::File`], [`KeyStorageError::TooManyGenerations`].
    pub fn generations(&self) -> Result<Vec<Generation>, KeyStorageError> {
        self.files.generations()
    }

    /// Is a secret in this directory?
    pub fn has(&self, secret: Secret) -> bool {
        self.files.path(secret).exists()
    }

    /// Recipients of a secret, for people to read.
    ///
    /// # Errors
    /// [`KeyStorageError::NoGeneration`], [`KeyStorageError::File`], [`KeyStorageError::Damaged`].
    pub fn recipients(&self, secret: Secret) -> Result<Vec<RecipientInfo>, KeyStorageError> {
        Ok(self.files.read_sealed(secret, &self.public.cluster)?.recipients().collect())
    }

    /// The system public key of a generation, also without a signature: the issuer creates key pairs but cannot sign.
    /// The caller must compare the key with the one in the records.
    ///
    /// # Errors
    /// As [`KeyDirectory::system_public`].
    pub fn unsigned_system_public(&self, generation: Generation) -> Result<PublicKey, KeyStorageError> {
        self.files.read_public_key(generation, &self.current.load()).map(|(key, _)| key)
    }

    /// Opens a secret and seals it to other recipients, in memory. Returns the secret, the new file and its key.
    ///
    /// # Errors
    /// Errors of opening and sealing.
    pub fn seal_again(
        &self,
        secret: Secret,
        opener: Opener<'_>,
        recipients: &[Recipient<'_>],
        rng: &dyn Rng,
    ) -> Result<(SecretBytes, Vec<u8>, FileKey), KeyStorageError> {
        let (file, file_key, _) = self.unlock_file(secret, opener)?;
        let bytes = file_key.open(&file).map_err(|error| self.refused(secret, error))?;
        let (purpose, cluster) = (secret.to_string(), self.cluster().as_str().as_bytes());
        let (sealed, file_key) = seal_and_keep(&mut generator(rng)?, &purpose, cluster, &bytes, recipients)?;
        Ok((bytes, sealed, file_key))
    }

    /// Reads a sealed file; returns it with its key, and the passphrase's key if a passphrase opened it.
    ///
    /// # Errors
    /// [`KeyStorageError::Rejected`], [`KeyStorageError::NoGeneration`], [`KeyStorageError::File`],
    /// [`KeyStorageError::Damaged`].
    pub fn unlock_file(
        &self,
        secret: Secret,
        opener: Opener<'_>,
    ) -> Result<(SealedFile, FileKey, Option<PassphraseKey>), KeyStorageError> {
        let cluster = &self.public.cluster;
        let file = self.files.read_sealed(secret, cluster)?;
        let (purpose, cluster) = (secret.to_string(), cluster.as_str().as_bytes());
        match opener {
            Opener::Passphrase(passphrase) => {
                let key = file.passphrase_key(&purpose, cluster, passphrase);
                let key = key.map_err(|error| self.refused(secret, error))?;
                let file_key = self.unlock_again(secret, &file, &key)?;
                Ok((file, file_key, Some(key)))
            }
            Opener::Operator(key) => {
                let file_key = file.unlock_with_key(&purpose, cluster, key);
                Ok((file, file_key.map_err(|error| self.refused(secret, error))?, None))
            }
        }
    }

    /// The key of a file, opened with the key of a passphrase that was entered before.
    ///
    /// # Errors
    /// [`KeyStorageError::Rejected`].
    pub fn unlock_again(
        &self,
        secret: Secret,
        file: &SealedFile,
        key: &PassphraseKey,
    ) -> Result<FileKey, KeyStorageError> {
        let cluster = self.public.cluster.as_str().as_bytes();
        let unlocked = file.unlock_with_passphrase_key(&secret.to_string(), cluster, key);
        unlocked.map_err(|error| self.refused(secret, error))
    }

    /// The error for a secret whose file did not open.
    pub fn refused(&self, secret: Secret, error: cinnabar_abe::Error) -> KeyStorageError {
        match error {
            cinnabar_abe::Error::Rejected => KeyStorageError::Rejected { path: self.files.path(secret) },
            other => KeyStorageError::Crypto(other),
        }
    }
}

/// Error for a system secret key that cannot be used, with advice for operators.
pub fn of_key_storage(error: &KeyStorageError) -> Problem {
    let sealed = |hint: String| Problem::new(Code::Sealed, format!("No key can be issued: {error}.")).hint(hint);
    match error {
        KeyStorageError::Sealed => {
            sealed("An operator runs `cinnabar-issuer unseal --dir DIR --for 15m`; then ask again.".to_owned())
        }
        KeyStorageError::GenerationSealed(generation) => sealed(format!(
            "An operator runs `cinnabar-issuer unseal --dir DIR --generation {generation} --for 15m`; then ask again."
        )),
        KeyStorageError::NoGeneration(generation) => sealed(format!(
            "An authority that has generation {generation} sends it within a minute, if its `peers` names this one. If \
             none runs, restore a backup that has it."
        )),
        KeyStorageError::Passphrases { wanted, known, .. } => {
            let detail = format!(
                "The next system secret key is sealed to the {wanted} passphrases of the last one, and {known} of them \
                 are known here."
            );
            let hint = "Run `cinnabar-issuer unseal --dir DIR` with each of them, one after the other; then ask again.";
            Problem::new(Code::Sealed, detail).hint(hint)
        }
        other => internal("a system secret key", other),
    }
}
