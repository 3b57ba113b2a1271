//! Effects of a drained data center on policies, determined from the records before anything is changed.
//!
//! Invariant: a policy's holders are counted as uploads count them: data centers with a live machine whose *issued*
//! attributes satisfy it in the generation that encrypts. Draining the last holder of a key in use is refused without
//! force.

use std::collections::{BTreeMap, BTreeSet};

use cinnabar_abe::PolicyId;
use cinnabar_authority_api::http::Effect;
use cinnabar_authority_api::records::{Machine, MachineState};
use cinnabar_authority_api::{DataCenterId, MachineId, ZoneId};

use crate::fleet::preview::{counted, holding_sets};
use crate::records::publisher::split_writes;
use crate::records::record_index::{PolicyInfo, RecordIndex};

/// Describes the effect on a policy.
pub(super) fn effect(
    record_index: &RecordIndex,
    uses: &PolicyUses,
    info: &PolicyInfo,
    before: usize,
    after: usize,
) -> Effect {
    let used = uses.get(&info.record.id.0);
    let zones = used.map(|used| used.zones.clone()).unwrap_or_default();
    let wanted = zones.iter().filter_map(|zone| record_index.zones().get(zone));
    Effect {
        policy: info.record.id.0.to_string(),
        canonical: info.record.canonical.clone(),
        before,
        after,
        least: wanted.map(|zone| zone.limits.data_centers_min).max().unwrap_or(0),
        keys: used.map_or(0, |used| used.keys),
        zones,
    }
}

/// Certificates and secrets under a policy.
#[derive(Default)]
pub struct Use {
    keys: usize,
    zones: BTreeSet<ZoneId>,
}

/// Policies in use, with the certificates and secrets under them.
pub type PolicyUses = BTreeMap<PolicyId, Use>;

/// Policies that gain or lose a holder when all machines of a data center get this state.
pub fn effects(record_index: &RecordIndex, data_center: &DataCenterId, to: MachineState) -> Vec<Effect> {
    let Some(generation) = record_index.active_system().map(|system| system.generation) else { return Vec::new() };
    // Machines that a restriction excludes hold no key, also before the keys are wrapped again.
    let place = record_index.rotations().place();
    let mut sets = holding_sets(record_index, generation, place);
    sets.retain(|(set, _)| place.is_none_or(|place| place.allowed.is_satisfied_by(set)));
    // Live machines of the data center after the change: none, or all that are not revoked.
    let there = record_index.trusted().filter(|(_, machine)| machine.data_center == *data_center);
    let there = there.filter(|(id, machine)| !machine.is_in(id, place));
    let there: Vec<_> = there.filter_map(|(_, machine)| counted(record_index, machine, generation)).collect();
    let uses = uses(record_index);
    let mut found: BTreeMap<PolicyId, Effect> = BTreeMap::new();
    for info in record_index.policies() {
        let id = info.record.id.0;
        let (false, Ok(policy)) = (found.contains_key(&id), info.record.policy()) else { continue };
        let satisfied = sets.iter().filter(|(set, _)| policy.is_satisfied_by(set));
        let mut holders: BTreeSet<&DataCenterId> = satisfied.flat_map(|(_, centers)| centers).collect();
        let before = holders.len();
        let holds = to == MachineState::Live && there.iter().any(|set| policy.is_satisfied_by(set));
        if holds {
            holders.insert(data_center)
        } else {
            holders.remove(data_center)
        };
        if holders.len() != before {
            let effect = effect(record_index, &uses, info, before, holders.len());
            found.insert(id, effect);
        }
    }
    found.into_values().collect()
}

/// Policies in use.
pub fn uses(record_index: &RecordIndex) -> PolicyUses {
    let mut uses = PolicyUses::new();
    let certs = record_index.certs().iter().map(|((zone, _), info)| (zone, info.policy.id.0));
    let secrets = record_index.secrets().iter().map(|((zone, _), policy)| (zone, policy.id.0));
    for (zone, policy) in certs.chain(secrets) {
        let used = uses.entry(policy).or_default();
        used.keys += 1;
        used.zones.insert(zone.clone());
    }
    uses
}

/// The machines of a data center that have another state, in pieces that fit into one write.
pub fn pieces(
    record_index: &RecordIndex,
    data_center: &DataCenterId,
    to: MachineState,
    ops_max: usize,
    bytes_max: usize,
) -> Vec<Vec<MachineId>> {
    let other =
        record_index.trusted().filter(|(_, machine)| machine.data_center == *data_center && machine.state != to);
    split_writes(other.map(|(id, machine)| (id.clone(), size(&machine.record(id)))), ops_max, bytes_max)
}

/// Upper bound of the record's size with its key, in bytes.
fn size(machine: &Machine) -> usize {
    let issued = machine.issued.iter().flat_map(|one| &one.attributes);
    let pairs: usize = issued.map(|(label, value)| label.len() + value.len() + 16).sum();
    pairs + machine.address.len() + 1_024
}
