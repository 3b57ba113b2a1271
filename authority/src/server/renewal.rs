//! Renewal of the certificates of voters, replicas, services and operators; edge machines renew theirs in `machines`.
//!
//! Flow: `Renewals::renew` takes the certificate of the connection, or one that an operator sends, and issues a new one
//! for the same identity, names and key. [`Renewals::keep_own`] renews the certificate of this process, without a
//! request. Invariant: the caller proves that it has the key. A revoked certificate is never renewed, an expired one
//! only if a node or a valid operator requests it. An operator's certificate that was issued for a short time can only
//! be renewed by another operator. The line in the audit log is written before the certificate is sent.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cinnabar_authority_api::oidc::is_signed_in;
use cinnabar_runtime::mtls::certificate_validity_s;
use cinnabar_runtime::mtls::renewal::RenewalError;
use cinnabar_runtime::pki::{RENEWED_DAYS, RENEWING_ROLES, REQUEST_BYTES_MAX, is_issued_by};
use cinnabar_runtime::proto::renewal_server::{Renewal, RenewalServer};
use cinnabar_runtime::proto::{RenewCertificateRequest, RenewCertificateResponse, TrustRequest, TrustResponse};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Env, Identity, PeerInfo, Revocation, Revocations, Role, Tls, VerifyError};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use x509_parser::pem::parse_x509_pem;

use crate::audit::Audit;
use crate::audit::actions::record_action;
use crate::issuer::certifier::Certifier;
use crate::limits::{OWN_CERTIFICATE_POLL_INTERVAL, RENEWAL_INTERVAL};
use crate::problem::{Code, Problem};
use crate::rotation::cluster_ca::ClusterCa;
use crate::server::access::{RENEWERS, REPORTERS};
use crate::server::machine_service::status;
use crate::server::startup::starting;

/// Largest accepted message in bytes: a request and a certificate, with room.
const MESSAGE_BYTES_MAX: usize = 32 * 1024;
const _: () = assert!(REQUEST_BYTES_MAX + cinnabar_runtime::mtls::CERTIFICATE_BYTES_MAX < MESSAGE_BYTES_MAX);

/// Interval at which the issuer's settings are requested: it may be restarted with other ones.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(2);

const DAY_S: u64 = 24 * 3600;

/// Renews certificates.
pub struct Renewals {
    ca: Arc<Certifier>,
    /// This process's certificate, the trusted CAs, and the revocations.
    tls: Arc<Tls>,
    audit: Arc<Audit>,
    env: Env,
    /// Identities that requested a renewal within the last [`RENEWAL_INTERVAL`].
    lately: Mutex<HashMap<Identity, Instant>>,
    /// Only for the time before the store is read: the revocations that the last process knew. Those of `tls` stay
    /// empty until then, or a voter whose revocation was removed meanwhile could never report that.
    remembered: Option<Arc<Revocations>>,
    /// Receives the processes' reports about the CAs that they trust; set once callers are served.
    pub cluster_ca: OnceLock<Arc<ClusterCa>>,
}

impl Renewals {
    /// Issues certificates with this CA, to the callers that `tls` trusts.
    pub fn new(ca: Arc<Certifier>, tls: Arc<Tls>, audit: Arc<Audit>, env: Env) -> Arc<Self> {
        Arc::new(Self { ca, tls, audit, env, lately: Mutex::default(), remembered: None, cluster_ca: OnceLock::new() })
    }

    /// The renewals for the time before the store is read: only those that the store needs to run again.
    pub fn early(&self, revoked: Vec<Revocation>) -> Arc<Self> {
        let remembered = Arc::<Revocations>::default();
        remembered.replace(revoked);
        let (ca, tls, audit, env) = (self.ca.clone(), self.tls.clone(), self.audit.clone(), self.env.clone());
        let (lately, remembered, cluster_ca) = (Mutex::default(), Some(remembered), OnceLock::new());
        Arc::new(Self { ca, tls, audit, env, lately, remembered, cluster_ca })
    }

    /// Without the store, a revocation or the end of a CA's replacement may be unknown. A voter's new certificate keeps
    /// its issue time, so the revocation still covers it. A certificate of the previous CA must wait.
    fn check_early(&self, identity: &Identity, old: &[u8]) -> Result<(), Problem> {
        let Some(remembered) = &self.remembered else { return Ok(()) };
        let ca = parse_x509_pem(self.ca.ca_pem().as_bytes()).map(|(_, pem)| pem.contents).unwrap_or_default();
        let may_renew = identity.role == Role::Voter && is_issued_by(old, &ca);
        if may_renew && remembered.check(identity, old).is_ok() { Ok(()) } else { Err(starting()) }
    }

    /// The service with its limits; put [`crate::server::access::guard`] before it.
    pub fn server(self: Arc<Self>) -> RenewalServer<Self> {
        RenewalServer::from_arc(self).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Renews the certificate `old` (DER) for the key that signed the request. It may have expired, at most `grace`
    /// ago.
    ///
    /// # Errors
    /// `unauthenticated` for a certificate that is revoked, of another CA, or expired for too long; `forbidden` for an
    /// edge machine's; `certificate-request`; `rate-limited`; `unavailable`.
    async fn renew(&self, by: &Identity, old: &[u8], request: &[u8], grace: Duration) -> Result<String, Problem> {
        let (now_ms, grace_s) = (self.env.clock.unix_ms(), grace.as_secs());
        let (first_s, last_s) = certificate_validity_s(old).map_err(|fault| refused(&fault))?;
        let now_s = now_ms / 1000;
        let is_near = now_s.saturating_add(grace_s) >= first_s && now_s <= last_s.saturating_add(grace_s);
        let checked_s = if is_near { now_s.max(first_s).min(last_s) } else { now_s };
        let identity = self.tls.identify(old, checked_s * 1000).map_err(|fault| refused(&fault))?;
        if identity.role == Role::Edge {
            let detail = "The certificate is an edge machine's, which renews it by itself.";
            return Err(Problem::new(Code::Forbidden, detail).hint("If it cannot, enrol the machine again."));
        }
        // A renewed certificate keeps its start, so it never counts as short. The issuer refuses one from a sign-in.
        let is_own = identity == *by && !is_signed_in(&identity.name);
        if identity.role == Role::Operator && is_own && last_s - first_s < u64::from(RENEWED_DAYS) * DAY_S {
            let detail = format!("The certificate of {identity} was issued for less than {RENEWED_DAYS} days.");
            return Err(Problem::new(Code::Forbidden, detail).hint("Have another operator renew it."));
        }
        self.check_early(&identity, old)?;
        if let Some(cluster_ca) = self.cluster_ca.get() {
            cluster_ca.check_issuer()?;
        }
        // Counted before the request is checked: a check costs more than a request.
        self.count(&identity)?;
        let renewed = self.ca.renew(old, request).await?;
        let actor = format!("{} {}", by.role, by.name);
        record_action(&self.audit, &actor, "renew certificate", &identity, &[]).await?;
        Ok(renewed)
    }

    /// Limits an identity to one renewal, and one line of the audit log, in each [`RENEWAL_INTERVAL`].
    fn count(&self, identity: &Identity) -> Result<(), Problem> {
        let (now, mut lately) = (self.env.clock.now(), self.lately.lock());
        lately.retain(|_, asked| now.duration_since(*asked) < RENEWAL_INTERVAL);
        if lately.contains_key(identity) {
            let detail = format!("A renewal for {identity} was asked for a moment ago.");
            let hint = format!("Ask again in {} seconds.", RENEWAL_INTERVAL.as_secs());
            return Err(Problem::new(Code::RateLimited, detail).hint(hint));
        }
        lately.insert(identity.clone(), now);
        Ok(())
    }

    /// Renews this process's certificate if it is due, even after it has expired: this process can use the CA key and
    /// needs no valid certificate.
    ///
    /// # Errors
    /// The reason for the failure; the old certificate stays in use.
    pub async fn renew_own(&self) -> Result<(), String> {
        if !self.tls.is_due() {
            return Ok(());
        }
        let (us, tls) = (self.tls.identity(), self.tls.clone());
        let request = blocking(move || tls.renewal_request()).await;
        let request = request.map_err(|error| error.to_string())?.map_err(|error: RenewalError| error.to_string())?;
        let renewed = self.renew(us, &self.tls.certificate(), &request, Duration::MAX).await;
        let (renewed, tls) = (renewed.map_err(|problem| problem.detail().to_owned())?, self.tls.clone());
        let installed = blocking(move || tls.install(&renewed)).await;
        installed.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        tracing::info!(not_after_s = self.tls.not_after_s(), "our certificate was renewed");
        Ok(())
    }

    /// Keeps this process's certificate valid, and the issuer's `lifetimes.grace_days` in force at its port, until the
    /// future is dropped. Neither needs the store.
    pub async fn keep_own(self: Arc<Self>) {
        tokio::join!(self.keep_valid(), self.follow_grace());
    }

    async fn follow_grace(&self) {
        loop {
            self.ca.refresh().await;
            self.tls.set_grace(self.ca.lifetimes().grace());
            tokio::time::sleep(SETTINGS_INTERVAL).await;
        }
    }

    async fn keep_valid(&self) {
        // The issuer's process may still be opening its keys when this one starts.
        let mut pause = RENEWAL_INTERVAL / 2;
        loop {
            pause = match self.renew_own().await {
                Ok(()) => OWN_CERTIFICATE_POLL_INTERVAL,
                Err(problem) => {
                    tracing::warn!(problem, "our certificate was not renewed");
                    (2 * pause).min(OWN_CERTIFICATE_POLL_INTERVAL)
                }
            };
            tokio::select! {
                () = self.tls.wanted() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }
}

fn refused(fault: &VerifyError) -> Problem {
    let hint = "Issue another one: `cinnabar-issuer issue` on the authority's machine.";
    Problem::new(Code::Unauthenticated, format!("This is not renewed: {fault}.")).hint(hint)
}

#[tonic::async_trait]
impl Renewal for Renewals {
    async fn renew_certificate(
        &self,
        request: Request<RenewCertificateRequest>,
    ) -> Result<Response<RenewCertificateResponse>, Status> {
        let denied = |_| Status::permission_denied("only a member of the cluster may renew its certificate");
        let peer = request.extensions().get::<PeerInfo>().cloned().unwrap_or_default();
        let caller = peer.require(RENEWERS).map_err(denied)?;
        let RenewCertificateRequest { certificate_request, certificate } = request.into_inner();
        let own = peer.certificate.as_deref().unwrap_or_default();
        let grace = self.ca.lifetimes().grace();
        let renewed = if certificate.is_empty() || certificate == own {
            let grace = if RENEWING_ROLES.contains(&caller.role) { grace } else { Duration::ZERO };
            self.renew(caller, own, &certificate_request, grace).await
        } else {
            // A connection stays open when the certificate that opened it expires.
            self.tls.identify(own, self.env.clock.unix_ms()).map_err(|fault| status(&refused(&fault)))?;
            peer.require(&[Role::Operator])
                .map_err(|_| Status::permission_denied("only an operator may renew another's certificate"))?;
            self.renew(caller, &certificate, &certificate_request, grace).await
        };
        let certificate_pem = renewed.map_err(|problem| status(&problem))?;
        Ok(Response::new(RenewCertificateResponse { certificate_pem }))
    }

    async fn trust(&self, request: Request<TrustRequest>) -> Result<Response<TrustResponse>, Status> {
        let denied = |_| Status::permission_denied("only a member of the cluster may report which CAs it trusts");
        let peer = request.extensions().get::<PeerInfo>().cloned().unwrap_or_default();
        let caller = peer.require(REPORTERS).map_err(denied)?;
        let cluster_ca = self.cluster_ca.get().ok_or_else(|| Status::unavailable("the authority is starting"))?;
        let own = peer.certificate.as_deref().unwrap_or_default();
        Ok(Response::new(cluster_ca.report(caller, own, &request.get_ref().authorities)))
    }
}
