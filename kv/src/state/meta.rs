//! The record in the engine that describes the state in it; written in the same batch as that state.
//!
//! Layout: `format (1) | bincode | crc32c u32` over all before. Without the checksum, nothing would detect a flipped
//! bit in the sum, and so in the hash that a voter signs.

use bytes::Bytes;
use cinnabar_daemon::id::ClusterId;
use cinnabar_kv_api::{StoreId, codec};
use serde::{Deserialize, Serialize};

use crate::files::{with_checksum, without_checksum};
use crate::limits::PIECE_BYTES;
use crate::log::LogPoint;
use crate::store::{Engine, StoreError};

/// The engine's key of this record.
pub const META_KEY: &[u8] = b"m";
/// Format of this record and of everything else in the engine. It is read first, so that an older version does not read
/// the rest. Format 2 has bound sessions; the layout of this record is the same.
const META_FORMAT: u8 = 2;
/// Format of a state without bound sessions, which the previous version can read.
const UNBOUND_FORMAT: u8 = 1;
const META_BYTES_MAX: usize = 4 * 1024 + MEMBERSHIP_BYTES_MAX;
/// Largest membership, in bytes: five voters and as many learners need a tenth. One page of the engine holds this
/// record and its neighbours, so it is limited like a piece of a value.
pub const MEMBERSHIP_BYTES_MAX: usize = 16 * 1024;

const _: () = assert!(PIECE_BYTES * 24 + 24 * 600 + META_BYTES_MAX <= 256 * 1024);

/// Description of the engine's contents.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Meta {
    /// Last applied entry.
    pub applied: LogPoint,
    /// The running sum, `hash::SUM_BYTES` bytes, or none before the first record.
    pub sum: Bytes,
    /// Live records.
    pub records: u64,
    /// Bytes of their keys and values.
    pub record_bytes: u64,
    /// Number of clients with a session.
    pub sessions: u64,
    /// The cluster and the store.
    pub store: Option<(ClusterId, StoreId)>,
    /// Index of the last membership and its encoded body.
    pub membership: Option<(LogPoint, Bytes)>,
    /// Are there sessions bound to identities? Derived from the format.
    #[serde(skip)]
    pub bound: bool,
}

impl Meta {
    /// Encodes.
    pub fn encode(&self) -> Vec<u8> {
        with_checksum(&codec::encode(if self.bound { META_FORMAT } else { UNBOUND_FORMAT }, self))
    }

    /// Reads the record from an engine; the empty one if the engine is new.
    ///
    /// # Errors
    /// Errors of the engine, [`StoreError::Damaged`], or [`StoreError::Newer`].
    pub fn load(engine: &dyn Engine) -> Result<Self, StoreError> {
        let damaged = |problem: String| StoreError::Damaged { what: "state point", problem };
        let Some(bytes) = engine.get(META_KEY)? else {
            return match engine.range(b"", b"", 1)?.is_empty() {
                true => Ok(Self::default()),
                false => Err(damaged("it is missing".to_owned())),
            };
        };
        let body = without_checksum(&bytes).ok_or_else(|| damaged("checksum mismatch".to_owned()))?;
        if let Some(format) = body.first().filter(|format| **format > META_FORMAT) {
            let what = engine.dir().map_or("the state".to_owned(), |dir| dir.display().to_string());
            let problem = format!("format {format}, this version reads up to {META_FORMAT}");
            return Err(StoreError::Newer { what, problem });
        }
        let bound = body.first() == Some(&META_FORMAT);
        let format = if bound { META_FORMAT } else { UNBOUND_FORMAT };
        let meta = codec::decode::<Self, META_BYTES_MAX>("state point", format, body);
        Ok(Self { bound, ..meta.map_err(|error| damaged(error.to_string()))? })
    }
}
