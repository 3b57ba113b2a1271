//! The machine that calls, as proved by its connection.

use std::net::IpAddr;

use cinnabar_authority_api::MachineId;

/// The machine that calls, as proved by its connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineCaller {
    /// Its id.
    pub id: MachineId,
    /// SHA-256 of the SubjectPublicKeyInfo of its certificate.
    pub key_sha256: [u8; 32],
    /// End of its certificate's validity, in seconds since 1970.
    pub not_after_s: i64,
    /// Source address of its connection.
    pub address: Option<IpAddr>,
}
