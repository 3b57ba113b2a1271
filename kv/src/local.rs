//! This node's copy of the store: the state that it serves, and the next one that replaces it after a snapshot.
//!
//! Invariant: readers see one verified state after another, never a mixture; a state with a wrong hash is not served.
//! The file `CURRENT` in the directory names the state that is served after a restart; it changes only after the new
//! state is on disk.

mod cached;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use cinnabar_kv_api::limits::{KEY_BYTES_MAX, SERVICE_PREFIX};
use cinnabar_kv_api::namespace::Machine;
use cinnabar_kv_api::{Checkpoint, SignedCheckpoint, proto};
use cinnabar_runtime::mtls::certificate_validity_s;
use cinnabar_runtime::{Tls, VerifyError, fs};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::changes::ChangeRing;
use crate::fetcher::Fetcher;
use crate::files::{read_if_there, replace_file, unless_missing};
use crate::formats::Formats;
use crate::limits::{CACHE_BYTES_DEFAULT, REPLAYS_MAX};
use crate::log::LogEntry;
use crate::namespaces::{At, Found, NotKept, View, ViewError, Viewer};
use crate::partitions;
use crate::snapshot::{self, Dump, Header, SnapshotError};
use crate::state::{Outcome, Point, Read, RecordWriter, Selection, State, StateWriter};
use crate::store::{self, Engine, MemoryEngine, StoreError};

pub(crate) const CURRENT_FILE: &str = "CURRENT";
/// File with the name of a state whose hash was wrong, for the next process.
const WRONG_FILE: &str = "WRONG";
/// File with the newest changes, between a stop and the next start.
const CHANGES_FILE: &str = "CHANGES";
pub(crate) const STATE_PREFIX: &str = "state-";

/// Reason why a read is not answered.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// This node has no state yet.
    #[error("this node has no verified state yet: it is waiting for its first snapshot or log")]
    NoState,
    /// The node's state had a wrong hash; the node is fetching another one.
    #[error("this node's state does not match the signed state hash; it is fetching another")]
    Wrong,
    /// The key is empty or too long.
    #[error("a key has 1 to {KEY_BYTES_MAX} bytes, this one {0}")]
    Key(usize),
    /// The node did not apply `at_least` in time.
    #[error("this node has applied entry {applied}, not yet {needed}")]
    Behind {
        /// Last applied entry.
        applied: u64,
        /// Requested entry.
        needed: u64,
    },
    /// The key is in a namespace that this node does not keep.
    #[error(transparent)]
    NotKept(#[from] NotKept),
    /// The store failed; damaged bytes are never served.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Options of a node's copy.
#[derive(Debug, Clone)]
pub struct LocalOptions {
    /// Directory of the copy; without one, everything is in memory.
    pub dir: Option<PathBuf>,
    /// The namespaces that a new state keeps. An existing state keeps those that it was built with.
    pub selection: Selection,
    /// Bytes of the cache of long values.
    pub cache_bytes: u64,
}

impl Default for LocalOptions {
    fn default() -> Self {
        Self { dir: None, selection: Selection::default(), cache_bytes: CACHE_BYTES_DEFAULT }
    }
}

/// The copy of the store, shared by everything in a node that reads or writes it.
#[derive(derive_more::Debug)]
#[debug("Local({:?} at {})", self.options.dir, self.applied_index())]
pub struct Local {
    options: LocalOptions,
    current: ArcSwap<State>,
    writer: Mutex<StateWriter>,
    changes: ChangeRing,
    viewer: ArcSwap<Viewer>,
    replays: Arc<Semaphore>,
    fetcher: OnceLock<Arc<Fetcher>>,
    applied: watch::Sender<u64>,
    serving: AtomicBool,
    wrong: AtomicBool,
    stale: AtomicBool,
    /// Time of the newest verified checkpoint, in milliseconds since 1970.
    checkpoint_ms: AtomicU64,
    /// Highest log index known to be committed.
    committed: AtomicU64,
}

fn engine_in(options: &LocalOptions, name: &str) -> Result<Arc<dyn Engine>, StoreError> {
    Ok(match &options.dir {
        Some(dir) => store::open(&dir.join(name))?,
        None => Arc::new(MemoryEngine::default()),
    })
}

/// Builds the state at `index` from a snapshot file; returns its name, too. After an error, its directory is removed.
fn imported(options: &LocalOptions, index: u64, file: &Path) -> Result<(String, Header, RecordWriter), SnapshotError> {
    let mut name = format!("{STATE_PREFIX}{index:020}");
    if let Some(dir) = &options.dir {
        // A second state at the same index must not write into the directory that is served.
        if current_name(dir)?.as_ref() == Some(&name) {
            name.push_str("-again");
        }
        unless_missing(fs::remove_dir_all(dir.join(&name)))?;
    }
    let import = || snapshot::import(file, engine_in(options, &name)?, &options.selection, |_| {});
    let remove = |_: &SnapshotError| drop(options.dir.as_ref().map(|dir| fs::remove_dir_all(dir.join(&name))));
    let (header, records) = import().inspect_err(remove)?;
    Ok((name, header, records))
}

/// The state that a file in the directory names; none if the file is missing or names none.
fn named_in(dir: &Path, file: &str) -> io::Result<Option<String>> {
    let name = read_if_there(&dir.join(file))?.and_then(|bytes| String::from_utf8(bytes).ok());
    Ok(name.map(|name| name.trim().to_owned()).filter(|name| name.starts_with(STATE_PREFIX)))
}

/// Error for a directory whose file names a state that does not exist. Such a directory is not initialised again,
/// because that would remove its other states.
fn unnamed(dir: &Path) -> io::Result<StoreError> {
    let bytes = read_if_there(&dir.join(CURRENT_FILE))?.unwrap_or_default();
    let text = String::from_utf8(bytes).ok().filter(|text| {
        let text = text.trim();
        !text.is_empty() && !text.starts_with(STATE_PREFIX) && text.bytes().all(|byte| byte.is_ascii_graphic())
    });
    let problem = format!("{CURRENT_FILE} points to a missing state");
    Ok(match text {
        Some(_) => StoreError::Newer { what: dir.display().to_string(), problem },
        None => StoreError::Damaged { what: "state", problem },
    })
}

/// All states but the one with this name.
fn other_states(dir: &Path, name: &str) -> io::Result<Vec<String>> {
    let names = fs::list(dir)?.into_iter().filter_map(|found| found.into_string().ok());
    Ok(names.filter(|found| found.starts_with(STATE_PREFIX) && found != name).collect())
}

fn current_name(dir: &Path) -> io::Result<Option<String>> {
    named_in(dir, CURRENT_FILE)
}

/// Removes all states but the current one: an interrupted install left them.
fn remove_others(dir: &Path, current: &str) -> io::Result<()> {
    for name in other_states(dir, current)? {
        if let Err(error) = fs::remove_dir_all(dir.join(&name)) {
            tracing::warn!(%error, state = ?name, "cannot remove an old state");
        }
    }
    Ok(())
}

/// The changes that the last process stored, if they end at this point. The file is removed: it has deleted values.
fn stored_changes(dir: &Path, point: &Point) -> Option<ChangeRing> {
    let path = dir.join(CHANGES_FILE);
    let file = read_if_there(&path).ok()??;
    if let Err(error) = fs::remove_file(&path) {
        tracing::warn!(%error, path = %path.display(), "cannot remove the stored changes");
    }
    ChangeRing::decode(&file, point)
}

impl Local {
    /// Opens the copy, or creates an empty one.
    ///
    /// # Errors
    /// Errors of the store.
    pub fn open(options: LocalOptions) -> Result<Arc<Self>, StoreError> {
        Self::open_as(options, Arc::default())
    }

    /// As [`Local::open`], for a build that reads these formats.
    ///
    /// # Errors
    /// Errors of the store; [`StoreError::Newer`] if a newer version wrote the copy, which is then left unchanged.
    pub fn open_as(options: LocalOptions, formats: Arc<Formats>) -> Result<Arc<Self>, StoreError> {
        let mut name = format!("{STATE_PREFIX}{:020}", 0);
        let mut wrong = false;
        if let Some(dir) = &options.dir {
            fs::create_dir_all(dir)?;
            match current_name(dir)? {
                // A crash may come after the first state was named and before it was created; then there is no other
                // state.
                Some(current) if fs::exists(dir.join(&current)) || other_states(dir, &current)?.is_empty() => {
                    name = current
                }
                None if !fs::exists(dir.join(CURRENT_FILE)) && other_states(dir, &name)?.is_empty() => {
                    replace_file(dir, CURRENT_FILE, name.as_bytes())?;
                }
                _ => return Err(unnamed(dir)?),
            }
            wrong = named_in(dir, WRONG_FILE)?.as_ref() == Some(&name);
        }
        let records = RecordWriter::open(engine_in(&options, &name)?, &options.selection)?;
        let (state, mut writer) = State::start(records, options.cache_bytes)?;
        writer.formats = formats;
        // Only now is it certain that no newer version wrote this directory.
        if let Some(dir) = &options.dir {
            remove_others(dir, &name)?;
        }
        let applied = state.applied_index();
        let changes = options.dir.as_ref().and_then(|dir| stored_changes(dir, &state.point()));
        Ok(Arc::new(Self {
            options,
            current: ArcSwap::new(state),
            writer: Mutex::new(writer),
            changes: changes.unwrap_or_else(|| ChangeRing::new(applied)),
            viewer: ArcSwap::from_pointee(Machine::default().into()),
            replays: Arc::new(Semaphore::new(REPLAYS_MAX)),
            fetcher: OnceLock::new(),
            applied: watch::Sender::new(applied),
            serving: AtomicBool::new(applied > 0 && !wrong),
            wrong: AtomicBool::new(wrong),
            stale: AtomicBool::new(false),
            checkpoint_ms: AtomicU64::new(0),
            committed: AtomicU64::new(applied),
        }))
    }

    /// The directory, if it has one.
    pub fn dir(&self) -> Option<&Path> {
        self.options.dir.as_deref()
    }

    /// The configured selection of namespaces. The state has another one until a snapshot replaces it.
    pub fn selection(&self) -> &Selection {
        &self.options.selection
    }

    /// The state that is served now.
    pub fn state(&self) -> Arc<State> {
        self.current.load_full()
    }

    /// The point that readers see.
    pub fn point(&self) -> Arc<Point> {
        self.current.load().point()
    }

    /// Index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.current.load().applied_index()
    }

    /// Subscribes to the applied index, across all states.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// The newest changes, for watches.
    pub fn changes(&self) -> &ChangeRing {
        &self.changes
    }

    /// The namespaces, as this node serves them.
    pub fn view(&self) -> View {
        View { state: self.state(), viewer: self.viewer.load_full(), collector: None }
    }

    /// Sets the name and attributes that decide this node's stage in a rollout.
    pub fn set_machine(&self, machine: Machine) {
        self.viewer.store(Arc::new(machine.into()));
    }

    /// The origin of the indexes that are read from a view.
    pub fn origin(view: &View) -> proto::Origin {
        let store_id = view.state.point().store_id().map(|id| id.to_bytes()).unwrap_or_default();
        proto::Origin { store_id, view: view.digest() }
    }

    /// Waits until a watch may read a part of a namespace's history.
    pub(crate) async fn replay_turn(&self) -> Option<OwnedSemaphorePermit> {
        self.replays.clone().acquire_owned().await.ok()
    }

    /// Reads a key, as this node serves it.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn get(&self, key: &[u8]) -> Result<Read, ReadError> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(ReadError::Key(key.len()));
        }
        self.check_serving()?;
        if !key.starts_with(SERVICE_PREFIX) {
            return Ok(self.current.load().get(key)?);
        }
        match self.view().get(key, At::Tip) {
            Ok(Found { record, index, .. }) => Ok(Read { record, applied_index: index }),
            Err(ViewError::Store(error)) => Err(error.into()),
            Err(ViewError::NotKept(error)) => Err(error.into()),
            Err(error) => Err(StoreError::Damaged { what: "record", problem: error.to_string() }.into()),
        }
    }

    /// Is there a state to serve?
    ///
    /// # Errors
    /// [`ReadError::NoState`] or [`ReadError::Wrong`].
    pub fn check_serving(&self) -> Result<(), ReadError> {
        if self.serving.load(Ordering::Acquire) {
            return Ok(());
        }
        Err(if self.wrong.load(Ordering::Acquire) { ReadError::Wrong } else { ReadError::NoState })
    }

    /// Waits until an index is applied.
    ///
    /// # Errors
    /// [`ReadError::Behind`] if that takes longer than `wait`.
    pub async fn wait_for(&self, index: u64, wait: Duration) -> Result<(), ReadError> {
        if self.applied_index() >= index {
            return Ok(());
        }
        let mut applied = self.applied.subscribe();
        let reached = tokio::time::timeout(wait, applied.wait_for(|applied| *applied >= index)).await;
        match reached {
            Ok(_) => Ok(()),
            Err(_) => Err(ReadError::Behind { applied: self.applied_index(), needed: index }),
        }
    }

    /// Applies committed entries.
    ///
    /// # Errors
    /// Errors of the store; the process must then end.
    pub fn apply(&self, entries: &[LogEntry]) -> Result<Vec<Outcome>, StoreError> {
        let mut writer = self.writer.lock();
        let range = writer.apply_range(entries)?;
        self.publish(&writer, range.changes);
        Ok(range.outcomes)
    }

    /// Applies entries if the state after them has the signed hashes; returns whether it has. If not, nothing becomes
    /// readable, and this state accepts no more entries.
    ///
    /// # Errors
    /// Errors of the store; the process must then end.
    pub fn apply_if(&self, entries: &[LogEntry], signed: &Checkpoint) -> Result<bool, StoreError> {
        let mut writer = self.writer.lock();
        let staged = writer.stage(entries)?;
        if !partitions::agrees(&staged.point, writer.state().selection(), signed) {
            return Ok(false);
        }
        let range = writer.commit(staged)?;
        self.publish(&writer, range.changes);
        Ok(true)
    }

    /// Does the served state have the hashes of this checkpoint?
    pub fn agrees_with(&self, signed: &Checkpoint) -> bool {
        let state = self.state();
        partitions::agrees(&state.point(), state.selection(), signed)
    }

    /// Accepts entries again after an error of [`Local::apply`] that was no failed write.
    pub fn rewind(&self) {
        self.writer.lock().rewind();
    }

    fn publish(&self, writer: &StateWriter, changes: Vec<crate::state::Changes>) {
        let applied = writer.state().applied_index();
        self.changes.push(changes, applied);
        self.applied.send_replace(applied);
        self.serving.store(!self.is_wrong(), Ordering::Release);
    }

    /// Pretends that everything up to an index was applied, as openraft's test suite does.
    #[cfg(test)]
    pub fn skip_to(&self, index: u64) {
        self.writer.lock().skip_to(index);
    }

    /// Opens a dump of the state at its tip. `at_tip` is called with the point; until it returns, nothing can be
    /// applied.
    pub fn open_dump<T>(&self, at_tip: impl FnOnce(&Point) -> T) -> (Dump, T) {
        let writer = self.writer.lock();
        let dump = Dump::new(writer.state().snapshot());
        let found = at_tip(&dump.point);
        (dump, found)
    }

    /// Builds a new state from a snapshot file while the old one is served, and replaces the old one if the hashes
    /// match.
    ///
    /// # Errors
    /// [`SnapshotError`]; the old state is then still served.
    pub fn install(&self, file: &Path) -> Result<Header, SnapshotError> {
        let index = snapshot::read_header(file)?.index;
        self.stale.store(true, Ordering::Release);
        let (name, header, records) = imported(&self.options, index, file)?;
        let (state, mut fresh) = State::start(records, self.options.cache_bytes)?;
        if let Some(dir) = &self.options.dir {
            replace_file(dir, CURRENT_FILE, name.as_bytes())?;
        }
        let mut writer = self.writer.lock();
        fresh.formats = writer.formats.clone();
        *writer = fresh;
        if let Some(fetcher) = self.fetcher() {
            state.set_value_source(fetcher.cache().clone());
        }
        let old = self.changes.restart_with(header.index, || self.current.swap(state));
        // The committed index of another store says nothing about this one.
        self.committed.store(header.index, Ordering::Release);
        self.wrong.store(false, Ordering::Release);
        self.serving.store(true, Ordering::Release);
        self.stale.store(false, Ordering::Release);
        self.applied.send_replace(header.index);
        drop(writer);
        old.retire();
        if let Some(dir) = &self.options.dir {
            unless_missing(fs::remove_file(dir.join(WRONG_FILE)))?;
            remove_others(dir, &name)?;
        }
        Ok(header)
    }

    /// Stops serving this state: its hash differs from the one that a voter signed. It is not served after a restart
    /// either.
    pub fn found_wrong(&self) {
        self.wrong.store(true, Ordering::Release);
        self.serving.store(false, Ordering::Release);
        let Some(dir) = &self.options.dir else { return };
        let named = current_name(dir).and_then(|name| match name {
            Some(name) => replace_file(dir, WRONG_FILE, name.as_bytes()),
            None => Ok(()),
        });
        if let Err(error) = named {
            tracing::error!(%error, "a restart of this node would serve a state that failed verification");
        }
    }

    /// Sets whether a newer state is being built.
    pub fn set_stale(&self, stale: bool) {
        self.stale.store(stale, Ordering::Release);
    }

    /// Is this an old verified state, while a newer one is built?
    pub fn is_stale(&self) -> bool {
        self.stale.load(Ordering::Acquire)
    }

    /// Did this state have a wrong hash?
    pub fn is_wrong(&self) -> bool {
        self.wrong.load(Ordering::Acquire)
    }

    /// Stores a verified checkpoint's time, in milliseconds since 1970, and the committed index that it reports.
    pub fn note_checkpoint(&self, unix_ms: u64, committed: u64) {
        self.checkpoint_ms.fetch_max(unix_ms, Ordering::AcqRel);
        self.committed.fetch_max(committed, Ordering::AcqRel);
    }

    /// Time of the newest verified checkpoint, in milliseconds since 1970; 0 if there was none yet.
    pub fn checkpoint_ms(&self) -> u64 {
        self.checkpoint_ms.load(Ordering::Acquire)
    }

    /// Age of the newest verified checkpoint, in milliseconds; the largest number if there was none yet.
    pub fn behind_ms(&self, now_ms: u64) -> u64 {
        match self.checkpoint_ms.load(Ordering::Acquire) {
            0 => u64::MAX,
            at => now_ms.saturating_sub(at),
        }
    }

    /// Highest log index known to be committed.
    pub fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire).max(self.applied_index())
    }

    /// Writes everything that is applied to the disk; returns the log index.
    ///
    /// # Errors
    /// Errors of the store; the process must then end.
    pub fn make_durable(&self) -> Result<u64, StoreError> {
        self.state().make_durable()
    }

    /// As [`Local::make_durable`], for a node that stops: its next process can then resume the watches of this one.
    ///
    /// # Errors
    /// Errors of the store.
    pub fn close(&self) -> Result<u64, StoreError> {
        let index = self.make_durable()?;
        if let Some(dir) = self.options.dir.as_ref().filter(|_| self.check_serving().is_ok()) {
            let file = {
                let _writer = self.writer.lock();
                self.changes.encode(&self.point())
            };
            if let Err(error) = replace_file(dir, CHANGES_FILE, &file) {
                tracing::warn!(%error, "cannot store the newest changes: older watches will get Resync");
            }
        }
        Ok(index)
    }
}

/// File with a node's newest checkpoint, so that no older one is accepted after a restart.
#[derive(Debug)]
pub struct CheckpointFile {
    dir: Option<PathBuf>,
}

pub(crate) const CHECKPOINT_FILE: &str = "checkpoint";

impl CheckpointFile {
    /// Uses this directory; without one, nothing is stored.
    pub fn new(dir: Option<PathBuf>) -> Self {
        Self { dir }
    }

    /// The directory, if it has one.
    pub fn dir(&self) -> Option<&PathBuf> {
        self.dir.as_ref()
    }

    /// Reads the checkpoint. A damaged file counts as none: the verified state still keeps this node from going back
    /// behind its own entries.
    ///
    /// # Errors
    /// I/O errors.
    pub fn load(&self, tls: &Tls) -> io::Result<Option<SignedCheckpoint>> {
        let Some(dir) = &self.dir else { return Ok(None) };
        let path = dir.join(CHECKPOINT_FILE);
        let Some(bytes) = read_if_there(&path)? else { return Ok(None) };
        let read = || -> Result<SignedCheckpoint, String> {
            let signed = SignedCheckpoint::decode(&bytes).map_err(|error| error.to_string())?;
            let checkpoint = signed.decode_body().map_err(|error| error.to_string())?;
            // The checkpoint was valid when it arrived; its certificate may since have expired or been revoked. A time
            // outside the certificate's validity may be damage: the signature decides.
            let (first_s, last_s) = certificate_validity_s(&signed.certificate).map_err(|error| error.to_string())?;
            let at_ms = checkpoint.unix_ms.max(first_s.saturating_mul(1000)).min(last_s.saturating_mul(1000));
            match signed.check_signature(tls, at_ms) {
                Ok(()) | Err(VerifyError::Revoked) => Ok(signed),
                Err(error) => Err(error.to_string()),
            }
        };
        let read = read();
        if let Err(problem) = &read {
            let path = path.display();
            tracing::error!(%problem, %path, "the newest checkpoint is damaged: using the state on this disk instead");
        }
        Ok(read.ok())
    }

    /// Replaces the checkpoint and syncs the file.
    ///
    /// # Errors
    /// I/O errors.
    pub fn save(&self, checkpoint: &SignedCheckpoint) -> io::Result<()> {
        match &self.dir {
            Some(dir) => replace_file(dir, CHECKPOINT_FILE, &checkpoint.encode()),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_kv_api::{ChainHead, StateHash, StoreId};
    use cinnabar_runtime::pki::{CertificateAuthority, Validity};
    use cinnabar_runtime::{Env, TlsFiles};

    use super::*;

    #[test]
    fn a_kept_checkpoint_outlives_its_certificate_and_no_damage_to_its_time() {
        let (env, directory) = (Env::system(), tempfile::tempdir().unwrap());
        let now_s = env.clock.unix_ms() / 1000;
        let place = |name: &str| directory.path().join(name);
        let files = TlsFiles { ca: place("ca.pem"), cert: place("v1.pem"), key: place("v1.key") };
        let cluster = "prod".parse().unwrap();
        let validity = |not_after_s| Validity { not_before_s: now_s - 9_000, not_after_s };
        let ca = CertificateAuthority::create(&cluster, validity(now_s + 9_000), &*env.rng).unwrap();
        ca.write(&files.ca, &place("ca.key"), false).unwrap();
        let voter = "spiffe://prod/voter/v1".parse().unwrap();
        let issued = ca.issue(&voter, &[], validity(now_s - 1_000), &*env.rng).unwrap();
        issued.write(&files.cert, &files.key, false).unwrap();
        let tls = Tls::load_checked(&files, &cluster, env.clock.clone(), None).unwrap();

        let (index, chain_head, state_hash) = (5, ChainHead::default(), StateHash::default());
        let of = |unix_ms| {
            let store_id = StoreId::default();
            let (cluster, term, committed, partitions) = (cluster.clone(), 1, index, Vec::new());
            Checkpoint { cluster, store_id, term, index, committed, chain_head, state_hash, unix_ms, partitions }
                .encode()
        };
        let body = of((now_s - 2_000) * 1000);
        let signed = tls.sign(&SignedCheckpoint::message(&body)).unwrap();
        let (certificate, signature) = (signed.certificate.into(), signed.signature.into());
        let kept = SignedCheckpoint { body, certificate, scheme: signed.scheme, signature };
        let file = CheckpointFile::new(Some(directory.path().to_owned()));
        file.save(&kept).unwrap();
        assert_eq!(file.load(&tls).unwrap(), Some(kept.clone()));
        for damaged_ms in [0, u64::MAX / 2] {
            file.save(&SignedCheckpoint { body: of(damaged_ms), ..kept.clone() }).unwrap();
            assert_eq!(file.load(&tls).unwrap(), None, "a node that believes it takes every newer entry for old");
        }
    }
}
