//! Missing records: finds them, puts them back and reports them. A record is missing if somebody deleted it from the
//! store, where the authority only writes tombstones, or replaced it by one that the authority did not write.
//!
//! Flow: `follow` notes the records that the store lost. After a complete reading of the store, missing records to
//! which others refer are found, too. A record that the authority knows completely is put back immediately. It does not
//! know the content of a certificate, a secret or a policy's private half: such a record gets a tombstone if it is
//! still missing at a second check, so that its names go to other certificates and the next upload is accepted. A
//! record that somebody deleted or replaced and then put back unchanged is written once more: edge nodes of older
//! versions refuse the version that they know.
//! Invariant: a record that comes back has a higher version than it ever had, so that no edge node refuses it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use cinnabar_authority_api::records::{
    Cert, CertRequest, Challenge, Client, Content, Former, KeyGroup, KeyServer, Machine, Maker, Order,
    PolicyCiphertext, Restriction, SchemaRecord, Secret, Sni, State, Token, Undo, Zone,
};
use cinnabar_authority_api::{CertId, Checked, Kind, MachineId, RecordKey, ZoneId};
use cinnabar_kv_api::ClientError;
use cinnabar_runtime::Clock;

use crate::audit::Audit;
use crate::audit::actions::record_action;
use crate::fleet::inventory::Inventory;
use crate::limits::HEALED_AT_ONCE;
use crate::machines::issue::World;
use crate::metrics;
use crate::problem::Problem;
use crate::records::publisher::{Deferred, Plan, PublishError, Publisher, deferred};
use crate::records::record_index::{RecordIndex, Requests};
use crate::records::{former, serving};

/// Longest time between two checks.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Shortest time between two checks: an attacker who replaces records again and again cannot fill the log or the audit
/// log.
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Service that puts back missing records.
pub struct Healer {
    /// Writes records, and has the record index of all records.
    pub publisher: Arc<Publisher>,
    /// Gets a line before each change.
    pub audit: Arc<Audit>,
    /// Has the attributes of a machine whose record is lost.
    pub inventory: Arc<ArcSwap<Inventory>>,
    /// Shows which certificates have expired.
    pub clock: Arc<dyn Clock>,
}

impl Healer {
    /// Puts back missing records until the future is dropped.
    pub async fn run(self) {
        let losses = self.publisher.record_index().read().losses();
        let (mut whole, mut waiting, mut due) = (0, BTreeSet::<RecordKey>::new(), self.clock.now());
        loop {
            let (readings, is_lost) = {
                let record_index = self.publisher.record_index().read();
                (record_index.readings(), record_index.lost().next().is_some())
            };
            let is_due = self.clock.now() >= due;
            if readings != whole || is_lost {
                let missing = self.missing();
                if missing.is_empty() {
                    whole = readings;
                }
                // A record that would get a tombstone may be back in a moment.
                let may_wait = |key: &RecordKey| is_known_in_part(key.kind()) && !(is_due && waiting.contains(key));
                let (later, now): (Vec<_>, Vec<_>) = missing.into_iter().partition(may_wait);
                if let Err(problem) = self.mend_all(&now).await {
                    tracing::warn!(problem = problem.detail(), "missing records could not be restored yet");
                }
                if is_due {
                    waiting = later.into_iter().collect();
                }
            }
            if is_due {
                due = self.clock.now() + POLL_INTERVAL;
            }
            tokio::time::sleep(POLL_INTERVAL_MIN).await;
            let left = due.saturating_duration_since(self.clock.now());
            let _ = tokio::time::timeout(left, losses.notified()).await;
        }
    }

    /// Puts back the records that are missing now, up to a bound; returns their number. One that cannot be written does
    /// not delay the others.
    ///
    /// # Errors
    /// The error of the last record that could not be written; `unavailable` when the store does not answer. Call it
    /// again.
    pub async fn look(&self) -> Result<usize, Problem> {
        let missing = self.missing();
        self.mend_all(&missing).await.map(|()| missing.len())
    }

    async fn mend_all(&self, missing: &[RecordKey]) -> Result<(), Problem> {
        self.publisher.guard().check()?;
        if missing.is_empty() {
            return Ok(());
        }
        let names = missing.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        let subject = format!("{} records", missing.len());
        record_action(&self.audit, "authority", "replace missing records", &subject, &[("records", &names)]).await?;
        let mut failed = None;
        for key in missing {
            // One at a time: putting back one record may also restore another.
            match self.mend_one(key).await {
                Ok(()) => {}
                Err(error @ PublishError::Store(ClientError::Unreachable { .. })) => return Err(error.into()),
                Err(error) => {
                    tracing::warn!(%key, %error, "a missing record could not be restored yet");
                    failed = Some(error);
                }
            }
        }
        failed.map_or(Ok(()), |error| Err(error.into()))
    }

    async fn mend_one(&self, key: &RecordKey) -> Result<(), PublishError> {
        let was_there = is_there(&self.publisher.record_index().read(), key);
        let again = self.again(key).await?;
        let written = self.publisher.transact(|record_index| {
            let mut plan = Plan::new();
            // A record that somebody put back meanwhile is left to the next check: it was not read yet.
            let is_back = is_there(record_index, key) == was_there
                && self.is_missing(record_index, key)
                && match again.as_ref().filter(|_| is_there(record_index, key)) {
                    Some(again) => {
                        again(&mut plan);
                        true
                    }
                    None => self.mend(record_index, &mut plan, key),
                };
            Ok::<_, PublishError>((plan, is_back))
        });
        let (is_back, index) = written.await?;
        if index > 0 {
            metrics::healed(is_back).increment(1);
            let outcome = if is_back { "it was put back" } else { "its content is gone: it must be stored again" };
            tracing::error!(%key, index, outcome, "a record was deleted from the store, or replaced there");
        }
        Ok(())
    }

    /// Reads a record that came back unchanged and that the authority does not know completely, to write it once more.
    async fn again(&self, key: &RecordKey) -> Result<Option<Deferred>, PublishError> {
        if !is_there(&self.publisher.record_index().read(), key) {
            return Ok(None);
        }
        match key.kind() {
            Kind::PolicyCiphertext => self.again_as::<PolicyCiphertext>(key).await,
            Kind::Cert => self.again_as::<Cert>(key).await,
            Kind::Secret => self.again_as::<Secret>(key).await,
            Kind::Request => self.again_as::<CertRequest>(key).await,
            Kind::KeyServer => self.again_as::<KeyServer>(key).await,
            Kind::Undo => self.again_as::<Undo>(key).await,
            _ => Ok(None),
        }
    }

    async fn again_as<T: Content>(&self, key: &RecordKey) -> Result<Option<Deferred>, PublishError> {
        Ok(self.publisher.read::<T>(key).await?.and_then(Checked::into_content).map(deferred))
    }

    /// Records that were deleted or replaced while this process followed the store, and missing ones to which others
    /// refer.
    fn missing(&self) -> Vec<RecordKey> {
        let record_index = self.publisher.record_index().read();
        let machines = record_index.enrolled_machines().map(|id| RecordKey::Machine(id.clone()));
        let policies = record_index.policies().map(|info| info.record.key());
        let nameless = record_index.names().all().filter(|hostname| record_index.sni(hostname).is_none());
        let referred = machines.chain(policies).filter(|key| self.is_unfounded(&record_index, key));
        let referred = referred.chain(nameless.map(|hostname| RecordKey::Sni(hostname.clone())));
        record_index.lost().cloned().chain(referred).take(HEALED_AT_ONCE).collect()
    }

    fn is_missing(&self, record_index: &RecordIndex, key: &RecordKey) -> bool {
        record_index.lost().any(|lost| lost == key) || self.is_unfounded(record_index, key)
    }

    /// Is this a name or a machine without its record, or a policy key that encrypts and has no private half?
    fn is_unfounded(&self, record_index: &RecordIndex, key: &RecordKey) -> bool {
        match key {
            RecordKey::Sni(hostname) => record_index.sni(hostname).is_none() && record_index.is_referred_to(key),
            RecordKey::Machine(id) => {
                record_index.standing(key).version == 0 && self.newcomer(record_index, id).is_some()
            }
            RecordKey::Policy(id, version) => {
                let opens = |generation: &_| {
                    record_index.standing(&RecordKey::PolicyCiphertext(*id, *version, *generation)).live
                };
                let encrypts = record_index.active_policy(id).is_some_and(|info| info.record.version == *version);
                encrypts && !record_index.systems().keys().any(opens)
            }
            _ => false,
        }
    }

    /// New record for a machine whose record is lost.
    fn newcomer(&self, record_index: &RecordIndex, id: &MachineId) -> Option<Machine> {
        let (cluster, inventory) = (record_index.verifier().cluster(), self.inventory.load());
        World { cluster, record_index, inventory: &inventory }.enrolled_again(id)
    }

    /// Plans a certificate's tombstone, and gives its names to other certificates.
    fn end_certificate(&self, record_index: &RecordIndex, plan: &mut Plan, zone: &ZoneId, id: &CertId) {
        let known = record_index.certs().get(&(zone.clone(), id.clone()));
        let hostnames = known.map(|info| info.hostnames.as_slice()).unwrap_or_default();
        serving::end(record_index, plan, id, hostnames);
        former::cert(record_index, plan, zone, id, self.clock.unix_ms());
        plan.end::<Cert>(RecordKey::Cert(zone.clone(), id.clone()));
    }

    /// As [`Healer::mend`], for a version of a policy's key.
    fn mend_policy(&self, record_index: &RecordIndex, plan: &mut Plan, key: &RecordKey) -> bool {
        let RecordKey::Policy(id, version) = key else { return false };
        let known = record_index.policies_of(id).and_then(|versions| versions.get(version));
        let Some(mut record) = known.map(|info| info.record.clone()) else { return false };
        // Nobody can open secrets that are wrapped to this key from now on: the next upload gets another key.
        let is_back = !self.is_unfounded(record_index, key);
        if !is_back {
            record.state = State::Retiring;
        }
        put(plan, Some(&record)) && is_back
    }

    /// Plans the `former/` record of a key whose content is lost.
    fn remember(&self, record_index: &RecordIndex, plan: &mut Plan, key: &RecordKey) {
        match key {
            RecordKey::Secret(zone, name) => former::secret(record_index, plan, zone, name, self.clock.unix_ms()),
            RecordKey::Request(zone, id) => former::request(record_index, plan, zone, id, self.clock.unix_ms()),
            RecordKey::Undo(zone, id) => former::copy(record_index, plan, zone, id),
            _ => {}
        }
    }

    /// Plans the replacement of a missing record; returns true if its content is restored.
    fn mend(&self, record_index: &RecordIndex, plan: &mut Plan, key: &RecordKey) -> bool {
        let (Requests { orders, challenges, .. }, former) = (record_index.requests(), record_index.former().all());
        self.remember(record_index, plan, key);
        match key {
            RecordKey::Signers => put(plan, Some(record_index.verifier().signers())),
            RecordKey::Ca => put(plan, record_index.ca()),
            RecordKey::System(generation) => put(plan, record_index.systems().get(generation)),
            RecordKey::Schema(version) => {
                let schema = record_index.schemas().get(version).cloned();
                put(plan, schema.map(|schema| SchemaRecord { version: *version, schema }).as_ref())
            }
            RecordKey::Zone(id) => put_or_end::<Zone>(plan, key, record_index.zones().get(id)),
            RecordKey::Policy(..) => self.mend_policy(record_index, plan, key),
            RecordKey::PolicyCiphertext(..) => put_or_end::<PolicyCiphertext>(plan, key, None),
            RecordKey::Cert(zone, id) => {
                self.end_certificate(record_index, plan, zone, id);
                false
            }
            RecordKey::Secret(..) => put_or_end::<Secret>(plan, key, None),
            RecordKey::Former(zone, slot) => put_or_end::<Former>(plan, key, former.get(&(zone.clone(), slot.clone()))),
            RecordKey::Request(..) => put_or_end::<CertRequest>(plan, key, None),
            RecordKey::Order(zone, id) => put_or_end::<Order>(plan, key, orders.get(&(zone.clone(), id.clone()))),
            RecordKey::Challenge(name) => put_or_end::<Challenge>(plan, key, challenges.get(name)),
            RecordKey::KeyServer(zone, id) => {
                // Without its key server a certificate cannot sign, and would hide others that can.
                if record_index.standing(key).live && record_index.certs().contains_key(&(zone.clone(), id.clone())) {
                    self.end_certificate(record_index, plan, zone, id);
                }
                put_or_end::<KeyServer>(plan, key, None)
            }
            RecordKey::Undo(..) => put_or_end::<Undo>(plan, key, None),
            RecordKey::Rotation(generation) => put(plan, record_index.rotations().of(*generation)),
            RecordKey::Restriction => put_or_end::<Restriction>(plan, key, record_index.rotations().restriction()),
            RecordKey::Narrowed(id) => put(plan, record_index.rotations().narrowed(id)),
            RecordKey::Sni(hostname) => match record_index.sni(hostname) {
                None if record_index.is_referred_to(key) => {
                    serving::again(record_index, plan, hostname);
                    true
                }
                known => put_or_end::<Sni>(plan, key, known.as_ref()),
            },
            RecordKey::Machine(id) => {
                let known = record_index.machines().get(id).map(|info| info.record(id));
                let record = known.or_else(|| self.newcomer(record_index, id));
                put_or_end::<Machine>(plan, key, record.as_ref())
            }
            RecordKey::PastIssued(id, generation) => put(plan, record_index.past_issued(id, *generation).as_ref()),
            RecordKey::Revoked(id) => put(plan, record_index.revoked().get(id)),
            RecordKey::RevokedKey(id, key_sha256) => put(plan, record_index.revoked_key(id, *key_sha256)),
            RecordKey::Enrolled(id) => put(plan, record_index.enrolled(id)),
            RecordKey::Token(id) => put_or_end::<Token>(plan, key, record_index.token(id)),
            RecordKey::Maker(id) => put_or_end::<Maker>(plan, key, record_index.maker(id)),
            RecordKey::Client(id) => put_or_end::<Client>(plan, key, record_index.clients().get(id)),
            RecordKey::KeyGroup(zone, number) => put(plan, Some(&KeyGroup { zone: zone.clone(), number: *number })),
            RecordKey::Minted(zone) => put(plan, record_index.minted(zone)),
            RecordKey::Accepted(zone, id) => put(plan, record_index.accepted(zone, id)),
            RecordKey::History => {
                // Edge nodes refuse records that were written since the restore and signed before this time.
                plan.signed_at(record_index.standing(key).time_ms);
                put(plan, record_index.history())
            }
            // The next signed head replaces it.
            RecordKey::Head => true,
        }
    }
}

/// Does the authority know only a part of such a record? Then its content is lost with the record.
fn is_known_in_part(kind: Kind) -> bool {
    matches!(kind, Kind::PolicyCiphertext | Kind::Cert | Kind::Secret | Kind::Request | Kind::Undo | Kind::KeyServer)
}

/// Does the store have a record as the authority wrote it?
fn is_there(record_index: &RecordIndex, key: &RecordKey) -> bool {
    let standing = record_index.standing(key);
    standing.live && standing.mod_index > 0 && !standing.is_replaced
}

fn put<T: Content>(plan: &mut Plan, known: Option<&T>) -> bool {
    known.cloned().map(|known| plan.put(known)).is_some()
}

fn put_or_end<T: Content>(plan: &mut Plan, key: &RecordKey, known: Option<&T>) -> bool {
    put(plan, known) || {
        plan.end::<T>(key.clone());
        false
    }
}
