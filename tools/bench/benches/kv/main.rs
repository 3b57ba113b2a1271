//! `make bench-kv`: compares the store with other systems in one run; prints tables and writes one JSON file.
//!
//! Each part starts the measured systems in a separate directory and ends them again. Other systems are measured only
//! if they are installed. Numbers of one run can be compared with each other; numbers from different machines cannot.
#![forbid(unsafe_code)]

mod data;
mod disk;
mod etcd;
mod fanout;
mod helper;
mod overwrites;
mod propagation;
mod puts;
mod reads;
mod resp;
mod tables;
mod world;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use cinnabar_harness::process::installed;
use cinnabar_harness::{Fallible, machine};
use cinnabar_runtime::Allocator;
use clap::Parser;
use serde_json::{Value, json};

use crate::world::World;

/// The replicas in this program's helper processes must use the allocator of a real node.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Number of times that all records are written again before the disk usage is measured.
const OVERWRITES: u64 = 5;

/// Compares the store with other systems.
#[derive(Parser)]
struct Args {
    /// File for the JSON report; the results of parts that are not run stay in it.
    #[arg(long, default_value = "target/bench/kv.json")]
    out: PathBuf,
    /// Parts to run; all if omitted.
    #[arg(long, value_enum, value_delimiter = ',')]
    parts: Vec<Part>,
    /// Fewer points, shorter and fewer runs, to check that the benchmark works.
    #[arg(long)]
    quick: bool,
    /// Number of repeats for each point; the report contains medians.
    #[arg(long)]
    repeats: Option<usize>,
    /// Duration of one run, in seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// Number of records in the parts that read.
    #[arg(long)]
    keys: Option<u64>,
    /// Answer requests of another process of this benchmark.
    #[arg(long, hide = true)]
    helper: bool,
    /// Value sizes of the part `puts`, in bytes, each with 64 clients; by default several sizes and numbers of clients.
    #[arg(long, value_delimiter = ',')]
    sizes: Vec<usize>,
    /// Argument that cargo passes to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    Puts,
    Reads,
    Resp,
    Propagation,
    Fanout,
    Disk,
    Overwrites,
}

/// Sizes and durations of this run.
struct Plan {
    quick: bool,
    repeats: usize,
    length: Duration,
    /// Number of records in the parts that read.
    keys: u64,
    /// Number of times that all records are written again.
    overwrites: u64,
    /// Value sizes of the part `puts`; empty for its own.
    sizes: Vec<usize>,
    /// Path of etcd, if it is installed.
    etcd: Option<PathBuf>,
    /// Path of Valkey, if it is installed.
    valkey: Option<PathBuf>,
}

impl Plan {
    /// Prints a progress line on standard error, separate from the report.
    fn progress(&self, line: &str) {
        eprintln!("{line}");
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    match if args.helper { helper::serve() } else { run(&args) } {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench-kv: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Fallible<()> {
    let plan = Plan {
        quick: args.quick,
        repeats: args.repeats.unwrap_or(if args.quick { 1 } else { 3 }).max(1),
        length: Duration::from_secs(args.seconds.unwrap_or(if args.quick { 3 } else { 5 })),
        keys: args.keys.unwrap_or(if args.quick { 50_000 } else { 1_000_000 }).max(1000),
        overwrites: OVERWRITES,
        sizes: args.sizes.clone(),
        etcd: installed("etcd"),
        valkey: installed("valkey-server"),
    };
    let parent = args.out.parent().unwrap_or(Path::new("."));
    std::fs::create_dir_all(parent)?;
    // Next to the report, which is on a disk; a directory for temporary files may be in memory.
    let directory = tempfile::Builder::new().prefix("run-").tempdir_in(parent.canonicalize()?)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let mut report = read(&args.out);
    report["cpu"] = machine::cpu_model().into();
    report["cpus"] = machine::cpus().into();
    report["commit"] = machine::commit()?.into();
    report["quick"] = plan.quick.into();
    report["etcd"] = plan.etcd.as_deref().map(etcd::Etcd::version).transpose()?.into();
    report["valkey"] = plan.valkey.as_deref().map(resp::version).transpose()?.into();
    println!("{}, {} processors, commit {}", machine::cpu_model(), machine::cpus(), machine::commit()?);
    let mut done = |part: &str, rows: Vec<Value>| -> Fallible<()> {
        print!("{}", tables::part(part, &plan, &report, &rows));
        report[part] = rows.into();
        // Written after each part, so that an error in a later part loses nothing.
        Ok(std::fs::write(&args.out, format!("{report:#}\n"))?)
    };
    runtime.block_on(parts(&plan, args, directory.path(), &mut done))?;
    println!("\n{}", args.out.display());
    Ok(())
}

/// Runs the selected parts; passes on the rows of each one.
async fn parts(
    plan: &Plan,
    args: &Args,
    directory: &Path,
    done: &mut impl FnMut(&str, Vec<Value>) -> Fallible<()>,
) -> Fallible<()> {
    let wanted = |part| args.parts.is_empty() || args.parts.contains(&part);
    if wanted(Part::Puts) {
        done("puts", puts::run(plan, directory).await?)?;
    }
    if wanted(Part::Propagation) {
        done("propagation", propagation::run(plan, directory).await?)?;
    }
    if wanted(Part::Fanout) {
        done("fanout", fanout::run(plan, directory).await?)?;
    }
    if wanted(Part::Disk) {
        done("disk", disk::run(plan, directory).await?)?;
    }
    if ![Part::Reads, Part::Resp, Part::Overwrites].into_iter().any(wanted) {
        return Ok(());
    }
    let mut world = World::start(plan, directory).await?;
    if wanted(Part::Reads) {
        done("reads", reads::run(plan, &world).await?)?;
    }
    if wanted(Part::Resp) {
        done("resp", resp::run(plan, &mut world).await?)?;
    }
    if wanted(Part::Overwrites) {
        done("overwrites", overwrites::run(plan, &mut world).await?)?;
    }
    Ok(())
}

fn read(path: &Path) -> Value {
    let before = std::fs::read_to_string(path).ok().and_then(|text| serde_json::from_str(&text).ok());
    before.filter(Value::is_object).unwrap_or_else(|| json!({}))
}
