//! `cinnabar doctor`: checks this host for each process that has a configuration, and prints the fix of each fault.
//!
//! Invariant: it changes nothing, needs no credentials, and never reports `ok` for a check that it could not make.

mod files;
mod finding;
mod network;
mod service;

use std::path::PathBuf;
use std::process::Command;

use cinnabar_runtime::Env;
use serde_json::json;

use super::connect::block_on;
use super::error::CliError;
use super::people;
use super::report::{self, Format};
use finding::{Finding, Status, Verdict};
use service::{KINDS, Service};

/// Options of `cinnabar doctor`.
#[derive(clap::Args)]
pub struct Doctor {
    /// Directory with the configurations: voter.toml, replica.toml, authority.toml, issuer.toml, edge.toml and
    /// terminate.toml.
    #[arg(long, value_name = "DIR", default_value = "/etc/cinnabar")]
    config_dir: PathBuf,
}

/// Runs all checks and prints them; fails if one has failed.
pub fn run(doctor: &Doctor, format: Format) -> Result<(), CliError> {
    let (env, directory) = (Env::system(), &doctor.config_dir);
    std::fs::read_dir(directory).map_err(|error| CliError::file(directory, error))?;
    let kinds: Vec<_> = KINDS.iter().filter(|kind| kind.config(directory).symlink_metadata().is_ok()).collect();
    if kinds.is_empty() {
        let problem = "contains no configuration such as voter.toml or edge.toml: name another with --config-dir";
        return Err(CliError::file(directory, problem));
    }
    let mut findings = vec![clock().of("host", "clock", "")];
    for kind in kinds {
        match Service::read(kind, directory) {
            Ok(service) => {
                findings.extend(block_on(async { Ok(network::check(&service, &env).await) })?);
                findings.extend(files::check(&service, env.clock.unix_ms() / 1000));
            }
            Err(verdict) => findings.push(verdict.of(kind.name, "config", "")),
        }
    }
    let count = |status| findings.iter().filter(|finding| finding.verdict.status == status).count() as u64;
    let (failed, warnings) = (count(Status::Fail), count(Status::Warn));
    match format {
        Format::Json => {
            report::print(format, &json!({ "checks": findings, "failed": failed, "warnings": warnings }), None)?;
        }
        Format::Text => {
            let head = ["STATUS", "PROCESS", "CHECK", "KEY", "FINDING"].map(str::to_owned).to_vec();
            let rows: Vec<_> = [head].into_iter().chain(findings.iter().flat_map(Finding::rows)).collect();
            report::print_text(&people::table(&rows))?;
        }
    }
    if failed == 0 { Ok(()) } else { Err(CliError::Failed(format!("{} failed", people::count(failed, "check")))) }
}

/// The kernel's flag, which every NTP client sets. A clock that is far off also fails the checks of certificates.
fn clock() -> Verdict {
    let ask = ["5", "timedatectl", "show", "--property=NTPSynchronized", "--value"];
    let answer = Command::new("timeout").args(ask).output().map(|output| output.stdout).unwrap_or_default();
    match answer.trim_ascii() {
        b"yes" => Verdict::ok("synchronised"),
        b"no" => Verdict::warn("not synchronised", "install chrony or systemd-timesyncd; `timedatectl set-ntp true`"),
        _ => Verdict::warn("unknown: timedatectl does not answer", "compare `date -u` with another host"),
    }
}
