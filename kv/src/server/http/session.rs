//! The client id and the sequences of a voter's HTTP writes.
//!
//! A voter may forward a write twice when the leader changes, so even these writes need a session. One id serves all
//! requests; the store binds it to each caller, so a caller has one session for each voter process.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use bytes::Bytes;
use cinnabar_kv_api::proto::WriteRequest;
use cinnabar_runtime::Rng;
use parking_lot::Mutex;
use tonic::Status;

/// The session of one listener.
#[derive(Default)]
pub struct Session {
    client_id: OnceLock<[u8; 16]>,
    /// The last sequence, and those in progress.
    sequences: Mutex<(u64, BTreeSet<u64>)>,
}

/// A sequence that is in progress until this is dropped.
pub struct Sequence<'a> {
    session: &'a Session,
    number: u64,
}

impl Session {
    /// A write without content that has the next sequence.
    pub fn next(&self, rng: &dyn Rng) -> Result<(WriteRequest, Sequence<'_>), Status> {
        let mut fresh = [0; 16];
        rng.fill(&mut fresh).map_err(|error| Status::internal(error.to_string()))?;
        let client_id = Bytes::copy_from_slice(self.client_id.get_or_init(|| fresh));
        let (last, open) = &mut *self.sequences.lock();
        *last += 1;
        let sequence = *last;
        open.insert(sequence);
        let answered_below = open.first().copied().unwrap_or(sequence);
        let request = WriteRequest { client_id, sequence, answered_below, ..WriteRequest::default() };
        Ok((request, Sequence { session: self, number: sequence }))
    }
}

impl Drop for Sequence<'_> {
    fn drop(&mut self) {
        self.session.sequences.lock().1.remove(&self.number);
    }
}
