//! A network for rotations: data centers with an edge node each, machines without one, and a store that is full of
//! certificates under many policies.
//!
//! Flow: the data centers start over an empty store; `tools/fixtures/src/bulk.rs` fills it while the authority is down;
//! the other machines fetch their keys. Every certificate can be visited at every data center.

use std::fmt::Write as _;
use std::fs;
use std::time::Duration;

use serde_json::Value as Json;

use crate::authority::{Fixture, Setup};
use crate::cluster::Cluster;
use crate::deadline::eventually;
use crate::edge::EdgeFixture;
use crate::fleet::Fleet;
use crate::ports::Directory;
use crate::process::run;
use crate::visitor::Visitor;
use crate::visitors::Visitors;

/// Names of data centers.
const IDS: [&str; 24] = [
    "fra", "ams", "cdg", "mad", "iad", "gru", "nrt", "syd", "lhr", "waw", "mxp", "arn", "sfo", "yyz", "scl", "sin",
    "bom", "icn", "jnb", "dxb", "dub", "vie", "prg", "lis",
];
/// Their countries and regions. Data centers take them in turn.
const PLACES: [(&str, &str); 8] = [
    ("DE", "WEUR"),
    ("NL", "WEUR"),
    ("FR", "WEUR"),
    ("ES", "WEUR"),
    ("US", "ENAM"),
    ("BR", "SAM"),
    ("JP", "APAC"),
    ("AU", "OC"),
];
/// Simulated round trip between two data centers, in microseconds.
const ROUND_TRIP_US: u32 = 5_000;
/// Number of certificates in one zone.
const PER_ZONE: usize = 1_000;

/// Size of a network.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// Number of voters.
    pub voters: usize,
    /// Number of data centers, each with an edge node.
    pub edges: usize,
    /// Number of machines without an edge node.
    pub machines: usize,
    /// Number of policies of the certificates.
    pub policies: usize,
    /// Number of certificates.
    pub certificates: usize,
    /// Maximum time until the store is filled and every data center has all of it.
    pub fill_max: Duration,
    /// Further lines for `[router]` in every edge node's configuration.
    pub router: &'static str,
}

/// A running network with a full store.
pub struct Network {
    /// Authority, voters and data centers.
    pub edge: EdgeFixture,
    /// Machines without an edge node.
    pub fleet: Fleet,
    size: Size,
    visitor: Visitor,
}

fn data_centers(size: &Size) -> String {
    let mut text = String::new();
    for (n, id) in IDS.iter().take(size.edges).enumerate() {
        let (country, region) = PLACES[n % PLACES.len()];
        writeln!(text, "[[data_center]]\nid = \"{id}\"\ncountry = \"{country}\"").unwrap();
        writeln!(text, "attributes = {{ region = [\"{region}\"] }}").unwrap();
    }
    text
}

fn machine(id: &str, data_center: &str) -> String {
    format!("[[machine]]\nid = \"{id}\"\ndata_center = \"{data_center}\"\n")
}

impl Network {
    /// Starts a network in a directory.
    pub fn start(size: Size, directory: Directory) -> Self {
        let ids = &IDS[..size.edges];
        let others: Vec<(String, &str)> = (0..size.machines)
            .map(|n| (format!("{}-{}", ids[n % ids.len()], n / ids.len() + 2), ids[n % ids.len()]))
            .collect();
        let nodes: String = ids.iter().map(|id| machine(&format!("{id}-1"), id)).collect();
        let without = data_centers(&size) + &others.iter().map(|(id, center)| machine(id, center)).collect::<String>();
        let setup = Setup { demo: true, inventory: &format!("{without}{nodes}"), schema: None };
        let mut fixture = Fixture::prepared_with(Cluster::measured(size.voters, directory), &setup);
        fixture.start();
        let mut edge = EdgeFixture::routed(fixture, ids, |_, _| ROUND_TRIP_US, size.router);
        fs::write(edge.core.directory.join("without.toml"), without).unwrap();
        edge.core.stop();
        let visitor = fill(&edge.core, &size);
        // Every edge node verifies the whole store meanwhile, on the same processors.
        edge.core.start_within(size.fill_max);
        edge.core.unseal();
        let fleet = Fleet::start(&edge.core, others.into_iter().map(|(id, _)| id).collect());
        let network = Self { edge, fleet, size, visitor };
        network.await_filled();
        network
    }

    /// The name of a certificate.
    pub fn name(&self, n: usize) -> String {
        format!("w{n}.bulk-{}.example", n / PER_ZONE)
    }

    fn await_filled(&self) {
        let last = self.name(self.size.certificates - 1);
        for edge in &self.edge.edges {
            let served = || self.visitor.visit(&last, edge.visitors).ok();
            eventually(self.size.fill_max, &format!("{} has every certificate", edge.id), served);
        }
        let machines = self.fleet.len();
        eventually(self.size.fill_max, "every machine has its keys", || {
            (self.fleet.with_key_of(1) == machines).then_some(())
        });
    }

    /// Visitors who visit every running data center, for one certificate after the other.
    pub fn visitors(&self, every: Duration) -> Visitors {
        let places = self.edge.edges.iter().filter(|edge| edge.runs()).map(|edge| (edge.id, edge.visitors));
        let names = (0..self.size.certificates).map(|n| self.name(n)).collect();
        Visitors::come(&self.visitor, &places.collect::<Vec<_>>(), names, every)
    }

    /// One visitor who trusts the certificates.
    pub fn visitor(&self) -> &Visitor {
        &self.visitor
    }

    /// Status of the rotation; `None` if the authority does not answer.
    pub fn status(&self) -> Option<Json> {
        self.edge.core.operate(&["rotate", "status"]).ok()
    }
}

/// Fills the store; returns a visitor who trusts its certificates.
fn fill(fixture: &Fixture, size: &Size) -> Visitor {
    let issuer = fixture.directory.join("bulk-ca.pem");
    let mut bulk = fixture.bulk("without.toml");
    bulk.args(["--certificates", &size.certificates.to_string(), "--policies", &size.policies.to_string()]);
    run(bulk.args(["--per-zone", &PER_ZONE.to_string()]).arg("--issuer").arg(&issuer), size.fill_max).unwrap();
    Visitor::trusting(&issuer)
}
