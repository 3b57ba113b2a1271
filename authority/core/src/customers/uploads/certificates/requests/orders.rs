//! Standing orders at the ACME CA: their schedule, and the records that an attempt writes.
//!
//! Flow: [`Uploads::due_orders`] lists the orders that need an attempt. [`Uploads::begin_attempt`] marks one as running
//! in its record. The attempt gets a key pair, publishes its challenges, and ends with [`Uploads::end_attempt`].
//! Invariant: of several processes, only one runs an attempt for an order. An attempt writes only while the order's
//! record is the one that it wrote, so the owner's deletion or new request stops it.

use std::sync::Arc;

use cinnabar_authority_api::http::OrderView;
use cinnabar_authority_api::limits::REASON_BYTES_MAX;
use cinnabar_authority_api::records::{CertRequest, Challenge, Content, Order, Zone};
use cinnabar_authority_api::{CertId, Hostname, RecordKey, ZoneId};

use super::{Draft, is_unusable, joined, rest_on_cert};
use crate::audit::actions::record_action;
use crate::audit::zone_actor;
use crate::customers::policies::exposure::Exposure;
use crate::customers::policies::revocation::{RISK, RevokedKeys, Waiver};
use crate::customers::uploads::certificates::key_servers;
use crate::customers::uploads::certificates::undo::may_be_known;
use crate::customers::uploads::{Uploads, check_ended};
use crate::issuer::OURSELVES;
use crate::limits::{ACME_LEASE_MS, ACME_RETRY_MS_MAX};
use crate::problem::{Code, Problem, not_found};
use crate::records::former;
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;

/// A running attempt to get a certificate.
#[derive(Debug)]
pub struct Attempt {
    /// The order's record, as the attempt wrote it.
    order: Order,
    pause_ms: u64,
    /// Address of the directory of the CA that is asked; empty until the ACME client sets it.
    pub directory: String,
}

impl Attempt {
    /// The pause after a success or after the first failure, in ms.
    pub fn pause_ms(&self) -> u64 {
        self.pause_ms
    }

    /// The end of its lease, in milliseconds since 1970.
    pub fn until_ms(&self) -> u64 {
        self.order.next_ms
    }

    /// Adds the condition that the order is still this attempt's.
    pub(super) fn check(&self, record_index: &RecordIndex, plan: &mut Plan) -> Result<(), Problem> {
        if order_in(record_index, &self.order.zone, &self.order.id) != Some(&self.order) {
            return Err(Problem::new(Code::Conflict, "The order was changed or deleted during the attempt."));
        }
        plan.rest_on(self.order.key());
        Ok(())
    }
}

/// Checks that the ACME CA can be asked for these names.
pub(super) fn check_possible(hostnames: &[Hostname], has_ca: bool) -> Result<(), Problem> {
    let (detail, pointer) = match hostnames.iter().position(Hostname::is_wildcard) {
        Some(n) => {
            let detail = format!("`{}` is a wildcard, which tls-alpn-01 cannot validate.", hostnames[n]);
            (detail, format!("/hostnames/{n}"))
        }
        None if !has_ca => ("The operator has configured no ACME CA.".to_owned(), "/acme".to_owned()),
        None => return Ok(()),
    };
    let hint = "Make the request without ACME, and take its signing request to a CA yourself.";
    Err(Problem::new(Code::InvalidField, detail).at(pointer).hint(hint))
}

fn order_in<'a>(record_index: &'a RecordIndex, zone: &ZoneId, id: &CertId) -> Option<&'a Order> {
    record_index.requests().orders.get(&(zone.clone(), id.clone()))
}

/// The time from which an order needs a certificate, in milliseconds since 1970: at once for an owner's request or an
/// exposed key, otherwise after two thirds of the certificate's lifetime. None if there is nothing to order.
fn needed_ms(record_index: &RecordIndex, exposure: &Exposure, order: &Order) -> Option<u64> {
    let name = (order.zone.clone(), order.id.clone());
    if order.is_requested && record_index.requests().waiting.contains_key(&name) {
        return Some(0);
    }
    let cert = record_index.certs().get(&name)?;
    let due_ms = renewal_ms(cert.candidate.not_before_s, cert.candidate.not_after_s);
    Some(if may_be_known(record_index, exposure, &cert.policy, &cert.earlier) { 0 } else { due_ms })
}

/// Does an order wait for a rotation, because a revoked machine could open its key?
fn is_delayed(record_index: &RecordIndex, revoked: &RevokedKeys<'_>, order: &Order) -> bool {
    let name = (order.zone.clone(), order.id.clone());
    match record_index.requests().waiting.get(&name).filter(|_| order.is_requested) {
        Some(info) => revoked.delay(&info.policy, Some((&RecordKey::Request(name.0, name.1), info.created_ms))),
        None => record_index.certs().get(&name).is_some_and(|cert| revoked.delay(&cert.policy, None)),
    }
}

/// The end of two thirds of a certificate's lifetime, in milliseconds since 1970.
pub(super) fn renewal_ms(first_s: u64, last_s: u64) -> u64 {
    (last_s - last_s.saturating_sub(first_s) / 3).saturating_mul(1000)
}

/// Has the pause or the lease of an order ended? A clock that was once far ahead must not stop the renewals.
fn is_free(order: &Order, now_ms: u64) -> bool {
    order.next_ms <= now_ms || order.next_ms > now_ms + 2 * ACME_RETRY_MS_MAX
}

/// The actor of a zone's ACME work in the audit log. The zone's budget pays for it.
pub fn acme_actor(zone: &ZoneId) -> String {
    zone_actor(zone, "ACME")
}

impl Uploads {
    /// The standing order of a request or a certificate.
    pub fn order_of(&self, zone: &ZoneId, id: &CertId) -> Option<OrderView> {
        let (record_index, now_ms) = (self.publisher.record_index().read(), self.env.clock.unix_ms());
        let order = order_in(&record_index, zone, id)?;
        let needed_ms = needed_ms(&record_index, &Exposure::of(&record_index), order)?;
        let waits = needed_ms <= now_ms && is_delayed(&record_index, &RevokedKeys::of(&record_index), order);
        let state = match order {
            Order { is_running: true, .. } if !is_free(order, now_ms) => "ordering",
            _ if waits => "waiting",
            // Also after the request has expired: what the owner asked for did not happen.
            Order { is_requested: true, failures: 1.., .. } => "failed",
            _ if now_ms < needed_ms => "issued",
            Order { failures: 0, .. } => "waiting",
            _ => "failed",
        };
        let problem = if waits { format!("{RISK} The order waits for that.") } else { order.problem.clone() };
        let problem = Some(problem).filter(|problem| !problem.is_empty());
        let state = state.to_owned();
        Some(OrderView { state, next_order_ms: needed_ms.max(order.next_ms), failures: order.failures, problem })
    }

    /// The orders that need an attempt now, the longest waiting first; and the number of orders that are failing.
    pub fn due_orders(&self) -> (Vec<(ZoneId, CertId)>, usize) {
        let (record_index, now_ms) = (self.publisher.record_index().read(), self.env.clock.unix_ms());
        let (exposure, mut due, mut failing) = (Exposure::of(&record_index), Vec::new(), 0);
        let revoked = RevokedKeys::of(&record_index);
        for (name, order) in &record_index.requests().orders {
            let Some(since_ms) = needed_ms(&record_index, &exposure, order).filter(|ms| *ms <= now_ms) else {
                continue;
            };
            if is_delayed(&record_index, &revoked, order) {
                continue;
            }
            failing += usize::from(order.failures > 0);
            due.extend(is_free(order, now_ms).then_some((since_ms.max(order.next_ms), name)));
        }
        due.sort_unstable();
        (due.into_iter().map(|(_, name)| name.clone()).collect(), failing)
    }

    /// Did the owner cause the next attempt of an order? It is a renewal only if the CA issued the present certificate:
    /// an owner can upload one that is due at once.
    pub fn is_requested(&self, zone: &ZoneId, id: &CertId) -> bool {
        let record_index = self.publisher.record_index().read();
        let is_waiting = record_index.standing(&RecordKey::Request(zone.clone(), id.clone())).live;
        let leaf = record_index.certs().get(&(zone.clone(), id.clone())).map(|info| info.leaf_sha256);
        order_in(&record_index, zone, id)
            .is_some_and(|order| (is_waiting && order.is_requested) || order.issued_sha256 != leaf)
    }

    /// Does an order wait for a rotation? Then the end of its attempt is no failure.
    pub fn is_delayed(&self, zone: &ZoneId, id: &CertId) -> bool {
        let record_index = self.publisher.record_index().read();
        let revoked = RevokedKeys::of(&record_index);
        order_in(&record_index, zone, id).is_some_and(|order| is_delayed(&record_index, &revoked, order))
    }

    /// Takes an order for one attempt; none if it is not due any more, for example because another process has it.
    ///
    /// # Errors
    /// `unavailable`, `conflict`.
    pub async fn begin_attempt(&self, zone: &ZoneId, id: &CertId, pause_ms: u64) -> Result<Option<Attempt>, Problem> {
        self.publisher.guard().check()?;
        let key = RecordKey::Order(zone.clone(), id.clone());
        record_action(&self.audit, &acme_actor(zone), "order certificate", &key, &[]).await?;
        let written = self.publisher.transact(|record_index| {
            let (mut plan, now_ms) = (Plan::new(), self.env.clock.unix_ms());
            let is_due = |order: &&Order| {
                let needed_ms = needed_ms(record_index, &Exposure::of(record_index), order);
                is_free(order, now_ms)
                    && needed_ms.is_some_and(|needed_ms| needed_ms <= now_ms)
                    && !is_delayed(record_index, &RevokedKeys::of(record_index), order)
            };
            let Some(order) = order_in(record_index, zone, id).filter(is_due) else { return Ok((plan, None)) };
            let is_waiting = record_index.standing(&RecordKey::Request(zone.clone(), id.clone())).live;
            let (is_requested, next_ms) = (order.is_requested && is_waiting, now_ms + ACME_LEASE_MS);
            let order = Order { is_requested, is_running: true, next_ms, ..order.clone() };
            plan.put(order.clone());
            Ok::<_, Problem>((plan, Some(Attempt { order, pause_ms, directory: String::new() })))
        });
        Ok(written.await?.0)
    }

    /// The key pair of an attempt: the one that the owner requested, or a new one under the certificate's policy. A
    /// renewal keeps that of its failed attempts: each key pair that leaves takes one of the zone's former records.
    ///
    /// # Errors
    /// As [`Uploads::request`]; `conflict`.
    pub async fn key_pair_for(self: &Arc<Self>, attempt: &Attempt) -> Result<CertRequest, Problem> {
        let Order { zone, id, is_requested, .. } = &attempt.order;
        let is_usable = |request: &CertRequest| {
            let record_index = self.publisher.record_index().read();
            !is_unusable(&record_index, request) && RevokedKeys::of(&record_index).check_request(request).is_ok()
        };
        let (hostnames, policy, served_by) = if *is_requested {
            let (request, _) = self.waiting(zone, id).await?.ok_or_else(|| not_found("request"))?;
            self.confirm_attempt(attempt, &request.hostnames).await?;
            if is_usable(&request) {
                return Ok(request);
            }
            (request.hostnames, request.policy_text, request.served_by)
        } else {
            let cert = self.cert(zone, id).await?.content;
            if key_servers::is_registered(&self.publisher.record_index().read(), zone, id) {
                return Err(Problem::new(Code::Conflict, "The key is on a key server now, so it is not renewed here."));
            }
            if let Some((request, _)) = self.waiting(zone, id).await?
                && (&request.hostnames, &request.policy_text) == (&cert.hostnames, &cert.policy_text)
                && is_usable(&request)
            {
                self.confirm_attempt(attempt, &request.hostnames).await?;
                return Ok(request);
            }
            (cert.hostnames, cert.policy_text, None)
        };
        check_possible(&hostnames, true)?;
        let addition = |record_index: &RecordIndex, _: &Zone, plan: &mut Plan| {
            attempt.check(record_index, plan)?;
            former::request(record_index, plan, zone, id, self.env.clock.unix_ms());
            if *is_requested { Ok(()) } else { rest_on_cert(record_index, plan, zone, id) }
        };
        let draft = Draft { id: id.clone(), hostnames, policy, served_by, is_acknowledged: true, waiver: Waiver::None };
        Ok(self.put_request(&acme_actor(zone), &self.zone(zone)?, draft, &addition).await?.0)
    }

    /// Asks the store whether an attempt may still get a certificate for these names. All zones share one account, so
    /// the CA may count a name as validated because of another zone's order.
    ///
    /// # Errors
    /// `hostname-outside-zone`, `rotation-required`, `conflict`, `not-found`, `unavailable`.
    pub async fn confirm_attempt(&self, attempt: &Attempt, names: &[Hostname]) -> Result<(), Problem> {
        let Order { zone, id, .. } = &attempt.order;
        let confirmed = self.publisher.transact(|record_index| {
            let mut plan = Plan::new();
            attempt.check(record_index, &mut plan)?;
            if is_delayed(record_index, &RevokedKeys::of(record_index), &attempt.order) {
                return Err(Problem::new(Code::RotationRequired, RISK));
            }
            let owner = record_index.zones().get(zone).ok_or_else(|| not_found("zone"))?;
            self.check_names(owner, names)?;
            plan.rest_on(owner.key());
            // A certificate that the store lost is ended without its order.
            if record_index.standing(&RecordKey::Cert(zone.clone(), id.clone())).version > 0 {
                rest_on_cert(record_index, &mut plan, zone, id)?;
            }
            Ok::<_, Problem>((plan, ()))
        });
        confirmed.await.map(drop)
    }

    /// Publishes the challenges of an attempt; returns the log entry.
    ///
    /// # Errors
    /// `hostname-outside-zone`; `conflict` while a name has the challenge of another attempt; `quota`, `unavailable`.
    pub async fn put_challenges(&self, attempt: &Attempt, challenges: &[Challenge]) -> Result<u64, Problem> {
        self.publish_challenges(&attempt.order.zone, &attempt.order.id, Some(attempt), challenges).await
    }

    /// As [`Uploads::put_challenges`]; those of a revocation have no attempt.
    ///
    /// # Errors
    /// As [`Uploads::put_challenges`].
    pub async fn publish_challenges(
        &self,
        zone: &ZoneId,
        id: &CertId,
        attempt: Option<&Attempt>,
        challenges: &[Challenge],
    ) -> Result<u64, Problem> {
        let names: Vec<Hostname> = challenges.iter().map(|challenge| challenge.hostname.clone()).collect();
        let key = RecordKey::Order(zone.clone(), id.clone());
        // A revocation is the authority's own work, which no budget stops.
        let actor = attempt.map_or_else(|| OURSELVES.to_owned(), |_| acme_actor(zone));
        record_action(&self.audit, &actor, "publish challenges", &key, &[("names", &joined(&names))]).await?;
        let written = self.publisher.transact(|record_index| {
            let (mut plan, now_ms) = (Plan::new(), self.env.clock.unix_ms());
            if let Some(attempt) = attempt {
                attempt.check(record_index, &mut plan)?;
            }
            let owner = record_index.zones().get(zone).ok_or_else(|| not_found("zone"))?;
            self.check_names(owner, &names)?;
            plan.rest_on(owner.key());
            for challenge in challenges {
                let name = &challenge.hostname;
                if record_index.requests().challenges.get(name).is_some_and(|other| now_ms < other.until_ms) {
                    return Err(Problem::new(Code::Conflict, format!("Another order is validating `{name}`.")));
                }
                plan.put(challenge.clone());
            }
            check_ended(record_index, &plan, owner)?;
            Ok((plan, ()))
        });
        Ok(written.await?.1)
    }

    /// Deletes the challenges of an attempt. After a failure, stores its reason and doubles the pause.
    ///
    /// # Errors
    /// `unavailable`; the lease and the challenges then expire.
    pub async fn end_attempt(
        &self,
        attempt: &Attempt,
        challenges: &[Challenge],
        failure: Option<&str>,
    ) -> Result<(), Problem> {
        // The text may come from the CA.
        let visible = |c: char| if c.is_ascii_graphic() { c } else { ' ' };
        let problem: String = failure.unwrap_or_default().chars().map(visible).take(REASON_BYTES_MAX).collect();
        let actor = acme_actor(&attempt.order.zone);
        record_action(&self.audit, &actor, "end attempt", &attempt.order.key(), &[("problem", &problem)]).await?;
        let written = self.publisher.transact(|record_index| {
            let mut plan = Plan::new();
            for ours in
                challenges.iter().filter(|one| record_index.requests().challenges.get(&one.hostname) == Some(one))
            {
                plan.end::<Challenge>(ours.key());
            }
            if failure.is_some() && attempt.check(record_index, &mut Plan::new()).is_ok() {
                if is_delayed(record_index, &RevokedKeys::of(record_index), &attempt.order) {
                    plan.put(Order { is_running: false, next_ms: self.env.clock.unix_ms(), ..attempt.order.clone() });
                    return Ok((plan, ()));
                }
                let pause_ms = attempt.pause_ms.saturating_mul(2_u64.saturating_pow(attempt.order.failures));
                let next_ms = self.env.clock.unix_ms() + pause_ms.min(ACME_RETRY_MS_MAX);
                let (failures, problem) = (attempt.order.failures.saturating_add(1), problem.clone());
                plan.put(Order { is_running: false, next_ms, failures, problem, ..attempt.order.clone() });
            }
            Ok::<_, Problem>((plan, ()))
        });
        written.await.map(drop)
    }
}
