//! The cluster's CA in the process that has its key, and the replacement of that CA while it issues certificates.
//!
//! Flow: [`IssuingCa::make_next`] makes the next CA, [`IssuingCa::with_next`] starts to issue with it. From then on
//! every certificate comes with the link to the previous CA, so that processes that trust only that one accept it, too.

use std::sync::Arc;

use arc_swap::ArcSwap;
use cinnabar_key_storage::calls::{CaAction, NextCa};
use cinnabar_runtime::Env;
use cinnabar_runtime::pki::{CertificateAuthority, Lifetimes, Validity};
use cinnabar_runtime::threads::blocking;
use tokio::sync::Mutex;

use crate::key_storage::{KeyStorage, KeyStorageError};
use crate::limits::CA_DAYS;
use crate::problem::{Code, Problem, internal};

/// The CA that issues, and its successor.
pub struct IssuingCa {
    key_storage: Arc<KeyStorage>,
    pub(super) env: Env,
    pub(super) lifetimes: Lifetimes,
    current: ArcSwap<ActiveCa>,
    /// Held while the next CA's files change.
    pub(super) changing: Mutex<()>,
}

/// CA that issues, with the files that its certificates need.
pub(super) struct ActiveCa {
    /// The CA.
    pub ca: Arc<CertificateAuthority>,
    /// Its link to the previous CA, PEM; empty for the first CA.
    pub link: String,
    /// The certificate of the previous CA, PEM, while that one's certificates are renewed.
    pub last: Option<String>,
}

impl ActiveCa {
    /// A certificate followed by its chain, PEM.
    pub fn chain(&self, certificate_pem: String) -> String {
        certificate_pem + &self.link
    }
}

impl IssuingCa {
    /// Issues with this CA until the next one in the same directory replaces it.
    pub fn of(ca: Arc<CertificateAuthority>, key_storage: Arc<KeyStorage>, env: Env) -> Self {
        let (link, last) = key_storage.ca_before().unwrap_or_else(|error| {
            tracing::error!(%error, "certificates of the CA before this one are not renewed");
            (None, None)
        });
        let current = ArcSwap::from_pointee(ActiveCa { ca, link: link.unwrap_or_default(), last });
        Self { key_storage, env, lifetimes: Lifetimes::default(), current, changing: Mutex::default() }
    }

    /// The CA that issues now, with the files that its certificates need.
    pub(super) fn current(&self) -> Arc<ActiveCa> {
        self.current.load_full()
    }

    /// The CA that issues now.
    pub fn ca(&self) -> Arc<CertificateAuthority> {
        self.current.load().ca.clone()
    }

    /// Has this action been done already? `certificate_pem` is the certificate of its CA.
    pub fn is_settled(&self, certificate_pem: &str, action: CaAction) -> bool {
        let current = self.current.load();
        let issues = current.ca.certificate_pem() == certificate_pem;
        match action {
            CaAction::Check => issues,
            CaAction::Use { keep_last } => issues && (keep_last || current.last.is_none()),
            CaAction::Drop => false,
        }
    }

    /// Makes the CA that can replace this one. Returns the one that was made earlier, if any, unless it must be
    /// `fresh`.
    ///
    /// # Errors
    /// `unavailable`, `internal`.
    pub async fn make_next(&self, fresh: bool) -> Result<NextCa, Problem> {
        let _one_at_a_time = self.changing.lock().await;
        let (ca, env) = (self.ca(), self.env.clone());
        self.with_key_storage(move |key_storage| {
            key_storage.make_next_ca(&ca, Validity::days(CA_DAYS, env.clock.unix_ms()), fresh, &*env.rng)
        })
        .await
    }

    /// Carries out an action on the CA that was made.
    ///
    /// # Errors
    /// `unavailable` when it is in another issuer's directory; `internal`.
    pub async fn with_next(&self, certificate_pem: &str, action: CaAction) -> Result<(), Problem> {
        let _one_at_a_time = self.changing.lock().await;
        if self.is_settled(certificate_pem, action) {
            return Ok(());
        }
        let wanted = certificate_pem.to_owned();
        match action {
            CaAction::Check => self.with_key_storage(move |key_storage| key_storage.check_next_ca(&wanted)).await,
            CaAction::Use { keep_last } => self.use_next(wanted, keep_last).await,
            CaAction::Drop => self.with_key_storage(move |key_storage| key_storage.drop_next_ca(&wanted)).await,
        }
    }

    async fn use_next(&self, certificate_pem: String, keep_last: bool) -> Result<(), Problem> {
        let current = self.current();
        if current.ca.certificate_pem() == certificate_pem {
            self.with_key_storage(KeyStorage::forget_last_ca).await?;
            let (ca, link) = (current.ca.clone(), current.link.clone());
            self.current.store(Arc::new(ActiveCa { ca, link, last: None }));
            return Ok(());
        }
        let used = self.with_key_storage(move |key_storage| {
            let ca = key_storage.use_next_ca(&certificate_pem, keep_last)?;
            Ok((ca, key_storage.ca_before()?))
        });
        let (ca, (link, last)) = used.await?;
        self.current.store(Arc::new(ActiveCa { ca: Arc::new(ca), link: link.unwrap_or_default(), last }));
        tracing::info!("the new CA issues certificates from now on; the key of the old one was destroyed");
        Ok(())
    }

    async fn with_key_storage<T: Send + 'static>(
        &self,
        work: impl FnOnce(&KeyStorage) -> Result<T, KeyStorageError> + Send + 'static,
    ) -> Result<T, Problem> {
        let failed = "the CA's key";
        let key_storage = self.key_storage.clone();
        let done = blocking(move || work(&key_storage)).await;
        done.map_err(|error| internal(failed, &error))?.map_err(|error| match error {
            KeyStorageError::NoNextCa => {
                let detail = "The issuer of this authority does not have the new CA.";
                Problem::new(Code::Unavailable, detail).hint(
                    "If another authority has it, empty this one's host and run `cinnabar-authority apply`. If it is \
                     lost, run `cinnabar rotate ca cancel`; after the new CA has issued, restore a backup and run \
                     `cinnabar rotate ca start` again.",
                )
            }
            other => internal(failed, &other),
        })
    }
}
