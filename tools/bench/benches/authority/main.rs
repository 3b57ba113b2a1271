//! `make bench-authority`: measures the authority's process over three voters, with many machines and certificates.
//!
//! One run starts a store, fills it (`tools/fixtures/src/bulk.rs`), starts the authority over it, and measures the
//! requests for which customers wait: policy checks, uploads under a policy that already has a key, uploads under a new
//! policy.
#![forbid(unsafe_code)]

mod material;
mod measures;
mod world;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use cinnabar_harness::{Fallible, machine, report};
use clap::Parser;
use serde_json::{Value, json};

use crate::world::World;

/// Measures the authority.
#[derive(Parser)]
struct Args {
    /// File for the JSON report.
    #[arg(long, default_value = "target/bench/authority.json")]
    out: PathBuf,
    /// Shorter runs and fewer certificates, to check that the benchmark works.
    #[arg(long)]
    quick: bool,
    /// Machines in the inventory, spread over 300 data centers.
    #[arg(long, default_value_t = 25_000)]
    machines: usize,
    /// Certificates in the store before the measurements.
    #[arg(long)]
    certificates: Option<usize>,
    /// Duration of one run, in seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// Argument that cargo passes to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Sizes and durations of this run.
struct Plan {
    machines: usize,
    certificates: usize,
    length: Duration,
    /// Number of certificates that are prepared for uploads.
    uploads: usize,
    /// Number of new policies that get a key.
    policies: usize,
    /// Number of policy checks.
    checks: usize,
}

impl Plan {
    /// Prints a progress line on standard error, separate from the report.
    fn progress(&self, line: &str) {
        eprintln!("{line}");
    }
}

fn main() -> ExitCode {
    match run(Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench-authority: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: Args) -> Fallible<()> {
    let length = Duration::from_secs(args.seconds.unwrap_or(if args.quick { 2 } else { 10 }));
    let plan = Plan {
        machines: args.machines,
        certificates: args.certificates.unwrap_or(if args.quick { 2_000 } else { 100_000 }),
        length,
        uploads: if args.quick { 3_000 } else { 20_000 },
        policies: if args.quick { 12 } else { 60 },
        checks: if args.quick { 500 } else { 4_000 },
    };
    let parent = args.out.parent().unwrap_or(Path::new("."));
    std::fs::create_dir_all(parent)?;
    // Next to the report, which is on a disk; a directory for temporary files may be in memory.
    let directory = tempfile::Builder::new().prefix("authority-").tempdir_in(parent.canonicalize()?)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    println!("{}, {} processors, commit {}", machine::cpu_model(), machine::cpus(), machine::commit()?);
    let report = runtime.block_on(measured(&plan, directory.path()))?;
    let mut whole = json!({ "cpu": machine::cpu_model(), "cpus": machine::cpus(), "commit": machine::commit()?,
        "quick": args.quick, "machines": plan.machines, "data_centers": material::DATA_CENTERS,
        "certificates": plan.certificates });
    for (part, title, columns) in PARTS {
        let rows: Vec<Value> = report[part].as_array().cloned().unwrap_or_default();
        print!("{}", report::table(title, &rows, columns));
        whole[part] = rows.into();
    }
    std::fs::write(&args.out, format!("{whole:#}\n"))?;
    println!("\n{}", args.out.display());
    Ok(())
}

/// A part: its name, the title of its table, and the columns: field of a row, and its heading.
type Part = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

const PARTS: [Part; 4] = [
    (
        "checks",
        "policies:check over HTTPS, other policies each time",
        &[
            ("clients", "clients"),
            ("per_second", "checks/s"),
            ("p50_ms", "p50 ms"),
            ("p99_ms", "p99 ms"),
            ("cpu_ms_per_op", "authority's CPU ms"),
            ("required", "required"),
            ("met", ""),
        ],
    ),
    (
        "uploads",
        "Uploads of RSA-2048 certificates under policies that have their key; HTTPS, three voters, all here",
        &[
            ("what", "load"),
            ("clients", "clients"),
            ("per_second", "uploads/s"),
            ("p50_ms", "p50 ms"),
            ("p99_ms", "p99 ms"),
            ("cpu_ms_per_op", "authority's CPU ms"),
            ("store_cpu_ms_per_op", "voters' CPU ms"),
            ("errors", "errors"),
            ("required", "required"),
            ("met", ""),
        ],
    ),
    (
        "first_uploads",
        "The first upload under a policy versus uploads under one that has its key, in turn",
        &[
            ("what", "policy"),
            ("p50_ms", "p50 ms"),
            ("p99_ms", "p99 ms"),
            ("over_ms", "over the other's p50, ms"),
            ("required", "required"),
            ("met", ""),
        ],
    ),
    (
        "memory",
        "The authority's memory, and how long it takes to be ready",
        &[("what", "when"), ("rss_mib", "RSS MiB"), ("seconds", "start s")],
    ),
];

async fn measured(plan: &Plan, directory: &Path) -> Fallible<Value> {
    let (mut world, mut memory) = World::start(plan, directory)?;
    plan.progress("measuring policy checks");
    let checks = measures::checks(plan, &world).await?;
    plan.progress("making certificates to upload");
    let bodies = material::uploads(plan.uploads)?;
    plan.progress("measuring uploads");
    let uploads = measures::uploads(plan, &mut world, &bodies).await?;
    let first = measures::first_uploads(plan, &world, &bodies).await?;
    memory.push(json!({ "what": "after all uploads", "rss_mib": world.rss_mib() }));
    Ok(json!({ "checks": checks, "uploads": uploads, "first_uploads": first, "memory": memory }))
}
