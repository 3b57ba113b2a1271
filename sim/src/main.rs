//! `cinnabar-sim`: finds defects that tests without faults miss, and answers questions that no cluster on one machine
//! can answer.
//!
//! `faults` runs the store on a simulated clock, network and disk, from one seed.
//! `world` computes the effects of a policy on the whole world, and the behaviour of thousands of machines.
#![deny(clippy::print_stdout, clippy::print_stderr)] // they panic on a closed pipe

mod faults;
mod world;

use std::process::ExitCode;

use cinnabar_runtime::cli;
use cinnabar_runtime::process::failed;
use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "cinnabar-sim", version, about = "Simulated faults, and the whole world on one machine")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run production code under simulated faults; a seed repeats a run.
    Faults(faults::FaultsArgs),
    /// Compute the effects of a policy, a failure or a rotation on the whole world.
    World(world::WorldArgs),
}

fn main() -> ExitCode {
    cli::main(|Cli { command }, format| {
        let result = match command {
            Command::Faults(args) => faults::run(&args),
            Command::World(args) => world::run(&args, format),
        };
        result.map_err(|error| failed(format!("{error:#}")))
    })
}
