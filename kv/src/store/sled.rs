//! sled as an [`Engine`], with the durability that sled does not provide.
//!
//! sled's `flush` hands bytes to the kernel (`sync_file_range`) and does no more. So this engine opens sled's log file
//! as well and syncs it after each flush; sled's small files and directories are synced when they are created. A page
//! above a quarter of a segment gets its own file under `blobs/`, which sled never syncs. No page of a state is that
//! large, because its manifest is limited (`state/meta.rs`). docs/adr/0005 has the measurements.
//!
//! sled leaves replaced objects to crossbeam-epoch, which frees at most 512 of them at every 128th batch of a thread,
//! however many a batch left, and sled reuses a part of its file only after that. So each commit here also frees
//! replaced objects, as many as batches create: without this, memory and file grew with every byte written.

use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_runtime::fs::sync_dir;

use super::{Batch, Engine, StoreError};
use crate::files::create_dir;
use crate::limits::ENGINE_ITEMS_PER_ROUND;

/// Attempts to open a locked database.
const LOCK_TRIES_MAX: u32 = 100;
/// Time between two attempts.
const LOCK_WAIT: Duration = Duration::from_millis(10);

/// Bytes of one of sled's segments: twice its default, so that pages up to 256 KiB stay in the log.
const SEGMENT_BYTES: usize = 1024 * 1024;
/// Bytes of pages in memory: a manifest is read only at the start.
const CACHE_BYTES: u64 = 1024 * 1024;
/// Rounds of freeing after a flush: an object is freed two epochs after it was replaced, and a round begins at most
/// one.
const ROUNDS_AFTER_FLUSH: usize = 3;

/// A sled database and the descriptor through which it is synced.
#[derive(Debug)]
pub struct SledEngine {
    db: sled::Db,
    /// sled's log file.
    file: File,
    dir: PathBuf,
}

impl SledEngine {
    /// Opens or creates the database in `dir`.
    ///
    /// # Errors
    /// Errors of sled, or I/O errors.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        create_dir(dir)?;
        let config = sled::Config::new().path(dir).segment_size(SEGMENT_BYTES).cache_capacity(CACHE_BYTES);
        let db = open_locked(&config.flush_every_ms(None))?;
        db.flush()?;
        for name in ["db", "conf"] {
            File::open(dir.join(name))?.sync_all()?;
        }
        sync_dir(dir)?;
        Ok(Self { file: File::open(dir.join("db"))?, db, dir: dir.to_owned() })
    }
}

/// Lets crossbeam-epoch free the objects that sled replaced: some rounds of at most 512 objects, in this thread.
/// Objects that a reader may still use wait for a later round.
fn free_garbage(rounds: usize) {
    for _ in 0..rounds {
        crossbeam_epoch::pin().flush();
    }
}

/// Opens a database. Waits a moment for its lock, which sled's own threads may keep for a while after this process has
/// dropped the last handle.
fn open_locked(config: &sled::Config) -> Result<sled::Db, StoreError> {
    let mut tries = LOCK_TRIES_MAX;
    loop {
        tries -= 1;
        // sled panics on some of the damage that a power cut leaves; callers get it as damage like any other.
        let opened = catch_unwind(AssertUnwindSafe(|| config.open()));
        match opened.map_err(|_| damaged_file())? {
            Err(sled::Error::Io(error)) if tries > 0 && error.to_string().contains("could not acquire lock") => {
                std::thread::sleep(LOCK_WAIT);
            }
            opened => return Ok(opened?),
        }
    }
}

fn damaged_file() -> StoreError {
    StoreError::Damaged { what: "file", problem: "the engine cannot open it".to_owned() }
}

fn shared(value: &sled::IVec) -> Bytes {
    Bytes::copy_from_slice(value)
}

impl Engine for SledEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.db.get(key)?.as_ref().map(shared))
    }

    fn range(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let mut found = Vec::new();
        for item in self.db.range(from.max(prefix)..).take(limit) {
            let (key, value) = item?;
            if !key.starts_with(prefix) {
                break;
            }
            found.push((shared(&key), shared(&value)));
        }
        Ok(found)
    }

    fn commit(&self, batch: Batch) -> Result<(), StoreError> {
        let rounds = 1 + batch.len() / ENGINE_ITEMS_PER_ROUND;
        let mut changes = sled::Batch::default();
        for (key, value) in batch {
            match value {
                Some(value) => changes.insert(key, value),
                None => changes.remove(key),
            }
        }
        self.db.apply_batch(changes)?;
        free_garbage(rounds);
        Ok(())
    }

    fn make_durable(&self) -> Result<(), StoreError> {
        self.db.flush()?;
        free_garbage(ROUNDS_AFTER_FLUSH);
        Ok(self.file.sync_data()?)
    }

    fn disk_bytes(&self) -> u64 {
        let mut bytes = 0;
        let mut directories = vec![self.dir.clone()];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                match entry.metadata() {
                    Ok(found) if found.is_dir() => directories.push(entry.path()),
                    Ok(found) => bytes += std::os::unix::fs::MetadataExt::blocks(&found) * 512,
                    Err(_) => {}
                }
            }
        }
        bytes
    }

    fn dir(&self) -> Option<&Path> {
        Some(&self.dir)
    }
}
