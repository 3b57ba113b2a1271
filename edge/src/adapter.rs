//! Access of the signer and the router to the records and the keys.

use std::sync::Arc;

use cinnabar_authority_api::records::Client;
use cinnabar_authority_api::{CertId, MachineId, ZoneId};
use cinnabar_edge_api::refusal::RefusalCode;
use cinnabar_edge_api::{Refusal, SignRequest};
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::dialler::{Dialler, Signed};
use crate::directory::{CertRef, CertView, Directory, Holders, MachineView, Staleness, Unusable};
use crate::keyring::Keyring;
use crate::router::Peers;
use crate::server::sign::{Keys, Records};
use crate::signer::SigningKey;

/// The directory and the keyring, with the traits that the signer and the router need.
#[derive(Debug)]
pub struct Adapter {
    directory: Directory,
    keyring: Keyring,
    staleness: Staleness,
    dialler: Option<Dialler>,
}

impl Adapter {
    /// Access to these records and keys; signatures for others end when the data is older than `staleness`.
    pub fn new(directory: Directory, keyring: Keyring, staleness: Staleness) -> Self {
        Self { directory, keyring, staleness, dialler: None }
    }

    /// The same, with access to customers' key servers.
    #[must_use]
    pub fn dialling(self, dialler: Dialler) -> Self {
        Self { dialler: Some(dialler), ..self }
    }

    /// The refusal when this machine may not sign.
    fn refusal(&self) -> Refusal {
        if self.directory.trust().revoked {
            return Unusable::Revoked.into();
        }
        let alarms = self.directory.trust().alarms(&self.staleness);
        let why = alarms.into_iter().next_back().unwrap_or_else(|| "this node's copy is too old".to_owned());
        Refusal::new(RefusalCode::Stale, why)
    }
}

impl Records for Adapter {
    fn cert(&self, zone: &ZoneId, id: &CertId) -> Result<CertRef, Refusal> {
        Ok(self.directory.cert(zone, id)?)
    }

    fn cert_shown(&self, zone: &ZoneId, id: &CertId, spki_sha256: &[u8; 32]) -> Result<CertRef, Refusal> {
        Ok(self.directory.cert_shown(zone, id, spki_sha256)?)
    }

    fn machine(&self, id: &MachineId) -> Option<Arc<MachineView>> {
        self.directory.machine(id)
    }

    fn client(&self, id: &CertId) -> Option<Arc<Client>> {
        self.directory.client(id)
    }

    fn is_revoked(&self, id: &MachineId) -> bool {
        self.directory.is_revoked(id)
    }

    fn throttle(&self, zone: &ZoneId) -> Option<u32> {
        self.directory.throttle(zone)
    }

    fn holders(&self, cert: &CertView) -> Arc<Holders> {
        match &self.dialler {
            Some(dialler) if cert.key_server.is_some() => dialler.diallers(cert),
            _ => self.directory.holders(cert),
        }
    }

    fn may_sign_local(&self) -> Result<(), Refusal> {
        if self.directory.trust().may_sign_local() { Ok(()) } else { Err(self.refusal()) }
    }

    fn may_sign_for_others(&self) -> Result<(), Refusal> {
        if self.directory.trust().may_sign_for_others(&self.staleness) { Ok(()) } else { Err(self.refusal()) }
    }
}

impl Keys for Adapter {
    fn key<'a>(&'a self, cert: &'a CertRef) -> BoxFuture<'a, Result<Arc<SigningKey>, Refusal>> {
        Box::pin(async move { Ok(self.keyring.key(cert).await?) })
    }

    fn ask_key_server<'a>(
        &'a self,
        cert: &'a CertRef,
        request: &'a SignRequest,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Signed, Refusal>> {
        let absent = || Refusal::new(RefusalCode::NotPermitted, "this machine connects to no key server");
        Box::pin(async move { self.dialler.as_ref().ok_or_else(absent)?.sign(cert, request, deadline).await })
    }
}

impl Peers for Adapter {
    fn all_peers(&self) -> Arc<Holders> {
        // Peers refuse every probe of a revoked machine, and the log would report this as their fault.
        if self.directory.trust().revoked {
            return Arc::default();
        }
        self.directory.all_peers()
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
        let directory = world.store.directory(None);
        let keyring = Keyring::new(directory.clone(), MachineKeys::default());
        let staleness = Staleness { head_max_ms: u64::MAX, remote_stale_max_ms: u64::MAX };
        let adapter = Adapter::new(directory.clone(), keyring, staleness);
        assert!(adapter.may_sign_local().is_ok() && !adapter.all_peers().data_centers.is_empty());
        world.revoke("fra-1");
        directory.catch_up();
        let refused = adapter.may_sign_local().unwrap_err();
        assert_eq!((refused.code, refused.message.as_str()), (RefusalCode::NotPermitted, "this machine is revoked"));
        assert!(adapter.all_peers().data_centers.is_empty(), "others would refuse it, and its log would blame them");
    }
}
