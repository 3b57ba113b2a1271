//! `cinnabar demo`: starts `cinnabar-demo`, a program of `tests/harness` installed next to this one and not part of it.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::error::CliError;

/// `cinnabar demo ...`
#[derive(clap::Args)]
#[command(disable_help_flag = true)]
pub struct Demo {
    /// `up`, `down`, or `--help`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENT")]
    args: Vec<OsString>,
}

/// Becomes the demonstration.
pub fn run(command: Demo) -> Result<(), CliError> {
    let own = std::env::current_exe().map_err(|error| CliError::Failed(error.to_string()))?;
    let program = own.with_file_name("cinnabar-demo");
    let error = Command::new(&program).args(command.args).exec();
    Err(CliError::file(&program, format!("{error}: build it with cargo build --release --workspace")))
}
