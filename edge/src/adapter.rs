//! Access of the signer and the router to the records and the keys.

use std::sync::Arc;

use cinnabar_authority_api::records::Client;
use cinnabar_authority_api::{CertId, MachineId, ZoneId};
use cinnabar_edge_api::proto::Signature;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Rejection, SignRequest};
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::keyring::Keyring;
use crate::keyserver_client::KeyServerClient;
use crate::record_index::{CertRef, CertView, Holders, MachineView, RecordIndex, Staleness, Unusable};
use crate::router::Peers;
use crate::server::sign::{Keys, Records};
use crate::signer::SigningKey;

/// The record index and the keyring, with the traits that the signer and the router need.
#[derive(Debug)]
pub struct Adapter {
    record_index: RecordIndex,
    keyring: Keyring,
    staleness: Staleness,
    keyserver_client: Option<KeyServerClient>,
}

impl Adapter {
    /// Access to these records and keys; signatures for others end when the data is older than `staleness`.
    pub fn new(record_index: RecordIndex, keyring: Keyring, staleness: Staleness) -> Self {
        Self { record_index, keyring, staleness, keyserver_client: None }
    }

    /// The same, with access to customers' key servers.
    #[must_use]
    pub fn with_keyserver_client(self, keyserver_client: KeyServerClient) -> Self {
        Self { keyserver_client: Some(keyserver_client), ..self }
    }

    /// The rejection when this machine may not sign.
    fn rejection(&self) -> Rejection {
        if self.record_index.trust().revoked {
            return Unusable::Revoked.into();
        }
        let alarms = self.record_index.trust().alarms(&self.staleness);
        let why = alarms.into_iter().next_back().unwrap_or_else(|| "this node's copy is too old".to_owned());
        Rejection::new(RejectionCode::Stale, why)
    }
}

impl Records for Adapter {
    fn cert(&self, zone: &ZoneId, id: &CertId) -> Result<CertRef, Rejection> {
        Ok(self.record_index.cert(zone, id)?)
    }

    fn cert_shown(&self, zone: &ZoneId, id: &CertId, spki_sha256: &[u8; 32]) -> Result<CertRef, Rejection> {
        Ok(self.record_index.cert_shown(zone, id, spki_sha256)?)
    }

    fn machine(&self, id: &MachineId) -> Option<Arc<MachineView>> {
        self.record_index.machine(id)
    }

    fn client(&self, id: &CertId) -> Option<Arc<Client>> {
        self.record_index.client(id)
    }

    fn is_revoked(&self, id: &MachineId) -> bool {
        self.record_index.is_revoked(id)
    }

    fn may_serve(&self, id: &MachineId) -> bool {
        self.record_index.may_serve(id)
    }

    fn throttle(&self, zone: &ZoneId) -> Option<u32> {
        self.record_index.throttle(zone)
    }

    fn holders(&self, cert: &CertView) -> Arc<Holders> {
        match &self.keyserver_client {
            Some(keyserver_client) if cert.key_server.is_some() => keyserver_client.dialers(cert),
            _ => self.record_index.holders(cert),
        }
    }

    fn may_sign_local(&self) -> Result<(), Rejection> {
        if self.record_index.trust().may_sign_local() { Ok(()) } else { Err(self.rejection()) }
    }

    fn may_sign_for_others(&self) -> Result<(), Rejection> {
        if self.record_index.trust().may_sign_for_others(&self.staleness) { Ok(()) } else { Err(self.rejection()) }
    }
}

impl Keys for Adapter {
    fn key<'a>(&'a self, cert: &'a CertRef) -> BoxFuture<'a, Result<Arc<SigningKey>, Rejection>> {
        Box::pin(async move { Ok(self.keyring.key(cert).await?) })
    }

    fn ask_key_server<'a>(
        &'a self,
        cert: &'a CertRef,
        request: &'a SignRequest,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Signature, Rejection>> {
        let absent = || Rejection::new(RejectionCode::NotPermitted, "this machine connects to no key server");
        Box::pin(async move { self.keyserver_client.as_ref().ok_or_else(absent)?.sign(cert, request, deadline).await })
    }
}

impl Peers for Adapter {
    fn all_peers(&self) -> Arc<Holders> {
        // Peers refuse every probe of a revoked machine, and the log would report this as their fault.
        if self.record_index.trust().revoked {
            return Arc::default();
        }
        self.record_index.all_peers()
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_authority_api::records::Mode;

    use super::*;
    use crate::fixture::World;
    use crate::keyring::MachineKeys;

    #[tokio::test]
    async fn a_revoked_machine_asks_no_other_one() {
        let mut world = World::new(Mode::Production);
        world.store.cover();
        let record_index = world.store.record_index(None);
        let keyring = Keyring::new(record_index.clone(), MachineKeys::default());
        let staleness = Staleness { head_max_ms: u64::MAX, remote_stale_max_ms: u64::MAX };
        let adapter = Adapter::new(record_index.clone(), keyring, staleness);
        assert!(adapter.may_sign_local().is_ok() && !adapter.all_peers().data_centers.is_empty());
        world.revoke("fra-1");
        record_index.catch_up();
        let refused = adapter.may_sign_local().unwrap_err();
        assert_eq!((refused.code, refused.message.as_str()), (RejectionCode::NotPermitted, "this machine is revoked"));
        assert!(adapter.all_peers().data_centers.is_empty(), "others would refuse it, and its log would blame them");
    }
}
