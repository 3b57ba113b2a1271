//! The authority as the next build would be that brings a new format of records: for tests of upgrades.
//!
//! `newer_build serve --config FILE --passphrase-file FILE`, as `cinnabar-authority`.
#![forbid(unsafe_code)]

use std::path::Path;
use std::process::ExitCode;

use cinnabar_authority::app::Build;
use cinnabar_authority::config::AuthorityConfig;
use cinnabar_authority::custody::passphrase::Source;
use cinnabar_authority::process;
use cinnabar_authority_api::records::FORMAT;
use cinnabar_runtime::config::{ENV_PREFIX, load};
use cinnabar_runtime::{Env, ProcessError};

fn serve(config: &Path, passphrase: &Path) -> Result<(), ProcessError> {
    let conf: AuthorityConfig = load(Some(config), ENV_PREFIX, &[]).map_err(cinnabar_runtime::process::config)?;
    let secret = Source::File(passphrase.to_owned()).read("").map_err(cinnabar_runtime::process::failed)?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(cinnabar_runtime::process::failed)?;
    runtime.block_on(process::serve(Env::system(), conf, secret, Build { version: "newer", record_format: FORMAT + 1 }))
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().collect();
    let [_, _, _, config, _, passphrase] = &args[..] else {
        eprintln!("newer_build serve --config FILE --passphrase-file FILE");
        return ExitCode::from(2);
    };
    match serve(config.as_ref(), passphrase.as_ref()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(error.code)
        }
    }
}
