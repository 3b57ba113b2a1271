//! The allocator of our processes: mimalloc. On request it counts the bytes that one thread holds.
//!
//! Messages are allocated on one thread and freed on another, at every hop; with the system's allocator a voter spent a
//! seventh of its time on that. The count is for measurements of memory: while no thread measures, it costs one read of
//! thread-local memory. This is the second of the two files that may contain unsafe code, because the trait cannot be
//! implemented otherwise; every function passes its arguments on unchanged.
//!
//! The system's allocator manages blocks of 32 MiB and more: it maps each separately, and unmaps it when it is freed.
//! mimalloc keeps the mapping and only asks the kernel to take the pages back, and the kernel does not do that with
//! locked pages ([`crate::memory`]): memory that Argon2 used once would stay allocated until the process ends.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use mimalloc::MiMalloc;

/// Smallest block in bytes that has its own mapping. glibc always maps blocks of this size separately
/// (`DEFAULT_MMAP_THRESHOLD_MAX`).
const HUGE_BYTES: usize = 32 * 1024 * 1024;

/// The type for a program's `#[global_allocator]`.
#[derive(Debug, Clone, Copy, Default)]
pub struct Allocator;

/// Bytes that a thread holds in addition to those at the start of its measurement, and the maximum so far.
#[derive(Debug, Clone, Copy)]
struct Meter {
    held: isize,
    peak: isize,
}

thread_local! {
    static METER: Cell<Option<Meter>> = const { Cell::new(None) };
}

fn count(bytes: isize) {
    // A thread that ends still allocates after its thread-local memory was destroyed.
    let _ = METER.try_with(|meter| {
        if let Some(Meter { held, peak }) = meter.get() {
            let held = held + bytes;
            meter.set(Some(Meter { held, peak: peak.max(held) }));
        }
    });
}

fn signed(bytes: usize) -> isize {
    isize::try_from(bytes).unwrap_or(isize::MAX)
}

/// Runs `action` and returns the most bytes that this thread held at once meanwhile, in addition to those it held
/// before. 0 in a program with another allocator. A measurement inside another one ends the outer one.
pub fn peak_bytes<T>(action: impl FnOnce() -> T) -> (T, u64) {
    METER.set(Some(Meter { held: 0, peak: 0 }));
    let done = action();
    let peak = METER.take().map_or(0, |meter| meter.peak);
    (done, u64::try_from(peak).unwrap_or(0))
}

/// Returns freed memory to the system now; mimalloc keeps it for a second for reuse. For work that frees large blocks
/// all the time and must stay within a bound.
pub fn give_back() {
    // SAFETY: any thread may call it at any time.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

fn is_huge(bytes: usize) -> bool {
    bytes >= HUGE_BYTES
}

// SAFETY: every call goes to one allocator with the caller's own arguments, and a block's size determines which one;
// counting neither allocates nor panics.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(signed(layout.size()));
        // SAFETY: the caller's promises, handed on.
        unsafe { if is_huge(layout.size()) { System.alloc(layout) } else { MiMalloc.alloc(layout) } }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(-signed(layout.size()));
        // SAFETY: the caller's promises, handed on; the same size chose the allocator.
        unsafe { if is_huge(layout.size()) { System.dealloc(block, layout) } else { MiMalloc.dealloc(block, layout) } }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(signed(layout.size()));
        // SAFETY: the caller's promises, handed on.
        unsafe { if is_huge(layout.size()) { System.alloc_zeroed(layout) } else { MiMalloc.alloc_zeroed(layout) } }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        match (is_huge(layout.size()), is_huge(size)) {
            (false, false) => {
                count(signed(size) - signed(layout.size()));
                // SAFETY: the caller's promises, handed on.
                unsafe { MiMalloc.realloc(block, layout, size) }
            }
            (true, true) => {
                count(signed(size) - signed(layout.size()));
                // SAFETY: the caller's promises, handed on.
                unsafe { System.realloc(block, layout, size) }
            }
            _ => {
                // SAFETY: the caller promises that the new size is not 0 and does not overflow with this alignment.
                let wanted = unsafe { Layout::from_size_align_unchecked(size, layout.align()) };
                // SAFETY: as above. Both blocks have the bytes that are copied, and they are not the same block.
                unsafe {
                    let moved = self.alloc(wanted);
                    if !moved.is_null() {
                        std::ptr::copy_nonoverlapping(block, moved, layout.size().min(size));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: Allocator = Allocator;

    #[test]
    fn the_peak_is_the_most_memory_held_at_once() {
        let (_, peak) = peak_bytes(|| {
            drop(vec![1u8; 1000]);
            let mut grows = vec![1u8; 3000];
            grows.resize(5000, 1);
            grows
        });
        assert!((5000..8000).contains(&peak), "{peak}");
    }

    #[test]
    fn memory_of_other_threads_is_not_counted() {
        let (_, peak) = peak_bytes(|| std::thread::spawn(|| vec![1u8; 1 << 20].len()).join().unwrap());
        assert!(peak < 1 << 19, "{peak}");
    }

    fn resident_bytes() -> usize {
        let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
        pages.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * 4096
    }

    #[test]
    fn a_huge_block_goes_back_to_the_system_when_it_is_freed() {
        let block = vec![1u8; 8 * HUGE_BYTES];
        let held = resident_bytes();
        drop(block);
        let left = resident_bytes();
        assert!(left + 7 * HUGE_BYTES < held, "{held} before, {left} after");
    }

    #[test]
    fn a_block_keeps_its_bytes_while_it_grows_and_shrinks_past_the_bound() {
        let mut grows = vec![7u8; HUGE_BYTES / 2];
        grows.reserve_exact(HUGE_BYTES);
        assert!(grows.capacity() >= HUGE_BYTES && grows.iter().all(|byte| *byte == 7));
        grows.shrink_to_fit();
        assert!(grows.capacity() < HUGE_BYTES && grows.iter().all(|byte| *byte == 7));
    }
}
