//! Snapshot files: the whole state at one log index, made while writes continue, and checked record by record when
//! read.
//!
//! File: `magic 8 | format u8 | header length u32 | header (bincode) | sessions | records | 0xff | BLAKE3 of all
//! before`. A session or record: `space u8 | key length u16 | mod index u64 | value length u32 | key | value`,
//! little-endian, by key. The header contains the state hash, and the importer computes it again. So a file is as
//! trustworthy as its signed checkpoint, whatever its source.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::limits::RECORD_BYTES_MAX;
use cinnabar_kv_api::{ChainHead, Checkpoint, ClientId, SignedCheckpoint, StateHash, StoreId, codec};
use cinnabar_runtime::fs::{self, File, sync_dir};
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use crate::limits::{SNAPSHOT_BUFFER_BYTES, SNAPSHOT_HEADER_BYTES_MAX, STORED_KEY_BYTES_MAX};
use crate::log::LogPoint;
use crate::state::scan::ScanError;
use crate::state::{ImportError, Importer, Point, Record, State, StateWriter};
use crate::store::{Engine, StoreError};

const MAGIC: &[u8; 8] = b"CINNASNP";
const FORMAT: u8 = 2;
const HEADER_FORMAT: u8 = 1;
const END: u8 = 0xff;
/// Bytes before the key of a record.
const RECORD_HEAD_BYTES: usize = 15;
/// Records read from the state at once.
const PAGE_RECORDS: usize = 512;
/// Bytes of records read from the state at once.
const PAGE_BYTES: usize = 1024 * 1024;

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
    /// An error of the scan.
    #[error(transparent)]
    Scan(#[from] ScanError),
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
    fn new(point: &Point, sessions: u64, checkpoint: Option<SignedCheckpoint>) -> Self {
        Self {
            store: point.store.clone(),
            index: point.applied.index,
            term: point.applied.term,
            chain_head: point.applied.head,
            state_hash: point.state_hash,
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

/// Writes bytes and hashes them.
struct Hashed<W> {
    inner: W,
    hasher: blake3::Hasher,
}

impl<W: Write> Hashed<W> {
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.inner.write_all(bytes)
    }

    fn record(&mut self, space: u8, key: &[u8], record: &Record) -> io::Result<()> {
        let mut head = [0; RECORD_HEAD_BYTES];
        head[0] = space;
        head[1..3].copy_from_slice(&u16::try_from(key.len()).expect("keys are bounded").to_le_bytes());
        head[3..11].copy_from_slice(&record.mod_index.to_le_bytes());
        head[11..].copy_from_slice(&u32::try_from(record.value.len()).expect("values are bounded").to_le_bytes());
        self.put(&head)?;
        self.put(key)?;
        self.put(&record.value)
    }
}

/// A dump that was opened at a point, before its file is written; closes its scan when dropped.
pub struct Dump {
    state: Arc<State>,
    scan: u64,
    /// The point whose state the file will have.
    pub point: Arc<Point>,
    sessions: Vec<(ClientId, Record)>,
}

impl Drop for Dump {
    fn drop(&mut self) {
        self.state.close_scan(self.scan);
    }
}

impl Dump {
    /// Opens a dump at the writer's tip.
    ///
    /// # Errors
    /// If too many scans are open.
    pub fn open(writer: &StateWriter) -> Result<Self, SnapshotError> {
        let (scan, point, sessions) = writer.open_dump()?;
        Ok(Self { state: writer.state().clone(), scan, point, sessions })
    }

    /// Writes the file: first next to `path`, then moves it there, synced. Blocks; memory stays bounded.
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
        let header = Header::new(&self.point, self.sessions.len() as u64, checkpoint);
        let fresh = path.with_extension("making");
        let result = self.write_to(&fresh, &header, may_go_on);
        if let Err(error) = result {
            let _ = fs::remove_file(&fresh);
            return Err(error);
        }
        fs::rename(&fresh, path)?;
        if let Some(dir) = path.parent() {
            sync_dir(dir)?;
        }
        Ok(header)
    }

    fn each_record(
        &self,
        mut each: impl FnMut(&Bytes, &Record) -> Result<(), SnapshotError>,
    ) -> Result<(), SnapshotError> {
        let mut after = Bytes::new();
        loop {
            let page = self.state.scan_page(self.scan, 0, b"", &after, PAGE_RECORDS, PAGE_BYTES)?;
            for (key, record) in &page.records {
                each(key, record)?;
            }
            if let Some((last, _)) = page.records.last() {
                after = last.clone();
                self.state.scan_passed(self.scan, &after);
            }
            if page.done {
                return Ok(());
            }
        }
    }

    fn write_to(
        &self,
        path: &Path,
        header: &Header,
        may_go_on: impl Fn() -> io::Result<()>,
    ) -> Result<(), SnapshotError> {
        let file = BufWriter::with_capacity(SNAPSHOT_BUFFER_BYTES, File::create(path)?);
        let mut out = Hashed { inner: file, hasher: blake3::Hasher::new() };
        let encoded = codec::encode(HEADER_FORMAT, header);
        out.put(MAGIC)?;
        out.put(&[FORMAT])?;
        out.put(&u32::try_from(encoded.len()).expect("bounded by its fields").to_le_bytes())?;
        out.put(&encoded)?;
        for (client, record) in &self.sessions {
            out.record(b's', &client.0, record)?;
        }
        let mut unasked = 0;
        self.each_record(|key, record| {
            unasked += record.value.len();
            if unasked >= PAGE_BYTES {
                unasked = 0;
                may_go_on()?;
            }
            Ok(out.record(b'k', key, record)?)
        })?;
        out.put(&[END])?;
        let hash = *out.hasher.finalize().as_bytes();
        out.inner.write_all(&hash)?;
        out.inner.flush()?;
        out.inner.get_ref().sync_all()?;
        Ok(())
    }
}

/// Reads bytes and hashes them.
struct Source {
    path: PathBuf,
    inner: BufReader<File>,
    hasher: blake3::Hasher,
}

impl Source {
    fn open(path: &Path) -> Result<Self, SnapshotError> {
        let inner = BufReader::with_capacity(SNAPSHOT_BUFFER_BYTES, File::open(path)?);
        Ok(Self { path: path.to_owned(), inner, hasher: blake3::Hasher::new() })
    }

    fn damaged(&self, problem: impl Into<String>) -> SnapshotError {
        SnapshotError::Damaged { path: self.path.clone(), problem: problem.into() }
    }

    fn take(&mut self, bytes: &mut [u8]) -> Result<(), SnapshotError> {
        match self.inner.read_exact(bytes) {
            Ok(()) => {
                self.hasher.update(bytes);
                Ok(())
            }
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
        codec::decode::<Header, SNAPSHOT_HEADER_BYTES_MAX>("snapshot header", HEADER_FORMAT, &bytes)
            .map_err(|error| self.damaged(error.to_string()))
    }

    /// The next record, or none at the end, where the file's hash must match and no bytes may be left.
    fn record(&mut self) -> Result<Option<(u8, Bytes, Record)>, SnapshotError> {
        let mut space = [0];
        self.take(&mut space)?;
        if space[0] == END {
            let expected = *self.hasher.finalize().as_bytes();
            let mut found = Vec::new();
            self.inner.by_ref().take(33).read_to_end(&mut found)?;
            return if found == expected { Ok(None) } else { Err(self.damaged("hash mismatch")) };
        }
        let mut head = [0; 14];
        self.take(&mut head)?;
        let key_length = usize::from(u16::from_le_bytes([head[0], head[1]]));
        let mod_index = u64::from_le_bytes(head[2..10].try_into().expect("eight bytes"));
        let length = u32::from_le_bytes(head[10..].try_into().expect("four bytes")) as usize;
        if !(1..=STORED_KEY_BYTES_MAX).contains(&key_length) || key_length + length > RECORD_BYTES_MAX {
            return Err(self.damaged(format!("a record of {key_length} and {length} bytes")));
        }
        let mut bytes = vec![0; key_length + length];
        self.take(&mut bytes)?;
        let mut key = Bytes::from(bytes);
        let value = key.split_off(key_length);
        Ok(Some((space[0], key, Record { mod_index, value })))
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
pub fn verify(path: &Path, each: impl FnMut(&Bytes, &Record) -> io::Result<()>) -> Result<Header, SnapshotError> {
    read(path, Importer::default(), each).map(|(header, _)| header)
}

/// Fills an empty engine from a file; returns the header if everything matches and is on disk.
///
/// # Errors
/// [`SnapshotError::Damaged`] with a description of what does not match; the engine is then useless.
pub fn import(path: &Path, engine: &Arc<dyn Engine>) -> Result<Header, SnapshotError> {
    import_as(path, engine, |_| {})
}

/// As [`import`], with a header that `rename` may change after the file was checked: a restore gives the store another
/// id and other members.
///
/// # Errors
/// As [`import`].
pub fn import_as(
    path: &Path,
    engine: &Arc<dyn Engine>,
    rename: impl FnOnce(&mut Header),
) -> Result<Header, SnapshotError> {
    let (mut header, importer) = read(path, Importer::into(engine.clone())?, |_, _| Ok(()))?;
    rename(&mut header);
    importer.finish(header.state())?;
    Ok(header)
}

fn read(
    path: &Path,
    mut importer: Importer,
    mut each: impl FnMut(&Bytes, &Record) -> io::Result<()>,
) -> Result<(Header, Importer), SnapshotError> {
    let mut source = Source::open(path)?;
    let header = source.header()?;
    while let Some((space, key, record)) = source.record()? {
        if record.mod_index > header.index {
            return Err(source.damaged("a record from after its index"));
        }
        if space == b'k' {
            each(&key, &record)?;
        }
        importer.add(space, key, record).map_err(|error| match error {
            ImportError::Malformed(problem) => source.damaged(problem),
            ImportError::Store(error) => error.into(),
        })?;
    }
    importer.check(&header.state(), header.sessions).map_err(|problem| source.damaged(problem))?;
    Ok((header, importer))
}
