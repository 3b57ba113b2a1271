//! The values that one request needs on a node in cache mode.
//!
//! Flow: a read with a [`Collector`] does not stop at a value that this node lacks: it notes the value and continues
//! with zeros of that length. The caller discards the result, fetches all noted values, and reads again.
//! Invariant: the collector holds every value that the request has read or fetched, so the request finishes whatever
//! the cache admits or evicts in the meantime.

use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::store::{Absent, StoreError};

/// Reason why a value that this node lacks was not fetched. Of several reasons, the greatest is reported. The text
/// names no other node, because unprivileged users read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum MissError {
    /// The node that answered has no full copy of the namespace.
    #[error("its upstreams do not store it; list a full replica among them")]
    NotStored,
    /// No answer.
    #[error("no full replica is reachable; see this node's log")]
    Unreachable,
    /// A limit of this node or of the other one.
    #[error("too many values are being fetched; try again")]
    Busy,
    /// The other node has not applied the write yet.
    #[error("the full replicas have not applied its write yet; try again")]
    Behind,
    /// The answer was not the value.
    #[error("a replica sent other bytes than those with the stored hash; see this node's log")]
    Wrong,
    /// The other node is ahead, and has dropped this version.
    #[error("the full replicas have dropped this version; read a newer one once this node has caught up")]
    Trimmed,
}

impl MissError {
    /// Its label in metrics.
    pub fn reason(self) -> &'static str {
        match self {
            Self::NotStored => "not-stored",
            Self::Unreachable => "unreachable",
            Self::Busy => "busy",
            Self::Behind => "behind",
            Self::Wrong => "wrong",
            Self::Trimmed => "trimmed",
        }
    }
}

/// The parts of values that one request has, and those that it lacks.
#[derive(Debug, Default)]
pub struct Collector {
    /// By stored key. The value of such a key never changes.
    values: Mutex<HashMap<Bytes, Bytes>>,
    absent: Mutex<Vec<Absent>>,
}

impl Collector {
    /// The value of a stored key: the collected one, or that of `read`, or zeros if it is absent.
    pub(super) fn read(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, StoreError>,
    ) -> Result<Option<Bytes>, StoreError> {
        if let Some(value) = self.values.lock().get(key) {
            return Ok(Some(value.clone()));
        }
        match read() {
            Ok(value) => Ok(value.inspect(|value| self.add(key, value.clone()))),
            Err(StoreError::Absent(absent)) => {
                let zeros = vec![0; absent.length];
                self.absent.lock().push(*absent);
                Ok(Some(zeros.into()))
            }
            Err(error) => Err(error),
        }
    }

    /// The values that reads have lacked since the last call. If there are any, the results of those reads are wrong.
    pub fn take_absent(&self) -> Vec<Absent> {
        std::mem::take(&mut *self.absent.lock())
    }

    /// Adds the verified value of a stored key.
    pub fn add(&self, key: &[u8], value: Bytes) {
        self.values.lock().insert(Bytes::copy_from_slice(key), value);
    }
}
