//! The record in the engine that describes the state in it; written in the same batch as that state.
//!
//! Layout: `format (1) | bincode | crc32c u32` over all before. Without the checksum, nothing would detect a flipped
//! bit in the sum, and so in the hash that a voter signs.

use bytes::Bytes;
use cinnabar_kv_api::{StoreId, codec};
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use super::Point;
use super::hash::Sum;
use super::values::Table;
use crate::files::{with_checksum, without_checksum};
use crate::limits::{INLINE_BYTES_MAX, VALUE_FILES_MAX};
use crate::log::LogPoint;
use crate::store::{Engine, StoreError};

/// The engine's key of this record.
pub const META_KEY: &[u8] = b"m";
/// Format of this record and of everything else in the engine and its directory. It is read first, so that an older
/// version does not read the rest.
const META_FORMAT: u8 = 2;
const META_BYTES_MAX: usize = 4 * 1024 + MEMBERSHIP_BYTES_MAX + 12 * VALUE_FILES_MAX;
/// Largest membership, in bytes: five voters and as many learners need a tenth.
pub const MEMBERSHIP_BYTES_MAX: usize = 16 * 1024;

// A page of sled has 16 items, or a few more after a merge, and must fit into sled's log (`store/sled.rs`).
const _: () = assert!(200 * (600 + INLINE_BYTES_MAX) + META_BYTES_MAX <= 256 * 1024);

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
    /// The value files.
    pub files: Table,
}

impl Meta {
    /// Describes the state at a point. The table of value files is set when the description is committed.
    pub(super) fn of(point: Point, sum: &Sum, sessions: u64) -> Self {
        let Point { applied, records, record_bytes, store, membership, .. } = point;
        let sum = Bytes::copy_from_slice(&sum.to_bytes());
        Self { applied, sum, records, record_bytes, sessions, store, membership, files: Table::new() }
    }

    /// Encodes.
    pub fn encode(&self) -> Vec<u8> {
        with_checksum(&codec::encode(META_FORMAT, self))
    }

    /// Reads the record from an engine; the empty one if the engine is new.
    ///
    /// # Errors
    /// Errors of the engine, [`StoreError::Damaged`], or [`StoreError::Newer`].
    pub fn load(engine: &dyn Engine) -> Result<Self, StoreError> {
        let Some(body) = stored(engine)? else { return Ok(Self::default()) };
        codec::decode::<Self, META_BYTES_MAX>("state point", META_FORMAT, &body)
            .map_err(|error| damaged(error.to_string()))
    }
}

fn damaged(problem: String) -> StoreError {
    StoreError::Damaged { what: "state point", problem }
}

/// The stored record without its checksum; none if the engine is new.
fn stored(engine: &dyn Engine) -> Result<Option<Bytes>, StoreError> {
    let Some(bytes) = engine.get(META_KEY)? else {
        return match engine.range(b"", b"", 1)?.is_empty() {
            true => Ok(None),
            false => Err(damaged("it is missing".to_owned())),
        };
    };
    let body = without_checksum(&bytes).ok_or_else(|| damaged("checksum mismatch".to_owned()))?;
    if let Some(format) = body.first().filter(|format| **format != META_FORMAT) {
        let what = engine.dir().map_or("the state".to_owned(), |dir| dir.display().to_string());
        if *format < META_FORMAT {
            return Err(StoreError::Older { what, format: *format });
        }
        let problem = format!("format {format}, this version reads up to {META_FORMAT}");
        return Err(StoreError::Newer { what, problem });
    }
    Ok(Some(bytes.slice_ref(body)))
}
