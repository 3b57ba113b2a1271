//! Uploads of keys that their owner has prewrapped: the authority receives them only wrapped
//! (docs/adr/0029-prewrapping.md).
//!
//! Flow: [`Uploads::offer`] names the policy's key, and creates it within the zone's limits if there is none. The
//! upload repeats the offer's ticket and key. Its check builds the offer again and verifies the proof, so no state is
//! kept between the two calls.
//! Invariant: the wrapped bytes are stored only under the policy key, id and certificate that the proof covers. Their
//! content is unknown: every reader must expect that they do not open, or contain another key.

use std::sync::Arc;

use base64ct::{Base64, Encoding};
use bytes::Bytes;
use cinnabar_abe::envelope::WrappedSecret;
use cinnabar_authority_api::http::PrewrappedKeyUpload;
use cinnabar_authority_api::prewrap::Offer;
use cinnabar_authority_api::records::{Content, PolicyRecord, PolicyRef, Zone};
use cinnabar_authority_api::{CertId, RecordKey, ZoneId};

use super::to_pem;
use crate::audit::actions::record_action;
use crate::customers::policies::Decision;
use crate::customers::policies::exposure::Exposure;
use crate::customers::policies::key::key_in_use;
use crate::customers::policies::revocation::Waiver;
use crate::customers::uploads::again::contended;
use crate::customers::uploads::{Upload, Uploads, acknowledged, check_quota};
use crate::digest::sha256;
use crate::input::certificate::{self, Checked};
use crate::limits::PRIVATE_KEY_BYTES_MAX;
use crate::problem::{Code, Problem, internal};
use crate::records::publisher::{Plan, TRIES_MAX};
use crate::records::record_index::RecordIndex;

/// The start of a dry run's ticket. The proof covers it, so a reader of the request cannot make a real upload of it.
const DRY: &str = "dry-";

/// The field `prewrapped_key` of an upload.
#[derive(Debug)]
pub struct PrewrappedKey {
    ticket: String,
    policy_key: String,
    wrapped: WrappedSecret,
    proof: Vec<u8>,
}

/// A prewrapped key whose proof was verified.
pub(super) struct ProvenKey {
    policy: PolicyRef,
    wrapped: Bytes,
}

impl PrewrappedKey {
    /// Decodes the field.
    ///
    /// # Errors
    /// `invalid-field`.
    pub fn parse(sent: PrewrappedKeyUpload) -> Result<Self, Problem> {
        let PrewrappedKeyUpload { ticket, policy_key, wrapped, proof } = sent;
        let bytes = |name: &str, text: &str| {
            let found = Base64::decode_vec(text).ok();
            found.filter(|bytes| bytes.len() <= PRIVATE_KEY_BYTES_MAX).ok_or_else(|| {
                let detail = format!("`{name}` must be Base64 of at most {PRIVATE_KEY_BYTES_MAX} bytes.");
                Problem::new(Code::InvalidField, detail).at(format!("/prewrapped_key/{name}"))
            })
        };
        let (wrapped, proof) = (bytes("wrapped", &wrapped)?, bytes("proof", &proof)?);
        let wrapped = WrappedSecret::from_bytes(&wrapped).map_err(|error| {
            Problem::new(Code::InvalidField, format!("`wrapped` cannot be read: {error}."))
                .at("/prewrapped_key/wrapped")
        })?;
        Ok(Self { ticket, policy_key, wrapped, proof })
    }

    /// The id of a new certificate. It is a hash, so that a customer cannot choose the id of another record.
    pub(super) fn new_id(&self, zone: &ZoneId) -> CertId {
        id_of(zone, &self.ticket)
    }
}

impl ProvenKey {
    /// The wrapped bytes, if this is the policy key for which they were made.
    pub(super) fn under(&self, policy: &PolicyRecord) -> Result<Bytes, Problem> {
        if policy.reference() == self.policy { Ok(self.wrapped.clone()) } else { Err(outdated()) }
    }
}

fn id_of(zone: &ZoneId, ticket: &str) -> CertId {
    let digest = sha256(format!("cinnabar sealed id v1 {zone} {ticket}").as_bytes());
    hex::encode(&digest[..16]).parse().expect("32 hexadecimal digits are an id")
}

/// The ticket for the next change of a certificate that has a record. It names the record's version, so a recorded
/// upload cannot bring back an earlier policy.
fn ticket_of(record_index: &RecordIndex, zone: &ZoneId, id: &CertId) -> Option<String> {
    let version = record_index.standing(&RecordKey::Cert(zone.clone(), id.clone())).version;
    (version > 0).then(|| format!("{id}.{version}"))
}

pub(super) fn outdated() -> Problem {
    Problem::new(Code::Conflict, "The key was prewrapped for another policy key, or the certificate has changed since.")
        .at("/prewrapped_key")
        .hint("Request another offer for the same certificate and policy, and prewrap the key again.")
}

impl Uploads {
    /// Offers the policy key for an upload with this certificate and policy. `replaces` is the certificate that the
    /// upload will replace; absent fields keep its values. A dry run stores nothing.
    ///
    /// # Errors
    /// The codes of certificates and policies, except `few-holders`; `not-found`, `quota`, `conflict`.
    pub async fn offer(
        self: &Arc<Self>,
        actor: &str,
        zone: &ZoneId,
        replaces: Option<CertId>,
        upload: Upload,
    ) -> Result<Offer, Problem> {
        let zone = self.zone(zone)?;
        let Upload { mut certificate, mut policy, acknowledge, dry_run, .. } = upload;
        acknowledged(&acknowledge)?;
        let mut seed = [0; 16];
        self.env.rng.fill(&mut seed).map_err(|error| internal("no randomness", &error))?;
        let prefix = if dry_run { DRY } else { "" };
        let seed = format!("{prefix}{}", hex::encode(seed));
        match &replaces {
            Some(id) => {
                let old = self.cert(&zone.id, id).await?.content;
                certificate.get_or_insert_with(|| to_pem(&old.chain));
                policy.get_or_insert(old.policy_text);
            }
            None => check_quota(&self.publisher.record_index().read(), &zone)?,
        }
        let id = replaces.unwrap_or_else(|| id_of(&zone.id, &seed));
        let missing = || Problem::new(Code::MissingField, "`certificate` is missing.").at("/certificate");
        let (chain, owner) = (certificate.ok_or_else(missing)?, zone.clone());
        let checked = self.blocking(move |this| {
            let checked = certificate::check(&chain, None, this.env.clock.unix_ms() / 1_000);
            let checked = checked.map_err(|error| error.problem())?;
            this.check_names(&owner, &checked.hostnames)?;
            Ok((checked, this.policies.decide(&policy.unwrap_or_default(), "/policy")?))
        });
        let (checked, mut decision) = checked.await?;
        decision.waiver = Waiver::of(&acknowledge, Some(checked.spki_sha256));
        let user = RecordKey::Cert(zone.id.clone(), id.clone());
        let key = if dry_run {
            self.policies.existing_key(&zone, user, &decision, true, self.env.clock.unix_ms())?;
            self.policies.dry_run_key(&zone.id, &decision)?
        } else {
            self.offered_key(actor, &zone, user, &mut decision).await?
        };
        let ticket = ticket_of(&self.publisher.record_index().read(), &zone.id, &id);
        let ticket = ticket.map_or(seed, |ticket| format!("{prefix}{ticket}"));
        Ok(self.describe(&zone.id, &id, &checked, key, ticket))
    }

    /// The policy's public key, which is created if there is none. A new policy counts against the zone's budget.
    async fn offered_key(
        self: &Arc<Self>,
        actor: &str,
        zone: &Zone,
        user: RecordKey,
        decision: &mut Decision,
    ) -> Result<(PolicyRef, [u8; 32]), Problem> {
        for _ in 0..TRIES_MAX {
            let key = self.decide_again(zone, user.clone(), decision).await?;
            let settle = |record_index: &RecordIndex| {
                let mut plan = Plan::new();
                let record = key.settle(record_index, &mut plan, zone, self.env.clock.unix_ms())?;
                Ok::<_, Problem>((plan, record))
            };
            let (plan, mut record) = settle(&self.publisher.record_index().read())?;
            if let Some(new) = record.as_ref().filter(|_| !plan.is_empty()) {
                let is_made = plan.keys().any(|key| *key == new.key());
                let action = if is_made { "make policy key" } else { "offer policy key" };
                let details = [("zone", zone.id.as_str()), ("policy", &decision.compiled.canonical)];
                record_action(&self.audit, actor, action, &new.key(), &details).await?;
                record = self.publisher.transact(settle).await?.0;
            }
            if let Some(record) = record {
                return Ok((record.reference(), record.public_key));
            }
        }
        Err(contended())
    }

    fn describe(
        &self,
        zone: &ZoneId,
        id: &CertId,
        checked: &Checked,
        key: (PolicyRef, [u8; 32]),
        ticket: String,
    ) -> Offer {
        let (key, public_key) = key;
        Offer {
            cluster: self.cluster.as_str().to_owned(),
            zone: zone.clone(),
            id: id.clone(),
            key_fingerprint: hex::encode(checked.spki_sha256),
            policy_id: key.id.0.to_string(),
            policy_key_version: key.version.0,
            policy_key: hex::encode(public_key),
            ticket,
        }
    }

    /// Verifies the prewrapped key of an upload, if it has one.
    pub(super) fn check_prewrapped(
        &self,
        upload: &Upload,
        zone: &ZoneId,
        id: &CertId,
        checked: &Checked,
        decision: &Decision,
    ) -> Result<Option<ProvenKey>, Problem> {
        let Some(sent) = &upload.prewrapped_key else { return Ok(None) };
        if checked.private_key_pkcs8.is_some() {
            let detail = "`prewrapped_key` excludes `private_key` and `key_servers`.";
            return Err(Problem::new(Code::ExclusiveFields, detail).at("/prewrapped_key").hint("Send one of them."));
        }
        let ticket = match sent.ticket.strip_prefix(DRY) {
            Some(_) if !upload.dry_run => {
                let problem =
                    Problem::new(Code::Conflict, "The key was prewrapped for a dry run.").at("/prewrapped_key");
                return Err(problem.hint("Request an offer without `dry_run`, and prewrap the key again."));
            }
            rest => rest.unwrap_or(&sent.ticket),
        };
        let (policy, offer) = {
            let record_index = self.publisher.record_index().read();
            if ticket_of(&record_index, zone, id).map_or(ticket.contains('.'), |present| present != ticket) {
                return Err(outdated());
            }
            let stored = if upload.dry_run {
                key_in_use(&record_index, zone, &decision.effective)
            } else {
                Exposure::of(&record_index).usable(&record_index, &decision.id).map(|key| &key.record)
            };
            match stored.map(|key| (key.reference(), key.public_key)) {
                Some(key) => (key.0, self.describe(zone, id, checked, key, sent.ticket.clone())),
                // The offer of a dry run named a key that was never stored.
                None if upload.dry_run => return Ok(None),
                None => return Err(outdated()),
            }
        };
        if offer.policy_key != sent.policy_key {
            return Err(outdated());
        }
        if !certificate::has_signed(checked, &offer.message(&sent.wrapped), &sent.proof) {
            let detail = "The proof is not a signature of this offer and these bytes by the certificate's key.";
            return Err(Problem::new(Code::KeyMismatch, detail).at("/prewrapped_key/proof"));
        }
        Ok(Some(ProvenKey { policy, wrapped: Bytes::copy_from_slice(sent.wrapped.as_bytes()) }))
    }
}
