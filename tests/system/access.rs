//! Access control: every call by every credential in a running system, compared with the tables of `docs/access.md`.
//!
//! The tables must be complete: they have a row for each call of each `.proto` file and for each address of the
//! authority. A call need not have meaningful content. The test checks only who refuses it: the handshake, the access
//! tables, or nobody.

mod page;
mod port;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use cinnabar_runtime::{Role, TlsFiles};

use self::page::{Page, addresses_of_the_authority, calls_in_schemas};
use self::port::{Caller, Credential, Port, PortKind};
use crate::authority::machines::Machine;
use cinnabar_harness::authority::{Fixture, INVENTORY, Setup};
use cinnabar_harness::cluster::{Cluster, Credentials, NODE_MAX};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::edge::{EdgeFixture, ZONE};
use cinnabar_harness::ports::{Directory, free_address};

/// Roles of the processes that serve scrapers.
const SCRAPED: [&str; 4] = ["voter", "replica", "edge", "authority"];
/// Packages that each kind of port serves.
const STORE: &[&str] = &["cinnabar.kv.", "cinnabar.raft."];
const EDGE: &[&str] = &["cinnabar.edge."];
const AUTHORITY: &[&str] = &["cinnabar.authority."];

#[test]
fn every_call_has_a_row_and_every_row_a_call() {
    let page = Page::read();
    for (rows, calls) in [(&page.calls, calls_in_schemas()), (&page.addresses, addresses_of_the_authority())] {
        let rows: BTreeSet<String> = rows.iter().map(|row| row.call.clone()).collect();
        let only_one: Vec<_> = rows.symmetric_difference(&calls).collect();
        assert!(only_one.is_empty(), "docs/access.md and the code differ in {only_one:?}");
    }
}

#[test]
fn every_call_by_every_credential_matches_the_tables() {
    let (system, page) = (System::start(), Page::read());
    let (ports, callers) = (system.ports(), system.callers());
    let (mut tried, mut wrong) = (0, Vec::new());
    // With two workers, a request can hang in the client if it is sent while a refused connection ends (hyper #4122).
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let _inside = runtime.enter();
    for port in &ports {
        for caller in callers.iter().filter(|caller| port.is_for(caller)) {
            let (line, rows) = (port.line(caller), port.rows(&page));
            if caller.word.is_none() {
                // A revocation takes a moment to reach every process.
                let refuses = || runtime.block_on(line.call(rows[0], caller)) == port.expects(rows[0], caller);
                eventually(NODE_MAX, &format!("{port} refuses {}", caller.name), || refuses().then_some(()));
            }
            for row in rows {
                let (outcome, expected) = (runtime.block_on(line.call(row, caller)), port.expects(row, caller));
                tried += 1;
                if outcome != expected {
                    wrong.push(format!("{} at {port} by {}: {outcome:?}, not {expected:?}", row.call, caller.name));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{} of {tried} calls:\n{}", wrong.len(), wrong.join("\n"));
}

/// One process of each kind, and the address where each serves scrapers.
struct System {
    edge: EdgeFixture,
    /// In the order of [`SCRAPED`].
    metrics: [SocketAddr; 4],
    /// Another cluster with the same name: its certificates differ only in their issuer.
    other: Cluster,
}

impl System {
    fn start() -> Self {
        let metrics = SCRAPED.map(|_| free_address());
        let [voter, replica, edge, authority] = metrics.map(|address| address.to_string());
        let listen = "CINNABAR_METRICS_LISTEN";
        let mut cluster = Cluster::prepared(1, Directory::new());
        cluster.prepare("relay", Some(&["voter1"]));
        cluster.set_env("voter1", listen, &voter);
        cluster.set_env("relay", listen, &replica);
        cluster.start_all();
        cluster.init();
        let mut fixture =
            Fixture::prepared_with(cluster, &Setup { demo: true, inventory: INVENTORY, schema: Some("") });
        fixture.set_env(listen, &authority);
        fixture.start();
        let mut system = EdgeFixture::over(fixture, &[], |_, _| 0);
        system.join("fra", &system.core.cluster.voter_addresses());
        let node = system.edge_mut("fra");
        node.change_node(|program| program.env.push(("CINNABAR_REPLICA__METRICS_LISTEN".to_owned(), edge)));
        node.launch();
        node.await_ready();
        Self { edge: system, metrics, other: Cluster::prepared(0, Directory::new()) }
    }

    fn ports(&self) -> Vec<Port> {
        let (fixture, edge) = (&self.edge.core, self.edge.edge("fra"));
        let trust = &fixture.operator.ca;
        let port = |name, role, packages, kind| Port { name, role, packages, kind, trust: trust.clone() };
        let node = |name: &str| fixture.cluster.node(name);
        let mut ports = vec![
            port("listen", "voter", STORE, PortKind::Members(node("voter1").advertise)),
            port("listen", "replica", STORE, PortKind::Members(node("relay").advertise)),
            port("replica.listen", "edge", STORE, PortKind::Members(edge.store)),
            port("signer.listen", "edge", EDGE, PortKind::Members(edge.signer)),
            port("listen", "authority", AUTHORITY, PortKind::Members(fixture.listen)),
            port("socket", "voter", STORE, PortKind::Local(node("voter1").socket.clone())),
            port("socket", "replica", STORE, PortKind::Local(node("relay").socket.clone())),
            port("replica.socket", "edge", STORE, PortKind::Local(edge.dir.join("kv.sock"))),
            port("local.socket", "edge", EDGE, PortKind::Local(edge.socket())),
        ];
        let customers = port("customers.listen", "authority", &[], PortKind::Customers(fixture.customers));
        ports.push(Port { trust: fixture.directory.join("web.pem"), ..customers });
        let scraped = SCRAPED.into_iter().zip(self.metrics);
        ports.extend(scraped.map(|(role, address)| port("metrics_listen", role, &[], PortKind::Scrapers(address))));
        ports
    }

    /// One caller for each kind of credential, valid and invalid.
    fn callers(&self) -> Vec<Caller> {
        let fixture = &self.edge.core;
        let nobody = Caller { name: "nobody".to_owned(), shows: Credential::Nothing, word: Some("nobody") };
        let mut callers = vec![nobody];
        let mut certificate = |name: String, files, word| {
            callers.push(Caller { name, shows: Credential::Certificate(files), word });
        };
        for role in Role::ALL.map(Role::as_str) {
            certificate(format!("the {role}"), self.certificate(role), Some(role));
            certificate(format!("a {role} of another cluster"), self.other.credentials(role, "x"), None);
            certificate(format!("a revoked {role}"), fixture.cluster.credentials(role, "left"), None);
            fixture.cluster.operate("voter1", ["cluster", "revoke", &format!("{role}/left")]).unwrap();
        }
        let token = |args: &[&str]| {
            let made = fixture.operate(&[&["token", "create", "--name", "robot"], args].concat()).unwrap();
            let text = |key: &str| made[key].as_str().unwrap().to_owned();
            (text("id"), text("token"))
        };
        for (word, of) in [("zone token", &["--zone", ZONE][..]), ("operator token", &["--operator"])] {
            let ((_, good), (id, revoked)) = (token(of), token(of));
            fixture.operate(&[&["token", "revoke"], of, &[&id]].concat()).unwrap();
            callers.push(Caller { name: format!("a {word}"), shows: Credential::Token(good), word: Some(word) });
            callers.push(Caller { name: format!("a revoked {word}"), shows: Credential::Token(revoked), word: None });
        }
        callers
    }

    /// The certificate of a process of the system, or of a person or program that calls it.
    fn certificate(&self, role: &str) -> Credentials {
        let fixture = &self.edge.core;
        let of_process = |name: &str| {
            let place = fixture.cluster.place("certs").join(format!("{role}-{name}"));
            Credentials {
                ca: fixture.operator.ca.clone(),
                cert: place.with_extension("pem"),
                key: place.with_extension("key"),
            }
        };
        match role {
            "voter" => of_process("voter1"),
            "replica" => of_process("relay"),
            "authority" => of_process("authority"),
            "edge" => {
                let TlsFiles { ca, cert, key } = Machine::enrol(fixture, "ams-1").files;
                Credentials { ca, cert, key }
            }
            "operator" => fixture.operator.clone(),
            _ => fixture.cluster.credentials(role, "prometheus"),
        }
    }
}
