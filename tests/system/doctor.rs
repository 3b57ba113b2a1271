//! `cinnabar doctor` on a host with a real voter: each test breaks one thing, and expects its finding and its fix.
//! `production.rs` runs it on healthy hosts with the other roles.

use std::fs::{self, Permissions};
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::os::unix::fs::{PermissionsExt, chown};
use std::process::Command;

use cinnabar_runtime::pki::{CertificateAuthority, Validity};
use cinnabar_runtime::{Env, Identity, Role};
use serde_json::Value;

use cinnabar_harness::authority::READY_MAX;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::disk::Disk;
use cinnabar_harness::http;
use cinnabar_harness::ports::{Directory, free_address};
use cinnabar_harness::process::{BINARY, Child, Program, skipped};

const DAY_S: i64 = 24 * 3600;
/// An address for documentation, RFC 5737.
const FOREIGN: &str = "203.0.113.9";

struct Host {
    voter: Option<Child>,
    directory: Directory,
    ca: CertificateAuthority,
    port: u16,
}

/// A validity in days from now.
fn days(first: i64, last: i64) -> Validity {
    let at = |days| (Env::system().clock.unix_ms() / 1000).saturating_add_signed(days * DAY_S);
    Validity { not_before_s: at(first), not_after_s: at(last) }
}

impl Host {
    /// A healthy host whose voter listens on all IPv4 addresses.
    fn running() -> Self {
        let (directory, port, admin) = (Directory::new(), free_address().port(), free_address());
        let ca = CertificateAuthority::create(&"test".parse().unwrap(), days(-100, 3000), &*Env::system().rng).unwrap();
        let at = directory.path().display();
        let config = format!(
            "cluster = 'test'\nlisten = '0.0.0.0:{port}'\nadvertise = '127.0.0.1:{port}'\nadmin_listen = '{admin}'\n\
             data_dir = '{at}/data'\n[tls]\nca = '{at}/ca.pem'\ncert = '{at}/voter.pem'\nkey = '{at}/voter.key'\n"
        );
        fs::write(directory.join("voter.toml"), config).unwrap();
        fs::write(directory.join("ca.pem"), ca.certificate_pem()).unwrap();
        let mut host = Self { voter: None, directory, ca, port };
        host.certify(days(-1, 6));
        let config = host.directory.join("voter.toml").display().to_string();
        host.voter = Some(Program::cinnabar("voter", ["voter", "--config", &config], host.directory.path()).start());
        eventually(READY_MAX, "the voter runs", || http::get(admin, "/livez").ok());
        eventually(READY_MAX, "the host is healthy", || host.failures().is_empty().then_some(()));
        host
    }

    fn certify(&self, validity: Validity) {
        let identity = Identity { cluster: self.ca.cluster().clone(), role: Role::Voter, name: "one".parse().unwrap() };
        let issued = self.ca.issue(&identity, &[], validity, &*Env::system().rng).unwrap();
        issued.write(&self.directory.join("voter.pem"), &self.directory.join("voter.key"), true).unwrap();
    }

    /// Replaces a top-level key of the configuration. The voter is not restarted.
    fn set(&self, key: &str, value: &str) {
        let path = self.directory.join("voter.toml");
        let old = fs::read_to_string(&path).unwrap();
        let others: Vec<&str> = old.lines().filter(|line| !line.starts_with(&format!("{key} = "))).collect();
        fs::write(path, format!("{key} = {value}\n{}\n", others.join("\n"))).unwrap();
    }

    fn doctor(&self) -> Command {
        let mut command = Command::new(BINARY);
        command.args(["doctor", "--config-dir"]).arg(self.directory.path());
        command
    }

    /// The checks with this status, as `CHECK KEY: FINDING: FIX`. The exit code must agree with them.
    fn with(&self, status: &str) -> Vec<String> {
        let output = self.doctor().args(["-o", "json"]).output().unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let checks = report["checks"].as_array().unwrap();
        let failed = checks.iter().filter(|check| check["status"] == "fail").count();
        assert!(report["failed"] == failed && output.status.code() == Some((failed > 0).into()), "{output:?}");
        let line = |check: &Value| {
            let [check, key, finding, fix] =
                ["check", "key", "finding", "fix"].map(|field| check[field].as_str().unwrap_or_default());
            format!("{check} {key}: {finding}: {fix}")
        };
        checks.iter().filter(|check| check["status"] == status).map(line).collect()
    }

    fn failures(&self) -> Vec<String> {
        self.with("fail")
    }

    /// Expects one failure, with all these words, and returns it.
    #[track_caller]
    fn fails(&self, words: &[&str]) -> String {
        let mut failures = self.failures();
        assert!(failures.len() == 1 && words.iter().all(|word| failures[0].contains(word)), "{failures:#?}");
        failures.remove(0)
    }

    /// Expects a warning with these words, and no failure.
    #[track_caller]
    fn warns(&self, words: &str) {
        let warnings = self.with("warn");
        assert!(warnings.iter().any(|warning| warning.contains(words)), "{warnings:#?}");
        assert_eq!(self.failures(), [""; 0]);
    }

    /// Runs the command in the fix of a failure, which must leave the host healthy.
    #[track_caller]
    fn apply(&self, failure: &str) {
        assert!(Command::new("sh").args(["-c", failure.split('`').nth(1).unwrap()]).status().unwrap().success());
        assert_eq!(self.failures(), [""; 0]);
    }
}

/// This machine's IPv4 address on its default route, if it has one.
fn own_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect((FOREIGN, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[test]
fn an_advertised_address_must_lead_to_the_listener() {
    let host = Host::running();
    let advertise = |ip: &str, port| host.set("advertise", &format!("'{ip}:{port}'"));
    host.warns("only this host can reach");
    if let Some(own) = own_address() {
        advertise(&own.to_string(), host.port);
        assert!(host.with("ok").iter().any(|check| check.contains("is this host, and answers")));
    }
    advertise("127.0.0.1", free_address().port());
    host.fails(&["address advertise", "refused", "advertise the port of `listen`"]);
    advertise("[2001:db8::9]", host.port);
    host.fails(&["address advertise", "is not an address of this host", "ip address"]);
    if TcpListener::bind("[::1]:0").is_err() {
        return skipped("this machine has no IPv6");
    }
    advertise("[::1]", host.port);
    host.fails(&["listens only on 0.0.0.0", &format!("set `listen` to \"[::]:{}\"", host.port)]);
}

#[test]
fn a_port_must_belong_to_its_process() {
    let mut host = Host::running();
    host.set("listen", &format!("'127.0.0.1:{}'", host.port));
    host.fails(&["port listen", "listens on 0.0.0.0", "systemctl restart cinnabar-voter"]);
    host.set("listen", &format!("'0.0.0.0:{}'", host.port));
    host.set("metrics_listen", &format!("'{FOREIGN}:7412'"));
    host.fails(&["port metrics_listen", "is not an address of this host"]);
    host.voter.take().unwrap().kill_9();
    let has = |words: &str| host.failures().iter().any(|failure| failure.contains(words));
    assert!(has("port listen: nothing listens on 0.0.0.0"));
    let _other = TcpListener::bind(("127.0.0.1", host.port)).unwrap();
    assert!(has(&format!("port listen: 127.0.0.1:{} is taken by process {}", host.port, std::process::id())));
}

#[test]
fn one_of_the_peers_must_answer() {
    let (host, closed) = (Host::running(), free_address());
    host.set("renew_from", &format!("['{closed}']"));
    host.fails(&[&format!("peers renew_from: {closed}"), "firewalls"]);
    host.set("renew_from", &format!("['{closed}', '127.0.0.1:{}']", host.port));
    host.warns(&format!("peers renew_from: {closed}"));
}

#[test]
fn the_printed_commands_repair_modes_and_owners() {
    let host = Host::running();
    for (name, mode, check) in
        [("voter.key", 0o640, "owner tls.key"), ("data", 0o755, "owner data_dir"), ("voter.toml", 0o666, "config")]
    {
        fs::set_permissions(host.directory.join(name), Permissions::from_mode(mode)).unwrap();
        host.apply(&host.fails(&[check, name]));
    }
    if !rustix::process::geteuid().is_root() {
        return skipped("only root changes owners");
    }
    fs::create_dir(host.directory.join("data/deep")).unwrap();
    fs::write(host.directory.join("data/deep/restored"), "").unwrap();
    for name in ["voter.key", "data/deep/restored"] {
        chown(host.directory.join(name), Some(4321), None).unwrap();
        host.apply(&host.fails(&[&format!("{name} belongs to user 4321, not to 0")]));
    }
}

#[test]
fn a_certificate_must_be_valid_by_this_hosts_clock() {
    let host = Host::running();
    host.certify(days(-8, -1));
    host.fails(&["expiry tls.cert: expired", "renews"]);
    host.certify(days(1, 8));
    host.fails(&["expiry tls.cert: not valid before", "clock is behind"]);
    host.certify(days(-6, 1));
    host.warns("expiry tls.cert: expires");
    fs::remove_file(host.directory.join("ca.pem")).unwrap();
    host.fails(&["expiry tls.ca", "No such file"]);
}

#[test]
fn a_full_disk_fails() {
    let host = Host::running();
    let disk = match Disk::mount(&host.directory.join("small"), "200M") {
        Ok(disk) => disk,
        Err(why) => return skipped(why),
    };
    host.set("data_dir", &format!("'{}'", host.directory.join("small").display()));
    host.warns("disk data_dir: 200 MiB free");
    disk.resize("1M");
    disk.fill();
    host.fails(&["disk data_dir: 0 MiB free", "enlarge the disk"]);
}

#[test]
fn nothing_that_is_unknown_counts_as_healthy() {
    let host = Host::running();
    let output = host.doctor().env("PATH", "/nowhere").output().unwrap();
    let table = String::from_utf8(output.stdout).unwrap();
    let clock: Vec<&str> = table.lines().nth(1).unwrap().split_whitespace().take(4).collect();
    assert!(output.status.success() && clock == ["warn", "host", "clock", "unknown:"], "{table}");
    assert!(table.contains("fix: compare `date -u`"), "{table}");
    fs::write(host.directory.join("edge.toml"), "\n[replica\n").unwrap();
    host.fails(&["edge.toml: line 2"]);
    fs::write(host.directory.join("edge.toml"), "").unwrap();
    host.fails(&["`data_dir` is missing"]);
    let empty = Command::new(BINARY).args(["doctor", "--config-dir"]).arg(Directory::new().path()).output().unwrap();
    assert!(empty.status.code() == Some(1) && String::from_utf8_lossy(&empty.stderr).contains("no configuration"));
}
