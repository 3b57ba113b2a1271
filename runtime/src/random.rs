//! Random numbers for the cryptography, from the process's only source of random bytes; and repeatable numbers for
//! choices that are not secret.
//!
//! Invariant: no key is made without random bytes. The process's source can return an error, the cryptography's
//! generator cannot: so the source is tried once, with an error, and from then on a failure ends the process.

use crate::Rng;
use crate::env::RngError;
use rand_core::{TryCryptoRng, TryRng, UnwrapErr};

/// The process's random source with the interface that the cryptography requires.
pub struct CryptoSource<'a>(&'a dyn Rng);

/// The generator behind `rng`, tried once.
///
/// # Errors
/// [`RngError`] if it fails.
pub fn generator(rng: &dyn Rng) -> Result<UnwrapErr<CryptoSource<'_>>, RngError> {
    rng.fill(&mut [0; 8])?;
    Ok(UnwrapErr(CryptoSource(rng)))
}

impl TryRng for CryptoSource<'_> {
    type Error = RngError;

    fn try_next_u32(&mut self) -> Result<u32, RngError> {
        let mut bytes = [0; 4];
        self.0.fill(&mut bytes)?;
        Ok(u32::from_le_bytes(bytes))
    }

    fn try_next_u64(&mut self) -> Result<u64, RngError> {
        let mut bytes = [0; 8];
        self.0.fill(&mut bytes)?;
        Ok(u64::from_le_bytes(bytes))
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), RngError> {
        self.0.fill(out)
    }
}

impl TryCryptoRng for CryptoSource<'_> {}

/// Distance between two successive states of [`split_mix`].
pub const SPLIT_MIX_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// The number for a state of SplitMix64: uniform and repeatable, so never a secret. Source: Steele, Lea and Flood,
/// "Fast splittable pseudorandom number generators", 2014.
#[must_use]
pub const fn split_mix(state: u64) -> u64 {
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
