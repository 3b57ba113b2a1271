//! The state hash: LtHash over the live records, in partitions that a node can verify one by one.
//!
//! A record's digest is keyed BLAKE3 of `key length u16 | key | mod index u64 | value length u32`, and then the value
//! or, for a long one, its hash. The digest is the key of AES-256 in counter mode, whose first 2,048 bytes are 1,024
//! numbers of 16 bits. The sum of those vectors, number by number modulo 2^16, does not depend on order, and changes in
//! the time of one record. Finding two sets with one sum is as hard as a short-vector problem (Bellare and Micciancio,
//! 1997; Lewi, Kim, Maykov, Weis, eprint 2019/227, which sets these sizes for 200 bits).
//! A partition's hash is BLAKE3 of its number of records and its sum. The state hash is BLAKE3 of the names and hashes
//! of all partitions that have records.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use aws_lc_rs::cipher::{AES_256, EncryptingKey, EncryptionContext, UnboundCipherKey};
use bytes::Bytes;
use cinnabar_kv_api::StateHash;
use cinnabar_kv_api::limits::SERVICE_PREFIX;
use cinnabar_runtime::threads::map_in_parallel;

use super::record::{Entry, Value};

/// Numbers in a sum.
const LANES: usize = 1024;
/// Digests that a thread adds up before it takes the next ones, and the threads.
const DIGESTS_PER_TURN: usize = 512;
const THREADS_MAX: usize = 4;
const RECORD_DOMAIN: &str = "cinnabar 2026 kv state record v2";
const SUM_DOMAIN: &str = "cinnabar 2026 kv state sum v2";
const STATE_DOMAIN: &str = "cinnabar 2026 kv state partitions v1";

/// The partition of the records outside of namespaces, and of the settings of all namespaces.
pub const CORE: &[u8] = b"";
/// The partition of clients' sessions. Every other partition has the name of its namespace.
pub const SESSIONS: &[u8] = b"\0";
/// The stored key of a session is this prefix and the client's id.
pub const SESSION_PREFIX: &[u8] = b"service/\0z";

/// Digest of one record.
pub type Digest = [u8; 32];

/// The hashes of a state's partitions, by name.
pub type Partitions = BTreeMap<Bytes, StateHash>;

/// The name of the partition that a stored key is in.
pub fn partition_of(key: &[u8]) -> &[u8] {
    let named = match key.strip_prefix(SERVICE_PREFIX) {
        None | Some([0, b'r' | b's', ..]) => return CORE,
        Some([0, b'z', ..]) => return SESSIONS,
        Some([0, _, named @ ..] | named) => named,
    };
    named.split(|byte| *byte == b'/').next().unwrap_or_default()
}

/// The state hash of these partitions.
pub fn state_hash(partitions: &Partitions) -> StateHash {
    let mut hasher = blake3::Hasher::new_derive_key(STATE_DOMAIN);
    for (name, hash) in partitions {
        hasher.update(&(name.len() as u64).to_le_bytes()).update(name).update(&hash.0);
    }
    StateHash(*hasher.finalize().as_bytes())
}

/// Digests a record.
pub fn digest(key: &[u8], entry: Entry<'_>) -> Digest {
    static KEY: LazyLock<[u8; 32]> = LazyLock::new(|| blake3::derive_key(RECORD_DOMAIN, b""));
    let value = match entry.value {
        Value::Inline(value) => value,
        Value::Long { hash, .. } => hash,
    };
    let lengths = ((key.len() as u16).to_le_bytes(), (entry.length() as u32).to_le_bytes());
    let mut input = Vec::with_capacity(14 + key.len() + value.len());
    for part in [&lengths.0[..], key, &entry.mod_index.to_le_bytes(), &lengths.1, value] {
        input.extend_from_slice(part);
    }
    *blake3::keyed_hash(&KEY, &input).as_bytes()
}

fn expand(digest: &Digest) -> [[u8; 2]; LANES] {
    let mut vector = [[0; 2]; LANES];
    let key = UnboundCipherKey::new(&AES_256, digest).and_then(EncryptingKey::ctr).expect("the key has 256 bits");
    let first_block = EncryptionContext::Iv128([0; 16].into());
    key.less_safe_encrypt(vector.as_flattened_mut(), first_block).expect("counter mode takes any length");
    vector
}

/// The running sum of one partition.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("Sum({records}, {:04x}..)", self.lanes[0])]
pub struct Sum {
    records: u64,
    lanes: [u16; LANES],
}

impl Sum {
    const EMPTY: Self = Self { records: 0, lanes: [0; LANES] };

    fn add(&mut self, digest: &Digest) {
        self.records += 1;
        for (lane, number) in self.lanes.iter_mut().zip(&expand(digest)) {
            *lane = lane.wrapping_add(u16::from_le_bytes(*number));
        }
    }

    /// Encodes: `records u64 | 1,024 numbers u16`, little-endian.
    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.records.to_le_bytes()[..], self.lanes.map(u16::to_le_bytes).as_flattened()].concat()
    }

    /// Reads the bytes of [`Sum::to_bytes`]; none if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (records, lanes) = bytes.split_first_chunk()?;
        let (lanes, []) = lanes.as_chunks() else { return None };
        let lanes = <[[u8; 2]; LANES]>::try_from(lanes).ok()?.map(u16::from_le_bytes);
        Some(Self { records: u64::from_le_bytes(*records), lanes })
    }
}

/// The sums of all partitions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sums {
    /// By name; each with its hash, unless it has changed since that was computed.
    by_name: BTreeMap<Bytes, (Arc<Sum>, Option<StateHash>)>,
}

impl Sums {
    fn of(&mut self, name: &[u8]) -> &mut Sum {
        if !self.by_name.contains_key(name) {
            self.insert(Bytes::copy_from_slice(name), Sum::EMPTY);
        }
        let (sum, hash) = self.by_name.get_mut(name).expect("just inserted");
        *hash = None;
        Arc::make_mut(sum)
    }

    /// Adds a record.
    pub fn add(&mut self, key: &[u8], digest: &Digest) {
        self.of(partition_of(key)).add(digest);
    }

    /// Adds many records of one partition, on several processors.
    pub fn add_all(&mut self, name: &[u8], digests: &[Digest]) {
        let of_part = |digests: &&[Digest]| {
            let mut sum = Sum::EMPTY;
            digests.iter().for_each(|digest| sum.add(digest));
            sum
        };
        for part in map_in_parallel(&Vec::from_iter(digests.chunks(DIGESTS_PER_TURN)), THREADS_MAX, of_part) {
            let sum = self.of(name);
            sum.records += part.records;
            sum.lanes.iter_mut().zip(part.lanes).for_each(|(lane, number)| *lane = lane.wrapping_add(number));
        }
    }

    /// Removes a record.
    pub fn remove(&mut self, key: &[u8], digest: &Digest) {
        let sum = self.of(partition_of(key));
        sum.records = sum.records.wrapping_sub(1);
        for (lane, number) in sum.lanes.iter_mut().zip(&expand(digest)) {
            *lane = lane.wrapping_sub(u16::from_le_bytes(*number));
        }
    }

    /// Sets the sum of a partition.
    pub fn insert(&mut self, name: Bytes, sum: Sum) {
        self.by_name.insert(name, (sum.into(), None));
    }

    /// The sum of a partition.
    pub fn get(&self, name: &[u8]) -> Option<&Arc<Sum>> {
        self.by_name.get(name).map(|(sum, _)| sum)
    }

    /// The names of all partitions.
    pub fn names(&self) -> impl Iterator<Item = &Bytes> {
        self.by_name.keys()
    }

    /// Drops the partitions that have no records, and returns the hashes of the others.
    pub fn partitions(&mut self) -> Partitions {
        self.by_name.retain(|_, (sum, _)| sum.records > 0);
        let hashed = self.by_name.iter_mut().map(|(name, (sum, hash))| {
            (name.clone(), *hash.get_or_insert_with(|| StateHash(blake3::derive_key(SUM_DOMAIN, &sum.to_bytes()))))
        });
        hashed.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::record::Storage;

    fn inline(key: &[u8], mod_index: u64, value: &[u8]) -> Digest {
        digest(key, Entry { mod_index, value: Value::Inline(value) })
    }

    #[test]
    fn the_sums_forget_order_and_removed_records() {
        let digests: Vec<Digest> = (0..50u64).map(|n| inline(&n.to_be_bytes(), n, b"value")).collect();
        let (mut forward, mut backward) = (Sums::default(), Sums::default());
        digests.iter().for_each(|digest| forward.add(b"key", digest));
        digests.iter().rev().for_each(|digest| backward.add(b"key", digest));
        for key in [&b"key"[..], b"service/a/key"] {
            backward.add(key, &[7; 32]);
            assert_ne!(state_hash(&forward.partitions()), state_hash(&backward.partitions()));
            backward.remove(key, &[7; 32]);
            assert_eq!(forward.partitions(), backward.partitions());
        }
        let sum = forward.get(CORE).unwrap();
        assert_eq!(Sum::from_bytes(&sum.to_bytes()).as_ref(), Some(&**sum));
    }

    #[test]
    fn every_part_of_a_record_is_in_its_digest() {
        let base = inline(b"ab", 7, b"c");
        for other in [inline(b"a", 7, b"bc"), inline(b"ab", 8, b"c"), inline(b"ab", 7, b"d")] {
            assert_ne!(base, other);
        }
        let long = Value::Long { length: 600, hash: &[1; 32], place: Storage::Absent };
        assert_ne!(digest(b"ab", Entry { mod_index: 7, value: long }), inline(b"ab", 7, &[1; 32]));
    }

    /// The first two blocks of `openssl enc -aes-256-ctr` with a key and a counter of zeros.
    #[test]
    fn a_digest_expands_to_the_key_stream_of_aes() {
        let start = hex::encode(&expand(&[0; 32]).as_flattened()[..32]);
        assert_eq!(start, "dc95c078a2408989ad48a21492842087530f8afbc74536b9a963b4f1c4cb738b");
    }

    #[test]
    fn a_namespace_has_its_own_partition_but_not_its_settings() {
        for key in [&b"service/shop/a/b"[..], b"service/\0nshop/", b"service/\0vshop/\0\0/"] {
            assert_eq!(partition_of(key), b"shop");
        }
        for key in [&b"cert/shop/a"[..], b"service/\0sshop/", b"service/\0r"] {
            assert_eq!(partition_of(key), CORE);
        }
        assert_eq!(partition_of(&[SESSION_PREFIX, b"/"].concat()), SESSIONS);
    }
}
