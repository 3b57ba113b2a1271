//! Reading records: the only way from bytes to something that may be used.
//!
//! Flow: [`Verifier::read`] checks the signature over the bytes as they came, then the format, the cluster, the key,
//! and every bound; the result is [`Checked`]. [`Verifier::follows`] compares a new record with the last.
//! Invariant: no other way makes a [`Checked`]. A record that fails is not used, and nothing older takes its place.

use std::ops::Deref;
use std::sync::Arc;

use cinnabar_abe::signature::{BulkVerifyingKey, RecordVerifyingKey, SIGNATURE_BYTES};
use cinnabar_runtime::codec::{self, CodecError};
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use crate::keyspace::{KeyError, Kind, RecordKey};
use crate::limits::RECORD_BYTES_MAX;
use crate::records::{
    Accepted, Body, CaChange, Cert, CertRequest, Challenge, Client, Content, DOMAIN, Enrolled, FORMAT, FORMAT_OLDEST,
    Former, Head, History, KeyGroup, KeyServer, Machine, Maker, Minted, Narrowed, Order, PastIssued, PolicyCiphertext,
    PolicyRecord, Restriction, Revoked, RevokedKey, Rotation, SchemaRecord, Secret, Signers, Sni, System, Token, Undo,
    Zone,
};

/// The reason why a record is not used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// Too few or too many bytes.
    #[error("{0} bytes are not a record")]
    Length(usize),
    /// The authority did not sign these bytes.
    #[error("its signature is invalid")]
    Signature,
    /// The bytes do not follow the format.
    #[error(transparent)]
    Format(#[from] CodecError),
    /// Its key is invalid.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// It was signed for another cluster.
    #[error("it belongs to cluster `{0}`")]
    Cluster(ClusterId),
    /// It was signed for another key: somebody moved it.
    #[error("it belongs under `{}`", .0.escape_debug())]
    Moved(String),
    /// Its two versions are not consecutive, or it is not newer than the known record.
    #[error("version {version} after {previous} does not follow version {known}")]
    Version {
        /// Its version.
        version: u64,
        /// The version that it claims to follow.
        previous: u64,
        /// The version that the reader knows, 0 for none.
        known: u64,
    },
    /// A tombstone of a kind that has none.
    #[error("a record of this kind cannot be ended")]
    Ended,
    /// A field is outside its bounds, or disagrees with another.
    #[error("{0}")]
    Content(String),
}

impl RecordError {
    /// One word, for metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Length(_) | Self::Format(_) | Self::Key(_) | Self::Content(_) => "malformed",
            Self::Signature => "signature",
            Self::Cluster(_) => "cluster",
            Self::Moved(_) => "moved",
            Self::Version { .. } => "version",
            Self::Ended => "ended",
        }
    }

    /// Every word that [`RecordError::reason`] gives.
    pub const REASONS: [&'static str; 6] = ["malformed", "signature", "cluster", "moved", "version", "ended"];
}

/// The first bytes of a record's signature. Readers keep them to recognise the newest record that they accepted when
/// somebody replaced it and it comes back: another record of the same key and version has other ones. To get two that
/// agree, the authority would have to sign 2^48 records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Fingerprint([u8; 6]);

impl Fingerprint {
    /// The fingerprint of a record as it was read. Nothing is verified.
    pub fn of(record: &[u8]) -> Self {
        // The first byte of a signature is its format.
        let signature = record.len().checked_sub(SIGNATURE_BYTES - 1).map(|start| &record[start..]);
        Self(signature.and_then(|signature| signature.first_chunk()).copied().unwrap_or_default())
    }
}

/// A record that the authority signed for this key and cluster, within its bounds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checked<T> {
    key: RecordKey,
    format: u8,
    version: u64,
    time_ms: u64,
    fingerprint: Fingerprint,
    content: T,
}

impl<T> Checked<T> {
    /// The format of its bytes.
    pub fn format(&self) -> u8 {
        self.format
    }

    /// Its key in the store.
    pub fn key(&self) -> &RecordKey {
        &self.key
    }

    /// Its version, from 1.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Time of the signature, in milliseconds since 1970.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Distinguishes it from every other record of its key.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Its content.
    pub fn into_content(self) -> T {
        self.content
    }

    fn map<U>(self, map: impl FnOnce(T) -> U) -> Checked<U> {
        let Self { key, format, version, time_ms, fingerprint, content } = self;
        Checked { key, format, version, time_ms, fingerprint, content: map(content) }
    }
}

impl<T> Checked<Option<T>> {
    /// The record; none for a tombstone.
    pub fn live(self) -> Option<Checked<T>> {
        let Self { key, format, version, time_ms, fingerprint, content } = self;
        content.map(|content| Checked { key, format, version, time_ms, fingerprint, content })
    }
}

impl Checked<AnyContent> {
    /// The machine's record, if it is one.
    pub fn machine(self) -> Option<Checked<Machine>> {
        let Self { key, format, version, time_ms, fingerprint, content } = self;
        let AnyContent::Machine(content) = content else { return None };
        Some(Checked { key, format, version, time_ms, fingerprint, content })
    }
}

impl<T> Deref for Checked<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.content
    }
}

/// Declares [`AnyContent`] and its reader from one table: each kind with the type of its content.
macro_rules! contents {
    ($($kind:ident($content:ty),)*) => {
        /// The content of a record of any kind.
        #[derive(Debug, Clone, PartialEq, Eq)]
        #[allow(missing_docs, reason = "each variant is the type of its name")]
        pub enum AnyContent {
            $($kind($content),)*
        }

        impl AnyContent {
            fn read(by: &Verifier, at: u64, key: &[u8], record: &[u8]) -> Result<Checked<Option<Self>>, RecordError> {
                Ok(match RecordKey::parse(key)?.kind() {
                    $(Kind::$kind => by.read_at::<$content>(at, key, record)?.map(|found| found.map(Self::$kind)),)*
                })
            }
        }
    };
}

contents! {
    Signers(Signers), Ca(CaChange), System(System), Schema(SchemaRecord), Zone(Zone), Policy(PolicyRecord),
    PolicyCiphertext(PolicyCiphertext), Cert(Cert), Secret(Secret), Request(CertRequest), Order(Order),
    Challenge(Challenge), Undo(Undo), KeyServer(KeyServer), Sni(Sni), Machine(Machine), PastIssued(PastIssued),
    Revoked(Revoked), RevokedKey(RevokedKey),
    Enrolled(Enrolled), Token(Token), Maker(Maker), Client(Client), KeyGroup(KeyGroup), Minted(Minted),
    Accepted(Accepted), Rotation(Rotation), Restriction(Restriction), Narrowed(Narrowed), Head(Head),
    History(History), Former(Former),
}

/// The first fields of every record's body.
#[derive(Deserialize)]
struct Start {
    #[allow(dead_code, reason = "stands before the version")]
    cluster: ClusterId,
    #[allow(dead_code, reason = "stands before the version")]
    key: bytes::Bytes,
    version: u64,
}

/// Checks records of one cluster, signed by one authority.
///
/// The authority's key may be replaced: [`Verifier::learn`] takes the record that names its successors. An earlier
/// key's records count up to the log index at which that key ended, so a reader passes each record's index.
#[derive(Debug, Clone)]
pub struct Verifier {
    cluster: ClusterId,
    signers: Arc<Signers>,
    /// The same keys, each with the last log index at which it counts.
    accepted: Arc<[(BulkVerifyingKey, u64)]>,
    newest: u8,
}

impl Verifier {
    /// Trusts this authority for this cluster and nothing else.
    pub fn new(cluster: ClusterId, authority: RecordVerifyingKey) -> Self {
        Self::knowing(cluster, Signers::first(&authority))
    }

    /// The same for an authority whose keys are known already.
    pub fn knowing(cluster: ClusterId, signers: Signers) -> Self {
        let accepted = signers.accepted().into_iter().map(|(key, last)| (BulkVerifyingKey::from(key), last)).collect();
        Self { cluster, signers: signers.into(), accepted, newest: FORMAT }
    }

    /// The same for a build that reads formats up to `newest`.
    #[must_use]
    pub fn reading(self, newest: u8) -> Self {
        Self { newest, ..self }
    }

    /// The cluster.
    pub fn cluster(&self) -> &ClusterId {
        &self.cluster
    }

    /// The keys that sign records, as far as they are known.
    pub fn signers(&self) -> &Signers {
        &self.signers
    }

    /// Takes the record of the signing keys: the result accepts the newest key, too. A record of fewer keys than are
    /// known changes nothing.
    ///
    /// # Errors
    /// [`RecordError::Signature`] when it does not lead from the newest known key to the one that signed it;
    /// [`RecordError`].
    pub fn learn(&self, record: &[u8]) -> Result<Self, RecordError> {
        let body = record.len().checked_sub(SIGNATURE_BYTES).map(|end| &record[..end]);
        let body = body.filter(|body| !body.is_empty() && record.len() <= RECORD_BYTES_MAX);
        let body = body.ok_or(RecordError::Length(record.len()))?;
        let claimed = Body::<Signers>::decode(self.format(body), body)?.content.ok_or(RecordError::Ended)?;
        let newest = claimed.keys.last().ok_or(RecordError::Signature)?.key;
        if self.signers.keys.iter().rev().skip(1).any(|known| known.key == newest) {
            return Ok(self.clone());
        }
        let signer = RecordVerifyingKey::from_bytes(&newest).map_err(|_| RecordError::Signature)?;
        let signed = Self::new(self.cluster.clone(), signer).reading(self.newest);
        let found = signed.read::<Signers>(&RecordKey::Signers.to_bytes(), record)?.into_content();
        let known = found.and_then(|found| found.after(&self.signers)).ok_or(RecordError::Signature)?;
        Ok(Self::knowing(self.cluster.clone(), known).reading(self.newest))
    }

    /// Reads the record of kind `T` that the store has under `key`, as if it had just been written: only keys that
    /// still sign count. None for a tombstone.
    ///
    /// # Errors
    /// [`RecordError`].
    pub fn read<T: Content>(&self, key: &[u8], record: &[u8]) -> Result<Checked<Option<T>>, RecordError> {
        self.read_at(u64::MAX, key, record)
    }

    /// Reads a record that log entry `index` wrote.
    ///
    /// # Errors
    /// [`RecordError`].
    pub fn read_at<T: Content>(
        &self,
        index: u64,
        key: &[u8],
        record: &[u8],
    ) -> Result<Checked<Option<T>>, RecordError> {
        let body = match record.len().checked_sub(SIGNATURE_BYTES) {
            Some(end) if end > 0 && key.len() + record.len() <= RECORD_BYTES_MAX => &record[..end],
            _ => return Err(RecordError::Length(record.len())),
        };
        let signature = &record[body.len()..];
        // The oldest that counts there has most probably signed it.
        let mut accepted = self.accepted.iter().filter(|(_, last)| index <= *last);
        if !accepted.any(|(signer, _)| signer.verify(DOMAIN, body, signature).is_ok()) {
            return Err(RecordError::Signature);
        }
        let bytes = body;
        let format = self.format(bytes);
        let body = Body::<T>::decode(format, bytes)?;
        // Sets and maps are read in any order, and with entries twice; equal records must be equal bytes.
        if body.encode(format) != bytes {
            return Err(RecordError::Content("it is not canonically encoded".to_owned()));
        }
        if body.cluster != self.cluster {
            return Err(RecordError::Cluster(body.cluster));
        }
        if body.key != key {
            return Err(RecordError::Moved(String::from_utf8_lossy(&body.key).into_owned()));
        }
        let (version, previous) = (body.version, body.previous);
        if previous.checked_add(1) != Some(version) {
            return Err(RecordError::Version { version, previous, known: previous });
        }
        let key = RecordKey::parse(key)?;
        match &body.content {
            None if !T::ENDS => return Err(RecordError::Ended),
            None if key.kind() != T::KIND => return Err(RecordError::Moved(key.to_string())),
            None => {}
            Some(content) if content.key() != key => return Err(RecordError::Moved(content.key().to_string())),
            Some(content) => content.check(&self.cluster).map_err(RecordError::Content)?,
        }
        let (time_ms, fingerprint) = (body.time_ms, Fingerprint::of(record));
        Ok(Checked { key, format, version, time_ms, fingerprint, content: body.content })
    }

    /// The format to read bytes in: their own if it is known, else the newest that is, which then refuses them.
    fn format(&self, bytes: &[u8]) -> u8 {
        bytes.first().copied().filter(|format| (FORMAT_OLDEST..=self.newest).contains(format)).unwrap_or(self.newest)
    }

    /// Reads a record of whatever kind its key names, as [`Verifier::read`] does.
    ///
    /// # Errors
    /// [`RecordError`].
    pub fn read_any(&self, key: &[u8], record: &[u8]) -> Result<Checked<Option<AnyContent>>, RecordError> {
        self.read_any_at(u64::MAX, key, record)
    }

    /// The same for a record that log entry `index` wrote.
    ///
    /// # Errors
    /// [`RecordError`].
    pub fn read_any_at(
        &self,
        index: u64,
        key: &[u8],
        record: &[u8],
    ) -> Result<Checked<Option<AnyContent>>, RecordError> {
        AnyContent::read(self, index, key, record)
    }

    /// The version that a record of any known format claims to have. Nothing is verified: for a reader that has too
    /// many records to verify before it needs them, and must still notice that one was replaced.
    ///
    /// # Errors
    /// [`RecordError::Format`].
    pub fn claimed_version(&self, record: &[u8]) -> Result<u64, RecordError> {
        let start = codec::decode_start::<Start, RECORD_BYTES_MAX>("record", self.format(record), record)?;
        Ok(start.version)
    }

    /// Compares a record with the one that the reader has seen under the same key (version 0: none). It must be newer,
    /// but may skip versions: the known record may be an old one that an attacker put back (docs/adr/0014).
    ///
    /// # Errors
    /// [`RecordError::Version`].
    pub fn follows<T>(record: &Checked<T>, known: u64) -> Result<(), RecordError> {
        if record.version > known {
            return Ok(());
        }
        Err(RecordError::Version { version: record.version, previous: record.version - 1, known })
    }
}
