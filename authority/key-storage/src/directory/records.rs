//! The record-signing key, and its replacement.
//!
//! Flow: [`KeyDirectory::make_next_records`] seals a new key in a file next to the old one; once the store names it,
//! [`KeyDirectory::keep_signers`] writes `public.json` for it and moves it into place. A process that ends at any
//! point in between continues at its next start.
//! Invariant: a key that records may name is on disk, sealed to the recipients of the old one.

use std::fs::{self, File};
use std::io;

use cinnabar_abe::SecretBytes;
use cinnabar_abe::seal::{FileKey, Recipient, SEALED_FILE_BYTES_MAX, SealedFile};
use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_authority_api::records::Signers;
use cinnabar_runtime::Rng;
use cinnabar_runtime::file::{PRIVATE, read_bounded, remove_if_there};
use cinnabar_runtime::random::generator;

use super::files::Public;
use super::{KeyDirectory, KeyStorageError, Opener, Secret};

/// Name of the file of the next key.
const NEXT_FILE: &str = "records.next";
/// Name of the file of a next key that another authority has made. This one never proposes it: a thief may have sent
/// it.
const OFFERED_FILE: &str = "records.offered";

impl KeyDirectory {
    /// Opens the record-signing key, and checks that `public.json` is signed with it.
    ///
    /// # Errors
    /// [`KeyStorageError::Rejected`]; [`KeyStorageError::Damaged`] when `public.json` contains another key;
    /// [`KeyStorageError::File`].
    pub fn records(&self, opener: Opener<'_>) -> Result<RecordSigningKey, KeyStorageError> {
        let (file, file_key, _) = self.unlock_file(Secret::Records, opener)?;
        let key = self.signing_key(&file_key.open(&file).map_err(|error| self.refused(Secret::Records, error))?)?;
        *self.records_file.lock() = Some(file_key);
        if key.verifying_key() == self.record_verifying_key() {
            return Ok(key);
        }
        match self.next_records()? {
            Some(next) if next.verifying_key() == self.record_verifying_key() => {
                self.move_next()?;
                Ok(next)
            }
            _ => Err(self.files.damaged(Secret::Records, "public.json names a different key")),
        }
    }

    /// Every key that ever signed records, according to this directory.
    pub fn signers(&self) -> Signers {
        let current = self.current.load();
        current.signers.clone().unwrap_or_else(|| Signers::first(&current.record_key))
    }

    /// The next record-signing key, if it was made and has not replaced the present one yet. The present key must have
    /// been opened.
    ///
    /// # Errors
    /// [`KeyStorageError::File`], [`KeyStorageError::Damaged`].
    pub fn next_records(&self) -> Result<Option<RecordSigningKey>, KeyStorageError> {
        self.read_records(NEXT_FILE)
    }

    /// The key that another authority has offered last, as [`KeyDirectory::next_records`].
    ///
    /// # Errors
    /// As there.
    pub fn offered_records(&self) -> Result<Option<RecordSigningKey>, KeyStorageError> {
        self.read_records(OFFERED_FILE)
    }

    /// Stores a key that another authority has made, and that records may name soon.
    ///
    /// # Errors
    /// As [`KeyDirectory::make_next_records`].
    pub fn offer_records(&self, key: &RecordSigningKey, rng: &dyn Rng) -> Result<(), KeyStorageError> {
        self.write_records(OFFERED_FILE, key, rng)
    }

    fn write_records(&self, name: &str, key: &RecordSigningKey, rng: &dyn Rng) -> Result<(), KeyStorageError> {
        let file_key = self.records_file.lock();
        let sealed = file_key.as_ref().ok_or(KeyStorageError::Sealed)?.seal(&mut generator(rng)?, &key.to_bytes())?;
        self.files.replace(name, &sealed, PRIVATE)
    }

    fn read_records(&self, name: &str) -> Result<Option<RecordSigningKey>, KeyStorageError> {
        let path = self.files.file(name);
        let bytes = match read_bounded(&path, SEALED_FILE_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|source| KeyStorageError::File { path: path.clone(), source })?,
        };
        let damaged = || KeyStorageError::Damaged { path, problem: "it is not sealed as the record-signing key is" };
        let file_key = self.records_file.lock();
        let opened = SealedFile::from_bytes(&bytes).ok().zip(file_key.as_ref());
        let opened = opened.and_then(|(file, file_key)| file_key.open(&file).ok()).ok_or_else(damaged)?;
        self.signing_key(&opened).map(Some)
    }

    /// Makes a key that can replace the record-signing key, sealed to the same recipients. One that was made earlier
    /// and is not in use yet is returned again: records may name it already.
    ///
    /// # Errors
    /// [`KeyStorageError::Sealed`] when the record-signing key was not opened; [`KeyStorageError::File`],
    /// [`KeyStorageError::Damaged`], [`KeyStorageError::Crypto`], [`KeyStorageError::Rng`].
    pub fn make_next_records(&self, rng: &dyn Rng) -> Result<RecordSigningKey, KeyStorageError> {
        if let Some(next) = self.next_records()? {
            return Ok(next);
        }
        let next = RecordSigningKey::generate(&mut generator(rng)?);
        self.write_records(NEXT_FILE, &next, rng)?;
        // The file must open before any record names its key.
        self.next_records()?.filter(|read| *read == next).ok_or_else(|| KeyStorageError::Damaged {
            path: self.files.file(NEXT_FILE),
            problem: "it is not what was written",
        })
    }

    /// Deletes the next key, which no record may name: a copy of this directory must not get to know a later key.
    ///
    /// # Errors
    /// [`KeyStorageError::File`].
    pub fn discard_next_records(&self) -> Result<(), KeyStorageError> {
        let path = self.files.file(NEXT_FILE);
        remove_if_there(&path).map_err(|source| KeyStorageError::File { path, source })
    }

    /// Makes a key that another authority has made the next one here, since the records name it.
    ///
    /// # Errors
    /// As [`KeyDirectory::make_next_records`].
    pub fn adopt_records(&self, newest: &RecordSigningKey, rng: &dyn Rng) -> Result<(), KeyStorageError> {
        if newest.verifying_key() == self.record_verifying_key() || self.next_records()?.as_ref() == Some(newest) {
            return Ok(());
        }
        self.write_records(NEXT_FILE, newest, rng)?;
        self.forget_offered()
    }

    fn forget_offered(&self) -> Result<(), KeyStorageError> {
        let path = self.files.file(OFFERED_FILE);
        remove_if_there(&path).map_err(|source| KeyStorageError::File { path, source })
    }

    /// Stores the list of signing keys from the records. `newest` is the newest of them; if it is the next key in this
    /// directory, it replaces the present one.
    ///
    /// # Errors
    /// [`KeyStorageError::File`], [`KeyStorageError::Crypto`]: call it again.
    pub fn keep_signers(&self, signers: &Signers, newest: &RecordSigningKey) -> Result<(), KeyStorageError> {
        if self.signers() != *signers {
            let public = Public::sign(&self.public.cluster, self.public.mode, newest, Some(signers.clone()))?;
            self.files.replace_public(&public)?;
            self.current.store(public.into());
        }
        match self.next_records()? {
            Some(next) if next == *newest => self.move_next(),
            _ => Ok(()),
        }
    }

    /// Seals the record-signing key to other recipients.
    ///
    /// # Errors
    /// Errors of opening and sealing; the old file is then still in place.
    pub fn change_record_recipients(
        &self,
        opener: Opener<'_>,
        recipients: &[Recipient<'_>],
        rng: &dyn Rng,
    ) -> Result<(), KeyStorageError> {
        let (seed, sealed, file_key) = self.seal_again(Secret::Records, opener, recipients, rng)?;
        self.replace_records_file(&sealed, file_key, &self.signing_key(&seed)?)
    }

    /// Replaces the file by one with the same key for other recipients. The next key will be sealed to them, too. `key`
    /// is the sealed key.
    ///
    /// # Errors
    /// [`KeyStorageError::Damaged`] while the key is being replaced; [`KeyStorageError::File`].
    pub fn replace_records_file(
        &self,
        sealed: &[u8],
        file_key: FileKey,
        key: &RecordSigningKey,
    ) -> Result<(), KeyStorageError> {
        let mut known = self.records_file.lock();
        if self.files.read_public()?.record_key != key.verifying_key() {
            let problem = "the key was replaced concurrently: try again";
            return Err(self.files.damaged(Secret::Records, problem));
        }
        let next = self.files.file(NEXT_FILE);
        if next.exists() {
            let problem = "it is about to replace records.sealed: try again in a moment";
            return Err(KeyStorageError::Damaged { path: next, problem });
        }
        // It would not open with the new file's key.
        self.forget_offered()?;
        self.files.replace_sealed(Secret::Records, sealed)?;
        *known = Some(file_key);
        Ok(())
    }

    fn move_next(&self) -> Result<(), KeyStorageError> {
        let path = self.files.path(Secret::Records);
        let synced = || File::open(path.parent().unwrap_or(&path))?.sync_all();
        let moved = fs::rename(self.files.file(NEXT_FILE), &path).and_then(|()| synced());
        moved.map_err(|source| KeyStorageError::File { path, source })
    }

    fn signing_key(&self, seed: &SecretBytes) -> Result<RecordSigningKey, KeyStorageError> {
        let seed = seed.expose().try_into();
        let seed = seed.map_err(|_| self.files.damaged(Secret::Records, "it holds no signing key"))?;
        Ok(RecordSigningKey::from_bytes(seed))
    }
}
