//! Clients of the Keyless listener.

use std::collections::BTreeSet;

use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use super::{Content, bounded};
use crate::limits::{CERT_ID_BYTES, CLIENT_DATA_CENTERS_MAX, CLIENT_ZONES_MAX};
use crate::names::{CertId, ClientName, DataCenterId, ZoneId};

/// A client of the Keyless listener: one certificate, which may request signatures of any digest with its zones' keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client {
    /// SHA-256 of its certificate, DER.
    pub fingerprint: [u8; 32],
    /// A name for operators. Several certificates may have the same.
    pub name: ClientName,
    /// The zones whose keys it may use.
    pub zones: BTreeSet<ZoneId>,
    /// The data centers whose machines may be its listener. A holder refuses its requests from all others.
    pub data_centers: BTreeSet<DataCenterId>,
    /// Last valid second of its certificate, since 1970.
    pub not_after_s: u64,
}

impl Client {
    /// The id of the client whose certificate has this fingerprint: its first half.
    pub fn id_of(fingerprint: &[u8; 32]) -> CertId {
        hex::encode(&fingerprint[..CERT_ID_BYTES / 2]).parse().expect("these are 32 hexadecimal digits")
    }

    /// Its id.
    pub fn id(&self) -> CertId {
        Self::id_of(&self.fingerprint)
    }
}

impl Content for Client {
    stored_as!(ends: true, |this| Client(this.id()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("zones", 1, CLIENT_ZONES_MAX, self.zones.len())?;
        bounded("data_centers", 1, CLIENT_DATA_CENTERS_MAX, self.data_centers.len())
    }
}
