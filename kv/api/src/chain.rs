//! The hash chain over the log, and the types of its hashes.
//!
//! `h(0)` is 32 zero bytes; `h(i) = BLAKE3(domain || h(i-1) || index || term || payload)`, numbers as 8 bytes
//! little-endian, the payload as it was received. Two logs with one head at one index are the same log.

use std::sync::LazyLock;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Separates this hash from every other use of BLAKE3.
const CHAIN_DOMAIN: &str = "cinnabar 2026 kv log chain v1";
/// Bytes of a state hash.
pub const STATE_HASH_BYTES: usize = 32;

macro_rules! hash_type {
    ($name:ident, $bytes:expr, $doc:literal) => {
        #[doc = $doc]
        #[derive(
            Clone,
            Copy,
            PartialEq,
            Eq,
            Hash,
            PartialOrd,
            Ord,
            Default,
            Serialize,
            Deserialize,
            derive_more::Debug,
            derive_more::Display,
        )]
        #[debug("{}", hex::encode(_0))]
        #[display("{}", hex::encode(_0))]
        pub struct $name(pub [u8; $bytes]);

        impl $name {
            /// The bytes, as messages carry them.
            pub fn to_bytes(&self) -> Bytes {
                Bytes::copy_from_slice(&self.0)
            }
        }

        impl TryFrom<&[u8]> for $name {
            type Error = crate::Error;

            fn try_from(bytes: &[u8]) -> Result<Self, crate::Error> {
                let array = bytes.try_into().map_err(|_| crate::Error::OutOfBounds {
                    what: stringify!($name),
                    least: $bytes,
                    most: $bytes,
                    actual: bytes.len(),
                })?;
                Ok(Self(array))
            }
        }
    };
}

hash_type!(ChainHead, 32, "Head of the hash chain at an index; 32 zero bytes at index 0.");
hash_type!(StateHash, STATE_HASH_BYTES, "Hash over all live records; see `docs/formats.md`, \"State hash\".");
hash_type!(StoreId, 16, "Names one history: random, new at init, at restore and at recovery from a lost quorum.");

/// Hashes some short parts and then `bytes`, with a copy of a hasher that has no input yet.
///
/// BLAKE3 hashes eight chunks at once only if one call passes them from a multiple of eight on. After a short first
/// call, it would hash the first 8 KiB in narrow steps.
pub fn hash_with_prefix(hasher: &blake3::Hasher, prefix: &[&[u8]], bytes: &[u8]) -> [u8; 32] {
    const WIDE_BYTES: usize = 8 * blake3::CHUNK_LEN;
    let prefix_bytes: usize = prefix.iter().map(|part| part.len()).sum();
    let (start, rest) = bytes.split_at(WIDE_BYTES.saturating_sub(prefix_bytes).min(bytes.len()));
    let mut first = Vec::with_capacity(prefix_bytes + start.len());
    prefix.iter().chain([&start]).for_each(|part| first.extend_from_slice(part));
    *hasher.clone().update(&first).update(rest).finalize().as_bytes()
}

impl ChainHead {
    /// The head before the first entry.
    pub const GENESIS: Self = Self([0; 32]);

    /// The head after one more entry.
    #[must_use]
    pub fn next(&self, index: u64, term: u64, payload: &[u8]) -> Self {
        // BLAKE3 derives a key from the domain first; that part is the same for all entries.
        static HASHER: LazyLock<blake3::Hasher> = LazyLock::new(|| blake3::Hasher::new_derive_key(CHAIN_DOMAIN));
        Self(hash_with_prefix(&HASHER, &[&self.0, &index.to_le_bytes(), &term.to_le_bytes()], payload))
    }
}

impl std::str::FromStr for StoreId {
    type Err = crate::Error;

    /// Reads 32 hexadecimal digits.
    fn from_str(text: &str) -> Result<Self, crate::Error> {
        let malformed =
            || crate::Error::Malformed { what: "store id", problem: "not 32 hexadecimal digits".to_owned() };
        hex::FromHex::from_hex(text).map(Self).map_err(|_| malformed())
    }
}
