//! Machines: their present and past attributes, the key that each enrolled with, and their revocation.

use cinnabar_abe::Attributes;
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use super::{Content, bounded};
use crate::limits::{ADDRESS_BYTES_MAX, ATTRIBUTES_MAX, LIVE_GENERATIONS_MAX, REASON_BYTES_MAX, WORD_BYTES_MAX};
use crate::names::{DataCenterId, Generation, MachineId};

/// Does a machine accept new requests?
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineState {
    /// It accepts new requests.
    Live,
    /// It keeps its keys but gets no new requests: its data center is drained.
    Draining,
}

/// The attributes in the key that a machine was given in one generation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// The generation.
    pub generation: Generation,
    /// Labels and values, compiled, in ascending order of the labels.
    pub attributes: Vec<(String, String)>,
}

impl Issued {
    /// The attributes as policies see them.
    ///
    /// # Errors
    /// [`cinnabar_abe::Error::Attribute`] for a label or value that is no word.
    pub fn attributes(&self) -> Result<Attributes, cinnabar_abe::Error> {
        Attributes::new(self.attributes.iter().map(|(label, value)| (label, value)))
    }

    fn check(&self) -> Result<(), String> {
        bounded("attributes", 1, ATTRIBUTES_MAX, self.attributes.len())?;
        if !self.attributes.windows(2).all(|pair| pair[0].0 < pair[1].0) {
            return Err("attributes: labels must ascend".to_owned());
        }
        for (label, value) in &self.attributes {
            bounded("label or value", 1, 2 * WORD_BYTES_MAX + 1, label.len().max(value.len()))?;
        }
        self.attributes().map(drop).map_err(|error| format!("attributes: {error}"))
    }
}

/// A machine, and the attributes issued to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Id of the machine.
    pub id: MachineId,
    /// Its data center.
    pub data_center: DataCenterId,
    /// Attributes in its keys, one entry for each live generation, in ascending order.
    pub issued: Vec<Issued>,
    /// `host:port` of its signer for its peers; empty until it reported one.
    pub address: String,
    /// Does it accept new requests?
    pub state: MachineState,
}

impl Content for Machine {
    stored_as!(ends: true, |this| Machine(this.id.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("address", 0, ADDRESS_BYTES_MAX, self.address.len())?;
        bounded("issued", 0, LIVE_GENERATIONS_MAX, self.issued.len())?;
        if !self.issued.windows(2).all(|pair| pair[0].generation < pair[1].generation) {
            return Err("issued: generations must ascend".to_owned());
        }
        self.issued.iter().try_for_each(Issued::check)
    }
}

/// The attributes in a machine's key of a past generation. Written when the generation leaves the machine's own record:
/// whoever has the machine may still know every secret that this key could open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastIssued {
    /// Id of the machine.
    pub machine: MachineId,
    /// The generation and the attributes.
    pub issued: Issued,
}

impl Content for PastIssued {
    stored_as!(ends: false, |this| PastIssued(this.machine.clone(), this.issued.generation));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        self.issued.check()
    }
}

/// A revoked machine: nobody answers it. This is final; to return, the machine needs another id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revoked {
    /// Id of the machine.
    pub id: MachineId,
    /// Start, in milliseconds since 1970.
    pub at_ms: u64,
    /// Reason, in the operator's words.
    pub reason: String,
}

impl Content for Revoked {
    stored_as!(ends: false, |this| Revoked(this.id.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("reason", 1, REASON_BYTES_MAX, self.reason.len())
    }
}

/// A key that a machine had before it enrolled again: nobody accepts a certificate of the machine for it. This is
/// final.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RevokedKey {
    /// Id of the machine.
    pub id: MachineId,
    /// SHA-256 of the key's SubjectPublicKeyInfo, DER.
    pub key_sha256: [u8; 32],
}

impl Content for RevokedKey {
    stored_as!(ends: false, |this| RevokedKey(this.id.clone(), this.key_sha256));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        Ok(())
    }
}

/// The key that a machine enrolled with last: the authority answers no certificate of another one. A separate record,
/// since older readers skip kinds that they do not know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolled {
    /// Id of the machine.
    pub id: MachineId,
    /// SHA-256 of the key's SubjectPublicKeyInfo, DER.
    pub key_sha256: [u8; 32],
    /// Start, in milliseconds since 1970.
    pub at_ms: u64,
}

impl Content for Enrolled {
    stored_as!(ends: false, |this| Enrolled(this.id.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        Ok(())
    }
}
