//! Requests of customers, operators and services of machines, with their answers.

use std::collections::{BTreeMap, BTreeSet};

/// A customer's private key, described by the data that the invariants need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CustomerKey {
    /// Its public key, in the form that certificates have.
    pub public: Vec<u8>,
    /// The policy that it was uploaded under: an index into [`POLICIES`](super::places::POLICIES).
    pub policy: usize,
    /// A generation that was active before it was sent.
    pub generation: u32,
    /// Machines that were revoked before it was sent, unless its owner acknowledged that.
    pub kept_from: BTreeSet<String>,
}

/// A certificate that the authority reported as stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    /// Its id.
    pub id: String,
    /// The name that it serves.
    pub name: usize,
    /// Version of its record.
    pub version: u64,
    /// SHA-256 of its public key.
    pub spki_sha256: [u8; 32],
}

/// A signature that a caller received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signed {
    /// The machine that got the request.
    pub asked: String,
    /// The machine that signed.
    pub by: String,
    /// The machine whose certificate the caller used; none for a service of the asked machine.
    pub caller: Option<String>,
    /// Does the certificate's key verify it?
    pub is_valid: bool,
    /// Do the signer's attributes satisfy the policy of the key?
    pub may_hold: bool,
    /// Did the asked node know, or should it have known, at the time of the request that caller or signer is revoked?
    pub knew_of_revocation: bool,
}

/// All requests and answers.
#[derive(Debug, Default)]
pub struct Ledger {
    /// Keys that customers uploaded, by the SHA-256 of their public key.
    pub keys: BTreeMap<[u8; 32], CustomerKey>,
    /// Certificates that the authority stored, in the order of its answers.
    pub stored: Vec<Stored>,
    /// Signatures.
    pub signed: Vec<Signed>,
    /// Machines that the authority reported as revoked.
    pub revoked: BTreeSet<String>,
    /// The generation that was last seen active at the authority.
    pub generation: u32,
    /// Did an attacker restore old records?
    pub was_attacked: bool,
    /// Open requests, each with its last problem.
    pub waiting: BTreeMap<String, String>,
}

impl Ledger {
    /// The newest certificate of a name.
    pub fn newest(&self, name: usize) -> Option<&Stored> {
        self.stored.iter().rev().find(|stored| stored.name == name)
    }

    /// All open requests, in a line.
    pub fn problem(&self) -> String {
        self.waiting.iter().map(|(who, problem)| format!("{who}: {problem}")).collect::<Vec<_>>().join("; ")
    }
}
