//! Undo: a copy of each replaced certificate is kept for some days, so that its owner can bring it back.
//!
//! Flow: `keep` copies the old certificate to `undo/` in the log entry of its replacement. [`Uploads::undo`] restores
//! the copy under its id and deletes the copy. [`expire`] deletes copies that can no longer be used.
//! Invariant: a copy is of the certificate that the last replacement removed, or there is none. There is no copy if an
//! unauthorised party may know the key, or if machines that the new policy excludes could open it.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::http::{Outlook, Undone};
use cinnabar_authority_api::records::{Cert, Content, PolicyRef, Undo, Zone};
use cinnabar_authority_api::{CertId, Hostname, RecordKey, ZoneId};

use super::key_limits::LimitsCheck;
use super::{CheckedUpload, StoredCert, Upload, Uploads, check_earlier, check_room, standing};
use crate::audit::actions::record_unless_refused;
use crate::customers::expiry;
use crate::customers::policies::comparison::Comparison;
use crate::customers::policies::effective::OwnPolicy;
use crate::customers::policies::exposure::{Exposure, earlier};
use crate::customers::policies::has_room;
use crate::customers::policies::revocation::RevokedKeys;
use crate::customers::uploads::acknowledged;
use crate::customers::uploads::again::{Unwritten, contended, pause};
use crate::input::certificate::{key_id, validity};
use crate::limits::{FORMER_AT_ONCE, KEYS_PER_UNDO, UNDO_ENDED_AT_ONCE, UNDO_MS, ZONE_UNDO_MIN};
use crate::problem::{Code, Problem, not_found};
use crate::records::exposed::is_key_exposed;
use crate::records::publisher::{Plan, TRIES_MAX};
use crate::records::record_index::{RecordIndex, Replaced};
use crate::records::{former, serving};
use crate::words::count;

/// Interval between two searches for copies that can no longer be used.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

// === Replacing ===

/// Plans the copy of a certificate that `fresh` replaces.
pub(super) fn keep(
    record_index: &RecordIndex,
    plan: &mut Plan,
    owner: &Zone,
    old: &StoredCert,
    fresh: &Cert,
    is_prewrapped: bool,
    now_ms: u64,
) {
    let before = &old.content;
    let is_same = is_same_policy(record_index, before, fresh);
    let is_repeated = is_same && before.chain == fresh.chain && before.served_by == fresh.served_by;
    let has_copy = record_index.rotations().replaced_by(&fresh.key()).is_some_and(|copy| copy.until_ms >= now_ms);
    // If the same certificate is sent again, perhaps because the answer was lost, the existing copy stays. The bytes of
    // a prewrapped key may be wrong, so then the same certificate needs a copy, too.
    if is_repeated && (has_copy || !is_prewrapped) {
        return;
    }
    let not_after_ms = validity(&before.chain[0]).map_or(0, |(_, not_after_s)| not_after_s.saturating_mul(1000));
    let until_ms = not_after_ms.min(now_ms + UNDO_MS);
    // Another policy needs room on every machine.
    let fits = is_same || has_room(record_index, owner);
    if old.may_return && until_ms > now_ms && fits {
        make_room(record_index, plan, owner, &fresh.id);
        former::copy(record_index, plan, &fresh.zone, &fresh.id);
        plan.put(Undo { cert: before.clone(), until_ms });
    } else {
        end(record_index, plan, &fresh.zone, &fresh.id);
    }
}

/// Plans the deletion of a certificate's copy, if there is one.
pub(super) fn end(record_index: &RecordIndex, plan: &mut Plan, zone: &ZoneId, id: &CertId) {
    let key = RecordKey::Undo(zone.clone(), id.clone());
    if record_index.standing(&key).live {
        former::copy(record_index, plan, zone, id);
        plan.end::<Undo>(key);
    }
}

/// Are both under the same policy of their owner, regardless of restrictions that began or ended?
fn is_same_policy(record_index: &RecordIndex, before: &Cert, fresh: &Cert) -> bool {
    let [before, fresh] = [before, fresh].map(|cert| record_index.rotations().own(&cert.policy.id.0));
    before == fresh
}

/// If a zone has reached its limit of copies, plans the deletion of those that would expire first.
fn make_room(record_index: &RecordIndex, plan: &mut Plan, owner: &Zone, id: &CertId) {
    let Some(copies) = record_index.rotations().replaced_in(&owner.id) else { return };
    let others = || copies.iter().map(|(_, other)| other).filter(|other| *other != id);
    let most = (owner.limits.keys_max / KEYS_PER_UNDO).max(ZONE_UNDO_MIN) as usize;
    if copies.len() < most {
        return;
    }
    let excess = (others().count() + 1).saturating_sub(most).min(FORMER_AT_ONCE / 2);
    for other in others().take(excess) {
        end(record_index, plan, &owner.id, other);
    }
}

impl Uploads {
    /// Can a certificate be brought back after the upload `ready` has replaced it? Comparing some policies takes
    /// milliseconds.
    ///
    /// # Errors
    /// `invalid-field` if its key is compromised and the new certificate has the same key.
    pub(super) fn may_return(&self, upload: &Upload, old: &Cert, ready: &CheckedUpload) -> Result<bool, Problem> {
        if upload.compromised && key_id(&ready.checked.chain[0]) == key_id(&old.chain[0]) {
            let detail = "The new certificate has the key pair that is compromised.";
            return Err(Problem::new(Code::InvalidField, detail)
                .at("/compromised")
                .hint("Have the certificate issued for a new key pair."));
        }
        let before = {
            let record_index = self.publisher.record_index().read();
            if upload.compromised
                || may_be_known(&record_index, &Exposure::of(&record_index), &old.policy, &old.earlier)
            {
                return Ok(false);
            }
            OwnPolicy::of(&record_index, &old.policy).and_then(|own| own.compiled.policy().ok())
        };
        let is_same = self.is_under(&ready.decision, &old.policy);
        Ok(is_same
            || before.is_some_and(|before| !Comparison::default().is_wider(&before, &ready.decision.compiled.policy)))
    }
}

/// Could an unauthorised party know a private key? `policy` is the policy key that it is wrapped to, `earlier` are the
/// previous ones.
pub(super) fn may_be_known(
    record_index: &RecordIndex,
    exposure: &Exposure,
    policy: &PolicyRef,
    earlier: &[PolicyRef],
) -> bool {
    let reaches = |key: &PolicyRef| record_index.policy(key).is_none_or(|key| exposure.reaches(record_index, key));
    reaches(policy) || earlier.iter().any(reaches)
}

// === Going back ===

/// The state that decides whether certificates can be brought back.
struct UndoContext<'a> {
    record_index: &'a RecordIndex,
    exposure: Exposure,
    now_ms: u64,
}

impl<'a> UndoContext<'a> {
    fn new(record_index: &'a RecordIndex, now_ms: u64) -> Self {
        Self { record_index, exposure: Exposure::of(record_index), now_ms }
    }

    /// The previous certificate, if it can be brought back now.
    fn returning(&self, zone: &ZoneId, id: &CertId) -> Option<&'a Replaced> {
        let key = RecordKey::Cert(zone.clone(), id.clone());
        let copy = self.record_index.rotations().replaced_by(&key).filter(|copy| copy.until_ms >= self.now_ms)?;
        let (policy, earlier) = (&copy.cert.policy, &copy.cert.earlier);
        let opens = self.record_index.policy(policy).is_some_and(|info| info.record.state.decrypts());
        let is_known = || may_be_known(self.record_index, &self.exposure, policy, earlier);
        (self.record_index.standing(&key).live && opens && !is_known()).then_some(copy)
    }
}

fn nothing() -> Problem {
    Problem::new(Code::NotFound, "There is no certificate to go back to.").hint(
        "The previous one is kept for 7 days, unless it has expired, its key may be compromised, or its policy \
         allowed machines that the new one excludes. Upload it again if you have it.",
    )
}

impl Uploads {
    /// Actions that the owner of a certificate should or can take.
    pub(super) fn outlook(&self, zone: &ZoneId, id: &CertId) -> Outlook {
        let (record_index, now_ms) = (self.publisher.record_index().read(), self.env.clock.unix_ms());
        let info = record_index.certs().get(&(zone.clone(), id.clone()));
        Outlook {
            exposed: info.is_some_and(|info| is_key_exposed(&record_index, zone, info.spki_sha256)),
            renewal_due: info.is_some_and(|info| expiry::is_due(&record_index, info, now_ms / 1000)),
            undo_until_ms: UndoContext::new(&record_index, now_ms).returning(zone, id).map(|copy| copy.until_ms),
        }
    }

    /// Brings back the certificate that the last replacement removed. No copy is kept of the certificate that it
    /// replaces. The TLS settings stay as they are.
    ///
    /// # Errors
    /// `not-found` if there is none that can be brought back; `hostname-outside-zone` if the zone no longer owns one of
    /// its names; `rotation-required`, `wider-limits`, `quota`, `conflict`, `unavailable`.
    pub async fn undo(
        &self,
        actor: &str,
        zone: &ZoneId,
        id: &CertId,
        acknowledge: &[String],
    ) -> Result<Undone, Problem> {
        acknowledged(acknowledge)?;
        let limits = LimitsCheck::new(None, acknowledge);
        let key = RecordKey::Cert(zone.clone(), id.clone());
        if !self.publisher.record_index().read().standing(&key).live {
            return Err(not_found("certificate"));
        }
        let (mut cert, mut version) = self.copy(zone, id).await?;
        let names = cert.hostnames.iter().map(Hostname::as_str).collect::<Vec<_>>().join(" ");
        let details = [("names", names.as_str()), ("key", &hex::encode(cert.spki_sha256))];
        let planned = |record_index: &RecordIndex, cert: &Cert| {
            let mut plan = self.bring_back(record_index, cert.clone(), &limits, self.env.clock.unix_ms())?;
            RevokedKeys::of(record_index).check_return(&mut plan, cert, acknowledge)?;
            Ok::<_, Problem>((plan, ()))
        };
        let refusal = planned(&self.publisher.record_index().read(), &cert).err();
        record_unless_refused(&self.audit, actor, "undo replacement", &key, &details, refusal).await?;
        for n in 0..TRIES_MAX {
            let written = self.publisher.transact(|record_index| {
                if record_index.standing(&RecordKey::Undo(zone.clone(), id.clone())).version != version {
                    return Err(Unwritten::Outdated);
                }
                planned(record_index, &cert).map_err(Unwritten::Refused)
            });
            match written.await {
                Ok((_, index)) => return Ok(Undone { certificate: self.get(zone, id).await?, index }),
                Err(Unwritten::Refused(problem)) => return Err(problem),
                Err(Unwritten::Outdated) => pause(n).await,
            }
            // Its key may have been wrapped again. After another replacement, its owner must look at it again.
            let before = std::mem::take(&mut cert.chain);
            (cert, version) = self.copy(zone, id).await?;
            if cert.chain != before {
                let detail = "The certificate was replaced concurrently; read it again.";
                return Err(Problem::new(Code::Conflict, detail));
            }
        }
        Err(contended())
    }

    /// Reads the previous certificate, and the version of its record.
    async fn copy(&self, zone: &ZoneId, id: &CertId) -> Result<(Cert, u64), Problem> {
        self.outlook(zone, id).undo_until_ms.ok_or_else(nothing)?;
        let key = RecordKey::Undo(zone.clone(), id.clone());
        let found = self.publisher.read::<Undo>(&key).await?.ok_or_else(nothing)?;
        let version = found.version();
        Ok((found.into_content().ok_or_else(nothing)?.cert, version))
    }

    fn bring_back(
        &self,
        record_index: &RecordIndex,
        mut cert: Cert,
        limits: &LimitsCheck,
        now_ms: u64,
    ) -> Result<Plan, Problem> {
        UndoContext::new(record_index, now_ms).returning(&cert.zone, &cert.id).ok_or_else(nothing)?;
        let owner = record_index.zones().get(&cert.zone).ok_or_else(|| not_found("zone"))?;
        let present = record_index.certs().get(&(cert.zone.clone(), cert.id.clone()));
        let present = present.ok_or_else(|| not_found("certificate"))?;
        self.check_names(owner, &cert.hostnames)?;
        check_room(record_index, &cert)?;
        // An undo must not lower the site's minimum TLS version.
        cert.tls = present.tls;
        if present.spki_sha256 == cert.spki_sha256 {
            // The same private key has been wrapped to these policy keys since.
            let since = present.earlier.iter().chain([&present.policy]);
            let before = std::mem::take(&mut cert.earlier);
            cert.earlier = since.fold(before, |before, policy| earlier(record_index, &before, *policy, cert.policy));
            check_earlier(&cert.earlier)?;
        }
        let mut plan = Plan::new();
        plan.rest_on(owner.key()).rest_on(RecordKey::Policy(cert.policy.id.0, cert.policy.version));
        limits.plan(record_index, &mut plan, &cert)?;
        former::cert(record_index, &mut plan, &cert.zone, &cert.id, now_ms);
        serving::put(record_index, &mut plan, &cert, &present.hostnames);
        end(record_index, &mut plan, &cert.zone, &cert.id);
        standing::withdraw(record_index, &mut plan, &cert, false, now_ms);
        plan.put(cert);
        Ok(plan)
    }

    /// Deletes copies that can no longer be brought back, up to a limit; returns their number.
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn end_copies(&self) -> Result<usize, Problem> {
        let useless: Vec<(ZoneId, CertId)> = {
            let record_index = self.publisher.record_index().read();
            let moment = UndoContext::new(&record_index, self.env.clock.unix_ms());
            let copies = record_index.rotations().replaced().keys();
            let useless = copies.filter(|(zone, id)| moment.returning(zone, id).is_none());
            useless.take(UNDO_ENDED_AT_ONCE).cloned().collect()
        };
        if useless.is_empty() {
            return Ok(0);
        }
        let names = useless.iter().map(|(zone, id)| format!("{zone}/{id}")).collect::<Vec<_>>().join(" ");
        let subject = count(useless.len(), "certificate", "certificates");
        crate::audit::actions::record_action(
            &self.audit,
            "authority",
            "end replaced certificates",
            &subject,
            &[("ids", &names)],
        )
        .await?;
        // Their `former/` records may be too large for one write.
        for some in useless.chunks(FORMER_AT_ONCE) {
            let written = self.publisher.transact(|record_index| {
                let mut plan = Plan::new();
                some.iter().for_each(|(zone, id)| former::copy(record_index, &mut plan, zone, id));
                Ok::<_, Problem>((plan, ()))
            });
            written.await?;
        }
        let written = self.publisher.transact(|record_index| {
            let (mut plan, moment) = (Plan::new(), UndoContext::new(record_index, self.env.clock.unix_ms()));
            for (zone, id) in useless.iter().filter(|(zone, id)| moment.returning(zone, id).is_none()) {
                end(record_index, &mut plan, zone, id);
            }
            Ok::<_, Problem>((plan, ()))
        });
        written.await?;
        Ok(useless.len())
    }
}

/// Deletes copies that can no longer be used, for as long as this process runs.
pub async fn expire(uploads: Arc<Uploads>) {
    loop {
        match uploads.end_copies().await {
            Ok(UNDO_ENDED_AT_ONCE) => continue,
            Ok(_) => {}
            Err(problem) => {
                tracing::warn!(problem = problem.detail(), "failed to delete replaced certificates; retrying");
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
