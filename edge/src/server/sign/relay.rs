//! Checks of the requests of a pod: at the owner that relays one, and at the holder that gets it.
//!
//! Invariant: a request either asks for a relay or names an asker, never both, and an owner sends only the second kind.
//! So no request is relayed twice. Asker and owner are in one data centre, by their signed records. The holder checks
//! both as it checks a peer that asks for itself.

use std::sync::Arc;

use cinnabar_authority_api::{DataCenterId, MachineId};
use cinnabar_edge_api::Refusal;
use cinnabar_edge_api::proto;
use cinnabar_edge_api::proto::relay::Hop;
use cinnabar_edge_api::refusal::RefusalCode;

use super::{SignService, refuse};
use crate::directory::{CertView, MachineView};

/// The sender of a peer's request.
pub(super) enum Sender {
    /// The peer asks for itself.
    Direct,
    /// The peer is in this machine's data centre, and asks for a relay to this one.
    Member(DataCenterId),
    /// The peer is an owner, and asks for this machine.
    Owner(Arc<MachineView>),
}

/// Does the message ask for a relay?
pub(super) fn is_to_relay(message: &proto::SignRequest) -> bool {
    matches!(hop(message), Some(Hop::To(_)))
}

/// The asker and the target of a relay for the log, if the message has them and they are valid names.
pub(super) fn logged(message: &proto::SignRequest) -> (Option<String>, Option<String>) {
    match hop(message) {
        Some(Hop::Asker(asker)) => (asker.parse::<MachineId>().ok().map(String::from), None),
        Some(Hop::To(to)) => (None, to.parse::<DataCenterId>().ok().map(String::from)),
        None => (None, None),
    }
}

fn hop(message: &proto::SignRequest) -> Option<&Hop> {
    message.relay.as_ref()?.hop.as_ref()
}

impl SignService {
    /// Checks the field `relay` of a peer's message, and restores the message as the asker's service sent it.
    pub(super) fn sender(&self, peer: &MachineView, message: &mut proto::SignRequest) -> Result<Sender, Refusal> {
        let Some(relay) = message.relay.take() else { return Ok(Sender::Direct) };
        message.zone = relay.zone;
        let (peer, home) = (&peer.machine.id, &peer.machine.data_center);
        match relay.hop {
            Some(Hop::To(to)) => {
                let Ok(to) = to.parse() else { return refuse(RefusalCode::Malformed, "relay.to: not a data centre") };
                if *home != self.params.data_center {
                    return refuse(RefusalCode::NotPermitted, format!("relay.to: {peer} is in another data centre"));
                }
                self.params.rates.take_relay(peer)?;
                Ok(Sender::Member(to))
            }
            Some(Hop::Asker(id)) => {
                let Ok(id) = id.parse() else { return refuse(RefusalCode::Malformed, "relay.asker: not a machine") };
                let asker = self.admitted(&id)?;
                // Before the rate: a machine elsewhere must not use up the asker's.
                if asker.machine.data_center != *home {
                    return refuse(
                        RefusalCode::NotPermitted,
                        format!("relay.asker: {id} is not in {home}, as {peer} is"),
                    );
                }
                self.params.rates.take_peer(&id)?;
                Ok(Sender::Owner(asker))
            }
            None => refuse(RefusalCode::Malformed, "relay: neither to nor asker"),
        }
    }

    /// Checks `served_by` for the other machine of a relayed request: the asker at a holder, this machine at an owner.
    pub(super) fn check_other(&self, sender: &Sender, cert: &CertView) -> Result<(), Refusal> {
        let other = match sender {
            Sender::Owner(asker) => asker.clone(),
            // The holder would refuse this machine; the member learns it here without the round trip.
            Sender::Member(_) if cert.served_by.is_some() => self.admitted(&self.params.me)?,
            Sender::Member(_) | Sender::Direct => return Ok(()),
        };
        if Self::may_ask(&other, cert) {
            return Ok(());
        }
        refuse(RefusalCode::NotPermitted, format!("`served_by` leaves {} out", other.machine.id))
    }
}
