//! Prometheus on another host: a real one, in a separate network namespace, reads the metrics of every kind of process
//! with the configuration of `docs/monitoring.md`. On machines without namespaces it does so on loopback.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use serde_json::Value as Json;

use super::fixture::EdgeFixture;
use cinnabar_harness::cluster::{CLUSTER, Credentials};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::http;
use cinnabar_harness::netns::Net;
use cinnabar_harness::ports::free_address;
use cinnabar_harness::process::{BINARY, Program, run, skipped};

/// Maximum time until every process was scraped.
const SCRAPED_MAX: Duration = Duration::from_secs(120);
/// Port for scrapers of each kind of process; all are on one host with one address here.
static PORTS: LazyLock<[(&str, u16); 4]> =
    LazyLock::new(|| ["voter", "replica", "edge", "authority"].map(|kind| (kind, free_address().port())));
/// Address for queries to Prometheus, on its own host.
static QUERIES: LazyLock<SocketAddr> = LazyLock::new(free_address);

/// The hosts "system" and "monitor"; both are this machine if it has no network namespaces.
struct Hosts(Option<Net>);

impl Hosts {
    fn new() -> Self {
        let net = Net::create().inspect_err(|why| skipped(format!("no network namespaces, so on loopback: {why}")));
        Self(net.ok())
    }

    fn join(&mut self, name: &str) -> IpAddr {
        self.0.as_mut().map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |net| net.join(name))
    }

    fn within<T: Send>(&self, name: &str, action: impl FnOnce() -> T + Send) -> T {
        match &self.0 {
            Some(net) => net.within(name, action),
            None => action(),
        }
    }

    fn program(&self, name: &str, program: Program) -> Program {
        match &self.0 {
            Some(net) => net.program(name, program),
            None => program,
        }
    }
}

#[test]
fn a_prometheus_on_another_host_scrapes_every_kind_of_process() {
    if !Command::new("prometheus").arg("--version").stdout(Stdio::null()).status().is_ok_and(|status| status.success())
    {
        return skipped("prometheus is not here");
    }
    let mut net = Hosts::new();
    let system = net.join("system");
    net.join("monitor");
    // Everything that a thread inside a namespace starts is inside as well: processes, and the threads of the fixture.
    let fixture = net.within("system", || serving(|kind| SocketAddr::new(system, port(kind))));
    let credentials = fixture.core.cluster.credentials("scraper", "prometheus");

    let directory = fixture.core.directory.join("prometheus");
    fs::create_dir(&directory).unwrap();
    let config = directory.join("prometheus.yml");
    fs::write(&config, documented(&credentials, &system.to_string())).unwrap();
    let mut prometheus = net.program("monitor", program(&config, &directory)).start();
    let up = || net.within("monitor", || jobs("up"));
    let all = ["authority", "edge", "replica", "terminator", "voter"];
    let found = prometheus.await_that("every kind of process was scraped", SCRAPED_MAX, |_| {
        up().filter(|up| up.len() == all.len() && up.values().all(|value| value == "1"))
    });
    assert_eq!(found.keys().collect::<Vec<_>>(), all);
    for (kind, metric) in [
        ("voter", "cinnabar_raft_is_leader"),
        ("replica", "cinnabar_kv_applied_index"),
        ("edge", "cinnabar_edge_records_trusted"),
        ("terminator", "cinnabar_terminator_connections_open"),
        ("authority", "cinnabar_tls_connections_open"),
    ] {
        let scraped = net.within("monitor", || eventually(SCRAPED_MAX, metric, || jobs(metric)));
        assert!(scraped.contains_key(kind), "{metric} of {kind}: {scraped:?}");
    }
    // The same certificate is refused on every other port.
    let voter = fixture.core.cluster.voter_addresses()[0].to_string();
    let mut command = Command::new(BINARY);
    command.args(["kv", "get", "head", "--server", &voter, "--ca"]).arg(&credentials.ca);
    command.arg("--cert").arg(&credentials.cert).arg("--key").arg(&credentials.key);
    let refused = net.within("system", || run(&mut command, SCRAPED_MAX)).unwrap_err();
    assert_eq!(refused.code, Some(4), "{refused:?}");
    prometheus.kill_9();
    net.within("system", move || drop(fixture));
}

fn port(kind: &str) -> u16 {
    PORTS.iter().find(|(known, _)| *known == kind).expect("a kind of process").1
}

/// A system with one process of each kind that serves scrapers.
fn serving(at: impl Fn(&str) -> SocketAddr) -> EdgeFixture {
    let mut all = EdgeFixture::running(95, &["fra"]);
    all.core.cluster.add_replica("relay1", &["voter1"]);
    for (name, kind) in [("voter1", "voter"), ("relay1", "replica")] {
        all.core.cluster.set_env(name, "CINNABAR_METRICS_LISTEN", &at(kind).to_string());
        all.core.cluster.restart(name);
    }
    let edge = all.edge_mut("fra");
    let terminator = fs::read_to_string(edge.dir.join("terminate.toml")).unwrap();
    let admin = terminator.lines().find_map(|line| line.strip_prefix("admin_listen = ")).unwrap().trim_matches('"');
    edge.change_node(|node| {
        let set = |key: &str, value: &str| (format!("CINNABAR_REPLICA__{key}"), value.to_owned());
        node.env.extend([set("METRICS_LISTEN", &at("edge").to_string()), set("TERMINATOR_ADMIN", admin)]);
    });
    edge.kill_9();
    edge.launch();
    edge.await_ready();
    let config = all.core.directory.join("authority.toml");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("metrics_listen = \"{}\"\n{text}", at("authority"))).unwrap();
    assert_eq!(all.core.stop(), Some(0));
    all.core.start();
    all
}

/// The configuration of the documentation, with these addresses and files.
fn documented(credentials: &Credentials, system: &str) -> String {
    let page = fs::read_to_string(cinnabar_harness::process::root().join("docs/monitoring.md")).unwrap();
    let sample = page.split("```yaml\n").nth(1).and_then(|rest| rest.split("```").next()).expect("a sample");
    let shown = |path: &Path| path.display().to_string();
    let mut text =
        sample.replace("scrape_interval: 15s", "scrape_interval: 1s").replace(".demo.", &format!(".{CLUSTER}."));
    for (file, ours) in
        [("ca.pem", &credentials.ca), ("scraper.pem", &credentials.cert), ("scraper.key", &credentials.key)]
    {
        text = text.replace(&format!("/etc/prometheus/cinnabar/{file}"), &shown(ours));
    }
    for (host, kind) in [("voter1", "voter"), ("relay1", "replica"), ("fra-1", "edge"), ("authority", "authority")] {
        let usual = if kind == "edge" { 7603 } else { 7412 };
        text = text.replace(&format!("{host}.example.net:{usual}"), &format!("{system}:{}", port(kind)));
    }
    assert!(!text.contains("example.net") && !text.contains("/etc/"), "{text}");
    text
}

fn program(config: &Path, directory: &Path) -> Program {
    let command = [
        "prometheus".to_owned(),
        format!("--config.file={}", config.display()),
        format!("--storage.tsdb.path={}", directory.join("data").display()),
        format!("--web.listen-address={}", *QUERIES),
    ];
    let command = command.map(PathBuf::from).to_vec();
    Program { name: "prometheus".to_owned(), command, env: Vec::new(), log: directory.join("prometheus.log") }
}

/// A metric's newest value by job; for a job with several values, the last one.
fn jobs(metric: &str) -> Option<BTreeMap<String, String>> {
    let answer = http::get(*QUERIES, &format!("/api/v1/query?query={metric}")).ok()?;
    let answer: Json = serde_json::from_str(&answer.body).ok()?;
    let found = answer["data"]["result"].as_array()?.iter().map(|one| {
        let text = |value: &Json| value.as_str().unwrap_or_default().to_owned();
        (text(&one["metric"]["job"]), text(&one["value"][1]))
    });
    Some(found.collect::<BTreeMap<_, _>>()).filter(|found| !found.is_empty())
}
