//! Watch: checks the holders of all policies in use again whenever machines join, leave, drain, are revoked or fall
//! silent.
//!
//! Flow: [`Watch::run`] notices a change; [`evaluate`] finds policies that too few data centers hold, and machines
//! whose keys are out of date; the result goes to metrics, to operators ([`Alarms`]), to the [`webhook`] and to
//! customers ([`Watch::warnings`]). Invariant: the result of an evaluation depends only on its arguments. It takes
//! milliseconds for a thousand policies and machines.

#[cfg(test)]
mod tests;
pub mod webhook;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use ::metrics::gauge;
use arc_swap::ArcSwap;
use cinnabar_abe::PolicyId;
use cinnabar_authority_api::http::{Alarms, Latency, Warning, WeakPolicy};
use cinnabar_authority_api::records::{Accepted, PolicyRef};
use cinnabar_authority_api::{CertId, MachineId, ZoneId};
use cinnabar_runtime::Clock;
use cinnabar_runtime::threads::blocking;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::webhook::Notice;
use crate::customers::accepted::slower;
use crate::customers::expiry;
use crate::customers::policies::revocation::unrotated;
use crate::fleet::inventory::Inventory;
use crate::fleet::preview::{RoundTrips, latency};
use crate::fleet::reachability::unreachable;
use crate::fleet::reports::Reports;
use crate::machines::changes::{compare, lost};
use crate::metrics;
use crate::records::holders::HolderIndex;
use crate::records::publisher::Publisher;
use crate::records::record_index::RecordIndex;
use crate::words::count;

/// Interval at which changes are checked for.
const TICK: Duration = Duration::from_secs(1);
/// Longest time between two evaluations: the policies in use, the measured round trips and the reporting machines can
/// change without a notice.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Pause after an evaluation, as a multiple of its duration.
const SHARE: u32 = 20;
/// Maximum number of policies that an alarm names.
pub const POLICIES_NAMED_MAX: usize = 100;

/// Sets the metrics of policies in use and their holders.
fn show(alarms: &Alarms) {
    gauge!(metrics::WITHOUT_HOLDERS).set(alarms.without_holders as f64);
    gauge!(metrics::FEW_HOLDERS).set(alarms.below_minimum as f64);
    gauge!(metrics::LOST_HOLDERS).set(alarms.weak as f64);
    gauge!(metrics::SILENT).set(alarms.silent as f64);
    gauge!(metrics::UNREACHABLE).set(alarms.unreachable as f64);
    gauge!(metrics::CHANGED).set(alarms.changed as f64);
    gauge!(metrics::UNROTATED).set(alarms.unrotated.machines.len() as f64);
    gauge!(metrics::EXPIRING).set(alarms.ending.near as f64);
    gauge!(metrics::EXPIRED).set(alarms.ending.expired as f64);
}

/// The machines that accept requests and report. If none of them reports, this process is assumed to be unreachable,
/// and all of them count. Machines that a restriction excludes, or that their peers cannot reach, hold no key.
pub fn answering(record_index: &RecordIndex, silent: &HashSet<MachineId>) -> HolderIndex {
    let is_cut_off = is_cut_off(record_index, silent);
    let machines = record_index.live().filter(|(id, _)| is_cut_off || !silent.contains(*id));
    let machines = machines.filter(|(id, _)| !record_index.unreachable().contains(*id));
    let place = record_index.rotations().place();
    HolderIndex::barring(machines.filter_map(|(id, machine)| {
        Some((&machine.data_center, record_index.newest_words(machine)?, machine.is_in(id, place)))
    }))
}

fn is_cut_off(record_index: &RecordIndex, silent: &HashSet<MachineId>) -> bool {
    record_index.live().all(|(id, _)| silent.contains(id))
}

/// Evaluates all policies in use. `silent` are machines that do not report, `index` contains those that do.
pub fn evaluate(
    record_index: &RecordIndex,
    silent: &HashSet<MachineId>,
    index: &HolderIndex,
    inventory: &Inventory,
) -> Alarms {
    let mut alarms =
        Alarms { silent: silent.len(), unreachable: record_index.unreachable().len(), ..Alarms::default() };
    alarms.all_silent = !silent.is_empty() && is_cut_off(record_index, silent);
    let mut holders: HashMap<PolicyId, usize> = HashMap::new();
    let (mut none, mut few) = (BTreeSet::new(), BTreeSet::new());
    for (name, zone) in record_index.zones() {
        let mut used: BTreeMap<PolicyId, usize> = BTreeMap::new();
        for (reference, keys) in record_index.uses().of(name).into_iter().flatten() {
            *used.entry(reference.id.0).or_default() += keys;
        }
        for (id, keys) in used {
            let Some(info) = record_index.newest_policy(&id) else { continue };
            let Some(circuit) = info.circuit() else { continue };
            let count = *holders.entry(id).or_insert_with(|| index.holders(circuit).len());
            let least = zone.limits.data_centers_min;
            if count == 0 {
                none.insert(id);
            }
            if count >= wanted(least, None) {
                continue;
            }
            few.insert(id);
            let least = wanted(least, accepted(record_index, name, &id));
            if count < least {
                let (policy, canonical) = (id.to_string(), info.record.canonical.clone());
                alarms.policies.push(WeakPolicy { policy, canonical, zone: name.clone(), holders: count, least, keys });
            }
        }
    }
    (alarms.without_holders, alarms.below_minimum, alarms.weak) = (none.len(), few.len(), alarms.policies.len());
    alarms.policies.sort_by(|a, b| (a.holders, b.keys, &a.policy).cmp(&(b.holders, a.keys, &b.policy)));
    alarms.policies.truncate(POLICIES_NAMED_MAX);
    out_of_date(record_index, inventory, &mut alarms);
    alarms.unrotated = unrotated(record_index, &BTreeSet::new());
    alarms
}

/// The holders and waits that a zone accepted with its last upload under a policy.
fn accepted<'a>(record_index: &'a RecordIndex, zone: &ZoneId, id: &PolicyId) -> Option<&'a Accepted> {
    // A restriction gives a policy another id; the zone accepted the policy under the earlier one.
    record_index.accepted(zone, id).or_else(|| record_index.accepted(zone, &record_index.rotations().own(id)))
}

/// Number of data centers that should hold a zone's keys under a policy: its minimum, or fewer if it accepted fewer; at
/// least one.
fn wanted(least: u16, accepted: Option<&Accepted>) -> usize {
    accepted.map_or(least, |accepted| least.min(accepted.holders)).max(1).into()
}

/// Finds machines whose keys are out of date. A rotation in progress corrects that already.
fn out_of_date(record_index: &RecordIndex, inventory: &Inventory, alarms: &mut Alarms) {
    let (None, Some((_, schema))) = (record_index.rotations().current(), record_index.schema()) else { return };
    let machines = compare(record_index, schema, inventory);
    alarms.changed = machines.iter().filter(|machine| machine.is_changed()).count();
    alarms.unlisted = machines.iter().filter(|machine| machine.is_unlisted()).count();
    alarms.lost = lost(record_index, &machines);
}

/// Result of one evaluation, with the index that it used.
#[derive(Default)]
struct Findings {
    index: HolderIndex,
    alarms: Alarms,
    /// Waits by policy, for customers' requests.
    waits: Mutex<HashMap<PolicyId, Arc<Latency>>>,
}

/// Evaluates the holders of all policies in use, and publishes the result.
pub struct Watch {
    publisher: Arc<Publisher>,
    reports: Arc<Reports>,
    inventory: Arc<ArcSwap<Inventory>>,
    /// Round trips that machines reported.
    measured: Arc<ArcSwap<RoundTrips>>,
    clock: Arc<dyn Clock>,
    findings: ArcSwap<Findings>,
    notices: watch::Sender<Notice>,
}

impl Watch {
    /// Creates the watch, without a first evaluation.
    pub fn new(
        publisher: Arc<Publisher>,
        reports: Arc<Reports>,
        inventory: Arc<ArcSwap<Inventory>>,
        measured: Arc<ArcSwap<RoundTrips>>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let (findings, notices) = (ArcSwap::default(), watch::Sender::default());
        Self { publisher, reports, inventory, measured, clock, findings, notices }
    }

    /// The newest notice, for the webhook.
    pub fn notices(&self) -> watch::Receiver<Notice> {
        self.notices.subscribe()
    }

    /// The alarms of the last evaluation.
    pub fn alarms(&self) -> Alarms {
        self.findings.load().alarms.clone()
    }

    /// Evaluates after every change and at regular intervals, until it is dropped.
    pub async fn run(self: Arc<Self>) {
        let (mut seen, mut pause) = (None, Duration::ZERO);
        let mut last = self.clock.now();
        loop {
            let changes = self.publisher.record_index().read().changes();
            let since = self.clock.now().duration_since(last);
            if since >= pause && (seen != Some(changes) || since >= POLL_INTERVAL) {
                let (this, begun) = (self.clone(), self.clock.now());
                // Runs outside the asynchronous threads. An evaluation that panics is repeated later.
                if let Err(error) = blocking(move || this.look()).await {
                    tracing::error!(%error, "cannot check the policies in use");
                }
                last = self.clock.now();
                (seen, pause) = (Some(changes), last.duration_since(begun) * SHARE);
            }
            tokio::time::sleep(TICK).await;
        }
    }

    /// Updates the machines that their peers cannot reach.
    fn find_unreachable(&self) {
        let reports = self.reports.recent();
        let record_index = self.publisher.record_index().read();
        let witnesses = record_index.trusted();
        let witnesses = witnesses.filter_map(|(id, machine)| Some((id, &machine.data_center, &**reports.get(id)?)));
        let found = unreachable(&witnesses.collect::<Vec<_>>());
        let found: BTreeSet<MachineId> =
            record_index.live().map(|(id, _)| id).filter(|id| found.contains(*id)).cloned().collect();
        if found != *record_index.unreachable() {
            drop(record_index);
            tracing::warn!(machines = found.len(), "the machines that their peers cannot reach changed");
            self.publisher.record_index().write().set_unreachable(found);
        }
    }

    /// Evaluates once.
    pub fn look(&self) {
        self.find_unreachable();
        let inventory = self.inventory.load_full();
        let (index, alarms) = {
            let record_index = self.publisher.record_index().read();
            let silent = self.reports.silent_machines(record_index.live().map(|(id, _)| id));
            let index = answering(&record_index, &silent);
            let mut alarms = evaluate(&record_index, &silent, &index, &inventory);
            alarms.ending = expiry::count(&record_index, self.clock.unix_ms() / 1_000);
            (index, alarms)
        };
        show(&alarms);
        let notice = Notice::of(&alarms);
        let is_new = self.notices.send_if_modified(|last| {
            let is_new = *last != notice;
            *last = notice;
            is_new
        });
        if is_new {
            let (none, below) = (alarms.without_holders, alarms.below_minimum);
            tracing::warn!(none, below, changed = alarms.changed, "holders of policies in use changed");
        }
        self.findings.store(Arc::new(Findings { index, alarms, waits: Mutex::default() }));
    }

    /// Warnings for the owner of a certificate. Costs milliseconds.
    pub fn warnings(&self, zone: &ZoneId, id: &CertId) -> Vec<Warning> {
        let record_index = self.publisher.record_index().read();
        let policy = record_index.certs().get(&(zone.clone(), id.clone())).map(|info| info.policy);
        policy.and_then(|policy| self.warnings_of(&record_index, zone, &policy)).unwrap_or_default()
    }

    fn warnings_of(&self, record_index: &RecordIndex, zone: &ZoneId, policy: &PolicyRef) -> Option<Vec<Warning>> {
        let findings = self.findings.load();
        if findings.index.centers().is_empty() {
            // There was no evaluation yet, or there is no machine.
            return None;
        }
        let id = policy.id.0;
        let holders = findings.index.holders(record_index.policy(policy)?.circuit()?);
        let accepted = accepted(record_index, zone, &id);
        let least = wanted(record_index.zones().get(zone)?.limits.data_centers_min, accepted);
        let mut warnings = Vec::new();
        let mut warn = |code, message, regions| {
            warnings.push(Warning::new(code, "warning", message, regions));
        };
        if holders.is_empty() {
            warn("no-holders", "No data center can use this key at the moment.".to_owned(), Vec::new());
            return Some(warnings);
        }
        if holders.len() < least {
            let holding = count(holders.len(), "data center holds", "data centers hold");
            warn("few-holders", format!("Only {holding} this key at the moment, of {least}."), Vec::new());
        }
        if let Some(accepted) = accepted {
            let waits = self.waits(&findings, id, &holders);
            let slower = slower(accepted, &waits.regions);
            if !slower.is_empty() {
                let description =
                    slower.iter().map(|(region, before, now)| format!("{region} {now:.0} ms ({before:.0} ms)"));
                let description = description.collect::<Vec<_>>().join(", ");
                let message = format!("New connections wait longer than when it was stored: {description}.");
                warn("slower-region", message, slower.iter().map(|(region, ..)| (*region).to_owned()).collect());
            }
        }
        Some(warnings)
    }

    /// The waits under a policy, calculated once per evaluation.
    fn waits(&self, findings: &Findings, id: PolicyId, holders: &crate::records::holders::Bits) -> Arc<Latency> {
        if let Some(known) = findings.waits.lock().get(&id) {
            return known.clone();
        }
        let index = &findings.index;
        let (all, holders) = (index.centers().iter().collect(), index.names(holders).collect());
        let regions = index.regions();
        let waits = Arc::new(latency(&regions, &all, &holders, &self.inventory.load(), &self.measured.load()));
        findings.waits.lock().insert(id, waits.clone());
        waits
    }
}
