//! An authority over a running cluster: its directories, its configuration, its two processes.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hyper::Request;
use hyper::http::request::Builder;
use rustix::process::Signal;
use serde_json::Value as Json;

use crate::cluster::{CLUSTER, Cluster, Credentials};
use crate::deadline::eventually;
use crate::http::{self, Answer};
use crate::https::{exchange, trusting};
use crate::ports::{Directory, free_address};
use crate::process::{BINARY, Child, Failed, Program, built, run};

/// The passphrase of every test's authority. Tests search for it everywhere that it must not be.
pub const PASSPHRASE: &str = "canary-passphrase-93d1f0";
/// Maximum time until the authority is ready; opening its keys takes seconds.
pub const READY_MAX: Duration = Duration::from_secs(120);
/// Time limit of one command.
pub const COMMAND_MAX: Duration = Duration::from_secs(60);

/// Data centers and machines of the tests.
pub const INVENTORY: &str = r#"
[[data_center]]
id = "fra"
country = "DE"
place = { latitude = 50.1, longitude = 8.7 }
attributes = { region = ["WEUR"], tier = "highest" }
[[data_center]]
id = "ams"
country = "NL"
place = { latitude = 52.4, longitude = 4.9 }
attributes = { region = ["WEUR"] }
[[data_center]]
id = "cdg"
country = "FR"
place = { latitude = 48.9, longitude = 2.4 }
attributes = { region = ["WEUR"] }
[[data_center]]
id = "iad"
country = "US"
place = { latitude = 38.9, longitude = -77.5 }
attributes = { region = ["ENAM"] }
[[machine]]
id = "fra-1"
data_center = "fra"
[[machine]]
id = "ams-1"
data_center = "ams"
[[machine]]
id = "cdg-1"
data_center = "cdg"
[[machine]]
id = "iad-1"
data_center = "iad"
"#;

/// Environment variable that names the failpoint at which a process ends (`authority/key-storage/src/failpoint.rs`).
const ENDS: &str = "AUTHORITY_ENDS";

/// The authority's two processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// Serves callers.
    Serve,
    /// Has the system secret keys.
    Issuer,
}

/// Options for a new authority.
pub struct Setup<'a> {
    /// Is the system a demonstration? Its passphrases then have the least Argon2 cost.
    pub demo: bool,
    /// Data centers and machines.
    pub inventory: &'a str,
    /// The attribute schema; the usual one if `None`.
    pub schema: Option<&'a str>,
}

/// An authority, running or not, and the cluster that it writes to.
pub struct Fixture {
    /// The cluster with the store.
    pub cluster: Cluster,
    /// The authority's directory.
    pub directory: Directory,
    /// Address for machines and operators.
    pub listen: SocketAddr,
    /// An operator's certificate.
    pub operator: Credentials,
    /// Address for customers.
    pub customers: SocketAddr,
    admin: SocketAddr,
    program: Program,
    child: Option<Child>,
    issuer: Program,
    issuing: Option<Child>,
}

/// The value in the output of `cinnabar kv get`.
pub fn value(found: &Json) -> Option<Vec<u8>> {
    hex::decode(found["value_hex"].as_str()?).ok()
}

impl Fixture {
    /// Starts one voter and an authority over it, and waits until it is ready.
    pub fn running(seed: u64) -> Self {
        let mut fixture = Self::prepared(Cluster::running(1, seed));
        fixture.start();
        fixture
    }

    /// Creates the authority's keys and its configuration with the usual inventory; starts nothing.
    pub fn prepared(cluster: Cluster) -> Self {
        Self::prepared_with(cluster, &Setup { demo: true, inventory: INVENTORY, schema: Some("") })
    }

    /// Creates the authority's keys and its configuration; starts nothing.
    pub fn prepared_with(cluster: Cluster, setup: &Setup<'_>) -> Self {
        let directory = cluster.directory().sibling();
        let write = |name: &str, text: &str| fs::write(directory.join(name), text).unwrap();
        write("passphrase", PASSPHRASE);
        fs::set_permissions(directory.join("passphrase"), fs::Permissions::from_mode(0o600)).unwrap();
        write("inventory.toml", setup.inventory);
        write("schema.toml", setup.schema.unwrap_or_default());
        let us = cluster.credentials("authority", "authority");
        let ca = us.ca.parent().unwrap();
        let mut init = Command::new(built("cinnabar-issuer"));
        init.arg("init")
            .args(setup.demo.then_some("--demo"))
            .args(["--cluster", CLUSTER, "--dir"])
            .arg(directory.join("data"))
            .arg("--passphrase-file");
        run(init.arg(directory.join("passphrase")).arg("--ca").arg(ca), COMMAND_MAX).unwrap();
        let [listen, customers, admin] = [free_address(), free_address(), free_address()];
        let web = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        write("web.pem", &web.cert.pem());
        write("web.key", &web.signing_key.serialize_pem());
        let voters: Vec<String> = cluster.voter_addresses().iter().map(|at| format!("{:?}", at.to_string())).collect();
        let shown = |path: &Path| format!("{:?}", path.display().to_string());
        let schema = setup.schema.map(|_| format!("schema = {}\n", shown(&directory.join("schema.toml"))));
        write(
            "authority.toml",
            &format!(
                "cluster = \"{CLUSTER}\"\ndata_dir = {}\nvoters = [{}]\nlisten = \"{listen}\"\nadmin_listen = \"{admin}\"\n\
                 canaries = false\ninventory = {}\n{}[issuer]\nsocket = {}\n[tls]\nca = {}\ncert = {}\nkey = {}\n\
                 [customers]\nlisten = \"{customers}\"\ncert = {}\nkey = {}\n",
                shown(&directory.join("data/serve")),
                voters.join(", "),
                shown(&directory.join("inventory.toml")),
                schema.unwrap_or_default(),
                shown(&directory.join("issuer.sock")),
                shown(&us.ca),
                shown(&us.cert),
                shown(&us.key),
                shown(&directory.join("web.pem")),
                shown(&directory.join("web.key")),
            ),
        );
        let (data, socket) = (shown(&directory.join("data/issuer")), shown(&directory.join("issuer.sock")));
        write("issuer.toml", &format!("data_dir = {data}\nsocket = {socket}\n"));
        let program = |name: &str| {
            let config = directory.join(format!("{name}.toml"));
            let command = [built(&format!("cinnabar-{name}")), "serve".into(), "--config".into(), config];
            let command =
                command.into_iter().chain(["--passphrase-file".into(), directory.join("passphrase")]).collect();
            Program { name: name.to_owned(), command, env: Vec::new(), log: directory.join(format!("{name}.log")) }
        };
        let (program, issuer) = (program("authority"), program("issuer"));
        let operator = cluster.credentials("operator", "carol");
        Self { cluster, directory, listen, operator, customers, admin, program, child: None, issuer, issuing: None }
    }

    /// Creates an authority for prepared nodes, and starts all of them. The nodes renew their certificates at the
    /// authority. Each process has its own file with the CAs that it trusts.
    pub fn renewing(cluster: Cluster, setup: &Setup<'_>) -> Self {
        Self::renewing_with(cluster, setup, |_| {})
    }

    /// The same, with a change of the authority before its start.
    pub fn renewing_with(cluster: Cluster, setup: &Setup<'_>, change: impl FnOnce(&mut Self)) -> Self {
        let mut fixture = Self::prepared_with(cluster, setup);
        change(&mut fixture);
        let own_ca = |fixture: &Self, name: &str| {
            let own = fixture.directory.join(format!("{name}-ca.pem"));
            fs::copy(&fixture.operator.ca, &own).unwrap();
            own
        };
        for name in fixture.cluster.names() {
            let (own, authority) = (own_ca(&fixture, &name).display().to_string(), fixture.listen.to_string());
            fixture.cluster.set_env(&name, "CINNABAR_RENEW_FROM", &authority);
            fixture.cluster.set_env(&name, "CINNABAR_TLS__CA", &own);
        }
        let own = own_ca(&fixture, "authority").display().to_string();
        fixture.set_env("CINNABAR_TLS__CA", &own);
        fixture.operator.ca = own_ca(&fixture, "operator");
        fixture.cluster.start_all();
        fixture.cluster.init();
        fixture.start();
        fixture
    }

    /// The command that fills the store from an inventory in this directory while the authority is down
    /// (`tools/fixtures/src/bulk.rs`).
    pub fn bulk(&self, inventory: &str) -> Command {
        let voters: Vec<String> = self.cluster.voter_addresses().iter().map(ToString::to_string).collect();
        let tls = self.cluster.credentials("authority", "bulk").cert.with_extension("");
        assert!(tls.with_file_name("ca.pem").exists(), "the CA is next to the certificate");
        let mut bulk = Command::new(built("cinnabar-fixtures"));
        bulk.args(["bulk", "--dir"])
            .arg(self.directory.join("data/serve"))
            .args(["--passphrase-file", &self.passphrase()]);
        bulk.arg("--inventory").arg(self.directory.join(inventory)).arg("--tls").arg(tls);
        bulk.args(["--voters", &voters.join(",")]);
        bulk
    }

    /// Starts the authority and waits until it is ready.
    pub fn start(&mut self) {
        self.start_within(READY_MAX);
    }

    /// The same with another time limit: the authority reads the whole store first.
    pub fn start_within(&mut self, ready_max: Duration) {
        self.launch();
        self.await_ready(ready_max);
    }

    /// Kills the process that serves callers, and starts it again; the issuer keeps running.
    pub fn crash(&mut self) {
        self.child.take().expect("the authority runs").kill_9();
        self.child = Some(self.program.start());
        self.await_ready(READY_MAX);
    }

    fn await_ready(&self, ready_max: Duration) {
        let admin = self.admin;
        let ready = || http::get(admin, "/readyz").is_ok_and(|answer| answer.status == 200);
        eventually(ready_max, "the authority is ready", || ready().then_some(()));
    }

    /// Starts both processes of the authority, and waits until the issuer answers.
    pub fn launch(&mut self) {
        self.child = Some(self.program.start());
        self.launch_issuer();
    }

    /// Starts the issuer, and waits until it answers.
    pub fn launch_issuer(&mut self) {
        self.issuing = Some(self.issuer.start());
        let socket = self.directory.join("issuer.sock");
        eventually(READY_MAX, "the issuer answers", || UnixStream::connect(&socket).ok());
    }

    /// Kills only the issuer.
    pub fn kill_issuer(&mut self) {
        self.issuing.take().expect("the issuer runs").kill_9();
    }

    fn part(&mut self, part: Part) -> (&mut Program, &mut Option<Child>) {
        match part {
            Part::Serve => (&mut self.program, &mut self.child),
            Part::Issuer => (&mut self.issuer, &mut self.issuing),
        }
    }

    /// Starts one of the two processes without waiting for it. The process ends by itself at a failpoint such as
    /// `before switch`; without a failpoint it keeps running.
    pub fn run_until(&mut self, part: Part, point: Option<&str>) {
        let (program, child) = self.part(part);
        program.env.retain(|(name, _)| name != ENDS);
        program.env.extend(point.map(|point| (ENDS.to_owned(), point.to_owned())));
        *child = Some(program.start());
    }

    /// Has one of the two processes ended at its failpoint?
    ///
    /// # Panics
    /// If it ended in another way.
    pub fn has_ended(&mut self, part: Part) -> bool {
        let child = self.part(part).1.as_mut().expect("the authority runs");
        let ended = child.ended();
        assert!(ended.is_none_or(|ended| ended.code().is_none()), "{part:?}: {ended:?}\n{}", child.tail());
        ended.is_some()
    }

    /// Keeps canaries from the next start on, as the authority does by default. Without this call it keeps none,
    /// because many tests count records, policies and signatures.
    pub fn keep_canaries(&mut self) {
        let path = self.directory.join("authority.toml");
        fs::write(&path, fs::read_to_string(&path).unwrap().replace("canaries = false\n", "")).unwrap();
    }

    /// Sets an environment variable for the next starts.
    pub fn set_env(&mut self, variable: &str, value: &str) {
        self.program.env.push((variable.to_owned(), value.to_owned()));
    }

    /// Process id of the process that serves callers.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the authority runs").id()
    }

    /// Process id of the issuer, which has the system secret keys.
    pub fn issuer_pid(&self) -> u32 {
        self.issuing.as_ref().expect("the authority runs").id()
    }

    /// From the next start on, runs a build with a new format of records (`tools/fixtures`).
    pub fn become_newer(&mut self) {
        self.program.command[0] = built("cinnabar-fixtures");
    }

    /// Stops the authority with SIGTERM; returns its exit code, or that of its issuer if the issuer failed.
    pub fn stop(&mut self) -> Option<i32> {
        let code = self.child.take().expect("the authority runs").terminate(READY_MAX);
        let issuers = self.issuing.take().expect("its issuer runs").terminate(READY_MAX);
        if issuers == Some(0) { code } else { issuers }
    }

    /// Pauses the authority until [`Fixture::resume`].
    pub fn pause(&mut self) {
        self.child.as_mut().expect("the authority runs").pause();
    }

    /// Resumes a paused authority.
    pub fn resume(&mut self) {
        self.child.as_mut().expect("the authority runs").resume();
    }

    /// Makes the authority read its inventory and its schema again; returns its log lines about that.
    pub fn reload(&mut self) -> String {
        let child = self.child.as_mut().expect("the authority runs");
        let before = child.output().len();
        child.signal(Signal::HUP);
        child.await_that("what came of the reload", READY_MAX, |child| {
            let line = child.output()[before..].lines().find(|line| line.contains("inventory and schema"))?.to_owned();
            Some(line)
        })
    }

    /// Kills both of its processes.
    pub fn kill_9(&mut self) {
        self.child.take().expect("the authority runs").kill_9();
        self.issuing.take().expect("its issuer runs").kill_9();
    }

    /// Sends a request to its administrative listener.
    pub fn ask(&self, path: &str) -> Answer {
        http::get(self.admin, path).unwrap()
    }

    /// Runs one of its commands on its directory; returns the JSON output.
    pub fn command(&self, args: &[&str]) -> Result<Json, Failed> {
        let of_authority = ["status", "audit-verify"].contains(&args[0]);
        let mut command = Command::new(built(if of_authority { "cinnabar-authority" } else { "cinnabar-issuer" }));
        command.args(args).arg("--dir").arg(self.directory.join("data")).args(["-o", "json"]);
        Ok(serde_json::from_str(&run(&mut command, COMMAND_MAX)?).unwrap())
    }

    /// Runs `cinnabar` as an operator of the authority; returns the JSON output.
    pub fn operate(&self, args: &[&str]) -> Result<Json, Failed> {
        Ok(serde_json::from_str(&run(&mut self.operation(args), COMMAND_MAX)?).unwrap_or(Json::Null))
    }

    /// The command line of an operator of the authority.
    pub fn operation(&self, args: &[&str]) -> Command {
        let us = &self.operator;
        let mut command = Command::new(BINARY);
        command.args(args).args(["-o", "json", "--authority", &self.listen.to_string(), "--ca"]).arg(&us.ca);
        command.arg("--cert").arg(&us.cert).arg("--key").arg(&us.key);
        command
    }

    /// Creates a zone with these further arguments; returns a token of the zone.
    pub fn zone(&self, id: &str, domain: &str, more: &[&str]) -> String {
        self.operate(&[&["zone", "add", id, "--domain", domain], more].concat()).unwrap();
        let made = self.operate(&["token", "create", "--zone", id]).unwrap();
        made["token"].as_str().unwrap().to_owned()
    }

    /// The command line of a customer with this token.
    pub fn customer(&self, args: &[&str], token: &Path) -> Command {
        let mut command = Command::new(BINARY);
        command.args(args).args(["--url", &format!("https://{}", self.customers), "--ca"]);
        command.arg(self.directory.join("web.pem")).arg("--token-file").arg(token);
        command
    }

    /// Runs a customer's command; returns its output.
    pub fn ask_as_customer(&self, args: &[&str], token: &Path) -> Result<String, Failed> {
        run(&mut self.customer(args, token), COMMAND_MAX)
    }

    /// Unseals the system secret keys for the duration of the test.
    pub fn unseal(&self) {
        self.command(&["unseal", "--passphrase-file", &self.passphrase()]).unwrap();
    }

    /// Posts JSON to the customers' port, without credentials.
    pub fn post(&self, path: &str, body: &Json) -> Result<Json, Failed> {
        self.post_json(Request::post(format!("https://{}{path}", self.customers)), body)
    }

    /// Posts JSON to the Cloudflare-compatible API, with a customer's token.
    pub fn cloudflare(&self, path: &str, token: &str, body: &Json) -> Result<Json, Failed> {
        let request = Request::post(format!("https://{}/client/v4/{path}", self.customers));
        self.post_json(request.header("authorization", format!("Bearer {}", token.trim())), body)
    }

    /// The JSON of a successful response; the error has the status and the body of any other.
    fn post_json(&self, request: Builder, body: &Json) -> Result<Json, Failed> {
        let request = request.header("content-type", "application/json").body(body.to_string()).unwrap();
        let failed = |output| Failed { code: None, stderr: output };
        let response = trusting(&self.directory.join("web.pem")).and_then(|config| exchange(&config, request));
        let response = response.map_err(|error| failed(error.to_string()))?;
        if !response.status().is_success() {
            return Err(failed(format!("{}: {}", response.status(), response.body())));
        }
        Ok(serde_json::from_str(response.body()).unwrap())
    }

    /// Reads a record from the store.
    pub fn record(&self, key: &str) -> Option<Vec<u8>> {
        value(&self.cluster.get_local("voter1", key).ok()?)
    }

    /// Path of the passphrase file.
    pub fn passphrase(&self) -> String {
        self.directory.join("passphrase").display().to_string()
    }
}
