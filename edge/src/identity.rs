//! Identity of this machine: the pins from its enrolment, its attribute keys, which are sealed on disk, and the renewal
//! of its certificate.
//!
//! Flow: `cinnabar edge enrol` turns a token into certificate, key and pins ([`enrol`]). From then on [`Identity::run`]
//! fetches attribute keys when a generation, the schema or this machine's record requires it, and a new certificate
//! after a seventh of the old one's lifetime. Invariant: attribute keys are on disk only sealed, to a key that is
//! stored elsewhere. They are unencrypted only in a demonstration, as the system's signed record says. If the authority
//! is unavailable, everything continues to work.

pub mod enrol;
mod keys;
mod sealed;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use cinnabar_abe::signature::RecordVerifyingKey;
use cinnabar_authority_api::MachineId;
use cinnabar_authority_api::client::MachineClient;
use cinnabar_runtime::pki::NewKey;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{AuthoritiesCheck, Backoff, ClusterId, Env, Shutdown, Tls, TlsFiles, file};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use x509_parser::prelude::{FromDer, X509Certificate};

pub use self::sealed::{InMemory, KeyFile, Sealing, TLS_PURPOSE, TlsKey};
use crate::keyring::MachineKeys;
use crate::limits::{
    IDENTITY_FILE_BYTES_MAX, IDENTITY_PAUSE_FIRST, IDENTITY_PAUSE_MAX, IDENTITY_POLL_INTERVAL, POLL_INTERVAL,
};
use crate::record_index::RecordIndex;

/// A certificate is renewed after this fraction of its lifetime: one seventh.
const RENEW_PARTS: i64 = 7;

/// Advice for the operator in errors about a CA that is not pinned.
const PIN_ADVICE: &str = "if the cluster has a new CA, add that to ca_sha256 in the file of machine.trust";

/// Pins from the enrolment. They are public, but whoever changes them changes which CA and which records this machine
/// trusts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pins {
    /// The cluster.
    pub cluster: ClusterId,
    /// This machine.
    pub machine: MachineId,
    /// SHA-256 of the cluster's CA certificate (DER), in hexadecimal. While the CA is being replaced there are several,
    /// separated by spaces.
    pub ca_sha256: String,
    /// The key that verifies the authority's records, in hexadecimal.
    pub record_key: String,
}

/// Reason why this machine's identity cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// A file cannot be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        source: std::io::Error,
    },
    /// A file cannot be decrypted, or has unexpected content.
    #[error("{}: {problem}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// The problem.
        problem: String,
    },
}

impl IdentityError {
    fn content(path: &Path, problem: impl std::fmt::Display) -> Self {
        Self::Content { path: path.to_owned(), problem: problem.to_string() }
    }
}

impl Pins {
    /// Reads the file that the enrolment wrote.
    ///
    /// # Errors
    /// [`IdentityError`], with the name of the file.
    pub fn load(path: &Path) -> Result<Self, IdentityError> {
        let read = file::read_bounded(path, IDENTITY_FILE_BYTES_MAX);
        let bytes = read.map_err(|source| IdentityError::File { path: path.to_owned(), source })?;
        let text = std::str::from_utf8(&bytes).map_err(|error| IdentityError::content(path, error))?;
        toml::from_str(text).map_err(|error| IdentityError::content(path, error.message()))
    }

    /// Checks that a list of CAs (PEM) contains pinned ones only: every CA in the list would be trusted.
    ///
    /// # Errors
    /// The problem, with the SHA-256 of a CA that is not pinned.
    pub fn check_ca(&self, pem: &[u8]) -> Result<(), String> {
        let found = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let found = found.ok().filter(|found| !found.is_empty()).ok_or("holds no PEM certificates")?;
        let mut hashes = found.iter().map(|der| hex::encode(digest(&SHA256, der)));
        match hashes.find(|hash| !self.ca_sha256.split_ascii_whitespace().any(|pinned| pinned == hash)) {
            None => Ok(()),
            Some(hash) => Err(format!("holds another CA than this machine pinned, with the SHA-256 {hash}")),
        }
    }

    /// Checks the file of the CAs that this machine trusts, as [`Pins::check_ca`] does.
    ///
    /// # Errors
    /// [`IdentityError`], with the name of the file.
    pub fn check_ca_file(&self, path: &Path) -> Result<(), IdentityError> {
        let read = file::read_bounded(path, IDENTITY_FILE_BYTES_MAX);
        let pem = read.map_err(|source| IdentityError::File { path: path.to_owned(), source })?;
        self.check_ca(&pem).map_err(|problem| IdentityError::content(path, format!("{problem}; {PIN_ADVICE}")))
    }

    /// The key that verifies records.
    ///
    /// # Errors
    /// The problem with the key.
    pub fn record_key(&self) -> Result<RecordVerifyingKey, String> {
        let mut bytes = [0; 32];
        let decoded = hex::decode_to_slice(&self.record_key, &mut bytes);
        // Only lower-case digits are accepted, so that each key has one spelling.
        if decoded.is_err() || hex::encode(bytes) != self.record_key {
            return Err("record_key: not 64 lower-case hexadecimal digits".to_owned());
        }
        RecordVerifyingKey::from_bytes(&bytes).map_err(|error| format!("record_key: {error}"))
    }
}

/// A check with which a process trusts pinned CAs only, as [`Pins::check_ca`]. It reads the pins in the file `trust`
/// each time, because a new CA can be pinned while the process runs.
pub fn believed(trust: PathBuf) -> Box<AuthoritiesCheck> {
    Box::new(move |pem| {
        let pins = Pins::load(&trust).map_err(|error| error.to_string())?;
        pins.check_ca(pem).map_err(|problem| format!("{problem}; {PIN_ADVICE}"))
    })
}

/// Adds the CAs `added` (DER) to the pins in the file `trust`, and removes the CAs `removed`.
///
/// # Errors
/// The problem with the file.
pub fn pin(trust: &Path, added: &[Vec<u8>], removed: &[Vec<u8>]) -> Result<(), String> {
    // The pins are read again, since another enrolment may have changed them.
    let mut pins = Pins::load(trust).map_err(|error| error.to_string())?;
    let hash = |der: &Vec<u8>| hex::encode(digest(&SHA256, der));
    let known: BTreeSet<String> = pins.ca_sha256.split_ascii_whitespace().map(str::to_owned).collect();
    let mut wanted = known.clone();
    wanted.extend(added.iter().map(hash));
    for ca in removed {
        wanted.remove(&hash(ca));
    }
    if wanted == known {
        return Ok(());
    }
    pins.ca_sha256 = wanted.into_iter().collect::<Vec<_>>().join(" ");
    let text = toml::to_string(&pins).map_err(|error| error.to_string())?;
    let written = file::write_synced(trust, text.as_bytes(), file::PRIVATE, true);
    written.map_err(|error| format!("{}: {error}", trust.display()))
}

/// Loads the key that another enrolment of this machine writes, until the shutdown. `tls` reads the certificate itself.
pub async fn follow_enrolment(key: Arc<TlsKey>, tls: Arc<Tls>, shutdown: Shutdown) {
    let mut logged = String::new();
    while shutdown.run_or_stop(tokio::time::sleep(POLL_INTERVAL)).await.is_some() {
        let (key, tls) = (key.clone(), tls.clone());
        let looked = blocking(move || {
            let is_new = key.refresh().map_err(|error| error.to_string())?;
            if is_new {
                tls.reload().map_err(|error| format!("the new enrolment: {error}"))?;
                tracing::info!(not_after_s = tls.not_after_s(), "this machine enrolled again: its new key is in use");
            }
            Ok::<_, String>(())
        });
        let problem = looked.await.unwrap_or_else(|error| Err(error.to_string())).err().unwrap_or_default();
        if !problem.is_empty() && problem != logged {
            tracing::warn!(%problem, "cannot reload this machine's key");
        }
        logged = problem;
    }
}

/// Keeps this machine's attribute keys and certificate up to date.
pub struct Identity {
    /// The verified records.
    pub record_index: RecordIndex,
    /// The attribute keys in memory.
    pub keys: MachineKeys,
    /// The file with the attribute keys.
    pub file: KeyFile,
    /// The authority.
    pub authority: MachineClient,
    /// The certificate in use.
    pub tls: Arc<Tls>,
    /// The files of the certificate, its key and the CAs.
    pub files: TlsFiles,
    /// Path of the file with the pins.
    pub trust: PathBuf,
    /// Time and randomness.
    pub env: Env,
}

impl Identity {
    /// Keeps attribute keys and certificate up to date, until the shutdown.
    pub async fn run(self, shutdown: Shutdown) {
        tokio::select! {
            () = shutdown.wait() => {}
            // Both run at the same time. Signing waits for the keys of an earlier process, and must never wait for the
            // authority. And an authority whose system secret keys are sealed still renews certificates.
            _ = futures::future::join(self.keep_keys(), self.keep_certificate()) => {}
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(IDENTITY_PAUSE_FIRST, IDENTITY_PAUSE_MAX, self.env.rng.clone())
    }

    async fn keep_certificate(&self) {
        let mut backoff = self.backoff();
        loop {
            let pause = match self.renew_if_due().await {
                Ok(()) => {
                    backoff.reset();
                    IDENTITY_POLL_INTERVAL
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot renew this machine's certificate; retrying");
                    backoff.next_delay()
                }
            };
            tokio::select! {
                () = self.tls.wanted() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    async fn renew_if_due(&self) -> Result<(), String> {
        let now_s = i64::try_from(self.env.clock.unix_ms() / 1000).unwrap_or(i64::MAX);
        if !self.tls.is_wanted() && !is_due(&self.tls.certificate(), now_s) {
            return Ok(());
        }
        let (key, ca, trust) = (self.files.key.clone(), self.files.ca.clone(), self.trust.clone());
        let request = blocking(move || {
            // The pins are read again: a new CA can be pinned while this process runs.
            let pins = Pins::load(&trust).map_err(|error| error.to_string())?;
            pins.check_ca_file(&ca).map_err(|error| error.to_string())?;
            let pem = file::read_bounded(&key, IDENTITY_FILE_BYTES_MAX).map(zeroize::Zeroizing::new);
            let pem = pem.map_err(|error| format!("{}: {error}", key.display()))?;
            let text = std::str::from_utf8(&pem).map_err(|_| format!("{}: not PEM", key.display()))?;
            Ok::<_, String>((pins, NewKey::request_again(text).map_err(|error| error.to_string())?))
        });
        let (pins, request) = request.await.map_err(|error| error.to_string())??;
        let certificate = self.authority.renew(request).await.map_err(|error| error.to_string())?;
        pins.check_ca(certificate.ca_pem.as_bytes()).map_err(|problem| format!("the authority's answer {problem}"))?;
        let (path, tls) = (self.files.cert.clone(), self.tls.clone());
        let written = blocking(move || {
            // The key stays the same, so only one file is replaced, in one step: certificate and key always match.
            let old = file::read_bounded(&path, IDENTITY_FILE_BYTES_MAX).map_err(|error| error.to_string())?;
            let write =
                |pem: &[u8]| file::write_synced(&path, pem, file::PRIVATE, true).map_err(|error| error.to_string());
            write(certificate.certificate_pem.as_bytes())?;
            tls.reload().map(drop).map_err(|error| match write(&old) {
                Ok(()) => format!("the renewed certificate is refused, the old one stays: {error}"),
                Err(second) => format!("the renewed certificate is refused: {error}; the old one is lost: {second}"),
            })
        });
        written.await.map_err(|error| error.to_string())??;
        tracing::info!(not_after_s = certificate.not_after_s, "certificate renewed");
        Ok(())
    }
}

/// Has enough of a certificate's lifetime passed to renew it?
fn is_due(certificate: &[u8], now_s: i64) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return true };
    let (from, to) = (parsed.validity().not_before.timestamp(), parsed.validity().not_after.timestamp());
    now_s >= from.saturating_add(to.saturating_sub(from) / RENEW_PARTS)
}
