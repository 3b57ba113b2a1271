//! Key pairs that wait for their certificates, standing orders at the ACME CA, and challenges.

use std::collections::BTreeMap;

use cinnabar_authority_api::records::{CertRequest, Challenge, Order, PolicyRef};
use cinnabar_authority_api::{CertId, Hostname, RecordKey, ZoneId};

use super::{RecordIndex, lowest_cert_id};

/// A request without its signing request and its wrapped key.
#[derive(Debug, Clone)]
pub struct RequestInfo {
    /// SHA-256 of its public key.
    pub spki_sha256: [u8; 32],
    /// The policy key that its private key is wrapped to.
    pub policy: PolicyRef,
    /// The policy keys that it was wrapped to before.
    pub earlier: Vec<PolicyRef>,
    /// Time of its creation, in milliseconds since 1970.
    pub created_ms: u64,
}

/// The records of keys that the authority makes.
#[derive(Debug, Default)]
pub struct Requests {
    /// Key pairs that wait for their certificates.
    pub waiting: BTreeMap<(ZoneId, CertId), RequestInfo>,
    /// Standing orders.
    pub orders: BTreeMap<(ZoneId, CertId), Order>,
    /// Challenges, also expired ones.
    pub challenges: BTreeMap<Hostname, Challenge>,
}

fn of_zone<'a, T>(
    all: &'a BTreeMap<(ZoneId, CertId), T>,
    zone: &'a ZoneId,
) -> impl Iterator<Item = (&'a CertId, &'a T)> {
    let from_first = all.range((zone.clone(), lowest_cert_id())..);
    from_first.take_while(move |((owner, _), _)| owner == zone).map(|((_, id), found)| (id, found))
}

impl Requests {
    /// The waiting key pairs of a zone.
    pub fn waiting_in<'a>(&'a self, zone: &'a ZoneId) -> impl Iterator<Item = (&'a CertId, &'a RequestInfo)> {
        of_zone(&self.waiting, zone)
    }

    /// The ids of a zone's waiting key pairs and standing orders; an id that has both comes twice.
    pub fn ids_in<'a>(&'a self, zone: &'a ZoneId) -> impl Iterator<Item = &'a CertId> {
        self.waiting_in(zone).map(|(id, _)| id).chain(of_zone(&self.orders, zone).map(|(id, _)| id))
    }

    pub(super) fn put_order(&mut self, order: Order) {
        self.orders.insert((order.zone.clone(), order.id.clone()), order);
    }

    pub(super) fn put_challenge(&mut self, challenge: Challenge) {
        self.challenges.insert(challenge.hostname.clone(), challenge);
    }
}

impl RecordIndex {
    /// Waiting key pairs, standing orders and challenges.
    pub fn requests(&self) -> &Requests {
        &self.requests
    }

    pub(super) fn put_request(&mut self, request: CertRequest) {
        let CertRequest { zone, id, spki_sha256, policy, earlier, created_ms, .. } = request;
        // The policy key is kept as long as the zone waits for the certificate.
        self.uses.add(&zone, policy);
        let info = RequestInfo { spki_sha256, policy, earlier, created_ms };
        if let Some(before) = self.requests.waiting.insert((zone.clone(), id), info) {
            self.uses.remove(&zone, before.policy);
        }
    }

    /// Removes a request, an order or a challenge.
    pub(super) fn end_request(&mut self, key: &RecordKey) {
        match key {
            RecordKey::Request(zone, id) => {
                if let Some(info) = self.requests.waiting.remove(&(zone.clone(), id.clone())) {
                    self.uses.remove(zone, info.policy);
                }
            }
            RecordKey::Order(zone, id) => drop(self.requests.orders.remove(&(zone.clone(), id.clone()))),
            RecordKey::Challenge(hostname) => drop(self.requests.challenges.remove(hostname)),
            _ => {}
        }
    }
}
