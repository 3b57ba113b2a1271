//! `cinnabar-keyserver`: a small server of the Keyless protocol, which a customer runs next to its keys.
//!
//! Flow: a client completes mutual TLS 1.2 or 1.3 with [`server`], and then requests signatures. [`keys`] finds the key
//! by its SKI, in a directory or on a PKCS #11 token ([`pkcs11`]).
//! Invariant: this program links neither the store nor the encryption, and no other program links `cryptoki`.
#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)] // they panic on a closed pipe

mod keys;
mod limits;
mod pkcs11;
mod server;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use cinnabar_runtime::process::{config, failed};
use cinnabar_runtime::{
    Admin, Allocator, Env, Health, LogFormat, ProcessError, Shutdown, cli, health, memory, telemetry,
};

use crate::keys::Keys;
use crate::server::TlsPaths;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Signs for edge nodes with keys that stay with their owner.
#[derive(clap::Parser)]
#[command(name = "cinnabar-keyserver", version)]
struct Keyserver {
    /// Address to listen on.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "0.0.0.0:2407")]
    listen: SocketAddr,
    /// Loopback address of /livez, /readyz and /metrics.
    #[arg(long, value_name = "ADDRESS:PORT")]
    admin_listen: Option<SocketAddr>,
    /// PEM chain of this server, for the name or address under which it is registered.
    #[arg(long, value_name = "FILE")]
    certificate: PathBuf,
    /// PEM key of --certificate.
    #[arg(long, value_name = "FILE")]
    key_file: PathBuf,
    /// PEM certificates that verify clients. Each of their clients may use every key.
    #[arg(long, value_name = "FILE")]
    client_ca: PathBuf,
    /// Directory with the keys that sign: every PEM file *.key.
    #[arg(long, value_name = "DIR", required_unless_present = "pkcs11", conflicts_with = "pkcs11")]
    keys: Option<PathBuf>,
    /// PKCS #11 library of a token with the keys that sign, in place of --keys.
    #[arg(long, value_name = "FILE", requires_all = ["token_label", "pin_file"])]
    pkcs11: Option<PathBuf>,
    /// Label of that token.
    #[arg(long, value_name = "LABEL", requires = "pkcs11")]
    token_label: Option<String>,
    /// File with the user's PIN of that token.
    #[arg(long, value_name = "FILE", requires = "pkcs11")]
    pin_file: Option<PathBuf>,
    /// Log level: `info` shows each signature, `debug` also failed handshakes.
    #[arg(long, value_name = "FILTER", default_value = telemetry::LOG_FILTER_DEFAULT)]
    log: String,
}

fn main() -> ExitCode {
    cli::main(|command: Keyserver, _| {
        // Before the first key is read.
        let _ = memory::protect();
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        runtime.map_err(failed)?.block_on(serve(command))
    })
}

async fn serve(command: Keyserver) -> Result<(), ProcessError> {
    let Keyserver { listen, admin_listen, certificate, key_file, client_ca, keys, pkcs11, token_label, pin_file, log } =
        command;
    let tls = TlsPaths { certificate, key: key_file, client_ca }.load()?;
    let keys = match (keys, pkcs11, token_label, pin_file) {
        (Some(directory), ..) => Keys::of_directory(&directory)?,
        (None, Some(module), Some(label), Some(pin)) => Keys::of_token(&module, &label, &pin)?,
        _ => return Err(config("--keys or --pkcs11 is missing")),
    };
    telemetry::init_log(LogFormat::default(), &log).map_err(|error| config(format!("--log: {error}")))?;
    let shutdown = Shutdown::from_signals().map_err(failed)?;
    let listener = Env::system().net.listen(listen).map_err(|error| config(format!("--listen {listen}: {error}")))?;
    if let Some(address) = admin_listen {
        let pages =
            health::router(Health::new(shutdown.clone()), telemetry::install_metrics(&shutdown).map_err(failed)?);
        tokio::spawn(Admin::bind(address, &*Env::system().net).map_err(config)?.serve(pages));
    }
    server::serve(listener, tls, keys, shutdown.clone()).await;
    let _ = shutdown.drain().await;
    Ok(())
}
