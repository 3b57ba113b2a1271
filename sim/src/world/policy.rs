//! Effects of a policy on the world: who holds a key, how much longer visitors wait, and which failures matter.
//!
//! The authority's own crate computes the holders and signers, as for a customer who checks a policy. This file weights
//! the result by the number of people and prints it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context as _, anyhow};
use cinnabar_authority::customers::policies::Decision;
use cinnabar_authority::customers::zones::LIMITS_DEFAULT;
use cinnabar_authority::fleet::preview::{Quantiles, Service, services};
use cinnabar_authority_api::DataCenterId;

use super::map;
use super::network::{Network, NetworkArgs};
use super::report::{Chart, Line, Report, Table};

/// Rows of a table that shows only the largest or the slowest items.
const ROWS_SHOWN: usize = 10;

/// `policy 'region: EU and (not country: FR)'`
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The policy, as customers write it; empty means everywhere.
    policy: String,
    #[command(flatten)]
    network: NetworkArgs,
    /// Lists the signer of every data center, not only of the slowest ones.
    #[arg(long)]
    every_city: bool,
    /// Also writes the map as an SVG file.
    #[arg(long, value_name = "FILE")]
    map: Option<PathBuf>,
}

/// `compare A B`
#[derive(Debug, clap::Args)]
pub struct CompareArgs {
    /// One policy.
    one: String,
    /// The other policy.
    other: String,
    #[command(flatten)]
    network: NetworkArgs,
}

/// A policy in a network.
pub struct Study<'a> {
    network: &'a Network,
    decision: Decision,
    all: BTreeSet<&'a DataCenterId>,
    holders: BTreeSet<&'a DataCenterId>,
    /// The signer of each data center.
    pub services: BTreeMap<&'a DataCenterId, Service<'a>>,
}

/// Remaining holders and waits after a failure.
struct Loss {
    what: String,
    holders: usize,
    waits: Option<Quantiles>,
}

/// Runs `policy`.
///
/// # Errors
/// A bad file, a policy that is refused, a map that cannot be written.
pub fn run(args: &Args) -> anyhow::Result<Report> {
    let network = args.network.network()?;
    let study = Study::new(&network, &args.policy)?;
    if let Some(path) = &args.map {
        std::fs::write(path, map::file(&study.map())).with_context(|| format!("cannot write {}", path.display()))?;
    }
    let mut tables = vec![study.regions(), study.losses(), study.signers(), study.slowest()];
    if args.every_city {
        tables.push(study.every_city());
    }
    Ok(Report {
        title: format!("What the policy `{}` costs the world", study.text()),
        model: model(&network),
        answer: study.answer(),
        tables,
        charts: vec![
            Chart::Svg { title: format!("Who signs for whom under `{}`", study.text()), svg: study.map() },
            waits_chart(&[&study]),
        ],
        limits: limits(),
        ..Report::default()
    })
}

/// Runs `compare`.
///
/// # Errors
/// As [`run`].
pub fn compare(args: &CompareArgs) -> anyhow::Result<Report> {
    let network = args.network.network()?;
    let (one, other) = (Study::new(&network, &args.one)?, Study::new(&network, &args.other)?);
    let studies = [&one, &other];
    let maps = studies
        .map(|study| Chart::Svg { title: format!("Who signs for whom under `{}`", study.text()), svg: study.map() });
    Ok(Report {
        title: format!("`{}` compared with `{}`", one.text(), other.text()),
        model: model(&network),
        answer: studies.iter().map(|study| format!("`{}`: {}", study.text(), study.answer()[..2].join(" "))).collect(),
        tables: vec![side_by_side(studies), differences(studies)],
        charts: std::iter::once(waits_chart(&studies)).chain(maps).collect(),
        limits: limits(),
        ..Report::default()
    })
}

fn model(network: &Network) -> Vec<String> {
    let mut model = network.inputs.clone();
    model.push(
        "Holders and signers are computed by the authority's own code. A visitor reaches the nearest data center. \
         Where that one does not hold the key, each new connection waits for one round trip to the nearest that does."
            .to_owned(),
    );
    model
}

fn limits() -> Vec<String> {
    [
        "How long a signature takes, and the load of the data centers that sign for others: add 1 to 20 ms.",
        "How far a visitor is from the nearest data center. That part of the wait is the same under every policy.",
        "Cables and peering: between cities in the middle of a continent or of an ocean the estimate can be half off.",
    ]
    .map(str::to_owned)
    .to_vec()
}

fn ms(waits: Option<&Quantiles>, hundredths: u64) -> String {
    waits.and_then(|waits| waits.at(hundredths)).map_or_else(|| "-".to_owned(), |ms| format!("{ms:.0}"))
}

fn texts<const N: usize>(words: [&str; N]) -> Vec<String> {
    words.map(str::to_owned).to_vec()
}

impl<'a> Study<'a> {
    /// Compiles and checks a policy as the authority does.
    ///
    /// # Errors
    /// The authority's error, with its position in the text.
    pub fn new(network: &'a Network, text: &str) -> anyhow::Result<Self> {
        let Network { fleet, cluster, inventory, measured, .. } = network;
        let compiled = fleet.compile_held(text, cluster, inventory)?;
        let decision = fleet.decide(compiled, cluster, inventory, measured);
        let decision = decision.map_err(|problem| anyhow!("{}", serde_json::json!(problem)))?;
        let all: BTreeSet<&DataCenterId> = network.data_centers.iter().collect();
        let held: BTreeSet<&DataCenterId> = decision.preview.holders.data_centers.iter().collect();
        let holders: BTreeSet<&DataCenterId> = all.iter().copied().filter(|id| held.contains(id)).collect();
        let services = services(&all, &holders, inventory, measured);
        Ok(Self { network, decision, all, holders, services })
    }

    fn text(&self) -> &str {
        self.decision.shown_text()
    }

    fn waits_of(
        &self,
        services: &BTreeMap<&DataCenterId, Service<'_>>,
        among: impl Fn(&DataCenterId) -> bool,
    ) -> Quantiles {
        let among = services.iter().filter(|(id, _)| among(id));
        Quantiles::new(among.map(|(id, service)| (service.ms, self.network.users(id))))
    }

    /// Added waits of all users.
    fn waits(&self) -> Quantiles {
        self.waits_of(&self.services, |_| true)
    }

    fn answer(&self) -> Vec<String> {
        let (waits, preview) = (self.waits(), &self.decision.preview);
        let countries = preview.holders.countries.len();
        let countries = if countries == 1 { "1 country".to_owned() } else { format!("{countries} countries") };
        let survives = match (preview.survives.any_one_data_center, preview.survives.any_one_country) {
            (true, true) => "The key is still held after the loss of any one data center, and of any one country.",
            (true, false) => {
                "The key is still held after the loss of any one data center, but not of its only country."
            }
            (false, _) => "The key is lost to visitors when its only data center fails.",
        };
        let mut answer = vec![
            format!("{} of {} data centers hold the key, in {countries}.", preview.holders.count, preview.holders.of),
            format!(
                "Added wait of a new connection: {} ms for half of all users, at most {} ms for 95 % of them and {} ms for \
                 99 %. A resumed connection waits for nothing.",
                ms(Some(&waits), 50),
                ms(Some(&waits), 95),
                ms(Some(&waits), 99)
            ),
            survives.to_owned(),
        ];
        let warnings = self.decision.warnings(LIMITS_DEFAULT.data_centers_min);
        answer.extend(warnings.into_iter().map(|warning| format!("The authority warns: {}", warning.message)));
        answer
    }

    /// Region, data centers, holders, users, and the wait: the whole world last.
    fn regions(&self) -> Table {
        let row = |name: &str, centers: &BTreeSet<&DataCenterId>| {
            let waits = self.waits_of(&self.services, |id| centers.contains(id));
            let users: u64 = centers.iter().map(|id| self.network.users(id)).sum();
            vec![
                name.to_owned(),
                centers.len().to_string(),
                centers.intersection(&self.holders).count().to_string(),
                (users / 1_000).to_string(),
                ms(Some(&waits), 50),
                ms(Some(&waits), 95),
                ms(Some(&waits), 99),
            ]
        };
        let regions = self.network.fleet.regions().iter();
        let mut rows: Vec<Vec<String>> =
            regions.map(|(region, centers)| row(region, &centers.iter().collect())).collect();
        rows.push(row("world", &self.all));
        Table {
            title: "Added wait of a new connection, by region".to_owned(),
            columns: texts(["region", "data centers", "hold the key", "users (M)", "p50 ms", "p95 ms", "p99 ms"]),
            rows,
        }
    }

    /// The network without some data centers; their visitors use others.
    fn without(&self, what: String, is_lost: impl Fn(&DataCenterId) -> bool) -> Loss {
        let left = |ids: &BTreeSet<&'a DataCenterId>| ids.iter().copied().filter(|id| !is_lost(id)).collect();
        let (all, holders): (BTreeSet<_>, BTreeSet<_>) = (left(&self.all), left(&self.holders));
        let services = services(&all, &holders, &self.network.inventory, &self.network.measured);
        let waits = (!holders.is_empty()).then(|| self.waits_of(&services, |_| true));
        Loss { what, holders: holders.len(), waits }
    }

    /// The worst loss of one holder, and the worst loss of a whole country with holders.
    fn worst(&self) -> [Option<Loss>; 2] {
        let severity = |loss: &Loss| {
            let at = |hundredths| loss.waits.as_ref().and_then(|waits| waits.at(hundredths)).unwrap_or(f64::INFINITY);
            [95, 99, 50].map(at)
        };
        let worst = |losses: Vec<Loss>| {
            // Of equal losses, the first one.
            losses.into_iter().reduce(|worst, loss| if severity(&loss) > severity(&worst) { loss } else { worst })
        };
        let centers = self.holders.iter().map(|lost| self.without(self.network.name(lost), |id| id == *lost)).collect();
        let countries: BTreeSet<&str> = self.holders.iter().map(|id| self.network.country(id)).collect();
        let country = |lost: &str| self.without(format!("all of {lost}"), |id| self.network.country(id) == lost);
        [worst(centers), worst(countries.into_iter().map(country).collect())]
    }

    fn losses(&self) -> Table {
        let nothing = self.without("nothing".to_owned(), |_| false);
        let rows = std::iter::once(nothing).chain(self.worst().into_iter().flatten()).map(|loss| {
            let waits = loss.waits.as_ref();
            vec![loss.what, loss.holders.to_string(), ms(waits, 50), ms(waits, 95), ms(waits, 99)]
        });
        Table {
            title: "When something fails: the data center and the country whose loss is felt most".to_owned(),
            columns: texts(["lost", "still hold the key", "p50 ms", "p95 ms", "p99 ms"]),
            rows: rows.collect(),
        }
    }

    /// Holders by the number of data centers that they sign for, the largest first.
    pub fn asked(&self) -> Vec<(&'a DataCenterId, usize)> {
        let mut asked: BTreeMap<&DataCenterId, usize> = BTreeMap::new();
        for (id, service) in self.services.iter().filter(|(id, service)| **id != service.by) {
            debug_assert!(!self.holders.contains(id));
            *asked.entry(service.by).or_default() += 1;
        }
        let mut asked: Vec<_> = asked.into_iter().collect();
        asked.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        asked
    }

    fn signers(&self) -> Table {
        let rows = self.asked().into_iter().take(ROWS_SHOWN).map(|(by, count)| {
            let theirs = self.services.iter().filter(|(id, service)| service.by == by && **id != by);
            let users: u64 = theirs.map(|(id, _)| self.network.users(id)).sum();
            vec![self.network.name(by), count.to_string(), (users / 1_000).to_string()]
        });
        Table {
            title: "Who signs for others".to_owned(),
            columns: texts(["data center", "asked by data centers", "users behind them (M)"]),
            rows: rows.collect(),
        }
    }

    fn slowest(&self) -> Table {
        let mut slowest: Vec<_> = self.services.iter().filter(|(_, service)| service.ms > 0.0).collect();
        slowest.sort_by(|(_, one), (_, other)| other.ms.total_cmp(&one.ms));
        slowest.truncate(ROWS_SHOWN);
        self.cities("Data centers with the longest added wait", slowest)
    }

    fn every_city(&self) -> Table {
        self.cities("Who signs for each data center", self.services.iter().collect())
    }

    fn cities(&self, title: &str, services: Vec<(&&DataCenterId, &Service<'_>)>) -> Table {
        let rows = services.into_iter().map(|(id, service)| {
            let (name, country) = (self.network.name(id), self.network.country(id).to_owned());
            vec![name, country, self.network.name(service.by), format!("{:.1}", service.ms)]
        });
        let columns = texts(["data center", "country", "signed in", "added ms"]);
        Table { title: title.to_owned(), columns, rows: rows.collect() }
    }

    /// A map of the data centers, with the signer of each.
    pub fn map(&self) -> String {
        map::map(self.network, &self.services, &self.asked())
    }
}

/// Share of all users by their added wait.
fn waits_chart(studies: &[&Study<'_>]) -> Chart {
    let line = |study: &&Study<'_>| {
        let waits = study.waits();
        let points = (1..=100).filter_map(|share| Some((waits.at(share)?, share as f64)));
        Line { name: study.text().to_owned(), points: points.collect() }
    };
    Chart::Lines {
        title: "Internet users by the added wait of a new connection".to_owned(),
        x: "added wait (ms)".to_owned(),
        y: "users who wait at most so long (%)".to_owned(),
        x_is_log: false,
        y_is_log: false,
        lines: studies.iter().map(line).collect(),
    }
}

fn side_by_side(studies: [&Study<'_>; 2]) -> Table {
    let row = |what: String, cell: &dyn Fn(&Study<'_>) -> String| {
        std::iter::once(what).chain(studies.map(cell)).collect::<Vec<String>>()
    };
    let holders = |study: &Study<'_>| study.holders.len().to_string();
    let countries = |study: &Study<'_>| study.decision.preview.holders.countries.len().to_string();
    let mut rows =
        vec![row("data centers that hold the key".to_owned(), &holders), row("their countries".to_owned(), &countries)];
    for share in [50, 95, 99] {
        rows.push(row(format!("world: added wait, p{share} ms"), &|study| ms(Some(&study.waits()), share)));
    }
    for (region, centers) in studies[0].network.fleet.regions() {
        let wait = |study: &Study<'_>| {
            let waits = study.waits_of(&study.services, |id| centers.contains(id));
            ms(Some(&waits), 95)
        };
        rows.push(row(format!("{region}: added wait, p95 ms"), &wait));
    }
    let worst = studies.map(Study::worst);
    for (n, what) in ["worst data center", "worst country"].into_iter().enumerate() {
        let cell = |losses: &[Option<Loss>; 2]| {
            let loss = losses[n].as_ref();
            loss.map_or_else(|| "-".to_owned(), |loss| format!("{} ({})", ms(loss.waits.as_ref(), 95), loss.what))
        };
        let cells = worst.iter().map(cell);
        rows.push(std::iter::once(format!("world without the {what}, p95 ms")).chain(cells).collect());
    }
    Table {
        title: "Side by side".to_owned(),
        columns: std::iter::once(String::new()).chain(studies.map(|study| study.text().to_owned())).collect(),
        rows,
    }
}

/// Data centers that hold the key under one of two policies only.
fn differences(studies: [&Study<'_>; 2]) -> Table {
    let [one, other] = studies;
    let only = |holds: &Study<'_>, lacks: &Study<'_>| {
        let ids: Vec<&str> = holds.holders.difference(&lacks.holders).map(|id| id.as_str()).collect();
        vec![holds.text().to_owned(), ids.len().to_string(), ids.join(" ")]
    };
    Table {
        title: "Hold the key under one policy only".to_owned(),
        columns: texts(["policy", "data centers", "which"]),
        rows: vec![only(one, other), only(other, one)],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = "region: EU and (not country: FR)";
    /// The map in the README.
    const MAP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/policy-map.svg");

    #[test]
    fn the_example_policy_has_its_known_holders_and_waits() {
        let network = Network::built_in().unwrap();
        let study = Study::new(&network, EXAMPLE).unwrap();
        assert_eq!(study.answer()[0], "32 of 173 data centers hold the key, in 26 countries.");
        let waits = "115 ms for half of all users, at most 167 ms for 95 % of them and 190 ms for 99 %";
        assert!(study.answer()[1].contains(waits), "{}", study.answer()[1]);
    }

    /// The authority weights data centers, this experiment people: with one person for each data center, both must
    /// agree.
    #[test]
    fn waits_are_those_of_the_authoritys_preview() {
        let network = Network::built_in().unwrap();
        for policy in [EXAMPLE, "country: US", "country: IN or country: AU", "dc: fra", ""] {
            let study = Study::new(&network, policy).unwrap();
            let waits = Quantiles::new(study.services.values().map(|service| (service.ms, 1)));
            let global = study.decision.preview.latency.global.unwrap();
            assert_eq!((waits.at(50), waits.at(95)), (Some(global.p50), Some(global.p95)), "{policy}");
        }
    }

    #[test]
    fn losing_a_holder_adds_latency_and_losing_the_last_stops_service() {
        let network = Network::built_in().unwrap();
        let study = Study::new(&network, "dc: fra or dc: syd").unwrap();
        let [center, country] = study.worst().map(Option::unwrap);
        assert_eq!((center.holders, country.holders), (1, 1));
        assert!(center.waits.unwrap().at(95) > study.waits().at(95));
        let [center, _] = Study::new(&network, "dc: fra").unwrap().worst().map(Option::unwrap);
        assert!(center.holders == 0 && center.waits.is_none());
    }

    #[test]
    fn a_policy_is_refused_as_the_authority_refuses_it() {
        let network = Network::built_in().unwrap();
        let refused = |text| Study::new(&network, text).err().unwrap().to_string();
        assert!(refused("(country: US) and (region: EU)").contains("error[no-data-center]"));
        assert!(refused("region: Europe").contains("error[unknown-value]"));
    }

    #[test]
    fn the_map_of_the_readme_matches_the_commands_output() {
        let map = map::file(&Study::new(&Network::built_in().unwrap(), EXAMPLE).unwrap().map());
        let drawn = std::fs::read_to_string(MAP).unwrap_or_default();
        let command = format!("cinnabar-sim world policy '{EXAMPLE}' --map docs/policy-map.svg");
        assert!(drawn == map, "docs/policy-map.svg is out of date; draw it again:\n{command}");
    }
}
