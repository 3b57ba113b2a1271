//! Certificates that are renewed: by their process, or by an operator's command.
//!
//! Flow: [`Tls::keep_renewed`] asks an authority for another certificate after a seventh of the lifetime. It is for
//! the same key, so that one file changes in one step ([`Tls::install`]).
//! Invariant: a certificate that cannot be used never takes the place of one that can.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tonic::Status;
use tonic::transport::Channel;
use zeroize::Zeroizing;

use super::{FILE_BYTES_MAX, Tls, TlsError, certificate_rejection, read};
use crate::backoff::Backoff;
use crate::env::Env;
use crate::file;
use crate::id::Role;
use crate::pki::NewKey;
use crate::proto::renewal_client::RenewalClient;
use crate::proto::{RenewCertificateRequest, TrustRequest, TrustResponse};
use crate::shutdown::Shutdown;
use crate::threads::blocking;

/// Longest that an authority may take to answer.
const CALL_MAX: Duration = Duration::from_secs(30);
/// Interval at which the certificate is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Pause after a renewal: when the authority's own certificate is about to expire, a new one is due at once.
const RENEWED_PAUSE: Duration = Duration::from_secs(3600);
/// Bounds of the pause between two attempts.
const PAUSE_FIRST: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// Reason why a certificate was not renewed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RenewalError {
    /// The old files cannot be used, or the new certificate.
    #[error(transparent)]
    Files(#[from] TlsError),
    /// No request can be made with the private key.
    #[error("{}: {problem}", path.display())]
    Key {
        /// Its file.
        path: PathBuf,
        /// The cause.
        problem: String,
    },
    /// The authority refused, or did not answer.
    #[error("{}", reason(.0))]
    Authority(Box<Status>),
}

fn reason(status: &Status) -> String {
    certificate_rejection(status).unwrap_or_else(|| status.message().to_owned())
}

/// Requests the renewal of a certificate from an authority: the caller's, or the given one (DER). `request` is signed
/// with its key.
///
/// # Errors
/// The authority's rejection, or an error when it does not answer.
pub async fn renew_at(channel: Channel, request: Vec<u8>, certificate: Vec<u8>) -> Result<String, RenewalError> {
    let mut client = RenewalClient::new(channel).max_decoding_message_size(FILE_BYTES_MAX);
    let call = client.renew_certificate(RenewCertificateRequest { certificate_request: request, certificate });
    let answer = tokio::time::timeout(CALL_MAX, call).await;
    let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("the authority does not answer")));
    Ok(answer.map_err(|status| RenewalError::Authority(Box::new(status)))?.into_inner().certificate_pem)
}

/// Reports to an authority which CAs we trust; returns its answer about a change of CA.
///
/// # Errors
/// The authority's rejection, or an error when it does not answer.
pub async fn trust_at(channel: Channel, authorities: Vec<Vec<u8>>) -> Result<TrustResponse, Status> {
    let mut client = RenewalClient::new(channel).max_decoding_message_size(FILE_BYTES_MAX);
    let answer = tokio::time::timeout(CALL_MAX, client.trust(TrustRequest { authorities })).await;
    let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("the authority does not answer")));
    answer.map(tonic::Response::into_inner)
}

/// The request (PKCS #10, DER) for another certificate of the key in a file.
///
/// # Errors
/// [`RenewalError::Files`], [`RenewalError::Key`].
pub fn renewal_request(key: &Path) -> Result<Vec<u8>, RenewalError> {
    let pem = Zeroizing::new(read(key)?);
    let failed = |problem: &dyn ToString| RenewalError::Key { path: key.to_owned(), problem: problem.to_string() };
    let text = std::str::from_utf8(&pem).map_err(|_| failed(&"not a PEM private key"))?;
    NewKey::request_again(text).map_err(|error| failed(&error))
}

impl Tls {
    /// Is our certificate due for renewal?
    #[must_use]
    pub fn is_due(&self) -> bool {
        self.is_wanted() || self.current.load().due_s() < self.clock.unix_ms() / 1000
    }

    /// Sets the time after its expiry in which a node's certificate is accepted at the authority's port, for renewal.
    pub fn set_grace(&self, grace: Duration) {
        self.returning.grace_s.store(grace.as_secs(), Ordering::Relaxed);
    }

    /// The request for another certificate of our key. Reads a file.
    ///
    /// # Errors
    /// As [`renewal_request`].
    pub fn renewal_request(&self) -> Result<Vec<u8>, RenewalError> {
        renewal_request(&self.files.key)
    }

    /// Writes a renewed certificate, PEM, over the old one, and uses it from now on.
    ///
    /// # Errors
    /// [`TlsError`]; the old certificate stays then.
    pub fn install(&self, pem: &str) -> Result<(), TlsError> {
        self.replace(&self.files.cert, pem)
    }

    /// Replaces one of our files, and uses it from now on. One that does not load is replaced by the old one again.
    pub(super) fn replace(&self, path: &Path, pem: &str) -> Result<(), TlsError> {
        let old = read(path)?;
        let write = |bytes: &[u8]| {
            // If the path is a link, the file that it names is replaced. The new file belongs to our user: root may
            // renew a service's certificate, which the service must be able to read.
            let written =
                std::fs::canonicalize(path).and_then(|path| file::write_synced(&path, bytes, file::PUBLIC, true));
            written.map_err(|source| TlsError::Write { path: path.to_owned(), source })
        };
        write(pem.as_bytes())?;
        let loaded = self.reload();
        if loaded.is_err() {
            write(&old)?;
        }
        loaded.map(drop)
    }

    /// Renews our certificate at the first of these authorities (`host:port`) that does, until the shutdown.
    pub async fn keep_renewed(self: Arc<Self>, authorities: Vec<String>, env: Env, shutdown: Shutdown) {
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX, env.rng.clone());
        loop {
            let mut pause = POLL_INTERVAL;
            if self.is_due() {
                pause = backoff.next_delay();
                for address in &authorities {
                    // An authority renews the connection's original certificate, which may have expired since.
                    let channel = self.channel(address, &[Role::Authority], None, env.net.clone());
                    let Some(renewed) = shutdown.run_or_stop(self.renew(channel)).await else { return };
                    match renewed {
                        Ok(()) => {
                            tracing::info!(authority = %address, not_after_s = self.not_after_s(), "certificate renewed");
                            backoff.reset();
                            pause = RENEWED_PAUSE;
                            break;
                        }
                        Err(error) => tracing::warn!(authority = %address, %error, "the certificate was not renewed"),
                    }
                }
            }
            tokio::select! {
                biased;
                () = shutdown.wait() => return,
                () = self.wanted() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    async fn renew(self: &Arc<Self>, channel: Channel) -> Result<(), RenewalError> {
        let ended =
            |error: tokio::task::JoinError| RenewalError::Authority(Box::new(Status::internal(error.to_string())));
        let tls = Arc::clone(self);
        let request = blocking(move || tls.renewal_request()).await.map_err(ended)??;
        let pem = renew_at(channel, request, Vec::new()).await?;
        let tls = Arc::clone(self);
        Ok(blocking(move || tls.install(&pem)).await.map_err(ended)??)
    }
}
