//! Acknowledged writes, and the comparison with the store after a cut.
//!
//! Invariant: each key has one writer, which stops writing the key after a write without an answer. So a key has the
//! last acknowledged value, or that of this one write. A write of several keys is there completely or not at all.

use std::collections::BTreeMap;

/// Content of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Slot {
    /// No record.
    Absent,
    /// A value with this hash, written by this log entry (0 until the answer gives the index).
    Value { hash: [u8; 32], index: u64 },
}

impl Slot {
    /// The content for a value that was read or will be written.
    pub fn of(value: &[u8], index: u64) -> Self {
        Self::Value { hash: *blake3::hash(value).as_bytes(), index }
    }

    /// Index of the entry that wrote it, 0 for none.
    pub fn index(&self) -> u64 {
        match self {
            Self::Absent => 0,
            Self::Value { index, .. } => *index,
        }
    }

    /// The same content with the index of the entry that wrote it.
    pub fn at(self, written: u64) -> Self {
        match self {
            Self::Absent => Self::Absent,
            Self::Value { hash, .. } => Self::Value { hash, index: written },
        }
    }
}

impl std::fmt::Display for Slot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Absent => f.write_str("nothing"),
            Self::Value { hash, index } => {
                write!(f, "{:02x}{:02x}{:02x}{:02x} of {index}", hash[0], hash[1], hash[2], hash[3])
            }
        }
    }
}

/// A write without an answer.
#[derive(Debug, Clone, Copy)]
pub struct Attempt {
    /// Content after the write.
    pub slot: Slot,
    /// Number of the write.
    pub write: u64,
    /// Number of keys of that write.
    pub keys: usize,
}

/// One key.
#[derive(Debug, Clone)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// Last acknowledged content, written by the entry `acked_at`.
    pub acked: Slot,
    /// Index of the last acknowledged write, deletions too.
    pub acked_at: u64,
    /// Content that was acknowledged at the time of the cut.
    pub before: Slot,
    /// A later write without an answer.
    pub attempt: Option<Attempt>,
    /// Written since the last [`Ledger::settle`].
    pub touched: bool,
}

/// The keys of one writer.
pub type Share = Vec<Entry>;

/// All keys, by writer.
pub struct Ledger {
    /// The keys of each writer.
    pub shares: Vec<Share>,
}

/// Keys of one writer that are read one by one after a cut. Scans compare all.
const READS_MAX: usize = 128;

/// Prefix of every key; operators may write here.
pub const PREFIX: &str = "operator/powercut/";

impl Ledger {
    /// An empty ledger for writers with this many keys each.
    pub fn new(keys: &[usize]) -> Self {
        let entry = |writer, n| Entry {
            key: format!("{PREFIX}{writer}/{n:04}"),
            acked: Slot::Absent,
            acked_at: 0,
            before: Slot::Absent,
            attempt: None,
            touched: false,
        };
        let share = |(writer, keys): (usize, &usize)| (0..*keys).map(|n| entry(writer, n)).collect();
        Self { shares: keys.iter().enumerate().map(share).collect() }
    }

    fn entries_mut(&mut self) -> impl Iterator<Item = &mut Entry> {
        self.shares.iter_mut().flatten()
    }

    /// Keys written since the last settlement: at most [`READS_MAX`] of each writer.
    pub fn touched(&self) -> Vec<String> {
        let touched = self.shares.iter().flat_map(|share| share.iter().filter(|entry| entry.touched).take(READS_MAX));
        touched.map(|entry| entry.key.clone()).collect()
    }

    /// Compares linearizable reads of touched keys with acknowledged writes. Returns the reads that were too old, one
    /// line each, and the number of reads after which a write without an answer took effect. The latter break no
    /// promise, because the client of such a write no longer exists.
    pub fn evaluate(&self, reads: &BTreeMap<String, Slot>) -> (Vec<String>, u64) {
        let (mut stale, mut late) = (Vec::new(), 0);
        for entry in self.shares.iter().flatten() {
            let Some(read) = reads.get(&entry.key).filter(|read| **read != entry.acked) else { continue };
            if *read == entry.before {
                late += 1;
                continue;
            }
            let (acked, at) = (entry.acked, entry.acked_at);
            stale.push(format!("{}: acknowledged {acked} at {at}, a linearizable read gave {read}", entry.key));
        }
        (stale, late)
    }

    /// Compares a node's records for every touched key; returns the losses, one line each.
    pub fn settle(&mut self, found: &BTreeMap<String, Slot>) -> Vec<String> {
        let mut wrong = Vec::new();
        let mut whole: BTreeMap<u64, (usize, usize)> = BTreeMap::new();
        for entry in self.entries_mut().filter(|entry| entry.touched) {
            let attempt = entry.attempt.take();
            entry.touched = false;
            let slot = found.get(&entry.key).copied().unwrap_or(Slot::Absent);
            entry.before = entry.acked;
            let came = attempt.filter(|attempt| {
                let later = slot == Slot::Absent || slot.index() > entry.acked_at;
                slot != entry.acked && later && attempt.slot.at(slot.index()) == slot
            });
            if let Some(attempt) = attempt {
                // The deletion of an absent key changes nothing.
                let traceless = attempt.slot == Slot::Absent && entry.acked == Slot::Absent;
                let seen = whole.entry(attempt.write).or_insert((0, attempt.keys));
                if traceless {
                    seen.1 -= 1;
                }
                seen.0 += usize::from(came.is_some());
            }
            if slot != entry.acked && came.is_none() {
                let (was, at) = (entry.acked, entry.acked_at);
                wrong.push(format!("{}: acknowledged {was} at {at}, found {slot}", entry.key));
            }
            (entry.acked, entry.acked_at) = (slot, entry.acked_at.max(slot.index()));
        }
        for (write, (came, keys)) in whole {
            if came != 0 && came != keys {
                wrong.push(format!("write {write}: {came} of its {keys} keys are there"));
            }
        }
        wrong
    }

    /// Compares all records under [`PREFIX`] in one node's scan.
    pub fn compare(&self, node: &str, mut found: BTreeMap<String, Slot>) -> Vec<String> {
        let mut wrong = Vec::new();
        for entry in self.shares.iter().flatten() {
            let slot = found.remove(&entry.key).unwrap_or(Slot::Absent);
            if slot != entry.acked {
                wrong.push(format!("{}: {}, but {node} has {slot}", entry.key, entry.acked));
            }
        }
        wrong.extend(found.into_keys().map(|key| format!("{key}: never written, but {node} has it")));
        wrong
    }
}
