//! `cinnabar-authority`: the binary of the central authority. It is separate, so that edge nodes contain none of its
//! code.
//!
//! Exit codes: 0 success, 1 failure, 2 wrong usage, 3 no authority is running in this directory, 64 error in the
//! configuration.
#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)] // they panic on a closed pipe

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority::app::Build;
use cinnabar_authority::app::reload::Files;
use cinnabar_authority::apply::{self, Apply};
use cinnabar_authority::audit::{self, AUDIT_FILE, Action, AuditHead, mirror};
use cinnabar_authority::backup::restore::{self, Restore};
use cinnabar_authority::backup::{self, Backup};
use cinnabar_authority::bootstrap::{self, Bootstrap};
use cinnabar_authority::config::AuthorityConfig;
use cinnabar_authority::process;
use cinnabar_authority_api::records::FORMAT;
use cinnabar_key_storage::control::{self, Request};
use cinnabar_key_storage::directories;
use cinnabar_key_storage::start::ProcessArgs;
use cinnabar_runtime::cli::{self, ConfigArgs, EXIT_UNREACHABLE};
use cinnabar_runtime::env::KeepaliveNet;
use cinnabar_runtime::process::failed;
use cinnabar_runtime::{Allocator, Env, ProcessError, memory};
use clap::{Parser, Subcommand};
use serde_json::{Value, json};

/// Time after which a silent host counts as lost, so that writes go to another voter.
const SILENCE_MAX: Duration = Duration::from_secs(4);

/// The memory is locked, so the old copies of growing tables would stay.
#[global_allocator]
static ALLOCATOR: Allocator<{ 128 * 1024 }> = Allocator;

/// The central authority: enrols machines, creates policy keys, accepts uploads, and signs records. `cinnabar-issuer`
/// has the system secret keys.
#[derive(Parser)]
#[command(version, propagate_version = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a production system from one plan: its sealed keys, and a directory for each host with all of its files.
    Bootstrap(Bootstrap),
    /// Make the hosts match the plan, over SSH: show the difference, then install, configure and restart.
    Apply(Apply),
    /// Write one encrypted file with the store, the sealed keys, the configuration and the audit logs, and check it.
    Backup(Backup),
    /// Set up an authority on an empty host from a backup: files, owners, credential and a new certificate.
    Restore(Restore),
    /// Serve machines, operators and customers.
    Serve(ProcessArgs),
    /// Show the state of the running authority.
    Status {
        /// Directory with the sealed keys.
        #[arg(long)]
        dir: PathBuf,
    },
    /// Check the schema and inventory files as `serve` does.
    CheckInventory {
        /// Configuration file (TOML) that contains their paths.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Verify the audit logs of all authorities and print them as one, oldest first, as lines of JSON.
    AuditLog {
        /// Directory with the sealed keys; it has copies of the other authorities' logs.
        #[arg(long)]
        dir: PathBuf,
    },
    /// Verify an audit log and report where it was changed.
    AuditVerify {
        /// The audit log, or a closed segment. Earlier segments in its directory are verified too.
        #[arg(long, value_name = "FILE", required_unless_present = "dir")]
        file: Option<PathBuf>,
        /// Directory with the sealed keys, to verify the audit logs in it, and its copies of other authorities' logs.
        #[arg(long)]
        dir: Option<PathBuf>,
        /// A head of the log that was recorded earlier, `seq:hash`.
        #[arg(long, value_name = "HEAD")]
        anchor: Option<AuditHead>,
    },
}

fn main() -> ExitCode {
    cli::main(|Cli { command }, format| cli::print_report(&run(command)?, format))
}

fn run(command: Command) -> Result<Value, ProcessError> {
    // Before the first secret is read. `serve` calls it again, to log the result.
    let _ = memory::protect();
    match command {
        Command::Bootstrap(command) if command.example => cli::print(bootstrap::EXAMPLE).map(|()| Value::Null),
        Command::Bootstrap(command) => bootstrap::run(&command),
        Command::Apply(command) => apply::run(&command),
        Command::Backup(command) => backup::run(&command),
        Command::Restore(command) => restore::run(&command),
        Command::AuditLog { dir } => audit_log(&dir),
        Command::Serve(args) => serve(&args),
        Command::Status { dir } => match control::report(&directories::serve(&dir), &Request::Status) {
            Err(error) if error.code == EXIT_UNREACHABLE => {
                control::report(&directories::issuer(&dir), &Request::Status)
            }
            answer => answer,
        },
        Command::CheckInventory { config } => {
            let conf: AuthorityConfig = ConfigArgs { config, set: Vec::new() }.load()?;
            let Files { schema, inventory, .. } = Files::read(&conf)?;
            Ok(json!({
                "labels": schema.labels().len(),
                "data_centers": inventory.data_centers.len(),
                "machines": inventory.machines().count(),
            }))
        }
        Command::AuditVerify { file, dir, anchor } => audit_verify(file, dir.as_deref(), anchor.as_ref()),
    }
}

/// Verifies one log, or those of both processes. In the second case, the anchor belongs to the log of `serve`.
fn audit_verify(file: Option<PathBuf>, dir: Option<&Path>, anchor: Option<&AuditHead>) -> Result<Value, ProcessError> {
    let issuers = dir.map(|dir| directories::issuer(dir).join(AUDIT_FILE)).filter(|path| path.exists());
    // A system that has never served only has the issuer's log.
    let serves =
        dir.map(|dir| directories::serve(dir).join(AUDIT_FILE)).filter(|path| path.exists() || issuers.is_none());
    let file = file.or(serves).or_else(|| issuers.clone()).unwrap_or_default();
    let verified = audit::verify(&file, anchor).map_err(failed)?;
    let mut report = json!({ "cluster": verified.cluster, "head": verified.head.to_string(), "cuts": verified.cuts });
    report["first_line"] = json!(verified.first);
    if let Some(issuers) = issuers.filter(|issuers| *issuers != file) {
        let verified = audit::verify(&issuers, None).map_err(failed)?;
        report["issuer_head"] = json!(verified.head.to_string());
        report["issuer_first_line"] = json!(verified.first);
    }
    let copies = dir.map(|dir| mirror::copies(&directories::serve(dir))).transpose().map_err(failed)?;
    for copy in copies.unwrap_or_default() {
        let verified = audit::verify(&copy, None).map_err(failed)?;
        report[format!("copy {}", copy_name(&copy))] = json!(verified.head.to_string());
    }
    Ok(report)
}

/// `AUTHORITY/PROCESS` of a copy of an audit log.
fn copy_name(segment: &Path) -> String {
    let names = segment.iter().rev().skip(1).take(2).map(|name| name.to_string_lossy()).collect::<Vec<_>>();
    names.into_iter().rev().collect::<Vec<_>>().join("/")
}

/// Verifies all logs in a directory, and prints their actions in the order of their times, as lines of JSON.
fn audit_log(dir: &Path) -> Result<Value, ProcessError> {
    let own = [("serve", directories::serve(dir)), ("issuer", directories::issuer(dir))];
    let own = own.into_iter().map(|(name, directory)| (name.to_owned(), directory.join(AUDIT_FILE)));
    let copies = mirror::copies(&directories::serve(dir)).map_err(failed)?;
    let all = own.filter(|(_, path)| path.exists()).chain(copies.into_iter().map(|copy| (copy_name(&copy), copy)));
    let (names, paths): (Vec<_>, Vec<_>) = all.unzip();
    if paths.is_empty() {
        return Err(failed(format!("--dir {}: it has no audit log that this user can read", dir.display())));
    }
    let mut printed = Ok(());
    let read = audit::read_merged(&paths, |log, Action { time_ms, actor, action, subject, details }| {
        let mut line = json!({ "time_ms": time_ms, "log": names[log], "actor": actor, "action": action });
        (line["subject"], line["details"]) = (subject.into(), json!(details));
        if printed.is_ok() {
            printed = cli::print(format!("{line}\n"));
        }
    });
    read.map_err(failed).and(printed).map(|()| Value::Null)
}

fn serve(args: &ProcessArgs) -> Result<Value, ProcessError> {
    let conf: AuthorityConfig = args.config.load()?;
    let secret = args.passphrase.source().read(&format!("the authority of {}", conf.cluster))?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(failed)?;
    let build = Build { version: env!("CARGO_PKG_VERSION"), record_format: FORMAT };
    let env = Env { net: Arc::new(KeepaliveNet(SILENCE_MAX)), ..Env::system() };
    runtime.block_on(process::serve(env, conf, secret, build, |_| {}))?;
    Ok(Value::Null)
}
