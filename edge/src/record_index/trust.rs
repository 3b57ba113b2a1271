//! Trust in this machine's copy of the store, and what the machine may do with it.
//!
//! Two ages count: that of the newest checkpoint that a voter signed (is this machine cut off from the store?) and that
//! of the newest head that the authority signed (is the authority unavailable?). Invariant: the table in docs/edge.md.
//! Local signatures continue whatever the ages are; signatures for others end after [`Staleness`].

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::{Head, Mode};
use cinnabar_kv_api::ChainHead;

use super::kept::{Kept, KeptHead};
use super::standing::{Refused, key_hash};
use super::{Inner, RecordIndex, Unusable};
use crate::limits::{FRESH_MS, REFUSED_MAX};

/// No record is used.
pub(super) const SHUT: u8 = 0;
/// Records are used.
pub(super) const OPEN: u8 = 1;
/// The authority signed another history.
pub(super) const FORKED: u8 = 2;
/// More records were refused than this machine can store.
pub(super) const OVERRUN: u8 = 3;
/// This machine is revoked.
pub(super) const REVOKED: u8 = 4;

/// Maximum age of the data with which a machine still signs for others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Staleness {
    /// Oldest head, in milliseconds.
    pub head_max_ms: u64,
    /// Oldest checkpoint, in milliseconds.
    pub remote_stale_max_ms: u64,
}

/// State of this machine's copy of the store: its age, and whether its records may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trust {
    /// Age of the newest head, in milliseconds; the maximum value if there is none. It is calculated from the time in
    /// the head and from the time since its arrival, and the longer one counts: the authority's clock may be ahead.
    pub head_age_ms: u64,
    /// Age of the newest checkpoint, in milliseconds; the maximum value if there is none.
    pub checkpoint_age_ms: u64,
    /// Is there a copy that may be read?
    pub serving: bool,
    /// Has a head covered the copy?
    pub covered: bool,
    /// Did a head contradict it?
    pub forked: bool,
    /// Were more records refused than this machine can store?
    pub overrun: bool,
    /// Is this machine revoked?
    pub revoked: bool,
    /// Is the system a demonstration, by its signed record?
    pub demo: bool,
}

impl Trust {
    /// Is this copy of the store trusted?
    pub fn is_trusted(&self) -> bool {
        self.serving && self.covered && !self.forked
    }

    /// May this machine sign for its own services?
    pub fn may_sign_local(&self) -> bool {
        self.is_trusted() && !self.revoked
    }

    /// May it sign for its peers?
    pub fn may_sign_for_others(&self, limits: &Staleness) -> bool {
        let recent = self.head_age_ms <= limits.head_max_ms && self.checkpoint_age_ms <= limits.remote_stale_max_ms;
        self.may_sign_local() && recent
    }

    /// `ready`, `stale`, `starting`, `refusing` or `revoked`.
    pub fn word(&self) -> &'static str {
        match self {
            _ if self.revoked => "revoked",
            _ if self.forked || self.overrun => "refusing",
            _ if !self.may_sign_local() => "starting",
            _ if self.checkpoint_age_ms > FRESH_MS => "stale",
            _ => "ready",
        }
    }

    /// Problems for an operator to check.
    pub fn alarms(&self, limits: &Staleness) -> Vec<String> {
        let mut alarms = Vec::new();
        let mut say = |wrong: bool, what: &str| {
            if wrong {
                alarms.push(what.to_owned());
            }
        };
        say(self.revoked, "this machine is revoked: it signs nothing, and no other machine signs for it");
        say(!self.serving, "no readable copy of the store");
        say(self.forked, "the authority signed another history than this copy of the store has: nothing is used");
        say(self.overrun, "too many refused records to track: somebody is rewriting the store; nothing is used");
        say(
            self.serving && !self.covered && !self.forked && !self.overrun,
            "no signed head covers the copy yet: nothing is used",
        );
        // A revoked machine gets no new entries, so its ages say nothing about the others.
        say(!self.revoked && self.head_age_ms > FRESH_MS, "the authority may be down: its newest head is old");
        say(!self.revoked && self.checkpoint_age_ms > FRESH_MS, "this machine is cut off from the store");
        let ended = self.may_sign_local() && !self.may_sign_for_others(limits);
        say(ended, "cut off for too long: nothing is signed for others");
        alarms
    }
}

impl RecordIndex {
    /// The current state of the copy.
    pub fn trust(&self) -> Trust {
        let now = self.shared.clock.unix_ms();
        let inner = self.shared.inner.load();
        let since = self.shared.clock.now().saturating_duration_since(inner.head_came);
        let since = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        let gate = self.shared.gate.load(Ordering::Acquire);
        Trust {
            head_age_ms: inner.kept.head.map_or(u64::MAX, |head| now.saturating_sub(head.time_ms).max(since)),
            checkpoint_age_ms: self.shared.local.behind_ms(now),
            serving: self.shared.local.check_serving().is_ok(),
            covered: matches!(gate, OPEN | REVOKED),
            forked: gate == FORKED,
            overrun: gate == OVERRUN,
            revoked: gate == REVOKED,
            demo: inner.world.mode() == Some(Mode::Demo),
        }
    }

    /// Acts on the authority's answer that this machine is revoked, as on the record: the store may have refused the
    /// machine before the record arrived. Blocks.
    pub fn learn_revoked(&self) {
        let _place = self.shared.place.lock();
        if self.is_revoked(&self.shared.me) {
            return;
        }
        self.change(|inner| {
            inner.world.revoke(self.shared.me.clone());
            inner.epoch += 1;
        });
        self.shared.changed.send_modify(|count| *count += 1);
        self.evaluate_and_save();
        if let Err(error) = self.shared.file.save_revoked() {
            tracing::error!(%error, "cannot save that this machine is revoked: a restart would forget it");
        }
    }

    /// Is the store's record of this machine refused? Without this record the machine requests no keys, so it must
    /// report this to the authority.
    pub fn refuses_own_record(&self) -> bool {
        let key = RecordKey::Machine(self.shared.me.clone());
        self.shared.inner.load().standings.refused(&key_hash(&key.to_bytes())).is_some()
    }

    /// Compares the newest head with the chain, allows or forbids the use of records, and saves new data. Called under
    /// the lock of `place`, so never twice at the same time. No reader waits for the disk or the log.
    pub(super) fn evaluate_and_save(&self) {
        let head = self.shared.inner.load().head_to_check;
        if let Some((head, found)) = head.and_then(|head| Some((head, self.chain_at(head.index)?))) {
            self.change(|inner| inner.hold_against(&head, found.0 == head.chain_head));
        }
        let next = {
            let inner = self.shared.inner.load();
            let refused = inner.standings.to_keep();
            self.evaluate(&inner, refused.len());
            self.grown(&inner, refused)
        };
        let Some(next) = next else { return };
        match self.shared.file.save(&next) {
            Ok(()) => self.change(|inner| inner.on_disk = Arc::new(next)),
            Err(error) => tracing::error!(%error, "cannot save what was seen: a restart would forget it"),
        }
    }

    /// The chain head at an index, for the copy that was read. None while the log belongs to another copy: a restored
    /// store replaces copy and log one after the other.
    fn chain_at(&self, index: u64) -> Option<ChainHead> {
        let copy = self.shared.inner.load().copy.clone();
        let leads_to_copy = || {
            let applied = copy.point().applied;
            index <= applied.index && (self.shared.chain)(applied.index) == Some(applied.head)
        };
        leads_to_copy().then(|| (self.shared.chain)(index)).flatten().filter(|_| leads_to_copy())
    }

    fn evaluate(&self, inner: &Inner, refused: usize) {
        let applied = inner.copy.applied_index();
        let reached = inner.kept.head.is_some_and(|head| head.index <= applied);
        let forward = inner.world.active_generation() >= inner.kept.generation;
        let gate = match () {
            () if inner.forked => FORKED,
            () if refused > REFUSED_MAX => OVERRUN,
            () if !(inner.kept.covered && reached && forward) => SHUT,
            () if inner.world.revoked.contains(&self.shared.me) => REVOKED,
            () => OPEN,
        };
        let before = self.shared.gate.swap(gate, Ordering::AcqRel);
        if before == gate {
            return;
        }
        self.everything_changed();
        match gate {
            OPEN => tracing::info!(applied, "records may be used"),
            REVOKED => tracing::error!(machine = %self.shared.me, "this machine is revoked: it signs nothing any more"),
            OVERRUN => tracing::error!(refused, "too many refused records to track: nothing is used"),
            _ => tracing::warn!(applied, "records may not be used"),
        }
    }

    /// The data to save, if it differs from the data on disk. Data that only forbids records is saved at once; data
    /// that allows them is saved when the copy itself is on disk.
    fn grown(&self, inner: &Inner, mut refused: Vec<Refused>) -> Option<Kept> {
        refused.truncate(REFUSED_MAX);
        let Kept { head, covered, generation, history, .. } = *inner.on_disk;
        let mut next = Kept { head, covered, generation, refused, history };
        next.covered &= inner.kept.covered;
        if inner.copy.durable_index() >= inner.kept_at {
            next.head = inner.kept.head;
            next.covered = inner.kept.covered;
            next.generation = inner.kept.generation;
            next.history = inner.kept.history;
        }
        (next != *inner.on_disk).then_some(next)
    }
}

impl Inner {
    /// Stores the result of the comparison of a head with the chain. If the log begins after this head, or has not
    /// reached it, the next head is compared.
    fn hold_against(&mut self, head: &KeptHead, agrees: bool) {
        if self.head_to_check == Some(*head) {
            self.head_to_check = None;
        }
        if agrees {
            self.kept.covered |= !self.forked;
        } else {
            tracing::error!(index = head.index, "the authority signed another history: nothing is used");
            self.forked = true;
            self.kept.covered = false;
        }
    }

    /// Stores a verified head, unless it is below the highest one.
    pub(super) fn take_head(&mut self, head: &Head, applied: u64) -> Result<(), Unusable> {
        if self.kept.history.is_some_and(|history| head.time_ms < history.time_ms) {
            // This head came with the backup, and describes the store before the restore.
            return Ok(());
        }
        let fresh = KeptHead { index: head.index, time_ms: head.time_ms, chain_head: head.chain_head };
        if let Some(old) = self.kept.head {
            if fresh.index < old.index || fresh.time_ms < old.time_ms {
                return Err(Unusable::Lower("a higher head was seen"));
            }
            if fresh == old {
                return Ok(());
            }
        }
        self.kept.head = Some(fresh);
        self.head_to_check = Some(fresh);
        self.kept_at = applied;
        Ok(())
    }
}
