//! Zones, their tokens, and the policies that their keys are under.

use bytes::Bytes;
use cinnabar_abe::envelope::{PolicyPublicKey, X25519_BYTES};
use cinnabar_abe::limits::CIPHERTEXT_BYTES_MAX;
use cinnabar_abe::{Policy, PolicyId};
use cinnabar_runtime::id::{ClusterId, NodeName, Role};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CompiledPolicy, Content, PolicyIdField, PolicyRef, State, bounded};
use crate::limits::{ID_BYTES_MAX, POLICY_TEXT_BYTES_MAX, SCHEMA_MEMBERS_MAX, WORD_BYTES_MAX, ZONE_DOMAINS_MAX};
use crate::names::{CertId, Generation, Hostname, MachineId, PolicyKeyVersion, SchemaVersion, ZoneId};

/// A customer's name space: the domain names it owns, and its limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Zone {
    /// Id of the zone.
    pub id: ZoneId,
    /// Its domains, each with everything below it. No two zones overlap.
    pub domains: Vec<Hostname>,
    /// Its limits.
    pub limits: ZoneLimits,
}

/// Limits of a zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ZoneLimits {
    /// Fewest data centers that a key of it should be held by; fewer must be acknowledged.
    pub data_centers_min: u16,
    /// Most certificates and secrets.
    pub keys_max: u32,
    /// Changes a minute.
    pub changes_per_minute: u32,
}

impl Content for Zone {
    stored_as!(ends: true, |this| Zone(this.id.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("domains", 1, ZONE_DOMAINS_MAX, self.domains.len())?;
        for (n, domain) in self.domains.iter().enumerate() {
            if domain.is_wildcard() {
                return Err(format!("domain {domain}: a domain holds all names below it, without `*`"));
            }
            if let Some(other) = self.domains[..n].iter().find(|other| overlap(domain, other)) {
                return Err(format!("domains {other} and {domain} overlap"));
            }
        }
        Ok(())
    }
}

/// Is one domain the other or below it?
pub fn overlap(a: &Hostname, b: &Hostname) -> bool {
    a.is_inside(b) || b.is_inside(a)
}

/// A version of a policy's key: the policy, and the public half that customers' keys are wrapped to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRecord {
    /// The policy: equal for all texts that mean the same.
    pub id: PolicyIdField,
    /// Version of its key.
    pub version: PolicyKeyVersion,
    /// The text of the customer who used it first; empty for "everywhere".
    pub text: String,
    /// The text in its one form.
    pub canonical: String,
    /// The schema that it was compiled under.
    pub schema: SchemaVersion,
    /// The compiled policy, as in the ciphertexts.
    pub compiled: CompiledPolicy,
    /// X25519 public key.
    pub public_key: [u8; X25519_BYTES],
    /// State of the key.
    pub state: State,
    /// The only generation for which the private half is ever encrypted: the one that was active when it was made.
    pub generation: Generation,
    /// Time when the key was made, in milliseconds since 1970.
    pub created_ms: u64,
}

impl PolicyRecord {
    /// The reference that certificates and secrets use for it.
    pub fn reference(&self) -> PolicyRef {
        PolicyRef { id: self.id, version: self.version }
    }

    /// Checks a change of the record: the key of a version never changes, and its state only goes forward.
    ///
    /// # Errors
    /// Description of the error, with the field's name.
    pub fn check_follows(&self, before: &Self) -> Result<(), String> {
        if self.public_key != before.public_key {
            return Err("public key: it never changes".to_owned());
        }
        if self.generation != before.generation {
            return Err("generation: it never changes".to_owned());
        }
        self.state.check_follows(before.state)
    }

    /// The compiled policy.
    ///
    /// # Errors
    /// As [`CompiledPolicy::policy`].
    pub fn policy(&self) -> Result<Policy, cinnabar_abe::PolicyError> {
        self.compiled.policy()
    }
}

impl Content for PolicyRecord {
    stored_as!(ends: false, |this| Policy(this.id.0, this.version));

    fn check(&self, cluster: &ClusterId) -> Result<(), String> {
        bounded("text", 0, POLICY_TEXT_BYTES_MAX, self.text.len())?;
        bounded("canonical", 1, 2 * POLICY_TEXT_BYTES_MAX, self.canonical.len())?;
        bounded("compiled", 1, 4 * POLICY_TEXT_BYTES_MAX, self.compiled.len())?;
        let policy = self.policy().map_err(|error| format!("compiled: {error}"))?;
        if policy.id(cluster.as_str().as_bytes()) != self.id.0 {
            return Err("the compiled policy has another id".to_owned());
        }
        PolicyPublicKey::from_bytes(self.public_key).map(drop).map_err(|error| format!("public key: {error}"))
    }
}

/// The private half of a policy's key, for all who satisfy the policy in one generation.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("PolicyCiphertext({}, {} bytes)", self.key(), self.ciphertext.len())]
pub struct PolicyCiphertext {
    /// The policy.
    pub id: PolicyIdField,
    /// Version of its key.
    pub version: PolicyKeyVersion,
    /// The system's generation.
    pub generation: Generation,
    /// ABE ciphertext of the private half.
    pub ciphertext: Bytes,
}

impl Content for PolicyCiphertext {
    stored_as!(ends: true, |this| PolicyCiphertext(this.id.0, this.version, this.generation));

    fn check(&self, cluster: &ClusterId) -> Result<(), String> {
        bounded("ciphertext", 1, CIPHERTEXT_BYTES_MAX, self.ciphertext.len())?;
        let policy = Policy::extract(&self.ciphertext).map_err(|error| format!("ciphertext: {error}"))?;
        let id: PolicyId = policy.id(cluster.as_str().as_bytes());
        if id == self.id.0 { Ok(()) } else { Err("the ciphertext is under another policy".to_owned()) }
    }
}

/// Rewritten with each certificate that sets limits for a key pair of this group. So two processes cannot both store
/// the same key pair without seeing the other's certificate. Groups bound the number of these records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyGroup {
    /// The zone.
    pub zone: ZoneId,
    /// The group's number, from a digest of the public key.
    pub number: std::num::NonZeroU32,
}

impl Content for KeyGroup {
    stored_as!(ends: false, |this| KeyGroup(this.zone.clone(), this.number));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        Ok(())
    }
}

/// The new policies that a zone had, lately and ever: two numbers, so that a zone's budget outlives every process and
/// its record never grows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Minted {
    /// The zone.
    pub zone: ZoneId,
    /// Time when its whole budget is free again, in milliseconds since 1970. Each new policy moves it.
    pub free_ms: u64,
    /// Bytes that all of its policy keys leave in the store for good.
    pub kept_bytes: u64,
}

impl Content for Minted {
    stored_as!(ends: false, |this| Minted(this.zone.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        Ok(())
    }
}

/// Availability that a zone accepted with its last upload under a policy. Later checks show any decline since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// The zone.
    pub zone: ZoneId,
    /// The policy.
    pub policy: PolicyIdField,
    /// Data centers that held its key.
    pub holders: u16,
    /// Added wait of new connections by region, in ms: the 95th percentile of a region's data centers. Regions
    /// ascend; one whose wait was not known is left out.
    pub waits_ms: Vec<(String, u32)>,
}

impl Content for Accepted {
    stored_as!(ends: false, |this| Accepted(this.zone.clone(), this.policy.0));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("waits", 0, SCHEMA_MEMBERS_MAX, self.waits_ms.len())?;
        self.waits_ms.iter().try_for_each(|(region, _)| bounded("region", 1, WORD_BYTES_MAX, region.len()))?;
        let ascend = self.waits_ms.windows(2).all(|pair| pair[0].0 < pair[1].0);
        if ascend { Ok(()) } else { Err("waits: regions must ascend".to_owned()) }
    }
}

/// The permissions of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenScope {
    /// Change the keys of a zone.
    Zone(ZoneId),
    /// Enrol one machine, once.
    Machine(MachineId),
    /// Do what an operator may, under the token's name.
    Operator,
    /// Enrol one machine that never was enrolled, once: a provisioner's certificate made the token.
    NewMachine(MachineId),
}

impl TokenScope {
    /// The machine that the token enrols.
    pub fn machine(&self) -> Option<&MachineId> {
        match self {
            Self::Machine(machine) | Self::NewMachine(machine) => Some(machine),
            Self::Zone(_) | Self::Operator => None,
        }
    }

    /// The role whose certificates can create such tokens.
    pub fn maker(&self) -> Role {
        if matches!(self, Self::NewMachine(_)) { Role::Provisioner } else { Role::Operator }
    }
}

/// A token: only its digest is kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Its public part.
    pub id: CertId,
    /// SHA-256 of the whole token.
    pub digest: [u8; 32],
    /// Its permissions.
    pub scope: TokenScope,
    /// The name that its owner gave it.
    pub name: String,
    /// Last moment, in milliseconds since 1970; 0 when it does not expire.
    pub expires_ms: u64,
}

impl Content for Token {
    stored_as!(ends: true, |this| Token(this.id.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        // Actions with an operator's token are recorded under this name.
        let least = usize::from(self.scope == TokenScope::Operator);
        bounded("name", least, ID_BYTES_MAX, self.name.len())
    }
}

/// The certificate that a token was made with: when that is revoked, so is the token. Tokens of versions before this
/// record have none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maker {
    /// The token.
    pub token: CertId,
    /// The operator or provisioner: [`TokenScope::maker`] determines which.
    pub operator: NodeName,
    /// Time when the certificate was issued, in milliseconds since 1970.
    pub issued_ms: u64,
}

impl Content for Maker {
    stored_as!(ends: true, |this| Maker(this.token.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        Ok(())
    }
}
