//! Machines that a revocation selects, and the keys that they could open: determined from the records, without changing
//! anything.
//!
//! Invariant: the attributes that were *issued* to a machine determine what it could open, not today's inventory. The
//! result never lacks a key: a policy counts if the machine satisfied it in any generation. A filter finds a machine by
//! its issued attributes or by those in the inventory.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cinnabar_abe::{Attributes, Policy, PolicyId};
use cinnabar_authority_api::compile::{Vocabulary, compile};
use cinnabar_authority_api::http::{BlastRadius, OpenCert, OpenPolicy, OpenSecret};
use cinnabar_authority_api::{CertId, DataCenterId, MachineId, ZoneId};

use super::issue::World;
use crate::problem::{Code, Problem};
use crate::records::exposed::{Opened, Suspect, listed};
use crate::records::record_index::{CertInfo, RecordIndex};

/// Largest number of machines in one revocation, which is one write to the store.
pub const REVOKED_AT_ONCE_MAX: usize = 1_000;
/// Largest size of the record of one of them with its key, in bytes, within the store's limit.
const REVOKED_RECORD_BYTES_MAX: usize = 1_024;
const _: () = assert!(REVOKED_AT_ONCE_MAX * REVOKED_RECORD_BYTES_MAX <= cinnabar_kv_api::limits::BATCH_BYTES_MAX);
const _: () = assert!(REVOKED_AT_ONCE_MAX <= cinnabar_kv_api::limits::BATCH_OPS_MAX);
const _: () = assert!(REVOKED_AT_ONCE_MAX <= cinnabar_kv_api::limits::BATCH_CONDITIONS_MAX);
// The reason, the cluster, the id three times, lengths, numbers and the signature.
const _: () = assert!(
    cinnabar_authority_api::limits::REASON_BYTES_MAX + 4 * cinnabar_authority_api::limits::ID_BYTES_MAX + 160
        < REVOKED_RECORD_BYTES_MAX
);

/// Selection of machines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selection {
    /// Machines with these ids.
    Ids(Vec<MachineId>),
    /// Machines that satisfy a filter such as `country: RU`.
    Where(String),
}

/// Machines of a selection, including revoked ones.
///
/// # Errors
/// `machine-unknown` for an unknown id; `invalid-field` for an empty selection; the codes of policies for a filter.
pub fn select(world: World<'_>, selection: &Selection) -> Result<BTreeSet<MachineId>, Problem> {
    let found = match selection {
        Selection::Ids(ids) => {
            let known = |id: &MachineId| {
                world.record_index.machines().contains_key(id)
                    || world.record_index.revoked().contains_key(id)
                    || world.inventory.machine(id).is_some()
            };
            if let Some(unknown) = ids.iter().find(|id| !known(id)) {
                return Err(Problem::new(Code::MachineUnknown, format!("There is no machine {unknown}.")));
            }
            ids.iter().cloned().collect()
        }
        Selection::Where(text) => matching(world, text)?,
    };
    if found.is_empty() {
        return Err(Problem::new(Code::MachineUnknown, "No machine matches."));
    }
    Ok(found)
}

fn matching(world: World<'_>, text: &str) -> Result<BTreeSet<MachineId>, Problem> {
    if text.trim().is_empty() {
        return Err(Problem::new(Code::InvalidField, "An empty filter would match every machine.").at("/where"));
    }
    let unready = || Problem::new(Code::Unavailable, "The store has no schema yet.");
    let (_, schema) = world.record_index.schema().ok_or_else(unready)?;
    let machines = world.record_index.machines();
    let mut data_centers: BTreeSet<DataCenterId> = world.inventory.names();
    data_centers.extend(machines.values().map(|machine| machine.data_center.clone()));
    let words = Vocabulary { schema, data_centers: &data_centers, held: &|_| true };
    let compiled = compile(text, world.cluster, &words).map_err(|problem| Problem::of_policy(&problem, "/where"))?;
    let policy = &compiled.policy;
    let mut found: BTreeSet<MachineId> = BTreeSet::new();
    let mut verdicts: HashMap<*const Attributes, bool> = HashMap::new();
    for id in machines.keys() {
        let holds =
            |set: &Arc<Attributes>| *verdicts.entry(Arc::as_ptr(set)).or_insert_with(|| policy.is_satisfied_by(set));
        if world.record_index.ever_issued(id).any(holds) {
            found.insert(id.clone());
        }
    }
    let mut said: HashMap<Vec<(String, String)>, bool> = HashMap::new();
    for (id, facts) in world.inventory.machines().filter(|(id, _)| !found.contains(*id)).collect::<Vec<_>>() {
        // A machine that does not fit the schema is found only by its issued attributes.
        let Ok(pairs) = schema.attributes(world.cluster, facts) else { continue };
        let holds = said.get(&pairs).copied().unwrap_or_else(|| {
            let set = Attributes::new(pairs.iter().map(|(label, value)| (label, value)));
            set.is_ok_and(|set| policy.is_satisfied_by(&set))
        });
        said.insert(pairs, holds);
        if holds {
            found.insert(id.clone());
        }
    }
    Ok(found)
}

/// Keys that machines could open with all attributes that were ever issued to them.
pub fn blast_radius(record_index: &RecordIndex, machines: &BTreeSet<MachineId>) -> BlastRadius {
    // Machines with the same sets are checked once.
    let mut alike: HashMap<Vec<*const Attributes>, (Vec<Arc<Attributes>>, usize)> = HashMap::new();
    for id in machines {
        let sets: Vec<Arc<Attributes>> = record_index.ever_issued(id).cloned().collect();
        let key = sets.iter().map(Arc::as_ptr).collect();
        alike.entry(key).or_insert((sets, 0)).1 += 1;
    }
    let count = |policy: &Policy| -> usize {
        let opens = |sets: &[Arc<Attributes>]| sets.iter().any(|set| policy.is_satisfied_by(set));
        alike.values().filter(|(sets, _)| opens(sets)).map(|(_, count)| count).sum()
    };
    let mut open: BTreeMap<PolicyId, OpenPolicy> = BTreeMap::new();
    let mut closed: BTreeSet<PolicyId> = BTreeSet::new();
    for info in record_index.policies() {
        let (id, version) = (info.record.id.0, info.record.version.get());
        if let Some(known) = open.get_mut(&id) {
            known.versions.push(version);
            continue;
        }
        // The verifier has parsed it before, so this does not fail.
        let Ok(policy) = info.record.policy() else { continue };
        match if closed.contains(&id) { 0 } else { count(&policy) } {
            0 => drop(closed.insert(id)),
            machines => {
                let canonical = info.record.canonical.clone();
                open.insert(id, OpenPolicy { id: id.to_string(), canonical, versions: vec![version], machines });
            }
        }
    }
    let mut opened = Opened::new(record_index, &Suspect::Machines(machines.clone()));
    let shown = |((zone, id), info): (&(ZoneId, CertId), &CertInfo)| {
        let (zone, id, hostnames) = (zone.clone(), id.clone(), info.hostnames.clone());
        OpenCert { zone, id, hostnames }
    };
    let certificates = record_index.certs().iter().filter(|(_, info)| opened.has_cert(info)).map(shown).collect();
    let replaced = record_index.rotations().replaced().iter().map(|(name, replaced)| (name, &replaced.cert));
    let replaced_certificates = replaced.filter(|(_, info)| opened.has_cert(info)).map(shown).collect();
    let secrets = record_index.secrets().iter().filter(|((zone, name), policy)| opened.has_secret(zone, name, policy));
    let secrets = secrets.map(|((zone, name), _)| OpenSecret { zone: zone.clone(), name: name.clone() });
    let (policies, secrets) = (open.into_values().collect(), secrets.collect());
    let former = opened.former().into_iter().map(listed).collect();
    BlastRadius { policies, certificates, replaced_certificates, secrets, former }
}
