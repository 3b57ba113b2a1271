//! A production cluster from one plan: the hosts' processes start with the generated files, a machine enrols, and a
//! visitor loads a customer's site.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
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
    [("core-1", "'voter', 'authority'"), ("core-2", "'voter'"), ("core-3", "'voter', 'replica'")];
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
        let ports =
            ["voter", "voter_admin", "replica", "replica_admin", "authority", "authority_admin", "issuer_admin"];
        let ports = ports.map(|name| format!("{name} = {}", port())).join(", ");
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
fn install(directory: &Directory, name: &str, passphrase: &Path) -> Vec<Child> {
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
    let mut children = Vec::new();
    for process in ["voter", "replica", "issuer", "authority"] {
        let Ok(unit) = fs::read_to_string(own.join(format!("cinnabar-{process}.service"))) else { continue };
        let start = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/")).unwrap();
        let start = start.replace("%d/passphrase", &passphrase.display().to_string());
        let mut words = start.split(' ');
        let program = built(words.next().unwrap());
        let log = directory.join(format!("{name}-{process}.log"));
        children.push(Program::other(&program, words, log).start());
    }
    children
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

#[test]
fn one_plan_makes_a_system_that_serves_a_site() {
    let directory = Directory::new();
    let write = |name: &str, text: &str| {
        fs::write(directory.join(name), text).unwrap();
        fs::set_permissions(directory.join(name), fs::Permissions::from_mode(0o600)).unwrap();
        directory.join(name).display().to_string()
    };
    let (text, https) = plan(&directory);
    let (plan, passphrase) = (write("plan.toml", &text), write("passphrase", PASSPHRASE));
    let program = |name: &str, args: &[&str]| {
        let mut command = Command::new(built(name));
        run(command.args(args).args(["--passphrase-file", &passphrase]), COMMAND_MAX).unwrap()
    };
    let steps =
        program("cinnabar-authority", &["bootstrap", &plan, "--out", &directory.join("hosts").display().to_string()]);
    check_syntax(&directory);
    let mut processes: Vec<Child> = Vec::new();
    for (name, _) in HOSTS {
        processes.extend(install(&directory, name, Path::new(&passphrase)));
    }
    assert_eq!(processes.len(), 6);
    let web = fs::metadata(directory.join("core-1/state/authority/serve/tls/web.pem")).unwrap();
    assert_eq!(web.permissions().mode() & 0o777, 0o600, "it may contain the key");
    let pem = CertificateDer::from_pem_file(directory.join("core-3/state/replica/tls/replica.pem")).unwrap();
    let host = ServerName::try_from("127.0.0.1").unwrap();
    verify_server_name(&ParsedCertificate::try_from(&pem).unwrap(), &host).expect("stock clients compare the address");

    let operator = Operator { home: directory.join("hosts/operators/alice") };
    let init = steps.lines().find_map(|line| line.trim().strip_prefix("cinnabar ")).unwrap();
    let init: Vec<&str> = init.split(' ').collect();
    eventually(READY_MAX, "the cluster is made", || operator.run(&init).ok());
    eventually(READY_MAX, "all nodes are well", || {
        let status = operator.run(&["status"]).ok()?;
        let nodes = status["nodes"].as_array()?;
        (nodes.len() == 4 && nodes.iter().all(|node| node["health"] == "ok")).then_some(())
    });
    // A server of the context keeps its credentials; another one does not get them.
    operator.run(&["status", "--server", init.last().unwrap()]).unwrap();
    assert!(operator.run(&["status", "--server", "127.0.0.1:1"]).unwrap_err().stderr.contains("--ca is missing"));
    let socket = fs::metadata(directory.join("core-3/run/cinnabar-replica/redis.sock")).unwrap();
    assert_eq!(socket.permissions().mode() & 0o777, 0o666);
    let keys = directory.join("core-1/state/authority").display().to_string();
    eventually(READY_MAX, "the authority serves", || operator.run(&["dc", "list"]).ok());
    program("cinnabar-issuer", &["unseal", "--dir", &keys]);

    let url = format!("https://127.0.0.1:{https}");
    let (children, visitors) = machine(&directory, &operator, &url);
    processes.extend(children);
    let edge = fs::read_to_string(directory.join("fra-1/etc/edge.toml")).unwrap();
    let replica = edge.lines().find(|line| line.starts_with("upstreams = ")).unwrap();
    assert_eq!(replica.matches("127.0.0.1:").count(), 4, "the replica, then the voters: {replica}");

    operator.run(&["zone", "add", "shop", "--domain", "shop.example"]).unwrap();
    let token = operator.run(&["token", "create", "--zone", "shop"]).unwrap();
    let token = write("shop.token", token["token"].as_str().unwrap());
    let made = rcgen::generate_simple_self_signed([SITE.to_owned()]).unwrap();
    let (certificate, key) =
        (write("shop.pem", &made.cert.pem()), write("shop.key", &made.signing_key.serialize_pem()));
    let ca = directory.join("hosts/machines/authority-ca.pem").display().to_string();
    let mut add = Command::new(BINARY);
    add.args(["cert", "add", "shop", "--url", &url, "--ca", &ca, "--token-file", &token]);
    add.args(["--certificate", &certificate]);
    add.args(["--key-file", &key, "--policy", "region: EU", "--acknowledge", "few-holders"]);
    eventually(READY_MAX, "the certificate is stored", || run(&mut add, COMMAND_MAX).ok());
    let visitor = Visitor::new(made.cert.der());
    let visit = eventually(READY_MAX, "the site is served", || visitor.visit(SITE, visitors).ok());
    assert_eq!(visit.signed_by, "the site");
}
