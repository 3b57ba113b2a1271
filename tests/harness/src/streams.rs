//! Compares the streams of watchers and downstreams with the committed writes.
//!
//! Flow: a test records every message of a stream and every reconnect. After the run, the [`Ledger`] knows the
//! committed writes (from a [`History`], or added one by one), and [`Ledger::check_watches`] checks each stream.
//! [`check_tails`] compares streams of whole log entries with each other.
//!
//! Invariants: entries come in order, each once, without gaps and complete. A stream resumes where it was asked to, and
//! never reports that no more entries come at or below an index while one is missing. A write without an answer is in
//! the ledger as soon as any watcher has seen it, and then for all watchers.

#[cfg(test)]
mod broken;

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use super::history::{Action, History, Outcome, Value};

/// One change of one key; without a value, the key was removed.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Event {
    /// The key.
    pub key: String,
    /// The new value.
    pub value: Option<Value>,
}

/// A message that a watcher received, or its own reconnect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchItem {
    /// The watcher asked for changes after this index.
    Opened { after: u64 },
    /// All changes of one entry under the prefix.
    Changes { index: u64, events: Vec<Event> },
    /// No more changes at or below this index will come.
    Progress { applied: u64 },
    /// The stream cannot continue; a watch could start after `oldest` at the earliest.
    Resync { oldest: u64 },
}

/// One watcher and everything that it received, over any number of connections.
#[derive(Debug, Clone)]
pub struct Watch {
    /// Its name in messages.
    pub name: String,
    /// The watched prefix.
    pub prefix: String,
    /// Its messages and reconnects, in order.
    pub items: Vec<WatchItem>,
}

/// The promise that a stream breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamGuarantee {
    /// Indexes only grow.
    OutOfOrder,
    /// No entry comes twice on one connection, nor one from before its start.
    Repeated,
    /// No entry is missing.
    Gap,
    /// Only written changes come.
    Phantom,
    /// An entry comes complete and as it was written.
    WrongChanges,
    /// Only changes under the prefix come.
    OutsidePrefix,
    /// Progress is not reported while an entry at or below it is still to come.
    ProgressAhead,
    /// Progress does not decrease.
    ProgressWentBack,
    /// A stream gives up only if the requested entries no longer exist, and then it ends.
    ResyncWithoutCause,
    /// The stream reached the index that the test waited for.
    Unfinished,
    /// Two streams never carry different entries at one index.
    Fork,
    /// A checkpoint covers only entries that came before it, and does not go back.
    CheckpointOutOfPlace,
}

/// A broken promise of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamFault {
    /// The promise.
    pub rule: StreamGuarantee,
    /// The stream's name.
    pub stream: String,
    /// Position of the faulty message; the number of messages if the end is at fault.
    pub item: usize,
    /// The fault, in a sentence.
    pub because: String,
}

impl fmt::Display for StreamFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} in stream {}, message {}: {}", self.rule, self.stream, self.item, self.because)
    }
}

/// An entry that a stream must or may carry.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Committed {
    events: Vec<Event>,
    /// The entry may have changed nothing, such as the removal of an absent key: then it may be missing from the
    /// stream.
    optional: bool,
}

/// The writes with which streams are compared.
#[derive(Debug, Clone, Default)]
pub struct Ledger {
    entries: BTreeMap<u64, Committed>,
    /// Writes without an answer.
    unknown: Vec<Vec<Event>>,
}

impl Ledger {
    /// An empty ledger.
    pub fn new() -> Self {
        Self::default()
    }

    /// The single-key writes of a history.
    pub fn of(history: &History) -> Self {
        let mut ledger = Self::new();
        let mut unknown_keys: Vec<u32> = Vec::new();
        for operation in &history.operations {
            let Action::Write { value, .. } = operation.action else { continue };
            let event = Event { key: history.keys[operation.key as usize].clone(), value };
            match operation.outcome {
                Outcome::Written { index } => ledger.commit(index, vec![event]),
                Outcome::Unknown => {
                    unknown_keys.push(operation.key);
                    ledger.unknown(vec![event]);
                }
                _ => {}
            }
        }
        // The record before a removal decides whether the removal changed anything; after a write with an unknown
        // outcome, that record is uncertain.
        let uncertain: Vec<&str> = unknown_keys.iter().map(|key| history.keys[*key as usize].as_str()).collect();
        let mut present: HashMap<String, bool> = HashMap::new();
        for entry in ledger.entries.values_mut() {
            let Event { key, value } = &entry.events[0];
            let stood = present.insert(key.clone(), value.is_some()).unwrap_or(false);
            entry.optional = value.is_none() && (!stood || uncertain.contains(&key.as_str()));
        }
        ledger
    }

    /// Adds a write that was answered with an index. An entry may have several events, in the order of its operations.
    pub fn commit(&mut self, index: u64, events: Vec<Event>) {
        let before = self.entries.insert(index, Committed { events, optional: false });
        assert!(before.is_none(), "two writes at {index}");
    }

    /// Adds a write whose outcome is unknown.
    pub fn unknown(&mut self, events: Vec<Event>) {
        self.unknown.push(events);
    }

    /// Checks every watch, up to and including index `until`.
    ///
    /// # Errors
    /// The first broken promise.
    ///
    /// # Panics
    /// If a watcher resumed after a later index than it had reached, which is a fault of the test.
    pub fn check_watches(mut self, watches: &[Watch], until: u64) -> Result<(), StreamFault> {
        for watch in watches {
            self.learn(watch);
        }
        watches.iter().try_for_each(|watch| Walk::new(&self, watch).check(until))
    }

    /// Adds unknown writes that a watcher saw.
    fn learn(&mut self, watch: &Watch) {
        for item in &watch.items {
            let WatchItem::Changes { index, events } = item else { continue };
            if self.entries.contains_key(index) {
                continue;
            }
            let shown = |unknown: &Vec<Event>| under(unknown, &watch.prefix) == *events && !events.is_empty();
            if let Some(position) = self.unknown.iter().position(shown) {
                let events = self.unknown.swap_remove(position);
                self.entries.insert(*index, Committed { events, optional: false });
            }
        }
    }
}

fn under(events: &[Event], prefix: &str) -> Vec<Event> {
    events.iter().filter(|event| event.key.starts_with(prefix)).cloned().collect()
}

/// The check of one watch.
struct Walk<'a> {
    ledger: &'a Ledger,
    watch: &'a Watch,
    /// All entries at or below this index were delivered or ruled out on this connection.
    position: u64,
    /// The last entry, or the start of this connection.
    last_event: u64,
    /// The last entry on this connection; 0 before the first one.
    last_sent: u64,
    last_progress: u64,
    opened: bool,
    resync: bool,
}

impl<'a> Walk<'a> {
    fn new(ledger: &'a Ledger, watch: &'a Watch) -> Self {
        Self { ledger, watch, position: 0, last_event: 0, last_sent: 0, last_progress: 0, opened: false, resync: false }
    }

    fn check(mut self, until: u64) -> Result<(), StreamFault> {
        for (at, item) in self.watch.items.iter().enumerate() {
            assert!(self.opened || matches!(item, WatchItem::Opened { .. }), "{}: not opened", self.watch.name);
            if self.resync && !matches!(item, WatchItem::Opened { .. }) {
                return Err(self.fault(
                    StreamGuarantee::ResyncWithoutCause,
                    at,
                    "the stream went on after it".to_owned(),
                ));
            }
            match item {
                WatchItem::Opened { after } => self.open(*after),
                WatchItem::Changes { index, events } => self.changes(at, *index, events)?,
                WatchItem::Progress { applied } => self.progress(at, *applied)?,
                WatchItem::Resync { oldest } => {
                    if self.position >= *oldest {
                        let because = format!("at {}, where a watch could start after {oldest}", self.position);
                        return Err(self.fault(StreamGuarantee::ResyncWithoutCause, at, because));
                    }
                    // A watch can no longer get the entries before this index.
                    (self.resync, self.position) = (true, *oldest);
                }
            }
        }
        let end = self.watch.items.len();
        if let Some(missing) = self.missing(until) {
            return Err(self.fault(StreamGuarantee::Unfinished, end, format!("{missing} did not come")));
        }
        Ok(())
    }

    fn fault(&self, rule: StreamGuarantee, item: usize, because: String) -> StreamFault {
        StreamFault { rule, stream: self.watch.name.clone(), item, because }
    }

    fn open(&mut self, after: u64) {
        let known = !self.opened || self.resync || after <= self.position;
        assert!(known, "{}: resumed after {after}, but was at {} only", self.watch.name, self.position);
        (self.opened, self.resync) = (true, false);
        (self.position, self.last_event, self.last_sent, self.last_progress) = (after, after, 0, 0);
    }

    /// The first mandatory entry above the position, at or below `until`.
    fn missing(&self, until: u64) -> Option<u64> {
        let range = self.position.saturating_add(1)..=until.max(self.position.saturating_add(1));
        let required = |committed: &Committed| {
            !committed.optional && committed.events.iter().any(|event| event.key.starts_with(&self.watch.prefix))
        };
        self.ledger
            .entries
            .range(range)
            .find(|(index, committed)| **index <= until && required(committed))
            .map(|(index, _)| *index)
    }

    fn changes(&mut self, at: usize, index: u64, events: &[Event]) -> Result<(), StreamFault> {
        if index <= self.last_event {
            let again = index == self.last_event || self.met_before(at, index);
            let rule = if again { StreamGuarantee::Repeated } else { StreamGuarantee::OutOfOrder };
            return Err(self.fault(rule, at, format!("{index} after {}", self.last_event)));
        }
        if index <= self.last_progress {
            let because = format!("{index} after progress {}", self.last_progress);
            return Err(self.fault(StreamGuarantee::ProgressAhead, at, because));
        }
        if let Some(missing) = self.missing(index - 1) {
            return Err(self.fault(StreamGuarantee::Gap, at, format!("{missing} did not come before {index}")));
        }
        if let Some(event) = events.iter().find(|event| !event.key.starts_with(&self.watch.prefix)) {
            let because = format!("{} is not under {:?}", event.key, self.watch.prefix);
            return Err(self.fault(StreamGuarantee::OutsidePrefix, at, because));
        }
        let Some(committed) = self.ledger.entries.get(&index) else {
            return Err(self.fault(StreamGuarantee::Phantom, at, format!("nobody wrote {events:?} at {index}")));
        };
        let whole = under(&committed.events, &self.watch.prefix);
        if whole != events {
            return Err(self.fault(
                StreamGuarantee::WrongChanges,
                at,
                format!("{index} is {whole:?}, came as {events:?}"),
            ));
        }
        (self.position, self.last_event, self.last_sent) = (index, index, index);
        Ok(())
    }

    /// Did an entry at or below the last one come earlier on this connection, or is it before the connection's start?
    fn met_before(&self, at: usize, index: u64) -> bool {
        for item in self.watch.items[..at].iter().rev() {
            match item {
                WatchItem::Changes { index: other, .. } if *other == index => return true,
                WatchItem::Opened { after } => return index <= *after,
                _ => {}
            }
        }
        false
    }

    fn progress(&mut self, at: usize, applied: u64) -> Result<(), StreamFault> {
        // A node that is behind may say so to a watcher that saw more at another node, but it may not contradict its
        // own earlier messages.
        let before = self.last_progress.max(self.last_sent);
        if applied < before {
            return Err(self.fault(StreamGuarantee::ProgressWentBack, at, format!("{applied} after {before}")));
        }
        if let Some(missing) = self.missing(applied) {
            return Err(self.fault(
                StreamGuarantee::ProgressAhead,
                at,
                format!("{applied}, but {missing} did not come"),
            ));
        }
        self.position = self.position.max(applied);
        self.last_progress = applied;
        Ok(())
    }
}

/// A message that a downstream of the log received, or its own reconnect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TailItem {
    /// The downstream asked for entries after this index.
    Opened { after: u64 },
    /// One entry; `content` is the fingerprint of its bytes.
    Entry { index: u64, content: Value },
    /// A signed checkpoint that covers everything up to this index.
    Checkpoint { index: u64 },
}

/// One downstream and everything that it received, over any number of connections.
#[derive(Debug, Clone)]
pub struct Tail {
    /// Its name in messages.
    pub name: String,
    /// Its messages and reconnects, in order.
    pub items: Vec<TailItem>,
}

/// Checks that all tails show the same log without gaps, up to and including index `until`.
///
/// # Errors
/// The first broken promise.
///
/// # Panics
/// If a downstream resumed after a later index than it had reached, which is a fault of the test.
pub fn check_tails(tails: &[Tail], until: u64) -> Result<(), StreamFault> {
    let mut log: HashMap<u64, (Value, &str)> = HashMap::new();
    for tail in tails {
        let (mut position, mut signed, mut opened) = (0, 0, false);
        let fault = |rule, item, because| Err(StreamFault { rule, stream: tail.name.clone(), item, because });
        for (at, item) in tail.items.iter().enumerate() {
            assert!(opened || matches!(item, TailItem::Opened { .. }), "{}: not opened", tail.name);
            match *item {
                TailItem::Opened { after } => {
                    assert!(!opened || after <= position, "{}: resumed after {after}, was at {position}", tail.name);
                    (position, signed, opened) = (after, 0, true);
                }
                TailItem::Entry { index, .. } if index > position + 1 => {
                    return fault(StreamGuarantee::Gap, at, format!("{index} after {position}"));
                }
                TailItem::Entry { index, .. } if index <= position => {
                    return fault(StreamGuarantee::Repeated, at, format!("{index} after {position}"));
                }
                TailItem::Entry { index, content } => {
                    let (other, name) = log.entry(index).or_insert((content, &tail.name));
                    if *other != content {
                        return fault(
                            StreamGuarantee::Fork,
                            at,
                            format!("{index} is {content:?}, in {name} {other:?}"),
                        );
                    }
                    position = index;
                }
                TailItem::Checkpoint { index } => {
                    if index > position || index < signed {
                        let because = format!("{index} at {position}, after {signed}");
                        return fault(StreamGuarantee::CheckpointOutOfPlace, at, because);
                    }
                    signed = index;
                }
            }
        }
        if position < until {
            return fault(StreamGuarantee::Unfinished, tail.items.len(), format!("ends at {position}, not at {until}"));
        }
    }
    Ok(())
}
