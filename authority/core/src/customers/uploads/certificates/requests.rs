//! Requests: key pairs that the authority makes, and that wait for their certificates.
//!
//! Flow: [`Uploads::request`] makes a key pair and its signing request, and wraps the private key into a `request/`
//! record. `complete` moves the wrapped key into a certificate when the signed chain arrives. [`orders`] keeps the
//! records of those that are sent to the ACME CA. [`expire`] deletes what nobody completed.
//! Invariant: the private key is in clear only until its record is written, and no completion opens it. A key that an
//! unauthorised party may know never gets into a certificate (docs/adr/0030-acme.md).

mod complete;
mod key_pair;
pub mod orders;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_authority_api::http::{RequestView, Requested, WaitingKey};
use cinnabar_authority_api::records::{
    CertRequest, Challenge, CompiledPolicy, Content, FormerKey, KeyType, Order, PolicyIdField, PolicyRef, Zone,
};
use cinnabar_authority_api::{CertId, Hostname, Kind, PolicyKeyVersion, RecordKey, ZoneId};

use super::standing;
use super::undo::may_be_known;
use crate::audit::actions::{record_action, record_unless_refused};
use crate::customers::accepted::accept;
use crate::customers::policies::exposure::{Exposure, earlier_bounded};
use crate::customers::policies::revocation::Waiver;
use crate::customers::policies::{Decision, PolicyKey, shown};
use crate::customers::uploads::again::{Unwritten, contended, pause, refusal};
use crate::customers::uploads::former::check_former;
use crate::customers::uploads::{Uploads, acknowledged, check_ended, wrapped};
use crate::limits::{REQUEST_MS, REQUESTS_ENDED_AT_ONCE, ZONE_REQUESTS_MAX};
use crate::problem::{Code, Problem, internal, not_found};
use crate::records::former;
use crate::records::publisher::{Plan, TRIES_MAX, Wrap};
use crate::records::record_index::RecordIndex;

/// Interval between two searches for records that have expired.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// A customer's request for a key pair. With `replaces`, absent fields keep the certificate's values.
#[derive(Debug, Default)]
pub struct NewRequest {
    /// The names; none if the field was absent.
    pub hostnames: Vec<Hostname>,
    /// The policy's text; an empty one means everywhere.
    pub policy: Option<String>,
    /// The policy that limits which machines may request signatures.
    pub served_by: Option<String>,
    /// Warnings that the customer has acknowledged.
    pub acknowledge: Vec<String>,
    /// Should the authority get and renew the certificate?
    pub acme: Option<bool>,
    /// The certificate that gets the new key pair.
    pub replaces: Option<CertId>,
}

/// The content of a request, before it has a key pair.
struct Draft {
    id: CertId,
    hostnames: Vec<Hostname>,
    policy: String,
    served_by: Option<CompiledPolicy>,
    /// Are few holders accepted?
    is_acknowledged: bool,
    waiver: Waiver,
}

/// Further checks and records of the log entry that stores a request.
type Addition<'a> = &'a (dyn Fn(&RecordIndex, &Zone, &mut Plan) -> Result<(), Problem> + Sync);

impl Uploads {
    /// Makes a key pair, and stores its private key under the policy. `has_ca`: is an ACME CA configured?
    ///
    /// # Errors
    /// The codes of policies and zones; `not-found` for an unknown certificate; `invalid-field` if ACME is impossible.
    pub async fn request(
        self: &Arc<Self>,
        actor: &str,
        zone: &ZoneId,
        new: NewRequest,
        has_ca: bool,
    ) -> Result<Requested, Problem> {
        let zone = self.zone(zone)?;
        let (replaces, acme) = (new.replaces.is_some(), new.acme);
        let draft = self.draft(&zone.id, new).await?;
        let (id, now_ms) = (draft.id.clone(), self.env.clock.unix_ms());
        let order_key = RecordKey::Order(zone.id.clone(), id.clone());
        let acme = acme.unwrap_or_else(|| self.publisher.record_index().read().standing(&order_key).live);
        if acme {
            orders::check_possible(&draft.hostnames, has_ca)?;
        }
        let addition = |record_index: &RecordIndex, owner: &Zone, plan: &mut Plan| {
            if replaces {
                rest_on_cert(record_index, plan, &owner.id, &id)?;
            } else {
                check_room(record_index, owner)?;
            }
            let replaced = record_index.certs().get(&(owner.id.clone(), id.clone()));
            check_former(record_index, owner, replaced.map(|info| info.spki_sha256))?;
            former::request(record_index, plan, &owner.id, &id, now_ms);
            if acme {
                plan.put(standing::fresh(&owner.id, &id, true, now_ms));
            } else if record_index.standing(&order_key).live {
                plan.end::<Order>(order_key.clone());
            }
            Ok(())
        };
        let (request, decision, index) = self.put_request(actor, &zone, draft, &addition).await?;
        accept(&self.publisher, &zone.id, &decision).await;
        let placement = decision.placement(zone.limits.data_centers_min);
        Ok(Requested { request: self.view_of_request(request), placement, index })
    }

    async fn draft(self: &Arc<Self>, zone: &ZoneId, new: NewRequest) -> Result<Draft, Problem> {
        let NewRequest { hostnames, policy, served_by, acknowledge, replaces, .. } = new;
        let (is_acknowledged, waiver) = (acknowledged(&acknowledge)?, Waiver::of(&acknowledge, None));
        if let Some(id) = replaces {
            if served_by.is_some() {
                let detail = "`served_by` and `replaces` exclude each other.";
                let hint = "Change `served_by` at the certificate; that needs no new key.";
                return Err(Problem::new(Code::ExclusiveFields, detail).at("/served_by").hint(hint));
            }
            let old = self.cert(zone, &id).await.map_err(|problem| problem.at("/replaces"))?.content;
            let hostnames = if hostnames.is_empty() { old.hostnames } else { hostnames };
            let policy = policy.unwrap_or(old.policy_text);
            return Ok(Draft { id, hostnames, policy, served_by: None, is_acknowledged, waiver });
        }
        if hostnames.is_empty() {
            return Err(Problem::new(Code::MissingField, "`hostnames` is missing.").at("/hostnames"));
        }
        let mut id = [0; 16];
        self.env.rng.fill(&mut id).map_err(|error| internal("no randomness", &error))?;
        let id = hex::encode(id).parse::<CertId>().map_err(|error| internal("an id", &error))?;
        let served_by = served_by.filter(|text| !text.trim().is_empty());
        let served_by = self.blocking(move |this| served_by.map(|text| this.policies.served_by(&text)).transpose());
        Ok(Draft {
            id,
            hostnames,
            policy: policy.unwrap_or_default(),
            served_by: served_by.await?,
            is_acknowledged,
            waiver,
        })
    }

    /// Makes the key pair and writes its record, in place of an earlier one of this id.
    async fn put_request(
        self: &Arc<Self>,
        actor: &str,
        zone: &Zone,
        draft: Draft,
        addition: Addition<'_>,
    ) -> Result<(CertRequest, Decision, u64), Problem> {
        let check_names =
            |zone: &Zone, names: &[Hostname]| self.check_names(zone, names).map_err(|problem| problem.at("/hostnames"));
        check_names(zone, &draft.hostnames)?;
        let owner = zone.clone();
        let made = self.blocking(move |this| {
            let (mut decision, now_ms) = (this.policies.decide(&draft.policy, "/policy")?, this.env.clock.unix_ms());
            decision.waiver = draft.waiver;
            decision.redundancy(owner.limits.data_centers_min, draft.is_acknowledged, "/policy")?;
            let pair = key_pair::make(&draft.hostnames)?;
            let fresh = CertRequest {
                zone: owner.id.clone(),
                id: draft.id,
                csr: pair.csr,
                hostnames: draft.hostnames,
                key_type: KeyType::P256,
                spki_sha256: pair.spki_sha256,
                // The final value is set inside the change, together with the wrapped key.
                policy: PolicyRef { id: PolicyIdField(decision.id), version: PolicyKeyVersion::FIRST },
                policy_text: decision.compiled.text.clone(),
                wrapped_key: Bytes::new(),
                served_by: draft.served_by,
                created_ms: now_ms,
                earlier: Vec::new(),
            };
            let key = this.policies.key(&owner, fresh.key(), &decision, now_ms)?;
            Ok((fresh, pair.private_key, decision, key))
        });
        let (fresh, secret, mut decision, mut key) = made.await?;
        let (names, spki) = (joined(&fresh.hostnames), hex::encode(fresh.spki_sha256));
        let (policy, policy_id) = (&*decision.compiled.canonical, decision.id.to_string());
        let details = [("names", &*names), ("policy", policy), ("key", &*spki), ("policy_id", &*policy_id)];
        let planned = |record_index: &RecordIndex, key: &PolicyKey| {
            let mut plan = Plan::new();
            plan.rest_on(zone.key());
            let owner = record_index.zones().get(&zone.id).ok_or_else(|| not_found("zone"))?;
            check_names(owner, &fresh.hostnames)?;
            addition(record_index, owner, &mut plan)?;
            let policy = key.settle(record_index, &mut plan, owner, self.env.clock.unix_ms())?;
            let policy = policy.ok_or(Unwritten::Outdated)?;
            let wrap = former::wrap(&zone.id, FormerKey::Request(fresh.id.clone(), fresh.spki_sha256), &policy);
            let earlier = self.failed_before(record_index, &wrap);
            let mut record = CertRequest { policy: wrap.policy, earlier, ..fresh.clone() };
            let context = record.context(&self.cluster);
            record.wrapped_key = wrapped(&*self.env.rng, policy.public_key, &context, &secret)?;
            plan.put(record.clone()).wraps(wrap);
            check_ended(record_index, &plan, owner)?;
            Ok::<_, Unwritten>((plan, record))
        };
        let refusal = refusal(planned(&self.publisher.record_index().read(), &key));
        record_unless_refused(&self.audit, actor, "make key pair", &fresh.key(), &details, refusal).await?;
        let written = async {
            for n in 0..TRIES_MAX {
                match self.publisher.transact(|record_index| planned(record_index, &key)).await {
                    Ok(stored) => return Ok(stored),
                    Err(Unwritten::Refused(problem)) => return Err(problem),
                    Err(Unwritten::Outdated) => pause(n).await,
                }
                key = self.decide_again(zone, fresh.key(), &mut decision).await?;
            }
            Err(contended())
        };
        self.conclude(written.await).await.map(|(record, index)| (record, decision, index))
    }

    /// The stored policy keys that failed attempts wrapped the same key to. With them, ACME renews it if it is exposed.
    fn failed_before(&self, record_index: &RecordIndex, now: &Wrap) -> Vec<PolicyRef> {
        let mut failed = self.publisher.failed();
        failed.retain(|one| one.subject == now.subject && record_index.was_encrypted_for(&one.policy, one.generation));
        failed.iter().fold(Vec::new(), |all, one| earlier_bounded(record_index, &all, one.policy, now.policy))
    }

    /// Reads a waiting key pair, and the version of its record.
    async fn waiting(&self, zone: &ZoneId, id: &CertId) -> Result<Option<(CertRequest, u64)>, Problem> {
        let key = RecordKey::Request(zone.clone(), id.clone());
        if !self.publisher.record_index().read().standing(&key).live {
            return Ok(None);
        }
        let Some(found) = self.publisher.read::<CertRequest>(&key).await? else { return Ok(None) };
        let (version, now_ms) = (found.version(), self.env.clock.unix_ms());
        let request = found.into_content().filter(|request| now_ms < request.created_ms + REQUEST_MS);
        Ok(request.map(|request| (request, version)))
    }

    /// The ids of a zone's requests and standing orders, in order.
    ///
    /// # Errors
    /// `not-found`.
    pub fn request_ids(&self, zone: &ZoneId) -> Result<BTreeSet<CertId>, Problem> {
        self.zone(zone)?;
        Ok(self.publisher.record_index().read().requests().ids_in(zone).cloned().collect())
    }

    /// Reads a request, or the standing order of a certificate.
    ///
    /// # Errors
    /// `not-found`, `unavailable`.
    pub async fn get_request(&self, zone: &ZoneId, id: &CertId) -> Result<RequestView, Problem> {
        if let Some((request, _)) = self.waiting(zone, id).await? {
            return Ok(self.view_of_request(request));
        }
        let acme = Some(self.order_of(zone, id).ok_or_else(|| not_found("request"))?);
        let cert = self.cert(zone, id).await?.content;
        let policy = shown(&cert.policy_text).to_owned();
        Ok(RequestView { id: cert.id, zone: cert.zone, hostnames: cert.hostnames, policy, key: None, acme })
    }

    fn view_of_request(&self, request: CertRequest) -> RequestView {
        let exposed = is_exposed(&self.publisher.record_index().read(), &request);
        let key = WaitingKey {
            key_fingerprint: hex::encode(request.spki_sha256),
            expires_ms: request.created_ms + REQUEST_MS,
            exposed,
            csr: super::to_pem(&[request.csr]).replace("CERTIFICATE-----", "CERTIFICATE REQUEST-----"),
        };
        let (acme, policy) = (self.order_of(&request.zone, &request.id), shown(&request.policy_text).to_owned());
        RequestView { id: request.id, zone: request.zone, hostnames: request.hostnames, policy, key: Some(key), acme }
    }

    /// Deletes a waiting key pair and the standing order of this id. A certificate stays. Returns the log entry.
    ///
    /// # Errors
    /// `not-found`, `unavailable`.
    pub async fn cancel(&self, actor: &str, zone: &ZoneId, id: &CertId) -> Result<u64, Problem> {
        let planned = |record_index: &RecordIndex| {
            let mut plan = Plan::new();
            end(record_index, &mut plan, zone, id, self.env.clock.unix_ms());
            if plan.is_empty() { Err(not_found("request")) } else { Ok((plan, ())) }
        };
        planned(&self.publisher.record_index().read())?;
        record_action(&self.audit, actor, "delete request", &RecordKey::Request(zone.clone(), id.clone()), &[]).await?;
        Ok(self.publisher.transact(planned).await?.1)
    }

    /// Deletes expired requests and challenges, and orders without a subject, up to a limit; returns their number.
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn end_requests(&self) -> Result<usize, Problem> {
        let now_ms = self.env.clock.unix_ms();
        let found = expired(&self.publisher.record_index().read(), now_ms);
        let names: Vec<String> =
            found.keys().filter(|key| key.kind() != Kind::Former).map(ToString::to_string).collect();
        drop(found);
        if names.is_empty() {
            return Ok(0);
        }
        let subject = format!("{} records", names.len());
        record_action(&self.audit, "authority", "end expired requests", &subject, &[("records", &names.join(" "))])
            .await?;
        self.publisher.transact(|record_index| Ok::<_, Problem>((expired(record_index, now_ms), ()))).await?;
        Ok(names.len())
    }
}

/// Plans the deletion of the request and the standing order of an id, as far as they exist.
pub(super) fn end(record_index: &RecordIndex, plan: &mut Plan, zone: &ZoneId, id: &CertId, now_ms: u64) {
    let name = (zone.clone(), id.clone());
    // Another process may have written them a moment ago.
    plan.rest_on(RecordKey::Request(zone.clone(), id.clone())).rest_on(RecordKey::Order(zone.clone(), id.clone()));
    if record_index.requests().waiting.contains_key(&name) {
        former::request(record_index, plan, zone, id, now_ms);
        plan.end::<CertRequest>(RecordKey::Request(zone.clone(), id.clone()));
    }
    if record_index.requests().orders.contains_key(&name) {
        plan.end::<Order>(RecordKey::Order(zone.clone(), id.clone()));
    }
}

fn expired(record_index: &RecordIndex, now_ms: u64) -> Plan {
    let (mut plan, all) = (Plan::new(), record_index.requests());
    let old = all.waiting.iter().filter(|(_, info)| info.created_ms + REQUEST_MS <= now_ms);
    for ((zone, id), _) in old.take(REQUESTS_ENDED_AT_ONCE) {
        former::request(record_index, &mut plan, zone, id, now_ms);
        plan.end::<CertRequest>(RecordKey::Request(zone.clone(), id.clone()));
    }
    let idle = all.orders.iter().filter(|(name, _)| !all.waiting.contains_key(name));
    for (_, order) in idle.filter(|(name, _)| !record_index.certs().contains_key(name)).take(REQUESTS_ENDED_AT_ONCE) {
        plan.end::<Order>(order.key());
    }
    for challenge in all.challenges.values().filter(|one| one.until_ms <= now_ms).take(REQUESTS_ENDED_AT_ONCE) {
        plan.end::<Challenge>(challenge.key());
    }
    plan
}

/// Deletes expired requests and challenges, for as long as this process runs.
pub async fn expire(uploads: Arc<Uploads>) {
    loop {
        match uploads.end_requests().await {
            Ok(0) => {}
            Ok(_) => continue,
            Err(problem) => {
                tracing::warn!(problem = problem.detail(), "failed to delete expired certificate requests; retrying")
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Refuses a request for another certificate to a zone that has reached a limit.
fn check_room(record_index: &RecordIndex, zone: &Zone) -> Result<(), Problem> {
    let is_new = |id: &CertId| !record_index.certs().contains_key(&(zone.id.clone(), id.clone()));
    let waiting = record_index.requests().waiting_in(&zone.id).filter(|(id, _)| is_new(id)).count();
    let held = record_index.keys_of(&zone.id);
    if waiting < ZONE_REQUESTS_MAX && held + waiting < zone.limits.keys_max as usize {
        return Ok(());
    }
    let detail = format!("Zone {} has {waiting} open requests and {held} keys, which is its limit.", zone.id);
    Err(Problem::new(Code::Quota, detail).hint("Complete or delete a request."))
}

/// Adds the condition that a certificate still exists.
fn rest_on_cert(record_index: &RecordIndex, plan: &mut Plan, zone: &ZoneId, id: &CertId) -> Result<(), Problem> {
    let key = RecordKey::Cert(zone.clone(), id.clone());
    if !record_index.standing(&key).live {
        return Err(not_found("certificate"));
    }
    plan.rest_on(key);
    Ok(())
}

/// Could an unauthorised party know the private key?
fn is_exposed(record_index: &RecordIndex, request: &CertRequest) -> bool {
    may_be_known(record_index, &Exposure::of(record_index), &request.policy, &request.earlier)
}

/// Can no machine open the private key any more, or could an unauthorised party know it?
fn is_unusable(record_index: &RecordIndex, request: &CertRequest) -> bool {
    let opens = record_index.policy(&request.policy).is_some_and(|info| info.record.state.decrypts());
    !opens || is_exposed(record_index, request)
}

fn joined(hostnames: &[Hostname]) -> String {
    hostnames.iter().map(Hostname::as_str).collect::<Vec<_>>().join(" ")
}
