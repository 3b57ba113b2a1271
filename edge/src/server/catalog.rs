//! The certificates that this node serves: by name, in pages, and their changes. gRPC and the plain protocol share it.
//!
//! Invariant: the certificates of a name are public. The list and the changes reveal names, so they are only for users
//! who may request signatures. A page has exactly the certificates that a request for each of its names would return.

use std::collections::BTreeMap;
use std::sync::Arc;

use cinnabar_authority_api::records::{KeyKind, TlsVersion};
use cinnabar_authority_api::{Hostname, canary};
use cinnabar_edge_api::Rejection;
use cinnabar_edge_api::proto::{
    self, CertificatesChanged, CertificatesRequest, CertificatesResponse, ListCertificatesRequest,
    ListCertificatesResponse,
};
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_runtime::threads::blocking;
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use tokio::sync::Mutex;

use crate::limits::{LIST_BYTES, LIST_NAMES_MAX};
use crate::record_index::{CertRef, RecordIndex, Unusable};

/// Answers requests for certificates.
pub struct Catalog {
    record_index: RecordIndex,
    /// By user: held while a page is read, so that one user occupies one thread.
    listing: parking_lot::Mutex<BTreeMap<u32, Arc<Mutex<()>>>>,
}

impl Catalog {
    /// The catalog of these records.
    pub fn new(record_index: RecordIndex) -> Self {
        Self { record_index, listing: parking_lot::Mutex::default() }
    }

    /// The certificates of a name, or its ACME challenge.
    ///
    /// # Errors
    /// `MALFORMED`; or the reason why the name's records, or all records, must not be used.
    pub fn certificates(&self, request: &CertificatesRequest) -> Result<CertificatesResponse, Rejection> {
        let hostname = hostname(&request.hostname).map_err(|why| Rejection::new(RejectionCode::Malformed, why))?;
        if request.acme_challenge {
            let acme_digest = self.record_index.challenge(&hostname).map(Vec::from).unwrap_or_default().into();
            return Ok(CertificatesResponse { certificates: Vec::new(), acme_digest });
        }
        Ok(CertificatesResponse { certificates: serving(&self.record_index, &hostname)?, ..Default::default() })
    }

    /// One page of all names' certificates, for a user who was checked.
    ///
    /// # Errors
    /// The reason why no record may be used.
    pub async fn list(
        &self,
        user: u32,
        request: ListCertificatesRequest,
    ) -> Result<ListCertificatesResponse, Rejection> {
        let turn = self.listing.lock().entry(user).or_default().clone();
        let (turn, record_index) = (turn.lock_owned().await, self.record_index.clone());
        let read = blocking(move || {
            let _turn = turn;
            page(&record_index, &request.after, LIST_NAMES_MAX, LIST_BYTES)
        });
        read.await.map_err(|error| Rejection::new(RejectionCode::Internal, error.to_string()))?
    }

    /// Changes from now on, for a user who was checked. The first is for everything.
    pub fn watch(&self) -> BoxStream<'static, CertificatesChanged> {
        self.record_index.notices().boxed()
    }
}

/// Parses a hostname as TLS clients write it: in upper or lower case, perhaps with a dot at the end.
pub(super) fn hostname(text: &str) -> Result<Hostname, String> {
    text.trim_end_matches('.').to_ascii_lowercase().parse().map_err(|error| format!("hostname: {error}"))
}

/// Reads names until there are `names_max`, or until their certificates have `bytes`. Blocks.
fn page(
    record_index: &RecordIndex,
    after: &str,
    names_max: usize,
    bytes: usize,
) -> Result<ListCertificatesResponse, Rejection> {
    let (mut page, mut size) = (ListCertificatesResponse::default(), 0);
    for (at, name) in record_index.names(after, names_max)?.iter().enumerate() {
        let mut found = match serving(record_index, name) {
            Err(error) if error.is_rejection() => Vec::new(),
            found => found?,
        };
        // The wildcard that serves in place of this name has its own entry.
        found.retain(|certificate| certificate.serves == name.as_str());
        size += found.iter().map(Message::encoded_len).sum::<usize>();
        page.certificates.append(&mut found);
        if size >= bytes || at + 1 == names_max {
            page.next = name.to_string();
            break;
        }
    }
    Ok(page)
}

/// A missing certificate is a normal answer; one that must not be used is an error.
fn serving(record_index: &RecordIndex, hostname: &Hostname) -> Result<Vec<proto::Certificate>, Unusable> {
    match record_index.serving(hostname) {
        // Visitors must not be able to use up the rate limits of canaries.
        Ok(_) if canary::is_reserved(hostname) => Ok(Vec::new()),
        Ok(found) => Ok(found.iter().map(|(serves, view)| certificate(serves, view)).collect()),
        Err(Unusable::Unknown | Unusable::Ended | Unusable::Missing(_)) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

fn certificate(serves: &Hostname, view: &CertRef) -> proto::Certificate {
    let record = &view.cert;
    let kind = match record.key_type.kind() {
        KeyKind::Ecdsa => proto::KeyKind::Ecdsa,
        KeyKind::Rsa => proto::KeyKind::Rsa,
        KeyKind::Ed25519 => proto::KeyKind::Ed25519,
    };
    proto::Certificate {
        zone: record.zone.to_string(),
        id: record.id.to_string(),
        version: record.version(),
        kind: kind.into(),
        chain: record.chain.clone(),
        spki_sha256: record.spki_sha256.to_vec().into(),
        serves: serves.to_string(),
        alpn: Vec::from_iter(record.tls.http2.then(|| "h2".to_owned())),
        min_tls_version: match record.tls.min_tls_version {
            TlsVersion::Tls12 => 0x0303,
            TlsVersion::Tls13 => 0x0304,
        },
        // With the shared keys, a machine that `served_by` leaves out could resume the certificate's sessions.
        shares_tickets: view.served_by.is_none(),
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_authority_api::RecordKey;
    use cinnabar_authority_api::records::{Mode, Sni};

    use super::*;
    use crate::fixture::World;

    #[test]
    fn pages_of_any_size_have_each_served_name_once_and_nothing_from_an_untrusted_copy() {
        let mut world = World::new(Mode::Production);
        let policy = world.policy("country: DE");
        for (number, name) in (1..).zip(["*.example.com", "a.example.com", "b.example.com", "c.example", "d.example"]) {
            let cert = world.cert(name, number, &policy);
            world.serve(&cert);
        }
        let untrusted = page(&world.store.record_index(None), "zzz", 9, 1);
        assert_eq!(untrusted.unwrap_err().code, RejectionCode::Stale, "an empty list would delete a server's files");
        world.store.end::<Sni>(RecordKey::Sni("b.example.com".parse().unwrap()));
        world.store.put_raw(b"sni/c.example", "forged");
        world.store.put_raw(b"sni/b\xff", "no name");
        world.store.cover();
        let record_index = world.store.record_index(None);
        for (names_max, bytes, expected_pages) in [(9, LIST_BYTES, 1), (1, LIST_BYTES, 6), (9, 1, 4)] {
            let mut pages = vec![page(&record_index, "", names_max, bytes).unwrap()];
            while let Some(next) = pages.last().map(|last| last.next.clone()).filter(|next| !next.is_empty()) {
                pages.push(page(&record_index, &next, names_max, bytes).unwrap());
            }
            assert_eq!(pages.len(), expected_pages);
            let names: Vec<_> = pages.iter().flat_map(|page| &page.certificates).map(|one| &one.serves).collect();
            assert_eq!(names, ["*.example.com", "a.example.com", "d.example"]);
        }
    }
}
