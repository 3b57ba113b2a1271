//! The authorities that a process trusts, replaced while it runs.
//!
//! Flow: while a cluster's CA is replaced, [`Tls::trust`] puts both into the trust file, [`Tls::renew_soon`] asks for
//! a certificate of the new one, and `trust` takes the old one out. An edge machine that was offline meanwhile has a
//! certificate that no process trusts: the authority's port accepts it ([`Tls::let_return`]) if it knows the key.
//! Invariant: the trust file is replaced as a whole, and only by one that loads.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::sync::Notify;

use super::verifier::IsKnown;
use super::verify::{AuthorityError, Roots, VerifyError};
use super::{AUTHORITIES_MAX, Loaded, Tls, TlsError};

impl Tls {
    /// The certificates of the authorities that we trust, DER.
    #[must_use]
    pub fn authorities(&self) -> Vec<Vec<u8>> {
        self.current.load().authorities.iter().map(|authority| authority.to_vec()).collect()
    }

    /// Trusts these authorities, PEM, and no others, from now on and after a restart. Writes a file.
    ///
    /// # Errors
    /// [`TlsError`]; the old ones are trusted then.
    pub fn trust(&self, pem: &str) -> Result<(), TlsError> {
        self.replace(&self.files.ca, pem)
    }

    /// The same certificates for a single task that also trusts these authorities, PEM: a backup may be signed by a
    /// voter whose authority was replaced since. Nothing else trusts them.
    ///
    /// # Errors
    /// [`TlsError`]: they are none of the cluster's.
    pub fn also_trusting(&self, pem: &[u8]) -> Result<Arc<Self>, TlsError> {
        let (path, now) = (Path::new("authorities of the backup"), self.current.load());
        let more = super::certificates(path, pem, AUTHORITIES_MAX, "one to eight CERTIFICATE blocks")?;
        let authorities: Vec<_> = now.authorities.iter().cloned().chain(more).collect();
        let algorithms = self.provider.signature_verification_algorithms;
        let roots = Roots::new(&authorities, self.identity.cluster.clone(), algorithms)
            .map_err(|(number, source)| TlsError::Authority { path: path.to_owned(), number, source })?;
        let loaded = Loaded { authorities, roots, verified: Arc::default(), ..Loaded::clone(&now) };
        Ok(Arc::new(Self {
            files: self.files.clone(),
            identity: self.identity.clone(),
            clock: self.clock.clone(),
            check: None,
            provider: self.provider.clone(),
            current: ArcSwap::from_pointee(loaded),
            revocations: self.revocations.clone(),
            returning: Arc::default(),
            is_wanted: AtomicBool::new(false),
            wanted: Notify::new(),
            reloading: Mutex::default(),
        }))
    }

    /// Requests an immediate renewal of our certificate.
    pub fn renew_soon(&self) {
        // A repeated request must not shorten the pause after a failed attempt.
        if !self.is_wanted.swap(true, Ordering::Relaxed) {
            self.wanted.notify_one();
        }
    }

    /// Was a renewal requested, although our certificate is still valid?
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        self.is_wanted.load(Ordering::Relaxed)
    }

    /// Waits for [`Tls::renew_soon`]. For one caller only.
    pub async fn wanted(&self) {
        self.wanted.notified().await;
    }

    /// Ends the open connections of peers whose certificate is not from a trusted authority. Others outlive its expiry.
    pub fn end_untrusted(&self) {
        self.revocations.end(|certificate| self.is_revoked(certificate));
    }

    /// Refuses a certificate, DER, whose authority was removed during the handshake; `before` is the set at its start.
    /// For a connection that is registered: either this sees it or [`Tls::end_untrusted`] does.
    pub(super) fn check_again(&self, before: &Loaded, certificate: &[u8]) -> Result<(), VerifyError> {
        let now = self.current.load();
        let is_given_up = before.authorities.iter().any(|authority| !now.authorities.contains(authority));
        if is_given_up && self.is_revoked(certificate) { Err(VerifyError::UnknownIssuer) } else { Ok(()) }
    }

    /// Lets edge machines with a certificate of this authority, DER, through the handshake of the authority's port, if
    /// their key is known.
    ///
    /// # Errors
    /// The reason why it is not an authority of the cluster.
    pub fn let_return(&self, authority: Option<(&[u8], Arc<IsKnown>)>) -> Result<(), AuthorityError> {
        let returning = authority.map(|(der, is_known)| {
            let algorithms = self.provider.signature_verification_algorithms;
            let roots = Roots::new(&[CertificateDer::from(der.to_vec())], self.identity.cluster.clone(), algorithms);
            roots.map(|roots| Arc::new((roots, is_known))).map_err(|(_, error)| error)
        });
        self.returning.replaced_ca.store(returning.transpose()?);
        Ok(())
    }
}
