//! The allocator of our processes, with a count of the bytes that one thread holds: for measurements of memory.
//!
//! While no thread measures, the count costs one read of thread-local memory.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

use cinnabar_runtime::Allocator;

const INNER: Allocator = Allocator;

/// The `#[global_allocator]` of a program that calls [`peak_bytes`].
#[derive(Debug, Clone, Copy)]
pub struct CountingAllocator;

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

// SAFETY: every call goes to `Allocator` with the caller's own arguments; counting neither allocates nor panics.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(signed(layout.size()));
        // SAFETY: the caller's promises, handed on.
        unsafe { INNER.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(-signed(layout.size()));
        // SAFETY: the caller's promises, handed on.
        unsafe { INNER.dealloc(block, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(signed(layout.size()));
        // SAFETY: the caller's promises, handed on.
        unsafe { INNER.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(signed(size) - signed(layout.size()));
        // SAFETY: the caller's promises, handed on.
        unsafe { INNER.realloc(block, layout, size) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: CountingAllocator = CountingAllocator;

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
}
