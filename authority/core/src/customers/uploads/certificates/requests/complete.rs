//! Completion of a request: its signed chain arrives, from its owner or from the ACME CA.
//!
//! Flow: the chain passes the checks of an upload. One log entry writes the certificate with the request's wrapped key
//! and deletes the request, so the policy key is never unused in between.
//! Invariant: a renewal changes only chain and key pair. It never undoes a change that the owner made in the meantime.

use std::sync::Arc;

use bytes::Bytes;
use cinnabar_authority_api::compile::EVERYWHERE;
use cinnabar_authority_api::http::Uploaded;
use cinnabar_authority_api::records::{Cert, CertRequest, Content, Order};
use cinnabar_authority_api::{CertId, RecordKey, ZoneId};

use super::orders::{self, Attempt};
use super::{is_unusable, joined};
use crate::audit::actions::record_unless_refused;
use crate::customers::policies::revocation::{RevokedKeys, Waiver};
use crate::customers::policies::shown;
use crate::customers::uploads::again::{Unwritten, contended, pause, refusal};
use crate::customers::uploads::certificates::key_limits::LimitsCheck;
use crate::customers::uploads::certificates::standing::{fresh, same};
use crate::customers::uploads::certificates::{CheckedUpload, StoredCert, changed_tls, check_room, key_servers, undo};
use crate::customers::uploads::{FEW_HOLDERS, Upload, Uploads, check_ended, check_quota};
use crate::digest::sha256;
use crate::input::certificate;
use crate::problem::{Code, Problem, not_found};
use crate::records::publisher::{Plan, TRIES_MAX};
use crate::records::record_index::RecordIndex;
use crate::records::{former, serving};

/// A certificate that is ready to be written, and the records that it was made from.
struct Completion {
    cert: Cert,
    request: CertRequest,
    /// Version of the request's record.
    version: u64,
    old: Option<StoredCert>,
    waiver: Waiver,
    limits: LimitsCheck,
}

impl Completion {
    /// Refuses a key that a revoked machine may know, unless its owner accepts that.
    fn check_revoked(&self, revoked: &RevokedKeys<'_>) -> Result<(), Problem> {
        if self.waiver == Waiver::Acknowledged { Ok(()) } else { revoked.check_request(&self.request) }
    }
}

impl Uploads {
    /// As [`Uploads::create`], but a chain without a key completes the request that has its public key.
    ///
    /// # Errors
    /// As [`Uploads::create`] and [`Uploads::complete`].
    pub async fn create_or_complete(
        self: &Arc<Self>,
        actor: &str,
        zone: &ZoneId,
        upload: Upload,
    ) -> Result<Uploaded, Problem> {
        match self.request_for(zone, &upload).await? {
            Some(id) => self.complete(actor, zone, &id, upload, None).await,
            None => self.create(actor, zone, upload).await,
        }
    }

    /// As [`Uploads::replace`], but a chain without a key completes the request of this id if it has its public key.
    ///
    /// # Errors
    /// As [`Uploads::replace`] and [`Uploads::complete`].
    pub async fn replace_or_complete(
        self: &Arc<Self>,
        actor: &str,
        zone: &ZoneId,
        id: &CertId,
        upload: Upload,
    ) -> Result<Uploaded, Problem> {
        if self.request_for(zone, &upload).await?.as_ref() == Some(id) {
            return self.complete(actor, zone, id, upload, None).await;
        }
        self.replace(actor, zone, id, upload).await
    }

    /// The request that an upload without a key is for.
    async fn request_for(self: &Arc<Self>, zone: &ZoneId, upload: &Upload) -> Result<Option<CertId>, Problem> {
        let has_key = upload.private_key.is_some() || upload.prewrapped_key.is_some() || upload.key_server.is_some();
        if has_key || self.publisher.record_index().read().requests().waiting_in(zone).next().is_none() {
            return Ok(None);
        }
        let (Some(chain), zone) = (upload.certificate.clone(), zone.clone()) else { return Ok(None) };
        let found = self.blocking(move |this| {
            let checked = certificate::check(&chain, None, this.env.clock.unix_ms() / 1_000);
            let spki_sha256 = checked.map_err(|error| error.problem())?.spki_sha256;
            let record_index = this.publisher.record_index().read();
            let found = record_index.requests().waiting_in(&zone).find(|(_, info)| info.spki_sha256 == spki_sha256);
            Ok(found.map(|(id, _)| id.clone()))
        });
        found.await
    }

    /// Stores the certificate of a request. `attempt` is given if the chain comes from the ACME CA.
    ///
    /// # Errors
    /// The codes of uploads; `not-found`; `key-mismatch`; `key-required` for another policy or an exposed key.
    pub async fn complete(
        self: &Arc<Self>,
        actor: &str,
        zone: &ZoneId,
        id: &CertId,
        mut upload: Upload,
        attempt: Option<&Attempt>,
    ) -> Result<Uploaded, Problem> {
        let zone = self.zone(zone)?;
        // The owner accepted the holders with the request.
        upload.acknowledge.push(FEW_HOLDERS.to_owned());
        let upload = Arc::new(upload);
        for n in 0..TRIES_MAX {
            let (request, version) = self.waiting(&zone.id, id).await?.ok_or_else(|| not_found("request"))?;
            // A certificate that was deleted in the meantime is not found, and does not come back.
            let standing = self.publisher.record_index().read().standing(&RecordKey::Cert(zone.id.clone(), id.clone()));
            let mut old = if standing.version > 0 { Some(self.cert(&zone.id, id).await?) } else { None };
            let (owner, sent, pause_ms) = (zone.clone(), upload.clone(), attempt.map(Attempt::pause_ms));
            let checked = self.blocking(move |this| {
                let ready = this.ready(&owner, &request.id, &sent, &request.policy_text)?;
                check_fit(&request, &sent, &ready, pause_ms.is_some())?;
                if let Some(pause_ms) = pause_ms {
                    check_lasts(&ready, this.env.clock.unix_ms() + pause_ms)?;
                }
                if let Some(old) = &mut old {
                    old.may_return = this.may_return(&sent, &old.content, &ready)?;
                }
                let cert = certificate_of(&request, &sent, &ready, old.as_ref(), this.env.clock.unix_ms());
                let (waiver, limits) = (ready.decision.waiver, ready.limits.clone());
                limits.check(&this.publisher.record_index().read(), &cert)?;
                let completion = Completion { cert, request, version, old, waiver, limits };
                completion.check_revoked(&RevokedKeys::of(&this.publisher.record_index().read()))?;
                Ok((completion, ready))
            });
            let (completion, ready) = checked.await?;
            let before =
                completion.old.as_ref().and_then(|old| self.left_behind(old, &completion.cert, &ready.decision));
            let (certificate, index) = if upload.dry_run {
                let (created_ms, sent, tls) = (self.env.clock.unix_ms(), Default::default(), Default::default());
                let cert = Cert { created_ms, sent, tls, served_by: None, ..completion.cert };
                (self.view_of(&cert, &ready.checked.leaf, 1, created_ms), 0)
            } else {
                let planned = |record_index: &RecordIndex| {
                    self.plan_completion(record_index, &completion, attempt).map(|plan| (plan, ()))
                };
                let refusal = refusal(planned(&self.publisher.record_index().read()));
                self.record_completion(actor, &completion, &ready.decision.compiled.canonical, refusal).await?;
                match self.publisher.transact(planned).await {
                    Ok(((), index)) => (self.get(&zone.id, id).await?, index),
                    Err(Unwritten::Refused(problem)) => return Err(problem),
                    Err(Unwritten::Outdated) => {
                        pause(n).await;
                        continue;
                    }
                }
            };
            let placement = ready.decision.placement(zone.limits.data_centers_min);
            return Ok(Uploaded { certificate, placement, index, before });
        }
        Err(contended())
    }

    async fn record_completion(
        &self,
        actor: &str,
        completion: &Completion,
        policy: &str,
        refusal: Option<Problem>,
    ) -> Result<(), Problem> {
        let Completion { cert, old, .. } = completion;
        let action = if old.is_some() { "replace certificate" } else { "store certificate" };
        let (names, spki) = (joined(&cert.hostnames), hex::encode(cert.spki_sha256));
        let served_by = cert.served_by.as_ref().map_or_else(|| EVERYWHERE.to_owned(), ToString::to_string);
        let tls = format!("http2={} min_tls_version={}", cert.tls.http2, cert.tls.min_tls_version);
        let (leaf, policy_id) = (former::logged_leaf(&cert.chain[0]), cert.policy.id.0.to_string());
        let mut details = vec![("names", &*names), ("policy", policy), ("served_by", &*served_by), ("key", &*spki)];
        details.extend([("tls", &*tls), ("leaf", &*leaf), ("policy_id", &*policy_id)]);
        record_unless_refused(&self.audit, actor, action, &cert.key(), &details, refusal).await
    }

    fn plan_completion(
        &self,
        record_index: &RecordIndex,
        completion: &Completion,
        attempt: Option<&Attempt>,
    ) -> Result<Plan, Unwritten> {
        let Completion { cert, request, version, old, .. } = completion;
        let (mut plan, mut cert, now_ms) = (Plan::new(), cert.clone(), self.env.clock.unix_ms());
        let owner = record_index.zones().get(&cert.zone).ok_or_else(|| not_found("zone"))?;
        let versions = (record_index.standing(&request.key()).version, record_index.standing(&cert.key()).version);
        if versions != (*version, old.as_ref().map_or(0, |old| old.version)) {
            return Err(Unwritten::Outdated);
        }
        if is_unusable(record_index, request) {
            let detail = "The private key of this request is lost, or a lost machine may know it.";
            return Err(Problem::new(Code::KeyRequired, detail).hint("Make a new request.").into());
        }
        let revoked = RevokedKeys::of(record_index);
        completion.check_revoked(&revoked)?;
        revoked.rest_on(&mut plan);
        completion.limits.plan(record_index, &mut plan, &cert)?;
        self.check_names(owner, &cert.hostnames)?;
        check_room(record_index, &cert)?;
        let is_remote = key_servers::is_registered(record_index, &cert.zone, &cert.id);
        let order = record_index.requests().orders.get(&(cert.zone.clone(), cert.id.clone()));
        match old {
            None => check_quota(record_index, owner)?,
            Some(StoredCert { content, .. }) if order.is_some_and(|order| !order.is_requested) => {
                let is_same = content.policy_text == cert.policy_text && same(&content.hostnames, &cert.hostnames);
                if is_remote || !is_same {
                    return Err(Problem::new(Code::Conflict, "The certificate was changed during its renewal.").into());
                }
                // A renewal must not take a name from a certificate that the owner uploaded later.
                cert.uploaded_ms = content.uploaded_ms;
            }
            Some(_) => {}
        }
        if let Some(attempt) = attempt {
            attempt.check(record_index, &mut plan)?;
            former::issued(record_index, &mut plan, &cert, &attempt.directory);
        }
        former::cert(record_index, &mut plan, &cert.zone, &cert.id, now_ms);
        if order.is_some() {
            let next = fresh(&cert.zone, &cert.id, false, now_ms + attempt.map_or(0, Attempt::pause_ms));
            plan.put(Order { issued_sha256: attempt.map(|_| sha256(&cert.chain[0])), ..next });
        }
        if cert.uploaded_ms == 0 {
            cert.uploaded_ms = serving::uploaded_ms(record_index, &cert.hostnames, now_ms);
            plan.not_before(cert.uploaded_ms);
        }
        plan.rest_on(owner.key()).rest_on(RecordKey::Policy(cert.policy.id.0, cert.policy.version));
        let before = old.as_ref().map(|old| old.content.hostnames.as_slice()).unwrap_or_default();
        serving::put(record_index, &mut plan, &cert, before);
        if is_remote {
            key_servers::end(record_index, &mut plan, &cert.zone, &cert.id);
        } else if let Some(old) = old {
            undo::keep(record_index, &mut plan, owner, old, &cert, false, now_ms);
        }
        plan.end::<CertRequest>(request.key()).put(cert);
        check_ended(record_index, &plan, owner)?;
        Ok(plan)
    }
}

/// Refuses a certificate of the ACME CA whose renewal would be due before the pause after this attempt has ended.
fn check_lasts(ready: &CheckedUpload, next_ms: u64) -> Result<(), Problem> {
    if orders::renewal_ms(ready.checked.leaf.not_before_s, ready.checked.leaf.not_after_s) > next_ms {
        return Ok(());
    }
    Err(Problem::new(Code::InvalidField, "It would have to be renewed at once.").at("/certificate"))
}

/// Checks that an upload is for this request. An owner's CA may add names, such as `www`; the ACME CA may not.
fn check_fit(request: &CertRequest, upload: &Upload, ready: &CheckedUpload, is_ordered: bool) -> Result<(), Problem> {
    if ready.checked.spki_sha256 != request.spki_sha256 {
        let detail = "The certificate is for another key than the request.";
        return Err(Problem::new(Code::KeyMismatch, detail).at("/certificate"));
    }
    if is_ordered && !same(&ready.checked.hostnames, &request.hostnames) {
        let detail = "The certificate has other names than the request.";
        return Err(Problem::new(Code::InvalidField, detail).at("/certificate"));
    }
    if upload.policy.as_deref().is_some_and(|policy| shown(policy.trim()) != shown(request.policy_text.trim())) {
        let detail = format!("The key is encrypted to the policy of its request: `{}`.", shown(&request.policy_text));
        return Err(Problem::new(Code::KeyRequired, detail).at("/policy").hint("Leave `policy` out."));
    }
    Ok(())
}

/// The record of the certificate. Settings that the upload leaves out are those of the certificate that it replaces.
fn certificate_of(
    request: &CertRequest,
    upload: &Upload,
    ready: &CheckedUpload,
    old: Option<&StoredCert>,
    now_ms: u64,
) -> Cert {
    let old = old.map(|old| &old.content);
    let kept = old.map_or(&request.served_by, |old| &old.served_by);
    Cert {
        zone: request.zone.clone(),
        id: request.id.clone(),
        chain: ready.checked.chain.iter().cloned().map(Bytes::from).collect(),
        hostnames: ready.checked.hostnames.clone(),
        key_type: request.key_type,
        spki_sha256: request.spki_sha256,
        policy: request.policy,
        policy_text: request.policy_text.clone(),
        wrapped_key: request.wrapped_key.clone(),
        served_by: if upload.served_by.is_some() { &ready.served_by } else { kept }.clone(),
        created_ms: old.map_or(now_ms, |old| old.created_ms),
        // The final value is set inside the change, later than every other upload for its names.
        uploaded_ms: 0,
        sent: old.map(|old| old.sent).unwrap_or_default(),
        earlier: request.earlier.clone(),
        tls: changed_tls(old.map(|old| old.tls).unwrap_or_default(), upload),
    }
}
