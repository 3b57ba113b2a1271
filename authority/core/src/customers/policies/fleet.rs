//! Fleet: the live machines, the schema and the restriction in force. Every decision about a policy depends on them.
//!
//! A running authority reads them from its record index ([`Fleet::of`]), the simulator from an inventory
//! ([`Fleet::planned`]). After that, both use the same code, so that their results cannot differ.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use cinnabar_abe::{Attributes, Policy};
use cinnabar_authority_api::compile::{Compiled, PolicyProblem, Vocabulary, compile};
use cinnabar_authority_api::http::Preview;
use cinnabar_authority_api::records::Restriction;
use cinnabar_authority_api::schema::{CLUSTER, Schema, SchemaError};
use cinnabar_authority_api::{DataCenterId, SchemaVersion};
use cinnabar_runtime::ClusterId;

use super::Decision;
use super::effective::{Effective, OwnPolicy};
use super::revocation::Waiver;
use crate::fleet::inventory::Inventory;
use crate::fleet::preview::{RoundTrips, holding_sets, live_sets, preview, regions};
use crate::problem::{Code, Problem};
use crate::records::holders::Regions;
use crate::records::record_index::RecordIndex;

/// Machines grouped by their attributes, and the settings that apply to all of them.
#[derive(Debug)]
pub struct Fleet {
    pub(super) schema: (SchemaVersion, Schema),
    /// Each set of attributes that machines have, and the data centers with such machines.
    pub(super) sets: Vec<(Arc<Attributes>, BTreeSet<DataCenterId>)>,
    /// The same without the machines that are unreachable or moved into a restricted place; none if there can be none.
    holding: Option<Vec<(Arc<Attributes>, BTreeSet<DataCenterId>)>>,
    /// Attributes from elsewhere that machines in a restricted place have in the active generation.
    misplaced: Vec<Arc<Attributes>>,
    regions: Regions,
    /// Compiled labels that every live machine has.
    pub(super) held: HashSet<String>,
    restriction: Option<Restriction>,
}

impl Fleet {
    /// The live machines, with their issued attributes.
    ///
    /// # Errors
    /// `unavailable` without schema or generation.
    pub fn of(record_index: &RecordIndex) -> Result<Self, Problem> {
        Self::under(record_index, record_index.rotations().restriction())
    }

    /// As [`Fleet::of`], as if this restriction were in force.
    ///
    /// # Errors
    /// As [`Fleet::of`].
    pub fn under(record_index: &RecordIndex, restriction: Option<&Restriction>) -> Result<Self, Problem> {
        let unready = || Problem::new(Code::Unavailable, "The store has no schema and no active generation yet.");
        let (version, schema) = record_index.schema().ok_or_else(unready)?;
        let generation = record_index.active_system().ok_or_else(unready)?.generation;
        let place = restriction.and_then(|restriction| restriction.place().ok());
        let mut misplaced = Vec::new();
        if let Some(place) = &place {
            for (_, machine) in record_index.trusted().filter(|(id, machine)| machine.is_in(id, Some(place))) {
                let active = machine.issued.iter().filter(|(issued_in, _)| *issued_in == generation);
                misplaced.extend(active.map(|(_, set)| set).filter(|set| place.allowed.is_satisfied_by(set)).cloned());
            }
        }
        let may_differ = place.is_some() || !record_index.unreachable().is_empty();
        let holding = may_differ.then(|| holding_sets(record_index, generation, place.as_ref()));
        let sets = live_sets(record_index, generation);
        Ok(Self { holding, misplaced, ..Self::new((version, schema.clone()), sets, restriction.cloned()) })
    }

    /// All machines of an inventory, as if each were running and had been issued the attributes listed there.
    ///
    /// # Errors
    /// The first machine whose facts do not fit the schema.
    pub fn planned(inventory: &Inventory, schema: &Schema, cluster: &ClusterId) -> Result<Self, SchemaError> {
        let mut found: BTreeMap<Vec<(String, String)>, BTreeSet<DataCenterId>> = BTreeMap::new();
        for (_, facts) in inventory.machines() {
            found.entry(schema.attributes(cluster, facts)?).or_default().insert(facts.data_center.clone());
        }
        let mut sets = Vec::with_capacity(found.len());
        for (pairs, centers) in found {
            let attributes = Attributes::new(pairs).map_err(|error| SchemaError::Facts(error.to_string()))?;
            sets.push((Arc::new(attributes), centers));
        }
        Ok(Self::new((SchemaVersion::FIRST, schema.clone()), sets, None))
    }

    fn new(
        schema: (SchemaVersion, Schema),
        sets: Vec<(Arc<Attributes>, BTreeSet<DataCenterId>)>,
        restriction: Option<Restriction>,
    ) -> Self {
        let mut held: HashSet<String> = schema.1.compiled_labels().into_iter().chain([CLUSTER.to_owned()]).collect();
        for (set, _) in &sets {
            let labels = set.labels().collect::<HashSet<String>>();
            held.retain(|label| labels.contains(label));
        }
        Self { schema, regions: regions(&sets), sets, holding: None, misplaced: Vec::new(), held, restriction }
    }

    /// Compiles a text with the labels that every machine has.
    ///
    /// # Errors
    /// [`PolicyProblem`] with its position in the text.
    pub fn compile(&self, text: &str, cluster: &ClusterId, inventory: &Inventory) -> Result<Compiled, PolicyProblem> {
        let data_centers = inventory.names();
        let held = |label: &str| self.held.contains(label);
        compile(text, cluster, &Vocabulary { schema: &self.schema.1, data_centers: &data_centers, held: &held })
    }

    /// As [`Fleet::compile`], for a policy that at least one machine must satisfy.
    ///
    /// # Errors
    /// As [`Fleet::compile`], and `no-data-center`.
    pub fn compile_held(
        &self,
        text: &str,
        cluster: &ClusterId,
        inventory: &Inventory,
    ) -> Result<Compiled, PolicyProblem> {
        let compiled = self.compile(text, cluster, inventory)?;
        match compiled.unsatisfied(self.sets.iter().map(|(set, _)| &**set)) {
            Some(problem) => Err(problem),
            None => Ok(compiled),
        }
    }

    /// Evaluates a compiled policy for the present machines. Takes some milliseconds.
    ///
    /// # Errors
    /// `policy-syntax` when it is too large with the restriction in force; `internal`.
    pub fn decide(
        &self,
        compiled: Compiled,
        cluster: &ClusterId,
        inventory: &Inventory,
        measured: &RoundTrips,
    ) -> Result<Decision, Problem> {
        let effective = Effective::of(OwnPolicy::sent(&compiled, self.schema.0), self.restriction.as_ref(), cluster)?;
        let preview = self.preview(&effective.policy, inventory, measured);
        let own_count = if effective.narrowed.is_none() { preview.holders.count } else { self.count(&compiled.policy) };
        let restriction = self.restriction.as_ref().map(|restriction| restriction.canonical.clone());
        let is_open_to_moved = self.misplaced.iter().any(|set| effective.policy.is_satisfied_by(set));
        let (is_open_to_revoked, waiver) = (false, Waiver::None);
        Ok(Decision {
            id: effective.id,
            compiled,
            effective,
            preview,
            is_open_to_revoked,
            waiver,
            is_open_to_moved,
            restriction,
            own_count,
        })
    }

    /// The holders of keys under a policy, and the consequences for redundancy and latency.
    pub fn preview(&self, policy: &Policy, inventory: &Inventory, measured: &RoundTrips) -> Preview {
        preview(policy, self.holding.as_ref().unwrap_or(&self.sets), &self.regions, inventory, measured)
    }

    /// The data centers of each region.
    pub fn regions(&self) -> &Regions {
        &self.regions
    }

    /// Data centers with a live machine that satisfies a policy.
    fn count(&self, policy: &Policy) -> usize {
        let satisfied = self.sets.iter().filter(|(set, _)| policy.is_satisfied_by(set));
        satisfied.flat_map(|(_, centers)| centers).collect::<BTreeSet<_>>().len()
    }
}
