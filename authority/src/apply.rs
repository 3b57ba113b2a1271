//! Makes the hosts match a plan: the first time, and after every change of the plan.
//!
//! Flow: [`run`] reads the state of every host over SSH, prints the difference and asks. It then installs what is
//! missing, changes the voters of the cluster, and restarts processes one at a time.
//! Invariant: it reads all state from the hosts, so an interrupted run can be repeated. It deletes no data on a host,
//! and creates a cluster only from a directory that is fresh from `bootstrap`: never in place of one that was lost.

mod cluster;
mod host;
mod merge;

use std::fs;
use std::io::{self, IsTerminal as _};
use std::path::PathBuf;

use cinnabar_abe::SecretBytes;
use cinnabar_key_storage::directories;
use cinnabar_key_storage::directory::{KeyDirectory, Opener};
use cinnabar_key_storage::passphrase::{PassphraseArgs, unwrapped};
use cinnabar_runtime::cli::print_error;
use cinnabar_runtime::process::{config, failed};
use cinnabar_runtime::{Env, ProcessError, Role, file};
use clap::Args;
use serde_json::{Value, json};

use self::cluster::Cluster;
use self::host::Remote;
use crate::bootstrap::plan::{HostRole, OPERATORS, PROMETHEUS, Plan};
use crate::bootstrap::{self, NEW, prometheus};

/// `cinnabar-authority apply`
#[derive(Args)]
pub struct Apply {
    /// The plan (TOML); docs/production.md explains it.
    #[arg(value_name = "PLAN")]
    plan: PathBuf,
    /// The directory that `bootstrap` made.
    #[arg(long)]
    dir: PathBuf,
    /// Only show the difference.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before the changes.
    #[arg(long, conflicts_with = "dry_run")]
    yes: bool,
    /// Install and start the hosts, but do not create or change the cluster: before `cinnabar cluster restore`.
    #[arg(long)]
    no_cluster: bool,
    #[command(flatten)]
    passphrase: PassphraseArgs,
}

/// Applies a plan. The difference and the progress go to standard error.
///
/// # Errors
/// [`ProcessError`], also after all else is done if a host did not answer.
pub fn run(command: &Apply) -> Result<Value, ProcessError> {
    let plan = Plan::read(&command.plan).map_err(config)?;
    let home = std::env::var_os("CINNABAR_HOME").map(PathBuf::from);
    let home = home.unwrap_or_else(|| command.dir.join(OPERATORS).join(plan.operators()[0].as_str()));
    let cluster = Cluster::new(&plan, &home, command.dir.join(NEW).exists(), Env::system())?;
    let (mut hosts, mut silent) = (Vec::new(), Vec::new());
    for host in plan.hosts() {
        match Remote::survey(&plan, host) {
            Ok(remote) => hosts.push(remote),
            Err(problem) => silent.push(format!("{}: {problem}", host.name())),
        }
    }
    let skipped = || failed(format!("hosts were left as they are:\n{}", silent.join("\n")));
    if hosts.is_empty() || (cluster.is_new && !silent.is_empty()) {
        return Err(skipped());
    }
    let changes = difference(command, &plan, &cluster, &hosts).map_err(failed)?;
    let lines = changes.iter().cloned().chain(silent.iter().map(|problem| format!("{problem}; it is left out")));
    print_error(&lines.map(|line| line + "\n").collect::<String>());
    if !command.dry_run {
        if !changes.is_empty() && !command.yes {
            confirm()?;
        }
        let passphrase = hosts.iter().any(Remote::needs_passphrase).then(|| passphrase(command, &plan)).transpose()?;
        let unfinished = |problem| failed(format!("{problem}\nThe plan is not fully applied: run this command again."));
        carry_out(command, &plan, &cluster, &mut hosts, passphrase.as_ref()).map_err(unfinished)?;
    }
    if !silent.is_empty() {
        return Err(skipped());
    }
    let state = if command.dry_run && !changes.is_empty() { "not applied" } else { "applied" };
    Ok(json!({ "cluster": plan.cluster.to_string(), "changes": changes.len(), "state": state }))
}

/// All changes, one on each line.
fn difference(
    command: &Apply,
    plan: &Plan,
    cluster: &Cluster<'_>,
    hosts: &[Remote<'_>],
) -> Result<Vec<String>, String> {
    let mut lines = Vec::new();
    for host in hosts {
        lines.extend(host.difference()?.into_iter().map(|line| format!("{}: {line}", host.name())));
    }
    if !command.no_cluster {
        lines.extend(cluster.difference(hosts)?.iter().map(|step| format!("cluster: {}", step.join(" "))));
    }
    for (name, text) in prometheus::files(plan) {
        let path = command.dir.join(PROMETHEUS).join(name);
        if fs::read_to_string(&path).is_ok_and(|known| known != text) {
            lines.push(format!("{}: write it; reload Prometheus afterwards", path.display()));
        }
    }
    Ok(lines)
}

fn confirm() -> Result<(), ProcessError> {
    if !io::stdin().is_terminal() {
        return Err(failed("nothing was changed: add --yes to apply these changes"));
    }
    print_error("Apply these changes? [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(failed)?;
    if ["y", "yes"].contains(&answer.trim()) { Ok(()) } else { Err(failed("nothing was changed")) }
}

/// Reads the passphrase. That of a new system is checked here, and every other one by the authority that uses it.
fn passphrase(command: &Apply, plan: &Plan) -> Result<SecretBytes, ProcessError> {
    let passphrase = command.passphrase.source().read_wrapped(&format!("the authority of {}", plan.cluster))?;
    let new = plan.with(HostRole::Authority).map(|host| bootstrap::keys(&command.dir, plan, host));
    if let Some(keys) = new.into_iter().find_map(|keys| KeyDirectory::open(&directories::serve(&keys)).ok()) {
        keys.records(Opener::Passphrase(&unwrapped(&passphrase)?)).map_err(failed)?;
    }
    Ok(passphrase)
}

fn carry_out(
    command: &Apply,
    plan: &Plan,
    cluster: &Cluster<'_>,
    hosts: &mut [Remote<'_>],
    passphrase: Option<&SecretBytes>,
) -> Result<(), String> {
    let line = passphrase.map_or(&[][..], SecretBytes::expose);
    for host in hosts.iter_mut() {
        let prepared = command.dir.join(host.name().as_str());
        if prepared.join("install").exists() {
            // Its keys may have been replaced since, unless the system is new.
            if cluster.is_new && host.is_empty() {
                host.install(&prepared, line)?;
            }
            fs::remove_dir_all(&prepared).map_err(|error| format!("{}: {error}", prepared.display()))?;
        }
    }
    // Authorities first: the others get their certificates from one that runs.
    hosts.sort_by_key(|host| !host.is_installed(Role::Authority));
    for n in 0..hosts.len() {
        let source = hosts.iter().find(|host| host.can_issue()).cloned();
        hosts[n].complete(source.as_ref(), line)?;
    }
    if !command.no_cluster {
        cluster.change(hosts)?;
        file::remove_if_there(&command.dir.join(NEW)).map_err(|error| error.to_string())?;
    }
    // Voters last: the others must understand them.
    for process in ["issuer", "authority", "replica", "voter"] {
        for host in hosts.iter().filter(|host| host.is_stale(process)) {
            if process == "voter" && !command.no_cluster {
                cluster.until_spare(host.name())?;
            }
            host.restart(process)?;
            if process == "authority" && !command.no_cluster {
                host.until_serving(&cluster.env)?;
            }
        }
    }
    hosts.iter().try_for_each(Remote::retire)?;
    write_local(command, plan, cluster)?;
    if !command.no_cluster {
        cluster.until_healthy(hosts)?;
        for host in hosts.iter().filter(|host| host.host.has(HostRole::Authority)) {
            host.until_serving(&cluster.env).and_then(|()| cluster.reload_inventory(host.host))?;
        }
    }
    Ok(())
}

/// Writes the addresses into the operators' contexts, and the files for Prometheus.
fn write_local(command: &Apply, plan: &Plan, cluster: &Cluster<'_>) -> Result<(), String> {
    let homes = plan.operators().iter().map(|name| command.dir.join(OPERATORS).join(name.as_str()));
    for home in homes.chain([cluster.home.clone()]).filter(|home| home.exists()) {
        cluster::write_context(plan, &home)?;
    }
    let directory = command.dir.join(PROMETHEUS);
    if directory.exists() { prometheus::write(plan, &directory) } else { Ok(()) }
}
