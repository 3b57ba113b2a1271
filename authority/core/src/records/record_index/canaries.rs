//! Canaries in the record index.
//!
//! Invariant: a canary is not among the certificates of zones, and counts as no use of its policy. So no list, limit,
//! alarm or report about customers' keys contains it. It only keeps its policy key from being destroyed.

use std::collections::BTreeMap;

use cinnabar_authority_api::records::Cert;
use cinnabar_authority_api::{CertId, canary};

use super::{CertInfo, RecordIndex};

impl RecordIndex {
    /// All canaries.
    pub fn canaries(&self) -> &BTreeMap<CertId, CertInfo> {
        &self.uses.canaries
    }

    pub(super) fn put_cert_or_canary(&mut self, cert: Cert) {
        if !canary::is_zone(&cert.zone) {
            return self.put_cert(cert);
        }
        let info = CertInfo::from(&cert);
        self.end_canary(&cert.id);
        self.names.add(&info.hostnames, &info.candidate);
        self.uses.canaries.insert(cert.id, info);
    }

    pub(super) fn end_canary(&mut self, id: &CertId) {
        if let Some(info) = self.uses.canaries.remove(id) {
            self.names.remove(&info.hostnames, &info.candidate);
        }
    }
}
