//! This machine's probes of each canary, counted by the hour for 31 days.
//!
//! File `canaries` in the data directory: `format (1) | bincode | crc32c (4)` (docs/formats.md#files-of-an-edge-node).
//! Invariant: memory and file are bounded, whatever the clock does. Nothing but displays depends on the counts, so a
//! file that cannot be read or written never stops the node.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cinnabar_authority_api::CertId;
use cinnabar_authority_api::canary::{COUNTED_MAX, HOURS_KEPT, PROBES_PER_HOUR_MAX, WINDOW_HOURS};
use cinnabar_authority_api::proto::{CanaryCounts, ProbeCount};
use cinnabar_kv::files;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Shutdown, codec};
use parking_lot::Mutex;

use crate::limits::CANARY_SAVE_INTERVAL;

const FILE: &str = "canaries";
const FORMAT: u8 = 1;
/// Maximum size of the file without its checksum, in bytes.
const FILE_BYTES_MAX: usize = 1 + 8 + COUNTED_MAX * (8 + 32 + 8 + HOURS_KEPT as usize * (4 + 1 + 1));
const HOUR_MS: u64 = 3_600_000;

/// Probes, and the successful ones among them, by the hour since 1970.
type Hours = BTreeMap<u32, (u8, u8)>;

/// The counts of all canaries.
#[derive(Debug, Default)]
pub struct History {
    /// Directory of the file; without it, nothing is stored.
    dir: Option<PathBuf>,
    canaries: Mutex<BTreeMap<CertId, Hours>>,
    /// Is there a count that the file does not have?
    is_changed: AtomicBool,
}

impl History {
    /// Reads the file of this directory. If it is damaged or of another version, the counts start again.
    pub fn load(dir: Option<PathBuf>) -> Self {
        let read = dir.as_deref().map(read).transpose().unwrap_or_else(|problem| {
            tracing::warn!(problem, file = FILE, "cannot read the counts of canaries: they start again");
            None
        });
        Self { dir, canaries: Mutex::new(read.unwrap_or_default()), is_changed: AtomicBool::new(false) }
    }

    /// Counts a probe.
    pub fn count(&self, id: &CertId, is_signed: bool, now_ms: u64) {
        let (now, mut canaries) = (hour(now_ms), self.canaries.lock());
        let hours = canaries.entry(id.clone()).or_default();
        let (probes, signed) = hours.entry(now).or_default();
        if *probes < PROBES_PER_HOUR_MAX {
            *probes += 1;
            *signed += u8::from(is_signed);
        }
        // By number, not by age: a clock that is far ahead for a moment must not erase the month.
        if hours.len() > HOURS_KEPT as usize
            && let Some(farthest) = hours.keys().copied().max_by_key(|hour| hour.abs_diff(now))
        {
            hours.remove(&farthest);
        }
        if canaries.len() > COUNTED_MAX {
            let others = canaries.iter().filter(|(other, _)| *other != id);
            let last_probe =
                |hours: &Hours| hours.range(..=now).next_back().map(|(hour, (probes, _))| (*hour, *probes));
            if let Some(oldest) = others.min_by_key(|(_, hours)| last_probe(hours)).map(|(id, _)| id.clone()) {
                canaries.remove(&oldest);
            }
        }
        self.is_changed.store(true, Ordering::Relaxed);
    }

    /// The sums for a report to the authority.
    pub fn windows(&self, now_ms: u64) -> Vec<CanaryCounts> {
        let now = hour(now_ms);
        let sum = |hours: &Hours, length: u32| {
            let mut sum = ProbeCount::default();
            for (_, (probes, signed)) in hours.range(now.saturating_sub(length - 1)..=now) {
                sum.probes += u32::from(*probes);
                sum.signed += u32::from(*signed);
            }
            sum
        };
        let counts = |(id, hours): (&CertId, &Hours)| CanaryCounts {
            certificate: id.to_string(),
            windows: WINDOW_HOURS.map(|length| sum(hours, length)).into(),
        };
        self.canaries.lock().iter().map(counts).collect()
    }

    /// Writes the file from time to time, and at the shutdown.
    pub async fn run(self: Arc<Self>, shutdown: Shutdown) {
        loop {
            let goes_on = shutdown.run_or_stop(tokio::time::sleep(CANARY_SAVE_INTERVAL)).await.is_some();
            let this = self.clone();
            if self.is_changed.swap(false, Ordering::Relaxed)
                && let Ok(Err(error)) = blocking(move || this.save()).await
            {
                tracing::warn!(%error, file = FILE, "cannot write the counts of canaries");
            }
            if !goes_on {
                return;
            }
        }
    }

    fn save(&self) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let bytes = codec::encode(FORMAT, &*self.canaries.lock());
        files::replace_file(dir, FILE, &files::with_checksum(&bytes))
    }
}

fn hour(unix_ms: u64) -> u32 {
    u32::try_from(unix_ms / HOUR_MS).unwrap_or(u32::MAX)
}

fn read(dir: &Path) -> Result<BTreeMap<CertId, Hours>, String> {
    let Some(bytes) = files::read_if_there(&dir.join(FILE)).map_err(|error| error.to_string())? else {
        return Ok(BTreeMap::new());
    };
    let body = files::without_checksum(&bytes).ok_or("checksum mismatch")?;
    let canaries = codec::decode::<BTreeMap<CertId, Hours>, FILE_BYTES_MAX>("canaries file", FORMAT, body);
    let canaries = canaries.map_err(|error| error.to_string())?;
    // The authority would refuse every report with such counts.
    let is_possible = |(probes, signed): &(u8, u8)| signed <= probes && *probes <= PROBES_PER_HOUR_MAX;
    let fits = |hours: &Hours| hours.len() <= HOURS_KEPT as usize && hours.values().all(is_possible);
    if canaries.len() > COUNTED_MAX || !canaries.values().all(fits) {
        return Err("a count is above its limit".to_owned());
    }
    Ok(canaries)
}

#[cfg(test)]
mod tests {
    use cinnabar_authority_api::proto::ReportRequest;
    use cinnabar_authority_api::report::Report;

    use super::*;

    const START_MS: u64 = 500_000 * HOUR_MS;

    fn id(n: usize) -> CertId {
        format!("{n:032x}").parse().unwrap()
    }

    fn sums(history: &History, now_ms: u64) -> Vec<(u32, u32)> {
        history.windows(now_ms)[0].windows.iter().map(|count| (count.probes, count.signed)).collect()
    }

    #[test]
    fn a_probe_counts_for_31_days_and_a_wrong_clock_erases_nothing() {
        let history = History::default();
        history.count(&id(1), false, START_MS);
        history.count(&id(1), true, START_MS + HOUR_MS);
        history.count(&id(1), true, START_MS + 100_000 * HOUR_MS);
        let after = |hours: u64| sums(&history, START_MS + hours * HOUR_MS);
        assert_eq!(after(1), [(2, 1), (2, 1), (2, 1)]);
        assert_eq!(after(2), [(1, 1), (2, 1), (2, 1)]);
        assert_eq!(after(24), [(0, 0), (1, 1), (2, 1)]);
        assert_eq!(after(743), [(0, 0), (0, 0), (2, 1)]);
        assert_eq!(after(744), [(0, 0), (0, 0), (1, 1)]);
    }

    #[test]
    fn the_fullest_history_fits_its_file_and_a_report() {
        let directory = tempfile::tempdir().unwrap();
        let history = History::load(Some(directory.path().to_owned()));
        history.count(&id(99), true, START_MS - HOUR_MS);
        let now_ms = START_MS + 749 * HOUR_MS;
        for at_ms in (0..750).map(|hour| START_MS + hour * HOUR_MS).chain([now_ms; 300]) {
            (0..COUNTED_MAX).for_each(|n| history.count(&id(n), true, at_ms));
        }
        history.save().unwrap();
        assert_eq!(std::fs::read(directory.path().join(FILE)).unwrap().len(), FILE_BYTES_MAX + 4);
        let loaded = History::load(Some(directory.path().to_owned()));
        assert_eq!(sums(&loaded, now_ms), [(121, 121), (143, 143), (863, 863)]);
        let report = Report::try_from(ReportRequest { canaries: loaded.windows(now_ms), ..Default::default() });
        assert!(report.unwrap().canaries.keys().cloned().eq((0..COUNTED_MAX).map(id)));
    }

    #[test]
    fn the_file_has_the_documented_bytes_and_others_are_not_used() {
        let directory = tempfile::tempdir().unwrap();
        let load = |bytes: &[u8]| {
            std::fs::write(directory.path().join(FILE), bytes).unwrap();
            History::load(Some(directory.path().to_owned()))
        };
        let [one, digits] = [1_u64, 32].map(u64::to_le_bytes);
        let body = |format: u8, counts: &[u8]| {
            [&[format][..], &one, &digits, id(7).as_str().as_bytes(), &one, &500_000_u32.to_le_bytes(), counts].concat()
        };
        assert_eq!(sums(&load(&files::with_checksum(&body(1, &[60, 59]))), START_MS), [(60, 59); 3]);
        for wrong in [body(2, &[60, 59]), body(1, &[60, 61]), body(1, &[121, 0]), body(1, &[60, 59, 0])] {
            assert_eq!(load(&files::with_checksum(&wrong)).windows(START_MS), []);
        }
        assert_eq!(load(&body(1, &[60, 59, 0, 0, 0, 0])).windows(START_MS), []);
    }
}
