//! Clients of the Keyless door in the directory.

use std::collections::BTreeMap;

use cinnabar_authority_api::CertId;
use cinnabar_authority_api::records::Client;

use super::Directory;

/// Clients by their ids.
pub(super) type Clients = BTreeMap<CertId, Client>;

impl Directory {
    /// All clients of the Keyless door, also expired ones.
    pub fn clients(&self) -> &BTreeMap<CertId, Client> {
        &self.clients
    }
}
