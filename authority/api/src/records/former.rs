//! Former keys: what stays on record of a certificate, a request or a secret after it was deleted or replaced.
//!
//! Invariant: the record has no key and no ciphertext. Only the authority reads it.

use bytes::Bytes;
use cinnabar_abe::PolicyId;
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use super::{Content, PolicyIdField, PolicyRef, bounded};
use crate::limits::{CERT_HOSTNAMES_MAX, CHAIN_BYTES_MAX, EARLIER_POLICIES_MAX, REASON_BYTES_MAX};
use crate::names::{CertId, Generation, Hostname, PolicyKeyVersion, SecretName, ZoneId};

/// A key that was stored, and the policy keys that it was wrapped to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Former {
    /// Its zone.
    pub zone: ZoneId,
    /// The last part of the record's key. Slots are used again, so their tombstones do not accumulate.
    pub slot: CertId,
    /// The certificate, request or secret.
    pub subject: FormerKey,
    /// Decides who could open it.
    pub history: KeyHistory,
    /// Time of its last deletion or replacement, in milliseconds since 1970; 0 if there was none yet.
    pub removed_ms: u64,
    /// Time after which the record may be deleted, in milliseconds since 1970.
    pub until_ms: u64,
    /// Was its zone removed, and the id given out again? Then only operators see it.
    pub is_orphan: bool,
}

/// The kinds of former keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FormerKey {
    /// A certificate.
    Cert(Box<FormerCert>),
    /// A request that was not completed: its id, and the SHA-256 of its SubjectPublicKeyInfo.
    Request(CertId, [u8; 32]),
    /// Another secret.
    Secret(SecretName),
    /// A secret's values from before it was last stored as compromised.
    OldValue(SecretName),
}

/// The data by which its issuer knows a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerCert {
    /// The id that it was stored under.
    pub id: CertId,
    /// SHA-256 of its SubjectPublicKeyInfo.
    pub spki_sha256: [u8; 32],
    /// SHA-256 of the leaf.
    pub leaf_sha256: [u8; 32],
    /// Its issuer.
    pub issuer: String,
    /// Its serial number, hexadecimal.
    pub serial: String,
    /// Its names.
    pub hostnames: Vec<Hostname>,
    /// Last second of its validity, since 1970.
    pub not_after_s: u64,
    /// Was its private key always on a key server? Then the stored key was the client key.
    pub is_remote: bool,
    /// Present if the authority got it by ACME.
    pub acme: Option<AcmeIssued>,
}

/// A certificate of the ACME CA, and its revocation there (RFC 8555 section 7.6).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeIssued {
    /// Address of the CA's directory.
    pub directory: String,
    /// The leaf, DER.
    pub leaf: Bytes,
    /// Attempts to revoke it that were begun.
    pub attempts: u32,
    /// Earliest start of the next attempt, in milliseconds since 1970.
    pub next_ms: u64,
    /// The reason of the last failure; empty if there is none.
    pub problem: String,
    /// Time at which the CA confirmed the revocation, in milliseconds since 1970; 0 before.
    pub revoked_ms: u64,
}

/// The policy keys that a key was wrapped to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyHistory {
    /// The first version of each policy's key. Later versions count, too, up to `generation`.
    pub policies: Vec<PolicyRef>,
    /// The last generation whose machine keys could open it.
    pub generation: Generation,
}

impl PolicyRef {
    /// Stands for policies that are unknown, or for which a list has no room: everybody could open it.
    pub const ANY: Self = Self { id: PolicyIdField(PolicyId::from_bytes([0; 32])), version: PolicyKeyVersion::FIRST };
}

impl KeyHistory {
    /// Adds the policy keys of another history. The result is never smaller than either.
    pub fn add(&mut self, other: &Self) {
        self.generation = self.generation.max(other.generation);
        self.policies.extend(&other.policies);
        self.policies.sort_unstable();
        self.policies.dedup_by_key(|policy| policy.id);
        if self.policies.len() > EARLIER_POLICIES_MAX + 1 {
            self.policies = vec![PolicyRef::ANY];
        }
    }
}

impl Former {
    /// The certificate, if it is one.
    pub fn cert(&self) -> Option<&FormerCert> {
        match &self.subject {
            FormerKey::Cert(cert) => Some(cert.as_ref()),
            FormerKey::Request(..) | FormerKey::Secret(_) | FormerKey::OldValue(_) => None,
        }
    }

    /// Its revocation at the ACME CA, if that CA issued it.
    pub fn acme_mut(&mut self) -> Option<&mut AcmeIssued> {
        match &mut self.subject {
            FormerKey::Cert(cert) => cert.acme.as_mut(),
            FormerKey::Request(..) | FormerKey::Secret(_) | FormerKey::OldValue(_) => None,
        }
    }
}

impl Content for Former {
    stored_as!(ends: true, |this| Former(this.zone.clone(), this.slot.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("policies", 1, EARLIER_POLICIES_MAX + 1, self.history.policies.len())?;
        let Some(cert) = self.cert() else { return Ok(()) };
        bounded("hostnames", 0, CERT_HOSTNAMES_MAX, cert.hostnames.len())?;
        bounded("issuer or serial", 0, REASON_BYTES_MAX, cert.issuer.len().max(cert.serial.len()))?;
        let Some(acme) = &cert.acme else { return Ok(()) };
        bounded("leaf", 1, CHAIN_BYTES_MAX, acme.leaf.len())?;
        bounded("problem", 0, REASON_BYTES_MAX, acme.problem.len())
    }
}
