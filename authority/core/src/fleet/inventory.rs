//! The operator's inventory: data centers, machines and their properties. It is the only source of attributes.
//!
//! A machine's attributes come from the inventory, never from the machine itself.
//! Invariant: the whole file must fit the schema, otherwise nothing of it is used.

mod regions;

use std::collections::{BTreeMap, BTreeSet};

use cinnabar_authority_api::Coordinates;
use cinnabar_authority_api::names::{DataCenterId, MachineId};
use cinnabar_authority_api::report::is_address;
use cinnabar_authority_api::schema::{CLUSTER, COUNTRY, DATA_CENTER, Facts, Label, Schema};
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};
use time::Date;
use time::macros::format_description;
use toml::Value;

pub use self::regions::RegionCountries;
use crate::limits::{MACHINES_MAX, UPSTREAMS_MAX};

/// Maximum number of data centers in an inventory.
pub const DATA_CENTERS_MAX: usize = 4_096;
/// Largest inventory file, in bytes.
pub const INVENTORY_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Reasons why an inventory is not used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InventoryError {
    /// The file has an invalid format.
    #[error("inventory: {0}")]
    Syntax(String),
    /// A data center or machine is invalid.
    #[error("inventory: {kind} `{id}`: {problem}")]
    Entry {
        /// `data center` or `machine`.
        kind: &'static str,
        /// Its id.
        id: String,
        /// The problem, and the correct form.
        problem: String,
    },
}

/// A data center.
#[derive(Debug, Clone)]
pub struct DataCenter {
    /// Its name.
    pub id: DataCenterId,
    /// ISO 3166-1 alpha-2.
    pub country: String,
    /// Its coordinates; estimates of latency need them.
    pub place: Option<Coordinates>,
    /// Last day for which the membership in a set was reviewed, by `set.member`. There is an alarm after that day.
    pub reviewed_until: BTreeMap<String, Date>,
    /// Nodes of the store that its new machines use as upstreams before any voter, `host:port`.
    pub upstreams: Vec<String>,
    facts: Facts,
}

/// The whole inventory.
#[derive(Debug, Clone, Default)]
pub struct Inventory {
    /// The data centers by name.
    pub data_centers: BTreeMap<DataCenterId, DataCenter>,
    machines: BTreeMap<MachineId, Facts>,
    addresses: BTreeMap<MachineId, String>,
}

/// The inventory file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct File {
    /// Countries of each region that is determined by the country.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub regions: BTreeMap<String, BTreeSet<String>>,
    /// Data centers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub data_center: Vec<FileCenter>,
    /// Machines.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub machine: Vec<FileMachine>,
}

/// `[[data_center]]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileCenter {
    /// Its name.
    pub id: DataCenterId,
    country: String,
    /// Nodes of the store that its new machines use as upstreams before any voter, `host:port`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstreams: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    place: Option<Coordinates>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    attributes: BTreeMap<String, Value>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    reviewed_until: BTreeMap<String, String>,
}

/// `[[machine]]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileMachine {
    /// Its name.
    pub id: MachineId,
    data_center: DataCenterId,
    /// `host:port` of its signer, if the machine's own report is not to decide it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    attributes: BTreeMap<String, Value>,
}

impl Inventory {
    /// Parses an inventory.
    ///
    /// ```toml
    /// [[data_center]]
    /// id = "fra"
    /// country = "DE"
    /// upstreams = ["relay-fra.example:7450"]
    /// place = { latitude = 50.1, longitude = 8.7 }
    /// attributes = { region = ["WEUR"], tier = "highest", standard = ["pci"] }
    /// reviewed_until = { "standard.pci" = "2027-06-30" }
    /// [[machine]]
    /// id = "fra-1"
    /// data_center = "fra"
    /// address = "fra-1.example:7001"
    /// [regions]
    /// EU = ["AT", "BE", "DE"]
    /// ```
    ///
    /// # Errors
    /// [`InventoryError`] for the first problem.
    pub fn from_toml(text: &str, schema: &Schema, cluster: &ClusterId) -> Result<Self, InventoryError> {
        let file = toml::from_str(text).map_err(|error| InventoryError::Syntax(error.to_string()))?;
        Self::new(file, schema, cluster)
    }

    /// As [`Inventory::from_toml`], for a file that was already parsed.
    ///
    /// # Errors
    /// [`InventoryError`] for the first problem.
    pub fn new(file: File, schema: &Schema, cluster: &ClusterId) -> Result<Self, InventoryError> {
        if file.data_center.len() > DATA_CENTERS_MAX || file.machine.len() > MACHINES_MAX {
            let most = format!("at most {DATA_CENTERS_MAX} data centers and {MACHINES_MAX} machines");
            return Err(InventoryError::Syntax(most));
        }
        let regions = RegionCountries::new(file.regions, schema).map_err(InventoryError::Syntax)?;
        let mut inventory = Self::default();
        for entry in file.data_center {
            let id = entry.id.clone();
            let refused = |problem| InventoryError::Entry { kind: "data center", id: id.to_string(), problem };
            let center = entry.read(schema, &regions).map_err(refused)?;
            schema.attributes(cluster, &center.facts).map_err(|error| refused(error.to_string()))?;
            if inventory.data_centers.insert(center.id.clone(), center).is_some() {
                return Err(refused("it is listed twice".to_owned()));
            }
        }
        for entry in file.machine {
            let id = entry.id.clone();
            let refused = |problem| InventoryError::Entry { kind: "machine", id: id.to_string(), problem };
            let Some(center) = inventory.data_centers.get(&entry.data_center) else {
                return Err(refused(format!("there is no data center `{}`", entry.data_center)));
            };
            let mut facts = center.facts.clone();
            lay(&mut facts, &entry.attributes, schema).map_err(refused)?;
            regions.add_to(&mut facts).map_err(refused)?;
            schema.attributes(cluster, &facts).map_err(|error| refused(error.to_string()))?;
            if let Some(address) = entry.address {
                if !is_address(&address) {
                    return Err(refused(format!("address: `{address}` is not `host:port`")));
                }
                inventory.addresses.insert(entry.id.clone(), address);
            }
            if inventory.machines.insert(entry.id, facts).is_some() {
                return Err(refused("it is listed twice".to_owned()));
            }
        }
        Ok(inventory)
    }

    /// Names of all data centers.
    pub fn names(&self) -> BTreeSet<DataCenterId> {
        self.data_centers.keys().cloned().collect()
    }

    /// Nodes of the store that machines of this machine's data center use as upstreams before any voter.
    pub fn upstreams(&self, id: &MachineId) -> &[String] {
        let center = self.machines.get(id).and_then(|facts| self.data_centers.get(&facts.data_center));
        center.map_or(&[], |center| &center.upstreams)
    }

    /// The properties of a machine.
    pub fn machine(&self, id: &MachineId) -> Option<&Facts> {
        self.machines.get(id)
    }

    /// `host:port` at which peers reach a machine's signer, if the operator has set it.
    pub fn address(&self, id: &MachineId) -> Option<&str> {
        self.addresses.get(id).map(String::as_str)
    }

    /// All machines.
    pub fn machines(&self) -> impl Iterator<Item = (&MachineId, &Facts)> {
        self.machines.iter()
    }

    /// Reviews that are out of date: data center and `set.member`.
    pub fn lapsed(&self, today: Date) -> Vec<(&DataCenterId, &str)> {
        self.data_centers
            .values()
            .flat_map(|center| center.reviewed_until.iter().map(move |(what, until)| (center, what, until)))
            .filter(|(_, _, until)| **until < today)
            .map(|(center, what, _)| (&center.id, what.as_str()))
            .collect()
    }
}

impl FileCenter {
    fn read(self, schema: &Schema, regions: &RegionCountries) -> Result<DataCenter, String> {
        if self.place.is_some_and(|place| !place.is_valid()) {
            return Err("place: latitude is -90 to 90 degrees, longitude -180 to 180".to_owned());
        }
        if self.upstreams.len() > UPSTREAMS_MAX {
            return Err(format!("upstreams: at most {UPSTREAMS_MAX}"));
        }
        if let Some(wrong) = self.upstreams.iter().find(|upstream| !is_address(upstream)) {
            return Err(format!("upstreams: `{wrong}` is not `host:port`"));
        }
        let (values, sets) = (BTreeMap::new(), BTreeMap::new());
        let mut facts = Facts { country: self.country.clone(), data_center: self.id.clone(), values, sets };
        lay(&mut facts, &self.attributes, schema)?;
        regions.add_to(&mut facts)?;
        let mut reviewed_until = BTreeMap::new();
        for (what, text) in self.reviewed_until {
            let held = what
                .split_once('.')
                .is_some_and(|(set, member)| facts.sets.get(set).is_some_and(|members| members.contains(member)));
            if !held {
                return Err(format!("reviewed_until: `{what}` is not a `set.member` that it has"));
            }
            let day = Date::parse(&text, format_description!("[year]-[month]-[day]"))
                .map_err(|_| format!("reviewed_until: `{text}` is not a date such as 2027-06-30"))?;
            reviewed_until.insert(what, day);
        }
        let Self { id, country, place, upstreams, .. } = self;
        Ok(DataCenter { id, country, place, reviewed_until, upstreams, facts })
    }
}

/// Adds the attributes of a table to the properties; a set replaces the previous one.
fn lay(facts: &mut Facts, attributes: &BTreeMap<String, Value>, schema: &Schema) -> Result<(), String> {
    for (name, value) in attributes {
        if [COUNTRY, DATA_CENTER, CLUSTER].contains(&name.as_str()) {
            return Err(format!("attributes: `{name}` comes from the data center and cannot be set here"));
        }
        match (schema.labels().get(name), value) {
            (Some(Label::Listed { .. }), Value::String(value)) => {
                facts.values.insert(name.clone(), value.clone());
            }
            (Some(Label::Set(_)), Value::Array(members)) => {
                let members: Option<BTreeSet<String>> =
                    members.iter().map(|member| member.as_str().map(str::to_owned)).collect();
                let members = members.ok_or_else(|| format!("attributes: `{name}` must be a list of words"))?;
                facts.sets.insert(name.clone(), members);
            }
            (Some(Label::Listed { .. }), _) => return Err(format!("attributes: `{name}` must be one word")),
            (Some(_), _) => return Err(format!("attributes: `{name}` must be a list of words")),
            (None, _) => return Err(format!("attributes: `{name}` is not in the schema")),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use time::macros::date;

    use super::*;

    fn read(text: &str) -> Result<Inventory, InventoryError> {
        let schema = Schema::from_toml("[labels.standard]\nmembers = [\"pci\"]\n").unwrap();
        Inventory::from_toml(text, &schema, &"acme".parse().unwrap())
    }

    const FRA: &str =
        "[[data_center]]\nid = \"fra\"\ncountry = \"DE\"\nattributes = { region = [\"WEUR\"], standard = [\"pci\"] }\n";

    #[test]
    fn a_machine_inherits_from_its_data_center_unless_overridden() {
        let text = format!(
            "{FRA}[[machine]]\nid = \"fra-1\"\ndata_center = \"fra\"\n[[machine]]\nid = \"fra-2\"\ndata_center = \"fra\"\n\
             attributes = {{ tier = \"highest\", standard = [] }}\n"
        );
        let inventory = read(&text).unwrap();
        let [one, two] = ["fra-1", "fra-2"].map(|id| inventory.machine(&id.parse().unwrap()).unwrap());
        assert_eq!((one.country.as_str(), one.values.len(), one.sets["standard"].len()), ("DE", 0, 1));
        assert_eq!(
            (two.values["tier"].as_str(), two.sets["standard"].len(), two.sets["region"].len()),
            ("highest", 0, 2)
        );
        assert_eq!((inventory.machines().count(), inventory.names().len()), (2, 1));
    }

    #[test]
    fn faults_are_named_with_their_entry() {
        let machine = |rest: &str| format!("{FRA}[[machine]]\nid = \"fra-1\"\n{rest}");
        for (text, problem) in [
            (format!("{FRA}{FRA}"), "data center `fra`: it is listed twice"),
            ("[[data_center]]\nid = \"fra\"\ncountry = \"XX\"\n".to_owned(), "country `XX` is not in ISO 3166-1"),
            ("[[data_center]]\nid = \"FRA\"\ncountry = \"DE\"\n".to_owned(), "data center `FRA`"),
            (format!("{FRA}place = {{ latitude = 91.0, longitude = 0.0 }}\n"), "latitude is -90 to 90"),
            (format!("{FRA}colour = 1\n"), "unknown field"),
            (format!("{FRA}upstreams = [\"relay\"]\n"), "`relay` is not `host:port`"),
            (format!("{FRA}[regions]\nEU = [\"FR\"]\nSOUTH = []\n"), "`SOUTH` is not a member"),
            (machine("data_center = \"fra\"\nattributes = { region = [\"EU\"] }\n[regions]\nEU = []"), "DE is not one"),
            (
                format!("{FRA}reviewed_until = {{ \"standard.iso\" = \"2027-01-01\" }}\n"),
                "not a `set.member` that it has",
            ),
            (format!("{FRA}reviewed_until = {{ \"standard.pci\" = \"soon\" }}\n"), "not a date such as"),
            (machine("data_center = \"fra\"\naddress = \"fra-1\""), "address: `fra-1` is not `host:port`"),
            (machine("data_center = \"ams\""), "machine `fra-1`: there is no data center `ams`"),
            (machine("data_center = \"fra\"\nattributes = { country = \"FR\" }"), "comes from the data center"),
            (machine("data_center = \"fra\"\nattributes = { colour = \"red\" }"), "`colour` is not in the schema"),
            (machine("data_center = \"fra\"\nattributes = { region = \"EU\" }"), "`region` must be a list of words"),
            (machine("data_center = \"fra\"\nattributes = { tier = [\"highest\"] }"), "`tier` must be one word"),
            (machine("data_center = \"fra\"\nattributes = { tier = \"low\" }"), "`tier` must be one of"),
        ] {
            let refused = read(&text).unwrap_err().to_string();
            assert!(refused.contains(problem), "{text}: {refused}");
        }
    }

    #[test]
    fn a_country_leaves_a_region_by_the_file() {
        let machine = "[[machine]]\nid = \"fra-1\"\ndata_center = \"fra\"\n";
        let regions = |text: &str| {
            let inventory = read(text).unwrap();
            let facts = inventory.machine(&"fra-1".parse().unwrap()).unwrap();
            facts.sets["region"].iter().cloned().collect::<Vec<_>>()
        };
        assert_eq!(regions(&format!("{FRA}{machine}")), ["EU", "WEUR"]);
        assert_eq!(regions(&format!("{FRA}{machine}[regions]\nEU = [\"FR\"]\n")), ["WEUR"]);
    }

    #[test]
    fn a_review_lapses_after_its_day() {
        let inventory = read(&format!("{FRA}reviewed_until = {{ \"standard.pci\" = \"2027-06-30\" }}\n")).unwrap();
        assert!(inventory.lapsed(date!(2027 - 06 - 30)).is_empty());
        assert_eq!(inventory.lapsed(date!(2027 - 07 - 01)), [(&"fra".parse().unwrap(), "standard.pci")]);
    }
}
