//! `cinnabar-terminator`: terminates visitors' TLS next to an edge node.
#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)] // they panic on a closed pipe

use std::num::NonZero;
use std::process::ExitCode;

use cinnabar_runtime::Allocator;
use cinnabar_runtime::cli::{self, ConfigArgs};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Terminates TLS. This machine's edge node makes the signatures.
#[derive(clap::Parser)]
#[command(name = "cinnabar-terminator", version)]
struct Terminator {
    #[command(flatten)]
    config: ConfigArgs,
}

fn main() -> ExitCode {
    cli::main(|command: Terminator, _| {
        let threads = std::thread::available_parallelism().map_or(2, NonZero::get);
        cinnabar_terminator::run_process(command.config.load()?, env!("CARGO_PKG_VERSION"), threads)
    })
}
