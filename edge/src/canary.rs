//! Probes with the authority's canaries: can this machine get a signature under each profile, now?
//!
//! Flow: for each profile, [`Prober`] looks up the canary by its name, requests the signature of a TLS 1.3 handshake as
//! a terminator would, and verifies it with the certificate's public key. The result goes to [`metrics`] and to the
//! [`history`].
//! Invariant: a profile has one probe at a time, about once a minute, and a slow profile delays no other. A probe
//! succeeds only if its signature is valid. Without canaries, nothing is signed, counted or written.

pub mod history;
pub mod metrics;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use cinnabar_authority_api::CertId;
use cinnabar_authority_api::canary::{self, Profile};
use cinnabar_edge_api::proto::Signature;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Input, Rejection, Scheme, SignRequest};
use cinnabar_runtime::{Env, Shutdown};
use futures::future::{BoxFuture, join_all};
use x509_parser::prelude::{FromDer, X509Certificate};

use self::history::History;
use crate::limits::{CANARY_INTERVAL, CANARY_JITTER, CANARY_POLL_INTERVAL, CANARY_SPREAD_PER_MACHINE, CANARY_TIMEOUT};
use crate::record_index::{CertRef, RecordIndex, Unusable};

/// Requests a signature in the same way as a service of this machine.
pub type Sign = Box<dyn Fn(SignRequest) -> BoxFuture<'static, Result<Signature, Rejection>> + Send + Sync>;

/// Probes the canaries.
pub struct Prober {
    /// The records.
    pub record_index: RecordIndex,
    /// The source of signatures.
    pub sign: Sign,
    /// The counts of the last 31 days.
    pub history: Arc<History>,
    /// Clock and randomness.
    pub env: Env,
}

/// Reason why a probe failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Refused(#[from] Rejection),
    #[error("the signature of {0} does not fit the certificate's public key")]
    Invalid(String),
}

/// The state of one profile's probes.
#[derive(Default)]
struct Watched {
    /// The profile's canary when it was last found.
    id: Option<CertId>,
    is_failing: bool,
}

impl Prober {
    /// Probes until the shutdown.
    pub async fn run(self, shutdown: Shutdown) {
        let this = &self;
        let watch = |profile| async move {
            let mut watched = Watched::default();
            loop {
                let pause = this.step(profile, &mut watched).await;
                tokio::time::sleep(pause).await;
            }
        };
        let profiles: Vec<_> = Profile::all().map(watch).collect();
        shutdown.run_or_stop(join_all(profiles)).await;
    }

    /// Makes at most one probe, and returns the time until the next step.
    async fn step(&self, profile: Profile, watched: &mut Watched) -> Duration {
        let begun = self.env.clock.now();
        let result = match self.find(profile) {
            Ok(None) => {
                *watched = Watched::default();
                return CANARY_POLL_INTERVAL;
            }
            Ok(Some(cert)) if watched.id.as_ref() != Some(&cert.cert.id) => {
                *watched = Watched { id: Some(cert.cert.id.clone()), is_failing: false };
                metrics::start(profile);
                // The holders need a moment to get a new canary, too, and not all machines may ask them at once.
                let machines = u32::try_from(self.record_index.machines()).unwrap_or(u32::MAX);
                return CANARY_POLL_INTERVAL
                    + self.part_of((CANARY_SPREAD_PER_MACHINE * machines).min(CANARY_INTERVAL));
            }
            Ok(Some(cert)) => match self.probe(&cert).await {
                // The canary was deleted during the probe.
                Err(_) if matches!(self.find(profile), Ok(None)) => return CANARY_POLL_INTERVAL,
                result => result,
            },
            // No record is usable, so it is not known whether this profile has a canary.
            Err(error) if watched.id.is_none() && !error.is_rejection() => return CANARY_POLL_INTERVAL,
            Err(error) => Err(Rejection::from(error).into()),
        };
        self.count(profile, watched, &result, self.env.clock.now().saturating_duration_since(begun));
        CANARY_INTERVAL - CANARY_JITTER + self.part_of(2 * CANARY_JITTER)
    }

    /// The canary that serves a profile's name; none if the authority keeps none, or if a restriction forbids this
    /// machine to request signatures.
    fn find(&self, profile: Profile) -> Result<Option<CertRef>, Unusable> {
        if !self.record_index.may_serve(self.record_index.me()) {
            return Ok(None);
        }
        match self.record_index.serving(&profile.hostname()) {
            Ok(found) => Ok(found.into_iter().map(|(_, cert)| cert).find(|cert| canary::is_zone(&cert.cert.zone))),
            Err(Unusable::Unknown | Unusable::Ended) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Requests the signature of a new transcript, and verifies it.
    async fn probe(&self, cert: &CertRef) -> Result<Signature, Failure> {
        let mut transcript = [0; 32];
        self.env
            .rng
            .fill(&mut transcript)
            .map_err(|error| Rejection::new(RejectionCode::Internal, error.to_string()))?;
        let input = Input::certificate_verify(&transcript);
        let (zone, id) = (cert.cert.zone.to_string(), cert.cert.id.to_string());
        let request = SignRequest::new(zone, id, cert.cert.spki_sha256, Scheme::EcdsaSecp256r1Sha256, input.clone());
        let answer = tokio::time::timeout(CANARY_TIMEOUT, (self.sign)(request)).await;
        let signature = answer.map_err(|_| Rejection::new(RejectionCode::Deadline, "no answer in time"))??;
        if verifies(cert, &input, &signature.signature) {
            Ok(signature)
        } else {
            Err(Failure::Invalid(signature.machine))
        }
    }

    fn count(&self, profile: Profile, watched: &mut Watched, result: &Result<Signature, Failure>, took: Duration) {
        match result {
            Ok(signature) => {
                // From the signed records: no peer can choose the value of a label.
                let signer = signature.machine.parse().ok().and_then(|id| self.record_index.machine(&id));
                metrics::signed(profile, signer.as_ref().map(|signer| &signer.machine.data_center), took);
            }
            Err(Failure::Refused(rejection)) => metrics::failed(profile, rejection.word()),
            Err(Failure::Invalid(_)) => metrics::failed(profile, metrics::INVALID),
        }
        match (result, std::mem::replace(&mut watched.is_failing, result.is_err())) {
            (Err(error), false) => tracing::warn!(%profile, %error, "the probe of a canary failed"),
            (Ok(_), true) => tracing::info!(%profile, "the probe of a canary succeeds again"),
            _ => {}
        }
        if let Some(id) = &watched.id {
            self.history.count(id, result.is_ok(), self.env.clock.unix_ms());
        }
    }

    /// A random part of a time; half of it without randomness.
    fn part_of(&self, time: Duration) -> Duration {
        let mut bytes = [0; 2];
        let drawn = self.env.rng.fill(&mut bytes).map_or(u16::MAX / 2, |()| u16::from_le_bytes(bytes));
        time * u32::from(drawn) / u32::from(u16::MAX)
    }
}

/// Would a TLS client that has this certificate accept the signature?
fn verifies(cert: &CertRef, input: &Input, signature: &[u8]) -> bool {
    let leaf = cert.cert.chain.first().and_then(|der| X509Certificate::from_der(der).ok());
    let (Some((_, leaf)), Input::Message(message)) = (leaf, input) else { return false };
    let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &leaf.public_key().subject_public_key.data);
    key.verify(message, signature).is_ok()
}
