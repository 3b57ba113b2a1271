//! One host of a plan, over SSH: its state, and the steps that change it.
//!
//! Invariant: the passphrase reaches a host only on standard input, and is in no argument and in no file there, except
//! encrypted as the credential. The plan's names and paths have no character that a shell treats specially.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use base64ct::{Base64, Encoding as _};
use cinnabar_key_storage::control::IssuedPem;
use cinnabar_key_storage::opening::EncodedSecret;
use cinnabar_runtime::cli::print_error;
use cinnabar_runtime::{Env, NodeName, Role};
use zeroize::Zeroizing;

use super::merge::{changes, merged};
use crate::bootstrap::hosts::{HostDirectory, INVENTORY, roles};
use crate::bootstrap::plan::{Directory, Host, HostRole, Plan};
use crate::bootstrap::programs::{name_option, output, within};

/// Longest wait until a restarted authority has read the store.
const START_MAX: Duration = Duration::from_secs(120);
const PROCESSES: [&str; 4] = ["voter", "replica", "issuer", "authority"];
const TIMER: &str = "backup.timer";

/// The beginning of every script: `$work` is a private directory, and `secret` prints the first line of the input.
const PROLOGUE: &str = "set -eu; umask 077; IFS= read -r passphrase; secret() { printf '%s\\n' \"$passphrase\"; }
work=$(mktemp -d -p /run); trap 'rm -rf \"$work\"' EXIT
show() { [ ! -e \"$2\" ] || echo \"$1 $(base64 -w0 \"$2\")\"; }\n";

/// Prints the facts about the unit `cinnabar-$1` with the configuration `$2`. It is stale if its program or its
/// configuration is newer than its process.
const UNIT: &str = "unit() {
    ! systemctl -q is-enabled cinnabar-$1 2>/dev/null || echo enabled:$1
    systemctl -q is-active cinnabar-$1 || return 0
    echo active:$1
    [ -e \"$2\" ] || return 0
    case $(readlink /proc/$(systemctl show -P MainPID cinnabar-$1)/exe) in *deleted*) echo stale:$1 ;; esac
    began=$(systemctl show --timestamp=unix -P ExecMainStartTimestamp cinnabar-$1)
    [ $(stat -c %Y \"$2\") -le ${began#@} ] || echo stale:$1
}\n";

/// Lines of a script's output: a word, and perhaps the content of a file.
type Facts = BTreeMap<String, Zeroizing<String>>;

/// A host, and its state when it was last read.
#[derive(Clone)]
pub struct Remote<'a> {
    plan: &'a Plan,
    /// Its entry in the plan.
    pub host: &'a Host,
    facts: Facts,
}

impl<'a> Remote<'a> {
    /// Reads the state of a host.
    pub fn survey(plan: &'a Plan, host: &'a Host) -> Result<Self, String> {
        let mut remote = Self { plan, host, facts: Facts::new() };
        remote.read().map(|()| remote)
    }

    fn read(&mut self) -> Result<(), String> {
        let (files, mut script) = (self.files(Path::new("")), UNIT.to_owned());
        let package = if self.host.has(HostRole::Authority) { "cinnabar-authority" } else { "cinnabar" };
        script +=
            &format!("command -v {package} >/dev/null || {{ echo 'install the package {package}' >&2; exit 1; }}\n");
        let config = |name: &str| files.path(Directory::Config, name).display().to_string();
        for process in PROCESSES {
            script += &format!("unit {process} {}\n", config(&format!("{process}.toml")));
        }
        script += &format!("unit {TIMER} ''\n[ ! -e {} ] || echo credential\n", config("authority.cred"));
        for (_, role) in roles(self.host) {
            script += &format!("[ ! -e {} ] || echo installed:{role}\n", files.tls(role)[1].display());
        }
        script += &format!("[ ! -d {} ] || echo data:voter\n", files.path(Directory::State, "voter/data").display());
        for (name, _) in files.configurations() {
            script += &format!("show {name} {}\n", config(&name));
        }
        self.facts = self.facts_of(&script, b"")?;
        Ok(())
    }

    fn files(&self, directory: &Path) -> HostDirectory<'a> {
        HostDirectory { plan: self.plan, host: self.host, directory: directory.to_owned() }
    }

    /// Runs a script as root. Its input is the passphrase, which may be empty, and then `input`.
    fn run(&self, script: &str, passphrase: &[u8], input: &[u8]) -> Result<Zeroizing<Vec<u8>>, String> {
        let quoted = format!("sh -c '{}'", format!("{PROLOGUE}{script}").replace('\'', r"'\''"));
        let mut ssh = Command::new("ssh");
        ssh.args(["-o", "ConnectTimeout=10", "-o", "ServerAliveInterval=10", "-l", "root", "--"]);
        output(ssh.args([self.host.address(), &quoted]), &[passphrase, b"\n", input])
    }

    fn facts_of(&self, script: &str, passphrase: &[u8]) -> Result<Facts, String> {
        let printed = self.run(script, passphrase, &[])?;
        let fact = |line: &str| {
            let (word, encoded) = line.split_once(' ').unwrap_or((line, ""));
            Some((word.to_owned(), Zeroizing::new(String::from_utf8(Base64::decode_vec(encoded).ok()?).ok()?)))
        };
        // A login script may print, too.
        Ok(std::str::from_utf8(&printed).map_err(|error| error.to_string())?.lines().filter_map(fact).collect())
    }

    /// Announces a step, and names it in its error.
    fn step<T>(&self, what: &str, work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        print_error(&format!("{}: {what} ..\n", self.name()));
        work().map_err(|problem| format!("{}: cannot {what}: {problem}", self.name()))
    }

    // === State ===

    /// Its name in the plan.
    pub fn name(&self) -> &'a NodeName {
        self.host.name()
    }

    fn is(&self, fact: &str, of: impl std::fmt::Display) -> bool {
        self.facts.contains_key(&format!("{fact}:{of}"))
    }

    /// Does it have the certificate of this role?
    pub fn is_installed(&self, role: Role) -> bool {
        self.is("installed", role)
    }

    /// Has a voter run on this disk?
    pub fn has_voter_data(&self) -> bool {
        self.is("data", Role::Voter)
    }

    /// Does it have none of its roles yet?
    pub fn is_empty(&self) -> bool {
        self.missing().len() == roles(self.host).len()
    }

    /// Does its issuer run?
    pub fn can_issue(&self) -> bool {
        self.is_installed(Role::Authority) && self.is("active", "issuer")
    }

    /// Does a process that the plan wants run with an older program or configuration?
    pub fn is_stale(&self, process: &str) -> bool {
        self.is("stale", process) && self.wants(process)
    }

    /// Does a change need the passphrase?
    pub fn needs_passphrase(&self) -> bool {
        !self.missing().is_empty() || (self.wants("issuer") && !self.facts.contains_key("credential"))
    }

    fn wants(&self, unit: &str) -> bool {
        self.host.has(match unit {
            "voter" => HostRole::Voter,
            "replica" => HostRole::Replica,
            _ => HostRole::Authority,
        })
    }

    fn missing(&self) -> Vec<Role> {
        roles(self.host).into_iter().map(|(_, role)| role).filter(|role| !self.is_installed(*role)).collect()
    }

    fn units(&self, filter: impl Fn(&str) -> bool) -> Vec<&'static str> {
        PROCESSES.into_iter().chain([TIMER]).filter(|unit| filter(unit)).collect()
    }

    fn stopped(&self) -> Vec<&'static str> {
        self.units(|unit| self.wants(unit) && !(self.is("active", unit) && self.is("enabled", unit)))
    }

    fn surplus(&self) -> Vec<&'static str> {
        self.units(|unit| !self.wants(unit) && (self.is("active", unit) || self.is("enabled", unit)))
    }

    /// The files that differ from the plan: name, new text, and the changes if the file exists.
    fn outdated(&self) -> Result<Vec<(String, String, Vec<String>)>, String> {
        let mut found = Vec::new();
        for (name, wanted) in self.files(Path::new("")).configurations() {
            let Some(present) = self.facts.get(&name) else {
                found.push((name, wanted, Vec::new()));
                continue;
            };
            let wrong = |problem| format!("{}: {name}: {problem}", self.name());
            let text = if name == INVENTORY { wanted } else { merged(present, &wanted).map_err(wrong)? };
            let changes = changes(present, &text).map_err(wrong)?;
            found.extend((!changes.is_empty()).then_some((name, text, changes)));
        }
        Ok(found)
    }

    /// The changes that the plan needs here, one on each line.
    pub fn difference(&self) -> Result<Vec<String>, String> {
        let mut lines: Vec<String> = self.missing().iter().map(|role| format!("install the {role}")).collect();
        let outdated = self.outdated()?;
        for (name, _, changes) in &outdated {
            lines.extend(changes.iter().map(|change| format!("{name}: {change}")));
        }
        let is_changed = |unit: &str| outdated.iter().any(|(name, ..)| *name == format!("{unit}.toml"));
        let stale = self.units(|unit| self.is_stale(unit) || (self.is("active", unit) && is_changed(unit)));
        for (verb, units) in
            [("start", self.stopped()), ("restart", stale), ("stop, with its files kept,", self.surplus())]
        {
            lines.extend(units.into_iter().map(|unit| format!("{verb} cinnabar-{unit}")));
        }
        Ok(lines)
    }

    // === Steps ===

    /// Sends a host's directory, and runs its script `install`.
    pub fn install(&mut self, directory: &Path, passphrase: &[u8]) -> Result<(), String> {
        self.step("install and start", || {
            let mut archive = tar::Builder::new(Vec::new());
            archive.append_dir_all(".", directory).map_err(|error| error.to_string())?;
            let archive = Zeroizing::new(archive.into_inner().map_err(|error| error.to_string())?);
            let script = "tar -C \"$work\" -xpf -; umask 022; secret | sh \"$work/install\" --passphrase-stdin >&2";
            self.run(script, passphrase, &archive)
        })?;
        self.read()
    }

    /// Installs the roles that are missing, writes the configuration, and starts what does not run. `source` is an
    /// authority whose issuer runs.
    pub fn complete(&mut self, source: Option<&Self>, passphrase: &[u8]) -> Result<(), String> {
        let none = "no authority runs, so no certificate can be issued: start one, or `cinnabar-authority restore` one";
        let (name, work) = (self.name(), tempfile::tempdir().map_err(|error| error.to_string())?);
        let files = self.files(&work.path().join("host"));
        for role in self.missing() {
            let source = source.ok_or_else(|| format!("{name}: {none}"))?;
            if role == Role::Authority {
                self.step(&format!("get the sealed keys from {}", source.name()), || self.seed(source, passphrase))?;
                self.read()?;
            } else {
                let issued = self
                    .step(&format!("issue the {role}'s certificate"), || source.issue(role, self.host, passphrase))?;
                files.add(role, &issued)?;
            }
        }
        for (name, text, _) in self.outdated()? {
            let (directory, path) = (files.path(Directory::Config, ""), files.path(Directory::Config, &name));
            let (directory, path) = (directory.display(), path.display());
            let script =
                format!("umask 022; mkdir -p {directory}; cat >{path}.new; sync {path}.new; mv {path}.new {path}");
            self.step(&format!("write {name}"), || self.run(&script, b"", text.as_bytes()))?;
            let unit = name.trim_end_matches(".toml");
            if self.is("active", unit) {
                self.facts.insert(format!("stale:{unit}"), Zeroizing::default());
            }
        }
        if self.stopped().is_empty() && !self.needs_passphrase() {
            return Ok(());
        }
        files.finish()?;
        let stale: Facts = self.facts.clone().into_iter().filter(|(fact, _)| fact.starts_with("stale:")).collect();
        self.install(&files.directory, passphrase)?;
        self.facts.extend(stale);
        fs::remove_dir_all(&files.directory).map_err(|error| error.to_string())
    }

    /// Copies another authority's keys and settings to this host, as a backup without the store.
    fn seed(&self, source: &Self, passphrase: &[u8]) -> Result<(), String> {
        let config = source.plan.path(source.host, Directory::Config);
        let script = format!(
            "secret | cinnabar-authority backup --no-store --config {}/authority.toml --out \"$work\" \
             --passphrase-fd 0 >/dev/null; cat \"$work/latest.backup\"",
            config.display()
        );
        let backup = source.run(&script, passphrase, &[])?;
        let script = format!(
            "cat >\"$work/backup\"; secret | cinnabar-authority restore \"$work/backup\" --no-start --name {} \
             --address {} --dir {} --config-dir {} --passphrase-fd 0",
            self.name(),
            self.host.address(),
            self.keys(),
            self.plan.path(self.host, Directory::Config).display(),
        );
        self.run(&script, passphrase, &backup).map(drop)
    }

    fn keys(&self) -> String {
        self.plan.path(self.host, Directory::State).join("authority").display().to_string()
    }

    /// Issues a certificate for another host, on this authority's host.
    fn issue(&self, role: Role, host: &Host, passphrase: &[u8]) -> Result<IssuedPem, String> {
        let (name, address) = (host.name(), host.address());
        let script = format!(
            "cd \"$work\"; secret | cinnabar-issuer issue --dir {} --role {role} --name {name} {} {address} --out new \
             --passphrase-fd 0 >/dev/null; show ca ca.pem; show certificate new.pem; show key new.key",
            self.keys(),
            name_option(address),
        );
        let mut facts = self.facts_of(&script, passphrase)?;
        let mut take =
            |what: &str| facts.remove(what).map(|text| text.to_string()).ok_or(format!("no {what} came back"));
        Ok(IssuedPem { certificate: take("certificate")?, key: EncodedSecret::new(take("key")?), ca: take("ca")? })
    }

    /// Restarts a process.
    pub fn restart(&self, process: &str) -> Result<(), String> {
        let script = format!("systemctl restart cinnabar-{process}");
        self.step(&format!("restart cinnabar-{process}"), || self.run(&script, b"", &[]).map(drop))
    }

    /// Stops the units of roles that the host no longer has.
    pub fn retire(&self) -> Result<(), String> {
        self.surplus().into_iter().rev().try_for_each(|unit| {
            let script = format!("systemctl disable --now cinnabar-{unit}");
            self.step(&format!("stop cinnabar-{unit}"), || self.run(&script, b"", &[]).map(drop))
        })
    }

    /// Waits until its authority has read the store.
    pub fn until_serving(&self, env: &Env) -> Result<(), String> {
        let script = format!("cinnabar-authority status --dir {} -o json", self.keys());
        let serving = || {
            let status: serde_json::Value = serde_json::from_slice(&self.run(&script, b"", &[]).ok()?).ok()?;
            ["leader", "standby"].contains(&status["role"].as_str()?).then_some(())
        };
        let problem =
            || format!("{}: the authority does not serve: see `journalctl -u cinnabar-authority`", self.name());
        within(START_MAX, env, serving).ok_or_else(problem)
    }
}
