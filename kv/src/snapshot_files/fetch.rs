//! Fetching a snapshot file from an upstream.
//!
//! An interrupted fetch continues where it ended, even after a restart. The fetched bytes are not trusted until the
//! importer has computed their hash and a voter's checkpoint covers it.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::StoreId;
use cinnabar_kv_api::limits::MESSAGE_BYTES_MAX;
use cinnabar_kv_api::proto::replication_client::ReplicationClient;
use cinnabar_kv_api::proto::{SnapshotChunk, SnapshotRequest};
use cinnabar_runtime::fs::{self, File, Mode};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::selected::encode_selection;
use super::{PART_SUFFIX, io_status};
use crate::disk::Disk;
use crate::limits::{INSTALL_BYTES_PER_SNAPSHOT, UPSTREAM_SILENT_MS_MAX};
use crate::state::Selection;

/// Longest wait for the first chunk, in milliseconds: the file may have to be made first.
const FIRST_CHUNK_MS_MAX: u64 = 10 * 60 * 1000;
/// Attempts to resume an interrupted fetch before the upstream is left.
const RESUMES_MAX: usize = 5;

/// A fetch into a directory, which continues an interrupted one.
pub struct Fetch {
    dir: PathBuf,
    index: u64,
    offset: u64,
    hasher: blake3::Hasher,
    file: Option<File>,
    /// Snapshots older than this index are useless.
    at_least: u64,
    /// The encoded selection; empty for everything.
    selection: Bytes,
    /// The disk on which the file is installed, which needs room as well; none if it is only fetched.
    installs_on: Option<Disk>,
}

impl Fetch {
    /// Opens the directory, and finds an interrupted fetch to continue.
    ///
    /// # Errors
    /// I/O errors.
    pub fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let hasher = blake3::Hasher::new();
        let mut fetch = Self {
            dir: dir.to_owned(),
            index: 0,
            offset: 0,
            hasher,
            file: None,
            at_least: 0,
            selection: Bytes::new(),
            installs_on: None,
        };
        for name in fs::list(dir)? {
            let path = dir.join(name);
            let digits = path.file_stem().and_then(|stem| stem.to_str()).and_then(|stem| stem.parse().ok());
            if let Some(index) = digits.filter(|_| path.extension().is_some_and(|e| e == PART_SUFFIX)) {
                // No snapshot is at index 0, and only the last fetch can be continued.
                if index == 0 || fetch.file.is_some() {
                    fs::remove_file(&path)?;
                    continue;
                }
                let mut file = File::open_as(&path, Mode::Edit)?;
                fetch.hasher.reset();
                fetch.hasher.update_reader(&mut file)?;
                fetch.offset = file.length()?;
                fetch.index = index;
                fetch.file = Some(file);
            }
        }
        Ok(fetch)
    }

    /// As [`Fetch::not_before`], for a snapshot to install: this disk must have room for it.
    ///
    /// # Errors
    /// I/O errors.
    pub fn for_install(dir: &Path, at_least: u64) -> io::Result<Self> {
        Ok(Self { installs_on: Some(Disk::new(dir.to_owned())), ..Self::not_before(dir, at_least)? })
    }

    /// As [`Fetch::open`], for a snapshot whose state is at `at_least` or later. An older interrupted fetch is not
    /// continued.
    ///
    /// # Errors
    /// I/O errors.
    pub fn not_before(dir: &Path, at_least: u64) -> io::Result<Self> {
        let mut fetch = Self { at_least, ..Self::open(dir)? };
        if fetch.index < at_least {
            fetch.restart();
        }
        Ok(fetch)
    }

    /// Requests only this part of the store. An interrupted fetch of another part restarts at the first chunk, whose
    /// running hash differs.
    pub fn select(&mut self, selection: &Selection) {
        self.selection = encode_selection(selection);
    }

    /// Is there room for the rest of the file, and for the state that is created from it?
    fn check_room(&self, total_bytes: u64) -> io::Result<()> {
        let Some(disk) = &self.installs_on else { return Ok(()) };
        let state = total_bytes.saturating_mul(INSTALL_BYTES_PER_SNAPSHOT);
        disk.check_room(total_bytes.saturating_sub(self.offset).saturating_add(state))
    }

    fn path(&self, index: u64) -> PathBuf {
        self.dir.join(format!("{index:020}.{PART_SUFFIX}"))
    }

    /// Starts again from the beginning: the fetched bytes are useless.
    pub fn restart(&mut self) {
        if self.index > 0 {
            let _ = fs::remove_file(self.path(self.index));
        }
        (self.index, self.offset, self.file) = (0, 0, None);
        self.hasher.reset();
    }

    fn take(&mut self, chunk: &SnapshotChunk) -> io::Result<()> {
        let damaged = |problem| Err(io::Error::new(io::ErrorKind::InvalidData, problem));
        if chunk.index == 0 || chunk.data.is_empty() {
            return damaged("a chunk of no snapshot, or without bytes");
        }
        if self.file.is_none() {
            self.index = chunk.index;
            let path = self.path(chunk.index);
            self.file = Some(File::create(path)?);
        }
        if chunk.index != self.index || chunk.offset != self.offset {
            return damaged("the upstream sent the wrong chunk");
        }
        let end = chunk.offset.saturating_add(chunk.data.len() as u64);
        if end > chunk.total_bytes {
            return damaged("the snapshot exceeds its announced length");
        }
        let mut hasher = self.hasher.clone();
        hasher.update(&chunk.data);
        if hasher.finalize().as_bytes()[..] != chunk.running_hash[..] {
            return damaged("running hash mismatch in a chunk");
        }
        let file = self.file.as_ref().expect("opened above");
        file.write_all_at(&chunk.data, self.offset)?;
        self.hasher = hasher;
        self.offset = end;
        Ok(())
    }

    /// Fetches a whole file from an upstream; returns its path. The file is not verified yet.
    ///
    /// # Errors
    /// The upstream's status; the fetched bytes stay for the next attempt.
    pub async fn run(
        &mut self,
        client: &mut ReplicationClient<Channel>,
        store_id: Option<StoreId>,
    ) -> Result<PathBuf, Status> {
        let mut last = Status::unavailable("nothing was fetched");
        for _ in 0..RESUMES_MAX {
            match self.attempt(client, store_id).await {
                Ok(path) => return Ok(path),
                Err(status) if matches!(status.code(), Code::NotFound | Code::DataLoss) => {
                    self.restart();
                    last = status;
                }
                // No room there or here: the fetched bytes would only take more of it.
                Err(status) if status.code() == Code::ResourceExhausted => {
                    self.restart();
                    return Err(status);
                }
                Err(status) => {
                    last = status;
                    if self.offset == 0 {
                        break;
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
        Err(last)
    }

    async fn attempt(
        &mut self,
        client: &mut ReplicationClient<Channel>,
        store_id: Option<StoreId>,
    ) -> Result<PathBuf, Status> {
        let store_id = store_id.map_or(Bytes::new(), |id| id.to_bytes());
        let request = SnapshotRequest {
            index: self.index,
            offset: self.offset,
            store_id,
            at_least: self.at_least,
            selection: self.selection.clone(),
        };
        let mut wait = Duration::from_millis(FIRST_CHUNK_MS_MAX);
        let silent = |_| Status::deadline_exceeded("the upstream timed out");
        let mut chunks = tokio::time::timeout(wait, client.snapshot(request)).await.map_err(silent)??.into_inner();
        let mut total = None;
        while let Some(chunk) = tokio::time::timeout(wait, chunks.message()).await.map_err(silent)?? {
            wait = Duration::from_millis(3 * UPSTREAM_SILENT_MS_MAX);
            if total.replace(chunk.total_bytes).is_some_and(|total| total != chunk.total_bytes) {
                return Err(Status::data_loss("the upstream named two lengths for one snapshot"));
            }
            self.check_room(chunk.total_bytes).map_err(|error| io_status(&error))?;
            self.take(&chunk).map_err(|error| match error.kind() {
                io::ErrorKind::InvalidData => Status::data_loss(error.to_string()),
                _ => io_status(&error),
            })?;
        }
        // The bytes came from another upstream, and this one adds nothing to them: nothing has verified them, and an
        // upstream that sends them again each time would keep out the snapshots of all others.
        if total.is_none() && self.offset > 0 {
            return Err(Status::data_loss("cannot resume the snapshot download: restarting it"));
        }
        if total.is_some_and(|total| total != self.offset) {
            return Err(Status::unavailable("the upstream ended the snapshot early"));
        }
        let Some(file) = self.file.take() else { return Err(Status::unavailable("the snapshot is empty")) };
        if self.installs_on.is_none() {
            file.sync_all().map_err(|error| io_status(&error))?;
        }
        let path = self.path(self.index);
        (self.index, self.offset) = (0, 0);
        self.hasher.reset();
        Ok(path)
    }
}

/// A client of an upstream's replication service.
pub fn client(channel: Channel) -> ReplicationClient<Channel> {
    ReplicationClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}
