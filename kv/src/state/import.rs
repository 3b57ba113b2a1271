//! Fills an empty engine with the records of a snapshot, and computes their sum.

use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::ClientId;
use cinnabar_runtime::allocator::give_back;

use super::Point;
use super::hash::{Space, Sum, digest};
use super::meta::Meta;
use super::record::Record;
use super::record_writer::RecordWriter;
use super::sessions::Session;
use crate::limits::{IMPORT_BATCH_BYTES, IMPORT_SYNC_BYTES, INLINE_BYTES_MAX};
use crate::store::{Engine, StoreError};

/// Reason why records cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// They are out of order, or not valid records.
    #[error("{0}")]
    Malformed(String),
    /// Errors of the engine.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Sums up records and stores them. The default one only sums them up.
#[derive(Default)]
pub struct Importer {
    writer: Option<RecordWriter>,
    sum: Sum,
    records: u64,
    record_bytes: u64,
    sessions: u64,
    /// The last item: is it a record and not a session, and its key.
    last: (bool, Bytes),
    batch_bytes: usize,
    unsynced_bytes: usize,
}

impl Importer {
    /// Creates an importer that stores into an empty engine.
    ///
    /// # Errors
    /// Errors of the engine or its directory.
    pub fn into(engine: Arc<dyn Engine>) -> Result<Self, StoreError> {
        Ok(Self { writer: Some(RecordWriter::open(engine)?), ..Self::default() })
    }

    /// Adds the next record: sessions first, then records, each by key.
    ///
    /// # Errors
    /// [`ImportError::Malformed`] if it is out of order or not a valid record; errors of the engine.
    pub fn add(&mut self, space: u8, key: Bytes, record: Record) -> Result<(), ImportError> {
        let malformed = |problem: &str| ImportError::Malformed(problem.to_owned());
        let kind = match space {
            b's' => Space::Session,
            b'k' => Space::Record,
            _ => return Err(ImportError::Malformed(format!("a record of kind {space}"))),
        };
        // Sessions come before records, although their letter is later in the alphabet.
        let place = (kind == Space::Record, key.clone());
        if place <= self.last {
            return Err(malformed("records are out of order"));
        }
        let digest = digest(kind, &key, record.mod_index, &record.value);
        self.sum.add(&digest);
        if kind == Space::Session {
            let session = Session::decode(&record.value).ok().filter(|_| key.len() == size_of::<ClientId>());
            session.ok_or_else(|| malformed("a session does not follow its format"))?;
            self.sessions += 1;
        } else {
            self.records += 1;
            self.record_bytes += (key.len() + record.value.len()) as u64;
        }
        if let Some(writer) = &mut self.writer {
            self.batch_bytes += key.len() + record.value.len().min(INLINE_BYTES_MAX) + digest.len();
            writer.write(kind, &key, Some((&record, digest)), 0)?;
        }
        self.last = place;
        if self.batch_bytes >= IMPORT_BATCH_BYTES { Ok(self.flush()?) } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        let Some(writer) = &mut self.writer else { return Ok(()) };
        self.unsynced_bytes += std::mem::take(&mut self.batch_bytes);
        writer.commit_part()?;
        if self.unsynced_bytes >= IMPORT_SYNC_BYTES {
            self.unsynced_bytes = 0;
            writer.records().make_durable()?;
            // sled writes through blocks of a segment's size, which it has freed now.
            give_back();
        }
        Ok(())
    }

    /// Compares the computed sum and counts with those in a snapshot's header.
    ///
    /// # Errors
    /// A description of what does not match.
    pub fn check(&self, point: &Point, sessions: u64) -> Result<(), String> {
        let counts = (self.records, self.record_bytes, self.sessions);
        let expected = (point.records, point.record_bytes, sessions);
        if counts != expected {
            return Err(format!("records, bytes and sessions are {counts:?}, its header says {expected:?}"));
        }
        let hash = self.sum.hash(self.records + self.sessions);
        if hash == point.state_hash {
            Ok(())
        } else {
            Err(format!("its records hash to {hash}, its header says {}", point.state_hash))
        }
    }

    /// Stores the remaining records and the point; returns once everything is on disk.
    ///
    /// # Errors
    /// Errors of the engine.
    pub fn finish(self, point: Point) -> Result<(), StoreError> {
        let Some(mut writer) = self.writer else { return Ok(()) };
        writer.commit(Meta::of(point, &self.sum, self.sessions))?;
        writer.records().make_durable()
    }
}
