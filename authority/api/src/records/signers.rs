//! The keys that sign records, one after another.
//!
//! Each key is signed by the one before it, so that a machine which knows any of them finds the newest, however long it
//! was offline. The record itself is signed by the newest.
//! Invariant: a key that has ended never signs again, and its last log index never rises.

use bytes::Bytes;
use cinnabar_abe::signature::{KEY_BYTES, RecordSigningKey, RecordVerifyingKey, SIGNATURE_BYTES};
use cinnabar_runtime::codec;
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use super::{Content, bounded};
use crate::limits::SIGNERS_MAX;

#[cfg(test)]
mod tests;

/// The domain of the signature by which a key names its successor.
const SUCCESSOR_DOMAIN: &str = "cinnabar next record key v1";
const SUCCESSOR_FORMAT: u8 = 1;

/// The end of a key's validity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// It signs.
    Open,
    /// It signs nothing any more. The log index of its last record is not known yet.
    Closing,
    /// Only records that the log had at this index count.
    After {
        /// The log index.
        index: u64,
        /// Time when this end was written, in milliseconds since 1970.
        at_ms: u64,
    },
}

impl End {
    /// The last log index at which its records count.
    pub fn index(self) -> u64 {
        match self {
            Self::Open | Self::Closing => u64::MAX,
            Self::After { index, .. } => index,
        }
    }

    /// The one that lets fewer records count.
    fn stricter(self, other: Self) -> Self {
        let rank = |end: Self| (end.index(), end == Self::Open);
        if rank(other) < rank(self) { other } else { self }
    }
}

/// A key that signs records, or did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignerKey {
    /// The verifying key.
    pub key: [u8; KEY_BYTES],
    /// The signature of the key before it; empty for the first one.
    pub signature: Bytes,
    /// Start, in milliseconds since 1970; 0 for the first one.
    pub since_ms: u64,
    /// The end of its validity.
    pub end: End,
}

/// All keys that ever signed records of the cluster, the oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signers {
    /// The keys. Only the last one is sure to sign; the one before it may, for a while.
    pub keys: Vec<SignerKey>,
}

fn successor_bytes(cluster: &ClusterId, before: &[u8; KEY_BYTES], next: &[u8; KEY_BYTES]) -> Vec<u8> {
    codec::encode(SUCCESSOR_FORMAT, &(cluster, before, next))
}

impl Signers {
    /// The only key.
    pub fn first(key: &RecordVerifyingKey) -> Self {
        let key = SignerKey { key: key.to_bytes(), signature: Bytes::new(), since_ms: 0, end: End::Open };
        Self { keys: vec![key] }
    }

    /// The newest key, which signs the record.
    ///
    /// # Panics
    /// On an empty list, which is no `Signers`: [`Content::check`].
    pub fn newest(&self) -> &SignerKey {
        self.keys.last().expect("there is always one")
    }

    /// The key before the newest one, as long as its signatures count everywhere.
    pub fn outgoing(&self) -> Option<&SignerKey> {
        let before = self.keys.len().checked_sub(2)?;
        self.keys.get(before).filter(|key| key.end.index() == u64::MAX)
    }

    /// Has this key ever signed?
    pub fn has(&self, key: &RecordVerifyingKey) -> bool {
        self.keys.iter().any(|known| known.key == key.to_bytes())
    }

    /// The same with one more key, which `newest` signs.
    ///
    /// # Errors
    /// [`cinnabar_abe::Error::TooLong`]: never for a cluster and two keys.
    pub fn with_next(
        &self,
        cluster: &ClusterId,
        newest: &RecordSigningKey,
        next: &RecordVerifyingKey,
        since_ms: u64,
    ) -> Result<Self, cinnabar_abe::Error> {
        let key = next.to_bytes();
        let signature = newest.sign(SUCCESSOR_DOMAIN, &successor_bytes(cluster, &self.newest().key, &key))?;
        let mut keys = self.keys.clone();
        keys.push(SignerKey { key, signature: Bytes::copy_from_slice(&signature), since_ms, end: End::Open });
        Ok(Self { keys })
    }

    /// The list of a reader that knows `known`, after it has read this list, which its newest key has signed. None if
    /// this list does not continue the reader's. A key that is known to have ended stays ended.
    pub(crate) fn after(&self, known: &Self) -> Option<Self> {
        let at = self.keys.iter().position(|key| key.key == known.newest().key)?;
        let first = (at + 1).checked_sub(known.keys.len())?;
        let mut keys = self.keys.clone();
        for (key, known) in keys[first..].iter_mut().zip(&known.keys) {
            if key.key != known.key {
                return None;
            }
            key.end = key.end.stricter(known.end);
        }
        Some(Self { keys })
    }

    /// The keys whose signatures count somewhere, each with the last log index where they do.
    pub(crate) fn accepted(&self) -> Vec<(RecordVerifyingKey, u64)> {
        let read = |key: &SignerKey| Some((RecordVerifyingKey::from_bytes(&key.key).ok()?, key.end.index()));
        self.keys.iter().filter_map(read).collect()
    }
}

impl Content for Signers {
    stored_as!(ends: false, |_| Signers);

    fn check(&self, cluster: &ClusterId) -> Result<(), String> {
        bounded("keys", 1, SIGNERS_MAX, self.keys.len())?;
        let (mut ended, mut before) = (0, None::<(&SignerKey, RecordVerifyingKey)>);
        for (n, key) in self.keys.iter().enumerate() {
            let read = RecordVerifyingKey::from_bytes(&key.key).map_err(|error| format!("keys: {error}"))?;
            if let Some((last, verifying)) = before {
                bounded("signature", SIGNATURE_BYTES, SIGNATURE_BYTES, key.signature.len())?;
                let signed = successor_bytes(cluster, &last.key, &key.key);
                let verified = verifying.verify(SUCCESSOR_DOMAIN, &signed, &key.signature);
                verified.map_err(|_| "keys: one is not signed by the key before it".to_owned())?;
            } else {
                bounded("signature of the first key", 0, 0, key.signature.len())?;
            }
            if self.keys[..n].iter().any(|earlier| earlier.key == key.key) {
                return Err("keys: duplicate key".to_owned());
            }
            match key.end {
                End::Open if n + 2 >= self.keys.len() => {}
                End::Closing if n + 2 == self.keys.len() => {}
                End::After { index, .. } if index >= ended && n + 1 < self.keys.len() => ended = index,
                _ => return Err("keys: only the last two sign".to_owned()),
            }
            before = Some((key, read));
        }
        Ok(())
    }
}
