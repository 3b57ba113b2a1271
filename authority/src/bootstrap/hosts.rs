//! The files of a host: configuration, certificates, systemd units, and the script that installs them.
//!
//! A host's directory contains `files`, a tree that is moved to `/`, and next to it the files for systemd.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use cinnabar_key_storage::control::IssuedPem;
use cinnabar_runtime::Role;
use cinnabar_runtime::file::{PASSABLE, PRIVATE, PUBLIC, write_new};
use toml::Value;

use super::plan::{Directory, Host, HostRole, MACHINES, Plan, Port};
use super::web::WebCertificate;

/// The tree that is moved to `/`.
pub const TREE: &str = "files";
/// The one file in the directory of configurations that belongs to the plan as a whole.
pub const INVENTORY: &str = "inventory.toml";
/// The users of all processes.
const USERS: &str = include_str!("../../../deploy/systemd/cinnabar.conf");

/// Name and text of a process's unit.
macro_rules! unit {
    ($name:literal) => {
        ($name, include_str!(concat!("../../../deploy/systemd/cinnabar-", $name, ".service")))
    };
}

type Unit = (&'static str, &'static str);

const BACKUP: Unit = unit!("backup");
const BACKUP_TIMER: &str = include_str!("../../../deploy/systemd/cinnabar-backup.timer");
const MACHINE_UNITS: [Unit; 2] = [unit!("edge"), unit!("terminate")];

fn units(role: HostRole) -> &'static [Unit] {
    match role {
        HostRole::Voter => &[unit!("voter")],
        HostRole::Replica => &[unit!("replica")],
        HostRole::Authority => &[unit!("issuer"), unit!("authority")],
    }
}

/// The roles of a host, each with the role of its certificate.
pub fn roles(host: &Host) -> Vec<(HostRole, Role)> {
    let all =
        [(HostRole::Authority, Role::Authority), (HostRole::Voter, Role::Voter), (HostRole::Replica, Role::Replica)];
    all.into_iter().filter(|(role, _)| host.has(*role)).collect()
}

/// The directory of a process's state, within the host's directory for state.
fn state(process: &str) -> &str {
    match process {
        "issuer" => "authority/issuer",
        "authority" => "authority/serve",
        other => other,
    }
}

/// Writes a new file, and the directories above it.
///
/// # Errors
/// The system's error, with the path.
pub fn put(path: &Path, text: impl AsRef<[u8]>, mode: u32) -> Result<(), String> {
    write_new(path, text.as_ref(), mode).map_err(|error| format!("{}: {error}", path.display()))
}

/// Path of a host's file in the new directory's tree.
pub fn in_tree(directory: &Path, path: &Path) -> PathBuf {
    directory.join(TREE).join(path.strip_prefix("/").unwrap_or(path))
}

/// A value in TOML.
fn quoted(value: impl Display) -> Value {
    Value::String(value.to_string())
}

fn list(values: impl Iterator<Item = String>) -> Value {
    Value::Array(values.map(Value::String).collect())
}

/// A host's directory while it is written.
pub struct HostDirectory<'a> {
    /// The plan.
    pub plan: &'a Plan,
    /// The host.
    pub host: &'a Host,
    /// Its directory.
    pub directory: PathBuf,
}

impl HostDirectory<'_> {
    /// A path in one of the host's directories.
    pub fn path(&self, directory: Directory, name: &str) -> PathBuf {
        self.plan.path(self.host, directory).join(name)
    }

    fn put(&self, path: &Path, text: impl AsRef<[u8]>, mode: u32) -> Result<(), String> {
        put(&in_tree(&self.directory, path), text, mode)
    }

    /// Writes the certificate of one of the host's processes, and its configuration.
    ///
    /// # Errors
    /// The file and the fault.
    pub fn add(&self, role: Role, issued: &IssuedPem) -> Result<(), String> {
        let process = role.as_str();
        let [ca_file, cert, key] = self.tls(role);
        self.put(&ca_file, &issued.ca, PUBLIC)?;
        self.put(&cert, &issued.certificate, PUBLIC)?;
        self.put(&key, issued.key.expose(), PRIVATE)?;
        self.put(&self.path(Directory::Config, &format!("{process}.toml")), self.configuration(role), PUBLIC)
    }

    /// The files of a process's CA, certificate and key.
    pub fn tls(&self, role: Role) -> [PathBuf; 3] {
        let process = role.as_str();
        let tls = |name: &str| self.path(Directory::State, &format!("{}/tls/{name}", state(process)));
        [tls("ca.pem"), tls(&format!("{process}.pem")), tls(&format!("{process}.key"))]
    }

    /// The names and texts of the files that the plan determines in the host's directory of configurations.
    pub fn configurations(&self) -> Vec<(String, String)> {
        let of = |(_, role): (HostRole, Role)| (format!("{role}.toml"), self.configuration(role));
        let mut all: Vec<_> = roles(self.host).into_iter().map(of).collect();
        if self.host.has(HostRole::Authority) {
            all.extend(self.issuer_and_inventory());
        }
        all
    }

    fn configuration(&self, role: Role) -> String {
        let (process, [ca_file, cert, key]) = (role.as_str(), self.tls(role));
        let shown = |path: &Path| quoted(path.display());
        let tls = format!("\n[tls]\nca = {}\ncert = {}\nkey = {}\n", shown(&ca_file), shown(&cert), shown(&key));
        match role {
            Role::Authority => self.authority() + &tls + &self.customers(),
            Role::Replica => self.node([Port::Replica, Port::ReplicaAdmin, Port::ReplicaMetrics], process) + &tls,
            _ => self.node([Port::Voter, Port::VoterAdmin, Port::VoterMetrics], process) + &tls,
        }
    }

    fn node(&self, [port, admin, metrics]: [Port; 3], process: &str) -> String {
        let (plan, host) = (self.plan, self.host);
        let voters = list(plan.with(HostRole::Voter).map(|host| plan.at(host, Port::Voter)));
        let upstreams = if port == Port::Replica { format!("upstreams = {voters}\n") } else { String::new() };
        format!(
            "cluster = {}\nlisten = {}\nadvertise = {}\nadmin_listen = \"127.0.0.1:{}\"\nmetrics_listen = {}\n\
             data_dir = {}\n{upstreams}socket = {}\nresp_socket = {}\nrenew_from = {}\n",
            quoted(&plan.cluster),
            quoted(plan.listen(host, port)),
            quoted(plan.at(host, port)),
            plan.port(host, admin),
            quoted(plan.listen(host, metrics)),
            quoted(self.path(Directory::State, &format!("{process}/data")).display()),
            quoted(self.path(Directory::Run, &format!("cinnabar-{process}/kv.sock")).display()),
            quoted(self.path(Directory::Run, &format!("cinnabar-{process}/redis.sock")).display()),
            list(plan.all(HostRole::Authority, Port::Authority).into_iter()),
        )
    }

    fn authority(&self) -> String {
        let (plan, host) = (self.plan, self.host);
        let peers = plan.with(HostRole::Authority).filter(|other| other.name() != host.name());
        format!(
            "cluster = {}\ndata_dir = {}\nvoters = {}\nlisten = {}\nadvertise = {}\npeers = {}\n\
             admin_listen = \"127.0.0.1:{}\"\nmetrics_listen = {}\ninventory = {}\n\n[issuer]\nsocket = {}\nuser = {}\n",
            quoted(&plan.cluster),
            quoted(self.path(Directory::State, "authority/serve").display()),
            list(plan.with(HostRole::Voter).map(|host| plan.at(host, Port::Voter))),
            quoted(plan.listen(host, Port::Authority)),
            quoted(plan.at(host, Port::Authority)),
            list(peers.map(|peer| plan.at(peer, Port::Authority))),
            plan.port(host, Port::AuthorityAdmin),
            quoted(plan.listen(host, Port::AuthorityMetrics)),
            quoted(self.path(Directory::Config, "inventory.toml").display()),
            quoted(self.socket().display()),
            quoted(plan.user("issuer")),
        )
    }

    fn socket(&self) -> PathBuf {
        self.path(Directory::Run, "cinnabar-issuer/issuer.sock")
    }

    fn web(&self, name: &str) -> PathBuf {
        self.path(Directory::State, &format!("authority/serve/tls/{name}"))
    }

    fn customers(&self) -> String {
        let listen = quoted(self.plan.listen(self.host, Port::Https));
        let (cert, key) = (self.web("web.pem"), self.web("web.key"));
        let (cert, key) = (quoted(cert.display()), quoted(key.display()));
        format!("\n[customers]\nlisten = {listen}\ncert = {cert}\nkey = {key}\n")
    }

    /// Writes the authority's other files: the issuer's configuration, the inventory, and the certificate for HTTPS.
    ///
    /// # Errors
    /// The file and the fault.
    pub fn add_authority(&self, web: &WebCertificate) -> Result<(), String> {
        for (name, text) in self.issuer_and_inventory() {
            self.put(&self.path(Directory::Config, &name), text, PUBLIC)?;
        }
        // The plan may name one file with both the certificate and the key.
        self.put(&self.web("web.pem"), &web.chain_pem, PRIVATE)?;
        self.put(&self.web("web.key"), web.key_pem.as_bytes(), PRIVATE)
    }

    fn issuer_and_inventory(&self) -> [(String, String); 2] {
        let (plan, host) = (self.plan, self.host);
        let issuer = format!(
            "data_dir = {}\nsocket = {}\nusers = {}\nadmin_listen = \"127.0.0.1:{}\"\n",
            quoted(self.path(Directory::State, "authority/issuer").display()),
            quoted(self.socket().display()),
            list(std::iter::once(plan.user("authority"))),
            plan.port(host, Port::IssuerAdmin),
        );
        let inventory = toml::to_string(&plan.inventory()).expect("it was read from TOML");
        [("issuer.toml".to_owned(), issuer), (INVENTORY.to_owned(), inventory)]
    }

    /// Writes the units of the host's processes, and the install script.
    ///
    /// # Errors
    /// The file and the fault.
    pub fn finish(&self) -> Result<(), String> {
        let all: Vec<&Unit> = roles(self.host).into_iter().flat_map(|(role, _)| units(role)).collect();
        let (mut owners, mut entries) = (String::new(), String::new());
        for (process, text) in &all {
            put(&self.directory.join(format!("cinnabar-{process}.service")), self.adapted(process, text), PUBLIC)?;
            let directory = self.path(Directory::State, state(process));
            let (user, directory) = (self.plan.user(process), directory.display());
            // Files of a running process come and go.
            owners += &format!("systemctl -q is-active cinnabar-{process} || chown -R {user}: '{directory}'\n");
            if let Some(run) = self.custom_run(process).filter(|_| text.contains("RuntimeDirectory=")) {
                entries += &format!(" 'd {} 0755 {}'", run.display(), self.plan.user(process));
            }
        }
        let run = if entries.is_empty() { entries } else { ADD_TMPFILES.replace(" ENTRIES", &entries) };
        put(&self.directory.join("cinnabar.conf"), USERS, PUBLIC)?;
        let mut services: Vec<String> = all.iter().map(|(process, _)| format!("cinnabar-{process}")).collect();
        let credential = self.path(Directory::Config, "authority.cred");
        let credential = match self.host.has(HostRole::Authority) {
            true => PASSPHRASE.replace("CREDENTIAL", &credential.display().to_string()),
            false => String::new(),
        };
        if self.host.has(HostRole::Authority) {
            let state = self.plan.path(self.host, Directory::State).display().to_string();
            let backup = self.adapted("backup", BACKUP.1).replace(Directory::State.usual(), &state);
            put(&self.directory.join("cinnabar-backup.service"), backup, PUBLIC)?;
            put(&self.directory.join("cinnabar-backup.timer"), BACKUP_TIMER, PUBLIC)?;
            services.push("cinnabar-backup.timer".to_owned());
        }
        let text = format!(
            "#!/bin/sh\n# Installs this directory on the host {} and starts it, as root. Files that are there stay.\n\
             set -eu\ncd \"$(dirname \"$0\")\"\n{ADD_USERS}\
             {MOVE_TREE}{owners}{run}{credential}{ADD_UNITS}systemctl enable --now {}\n",
            self.host.name(),
            services.join(" "),
        );
        put(&self.directory.join("install"), text, PASSABLE)
    }

    /// The directory of a process's sockets, if it is not in the usual place.
    fn custom_run(&self, process: &str) -> Option<PathBuf> {
        let run = self.plan.path(self.host, Directory::Run);
        (run != Path::new(Directory::Run.usual())).then(|| run.join(format!("cinnabar-{process}")))
    }

    /// A unit with the plan's directories and user.
    fn adapted(&self, process: &str, unit: &str) -> String {
        let user = format!("User={}", self.plan.user(process));
        let mut text = unit.replace(&format!("User=cinnabar-{process}"), &user);
        let config = self.plan.path(self.host, Directory::Config);
        text = text.replace(Directory::Config.usual(), &config.display().to_string());
        // systemd creates directories only in its usual places.
        if self.plan.path(self.host, Directory::State) != Path::new(Directory::State.usual()) {
            let own = self.path(Directory::State, state(process));
            text = text.replace(
                &format!("StateDirectory=cinnabar/{}\nStateDirectoryMode=0700", state(process)),
                &format!("ReadWritePaths={}", own.display()),
            );
        }
        if let Some(own) = self.custom_run(process) {
            text = text
                .replace(&format!("RuntimeDirectory=cinnabar-{process}"), &format!("ReadWritePaths={}", own.display()));
        }
        text
    }
}

// A tree that stayed would keep keys that a rotation destroys. A pipe would hide a failure of the first `tar`.
const MOVE_TREE: &str = "if [ -d files ]; then
    trap 'rm -f files.tar' EXIT
    (umask 077 && tar -C files -cf files.tar .)
    tar -C / -xf files.tar --skip-old-files --no-same-owner
    rm -rf files files.tar\nfi\n";
// A copy in /etc hides the package's file, also after an upgrade. So only files that differ from it are copied.
const ADD_USERS: &str = "cmp -s cinnabar.conf /usr/lib/sysusers.d/cinnabar.conf ||
    install -D -m 0644 cinnabar.conf /etc/sysusers.d/cinnabar.conf\nsystemd-sysusers\n";
const ADD_UNITS: &str = "for unit in cinnabar-*.*; do
    [ ! -e /etc/systemd/system/$unit ] && cmp -s $unit /usr/lib/systemd/system/$unit ||
        install -m 0644 $unit /etc/systemd/system/\ndone\nsystemctl daemon-reload\n";
const ADD_TMPFILES: &str = "mkdir -p /etc/tmpfiles.d\nprintf '%s\\n' ENTRIES >/etc/tmpfiles.d/cinnabar.conf
systemd-tmpfiles --create /etc/tmpfiles.d/cinnabar.conf\n";
// A pipe would hide a prompt that has timed out.
const PASSPHRASE: &str = "if [ ! -e 'CREDENTIAL' ]; then
    if [ \"${1:-}\" = --passphrase-stdin ]; then IFS= read -r passphrase
    else passphrase=$(systemd-ask-password 'Passphrase of the authority:'); fi && [ -n \"$passphrase\" ] ||
        { echo 'install: no passphrase was entered, so nothing was started; run it again' >&2; exit 1; }
    printf '%s\\n' \"$passphrase\" | systemd-creds encrypt --name=passphrase - 'CREDENTIAL'\nfi\n";

/// Writes the directory for the machines: units, the CA of the authority's HTTPS, and a script that enrols a machine
/// with its token.
///
/// # Errors
/// The file and the fault.
pub fn machines(plan: &Plan, out: &Path, web: &WebCertificate) -> Result<(), String> {
    let directory = out.join(MACHINES);
    for (process, text) in MACHINE_UNITS {
        put(&directory.join(format!("cinnabar-{process}.service")), text, PUBLIC)?;
    }
    put(&directory.join("cinnabar.conf"), USERS, PUBLIC)?;
    let mut ca = "";
    if let Some(pem) = &web.ca_pem {
        put(&directory.join("authority-ca.pem"), pem, PUBLIC)?;
        ca = " --ca authority-ca.pem";
    }
    let text = format!(
        "#!/bin/sh\n# Lets this machine in and starts it; run it as root: install TOKEN_FILE [--set KEY=VALUE]..\n\
         set -eu\ntoken=$(realpath \"${{1:?name the file with the token}}\")\nshift\n\
         cd \"$(dirname \"$0\")\"\n{ADD_USERS}\
         cinnabar edge enrol --init --token-file \"$token\" --authority {}{ca} \"$@\"\n\
         {ADD_UNITS}systemctl enable --now cinnabar-edge cinnabar-terminate\nrm -f \"$token\"\n",
        plan.url(),
    );
    put(&directory.join("install"), text, PASSABLE)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_prompt_without_an_answer_stores_no_passphrase() {
        let directory = tempfile::tempdir().unwrap();
        for (prompt, stored) in [("false", None), ("echo", None), ("echo ' a  *%s'", Some(" a  *%s\n"))] {
            let script = PASSPHRASE.replace("systemd-ask-password", "ask").replace("systemd-creds", "creds");
            let script = format!("ask() {{ {prompt}; }}; creds() {{ cat >$4; }}\n{script}");
            let output = Command::new("sh").arg("-euc").arg(script).current_dir(directory.path()).output().unwrap();
            assert_eq!(output.status.success(), stored.is_some(), "{prompt}");
            assert_eq!(fs::read_to_string(directory.path().join("CREDENTIAL")).ok().as_deref(), stored);
        }
    }

    #[test]
    fn the_tree_is_removed_only_after_a_successful_copy() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        let succeeds = |before: &str| {
            let script = format!("{before}\n{}", MOVE_TREE.replace("-C / ", "-C root "));
            assert!(script.contains("-C root "));
            let output = Command::new("sh").arg("-euc").arg(script).current_dir(directory.path()).output().unwrap();
            assert!(!at("files.tar").exists());
            output.status.success()
        };
        put(&at("files/key"), "secret", PRIVATE).unwrap();
        assert!(!succeeds(""), "the target is missing");
        fs::create_dir(at("root")).unwrap();
        assert!(!succeeds("tar() { command tar \"$@\" && [ $3 != -cf ]; }"), "the first tar fails");
        assert!(succeeds("tar() { command tar \"$@\" && [ $(stat -c %a files.tar) = 600 ]; }"));
        assert!(!at(TREE).exists());
        fs::remove_file(at("root/key")).unwrap();
        assert!(succeeds(""));
        assert!(!at("root/key").exists(), "a destroyed key is not restored");
    }
}
