//! Clients of the Keyless listener, and the index by which they find keys.
//!
//! Flow: the first request for an SKI in a zone reads all certificates of that zone. After that, `follow` notes the ids
//! that change, and the next request reads only these. A machine without a Keyless listener never builds an index.
//! Invariant: each zone has its own index, so an SKI never leads into another zone, even if that has the same key. The
//! index only names certificates: the caller reads their verified records.

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::sync::Arc;

use cinnabar_authority_api::records::{Cert, Client};
use cinnabar_authority_api::{CertId, Kind, RecordKey, ZoneId};
use cinnabar_keyless::Ski;
use cinnabar_kv::replica::Reader;
use cinnabar_runtime::threads::blocking;
use parking_lot::Mutex;

use super::{RecordIndex, Unusable};
use crate::limits::CERTS_PER_SKI_MAX;

/// The certificates of one zone, by their keys.
#[derive(Default)]
pub(super) struct ZoneIndex {
    /// Certificates that must be read before the next look-up.
    unread: Mutex<BTreeSet<CertId>>,
    /// Locked while records are read: requests for this zone wait, and `follow` does not.
    keys: Arc<tokio::sync::Mutex<Keys>>,
}

impl ZoneIndex {
    /// Notes that a certificate's record has changed. Call it after readers can see the change.
    pub(super) fn changed(&self, id: &CertId) {
        self.unread.lock().insert(id.clone());
    }
}

#[derive(Default)]
struct Keys {
    /// Were the ids of the zone's certificates listed?
    listed: bool,
    by_id: HashMap<CertId, Ski>,
    by_ski: HashMap<Ski, BTreeSet<CertId>>,
}

impl Keys {
    fn set(&mut self, id: CertId, ski: Option<Ski>) {
        if let Some(old) = self.by_id.remove(&id)
            && let Some(ids) = self.by_ski.get_mut(&old)
            && ids.remove(&id)
            && ids.is_empty()
        {
            self.by_ski.remove(&old);
        }
        if let Some(ski) = ski {
            self.by_ski.entry(ski).or_default().insert(id.clone());
            self.by_id.insert(id, ski);
        }
    }
}

impl RecordIndex {
    /// A client of the Keyless listener; none if it was removed, has expired, or its record is not usable.
    pub fn client(&self, id: &CertId) -> Option<Arc<Client>> {
        self.check().ok()?;
        let client = self.shared.inner.load().world.clients.get(id).cloned()?;
        (self.shared.clock.unix_ms() / 1000 <= client.not_after_s).then_some(client)
    }

    /// Some of a zone's certificates that have this key, at most [`CERTS_PER_SKI_MAX`].
    ///
    /// # Errors
    /// [`Unusable`] if the copy cannot be used.
    pub async fn certs_with_key(&self, zone: &ZoneId, ski: Ski) -> Result<Vec<CertId>, Unusable> {
        self.check()?;
        let caches = self.shared.inner.load().caches.clone();
        let Ok(index) = caches.skis.get_or_insert_with(zone, || Ok::<_, Infallible>(Arc::default()));
        let mut keys = index.keys.clone().lock_owned().await;
        if !keys.listed || !index.unread.lock().is_empty() {
            let (record_index, zone) = (self.clone(), zone.clone());
            // This continues if the request is cancelled, so a large zone is indexed in the end.
            let updated = blocking(move || record_index.update(&zone, &index, &mut keys).map(|()| keys));
            keys = updated.await.map_err(|error| Unusable::Store(error.to_string()))??;
        }
        Ok(keys.by_ski.get(&ski).into_iter().flatten().take(CERTS_PER_SKI_MAX).cloned().collect())
    }

    /// Reads the certificates that the index does not have in their newest version. Blocks.
    fn update(&self, zone: &ZoneId, index: &ZoneIndex, keys: &mut Keys) -> Result<(), Unusable> {
        if !keys.listed {
            let reader = Reader::new(self.shared.local.clone(), self.shared.clock.clone());
            let listed = reader.scan(format!("{}{zone}/", Kind::Cert.prefix()).as_bytes(), |key, _| {
                if let Ok(RecordKey::Cert(_, id)) = RecordKey::parse(key) {
                    index.unread.lock().insert(id);
                }
                true
            });
            listed.map_err(|error| Unusable::Store(error.to_string()))?;
            keys.listed = true;
        }
        let unread = std::mem::take(&mut *index.unread.lock());
        for id in unread {
            match self.read::<Cert>(&self.shared.inner.load(), &RecordKey::Cert(zone.clone(), id.clone())) {
                Ok(cert) => keys.set(id, Ski::of_certificate(&cert.chain[0])),
                Err(error @ Unusable::Store(_)) => {
                    keys.listed = false;
                    return Err(error);
                }
                // If a usable record follows, `follow` notes its id again.
                Err(_) => keys.set(id, None),
            }
        }
        Ok(())
    }
}
