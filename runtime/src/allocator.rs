//! The allocator of our processes: mimalloc.
//!
//! Messages are allocated on one thread and freed on another, at every hop; with the system's allocator a voter spent a
//! seventh of its time on that. This file may contain unsafe code, because the trait
//! cannot be implemented otherwise; every function passes its arguments on unchanged.
//!
//! The system's allocator manages blocks of 32 MiB and more: it maps each separately, and unmaps it when it is freed.
//! mimalloc keeps the mapping and only asks the kernel to take the pages back, and the kernel does not do that with
//! locked pages ([`crate::memory`]): memory that Argon2 used once would stay allocated until the process ends.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};

use mimalloc::MiMalloc;

/// Smallest block in bytes that has its own mapping. glibc always maps blocks of this size separately
/// (`DEFAULT_MMAP_THRESHOLD_MAX`).
const HUGE_BYTES: usize = 32 * 1024 * 1024;

/// The type for a program's `#[global_allocator]`.
#[derive(Debug, Clone, Copy, Default)]
pub struct Allocator;

/// Returns freed memory to the system now; mimalloc keeps it for a second for reuse. For work that frees large blocks
/// all the time and must stay within a bound.
pub fn give_back() {
    // SAFETY: any thread may call it at any time.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

fn is_huge(bytes: usize) -> bool {
    bytes >= HUGE_BYTES
}

// SAFETY: every call goes to one allocator with the caller's own arguments, and a block's size determines which one.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's promises, handed on.
        unsafe { if is_huge(layout.size()) { System.alloc(layout) } else { MiMalloc.alloc(layout) } }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller's promises, handed on; the same size chose the allocator.
        unsafe { if is_huge(layout.size()) { System.dealloc(block, layout) } else { MiMalloc.dealloc(block, layout) } }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's promises, handed on.
        unsafe { if is_huge(layout.size()) { System.alloc_zeroed(layout) } else { MiMalloc.alloc_zeroed(layout) } }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        match (is_huge(layout.size()), is_huge(size)) {
            // SAFETY: the caller's promises, handed on.
            (false, false) => unsafe { MiMalloc.realloc(block, layout, size) },
            // SAFETY: the caller's promises, handed on.
            (true, true) => unsafe { System.realloc(block, layout, size) },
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
