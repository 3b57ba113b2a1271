//! The bytes of an immutable file, read through the kernel's page cache without a system call (`mmap`).
//!
//! A mapped page that the disk cannot deliver ends the process with `SIGBUS`. So a reader calls [`Mapped::load`] before
//! it first uses a range, which reports that as an error.
#![allow(unsafe_code)]

use std::io;
use std::ops::{Deref, Range};

use memmap2::{Advice, Mmap};

/// A file's bytes: mapped, or in memory.
#[derive(derive_more::Debug)]
#[debug("Mapped({} bytes)", self.len())]
pub struct Mapped(Backing);

enum Backing {
    File(Mmap),
    Memory(Vec<u8>),
}

impl Mapped {
    pub(crate) fn of(file: &std::fs::File) -> io::Result<Self> {
        // SAFETY: the file is in a directory that this process has locked, and is not changed while it is mapped.
        let map = unsafe { Mmap::map(file) }?;
        // A process that locks its memory (`memory::protect`) must not keep every page that it has read.
        let _ = map.unlock();
        Ok(Self(Backing::File(map)))
    }

    /// Asks the processor to bring a range into its cache, and does not wait for that. Never reads the disk.
    #[inline]
    pub fn prefetch(&self, range: Range<usize>) {
        #[cfg(target_arch = "x86_64")]
        for offset in (range.start & !63..range.end).step_by(64) {
            use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
            // SAFETY: every x86-64 processor has the instruction, and it accepts any address.
            unsafe { _mm_prefetch::<_MM_HINT_T0>(self.as_ptr().wrapping_add(offset).cast()) };
        }
        #[cfg(not(target_arch = "x86_64"))]
        let _ = range;
    }

    /// Reads a range from the disk, as far as it is inside the file. Kernels before Linux 5.14 cannot; it is then read
    /// when it is used.
    ///
    /// # Errors
    /// If the disk cannot deliver it.
    pub fn load(&self, range: Range<usize>) -> io::Result<()> {
        let bytes = range.end.min(self.len()).saturating_sub(range.start);
        match &self.0 {
            Backing::File(map) if bytes > 0 => match map.advise_range(Advice::PopulateRead, range.start, bytes) {
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
                loaded => loaded,
            },
            _ => Ok(()),
        }
    }
}

impl From<Vec<u8>> for Mapped {
    fn from(bytes: Vec<u8>) -> Self {
        Self(Backing::Memory(bytes))
    }
}

impl Deref for Mapped {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Backing::File(map) => map,
            Backing::Memory(bytes) => bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn pages_that_the_file_has_lost_are_an_error() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[7; 1 << 18]).unwrap();
        let mapped = Mapped::of(&file).unwrap();
        file.set_len(1 << 17).unwrap();
        mapped.load(100..1 << 17).unwrap();
        assert_eq!(mapped[100], 7);
        assert!(mapped.load(1 << 17..1 << 20).is_err());
    }
}
