//! Signatures by customers' key servers, over the Keyless protocol.
//!
//! Flow: [`KeyServerClient::dialers`] chooses the few holders of each data center that connect to a zone's key servers;
//! other machines forward their requests to these. A `link` has one connection to each address of a key server, and
//! checks it with pings. [`addresses`] opens the sockets. A request goes to the nearest address that works, and to the
//! next one if that fails or is slow.
//! Invariant: a signature is returned only if it verifies under the certificate. Connections are never shared between
//! zones. Links, open requests and name look-ups are counted for each zone, and every failure of a key server is the
//! rejection `KEY_SERVER`, which the router does not count against the machine that reports it.

pub mod addresses;
mod link;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use cinnabar_abe::PolicyId;
use cinnabar_authority_api::ZoneId;
use cinnabar_edge_api::proto::Signature;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Rejection, SignRequest};
use cinnabar_keyless::{Operation, Ski, verifies};
use cinnabar_runtime::admission::Full;
use cinnabar_runtime::random::split_mix;
use cinnabar_runtime::{Admission, Permit, Shutdown};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::time::Instant;

use self::addresses::Sockets;
use self::link::Link;
use crate::keyring::Keyring;
use crate::limits::{
    DIALERS_CACHED_MAX, DIALERS_PER_DATA_CENTER, KEY_SERVER_OPEN_MAX, KEY_SERVER_OPEN_PER_ZONE_MAX, LINKS_MAX,
    LINKS_PER_ZONE_MAX,
};
use crate::record_index::{CertRef, CertView, Holders, KeyServerView, RecordIndex};

/// The holders of a policy, and those of them that dial.
type Chosen = (Weak<Holders>, Arc<Holders>);

/// Requests signatures from customers' key servers.
#[derive(derive_more::Debug)]
#[debug("KeyServerClient {{ links: {}, .. }}", self.linked.len())]
pub struct KeyServerClient {
    record_index: RecordIndex,
    keyring: Keyring,
    sockets: Arc<Sockets>,
    links: Arc<Mutex<HashMap<[u8; 32], Arc<Link>>>>,
    linked: Admission<ZoneId>,
    open: Admission<ZoneId>,
    chosen: Cache<(ZoneId, PolicyId), Chosen>,
    shutdown: Shutdown,
}

impl KeyServerClient {
    /// A key server client without connections: it opens them for the first request.
    pub fn new(record_index: RecordIndex, keyring: Keyring, sockets: Sockets, shutdown: Shutdown) -> Self {
        Self {
            record_index,
            keyring,
            sockets: sockets.into(),
            links: Arc::default(),
            linked: Admission::new(LINKS_MAX, LINKS_PER_ZONE_MAX),
            open: Admission::new(KEY_SERVER_OPEN_MAX, KEY_SERVER_OPEN_PER_ZONE_MAX),
            chosen: Cache::new(DIALERS_CACHED_MAX),
            shutdown,
        }
    }

    /// The machines that connect to a certificate's key server. Every machine computes the same ones.
    pub fn dialers(&self, cert: &CertView) -> Arc<Holders> {
        let (holders, name) = (self.record_index.holders(cert), (cert.cert.zone.clone(), cert.cert.policy.id.0));
        if let Some((_, chosen)) = self.chosen.get(&name).filter(|(of, _)| of.as_ptr() == Arc::as_ptr(&holders)) {
            return chosen;
        }
        let chosen = Arc::new(choose(&holders, &cert.cert.zone));
        self.chosen.insert(name, (Arc::downgrade(&holders), chosen.clone()));
        chosen
    }

    /// Requests a signature from a certificate's key server, until `deadline`. The answer names its address.
    ///
    /// # Errors
    /// `NOT_PERMITTED` if this machine is not one of [`KeyServerClient::dialers`]; `KEY_SERVER` with the reason of each
    /// address.
    pub async fn sign(&self, cert: &CertRef, request: &SignRequest, deadline: Instant) -> Result<Signature, Rejection> {
        self.keyring.could_open(&cert.cert.policy)?;
        let Some(server) = cert.key_server.as_deref().filter(|_| self.dials(cert)) else {
            return Err(Rejection::new(RejectionCode::NotPermitted, "other machines connect to this key server"));
        };
        let failed =
            |why: &str| Rejection::new(RejectionCode::KeyServer, format!("the key server did not sign: {why}"));
        const BUSY: &str = "too many requests wait for it";
        let permit = admit(&self.open, &cert.cert.zone).ok_or_else(|| failed(BUSY))?;
        let link = self.link(cert, server).ok_or_else(|| failed("its zone uses too many key servers at once"))?;
        let (ski, operation) = (Ski::of_public_key(&server.public_key), Operation::new(request.scheme, &request.input));
        let is_valid = |signature: &[u8]| verifies(&server.public_key, request.scheme, operation.payload(), signature);
        tokio::select! {
            biased;
            answer = link.sign(ski, &operation, is_valid, deadline) => match answer {
                Ok((signature, key_server)) => Ok(Signature { signature, key_server, ..Signature::default() }),
                Err(why) => Err(failed(&why)),
            },
            () = permit.revoked() => Err(failed(BUSY)),
        }
    }

    fn dials(&self, cert: &CertView) -> bool {
        let dialers = self.dialers(cert);
        let here = self.record_index.data_center().and_then(|name| dialers.data_centers.get(&name));
        here.is_some_and(|machines| machines.iter().any(|holder| holder.machine == *self.record_index.me()))
    }

    /// The link to a key server, which is started if necessary; none if its zone has too many.
    fn link(&self, cert: &CertRef, server: &KeyServerView) -> Option<Arc<Link>> {
        let id = server.link_id;
        let link = {
            let mut links = self.links.lock();
            if let Some(found) = links.get(&id) {
                return Some(found.clone());
            }
            let link = Arc::new(Link::new(&server.record, admit(&self.linked, &cert.cert.zone)?, self.sockets.clone()));
            links.insert(id, link.clone());
            link
        };
        let (keyring, cert, links) = (self.keyring.clone(), cert.clone(), self.links.clone());
        let (running, shutdown) = (link.clone(), self.shutdown.clone());
        self.shutdown.spawn(async move {
            let tls = async { keyring.client_tls(cert).await.map_err(|error| format!("client key: {error}")) };
            // The link has the client key in memory.
            tokio::select! {
                biased;
                _ = shutdown.run_or_stop(running.run(tls)) => {}
                () = keyring.until_restricted() => {}
            }
            links.lock().remove(&id);
        });
        Some(link)
    }
}

/// A permit within a zone's share. If all are in use, the oldest one is revoked: its key server is the slowest, or the
/// least used.
fn admit(admission: &Admission<ZoneId>, zone: &ZoneId) -> Option<Permit<ZoneId>> {
    match admission.try_admit(zone.clone()) {
        Err(Full::Total) => Some(admission.admit(zone.clone())),
        admitted => admitted.ok(),
    }
}

/// The first holders of each data center, in an order that depends only on the names of zone and machine (rendezvous
/// hashing). So a machine that comes or goes changes no other choice.
fn choose(holders: &Holders, zone: &ZoneId) -> Holders {
    let hash = |seed: u64, name: &str| name.bytes().fold(seed, |hash, byte| split_mix(hash ^ u64::from(byte)));
    let seed = hash(0, zone.as_str());
    let chosen = holders.data_centers.iter().map(|(name, machines)| {
        let mut ranked: Vec<_> = machines.iter().collect();
        ranked.sort_by_cached_key(|holder| hash(seed, holder.machine.as_str()));
        (name.clone(), ranked.into_iter().take(DIALERS_PER_DATA_CENTER).cloned().collect())
    });
    Holders { data_centers: chosen.collect() }
}
