//! A pod of real processes: its connections are those that the simulator computes, with and without pods, and its
//! visitors are served when the owners are lost.

use std::fs;
use std::process::Command;

use serde_json::Value as Json;

use super::fixture::{Edge, EdgeFixture, LONG_TIMEOUTS, READY_MAX};
use super::visits::HOST;
use cinnabar_harness::authority::{Fixture, Setup};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::{eventually, poll};
use cinnabar_harness::process::{built, run};

const EDGES: [&str; 6] = ["fra-1", "fra-2", "fra-3", "fra-4", "ams-1", "iad-1"];
/// The owners of `iad`, and a machine that owns nothing.
const OWNERS: [&str; 2] = ["fra-1", "fra-2"];
const REQUESTER: &str = "fra-4";

fn inventory() -> String {
    let center = |(id, country)| format!("[[data_center]]\nid = \"{id}\"\ncountry = \"{country}\"\n");
    let machine = |id: &str| format!("[[machine]]\nid = \"{id}\"\ndata_center = \"{}\"\n", &id[..3]);
    [("fra", "DE"), ("ams", "NL"), ("iad", "US")].map(center).concat() + &EDGES.map(machine).concat()
}

/// The simulator's rows: machine, pod size, local, remote and accepted connections.
fn simulated(fixture: &EdgeFixture) -> Vec<Vec<String>> {
    let mut command = Command::new(built("cinnabar-sim"));
    command.args(["world", "pods", "--every-machine", "-o", "json", "--inventory"]);
    let reports = run(command.arg(fixture.core.directory.join("inventory.toml")), READY_MAX).unwrap();
    let mut reports: Json = serde_json::from_str(&reports).unwrap();
    serde_json::from_value(reports[0]["tables"][1]["rows"].take()).unwrap()
}

fn gauge(edge: &Edge, kind: &str) -> usize {
    edge.metric(&format!("cinnabar_forward_connections{{kind=\"{kind}\"}}")) as usize
}

/// Established connections at a node's port for peers, from the kernel's table.
fn accepted(edge: &Edge) -> usize {
    let (table, port) = (fs::read_to_string("/proc/net/tcp").unwrap(), format!("0100007F:{:04X}", edge.signer.port()));
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| row[1] == port && row[3] == "01").count()
}

/// Waits until every node has the connections of the simulator.
fn agree(fixture: &EdgeFixture, simulated: &[Vec<String>], pod_size: &str) {
    let rows = simulated.iter().filter(|row| row[1] == pod_size);
    let rows: Vec<(&Edge, [usize; 3])> =
        rows.map(|row| (fixture.edge(&row[0]), [2, 3, 4].map(|n| row[n].parse().unwrap()))).collect();
    assert_eq!(rows.len(), EDGES.len());
    let real = |edge: &Edge| [gauge(edge, "local"), gauge(edge, "remote"), accepted(edge)];
    let agreed = poll(READY_MAX, || {
        // A probe that stalls on a busy machine opens a second connection.
        let second: usize = fixture.edges.iter().map(|edge| gauge(edge, "second")).sum();
        let agrees = |(edge, [local, remote, accepted]): &(&Edge, [usize; 3])| {
            let real = real(edge);
            real[..2] == [*local, *remote] && (*accepted..=accepted + second).contains(&real[2])
        };
        rows.iter().all(agrees).then_some(())
    });
    for (edge, simulated) in rows {
        println!("pod_size {pod_size}: {}: local, remote, accepted {:?}, simulated {simulated:?}", edge.id, real(edge));
    }
    assert!(agreed.is_some(), "nodes and simulator differ with pod_size = {pod_size}");
}

#[test]
fn a_pod_has_the_simulated_connections_and_survives_its_owners() {
    let setup = Setup { demo: true, inventory: &inventory(), schema: None };
    let mut fixture = Fixture::prepared_with(Cluster::running(1, 97), &setup);
    fixture.start();
    let mut fixture = EdgeFixture::routed(fixture, &EDGES, |_, _| 10_000, &format!("{LONG_TIMEOUTS}pod_size = 32\n"));
    fixture.upload("ecdsa", &[HOST], false, "country: US");
    fixture.await_served(HOST);
    let simulated = simulated(&fixture);
    agree(&fixture, &simulated, "32");

    let visit = |fixture: &EdgeFixture| fixture.visitor().visit(HOST, fixture.edge(REQUESTER).visitors).unwrap();
    let line = eventually(READY_MAX, "the holder logs owner and requester", || {
        assert_eq!(visit(&fixture).center(), "iad");
        fixture
            .edge("iad-1")
            .log()
            .lines()
            .find(|line| line.contains("requester") && line.contains(REQUESTER))
            .map(str::to_owned)
    });
    println!("{line}");
    assert!(OWNERS.iter().any(|owner| line.contains(owner)), "{line}");
    for owner in OWNERS {
        fixture.edge_mut(owner).stop_node();
        assert_eq!(visit(&fixture).center(), "iad", "without {owner}");
    }

    for edge in fixture.edges.iter_mut().filter(|edge| edge.center() == "fra") {
        if edge.runs() {
            edge.stop_node();
        }
        let path = edge.dir.join("edge.toml");
        fs::write(&path, fs::read_to_string(&path).unwrap().replace("pod_size = 32", "pod_size = 1")).unwrap();
        edge.launch_node();
    }
    fixture.edges.iter().for_each(Edge::await_ready);
    agree(&fixture, &simulated, "1");
}
