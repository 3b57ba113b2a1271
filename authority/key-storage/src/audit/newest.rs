//! The newest lines of an open log, for the console.
//!
//! Invariant: the work does not depend on the size of the log. Every returned line is on the chain that ends with the
//! head in memory, so a change to the file is found.

use std::os::unix::fs::FileExt;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value};

use super::{Audit, AuditError, Line};
use crate::limits::{AUDIT_LINES_MAX, AUDIT_READ_BYTES_MAX};

/// A line of the audit log.
#[derive(Debug, Serialize, JsonSchema)]
pub struct AuditLine {
    /// Its number, from 1.
    pub seq: u64,
    /// Time in milliseconds since 1970.
    pub time_ms: u64,
    /// The actor.
    pub actor: String,
    /// The action.
    pub action: String,
    /// The object of the action.
    pub subject: String,
    /// Further information, as texts. A long entry has several lines, which `part` numbers.
    pub details: Map<String, Value>,
}

impl Audit {
    /// The newest lines on disk, the newest first: [`AUDIT_LINES_MAX`] at most, and fewer if they are long.
    ///
    /// # Errors
    /// [`AuditError::File`], [`AuditError::Damaged`].
    pub fn newest(&self) -> Result<Vec<AuditLine>, AuditError> {
        let (file, end) = {
            let inner = self.inner.lock();
            (inner.file.clone(), inner.synced)
        };
        let start = end.length.saturating_sub(AUDIT_READ_BYTES_MAX);
        let mut bytes = vec![0; usize::try_from(end.length - start).expect("256 KiB at most")];
        file.read_exact_at(&mut bytes, start).map_err(|source| AuditError::File { path: self.path.clone(), source })?;
        let mut lines: Vec<&[u8]> = bytes.split(|byte| *byte == b'\n').skip(usize::from(start > 0)).collect();
        // Nothing follows the last line end.
        lines.pop();
        let (mut newest, mut expected) = (Vec::new(), hex::encode(end.head.hash));
        for (line, number) in lines.iter().rev().take(AUDIT_LINES_MAX).zip((1..=end.head.seq).rev()) {
            let damaged = |problem| AuditError::Damaged { path: self.path.clone(), line: number, problem };
            let (Line { seq, time_ms, actor, action, subject, details, previous, .. }, head) =
                Line::read(line).map_err(damaged)?;
            if hex::encode(head.hash) != std::mem::replace(&mut expected, previous) {
                return Err(damaged("it is not the line that was written"));
            }
            newest.push(AuditLine { seq, time_ms, actor, action, subject, details });
        }
        Ok(newest)
    }
}
