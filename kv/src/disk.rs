//! Free space on the disk of a node's directory, and its division between writes and snapshots.
//!
//! Invariant: [`DISK_RESERVE_BYTES`] stay free, whatever clients and joining nodes ask for. Free space is measured once
//! a second. The bytes of entries accepted since then are subtracted, so that a burst of large writes does not use up
//! the reserve between two measurements. Writes have priority: snapshots leave [`SNAPSHOT_RESERVE_BYTES`] for them.
//! In a large store, the room that cleaning needs does not count as free: otherwise writes could use it up, and the
//! replaced values could never be removed.

use std::io;
use std::path::PathBuf;

use cinnabar_runtime::fs;
use parking_lot::Mutex;

use crate::limits::{
    CLEANING_RESERVE_BYTES, DISK_BYTES_PER_WRITTEN, DISK_RESERVE_BYTES, SNAPSHOT_RESERVE_BYTES, VALUE_FILE_BYTES_MAX,
    VALUE_FILE_PART, WASTE_PERCENT_MAX,
};

const MIB: u64 = 1024 * 1024;

/// Function that measures the free bytes.
type Measure = dyn Fn() -> io::Result<u64> + Send + Sync;

/// A write that would use up the reserve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the disk is nearly full: writes are refused until there is room")]
pub struct DiskFull;

#[derive(Debug, Default)]
struct Measurement {
    /// Free bytes at the last measurement; none before the first.
    free: Option<u64>,
    /// Bytes that were then left for cleaning, and not counted as free.
    cleaning: u64,
    /// Bytes of entries accepted since then.
    accepted: u64,
    /// Bytes accepted between the two measurements before: some may not have reached the disk by the last one.
    accepted_before: u64,
    /// An entry was refused since the last measurement.
    refused: bool,
    full: bool,
}

impl Measurement {
    /// Estimate of the free bytes after an entry of `bytes` is accepted as well.
    fn left_after(&self, bytes: u64) -> u64 {
        let taken = (self.accepted + self.accepted_before + bytes).saturating_mul(DISK_BYTES_PER_WRITTEN);
        self.free.map_or(u64::MAX, |free| free.saturating_sub(taken))
    }
}

/// Bytes that the cleaning of one value file may need beyond the reserve, in a store with this many live bytes.
fn cleaning_bytes(live_bytes: u64) -> u64 {
    let file = (live_bytes / VALUE_FILE_PART / 100 * (100 + WASTE_PERCENT_MAX)).min(VALUE_FILE_BYTES_MAX.into());
    (file + CLEANING_RESERVE_BYTES).saturating_sub(DISK_RESERVE_BYTES)
}

/// The disk of one node's directory.
#[derive(derive_more::Debug)]
#[debug("Disk({:?})", self.seen.lock())]
pub struct Disk {
    measure: Box<Measure>,
    seen: Mutex<Measurement>,
}

impl Disk {
    /// Creates the disk of a directory. The directory must exist when it is measured.
    pub fn new(dir: PathBuf) -> Self {
        Self::measured_by(move || fs::free_bytes(&dir))
    }

    /// Creates a disk whose free bytes `measure` returns.
    pub fn measured_by(measure: impl Fn() -> io::Result<u64> + Send + Sync + 'static) -> Self {
        Self { measure: Box::new(measure), seen: Mutex::default() }
    }

    /// Measures the free space for a store with this many live bytes; returns whether writes must be refused.
    ///
    /// # Errors
    /// I/O errors.
    pub fn look(&self, live_bytes: u64) -> io::Result<bool> {
        let cleaning = cleaning_bytes(live_bytes);
        let free = (self.measure)()?.saturating_sub(cleaning);
        let mut seen = self.seen.lock();
        // After a full disk, a little more free space is needed; otherwise the result would alternate between full and
        // not full.
        let again = if seen.full || seen.refused { DISK_RESERVE_BYTES / 4 } else { 0 };
        let full = free < DISK_RESERVE_BYTES + again;
        let accepted_before = seen.accepted;
        *seen = Measurement { free: Some(free), cleaning, accepted: 0, accepted_before, refused: false, full };
        Ok(full)
    }

    /// Accepts an entry of `bytes`, if the whole reserve stays free.
    ///
    /// If the disk was full at the last measurement, everything is accepted: the servers have refused clients' writes
    /// before this point, and the reserve is there for the rest, such as an operator's change of members.
    ///
    /// # Errors
    /// [`DiskFull`].
    pub fn accept(&self, bytes: u64) -> Result<(), DiskFull> {
        let mut seen = self.seen.lock();
        if seen.full {
            return Ok(());
        }
        if seen.left_after(bytes) < DISK_RESERVE_BYTES {
            seen.refused = true;
            return Err(DiskFull);
        }
        seen.accepted += bytes;
        Ok(())
    }

    /// Accepts entries of `bytes` in all from the leader, if half of the reserve stays free: the leader's disk may have
    /// more room than this one.
    ///
    /// # Errors
    /// [`DiskFull`].
    pub fn accept_sent(&self, bytes: u64) -> Result<(), DiskFull> {
        let mut seen = self.seen.lock();
        if seen.left_after(bytes) < DISK_RESERVE_BYTES / 2 {
            return Err(DiskFull);
        }
        seen.accepted += bytes;
        Ok(())
    }

    /// Is there room for a snapshot of `bytes` now?
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] if less than [`SNAPSHOT_RESERVE_BYTES`] would be left; I/O errors of the
    /// measurement.
    pub fn check_room(&self, bytes: u64) -> io::Result<()> {
        let free = (self.measure)()?;
        let reserve = SNAPSHOT_RESERVE_BYTES + self.seen.lock().cleaning;
        if free.saturating_sub(bytes) >= reserve {
            return Ok(());
        }
        let (needed, free, left) = (bytes.div_ceil(MIB), free / MIB, reserve / MIB);
        let problem = format!("no room for a snapshot: it needs {needed} MiB, {free} are free, {left} must stay free");
        Err(io::Error::new(io::ErrorKind::StorageFull, problem))
    }

    /// Was there too little room at the last measurement to keep anything for joining nodes?
    pub fn is_scarce(&self) -> bool {
        self.seen.lock().free.is_some_and(|free| free < SNAPSHOT_RESERVE_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    fn disk(free: u64) -> (Disk, Arc<AtomicU64>) {
        let free = Arc::new(AtomicU64::new(free));
        let shared = free.clone();
        (Disk::measured_by(move || Ok(shared.load(Ordering::Relaxed))), free)
    }

    #[test]
    fn large_writes_between_two_checks_leave_the_reserve() {
        let room = 100 * MIB;
        let (disk, free) = disk(DISK_RESERVE_BYTES + room);
        assert!(!disk.look(0).unwrap());
        let mut accepted = 0;
        while disk.accept(MIB).is_ok() {
            accepted += MIB;
        }
        assert!(accepted > 0 && accepted * DISK_BYTES_PER_WRITTEN <= room, "{accepted}");
        // Possibly none of these bytes has reached the disk by the next measurement: they still count.
        assert!(!disk.look(0).unwrap());
        assert_eq!(disk.accept(2 * MIB), Err(DiskFull));
        // By the measurement after that, they have.
        free.fetch_sub(accepted * DISK_BYTES_PER_WRITTEN, Ordering::Relaxed);
        assert!(disk.look(0).unwrap(), "what is left is too little for the write that was refused");
        free.store(DISK_RESERVE_BYTES + room, Ordering::Relaxed);
        assert!(!disk.look(0).unwrap());
        assert_eq!(disk.accept(MIB), Ok(()));
    }

    #[test]
    fn a_leader_with_a_larger_disk_leaves_half_of_the_reserve() {
        let (disk, free) = disk(DISK_RESERVE_BYTES);
        assert!(!disk.look(0).unwrap());
        assert_eq!(disk.accept(MIB), Err(DiskFull));
        let mut sent = 0;
        while disk.accept_sent(MIB).is_ok() {
            sent += MIB;
        }
        assert!(sent > 0 && sent * DISK_BYTES_PER_WRITTEN <= DISK_RESERVE_BYTES / 2, "{sent}");
        free.store(DISK_RESERVE_BYTES / 2, Ordering::Relaxed);
        for _ in 0..2 {
            assert!(disk.look(0).unwrap());
            assert_eq!(disk.accept_sent(MIB), Err(DiskFull));
        }
        free.store(DISK_RESERVE_BYTES, Ordering::Relaxed);
        assert!(disk.look(0).unwrap(), "clients wait for more room");
        assert_eq!(disk.accept_sent(MIB), Ok(()));
    }

    #[test]
    fn writes_to_a_large_store_stop_while_a_value_file_can_still_be_cleaned() {
        let live = 50 * 1024 * MIB;
        let (disk, free) = disk(live / VALUE_FILE_PART + CLEANING_RESERVE_BYTES);
        assert!(!disk.look(2 * 1024 * MIB).unwrap());
        assert!(disk.look(live).unwrap());
        free.store(live / 50, Ordering::Relaxed);
        assert!(!disk.look(live).unwrap());
        assert!(disk.check_room(live / 50 - SNAPSHOT_RESERVE_BYTES).is_err(), "a snapshot would stop the writes");
    }

    #[test]
    fn a_snapshot_leaves_room_for_writes() {
        let (disk, _) = disk(SNAPSHOT_RESERVE_BYTES + 10 * MIB);
        disk.check_room(10 * MIB).unwrap();
        let refused = disk.check_room(10 * MIB + 1).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull);
        assert!(refused.to_string().contains("needs 11 MiB"), "{refused}");
        assert!(Disk::measured_by(|| Ok(u64::MAX)).check_room(u64::MAX).is_err());
    }
}
