//! What a restriction waits for, from the records, the inventory and the machines' reports.
//!
//! Invariant: a restriction is finished only if all of these hold. A rotation that started under it has ended. The
//! generations in use have keys of its narrowed policies only, and no secret is under another policy. No machine in the
//! place has a key with attributes from elsewhere. Each of them has reported that its older attribute keys are erased.

use std::collections::HashMap;

use cinnabar_abe::{Attributes, Policy, PolicyId};
use cinnabar_authority_api::http::{Blocker, RestrictionView};
use cinnabar_authority_api::limits::ROTATION_MACHINES_MAX;
use cinnabar_authority_api::records::{RestrictedPlace, Restriction, Rotation, State};
use cinnabar_authority_api::schema::Facts;
use cinnabar_authority_api::{DataCenterId, Generation, MachineId, RecordKey};
use cinnabar_runtime::simulation::is_planted;

use crate::customers::policies::revocation::RevokedKeys;
use crate::fleet::inventory::Inventory;
use crate::fleet::reports::Reports;
use crate::limits::ROTATION_NAMES_MAX;
use crate::records::record_index::{MachineInfo, RecordIndex};
use crate::words::count;

const ROTATE: &str = "cinnabar rotate start";

/// Input of the decision.
pub struct Evidence<'a> {
    /// The records.
    pub record_index: &'a RecordIndex,
    /// The operator's inventory.
    pub inventory: &'a Inventory,
    /// The machines' reports.
    pub reports: &'a Reports,
    /// Is the secret key of the active generation sealed?
    pub is_sealed: bool,
}

impl Evidence<'_> {
    /// The restriction in force, with its progress.
    pub fn view(&self) -> Option<RestrictionView> {
        let (record_index, rotations) = (self.record_index, self.record_index.rotations());
        let (restriction, place) = (rotations.restriction()?, rotations.place()?);
        let misplaced = misplaced(record_index, self.inventory, &place.allowed);
        let has_ended = under(record_index, restriction).any(|rotation| !rotation.is_under_way());
        let must_rotate = needs_rotation(record_index, self.inventory);
        let mut waits_for = self.wrapping(must_rotate);
        if must_rotate {
            let reason = match rotations.current() {
                Some(_) => "another rotation, after the one under way",
                None => "a rotation: attribute keys in the place can still open customers' keys",
            };
            waits_for.push(blocker(None, reason, ROTATE));
        } else if !has_ended || !misplaced.is_empty() || wider_keys(record_index).next().is_some() {
            waits_for.push(blocker(None, "the end of the rotation", "cinnabar rotate status"));
        }
        waits_for.extend(misplaced.iter().take(ROTATION_NAMES_MAX).map(|id| {
            let reason = "it has moved into the place, and has a key with attributes from elsewhere";
            blocker(Some(*id), reason, "")
        }));
        if has_ended {
            waits_for.extend(self.unconfirmed(place));
        }
        let finished = waits_for.is_empty() || is_planted("restriction-finished-early");
        Some(RestrictionView { finished, waits_for, ..restriction.into() })
    }

    /// What the end of the last restriction waits for.
    pub fn lift(&self) -> Vec<Blocker> {
        if self.record_index.rotations().restriction().is_some() { Vec::new() } else { self.wrapping(false) }
    }

    /// The wait for secrets that are not under their effective policy, after the unseal that they or a rotation need.
    fn wrapping(&self, must_rotate: bool) -> Vec<Blocker> {
        let (record_index, revoked) = (self.record_index, RevokedKeys::of(self.record_index));
        let (mut left, mut is_held_back) = (0, false);
        for (policy, keys) in record_index.uses().counts() {
            // A policy key without a ciphertext cannot be opened, so its secrets are never wrapped again.
            if !is_effective(record_index, &policy.id.0) && record_index.encrypted_for(policy).next().is_some() {
                left += keys;
                is_held_back |= revoked.holds_back(policy);
            }
        }
        let mut waits = Vec::new();
        if self.is_sealed && (left > 0 || must_rotate) {
            waits.push(blocker(None, "an unseal of the system keys", "cinnabar-issuer unseal --dir DIR --for 1h"));
        }
        if left > 0 {
            let keys = count(left, "customer key", "customer keys");
            waits.push(blocker(None, &format!("{keys} to be wrapped again"), ""));
        }
        if is_held_back && !must_rotate {
            waits.push(blocker(None, "a rotation: a revoked machine could open these keys otherwise", ROTATE));
        }
        waits
    }

    /// Machines in the place that have not reported that their keys of destroyed generations are erased.
    fn unconfirmed(&self, place: &RestrictedPlace) -> Vec<Blocker> {
        let record_index = self.record_index;
        let in_use = record_index.systems().values().find(|system| system.state != State::Destroyed);
        let oldest = in_use.map_or(0, |system| system.generation.get());
        let left = record_index.trusted().filter(|(id, machine)| {
            machine.is_in(id, Some(place))
                && record_index.ever_issued_in(id).any(|(generation, _)| generation.get() < oldest)
                && self.reports.oldest_generation(id) < oldest
        });
        let left: Vec<&MachineId> = left.map(|(id, _)| id).take(ROTATION_NAMES_MAX).collect();
        let silent = self.reports.silent_machines(left.iter().copied());
        let unconfirmed = |id: &MachineId| {
            if silent.contains(id) {
                let reason = "it is silent, and may still have its old attribute keys";
                blocker(Some(id), reason, &format!("cinnabar machine revoke {id} --reason restricted"))
            } else {
                blocker(Some(id), "its report that its old attribute keys are erased", "")
            }
        };
        left.into_iter().map(unconfirmed).collect()
    }
}

fn blocker(machine: Option<&MachineId>, reason: &str, advice: &str) -> Blocker {
    Blocker { machine: machine.cloned(), reason: reason.to_owned(), advice: advice.to_owned() }
}

/// Is this the policy that keys are encrypted under now, with the restriction in force or without any?
fn is_effective(record_index: &RecordIndex, policy: &PolicyId) -> bool {
    let rotations = record_index.rotations();
    rotations.effective(&rotations.own(policy)) == Some(*policy)
}

fn is_in_use(record_index: &RecordIndex, generation: Generation) -> bool {
    record_index.systems().get(&generation).is_some_and(|system| system.state != State::Destroyed)
}

/// The generation, if it is in use, of each policy key that the restriction in force has not narrowed.
fn wider_keys(record_index: &RecordIndex) -> impl Iterator<Item = Generation> {
    let wider = record_index.policies_ever().filter(move |info| !is_effective(record_index, &info.record.id.0));
    wider.map(|info| info.record.generation).filter(move |generation| is_in_use(record_index, *generation))
}

/// The rotations that started under this very restriction and were not cancelled. Those before a restore do not count:
/// the restriction may have been lifted after the backup.
fn under<'a>(record_index: &'a RecordIndex, restriction: &Restriction) -> impl Iterator<Item = &'a Rotation> + use<'a> {
    let (start, restored_ms) = (restriction.at_start(), record_index.standing(&RecordKey::History).time_ms);
    record_index.rotations().all().filter(move |rotation| {
        rotation.restriction.as_ref() == Some(&start)
            && rotation.started_ms >= restored_ms
            && !record_index.is_cancelled(rotation)
    })
}

/// Must another rotation start before the restriction in force can be finished?
pub fn needs_rotation(record_index: &RecordIndex, inventory: &Inventory) -> bool {
    let rotations = record_index.rotations();
    let (Some(restriction), Some(place)) = (rotations.restriction(), rotations.place()) else { return false };
    let Some(newest) = under(record_index, restriction).last() else { return true };
    let misplaced = misplaced(record_index, inventory, &place.allowed);
    let machines = misplaced.into_iter().filter_map(|id| record_index.machines().get(id));
    let misissued = machines.flat_map(|machine| opens(record_index, machine, &place.allowed));
    // A rotation ends only the keys of earlier generations.
    misissued.chain(wider_keys(record_index)).any(|generation| generation >= newest.generation)
}

/// The list for [`Restriction::moved`]: as many machines as the record has room for.
pub fn moved(record_index: &RecordIndex, inventory: &Inventory, restriction: &Restriction) -> Vec<MachineId> {
    let Ok(allowed) = restriction.compiled.policy() else { return Vec::new() };
    let is_unmarked = |id: &&MachineId| {
        let newest = record_index.machines().get(*id).and_then(|machine| machine.issued.last());
        newest.is_some_and(|(_, set)| allowed.is_satisfied_by(set))
    };
    let misplaced = misplaced(record_index, inventory, &allowed);
    misplaced.into_iter().filter(is_unmarked).take(ROTATION_MACHINES_MAX).cloned().collect()
}

/// Machines, revoked ones too, that the inventory puts in the place while one of their keys satisfies the restriction.
fn misplaced<'a>(record_index: &'a RecordIndex, inventory: &Inventory, allowed: &Policy) -> Vec<&'a MachineId> {
    // Machines of a data center are mostly alike: the result for the last one is kept.
    let mut last: HashMap<&DataCenterId, (&Facts, bool)> = HashMap::new();
    let mut found = Vec::new();
    for (id, machine) in record_index.machines() {
        let Some(facts) = inventory.machine(id) else { continue };
        let known = last.get(&facts.data_center).filter(|(other, _)| *other == facts).map(|(_, is_in)| *is_in);
        let is_in = known.unwrap_or_else(|| is_listed_in_place(record_index, facts, allowed));
        last.insert(&facts.data_center, (facts, is_in));
        if is_in && opens(record_index, machine, allowed).next().is_some() {
            found.push(id);
        }
    }
    found
}

/// Would a key with the attributes of the inventory fail the restriction?
fn is_listed_in_place(record_index: &RecordIndex, facts: &Facts, allowed: &Policy) -> bool {
    let cluster = record_index.verifier().cluster();
    let pairs = record_index.schema().and_then(|(_, schema)| schema.attributes(cluster, facts).ok());
    pairs.and_then(|pairs| Attributes::new(pairs).ok()).is_some_and(|due| !allowed.is_satisfied_by(&due))
}

/// The generations, not destroyed, in which a machine's key satisfies the restriction.
fn opens(record_index: &RecordIndex, machine: &MachineInfo, allowed: &Policy) -> impl Iterator<Item = Generation> {
    let satisfying = machine.issued.iter().filter(move |(_, set)| allowed.is_satisfied_by(set));
    satisfying.map(|(generation, _)| *generation).filter(move |generation| is_in_use(record_index, *generation))
}
