//! Snapshot files: the whole state at one log index, made while writes continue, and checked record by record when
//! read.
//!
//! File: `magic 8 | format u8 | header length u32 | header (bincode, crc32c u32) | records | 0xff`. A record:
//! `kind u8 | key length u16 | mod index u64 | value length u32 | key | value`, little-endian, by key; the kind `h` has
//! the value's hash in its place. The header contains the state hash, and the importer computes it again. So a file is
//! as trustworthy as its signed checkpoint, whatever its source.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::limits::RECORD_BYTES_MAX;
use cinnabar_kv_api::{ChainHead, Checkpoint, SignedCheckpoint, StateHash, StoreId, codec};
use cinnabar_runtime::fs::{self, File};
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use crate::files::{with_checksum, without_checksum};
use crate::limits::{INLINE_BYTES_MAX, SNAPSHOT_BUFFER_BYTES, SNAPSHOT_HEADER_BYTES_MAX, STORED_KEY_BYTES_MAX};
use crate::log::LogPoint;
use crate::state::hash::{Partitions, SESSION_PREFIX};
use crate::state::{Entry, ImportError, Importer, Point, Record, RecordWriter, Selection, Snapshot, Storage, Value};
use crate::store::{Engine, StoreError};

const MAGIC: &[u8; 8] = b"CINNASNP";
const FORMAT: u8 = 3;
const HEADER_FORMAT: u8 = 2;
/// Kinds of records: with the value, or with its hash.
const WITH_VALUE: u8 = b'k';
const WITH_HASH: u8 = b'h';
const END: u8 = 0xff;
/// Bytes before the key of a record.
const RECORD_HEAD_BYTES: usize = 15;
/// Bytes that are written between two checks whether to go on.
const STEP_BYTES: usize = 1024 * 1024;

/// Reason why a snapshot cannot be made or read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The file does not follow its format or its hashes. It is useless.
    #[error("snapshot {}: {problem}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Description of the damage.
        problem: String,
    },
    /// I/O errors.
    #[error("snapshot file: {0}")]
    Io(#[from] io::Error),
    /// Errors of the store.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Header of a snapshot file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The cluster and the store; none before the store was named.
    pub store: Option<(ClusterId, StoreId)>,
    /// Log index of the state.
    pub index: u64,
    /// Term of the entry at that index.
    pub term: u64,
    /// Chain head at that index.
    pub chain_head: ChainHead,
    /// State hash at that index.
    pub state_hash: StateHash,
    /// The hashes that it is computed from.
    pub partitions: Partitions,
    /// The part of the state that the file has. Hashes and counts are those of the whole.
    pub selection: Selection,
    /// Live records.
    pub records: u64,
    /// Bytes of their keys and values.
    pub record_bytes: u64,
    /// Number of clients with a session.
    pub sessions: u64,
    /// Log point of the last membership, and its encoded body.
    pub membership: Option<(LogPoint, Bytes)>,
    /// Checkpoint by which a voter signs all of this; none in a file that a voter made for itself.
    pub checkpoint: Option<SignedCheckpoint>,
}

impl Header {
    fn new(point: &Point, sessions: u64, selection: Selection, checkpoint: Option<SignedCheckpoint>) -> Self {
        Self {
            store: point.store.clone(),
            index: point.applied.index,
            term: point.applied.term,
            chain_head: point.applied.head,
            state_hash: point.state_hash,
            partitions: Partitions::clone(&point.partitions),
            selection,
            records: point.records,
            record_bytes: point.record_bytes,
            sessions,
            membership: point.membership.clone(),
            checkpoint,
        }
    }

    /// The state that the file claims to contain.
    pub(crate) fn state(&self) -> Point {
        Point {
            applied: self.point(),
            state_hash: self.state_hash,
            partitions: self.partitions.clone().into(),
            records: self.records,
            record_bytes: self.record_bytes,
            store: self.store.clone(),
            membership: self.membership.clone(),
        }
    }

    /// Does this checkpoint match the state of the file?
    pub fn agrees_with(&self, checkpoint: &Checkpoint) -> bool {
        let claims = (self.index, self.term, self.chain_head, self.state_hash);
        claims == (checkpoint.index, checkpoint.term, checkpoint.chain_head, checkpoint.state_hash)
            && self.store == Some((checkpoint.cluster.clone(), checkpoint.store_id))
    }

    /// The log point of the state.
    pub fn point(&self) -> LogPoint {
        LogPoint { index: self.index, term: self.term, head: self.chain_head }
    }
}

/// Approximate size of a state's file; sessions are not counted.
pub fn expected_bytes(point: &Point) -> u64 {
    SNAPSHOT_HEADER_BYTES_MAX as u64 + point.record_bytes + point.records * RECORD_HEAD_BYTES as u64
}

fn write_record(out: &mut impl Write, key: &[u8], entry: Entry<'_>, kind: u8, body: &[u8]) -> io::Result<()> {
    let mut head = [0; RECORD_HEAD_BYTES];
    head[0] = kind;
    head[1..3].copy_from_slice(&u16::try_from(key.len()).expect("keys are bounded").to_le_bytes());
    head[3..11].copy_from_slice(&entry.mod_index.to_le_bytes());
    head[11..].copy_from_slice(&u32::try_from(entry.length()).expect("values are bounded").to_le_bytes());
    [&head[..], key, body].iter().try_for_each(|part| out.write_all(part))
}

/// A state whose file is not written yet.
pub struct Dump {
    snapshot: Arc<Snapshot>,
    selection: Selection,
    /// The point whose state the file will have.
    pub point: Arc<Point>,
}

impl Dump {
    /// A dump of a whole state.
    pub fn new(snapshot: Arc<Snapshot>) -> Self {
        Self { point: snapshot.point.clone(), snapshot, selection: Selection::default() }
    }

    /// Leaves out what a node with this selection does not store.
    #[must_use]
    pub fn select(self, selection: Selection) -> Self {
        Self { selection, ..self }
    }

    /// Writes the file: first next to `path`, then moves it there. It is not synced: no later process uses it.
    /// Blocks; memory stays bounded.
    ///
    /// # Errors
    /// [`SnapshotError`]; nothing is then left at `path`.
    pub fn write(self, path: &Path, checkpoint: Option<SignedCheckpoint>) -> Result<Header, SnapshotError> {
        self.write_while(path, checkpoint, || Ok(()))
    }

    /// As [`Dump::write`], but stops as soon as `may_go_on`, which is called regularly, returns an error.
    ///
    /// # Errors
    /// As [`Dump::write`]; the error of `may_go_on`.
    pub fn write_while(
        self,
        path: &Path,
        checkpoint: Option<SignedCheckpoint>,
        may_go_on: impl Fn() -> io::Result<()>,
    ) -> Result<Header, SnapshotError> {
        let header = Header::new(&self.point, self.snapshot.sessions(), self.selection.clone(), checkpoint);
        let fresh = path.with_extension("making");
        let result = self.write_to(&fresh, &header, may_go_on);
        if let Err(error) = result {
            let _ = fs::remove_file(&fresh);
            return Err(error);
        }
        fs::rename(&fresh, path)?;
        Ok(header)
    }

    fn write_to(
        &self,
        path: &Path,
        header: &Header,
        may_go_on: impl Fn() -> io::Result<()>,
    ) -> Result<(), SnapshotError> {
        let mut out = BufWriter::with_capacity(SNAPSHOT_BUFFER_BYTES, File::create(path)?);
        let encoded = with_checksum(&codec::encode(HEADER_FORMAT, header));
        let length = u32::try_from(encoded.len()).expect("bounded by its fields").to_le_bytes();
        out.write_all(&[&MAGIC[..], &[FORMAT], &length, &encoded].concat())?;
        let mut unasked = 0;
        self.snapshot.each(b"", b"", |key, entry| {
            unasked += key.len() + entry.length();
            if unasked >= STEP_BYTES {
                unasked = 0;
                may_go_on()?;
            }
            match entry.value {
                _ if !self.selection.stores(key) => {}
                Value::Inline(value) => write_record(&mut out, key, entry, WITH_VALUE, value)?,
                Value::Long { hash, .. } if self.selection.leaves_out_value(key) => {
                    write_record(&mut out, key, entry, WITH_HASH, hash)?;
                }
                Value::Long { .. } => {
                    write_record(&mut out, key, entry, WITH_VALUE, &self.snapshot.value(key, entry)?)?
                }
            }
            Ok::<_, SnapshotError>(true)
        })?;
        out.write_all(&[END])?;
        Ok(out.flush()?)
    }
}

/// A file that is being read.
struct Source {
    path: PathBuf,
    inner: BufReader<File>,
}

impl Source {
    fn open(path: &Path) -> Result<Self, SnapshotError> {
        let inner = BufReader::with_capacity(SNAPSHOT_BUFFER_BYTES, File::open(path)?);
        Ok(Self { path: path.to_owned(), inner })
    }

    fn damaged(&self, problem: impl Into<String>) -> SnapshotError {
        SnapshotError::Damaged { path: self.path.clone(), problem: problem.into() }
    }

    fn take(&mut self, bytes: &mut [u8]) -> Result<(), SnapshotError> {
        match self.inner.read_exact(bytes) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(self.damaged("cut short")),
            Err(error) => Err(error.into()),
        }
    }

    fn header(&mut self) -> Result<Header, SnapshotError> {
        let mut start = [0; 13];
        self.take(&mut start)?;
        if &start[..8] != MAGIC {
            return Err(self.damaged("not a snapshot"));
        }
        match start[8] {
            0 => return Err(self.damaged("format 0")),
            format if format < FORMAT => {
                return Err(StoreError::Older { what: format!("snapshot {}", self.path.display()), format }.into());
            }
            format if format > FORMAT => {
                let problem = format!("format {format}, this version reads up to {FORMAT}");
                let what = format!("snapshot {}", self.path.display());
                return Err(StoreError::Newer { what, problem }.into());
            }
            _ => {}
        }
        let length = u32::from_le_bytes(start[9..].try_into().expect("four bytes")) as usize;
        if length > SNAPSHOT_HEADER_BYTES_MAX {
            return Err(self.damaged(format!("a header of {length} bytes")));
        }
        let mut bytes = vec![0; length];
        self.take(&mut bytes)?;
        let bytes = without_checksum(&bytes).ok_or_else(|| self.damaged("checksum mismatch in its header"))?;
        codec::decode::<Header, SNAPSHOT_HEADER_BYTES_MAX>("snapshot header", HEADER_FORMAT, bytes)
            .map_err(|error| self.damaged(error.to_string()))
    }

    fn failed(&self, error: ImportError) -> SnapshotError {
        match error {
            ImportError::Malformed(problem) => self.damaged(problem),
            ImportError::Store(error) => error.into(),
        }
    }

    /// Passes the next record to `each`, through `buffer`; returns false at the end, after which no bytes may be left.
    fn record(
        &mut self,
        buffer: &mut Vec<u8>,
        each: impl FnOnce(&[u8], Entry<'_>) -> Result<(), ImportError>,
    ) -> Result<bool, SnapshotError> {
        let (mut kind, mut head) = ([0], [0; RECORD_HEAD_BYTES - 1]);
        self.take(&mut kind)?;
        if kind == [END] {
            return if self.inner.read(&mut kind)? == 0 { Ok(false) } else { Err(self.damaged("bytes after its end")) };
        }
        self.take(&mut head)?;
        let key_length = usize::from(u16::from_le_bytes([head[0], head[1]]));
        let mod_index = u64::from_le_bytes(head[2..10].try_into().expect("eight bytes"));
        let length = u32::from_le_bytes(head[10..].try_into().expect("four bytes"));
        if !(1..=STORED_KEY_BYTES_MAX).contains(&key_length) || key_length + length as usize > RECORD_BYTES_MAX {
            return Err(self.damaged(format!("a record of {key_length} and {length} bytes")));
        }
        let is_long = length as usize > INLINE_BYTES_MAX;
        let body_length = match kind {
            [WITH_VALUE] => length as usize,
            [WITH_HASH] if is_long => blake3::OUT_LEN,
            [kind] => return Err(self.damaged(format!("a record of kind {kind} with {length} bytes"))),
        };
        buffer.resize(key_length + body_length, 0);
        self.take(buffer)?;
        let (key, body) = buffer.split_at(key_length);
        let added = if !is_long {
            each(key, Entry { mod_index, value: Value::Inline(body) })
        } else if let Ok(hash) = body.try_into() {
            each(key, Entry { mod_index, value: Value::Long { length, hash, place: Storage::Absent } })
        } else {
            each(key, Entry::of(&Record { mod_index, value: Bytes::copy_from_slice(body) }, &mut [0; 32]))
        };
        added.map(|()| true).map_err(|error| self.failed(error))
    }
}

/// Reads only the header.
///
/// # Errors
/// [`SnapshotError`].
pub fn read_header(path: &Path) -> Result<Header, SnapshotError> {
    Source::open(path)?.header()
}

/// Reads a whole file, checks it, and computes the state hash; returns the header if everything matches. `each` is
/// called with every client's record.
///
/// # Errors
/// [`SnapshotError::Damaged`] with a description of what does not match.
pub fn verify(path: &Path, mut each: impl FnMut(&Bytes, &Record) -> io::Result<()>) -> Result<Header, SnapshotError> {
    let each = |key: &[u8], entry: Entry<'_>| {
        let value = match entry.value {
            _ if key.starts_with(SESSION_PREFIX) => return Ok(()),
            Value::Inline(value) => Bytes::copy_from_slice(value),
            Value::Long { place: Storage::Memory(value), .. } => value.clone(),
            Value::Long { .. } => return Ok(()),
        };
        each(&Bytes::copy_from_slice(key), &Record { mod_index: entry.mod_index, value })
    };
    read(path, None, each).map(|(header, _)| header)
}

/// Builds a state with a selection in an empty engine, from a file that has this selection or everything. Returns the
/// header and the state's records if everything matches and is on disk. `rename` may change the header after the file
/// was checked: a restore gives the store another id and other members.
///
/// # Errors
/// [`SnapshotError::Damaged`] with a description of what does not match; the engine is then useless.
pub fn import(
    path: &Path,
    engine: Arc<dyn Engine>,
    selection: &Selection,
    rename: impl FnOnce(&mut Header),
) -> Result<(Header, RecordWriter), SnapshotError> {
    let (mut header, importer) = read(path, Some(RecordWriter::open(engine, selection)?), |_, _| Ok(()))?;
    rename(&mut header);
    let writer = importer.finish(header.state())?.expect("it got a writer");
    Ok((header, writer))
}

fn read(
    path: &Path,
    writer: Option<RecordWriter>,
    mut each: impl FnMut(&[u8], Entry<'_>) -> io::Result<()>,
) -> Result<(Header, Importer), SnapshotError> {
    let mut source = Source::open(path)?;
    let header = source.header()?;
    let mut importer = Importer::new(header.state(), writer).map_err(|error| source.failed(error))?;
    if !header.selection.is_whole() && header.selection != *importer.selection() {
        return Err(source.damaged("it was made for a node that keeps only some namespaces, and lacks records"));
    }
    let mut buffer = Vec::new();
    let mut add = |key: &[u8], entry: Entry<'_>| {
        importer.add(key, entry)?;
        each(key, entry).map_err(|error| ImportError::Store(error.into()))
    };
    while source.record(&mut buffer, &mut add)? {}
    importer.check(header.sessions).map_err(|problem| source.damaged(problem))?;
    Ok((header, importer))
}
