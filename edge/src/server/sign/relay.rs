//! Checks of the requests of a pod: at the owner that relays one, and at the holder that gets it.
//!
//! Invariant: a request either asks for a relay or names a requester, never both, and an owner sends only the second
//! kind. So no request is relayed twice. Requester and owner are in one data center, by their signed records. The
//! holder checks both as it checks a peer that asks for itself.

use std::sync::Arc;

use cinnabar_authority_api::{DataCenterId, MachineId};
use cinnabar_edge_api::Rejection;
use cinnabar_edge_api::proto;
use cinnabar_edge_api::proto::relay::Hop;
use cinnabar_edge_api::rejection::RejectionCode;

use super::{SignService, refuse};
use crate::record_index::{CertView, MachineView};

/// The sender of a peer's request.
pub(super) enum Sender {
    /// The peer asks for itself.
    Direct,
    /// The peer is in this machine's data center, and asks for a relay to this one.
    Member(DataCenterId),
    /// The peer is an owner, and asks for this machine.
    Owner(Arc<MachineView>),
}

/// Does the message ask for a relay?
pub(super) fn is_to_relay(message: &proto::SignRequest) -> bool {
    matches!(hop(message), Some(Hop::To(_)))
}

/// The requester and the target of a relay for the log, if the message has them and they are valid names.
pub(super) fn logged(message: &proto::SignRequest) -> (Option<String>, Option<String>) {
    match hop(message) {
        Some(Hop::Requester(requester)) => (requester.parse::<MachineId>().ok().map(String::from), None),
        Some(Hop::To(to)) => (None, to.parse::<DataCenterId>().ok().map(String::from)),
        None => (None, None),
    }
}

fn hop(message: &proto::SignRequest) -> Option<&Hop> {
    message.relay.as_ref()?.hop.as_ref()
}

impl SignService {
    /// Checks the field `relay` of a peer's message, and restores the message as the requester's service sent it.
    pub(super) fn sender(&self, peer: &MachineView, message: &mut proto::SignRequest) -> Result<Sender, Rejection> {
        let Some(relay) = message.relay.take() else { return Ok(Sender::Direct) };
        message.zone = relay.zone;
        let (peer, home) = (&peer.machine.id, &peer.machine.data_center);
        match relay.hop {
            Some(Hop::To(to)) => {
                let Ok(to) = to.parse() else { return refuse(RejectionCode::Malformed, "relay.to: not a data center") };
                if *home != self.params.data_center {
                    return refuse(RejectionCode::NotPermitted, format!("relay.to: {peer} is in another data center"));
                }
                self.params.rates.take_relay(peer)?;
                Ok(Sender::Member(to))
            }
            Some(Hop::Requester(id)) => {
                let Ok(id) = id.parse() else {
                    return refuse(RejectionCode::Malformed, "relay.requester: not a machine");
                };
                let requester = self.admitted(&id)?;
                // Before the rate: a machine elsewhere must not use up the requester's.
                if requester.machine.data_center != *home {
                    return refuse(
                        RejectionCode::NotPermitted,
                        format!("relay.requester: {id} is not in {home}, as {peer} is"),
                    );
                }
                self.params.rates.take_peer(&id)?;
                self.check_serves(&id)?;
                Ok(Sender::Owner(requester))
            }
            None => refuse(RejectionCode::Malformed, "relay: neither to nor requester"),
        }
    }

    /// Checks `served_by` for the other machine of a relayed request: the requester at a holder, this machine at an
    /// owner.
    pub(super) fn check_other(&self, sender: &Sender, cert: &CertView) -> Result<(), Rejection> {
        let other = match sender {
            Sender::Owner(requester) => requester.clone(),
            // The holder would refuse this machine; the member learns it here without the round trip.
            Sender::Member(_) if cert.served_by.is_some() => self.admitted(&self.params.me)?,
            Sender::Member(_) | Sender::Direct => return Ok(()),
        };
        if Self::may_ask(&other, cert) {
            return Ok(());
        }
        refuse(RejectionCode::NotPermitted, format!("`served_by` leaves {} out", other.machine.id))
    }
}
