//! Certificates that the authority gets by ACME (RFC 8555), and the challenges that terminators answer (RFC 8737).

use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use super::{Content, bounded};
use crate::limits::REASON_BYTES_MAX;
use crate::names::{CertId, Hostname, ZoneId};

/// A standing order: while it exists, the authority gets and renews the certificate of this id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The certificate's zone.
    pub zone: ZoneId,
    /// The certificate's id.
    pub id: CertId,
    /// Did the owner make the `request/` record of this id? Otherwise that record is a renewal's.
    pub is_requested: bool,
    /// Has a process begun an attempt? It counts as lost at `next_ms`.
    pub is_running: bool,
    /// Earliest start of the next attempt, in milliseconds since 1970.
    pub next_ms: u64,
    /// Attempts that failed in a row.
    pub failures: u32,
    /// The reason of the last failure; empty after a success.
    pub problem: String,
    /// SHA-256 of the leaf that the CA issued last; none if the owner has requested or stored another key pair since.
    pub issued_sha256: Option<[u8; 32]>,
}

impl Content for Order {
    stored_as!(ends: true, |this| Order(this.zone.clone(), this.id.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("problem", 0, REASON_BYTES_MAX, self.problem.len())
    }
}

/// A challenge of type tls-alpn-01 for one name. Anybody who connects may see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    /// The name; no wildcard.
    pub hostname: Hostname,
    /// SHA-256 of the key authorization.
    pub digest: [u8; 32],
    /// Time from which it is not answered, in milliseconds since 1970.
    pub until_ms: u64,
}

impl Content for Challenge {
    stored_as!(ends: true, |this| Challenge(this.hostname.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        if self.hostname.is_wildcard() { Err("hostname: a wildcard has no challenge".to_owned()) } else { Ok(()) }
    }
}
