//! The steps of one order at the CA (RFC 8555 section 7). Errors are sentences for the certificate's owner.
//!
//! Invariant: the CA gets challenges only for the names of the order. The caller bounds the time of all steps.

use std::time::Duration;

use cinnabar_authority_api::Hostname;
use cinnabar_authority_api::records::Challenge;
use cinnabar_runtime::Env;
use cinnabar_runtime::config::DurationMs;
use instant_acme::{
    Account, AuthorizationStatus, ChallengeType, Error, Identifier, NewAccount, NewOrder, Order, OrderStatus,
    RevocationReason, RevocationRequest,
};
use rustls::pki_types::CertificateDer;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::https::Https;
use crate::config::AcmeConfig;
use crate::limits::{ACME_ACCOUNT_MS_MIN, ACME_POLL_FIRST, ACME_POLL_MAX, ACME_RETRY_MS_MAX, ACME_RETRY_MS_MIN};

/// The operator's ACME CA, and this process's account there.
pub struct Ca {
    conf: AcmeConfig,
    https: Https,
    env: Env,
    /// Created for the first order; with that time, in milliseconds since 1970.
    account: Mutex<Option<(Account, u64)>>,
}

impl Ca {
    /// Checks the configuration and reads the file that it names. Does not contact the CA.
    ///
    /// # Errors
    /// The fault, with the key of the configuration.
    pub fn load(conf: AcmeConfig, env: &Env) -> Result<Self, String> {
        if !(ACME_RETRY_MS_MIN..=ACME_RETRY_MS_MAX).contains(&conf.retry.0) {
            let (least, most) = (DurationMs(ACME_RETRY_MS_MIN), DurationMs(ACME_RETRY_MS_MAX));
            return Err(format!("acme.retry: {} is outside {least} to {most}", conf.retry));
        }
        Ok(Self { https: Https::new(&conf, env.clone())?, conf, env: env.clone(), account: Mutex::default() })
    }

    pub(super) fn retry(&self) -> DurationMs {
        self.conf.retry
    }

    pub(super) fn directory(&self) -> &str {
        &self.conf.directory
    }

    /// Revokes a leaf because its key is compromised. Returns false if this account is not authorized to.
    pub(super) async fn revoke(&self, leaf: &[u8]) -> Result<bool, String> {
        let (account, leaf) = (self.account().await.map_err(failed)?, CertificateDer::from(leaf));
        let request = RevocationRequest { certificate: &leaf, reason: Some(RevocationReason::KeyCompromise) };
        let Err(error) = account.revoke(&request).await else { return Ok(true) };
        let kind = if let Error::Api(problem) = &error { problem.r#type.as_deref() } else { None };
        match kind.and_then(|kind| kind.strip_prefix("urn:ietf:params:acme:error:")) {
            Some("alreadyRevoked") => Ok(true),
            Some("unauthorized" | "accountDoesNotExist") => Ok(false),
            _ => Err(failed(error)),
        }
    }

    async fn account(&self) -> Result<Account, Error> {
        let mut kept = self.account.lock().await;
        if let Some((account, _)) = &*kept {
            return Ok(account.clone());
        }
        let contact: Vec<&str> = self.conf.contact.iter().map(String::as_str).collect();
        let new = NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
        let builder = Account::builder_with_http(Box::new(self.https.clone()));
        let (account, _) = builder.create(&new, self.conf.directory.clone(), None).await?;
        Ok(kept.insert((account, self.env.clock.unix_ms())).0.clone())
    }

    /// Places an order for these names.
    pub(super) async fn order(&self, hostnames: &[Hostname]) -> Result<Order, String> {
        let names: Vec<Identifier> = hostnames.iter().map(|name| Identifier::Dns(name.to_string())).collect();
        let placed = self.account().await.map_err(failed)?.new_order(&NewOrder::new(&names)).await;
        if let Err(Error::Api(problem)) = &placed {
            self.account.lock().await.take_if(|(_, made_ms)| match problem.r#type.as_deref() {
                Some("urn:ietf:params:acme:error:accountDoesNotExist") => true,
                // The answer for a deactivated account (RFC 8555 section 7.3.6), but perhaps also for one zone's name.
                Some("urn:ietf:params:acme:error:unauthorized") => {
                    self.env.clock.unix_ms().abs_diff(*made_ms) >= ACME_ACCOUNT_MS_MIN
                }
                _ => false,
            });
        }
        placed.map_err(failed)
    }
}

fn failed(error: Error) -> String {
    match error {
        Error::Api(problem) => format!("The CA refused: {}", problem.detail.or(problem.r#type).unwrap_or_default()),
        other => format!("No usable answer from the CA: {other}"),
    }
}

/// Waits before the next poll, and doubles the pause.
async fn wait(pause: &mut Duration) {
    sleep(*pause).await;
    *pause = ACME_POLL_MAX.min(*pause * 2);
}

/// The challenges of the names that the CA has not validated yet.
pub(super) async fn challenges(order: &mut Order, names: &[Hostname], until_ms: u64) -> Result<Vec<Challenge>, String> {
    let (mut left, mut found): (Vec<&Hostname>, _) = (names.iter().collect(), Vec::new());
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization.map_err(failed)?;
        let name = authorization.identifier().to_string();
        let at = left.iter().position(|ours| ours.as_str() == name);
        let hostname = left.swap_remove(at.ok_or("The CA wants to validate a name that was not ordered.")?).clone();
        if authorization.status != AuthorizationStatus::Valid {
            let challenge = authorization.challenge(ChallengeType::TlsAlpn01);
            let challenge = challenge.ok_or_else(|| format!("The CA does not offer tls-alpn-01 for `{name}`."))?;
            let digest = challenge.key_authorization().digest().as_ref().try_into().expect("SHA-256 has 32 bytes");
            found.push(Challenge { hostname, digest, until_ms });
        }
    }
    Ok(found)
}

/// Asks the CA to connect, and waits until it has validated every name.
pub(super) async fn validate(order: &mut Order) -> Result<(), String> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization.map_err(failed)?;
        if authorization.status == AuthorizationStatus::Pending
            && let Some(mut challenge) = authorization.challenge(ChallengeType::TlsAlpn01)
        {
            challenge.set_ready().await.map_err(failed)?;
        }
    }
    let (mut authorizations, mut pause) = (order.authorizations(), ACME_POLL_FIRST);
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization.map_err(failed)?;
        while authorization.refresh().await.map_err(failed)?.status == AuthorizationStatus::Pending {
            wait(&mut pause).await;
        }
        if authorization.status != AuthorizationStatus::Valid {
            let reason = authorization.challenges.iter().find_map(|one| one.error.as_ref()?.detail.as_deref());
            let (name, reason) = (authorization.identifier(), reason.unwrap_or("no reason given"));
            return Err(format!("The CA could not validate `{name}`; does its DNS lead to the terminators? {reason}"));
        }
    }
    Ok(())
}

/// Waits until the CA would take the signing request.
pub(super) async fn await_ready(order: &mut Order) -> Result<(), String> {
    let mut pause = ACME_POLL_FIRST;
    while order.refresh().await.map_err(failed)?.status == OrderStatus::Pending {
        wait(&mut pause).await;
    }
    Ok(())
}

/// Sends the signing request, and returns the chain as PEM.
pub(super) async fn finish(order: &mut Order, csr: &[u8]) -> Result<String, String> {
    let mut pause = ACME_POLL_FIRST;
    order.finalize_csr(csr).await.map_err(failed)?;
    loop {
        match order.certificate().await.map_err(failed)? {
            Some(chain) => return Ok(chain),
            None => wait(&mut pause).await,
        }
    }
}
