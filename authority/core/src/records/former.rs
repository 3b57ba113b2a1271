//! Former keys: the record that a certificate, a request or a secret leaves when it is deleted or replaced.
//!
//! Flow: each change that removes a key calls [`cert`], [`request`] or [`secret`] with its plan. A certificate of the
//! ACME CA gets its record when it is issued, because only then its origin is known. So does a key whose write
//! failed, in [`record_failed`]: the store's log keeps that write.
//! Invariant: the record is written in the log entry that removes the key, and its history only grows.

use std::collections::HashSet;

use cinnabar_authority_api::limits::REASON_BYTES_MAX;
use cinnabar_authority_api::records::{
    AcmeIssued, Cert, Content, Former, FormerCert, FormerKey, KeyHistory, PolicyRecord, PolicyRef,
};
use cinnabar_authority_api::{CertId, Generation, RecordKey, SecretName, ZoneId};

use crate::digest::sha256;
use crate::input::certificate::LeafFields;
use crate::limits::{FORMER_AT_ONCE, FORMER_MS_MIN, FORMER_UNDATED_MS};
use crate::records::publisher::{Plan, PublishError, Publisher, Wrap};
use crate::records::record_index::{CertInfo, RecordIndex, key_digest, secret_digest};

/// The history of a key that is wrapped to `now`, and was wrapped to `earlier` before.
pub fn history(record_index: &RecordIndex, now: PolicyRef, earlier: &[PolicyRef]) -> KeyHistory {
    let active = record_index.active_system().map_or(Generation::FIRST, |system| system.generation);
    let last = |policy: &PolicyRef| {
        let mut generations = record_index.systems().keys().rev().copied();
        generations.find(|generation| record_index.was_encrypted_for(policy, *generation)).unwrap_or(active)
    };
    let mut history = KeyHistory { policies: vec![now], generation: last(&now) };
    for policy in earlier {
        history.add(&KeyHistory { policies: vec![*policy], generation: last(policy) });
    }
    history
}

/// The history of a former key, with that of its copy for an undo: a rotation wraps the copy again.
pub fn history_of(record_index: &RecordIndex, former: &Former) -> KeyHistory {
    let mut all = former.history.clone();
    if let Some(cert) = former.cert()
        && let Some(copy) = record_index.rotations().replaced().get(&(former.zone.clone(), cert.id.clone()))
        && copy.cert.spki_sha256 == cert.spki_sha256
    {
        all.add(&history(record_index, copy.cert.policy, &copy.cert.earlier));
    }
    all
}

/// Every policy key of a history.
pub fn policy_keys(record_index: &RecordIndex, history: &KeyHistory) -> Vec<PolicyRef> {
    let is_in_time = |policy: &PolicyRef| {
        let mut generations = record_index.systems().range(..=history.generation);
        generations.any(|(generation, _)| record_index.was_encrypted_for(policy, *generation))
    };
    let mut keys = history.policies.clone();
    for first in &history.policies {
        let versions = record_index.policies_of(&first.id.0).into_iter().flat_map(|versions| versions.keys());
        let later = versions.filter(|version| **version > first.version);
        keys.extend(later.map(|version| PolicyRef { version: *version, ..*first }).filter(is_in_time));
    }
    keys
}

/// The data by which its issuer knows a certificate.
pub fn described(info: &CertInfo, is_remote: bool, acme: Option<AcmeIssued>) -> FormerKey {
    FormerKey::Cert(Box::new(FormerCert {
        id: info.candidate.id.clone(),
        spki_sha256: info.spki_sha256,
        leaf_sha256: info.leaf_sha256,
        issuer: info.issuer.to_string(),
        // RFC 5280 allows 20 bytes, but a customer's CA may not care.
        serial: hex::encode(&info.serial).chars().take(REASON_BYTES_MAX).collect(),
        hostnames: info.hostnames.clone(),
        not_after_s: info.candidate.not_after_s,
        is_remote,
        acme,
    }))
}

/// Fingerprint, serial number, end and issuer of a leaf for the audit log, from which a restore reads them.
pub fn logged_leaf(leaf: &[u8]) -> String {
    let LeafFields { issuer, serial, validity: (_, not_after_s), .. } = LeafFields::of(leaf);
    let serial = hex::encode(serial);
    format!("{} {serial:.REASON_BYTES_MAX$} {not_after_s} {issuer}", hex::encode(sha256(leaf)))
}

/// Plans the record of the stored certificate of this id, if there is one.
pub fn cert(record_index: &RecordIndex, plan: &mut Plan, zone: &ZoneId, id: &CertId, now_ms: u64) {
    let Some(info) = record_index.certs().get(&(zone.clone(), id.clone())) else { return };
    let is_remote = record_index.standing(&RecordKey::KeyServer(zone.clone(), id.clone())).live;
    let history = history(record_index, info.policy, &info.earlier);
    keep(record_index, plan, zone, described(info, is_remote, None), history, now_ms);
}

/// Plans the record of a certificate that the ACME CA of this directory has just issued.
pub fn issued(record_index: &RecordIndex, plan: &mut Plan, cert: &Cert, directory: &str) {
    let acme = AcmeIssued { directory: directory.to_owned(), leaf: cert.chain[0].clone(), ..AcmeIssued::default() };
    let history = history(record_index, cert.policy, &cert.earlier);
    keep(record_index, plan, &cert.zone, described(&CertInfo::from(cert), false, Some(acme)), history, 0);
}

/// Plans the record of the waiting key pair of this id, if there is one: a CA may have certified it.
pub fn request(record_index: &RecordIndex, plan: &mut Plan, zone: &ZoneId, id: &CertId, now_ms: u64) {
    let Some(info) = record_index.requests().waiting.get(&(zone.clone(), id.clone())) else { return };
    let history = history(record_index, info.policy, &info.earlier);
    keep(record_index, plan, zone, FormerKey::Request(id.clone(), info.spki_sha256), history, now_ms);
}

/// Plans the record of the stored secret of this name, if there is one.
pub fn secret(record_index: &RecordIndex, plan: &mut Plan, zone: &ZoneId, name: &SecretName, now_ms: u64) {
    let Some(policy) = record_index.secrets().get(&(zone.clone(), name.clone())) else { return };
    let history = history(record_index, *policy, record_index.rotations().earlier(zone, name));
    keep(record_index, plan, zone, FormerKey::Secret(name.clone()), history, now_ms);
}

/// Plans the record of the stored or deleted value of a secret, whose owner states that the next one differs.
pub fn old_value(record_index: &RecordIndex, plan: &mut Plan, zone: &ZoneId, name: &SecretName, now_ms: u64) {
    let stored = record_index.secrets().get(&(zone.clone(), name.clone()));
    let stored = stored.map(|policy| history(record_index, *policy, record_index.rotations().earlier(zone, name)));
    let deleted = record_index.former().with_key(zone, secret_digest(name));
    let mut histories = deleted.into_iter().map(|former| former.history.clone()).chain(stored);
    let Some(mut all) = histories.next() else { return };
    histories.for_each(|history| all.add(&history));
    keep(record_index, plan, zone, FormerKey::OldValue(name.clone()), all, now_ms);
}

/// Describes that a key is wrapped to a policy key.
pub fn wrap(zone: &ZoneId, subject: FormerKey, to: &PolicyRecord) -> Wrap {
    Wrap { zone: zone.clone(), subject, policy: to.reference(), generation: to.generation }
}

/// As [`wrap`], for the key of a stored record.
pub fn wrap_again(record_index: &RecordIndex, key: &RecordKey, to: &PolicyRecord) -> Option<Wrap> {
    let (zone, subject) = match key {
        RecordKey::Cert(zone, id) => {
            let is_remote = record_index.standing(&RecordKey::KeyServer(zone.clone(), id.clone())).live;
            (zone, described(record_index.certs().get(&(zone.clone(), id.clone()))?, is_remote, None))
        }
        RecordKey::Undo(zone, id) => {
            let copy = record_index.rotations().replaced().get(&(zone.clone(), id.clone()))?;
            (zone, described(&copy.cert, false, None))
        }
        RecordKey::Request(zone, id) => {
            let info = record_index.requests().waiting.get(&(zone.clone(), id.clone()))?;
            (zone, FormerKey::Request(id.clone(), info.spki_sha256))
        }
        RecordKey::Secret(zone, name) => (zone, FormerKey::Secret(name.clone())),
        _ => return None,
    };
    Some(wrap(zone, subject, to))
}

/// Is the key of a failed write stored under the same policy key by now?
fn is_repeated(record_index: &RecordIndex, wrap: &Wrap) -> bool {
    let Wrap { zone, subject, policy, .. } = wrap;
    match subject {
        FormerKey::Secret(name) => record_index.secrets().get(&(zone.clone(), name.clone())) == Some(policy),
        FormerKey::Request(id, spki_sha256) => {
            let waiting = record_index.requests().waiting.get(&(zone.clone(), id.clone()));
            waiting.is_some_and(|info| info.spki_sha256 == *spki_sha256 && info.policy == *policy)
        }
        FormerKey::Cert(_) | FormerKey::OldValue(_) => {
            record_index.stored_with_key(zone, key_digest(subject)).iter().any(|info| info.policy == *policy)
        }
    }
}

/// Writes the records of the keys that this process sent in writes that failed or got no answer.
///
/// # Errors
/// [`PublishError`]; the next call tries again.
pub async fn record_failed(publisher: &Publisher, now_ms: u64) -> Result<(), PublishError> {
    while !publisher.failed().is_empty() {
        let written = publisher.transact(|record_index| {
            let (mut plan, mut wraps, mut keys) = (Plan::new(), publisher.failed(), HashSet::new());
            // An entry changes a record only once.
            wraps.retain(|wrap| keys.insert(key_digest(&wrap.subject)));
            wraps.truncate(FORMER_AT_ONCE);
            for wrap in &wraps {
                // Otherwise the policy key is only in the failed write, too, and no record tells who opens it.
                let is_known = record_index.was_encrypted_for(&wrap.policy, wrap.generation);
                if !(is_known && is_repeated(record_index, wrap)) {
                    let policies = vec![if is_known { wrap.policy } else { PolicyRef::ANY }];
                    let history = KeyHistory { policies, generation: wrap.generation };
                    keep(record_index, &mut plan, &wrap.zone, wrap.subject.clone(), history, now_ms);
                }
            }
            Ok::<_, PublishError>((plan, wraps))
        });
        publisher.forget(&written.await?.0);
    }
    Ok(())
}

/// Before the copy for an undo ends: plans to add the policy keys that it was wrapped to since its replacement.
/// Call it after [`cert`], which covers a copy of the stored certificate.
pub fn copy(record_index: &RecordIndex, plan: &mut Plan, zone: &ZoneId, id: &CertId) {
    let Some(copy) = record_index.rotations().replaced().get(&(zone.clone(), id.clone())) else { return };
    let Some(former) = known(record_index, zone, &described(&copy.cert, false, None)) else { return };
    let history = history_of(record_index, former);
    if history != former.history && !is_planned(plan, &former.key()) {
        plan.put(Former { history, ..former.clone() });
    }
}

fn is_planned(plan: &Plan, key: &RecordKey) -> bool {
    plan.keys().any(|planned| planned == key)
}

/// The record that a certificate, request or secret has already.
fn known<'a>(record_index: &'a RecordIndex, zone: &ZoneId, subject: &FormerKey) -> Option<&'a Former> {
    let is_same = |former: &&Former| match (&former.subject, subject) {
        (FormerKey::Cert(one), FormerKey::Cert(other)) => one.id == other.id && one.leaf_sha256 == other.leaf_sha256,
        (one, other) => one == other,
    };
    record_index.former().with_key(zone, key_digest(subject)).into_iter().find(is_same)
}

/// Plans the record of a key, or adds to the one that it has.
pub fn keep(
    record_index: &RecordIndex,
    plan: &mut Plan,
    zone: &ZoneId,
    subject: FormerKey,
    history: KeyHistory,
    removed_ms: u64,
) {
    let until_ms = match &subject {
        FormerKey::Cert(cert) => cert.not_after_s.saturating_mul(1000).max(removed_ms + FORMER_MS_MIN),
        FormerKey::Request(..) | FormerKey::Secret(_) | FormerKey::OldValue(_) => removed_ms + FORMER_UNDATED_MS,
    };
    let Some(known) = known(record_index, zone, &subject) else {
        let slot = free_slot(record_index, plan, zone, &subject);
        plan.put(Former { zone: zone.clone(), slot, subject, history, removed_ms, until_ms, is_orphan: false });
        return;
    };
    let mut former = Former { history: history_of(record_index, known), ..known.clone() };
    former.history.add(&history);
    (former.removed_ms, former.until_ms) = (known.removed_ms.max(removed_ms), known.until_ms.max(until_ms));
    if let (FormerKey::Cert(before), FormerKey::Cert(now)) = (&mut former.subject, &subject) {
        before.is_remote &= now.is_remote;
    }
    plan.put(former);
}

/// A slot with a tombstone, or else a new one. It depends on the subject, so that two processes seldom take the same.
fn free_slot(record_index: &RecordIndex, plan: &Plan, zone: &ZoneId, subject: &FormerKey) -> CertId {
    let is_free = |slot: &CertId| {
        let key = RecordKey::Former(zone.clone(), slot.clone());
        !record_index.standing(&key).live && !is_planned(plan, &key)
    };
    let new = |n: u64| {
        let digest = sha256(format!("{n} {subject:?}").as_bytes());
        hex::encode(&digest[..16]).parse::<CertId>().expect("16 bytes are an id")
    };
    let mut slots = record_index.former().free_slots(zone, &new(0)).cloned().chain((0..u64::MAX).map(new));
    slots.find(is_free).expect("a zone has fewer records than slots")
}

/// Before the id of a removed zone is given out again: hides its former keys from the next owner.
///
/// # Errors
/// [`PublishError`].
pub async fn disown(publisher: &Publisher, zone: &ZoneId) -> Result<(), PublishError> {
    let key = RecordKey::Zone(zone.clone());
    let is_left =
        |record_index: &RecordIndex| !record_index.standing(&key).live && record_index.former().count(zone) > 0;
    while is_left(&publisher.record_index().read()) {
        let written = publisher.transact(|record_index| {
            let mut plan = Plan::new();
            plan.rest_on(key.clone());
            for former in record_index.former().of(zone).take(FORMER_AT_ONCE).filter(|_| is_left(record_index)) {
                plan.put(Former { is_orphan: true, ..former.clone() });
            }
            Ok::<_, PublishError>((plan, ()))
        });
        written.await?;
    }
    Ok(())
}
