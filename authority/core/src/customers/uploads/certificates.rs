//! Customers' certificates: upload, replacement and deletion.
//!
//! Flow: the request is parsed; chain and key are checked; the zone must own every name; the policy is decided; the
//! private key is wrapped to the policy's key. Certificate, `sni/` records and, for a new policy, its key are written
//! to the store as one log entry.

pub mod deploy;
mod key_limits;
pub mod key_servers;
pub mod prewrapped;
pub mod requests;
mod standing;
pub mod undo;

use std::sync::Arc;

use bytes::Bytes;
use cinnabar_abe::SecretBytes;
use cinnabar_authority_api::compile::EVERYWHERE;
use cinnabar_authority_api::http::{CertView, Deleted, Outlook, PreviousAccess, SecretText, Uploaded};
use cinnabar_authority_api::limits::EARLIER_POLICIES_MAX;
use cinnabar_authority_api::records::{
    Cert, CompiledPolicy, Content, EchoedOptions, KeyServer, PolicyIdField, PolicyRef, TlsOptions, Zone,
};
use cinnabar_authority_api::trust::pem;
use cinnabar_authority_api::{CertId, Hostname, PolicyKeyVersion, RecordKey, ZoneId};

use self::key_limits::LimitsCheck;
use self::prewrapped::ProvenKey;
use super::again::{Unwritten, contended, pause, refusal};
use super::former::check_former;
use super::{Upload, Uploads, check_ended, check_quota, wrapped};
use crate::audit::actions::{record_action, record_unless_refused};
use crate::customers::accepted::accept;
use crate::customers::policies::comparison::Comparison;
use crate::customers::policies::effective::OwnPolicy;
use crate::customers::policies::exposure::earlier_of_key;
use crate::customers::policies::revocation::Waiver;
use crate::customers::policies::{Decision, PolicyKey, shown};
use crate::digest::sha256;
use crate::input::certificate::{self, Checked, LeafSummary};
use crate::input::hostname::first_outside;
use crate::limits::NAME_CERTS_MAX;
use crate::problem::{Code, Problem, internal, not_found};
use crate::records::publisher::{Plan, TRIES_MAX};
use crate::records::record_index::{CertInfo, RecordIndex};
use crate::records::{former, serving};

/// An upload that passed every check and can be stored.
struct CheckedUpload {
    checked: Checked,
    decision: Decision,
    /// The policy key that the private key is wrapped to; none for a renewal without a private key.
    key: Option<PolicyKey>,
    /// The key server that this request names. The secret of `checked` is then the client key.
    key_server: Option<KeyServer>,
    /// The private key, if its owner has wrapped it.
    prewrapped: Option<ProvenKey>,
    /// As [`Upload::may_repeat`].
    may_repeat: bool,
    served_by: Option<CompiledPolicy>,
    sent: EchoedOptions,
    tls: TlsOptions,
    /// Did this request contain the chain?
    is_new_chain: bool,
    limits: LimitsCheck,
}

/// The parts of an upload that are not in the certificate's record yet.
#[derive(Clone, Copy)]
struct Attached<'a> {
    secret: Option<&'a SecretBytes>,
    prewrapped: Option<&'a ProvenKey>,
    key_server: Option<&'a KeyServer>,
    may_repeat: bool,
    limits: &'a LimitsCheck,
}

/// A certificate as it is in the store.
struct StoredCert {
    content: Cert,
    version: u64,
    time_ms: u64,
    /// Can it be brought back after it was replaced?
    may_return: bool,
}

impl Uploads {
    fn check_names(&self, zone: &Zone, names: &[Hostname]) -> Result<(), Problem> {
        match first_outside(names, &zone.domains) {
            None => Ok(()),
            Some(name) => {
                let domains = zone.domains.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                let detail = format!("`{name}` is not inside zone {} ({domains}).", zone.id);
                Err(Problem::new(Code::HostnameOutsideZone, detail).at("/certificate"))
            }
        }
    }

    /// Makes all checks that need no request to the store.
    fn ready(&self, zone: &Zone, id: &CertId, upload: &Upload, policy: &str) -> Result<CheckedUpload, Problem> {
        let certificate = upload.certificate.as_deref();
        let certificate = certificate
            .ok_or_else(|| Problem::new(Code::MissingField, "`certificate` is missing.").at("/certificate"))?;
        let key = upload.private_key.as_ref().map(SecretText::expose);
        let now_s = self.env.clock.unix_ms() / 1_000;
        let mut checked = certificate::check(certificate, key, now_s).map_err(|error| error.problem())?;
        self.check_names(zone, &checked.hostnames)?;
        let tls = changed_tls(TlsOptions::default(), upload);
        let key_server = key_servers::check(upload, &zone.id, id, &mut checked, now_s)?;
        let mut decision = self.decide(zone, upload, policy)?;
        decision.waiver = Waiver::of(&upload.acknowledge, key_server.is_none().then_some(checked.spki_sha256));
        let prewrapped = self.check_prewrapped(upload, &zone.id, id, &checked, &decision)?;
        let served_by = upload.served_by.as_deref().filter(|text| !text.trim().is_empty());
        let served_by = served_by.map(|text| self.policies.served_by(text)).transpose()?;
        let (user, now_ms) = (RecordKey::Cert(zone.id.clone(), id.clone()), self.env.clock.unix_ms());
        let new_key = checked.private_key_pkcs8.is_some() || upload.prewrapped_key.is_some();
        let key = match (new_key, upload.dry_run || upload.prewrapped_key.is_some()) {
            (false, _) => None,
            (true, false) => Some(self.policies.key(zone, user, &decision, now_ms)?),
            (true, true) => Some(self.policies.existing_key(zone, user, &decision, upload.dry_run, now_ms)?),
        };
        let limits = LimitsCheck::new(Some(decision.compiled.clone()), &upload.acknowledge);
        let sent = EchoedOptions {
            bundle_method: upload.bundle_method.unwrap_or_default(),
            policy_by_label: upload.policy_by_label,
        };
        let (may_repeat, is_new_chain) = (upload.may_repeat, true);
        Ok(CheckedUpload {
            checked,
            decision,
            key,
            key_server,
            prewrapped,
            may_repeat,
            served_by,
            sent,
            tls,
            is_new_chain,
            limits,
        })
    }

    /// Stores a new certificate of a zone. `actor` is the caller.
    ///
    /// # Errors
    /// Every code of uploads, policies and zones.
    pub async fn create(self: &Arc<Self>, actor: &str, zone: &ZoneId, upload: Upload) -> Result<Uploaded, Problem> {
        let zone = self.zone(zone)?;
        if upload.private_key.is_none() && upload.prewrapped_key.is_none() && upload.key_server.is_none() {
            return Err(Problem::new(Code::MissingField, "`private_key` is missing.").at("/private_key"));
        }
        let mut id = [0; 16];
        self.env.rng.fill(&mut id).map_err(|error| internal("no randomness", &error))?;
        let id = hex::encode(id).parse::<CertId>().map_err(|error| internal("an id", &error))?;
        let id = upload.prewrapped_key.as_ref().map_or(id, |prewrapped| prewrapped.new_id(&zone.id));
        let (owner, fresh, dry_run) = (zone.clone(), id.clone(), upload.dry_run);
        let ready = self.blocking(move |this| {
            let policy = upload.policy.clone().unwrap_or_default();
            this.ready(&owner, &fresh, &upload, &policy)
        });
        let ready = ready.await?;
        self.store(actor, &zone, id, ready, None, dry_run).await
    }

    /// Replaces a certificate under its id.
    ///
    /// # Errors
    /// As [`Uploads::create`]; `not-found`; `key-required` if the policy or the key pair changes and the private key is
    /// missing.
    pub async fn replace(
        self: &Arc<Self>,
        actor: &str,
        zone: &ZoneId,
        id: &CertId,
        mut upload: Upload,
    ) -> Result<Uploaded, Problem> {
        let zone = self.zone(zone)?;
        let mut old = self.cert(&zone.id, id).await?;
        let is_new_chain = upload.certificate.is_some();
        if !is_new_chain {
            upload.certificate = Some(to_pem(&old.content.chain));
        }
        let policy = upload.policy.clone().unwrap_or_else(|| old.content.policy_text.clone());
        let (owner, dry_run) = (zone.clone(), upload.dry_run);
        let kept = old.content.clone();
        let ready = self.blocking(move |this| {
            let mut ready = this.ready(&owner, &kept.id, &upload, &policy)?;
            ready.is_new_chain = is_new_chain;
            ready.tls = changed_tls(kept.tls, &upload);
            let may_return = this.may_return(&upload, &kept, &ready)?;
            if upload.served_by.is_none() {
                ready.served_by = kept.served_by;
            }
            if upload.bundle_method.is_none() {
                ready.sent.bundle_method = kept.sent.bundle_method;
            }
            if upload.policy.is_none() {
                ready.sent.policy_by_label = kept.sent.policy_by_label;
            }
            let same = ready.checked.spki_sha256 == kept.spki_sha256 && this.is_under(&ready.decision, &kept.policy);
            if ready.key.is_none() && !same {
                let detail = "The key is encrypted to its policy: another policy or another key pair needs it again.";
                return Err(Problem::new(Code::KeyRequired, detail)
                    .at("/private_key")
                    .hint("Send `private_key` with this change, or the fields of the key server."));
            }
            Ok((ready, may_return))
        });
        let (ready, may_return) = ready.await?;
        old.may_return = may_return;
        self.store(actor, &zone, id.clone(), ready, Some(old), dry_run).await
    }

    async fn store(
        self: &Arc<Self>,
        actor: &str,
        zone: &Zone,
        id: CertId,
        ready: CheckedUpload,
        mut old: Option<StoredCert>,
        dry_run: bool,
    ) -> Result<Uploaded, Problem> {
        let CheckedUpload { checked, mut decision, key, key_server, served_by, sent, tls, is_new_chain, .. } = ready;
        let now_ms = self.env.clock.unix_ms();
        let fresh = Cert {
            zone: zone.id.clone(),
            id: id.clone(),
            hostnames: checked.hostnames.clone(),
            key_type: checked.key_type,
            spki_sha256: checked.spki_sha256,
            // The final value is set inside the change, together with the wrapped key.
            policy: PolicyRef { id: PolicyIdField(decision.id), version: PolicyKeyVersion::FIRST },
            policy_text: decision.compiled.text.clone(),
            wrapped_key: Bytes::new(),
            served_by,
            created_ms: old.as_ref().map_or(now_ms, |old| old.content.created_ms),
            // The final value is set inside the change, later than every other upload for its names.
            uploaded_ms: old.as_ref().filter(|_| !is_new_chain).map_or(0, |old| old.content.uploaded_ms),
            sent,
            tls,
            earlier: Vec::new(),
            chain: checked.chain.iter().cloned().map(Bytes::from).collect(),
        };
        let mut view = self.view_of(&fresh, &checked.leaf, old.as_ref().map_or(1, |old| old.version + 1), now_ms);
        view.key_servers = match &key_server {
            None if key.is_none() => self.key_servers(&zone.id, &id).await?,
            sent => sent.as_ref().map(|record| record.addresses.clone()),
        };
        let before = old.as_ref().and_then(|old| self.left_behind(old, &fresh, &decision));
        let mut index = 0;
        if dry_run {
            let record_index = self.publisher.record_index().read();
            check_stored(&record_index, zone, &fresh, old.as_ref(), ready.may_repeat)?;
            ready.limits.check(&record_index, &fresh)?;
        } else {
            let action = if old.is_some() { "replace certificate" } else { "store certificate" };
            let names = fresh.hostnames.iter().map(Hostname::as_str).collect::<Vec<_>>().join(" ");
            let served_by = fresh.served_by.as_ref().map_or_else(|| EVERYWHERE.to_owned(), ToString::to_string);
            let (policy, spki) = (decision.compiled.canonical.as_str(), view.key_fingerprint.as_str());
            let key_servers = view.key_servers.as_ref().map(|addresses| addresses.join(" "));
            let mut details = vec![("names", &*names), ("policy", policy), ("served_by", &served_by), ("key", spki)];
            details.extend(key_servers.as_deref().map(|addresses| ("key_servers", addresses)));
            let settings = format!("http2={} min_tls_version={}", tls.http2, tls.min_tls_version);
            let (leaf, policy_id) = (former::logged_leaf(&fresh.chain[0]), decision.id.to_string());
            details.extend([("tls", &*settings), ("leaf", &*leaf), ("policy_id", &*policy_id)]);
            let (secret, prewrapped) = (checked.private_key_pkcs8.as_ref(), ready.prewrapped.as_ref());
            let (key_server, may_repeat) = (key_server.as_ref(), ready.may_repeat);
            let attached = Attached { secret, prewrapped, key_server, may_repeat, limits: &ready.limits };
            let trial = self.publish(zone, &fresh, attached, key.as_ref(), old.as_ref(), true).await;
            record_unless_refused(&self.audit, actor, action, &fresh.key(), &details, refusal(trial)).await?;
            let written = self.publish_settled(zone, &fresh, attached, &mut decision, key, &mut old).await;
            index = self.conclude(written).await?;
            view.version = old.map_or(1, |old| old.version + 1);
            accept(&self.publisher, &zone.id, &decision).await;
            view.outlook = self.outlook(&zone.id, &id);
        }
        view.key_limits = ready.limits.widest(&self.publisher.record_index().read(), &fresh);
        let placement = decision.placement(zone.limits.data_centers_min);
        Ok(Uploaded { certificate: view, placement, index, before })
    }

    /// Publishes a certificate; decides again as long as only its wrapping or its policy's key has changed in the
    /// meantime. `key` is the policy key that the secret is wrapped to; `old` is the certificate that it replaces, as
    /// last read.
    ///
    /// # Errors
    /// Those of publishing; `conflict` if the owner changed the certificate in the meantime.
    async fn publish_settled(
        self: &Arc<Self>,
        zone: &Zone,
        fresh: &Cert,
        attached: Attached<'_>,
        decision: &mut Decision,
        mut key: Option<PolicyKey>,
        old: &mut Option<StoredCert>,
    ) -> Result<u64, Problem> {
        for n in 0..TRIES_MAX {
            match self.publish(zone, fresh, attached, key.as_ref(), old.as_ref(), false).await {
                Ok(index) => return Ok(index),
                Err(Unwritten::Refused(problem)) => return Err(problem),
                Err(Unwritten::Outdated) => {}
            }
            pause(n).await;
            if let Some(before) = old {
                self.look_again(before).await?;
            }
            if key.is_some() {
                key = Some(self.decide_again(zone, fresh.key(), decision).await?);
            }
        }
        Err(contended())
    }

    /// Reads a certificate's record again, and accepts it if only its wrapping has changed.
    async fn look_again(&self, before: &mut StoredCert) -> Result<(), Problem> {
        let changed = || Problem::new(Code::Conflict, "The certificate was changed concurrently; read it again.");
        let (zone, id) = (&before.content.zone, &before.content.id);
        let now = self.cert(zone, id).await.map_err(|problem| match problem.code() {
            Code::NotFound => changed(),
            _ => problem,
        })?;
        let Cert { policy, wrapped_key, earlier, .. } = now.content.clone();
        let same = Cert { policy, wrapped_key, earlier, ..before.content.clone() };
        if same != now.content {
            return Err(changed());
        }
        (before.content, before.version, before.time_ms) = (now.content, now.version, now.time_ms);
        Ok(())
    }

    async fn publish(
        &self,
        zone: &Zone,
        fresh: &Cert,
        Attached { secret, prewrapped, key_server, may_repeat, limits }: Attached<'_>,
        key: Option<&PolicyKey>,
        old: Option<&StoredCert>,
        is_trial: bool,
    ) -> Result<u64, Unwritten> {
        let (zone_key, cert_key) = (zone.key(), fresh.key());
        let written = self.write_or_try(is_trial, |record_index| {
            let mut plan = Plan::new();
            plan.rest_on(zone_key.clone());
            let owner = record_index.zones().get(&zone.id).ok_or_else(|| not_found("zone"))?;
            self.check_names(owner, &fresh.hostnames)?;
            let standing = record_index.standing(&cert_key);
            if standing.version != old.map_or(0, |old| old.version) {
                return Err(Unwritten::Outdated);
            }
            check_stored(record_index, owner, fresh, old, may_repeat)?;
            limits.plan(record_index, &mut plan, fresh)?;
            let mut cert = fresh.clone();
            if let Some(key) = key {
                let policy = key.settle(record_index, &mut plan, owner, self.env.clock.unix_ms())?;
                let policy = policy.ok_or(Unwritten::Outdated)?;
                cert.policy = policy.reference();
                let subject = former::described(&CertInfo::from(fresh), key_server.is_some(), None);
                plan.wraps(former::wrap(&zone.id, subject, &policy));
                cert.wrapped_key = match secret {
                    Some(secret) => wrapped(&*self.env.rng, policy.public_key, &cert.context(&self.cluster), secret)?,
                    None => prewrapped.ok_or_else(prewrapped::outdated)?.under(&policy)?,
                };
            } else {
                // The certificate keeps the policy key that it is wrapped to, even if nothing new may be wrapped to
                // that key.
                let old = still_wrapped(record_index, old)?;
                (cert.policy, cert.wrapped_key) = (old.policy, old.wrapped_key.clone());
                plan.rest_on(RecordKey::Policy(cert.policy.id.0, cert.policy.version));
            }
            cert.earlier = earlier_of_key(record_index, &cert);
            check_earlier(&cert.earlier)?;
            let now_ms = self.env.clock.unix_ms();
            if cert.uploaded_ms == 0 {
                cert.uploaded_ms = serving::uploaded_ms(record_index, &cert.hostnames, now_ms);
                plan.not_before(cert.uploaded_ms);
            }
            plan_former(record_index, &mut plan, &cert, old, now_ms);
            let before = old.map(|old| old.content.hostnames.as_slice()).unwrap_or_default();
            serving::put(record_index, &mut plan, &cert, before);
            if key_server.is_some() || key_servers::is_registered(record_index, &cert.zone, &cert.id) {
                // A copy would lack its key server, or keep a key that its owner has taken home.
                undo::end(record_index, &mut plan, &cert.zone, &cert.id);
            } else if let Some(old) = old {
                undo::keep(record_index, &mut plan, owner, old, &cert, prewrapped.is_some(), now_ms);
            }
            if let Some(record) = key_server {
                plan.put(record.clone());
            } else if key.is_some() {
                key_servers::end(record_index, &mut plan, &cert.zone, &cert.id);
            }
            standing::withdraw(record_index, &mut plan, &cert, key_server.is_some(), now_ms);
            plan.put(cert);
            check_ended(record_index, &plan, owner)?;
            Ok((plan, ()))
        });
        Ok(written.await?.1)
    }

    /// Deletes a certificate; the zone's other certificates for its names take over.
    ///
    /// # Errors
    /// `not-found`, `unavailable`.
    pub async fn delete(self: &Arc<Self>, actor: &str, zone: &ZoneId, id: &CertId) -> Result<Deleted, Problem> {
        let key = RecordKey::Cert(zone.clone(), id.clone());
        let info = |record_index: &RecordIndex| {
            let found = record_index.certs().get(&(zone.clone(), id.clone())).cloned();
            found.ok_or_else(|| not_found("certificate"))
        };
        let before = self.before(&key).ok_or_else(|| not_found("certificate"))?;
        record_action(&self.audit, actor, "delete certificate", &key, &[]).await?;
        let written = self.publisher.transact(|record_index| {
            let found = info(record_index)?;
            let (mut plan, now_ms) = (Plan::new(), self.env.clock.unix_ms());
            former::cert(record_index, &mut plan, zone, id, now_ms);
            serving::end(record_index, &mut plan, id, &found.hostnames);
            undo::end(record_index, &mut plan, zone, id);
            key_servers::end(record_index, &mut plan, zone, id);
            requests::end(record_index, &mut plan, zone, id, now_ms);
            plan.end::<Cert>(key.clone());
            Ok::<_, Problem>((plan, ()))
        });
        let (_, index) = written.await?;
        Ok(Deleted { id: id.to_string(), deleted: true, index, before })
    }

    /// Reads a certificate.
    ///
    /// # Errors
    /// `not-found`, `unavailable`.
    pub async fn get(&self, zone: &ZoneId, id: &CertId) -> Result<CertView, Problem> {
        let StoredCert { content, version, time_ms, .. } = self.cert(zone, id).await?;
        let described = certificate::describe(&content.chain[0]).map_err(|error| error.problem())?;
        let (key_servers, outlook) = (self.key_servers(zone, id).await?, self.outlook(zone, id));
        let key_limits = LimitsCheck::default().widest(&self.publisher.record_index().read(), &content);
        Ok(CertView { key_limits, key_servers, outlook, ..self.view_of(&content, &described, version, time_ms) })
    }

    async fn cert(&self, zone: &ZoneId, id: &CertId) -> Result<StoredCert, Problem> {
        let key = RecordKey::Cert(zone.clone(), id.clone());
        // The store's nodes may be a moment behind. A certificate that is not in the record index was never confirmed
        // to a customer.
        if !self.publisher.record_index().read().standing(&key).live {
            return Err(not_found("certificate"));
        }
        let found = self.publisher.read::<Cert>(&key).await?.ok_or_else(|| not_found("certificate"))?;
        let (version, time_ms) = (found.version(), found.time_ms());
        let content = found.into_content().ok_or_else(|| not_found("certificate"))?;
        Ok(StoredCert { content, version, time_ms, may_return: false })
    }

    /// The view of a certificate, without its key servers and its outlook.
    fn view_of(&self, cert: &Cert, leaf: &LeafSummary, version: u64, modified_ms: u64) -> CertView {
        let served_by = cert.served_by.as_ref().map(|text| {
            let record_index = self.publisher.record_index().read();
            text.policy().map_or_else(|_| text.to_string(), |policy| key_limits::written(&record_index, &policy))
        });
        CertView {
            id: cert.id.clone(),
            zone: cert.zone.clone(),
            hostnames: cert.hostnames.clone(),
            key_type: cert.key_type.to_string(),
            key_fingerprint: hex::encode(cert.spki_sha256),
            issuer: leaf.issuer.clone(),
            signature: leaf.signature_algorithm.to_owned(),
            not_before: leaf.not_before_s,
            not_after: leaf.not_after_s,
            created_ms: cert.created_ms,
            modified_ms,
            version,
            policy: shown(&cert.policy_text).to_owned(),
            sent: cert.sent,
            served_by,
            tls: cert.tls,
            key_limits: None,
            key_servers: None,
            outlook: Outlook::default(),
            active_on: None,
        }
    }

    /// The access to a key that a replacement takes from machines: by a new key pair, or by a narrower policy.
    fn left_behind(&self, old: &StoredCert, new: &Cert, decision: &Decision) -> Option<PreviousAccess> {
        if old.content.spki_sha256 == new.spki_sha256 {
            let own = OwnPolicy::of(&self.publisher.record_index().read(), &old.content.policy);
            let is_narrowed =
                own.is_none_or(|own| own.is_narrowed_by(&decision.compiled.policy, &mut Comparison::default()));
            return if is_narrowed { self.before(&new.key()) } else { None };
        }
        let mut before = self.before(&new.key())?;
        if old.may_return {
            before.readable_until.message += " No rotation removes the old key while an undo is possible.";
        }
        let note = "These data centers may have read the old key. Revoke its certificate if one must not have it.";
        Some(PreviousAccess { note: note.to_owned(), ..before })
    }

    /// Is a policy key under the policy of this decision, regardless of restrictions that began or ended since?
    fn is_under(&self, decision: &Decision, policy: &PolicyRef) -> bool {
        self.publisher.record_index().read().rotations().own(&policy.id.0) == decision.effective.own
    }
}

/// Plans the record of the certificate or policy that an upload replaces.
fn plan_former(record_index: &RecordIndex, plan: &mut Plan, cert: &Cert, old: Option<&StoredCert>, now_ms: u64) {
    let old = old.map(|old| &old.content);
    let is_new_leaf = old.is_none_or(|old| old.chain[0] != cert.chain[0]);
    if is_new_leaf || old.is_some_and(|old| old.policy.id != cert.policy.id) {
        former::cert(record_index, plan, &cert.zone, &cert.id, now_ms);
    }
}

/// Checks an upload against the stored certificates and the zone's quotas, also in a dry run.
fn check_stored(
    record_index: &RecordIndex,
    owner: &Zone,
    fresh: &Cert,
    old: Option<&StoredCert>,
    may_repeat: bool,
) -> Result<(), Problem> {
    check_room(record_index, fresh)?;
    let old = old.map(|old| &old.content);
    if old.is_none() {
        check_new(record_index, owner, fresh, may_repeat)?;
    }
    if old.is_none_or(|old| old.chain[0] != fresh.chain[0]) {
        check_former(record_index, owner, old.map(|old| old.spki_sha256))?;
    }
    Ok(())
}

/// The stored certificate, unless the policy key that its private key is wrapped to is destroyed.
fn still_wrapped<'a>(record_index: &RecordIndex, old: Option<&'a StoredCert>) -> Result<&'a Cert, Problem> {
    let opens = |old: &&Cert| record_index.policy(&old.policy).is_some_and(|info| info.record.state.decrypts());
    let detail = "The key that the private key is wrapped to is destroyed.";
    old.map(|old| &old.content).filter(opens).ok_or_else(|| Problem::new(Code::KeyRequired, detail).at("/private_key"))
}

/// Refuses another certificate for a name that has reached its limit.
fn check_room(record_index: &RecordIndex, fresh: &Cert) -> Result<(), Problem> {
    let is_full = |name: &&Hostname| {
        let held = record_index.names().of(name);
        held.len() >= NAME_CERTS_MAX && held.iter().all(|one| one.id != fresh.id)
    };
    let Some(name) = fresh.hostnames.iter().find(is_full) else { return Ok(()) };
    let detail = format!("`{name}` has {NAME_CERTS_MAX} certificates, which is the limit.");
    Err(Problem::new(Code::Quota, detail).at("/certificate").hint("Delete those that are not used any more."))
}

/// Refuses another policy for a private key that has had too many: the authority remembers for each of them who could
/// open it.
fn check_earlier(earlier: &[PolicyRef]) -> Result<(), Problem> {
    if earlier.len() <= EARLIER_POLICIES_MAX {
        return Ok(());
    }
    let detail = format!("This private key has had {EARLIER_POLICIES_MAX} other policies, which is the limit.");
    Err(Problem::new(Code::Quota, detail).hint("Replace the certificate with one for a new key pair."))
}

fn check_new(record_index: &RecordIndex, zone: &Zone, fresh: &Cert, may_repeat: bool) -> Result<(), Problem> {
    let leaf = sha256(&fresh.chain[0]);
    let mut stored = record_index.cert_with_leaf(&zone.id, &leaf);
    if stored.is_some() && may_repeat {
        let own = |policy: &PolicyRef| record_index.rotations().own(&policy.id.0);
        let is_same = |info: &CertInfo| info.leaf_sha256 == leaf && own(&info.policy) == own(&fresh.policy);
        stored = record_index.certs_of(&zone.id).find(|(_, info)| is_same(info)).map(|(id, _)| id);
    }
    if let Some(id) = stored {
        return Err(Problem::new(Code::CertificateStored, format!("It is stored as {id}."))
            .at("/certificate")
            .hint("PUT to that id changes it."));
    }
    check_quota(record_index, zone)
}

/// Converts a chain to PEM.
fn to_pem(chain: &[Bytes]) -> String {
    chain.iter().map(|der| pem(der)).collect()
}

/// The TLS settings after an upload: absent fields keep their values.
fn changed_tls(before: TlsOptions, upload: &Upload) -> TlsOptions {
    TlsOptions {
        http2: upload.http2.unwrap_or(before.http2),
        min_tls_version: upload.min_tls_version.unwrap_or(before.min_tls_version),
    }
}
