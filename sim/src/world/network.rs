//! Network: the data centers of an experiment, their machines' attributes, the round trips between them, and the people
//! who use each.
//!
//! Every source is converted into an inventory of the authority, which the authority's own crate reads and checks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::PathBuf;

use anyhow::Context as _;
use cinnabar_authority::customers::policies::fleet::Fleet;
use cinnabar_authority::fleet::inventory::Inventory;
use cinnabar_authority::fleet::preview::RoundTrips;
use cinnabar_authority_api::place::round_trip_ms;
use cinnabar_authority_api::{DataCenterId, Schema};
use cinnabar_runtime::ClusterId;

use super::cities::{self, City};
use super::{countries, table};

/// The network of the experiment: the built-in cities, unless a file is given.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct NetworkArgs {
    /// Data centers: CSV with the columns iata, city, country, lat, lon; each gets one machine.
    ///
    /// Other columns are not read. `country` is ISO 3166-1 (`DE`), `lat` and `lon` are degrees. The region follows
    /// from the country, and in North America from the longitude.
    #[arg(long, value_name = "FILE")]
    sites: Option<PathBuf>,
    /// Round trips: CSV with the columns from, to (as in `iata`), min_ms; missing pairs are estimated by distance.
    #[arg(long, value_name = "FILE")]
    rtt: Option<PathBuf>,
    /// Data centers and machines: the inventory of an authority.
    #[arg(long, value_name = "FILE", conflicts_with = "sites")]
    inventory: Option<PathBuf>,
    /// The schema of that inventory, if the authority has one.
    #[arg(long, value_name = "FILE", requires = "inventory")]
    schema: Option<PathBuf>,
}

/// The network of an experiment.
#[derive(Debug)]
pub struct Network {
    /// Data centers and machines.
    pub inventory: Inventory,
    /// Machines grouped by attributes, for the compilation of policies.
    pub fleet: Fleet,
    /// The cluster's name, which is part of every policy.
    pub cluster: ClusterId,
    /// Round trips from a file.
    pub measured: RoundTrips,
    /// Data centers that have a machine.
    pub data_centers: BTreeSet<DataCenterId>,
    /// Sources of the network, one sentence each.
    pub inputs: Vec<String>,
    names: BTreeMap<DataCenterId, String>,
    users: BTreeMap<DataCenterId, u64>,
}

impl NetworkArgs {
    /// Does a file list the data centers?
    pub fn has_file(&self) -> bool {
        self.inventory.is_some() || self.sites.is_some()
    }

    /// Reads the files, or uses the built-in cities.
    ///
    /// # Errors
    /// The first error of a file, with its position.
    pub fn network(&self) -> anyhow::Result<Network> {
        let mut network = match (&self.inventory, &self.sites) {
            (Some(path), _) => {
                let schema = self.schema.as_deref().map(table::load).transpose()?;
                let schema = schema.map_or(Ok(Schema::default()), |text| Schema::from_toml(&text))?;
                let source = format!("the inventory {}", path.display());
                Network::new(&table::load(path)?, &schema, BTreeMap::new(), &source)?
            }
            (None, Some(path)) => {
                let source = path.display().to_string();
                Network::of_cities(&cities::read(&table::load(path)?, &source)?, &source)?
            }
            (None, None) => Network::built_in()?,
        };
        if let Some(path) = &self.rtt {
            let source = path.display().to_string();
            network.measured = cities::read_round_trips(&table::load(path)?, &source, &network.data_centers)?;
        }
        network.describe_round_trips(self.rtt.is_some());
        Ok(network)
    }
}

impl Network {
    /// The built-in cities.
    ///
    /// # Errors
    /// None; a test creates it.
    pub fn built_in() -> anyhow::Result<Self> {
        Self::of_cities(&cities::built_in(), "the built-in table")
    }

    /// One data center in each of these cities.
    ///
    /// # Errors
    /// More data centers than an inventory may have.
    pub fn of_cities(cities: &[City], source: &str) -> anyhow::Result<Self> {
        let mut inventory = String::new();
        for City { id, country, region, place, .. } in cities {
            writeln!(
                inventory,
                "[[data_center]]\nid = \"{id}\"\ncountry = \"{country}\"\nattributes = {{ region = [\"{region}\"] }}\n\
                 place = {{ latitude = {:?}, longitude = {:?} }}\n[[machine]]\nid = \"{id}-1\"\ndata_center = \"{id}\"",
                place.latitude, place.longitude
            )?;
        }
        let names = cities.iter().map(|city| (city.id.clone(), city.name.clone())).collect();
        Self::new(&inventory, &Schema::default(), names, source)
    }

    fn new(
        inventory: &str,
        schema: &Schema,
        names: BTreeMap<DataCenterId, String>,
        source: &str,
    ) -> anyhow::Result<Self> {
        let cluster: ClusterId = "world".parse()?;
        let inventory = Inventory::from_toml(inventory, schema, &cluster).with_context(|| source.to_owned())?;
        let fleet = Fleet::planned(&inventory, schema, &cluster)?;
        let data_centers: BTreeSet<DataCenterId> =
            inventory.machines().map(|(_, facts)| facts.data_center.clone()).collect();
        let mut in_country: BTreeMap<&str, u64> = BTreeMap::new();
        let country = |id: &DataCenterId| inventory.data_centers[id].country.as_str();
        for id in &data_centers {
            *in_country.entry(country(id)).or_default() += 1;
        }
        let share = |id: &DataCenterId| countries::users(country(id)) / in_country[country(id)];
        let users = data_centers.iter().map(|id| (id.clone(), share(id))).collect();
        let covered: u64 = in_country.keys().map(|country| countries::users(country)).sum();
        let all = countries::users_of_the_world();
        let inputs = vec![
            format!("{} data centers in {} countries, from {source}.", data_centers.len(), in_country.len()),
            format!(
                "Internet users of a country, rounded, of about 2024, are divided evenly among its data centers. {} % of \
                 {:.1} billion live in a country that has one; the others are not counted.",
                covered * 100 / all,
                all as f64 / 1e6
            ),
        ];
        Ok(Self { fleet, cluster, measured: RoundTrips::new(), data_centers, inputs, names, users, inventory })
    }

    fn describe_round_trips(&mut self, from_file: bool) {
        let pairs = self.measured.values().map(|row| row.len()).sum::<usize>() / 2;
        let line = format!(
            "from the distance: {:.1} ms at 100 km, {:.0} ms at 1,000 km, {:.0} ms at 10,000 km",
            round_trip_ms(100.0),
            round_trip_ms(1_000.0),
            round_trip_ms(10_000.0)
        );
        self.inputs.push(match from_file {
            true => format!("Round trips of {pairs} pairs are those of the file; others are estimated {line}."),
            false => format!("Round trips are estimated {line}."),
        });
    }

    /// Name and id of a data center, for readers.
    pub fn name(&self, id: &DataCenterId) -> String {
        self.names.get(id).map_or_else(|| id.to_string(), |name| format!("{name} ({id})"))
    }

    /// The country of a data center.
    pub fn country(&self, id: &DataCenterId) -> &str {
        self.inventory.data_centers.get(id).map_or("", |center| &center.country)
    }

    /// Round trip between two data centers in ms, as the authority computes it; none if it is unknown.
    pub fn round_trip_ms(&self, from: &DataCenterId, to: &DataCenterId) -> Option<f64> {
        let place = |id| self.inventory.data_centers.get(id)?.place;
        let measured = self.measured.get(from).and_then(|row| row.get(to));
        measured.copied().or_else(|| Some(round_trip_ms(place(from)?.kilometres_to(place(to)?))))
    }

    /// People who reach the Internet's sites by this data center, in thousands.
    pub fn users(&self, id: &DataCenterId) -> u64 {
        self.users.get(id).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn users_are_divided_among_the_data_centers_of_their_country() {
        let network = Network::built_in().unwrap();
        let of = |country: &str| {
            let ids = network.data_centers.iter().filter(|id| network.country(id) == country);
            ids.map(|id| network.users(id)).collect::<Vec<u64>>()
        };
        let germany = of("DE");
        assert!(germany.len() > 3 && germany.iter().all(|users| *users == germany[0]));
        assert_eq!(germany.iter().sum::<u64>() / 1_000, countries::users("DE") / 1_000);
    }

    #[test]
    fn files_replace_the_table() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = directory.path().join(name);
            fs::write(&path, text).unwrap();
            Some(path)
        };
        let sites = file(
            "sites.csv",
            "iata,city,country,region,lat,lon\nFRA,Frankfurt,DE,Europe,50,8.5\nSYD,Sydney,AU,,-33.9,151\n",
        );
        let rtt = file("rtt.csv", "from,to,km,min_ms\nFRA,SYD,16500,260.5\n");
        let args = NetworkArgs { sites, rtt, ..NetworkArgs::default() };
        let network = args.network().unwrap();
        let [fra, syd] = ["fra", "syd"].map(|id| id.parse::<DataCenterId>().unwrap());
        assert_eq!((network.name(&fra).as_str(), network.measured[&syd][&fra]), ("Frankfurt (fra)", 260.5));
        let inventory = file(
            "inventory.toml",
            "[[data_center]]\nid = \"ams\"\ncountry = \"NL\"\nattributes = { colour = \"red\" }\n[[machine]]\nid = \"ams-1\"\ndata_center = \"ams\"\n",
        );
        let schema = file("schema.toml", "[labels.colour]\nvalues = [\"red\"]\n");
        let args = NetworkArgs { inventory: inventory.clone(), schema, ..NetworkArgs::default() };
        assert_eq!(args.network().unwrap().data_centers.len(), 1);
        let refused = NetworkArgs { inventory, ..NetworkArgs::default() }.network().unwrap_err();
        assert!(
            format!("{refused:#}").contains("data center `ams`: attributes: `colour` is not in the schema"),
            "{refused:#}"
        );
    }
}
