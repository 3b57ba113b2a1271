//! `cinnabar keyserver`: signs for edge nodes with keys that stay with their owner.

use std::net::SocketAddr;
use std::path::PathBuf;

use cinnabar_edge::keyserver::keys::Keys;
use cinnabar_edge::keyserver::{self, TlsPaths};
use cinnabar_runtime::process::{config, failed};
use cinnabar_runtime::telemetry;
use cinnabar_runtime::{Env, LogFormat, ProcessError, Shutdown};

use super::connect::block_on;
use super::error::CliError;
use super::store::process_error;

/// `cinnabar keyserver`
#[derive(clap::Args)]
pub struct Keyserver {
    /// Address to listen on.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "0.0.0.0:2407")]
    listen: SocketAddr,
    /// PEM chain of this server, for the name or address under which it is registered.
    #[arg(long, value_name = "FILE")]
    certificate: PathBuf,
    /// PEM key of --certificate.
    #[arg(long, value_name = "FILE")]
    key_file: PathBuf,
    /// PEM certificates that verify clients. Each of their clients may use every key.
    #[arg(long, value_name = "FILE")]
    client_ca: PathBuf,
    /// Folder with the keys that sign: every PEM file *.key.
    #[arg(long, value_name = "FOLDER", required_unless_present = "pkcs11", conflicts_with = "pkcs11")]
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

/// Runs a key server until it is stopped.
pub fn run(command: Keyserver) -> Result<(), CliError> {
    block_on(async { serve(command).await.map_err(process_error) })
}

async fn serve(command: Keyserver) -> Result<(), ProcessError> {
    let Keyserver { listen, certificate, key_file, client_ca, keys, pkcs11, token_label, pin_file, log } = command;
    let tls = TlsPaths { certificate, key: key_file, client_ca }.load()?;
    let keys = match (keys, pkcs11, token_label, pin_file) {
        (Some(folder), ..) => Keys::of_folder(&folder)?,
        (None, Some(module), Some(label), Some(pin)) => Keys::of_token(&module, &label, &pin)?,
        _ => return Err(config("--keys or --pkcs11 is missing")),
    };
    telemetry::init_log(LogFormat::default(), &log).map_err(|error| config(format!("--log: {error}")))?;
    let shutdown = Shutdown::from_signals().map_err(failed)?;
    let listener = Env::system().net.listen(listen).map_err(|error| config(format!("--listen {listen}: {error}")))?;
    keyserver::serve(listener, tls, keys, shutdown.clone()).await;
    let _ = shutdown.drain().await;
    telemetry::end_log();
    Ok(())
}
