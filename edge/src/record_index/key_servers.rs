//! The key servers of certificates whose private key is with the customer.
//!
//! Invariant: a certificate is not used while the record of its key server is refused.

use aws_lc_rs::digest::{Context, SHA256};
use cinnabar_authority_api::records::KeyServer;
use cinnabar_authority_api::{Checked, RecordKey};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{CertView, Inner, RecordIndex, Unusable};

/// The key server of a usable certificate.
#[derive(Debug)]
pub struct KeyServerView {
    /// Its record.
    pub record: Checked<KeyServer>,
    /// SHA-256 of zone, addresses, CA and client certificate. Certificates with the same one may share connections.
    pub link_id: [u8; 32],
    /// The content of the leaf's `subjectPublicKey`.
    pub public_key: Vec<u8>,
}

impl RecordIndex {
    /// Adds its key server to a certificate, if it has one.
    pub(super) fn with_key_server(&self, inner: &Inner, view: CertView) -> Result<CertView, Unusable> {
        let key = RecordKey::KeyServer(view.cert.zone.clone(), view.cert.id.clone());
        let record = match self.look_up(inner, &key, || self.read::<KeyServer>(inner, &key)) {
            Ok(record) => record,
            Err(Unusable::Unknown | Unusable::Ended) => return Ok(view),
            Err(error @ Unusable::Store(_)) => return Err(error),
            Err(_) => return Err(Unusable::Missing("key server's record")),
        };
        let (_, leaf) = X509Certificate::from_der(&view.cert.chain[0]).map_err(|_| Unusable::Missing("chain"))?;
        let public_key = leaf.public_key().subject_public_key.data.to_vec();
        let key_server = KeyServerView { link_id: link_id(&record), record, public_key };
        Ok(CertView { key_server: Some(key_server.into()), ..view })
    }

    /// As [`RecordIndex::is_current`], for a certificate and its key server.
    pub(super) fn is_current_cert(&self, view: &CertView) -> bool {
        let server = view.key_server.as_ref().map(|server| &server.record);
        self.is_current(view.cert.key(), view.cert.version())
            && server.is_none_or(|record| self.is_current(record.key(), record.version()))
    }
}

fn link_id(record: &KeyServer) -> [u8; 32] {
    let lists: [Vec<&[u8]>; 4] = [
        vec![record.zone.as_str().as_bytes()],
        record.addresses.iter().map(String::as_bytes).collect(),
        record.ca.iter().map(|der| &der[..]).collect(),
        record.client_chain.iter().map(|der| &der[..]).collect(),
    ];
    let mut hash = Context::new(&SHA256);
    for list in lists {
        hash.update(&list.len().to_be_bytes());
        for item in list {
            hash.update(&item.len().to_be_bytes());
            hash.update(item);
        }
    }
    hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
}
