//! Applies the copy's records to the record index: first every record once, then each change in order.
//!
//! Invariant: a record must be newer than the known version of its key. If changes were missed (the ring no longer
//! contains them, or a snapshot replaced the copy), everything is read again. A known record that is then missing was
//! deleted without permission. The newest accepted record is accepted again, but no other record with its version.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_authority_api::records::{Content, PolicyIdField, PolicyRef, State as SystemState};
use cinnabar_authority_api::verify::AnyContent;
use cinnabar_authority_api::{Checked, Fingerprint, Generation, Kind, RecordError, RecordKey, Verifier};
use cinnabar_kv::changes::After;
use cinnabar_kv::state::scan::ScanError;
use cinnabar_kv::state::{Changes, Record, State};
use cinnabar_kv_api::limits::SCAN_BYTES_MAX;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Shutdown, simulation};

use super::kept::KeptHistory;
use super::standing::{KeyHash, Standing, Standings, key_hash};
use super::throttles::Throttles;
use super::world::World;
use super::{Inner, RecordIndex, Unusable, history, scan};
use crate::limits::{CHANGES_AT_ONCE, VERIFIED_AT_ONCE};

/// Maximum time between two checks of what causes no notification: whether the copy is on disk, and whether it can be
/// read again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Position up to which the copy was read; `read` is false before the first reading.
#[derive(Debug, Default)]
pub(super) struct Position {
    index: u64,
    read: bool,
    /// The records after this key were read but not verified yet; none if all are verified.
    unverified_after: Option<Bytes>,
}

/// A record that a reading of the whole copy found.
enum Scanned {
    /// A record of a large kind, with the version that it claims. Its key is not kept: there may be a million.
    Claimed { hash: KeyHash, version: u64, fingerprint: Fingerprint, kind: Kind },
    /// A record that was verified or refused.
    Decided(Box<Verified>),
    /// The key and value of a throttle.
    Throttle(Box<(Bytes, Bytes)>),
}

/// A record as it arrived.
enum ReceivedRecord {
    /// Verified.
    Read(Box<Checked<Option<AnyContent>>>),
    /// Refused.
    Bad(Unusable),
    /// Deleted without a tombstone.
    Deleted,
}

impl From<Result<Checked<Option<AnyContent>>, Unusable>> for ReceivedRecord {
    fn from(read: Result<Checked<Option<AnyContent>>, Unusable>) -> Self {
        read.map_or_else(Self::Bad, |found| Self::Read(found.into()))
    }
}

/// A key with its record.
type Verified = (RecordKey, KeyHash, ReceivedRecord);

/// The generation of a record, and its state.
fn system_state((_, _, taken): &Verified) -> Option<(Generation, SystemState)> {
    let ReceivedRecord::Read(found) = taken else { return None };
    let Some(AnyContent::System(system)) = &***found else { return None };
    Some((system.generation, system.state))
}

/// Are records of this kind verified as soon as they arrive?
fn is_small(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::System
            | Kind::Schema
            | Kind::Policy
            | Kind::Machine
            | Kind::Revoked
            | Kind::Head
            | Kind::Client
            | Kind::Restriction
    )
}

/// Does the record index use records of this kind?
fn is_used(kind: Kind) -> bool {
    !matches!(
        kind,
        Kind::Signers
            | Kind::Ca
            | Kind::Zone
            | Kind::Request
            | Kind::Order
            | Kind::Undo
            | Kind::Former
            | Kind::PastIssued
            | Kind::RevokedKey
            | Kind::Enrolled
            | Kind::Token
            | Kind::Maker
            | Kind::KeyGroup
            | Kind::Minted
            | Kind::Accepted
            | Kind::Rotation
            | Kind::Narrowed
            | Kind::History
    )
}

/// The parsed key, if the record index uses its records.
fn parse(key: &[u8]) -> Option<RecordKey> {
    match RecordKey::parse(key) {
        Ok(key) => Some(key).filter(|key| is_used(key.kind())),
        Err(error) => {
            let ours =
                Kind::ALL.iter().any(|kind| kind.prefix().ends_with('/') && key.starts_with(kind.prefix().as_bytes()));
            if ours {
                tracing::error!(%error, "store key of no known record type");
                crate::metrics::rejected("unknown", "malformed").increment(1);
            }
            None
        }
    }
}

impl RecordIndex {
    /// Applies changes of the copy until the shutdown.
    pub async fn run(self, shutdown: Shutdown) {
        let mut changes = self.shared.local.changes().watch();
        loop {
            let record_index = self.clone();
            match blocking(move || record_index.catch_up()).await {
                // More records must be verified; requests are served in the meantime.
                Ok(true) if !shutdown.is_triggered() => continue,
                Ok(_) => {}
                Err(_) => tracing::error!("cannot follow the local copy; retrying"),
            }
            tokio::select! {
                () = shutdown.wait() => return,
                changed = changes.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Applies all changes of the copy, and verifies some of the records that are not verified yet. True if more of
    /// these remain. Blocks.
    pub(crate) fn catch_up(&self) -> bool {
        let mut place = self.shared.place.lock();
        if self.shared.local.check_serving().is_ok() {
            loop {
                let current = self.shared.local.state();
                if !place.read || !Arc::ptr_eq(&self.shared.inner.load().copy, &current) {
                    if !self.read_again(&mut place, &current) {
                        break;
                    }
                    continue;
                }
                match self.shared.local.changes().after(place.index, CHANGES_AT_ONCE) {
                    After::Gone { .. } => place.read = false,
                    // These may be changes of another copy that has just replaced this one.
                    After::Changes { .. } if !Arc::ptr_eq(&self.shared.local.state(), &current) => {}
                    After::Changes { changes, .. }
                        if changes.iter().any(|entry| history::records_restore(entry))
                            && self.begun(&current).is_some() =>
                    {
                        place.read = false;
                    }
                    After::Changes { changes, applied } => {
                        let has_ended = self.learn_from(&changes);
                        self.take_entries(&changes);
                        // The last entries may have changed nothing.
                        if self.shared.inner.load().followed < applied {
                            self.change(|inner| inner.followed = applied);
                        }
                        place.index = applied;
                        place.read = !has_ended;
                        if place.read && changes.len() < CHANGES_AT_ONCE {
                            break;
                        }
                    }
                }
            }
        }
        let mut has_more = false;
        if let Some(after) = &place.unverified_after {
            match self.verify_after(after) {
                Ok(next) => (has_more, place.unverified_after) = (next.is_some(), next),
                Err(error) => tracing::warn!(%error, "cannot verify the local copy; retrying"),
            }
        }
        self.evaluate_and_save();
        self.forget_before();
        has_more
    }

    /// Verifies the next records that were read but not needed so far, because later versions are compared with them.
    /// Returns the last key unless it is the copy's last one. A scan leaves the read cache to the records in use.
    fn verify_after(&self, after: &Bytes) -> Result<Option<Bytes>, ScanError> {
        let (inner, now_ms) = (self.shared.inner.load_full(), self.shared.clock.unix_ms());
        let scan = inner.copy.open_scan(now_ms)?;
        let page = inner.copy.scan_page(scan, now_ms, b"", after, VERIFIED_AT_ONCE, SCAN_BYTES_MAX);
        inner.copy.close_scan(scan);
        let page = page?;
        let mut confirmed = Vec::with_capacity(page.records.len());
        // A newer record is checked when its entry is applied.
        for (key, record) in page.records.iter().filter(|(_, record)| record.mod_index <= inner.followed) {
            let hash = key_hash(key);
            if inner.standings.get(&hash).verified || !RecordKey::parse(key).is_ok_and(|key| is_used(key.kind())) {
                continue;
            }
            match self.verified(key, &record.value, record.mod_index, inner.kept.history) {
                Ok(found) => confirmed.push((hash, found.version())),
                Err(why) => {
                    if let Ok(key) = RecordKey::parse(key) {
                        self.change(|next| next.refuse_late(&key, &why, &inner));
                    }
                }
            }
        }
        if !confirmed.is_empty() {
            self.change(|inner| confirmed.iter().for_each(|(hash, version)| inner.standings.confirm(hash, *version)));
        }
        Ok(page.records.last().filter(|_| !page.done).map(|(key, _)| key.clone()))
    }

    /// Applies several entries as one change, because each change copies the maps that it modifies.
    fn take_entries(&self, entries: &[Arc<Changes>]) {
        let verified: Vec<_> = entries.iter().map(|entry| (entry, self.verified_entry(entry))).collect();
        let decides = |verified: &[Verified]| verified.iter().any(|(key, ..)| self.decides(key));
        let one_decides = verified.iter().any(|(_, verified)| decides(verified));
        let changed: Vec<RecordKey> = self.change(|inner| {
            let taken = verified.into_iter().flat_map(|(entry, verified)| {
                let decides = decides(&verified);
                inner.take_entry(entry, verified, decides)
            });
            taken.collect()
        });
        // The caches are cleared only after the change: see `RecordIndex::is_current`.
        changed.iter().for_each(|key| self.forget(key));
        changed.iter().for_each(|key| self.record_changed(key));
        if one_decides {
            self.shared.changed.send_modify(|count| *count += 1);
        }
    }

    fn verified_entry(&self, entry: &Changes) -> Vec<Verified> {
        let history = self.shared.inner.load().kept.history;
        let changes = entry.changes.iter().filter_map(|change| Some((parse(&change.key)?, change)));
        let verified = changes.map(|(key, change)| {
            let taken = match &change.value {
                None => ReceivedRecord::Deleted,
                Some(record) => self.verified(&change.key, record, entry.index, history).into(),
            };
            (key, key_hash(&change.key), taken)
        });
        verified.collect()
    }

    /// Does the record under this key help to decide which keys this machine can open?
    fn decides(&self, key: &RecordKey) -> bool {
        match key {
            RecordKey::Machine(id) | RecordKey::Revoked(id) => *id == self.shared.me,
            _ => matches!(
                key.kind(),
                Kind::System | Kind::Schema | Kind::Policy | Kind::PolicyCiphertext | Kind::Restriction
            ),
        }
    }

    /// Removes from the caches what is wrong after a change of this key.
    fn forget(&self, key: &RecordKey) {
        let caches = &self.shared.inner.load().caches;
        match key {
            RecordKey::Cert(zone, id) | RecordKey::KeyServer(zone, id) => {
                if let Some(index) = caches.skis.peek(zone) {
                    index.changed(id);
                }
                if let Some((_, view)) = caches.certs.remove(&(zone.clone(), id.clone())) {
                    self.keep_shown(&view);
                }
            }
            RecordKey::Sni(hostname) => drop(caches.names.remove(hostname)),
            // The retirement of a policy key does not affect its existing certificates.
            RecordKey::Policy(id, version) => {
                let policy = PolicyRef { id: PolicyIdField(*id), version: *version };
                if !self.policy(&policy).is_some_and(|view| view.record.state.decrypts()) {
                    caches.certs.retain(|_, view| view.cert.policy != policy);
                }
            }
            _ => {}
        }
    }

    /// Verifies a record that entry `mod_index` wrote, also against the newest restore.
    fn verified(
        &self,
        key: &[u8],
        record: &[u8],
        mod_index: u64,
        history: Option<KeptHistory>,
    ) -> Result<Checked<Option<AnyContent>>, Unusable> {
        let found = self.shared.verifier.load().read_any_at(mod_index, key, record)?;
        history::check(history, found.time_ms(), mod_index)?;
        Ok(found)
    }

    /// Verifies a record, and checks that it is not older than the known version of its key.
    pub(super) fn read_over<T: Content>(
        &self,
        inner: &Inner,
        key: &[u8],
        record: &Record,
        known: Standing,
    ) -> Result<Checked<Option<T>>, Unusable> {
        let found = self.shared.verifier.load().read_at::<T>(record.mod_index, key, &record.value)?;
        if !known.is_newest(found.version(), found.fingerprint()) {
            Verifier::follows(&found, known.version)?;
        }
        history::check(inner.kept.history, found.time_ms(), record.mod_index)?;
        Ok(found)
    }

    /// Verifies a record of a small kind; compares the version that any other one claims with the known one.
    fn scanned(
        &self,
        key: &Bytes,
        record: &Record,
        known: &Standings,
        history: Option<KeptHistory>,
    ) -> Option<Scanned> {
        let Some(parsed) = parse(key) else {
            return Throttles::has_key(key).then(|| Scanned::Throttle(Box::new((key.clone(), record.value.clone()))));
        };
        let (hash, kind, fingerprint) = (key_hash(key), parsed.kind(), Fingerprint::of(&record.value));
        let taken: ReceivedRecord = if is_small(kind) {
            self.verified(key, &record.value, record.mod_index, history).into()
        } else {
            let claimed = self.shared.verifier.load().claimed_version(&record.value).map_err(Unusable::from);
            match claimed.and_then(|version| known.claimed(&hash, version, fingerprint)) {
                Ok(Standing { version, .. }) => return Some(Scanned::Claimed { hash, version, fingerprint, kind }),
                Err(why) => ReceivedRecord::Bad(why),
            }
        };
        Some(Scanned::Decided(Box::new((parsed, hash, taken))))
    }

    /// Reads every record at one index; false when the copy cannot be read now.
    fn read_again(&self, place: &mut Position, current: &Arc<State>) -> bool {
        if self.shared.local.check_serving().is_err() {
            return false;
        }
        self.learn_stored(current);
        let begun = self.begun(current);
        let history = begun.as_ref().map(|begun| begun.history).or(self.shared.inner.load().kept.history);
        // Versions start again with a restore.
        let known = if begun.is_some() { Standings::default() } else { self.shared.inner.load().standings.clone() };
        let scanned =
            scan::filter_map(current, &*self.shared.clock, |key, record| self.scanned(key, record, &known, history));
        let (index, scanned) = match scanned {
            Ok(scanned) => scanned,
            Err(error) => {
                tracing::warn!(%error, "cannot read the local copy; retrying");
                return false;
            }
        };
        if !Arc::ptr_eq(&self.shared.local.state(), current) || (begun.is_none() && self.begun(current).is_some()) {
            // Another copy has replaced this one, or a restore was signed: the records are read again.
            place.read = false;
            return true;
        }
        let now = self.shared.clock.now();
        let overlap = begun.as_ref().map(|begun| begun.overlap(self.shared.clock.unix_ms()));
        self.change(|inner| {
            inner.keep_before(overlap, now);
            inner.copy = current.clone();
            inner.caches = Arc::default();
            if let Some(begun) = &begun {
                inner.begin(begun, index);
            } else if place.read && inner.forked {
                // This is another copy: the head is compared with it again.
                inner.forked = false;
                inner.head_to_check = inner.kept.head;
            }
            inner.take_all(scanned, index);
        });
        self.shared.changed.send_modify(|count| *count += 1);
        self.everything_changed();
        *place = Position { index, read: true, unverified_after: Some(Bytes::new()) };
        true
    }
}

impl Inner {
    /// Applies the changes of an entry, and returns the keys whose cached records are out of date. `decides` if one of
    /// them helps to decide which keys this machine can open.
    fn take_entry(&mut self, entry: &Changes, mut verified: Vec<Verified>, decides: bool) -> Vec<RecordKey> {
        if decides {
            let known = self.world.systems.values().filter(|system| system.state == SystemState::Active);
            let active = known.map(|system| system.generation).collect();
            self.keep_one_active(active, &mut verified);
        }
        let mut changed = Vec::with_capacity(verified.len());
        let mut world = std::mem::take(&mut self.world);
        for (key, hash, taken) in verified {
            // A new policy has no certificates yet.
            let concerns = key.kind() != Kind::Policy || self.standings.get(&hash).version > 0;
            self.take(&mut world, &key, hash, taken, entry.index);
            self.epoch +=
                u64::from(matches!(key.kind(), Kind::System | Kind::Machine | Kind::Revoked | Kind::Restriction));
            changed.extend(concerns.then_some(key));
        }
        self.world = world;
        for change in entry.changes.iter().filter(|change| Throttles::has_key(&change.key)) {
            self.throttles.take(&change.key, change.value.as_deref());
        }
        self.followed = entry.index;
        if decides {
            self.kept_generation(entry.index);
        }
        changed
    }

    /// Applies every record that the copy contains at one index.
    fn take_all(&mut self, scanned: Vec<Vec<Scanned>>, index: u64) {
        let (mut found, mut missing) = (Vec::new(), self.standings.accepted());
        self.throttles = Throttles::default();
        for record in scanned.into_iter().flatten() {
            match record {
                Scanned::Decided(verified) => found.push(*verified),
                Scanned::Throttle(throttle) => self.throttles.take(&throttle.0, Some(&throttle.1[..])),
                Scanned::Claimed { hash, version, fingerprint, kind } => {
                    missing.remove(&hash);
                    // Checked again: a request may have refused the key during the scan.
                    match self.standings.claimed(&hash, version, fingerprint) {
                        Ok(standing) => self.standings.accept(hash, standing),
                        Err(why) => {
                            crate::metrics::rejected(kind.as_str(), why.reason()).increment(1);
                            self.standings.refuse(hash, 0, why);
                        }
                    }
                }
            }
        }
        self.keep_one_active(Vec::new(), &mut found);
        let mut world = self.world.to_read_again();
        for (key, hash, taken) in found {
            missing.remove(&hash);
            self.take(&mut world, &key, hash, taken, index);
        }
        world.end_reading();
        for hash in missing {
            crate::metrics::rejected("unknown", Unusable::Deleted.reason()).increment(1);
            self.standings.refuse(hash, 0, Unusable::Deleted);
        }
        self.world = world;
        self.followed = index;
        self.epoch += 1;
        self.kept_generation(index);
    }

    /// Refuses records that would make a generation active next to another one, or after a newer one. `active` are the
    /// generations that were active before. An entry that retires one generation and activates the next is one change.
    fn keep_one_active(&self, mut active: Vec<Generation>, changes: &mut [Verified]) {
        if simulation::is_planted("lower-generation") {
            return;
        }
        let mut newest = self.kept.generation;
        for (generation, state) in changes.iter().filter_map(system_state) {
            active.retain(|known| *known != generation);
            if state == SystemState::Active {
                newest = newest.max(generation.get());
            }
        }
        for change in changes {
            let Some((generation, SystemState::Active)) = system_state(change) else { continue };
            if generation.get() < newest {
                change.2 = ReceivedRecord::Bad(Unusable::Lower("a newer generation was active"));
            } else if !active.is_empty() {
                change.2 = ReceivedRecord::Bad(Unusable::Lower("another generation is active"));
            }
        }
    }

    /// Refuses a record that failed verification when it was needed, unless another record has arrived since the state
    /// `seen`.
    pub(super) fn refuse_late(&mut self, key: &RecordKey, why: &Unusable, seen: &Self) {
        let hash = key_hash(&key.to_bytes());
        let is_same = self.standings.get(&hash) == seen.standings.get(&hash);
        if is_same && Arc::ptr_eq(&self.copy, &seen.copy) && self.standings.refused(&hash).is_none() {
            count(key, why);
            tracing::error!(%key, %why, "a record is refused");
            self.standings.refuse_known(hash, why.clone());
        }
    }

    /// Compares a record with the known version of its key, and accepts or refuses it.
    fn take(&mut self, world: &mut World, key: &RecordKey, hash: KeyHash, taken: ReceivedRecord, index: u64) {
        let known = self.standings.get(&hash);
        let (version, outcome) = match taken {
            ReceivedRecord::Deleted if known.version == 0 => return,
            ReceivedRecord::Deleted => (0, Err(Unusable::Deleted)),
            ReceivedRecord::Bad(why) => (0, Err(why)),
            ReceivedRecord::Read(found) => {
                let (version, fingerprint) = (found.version(), found.fingerprint());
                let is_back = known.is_newest(version, fingerprint);
                let follows = if is_back || simulation::is_planted("lower-generation") {
                    Ok(())
                } else {
                    Verifier::follows(&found, known.version).map_err(Unusable::from)
                };
                let put = follows.and_then(|()| self.put(world, key, *found, index));
                (version, put.map(|()| Standing { version, fingerprint, verified: true }))
            }
        };
        match outcome {
            Ok(standing) => self.standings.accept(hash, standing),
            Err(why) => {
                count(key, &why);
                tracing::error!(%key, %why, index, "a record is refused");
                // If a head is refused, the highest known head stays valid.
                world.drop_key(key);
                self.standings.refuse(hash, version, why);
            }
        }
    }

    /// Stores a record that follows the known version.
    fn put(
        &mut self,
        world: &mut World,
        key: &RecordKey,
        found: Checked<Option<AnyContent>>,
        index: u64,
    ) -> Result<(), Unusable> {
        world.put(key, found).map_err(RecordError::Content)?;
        match (key, world.head.take()) {
            (RecordKey::Head, Some(head)) => self.take_head(&head, index),
            _ => Ok(()),
        }
    }

    /// Stores the highest generation that was active.
    fn kept_generation(&mut self, index: u64) {
        let active = self.world.active_generation();
        if active > self.kept.generation {
            self.kept.generation = active;
            self.kept_at = index;
        }
    }
}

/// Counts a rejection.
fn count(key: &RecordKey, why: &Unusable) {
    crate::metrics::rejected(key.kind().as_str(), why.reason()).increment(1);
}
