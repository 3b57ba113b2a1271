//! The engine that holds a state's manifest: `trait Engine`, with sled behind it, or an engine in memory for many
//! replicas in one process. A simulator brings its own ([`simulate_with`]).
//!
//! Invariant: after a crash, an engine holds a prefix of the committed batches, each whole, and at least those that
//! were committed before the last [`Engine::make_durable`] returned.

mod memory;
mod sled;

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_runtime::simulation;

pub use self::memory::MemoryEngine;
pub use self::sled::SledEngine;
use crate::limits::ENGINE_PAGE_KEYS;

/// Reason why an engine failed. Its state can no longer be trusted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// An error of the engine itself.
    #[error("the store failed: {0}")]
    Engine(#[from] ::sled::Error),
    /// An error of the operating system.
    #[error("the store's files: {0}")]
    Io(#[from] io::Error),
    /// The data is intact, but a newer version of this program wrote it. Nothing was changed.
    #[error("{what} is of a newer version of cinnabar ({problem}): upgrade this node")]
    Newer {
        /// The entry, or the state.
        what: String,
        /// The part that this version cannot read.
        problem: String,
    },
    /// The data is intact, but a version from before the first release wrote it. Nothing was changed.
    #[error("{what} has format {format} of an older version of cinnabar, which this one does not read: start empty")]
    Older {
        /// The snapshot, or the state.
        what: String,
        /// Its format.
        format: u8,
    },
    /// A stored record does not follow its format or its checksum.
    #[error("stored {what} is damaged: {problem}")]
    Damaged {
        /// The record.
        what: &'static str,
        /// Description of the damage.
        problem: String,
    },
    /// The value is on other nodes, and not in this node's cache. Nothing is wrong with the state.
    #[error("a value of {} bytes is not in this node's cache", .0.length)]
    Absent(Box<Absent>),
}

/// A long value of a namespace in cache mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Absent {
    /// Its stored key, which never gets another value.
    pub key: Bytes,
    /// Its BLAKE3.
    pub hash: [u8; 32],
    /// Its bytes.
    pub length: usize,
}

impl StoreError {
    /// Do the bytes on the disk differ from those that were written?
    pub fn is_damage(&self) -> bool {
        use ::sled::Error::{Corruption, ReportableBug};
        matches!(self, Self::Damaged { .. } | Self::Engine(Corruption { .. } | ReportableBug(_)))
    }
}

/// Opens or creates a simulator's engine in a directory.
pub type OpenEngine = fn(&Path) -> Result<Arc<dyn Engine>, StoreError>;

thread_local! {
    static SIMULATED: Cell<Option<OpenEngine>> = const { Cell::new(None) };
}

/// Replaces sled, which has its own threads and files, in the simulations of this thread.
pub fn simulate_with(open: OpenEngine) {
    SIMULATED.set(Some(open));
}

/// Opens the engine in a directory, or creates one: sled or, in a simulation, the simulator's.
///
/// # Errors
/// Errors of the engine.
pub fn open(dir: &Path) -> Result<Arc<dyn Engine>, StoreError> {
    if simulation::is_on() {
        return SIMULATED.get().expect("a simulator has called `simulate_with`")(dir);
    }
    Ok(Arc::new(SledEngine::open(dir)?))
}

/// Calls `each` with every key that starts with `prefix`, and its value, in order.
///
/// # Errors
/// Errors of the engine; the first error of `each`.
pub fn each_with_prefix(
    engine: &dyn Engine,
    prefix: &[u8],
    mut each: impl FnMut(Bytes, Bytes) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let mut from = prefix.to_vec();
    loop {
        let page = engine.range(prefix, &from, ENGINE_PAGE_KEYS)?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        from = [last.as_ref(), &[0]].concat();
        page.into_iter().try_for_each(|(key, value)| each(key, value))?;
    }
}

/// Changes that are committed together: keys with their new value, or none to remove the key.
pub type Batch = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// An ordered map of bytes on a disk, or in memory.
pub trait Engine: Send + Sync + 'static {
    /// Reads one key.
    ///
    /// # Errors
    /// Errors of the engine.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Reads keys from `from` (inclusive) on that start with `prefix`, in order, at most `limit`.
    ///
    /// # Errors
    /// Errors of the engine.
    fn range(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError>;

    /// Commits a batch: all of it or, after a crash, perhaps none.
    ///
    /// # Errors
    /// Errors of the engine.
    fn commit(&self, batch: Batch) -> Result<(), StoreError>;

    /// Returns once every batch committed before is on disk.
    ///
    /// # Errors
    /// Errors of the engine or I/O errors; the process must then end.
    fn make_durable(&self) -> Result<(), StoreError>;

    /// Bytes of its directory, measured.
    fn disk_bytes(&self) -> u64;

    /// The directory, if it has one.
    fn dir(&self) -> Option<&Path>;
}

impl std::fmt::Debug for dyn Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Engine({:?})", self.dir())
    }
}
