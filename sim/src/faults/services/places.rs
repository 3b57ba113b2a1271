//! Locations of the edge nodes, and the policies of customers' keys.
//!
//! The operator's inventory decides here which keys a machine may hold, not the system's records.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use cinnabar_abe::{Attributes, Policy};
use cinnabar_authority::fleet::inventory::Inventory;
use cinnabar_authority_api::compile::{Vocabulary, compile};
use cinnabar_authority_api::{DataCenterId, MachineId, Schema};
use cinnabar_runtime::ClusterId;

/// Data centers with their countries. A history has the first ones, with one machine each.
const CENTERS: [(&str, &str); EDGES_MAX] = [("fra", "DE"), ("ams", "NL"), ("cdg", "FR"), ("iad", "US")];
/// Most edge nodes of a history.
pub const EDGES_MAX: usize = 4;
/// Each is satisfied in one of the first two data centers.
pub const POLICIES: [&str; 6] = [
    "",
    "country: DE",
    "country: DE or country: NL",
    "not country: FR",
    "region: EU and (not country: DE)",
    "region: EU and country: NL",
];
/// The zone of all certificates.
pub const ZONE: &str = "shop";

/// The name that a service serves.
pub fn hostname(name: usize) -> String {
    format!("n{name}.{ZONE}.example")
}

/// The machines of a history.
pub struct Topology {
    /// The machines, in the order of the edge nodes.
    pub machines: Vec<MachineId>,
    /// The operator's inventory file.
    pub inventory: String,
    attributes: BTreeMap<String, Attributes>,
    policies: Vec<Policy>,
}

impl Topology {
    /// Creates this many machines.
    ///
    /// # Errors
    /// If the inventory or a policy is invalid.
    pub fn new(edges: usize, cluster: &ClusterId) -> anyhow::Result<Self> {
        let entry = |(id, country): &(&str, &str)| {
            format!(
                "[[data_center]]\nid = \"{id}\"\ncountry = \"{country}\"\n\
                 [[machine]]\nid = \"{id}-1\"\ndata_center = \"{id}\"\n"
            )
        };
        let text: String = CENTERS[..edges].iter().map(entry).collect();
        let schema = Schema::default();
        let inventory = Inventory::from_toml(&text, &schema, cluster)?;
        let data_centers: BTreeSet<DataCenterId> = inventory.names();
        let words = Vocabulary { schema: &schema, data_centers: &data_centers, held: &|_| true };
        let policies = POLICIES.iter().map(|text| Ok(compile(text, cluster, &words)?.policy));
        let machines = CENTERS[..edges].iter().map(|(id, _)| Ok(format!("{id}-1").parse::<MachineId>()?));
        let machines: Vec<MachineId> = machines.collect::<anyhow::Result<_>>()?;
        let attributes = machines.iter().map(|machine| {
            let pairs = schema.attributes(cluster, inventory.machine(machine).context("it was just written")?)?;
            let attributes = Attributes::new(pairs.iter().map(|(label, value)| (label, value)))?;
            Ok((machine.to_string(), attributes))
        });
        let attributes = attributes.collect::<anyhow::Result<_>>()?;
        Ok(Self { machines, inventory: text, attributes, policies: policies.collect::<anyhow::Result<_>>()? })
    }

    /// Do the attributes that the operator gives a machine satisfy this policy?
    pub fn satisfies(&self, machine: &str, policy: &Policy) -> bool {
        self.attributes.get(machine).is_some_and(|attributes| policy.is_satisfied_by(attributes))
    }

    /// May a machine hold keys under one of [`POLICIES`]?
    pub fn may_hold(&self, machine: &str, policy: usize) -> bool {
        self.satisfies(machine, &self.policies[policy])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_policy_has_a_holder_among_the_first_two_machines_and_some_have_no_other() {
        let places = Topology::new(EDGES_MAX, &"sim".parse().unwrap()).unwrap();
        let holders = |policy| {
            let machines = places.machines.iter().map(MachineId::as_str);
            machines.filter(|machine| places.may_hold(machine, policy)).collect::<Vec<_>>()
        };
        for (policy, text) in POLICIES.iter().enumerate() {
            assert!(holders(policy).iter().any(|holder| ["fra-1", "ams-1"].contains(holder)), "{text}");
        }
        assert_eq!((holders(1), holders(5)), (vec!["fra-1"], vec!["ams-1"]));
        assert_eq!(holders(4), ["ams-1", "cdg-1"]);
    }
}
