//! The measured system: three voters, and an authority over them with as many records as in a large network.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_harness::Fallible;
use cinnabar_harness::authority::{Fixture, Setup};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::Stopwatch;
use cinnabar_harness::https::{Https, trusting};
use cinnabar_harness::machine::rss_mib;
use cinnabar_harness::ports::Directory;
use cinnabar_harness::process::run;
use cinnabar_harness::report::hundredths;
use serde_json::{Value, json};

use crate::Plan;
use crate::material::{DOMAIN, inventory};

/// Maximum time until the store is filled.
const FILL_MAX: Duration = Duration::from_secs(3_600);
/// The measured zone.
pub const ZONE: &str = "measured";
/// Number of zones whose tokens take turns with policy checks: each zone may make 600 per minute.
const CHECKERS: usize = 8;
/// Options that give a zone practically no limits.
const UNBOUND: [&str; 4] = ["--keys-max", "100000", "--changes-per-minute", "100000"];

/// The store and its authority.
pub struct World {
    /// The authority with its store.
    pub fixture: Fixture,
    /// A token of [`ZONE`].
    pub token: String,
    /// Tokens of other zones.
    pub checkers: Vec<String>,
    trust: Arc<rustls::ClientConfig>,
}

impl World {
    /// Starts the voters, fills the store, starts the authority; also returns rows about the authority's memory.
    pub fn start(plan: &Plan, directory: &Path) -> Fallible<(Self, Vec<Value>)> {
        let inventory = inventory(plan.machines)?;
        let setup = Setup { demo: false, inventory: &inventory, schema: None };
        let mut fixture = Fixture::prepared_with(Cluster::measured(3, Directory::within(directory)), &setup);
        fixture.set_env("CINNABAR_LOG__FILTER", "warn");
        let mut memory = Vec::new();
        let mut start = |fixture: &mut Fixture, what: String| {
            let begun = Stopwatch::start();
            fixture.start();
            let seconds = hundredths(begun.elapsed().as_secs_f64());
            memory.push(json!({ "what": what, "rss_mib": rss_mib(fixture.pid()), "seconds": seconds }));
        };
        start(&mut fixture, format!("empty store, inventory of {} machines", plan.machines));
        fixture.stop();
        plan.progress(&format!("filling: {} machines, {} certificates", plan.machines, plan.certificates));
        fill(plan, &fixture)?;
        start(&mut fixture, format!("{} machines, {} certificates", plan.machines, plan.certificates));
        let checker = |n| fixture.zone(&format!("checker-{n}"), &format!("checker-{n}.example"), &UNBOUND);
        let checkers = (0..CHECKERS).map(checker).collect();
        let (token, trust) = (fixture.zone(ZONE, DOMAIN, &UNBOUND), trusting(&fixture.directory.join("web.pem"))?);
        Ok((Self { fixture, token, checkers, trust }, memory))
    }

    /// A client with a separate connection.
    pub fn client(&self) -> Https {
        Https::new(self.fixture.customers, self.trust.clone())
    }

    /// Memory of the authority, in MiB.
    pub fn rss_mib(&self) -> f64 {
        rss_mib(self.fixture.pid())
    }
}

fn fill(plan: &Plan, fixture: &Fixture) -> Fallible<()> {
    let mut bulk = fixture.bulk("inventory.toml");
    run(bulk.args(["--certificates", &plan.certificates.to_string()]), FILL_MAX)?;
    Ok(())
}
