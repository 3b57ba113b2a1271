//! `cinnabar-authority`: the binary of the central authority. It is separate, so that edge nodes contain none of its
//! code.
//!
//! Exit codes: 0 success, 1 failure, 2 wrong usage, 3 no authority is running in this directory, 64 error in the
//! configuration.
#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)] // they panic on a closed pipe

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use cinnabar_authority::app::Build;
use cinnabar_authority::app::reload::Files;
use cinnabar_authority::audit::{self, AUDIT_FILE, AuditHead};
use cinnabar_authority::bootstrap::{self, Bootstrap};
use cinnabar_authority::config::AuthorityConfig;
use cinnabar_authority::process;
use cinnabar_authority_api::records::FORMAT;
use cinnabar_key_storage::control::{self, Request};
use cinnabar_key_storage::directories;
use cinnabar_key_storage::start::ProcessArgs;
use cinnabar_runtime::cli::{self, ConfigArgs, EXIT_UNREACHABLE};
use cinnabar_runtime::process::failed;
use cinnabar_runtime::{Allocator, Env, ProcessError, memory};
use clap::{Parser, Subcommand};
use serde_json::{Value, json};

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
    /// Verify an audit log and report where it was changed.
    AuditVerify {
        /// The audit log, or a closed segment. Earlier segments in its directory are verified too.
        #[arg(long, value_name = "FILE", required_unless_present = "dir")]
        file: Option<PathBuf>,
        /// Directory with the sealed keys, to verify the audit logs in it.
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
    Ok(report)
}

fn serve(args: &ProcessArgs) -> Result<Value, ProcessError> {
    let conf: AuthorityConfig = args.config.load()?;
    let secret = args.passphrase.source().read(&format!("the authority of {}", conf.cluster)).map_err(failed)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(failed)?;
    let build = Build { version: env!("CARGO_PKG_VERSION"), record_format: FORMAT };
    runtime.block_on(process::serve(Env::system(), conf, secret, build, |_| {}))?;
    Ok(Value::Null)
}
