//! Canaries: the authority's own certificates, with which every machine checks that each kind of key is usable.
//!
//! Flow: `choice` derives the wanted canaries from the records. [`Canaries::look`] deletes all others, and issues
//! those that are missing, expire soon, or are wrapped to another policy key than a customer's new key would be.
//! [`shares`] adds up the counts that machines report.
//! Invariant: a canary is replaced by one with a new key pair, never unwrapped. So it needs no system secret key, and
//! delays no rotation. No state is kept between two checks (docs/adr/0020-canaries.md).

mod choice;
pub mod shares;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_abe::SecretBytes;
use cinnabar_authority_api::http::Shares;
use cinnabar_authority_api::records::{Cert, Content, EchoedOptions, PolicyIdField, PolicyRef};
use cinnabar_authority_api::{CertId, Hostname, PolicyKeyVersion, RecordKey, canary};
use rcgen::{CertificateParams, DnType, KeyPair};
use time::OffsetDateTime;
use zeroize::Zeroizing;

use self::choice::Wanted;
use crate::audit::actions::record_action;
use crate::customers::policies::exposure::Exposure;
use crate::customers::policies::key::{KeyRequirements, NewKey, rest_on_rules};
use crate::customers::uploads::{Uploads, wrapped};
use crate::fleet::reports::Reports;
use crate::input::certificate;
use crate::issuer::OURSELVES;
use crate::limits::{CANARY_AGAIN_MS, CANARY_POLL_INTERVAL_MS, CANARY_RENEWED_S, CANARY_VALID_S};
use crate::problem::{Problem, internal};
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;
use crate::records::serving;

/// Service that keeps the canaries.
pub struct Canaries {
    /// Has the records, the policies and the audit log.
    pub uploads: Arc<Uploads>,
    /// Has the machines' counts.
    pub reports: Arc<Reports>,
    /// Are canaries wanted? If not, existing ones are deleted.
    pub is_on: bool,
}

/// A canary that is not in the store yet.
struct Draft {
    wanted: Wanted,
    /// Its record, without the policy key and the wrapped key.
    cert: Cert,
    private_key: SecretBytes,
    /// The next key of its policy, if that has no usable one.
    policy_key: Option<NewKey>,
}

impl Canaries {
    /// Keeps the canaries until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let mut pause_ms = CANARY_POLL_INTERVAL_MS;
        loop {
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            pause_ms = CANARY_POLL_INTERVAL_MS;
            if let Err(problem) = self.look().await {
                tracing::warn!(problem = problem.detail(), "the canaries are not up to date");
                // Each attempt may add a line to the audit log.
                pause_ms = CANARY_AGAIN_MS;
            }
        }
    }

    /// Deletes and issues canaries until the store has exactly the wanted ones.
    ///
    /// # Errors
    /// `unavailable`, `conflict`, `internal`. Call it again.
    pub async fn look(&self) -> Result<(), Problem> {
        let publisher = &self.uploads.publisher;
        if publisher.guard().check().is_err() {
            // Nothing is written to a store that is not ours.
            return Ok(());
        }
        let wanted = if self.is_on { self.uploads.blocking(choice::wanted).await? } else { Vec::new() };
        let stored = publisher.record_index().read().canaries().clone();
        for (id, info) in &stored {
            if !wanted.iter().any(|one| one.id == *id && info.hostnames == [one.profile.hostname()]) {
                self.delete(id).await?;
            }
        }
        for one in wanted {
            let is_due = is_due(&publisher.record_index().read(), &one, self.uploads.env.clock.unix_ms());
            if is_due {
                self.issue(one).await?;
            }
        }
        Ok(())
    }

    /// The share of successful probes for each canary.
    pub fn shares(&self) -> Shares {
        shares::of(&self.uploads.publisher.record_index().read(), &self.reports.recent())
    }

    async fn delete(&self, id: &CertId) -> Result<(), Problem> {
        let key = RecordKey::Cert(canary::zone(), id.clone());
        record_action(&self.uploads.audit, OURSELVES, "delete canary", &key, &[]).await?;
        let written = self.uploads.publisher.transact(|record_index| {
            let mut plan = Plan::new();
            if let Some(info) = record_index.canaries().get(id) {
                serving::end(record_index, &mut plan, id, &info.hostnames);
                plan.end::<Cert>(key.clone());
            }
            Ok::<_, Problem>((plan, ()))
        });
        written.await.map(drop)
    }

    async fn issue(&self, wanted: Wanted) -> Result<(), Problem> {
        let draft = self.uploads.blocking(move |uploads| Draft::new(uploads, wanted)).await?;
        let details = [("profile", draft.wanted.profile.as_str()), ("policy", draft.wanted.policy.canonical.as_str())];
        record_action(&self.uploads.audit, OURSELVES, "issue canary", &draft.cert.key(), &details).await?;
        let written =
            self.uploads.publisher.transact(|record_index| Ok((draft.plan(&self.uploads, record_index)?, ())));
        written.await.map(drop)
    }
}

/// Is this canary missing, near its end, or not wrapped to the usable key of its policy?
fn is_due(record_index: &RecordIndex, wanted: &Wanted, now_ms: u64) -> bool {
    let Some(info) = record_index.canaries().get(&wanted.id) else { return true };
    let usable = Exposure::of(record_index).usable(record_index, &wanted.policy.id).map(|key| key.record.reference());
    usable != Some(info.policy) || info.candidate.not_after_s <= now_ms / 1_000 + CANARY_RENEWED_S
}

impl Draft {
    /// Creates the key pair, the certificate and, if needed, the policy's key. Takes some milliseconds.
    fn new(uploads: &Uploads, wanted: Wanted) -> Result<Self, Problem> {
        let now_ms = uploads.env.clock.unix_ms();
        let made = self_signed(&wanted.profile.hostname(), now_ms / 1_000);
        let (chain, key) = made.map_err(|error| internal("a canary's certificate", &error))?;
        let checked = certificate::check(&chain, Some(key.as_str()), now_ms / 1_000);
        let checked = checked.map_err(|error| internal("a canary's certificate", &error))?;
        let private_key = checked.private_key_pkcs8.ok_or_else(|| internal("a canary's key", &"it is missing"))?;
        let next = {
            let record_index = uploads.publisher.record_index().read();
            let is_missing = Exposure::of(&record_index).usable(&record_index, &wanted.policy.id).is_none();
            is_missing.then(|| KeyRequirements::of(&record_index, &wanted.policy.id, now_ms)).transpose()?
        };
        let policy_key = next.map(|next| NewKey::make(&wanted.policy, next, &uploads.cluster, &*uploads.env.rng));
        let cert = Cert {
            zone: canary::zone(),
            id: wanted.id.clone(),
            chain: checked.chain.into_iter().map(Bytes::from).collect(),
            hostnames: checked.hostnames,
            key_type: checked.key_type,
            spki_sha256: checked.spki_sha256,
            policy: PolicyRef { id: PolicyIdField(wanted.policy.id), version: PolicyKeyVersion::FIRST },
            policy_text: wanted.policy.text.clone(),
            wrapped_key: Bytes::new(),
            served_by: None,
            created_ms: now_ms,
            uploaded_ms: now_ms,
            tls: Default::default(),
            sent: EchoedOptions::default(),
            earlier: Vec::new(),
        };
        Ok(Self { wanted, cert, private_key, policy_key: policy_key.transpose()? })
    }

    /// Plans its records; an empty plan if the records have changed in the meantime, perhaps by another process.
    fn plan(&self, uploads: &Uploads, record_index: &RecordIndex) -> Result<Plan, Problem> {
        let (mut plan, mut cert, now_ms) = (Plan::new(), self.cert.clone(), uploads.env.clock.unix_ms());
        let policy = &self.wanted.policy;
        // Is its name used by another canary, or its id under another name?
        let is_taken =
            record_index.canaries().iter().any(|(id, info)| (*id == cert.id) != (info.hostnames == cert.hostnames));
        let is_outdated = record_index.rotations().restriction_id() != policy.restriction();
        if is_taken || is_outdated || !is_due(record_index, &self.wanted, now_ms) {
            return Ok(plan);
        }
        let record = match (Exposure::of(record_index).usable(record_index, &policy.id), &self.policy_key) {
            (Some(usable), _) => {
                plan.rest_on(usable.record.key());
                &usable.record
            }
            (None, Some(new)) if new.is_next(record_index) => {
                new.put(&mut plan);
                new.record()
            }
            (None, _) => return Ok(plan),
        };
        rest_on_rules(record_index, &mut plan);
        cert.policy = record.reference();
        let (rng, cluster) = (&*uploads.env.rng, &uploads.cluster);
        cert.wrapped_key = wrapped(rng, record.public_key, &cert.context(cluster), &self.private_key)?;
        serving::put(record_index, &mut plan, &cert, &[]);
        plan.put(cert);
        Ok(plan)
    }
}

/// A self-signed certificate for a name, and its new P-256 key; both PEM.
fn self_signed(hostname: &Hostname, now_s: u64) -> Result<(String, Zeroizing<String>), rcgen::Error> {
    let at = |second| OffsetDateTime::UNIX_EPOCH + Duration::from_secs(second);
    let mut params = CertificateParams::new([hostname.to_string()])?;
    params.distinguished_name.push(DnType::CommonName, hostname.as_str());
    (params.not_before, params.not_after) = (at(now_s), at(now_s + CANARY_VALID_S));
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    Ok((params.self_signed(&key)?.pem(), Zeroizing::new(key.serialize_pem())))
}
