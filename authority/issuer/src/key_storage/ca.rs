//! The CA's key, and its replacement.
//!
//! Flow: [`KeyStorage::make_next_ca`] seals the next CA's key to the recipients of the present one;
//! [`KeyStorage::use_next_ca`] replaces the present key, which is deleted. A process that ends at any point in between
//! continues at its next start.
//! Invariant: `ca.sealed` contains a complete key at every moment, and [`KeyStorage::ca`] finds its certificate.
//!
//! Files next to `ca.pem` and `ca.sealed`: `ca.next.pem` (the next CA's certificate, then its link) and
//! `ca.next.sealed` until it issues; `ca.link.pem`, the link of the CA that issues; `ca.last.pem`, the certificate of
//! the previous CA while that one's certificates are renewed.

use std::fs::{self, File};
use std::io;

use cinnabar_abe::SecretBytes;
use cinnabar_abe::seal::{FileKey, SEALED_FILE_BYTES_MAX, SealedFile};
use cinnabar_key_storage::calls::NextCa;
use cinnabar_runtime::Rng;
use cinnabar_runtime::file::{PRIVATE, PUBLIC, read_bounded};
use cinnabar_runtime::pki::{CertificateAuthority, Validity};
use cinnabar_runtime::random::generator;

use super::{KeyStorage, KeyStorageError, Opener, Secret};

fn parse_next(text: &str) -> Option<NextCa> {
    const END: &str = "-----END CERTIFICATE-----\n";
    let (certificate, link) = text.split_once(END)?;
    Some(NextCa { certificate_pem: format!("{certificate}{END}"), link_pem: link.to_owned() })
}

impl KeyStorage {
    /// Opens the cluster's CA.
    ///
    /// # Errors
    /// [`KeyStorageError::Rejected`]; [`KeyStorageError::Pki`] when the certificate does not belong to the key;
    /// [`KeyStorageError::Damaged`], [`KeyStorageError::File`].
    pub fn ca(&self, opener: Opener<'_>) -> Result<CertificateAuthority, KeyStorageError> {
        let (file, file_key, _) = self.unlock_file(Secret::Ca, opener)?;
        let key = file_key.open(&file).map_err(|error| self.refused(Secret::Ca, error))?;
        *self.ca_file.lock() = Some(file_key);
        let opened = self.certified(&key, &self.ca_certificate_pem()?);
        let Err(KeyStorageError::Pki(_)) = &opened else { return opened };
        // The process ended after it had replaced the key, but before it had replaced the certificate.
        match self.read_next_ca()? {
            Some(next) if self.certified(&key, &next.certificate_pem).is_ok() => {
                self.finish_ca(&next)?;
                self.certified(&key, &next.certificate_pem)
            }
            _ => opened,
        }
    }

    fn certified(&self, key: &SecretBytes, certificate_pem: &str) -> Result<CertificateAuthority, KeyStorageError> {
        let damaged = |problem| self.files.damaged(Secret::Ca, problem);
        let key = std::str::from_utf8(key.expose()).map_err(|_| damaged("it holds no PEM"))?;
        let ca = CertificateAuthority::from_pem(certificate_pem, key)?;
        if ca.cluster() != self.cluster() {
            return Err(damaged("the certificate is another cluster's"));
        }
        Ok(ca)
    }

    /// Makes a CA that can replace `present`, with its key sealed to the same recipients. One that was made earlier and
    /// is not in use yet is returned again, since the records may name it already; `fresh` destroys it and makes a new
    /// one.
    ///
    /// # Errors
    /// [`KeyStorageError::Sealed`] when the CA's key was not opened; [`KeyStorageError::File`],
    /// [`KeyStorageError::Damaged`], [`KeyStorageError::Pki`], [`KeyStorageError::Crypto`], [`KeyStorageError::Rng`].
    pub fn make_next_ca(
        &self,
        present: &CertificateAuthority,
        validity: Validity,
        fresh: bool,
        rng: &dyn Rng,
    ) -> Result<NextCa, KeyStorageError> {
        let present_pem = self.ca_certificate_pem()?;
        // If a process ended early, the files may still contain the CA that issues now.
        if let Some(next) = self.read_next_ca()?.filter(|next| next.certificate_pem != present_pem) {
            if !fresh {
                self.open_next_ca(&next)?;
                return Ok(next);
            }
            self.drop_next_ca(&next.certificate_pem)?;
        }
        let (ca, link_pem) = present.successor(validity, rng)?;
        let next = NextCa { certificate_pem: ca.certificate_pem().to_owned(), link_pem };
        self.store_next_ca(&next, &SecretBytes::new(ca.key_pem().as_bytes().to_vec()), rng)?;
        Ok(next)
    }

    /// The CA that was made, and its private key (PEM), for the other issuers.
    ///
    /// # Errors
    /// As [`KeyStorage::use_next_ca`].
    pub fn export_next_ca(&self) -> Result<(NextCa, SecretBytes), KeyStorageError> {
        let next = self.read_next_ca()?.ok_or(KeyStorageError::NoNextCa)?;
        let key = SecretBytes::new(self.open_next_ca(&next)?.key_pem().as_bytes().to_vec());
        Ok((next, key))
    }

    /// Stores a CA that can replace the present one, in place of any other such CA. `key` is PEM.
    ///
    /// # Errors
    /// As [`KeyStorage::make_next_ca`].
    pub fn store_next_ca(&self, next: &NextCa, key: &SecretBytes, rng: &dyn Rng) -> Result<(), KeyStorageError> {
        self.remove_ca_file("ca.next.pem")?;
        {
            let file_key = self.ca_file.lock();
            let sealed = file_key.as_ref().ok_or(KeyStorageError::Sealed)?.seal(&mut generator(rng)?, key)?;
            self.files.replace("ca.next.sealed", &sealed, PRIVATE)?;
        }
        // The certificate is written last: if it exists, its key exists, too.
        let certificates = format!("{}{}", next.certificate_pem, next.link_pem);
        self.files.replace("ca.next.pem", certificates.as_bytes(), PUBLIC)?;
        // The file must open before any record names its key.
        self.open_next_ca(next).map(drop)
    }

    /// Checks that this CA can replace the present one here, or has replaced it already.
    ///
    /// # Errors
    /// [`KeyStorageError::NoNextCa`]; as [`KeyStorage::use_next_ca`].
    pub fn check_next_ca(&self, certificate_pem: &str) -> Result<(), KeyStorageError> {
        if self.ca_certificate_pem()? == certificate_pem {
            return Ok(());
        }
        self.open_next_ca(&self.next_ca(certificate_pem)?).map(drop)
    }

    /// Replaces the present CA by the next one, and returns that. The present one's key is deleted; its certificate
    /// stays if `keep_last` is set.
    ///
    /// # Errors
    /// [`KeyStorageError::NoNextCa`]; [`KeyStorageError::Damaged`], [`KeyStorageError::Sealed`],
    /// [`KeyStorageError::File`].
    pub fn use_next_ca(&self, certificate_pem: &str, keep_last: bool) -> Result<CertificateAuthority, KeyStorageError> {
        let next = self.next_ca(certificate_pem)?;
        let opened = self.open_next_ca(&next)?;
        let last = self.ca_certificate_pem()?;
        match keep_last {
            true if last != next.certificate_pem => self.files.replace("ca.last.pem", last.as_bytes(), PUBLIC)?,
            true => {}
            false => self.forget_last_ca()?,
        }
        let (from, to) = (self.files.file("ca.next.sealed"), self.files.path(Secret::Ca));
        match fs::rename(from, &to) {
            // An earlier attempt has already moved the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            moved => moved.map_err(|source| KeyStorageError::File { path: to, source })?,
        }
        self.finish_ca(&next)?;
        Ok(opened)
    }

    /// Deletes a CA that was made and never issued.
    ///
    /// # Errors
    /// [`KeyStorageError::Damaged`], [`KeyStorageError::File`].
    pub fn drop_next_ca(&self, certificate_pem: &str) -> Result<(), KeyStorageError> {
        let found = self.next_ca(certificate_pem);
        if matches!(found, Err(KeyStorageError::NoNextCa)) || self.ca_certificate_pem()? == certificate_pem {
            return Ok(());
        }
        found?;
        // The certificate is deleted first: if it exists, its key exists, too.
        self.remove_ca_file("ca.next.pem")?;
        self.remove_ca_file("ca.next.sealed")
    }

    /// Ends the renewal of the previous CA's certificates.
    ///
    /// # Errors
    /// [`KeyStorageError::File`].
    pub fn forget_last_ca(&self) -> Result<(), KeyStorageError> {
        self.remove_ca_file("ca.last.pem")
    }

    /// The link of the CA that issues, and the certificate of the previous CA while that one's certificates are
    /// renewed; PEM.
    ///
    /// # Errors
    /// [`KeyStorageError::File`].
    pub fn ca_before(&self) -> Result<(Option<String>, Option<String>), KeyStorageError> {
        Ok((self.read_ca_file("ca.link.pem")?, self.read_ca_file("ca.last.pem")?))
    }

    /// Replaces the file by one with the same key for other recipients. The next CA's key will be sealed to them, too.
    pub(super) fn replace_ca_file(&self, sealed: &[u8], file_key: FileKey) -> Result<(), KeyStorageError> {
        let mut known = self.ca_file.lock();
        let present_pem = self.ca_certificate_pem()?;
        if self.read_next_ca()?.is_some_and(|next| next.certificate_pem != present_pem) {
            let problem = "it is about to replace ca.sealed: seal that to others once the new CA issues";
            return Err(KeyStorageError::Damaged { path: self.files.file("ca.next.sealed"), problem });
        }
        self.files.replace_sealed(Secret::Ca, sealed)?;
        *known = Some(file_key);
        Ok(())
    }

    /// Writes the certificate and the link of the CA whose key is in `ca.sealed`.
    fn finish_ca(&self, next: &NextCa) -> Result<(), KeyStorageError> {
        self.files.replace("ca.link.pem", next.link_pem.as_bytes(), PUBLIC)?;
        self.files.replace("ca.pem", next.certificate_pem.as_bytes(), PUBLIC)?;
        self.remove_ca_file("ca.next.pem")
    }

    fn next_ca(&self, certificate_pem: &str) -> Result<NextCa, KeyStorageError> {
        let next = self.read_next_ca()?.filter(|next| next.certificate_pem == certificate_pem);
        next.ok_or(KeyStorageError::NoNextCa)
    }

    fn read_next_ca(&self) -> Result<Option<NextCa>, KeyStorageError> {
        let Some(text) = self.read_ca_file("ca.next.pem")? else { return Ok(None) };
        let damaged =
            KeyStorageError::Damaged { path: self.files.file("ca.next.pem"), problem: "not two certificates" };
        parse_next(&text).map(Some).ok_or(damaged)
    }

    fn open_next_ca(&self, next: &NextCa) -> Result<CertificateAuthority, KeyStorageError> {
        let path = Some(self.files.file("ca.next.sealed")).filter(|path| path.exists());
        // The next CA's key may have replaced the present one already.
        let path = path.unwrap_or_else(|| self.files.path(Secret::Ca));
        let bytes = read_bounded(&path, SEALED_FILE_BYTES_MAX);
        let bytes = bytes.map_err(|source| KeyStorageError::File { path: path.clone(), source })?;
        let file_key = self.ca_file.lock();
        let file_key = file_key.as_ref().ok_or(KeyStorageError::Sealed)?;
        let opened = SealedFile::from_bytes(&bytes).ok().and_then(|file| file_key.open(&file).ok());
        let problem = "it is not sealed as the CA's key is";
        self.certified(&opened.ok_or(KeyStorageError::Damaged { path, problem })?, &next.certificate_pem)
    }

    fn read_ca_file(&self, name: &str) -> Result<Option<String>, KeyStorageError> {
        match self.files.read_pem(name) {
            Err(KeyStorageError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    fn remove_ca_file(&self, name: &str) -> Result<(), KeyStorageError> {
        let path = self.files.file(name);
        let removed = match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| File::open(path.parent().unwrap_or(&path))?.sync_all()),
        };
        removed.map_err(|source| KeyStorageError::File { path, source })
    }
}
