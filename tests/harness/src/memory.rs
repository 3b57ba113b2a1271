//! A search through another process's memory for secrets that must not be there.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

const PAGE: u64 = 4096;
/// Size of an entry of `/proc/PID/pagemap`, in bytes; its highest bit means that the page is in memory, the next that
/// it is swapped out.
const ENTRY: usize = 8;
/// Maximum number of pages that are read at once.
const RUN_PAGES_MAX: usize = 4096;

/// For each element of `wanted`: does a process's memory contain it? Needs root, because our processes protect their
/// memory.
pub fn search(pid: u32, wanted: &[&[u8]]) -> Vec<bool> {
    let open = |name: &str| File::open(format!("/proc/{pid}/{name}")).unwrap();
    let (memory, pages) = (open("mem"), open("pagemap"));
    let mut found = vec![false; wanted.len()];
    for line in fs::read_to_string(format!("/proc/{pid}/maps")).unwrap().lines() {
        let (range, flags) = line.split_once(' ').unwrap();
        if !flags.starts_with("rw") {
            continue;
        }
        let (start, end) = range.split_once('-').unwrap();
        let [start, end] = [start, end].map(|at| u64::from_str_radix(at, 16).unwrap() / PAGE);
        let mut entries = vec![0; usize::try_from(end - start).unwrap() * ENTRY];
        let read = pages.read_at(&mut entries, start * ENTRY as u64).unwrap_or(0);
        // Allocators reserve much more memory than they use.
        let is_there: Vec<bool> = entries[..read].chunks_exact(ENTRY).map(|entry| entry[ENTRY - 1] >> 6 != 0).collect();
        let mut page = start;
        for run in is_there.chunk_by(|one, next| one == next).flat_map(|run| run.chunks(RUN_PAGES_MAX)) {
            if run[0] {
                let mut bytes = vec![0; run.len() * usize::try_from(PAGE).unwrap()];
                // Some pages are not readable, and others are freed meanwhile.
                let read = memory.read_at(&mut bytes, page * PAGE).unwrap_or(0);
                for (found, wanted) in found.iter_mut().zip(wanted) {
                    *found = *found || holds(&bytes[..read], wanted);
                }
            }
            page += run.len() as u64;
        }
    }
    found
}

fn holds(mut bytes: &[u8], wanted: &[u8]) -> bool {
    while let Some(at) = bytes.iter().position(|byte| *byte == wanted[0]) {
        if bytes[at..].starts_with(wanted) {
            return true;
        }
        bytes = &bytes[at + 1..];
    }
    false
}
