//! The ends of a log that is opened: its cluster, its last complete line, and what a crash left after it.
//!
//! A sync covers everything that was written before it. So data after a gap was never synced, whatever it is. A power
//! cut leaves zeros where a part of the file did not reach the disk, and no line contains zeros.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use cinnabar_runtime::ClusterId;
use cinnabar_runtime::file::{PRIVATE, write_synced};

use super::{AuditError, AuditHead, BEGIN, CONTINUE, End, LINE_BYTES_MAX, LINE_START, Line};

/// Number of bytes at the end that are checked: more than twice the size of the largest entry.
pub(super) const TAIL_BYTES: u64 = 4 * 1024 * 1024;

/// Longest time between lines that one power cut can have kept from the disk, in ms: each line waits for its sync.
const CUT_MS: u64 = 60_000;

/// Can a crash have left these bytes, without a line feed, after the last complete line?
pub(super) fn is_torn(rest: &[u8]) -> bool {
    rest.contains(&0) || rest.len() < LINE_BYTES_MAX
}

/// The number of the first line, and the end of the complete lines.
pub(super) fn read_ends(path: &Path, file: &File, bytes: u64, cluster: &ClusterId) -> Result<(u64, End), AuditError> {
    let failed = |source| AuditError::File { path: path.to_owned(), source };
    let damaged = |line, problem| AuditError::Damaged { path: path.to_owned(), line, problem };
    let first = read_range(file, 0..bytes.min(LINE_BYTES_MAX as u64)).map_err(failed)?;
    let Some(end) = first.iter().position(|byte| *byte == b'\n') else {
        // There is no complete line. If the bytes can be part of a single line, a crash left them, and nothing was ever
        // acknowledged. Only a possible beginning of our own log is overwritten, because the path may be a mistake.
        let ours = first.iter().all(|byte| *byte == 0) || first.iter().zip(LINE_START).all(|(a, b)| a == b);
        let begun = ours && bytes < LINE_BYTES_MAX as u64;
        let empty = End { length: 0, head: AuditHead::NONE };
        return if begun { Ok((1, empty)) } else { Err(damaged(1, "not an audit log")) };
    };
    let (begin, _) = Line::read(&first[..end]).map_err(|problem| damaged(1, problem))?;
    begin.follows(&begin.predecessor()).map_err(|problem| damaged(1, problem))?;
    if ![BEGIN, CONTINUE].contains(&begin.action.as_str()) || begin.subject != cluster.as_str() {
        let (expected, actual) = (cluster.clone(), begin.subject);
        return Err(AuditError::ForeignCluster { path: path.to_owned(), expected, actual });
    }

    let start = bytes.saturating_sub(TAIL_BYTES);
    let tail = read_range(file, start..bytes).map_err(failed)?;
    let line_end = |at: usize| tail[at..].iter().position(|byte| *byte == b'\n').map(|length| at + length);
    let (mut at, mut last, mut time_ms) = (0, Some(begin.predecessor()), begin.time_ms);
    if start > 0 {
        // The end of a line that starts before this part.
        let end = line_end(0).filter(|end| !tail[..*end].contains(&0));
        (at, last) = (end.ok_or_else(|| damaged(0, "no whole line at the end"))? + 1, None);
    }
    while let Some(end) = line_end(at) {
        let line = &tail[at..end];
        if line.contains(&0) {
            // Zeros between older lines are another kind of damage, because those lines were synced.
            let mut behind = tail[end..].split(|byte| *byte == b'\n').filter_map(|line| Line::read(line).ok());
            if behind.any(|(line, _)| line.time_ms.abs_diff(time_ms) > CUT_MS) {
                return Err(damaged(0, "zeros, followed by more than a minute of lines"));
            }
            break;
        }
        let (line, head) = Line::read(line).map_err(|problem| damaged(0, problem))?;
        if let Some(before) = last {
            line.follows(&before).map_err(|problem| damaged(line.seq, problem))?;
        }
        (at, last, time_ms) = (end + 1, Some(head), line.time_ms);
    }
    if !is_torn(&tail[at..]) {
        return Err(damaged(0, "the last line is too long"));
    }
    let last = last.ok_or_else(|| damaged(0, "no whole line at the end"))?;
    Ok((begin.seq, End { length: start + at as u64, head: last }))
}

pub(super) fn read_range(file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(range.end - range.start).expect("TAIL_BYTES at most")];
    file.read_exact_at(&mut bytes, range.start)?;
    Ok(bytes)
}

/// Moves the remains of a crash to a separate file if they contain line ends, and so perhaps complete lines after a
/// gap. Copies them first, then overwrites them with zeros; after another crash, the next start removes the zeros.
/// Returns the name of that file. `next` is the number of the next line.
pub(super) fn set_aside(path: &Path, file: &File, torn: Range<u64>, next: u64) -> io::Result<Option<String>> {
    let mut rest = read_range(file, torn.clone())?;
    let name = format!("{}.cut-{next}", path.file_name().unwrap_or_default().to_string_lossy());
    let aside = path.with_file_name(&name);
    if rest.contains(&b'\n') {
        // If the power failed while the zeros were written, the file already exists and is complete.
        if !aside.exists() {
            write_synced(&aside, &rest, PRIVATE, false)?;
        }
        rest.fill(0);
        file.write_all_at(&rest, torn.start)?;
        file.sync_data()?;
    } else if !aside.exists() {
        return Ok(None);
    }
    Ok(Some(name))
}
