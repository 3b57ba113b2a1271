//! The allocator of our processes: mimalloc.
//!
//! Messages are allocated on one thread and freed on another, at every hop; with the system's allocator a voter spent a
//! seventh of its time on that. This file may contain unsafe code, because the trait cannot be implemented otherwise.
//!
//! A huge block has its own mapping, which ends when it is freed. mimalloc keeps a mapping and only asks the kernel to
//! take the pages back, and the kernel does not do that with locked pages ([`crate::memory`]): memory that Argon2 or a
//! growing table used once would stay allocated until the process ends.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::ptr::null_mut;

use mimalloc::MiMalloc;
use rustix::mm::{MapFlags, MremapFlags, ProtFlags, mmap_anonymous, mremap, munmap};

/// Smallest block in bytes that has its own mapping, unless the program chooses another size.
const HUGE_BYTES: usize = 32 * 1024 * 1024;
/// Every mapping is aligned to this.
const PAGE_BYTES_MIN: usize = 4096;

/// The type for a program's `#[global_allocator]`. Blocks of `MAPPED_BYTES` and more have their own mapping; a smaller
/// size saves memory, and costs system calls and page faults.
#[derive(Debug, Clone, Copy, Default)]
pub struct Allocator<const MAPPED_BYTES: usize = HUGE_BYTES>;

/// Returns freed memory to the system now; mimalloc keeps it for a second for reuse. For work that frees large blocks
/// all the time and must stay within a bound.
pub fn give_back() {
    // SAFETY: any thread may call it at any time.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

impl<const MAPPED_BYTES: usize> Allocator<MAPPED_BYTES> {
    fn is_mapped(bytes: usize, align: usize) -> bool {
        bytes >= MAPPED_BYTES && align <= PAGE_BYTES_MIN
    }
}

/// New pages, which are zero; null if there are none.
fn map(bytes: usize) -> *mut u8 {
    // SAFETY: the kernel chooses the address, so no memory is replaced.
    let block = unsafe { mmap_anonymous(null_mut(), bytes, ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE) };
    block.unwrap_or(null_mut()).cast()
}

// SAFETY: a block's layout determines whether it is a whole mapping or mimalloc's, which gets the caller's arguments.
unsafe impl<const MAPPED_BYTES: usize> GlobalAlloc for Allocator<MAPPED_BYTES> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if Self::is_mapped(layout.size(), layout.align()) {
            return map(layout.size());
        }
        // SAFETY: the caller's promises, handed on.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if Self::is_mapped(layout.size(), layout.align()) {
            // SAFETY: the block is a mapping of this size, and no longer used. After a failure it only stays mapped.
            let _ = unsafe { munmap(block.cast(), layout.size()) };
        } else {
            // SAFETY: the caller's promises, handed on.
            unsafe { MiMalloc.dealloc(block, layout) }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if Self::is_mapped(layout.size(), layout.align()) {
            return map(layout.size());
        }
        // SAFETY: the caller's promises, handed on.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        match (Self::is_mapped(layout.size(), layout.align()), Self::is_mapped(size, layout.align())) {
            // SAFETY: the caller's promises, handed on.
            (false, false) => unsafe { MiMalloc.realloc(block, layout, size) },
            // SAFETY: the block is a mapping of this size. After a failure it is unchanged.
            (true, true) => unsafe {
                mremap(block.cast(), layout.size(), size, MremapFlags::MAYMOVE).unwrap_or(null_mut()).cast()
            },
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
        grows.reserve_exact(3 * HUGE_BYTES);
        grows.shrink_to_fit();
        assert!(grows.capacity() < HUGE_BYTES && grows.iter().all(|byte| *byte == 7));
    }
}
