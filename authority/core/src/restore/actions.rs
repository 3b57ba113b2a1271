//! The audit log of a store that was replaced from a backup: changes that must not be undone, and changes that are
//! lost.
//!
//! Invariant: a revoked machine, token or client stays revoked, whatever the backup contains. A change that was logged
//! and then failed counts as done here: to revoke one machine or token too many is the safe mistake.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};

use cinnabar_abe::Policy;
use cinnabar_abe::limits::Limits;
use cinnabar_authority_api::http::LostChange;
use cinnabar_authority_api::records::{
    Because, Enrolled, MachineState, Restriction, Revoked, RevokedKey, Token, TokenScope,
};
use cinnabar_authority_api::{CertId, Generation, Hostname, MachineId, RecordKey, ZoneId};
use cinnabar_key_storage::calls::Pairs;
use cinnabar_runtime::file;
use cinnabar_runtime::timestamp::rfc3339;

use super::generations::Switch;
use crate::audit::{Action, AuditError, CONTINUE, mirror, read_merged};
use crate::machines::issue::read_issued;
use crate::records::record_index::RecordIndex;

/// A change may be in the log this long before it is in the store, in milliseconds.
const UNDER_WAY_MS: u64 = 60_000;
/// Attempts to read the logs while their copies change.
const READS_MAX: u32 = 8;
/// Changes that a restore loses if the backup does not have them.
const CHANGES: &[&str] = &[
    "store certificate",
    "replace certificate",
    "undo replacement",
    "delete certificate",
    "make key pair",
    "delete request",
    "put secret",
    "delete secret",
    "add zone",
    "change zone",
    "remove zone",
    "create token",
    "create operator token",
    "add client",
    "drain data center",
    "undrain data center",
    "restrict keys",
    "lift restriction",
];

/// The actions of the audit log that matter after a restore.
#[derive(Debug, Default)]
pub struct Actions {
    /// The time up to which the backup has all changes, in milliseconds since 1970.
    until_ms: u64,
    /// The newest time in the log, in milliseconds since 1970.
    pub newest_ms: u64,
    /// The beginning of the oldest segment, in milliseconds since 1970, if removed ones may have actions that are newer
    /// than the backup.
    pub missing_before_ms: Option<u64>,
    /// Machines that were ever revoked.
    pub revoked: BTreeMap<MachineId, Revoked>,
    /// The last key that a machine enrolled with, if that was after the backup.
    pub enrolled: BTreeMap<MachineId, Enrolled>,
    /// The other keys that machines enrolled with after the backup.
    pub replaced_keys: BTreeSet<RevokedKey>,
    /// The attributes in the keys that machines got after the backup; the last ones in each generation.
    pub issued: BTreeMap<MachineId, BTreeMap<Generation, Pairs>>,
    /// Tokens that were ever used up or revoked.
    pub ended: HashSet<CertId>,
    /// Switches of rotations that were not cancelled, by their new generation.
    switches: BTreeMap<Generation, Switch>,
    /// Reason of the rotation that started last.
    because: Option<Because>,
    /// The actions that stored a key after the backup.
    pub stored: Vec<Action>,
    /// Were keys wrapped again after the backup?
    pub is_rewrapped: bool,
    /// Time of the last removal of each Keyless client, in milliseconds since 1970.
    removals: BTreeMap<CertId, u64>,
    /// Time of the last removal of each zone, in milliseconds since 1970.
    removed_zones: HashMap<ZoneId, u64>,
    /// Tokens of each zone.
    made: HashMap<ZoneId, Vec<CertId>>,
    /// The last change of each subject after the backup.
    changes: BTreeMap<String, Action>,
}

impl Actions {
    /// Reads the log and the copies of other authorities' logs next to it, for a backup with the changes up to
    /// `until_ms`. Blocks.
    ///
    /// # Errors
    /// [`AuditError`].
    pub fn read(log: &Path, until_ms: u64) -> Result<Self, AuditError> {
        let serve = file::directory(log);
        let list = || mirror::copies(serve).map_err(|source| AuditError::File { path: serve.to_owned(), source });
        // The copy of a restored authority's log is moved aside at about this time.
        for _ in 1..READS_MAX {
            let copies = list()?;
            let read = Self::read_with(log, copies.clone(), until_ms);
            if list()? == copies {
                return read;
            }
        }
        Self::read_with(log, list()?, until_ms)
    }

    fn read_with(log: &Path, mut logs: Vec<PathBuf>, until_ms: u64) -> Result<Self, AuditError> {
        let mut actions = Self { until_ms, ..Self::default() };
        let is_issuers = |path: &PathBuf| path.parent().and_then(Path::file_stem).is_some_and(|name| name == "issuer");
        logs.retain(|path| !is_issuers(path));
        logs.insert(0, log.to_owned());
        let mut begun = HashSet::new();
        read_merged(&logs, |log, action| {
            // A line that continues an earlier segment is the first one only if that segment is missing.
            if begun.insert(log) && action.action == CONTINUE && action.time_ms + UNDER_WAY_MS >= until_ms {
                actions.missing_before_ms = Some(action.time_ms);
            }
            actions.take(action);
        })?;
        Ok(actions)
    }

    fn take(&mut self, action: Action) {
        let is_new = action.time_ms + UNDER_WAY_MS >= self.until_ms;
        self.newest_ms = self.newest_ms.max(action.time_ms);
        let detail = |name: &str| action.details.get(name).map(String::as_str).unwrap_or_default();
        let machine = || action.subject.strip_prefix("machine/")?.parse::<MachineId>().ok();
        let token = || action.subject.strip_prefix("token/")?.parse::<CertId>().ok();
        match action.action.as_str() {
            "revoke machines" => {
                let machines = detail("machines").split(' ').filter_map(|id| id.parse::<MachineId>().ok());
                let revoked = |id: MachineId| {
                    (id.clone(), Revoked { id, at_ms: action.time_ms, reason: detail("reason").to_owned() })
                };
                self.revoked.extend(machines.map(revoked));
            }
            "enrol machine" => {
                self.ended.extend(detail("token").parse::<CertId>());
                let mut key_sha256 = [0; 32];
                let key = hex::decode_to_slice(detail("key"), &mut key_sha256);
                if let (Some(id), true, Ok(())) = (machine(), is_new, key) {
                    self.enrol(Enrolled { id, key_sha256, at_ms: action.time_ms });
                }
            }
            "issue machine keys" => {
                if let (Some(id), true, Some(issued)) = (machine(), is_new, read_issued(detail("attributes"))) {
                    let issued = issued.into_iter().map(|one| (one.generation, one.attributes));
                    self.issued.entry(id).or_default().extend(issued);
                }
            }
            "create token" => {
                if let (Ok(zone), Some(id)) = (detail("zone").parse::<ZoneId>(), token()) {
                    self.made.entry(zone).or_default().push(id);
                }
            }
            "revoke token" | "revoke operator token" => {
                self.ended.extend(token());
                self.changes.remove(&action.subject);
            }
            "end tokens of a revoked certificate" => {
                self.ended.extend(detail("tokens").split(' ').filter_map(|id| id.parse::<CertId>().ok()));
            }
            "remove client" => {
                if let Ok(RecordKey::Client(id)) = RecordKey::parse(action.subject.as_bytes()) {
                    self.removals.insert(id, action.time_ms);
                }
                self.changes.remove(&action.subject);
            }
            "remove zone" => {
                let zone = action.subject.strip_prefix("zone/").and_then(|zone| zone.parse::<ZoneId>().ok());
                self.removed_zones.extend(zone.clone().map(|zone| (zone, action.time_ms)));
                for token in zone.and_then(|zone| self.made.remove(&zone)).into_iter().flatten() {
                    self.changes.remove(&RecordKey::Token(token.clone()).to_string());
                    self.ended.insert(token);
                }
            }
            "wrap keys again" => self.is_rewrapped |= is_new,
            _ => self.take_rotation(&action),
        }
        if is_new && action.details.contains_key("policy_id") {
            self.stored.push(action.clone());
        }
        if is_new && CHANGES.contains(&action.action.as_str()) {
            self.changes.insert(action.subject.clone(), action);
        }
    }

    /// Notes a machine's newest key. A repeated attempt has the same key as an earlier line.
    pub(super) fn enrol(&mut self, enrolled: Enrolled) {
        let newest = RevokedKey { id: enrolled.id.clone(), key_sha256: enrolled.key_sha256 };
        if let Some(Enrolled { id, key_sha256, .. }) = self.enrolled.insert(enrolled.id.clone(), enrolled) {
            self.replaced_keys.insert(RevokedKey { id, key_sha256 });
        }
        self.replaced_keys.remove(&newest);
    }

    fn take_rotation(&mut self, action: &Action) {
        let Some(numbers) = action.subject.strip_prefix("generation ") else { return };
        let numbers: Vec<Generation> = numbers.split(" to ").filter_map(|n| n.parse().ok().map(Generation)).collect();
        let detail = |name: &str| action.details.get(name).map(String::as_str).unwrap_or_default();
        match (action.action.as_str(), &numbers[..]) {
            ("start rotation", _) => {
                let machines: Vec<MachineId> = detail("machines").split(' ').filter_map(|id| id.parse().ok()).collect();
                self.because = Some(match detail("because") {
                    "routine" => Because::Routine,
                    "machines" if !machines.is_empty() => Because::Machines(machines),
                    _ => Because::Compromised,
                });
            }
            ("switch generation", &[old, new]) => {
                // Another process may have started the rotation. To suspect too much is the safe mistake.
                let known = self.switches.remove(&new).map(|switch| switch.because);
                let because = known.or_else(|| self.because.take()).unwrap_or(Because::Compromised);
                self.switches.insert(new, Switch { old, new, because, at_ms: action.time_ms });
            }
            ("cancel rotation", [new]) => drop(self.switches.remove(new)),
            _ => {}
        }
    }

    /// The newest switch of generations.
    pub fn switch(&self) -> Option<&Switch> {
        self.switches.values().next_back()
    }

    /// Was this token of the store ended? The line that created it may be in a segment that was removed.
    pub fn has_ended(&self, record_index: &RecordIndex, token: &Token) -> bool {
        let made_ms = record_index.standing(&RecordKey::Token(token.id.clone())).time_ms;
        let is_removed = |zone: &ZoneId| self.removed_zones.get(zone).is_some_and(|removed_ms| made_ms < *removed_ms);
        self.ended.contains(&token.id) || matches!(&token.scope, TokenScope::Zone(zone) if is_removed(zone))
    }

    /// The Keyless clients of the store that were removed after their records were signed.
    pub fn removed_clients(&self, record_index: &RecordIndex) -> Vec<CertId> {
        let is_back = |(id, removed_ms): &(&CertId, &u64)| {
            let standing = record_index.standing(&RecordKey::Client((*id).clone()));
            standing.live && standing.time_ms <= **removed_ms
        };
        self.removals.iter().filter(is_back).map(|(id, _)| id.clone()).collect()
    }

    /// The restriction that was set after the backup and not lifted, if the store does not have it.
    pub fn restriction(&self, record_index: &RecordIndex) -> Option<Restriction> {
        let action = self.changes.get(&RecordKey::Restriction.to_string());
        let action = action.filter(|action| !is_there(record_index, action))?;
        let detail = |name: &str| action.details.get(name).cloned();
        let policy = Policy::parse_with(&detail("compiled")?, &Limits::FORMAT).ok()?;
        Some(Restriction {
            text: detail("text")?,
            canonical: detail("condition")?,
            compiled: (&policy).into(),
            since_ms: action.time_ms,
            no_serving: detail("no_serving")? == "true",
            moved: Vec::new(),
        })
    }

    /// The changes after the backup that the store does not have, the oldest first. Changes that were repeated since
    /// are left out.
    pub fn lost(&self, record_index: &RecordIndex) -> Vec<LostChange> {
        let mut lost: Vec<&Action> = self.changes.values().filter(|action| !is_there(record_index, action)).collect();
        lost.sort_by_key(|action| action.time_ms);
        let show = |action: &Action| {
            let names = ["names", "domains", "name", "condition"].iter().find_map(|name| action.details.get(*name));
            LostChange {
                time: rfc3339(action.time_ms / 1_000),
                actor: action.actor.clone(),
                action: action.action.clone(),
                subject: action.subject.clone(),
                names: names.cloned().unwrap_or_default(),
            }
        };
        lost.into_iter().map(show).collect()
    }
}

/// Does the store have the result of this action, or something newer in its place?
fn is_there(record_index: &RecordIndex, action: &Action) -> bool {
    let is_newer = |key: &RecordKey| {
        let standing = record_index.standing(key);
        standing.live && standing.time_ms >= action.time_ms
    };
    let Ok(key) = RecordKey::parse(action.subject.as_bytes()) else {
        // The subject is a data center.
        let drains = action.action.starts_with("drain");
        let mut machines =
            record_index.machines().values().filter(|machine| machine.data_center.as_str() == action.subject);
        return machines.all(|machine| (machine.state == MachineState::Draining) == drains);
    };
    if ["delete", "remove", "lift"].iter().any(|ends| action.action.starts_with(ends)) {
        let is_gone = |key: &RecordKey| !record_index.standing(key).live || is_newer(key);
        return match &key {
            // The standing order is deleted with it, and may have been the only record.
            RecordKey::Request(zone, id) => is_gone(&key) && is_gone(&RecordKey::Order(zone.clone(), id.clone())),
            _ => is_gone(&key),
        };
    }
    match &key {
        // A certificate that was uploaded again has another id.
        RecordKey::Cert(..) => {
            let names = action.details.get("names").into_iter().flat_map(|names| names.split(' '));
            let mut names = names.filter_map(|name| name.parse::<Hostname>().ok()).peekable();
            let certs = |name: &Hostname| record_index.sni(name).map(|sni| sni.certs).unwrap_or_default();
            let serves = |name: Hostname| {
                certs(&name).iter().any(|cert| is_newer(&RecordKey::Cert(cert.zone.clone(), cert.id.clone())))
            };
            is_newer(&key) || (names.peek().is_some() && names.all(serves))
        }
        RecordKey::Token(_) => {
            let zone = action.details.get("zone").and_then(|zone| zone.parse::<ZoneId>().ok());
            let scope = zone.map_or(TokenScope::Operator, TokenScope::Zone);
            let name = action.details.get("name").map(String::as_str).unwrap_or_default();
            let alike = |token: &&Token| token.scope == scope && token.name == name;
            record_index.tokens().filter(alike).any(|token| is_newer(&RecordKey::Token(token.id.clone())))
        }
        _ => is_newer(&key),
    }
}
