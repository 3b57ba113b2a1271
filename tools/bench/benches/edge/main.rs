//! `make bench-edge`: measures signatures of the edge node, from one processor to handshakes with a far key; one table
//! per part, one JSON for all.
//!
//! Nodes are processes of this program (`--helper`) built from the edge node's own modules; the terminator is the
//! measured binary. Ratios compare numbers of one run; numbers from different machines cannot be compared.
#![forbid(unsafe_code)]

mod cold;
mod handshake;
mod material;
mod node;
mod peers;
mod remote;
mod sign;
mod stream;
mod tables;
mod upload;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use cinnabar_harness::{Fallible, machine};
use cinnabar_runtime::Allocator;
use clap::Parser;
use serde_json::{Value, json};

/// The same allocator as in the binary.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Measures the edge node and its terminator.
#[derive(Parser)]
struct Args {
    /// File for the JSON report; the results of parts that are not run stay in it.
    #[arg(long, default_value = "target/bench/edge.json")]
    out: PathBuf,
    /// Parts to run; all if omitted.
    #[arg(long, value_enum, value_delimiter = ',')]
    parts: Vec<Part>,
    /// Shorter and fewer runs, to check that the benchmark works.
    #[arg(long)]
    quick: bool,
    /// Number of repeats for each point; the report contains medians.
    #[arg(long)]
    repeats: Option<usize>,
    /// Duration of one run, in seconds.
    #[arg(long)]
    seconds: Option<f64>,
    /// Run as a node for another process of this benchmark.
    #[arg(long, hide = true)]
    helper: bool,
    /// Argument that cargo passes to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    Sign,
    Stream,
    Remote,
    Handshake,
    Peers,
    Upload,
}

/// Sizes and durations of this run.
struct Plan {
    quick: bool,
    repeats: usize,
    length: Duration,
}

impl Plan {
    /// Prints a progress line on standard error, separate from the report.
    fn progress(&self, line: &str) {
        eprintln!("{line}");
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    match if args.helper { node::serve() } else { run(&args) } {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench-edge: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Fallible<()> {
    let plan = Plan {
        quick: args.quick,
        repeats: args.repeats.unwrap_or(if args.quick { 1 } else { 5 }).max(1),
        length: Duration::from_secs_f64(args.seconds.unwrap_or(if args.quick { 1.0 } else { 4.0 }).max(0.1)),
    };
    let parent = args.out.parent().unwrap_or(Path::new("."));
    std::fs::create_dir_all(parent)?;
    let directory = tempfile::Builder::new().prefix("edge-").tempdir_in(parent.canonicalize()?)?;
    let mut report = read(&args.out);
    report["cpu"] = machine::cpu_model().into();
    report["cpus"] = machine::cpus().into();
    report["commit"] = machine::commit()?.into();
    report["quick"] = args.quick.into();
    println!("{}, {} processors, commit {}", machine::cpu_model(), machine::cpus(), machine::commit()?);
    let mut done = |part: &str, rows: Vec<Value>| -> Fallible<()> {
        print!("{}", tables::part(part, &rows));
        report[part] = rows.into();
        // Written after each part, so that an error in a later part loses nothing.
        Ok(std::fs::write(&args.out, format!("{report:#}\n"))?)
    };
    let wanted = |part| args.parts.is_empty() || args.parts.contains(&part);
    if wanted(Part::Sign) {
        plan.progress("sign: in process, by the second of processor");
        done("sign", sign::run(&plan)?)?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let material = material::Material::create(directory.path())?;
        if wanted(Part::Stream) {
            done("stream", stream::run(&plan, &material).await?)?;
        }
        if wanted(Part::Remote) {
            done("remote", remote::run(&plan, &material).await?)?;
        }
        if wanted(Part::Handshake) {
            done("handshake", handshake::run(&plan, &material).await?)?;
        }
        if wanted(Part::Peers) {
            done("peers", peers::run(&plan, directory.path()).await?)?;
        }
        if wanted(Part::Upload) {
            let (upload, cold) = upload::measure(&plan, directory.path()).await?;
            done("upload", upload)?;
            done("cold", cold)?;
        }
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(())
    })?;
    println!("\n{}", args.out.display());
    Ok(())
}

fn read(path: &Path) -> Value {
    let before = std::fs::read_to_string(path).ok().and_then(|text| serde_json::from_str(&text).ok());
    before.filter(Value::is_object).unwrap_or_else(|| json!({}))
}
