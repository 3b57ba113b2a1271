//! Progress of a rotation and its next piece of work: one decision from the records and the machines' reports.
//!
//! Invariant: no step is stored. The same records give the same answer in every process, also after a restart. Machines
//! that do not report are not waited for. No process switches or destroys a generation while a machine that reports to
//! another process is not ready, or while too few machines report to any process. No generation is destroyed while a
//! secret is wrapped to one of its policy keys, not even by force.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use cinnabar_authority_api::http::{Blocker, RotationView, Share, Step};
use cinnabar_authority_api::records::{Because, PolicyRef, Rotation, State};
use cinnabar_authority_api::{Generation, MachineId, RecordKey};
use cinnabar_runtime::timestamp::rfc3339;

use super::named;
use super::others::Tally;
use crate::fleet::reports::{GenerationReport, GenerationReports, SILENT_MS, SharedReport};
use crate::issuer::Access;
use crate::limits::{ENDED_AT_ONCE, ENDED_BYTES_MAX, ENDED_KEY_BYTES, ROTATION_NAMES_MAX};
use crate::records::publisher::split_writes;
use crate::records::record_index::{PolicyInfo, RecordIndex};
use crate::rotation::wrapping::Pending;

/// Next piece of work.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Make the new generation the active one, and the old one retiring.
    Switch,
    /// Destroy the old generation.
    Destroy,
    /// Destroy these policy keys: they are of a destroyed generation.
    End(Vec<PolicyRef>),
    /// Write the end of the rotation into its record.
    Finish,
    /// Nothing, until something else changes.
    Wait,
}

/// Input of a decision.
pub struct Observations<'a> {
    /// The records.
    pub record_index: &'a RecordIndex,
    /// Reports of machines to this process.
    pub hearing: &'a GenerationReports,
    /// Counts from the other processes of the authority.
    pub others: Tally,
    /// Policy keys and customers' keys that must be replaced or wrapped again.
    pub pending: Pending,
    /// Access of this process to the secret key of a generation.
    pub access: &'a dyn Fn(Generation) -> Access,
}

/// Progress of a rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// Next piece of work, unless the rotation is paused.
    pub next: Next,
    /// The rotation as operators see it. Each of its lists of waits has at most [`ROTATION_NAMES_MAX`] entries.
    pub view: RotationView,
}

impl Progress {
    /// Determines the progress of a rotation and its next piece of work.
    pub fn of(rotation: &Rotation, seen: &Observations<'_>) -> Self {
        let (record_index, generation) = (seen.record_index, rotation.generation);
        let fleet = Fleet::of(rotation, seen);
        let (keyless, unproven) = (fleet.behind(|report| report.generation), fleet.behind(|report| report.proven));
        let state = |generation| record_index.systems().get(&generation).map_or(State::Prepared, |system| system.state);
        let is_cancelled = record_index.is_cancelled(rotation);
        // One of the two generations is given up or destroyed: only its policy keys are left to destroy.
        let is_decided = is_cancelled || state(rotation.replaces) == State::Destroyed;
        // With force, machines need no proof, but they still need their new keys.
        let late = if rotation.forced { &keyless } else { &unproven };
        let step = match state(generation) {
            _ if !rotation.is_under_way() => Step::Done,
            _ if is_decided => Step::Destroy,
            State::Prepared if !keyless.is_empty() => Step::Issue,
            State::Prepared => Step::Switch,
            _ if seen.pending.policy_keys > 0 => Step::Renew,
            _ if seen.pending.customer_keys > 0 => Step::Wrap,
            _ if !late.is_empty() || waits_for_canaries(rotation, record_index) => Step::Prove,
            _ => Step::Destroy,
        };
        // Only a process that has a generation's secret key may make it the only generation: no other process may still
        // have the key.
        let is_here = (seen.access)(generation) != Access::Missing;
        // Until the switch, another process may have wrapped a secret to an old key.
        let knows_all = record_index.is_followed_to(&RecordKey::System(generation));
        let next = match step {
            Step::Switch if is_here && fleet.may_decide(step) => Next::Switch,
            Step::Destroy if is_decided => ending(record_index),
            Step::Destroy if is_here && knows_all && fleet.may_decide(step) => Next::Destroy,
            _ => Next::Wait,
        };
        let (policy_keys, customer_keys) = renewed(generation, record_index);
        let behind: &[Member<'_>] = match step {
            Step::Issue => &keyless,
            Step::Prove => late,
            _ => &[],
        };
        let machines = behind.iter().map(|(id, report)| waits_for_machine(id, *report, rotation));
        let others = if is_decided { Vec::new() } else { waits_for_others(rotation, step, &fleet, seen) };
        let waits_for = others.into_iter().chain(machines);
        let has_key =
            |report: Option<&GenerationReport>| report.map_or(0, |report| report.generation) >= generation.get();
        let spared = unproven.iter().filter(|(_, report)| rotation.forced && has_key(*report)).map(|(id, _)| id);
        let not_waited_for = fleet.others.iter().chain(spared);
        let view = RotationView {
            generation: generation.get(),
            replaces: rotation.replaces.get(),
            because: named(&rotation.because).to_owned(),
            machines: if let Because::Machines(lost) = &rotation.because { lost.clone() } else { Vec::new() },
            state: state_name(rotation, is_cancelled).to_owned(),
            step,
            started_on: rfc3339(rotation.started_ms / 1_000),
            ended_on: (!rotation.is_under_way()).then(|| rfc3339(rotation.ended_ms / 1_000)),
            policy_keys,
            machine_keys: fleet.share(&keyless),
            customer_keys,
            proofs: fleet.share(&unproven),
            waits_for: waits_for.take(ROTATION_NAMES_MAX).collect(),
            not_waited_for: not_waited_for.take(ROTATION_NAMES_MAX).map(|id| (*id).clone()).collect(),
        };
        Self { next, view }
    }

    /// Counts of this process's machines, for the other processes.
    pub fn tally(&self, generation: Generation) -> Tally {
        let RotationView { machine_keys, proofs, .. } = &self.view;
        let [machines, keyless, unproven] =
            [machine_keys.of, machine_keys.left(), proofs.left()].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
        Tally { generation: generation.get(), machines, keyless, unproven }
    }
}

fn state_name(rotation: &Rotation, is_cancelled: bool) -> &'static str {
    match (rotation.is_under_way(), rotation.paused) {
        _ if is_cancelled => "cancelled",
        (false, _) => "ended",
        (true, true) => "paused",
        (true, false) => "under-way",
    }
}

/// Is a canary still under the old generation? Its probes would fail after that is destroyed. Force accepts this.
fn waits_for_canaries(rotation: &Rotation, record_index: &RecordIndex) -> bool {
    let mut keys = record_index.canaries().values().filter_map(|canary| record_index.policy(&canary.policy));
    !rotation.forced && keys.any(|key| key.record.generation == rotation.replaces)
}

/// Next piece of work after a generation was destroyed: destroy its policy keys, then end the rotation.
fn ending(record_index: &RecordIndex) -> Next {
    let is_left = |info: &&PolicyInfo| {
        let (key, system) = (info.record.reference(), record_index.systems().get(&info.record.generation));
        system.is_some_and(|system| system.state == State::Destroyed)
            && (!record_index.uses().contains(&key) || record_index.encrypted_for(&key).next().is_some())
    };
    let frame = usize::try_from(ENDED_KEY_BYTES).unwrap_or(ENDED_BYTES_MAX);
    let left = record_index.policies().filter(is_left).take(ENDED_AT_ONCE);
    let left = left.map(|info| (info.record.reference(), frame + info.record.compiled.to_string().len()));
    split_writes(left, ENDED_AT_ONCE, ENDED_BYTES_MAX).into_iter().next().map_or(Next::Finish, Next::End)
}

/// The policies in use that have a key of a generation, and the customers' keys that are wrapped to such a key.
fn renewed(generation: Generation, record_index: &RecordIndex) -> (Share, Share) {
    let is_new = |key: Option<&PolicyInfo>| key.is_some_and(|key| key.record.generation >= generation);
    let (rotations, mut policies, mut keys) = (record_index.rotations(), HashSet::new(), Share::default());
    for (key, count) in record_index.uses().counts() {
        policies.insert(rotations.own(&key.id.0));
        keys.of += count;
        keys.done += if is_new(record_index.policy(key)) { count } else { 0 };
    }
    let effective = policies.iter().filter_map(|own| rotations.effective(own));
    let done = effective.filter(|id| is_new(record_index.newest_policy(id))).count();
    (Share { done, of: policies.len() }, keys)
}

// === Machines ===

/// A machine and its last report.
type Member<'a> = (&'a MachineId, Option<&'a GenerationReport>);

/// The machines that a rotation waits for, and the others.
struct Fleet<'a> {
    generation: Generation,
    waited: Vec<Member<'a>>,
    others: Vec<&'a MachineId>,
    /// Machines that report to other processes of the authority, as far as their names are known.
    known_elsewhere: Vec<&'a SharedReport>,
    /// Number of machines that do not report to this process, without those that an operator excluded.
    silent: usize,
    /// Counts from the other processes of the authority.
    elsewhere: Tally,
    /// Machines among `silent` that were never issued a key of the new generation.
    keyless: usize,
    forced: bool,
}

impl<'a> Fleet<'a> {
    fn of(rotation: &Rotation, seen: &Observations<'a>) -> Self {
        let mut fleet = Self {
            generation: rotation.generation,
            waited: Vec::new(),
            others: Vec::new(),
            known_elsewhere: Vec::new(),
            silent: 0,
            elsewhere: seen.others,
            keyless: 0,
            forced: rotation.forced,
        };
        for (id, info) in seen.record_index.trusted() {
            let report = seen.hearing.machines.get(id);
            let ago = report.map_or(seen.hearing.since, |report| report.ago);
            let is_silent = ago >= Duration::from_millis(SILENT_MS);
            let is_excluded = rotation.excluded.binary_search(id).is_ok();
            if is_silent || is_excluded {
                match seen.hearing.elsewhere.get(id).filter(|_| !is_excluded) {
                    Some(said) => fleet.known_elsewhere.push(said),
                    None => fleet.others.push(id),
                }
                fleet.silent += usize::from(!is_excluded);
                fleet.keyless += usize::from(!is_excluded && info.words(rotation.generation).is_none());
            } else {
                fleet.waited.push((id, report));
            }
        }
        fleet
    }

    /// Machines whose reported generation (`said`) is older than the new one.
    fn behind(&self, said: impl Fn(&GenerationReport) -> u32) -> Vec<Member<'a>> {
        let is_behind = |(_, report): &&Member<'a>| report.map_or(0, &said) < self.generation.get();
        self.waited.iter().filter(is_behind).copied().collect()
    }

    fn share(&self, behind: &[Member<'a>]) -> Share {
        Share { done: self.waited.len() - behind.len(), of: self.waited.len() }
    }

    /// Number of machines that report to other processes of the authority and delay a step. With force, they need no
    /// proof either.
    fn behind_elsewhere(&self, step: Step) -> u32 {
        match step {
            Step::Switch => self.elsewhere.keyless,
            Step::Destroy if self.forced => self.elsewhere.keyless,
            Step::Destroy => self.elsewhere.unproven,
            _ => 0,
        }
    }

    /// Machines that report to other processes of the authority and delay a step, if their names are known.
    fn named_elsewhere(&self, step: Step) -> impl Iterator<Item = &'a MachineId> {
        let wants_key = step == Step::Switch || self.forced;
        let generation = self.generation.get();
        let is_behind = move |said: &&&SharedReport| if wants_key { said.generation } else { said.proven } < generation;
        self.known_elsewhere.iter().filter(is_behind).map(|said| &said.machine)
    }

    /// Number of machines that report to any process of the authority, and of those that report to none.
    fn report(&self) -> (usize, usize) {
        let elsewhere = self.silent.min(usize::try_from(self.elsewhere.machines).unwrap_or(usize::MAX));
        (self.waited.len() + elsewhere, self.silent - elsewhere)
    }

    /// Are the machines of the other processes ready, too, and do enough machines report to any process?
    fn may_decide(&self, step: Step) -> bool {
        let (report, silent) = self.report();
        // With force, the records decide about machines that report to none: they contain which keys were issued.
        let unready = if self.forced { silent.min(self.keyless) } else { silent };
        self.behind_elsewhere(step) == 0 && report + silent - unready >= unready
    }
}

// === Waits ===

fn waits_for_machine(id: &MachineId, report: Option<&GenerationReport>, rotation: &Rotation) -> Blocker {
    let Some(report) = report else {
        // After a restart of this process, the machine may well have its key.
        let reason = "no report yet to this process of the authority".to_owned();
        return Blocker { reason, ..blocker(id, false, "", rotation) };
    };
    let last = format!("last report {} s ago", report.ago.as_secs());
    blocker(id, report.generation >= rotation.generation.get(), &last, rotation)
}

/// A machine that lacks its new key, or else its proof. `reports` describes its reports.
fn blocker(id: &MachineId, has_key: bool, reports: &str, rotation: &Rotation) -> Blocker {
    let reason = match has_key {
        false => format!("no key of generation {} yet, {reports}", rotation.generation),
        true => format!("not shown yet that it works without generation {}, {reports}", rotation.replaces),
    };
    Blocker { machine: Some(id.clone()), reason, advice: format!("cinnabar rotate exclude {id}") }
}

/// Everything that a rotation waits for except this process's machines.
fn waits_for_others(rotation: &Rotation, step: Step, fleet: &Fleet<'_>, seen: &Observations<'_>) -> Vec<Blocker> {
    let (old, new) = (rotation.replaces, rotation.generation);
    let other = |reason: String, advice: String| Blocker { machine: None, reason, advice };
    let needed = match step {
        Step::Issue => Some(new),
        Step::Renew | Step::Wrap => Some(old),
        _ => None,
    };
    // At every step: machines that ask this process get no key of this generation.
    let missing = (step != Step::Done && (seen.access)(new) == Access::Missing).then_some(new);
    let generations: BTreeSet<Generation> = needed.into_iter().chain(missing).collect();
    let is_prepared = seen.record_index.systems().get(&new).is_some_and(|system| system.state == State::Prepared);
    let lost = |generation: Generation| match generation == new && is_prepared {
        true => ", or cancel if it is lost: `cinnabar rotate cancel`",
        false => "",
    };
    let sealed = generations.into_iter().filter_map(|generation| match (seen.access)(generation) {
        Access::Open => None,
        Access::Sealed => Some(format!("the secret key of generation {generation} is sealed")),
        Access::Missing => Some(format!(
            "this process has no secret key of generation {generation}: start an authority that has it, or restore a \
             backup{}",
            lost(generation)
        )),
    });
    let unseal = |reason| other(reason, "cinnabar-issuer unseal --dir DIR --for 1h".to_owned());
    let mut waits: Vec<Blocker> = sealed.map(unseal).collect();
    if step == Step::Prove && waits_for_canaries(rotation, seen.record_index) {
        waits.push(other("the canaries are not issued again yet".to_owned(), String::new()));
    }
    if matches!(step, Step::Switch | Step::Destroy) && !fleet.may_decide(step) {
        let (behind, (report, silent)) = (fleet.behind_elsewhere(step), fleet.report());
        let elsewhere = |id| blocker(id, step != Step::Switch, "reports to another process of the authority", rotation);
        let named: Vec<Blocker> = fleet.named_elsewhere(step).map(elsewhere).collect();
        if behind > 0 && !named.is_empty() {
            waits.extend(named);
            return waits;
        }
        let keyless = match rotation.forced {
            true => format!(", and {} have no key of generation {new}", silent.min(fleet.keyless)),
            false => String::new(),
        };
        let reason = match behind {
            0 => format!("only {report} of {} machines report{keyless}", report + silent),
            _ => format!("machines that are not ready report to another process of the authority: {behind}"),
        };
        // Force replaces proofs, but not keys.
        let advice = match behind {
            0 if rotation.forced => "cinnabar machine list",
            0 => "cinnabar rotate finish --force",
            _ => "cinnabar rotate status --authority HOST:PORT",
        };
        waits.push(other(reason, advice.to_owned()));
    }
    waits
}
