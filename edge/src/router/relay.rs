//! One attempt at a data center: through the owners in this machine's pod, or directly.
//!
//! Flow: [`Router::ask`] tries one owner, then the other, then a direct connection. It goes on only if the owner is the
//! problem; the answer of a holder ends the attempt. At the owner, [`Router::relay`] sends the request to one holder,
//! and names that holder in its answer.
//! Invariant: an owner sends each request once, directly, and only for a member of its pod to a data center that it
//! owns. The members together never use up the owner's share at a holder. A relayed request has its zone only
//! in the field `relay`, so no holder can sign it without a check of the requester.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::{DataCenterId, MachineId};
use cinnabar_edge_api::proto::relay::Hop;
use cinnabar_edge_api::proto::{self, Signature};
use cinnabar_edge_api::rejection::{Attempt, RejectionCode};
use cinnabar_edge_api::trace::Kind;
use cinnabar_edge_api::{Rejection, SignRequest, micros};
use tokio::time::Instant;

use super::owners::Owner;
use super::pool::{AttemptLimit, Target};
use super::{Ranked, Router, another_may_differ};
use crate::limits::OWNER_MARGIN;
use crate::record_index::Holders;
use crate::signer::metrics::SIGNED;

/// A request on its way to a holder.
pub(super) struct Forward<'a> {
    pub request: &'a SignRequest,
    pub holders: &'a Holders,
    pub order: &'a [Ranked],
    pub deadline: Instant,
}

/// The way of one attempt to a data center.
pub(super) struct Way {
    pub data_center: DataCenterId,
    /// False if the machines there are known to be down.
    pub is_usable: bool,
    owners: Vec<Owner>,
    /// The machine there, if no owner is asked.
    direct: Option<Arc<Target>>,
}

/// Result of a request to an owner.
enum Relayed {
    /// The owner asked a holder; this is the result of the attempt.
    Done(Result<Signature, Rejection>),
    /// The rejection may be different without this owner.
    Refused,
    /// The owner did not answer.
    Failed(Rejection),
}

/// The message of a request that goes to an owner, or comes from one.
pub(super) fn relayed(request: SignRequest, hop: Hop) -> proto::SignRequest {
    let mut message = proto::SignRequest::from(request);
    message.relay = Some(proto::Relay { zone: std::mem::take(&mut message.zone), hop: Some(hop) });
    message
}

/// The rejection with this attempt as its only one.
fn tried_at(machine: &MachineId, data_center: &DataCenterId, rejection: Rejection, took: Duration) -> Rejection {
    let (machine, data_center) = (machine.to_string(), data_center.to_string());
    let (code, message) = (rejection.code.into(), rejection.message.clone());
    Rejection { tried: vec![Attempt { machine, data_center, code, message, elapsed_us: micros(took) }], ..rejection }
}

impl Router {
    /// The way to a data center after these attempts; none if all its holders were asked.
    pub(super) fn way(&self, holders: &Holders, data_center: &DataCenterId, tried: &[Attempt]) -> Option<Way> {
        let now = self.env.clock.now();
        let is_new = |machine: &MachineId| tried.iter().all(|attempt| attempt.machine != machine.as_str());
        holders.data_centers.get(data_center)?.iter().find(|holder| is_new(&holder.machine))?;
        let mut owners = self.owners_of(data_center, now);
        let is_down = owners.first().is_some_and(|owner| owner.is_down);
        owners.retain(|owner| !owner.is_down && is_new(&owner.target.machine));
        // An owner could choose the same holder again, so each earlier attempt there uses up one.
        let earlier = tried.iter().filter(|attempt| attempt.data_center == data_center.as_str()).count();
        owners.drain(..earlier.min(owners.len()));
        let direct = if owners.is_empty() { Some(self.pick(holders, data_center, tried)?) } else { None };
        let is_usable = !is_down && direct.as_ref().is_none_or(|target| target.is_usable(now));
        Some(Way { data_center: data_center.clone(), is_usable, owners, direct })
    }

    /// Makes one attempt after the earlier ones. A rejection lists the owners that did not answer, and the holder.
    pub(super) async fn ask(&self, forward: &Forward<'_>, way: Way, tried: &[Attempt]) -> Result<Signature, Rejection> {
        let mut failed = Vec::new();
        let after = |failed, rejection: Rejection| Rejection { tried: [failed, rejection.tried].concat(), ..rejection };
        for owner in &way.owners {
            match self.ask_owner(forward, owner, &way.data_center).await {
                Relayed::Done(answer) => {
                    self.counts.relays_done.increment(1);
                    return answer.map_err(|rejection| after(failed, rejection));
                }
                Relayed::Refused => self.counts.relays_refused.increment(1),
                Relayed::Failed(rejection) => {
                    self.counts.relays_failed.increment(1);
                    let now = self.env.clock.now();
                    // A silent owner may have relayed the request, so the next one is a retry.
                    if now >= forward.deadline || rejection.code == RejectionCode::Deadline && !self.retries.take(now) {
                        return Err(after(failed, rejection));
                    }
                    failed.extend(rejection.tried);
                }
            }
        }
        let answer = match way.direct.or_else(|| self.pick(forward.holders, &way.data_center, tried)) {
            Some(target) => self.ask_holder(&target, forward.request, forward.deadline, None).await,
            None => Err(Rejection::new(RejectionCode::NoHolder, format!("no machine of {} is left", way.data_center))),
        };
        answer.map_err(|rejection| after(failed, rejection))
    }

    async fn ask_holder(
        &self,
        target: &Target,
        request: &SignRequest,
        deadline: Instant,
        requester: Option<&MachineId>,
    ) -> Result<Signature, Rejection> {
        let left = deadline.saturating_duration_since(self.env.clock.now());
        let (answer, took) = self.attempt(target, request, left, requester).await;
        let signature = answer.map_err(|rejection| tried_at(&target.machine, &target.data_center, rejection, took))?;
        let (machine, data_center) = (target.machine.to_string(), target.data_center.to_string());
        Ok(Signature { machine, data_center, remote: true, ..signature })
    }

    async fn ask_owner(&self, forward: &Forward<'_>, owner: &Owner, data_center: &DataCenterId) -> Relayed {
        let left = forward.deadline.saturating_duration_since(self.env.clock.now());
        let round_trip = self.latency.round_trip(data_center).unwrap_or_default();
        // The owner gets more than a whole attempt, and we wait longer still. So a silent holder is the owner's to
        // report, and silence here means that the owner has failed.
        let full = self.attempt_limit(owner.is_connected, round_trip, Duration::MAX).timeout + 2 * OWNER_MARGIN;
        let attempt_limit = AttemptLimit { timeout: left.min(full), is_full: left >= full };
        let budget = attempt_limit.timeout - OWNER_MARGIN.min(attempt_limit.timeout / 4);
        let mut request = SignRequest { budget, ..forward.request.clone() };
        let span = self.metrics.tracer.child("attempt", Kind::Client, &mut request.traceparent, "");
        let message = relayed(request, Hop::To(data_center.to_string()));
        let attempted = owner.target.attempt(message, attempt_limit, &*self.env.clock).await;
        span.end(attempted.answer.as_ref().map(|_| SIGNED).map_err(Rejection::word));
        if attempted.ejected {
            self.counts.ejections.increment(1);
            tracing::warn!(peer = %owner.target.machine, data_center = %self.data_center, "ejected a failing peer");
        }
        let holder = match &attempted.answer {
            Ok(signature) => Some(&signature.machine),
            Err(rejection) => rejection.tried.first().map(|attempt| &attempt.machine),
        };
        let holders = forward.holders.data_centers.get(data_center).map_or(&[][..], Vec::as_slice);
        let holder =
            holders.iter().map(|known| &known.machine).find(|known| holder.is_some_and(|h| h == known.as_str()));
        match (attempted.answer, holder) {
            (Ok(signature), Some(_)) => {
                if signature.key_server.is_empty() {
                    self.latency.requested(data_center, attempted.took, self.env.clock.now());
                }
                Relayed::Done(Ok(Signature { data_center: data_center.to_string(), remote: true, ..signature }))
            }
            // The holder may refuse the owner and accept us. And no owner can end a request with a final rejection.
            (Err(rejection), Some(_))
                if rejection.code == RejectionCode::NotPermitted || !another_may_differ(rejection.code) =>
            {
                Relayed::Refused
            }
            (Err(rejection), Some(holder)) => {
                if rejection.code == RejectionCode::Deadline && attempt_limit.is_full {
                    self.latency.requested(data_center, attempted.took, self.env.clock.now());
                }
                Relayed::Done(Err(tried_at(holder, data_center, rejection, attempted.took)))
            }
            (Err(rejection), None) if matches!(rejection.code, RejectionCode::Deadline | RejectionCode::NoHolder) => {
                Relayed::Failed(tried_at(&owner.target.machine, &self.data_center, rejection, attempted.took))
            }
            (_, None) => Relayed::Refused,
        }
    }

    /// Requests a signature from one holder in `data_center` for `requester`, a machine that the caller has checked.
    ///
    /// # Errors
    /// The holder's rejection with the attempt. Without an attempt: `NOT_PERMITTED` if this node does not relay there
    /// for this machine, `OVERLOADED` if the machine has too many open requests.
    pub async fn relay(
        &self,
        requester: &MachineId,
        data_center: &DataCenterId,
        request: &SignRequest,
        holders: &Holders,
        deadline: Instant,
    ) -> Result<Signature, Rejection> {
        let rejection =
            |code, problem| Rejection::new(code, format!("relay.to: {data_center} for {requester}: {problem}"));
        if !self.relays(requester, data_center) {
            return Err(rejection(RejectionCode::NotPermitted, "this machine is not its owner in that machine's pod"));
        }
        let permit = self.open_relays.try_admit(requester.clone());
        let _permit = permit.map_err(|_| rejection(RejectionCode::Overloaded, "too many requests are open"))?;
        let target = self.pick(holders, data_center, &[]);
        let target = target.ok_or_else(|| rejection(RejectionCode::NotPermitted, "no machine there holds the key"))?;
        self.ask_holder(&target, request, deadline, Some(requester)).await
    }
}
