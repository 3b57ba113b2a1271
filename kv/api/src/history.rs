//! The signed history: the store that a restore created, and the store that it replaced.
//!
//! Flow: the authority signs a [`History`] after a restore and stores it in the new store (`Cluster/PublishHistory`,
//! the key [`KEY`]). A node whose upstream refuses it because of another store id asks for it (`Replication/History`),
//! and leaves its old store only if the number is higher than any that it has accepted.
//! Invariant: numbers only rise, so that nothing older moves a node back.

use bytes::Bytes;
use cinnabar_runtime::id::ClusterId;
use cinnabar_runtime::mtls::TlsError;
use cinnabar_runtime::{Role, Tls, VerifyError};
use serde::{Deserialize, Serialize};

use crate::error::{Error, bounded};
use crate::limits::{CERTIFICATE_BYTES_MAX, HISTORY_AHEAD_S_MAX, SIGNATURE_BYTES_MAX};
use crate::{ChainHead, Key, StateHash, StoreId, codec};

/// The store's key that holds the newest [`SignedHistory`], encoded.
pub const KEY: &str = "cluster/history";
const FORMAT: u8 = 1;
/// Bytes of an encoded [`History`].
const BODY_BYTES_MAX: usize = 512;
/// Bytes of an encoded [`SignedHistory`].
pub const SIGNED_BYTES_MAX: usize = BODY_BYTES_MAX + CERTIFICATE_BYTES_MAX + SIGNATURE_BYTES_MAX + 64;
/// Separates the signature from every other signature of the same key.
const DOMAIN: &[u8] = b"cinnabar kv history v1\0";

/// One restore of a cluster: the new store, and where it was when the authority signed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The cluster.
    pub cluster: ClusterId,
    /// Rises with each restore: the seconds since 1970, or the last number plus one if higher.
    pub number: u64,
    /// The store that the cluster had before.
    pub replaced: StoreId,
    /// The store that it has from now on.
    pub store_id: StoreId,
    /// Log index of the new store at which the next two were read.
    pub index: u64,
    /// Chain head there.
    pub chain_head: ChainHead,
    /// State hash there.
    pub state_hash: StateHash,
    /// Time of the signature, in milliseconds since 1970.
    pub unix_ms: u64,
}

impl History {
    /// Encodes: `format (1) | bincode`.
    pub fn encode(&self) -> Bytes {
        codec::encode(FORMAT, self).into()
    }
}

/// The reason why a history is not accepted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HistoryError {
    /// It does not follow its format.
    #[error(transparent)]
    Malformed(#[from] Error),
    /// No authority of this cluster signed it.
    #[error("the history's signature: {0}")]
    Signature(#[from] VerifyError),
    /// It is of another cluster.
    #[error("the history is of cluster {theirs}, this one is {ours}")]
    Cluster {
        /// The history's.
        theirs: ClusterId,
        /// This process's.
        ours: ClusterId,
    },
    /// Its time or its number, in seconds, is ahead of this process's clock.
    #[error("the history is {0} s ahead of this machine's clock")]
    Ahead(u64),
}

/// A history, the certificate of the authority that signed it, and the signature.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedHistory {
    /// The encoded [`History`].
    pub body: Bytes,
    /// The authority's certificate, DER.
    pub certificate: Bytes,
    /// The signature scheme, as TLS 1.3 numbers it (RFC 8446 section 4.2.3).
    pub scheme: u16,
    /// Signature over its own domain and the body.
    pub signature: Bytes,
}

/// The store's key of the newest history.
///
/// # Panics
/// Never: it is within the key limit.
pub fn key() -> Key {
    Key::new(KEY.as_bytes()).expect("a key")
}

/// An encoded history, if it is of this store; else nothing.
pub fn of_store(encoded: Bytes, store_id: Option<StoreId>) -> Bytes {
    let history = SignedHistory::decode(&encoded).and_then(|signed| signed.decode_body());
    let is_of_it = history.is_ok_and(|history| Some(history.store_id) == store_id);
    if is_of_it { encoded } else { Bytes::new() }
}

impl SignedHistory {
    /// Signs with this process's certificate, which must be an authority's to be accepted.
    ///
    /// # Errors
    /// If the key cannot sign.
    pub fn sign(tls: &Tls, history: &History) -> Result<Self, TlsError> {
        let body = history.encode();
        let signed = tls.sign(&[DOMAIN, &body].concat())?;
        let (certificate, signature) = (signed.certificate.into(), signed.signature.into());
        Ok(Self { body, certificate, scheme: signed.scheme, signature })
    }

    /// Returns the history if an authority of this process's cluster signed it, with a certificate that was valid then
    /// and is not revoked at `now_ms`. Nodes may come back weeks later, when it has expired.
    ///
    /// Its number is not ahead of the clock either: whoever stole an authority's certificate could otherwise name one
    /// that no later restore reaches.
    ///
    /// # Errors
    /// [`HistoryError`]; nothing of the body may then be trusted.
    pub fn verify(&self, tls: &Tls, now_ms: u64) -> Result<History, HistoryError> {
        let history = self.decode_body()?;
        let ours = &tls.identity().cluster;
        if history.cluster != *ours {
            return Err(HistoryError::Cluster { theirs: history.cluster, ours: ours.clone() });
        }
        let ahead_s = history.number.max(history.unix_ms / 1_000).saturating_sub(now_ms / 1_000);
        if ahead_s > HISTORY_AHEAD_S_MAX {
            return Err(HistoryError::Ahead(ahead_s));
        }
        let message = [DOMAIN, &self.body].concat();
        let roles = &[Role::Authority];
        tls.verify_signed(&self.certificate, self.scheme, &message, &self.signature, roles, history.unix_ms)?;
        Ok(history)
    }

    /// Decodes the body; does not check the signature.
    ///
    /// # Errors
    /// [`Error`] when the bytes do not follow the format.
    pub fn decode_body(&self) -> Result<History, Error> {
        codec::decode::<History, BODY_BYTES_MAX>("history", FORMAT, &self.body)
    }

    /// Encodes for disk, messages and the store: `format (1) | bincode`.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(FORMAT, self)
    }

    /// Decodes the output of [`SignedHistory::encode`]; does not check the signature.
    ///
    /// # Errors
    /// [`Error`] when the bytes do not follow the format.
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let signed = codec::decode::<Self, SIGNED_BYTES_MAX>("signed history", FORMAT, bytes)?;
        bounded("history bytes", 1, BODY_BYTES_MAX, signed.body.len())?;
        bounded("certificate bytes", 1, CERTIFICATE_BYTES_MAX, signed.certificate.len())?;
        bounded("signature bytes", 1, SIGNATURE_BYTES_MAX, signed.signature.len())?;
        Ok(signed)
    }
}
