//! Seeds aws-lc, which creates the keys and signatures of TLS and of certificates.
//!
//! aws-lc takes its entropy from the processor and from system calls that `mad-turmoil` cannot replace. Unseeded, its
//! ECDSA signatures differ in length from run to run, and so does everything after them. This file uses the library's
//! hook for tests (`crypto/fipsmodule/rand/entropy/internal.h`). Only the simulator contains it.
#![allow(unsafe_code, reason = "aws-lc has no safe interface for this")]

use std::ffi::{c_int, c_void};

use rand::Rng;

/// Bytes of one seed of aws-lc's generator.
const SEED_BYTES: usize = 48;
/// aws-lc's result for success.
const SUCCESS: c_int = 1;

/// The layout of aws-lc's `entropy_source_methods`.
#[repr(C)]
struct Source {
    initialize: extern "C" fn(*mut c_void) -> c_int,
    zeroize_thread: extern "C" fn(*mut c_void),
    free_thread: extern "C" fn(*mut c_void),
    get_seed: extern "C" fn(*const c_void, *mut [u8; SEED_BYTES]) -> c_int,
    /// Two optional further sources.
    unused: [Option<extern "C" fn()>; 2],
    id: c_int,
}

unsafe extern "C" {
    // The name contains the version of aws-lc-sys. After an upgrade the simulator does not link: compare `Source` with
    // the new header, then change the name.
    #[link_name = "aws_lc_0_48_0_override_entropy_source_method_FOR_TESTING"]
    fn override_entropy_source(source: &'static Source);
}

/// Makes aws-lc take its entropy from the history's generator. Call it before any other use of aws-lc.
pub fn seed_aws_lc() {
    static SEEDED: Source =
        Source { initialize, zeroize_thread: ignore, free_thread: ignore, get_seed, unused: [None; 2], id: 0 };
    // SAFETY: `SEEDED` has the layout that this version expects, and lives as long as the process.
    unsafe { override_entropy_source(&SEEDED) }
}

extern "C" fn initialize(_source: *mut c_void) -> c_int {
    SUCCESS
}

extern "C" fn ignore(_source: *mut c_void) {}

extern "C" fn get_seed(_source: *const c_void, out: *mut [u8; SEED_BYTES]) -> c_int {
    let mut seed = [0; SEED_BYTES];
    mad_turmoil::rand::get_rng().fill_bytes(&mut seed);
    // SAFETY: aws-lc passes a buffer of `SEED_BYTES` bytes.
    unsafe { out.write(seed) };
    SUCCESS
}
