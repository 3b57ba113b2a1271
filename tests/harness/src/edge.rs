//! Data centers over a running authority: enrolled edge nodes with sealed keys, each with a terminator.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cinnabar_authority_api::Verifier;
use cinnabar_edge::identity::Pins;
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::proto;
use cinnabar_runtime::Env;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, KeyUsagePurpose, PKCS_RSA_SHA256};
use serde_json::Value as Json;

use crate::authority::{Fixture, Setup, value};
use crate::cluster::{CLUSTER, Cluster};
use crate::deadline::eventually;
use crate::http::{self, Answer};
use crate::ports::free_address;
use crate::process::{BINARY, Child, Failed, Program, run};
use crate::visitor::Visitor;

/// Maximum time for a node to start, and for a change to reach it.
pub const READY_MAX: Duration = Duration::from_secs(60);
/// Time limit of one command.
const COMMAND_MAX: Duration = Duration::from_secs(60);
/// A node's cache of long values; it is small because all data centers are on one machine.
const CACHE: &str = "64MiB";
/// Validity of a certificate unless a test sets another one.
const LONG: Duration = Duration::from_secs(10 * 365 * 86_400);
/// The zone of every certificate here.
pub const ZONE: &str = "shop";
/// Lines for `[router]` with which a busy machine fails no handshake. By default, a key's only holder has one second.
pub const LONG_TIMEOUTS: &str = "attempt = \"4s\"\ndeadline = \"9s\"\n";

/// Labels in addition to the usual ones.
const SCHEMA: &str = r#"
[labels.security]
values = ["high", "normal"]
default = "normal"
[labels.organization]
values = ["executive", "weapons", "none"]
default = "none"
[labels.clearance]
values = ["top_secret", "none"]
default = "none"
"#;

/// A data center of the tests: name, country, further attributes, and its position on a line, in milliseconds.
type Site = (&'static str, &'static str, &'static str, u32);

const SITES: [Site; 6] = [
    ("fra", "DE", "region = [\"WEUR\"]", 0),
    ("ams", "NL", "region = [\"WEUR\"], tier = \"highest\"", 6),
    ("mad", "ES", "region = [\"WEUR\"], organization = \"executive\"", 40),
    ("cdg", "FR", "region = [\"WEUR\"], organization = \"weapons\"", 9),
    ("iad", "US", "region = [\"ENAM\"], security = \"high\"", 90),
    ("nrt", "JP", "region = [\"APAC\"], organization = \"weapons\", clearance = \"top_secret\"", 150),
];

/// One data center: an edge node and a terminator.
pub struct Edge {
    /// Name of the data center, whose machine has this name with `-1`; or the name of a further machine, as `fra-2`.
    pub id: &'static str,
    /// Its directory, with everything except the sealing key.
    pub dir: PathBuf,
    /// Address for visitors.
    pub visitors: SocketAddr,
    /// Address for nodes that follow its copy of the store.
    pub store: SocketAddr,
    /// Address for peers that request signatures.
    pub signer: SocketAddr,
    admin: SocketAddr,
    terminator_admin: SocketAddr,
    programs: [Program; 2],
    children: [Option<Child>; 2],
}

/// An authority, its voters, and data centers.
pub struct EdgeFixture {
    /// Authority and voters.
    pub core: Fixture,
    /// The data centers.
    pub edges: Vec<Edge>,
    /// The customer's token.
    pub token: PathBuf,
    /// Simulated round trips, in microseconds.
    round_trip_us: fn(&str, &str) -> u32,
    /// Further lines of the nodes' configuration.
    router: String,
    /// The CA of the customer's certificates.
    ca: CertifiedIssuer<'static, KeyPair>,
}

fn inventory() -> String {
    let entry = |(id, country, attributes, _): &Site| {
        format!(
            "[[data_center]]\nid = \"{id}\"\ncountry = \"{country}\"\nattributes = {{ {attributes} }}\n\
             [[machine]]\nid = \"{id}-1\"\ndata_center = \"{id}\"\n"
        )
    };
    SITES.iter().map(entry).collect()
}

fn issuer() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, "Test CA");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    CertifiedIssuer::self_signed(params, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap()
}

/// Writes `keyless.pem` and `keyless.key`, which all Keyless listeners show to their clients.
fn write_listener_certificate(directory: &Path) {
    let listener = rcgen::generate_simple_self_signed(["localhost", "127.0.0.1"].map(str::to_owned)).unwrap();
    fs::write(directory.join("keyless.pem"), listener.cert.pem()).unwrap();
    let key = listener.signing_key.serialize_pem();
    cinnabar_runtime::file::write_synced(&directory.join("keyless.key"), key.as_bytes(), 0o600, true).unwrap();
}

// === building ===

impl EdgeFixture {
    /// Starts one voter, an authority and these data centers of the tests with the timeouts of [`LONG_TIMEOUTS`], and
    /// waits until every machine has reported.
    pub fn running(seed: u64, sites: &[&str]) -> Self {
        Self::tested(Cluster::running(1, seed), sites, LONG_TIMEOUTS)
    }

    /// The same over running voters, with these lines for `[router]`.
    pub fn tested(cluster: Cluster, sites: &[&str], router: &str) -> Self {
        let setup = Setup { demo: true, inventory: &inventory(), schema: Some(SCHEMA) };
        let mut fixture = Fixture::prepared_with(cluster, &setup);
        fixture.start();
        let wanted = SITES.iter().map(|site| site.0).filter(|id| sites.contains(id));
        let round_trip_us: fn(&str, &str) -> u32 = |one, other| {
            let at = |id: &str| SITES.iter().find(|site| site.0 == id).map_or(0, |site| site.3);
            1000 + at(one).abs_diff(at(other)) * 1000
        };
        Self::routed(fixture, &wanted.collect::<Vec<_>>(), round_trip_us, router)
    }

    /// Starts data centers of the inventory over a running authority, and waits until every machine is ready, has
    /// reported and has its attribute key. `round_trip_us` returns the simulated round trip between two of them.
    pub fn over(fixture: Fixture, sites: &[&'static str], round_trip_us: fn(&str, &str) -> u32) -> Self {
        Self::routed(fixture, sites, round_trip_us, LONG_TIMEOUTS)
    }

    /// The same with these lines for `[router]`, in place of [`LONG_TIMEOUTS`], in every node's configuration.
    pub fn routed(
        fixture: Fixture,
        sites: &[&'static str],
        round_trip_us: fn(&str, &str) -> u32,
        router: &str,
    ) -> Self {
        // For as long as somebody may want to try something in the demonstration.
        fixture.command(&["unseal", "--for", "1h", "--passphrase-file", &fixture.passphrase()]).unwrap();
        let token = fixture.directory.join("token");
        cinnabar_runtime::file::write_synced(&token, fixture.zone(ZONE, "shop.example", &[]).as_bytes(), 0o600, true)
            .unwrap();
        let ca = issuer();
        fs::write(fixture.directory.join("shop-ca.pem"), ca.pem()).unwrap();
        write_listener_certificate(fixture.directory.path());
        let edges = sites.iter().map(|&id| Edge::new(&fixture, id)).collect();
        let mut all = Self { core: fixture, edges, token, round_trip_us, router: router.to_owned(), ca };
        all.enrol();
        (0..all.edges.len()).for_each(|n| all.edges[n].launch());
        all.edges.iter().for_each(Edge::await_ready);
        eventually(READY_MAX, "every machine has reported", || {
            let listed = all.core.operate(&["machine", "list"]).ok()?;
            let machines = listed["machines"].as_array()?;
            let reported = |machine: &&Json| machine["address"].as_str().is_some_and(|at| !at.is_empty());
            (machines.iter().filter(reported).count() == all.edges.len()).then_some(())
        });
        // A machine without its attribute key does not count as a holder yet, so the first upload would be refused.
        for edge in &all.edges {
            eventually(READY_MAX, "every machine has its attribute key", || {
                (edge.status().generation > 0).then_some(())
            });
        }
        all
    }

    fn enrol(&self) {
        let cluster = &self.core.cluster;
        let relays = cluster.names_of(false).into_iter().map(|name| cluster.node(&name).advertise);
        let upstreams: Vec<SocketAddr> = relays.chain(cluster.voter_addresses()).collect();
        let upstreams = &upstreams;
        std::thread::scope(|threads| {
            for half in self.edges.chunks(self.edges.len().div_ceil(2).max(1)) {
                threads.spawn(move || half.iter().for_each(|edge| self.enrol_one(edge, upstreams)));
            }
        });
    }

    /// Adds a data center whose node follows these nodes. The node is not started: its directory contains the files
    /// from enrolment.
    pub fn join(&mut self, id: &'static str, upstreams: &[SocketAddr]) {
        let edge = Edge::new(&self.core, id);
        self.enrol_one(&edge, upstreams);
        self.edges.push(edge);
    }

    fn enrol_one(&self, edge: &Edge, upstreams: &[SocketAddr]) {
        fs::create_dir(&edge.dir).unwrap();
        fs::write(edge.dir.join("edge.toml"), self.config(edge, upstreams)).unwrap();
        fs::write(edge.dir.join("distances.toml"), self.distances(edge)).unwrap();
        let terminator = format!(
            "listen = [\"{}\"]\nedge_socket = \"{}\"\ndemo_responder = true\nadmin_listen = \"{}\"\n",
            edge.visitors,
            edge.socket().display(),
            edge.terminator_admin
        );
        fs::write(edge.dir.join("terminate.toml"), terminator).unwrap();
        self.enrol_machine(edge, &[]);
    }

    /// Enrols a data center's machine again, over its existing files.
    pub fn enrol_again(&self, id: &str) {
        self.enrol_machine(self.edge(id), &["--again"]);
    }

    fn enrol_machine(&self, edge: &Edge, more: &[&str]) {
        let granted = self.core.operate(&["machine", "token", &edge.machine()]).unwrap();
        let token = granted["token"].as_str().unwrap();
        cinnabar_runtime::file::write_synced(&edge.dir.join("token"), token.as_bytes(), 0o600, true).unwrap();
        self.use_token(edge, more).unwrap();
    }

    /// Enrols a data center's machine with the token of its last enrolment.
    ///
    /// # Errors
    /// The command's error output.
    pub fn use_token(&self, edge: &Edge, more: &[&str]) -> Result<String, Failed> {
        let mut enrol = Command::new(BINARY);
        enrol
            .args(["edge", "enrol"])
            .args(more)
            .arg("--config")
            .arg(edge.dir.join("edge.toml"))
            .arg("--token-file")
            .arg(edge.dir.join("token"));
        enrol.args(["--authority", &format!("https://{}", self.core.customers), "--ca"]);
        run(enrol.arg(self.core.directory.join("web.pem")), COMMAND_MAX)
    }

    fn config(&self, edge: &Edge, upstreams: &[SocketAddr]) -> String {
        let (dir, shared) = (edge.dir.display(), self.core.directory.path().display());
        let upstreams: Vec<String> = upstreams.iter().map(|at| format!("\"{at}\"")).collect();
        let upstreams = upstreams.join(", ");
        format!(
            "[replica]\ncluster = \"{CLUSTER}\"\nlisten = \"{}\"\ndata_dir = \"{dir}/data\"\nsocket = \"{dir}/kv.sock\"\nresp_socket = \"{dir}/resp.sock\"\n\
             admin_listen = \"{}\"\nupstreams = [{upstreams}]\ncache_bytes = \"{CACHE}\"\n\
             tls = {{ ca = \"{dir}/ca.pem\", cert = \"{dir}/machine.pem\", key = \"{dir}/machine.key\" }}\n\
             [signer]\nlisten = \"{}\"\n[local]\nsocket = \"{dir}/sign.sock\"\n[authority]\naddress = \"{}\"\n\
             [keyless]\nsocket = \"{dir}/keyless.sock\"\ncert = \"{shared}/keyless.pem\"\nkey = \
             \"{shared}/keyless.key\"\n\
             [machine]\nsealing_key = \"{}\"\n[router]\ndistance = \"{dir}/distances.toml\"\n{}",
            edge.store,
            edge.admin,
            edge.signer,
            self.core.listen,
            self.sealing_key(edge.id).display(),
            self.router,
        )
    }

    /// Simulated round trips between all data centers, as a table for the simulator.
    pub fn round_trips(&self) -> String {
        let ids = || self.edges.iter().map(|edge| edge.id);
        let pairs = ids().flat_map(|from| ids().filter(move |to| from < *to).map(move |to| (from, to)));
        let row = |(from, to)| format!("{from},{to},{}\n", f64::from((self.round_trip_us)(from, to)) / 1e3);
        std::iter::once("from,to,min_ms\n".to_owned()).chain(pairs.map(row)).collect()
    }

    fn distances(&self, from: &Edge) -> String {
        let others = || self.edges.iter().filter(|edge| edge.center() != from.center());
        let centers = others().map(Edge::center).collect::<BTreeSet<_>>().into_iter();
        let trips = centers.map(|center| format!("{center} = {}\n", (self.round_trip_us)(from.center(), center)));
        let places = others().map(|edge| format!("\"{}\" = \"{}\"\n", edge.signer, edge.center()));
        format!("[round_trip_us]\n{}[addresses]\n{}", trips.collect::<String>(), places.collect::<String>())
    }

    /// Path of a machine's sealing key, which is not in the machine's directory.
    pub fn sealing_key(&self, id: &str) -> PathBuf {
        self.core.directory.join(format!("{id}.sealing"))
    }
}

// === asking ===

impl EdgeFixture {
    /// A data center.
    pub fn edge(&self, id: &str) -> &Edge {
        self.edges.iter().find(|edge| edge.id == id).unwrap()
    }

    /// A data center, for stopping or starting it.
    pub fn edge_mut(&mut self, id: &str) -> &mut Edge {
        self.edges.iter_mut().find(|edge| edge.id == id).unwrap()
    }

    /// Runs a customer's command; returns the JSON output.
    pub fn customer(&self, args: &[&str]) -> Result<Json, Failed> {
        let reported = self.core.ask_as_customer(&[args, &["-o", "json"]].concat(), &self.token)?;
        Ok(serde_json::from_str(&reported).unwrap())
    }

    /// Creates a certificate for these names; returns the paths of certificate and key.
    pub fn certificate(&self, file: &str, names: &[&str], rsa: bool) -> (String, String) {
        let key = if rsa {
            KeyPair::generate_for(&PKCS_RSA_SHA256)
        } else {
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        }
        .unwrap();
        self.certificate_for(file, names, &key)
    }

    /// Creates the next certificate for the same key; returns its path.
    pub fn renewed(&self, file: &str, names: &[&str]) -> String {
        let key = fs::read_to_string(self.core.directory.join(format!("{file}.key"))).unwrap();
        self.certificate_for(file, names, &KeyPair::from_pem(&key).unwrap()).0
    }

    /// Creates a certificate for this key; returns the paths of certificate and key.
    pub fn certificate_for(&self, file: &str, names: &[&str], key: &KeyPair) -> (String, String) {
        self.certificate_valid(LONG, file, names, key)
    }

    fn certificate_valid(&self, valid: Duration, file: &str, names: &[&str], key: &KeyPair) -> (String, String) {
        let mut params =
            CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).unwrap();
        params.not_before = rcgen::date_time_ymd(2026, 1, 1);
        let now = Duration::from_millis(Env::system().clock.unix_ms());
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + (now + valid);
        let write = |ending: &str, text: &str| {
            let path = self.core.directory.join(format!("{file}.{ending}"));
            fs::write(&path, text).unwrap();
            path.display().to_string()
        };
        let certificate = params.signed_by(key, &self.ca).unwrap();
        (write("pem", &certificate.pem()), write("key", &key.serialize_pem()))
    }

    /// Creates and uploads a certificate under a policy; returns its id.
    pub fn upload(&self, file: &str, names: &[&str], rsa: bool, policy: &str) -> String {
        let (certificate, key) = self.certificate(file, names, rsa);
        self.store(&certificate, &key, policy)
    }

    /// The same for a certificate that is valid for this time from now on.
    pub fn upload_for(&self, valid: Duration, file: &str, names: &[&str], policy: &str) -> String {
        let (certificate, key) =
            self.certificate_valid(valid, file, names, &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        self.store(&certificate, &key, policy)
    }

    /// Uploads the files of a certificate and its key under a policy; returns its id.
    pub fn store(&self, certificate: &str, key: &str, policy: &str) -> String {
        let args = ["cert", "add", ZONE, "--certificate", certificate, "--key-file", key, "--policy", policy];
        let stored = self.customer(&[&args[..], &["--acknowledge", "few-holders"]].concat()).unwrap();
        stored["id"].as_str().unwrap().to_owned()
    }

    /// A visitor who trusts the customer's CA.
    pub fn visitor(&self) -> Visitor {
        Visitor::new(self.ca.der())
    }

    /// Path of the CA of the customer's certificates.
    pub fn shop_ca(&self) -> PathBuf {
        self.core.directory.join("shop-ca.pem")
    }

    /// Waits until every running data center serves a name.
    pub fn await_served(&self, host: &str) {
        for edge in self.edges.iter().filter(|edge| edge.runs()) {
            eventually(READY_MAX, &format!("{} serves {host}", edge.id), || {
                self.visitor().visit(host, edge.visitors).ok()
            });
        }
    }
}

/// Data centers in a list of JSON.
pub fn names(list: &Json) -> BTreeSet<String> {
    list.as_array().unwrap().iter().map(|name| name.as_str().unwrap().to_owned()).collect()
}

// === one data center ===

impl Edge {
    fn new(fixture: &Fixture, id: &'static str) -> Self {
        let dir = fixture.directory.join(id);
        let program = |program: &str, command: &[&str], role: &str| {
            let config = dir.join(format!("{role}.toml")).display().to_string();
            let args = [command, &["--config", &config]].concat();
            Program::built(program, &format!("{id}-{role}"), args, fixture.directory.path())
        };
        let [visitors, store, signer] = [free_address(), free_address(), free_address()];
        let [admin, terminator_admin] = [free_address(), free_address()];
        let programs = [program("cinnabar", &["edge"], "edge"), program("cinnabar-terminator", &[], "terminate")];
        let children = [None, None];
        Self { id, visitors, store, signer, admin, terminator_admin, programs, children, dir }
    }

    /// Name of its data center.
    pub fn center(&self) -> &'static str {
        self.id.split_once('-').map_or(self.id, |(center, _)| center)
    }

    /// Name of its machine.
    pub fn machine(&self) -> String {
        if self.id == self.center() { format!("{}-1", self.id) } else { self.id.to_owned() }
    }

    /// Starts both processes.
    pub fn launch(&mut self) {
        for (child, program) in self.children.iter_mut().zip(&self.programs) {
            assert!(child.is_none(), "{} is up", program.name);
            *child = Some(program.start());
        }
    }

    /// Waits until both processes are ready, or only lack the signatures of other machines.
    pub fn await_ready(&self) {
        for (role, at) in [("edge", self.admin), ("terminator", self.terminator_admin)] {
            eventually(READY_MAX, &format!("{role} of {} is ready", self.id), || {
                let is_fine = |line: &str| !line.starts_with("[-]") || line.contains("isolated: ");
                http::get(at, "/readyz?verbose").ok().filter(|answer| answer.body.lines().all(is_fine))
            });
        }
    }

    /// Changes the program of its edge node for the next starts.
    pub fn change_node(&mut self, change: impl FnOnce(&mut Program)) {
        change(&mut self.programs[0]);
    }

    /// Readiness report of its edge node; `None` if the node does not answer.
    pub fn readiness(&self) -> Option<Answer> {
        http::get(self.admin, "/readyz?verbose").ok()
    }

    /// Readiness report of its terminator.
    pub fn terminator_readiness(&self) -> Option<Answer> {
        http::get(self.terminator_admin, "/readyz?verbose").ok()
    }

    /// Log of its edge node since the last start.
    pub fn log(&self) -> String {
        self.children[0].as_ref().expect("it runs").output()
    }

    /// Kills both processes.
    pub fn kill_9(&mut self) {
        self.children.iter_mut().for_each(|child| child.take().expect("it runs").kill_9());
    }

    /// Process ids of the edge node and the terminator.
    pub fn pids(&self) -> [u32; 2] {
        self.children.each_ref().map(|child| child.as_ref().expect("it runs").id())
    }

    /// Stops only its edge node, and waits for its end.
    pub fn stop_node(&mut self) {
        self.children[0].take().expect("it runs").terminate(READY_MAX);
    }

    /// Starts only its edge node.
    pub fn launch_node(&mut self) {
        self.children[0] = Some(self.programs[0].start());
    }

    /// A record in its own copy of the store.
    pub fn record(&self, key: &str) -> Option<Vec<u8>> {
        let mut get = Command::new(BINARY);
        get.args(["kv", "get", key, "-o", "json", "--socket"]).arg(self.dir.join("kv.sock"));
        value(&serde_json::from_str(&run(&mut get, COMMAND_MAX).ok()?).ok()?)
    }

    /// Is the data center running?
    pub fn runs(&self) -> bool {
        self.children[0].is_some()
    }

    /// Path of the socket for services of its machine.
    pub fn socket(&self) -> PathBuf {
        self.dir.join("sign.sock")
    }

    /// Output of a `cinnabar` command that asks this machine's edge node.
    pub fn ask(&self, args: &[&str]) -> Result<String, Failed> {
        run(Command::new(BINARY).args(args).arg("--edge-socket").arg(self.socket()), COMMAND_MAX)
    }

    /// Calls its agent.
    pub fn agent<T, F>(&self, call: impl FnOnce(EdgeClient) -> F) -> T
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { call(EdgeClient::new(&self.socket())).await.unwrap().into_inner() })
    }

    /// Status of its edge node.
    pub fn status(&self) -> proto::StatusResponse {
        self.agent(|client| async move { client.agent().status(proto::StatusRequest {}).await })
    }

    /// Number of signatures for its own services.
    pub fn signed(&self) -> u64 {
        let status = self.status();
        status.signed_here + status.signed_elsewhere
    }

    /// A metric, summed over its labels.
    pub fn metric(&self, name: &str) -> f64 {
        let text = http::get(self.admin, "/metrics").unwrap().body;
        let values = text.lines().filter_map(|line| line.strip_prefix(name)?.rsplit_once(' ')?.1.parse::<f64>().ok());
        values.sum()
    }

    /// Verifier of records, with the pins from its enrolment.
    pub fn verifier(&self) -> Verifier {
        let pins = Pins::load(&self.dir.join("data/trust.toml")).unwrap();
        Verifier::new(pins.cluster.clone(), pins.record_key().unwrap())
    }
}
