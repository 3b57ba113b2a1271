//! Uploads: the requests, checks and results that customers' [`certificates`] and other secrets share.
//!
//! Invariant: nothing is stored before every check has passed, and then everything or nothing is; the unencrypted key
//! exists only until it is wrapped. A machine that could open a key once may have kept it: narrowing a policy or
//! deleting a certificate takes no key back, and the answers say so.

mod again;
pub mod certificates;
pub mod former;
mod secrets;

use std::sync::Arc;

use bytes::Bytes;
use cinnabar_abe::SecretBytes;
use cinnabar_abe::envelope::{PolicyPublicKey, wrap};
use cinnabar_authority_api::http::{Placement, SecretText};
use cinnabar_authority_api::records::{BundleMethod, TlsVersion, Zone};
use cinnabar_authority_api::{Kind, RecordKey, ZoneId};
use cinnabar_key_storage::start::on_core;
use cinnabar_kv_api::ClientError;
use cinnabar_runtime::id::ClusterId;
use cinnabar_runtime::random::generator;
use cinnabar_runtime::{Env, Rng};
use tokio::sync::Semaphore;

use crate::audit::Audit;
use crate::customers::policies::revocation::REVOKED_MACHINE;
use crate::customers::policies::{Decision, Policies};
use crate::limits::ENDED_PER_KEY;
use crate::problem::{Code, Problem, internal, not_found};
use crate::records::publisher::{Plan, PublishError, Publisher};
use crate::records::record_index::RecordIndex;

/// Name of the customer's acknowledgement that few data centers will hold a key.
pub const FEW_HOLDERS: &str = "few-holders";
/// Name of the customer's acknowledgement that a key pair gets wider limits than another certificate sets for it.
pub const WIDER_LIMITS: &str = "wider-limits";

/// A customer's request. When a certificate is replaced, absent fields keep their values.
#[derive(Debug, Default)]
pub struct Upload {
    /// PEM chain.
    pub certificate: Option<String>,
    /// PEM key.
    pub private_key: Option<SecretText>,
    /// The key as its owner has wrapped it, in place of `private_key`.
    pub prewrapped_key: Option<certificates::prewrapped::PrewrappedKey>,
    /// The key server that has the key, in place of `private_key`.
    pub key_server: Option<certificates::key_servers::Registration>,
    /// The policy's text; an empty one means everywhere.
    pub policy: Option<String>,
    /// The field that contained the policy.
    pub policy_pointer: &'static str,
    /// Was the policy sent as a label?
    pub policy_by_label: bool,
    /// May the zone have the same certificate under another policy? Terraform needs both for a moment.
    pub may_repeat: bool,
    /// Returned to the customer as it was sent.
    pub bundle_method: Option<BundleMethod>,
    /// The policy that limits which machines may request signatures, as the customer wrote it; an empty one allows
    /// every machine.
    pub served_by: Option<String>,
    /// Should terminators offer HTTP/2?
    pub http2: Option<bool>,
    /// The oldest TLS version that visitors may use.
    pub min_tls_version: Option<TlsVersion>,
    /// Warnings that the customer has acknowledged.
    pub acknowledge: Vec<String>,
    /// Could somebody else know the key or the secret that is replaced? Then the new one must be different.
    pub compromised: bool,
    /// Checks everything and stores nothing.
    pub dry_run: bool,
}

impl Decision {
    /// Its effect in a zone that wants `least` holders.
    pub fn placement(self, least: u16) -> Placement {
        let (policy_id, warnings) = (self.id.to_string(), self.warnings(least));
        Placement { canonical: self.compiled.canonical, policy_id, preview: self.preview, warnings }
    }
}

/// Stores, replaces and deletes certificates and other secrets.
pub struct Uploads {
    /// The cluster.
    pub cluster: ClusterId,
    /// Reads and writes the records.
    pub publisher: Arc<Publisher>,
    /// Decides about policies.
    pub policies: Arc<Policies>,
    /// The audit log, which contains each change before it is stored.
    pub audit: Arc<Audit>,
    /// Clocks and randomness.
    pub env: Env,
    /// One permit for each task that keeps a core busy.
    pub cores: Arc<Semaphore>,
}

impl From<PublishError> for Problem {
    fn from(error: PublishError) -> Self {
        match &error {
            PublishError::Store(
                ClientError::Unreachable { .. } | ClientError::Revoked | ClientError::Certificate(_),
            ) => {
                tracing::warn!(%error, "the store does not answer");
                Self::new(Code::Unavailable, "The store does not answer; the change may still be applied in full.")
                    .hint("Check whether it was applied before you retry.")
            }
            PublishError::Store(_) => {
                tracing::error!(%error, "the store refused a change");
                Self::new(Code::Unavailable, "The store refused the change.")
            }
            PublishError::Replaced(replaced) => (*replaced).into(),
            PublishError::SignerEnded => {
                tracing::error!(%error, "this process cannot make changes");
                Self::new(Code::Unavailable, "Another process of the authority has to make this change.")
            }
            PublishError::Contended => Self::new(Code::Conflict, error.to_string()),
            _ => {
                tracing::error!(%error, "a record could not be published");
                Self::new(Code::Internal, "The record could not be created.")
            }
        }
    }
}

impl Uploads {
    /// Runs work that keeps a core busy for milliseconds, outside the asynchronous threads.
    ///
    /// # Errors
    /// Errors of the work itself; `internal`.
    pub async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        let this = self.clone();
        on_core(&self.cores, move || work(&this)).await?
    }

    fn zone(&self, id: &ZoneId) -> Result<Zone, Problem> {
        let record_index = self.publisher.record_index().read();
        record_index.zones().get(id).cloned().ok_or_else(|| not_found("zone"))
    }

    fn decide(&self, zone: &Zone, upload: &Upload, policy: &str) -> Result<Decision, Problem> {
        let acknowledged = acknowledged(&upload.acknowledge)?;
        let decision = self.policies.decide(policy, upload.policy_pointer)?;
        decision.redundancy(zone.limits.data_centers_min, acknowledged, upload.policy_pointer)?;
        Ok(decision)
    }
}

/// Did the caller acknowledge that few data centers will hold a key?
///
/// # Errors
/// `invalid-field` for any other word.
pub fn acknowledged(words: &[String]) -> Result<bool, Problem> {
    if let Some(n) =
        words.iter().position(|word| ![FEW_HOLDERS, REVOKED_MACHINE, WIDER_LIMITS].contains(&word.as_str()))
    {
        let detail =
            format!("Only \"{FEW_HOLDERS}\", \"{REVOKED_MACHINE}\" and \"{WIDER_LIMITS}\" can be acknowledged.");
        return Err(Problem::new(Code::InvalidField, detail).at(format!("/acknowledge/{n}")));
    }
    Ok(words.iter().any(|word| word == FEW_HOLDERS))
}

fn check_quota(record_index: &RecordIndex, zone: &Zone) -> Result<(), Problem> {
    let held = record_index.keys_of(&zone.id);
    if held < zone.limits.keys_max as usize {
        return Ok(());
    }
    Err(Problem::new(Code::Quota, format!("Zone {} holds {held} keys, which is its limit.", zone.id)))
}

/// Refuses new names to a zone that has reached its limit of deleted ones.
fn check_ended(record_index: &RecordIndex, plan: &Plan, zone: &Zone) -> Result<(), Problem> {
    let is_new = |key: &RecordKey| {
        matches!(key.kind(), Kind::Cert | Kind::Secret | Kind::Sni | Kind::Request | Kind::Challenge)
            && record_index.standing(key).version == 0
    };
    let ended = record_index.ended_of(&zone.id);
    if ended < zone.limits.keys_max.saturating_mul(ENDED_PER_KEY) as usize || !plan.keys().any(is_new) {
        return Ok(());
    }
    let detail =
        format!("Zone {} has deleted {ended} hostnames, certificates and secrets, which is its limit.", zone.id);
    Err(Problem::new(Code::Quota, detail)
        .hint("Replace the certificate under its id, use names that the zone had, or ask for a higher `keys_max`."))
}

/// Wraps a secret to the public half of a policy's key.
pub(crate) fn wrapped(
    rng: &dyn Rng,
    public_key: [u8; 32],
    context: &cinnabar_abe::envelope::Context<'_>,
    secret: &SecretBytes,
) -> Result<Bytes, Problem> {
    let public = PolicyPublicKey::from_bytes(public_key).map_err(|error| internal("a policy's key", &error))?;
    let mut random = generator(rng).map_err(|error| internal("no randomness", &error))?;
    let wrapped = wrap(&mut random, &public, context, secret.expose());
    let wrapped = wrapped.map_err(|error| internal("cannot wrap a secret", &error))?;
    Ok(Bytes::copy_from_slice(wrapped.as_bytes()))
}
