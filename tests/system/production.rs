//! A production cluster from one plan: the hosts' processes start with the generated files, a machine enrols, and a
//! visitor loads a customer's site.

mod standby;

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use serde_json::Value;

use cinnabar_harness::authority::{COMMAND_MAX, PASSPHRASE, READY_MAX};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::http;
use cinnabar_harness::ports::{Directory, free_address};
use cinnabar_harness::process::{BINARY, Child, Failed, Program, built, run};
use cinnabar_harness::visitor::Visitor;

const HOSTS: [(&str, &str); 3] =
    [("core-1", "'voter', 'authority'"), ("core-2", "'voter', 'authority'"), ("core-3", "'voter', 'replica'")];
const SITE: &str = "www.shop.example";

/// A plan with all hosts on this machine, and the port of the authority's HTTPS.
fn plan(directory: &Directory) -> (String, u16) {
    let port = || free_address().port();
    let https = port();
    let user = rustix::process::getuid().as_raw();
    let mut text =
        format!("cluster = 'prod'\noperators = ['alice']\nuser = '{user}'\n[authority]\nname = '127.0.0.1'\n");
    for (name, roles) in HOSTS {
        let root = directory.join(name);
        let of = |role| ["", "_admin", "_metrics"].map(|kind| format!("{role}{kind} = {}", port())).join(", ");
        let ports = format!("{}, issuer_admin = {}", ["voter", "replica", "authority"].map(of).join(", "), port());
        let https = if name == HOSTS[0].0 { https } else { port() };
        text += &format!(
            "[[host]]\nname = '{name}'\naddress = '127.0.0.1'\nlisten = '127.0.0.1'\nroles = [{roles}]\n\
             ports = {{ {ports}, https = {https} }}\n\
             paths = {{ config = '{0}/etc', state = '{0}/state', run = '{0}/run' }}\n",
            root.display()
        );
    }
    text += "[[data_center]]\nid = 'fra'\ncountry = 'DE'\n[[machine]]\nid = 'fra-1'\ndata_center = 'fra'\n";
    (text, https)
}

/// Unpacks a host's files with the `tar` block of its install script, and starts its processes with the commands of
/// their units.
fn install(directory: &Directory, name: &str) -> Vec<(String, Child)> {
    let own = directory.join("hosts").join(name);
    let script = fs::read_to_string(own.join("install")).unwrap();
    let lay = &script[script.find("if [ -d files ]").unwrap()..];
    let lay = lay.split_inclusive("\nfi\n").next().unwrap();
    run(Command::new("sh").args(["-ec", lay]).current_dir(&own), COMMAND_MAX).unwrap();
    assert!(!own.join("files").exists());
    // In production, systemd-tmpfiles creates this directory.
    let sockets = directory.join(name).join("run/cinnabar-issuer");
    let entry = format!("'d {} 0755 {}'", sockets.display(), rustix::process::getuid().as_raw());
    assert_eq!(script.contains(&entry), own.join("cinnabar-issuer.service").exists(), "{script}");
    fs::create_dir_all(sockets).unwrap();
    let processes = ["voter", "replica", "issuer", "authority"].into_iter();
    processes.filter_map(|process| Some((format!("{name}-{process}"), start(directory, name, process)?))).collect()
}

/// Starts a process with the command of its unit, if the host has that.
fn start(directory: &Directory, name: &str, process: &str) -> Option<Child> {
    let unit = fs::read_to_string(directory.join(format!("hosts/{name}/cinnabar-{process}.service"))).ok()?;
    let start = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/")).unwrap();
    let start = start.replace("%d/passphrase", &directory.join("passphrase").display().to_string());
    let mut words = start.split(' ');
    let program = built(words.next().unwrap());
    Some(Program::other(&program, words, directory.join(format!("{name}-{process}.log"))).start())
}

/// On some systems, `sh` is bash.
fn check_syntax(directory: &Directory) {
    for (shell, name) in [("sh", "core-1"), ("bash", "core-1"), ("sh", "machines"), ("bash", "machines")] {
        run(Command::new(shell).arg("-n").arg(directory.join(format!("hosts/{name}/install"))), COMMAND_MAX).unwrap();
    }
}

/// A customer's web server.
fn site() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 4096]);
            let head = "HTTP/1.1 200 OK\r\nx-cinnabar-signed-by: the site\r\nconnection: close\r\ncontent-length: 0";
            let _ = stream.write_all(format!("{head}\r\n\r\n").as_bytes());
        }
    });
    address
}

/// The first operator, with the directory of their credentials.
struct Operator {
    home: PathBuf,
}

impl Operator {
    fn run(&self, args: &[&str]) -> Result<Value, Failed> {
        let mut command = Command::new(BINARY);
        command.args(args).args(["-o", "json"]).env("CINNABAR_HOME", &self.home);
        Ok(serde_json::from_str(&run(&mut command, COMMAND_MAX)?).unwrap())
    }
}

/// Enrols the machine and starts it. Returns its processes and the address for visitors.
fn machine(directory: &Directory, operator: &Operator, url: &str) -> (Vec<Child>, SocketAddr) {
    let (root, token) = (directory.join("fra-1"), directory.join("fra-1.token"));
    let granted = operator.run(&["machine", "token", "fra-1"]).unwrap();
    fs::write(&token, granted["token"].as_str().unwrap()).unwrap();
    let [store, admin, signer, visitors, terminator] = [(); 5].map(|()| free_address());
    let at = |name: &str| root.join(name).display().to_string();
    let mut enrol = Command::new(BINARY);
    enrol.args(["edge", "enrol", "--init", "--authority", url, "--config", &at("etc/edge.toml"), "--token-file"]);
    enrol.arg(&token).arg("--ca").arg(directory.join("hosts/machines/authority-ca.pem"));
    for set in [
        format!("replica.listen={store}"),
        format!("replica.admin_listen={admin}"),
        format!("replica.metrics_listen={}", free_address()),
        format!("replica.data_dir={}", at("state")),
        format!("signer.listen={signer}"),
        format!("local.socket={}", at("run/edge.sock")),
        format!("machine.sealing_key={}", at("key/sealing.key")),
        format!("terminator.listen={visitors}"),
        format!("terminator.admin_listen={terminator}"),
        format!("terminator.upstream={}", site()),
    ] {
        enrol.args(["--set", &set]);
    }
    run(&mut enrol, COMMAND_MAX).unwrap();
    let again = run(&mut enrol, COMMAND_MAX).unwrap_err();
    assert!(again.stderr.contains("already exists: leave out --init"), "{again}");
    let (node, config) = (at("etc/edge.toml"), at("etc/terminate.toml"));
    let children = [
        Program::cinnabar("fra-1-edge", ["edge", "--config", &node], directory.path()).start(),
        Program::built("cinnabar-terminator", "fra-1-terminate", ["--config", &config], directory.path()).start(),
    ];
    eventually(READY_MAX, "the terminator is ready", || {
        http::get(terminator, "/readyz").ok().filter(|answer| answer.status == 200)
    });
    (children.into(), visitors)
}

/// A plan's system with one machine, all on this host.
struct System {
    /// The hosts' processes by `HOST-PROCESS`. They end before their directory is removed.
    processes: BTreeMap<String, Child>,
    machine: Vec<Child>,
    visitors: SocketAddr,
    operator: Operator,
    url: String,
    directory: Directory,
}

impl System {
    fn write(&self, name: &str, text: &str) -> String {
        fs::write(self.directory.join(name), text).unwrap();
        fs::set_permissions(self.directory.join(name), fs::Permissions::from_mode(0o600)).unwrap();
        self.path(name)
    }

    fn path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    /// Runs a program with the passphrase; returns its report.
    fn with_passphrase(&self, name: &str, args: &[&str]) -> Result<Value, Failed> {
        let mut command = Command::new(built(name));
        command.args(args).args(["-o", "json", "--passphrase-file", &self.path("passphrase")]);
        Ok(serde_json::from_str(&run(&mut command, COMMAND_MAX)?).unwrap())
    }

    fn unseal(&self, host: &str) {
        let keys = self.path(&format!("{host}/state/authority"));
        eventually(READY_MAX, "it is unsealed", || {
            self.with_passphrase("cinnabar-issuer", &["unseal", "--dir", &keys]).ok()
        });
    }

    /// The addresses of the operator's context: `server` or `authority`.
    fn addresses(&self, field: &str) -> Vec<String> {
        let contexts: Value =
            serde_json::from_slice(&fs::read(self.operator.home.join("contexts.json")).unwrap()).unwrap();
        contexts["contexts"]["prod"][field].as_str().unwrap().split(',').map(str::to_owned).collect()
    }

    /// Creates and starts everything; only the first authority is unsealed.
    fn running() -> Self {
        let directory = Directory::new();
        let (text, https) = plan(&directory);
        let (operator, url) =
            (Operator { home: directory.join("hosts/operators/alice") }, format!("https://127.0.0.1:{https}"));
        let (processes, visitors) = (BTreeMap::new(), free_address());
        let mut system = Self { processes, machine: Vec::new(), visitors, operator, url, directory };
        let (plan, _) = (system.write("plan.toml", &text), system.write("passphrase", PASSPHRASE));
        system.with_passphrase("cinnabar-authority", &["bootstrap", &plan, "--out", &system.path("hosts")]).unwrap();
        check_syntax(&system.directory);
        system.processes = HOSTS.iter().flat_map(|(name, _)| install(&system.directory, name)).collect();
        let (servers, operator) = (system.addresses("server"), &system.operator);
        let init = ["cluster", "init", &servers[0], &servers[1], &servers[2]];
        eventually(READY_MAX, "the cluster is made", || operator.run(&init).ok());
        eventually(READY_MAX, "all nodes are well", || {
            let status = operator.run(&["status"]).ok()?;
            let nodes = status["nodes"].as_array()?;
            (nodes.len() == 4 && nodes.iter().all(|node| node["health"] == "ok")).then_some(())
        });
        eventually(READY_MAX, "the authority serves", || operator.run(&["dc", "list"]).ok());
        system.unseal("core-1");
        (system.machine, system.visitors) = machine(&system.directory, operator, &system.url);
        operator.run(&["zone", "add", "shop", "--domain", "shop.example"]).unwrap();
        system
    }

    /// Stores a new certificate for a name with these options, and waits until the machine serves it.
    fn serve(&self, name: &str, options: &[&str]) {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        let (certificate, key) =
            (self.write("shop.pem", &made.cert.pem()), self.write("shop.key", &made.signing_key.serialize_pem()));
        let add = ["cert", "add", "shop", "--certificate", &certificate, "--key-file", &key, "--policy", "region: EU"];
        let add = [&add, &["--acknowledge", "few-holders"][..], options].concat();
        eventually(READY_MAX, "the certificate is stored", || self.operator.run(&add).ok());
        let visitor = Visitor::new(made.cert.der());
        let visit = eventually(READY_MAX, "the site is served", || visitor.visit(name, self.visitors).ok());
        assert_eq!(visit.signed_by, "the site");
    }
}

#[test]
fn one_plan_makes_a_system_that_serves_a_site() {
    let system = System::running();
    let System { directory, operator, .. } = &system;
    assert_eq!(system.processes.len(), 8);
    let web = fs::metadata(directory.join("core-1/state/authority/serve/tls/web.pem")).unwrap();
    assert_eq!(web.permissions().mode() & 0o777, 0o600, "it may contain the key");
    let pem = CertificateDer::from_pem_file(directory.join("core-3/state/replica/tls/replica.pem")).unwrap();
    let host = ServerName::try_from("127.0.0.1").unwrap();
    verify_server_name(&ParsedCertificate::try_from(&pem).unwrap(), &host).expect("stock clients compare the address");
    // A server of the context keeps its credentials; another one does not get them.
    operator.run(&["status", "--server", &system.addresses("server")[2]]).unwrap();
    assert!(operator.run(&["status", "--server", "127.0.0.1:1"]).unwrap_err().stderr.contains("--ca is missing"));
    let socket = fs::metadata(directory.join("core-3/run/cinnabar-replica/redis.sock")).unwrap();
    assert_eq!(socket.permissions().mode() & 0o777, 0o666);
    let edge = fs::read_to_string(directory.join("fra-1/etc/edge.toml")).unwrap();
    let replica = edge.lines().find(|line| line.starts_with("upstreams = ")).unwrap();
    assert_eq!(replica.matches("127.0.0.1:").count(), 4, "the replica, then the voters: {replica}");
    assert!(edge.contains(&system.addresses("authority").join(",")), "{edge}");

    let token = operator.run(&["token", "create", "--zone", "shop"]).unwrap();
    let token = system.write("shop.token", token["token"].as_str().unwrap());
    system.serve(
        SITE,
        &["--url", &system.url, "--ca", &system.path("hosts/machines/authority-ca.pem"), "--token-file", &token],
    );
}
