//! Snapshot files that a node serves, and the one that it fetches (`snapshot_files/fetch.rs`).
//!
//! A file is made once and served to all who request one within a minute. It is only useful while the log has the
//! entries after it. So the log is held for the file's readers ([`Log::hold`]), and a file is removed when the log no
//! longer has those entries. Writes have priority: no file is made that would take the room that they need.

mod fetch;
mod selected;
#[cfg(test)]
mod tests;

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use cinnabar_kv_api::limits::SNAPSHOT_CHUNK_BYTES;
use cinnabar_kv_api::proto::SnapshotChunk;
use cinnabar_kv_api::{SignedCheckpoint, StoreId};
use cinnabar_runtime::fs::{self, File, Mode};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Caller, Clock, Identity, Members, Permit, Role, simulation};
use tonic::Status;

pub use fetch::{Fetch, client};
pub use selected::decode_selection;

use crate::disk::Disk;
use crate::limits::{
    LOG_HELD_MS_MAX, SNAPSHOT_FILES_MAX, SNAPSHOT_GAP_MS, SNAPSHOT_IDLE_MS_MAX, SNAPSHOT_REUSE_MS, SNAPSHOTS,
};
use crate::local::Local;
use crate::log::{Held, Log};
use crate::metrics::count_limited;
use crate::snapshot::{self, SnapshotError};
use crate::state::{Point, Selection};

const SUFFIX: &str = "snap";
const PART_SUFFIX: &str = "part";

/// Returns a signed checkpoint for a point of the state, if that is possible now.
pub type Witness = dyn Fn(&Point) -> Option<SignedCheckpoint> + Send + Sync;

/// Is this certificate, DER, revoked?
pub type IsRevoked = dyn Fn(&[u8]) -> bool + Send + Sync;

/// A list of files, locked.
type Locked = tokio::sync::OwnedMutexGuard<Vec<Arc<FinishedFile>>>;

/// A finished snapshot file.
#[derive(Debug)]
struct FinishedFile {
    store: Option<StoreId>,
    index: u64,
    selection: Selection,
    /// The caller for which the file of a selection was made.
    requester: Option<Identity>,
    /// Certificate of the voter that signed its checkpoint.
    certificate: Bytes,
    path: PathBuf,
    bytes: u64,
    made_ms: u64,
    /// Time at which the file was last requested or read.
    used_ms: AtomicU64,
    readers: AtomicUsize,
}

impl FinishedFile {
    fn is_read(&self) -> bool {
        self.readers.load(Ordering::Acquire) > 0
    }

    /// Removes the file. It is truncated first: otherwise a reader that has stopped reading would keep its bytes on the
    /// disk.
    fn remove(&self) {
        let cut = File::open_as(&self.path, Mode::Edit).and_then(|file| file.set_len(0));
        if let Err(error) = cut.and_then(|()| fs::remove_file(&self.path)) {
            tracing::warn!(%error, path = %self.path.display(), "cannot remove an old snapshot file");
        }
    }
}

fn newest(made: &[Arc<FinishedFile>], least: u64) -> Option<&Arc<FinishedFile>> {
    made.iter().filter(|made| made.index >= least).max_by_key(|made| made.index)
}

/// Everything that snapshot files are made from.
pub struct Source {
    /// The copy.
    pub local: Arc<Local>,
    /// The log, with the entries after the copy's state.
    pub log: Log,
    /// Disk of the files.
    pub disk: Arc<Disk>,
    /// Clock of this node.
    pub clock: Arc<dyn Clock>,
    /// Signs a state.
    pub witness: Box<Witness>,
    /// Is the certificate of a file's signer revoked?
    pub is_revoked: Box<IsRevoked>,
}

/// The snapshot files of one node.
pub struct SnapshotFiles {
    dir: PathBuf,
    source: Source,
    /// Locked while a file is made, and never while one is read.
    made: Arc<tokio::sync::Mutex<Vec<Arc<FinishedFile>>>>,
    /// The same for the files of selections.
    selected: Arc<tokio::sync::Mutex<Vec<Arc<FinishedFile>>>>,
    readers: Members,
    /// The last file was not made for lack of room; logged once.
    refusing: AtomicBool,
}

/// An open file that is being served.
pub struct Serving {
    made: Arc<FinishedFile>,
    file: File,
    hasher: blake3::Hasher,
    offset: u64,
    clock: Arc<dyn Clock>,
    _log: Held,
    _permit: Permit<Caller>,
}

impl Drop for Serving {
    fn drop(&mut self) {
        self.made.readers.fetch_sub(1, Ordering::AcqRel);
    }
}

fn io_status(error: &io::Error) -> Status {
    match error.kind() {
        io::ErrorKind::StorageFull => Status::resource_exhausted(error.to_string()),
        _ => Status::internal(format!("snapshot file: {error}")),
    }
}

impl SnapshotFiles {
    /// Uses the files in `dir`; removes those of an earlier process, except a fetch that can continue.
    ///
    /// # Errors
    /// I/O errors.
    pub fn open(dir: PathBuf, source: Source) -> io::Result<Arc<Self>> {
        fs::create_dir_all(&dir)?;
        for name in fs::list(&dir)? {
            let path = dir.join(name);
            if path.extension().is_some_and(|extension| extension != PART_SUFFIX) {
                fs::remove_file(path)?;
            }
        }
        let (made, readers) = (Arc::default(), Members::new(SNAPSHOTS));
        Ok(Arc::new(Self { dir, source, made, selected: Arc::default(), readers, refusing: AtomicBool::new(false) }))
    }

    /// Removes files that are no longer read, whose next entries the log no longer has, or that are old: each is as
    /// large as the live records.
    pub fn remove_idle(&self) {
        let (now, purged) = (self.source.clock.unix_ms(), self.source.log.purged().index);
        // While a file is being made, skip this; there will be another call.
        for mut made in [self.made.try_lock(), self.selected.try_lock()].into_iter().flatten() {
            made.retain(|made| {
                let idle = now.saturating_sub(made.used_ms.load(Ordering::Relaxed)) >= SNAPSHOT_IDLE_MS_MAX;
                let old = now.saturating_sub(made.made_ms) >= LOG_HELD_MS_MAX;
                let keep = made.index >= purged && !idle && !old;
                if !keep {
                    made.remove();
                }
                keep
            });
        }
    }

    /// Opens a file for a reader: the one it names, or any whose state is at `at_least` or later and whose next entries
    /// are still in the log.
    ///
    /// # Errors
    /// `NOT_FOUND` if the named file is removed or too old, `RESOURCE_EXHAUSTED` if the disk has no room for one,
    /// `UNAVAILABLE` if there is nothing to make one from, or not now for this caller.
    pub async fn serve(
        self: &Arc<Self>,
        caller: &Identity,
        index: u64,
        offset: u64,
        at_least: u64,
    ) -> Result<Serving, Status> {
        self.serve_selection(caller, Selection::default(), index, offset, at_least).await
    }

    /// As [`SnapshotFiles::serve`], for a reader that keeps this selection. It may get a whole file.
    ///
    /// # Errors
    /// As [`SnapshotFiles::serve`].
    pub async fn serve_selection(
        self: &Arc<Self>,
        caller: &Identity,
        selection: Selection,
        index: u64,
        offset: u64,
        at_least: u64,
    ) -> Result<Serving, Status> {
        if !self.source.local.state().selection().is_whole() {
            return Err(Status::unavailable(
                "this node has keep_namespaces or cache_namespaces, so it serves no snapshots: ask a full replica or a \
                 voter",
            ));
        }
        // Not `RESOURCE_EXHAUSTED`: the caller would then delete what it has fetched.
        let busy = |full| Status::unavailable(format!("snapshots: {full}"));
        let permit = self.readers.try_admit(Caller::Member(caller.clone()));
        let permit = permit.inspect_err(|_| count_limited("snapshots")).map_err(busy)?;
        let selected =
            if selection.is_whole() { None } else { self.selected_file(caller, selection, index, at_least).await? };
        let serving = match selected {
            Some((file, _locked)) => self.reader(&file, permit)?,
            None => self.open_file(permit, caller.role, index, at_least).await?,
        };
        // Up to the whole file is read.
        let skipped = blocking(move || serving.skip(offset));
        skipped.await.map_err(|error| Status::internal(error.to_string()))?.map_err(|error| io_status(&error))
    }

    async fn open_file(
        self: &Arc<Self>,
        permit: Permit<Caller>,
        role: Role,
        index: u64,
        at_least: u64,
    ) -> Result<Serving, Status> {
        let mut made = self.made.clone().lock_owned().await;
        let least = self.remove_refused(&mut made, at_least);
        if index > 0 {
            let named = made.iter().find(|made| made.index == index && made.index >= least);
            let named = named.ok_or_else(|| Status::not_found(format!("no snapshot at entry {index} any more")))?;
            return self.reader(named, permit);
        }
        if let Some(fresh) = newest(&made, least).filter(|made| self.is_fresh(made)) {
            return self.reader(fresh, permit);
        }
        // Runs to completion even if the caller disconnects: a file that `made` does not list would never be removed.
        let files = self.clone();
        let making = tokio::spawn(async move {
            let fresh = files.fresh(&mut made, least, role).await?;
            files.reader(&fresh, permit)
        });
        making.await.map_err(|error| Status::internal(error.to_string()))?
    }

    /// Removes the files that receivers refuse, even while they are reading them: those of another store, or whose
    /// signer is revoked. Returns the lowest index at which a file is useful to a caller that needs `at_least`.
    fn remove_refused(&self, made: &mut Vec<Arc<FinishedFile>>, at_least: u64) -> u64 {
        let store = self.source.local.point().store_id();
        let is_refused =
            |made: &mut Arc<FinishedFile>| made.store != store || (self.source.is_revoked)(&made.certificate);
        for refused in made.extract_if(.., is_refused) {
            refused.remove();
        }
        if simulation::is_planted("old-snapshot") { 0 } else { at_least.max(self.source.log.purged().index) }
    }

    fn is_fresh(&self, file: &FinishedFile) -> bool {
        file.index == self.source.local.applied_index()
            || self.source.clock.unix_ms().saturating_sub(file.made_ms) < SNAPSHOT_REUSE_MS
    }

    /// Can a file at `least` or later be made from the state?
    fn check_source(&self, least: u64) -> Result<(), Status> {
        let applied = self.source.local.applied_index();
        if applied < least {
            return Err(Status::unavailable(format!("this node has applied entry {applied}, not yet {least}")));
        }
        if self.source.local.state().damage().count() > 0 {
            return Err(Status::unavailable("this node makes no snapshot until it has repaired its damaged records"));
        }
        Ok(())
    }

    /// Makes a file, if there is a free place and room for one; otherwise returns an older one that is new enough.
    ///
    /// Only for a voter or for a backup is a file made right after another, and only for a voter is one removed that is
    /// being read. Otherwise a replica that requests the newest state again and again would keep this node making
    /// files, and end all other nodes' snapshots.
    async fn fresh(
        &self,
        made: &mut Vec<Arc<FinishedFile>>,
        least: u64,
        role: Role,
    ) -> Result<Arc<FinishedFile>, Status> {
        let now = self.source.clock.unix_ms();
        let is_last_new = made.iter().any(|made| now.saturating_sub(made.made_ms) < SNAPSHOT_GAP_MS);
        if is_last_new && !matches!(role, Role::Voter | Role::Operator | Role::Authority) {
            let message = format!("a snapshot was made within the last {SNAPSHOT_GAP_MS} ms; try again");
            return Err(Status::unavailable(message));
        }
        self.check_source(least)?;
        let bytes = snapshot::expected_bytes(&self.source.local.point());
        loop {
            let room = self.source.disk.check_room(bytes);
            if room.is_ok() && made.len() < SNAPSHOT_FILES_MAX {
                break;
            }
            if room.is_err() && newest(made, least).is_none() && self.remove_selected() {
                continue;
            }
            let unread = made.iter().position(|made| !made.is_read());
            if let Some(older) = newest(made, least).filter(|_| room.is_err() || unread.is_none()) {
                return Ok(older.clone());
            }
            match unread {
                Some(n) => made.remove(n).remove(),
                None => {
                    room.map_err(|error| self.refuse(&error))?;
                    // Two slow readers do not keep others without a state for longer than until their files are too
                    // old.
                    let is_new = now.saturating_sub(made[0].made_ms) < LOG_HELD_MS_MAX / 4;
                    if is_new && role != Role::Voter {
                        return Err(Status::unavailable("all snapshots of this node are being read; try again"));
                    }
                    made.remove(0).remove();
                }
            }
        }
        self.add(made, Selection::default(), None).await
    }

    /// Makes a file and lists it.
    async fn add(
        &self,
        made: &mut Vec<Arc<FinishedFile>>,
        selection: Selection,
        requester: Option<Identity>,
    ) -> Result<Arc<FinishedFile>, Status> {
        let fresh = self.make(selection, requester).await.map_err(|error| match &error {
            SnapshotError::Io(error) if error.kind() == io::ErrorKind::StorageFull => self.refuse(error),
            _ => Status::unavailable(error.to_string()),
        })?;
        self.refusing.store(false, Ordering::Relaxed);
        let fresh = Arc::new(fresh);
        made.push(fresh.clone());
        Ok(fresh)
    }

    fn refuse(&self, error: &io::Error) -> Status {
        if !self.refusing.swap(true, Ordering::Relaxed) {
            tracing::warn!(%error, "no snapshot is made for joining nodes");
        }
        // The same text each time, so that the other side logs it once.
        Status::resource_exhausted(
            "this node's disk has no room for a snapshot: free disk space there, or ask another node",
        )
    }

    async fn make(&self, selection: Selection, requester: Option<Identity>) -> Result<FinishedFile, SnapshotError> {
        let Source { local, log, disk, clock, witness, is_revoked } = &self.source;
        // Held from the start, because making the file may take long.
        let hold = |point: &Point| (witness(point), log.hold(point.applied.index, clock.clone()));
        let (dump, (checkpoint, _held)) = local.open_dump(hold);
        let checkpoint = checkpoint.filter(|signed| !is_revoked(&signed.certificate));
        let checkpoint = checkpoint.ok_or_else(|| io::Error::other("this node has no checkpoint of its state yet"))?;
        let certificate = checkpoint.certificate.clone();
        let (store, index) = (dump.point.store_id(), dump.point.applied.index);
        // A requester has at most one file.
        let of = requester.as_ref().map_or(String::new(), |caller| format!("-{}-{}", caller.role, caller.name));
        let path = self.dir.join(format!("{index:020}{of}.{SUFFIX}"));
        let dump = dump.select(selection.clone());
        let (to, disk) = (path.clone(), disk.clone());
        let has_room = move || disk.check_room(0);
        let started = clock.now();
        let written = blocking(move || dump.write_while(&to, Some(checkpoint), has_room));
        written.await.map_err(io::Error::other)??;
        let bytes = fs::length(&path)?;
        let took_ms = u64::try_from(clock.now().duration_since(started).as_millis()).unwrap_or(u64::MAX);
        tracing::info!(index, bytes, took_ms, "snapshot file made");
        let made_ms = clock.unix_ms();
        let (used_ms, readers) = (AtomicU64::new(made_ms), AtomicUsize::new(0));
        Ok(FinishedFile { store, index, selection, requester, certificate, path, bytes, made_ms, used_ms, readers })
    }

    fn reader(&self, made: &Arc<FinishedFile>, permit: Permit<Caller>) -> Result<Serving, Status> {
        let clock = self.source.clock.clone();
        let held = self.source.log.hold(made.index, clock.clone());
        let file = File::open(&made.path).map_err(|error| io_status(&error))?;
        made.used_ms.store(clock.unix_ms(), Ordering::Relaxed);
        made.readers.fetch_add(1, Ordering::AcqRel);
        let (made, hasher) = (made.clone(), blake3::Hasher::new());
        Ok(Serving { made, file, hasher, offset: 0, clock, _log: held, _permit: permit })
    }
}

impl Serving {
    /// Continues after `offset` bytes: reads them for the running hash.
    fn skip(mut self, offset: u64) -> io::Result<Self> {
        self.offset = offset.min(self.made.bytes);
        self.hasher.update_reader(self.file.by_ref().take(self.offset))?;
        Ok(self)
    }

    /// The next chunk, or none at the end.
    ///
    /// # Errors
    /// I/O errors of the file.
    pub fn next_chunk(&mut self) -> Result<Option<SnapshotChunk>, Status> {
        let total = self.made.bytes;
        if self.offset >= total {
            return Ok(None);
        }
        let left = usize::try_from(total - self.offset).unwrap_or(usize::MAX);
        let mut data = vec![0; left.min(SNAPSHOT_CHUNK_BYTES)];
        self.file.read_exact(&mut data).map_err(|error| io_status(&error))?;
        self.hasher.update(&data);
        self.made.used_ms.store(self.clock.unix_ms(), Ordering::Relaxed);
        let chunk = SnapshotChunk {
            index: self.made.index,
            offset: self.offset,
            total_bytes: total,
            running_hash: Bytes::copy_from_slice(self.hasher.finalize().as_bytes()),
            data: data.into(),
        };
        self.offset += chunk.data.len() as u64;
        Ok(Some(chunk))
    }
}
