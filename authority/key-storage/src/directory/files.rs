//! The directory's files: their names, their creation in one step, and the signatures of the public ones.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::num::NonZeroU32;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use cinnabar_abe::seal::{SEALED_FILE_BYTES_MAX, SealedFile};
use cinnabar_abe::signature::{RecordSigningKey, RecordVerifyingKey, SIGNATURE_BYTES};
use cinnabar_abe::{PUBLIC_KEY_BYTES, PublicKey};
use cinnabar_authority_api::Generation;
use cinnabar_authority_api::records::{Mode, Signers};
use cinnabar_runtime::file::{self, PRIVATE, PUBLIC, read_bounded, write_synced};
use cinnabar_runtime::pki::PEM_BYTES_MAX;
use cinnabar_runtime::{ClusterId, codec};
use serde::{Deserialize, Serialize};

use super::{GENERATIONS_MAX, KeyStorageError, Secret};
use crate::failpoint;

pub(crate) const ISSUER: &str = "issuer";
pub(crate) const SERVE: &str = "serve";
pub(crate) const PUBLIC_JSON: &str = "public.json";
pub(super) const CA_PEM: &str = "ca.pem";
/// Largest `public.json` in bytes. It contains every key that ever signed records, in hexadecimal digits.
const PUBLIC_JSON_BYTES_MAX: usize = 64 * 1024;
const SIGNERS_FORMAT: u8 = 1;
/// Mode of the directory: only its owner may read or list it.
const DIRECTORY_MODE: u32 = 0o700;
const FORMAT: u8 = 1;
const PUBLIC_DOMAIN: &str = "cinnabar custody public.json v1";
const SYSTEM_PUBLIC_DOMAIN: &str = "cinnabar custody system public key v1";

/// Name of the file of a sealed secret.
fn name(secret: Secret) -> String {
    match secret {
        Secret::Ca => "ca.sealed".to_owned(),
        Secret::Records => "records.sealed".to_owned(),
        Secret::System(generation) => format!("system.{generation}.sealed"),
    }
}

fn public_name(generation: Generation) -> String {
    format!("system.{generation}.public")
}

/// [`KeyStorageError::AlreadyThere`] for anything but an empty directory.
///
/// # Errors
/// Also [`KeyStorageError::File`].
pub fn refuse_if_there(path: &Path) -> Result<(), KeyStorageError> {
    let there = match fs::read_dir(path) {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => true,
        Err(source) => return Err(KeyStorageError::File { path: path.to_owned(), source }),
    };
    if there { Err(KeyStorageError::AlreadyThere { path: path.to_owned() }) } else { Ok(()) }
}

// === Public ===

/// Content of `public.json`.
#[derive(Debug, Clone)]
pub struct Public {
    pub(super) cluster: ClusterId,
    pub(super) mode: Mode,
    pub(super) record_key: RecordVerifyingKey,
    /// Every key that ever signed records; none before the first replacement.
    pub(super) signers: Option<Signers>,
    signature: Vec<u8>,
}

/// Format of the file. The signature covers all fields except `signature`, as compact JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PublicJson {
    format: u8,
    cluster: ClusterId,
    #[serde(with = "ModeWord")]
    mode: Mode,
    record_verifying_key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    signers: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    signature: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Mode", rename_all = "lowercase")]
enum ModeWord {
    Production,
    Demo,
}

impl Public {
    /// Signs the content with the record-signing key.
    ///
    /// # Errors
    /// [`KeyStorageError::Crypto`].
    pub fn sign(
        cluster: &ClusterId,
        mode: Mode,
        records: &RecordSigningKey,
        signers: Option<Signers>,
    ) -> Result<Self, KeyStorageError> {
        let record_key = records.verifying_key();
        let mut public = Self { cluster: cluster.clone(), mode, record_key, signers, signature: Vec::new() };
        public.signature = records.sign(PUBLIC_DOMAIN, &public.signed_bytes())?.to_vec();
        Ok(public)
    }

    fn json(&self, signature: Option<String>) -> PublicJson {
        let (cluster, mode) = (self.cluster.clone(), self.mode);
        let record_verifying_key = hex::encode(self.record_key.to_bytes());
        let signers = self.signers.as_ref().map(|signers| hex::encode(codec::encode(SIGNERS_FORMAT, signers)));
        PublicJson { format: FORMAT, cluster, mode, record_verifying_key, signers, signature }
    }

    fn signed_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(&self.json(None)).expect("texts and numbers are JSON")
    }

    fn encode(&self) -> Vec<u8> {
        let json = self.json(Some(hex::encode(&self.signature)));
        let mut bytes = serde_json::to_vec_pretty(&json).expect("texts and numbers are JSON");
        bytes.push(b'\n');
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let json: PublicJson = serde_json::from_slice(bytes).map_err(|_| "not a public.json")?;
        if json.format != FORMAT {
            return Err("another format");
        }
        let mut key = [0; 32];
        hex::decode_to_slice(&json.record_verifying_key, &mut key).map_err(|_| "its key is not hexadecimal")?;
        let record_key = RecordVerifyingKey::from_bytes(&key).map_err(|_| "its key is not a verifying key")?;
        let signature = json.signature.ok_or("it is not signed")?;
        let signature = hex::decode(signature).map_err(|_| "its signature is not hexadecimal")?;
        let signers = json.signers.map(|text| read_signers(&text).ok_or("its signers are invalid")).transpose()?;
        if signers.as_ref().is_some_and(|signers| signers.newest().key != key) {
            return Err("its key is not the newest of its signers");
        }
        let public = Self { cluster: json.cluster, mode: json.mode, record_key, signers, signature };
        let verified = public.record_key.verify(PUBLIC_DOMAIN, &public.signed_bytes(), &public.signature);
        verified.map_err(|_| "its signature does not match its key: it was changed")?;
        Ok(public)
    }

    /// Verifies a signature of this authority's record-signing key or of an earlier one.
    fn verify(&self, domain: &str, signed: &[u8], signature: &[u8]) -> bool {
        let earlier = self.signers.iter().flat_map(|signers| &signers.keys);
        let earlier = earlier.filter_map(|signer| RecordVerifyingKey::from_bytes(&signer.key).ok());
        let mut keys = std::iter::once(self.record_key).chain(earlier);
        keys.any(|key| key.verify(domain, signed, signature).is_ok())
    }
}

fn read_signers(text: &str) -> Option<Signers> {
    let bytes = hex::decode(text).ok()?;
    let signers = codec::decode::<Signers, PUBLIC_JSON_BYTES_MAX>("signers", SIGNERS_FORMAT, &bytes).ok()?;
    (!signers.keys.is_empty()).then_some(signers)
}

// === System public keys ===

/// A generation's public key, followed by the signature of cluster, generation and key.
///
/// # Errors
/// [`KeyStorageError::Crypto`].
pub fn sign_system_public(
    cluster: &ClusterId,
    generation: Generation,
    public: &PublicKey,
    records: &RecordSigningKey,
) -> Result<Vec<u8>, KeyStorageError> {
    let mut bytes = public.to_bytes();
    let signature = records.sign(SYSTEM_PUBLIC_DOMAIN, &system_public_bytes(cluster, generation, &bytes))?;
    bytes.extend_from_slice(&signature);
    Ok(bytes)
}

fn system_public_bytes(cluster: &ClusterId, generation: Generation, key: &[u8]) -> Vec<u8> {
    let length = u8::try_from(cluster.as_str().len()).expect("a cluster id has 63 bytes at most");
    [&[FORMAT, length], cluster.as_str().as_bytes(), &generation.0.get().to_le_bytes(), key].concat()
}

// === Directory ===

/// Directory with the files.
#[derive(Debug, Clone)]
pub struct Directory(PathBuf);

impl Directory {
    pub(super) fn at(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// Writes the directories of both processes into a temporary one next to `path` and then renames it, so that either
    /// all files exist or none.
    ///
    /// # Errors
    /// [`KeyStorageError::AlreadyThere`], [`KeyStorageError::File`].
    pub fn create(
        path: &Path,
        public: &Public,
        ca_pem: &str,
        system_public: &[u8],
        sealed: &[(Secret, Vec<u8>)],
    ) -> Result<(), KeyStorageError> {
        let failed = |source| KeyStorageError::File { path: path.to_owned(), source };
        let parent = file::directory(path);
        let name = path.file_name().ok_or_else(|| failed(io::ErrorKind::InvalidInput.into()))?;
        let temporary = parent.join(format!(".{}.{}.init", name.to_string_lossy(), std::process::id()));
        let made = (|| {
            DirBuilder::new().mode(DIRECTORY_MODE).create(&temporary)?;
            for part in [ISSUER, SERVE] {
                let directory = temporary.join(part);
                DirBuilder::new().mode(DIRECTORY_MODE).create(&directory)?;
                for (secret, bytes) in
                    sealed.iter().filter(|(secret, _)| (*secret == Secret::Records) == (part == SERVE))
                {
                    write_synced(&directory.join(self::name(*secret)), bytes, PRIVATE, false)?;
                }
                write_synced(&directory.join(public_name(Generation::FIRST)), system_public, PUBLIC, false)?;
                write_synced(&directory.join(CA_PEM), ca_pem.as_bytes(), PUBLIC, false)?;
                write_synced(&directory.join(PUBLIC_JSON), &public.encode(), PUBLIC, false)?;
            }
            // Two users pass through this directory, and each owns only one of the directories in it.
            fs::set_permissions(&temporary, fs::Permissions::from_mode(0o711))?;
            File::open(&temporary)?.sync_all()?;
            // This replaces only an empty directory, so check and replacement are one step.
            fs::rename(&temporary, path)?;
            File::open(parent)?.sync_all()
        })();
        made.map_err(|source| {
            // If this fails, only sealed and public files are left, which are useless to others.
            let _ = fs::remove_dir_all(&temporary);
            match source.kind() {
                io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => {
                    KeyStorageError::AlreadyThere { path: path.to_owned() }
                }
                _ => failed(source),
            }
        })
    }

    /// Path of the file with this name.
    pub fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Path of a secret's file.
    pub fn path(&self, secret: Secret) -> PathBuf {
        self.0.join(name(secret))
    }

    /// The error for a secret's file with unexpected content.
    pub fn damaged(&self, secret: Secret, problem: &'static str) -> KeyStorageError {
        KeyStorageError::Damaged { path: self.path(secret), problem }
    }

    fn read(&self, name: &str, bytes_max: usize) -> Result<Vec<u8>, KeyStorageError> {
        let path = self.0.join(name);
        read_bounded(&path, bytes_max).map_err(|source| KeyStorageError::File { path, source })
    }

    /// Reads `public.json`.
    ///
    /// # Errors
    /// [`KeyStorageError::File`], [`KeyStorageError::Damaged`].
    pub fn read_public(&self) -> Result<Public, KeyStorageError> {
        let bytes = self.read(PUBLIC_JSON, PUBLIC_JSON_BYTES_MAX)?;
        Public::decode(&bytes).map_err(|problem| KeyStorageError::Damaged { path: self.0.join(PUBLIC_JSON), problem })
    }

    /// Writes the file with this name in one step, or replaces it.
    ///
    /// # Errors
    /// [`KeyStorageError::File`].
    pub fn replace(&self, name: &str, bytes: &[u8], mode: u32) -> Result<(), KeyStorageError> {
        let path = self.file(name);
        write_synced(&path, bytes, mode, true).map_err(|source| KeyStorageError::File { path, source })
    }

    pub(super) fn replace_public(&self, public: &Public) -> Result<(), KeyStorageError> {
        self.replace(PUBLIC_JSON, &public.encode(), PUBLIC)
    }

    /// Reads a file of certificates, PEM.
    ///
    /// # Errors
    /// [`KeyStorageError::File`], [`KeyStorageError::Damaged`].
    pub fn read_pem(&self, name: &str) -> Result<String, KeyStorageError> {
        let bytes = self.read(name, PEM_BYTES_MAX)?;
        String::from_utf8(bytes).map_err(|_| KeyStorageError::Damaged { path: self.file(name), problem: "not text" })
    }

    /// The public key of a generation, which the record-signing key has signed.
    pub(super) fn read_system_public(
        &self,
        generation: Generation,
        public: &Public,
    ) -> Result<PublicKey, KeyStorageError> {
        let (key, is_signed) = self.read_public_key(generation, public)?;
        let path = self.0.join(public_name(generation));
        if is_signed { Ok(key) } else { Err(KeyStorageError::Damaged { path, problem: "it is not signed" }) }
    }

    /// The public key of a generation, and whether it is signed.
    pub(super) fn read_public_key(
        &self,
        generation: Generation,
        public: &Public,
    ) -> Result<(PublicKey, bool), KeyStorageError> {
        self.finish_import(generation)?;
        let name = public_name(generation);
        let damaged = |problem| KeyStorageError::Damaged { path: self.0.join(&name), problem };
        let bytes = self
            .read(&name, PUBLIC_KEY_BYTES + SIGNATURE_BYTES)
            .map_err(|error| absent_means(error, KeyStorageError::NoGeneration(generation)))?;
        let (key, signature) = bytes.split_at_checked(PUBLIC_KEY_BYTES).ok_or_else(|| damaged("too short"))?;
        if !signature.is_empty() {
            let signed = system_public_bytes(&public.cluster, generation, key);
            if !public.verify(SYSTEM_PUBLIC_DOMAIN, &signed, signature) {
                return Err(damaged("not signed as this generation's key"));
            }
        }
        let key = PublicKey::from_bytes(key).map_err(|_| damaged("it holds no system public key"))?;
        Ok((key, !signature.is_empty()))
    }

    /// Reads a secret's file, without opening it.
    ///
    /// # Errors
    /// [`KeyStorageError::NoGeneration`], [`KeyStorageError::File`], [`KeyStorageError::Damaged`].
    pub fn read_sealed(&self, secret: Secret, cluster: &ClusterId) -> Result<SealedFile, KeyStorageError> {
        let bytes = self.read(&name(secret), SEALED_FILE_BYTES_MAX).map_err(|error| match secret {
            Secret::System(generation) => absent_means(error, KeyStorageError::NoGeneration(generation)),
            _ => error,
        })?;
        let file = SealedFile::from_bytes(&bytes).map_err(|_| self.damaged(secret, "not a sealed file"))?;
        // Opening the file would also refuse these, but without a reason.
        if file.purpose() != secret.to_string() {
            return Err(self.damaged(secret, "it holds another secret"));
        }
        if file.cluster() != cluster.as_str().as_bytes() {
            return Err(self.damaged(secret, "it belongs to another cluster"));
        }
        Ok(file)
    }

    /// Replaces a secret's file.
    ///
    /// # Errors
    /// [`KeyStorageError::File`].
    pub fn replace_sealed(&self, secret: Secret, bytes: &[u8]) -> Result<(), KeyStorageError> {
        self.replace(&name(secret), bytes, PRIVATE)
    }

    /// Checks that a secret's file on disk has these bytes.
    ///
    /// # Errors
    /// [`KeyStorageError::File`], [`KeyStorageError::Damaged`].
    pub fn check_sealed(&self, secret: Secret, bytes: &[u8]) -> Result<(), KeyStorageError> {
        let is_whole = self.read(&name(secret), SEALED_FILE_BYTES_MAX)? == bytes;
        if is_whole { Ok(()) } else { Err(self.damaged(secret, "it is not what was written")) }
    }

    /// Deletes a secret's file.
    ///
    /// # Errors
    /// [`KeyStorageError::NoGeneration`], [`KeyStorageError::File`].
    pub fn remove_sealed(&self, secret: Secret) -> Result<(), KeyStorageError> {
        let path = self.path(secret);
        let remove = || fs::remove_file(&path).and_then(|()| File::open(&self.0)?.sync_all());
        failpoint::step_now("remove secret key", remove).map_err(|source| match secret {
            Secret::System(generation) if source.kind() == io::ErrorKind::NotFound => {
                KeyStorageError::NoGeneration(generation)
            }
            _ => KeyStorageError::File { path, source },
        })
    }

    /// Writes the files of a generation, the sealed one last: a generation exists if its secret exists.
    ///
    /// # Errors
    /// [`KeyStorageError::File`].
    pub fn write_generation(
        &self,
        generation: Generation,
        public_key: &[u8],
        sealed: &[u8],
    ) -> Result<(), KeyStorageError> {
        let write = |path: PathBuf, bytes: &[u8], mode: u32| {
            write_synced(&path, bytes, mode, false).map_err(|source| KeyStorageError::File { path, source })
        };
        failpoint::step_now("write public key", || write(self.file(&public_name(generation)), public_key, PUBLIC))?;
        failpoint::step_now("write secret key", || write(self.path(Secret::System(generation)), sealed, PRIVATE))
    }

    /// Writes the files of a generation that another issuer has made. Returns false, and changes nothing, if this
    /// directory has another secret key with this number, or has destroyed this one.
    ///
    /// # Errors
    /// [`KeyStorageError::File`], [`KeyStorageError::TooManyGenerations`].
    pub fn import_generation(
        &self,
        generation: Generation,
        public_key: &[u8],
        sealed: &[u8],
    ) -> Result<bool, KeyStorageError> {
        self.finish_import(generation)?;
        let known = self.read(&public_name(generation), PUBLIC_KEY_BYTES + SIGNATURE_BYTES);
        let is_known = known.is_ok_and(|known| known.starts_with(public_key));
        let here = self.generations()?;
        if here.contains(&generation) || is_known {
            return Ok(here.contains(&generation) && is_known);
        }
        if here.len() >= GENERATIONS_MAX {
            return Err(KeyStorageError::TooManyGenerations);
        }
        // The public key last: alone, it would mark the generation as destroyed here.
        let waiting = format!("system.{generation}.import");
        self.replace(&waiting, public_key, PUBLIC)?;
        self.replace_sealed(Secret::System(generation), sealed)?;
        self.finish_import(generation).map(|()| true)
    }

    /// Moves the public key of an imported generation into place, if its secret key is there: also after a crash.
    fn finish_import(&self, generation: Generation) -> Result<(), KeyStorageError> {
        let (from, path) = (self.file(&format!("system.{generation}.import")), self.file(&public_name(generation)));
        if !from.exists() || !self.path(Secret::System(generation)).exists() {
            return Ok(());
        }
        let moved = fs::rename(from, &path).and_then(|()| File::open(&self.0)?.sync_all());
        moved.map_err(|source| KeyStorageError::File { path, source })
    }

    pub(super) fn generations(&self) -> Result<Vec<Generation>, KeyStorageError> {
        let found = self.numbers("sealed")?;
        if found.len() > GENERATIONS_MAX { Err(KeyStorageError::TooManyGenerations) } else { Ok(found) }
    }

    /// The generation after `last` and after the highest one that was ever in this directory. Numbers are never used
    /// again: neither that of a destroyed generation, whose public key stays, nor that of a process that died before it
    /// wrote the secret.
    ///
    /// # Errors
    /// [`KeyStorageError::TooManyGenerations`], [`KeyStorageError::File`].
    pub fn next_generation(&self, last: Generation) -> Result<Generation, KeyStorageError> {
        if self.generations()?.len() >= GENERATIONS_MAX {
            return Err(KeyStorageError::TooManyGenerations);
        }
        let here = self.numbers("public")?.into_iter().chain(self.numbers("sealed")?).max();
        here.max(Some(last)).and_then(Generation::next).ok_or(KeyStorageError::TooManyGenerations)
    }

    /// The numbers N of files `system.N.END`, ascending.
    fn numbers(&self, end: &str) -> Result<Vec<Generation>, KeyStorageError> {
        let failed = |source| KeyStorageError::File { path: self.0.clone(), source };
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.0).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            let number =
                name.to_str().and_then(|name| name.strip_prefix("system.")?.strip_suffix(end)?.strip_suffix('.'));
            // Only one spelling is accepted: no sign and no leading zeros.
            let number = number.and_then(|text| text.parse::<NonZeroU32>().ok().filter(|n| n.to_string() == text));
            found.extend(number.map(Generation));
        }
        found.sort_unstable();
        Ok(found)
    }
}

fn absent_means(error: KeyStorageError, instead: KeyStorageError) -> KeyStorageError {
    match error {
        KeyStorageError::File { source, .. } if source.kind() == io::ErrorKind::NotFound => instead,
        other => other,
    }
}
