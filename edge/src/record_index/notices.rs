//! Notices for services that cache the certificates of a name.
//!
//! Invariant: a notice follows its change, so a request after the notice sees the change. No notice waits for a slow
//! reader: a reader that missed some gets one notice for everything.

use cinnabar_authority_api::RecordKey;
use cinnabar_edge_api::proto::CertificatesChanged;
use futures::{Stream, StreamExt, stream};
use tokio_stream::wrappers::BroadcastStream;

use super::RecordIndex;

impl RecordIndex {
    /// Changes of the answers of [`RecordIndex::serving`], from now on. The first notice is for everything.
    pub fn notices(&self) -> impl Stream<Item = CertificatesChanged> + use<> {
        let later = BroadcastStream::new(self.shared.notices.subscribe()).map(Result::unwrap_or_default);
        stream::iter([CertificatesChanged::default()]).chain(later)
    }

    pub(super) fn record_changed(&self, key: &RecordKey) {
        match key {
            RecordKey::Cert(_, id) => self.notify(id.to_string()),
            RecordKey::Sni(hostname) => self.notify(hostname.to_string()),
            RecordKey::Policy(..) => self.everything_changed(),
            _ => {}
        }
    }

    pub(super) fn everything_changed(&self) {
        self.notify(String::new());
    }

    fn notify(&self, name: String) {
        // An error means that nobody listens.
        let _ = self.shared.notices.send(CertificatesChanged { name });
    }
}
