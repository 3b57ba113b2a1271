//! The file with the attribute keys: sealed to a key that is stored elsewhere or, in a demonstration, unencrypted.
//!
//! The key of this machine's certificate is sealed in the same way; [`TlsKey`] contains it decrypted.
//!
//! File `attribute-keys` in the data directory: a sealed file (docs/formats.md) of
//! `format (1) | (generation u32, key)*`. The sealing key has the text form of an operator key.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::num::NonZeroU32;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use cinnabar_abe::limits::SEALED_SECRET_BYTES_MAX;
use cinnabar_abe::seal::{OperatorSecretKey, Recipient, SealedFile, seal};
use cinnabar_abe::{AttributeKey, SecretBytes};
use cinnabar_authority_api::Generation;
use cinnabar_authority_api::client::MachineKey;
use cinnabar_runtime::{ClusterId, Rng, codec, file, random};
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, Mode, fchmod, memfd_create};

use super::IdentityError;
use crate::limits::{IDENTITY_FILE_BYTES_MAX, KEY_FILE_BYTES_MAX};

const FILE: &str = "attribute-keys";
const PURPOSE: &str = "attribute keys";
const FORMAT: u8 = 1;

/// Encryption of the file.
#[derive(Clone)]
pub enum Sealing {
    /// Sealed to this key.
    Key(Arc<OperatorSecretKey>),
    /// Not encrypted: for demonstrations only.
    Plain,
}

impl Sealing {
    /// Reads the sealing key, from a file that no other user may read.
    ///
    /// # Errors
    /// [`IdentityError`], with the name of the file.
    pub fn load(path: &Path) -> Result<Self, IdentityError> {
        let bytes = file::read_private(path, IDENTITY_FILE_BYTES_MAX);
        let bytes = bytes.map_err(|source| IdentityError::File { path: path.to_owned(), source })?;
        let text = SecretBytes::new(bytes.trim_ascii_end().to_vec());
        let key = OperatorSecretKey::from_text(&text);
        let key = key.map_err(|error| IdentityError::content(path, format!("no sealing key: {error}")))?;
        Ok(Self::Key(Arc::new(key)))
    }

    /// Creates a new file with a sealing key, and reads it. An existing file is only read.
    ///
    /// # Errors
    /// [`IdentityError`], with the name of the file.
    pub fn load_or_make(path: &Path, rng: &dyn Rng) -> Result<Self, IdentityError> {
        if !path.exists() {
            let mut random = random::generator(rng).map_err(|error| IdentityError::content(path, error))?;
            let key = OperatorSecretKey::generate(&mut random);
            let text = key.to_text();
            file::write_synced(path, text.expose(), file::PRIVATE, false)
                .map_err(|source| IdentityError::File { path: path.to_owned(), source })?;
        }
        Self::load(path)
    }

    /// Seals a secret for one purpose; without a sealing key it stays unencrypted.
    ///
    /// # Errors
    /// The problem.
    pub fn close(
        &self,
        purpose: &str,
        cluster: &ClusterId,
        secret: &SecretBytes,
        rng: &dyn Rng,
    ) -> Result<zeroize::Zeroizing<Vec<u8>>, String> {
        Ok(zeroize::Zeroizing::new(match self {
            Self::Plain => secret.expose().to_vec(),
            Self::Key(key) => {
                let to = [Recipient::Operator(key.public_key())];
                let mut random = random::generator(rng).map_err(|error| error.to_string())?;
                let sealed = seal(&mut random, purpose, cluster.as_str().as_bytes(), secret, &to);
                sealed.map_err(|error| error.to_string())?
            }
        }))
    }

    /// Opens a secret from [`Sealing::close`].
    ///
    /// # Errors
    /// The problem. Nothing can be opened without the sealing key.
    pub fn open(&self, purpose: &str, cluster: &ClusterId, bytes: &[u8]) -> Result<SecretBytes, String> {
        match self {
            Self::Plain => Ok(SecretBytes::new(bytes.to_vec())),
            Self::Key(key) => {
                let sealed = SealedFile::from_bytes(bytes).map_err(|error| error.to_string())?;
                let opened = sealed.open_with_key(purpose, cluster.as_str().as_bytes(), key);
                opened.map_err(|_| "does not open with this sealing key".to_owned())
            }
        }
    }
}

/// Purpose for which the private key of this machine's certificate is sealed.
pub const TLS_PURPOSE: &str = "machine certificate key";

/// A secret in a file that exists in memory only, under a path that this process can read. It exists as long as this
/// value.
#[derive(Debug)]
pub struct InMemory {
    file: File,
}

impl InMemory {
    /// Creates the file with this secret.
    ///
    /// # Errors
    /// An I/O error.
    pub fn new(secret: &SecretBytes) -> io::Result<Self> {
        let file = memfd_create("machine.key", MemfdFlags::CLOEXEC)?;
        fchmod(&file, Mode::RUSR | Mode::WUSR)?;
        let mut file = File::from(file);
        file.write_all(secret.expose())?;
        Ok(Self { file })
    }

    /// Replaces the secret. A reader at that moment can get a part of it, and must read again.
    fn replace(&self, secret: &SecretBytes) -> io::Result<()> {
        self.file.set_len(0)?;
        self.file.write_all_at(secret.expose(), 0)
    }

    /// Path under which this process reads it; no other user can.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.file.as_raw_fd()))
    }
}

/// The private key of this machine's certificate, decrypted in memory as long as this value exists.
pub struct TlsKey {
    file: PathBuf,
    sealing: Sealing,
    cluster: ClusterId,
    opened: InMemory,
    /// SHA-256 of the sealed file.
    digest: Mutex<Vec<u8>>,
}

impl TlsKey {
    /// Opens the sealed file.
    ///
    /// # Errors
    /// [`IdentityError`], with the name of the file.
    pub fn open(file: &Path, sealing: &Sealing, cluster: &ClusterId) -> Result<Self, IdentityError> {
        let nothing = SecretBytes::new(Vec::new());
        let opened = InMemory::new(&nothing).map_err(|source| IdentityError::File { path: file.to_owned(), source })?;
        let (file, sealing, cluster) = (file.to_owned(), sealing.clone(), cluster.clone());
        let key = Self { file, sealing, cluster, opened, digest: Mutex::default() };
        key.refresh()?;
        Ok(key)
    }

    /// Path under which this process reads it; no other user can.
    pub fn path(&self) -> PathBuf {
        self.opened.path()
    }

    /// Opens the file again if another enrolment has changed it; false if it is unchanged.
    ///
    /// # Errors
    /// [`IdentityError`], with the name of the file; the key stays as it was.
    pub fn refresh(&self) -> Result<bool, IdentityError> {
        let failed = |source| IdentityError::File { path: self.file.clone(), source };
        let bytes = file::read_bounded(&self.file, IDENTITY_FILE_BYTES_MAX).map_err(failed)?;
        let bytes = zeroize::Zeroizing::new(bytes);
        let found = digest(&SHA256, &bytes).as_ref().to_vec();
        let mut known = self.digest.lock();
        if *known == found {
            return Ok(false);
        }
        let opened = self.sealing.open(TLS_PURPOSE, &self.cluster, &bytes);
        let opened = opened.map_err(|problem| IdentityError::Content { path: self.file.clone(), problem })?;
        self.opened.replace(&opened).map_err(failed)?;
        *known = found;
        Ok(true)
    }
}

/// The file with this machine's attribute keys.
#[derive(Clone)]
pub struct KeyFile {
    path: PathBuf,
    sealing: Sealing,
    rng: Arc<dyn Rng>,
}

impl KeyFile {
    /// The file in this directory.
    pub fn new(dir: &Path, sealing: Sealing, rng: Arc<dyn Rng>) -> Self {
        Self { path: dir.join(FILE), sealing, rng }
    }

    /// Are the keys stored unencrypted?
    pub fn is_plain(&self) -> bool {
        matches!(self.sealing, Sealing::Plain)
    }

    fn content(&self, problem: impl std::fmt::Display) -> IdentityError {
        IdentityError::Content { path: self.path.clone(), problem: problem.to_string() }
    }

    /// Replaces the keys in the file.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn store(&self, cluster: &ClusterId, keys: &[MachineKey]) -> Result<(), IdentityError> {
        let list: Vec<(u32, &[u8])> = keys.iter().map(|key| (key.generation.get(), key.key.expose())).collect();
        // There is enough capacity for everything, so that no part remains in a smaller buffer that was freed.
        let room = 64 + list.iter().map(|(_, key)| key.len() + 16).sum::<usize>();
        let mut plain = Vec::with_capacity(room);
        plain.push(FORMAT);
        codec::encode_into(&mut plain, &list);
        let plain = SecretBytes::new(plain);
        let sealed = self.sealing.close(PURPOSE, cluster, &plain, &*self.rng);
        let sealed = sealed.map_err(|problem| self.content(problem))?;
        let written = file::write_synced(&self.path, &sealed, file::PRIVATE, true);
        written.map_err(|source| IdentityError::File { path: self.path.clone(), source })
    }

    /// Reads the keys; none if there is no file.
    ///
    /// # Errors
    /// [`IdentityError`]. Nothing can be opened without the sealing key.
    pub fn load(&self, cluster: &ClusterId) -> Result<BTreeMap<Generation, AttributeKey>, IdentityError> {
        let bytes = match file::read_bounded(&self.path, KEY_FILE_BYTES_MAX) {
            Ok(bytes) => zeroize::Zeroizing::new(bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
            Err(source) => return Err(IdentityError::File { path: self.path.clone(), source }),
        };
        let plain = self.sealing.open(PURPOSE, cluster, &bytes).map_err(|problem| self.content(problem))?;
        let list = codec::decode::<Vec<(u32, Vec<u8>)>, SEALED_SECRET_BYTES_MAX>(PURPOSE, FORMAT, plain.expose());
        let list = list.map_err(|error| self.content(error))?;
        let keys = list.into_iter().map(|(number, key)| {
            let key = SecretBytes::new(key);
            let number = NonZeroU32::new(number).ok_or_else(|| self.content("generation 0"))?;
            Ok(MachineKey { generation: Generation(number), key })
        });
        let keys: Vec<MachineKey> = keys.collect::<Result<_, IdentityError>>()?;
        super::keys::parse(&keys).map_err(|problem| self.content(problem))
    }
}
