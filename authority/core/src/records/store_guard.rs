//! The store guard: remembers on disk the store that this authority writes into, so that it notices another one.
//!
//! Flow: `follow` reports the store that it reads ([`StoreGuard::see`]). After a restore, its id differs. Then the
//! authority writes nothing and answers nobody until an operator confirms the store (`restore`), here or in another
//! process of the same authority; the signed record `history` in the store proves the confirmation.
//! Invariant: a store that was replaced without the authority's knowledge gets no record and no credentials from it.
//!
//! File `store.json` in the data directory; the layout is in `docs/formats.md#store-of-the-authority`. It also contains
//! the revoked certificates and machines, because a store may lose them while no process runs.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use cinnabar_authority_api::MachineId;
use cinnabar_authority_api::records::{History, Revoked};
use cinnabar_kv_api::StoreId;
use cinnabar_runtime::file::{PRIVATE, read_bounded, write_synced};
use cinnabar_runtime::{NodeName, Revocation, Role};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::limits::STORE_FILE_BYTES_MAX;
use crate::problem::{Code, Problem};

/// Name of the file.
pub const STORE_FILE: &str = "store.json";
const FORMAT: u8 = 1;
/// Reason of a revocation whose record the store has lost.
const LOST_REASON: &str = "see the audit log";

/// The store differs from the one that the authority knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the store was replaced: it is {found}, this authority belongs to {ours}; after a restore from a backup, run \
     `cinnabar cluster restore` to the end"
)]
pub struct Replaced {
    /// The store that the authority belongs to.
    pub ours: StoreId,
    /// The store that was found.
    pub found: StoreId,
}

impl From<Replaced> for Problem {
    fn from(_: Replaced) -> Self {
        // The ids are for the log and for `/readyz`; this answer also goes to customers.
        Self::new(Code::Unavailable, "The store was restored from a backup; the authority waits for its operators.")
            .hint("Operators: run `cinnabar cluster restore` to its end.")
    }
}

/// Content of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct GuardFile {
    format: u8,
    /// The store, 32 hexadecimal digits.
    store_id: String,
    /// Number of its history; 0 before the first restore.
    history: u64,
    /// The backup of the newest restore.
    #[serde(skip_serializing_if = "Option::is_none")]
    restored: Option<Restored>,
    /// Revoked certificates: `ROLE/NAME`, and the time before which they were issued, in milliseconds since 1970.
    revoked: BTreeMap<String, u64>,
    /// Revoked machines, and the time of each revocation in milliseconds since 1970.
    #[serde(default)]
    revoked_machines: BTreeMap<String, u64>,
}

/// A store that an operator restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Restored {
    /// The new store.
    store_id: String,
    /// Time of the newest change in the backup, in milliseconds since 1970.
    until_ms: u64,
}

#[derive(Debug, Default)]
struct Inner {
    kept: Option<GuardFile>,
    /// The store that is being read.
    found: Option<StoreId>,
}

/// Remembers the store that this authority belongs to, and refuses any other.
#[derive(Debug, Default)]
pub struct StoreGuard {
    /// If there is none, nothing is saved.
    path: Option<PathBuf>,
    inner: Mutex<Inner>,
}

impl StoreGuard {
    /// Reads the saved state from the directory. A new directory has none, and belongs to the first store that it sees.
    ///
    /// # Errors
    /// If the file cannot be read; the error contains its name and what to do.
    pub fn open(directory: &Path) -> io::Result<Self> {
        let path = directory.join(STORE_FILE);
        let invalid = |problem: String| {
            let advice = "remove it, and the authority adopts the store that it finds";
            io::Error::new(io::ErrorKind::InvalidData, format!("{}: {problem}; {advice}", path.display()))
        };
        let kept = match read_bounded(&path, STORE_FILE_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
            Ok(bytes) => Some(serde_json::from_slice::<GuardFile>(&bytes).map_err(|error| invalid(error.to_string()))?),
        };
        if let Some(kept) = &kept {
            if kept.format != FORMAT {
                return Err(invalid(format!("format {} is not known", kept.format)));
            }
            kept.store_id.parse::<StoreId>().map_err(|_| invalid("`store_id` is not a store id".to_owned()))?;
        }
        Ok(Self { path: Some(path), inner: Mutex::new(Inner { kept, found: None }) })
    }

    /// Notes which store was found, before its records are known.
    pub fn find(&self, found: StoreId) {
        self.inner.lock().found = Some(found);
    }

    /// Notes which store was read, and its newest history. Returns whether the store is ours.
    pub fn see(&self, found: StoreId, history: Option<&History>) -> bool {
        let mut inner = self.inner.lock();
        inner.found = Some(found);
        let named = history.filter(|history| history.store_id == found.0);
        let mut next = match &inner.kept {
            // Nothing is saved: the store is accepted unless its own records show that it was restored since.
            None if history.is_none() || named.is_some() => GuardFile::new(found),
            None => return false,
            Some(kept) if kept.store_id == found.to_string() => kept.clone(),
            Some(kept) if named.is_some_and(|named| named.number > kept.history) => {
                GuardFile { store_id: found.to_string(), ..kept.clone() }
            }
            Some(_) => return false,
        };
        next.history = named.map_or(0, |named| named.number).max(next.history);
        self.keep(&mut inner, next);
        true
    }

    /// May this authority write, and answer callers?
    ///
    /// # Errors
    /// [`Replaced`].
    pub fn check(&self) -> Result<(), Replaced> {
        let inner = self.inner.lock();
        let Some(found) = inner.found else { return Ok(()) };
        let ours = inner.kept.as_ref().map_or(StoreId([0; 16]), GuardFile::store_id);
        if ours == found { Ok(()) } else { Err(Replaced { ours, found }) }
    }

    /// The store that this authority belongs to, and the number of its history; none before it has seen a store.
    pub fn ours(&self) -> Option<(StoreId, u64)> {
        self.inner.lock().kept.as_ref().map(|kept| (kept.store_id(), kept.history))
    }

    /// Time of the newest change in the backup from which a store was restored. `until_ms` is saved at the first call,
    /// because the store gets newer changes later.
    pub fn restored_until(&self, store_id: StoreId, until_ms: u64) -> u64 {
        let mut inner = self.inner.lock();
        let mut next = inner.kept.clone().unwrap_or_else(|| GuardFile::new(StoreId([0; 16])));
        if let Some(restored) = next.restored.as_ref().filter(|restored| restored.store_id == store_id.to_string()) {
            return restored.until_ms;
        }
        next.restored = Some(Restored { store_id: store_id.to_string(), until_ms });
        self.keep(&mut inner, next);
        until_ms
    }

    /// The last known revoked certificates.
    pub fn revoked(&self) -> Vec<Revocation> {
        let inner = self.inner.lock();
        let read = |(identity, issued_before_ms): (&String, &u64)| {
            let (role, name) = identity.split_once('/')?;
            let (role, name) = (role.parse::<Role>().ok()?, name.parse::<NodeName>().ok()?);
            Some(Revocation { role, name, issued_before_ms: *issued_before_ms })
        };
        inner.kept.iter().flat_map(|kept| &kept.revoked).filter_map(read).collect()
    }

    /// Saves the revoked certificates.
    pub fn remember_revoked(&self, revoked: &[Revocation]) {
        let mut inner = self.inner.lock();
        let Some(kept) = &inner.kept else { return };
        let revoked = revoked.iter().map(|one| (format!("{}/{}", one.role, one.name), one.issued_before_ms)).collect();
        let next = GuardFile { revoked, ..kept.clone() };
        self.keep(&mut inner, next);
    }

    /// Every revocation of a machine that was ever saved, without its reason.
    pub fn revoked_machines(&self) -> Vec<Revoked> {
        let inner = self.inner.lock();
        let read = |(id, at_ms): (&String, &u64)| {
            Some(Revoked { id: id.parse().ok()?, at_ms: *at_ms, reason: LOST_REASON.to_owned() })
        };
        inner.kept.iter().flat_map(|kept| &kept.revoked_machines).filter_map(read).collect()
    }

    /// Adds revoked machines to the saved ones.
    pub fn remember_machines(&self, revoked: &BTreeMap<MachineId, Revoked>) {
        let mut inner = self.inner.lock();
        let Some(kept) = &inner.kept else { return };
        if revoked.keys().all(|id| kept.revoked_machines.contains_key(id.as_str())) {
            return;
        }
        let mut next = kept.clone();
        next.revoked_machines.extend(revoked.values().map(|one| (one.id.as_str().to_owned(), one.at_ms)));
        self.keep(&mut inner, next);
    }

    /// Replaces the saved state, on disk first. If the disk fails, the next change tries again: until the next restore,
    /// the store itself has all of it.
    fn keep(&self, inner: &mut Inner, next: GuardFile) {
        if inner.kept.as_ref() == Some(&next) {
            return;
        }
        if let Some(path) = &self.path {
            let mut bytes = serde_json::to_vec_pretty(&next).expect("texts and numbers are JSON");
            bytes.push(b'\n');
            if let Err(error) = write_synced(path, &bytes, PRIVATE, true) {
                tracing::error!(path = %path.display(), %error, "the store's id cannot be saved");
            }
        }
        inner.kept = Some(next);
    }
}

impl GuardFile {
    fn new(store_id: StoreId) -> Self {
        Self {
            format: FORMAT,
            store_id: store_id.to_string(),
            history: 0,
            restored: None,
            revoked: BTreeMap::new(),
            revoked_machines: BTreeMap::new(),
        }
    }

    fn store_id(&self) -> StoreId {
        self.store_id.parse().expect("it was checked when it was read, or written by us")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: StoreId = StoreId([1; 16]);
    const SECOND: StoreId = StoreId([2; 16]);
    const THIRD: StoreId = StoreId([3; 16]);

    fn history(number: u64, replaced: StoreId, store_id: StoreId) -> History {
        let (chain_head, state_hash) = ([0; 32], [0; 32]);
        History {
            number,
            replaced: replaced.0,
            store_id: store_id.0,
            index: 1,
            chain_head,
            state_hash,
            lost_wrappings: Vec::new(),
        }
    }

    #[test]
    fn another_store_is_accepted_only_with_a_newer_history_record() {
        let directory = tempfile::tempdir().unwrap();
        let open = || StoreGuard::open(directory.path()).unwrap();
        let guard = open();
        assert_eq!(guard.check(), Ok(()), "nothing was seen yet");
        assert!(guard.see(FIRST, None), "a new directory belongs to the first store");
        // Also after a restart in between.
        for guard in [&guard, &open()] {
            assert!(!guard.see(SECOND, None));
            assert_eq!(guard.check(), Err(Replaced { ours: FIRST, found: SECOND }));
            assert!(guard.see(FIRST, None) && guard.check().is_ok());
        }
        assert!(guard.see(SECOND, Some(&history(5, FIRST, SECOND))));
        assert_eq!((guard.check(), open().ours()), (Ok(()), Some((SECOND, 5))));
        // If a backup of that store is restored once more, the history still names the store that the backup was made
        // from.
        assert!(!guard.see(THIRD, Some(&history(5, FIRST, SECOND))));
        // An old history does not lead back.
        assert!(!guard.see(FIRST, Some(&history(5, SECOND, FIRST))));
        assert!(guard.see(FIRST, Some(&history(6, SECOND, FIRST))));
    }

    #[test]
    fn a_directory_that_lost_its_file_believes_a_store_unless_it_was_restored_since() {
        let restored = history(5, FIRST, SECOND);
        assert!(StoreGuard::default().see(SECOND, Some(&restored)));
        let guard = StoreGuard::default();
        assert!(!guard.see(THIRD, Some(&restored)));
        assert!(guard.check().is_err());
    }

    #[test]
    fn the_guard_remembers_state_that_a_restore_may_lose() {
        let directory = tempfile::tempdir().unwrap();
        let guard = StoreGuard::open(directory.path()).unwrap();
        guard.see(FIRST, None);
        let bob = Revocation { role: Role::Operator, name: "bob".parse().unwrap(), issued_before_ms: 7 };
        guard.remember_revoked(std::slice::from_ref(&bob));
        assert_eq!((guard.restored_until(SECOND, 40), guard.restored_until(SECOND, 90)), (40, 40));
        let again = StoreGuard::open(directory.path()).unwrap();
        assert_eq!((again.revoked(), again.restored_until(SECOND, 91)), (vec![bob], 40));
        std::fs::write(directory.path().join(STORE_FILE), "{}").unwrap();
        let refused = StoreGuard::open(directory.path()).unwrap_err().to_string();
        assert!(refused.contains(STORE_FILE) && refused.contains("remove it"), "{refused}");
    }
}
