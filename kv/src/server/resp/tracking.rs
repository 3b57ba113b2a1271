//! `CLIENT TRACKING`: the keys that a client may have in its cache, and their invalidation.
//!
//! Invariant: after a tracked key changes, the client receives an invalidation of this key or of all keys, or its
//! connection ends. The memory is bounded: a full table invalidates all keys. Source:
//! <https://redis.io/docs/latest/develop/reference/client-side-caching>.

use std::collections::HashSet;
use std::hash::BuildHasher;

use cinnabar_kv_api::limits::KEY_BYTES_MAX;

use super::failure::Failure;
use super::limits::PREFIXES_MAX;
use super::parser::Args;
use super::reply::Reply;

/// Rule for the keys that are tracked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Every key that is read.
    Default,
    /// Keys of a command that follows `CLIENT CACHING YES`.
    OptIn,
    /// Every key that is read, except by a command that follows `CLIENT CACHING NO`.
    OptOut,
    /// Every key with one of the prefixes, or every key if there is none.
    Broadcast,
}

/// The tracking state of one connection.
#[derive(Debug)]
pub struct Tracking {
    mode: Mode,
    prefixes: Vec<Vec<u8>>,
    /// Keyed hashes of the keys; a collision would only invalidate too much.
    keys: HashSet<u64>,
    /// Commands that `CLIENT CACHING` still applies to, including itself.
    caching: u8,
    /// The table was full and is cleared; the client does not know it yet.
    overflowed: bool,
}

/// Writes the invalidation of a key, or of all keys.
pub fn invalidate(key: Option<&[u8]>, reply: &mut Reply) {
    reply.push(2);
    reply.bulk(b"invalidate");
    if key.is_some() {
        reply.array(1);
    }
    reply.bulk_or_nil(key);
}

impl Tracking {
    /// Parses the options of `CLIENT TRACKING ON`.
    pub fn parse(args: Args<'_>) -> Result<Self, Failure> {
        let (mut mode, mut prefixes) = (Mode::Default, Vec::new());
        let mut options = args.rest(3);
        while let Some(option) = options.next() {
            let is = |known: &str| option.eq_ignore_ascii_case(known.as_bytes());
            let modes = [("optin", Mode::OptIn), ("optout", Mode::OptOut), ("bcast", Mode::Broadcast)];
            if let Some((_, named)) = modes.into_iter().find(|(name, _)| is(name)) {
                if mode != Mode::Default && mode != named {
                    return Err(Failure::Usage("BCAST, OPTIN and OPTOUT exclude each other"));
                }
                mode = named;
            } else if is("prefix") {
                let prefix = options.next().ok_or(Failure::Syntax)?;
                if prefix.len() > KEY_BYTES_MAX {
                    return Err(Failure::Limit("a prefix", KEY_BYTES_MAX, "bytes"));
                }
                prefixes.push(prefix.to_vec());
            } else if is("redirect") {
                return Err(Failure::Advice("REDIRECT", "use HELLO 3, or subscribe to keyspace notifications"));
            } else if !is("noloop") {
                // NOLOOP is about the client's own writes; there are none.
                return Err(Failure::Syntax);
            }
        }
        if mode != Mode::Broadcast && !prefixes.is_empty() {
            return Err(Failure::Usage("PREFIX needs BCAST"));
        }
        if prefixes.len() > PREFIXES_MAX {
            return Err(Failure::Limit("a connection", PREFIXES_MAX, "prefixes"));
        }
        Ok(Self { mode, prefixes, keys: HashSet::new(), caching: 0, overflowed: false })
    }

    /// Are the options of both the same?
    pub fn is_like(&self, other: &Self) -> bool {
        self.mode == other.mode && self.prefixes == other.prefixes
    }

    /// `CLIENT CACHING`: makes an exception for the next command or transaction.
    pub fn caching(&mut self, yes: bool) -> Result<(), Failure> {
        if self.mode != if yes { Mode::OptIn } else { Mode::OptOut } {
            return Err(Failure::Caching);
        }
        self.caching = 2;
        Ok(())
    }

    /// Notes that a key is read.
    pub fn read(&mut self, key: &[u8], keys_max: usize) {
        let tracked = match self.mode {
            Mode::Default => true,
            Mode::OptIn => self.caching > 0,
            Mode::OptOut => self.caching == 0,
            Mode::Broadcast => false,
        };
        if tracked && self.keys.insert(self.keys.hasher().hash_one(key)) && self.keys.len() > keys_max {
            self.keys.clear();
            self.overflowed = true;
        }
    }

    /// Ends a command or a transaction. Returns whether all keys must be invalidated, after its answer.
    pub fn finish(&mut self) -> bool {
        self.caching = self.caching.saturating_sub(1);
        std::mem::take(&mut self.overflowed)
    }

    /// Must the client learn that this key changed? A key that was read is invalidated even if the client may no longer
    /// read it.
    pub fn changed(&mut self, key: &[u8], may_read: impl FnOnce() -> bool) -> bool {
        if self.mode != Mode::Broadcast {
            return self.keys.remove(&self.keys.hasher().hash_one(key));
        }
        (self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| key.starts_with(prefix))) && may_read()
    }

    /// Forgets all keys, and writes their invalidation.
    pub fn flush(&mut self, reply: &mut Reply) {
        self.keys = HashSet::new();
        invalidate(None, reply);
    }
}
