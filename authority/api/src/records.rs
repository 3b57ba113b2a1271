//! The records that the authority signs, one type for each kind of key.
//!
//! Bytes: `format (1) | bincode of the body | signature (65)`. A body holds the cluster, the record's whole store key,
//! its version and the one before it, the time, and the content; no content is a tombstone. docs/formats.md has every
//! field. Invariant: a record means nothing before [`crate::verify::Verifier`] checked it. Everything here is public:
//! every secret in a record is a ciphertext.

/// Implements [`Content::KIND`], [`Content::ENDS`] and [`Content::key`] from a variant of [`RecordKey`].
macro_rules! stored_as {
    (ends: $ends:literal, |$this:pat_param| $kind:ident $(($($part:expr),+))?) => {
        const KIND: $crate::keyspace::Kind = $crate::keyspace::Kind::$kind;
        const ENDS: bool = $ends;

        fn key(&self) -> $crate::keyspace::RecordKey {
            let $this = self;
            $crate::keyspace::RecordKey::$kind $(($($part),+))?
        }
    };
}

mod acme;
mod ca;
mod certs;
mod clients;
mod former;
mod key_servers;
mod machines;
mod rotation;
mod signers;
mod system;
#[cfg(test)]
mod tests;
mod zones;

use std::fmt;

use bytes::Bytes;
use cinnabar_abe::limits::Limits;
use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_abe::{Policy, PolicyError, PolicyId};
use cinnabar_runtime::codec::{self, CodecError};
use cinnabar_runtime::id::ClusterId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use self::acme::{Challenge, Order};
pub use self::ca::{CaChange, CaStep};
pub use self::certs::{
    BundleMethod, Cert, CertRequest, EchoedOptions, KeyKind, KeyType, PolicyRef, Secret, Sni, SniCert, TlsOptions,
    TlsVersion, Undo, wrapped_before,
};
pub use self::clients::Client;
pub use self::former::{AcmeIssued, Former, FormerCert, FormerKey, KeyHistory};
pub use self::key_servers::KeyServer;
pub use self::machines::{Enrolled, Issued, Machine, MachineState, PastIssued, Revoked, RevokedKey};
pub use self::rotation::{Because, Narrowed, RestrictedPlace, Restriction, RestrictionAtStart, Rotation};
pub use self::signers::{End, SignerKey, Signers};
pub use self::system::{Head, History, Mode, SchemaRecord, State, System};
pub use self::zones::{
    Accepted, KeyGroup, Maker, Minted, PolicyCiphertext, PolicyRecord, Token, TokenScope, Zone, ZoneLimits, overlap,
};
use crate::keyspace::{Kind, RecordKey};
use crate::limits::RECORD_BYTES_MAX;

/// Newest format of records that this build reads: their first byte. Formats count from 1. The authority writes a new
/// one only once every machine reads it, so a build that brings one can still write the format before.
pub const FORMAT: u8 = 2;
/// Oldest format of records that this build reads and writes.
pub const FORMAT_OLDEST: u8 = 2;
/// The domain of a record's signature.
pub const DOMAIN: &str = "cinnabar record v1";

/// The content of a record of one kind.
pub trait Content: Serialize + DeserializeOwned + Clone + fmt::Debug + Send + Sync + 'static {
    /// The kind.
    const KIND: Kind;
    /// Can a tombstone replace it?
    const ENDS: bool;

    /// The key that it belongs under.
    fn key(&self) -> RecordKey;

    /// Checks every bound and the consistency of its fields.
    ///
    /// # Errors
    /// Description of the error, with the field's name.
    fn check(&self, cluster: &ClusterId) -> Result<(), String>;
}

/// The signed body of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(deserialize = "T: DeserializeOwned"))]
pub(crate) struct Body<T> {
    pub cluster: ClusterId,
    /// The whole store key.
    pub key: Bytes,
    /// From 1, one more with each change of the key.
    pub version: u64,
    /// The version that this one follows; 0 for the first.
    pub previous: u64,
    /// Time of the signature, in milliseconds since 1970.
    pub time_ms: u64,
    /// None is a tombstone.
    pub content: Option<T>,
}

impl<T: Content> Body<T> {
    pub(crate) fn encode(&self, format: u8) -> Vec<u8> {
        codec::encode(format, self)
    }

    pub(crate) fn decode(format: u8, bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode::<Self, RECORD_BYTES_MAX>(T::KIND.as_str(), format, bytes)
    }
}

/// The reason why a record cannot be signed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SignError {
    /// A field is outside its bounds, or disagrees with another.
    #[error("{kind}: {problem}")]
    Content {
        /// The kind.
        kind: &'static str,
        /// The field, and a description of the error.
        problem: String,
    },
    /// The record with its key is too large for the store.
    #[error("{kind}: {actual} bytes, the store takes {RECORD_BYTES_MAX}")]
    TooLarge {
        /// The kind.
        kind: &'static str,
        /// Bytes of key and record.
        actual: usize,
    },
    /// The signature.
    #[error(transparent)]
    Signature(#[from] cinnabar_abe::Error),
}

/// Signs records of one cluster.
pub struct Signer<'a> {
    /// The cluster.
    pub cluster: &'a ClusterId,
    /// The authority's key.
    pub key: &'a RecordSigningKey,
}

impl Signer<'_> {
    /// Makes the record that follows version `previous` of its key (0: there was none) at `time_ms`.
    ///
    /// # Errors
    /// [`SignError`]; a record that a verifier would refuse is not made.
    pub fn sign<T: Content>(&self, content: T, previous: u64, time_ms: u64) -> Result<Bytes, SignError> {
        self.sign_in(FORMAT, content.key(), Some(content), previous, time_ms)
    }

    /// Makes a record, or without a content a tombstone, in a format that its readers know.
    ///
    /// # Errors
    /// As [`Signer::sign`]; [`SignError::Content`] for a tombstone of a kind that has none, or of another kind's key.
    pub fn sign_in<T: Content>(
        &self,
        format: u8,
        key: RecordKey,
        content: Option<T>,
        previous: u64,
        time_ms: u64,
    ) -> Result<Bytes, SignError> {
        let checked = match &content {
            Some(content) => content.check(self.cluster),
            None if T::ENDS && key.kind() == T::KIND && previous > 0 => Ok(()),
            None => Err("there is nothing to end".to_owned()),
        };
        checked.map_err(|problem| SignError::Content { kind: T::KIND.as_str(), problem })?;
        let key = key.to_bytes();
        let body =
            Body { cluster: self.cluster.clone(), key: key.clone(), version: previous + 1, previous, time_ms, content };
        let mut record = body.encode(format);
        let signature = self.key.sign(DOMAIN, &record)?;
        record.extend_from_slice(&signature);
        let actual = key.len() + record.len();
        if actual > RECORD_BYTES_MAX {
            return Err(SignError::TooLarge { kind: T::KIND.as_str(), actual });
        }
        Ok(record.into())
    }
}

/// A policy's id inside a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PolicyIdField(pub PolicyId);

impl Serialize for PolicyIdField {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.as_bytes().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for PolicyIdField {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(PolicyId::from_bytes(<[u8; 32]>::deserialize(deserializer)?)))
    }
}

/// A compiled policy inside a record, as [`Policy`] prints it. A customer's text is a `String`: neither passes for
/// the other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
pub struct CompiledPolicy(String);

impl CompiledPolicy {
    /// The policy.
    ///
    /// # Errors
    /// As [`Policy::parse_with`], under the bounds of the printed form.
    pub fn policy(&self) -> Result<Policy, PolicyError> {
        Policy::parse_with(&self.0, &Limits::FORMAT)
    }

    /// Bytes of the text.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

impl From<&Policy> for CompiledPolicy {
    fn from(policy: &Policy) -> Self {
        Self(policy.to_string())
    }
}

/// Checks a length against its bound.
pub(crate) fn bounded(field: &str, least: usize, most: usize, actual: usize) -> Result<(), String> {
    if (least..=most).contains(&actual) {
        Ok(())
    } else {
        Err(format!("{field}: {actual} is outside {least}..={most}"))
    }
}
