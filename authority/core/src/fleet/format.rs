//! The format of records: the newest one that every machine can read.
//!
//! Flow: machines report the newest format that they can read, each to one process of the authority. While this build
//! knows a newer format than it writes, [`run`] checks every 10 s whether all machines that are not revoked can read
//! it, and then raises the format. The store remembers it: if one of its records has a format, every process writes
//! that format from its start on.
//! Invariant: no machine receives a record that its build cannot read. A machine that has not reported can read only
//! the first format.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;

use crate::fleet::reports::Reports;
use crate::metrics;
use crate::records::record_index::RecordIndex;

/// Interval between two checks: the same as between two reports of a machine.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Checks until records are written in `newest`, the newest format that this build knows.
pub async fn run(record_index: Arc<RwLock<RecordIndex>>, reports: Arc<Reports>, newest: u8) {
    while look(&record_index, &reports, newest) < newest {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Raises the format to the newest one that all machines can read; returns the present format.
pub fn look(record_index: &RwLock<RecordIndex>, reports: &Reports, newest: u8) -> u8 {
    let before = record_index.read().format();
    if before >= newest {
        metrics::format(before, 0);
        return before;
    }
    let mut record_index = record_index.write();
    let behind: Vec<u8> =
        record_index.trusted().map(|(id, _)| reports.record_format(id)).filter(|format| *format < newest).collect();
    record_index.raise_format(behind.iter().copied().min().unwrap_or(newest));
    let now = record_index.format();
    if now > before {
        tracing::info!(format = now, "records are written in a newer format: every machine reads it");
    }
    metrics::format(now, behind.len());
    now
}
