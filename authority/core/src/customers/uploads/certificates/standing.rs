//! The effect of a certificate's change on its standing order at the ACME CA.

use std::collections::BTreeSet;

use cinnabar_authority_api::records::{Cert, CertRequest, Order, PolicyRef};
use cinnabar_authority_api::{CertId, Hostname, RecordKey, ZoneId};

use crate::records::former;
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;

/// An order without a running or failed attempt.
pub(super) fn fresh(zone: &ZoneId, id: &CertId, is_requested: bool, next_ms: u64) -> Order {
    let (zone, id) = (zone.clone(), id.clone());
    Order {
        zone,
        id,
        is_requested,
        is_running: false,
        next_ms,
        failures: 0,
        problem: String::new(),
        issued_sha256: None,
    }
}

/// If the owner gives a certificate another key, policy, key server or other names, plans the end of what was ordered
/// for it before: its completion would undo the change. The standing order stays, and renews the new certificate.
pub(super) fn withdraw(record_index: &RecordIndex, plan: &mut Plan, cert: &Cert, has_key_server: bool, now_ms: u64) {
    let (name, own) = ((cert.zone.clone(), cert.id.clone()), |key: &PolicyRef| record_index.rotations().own(&key.id.0));
    let Some(old) = record_index.certs().get(&name) else { return };
    let is_same_key = old.spki_sha256 == cert.spki_sha256 && own(&old.policy) == own(&cert.policy);
    if is_same_key && same(&old.hostnames, &cert.hostnames) && !has_key_server {
        return;
    }
    if !record_index.requests().orders.contains_key(&name) {
        // Another process may have written it a moment ago.
        plan.rest_on(RecordKey::Order(name.0, name.1));
        return;
    }
    plan.put(fresh(&cert.zone, &cert.id, false, now_ms));
    let request = RecordKey::Request(cert.zone.clone(), cert.id.clone());
    if record_index.requests().waiting.contains_key(&name) {
        former::request(record_index, plan, &cert.zone, &cert.id, now_ms);
        plan.end::<CertRequest>(request);
    } else {
        plan.rest_on(request);
    }
}

pub(super) fn same(one: &[Hostname], other: &[Hostname]) -> bool {
    BTreeSet::from_iter(one) == BTreeSet::from_iter(other)
}
