//! Fuzzes the plain protocol; what it does with the bytes is in `bodies.rs`, which a test shares.
#![no_main]

#[path = "../bodies.rs"]
mod bodies;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    bodies::plain(data);
});
