//! `cinnabar-demo`: a demonstration of the whole system on loopback. `make demo` starts it.
//!
//! Flow: [`world`] starts everything with the harness; [`customer`] uploads two certificates; [`steps`] visits every
//! data center, shows refused requests, attacks the key on a machine that must not open it, stops a data center,
//! revokes a machine; [`keys`] replaces keys and restricts their use while visitors come; [`table`] publishes a
//! service's table, and rolls out a bad one.
//! Invariant: only distance is simulated, and the output says so; every number is measured in the run that prints it.
#![deny(clippy::print_stdout, clippy::print_stderr)] // they panic on a closed pipe

mod console;
mod customer;
mod keys;
mod pod;
mod probe;
mod proof;
mod steps;
mod table;
mod tickets;
mod world;

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use cinnabar_harness::Fallible;
use cinnabar_harness::deadline::Stopwatch;
use cinnabar_harness::process::start_apart;
use cinnabar_harness::sites::SITES;
use cinnabar_runtime::cli;
use cinnabar_runtime::config::ENV_PREFIX;
use cinnabar_runtime::process::failed;
use clap::Parser;
use probe::Visitor;
use world::World;

/// The whole system at work on this machine.
#[derive(Parser)]
#[command(name = "cinnabar-demo")]
enum Demo {
    /// Start everything, show the main job, and leave it running.
    Up {
        /// Directory of the demonstration; what an earlier one left there is ended and removed.
        #[arg(long, value_name = "DIR", default_value = "var/demo")]
        dir: PathBuf,
        /// End everything afterwards, and fail if anything was not as it should be.
        #[arg(long)]
        check: bool,
        /// Visit with the built-in client also where curl is installed.
        #[arg(long)]
        no_curl: bool,
    },
    /// End it, by the process ids that were written down.
    Down {
        /// Its directory.
        #[arg(long, value_name = "DIR", default_value = "var/demo")]
        dir: PathBuf,
    },
}

fn main() -> ExitCode {
    cli::main(|demo, _| run(demo).map_err(failed))
}

fn run(demo: Demo) -> Fallible<()> {
    match demo {
        Demo::Up { dir, check, no_curl } => {
            free_of_ours().and_then(|()| up(&dir, !no_curl && probe::has_curl(), check))
        }
        Demo::Down { dir } => world::down(&dir).and_then(|ended| say(format!("ended  {ended}"))),
    }
}

/// Restarts this program without the environment variables that would configure the programs that it starts.
fn free_of_ours() -> Fallible<()> {
    let ours = |name: &std::ffi::OsString| name.to_string_lossy().starts_with(ENV_PREFIX);
    let found: Vec<_> = std::env::vars_os().map(|(name, _)| name).filter(ours).collect();
    if found.is_empty() {
        return Ok(());
    }
    let mut again = Command::new(std::env::current_exe()?);
    for name in &found {
        again.env_remove(name);
    }
    Err(again.args(std::env::args_os().skip(1)).exec().into())
}

/// Prints a line immediately.
fn say(line: impl AsRef<str>) -> Fallible<()> {
    Ok(cli::print(format!("{}\n", line.as_ref()))?)
}

/// Mark for a result: is it as required?
fn mark(holds: bool) -> &'static str {
    if holds { "✔" } else { "✘" }
}

fn up(dir: &Path, curl: bool, check: bool) -> Fallible<()> {
    let dir = world::directory(dir)?;
    start_apart();
    let begun = Stopwatch::start();
    let since = |from: Stopwatch| format!("{:.1} s", from.elapsed().as_secs_f64());
    say("cinnabar demo: everything on 127.0.0.1, each process with its own directory")?;
    say(
        "distances between cities are SIMULATED: a round trip takes 13.4 ms + 0.01726 ms/km, below 1000 km 0.3 ms + 0.0157 ms/km\n",
    )?;
    let core = world::core(&dir);
    say(format!("  ✔ core      3 voters, 1 relay, 1 authority                          {}", since(begun)))?;
    let enrolling = Stopwatch::start();
    let mut world = World::new(dir, core);
    let names: Vec<String> = SITES.iter().map(|site| format!("{} {}", site.id, site.country)).collect();
    say(format!("  ✔ edges     {}   {}", names.join(", "), since(enrolling)))?;
    say(format!("  ✔ processes {} with their logs in {}\n", world.processes().len(), world.dir.display()))?;
    world.save()?;
    world.make_contexts()?;
    console::start(&mut world)?;
    let visitor = Visitor::new(&world.fixture.shop_ca(), curl)?;
    steps::upload(&world, &visitor, curl)?;
    steps::visits(&world, &visitor, false)?;
    steps::visits(&world, &visitor, true)?;
    tickets::resume(&world)?;
    pod::relay(&world)?;
    steps::mistakes(&world)?;
    proof::cannot_open(&world)?;
    table::publish(&world)?;
    steps::lose(&mut world, &visitor)?;
    steps::revoke(&world, &visitor)?;
    let visitors = keys::visitors(&world);
    keys::rotate(&world, &visitors)?;
    keys::restrict(&world, &visitors)?;
    drop(visitors);
    console::show(&world)?;
    if check {
        say("\nTo try, each run as it is printed:")?;
        world.hints(&visitor, true)?;
        return say(format!("\ndone in {}; everything was as it should be", since(begun)));
    }
    say(format!("\ndone in {}; everything keeps running. To try:", since(begun)))?;
    world.hints(&visitor, false)?;
    world.leave();
    Ok(())
}
