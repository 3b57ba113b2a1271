//! Revocation of exposed certificates at the CA that issued them (RFC 8555 section 7.6).
//!
//! Flow: [`due`] lists the former certificates to revoke. An attempt first writes its number and the time of the next
//! one into the `former/` record, so a restart or another process continues. Then it asks the CA.
//! Invariant: a certificate that is stored is never revoked. The first attempt deletes its copy for an undo.

use cinnabar_authority_api::limits::REASON_BYTES_MAX;
use cinnabar_authority_api::records::{Challenge, Content, Former, FormerCert, Undo};
use cinnabar_authority_api::{CertId, Hostname, RecordKey, ZoneId};
use tokio::time::timeout;

use super::{Acme, exchange};
use crate::audit::actions::record_action;
use crate::issuer::OURSELVES;
use crate::limits::{ACME_ARRIVAL_MAX, ACME_ATTEMPT_MAX, ACME_LEASE_MS, ACME_RETRY_MS_MAX};
use crate::metrics;
use crate::problem::Problem;
use crate::records::exposed::is_key_exposed;
use crate::records::former::history_of;
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;

/// Is this an exposed certificate of the ACME CA that is neither stored, nor expired, nor revoked?
fn is_wanted(record_index: &RecordIndex, former: &Former, now_ms: u64) -> bool {
    former.cert().is_some_and(|cert| {
        cert.acme.as_ref().is_some_and(|acme| acme.revoked_ms == 0)
            && now_ms / 1000 <= cert.not_after_s
            && !former.is_orphan
            && !record_index.is_stored(former)
            && is_key_exposed(record_index, &former.zone, cert.spki_sha256)
    })
}

/// Has the pause ended, and have the machines had time to serve the successor?
fn is_free(former: &Former, now_ms: u64) -> bool {
    let next_ms = former.cert().and_then(|cert| cert.acme.as_ref()).map_or(0, |acme| acme.next_ms);
    // A clock that was once far ahead must not stop the attempts.
    (next_ms <= now_ms || next_ms > now_ms + 2 * ACME_RETRY_MS_MAX)
        && now_ms.abs_diff(former.removed_ms) >= ACME_ARRIVAL_MAX.as_secs() * 1000
}

/// Zone and slot of the certificates that need an attempt now.
pub(super) fn due(record_index: &RecordIndex, now_ms: u64) -> Vec<(ZoneId, CertId)> {
    let all = record_index.former().all().iter();
    let wanted: Vec<_> = all.filter(|(_, former)| is_wanted(record_index, former, now_ms)).collect();
    metrics::acme_unrevoked(wanted.len());
    wanted.into_iter().filter(|(_, former)| is_free(former, now_ms)).map(|(name, _)| name.clone()).collect()
}

impl Acme {
    /// Runs one attempt, unless another process was first.
    pub(super) async fn revoke(&self, name: &(ZoneId, CertId)) -> Result<(), Problem> {
        let Some(cert) = self.begin_revocation(name).await? else { return Ok(()) };
        let mut challenges = Vec::new();
        let outcome = timeout(ACME_ATTEMPT_MAX, self.request_revocation(&name.0, &cert, &mut challenges)).await;
        let failure = outcome.unwrap_or_else(|_| Err("The CA did not answer in time.".to_owned())).err();
        // The text may come from the CA.
        let visible = |c: char| if c.is_ascii_graphic() { c } else { ' ' };
        let problem: String =
            failure.iter().flat_map(|text| text.chars()).map(visible).take(REASON_BYTES_MAX).collect();
        let (key, details) =
            (RecordKey::Cert(name.0.clone(), cert.id.clone()), [("serial", &*cert.serial), ("problem", &*problem)]);
        if failure.is_some() {
            tracing::warn!(%key, "the ACME CA did not revoke a certificate; `cinnabar cert former` shows the reason");
        }
        record_action(&self.uploads.audit, OURSELVES, "end revocation at the CA", &key, &details).await?;
        let written = self.uploads.publisher.transact(|record_index| {
            let mut plan = Plan::new();
            for ours in
                challenges.iter().filter(|one| record_index.requests().challenges.get(&one.hostname) == Some(one))
            {
                plan.end::<Challenge>(ours.key());
            }
            // The slot may have another certificate by now.
            let is_same = |former: &&Former| former.cert().is_some_and(|now| now.leaf_sha256 == cert.leaf_sha256);
            if let Some(mut former) = record_index.former().all().get(name).filter(is_same).cloned() {
                if let Some(acme) = former.acme_mut().filter(|acme| acme.revoked_ms == 0) {
                    acme.problem.clone_from(&problem);
                    acme.revoked_ms = if failure.is_none() { self.env().clock.unix_ms() } else { 0 };
                }
                plan.put(former);
            }
            Ok::<_, Problem>((plan, ()))
        });
        written.await.map(drop)
    }

    /// Counts an attempt in its record, and doubles the pause; none if it is not due any more.
    async fn begin_revocation(&self, name: &(ZoneId, CertId)) -> Result<Option<FormerCert>, Problem> {
        let publisher = &self.uploads.publisher;
        publisher.guard().check()?;
        let known = publisher.record_index().read().former().all().get(name).and_then(Former::cert).cloned();
        let Some(cert) = known else { return Ok(None) };
        let key = RecordKey::Cert(name.0.clone(), cert.id.clone());
        let details = [("serial", &*cert.serial), ("reason", "keyCompromise")];
        record_action(&self.uploads.audit, OURSELVES, "revoke certificate at the CA", &key, &details).await?;
        let written = publisher.transact(|record_index| {
            let (mut plan, now_ms) = (Plan::new(), self.env().clock.unix_ms());
            let is_due = |former: &&Former| {
                former.cert() == Some(&cert) && is_wanted(record_index, former, now_ms) && is_free(former, now_ms)
            };
            let Some(former) = record_index.former().all().get(name).filter(is_due) else { return Ok((plan, false)) };
            let mut former = Former { history: history_of(record_index, former), ..former.clone() };
            if let Some(acme) = former.acme_mut() {
                let pause_ms = self.ca.retry().0.saturating_mul(2_u64.saturating_pow(acme.attempts));
                acme.next_ms = now_ms + pause_ms.min(ACME_RETRY_MS_MAX);
                acme.attempts = acme.attempts.saturating_add(1);
            }
            if record_index.rotations().replaced_by(&key).is_some_and(|copy| copy.cert.leaf_sha256 == cert.leaf_sha256)
            {
                plan.end::<Undo>(RecordKey::Undo(name.0.clone(), cert.id.clone()));
            }
            // Another process may have brought it back a moment ago.
            plan.rest_on(key.clone()).put(former);
            Ok::<_, Problem>((plan, true))
        });
        let (is_begun, _) = written.await?;
        Ok(is_begun.then_some(cert))
    }

    /// Asks the CA. The challenges are left in `challenges`, also after a failure.
    async fn request_revocation(
        &self,
        zone: &ZoneId,
        cert: &FormerCert,
        challenges: &mut Vec<Challenge>,
    ) -> Result<(), String> {
        let acme = cert.acme.as_ref().ok_or("The ACME CA did not issue it.")?;
        if !acme.directory.is_empty() && acme.directory != self.ca.directory() {
            return Err(format!("It is from {}, which is no longer the ACME CA. Revoke it there.", acme.directory));
        }
        if self.ca.revoke(&acme.leaf).await? {
            return Ok(());
        }
        // An account lives as long as its process. Another account may revoke once it is authorized for all names.
        self.authorize(zone, cert, challenges).await?;
        let is_revoked = self.ca.revoke(&acme.leaf).await?;
        is_revoked
            .then_some(())
            .ok_or_else(|| "The CA does not let this account revoke it. Revoke it there.".to_owned())
    }

    /// Validates the names of a certificate, by an order that is never finalized.
    async fn authorize(&self, zone: &ZoneId, cert: &FormerCert, challenges: &mut Vec<Challenge>) -> Result<(), String> {
        let names: &[Hostname] = &cert.hostnames;
        if !self.budget.lock().take(zone, false) {
            return Err("Its names must be validated again, and the zone has no ACME attempts left.".to_owned());
        }
        let mut order = self.ca.order(names).await?;
        *challenges = exchange::challenges(&mut order, names, self.env().clock.unix_ms() + ACME_LEASE_MS).await?;
        if challenges.is_empty() {
            return Ok(());
        }
        let written = self.uploads.publish_challenges(zone, &cert.id, None, challenges).await;
        self.await_arrival(written.map_err(|problem| problem.detail().to_owned())?).await;
        exchange::validate(&mut order).await
    }
}
