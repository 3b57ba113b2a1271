//! Rotation: replaces the system keys by those of the next generation, while traffic runs.
//!
//! Flow: [`Rotations::start`] makes the key pair and writes the rotation's record (`rotation/`). From then on
//! [`Rotations::run`] carries out what `progress` decides from the records: machines fetch their keys of the new
//! generation, one log entry makes it the active one, `wrapping` gives every policy a new key and wraps all secrets to
//! it, machines prove that their new keys work, and the old generation is destroyed with its policy keys.
//! Invariant: each piece of work is one log entry, on the condition that the records it depends on have not changed. A
//! process that dies leaves nothing to resume, and several processes do no work twice.

pub mod cluster_ca;
pub(crate) mod others;
mod progress;
pub mod restriction;
#[cfg(test)]
mod tests;
mod work;
pub mod wrapping;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use cinnabar_authority_api::http::{Blocker, RotationStatus, RotationView, Step};
use cinnabar_authority_api::limits::ROTATION_MACHINES_MAX;
use cinnabar_authority_api::records::{Because, Restriction, Rotation, State, System};
use cinnabar_authority_api::{Generation, MachineId, RecordKey};
use cinnabar_key_storage::calls::Exported;
use cinnabar_key_storage::directory::{KeyStorageError, of_key_storage};
use cinnabar_runtime::Env;
use parking_lot::Mutex;

use self::others::{PeerTallies, Tally};
use self::progress::Observations;
pub use self::progress::{Next, Progress};
use self::restriction::waits::{Evidence, needs_rotation};
use crate::audit::Audit;
use crate::audit::actions::record_action;
use crate::customers::policies::revocation::unrotated;
use crate::fleet::inventory::Inventory;
use crate::fleet::reports::{GenerationReports, Reports};
use crate::issuer::{Access, Issuer};
use crate::machines::issue::World;
use crate::peers::Peers;
use crate::problem::{Code, Problem};
pub use crate::records::due;
use crate::records::publisher::{Plan, PublishError, Publisher};
use crate::records::record_index::RecordIndex;
use crate::records::signers::record_key_view;
use crate::rotation::wrapping::{Pending, pending};
use crate::{failpoint, metrics};

/// Time between two checks of a rotation that waits.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Largest number of waits that the rejection of an early end names.
const LISTED_MAX: usize = 5;

/// Change that an operator makes to the rotation that is under way.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Pause the rotation.
    Pause,
    /// Continue after a pause.
    Resume,
    /// Do not wait for a machine.
    Exclude(MachineId),
    /// End the rotation. Without force this is refused while the rotation waits for something.
    Finish {
        /// Stop waiting for proofs. Machines still get their new keys first.
        force: bool,
    },
    /// Give up the new generation before it is in use, for example because its secret key is lost.
    Cancel,
}

/// Service that carries out rotations.
pub struct Rotations {
    publisher: Arc<Publisher>,
    issuer: Arc<Issuer>,
    reports: Arc<Reports>,
    inventory: Arc<ArcSwap<Inventory>>,
    audit: Arc<Audit>,
    env: Env,
    peers: Arc<Peers>,
    /// Reports of machines to other processes of the authority.
    others: PeerTallies,
    /// Error of the last piece of work; none if it succeeded.
    fault: Mutex<Option<Problem>>,
}

impl Rotations {
    /// Rotates the keys of this issuer. `reports` shows which machines are ready, `inventory` which attributes they
    /// get. `process` is the name of this process of the authority: unique, and the same after a restart.
    pub fn new(process: &str, issuer: Arc<Issuer>, reports: Arc<Reports>, inventory: Arc<ArcSwap<Inventory>>) -> Self {
        let (publisher, audit, env) = (issuer.publisher.clone(), issuer.audit.clone(), issuer.env.clone());
        let (others, fault) = (PeerTallies::new(others::ROTATION, process), Mutex::default());
        Self { publisher, issuer, reports, inventory, audit, env, peers: Arc::default(), others, fault }
    }

    /// Sends each new generation to these authorities, and leaves the steps to their leader.
    #[must_use]
    pub fn with_peers(self, peers: Arc<Peers>) -> Self {
        Self { peers, ..self }
    }

    /// Carries out rotations until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            let done = self.look().await;
            let fault = done.as_ref().err().cloned();
            let before = std::mem::replace(&mut *self.fault.lock(), fault.clone());
            if let Some(problem) = fault.filter(|problem| before.as_ref() != Some(problem)) {
                tracing::warn!(problem = problem.detail(), "the rotation cannot continue; retrying");
            }
            if !matches!(done, Ok(true)) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Does the next piece of work; returns false if there is none for now.
    ///
    /// # Errors
    /// `sealed`, `unavailable`, `conflict`, `internal`: call it again.
    pub async fn look(&self) -> Result<bool, Problem> {
        self.publisher.guard().check()?;
        let forgotten = self.forget_destroyed().await;
        let hearing = self.reports.hearing();
        let Some((rotation, mut progress)) = self.current(&hearing) else { return forgotten.map(|()| false) };
        let is_going = !rotation.paused && forgotten.is_ok() && self.peers.is_leader();
        // Also during a pause: the others assume that a process has ended when it is silent for a minute.
        if !matches!(progress.next, Next::End(_) | Next::Finish) {
            let is_deciding = is_going && matches!(progress.next, Next::Switch | Next::Destroy);
            self.exchange(&rotation, &progress, is_deciding).await?;
            let Some((_, again)) = self.current(&hearing) else { return Ok(false) };
            progress = again;
        }
        forgotten?;
        if !is_going || progress.next == Next::Wait {
            return Ok(false);
        }
        self.advance(&rotation, &progress.next, &hearing).await?;
        if progress.next == Next::Finish
            && let Err(error) = self.others.end(self.publisher.client()).await
        {
            tracing::debug!(%error, "cannot delete the rotation's shared reports from the store");
        }
        Ok(true)
    }

    /// Writes the counts of this process's machines for the other processes, and reads theirs.
    async fn exchange(&self, rotation: &Rotation, progress: &Progress, is_deciding: bool) -> Result<(), Problem> {
        let (own, now) = (progress.tally(rotation.generation), self.env.clock.now());
        let exchanged = self.others.exchange(self.publisher.client(), own, is_deciding, now);
        exchanged.await.map_err(|error| PublishError::from(error).into())
    }

    /// The rotation that is under way.
    fn current(&self, hearing: &GenerationReports) -> Option<(Rotation, Progress)> {
        let record_index = self.publisher.record_index().read();
        let active = record_index.active_system().map(|system| system.generation);
        let rotation = record_index.rotations().current().cloned();
        let progress = rotation.as_ref().map(|rotation| self.progress(&record_index, rotation, hearing));
        metrics::rotation(active, progress.as_ref().map(|progress| &progress.view));
        rotation.zip(progress)
    }

    fn progress(&self, record_index: &RecordIndex, rotation: &Rotation, hearing: &GenerationReports) -> Progress {
        let access = |generation| self.issuer.access(record_index, generation);
        let others = self.others.tally(rotation.generation.get(), self.env.clock.now());
        Progress::of(
            rotation,
            &Observations { record_index, hearing, others, pending: pending(record_index), access: &access },
        )
    }

    /// The newest rotation, what it waits for, and the restriction.
    pub fn status(&self) -> RotationStatus {
        let hearing = self.reports.hearing();
        let record_index = self.publisher.record_index().read();
        let mut status = RotationStatus {
            generation: record_index.active_system().map_or(0, |system| system.generation.get()),
            rotation: record_index.rotations().newest().map(|one| self.progress(&record_index, one, &hearing).view),
            due_on: due::due_on(&record_index),
            restriction: self.evidence(&record_index, &self.inventory.load()).view(),
            record_key: record_key_view(record_index.verifier().signers()),
            unrotated: unrotated(&record_index, &BTreeSet::new()).machines,
        };
        drop(record_index);
        // `waits_for` names sealed keys already.
        let fault = self.fault.lock().clone().filter(|problem| problem.code() != Code::Sealed);
        if let (Some(rotation), Some(problem)) = (status.rotation.as_mut().filter(|one| one.state != "ended"), fault) {
            let reason = problem.detail().to_owned();
            rotation.waits_for.insert(0, Blocker { machine: None, reason, advice: String::new() });
        }
        status
    }

    fn evidence<'a>(&'a self, record_index: &'a RecordIndex, inventory: &'a Inventory) -> Evidence<'a> {
        let access = record_index.active_system().map(|system| self.issuer.access(record_index, system.generation));
        Evidence { record_index, inventory, reports: &self.reports, is_sealed: access == Some(Access::Sealed) }
    }

    /// What the end of the last restriction waits for.
    pub fn lift_waits_for(&self) -> Vec<Blocker> {
        self.evidence(&self.publisher.record_index().read(), &self.inventory.load()).lift()
    }

    /// Must another rotation start before the restriction in force can be finished?
    pub fn restriction_needs_one(&self) -> bool {
        needs_rotation(&self.publisher.record_index().read(), &self.inventory.load())
    }

    // === Operators ===

    /// Starts a rotation; a dry run returns what it would have to do.
    ///
    /// # Errors
    /// `rotation-under-way`, also while a generation is still retiring: a machine holds keys of two at most;
    /// `machine-unknown`, `still-trusted`, `too-many`, `invalid-field`, `sealed`, `unavailable`.
    pub async fn start(&self, actor: &str, because: Because, dry_run: bool) -> Result<RotationStatus, Problem> {
        let because = sorted(because)?;
        let started_ms = self.env.clock.unix_ms();
        let rotation = |record_index: &RecordIndex, generation, replaces| Rotation {
            generation,
            replaces,
            because: because.clone(),
            started_ms,
            paused: false,
            excluded: Vec::new(),
            forced: false,
            ended_ms: 0,
            restriction: record_index.rotations().restriction().map(Restriction::at_start),
        };
        let active = {
            let record_index = self.publisher.record_index().read();
            let active = self.may_start(&record_index, &because)?.generation;
            if dry_run {
                return self.foresee(&record_index, &rotation(&record_index, next_number(&record_index)?, active));
            }
            active
        };
        let machines = match &because {
            Because::Machines(machines) => machines.iter().map(MachineId::as_str).collect::<Vec<_>>().join(" "),
            _ => String::new(),
        };
        let details = [("because", named(&because)), ("machines", machines.as_str())];
        record_action(&self.audit, actor, "start rotation", &format!("generation {active}"), &details).await?;
        let (generation, public_key) = self.new_generation().await?;
        let written = self.publisher.transact(|record_index| {
            let System { generation: replaces, mode, .. } = *self.may_start(record_index, &because)?;
            let mut number = next_number(record_index)?;
            let mut plan = Plan::new();
            // Numbers that another start used up: each gets a record. So concurrent starts compete for the same
            // record.
            while number < generation {
                plan.put(System { generation: number, public_key: public_key.clone(), state: State::Destroyed, mode });
                number = number.next().ok_or_else(no_number)?;
            }
            if number != generation {
                return Err(Problem::new(Code::Conflict, "Another process created this generation first."));
            }
            plan.put(System { generation, public_key: public_key.clone(), state: State::Prepared, mode });
            plan.put(rotation(record_index, generation, replaces));
            plan.rest_on(RecordKey::Restriction);
            Ok((plan, ()))
        });
        if let Err(problem) = failpoint::step("start", written).await {
            // After these errors the change may have been written, or may still be.
            if !matches!(problem.code(), Code::Unavailable | Code::Internal) {
                self.discard(generation).await;
            }
            return Err(problem);
        }
        tracing::info!(%generation, replaces = %active, "a rotation has started");
        Ok(self.status())
    }

    /// Makes the next generation, and returns it with its public key once a second issuer has it, if there is one.
    async fn new_generation(&self) -> Result<(Generation, bytes::Bytes), Problem> {
        let (generation, public) = self.issuer.new_generation().await?;
        let export = self.issuer.export(Exported::Generation(generation));
        if let Err(problem) = self.peers.replicate("the new generation", 1, export).await {
            self.discard(generation).await;
            return Err(problem);
        }
        Ok((generation, public.to_bytes().into()))
    }

    /// Deletes a secret key that no record names. One that stays opens nothing.
    async fn discard(&self, generation: Generation) {
        if let Err(left) = self.issuer.destroy_generation(generation).await {
            tracing::warn!(%generation, problem = left.detail(), "cannot delete an unused secret key");
        }
    }

    /// The active generation, if it may be replaced now.
    fn may_start<'a>(&self, record_index: &'a RecordIndex, because: &Because) -> Result<&'a System, Problem> {
        let under_way = |what: String| {
            let hint = "`cinnabar rotate status` shows what it waits for.";
            Problem::new(Code::RotationUnderWay, what).hint(hint)
        };
        if let Some(current) = record_index.rotations().current() {
            return Err(under_way(format!("The rotation to generation {} has not ended.", current.generation)));
        }
        let unready = || Problem::new(Code::Unavailable, "The system has no generation yet.");
        let active = record_index.active_system().ok_or_else(unready)?;
        let is_other = |system: &&System| system.generation != active.generation && system.state != State::Destroyed;
        if let Some(other) = record_index.systems().values().find(is_other) {
            return Err(under_way(format!("Generation {} is still in use.", other.generation)));
        }
        if let Because::Machines(machines) = because {
            let (cluster, inventory) = (record_index.verifier().cluster(), self.inventory.load());
            let world = World { cluster, record_index, inventory: &inventory };
            machines.iter().try_for_each(|id| check_lost(world, id))?;
        }
        Ok(active)
    }

    fn foresee(&self, record_index: &RecordIndex, rotation: &Rotation) -> Result<RotationStatus, Problem> {
        let (hearing, access) = (self.reports.hearing(), |_: Generation| Access::Open);
        let (pending, others) = (Pending::default(), Tally::default());
        let seen = Observations { record_index, hearing: &hearing, others, pending, access: &access };
        Ok(RotationStatus {
            generation: rotation.replaces.get(),
            rotation: Some(Progress::of(rotation, &seen).view),
            due_on: due::due_on(record_index),
            restriction: self.evidence(record_index, &self.inventory.load()).view(),
            record_key: record_key_view(record_index.verifier().signers()),
            unrotated: unrotated(record_index, &BTreeSet::new()).machines,
        })
    }

    /// Refuses to give up a generation while this process lacks the secret key of the previous one: the new one may be
    /// the only one left.
    async fn check_replaced(&self, generation: Generation) -> Result<(), Problem> {
        self.issuer.refresh().await;
        let record_index = self.publisher.record_index().read();
        let old = record_index.rotations().of(generation).map(|rotation| rotation.replaces);
        match old.filter(|old| self.issuer.access(&record_index, *old) == Access::Missing) {
            Some(old) => Err(of_key_storage(&KeyStorageError::NoGeneration(old))),
            None => Ok(()),
        }
    }

    /// Changes the rotation that is under way.
    ///
    /// # Errors
    /// `not-found` when there is none; `machine-unknown`, `too-many`; `rotation-waits` for an end without force while
    /// it waits for something; `rotation-switched` when it is too late to cancel it; `unavailable`.
    pub async fn change(&self, actor: &str, change: Change) -> Result<RotationStatus, Problem> {
        let generation = planned(&self.publisher.record_index().read(), &change)?.0;
        if change == Change::Cancel {
            self.check_replaced(generation).await?;
        }
        let subject = format!("generation {generation}");
        let action = match &change {
            Change::Pause => "pause rotation",
            Change::Resume => "resume rotation",
            Change::Exclude(_) => "exclude machine from rotation",
            Change::Finish { force: true } => "force end of rotation",
            Change::Finish { force: false } => return self.check_waits(),
            Change::Cancel => "cancel rotation",
        };
        let machine = if let Change::Exclude(machine) = &change { machine.as_str() } else { "" };
        record_action(&self.audit, actor, action, &subject, &[("machine", machine)]).await?;
        let written = self.publisher.transact(|record_index| Ok::<_, Problem>((planned(record_index, &change)?.1, ())));
        written.await?;
        Ok(self.status())
    }

    /// Refuses the end of a rotation that waits for something, and names it.
    fn check_waits(&self) -> Result<RotationStatus, Problem> {
        let status = self.status();
        let waits = status.rotation.as_ref().map(|rotation| rotation.waits_for.as_slice()).unwrap_or_default();
        if waits.is_empty() {
            return Ok(status);
        }
        let message = waits.iter().take(LISTED_MAX).map(|waiting| match &waiting.machine {
            Some(machine) => format!("{machine} ({})", waiting.reason),
            None => waiting.reason.clone(),
        });
        let message = message.collect::<Vec<_>>().join("; ");
        let more =
            if waits.len() > LISTED_MAX { format!(", and {} more", waits.len() - LISTED_MAX) } else { String::new() };
        let refused = Problem::new(Code::RotationWaits, format!("It waits: {message}{more}."));
        Err(match status.rotation.as_ref().and_then(consequence) {
            Some(hint) => refused.hint(hint),
            None => refused,
        })
    }
}

/// Consequence, for the machines that a rotation waits for, of force or of their exclusion.
fn consequence(rotation: &RotationView) -> Option<String> {
    let machines: Vec<&str> =
        rotation.waits_for.iter().filter_map(|waits| Some(waits.machine.as_ref()?.as_str())).collect();
    let first = machines.first()?;
    let more = if machines.len() > LISTED_MAX { " and others" } else { "" };
    let named = machines[..machines.len().min(LISTED_MAX)].join(", ") + more;
    Some(match rotation.step {
        Step::Prove => format!(
            "With force it does not wait for proofs: whichever of {named} cannot open its keys by the new generation has \
             other machines sign for it. Those without a key of it are waited for in any case."
        ),
        _ => format!(
            "Force gives no machine its new key. `cinnabar rotate exclude {first}` continues without one: other \
             machines sign for it until it has fetched its key."
        ),
    })
}

/// The rotation's generation, and the plan that writes the change.
fn planned(record_index: &RecordIndex, change: &Change) -> Result<(Generation, Plan), Problem> {
    let current = record_index.rotations().current().filter(|rotation| !record_index.is_cancelled(rotation));
    let none = || Problem::new(Code::NotFound, "No rotation is under way.");
    let mut rotation = current.cloned().ok_or_else(none)?;
    apply(&mut rotation, change, record_index)?;
    let (generation, mut plan) = (rotation.generation, Plan::new());
    if let (Change::Cancel, Some(system)) = (change, record_index.systems().get(&generation)) {
        plan.put(System { state: State::Destroyed, ..system.clone() });
    }
    plan.put(rotation);
    Ok((generation, plan))
}

/// Sorts the machines and removes duplicates.
fn sorted(because: Because) -> Result<Because, Problem> {
    let Because::Machines(mut machines) = because else { return Ok(because) };
    machines.sort_unstable();
    machines.dedup();
    match machines.len() {
        0 => Err(Problem::new(Code::InvalidField, "No machine is named.").at("/machines")),
        len if len > ROTATION_MACHINES_MAX => {
            let detail = format!("{len} machines are named, one rotation allows {ROTATION_MACHINES_MAX}.");
            Err(Problem::new(Code::TooMany, detail).at("/machines").hint("Replace the system keys as compromised."))
        }
        _ => Ok(Because::Machines(machines)),
    }
}

fn named(because: &Because) -> &'static str {
    match because {
        Because::Routine => "routine",
        Because::Machines(_) => "machines",
        Because::Compromised => "compromised",
    }
}

fn no_number() -> Problem {
    crate::problem::internal("a generation", &"no number is left")
}

/// The number after that of the newest generation, also if that was destroyed.
fn next_number(record_index: &RecordIndex) -> Result<Generation, Problem> {
    let last = record_index.systems().last_key_value().map(|(generation, _)| *generation);
    last.map_or(Some(Generation::FIRST), Generation::next).ok_or_else(no_number)
}

/// Refuses a rotation because of a machine that would get the same attributes in the new generation.
fn check_lost(world: World<'_>, id: &MachineId) -> Result<(), Problem> {
    if world.record_index.revoked().contains_key(id) {
        return Ok(());
    }
    if !world.record_index.machines().contains_key(id) {
        return Err(Problem::new(Code::MachineUnknown, format!("There is no machine {id}.")).at("/machines"));
    }
    if world.loses_attributes(id) {
        return Ok(());
    }
    let detail = format!("Machine {id} would get the same keys in the new generation.");
    Err(Problem::new(Code::StillTrusted, detail)
        .at("/machines")
        .hint("Revoke it first (`cinnabar machine revoke`), or give it other attributes in the inventory."))
}

fn apply(rotation: &mut Rotation, change: &Change, record_index: &RecordIndex) -> Result<(), Problem> {
    match change {
        Change::Pause => rotation.paused = true,
        Change::Resume => rotation.paused = false,
        Change::Finish { force } => rotation.forced |= force,
        Change::Cancel => {
            let state = record_index.systems().get(&rotation.generation).map(|system| system.state);
            if state != Some(State::Prepared) {
                let detail = format!("Generation {} is in use already.", rotation.generation);
                return Err(
                    Problem::new(Code::RotationSwitched, detail).hint("Let it end, then start the next rotation.")
                );
            }
            // The rotation must run to its end.
            rotation.paused = false;
        }
        Change::Exclude(machine) => {
            if !record_index.machines().contains_key(machine) {
                return Err(
                    Problem::new(Code::MachineUnknown, format!("There is no machine {machine}.")).at("/machine")
                );
            }
            if let Err(at) = rotation.excluded.binary_search(machine) {
                rotation.excluded.insert(at, machine.clone());
            }
            if rotation.excluded.len() > ROTATION_MACHINES_MAX {
                let detail = format!("A rotation excludes {ROTATION_MACHINES_MAX} machines at most.");
                return Err(Problem::new(Code::TooMany, detail).hint("Revoke permanently lost machines."));
            }
        }
    }
    Ok(())
}
